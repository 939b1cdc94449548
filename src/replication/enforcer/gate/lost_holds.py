"""Finds the holds that a restore of the only voter has dropped, although this host still knows them.

`acp node restore` commits the holds of the status lists that it is given. If those were outdated, this host's list may
be the last copy of a quarantine, so the host must not replace it (PROTOCOL.md §15).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from agent_consensus.formats.names import EVERY_TARGET
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import Hold, Split
from replication.protocol.verify.status_list import read_bucket

_REVIEW: Final = "restrict", EVERY_TARGET, Restriction(review=("*",))


def lost_holds(kept: Mapping[str, bytes], restored: Mapping[str, bytes], *, is_recorded: bool) -> list[Hold]:
    """Return the holds of a list from lost blocks that a list from after the restore lacks.

    Args:
        kept: The files of the host's status list, by name.
        restored: The files of the newer list.
        is_recorded: Whether the host has already recorded the rollback. If not, it can have been away for long, and
            takes a missing hold as released once the operator has ended the restore's review of every call.
    """
    effects = {(hold.action, hold.target, hold.restriction) for hold in _holds(restored)}
    if not is_recorded and _REVIEW not in effects:
        return []
    effects.add(_REVIEW)
    missing = (hold for hold in _holds(kept) if (hold.action, hold.target, hold.restriction) not in effects)
    # A restore commits a quarantine in place of a restriction for which it has no slot.
    return [hold for hold in missing if hold.restriction is None or ("quarantine", hold.target, None) not in effects]


def _holds(files: Mapping[str, bytes]) -> Iterator[Hold]:
    buckets = (read_bucket(raw) for name, raw in files.items() if name.startswith("bucket"))
    return (item for bucket in buckets if not isinstance(bucket, Split) for item in bucket if isinstance(item, Hold))

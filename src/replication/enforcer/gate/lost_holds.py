"""Finds the holds and removals of approvers that a restore of the only voter has dropped, although a host knows them.

`acp node restore` repeats these decisions from the status lists that it is given. If those were outdated, a host's list
may be the last copy of a quarantine, so the host must not replace it (PROTOCOL.md §15).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from agent_consensus.formats.names import EVERY_TARGET
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import Approver, Hold, Item, Split
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.status_list import read_bucket

REVIEW: Final = "restrict", EVERY_TARGET, Restriction(review=("*",))
"""The action, target and restriction of the hold that sends every call of every agent to review."""


def effect_of(hold: Hold) -> tuple[str, str, Restriction | None]:
    """Return what a hold forbids, which stays the same when a restore commits it again."""
    return hold.action, hold.target, hold.restriction


def items_of(files: Mapping[str, bytes]) -> list[Item]:
    """Return the items of a status list, given its files by name."""
    buckets = (read_bucket(raw) for name, raw in files.items() if name.startswith("bucket"))
    return [item for bucket in buckets if not isinstance(bucket, Split) for item in bucket]


def decided_holds(items: Iterable[Item], epochs: EpochChain) -> Iterator[Hold]:
    """Return the holds of a list without the reviews of restores and recoveries, which are meant to be released.

    A restore commits its review directly after its clock repair, or after one change of the voting rules in between.
    """
    ends = {end.height: epoch for end, epoch in zip(epochs.ends, epochs.epochs[1:], strict=True)}
    repairs = (height for height, epoch in ends.items() if epoch.repaired == epoch.number)
    heights = {0, *(height + (2 if height + 1 in ends else 1) for height in repairs)}
    holds = (item for item in items if isinstance(item, Hold))
    return (hold for hold in holds if effect_of(hold) != REVIEW or hold.height not in heights)


def lost_holds(kept: Iterable[Hold], restored: Iterable[Hold]) -> list[Hold]:
    """Return the holds of a list from lost blocks that a list from after the restore lacks."""
    effects = set(map(effect_of, restored))
    missing = (hold for hold in kept if effect_of(hold) not in effects)
    # A restore commits a quarantine in place of a restriction for which it has no slot.
    return [hold for hold in missing if hold.restriction is None or ("quarantine", hold.target, None) not in effects]


def last_repair(epochs: EpochChain, repaired: int) -> float:
    """Return the audit sequence number of the last clock repair, or infinity if none followed the epoch `repaired`."""
    ends = (end for end in epochs.ends if end.epoch + 1 == epochs.latest.repaired > repaired)
    return next((end.size for end in ends), math.inf)  # The repair is the first entry of its epoch.


def returned_approvers(kept: Iterable[Item], restored: Iterable[Item], restored_at: float) -> set[str]:
    """Return the approvers to whom a restore has given back a device that they no longer had in the lost blocks.

    Args:
        kept: The items of a list from the lost blocks.
        restored: The items of the restored list.
        restored_at: The result of `last_repair`. A repair gives every approver its own sequence number, so only an
            approver with a greater one can have been enrolled since.
    """
    known = {(item.name, device.key) for item in kept if isinstance(item, Approver) for device in item.devices}
    returned = set[str]()
    for approver in (item for item in restored if isinstance(item, Approver)):
        # Adding a device takes no vote and renews `sequence`, so it must not clear the device that was there first.
        suspects = approver.devices if approver.sequence <= restored_at else approver.devices[: min(approver.added, 1)]
        if any((approver.name, device.key) not in known for device in suspects):
            returned.add(approver.name)
    return returned

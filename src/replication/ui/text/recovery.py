"""The wording with which commands show a founder what a successor cluster takes over."""

from __future__ import annotations

from typing import Final

from replication._util.plural import pluralize
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.recovery import Recovery

RELEASE_COMMAND: Final = "acp propose release '*' --seen 1"
"""The command that ends a successor's initial restriction, and no carried hold."""


def describe_succession(genesis: Genesis) -> list[str]:
    """Return what a founder must check in a successor's genesis file, or no lines for any other cluster."""
    predecessor = genesis.document.predecessor
    if predecessor is None:
        return []
    carried = f"{pluralize(len(predecessor.holds), 'hold')} and {pluralize(len(predecessor.approvers), 'approver')}"
    return [
        f"The genesis file claims to carry over {carried} from the cluster {predecessor.cluster}.",
        f"Recovery digest: {Recovery(predecessor, genesis.epoch.rules).digest}",
        "If you are a founder, check that your own run of acp admin recover printed the same digest.",
    ]

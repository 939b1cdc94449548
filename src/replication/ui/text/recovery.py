"""The messages about a recovery, in which a new *successor* cluster takes over from one that has lost its quorum.

The successor's genesis file carries over the holds and the approvers. Its founders, who operate its first voters, must
check that they all derived the same contents, so the commands that create or join a cluster print a digest for them to
compare.
"""

from __future__ import annotations

from replication._util.plural import pluralize
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.recovery import Recovery


def release_command(seen: int = 1) -> str:
    """Return the command that lifts the restriction with which a recovered cluster sends every call to review.

    `seen` is the highest proposal number that the release ends. In a successor, that restriction is proposal 1, so the
    default leaves all carried holds in force.
    """
    return f"acp propose release '*' --seen {seen}"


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

"""The condition under which a pending voter may join (PROTOCOL.md §10).

The fourth, seventh and tenth voter each raise f. A voter that misses such a join stays in an epoch that was sized for
fewer faults, so that epoch must have a quorum that withstands the larger f, and no voter may be in an earlier one.
"""

from __future__ import annotations

from collections.abc import Collection

from replication._util.limits import WIDE_QUORUM_VERSION
from replication.consensus.rules import max_byzantine_faults
from replication.protocol.schema.epochs import Epoch


def join_again_advice(name: str) -> str:
    """Return how a node that is not a voter yet gets another address or a new proposal."""
    return f"run acp join in an empty directory, with a token from: acp admin issuer token node {name} --replace"


def join_raises_faults(epoch: Epoch) -> bool:
    """Return whether the cluster tolerates one more faulty voter after the next join."""
    return max_byzantine_faults(epoch.n + 1) > epoch.max_faulty


def join_obstacle(epoch: Epoch, absent: Collection[str]) -> str:
    """Return why a pending voter that has caught up must wait, or an empty string.

    `absent` are the voters that are not known to have reached this epoch.
    """
    if not join_raises_faults(epoch):
        return ""
    growth = f"a cluster grows to {epoch.n + 1} voters only"
    if epoch.quorum < epoch.n - epoch.max_faulty:
        return f"{growth} after its voters have approved protocol_version = {WIDE_QUORUM_VERSION} in the voting rules"
    if absent:
        return f"{growth} while every voter is reachable and up to date, so it waits for {', '.join(sorted(absent))}"
    return ""

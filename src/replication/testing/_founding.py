"""Founds the cluster of an `InProcessClient`: its keys and its genesis file.

Every test starts with a new client, so `found_cluster` caches its result.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from replication._util.codec import encode
from replication._util.limits import PROTOCOL_VERSION
from replication.consensus.approval import APPROVER, ApprovalRules
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.epochs import Voter, prove_possession
from replication.protocol.schema.genesis import Genesis, GenesisDocument
from replication.protocol.schema.status_list import Approver, EnrolledDevice, StatusList
from replication.protocol.schema.voting_rules import ClusterRules

VOTER: Final = "node-1"

ADDRESS: Final = "localhost:1"
"""The address that a voter must have. Nothing listens there."""


@dataclass(frozen=True)
class Founding:
    """A cluster before its first block.

    Attributes:
        devices: The device key of each approver, by name.
    """

    genesis: Genesis
    voter_key: SigningKey
    devices: Mapping[str, SigningKey]


class _DocumentWithApprovers(GenesisDocument, frozen=True, tag="genesis-testing"):
    """A genesis document that starts with approvers. Enrolling them would add several blocks to every test."""

    enrolled: tuple[Approver, ...] = ()

    @property
    def approvers(self) -> tuple[Approver, ...]:
        return self.enrolled

    @property
    def status_list(self) -> StatusList:
        return StatusList.of(self.enrolled)


@lru_cache
def found_cluster(groups: frozenset[str], approver_count: int) -> Founding:
    """Return a cluster of one voter in which every approver belongs to every group."""
    key = SigningKey.generate()
    nonce = secrets.token_hex(32)
    voter = Voter(VOTER, key.public_key, prove_possession(key, VOTER, nonce), address=ADDRESS)
    devices = {f"approver-{number}": SigningKey.generate() for number in range(1, approver_count + 1)}
    enrolled = tuple(
        Approver(name, (EnrolledDevice(device.public_key, "test", ()),), 0, 0) for name, device in devices.items()
    )
    # The user's voting rules are unknown, so these accept every group that a policy file can have.
    rules = ClusterRules(
        protocol_version=PROTOCOL_VERSION,
        approval=ApprovalRules(groups=dict.fromkeys(sorted(groups), frozenset(APPROVER + name for name in devices))),
    )
    document = _DocumentWithApprovers("test", 0, nonce, (voter,), rules, "", enrolled=enrolled)
    return Founding(Genesis(document, encode(document)), key, devices)

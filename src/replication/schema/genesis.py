"""The genesis file: the JSON text that all nodes start from, and a verifier's root of trust.

The cluster's id is the SHA-256 of the file, so any change makes another cluster, whose signatures are invalid here.
Each content has exactly one legal encoding. Every public key and proof of possession is checked on each read.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from typing import Final

from replication._util.addresses import split_address
from replication._util.codec import Digest, Form, MalformedError, Number, from_file, to_file
from replication._util.files import read_file
from replication._util.limits import MAX_GENESIS_BYTES
from replication.crypto.pki import check_authority
from replication.crypto.roles import CertificateError
from replication.errors import OperatorError, naming
from replication.schema.epochs import Epoch, ExecutorIdentity, Voter, admit
from replication.schema.voting_rules import Rules

MAX_NAME_LENGTH: Final = 64

_FIRST_FORMAT: Final = b'"type": "genesis"\n}\n'
"""The ending of genesis files in an obsolete format, whose clusters needed fewer approvals."""


class GenesisError(OperatorError, reason="GENESIS_REFUSED"):
    """The genesis file cannot be used; the message names the place and says what to do."""


class Founders(Form, frozen=True, tag="genesis-2"):
    """What the file says. `nonce` are 32 random bytes in hex, for which voters have proven that they own their keys;
    `ca_certificate` the authority for transport certificates, as PEM.
    """

    name: str
    created_ms: Number
    nonce: Digest
    voters: tuple[Voter, ...]
    rules: Rules
    ca_certificate: str
    executors: tuple[ExecutorIdentity, ...] = ()


@dataclass(frozen=True)
class Genesis:
    """A validated genesis file. `raw` are its exact bytes."""

    founders: Founders
    raw: bytes

    @cached_property
    def cluster(self) -> str:
        """The cluster's id, in hex."""
        return sha256(self.raw).hexdigest()

    @cached_property
    def epoch(self) -> Epoch:
        """Epoch 0."""
        return Epoch(0, self.founders.voters, self.founders.rules, self.founders.executors)

    @property
    def name(self) -> str:
        return self.founders.name

    @property
    def created_ms(self) -> int:
        return self.founders.created_ms

    @property
    def nonce(self) -> str:
        return self.founders.nonce

    @property
    def ca_certificate(self) -> bytes:
        return self.founders.ca_certificate.encode()


def load_genesis(path: str | os.PathLike[str]) -> Genesis:
    """Read and validate a genesis file. Raises GenesisError; the message starts with the path."""
    raw = read_file(path, MAX_GENESIS_BYTES, GenesisError)
    with naming(path):
        return parse_genesis(raw)


def parse_genesis(raw: bytes) -> Genesis:
    """Parse and validate the bytes of a genesis file. Raises GenesisError."""
    if raw.endswith(_FIRST_FORMAT):
        raise GenesisError(
            "this cluster was made by an earlier version, in which fewer approvals were enough, so its record does not "
            "count here. Make the cluster anew, in another directory: acp up or acp init, or acp enroll with its hosts"
        )
    try:
        founders = from_file(raw, Founders)
        genesis = Genesis(founders, to_file(founders))
        for voter in founders.voters:
            admit(voter, founders.nonce)
        for executor in founders.executors:
            admit(executor, founders.nonce)
        founders.rules.require_satisfiable(genesis.epoch.ids)
        _require_own_names(founders.voters)
        # Not its dates: a record is verified with this file long after the authority has expired.
        check_authority(genesis.ca_certificate)
    except (MalformedError, CertificateError, ValueError) as error:
        raise GenesisError(f"{error}. Correct it before the cluster starts; afterwards it cannot change.") from error
    if not 1 <= len(founders.name) <= MAX_NAME_LENGTH or not founders.name.isprintable():
        raise GenesisError(f"name must be 1 to {MAX_NAME_LENGTH} printable characters")
    return genesis


def _require_own_names(voters: tuple[Voter, ...]) -> None:
    """Refuse a voter whose host name is another voter's id: it would mislead operators."""
    ids = {voter.id.lower(): voter.id for voter in voters}
    for voter in voters:
        host = split_address(voter.address)[0].lower() if voter.address else ""
        if ids.get(host, voter.id) != voter.id:
            raise GenesisError(
                f"{voter.id} has the address {voter.address}, which bears the name of another voter, {ids[host]}"
            )


def build_genesis(founders: Founders) -> bytes:
    """The bytes of a new genesis file: the same for the same content, and known to parse. Raises GenesisError."""
    raw = to_file(founders)
    parse_genesis(raw)
    return raw

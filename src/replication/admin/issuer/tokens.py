"""Join tokens: the single string that a host needs to find, authenticate and join the issuer.

A token is created from the issuer's directory by `acp admin issuer`, and reaches the host over a channel that the
operator trusts. It is the host's only root of trust: the host rejects any CA, genesis file or certificate that
contradicts it. The issuer trusts nothing in a token, and compares its digest with the issuer's own record.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable
from hashlib import sha256
from typing import Annotated, Final

import msgspec

from replication._util.addresses import is_address
from replication._util.codec import Name, Number, digest_of
from replication._util.shell import shell_quote
from replication.admin.enrollment.join_request import Invitation
from replication.admin.errors import TokenMalformedError
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.recovery import Predecessor
from replication.protocol.schema.voting_rules import ClusterRules

PREFIX: Final = "acp1."
"""The start of every token. It identifies the format, and lets secret scanners recognize tokens."""

SECRET_BYTES: Final = 24

MAX_TOKEN_BYTES: Final = 8 * 1024
"""The maximum length of a token, which also limits the agents in a TLS certificate."""

_CHECKSUM_BYTES: Final = 4


class Charter(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The parts of a genesis file that the operator fixes before the founders generate their keys.

    Attributes:
        invitation: The cluster's name, nonce and first CA certificate.
        voters: The names of the founding voters, sorted.
        executors: The names of the founding executors, sorted.
        rules: The voting rules.
        predecessor: What the cluster takes over from an earlier cluster that has lost its quorum, or None.
    """

    invitation: Invitation
    voters: tuple[Name, ...]
    executors: tuple[Name, ...]
    rules: ClusterRules
    predecessor: Predecessor | None = None

    @classmethod
    def of(cls, genesis: Genesis) -> Charter:
        """Return the charter that a genesis file fulfills."""
        executors = sorted(executor.id for executor in genesis.epoch.executors)
        return cls(
            Invitation.to(genesis),
            tuple(sorted(genesis.epoch.ids)),
            tuple(executors),
            genesis.epoch.rules,
            genesis.document.predecessor,
        )

    @property
    def digest(self) -> bytes:
        """The SHA-256 digest of the charter."""
        return bytes.fromhex(digest_of(self))

    @property
    def founders(self) -> dict[str, Role]:
        """The role of each founder, by name."""
        return dict.fromkeys(self.voters, Role.NODE) | dict.fromkeys(self.executors, Role.EXECUTOR)


class Token(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The contents of a join token.

    Attributes:
        address: The HOST:PORT address of the issuer.
        authorities: The SHA-256 fingerprints of the root CAs to trust. There are two during a CA rotation.
        secret: The random bytes that authenticate the holder, or empty bytes in a token for a workload, which is a set
            of Kubernetes pods that share a name.
        role: The role that the token grants.
        name: The name that the token grants.
        agents: The agents for which an enforcer may request permits.
        expires_ms: The time after which an unused token is refused, in milliseconds since the Unix epoch.
        cluster: The cluster ID, or empty bytes if the cluster was not founded when the token was created.
        charter: The digest of the cluster's `Charter` if `cluster` is empty.
    """

    address: str
    authorities: Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1)]
    secret: bytes
    role: Role
    name: Name
    agents: tuple[str, ...]
    expires_ms: Number
    cluster: bytes
    charter: bytes

    def __repr__(self) -> str:
        return f"Token({self.role.value} {self.name})"

    @property
    def text(self) -> str:
        """The token as the operator copies it. The checksum distinguishes a typing error from an edit."""
        body = msgspec.msgpack.encode(self)
        return PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).decode("ascii").rstrip("=")

    @property
    def is_for_workload(self) -> bool:
        """Whether the token is public and never expires, because each pod adds its own service account token."""
        return not self.secret

    @property
    def lookup_key(self) -> str:
        """The digest of the secret, by which the issuer finds its record of the token."""
        return sha256(self.secret).hexdigest()

    @property
    def digest(self) -> str:
        """The digest of all fields, by which the issuer detects an edited token."""
        return sha256(self.text.encode()).hexdigest()

    def describes(self, genesis: Genesis) -> bool:
        """Return whether a genesis file has the token's cluster ID, or else fulfills the token's charter."""
        if self.cluster:
            return self.cluster.hex() == genesis.cluster
        has_equal_weights = all(voter.weight == 1 for voter in genesis.epoch.voters)
        return has_equal_weights and self.charter == Charter.of(genesis).digest


def parse_token(text: str) -> Token:
    """Parse the text of a token. The error never quotes the text, which may contain a valid secret.

    Raises:
        TokenMalformedError: The text is not a complete token.
    """
    text = text.strip()
    if not text.startswith(PREFIX):
        raise TokenMalformedError(
            f"This is not a join token: it does not start with {PREFIX} Create a token with: acp admin issuer token "
            "ROLE NAME"
        )
    try:
        raw = base64.urlsafe_b64decode(text[len(PREFIX) : MAX_TOKEN_BYTES] + "==")
        token = msgspec.msgpack.decode(raw[:-_CHECKSUM_BYTES], type=Token)
    except (ValueError, msgspec.DecodeError):
        token = None
    if token is None or token.text != text or not is_address(token.address):
        raise TokenMalformedError("The join token is incomplete or mistyped. Copy the whole token again.")
    return token


def token_command(role: Role, name: str, agents: Iterable[str]) -> str:
    """Return the command that creates a token, for error messages."""
    items = (f'"{agent}"' if "," in agent else agent for agent in agents)  # See `split_names`.
    options = "".join(f" --agent {shell_quote(item)}" for item in items)
    return f"acp admin issuer token {role.value} {name}{options}"


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES)

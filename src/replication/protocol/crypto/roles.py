"""The identity in a TLS certificate, which consists of a cluster, a role and a name.

The identity is a subject alternative name with the URI ``acp://<cluster ID in hex>/<role>/<name>``. This module only
parses the URI. The TLS handshake validates the certificate of a connection, and `pki.check_certificate` validates a
certificate file.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final
from urllib.parse import quote, unquote

from agent_consensus.formats.names import AGENT_FORM, is_family
from replication._util.names import is_voter_id
from replication.protocol.errors import CertificateMalformedError

_SCHEME: Final = "acp:"
_AGENT_SCHEME: Final = "acp-agent:"
_URI: Final = re.compile(r"acp://([0-9a-f]{64})/([a-z]+)/([A-Za-z0-9._-]{1,64})", re.ASCII)
_CLUSTER: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_LABEL_LENGTH: Final = 63
"""The maximum length of a label in a DNS name (RFC 1035, section 2.3.4)."""


class Role(StrEnum):
    """The role in a TLS certificate, which determines the RPCs that its holder may call (see `api.methods`)."""

    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"
    EXECUTOR = "executor"
    ENFORCER = "enforcer"
    NODE = "node"


SIGNING_ROLES: Final = frozenset({Role.NODE, Role.EXECUTOR})
"""The roles that have their own Ed25519 key for signing statements."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The authenticated identity of a TLS peer. Invalid fields raise `CertificateMalformedError`."""

    cluster: str
    """The cluster ID in hex."""
    role: Role
    name: str
    agents: tuple[str, ...] = ()
    """The agents, including their descendants, for which an enforcer may request permits."""

    def __post_init__(self) -> None:
        if _CLUSTER.fullmatch(self.cluster) is None:
            raise CertificateMalformedError(
                f"the cluster ID in a TLS certificate must be 64 hex digits, not {self.cluster!r:.80}"
            )
        if not isinstance(self.role, Role):
            raise CertificateMalformedError(f"{self.role!r:.80} is not a role; valid roles are {', '.join(Role)}")
        if not all(map(is_family, self.agents)):
            raise CertificateMalformedError(f"an agent must be * or {AGENT_FORM}, not {self.agents!r:.200}")
        if not is_voter_id(self.name):
            raise CertificateMalformedError(
                f"the name in a certificate must be 1 to 64 characters from A-Z a-z 0-9 . _ -, not {self.name!r:.80}"
            )

    @property
    def uri(self) -> str:
        """The subject alternative name that encodes this identity."""
        return f"acp://{self.cluster}/{self.role.value}/{self.name}"

    @property
    def uris(self) -> list[str]:
        """The URI subject alternative names: the identity, and ``acp-agent:NAME`` for each agent."""
        return [self.uri, *(_AGENT_SCHEME + quote(agent) for agent in self.agents)]


def server_name(voter_id: str) -> str:
    """Return the DNS name in a voter's TLS certificate, such as ``node-1.voter.acp``.

    The name depends only on the voter ID, so the certificate authenticates a voter and not a host. DNS names are
    case-insensitive and allow fewer characters than IDs. An ID that is not a lowercase DNS label is therefore
    hex-encoded: ``N1`` becomes ``4e31.hex.voter.acp``. Different IDs always get different names.
    """
    if _LABEL.fullmatch(voter_id):
        return f"{voter_id}.voter.acp"
    text = voter_id.encode("ascii").hex()
    labels = (text[start : start + _LABEL_LENGTH] for start in range(0, len(text), _LABEL_LENGTH))
    return ".".join((*labels, "hex.voter.acp"))


def identity_from_uris(uris: Collection[str]) -> Identity:
    """Parse the identity from the URI subject alternative names of a TLS certificate.

    Raises:
        CertificateMalformedError: There is not exactly one identity, or it does not have the format of `Identity.uri`.
    """
    identities = [uri for uri in uris if uri.lower().startswith(_SCHEME)]
    if len(identities) != 1:
        raise CertificateMalformedError(
            "a TLS certificate must contain exactly one identity (acp://cluster/role/name), but has "
            f"{len(identities)}. Issue a new certificate with acp."
        )
    match = _URI.fullmatch(identities[0])
    if match is None or match[2] not in set(Role):
        raise CertificateMalformedError(
            f"{identities[0]!r:.200} is not an identity of the form acp://<cluster ID, 64 hex "
            f"digits>/<role>/<name>; valid roles are {', '.join(Role)}"
        )
    agents = tuple(unquote(uri.removeprefix(_AGENT_SCHEME)) for uri in uris if uri.startswith(_AGENT_SCHEME))
    return Identity(match[1], Role(match[2]), match[3], agents)

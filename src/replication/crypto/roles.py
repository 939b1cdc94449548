"""The identity in a transport certificate: cluster, role and name.

The URI is ``acp://<cluster id in hex>/<role>/<name>``, a subject alternative name. This module only reads it;
whether the certificate can be trusted is for TLS on a connection, and for `tls.check_certificate` on a file.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final
from urllib.parse import quote, unquote

from replication._util.names import is_voter_id
from replication.consensus.families import AGENT_FORM, is_family
from replication.errors import OperatorError

_SCHEME: Final = "acp:"
_AGENT_SCHEME: Final = "acp-agent:"
_URI: Final = re.compile(r"acp://([0-9a-f]{64})/([a-z]+)/([A-Za-z0-9._-]{1,64})", re.ASCII)
_CLUSTER: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_LABEL_LENGTH: Final = 63
"""The longest label of a DNS name (RFC 1035, section 2.3.4)."""


class CertificateError(OperatorError, reason="CERTIFICATE_REFUSED"):
    """A transport certificate (or the authority's) cannot be used. The subclass says why."""


class CertificateMalformedError(CertificateError, reason="CERTIFICATE_MALFORMED"):
    """Not a certificate, or not of the shape that `tls.issue_requested` and `tls.create_authority` make."""


class CertificateExpiredError(CertificateError, reason="CERTIFICATE_EXPIRED"):
    """The certificate is past its last day."""


class CertificateNotYetValidError(CertificateError, reason="CERTIFICATE_NOT_YET_VALID"):
    """The certificate's first day is still to come, or the clock of this host is behind."""


class CertificateForeignError(CertificateError, reason="CERTIFICATE_FOREIGN"):
    """The certificate was issued by another authority, or names another cluster."""


class CertificateWrongRoleError(CertificateError, reason="CERTIFICATE_WRONG_ROLE"):
    """The certificate is good, but for another role or name than the one called for."""


class Role(StrEnum):
    """The role in a certificate. `api.CALLS` says which roles may make each call."""

    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"
    EXECUTOR = "executor"
    ENFORCER = "enforcer"
    NODE = "node"


@dataclass(frozen=True, slots=True)
class Identity:
    """The authenticated peer of a connection. `cluster` is its id in hex. Raises CertificateMalformedError."""

    cluster: str
    role: Role
    name: str
    agents: tuple[str, ...] = ()
    """For which agents, with all below them, an enforcer may ask for permits."""

    def __post_init__(self) -> None:
        if _CLUSTER.fullmatch(self.cluster) is None:
            raise CertificateMalformedError(
                f"the cluster of a certificate must be 64 hex digits, not {self.cluster!r:.80}"
            )
        if not isinstance(self.role, Role):
            raise CertificateMalformedError(f"{self.role!r:.80} is not a role; known are {', '.join(Role)}")
        if not all(map(is_family, self.agents)):
            raise CertificateMalformedError(f"an agent must be * or {AGENT_FORM}, not {self.agents!r:.200}")
        if not is_voter_id(self.name):
            raise CertificateMalformedError(
                f"the name in a certificate must be 1 to 64 of A-Z a-z 0-9 . _ -, not {self.name!r:.80}"
            )

    @property
    def uri(self) -> str:
        """The subject alternative name that encodes this identity."""
        return f"acp://{self.cluster}/{self.role.value}/{self.name}"

    @property
    def uris(self) -> list[str]:
        """All subject alternative names of type URI: the identity, and ``acp-agent:NAME`` for each agent."""
        return [self.uri, *(_AGENT_SCHEME + quote(agent) for agent in self.agents)]


def server_name(voter_id: str) -> str:
    """The DNS name by which a voter is known in TLS, wherever its address leads: ``node-1.voter.acp``.

    It follows from the id alone, so that a certificate is good for one voter and for no host. DNS names
    ignore case and allow fewer characters than ids do; an id that is no lower-case label stands there in hex,
    as ``4e31.hex.voter.acp`` for ``N1``. No two ids share a name.
    """
    if _LABEL.fullmatch(voter_id):
        return f"{voter_id}.voter.acp"
    text = voter_id.encode("ascii").hex()
    labels = (text[start : start + _LABEL_LENGTH] for start in range(0, len(text), _LABEL_LENGTH))
    return ".".join((*labels, "hex.voter.acp"))


def identity_from_uris(uris: Collection[str]) -> Identity:
    """The identity among the subject alternative names of type URI. Raises CertificateMalformedError: there is not
    exactly one identity, or it is not spelt as `Identity.uri`.
    """
    found = [uri for uri in uris if uri.lower().startswith(_SCHEME)]
    if len(found) != 1:
        raise CertificateMalformedError(
            f"a certificate must name one identity (acp://cluster/role/name), this one names {len(found)}. "
            "Issue a new one with this program."
        )
    match = _URI.fullmatch(found[0])
    if match is None or match[2] not in set(Role):
        raise CertificateMalformedError(
            f"{found[0]!r:.200} is not an identity acp://<cluster id, 64 hex digits>/<role>/<name>; "
            f"roles are {', '.join(Role)}"
        )
    agents = tuple(unquote(uri.removeprefix(_AGENT_SCHEME)) for uri in uris if uri.startswith(_AGENT_SCHEME))
    return Identity(match[1], Role(match[2]), match[3], agents)

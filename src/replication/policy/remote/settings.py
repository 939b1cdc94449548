"""The `[policy.http]` table of `config.toml`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from replication._util.toml import reject_setting, require_one_of
from replication.policy.urls import require_protected_url

PIN_PREFIX: Final = "sha256//"

_PIN: Final = re.compile(rf"{PIN_PREFIX}[A-Za-z0-9+/]{{43}}=")


class HttpProtocol(StrEnum):
    """The API of a policy server."""

    OPA = "opa"
    """The data API of Open Policy Agent."""
    AUTHZEN = "authzen"
    """The access evaluation API of OpenID AuthZEN 1.0."""


@dataclass(frozen=True, slots=True)
class HttpSettings:
    """The `[policy.http]` table: the server that a policy of kind "http" asks."""

    protocol: HttpProtocol
    """The server's API: "opa" or "authzen"."""
    url: str
    """The URL of the decision for "opa", or of the evaluation endpoint for "authzen".

    Plain HTTP is allowed only on a loopback address.
    """
    pinned_keys: tuple[str, ...] = ()
    """The public keys that the server may use, each as `sha256//BASE64`, like `curl --pinnedpubkey`.

    HTTPS needs them. The voter trusts no certificate authority.
    """
    unix_socket: str | None = None
    """The path of a Unix socket to connect to instead of the URL's host, absolute or relative to this key's file."""
    token_file: str | None = None
    """The path of a file with a bearer token, absolute or relative to this key's file."""
    send_transcript: bool = False
    """Whether each request includes the whole transcript."""
    send_proposals: bool = False
    """Whether the server also decides on proposals, such as a quarantine or a release.

    By default, the server decides only on tool calls, and the voter leaves proposals to approvers.
    """

    def __post_init__(self) -> None:
        require_one_of("protocol", self.protocol, tuple(HttpProtocol))
        url = require_protected_url("url", self.url)
        if url.scheme == "https" and not self.pinned_keys:
            reject_setting("url", self.url, "HTTPS needs pinned_keys, with the digest of the server's public key")
        if url.scheme == "http" and self.pinned_keys:
            reject_setting("pinned_keys", self.pinned_keys, "plain HTTP has no key to check; use an https URL")
        for pin in self.pinned_keys:
            if _PIN.fullmatch(pin) is None:
                reject_setting("pinned_keys", pin, "it must be sha256//BASE64, as for `curl --pinnedpubkey`")
        for key in ("unix_socket", "token_file"):
            path = getattr(self, key)
            if path is not None and not (path and path.isprintable()):
                reject_setting(key, path, "it must be the path of a file")
        if self.protocol == HttpProtocol.OPA and "/v1/data/" not in url.path:
            reject_setting("url", self.url, "it must name a decision, such as /v1/data/acp/decision")
        if self.protocol == HttpProtocol.AUTHZEN and not url.path.strip("/"):
            reject_setting("url", self.url, "it must name the endpoint, such as /access/v1/evaluation")

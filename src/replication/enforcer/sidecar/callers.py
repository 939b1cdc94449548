"""The sidecar's listeners, and the authentication of their callers.

A caller never chooses its name. The listener or a token fixes the name, and the caller can only append sub-agent parts.
The exceptions are the callers that the operator trusts to name agents: the holder of a gateway token, and the sidecar's
own user at a socket for any agent.

`server` calls `authenticate` for each request. The resulting `SidecarCaller` has the caller's *family*, which is an
agent together with its sub-agents, and the *account* toward whose quotas the request counts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, MAX_PARTS, covers, is_agent
from agent_consensus.protocol import AGENT_HEADER
from replication._util.addresses import UNIX
from replication.enforcer.errors import NotAuthenticatedError
from replication.enforcer.sidecar.tokens import TOKEN, TokenIdentity, TokenStore
from replication.errors import CallerError, InvalidToolCallError


class _WrongAgentError(CallerError, InvalidToolCallError):
    """A request names an agent that the caller may not act as.

    Every adapter refuses it like any invalid call. Its code is that of `CallerError`, so that a client reports the
    mistake to its programmer and not to the model.
    """


@dataclass(frozen=True, slots=True)
class ListenerSettings:
    """One address of the sidecar."""

    address: str
    """`HOST:PORT` or `unix:PATH`."""
    option: str
    """The command-line option that configures the listener, for error messages."""
    agent: str | None = None
    """The name of every caller, or None if the listener does not fix the name."""
    is_forward_auth: bool = False
    """Whether the listener serves forward authentication instead of all other adapters."""
    accepts_any_agent: bool = False
    """Whether a caller without a token may act as any agent."""

    @property
    def needs_token(self) -> bool:
        """Whether callers need a token. Otherwise, the right to connect is the only authentication."""
        return self.agent is None and not self.accepts_any_agent

    @property
    def is_unix(self) -> bool:
        """Whether the address is a Unix socket."""
        return self.address.startswith(UNIX)


@dataclass(frozen=True, slots=True)
class SidecarCaller:
    """An authenticated caller of the sidecar, as `authenticate` returns it.

    Pass every agent name from a request through `agent`, which rejects the names that this caller may not use.
    """

    family: str
    """The caller may act as this agent and its sub-agents. It is `*` if the caller has yet to name an agent."""
    account: str
    """The name of the account that pays for the request."""
    fixed_parts: int
    """The number of leading parts of the agent's name that the agent cannot choose, which form its fixed name.

    The fixed name selects the policy file, and has the quotas and the count of attacks at the voters. A gateway fixes
    every part that it states. All of its agents still share the quotas of this enforcement point.
    """

    def agent(self, name: str = "") -> str:
        """Return the agent for which the caller acts.

        Args:
            name: The full name that the request states, or an empty string for the caller's own name.

        Raises:
            InvalidToolCallError: The name is invalid, is outside the caller's family, or is needed and missing.
        """
        if not name and self.family == EVERY_TARGET:
            raise InvalidToolCallError(f"the request must name the agent, for example in the header {AGENT_HEADER}")
        name = name or self.family
        if not is_agent(name):
            raise InvalidToolCallError(f"the agent name {name!r:.80} is invalid: it must be {AGENT_FORM}")
        if not covers(self.family, name):
            raise _WrongAgentError(
                f"this caller is {self.family} and may not act as {name}. Use {self.family} or {self.family}/NAME"
            )
        return name


ANY_AGENT: Final = SidecarCaller(EVERY_TARGET, EVERY_TARGET, 1)
"""A caller at a socket for any agent whose request has neither a token nor the header that names the agent."""


Headers = Sequence[tuple[bytes, bytes]]

_PROXY_HEADERS: Final = frozenset(
    {b"forwarded", b"via", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto", b"x-real-ip"}
)


def presumed_account(data: bytes, listener: ListenerSettings, tokens: TokenStore | None) -> str:
    """Guess the account of a request from its raw bytes, or return an empty string if they show no account.

    The server uses the guess only to let the accounts take turns at parsing. `authenticate` identifies the caller.
    """
    if not listener.needs_token:
        return listener.agent or EVERY_TARGET
    token = TOKEN.search(data.decode("latin-1"))
    identity = tokens.look_up(token[0]) if token and tokens else None
    return "" if identity is None else _caller_of(identity).account


def authenticate(path: str, headers: Headers, listener: ListenerSettings, tokens: TokenStore | None) -> SidecarCaller:
    """Identify the caller of a request.

    Raises:
        PermitError: The token is missing or invalid, the request names an agent that the caller may not act as, or a
            proxy has forwarded it to a listener that needs no token.
    """
    # A proxy lends its right to connect to everyone. A valid token is refused too, or the mistake would go unnoticed.
    if not listener.needs_token and any(name in _PROXY_HEADERS for name, _ in headers):
        raise NotAuthenticatedError(
            "this listener needs no token, so it must not be behind a proxy. Point the proxy at an address of "
            "acp sidecar --listen without --agent"
        )
    token = path.removeprefix("/").partition("/")[0] if listener.is_forward_auth else _bearer_token(headers)
    identity = _proven_identity(token, listener, tokens)
    caller = ANY_AGENT if identity is None else _caller_of(identity)
    names = header_values(headers, AGENT_HEADER)
    if not names:
        return caller
    # Proxies merge repeated headers with commas.
    if len(names) > 1 or not names[0] or "," in names[0]:
        raise InvalidToolCallError(f"the header {AGENT_HEADER} must name exactly one agent")
    agent = caller.agent(names[0])
    account = agent.partition("/")[0] if caller.family == EVERY_TARGET else caller.account
    return SidecarCaller(agent, account, min(caller.fixed_parts, agent.count("/") + 1))


def _caller_of(identity: TokenIdentity) -> SidecarCaller:
    if identity.is_gateway:
        return SidecarCaller(EVERY_TARGET, f"{EVERY_TARGET}/{identity.name}", MAX_PARTS)  # No agent can have this name.
    return SidecarCaller(identity.name, identity.name, identity.name.count("/") + 1)


def _proven_identity(token: str | None, listener: ListenerSettings, tokens: TokenStore | None) -> TokenIdentity | None:
    """Return the identity that the listener or the token proves, or None if the listener lets the caller choose."""
    if token is None and not listener.needs_token:
        return None if listener.agent is None else TokenIdentity(listener.agent)
    identity = tokens.look_up(token) if token and tokens else None
    if identity is None:
        problem = "the sidecar needs a token" if token is None else "the sidecar token is unknown or revoked"
        place = "as the first part of the path" if listener.is_forward_auth else "as Authorization: Bearer TOKEN"
        raise NotAuthenticatedError(f"{problem}. Create a token with acp sidecar token AGENT, and send it {place}")
    if listener.agent is not None and identity != TokenIdentity(listener.agent):
        raise NotAuthenticatedError(f"this listener serves only {listener.agent}, but the token is for another caller")
    return identity


def _bearer_token(headers: Headers) -> str | None:
    values = header_values(headers, "Authorization")
    if not values:
        return None
    scheme, _, token = values[0].partition(" ")
    return token if len(values) == 1 and scheme.lower() == "bearer" else ""


def header_values(headers: Headers, name: str) -> list[str]:
    """Return each value of a header."""
    wanted = name.lower().encode()
    return [value.decode("latin-1") for key, value in headers if key == wanted]

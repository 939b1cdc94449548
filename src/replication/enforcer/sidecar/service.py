"""Opens the sidecar's listeners, and serves all adapters on them."""

from __future__ import annotations

import gc
import logging
import socket
from collections.abc import Sequence
from contextlib import AbstractContextManager, AsyncExitStack
from typing import TYPE_CHECKING, Final

from replication._util.listener import listening
from replication.enforcer.gate.gate import Gate
from replication.enforcer.sidecar import native
from replication.enforcer.sidecar.adapter import Backend
from replication.enforcer.sidecar.callers import ListenerSettings
from replication.enforcer.sidecar.server import SidecarServer
from replication.enforcer.sidecar.tokens import TokenStore

if TYPE_CHECKING:
    from replication.enforcer.permits.enforcer import PermitEnforcer


GC_THRESHOLD: Final = 20_000
"""The number of new objects that starts a garbage collection. Concurrent calls exceed the default all the time."""

_log = logging.getLogger(__name__)


async def serve(
    listeners: Sequence[ListenerSettings],
    gate: Gate,
    enforcer: PermitEnforcer | None,
    tokens: TokenStore | None,
    max_open_requests: int,
) -> None:
    """Serve requests until the task is canceled, and then close the enforcer.

    Raises:
        ListenError: An address cannot be bound.
    """
    async with AsyncExitStack() as stack:
        if enforcer is not None:
            stack.push_async_callback(enforcer.close)
        sockets = {stack.enter_context(_listen(settings)): settings for settings in listeners}
        server = SidecarServer(Backend(gate, enforcer), native.ROUTES, tokens, max_open_requests)
        gc.freeze()  # A full collection would otherwise scan all imported modules while calls wait.
        gc.set_threshold(GC_THRESHOLD)
        _log.info("listening on %s", ", ".join(map(_describe, listeners)))
        await server.serve(sockets)


def _describe(settings: ListenerSettings) -> str:
    if settings.is_forward_auth:
        return f"{settings.address} for forward authentication"
    if settings.accepts_any_agent:
        return f"{settings.address} for any agent"
    return f"{settings.address} for {settings.agent or 'callers with a token'}"


def _listen(settings: ListenerSettings) -> AbstractContextManager[socket.socket]:
    # Without a token, the right to open the socket is the only authentication.
    return listening(settings.address, settings.option, 0o666 if settings.needs_token else 0o600)

"""The broker's own code: one enforcer that serves a sandbox's sidecar socket and its egress proxy."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
from contextlib import suppress
from typing import Final

from agent_consensus.pending import PendingCall
from replication.enforcer.permits.connections import ConnectionPermits
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.enforcer.sandbox.broker import MAX_SOCKETS, RESUME, SIDECAR_ADDRESS, SUSPEND, Cluster, report
from replication.enforcer.sandbox.egress.proxy import EgressProxy, Listeners
from replication.enforcer.sandbox.follower import following
from replication.enforcer.sandbox.supervisor import BackgroundLog
from replication.enforcer.sidecar.accounts import DEFAULT_OPEN_REQUESTS
from replication.enforcer.sidecar.adapter import Backend
from replication.enforcer.sidecar.callers import ListenerSettings
from replication.enforcer.sidecar.server import SidecarServer
from replication.enforcer.sidecar.service import ROUTES
from replication.errors import PermitError, PermitUnavailableError, ReplicationError
from replication.protocol.schema.connections import Destination

MAX_REPORTED_REFUSALS: Final = 20
"""The number of destinations whose refusal the user is told about. The program learns of every refusal."""

logger = logging.getLogger(__name__)


def run(cluster: Cluster, agent: str, sidecar: socket.socket, control: socket.socket, lifeline: socket.socket) -> None:
    """Serve a sandbox until `control` delivers `END` or is closed. The caller must then end the process."""
    gc.freeze()
    gc.enable()
    with following(cluster, control, unneeded=(sidecar, lifeline)):
        log = BackgroundLog()
        log.start()
        asyncio.run(_start(cluster, agent, sidecar, control))
        log.drain()


async def _start(cluster: Cluster, agent: str, sidecar: socket.socket, control: socket.socket) -> None:
    try:
        enforcer = PermitEnforcer(cluster.directory, cluster.gate)
        policy = await enforcer.policy_of(agent)
    except ReplicationError as error:
        report(control, error)
        with suppress(ConnectionError):  # An exit would make the keeper report a crash instead of this error.
            while control.recv(1):
                pass
        return
    report(control, (policy.kind, policy.file, policy.is_shadow))
    descriptors: list[int] = []
    with suppress(ConnectionError):
        packet, descriptors, _, _ = socket.recv_fds(control, 1, MAX_SOCKETS)
    if sockets := [socket.socket(fileno=descriptor) for descriptor in descriptors]:
        supplier, proxy, *ports = sockets[: packet[0]]
        await _Services(enforcer, agent).serve(
            sidecar, Listeners(proxy, ports, sockets[packet[0] :], supplier), control
        )
    await enforcer.close()


class _Services:
    """The sidecar and the egress proxy of one sandbox."""

    def __init__(self, enforcer: PermitEnforcer, agent: str) -> None:
        self._enforcer = enforcer
        self._agent = agent
        self._permits = ConnectionPermits(enforcer, agent, _announce)
        self._proxy = EgressProxy(self._require)
        self._is_suspended = False
        self._refused: set[Destination] = set()

    async def serve(self, sidecar: socket.socket, listeners: Listeners, control: socket.socket) -> None:
        """Serve the sockets until the sandbox ends, and then withdraw the reviews of its connections."""
        # Without tokens, the program can act only under its own name, whatever credentials it finds.
        backend = Backend(self._enforcer.gate, self._enforcer, can_confirm=False)
        server = SidecarServer(backend, ROUTES, None, DEFAULT_OPEN_REQUESTS)
        settings = ListenerSettings(SIDECAR_ADDRESS, "acp run", self._agent)
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._proxy.serve(listeners)),
                group.create_task(server.serve({sidecar: settings})),
            ]
            await self._obey(control)
            for task in tasks:
                task.cancel()
        await self._permits.close()

    async def _obey(self, control: socket.socket) -> None:
        """Apply the keeper's messages until the sandbox ends."""
        loop = asyncio.get_running_loop()
        control.setblocking(False)
        with suppress(ConnectionError):
            while (message := await loop.sock_recv(control, 1)) in (SUSPEND, RESUME):
                self._is_suspended = message == SUSPEND
                if self._is_suspended:
                    self._proxy.close_connections()

    async def _require(self, destination: Destination, /, *, listed_only: bool = False) -> None:
        if self._is_suspended:
            raise PermitUnavailableError("the program is suspended, because its status cannot be verified")
        try:
            await self._permits.require(destination, listed_only=listed_only)
        except PermitError as error:  # Many clients hide the reason from the user.
            if destination not in self._refused and len(self._refused) < MAX_REPORTED_REFUSALS:
                self._refused.add(destination)
                logger.warning("refused the connection to %s: %s", destination, error)
            raise


def _announce(destination: Destination, call: PendingCall) -> None:
    logger.warning("the connection to %s waits for: acp approve %s", destination, call.proposal_id)

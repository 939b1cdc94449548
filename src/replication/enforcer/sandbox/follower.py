"""Keeps the status list fresh during a run, so that a host with an enforcer's directory needs no `acp sidecar`.

The follower is a process of its own. In the broker, a program's flood of requests could delay its own quarantine.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

from agent_consensus.results import AgentStatus
from replication.api.client.config import ClientConfig
from replication.enforcer.gate.gate import Gate
from replication.enforcer.sandbox.broker import Cluster, report
from replication.enforcer.sandbox.supervisor import BackgroundLog
from replication.enforcer.sidecar.follower import Follower
from replication.protocol.verify.genesis_file import load_epochs

FETCH_SECONDS: Final = 10.0
"""The time for which the start of the program waits for a current status list."""

POLL_SECONDS: Final = 0.01

logger = logging.getLogger(__name__)


@contextmanager
def following(cluster: Cluster, control: socket.socket, unneeded: Iterable[socket.socket]) -> Iterator[None]:
    """Run a follower in a child process during the `with` block, if the cluster needs one.

    If the follower dies, the status list becomes stale, and the keeper suspends the program.

    Args:
        cluster: The cluster.
        control: The socket on which the launcher waits for the first status list.
        unneeded: The sockets that the child process must not keep open.
    """
    if not cluster.needs_follower:
        yield
        return
    to_child, to_parent = socket.socketpair()
    if not (pid := os.fork()):
        for inherited in (to_child, control, *unneeded):
            inherited.close()
        _become_follower(cluster, to_parent)
    to_parent.close()
    with to_child:
        to_child.recv(1)
        report(control, ())
        yield
    os.waitpid(pid, 0)


def _become_follower(cluster: Cluster, parent: socket.socket) -> NoReturn:
    log = BackgroundLog()  # The program can make standard error block.
    try:
        log.start()
        asyncio.run(_follow(cluster, parent))
    except Exception as error:
        logger.error("cannot update the status list in %s: %s", cluster.directory, error)
        log.drain()
    finally:
        os._exit(0)


async def _follow(cluster: Cluster, parent: socket.socket) -> None:
    asyncio.get_running_loop().add_reader(parent, os._exit, 0)
    genesis = cluster.gate.genesis
    config = ClientConfig.from_directory(cluster.directory, "enforcer")
    follower = Follower(genesis, cluster.directory / "gate", config, load_epochs(cluster.directory, genesis).pins[-1])
    await asyncio.gather(follower.run(), _report_when_current(follower, cluster.gate, parent))


async def _report_when_current(follower: Follower, gate: Gate, parent: socket.socket) -> None:
    """Wait for the voters' lists. The copy of the previous run can still be valid, and yet lack a new quarantine."""
    with suppress(TimeoutError):
        async with asyncio.timeout(FETCH_SECONDS):
            while not _is_current(follower, gate):  # Another process may write the list.
                await asyncio.sleep(POLL_SECONDS)
    parent.shutdown(socket.SHUT_WR)


def _is_current(follower: Follower, gate: Gate) -> bool:
    if gate.check_all().status is AgentStatus.UNVERIFIABLE:
        return False
    sources = follower.sync.sources.values()  # The nodes, or on standby only the directory.
    fetched = sum(source.report is not None for source in sources)
    return fetched > follower.sync.known.latest.max_faulty or 0 < fetched == len(sources)

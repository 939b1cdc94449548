"""The temporary cluster that a fault scenario runs on, including its proxies or network namespaces."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from msgspec import Struct

from acp_harness.bugs import Bug, inject
from acp_harness.faults.control import ControlDirectory
from acp_harness.faults.namespaces import PORT, Namespaces
from acp_harness.faults.nodes import NodeUnderTest
from acp_harness.faults.proxy import CLIENTS, Links
from acp_harness.faults.settings import ClusterSettings
from replication.admin.enrollment.provision import provision_cluster
from replication.admin.local.local_cluster import ACP, with_log
from replication.api.messages import ClusterStatus
from replication.client import AsyncClient, ClientConfig, Endpoint, merge, wait_until_ready
from replication.crypto.pki import key_digest
from replication.errors import OperatorError, RemoteError, ResponseError
from replication.node.setup.config import read_config, write_config
from replication.policy.settings import PolicyKind, PolicySettings
from replication.schema.genesis import Genesis
from replication.schema.voting_rules import ClusterRules

STATUS_TIMEOUT_SECONDS: Final = 1.0
SAMPLE_SECONDS: Final = 0.25
HOST_PAUSE_THRESHOLD_MS: Final = 250
"""The timer delay above which the whole machine counts as paused. The harness's own work causes shorter delays."""

READY_SECONDS: Final = 120.0
"""The startup timeout of a cluster. It is generous because many nodes may import their modules on few cores."""

START_CPU_SECONDS: Final = 1.5
"""The CPU time that one node needs to start on an idle machine."""
CONNECT_SECONDS: Final = 1.5
"""The time that started nodes need to connect to each other on an idle machine."""

MAX_SLOWDOWN: Final = 10.0

APPROVE_ALL: Final = '[[rule]]\nwhen = "true"\nvote = "approve"\nreason = "harness"\n'


class Sample(Struct, frozen=True):
    """A measurement of one node at one time.

    `view` and `height` are None if the node did not respond. `memory_kib` is None if the node was not running.
    """

    at_ms: float
    voter: str
    view: int | None
    height: int | None
    memory_kib: int | None


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The coordinator, the epoch and view, and the greatest block height that the nodes last reported."""

    coordinator: str
    epoch_view: tuple[int, int] = (0, 0)
    height: int = 0


@dataclass(slots=True)
class ClusterUnderTest:
    """A running cluster, with the node processes, links and clock that faults act on."""

    directory: Path
    genesis: Genesis
    nodes: Mapping[str, NodeUnderTest]
    observer: AsyncClient
    """A read-only client that bypasses the proxies."""
    links: Links
    """The TCP proxies. Empty unless a fault requires them."""
    namespaces: Namespaces
    """The network namespaces. Empty unless the scenario enables them."""
    began: float = field(default_factory=time.monotonic)
    """The monotonic time at which the workload started."""
    slowdown: float = 1.0
    """The factor, at least 1, by which this machine is slower than an idle machine."""
    host_pauses: list[tuple[float, float]] = field(default_factory=list)
    """The start and end, in milliseconds, of each pause of the whole machine. Pauses do not count as cluster stalls."""
    log_event: Callable[[str], None] = lambda _text: None
    """The callback that receives a line of text for each event of the run."""
    _last_state: ClusterState | None = None

    @property
    def voters(self) -> tuple[str, ...]:
        return self.genesis.epoch.ids

    @property
    def operator(self) -> ClientConfig:
        """The client configuration of the workload, which connects through the proxies if there are any."""
        config = ClientConfig.from_directory(self.directory, "operator")
        proxied = tuple(Endpoint(address, voter) for voter, address in self.links.peers_of(CLIENTS).items())
        return replace(config, endpoints=proxied or config.endpoints, sockets={})

    @property
    def status_timeout_seconds(self) -> float:
        """The timeout of a status request, scaled by the machine's slowdown."""
        return STATUS_TIMEOUT_SECONDS * self.slowdown

    def now_ms(self) -> float:
        """Return the milliseconds since the workload started."""
        return round((time.monotonic() - self.began) * 1000, 3)

    def record_wakeup(self, due_ms: float) -> None:
        """Record a pause of the machine if a timer that was due at `due_ms` fired much too late."""
        if (now_ms := self.now_ms()) - due_ms > HOST_PAUSE_THRESHOLD_MS:
            self.host_pauses.append((due_ms, now_ms))

    def active_ms(self) -> float:
        """Return the milliseconds since the workload started, excluding pauses of the machine."""
        return self.now_ms() - sum(end - begin for begin, end in self.host_pauses)

    async def survey(self) -> dict[str, ClusterStatus]:
        """Return the status of every node that responds in time, by voter ID."""
        return await self.observer.survey(timeout_seconds=self.status_timeout_seconds)

    async def node_status(self, voter: str) -> ClusterStatus | None:
        """Return the status of one node, or None if the node does not respond in time."""
        try:
            return await self.observer.status(node=voter, timeout_seconds=self.status_timeout_seconds)
        except (RemoteError, ResponseError):
            return None

    async def current_state(self) -> ClusterState:
        """Return the cluster state in the highest reported view, or the last known state if no node responds."""
        if statuses := await self.survey():
            overview = merge(statuses)
            status = overview.status
            height = max(voter.height for voter in overview.voters)
            self._last_state = ClusterState(status.coordinator, (status.epoch, status.view), height)
        return self._last_state or ClusterState(self.voters[0])


async def sample(cluster: ClusterUnderTest, samples: list[Sample]) -> None:
    """Append a sample of every node to `samples` periodically, until the task is cancelled."""
    while True:
        at_ms = cluster.now_ms()
        statuses = await cluster.observer.survey(timeout_seconds=STATUS_TIMEOUT_SECONDS)
        for voter, node in cluster.nodes.items():
            status = statuses.get(voter)
            voter_status = None if status is None else status.voter(voter)
            view = None if status is None else status.view
            height = None if voter_status is None else voter_status.height
            samples.append(Sample(at_ms, voter, view, height, node.memory_kib()))
        await asyncio.sleep(SAMPLE_SECONDS)


@asynccontextmanager
async def running(
    settings: ClusterSettings, directory: Path, seed: int, bug: Bug | None, *, proxies: bool, instrumented: bool
) -> AsyncIterator[ClusterUnderTest]:
    """Provision and start a cluster in `directory`/cluster, and stop it when the context exits.

    Args:
        settings: The scenario's cluster settings.
        directory: The run directory.
        seed: The seed for the proxies' random delays and losses.
        bug: A seeded bug to inject into every node, or None.
        proxies: Whether to route all connections through TCP proxies.
        instrumented: Whether a fault needs the hooks inside the node processes.

    Raises:
        OperatorError: The cluster could not be started.
    """
    cluster_dir = directory / "cluster"
    policy = directory / "policy.toml"
    policy.write_text(APPROVE_ALL, encoding="utf-8")
    genesis = await asyncio.to_thread(
        provision_cluster,
        cluster_dir,
        nodes=settings.nodes,
        name="harness",
        hosts=Namespaces.hosts(settings.nodes) if settings.namespaces else (),
        base_port=PORT if settings.namespaces else None,
        policy=PolicySettings() if settings.policy == "manual" else PolicySettings(PolicyKind.CEL, str(policy)),
        rules=ClusterRules(default_window_ms=0, max_active_proposals=1_000),
    )
    addresses = {voter.id: voter.address for voter in genesis.epoch.voters}
    async with AsyncExitStack() as stack:
        links = await stack.enter_async_context(Links(addresses if proxies else {}, seed))
        networks = stack.enter_context(Namespaces(genesis.epoch.ids if settings.namespaces else ()))
        environment = stack.enter_context(inject(bug.edits if bug else ()))
        observer = await stack.enter_async_context(AsyncClient.from_directory(cluster_dir, "viewer"))
        nodes = {}
        for voter in genesis.epoch.ids:
            _configure(cluster_dir / voter, settings, links.peers_of(voter))
            control_dir = ControlDirectory(directory / "control" / voter)
            command = [*ACP, "node", "run", "--node-dir", str((cluster_dir / voter).resolve())]
            if instrumented or settings.record_signatures:
                command = control_dir.command(cluster_dir / voter)
            nodes[voter] = NodeUnderTest(
                voter, cluster_dir / voter, networks.command(voter, command), control_dir, environment
            )
        stack.push_async_callback(_stop_all, nodes)
        cluster = ClusterUnderTest(cluster_dir, genesis, nodes, observer, links, networks)
        for node in nodes.values():
            node.start()
        await wait_until_ready(observer.config, lambda: _require_alive(cluster), READY_SECONDS)
        cluster.slowdown = measure_slowdown(time.monotonic() - cluster.began, settings.nodes)
        cluster.began = time.monotonic()
        for node in nodes.values():
            node.slowdown = cluster.slowdown
        yield cluster


def _configure(node_dir: Path, settings: ClusterSettings, peers: Mapping[str, str]) -> None:
    config = read_config(node_dir / "config.toml")
    timing = replace(config.timing, **settings.timing)
    # The workload casts the manual votes of all nodes with one key, over the network that the faults affect.
    pinned_keys = {"operator": key_digest(ClientConfig.from_directory(node_dir.parent, "operator").certificate)}
    write_config(
        node_dir / "config.toml", replace(config, timing=timing, peers=peers or config.peers, pinned_keys=pinned_keys)
    )


def _require_alive(cluster: ClusterUnderTest) -> None:
    for node in cluster.nodes.values():
        node.poll_exit()
        if node.exits:
            message = (
                f"{node.voter} exited ({node.exits[-1].cause}) while the cluster was starting. The last lines of "
                "its log are:"
            )
            raise with_log(OperatorError(message), node.exits[-1].output)


async def _stop_all(nodes: Mapping[str, NodeUnderTest]) -> None:
    """Stop all nodes with SIGTERM, and kill any node that is still running afterwards."""
    try:
        await asyncio.gather(*(node.keep_down("end of the run", signal.SIGTERM) for node in nodes.values()))
    finally:
        for node in nodes.values():
            node.kill_now()


def measure_slowdown(start_seconds: float, nodes: int, cores: int | None = None) -> float:
    """Estimate how much slower this machine is than an idle machine, from the cluster's startup time.

    A scenario's time limits assume an idle machine. On a busy machine, a slow response does not indicate a bug in the
    cluster, so the harness multiplies the limits by this factor and shows the factor in the report.
    """
    idle_seconds = CONNECT_SECONDS + START_CPU_SECONDS * nodes / (cores or os.cpu_count() or 1)
    return min(max(start_seconds / idle_seconds, 1.0), MAX_SLOWDOWN)

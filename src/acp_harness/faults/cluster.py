"""The cluster of a drill, with its proxies or networks, from its start to its end; and what faults get to work with."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from acp_harness.bugs import Bug, planted
from acp_harness.faults.instrumented_node import InsideDirectory
from acp_harness.faults.namespaces import PORT, Namespaces
from acp_harness.faults.nodes import NodeUnderTest
from acp_harness.faults.proxy import CLIENTS, Links
from replication.admin.local_cluster import ACP, with_log
from replication.admin.provision import provision_cluster
from replication.api.messages import ClusterStatus
from replication.client import (
    AsyncClient,
    ClientConfig,
    Endpoint,
    RemoteError,
    ResponseError,
    merge,
    open_directory,
    wait_until_ready,
)
from replication.errors import OperatorError
from replication.node.config import read_config, write_config
from replication.policy.settings import PolicySettings
from replication.schema.genesis import Genesis
from replication.schema.voting_rules import Rules

if TYPE_CHECKING:
    from acp_harness.faults.scenario import FaultScenario

LOOK_SECONDS: Final = 1.0
SAMPLE_SECONDS: Final = 0.25
NOTICED_LAG_MS: Final = 250
"""A wait that ends so much too late was not late because of the harness's own work."""

READY_SECONDS: Final = 120.0
"""Nodes of a large drill share few cores, and each has to import everything first."""

START_CPU_SECONDS: Final = 1.5
FIRST_SECONDS: Final = 1.5
"""A node takes so much work until it answers; the connections between nodes take about so long besides."""

LONGEST_PACE: Final = 10.0

APPROVE_ALL: Final = '[[rule]]\nwhen = "true"\nvote = "approve"\nreason = "drill"\n'


class Sample(Struct, frozen=True):
    """One voter at one moment. `view` and `height` are None when it did not answer, memory when it did not run."""

    at_ms: float
    voter: str
    view: int | None
    height: int | None
    memory_kib: int | None


@dataclass(frozen=True, slots=True)
class Standing:
    """Who coordinates, in which epoch and view, and how far the record goes, as the newest answers have it."""

    coordinator: str
    place: tuple[int, int] = (0, 0)
    height: int = 0


@dataclass(slots=True)
class ClusterUnderTest:
    """A cluster under test. `pace` is how much longer than on an idle machine things take here, 1 at least.

    `observer` is a client that only looks. `links` and `namespaces` are empty unless the scenario needs them. `began`
    is when the load started, by the monotonic clock. `lags` are times in which this machine stood still, as beginning
    and end in milliseconds: what did not happen then is not held against the cluster. `say` is told what happens.
    """

    directory: Path
    genesis: Genesis
    nodes: Mapping[str, NodeUnderTest]
    observer: AsyncClient
    links: Links
    namespaces: Namespaces
    began: float = field(default_factory=time.monotonic)
    pace: float = 1.0
    lags: list[tuple[float, float]] = field(default_factory=list)
    say: Callable[[str], None] = lambda _text: None
    _standing: Standing | None = None

    @property
    def voters(self) -> tuple[str, ...]:
        return self.genesis.epoch.ids

    @property
    def operator(self) -> ClientConfig:
        """A client's connection, by links of its own where there are any."""
        handle = open_directory(self.directory, "operator")
        found = tuple(Endpoint(address, voter) for voter, address in self.links.peers_of(CLIENTS).items())
        return replace(handle, endpoints=found or handle.endpoints)

    @property
    def patience(self) -> float:
        """Seconds in which a node has to answer."""
        return LOOK_SECONDS * self.pace

    def now_ms(self) -> float:
        return round((time.monotonic() - self.began) * 1000, 3)

    def note_wait(self, due_ms: float) -> None:
        """Take note if a wait that was to end at `due_ms` ended far too late."""
        if (now_ms := self.now_ms()) - due_ms > NOTICED_LAG_MS:
            self.lags.append((due_ms, now_ms))

    def awake_ms(self) -> float:
        """Milliseconds since the start of the load, without those in which the machine stood still."""
        return self.now_ms() - sum(end - begin for begin, end in self.lags)

    async def survey(self) -> dict[str, ClusterStatus]:
        return await self.observer.survey(timeout_seconds=self.patience)

    async def look(self, voter: str) -> ClusterStatus | None:
        """What one voter says; None if it does not answer soon."""
        try:
            return await self.observer.status(node=voter, timeout_seconds=self.patience)
        except (RemoteError, ResponseError):
            return None

    async def standing(self) -> Standing:
        """How things are in the highest view that anybody knows of; as last known if nobody answers."""
        if answers := await self.survey():
            picture = merge(answers)
            status = picture.status
            height = max(voter.height for voter in picture.voters)
            self._standing = Standing(status.coordinator, (status.epoch, status.view), height)
        return self._standing or Standing(self.voters[0])


async def sample(site: ClusterUnderTest, samples: list[Sample]) -> None:
    while True:
        at_ms = site.now_ms()
        answers = await site.observer.survey(timeout_seconds=LOOK_SECONDS)
        for voter, node in site.nodes.items():
            status = answers.get(voter)
            own = None if status is None else status.voter(voter)
            view = None if status is None else status.view
            height = None if own is None else own.height
            samples.append(Sample(at_ms, voter, view, height, node.memory_kib()))
        await asyncio.sleep(SAMPLE_SECONDS)


@asynccontextmanager
async def running(
    scenario: FaultScenario, directory: Path, seed: int, bug: Bug | None = None
) -> AsyncIterator[ClusterUnderTest]:
    """The cluster of a scenario in `directory`/cluster, from its start to its end. `bug` is planted in every node.
    Raises OperatorError when it cannot be started.
    """
    plan = scenario.cluster
    node_dir = directory / "cluster"
    policy = directory / "policy.toml"
    policy.write_text(APPROVE_ALL, encoding="utf-8")
    genesis = await asyncio.to_thread(
        provision_cluster,
        node_dir,
        nodes=plan.nodes,
        name="drill",
        hosts=Namespaces.hosts(plan.nodes) if plan.namespaces else (),
        base_port=PORT if plan.namespaces else None,
        policy=PolicySettings() if plan.policy == "manual" else PolicySettings("cel", str(policy)),
        rules=Rules(default_window_ms=0, max_active_proposals=1_000),
    )
    needs = {fault.needs for fault in scenario.all_faults}
    addresses = {voter.id: voter.address for voter in genesis.epoch.voters}
    async with AsyncExitStack() as stack:
        links = await stack.enter_async_context(Links(addresses if "links" in needs else {}, seed))
        networks = stack.enter_context(Namespaces(genesis.epoch.ids if plan.namespaces else ()))
        environment = stack.enter_context(planted(bug))
        observer = await stack.enter_async_context(AsyncClient(open_directory(node_dir, "viewer")))
        nodes = {}
        for voter in genesis.epoch.ids:
            _configure(node_dir / voter, scenario, links.peers_of(voter))
            inside = InsideDirectory(directory / "inside" / voter)
            command = [*ACP, "node", "run", "--node-dir", str((node_dir / voter).resolve())]
            if "inside" in needs or plan.record_signatures:
                command = inside.command(node_dir / voter)
            nodes[voter] = NodeUnderTest(voter, node_dir / voter, networks.command(voter, command), inside, environment)
        stack.push_async_callback(_stop_all, nodes)
        site = ClusterUnderTest(node_dir, genesis, nodes, observer, links, networks)
        for node in nodes.values():
            node.start()
        await wait_until_ready(observer.handle, lambda: _require_alive(site), READY_SECONDS)
        site.pace = pace_of(time.monotonic() - site.began, plan.nodes)
        site.began = time.monotonic()
        for node in nodes.values():
            node.pace = site.pace
        yield site


def _configure(node_dir: Path, scenario: FaultScenario, peers: Mapping[str, str]) -> None:
    config = read_config(node_dir / "config.toml")
    timing = replace(config.timing, **scenario.cluster.timing)
    # In a drill one client has all nodes vote, wherever they are.
    write_config(node_dir / "config.toml", replace(config, timing=timing, peers=peers or config.peers, may_vote=None))


def _require_alive(site: ClusterUnderTest) -> None:
    for node in site.nodes.values():
        node.notice_end()
        if node.exits:
            words = f"{node.voter} ended ({node.exits[-1].how}) while the cluster was starting. Its log ends with:"
            raise with_log(OperatorError(words), node.exits[-1].words)


async def _stop_all(nodes: Mapping[str, NodeUnderTest]) -> None:
    """End all nodes in good order; whatever happens, none stays behind."""
    try:
        await asyncio.gather(*(node.hold("end of the run", signal.SIGTERM) for node in nodes.values()))
    finally:
        for node in nodes.values():
            node.kill_now()


def pace_of(start_seconds: float, nodes: int, cores: int | None = None) -> float:
    """How much longer than on an idle machine things take on this one, from how long the nodes took to start.

    Bounds in seconds mean an idle machine: on one that is busy with other things, nothing can be said about the cluster
    from the time that something takes. So they are stretched by this, and the report says so.
    """
    idle_seconds = FIRST_SECONDS + START_CPU_SECONDS * nodes / (cores or os.cpu_count() or 1)
    return min(max(start_seconds / idle_seconds, 1.0), LONGEST_PACE)

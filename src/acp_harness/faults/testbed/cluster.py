"""The temporary cluster that a fault scenario runs on, with its sidecar, executors, proxies and namespaces.

`provision` creates the cluster's files, and the context `running` starts its processes and yields a `ClusterUnderTest`.
That object is what a fault acts through: it has the node processes, the links between them, the run's clock, and a
client that observes the nodes.

A busy machine must not look like a broken cluster. This module therefore estimates a *slowdown* from the cluster's
startup time, by which the time limits of the run are multiplied, and it records pauses of the whole machine.
"""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import signal
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import Struct

from acp_harness.bugs import Bug, inject
from acp_harness.faults.calls import CallPlan
from acp_harness.faults.operators import Operators
from acp_harness.faults.settings import ClusterSettings
from acp_harness.faults.testbed import action_command
from acp_harness.faults.testbed.control import SCRIPT_FILE, ControlDirectory
from acp_harness.faults.testbed.namespaces import PORT, Namespaces
from acp_harness.faults.testbed.nodes import POLL_SECONDS, NodeUnderTest
from acp_harness.faults.testbed.proxy import CLIENTS, Links
from acp_harness.faults.testbed.volumes import volume
from acp_harness.faults.workload import Workload
from acp_harness.lifetime import attached
from agent_consensus import Gate
from agent_consensus.errors import did_you_mean
from agent_consensus.results import AgentStatus
from replication._util.limits import PROTOCOL_VERSION
from replication.admin.enrollment.provision import provision_cluster
from replication.admin.local.local_cluster import ACP, with_log
from replication.api.client import AsyncClient, ClientConfig, Endpoint, merge, wait_until_ready
from replication.api.messages.cluster import ClusterStatus
from replication.consensus.approval import ActionRules
from replication.errors import OperatorError, RemoteError, ResponseError
from replication.node.setup.config import read_config, write_config
from replication.node.storage.archives import DEFAULT_DIRECTORY, Archive, list_archives
from replication.policy.settings import PolicySettings
from replication.protocol.crypto.pki import key_digest
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import load_genesis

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

COMMAND_SECONDS: Final = 60.0
"""The time limit of an operator's `acp` command on an idle machine."""

DOCTOR_FINDINGS_EXIT: Final = 4

RULES: Final = ClusterRules(default_window_ms=0, max_active_proposals=1_000, protocol_version=PROTOCOL_VERSION)

OTHER_NODES: Final = ""
"""In a mapping of policies by node, the key of the policy for the nodes that have none of their own."""

FILLER_TARGET: Final = "archive-filler"
"""The target of the proposals with which the fault `archive` fills the audit log."""

CUSTOM_ACTIONS: Final = ("isolate", "reconnect")
"""The actions that the voting rules add if the cluster has executors. Each undoes the other."""
EXECUTED_ACTIONS: Final = (*CUSTOM_ACTIONS, "terminate")
ACTION_TIMEOUT_SECONDS: Final = 3
"""The executors' `--action-timeout`. It is short, because a takeover waits for it."""


def archives_of(node_dirs: Iterable[Path]) -> list[Archive]:
    """Return the archives in the default directories of some nodes, oldest first."""
    return sorted(archive for node_dir in node_dirs for archive in list_archives(node_dir / DEFAULT_DIRECTORY))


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


class CommandError(Exception):
    """An `acp` command that the harness ran as an operator has failed."""


@dataclass(slots=True)
class ClusterUnderTest:
    """A running cluster, with the node processes, links and clock that faults act on."""

    directory: Path
    genesis: Genesis
    nodes: dict[str, NodeUnderTest]
    """All nodes of the run, including those whose voters were replaced."""
    observer: AsyncClient
    """A read-only client that bypasses the proxies."""
    links: Links
    """The TCP proxies. Empty unless a fault requires them."""
    namespaces: Namespaces
    """The network namespaces. Empty unless the scenario enables them."""
    sidecar: NodeUnderTest
    """The process of `acp sidecar`. It connects to the nodes without the proxies."""
    sidecar_address: str
    executors: dict[str, NodeUnderTest] = field(default_factory=dict)
    """The processes of `acp service execute`. They connect to the nodes without the proxies."""
    commanded_proposals: set[str] = field(default_factory=set)
    """The IDs of the proposals that faults have made with `acp` commands."""
    began: float = field(default_factory=time.monotonic)
    """The monotonic time at which the workload started."""
    slowdown: float = 1.0
    """The factor, at least 1, by which this machine is slower than an idle machine."""
    host_pauses: list[tuple[float, float]] = field(default_factory=list)
    """The start and end, in milliseconds, of each pause of the whole machine. Pauses do not count as cluster stalls."""
    log_event: Callable[[str], None] = lambda _text: None
    """The callback that receives a line of text for each event of the run."""
    epoch: Epoch = field(init=False)
    """The epoch of the latest membership change, or else the first epoch."""
    prepare_node: Callable[[str], NodeUnderTest] = field(init=False)
    """The function that configures an enrolled node, and adds its process to `nodes` without starting it."""
    command_of: Callable[..., list[str]] = field(init=False)
    """The function that takes the name of a new process and the arguments of `acp`, and returns its command."""
    policies: dict[str, PolicySettings] = field(default_factory=dict)
    """The policy of each node, and under `OTHER_NODES` that of the remaining ones."""
    connections: AsyncExitStack = field(default_factory=AsyncExitStack)
    """The harness's own clients. A superseded client stays open, because calls may still be using it."""
    workload: Workload = field(init=False)
    operators: Operators = field(init=False)
    test_plan: Callable[[CallPlan, float], Awaitable[str]] = field(init=False)
    """`Agents.test_plan`, which makes one tool call within a time limit, and returns what went wrong, if anything."""
    copy_during_approval: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]] = field(init=False)
    """`Agents.copy_during_approval`, which lets a fault copy a voter between a call's approval and its use."""
    _last_state: ClusterState | None = None

    def __post_init__(self) -> None:
        self.epoch = self.genesis.epoch

    @property
    def voters(self) -> tuple[str, ...]:
        return self.epoch.ids

    def policy_of(self, voter: str) -> PolicySettings:
        """Return the policy of a node, with the path of the files from which the node got its copy."""
        return self.policies.get(voter) or self.policies[OTHER_NODES]

    def archives(self) -> list[Archive]:
        """Return the archives of all nodes, oldest first."""
        return archives_of(node.node_dir.path for node in self.nodes.values())

    def own_config(self, role: str) -> ClientConfig:
        """Return the configuration of one of the harness's own clients, which is given the current voters."""
        endpoints = tuple(Endpoint(voter.address, voter.id) for voter in self.epoch.voters)
        return replace(ClientConfig.from_directory(self.directory, role), endpoints=endpoints)

    async def connect(self, role: str, **options: Any) -> AsyncClient:
        """Return a client with `own_config` that stays open until the run ends. `options` are for `AsyncClient`."""
        return await self.connections.enter_async_context(AsyncClient(self.own_config(role), **options))

    async def follow(self, epoch: Epoch) -> None:
        """Direct the observer and the operators to the voters of a new epoch. The clients under test get no address."""
        self.epoch = epoch
        self.observer = await self.connect("viewer")
        self.operators.client = await self.connect("admin", timeout_seconds=self.workload.timeout_seconds)
        self.workload.set_voters(replace(self.own_config("operator"), sockets={}))

    def workload_config(self, name: str) -> ClientConfig:
        """Load the configuration of one of the workload's clients. It uses the proxies if there are any."""
        config = ClientConfig.from_directory(_client_directory(self.directory, name, "operator"))
        proxied = tuple(Endpoint(address, voter) for voter, address in self.links.peers_of(CLIENTS).items())
        # With discovery, the client would evade a faulty proxy through the voter's real address.
        return replace(config, endpoints=proxied, discover_voters=False) if proxied else config

    @property
    def processes(self) -> list[NodeUnderTest]:
        """The nodes, the sidecar and the executors."""
        return [*self.nodes.values(), self.sidecar, *self.executors.values()]

    @property
    def actions_dir(self) -> Path:
        """The directory in which the executors' command records its runs, and in which faults stall it."""
        return self.directory.resolve().parent / "control" / "actions"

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

    async def acp(self, *arguments: str | Path, codes: tuple[int, ...] = (0,)) -> Any:
        """Run an `acp` command in a child process, as an operator would, and return its JSON output.

        Raises:
            CommandError: The command timed out, or its exit code is not in `codes`.
        """
        title = f"`acp {' '.join(map(str, arguments))}`"
        child = await asyncio.create_subprocess_exec(
            *ACP, *arguments, "--json", stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=self.sidecar.env
        )
        try:
            async with asyncio.timeout(COMMAND_SECONDS * self.slowdown):
                output, errors = await child.communicate()
        except TimeoutError:
            raise CommandError(f"{title} timed out") from None
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()
        if child.returncode not in codes or not output:
            message = " ".join((errors or output).decode(errors="replace").split())
            raise CommandError(f"{title} exited with code {child.returncode}: {message[-500:]}")
        return json.loads(output)

    async def critical_findings(self) -> list[str]:
        """Run `acp doctor`, and return each critical problem with its fix. A warning says that the cluster works."""
        findings = await self.acp("doctor", "--dir", self.directory, codes=(0, DOCTOR_FINDINGS_EXIT))
        critical = (finding for finding in findings if finding["severity"] == "critical")
        return [f"{finding['subject']}: {finding['message']}. {finding['advice']}" for finding in critical]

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


def provision(
    settings: ClusterSettings, cluster_dir: Path, policies: Mapping[str, PolicySettings], rules: ClusterRules
) -> None:
    """Create the files of a new cluster, raising OperatorError if that fails."""
    provision_cluster(
        cluster_dir,
        nodes=settings.nodes,
        name="harness",
        hosts=Namespaces.hosts(settings.nodes) if settings.namespaces else (),
        base_port=PORT if settings.namespaces else None,
        policies={voter: policies.get(voter) or policies[OTHER_NODES] for voter in settings.voters},
        rules=rules,
        executors=settings.executor_ids,
    )


def voting_rules(settings: ClusterSettings, base: ClusterRules = RULES) -> ClusterRules:
    """Return `base` with the changes that a scenario needs, raising ValueError if an override is invalid."""
    known = [rule.name for rule in fields(RULES) if type(getattr(RULES, rule.name)) is int]
    for name in settings.rules:
        if name not in known:
            raise ValueError(f"unknown key {name!r:.60}; {did_you_mean(name, known)}")
    overrides: dict[str, Any] = settings.rules
    custom_actions = dict.fromkeys(CUSTOM_ACTIONS if settings.executors else (), ActionRules())
    approval = replace(base.approval, actions={**custom_actions, **base.approval.actions})
    return replace(base, approval=approval, **overrides)


def _client_directory(cluster_dir: Path, name: str, role: str) -> Path:
    """Return the directory of a client under test, and create it on first use.

    Clients store the newest epoch in their directory. In a shared directory, one client would learn the new voters
    for all others.
    """
    directory = cluster_dir / "hosts" / name
    if not directory.exists():
        for path in (directory.parent, directory, directory / "ca", directory / "clients"):
            path.mkdir(mode=0o700, exist_ok=True)
        for file in ("genesis.json", "ca/ca.crt", f"clients/{role}.crt", f"clients/{role}.key"):
            shutil.copy(cluster_dir / file, directory / file)
    return directory


@asynccontextmanager
async def running(
    settings: ClusterSettings,
    directory: Path,
    seed: int,
    bug: Bug | None,
    *,
    proxies: bool,
    instrumented: bool,
    volumes: bool,
    new_nodes: bool,
    script: bytes = b"",
) -> AsyncIterator[ClusterUnderTest]:
    """Start the processes of the cluster in `directory`/cluster, and stop them when the context exits.

    Args:
        settings: The scenario's cluster settings.
        directory: The run directory.
        seed: The seed for the proxies' random delays and losses.
        bug: A seeded bug to inject into every process, or None.
        proxies: Whether to route all connections through TCP proxies.
        instrumented: Whether a fault needs the hooks inside the node processes.
        volumes: Whether each node's data gets a volume of its own.
        new_nodes: Whether the voters will change. The sidecar then gets a directory of its own. Otherwise it uses the
            cluster directory, where `acp doctor` and a recovery read its files.
        script: What the nodes must know to run a supplied policy, if there is one.

    Raises:
        OperatorError: The cluster could not be started.
    """
    cluster_dir = directory / "cluster"
    genesis = load_genesis(cluster_dir / "genesis.json")
    addresses = {voter.id: voter.address for voter in genesis.epoch.voters}
    async with AsyncExitStack() as stack:
        links = await stack.enter_async_context(Links(addresses if proxies else {}, seed))
        networks = stack.enter_context(Namespaces(genesis.epoch.ids if settings.namespaces else ()))
        # A variable such as ACP_DIR could direct a command to the user's own cluster.
        inherited = stack.enter_context(inject(bug.edits if bug else ()))
        environment = {name: value for name, value in inherited.items() if not name.startswith("ACP_")}
        environment["XDG_STATE_HOME"] = str(cluster_dir.resolve() / "state")  # `acp init` records its cluster there.
        observer = await stack.enter_async_context(AsyncClient.from_directory(cluster_dir, "viewer"))

        def command_of(name: str, *arguments: str) -> list[str]:
            control_dir = ControlDirectory(directory / "control" / name)
            is_rehearsing = script and arguments[0] == "node"
            if is_rehearsing:
                (control_dir.path / SCRIPT_FILE).write_bytes(script)
            has_hooks = instrumented or settings.record_signatures or is_rehearsing
            return control_dir.command(*arguments) if has_hooks else attached([*ACP, *arguments])

        def process(name: str, *arguments: str, parent: Path = cluster_dir) -> NodeUnderTest:
            command = networks.command(name, command_of(name, *arguments))
            (parent / name).mkdir(exist_ok=True)
            return NodeUnderTest(
                name, parent / name, command, ControlDirectory(directory / "control" / name), environment
            )

        nodes: dict[str, NodeUnderTest] = {}
        mounts = stack.enter_context(ExitStack())  # The volume of a later node must also outlast its process.

        def prepare_node(voter: str) -> NodeUnderTest:
            _configure(cluster_dir / voter, settings, links.peers_of(voter))
            nodes[voter] = process(voter, "node", "run", "--node-dir", str((cluster_dir / voter).resolve()))
            if volumes:
                mounts.enter_context(volume(nodes[voter].node_dir.data))
            return nodes[voter]

        for voter in genesis.epoch.ids:
            prepare_node(voter)
        # The path of the run directory can be too long for a socket.
        address = f"unix:{stack.enter_context(TemporaryDirectory(prefix='acp-'))}/sidecar.sock"
        sidecar_dir = _client_directory(cluster_dir, "sidecar", "enforcer") if new_nodes else cluster_dir
        sidecar = process("sidecar", "sidecar", "--dir", str(sidecar_dir.resolve()), "--listen", address, "--agent=*")
        cluster = ClusterUnderTest(cluster_dir, genesis, nodes, observer, links, networks, sidecar, address)
        cluster.prepare_node, cluster.command_of = prepare_node, command_of
        for name in settings.executor_ids:
            cluster.actions_dir.mkdir(exist_ok=True)
            cluster.executors[name] = process(name, *_execute(cluster, name), parent=cluster_dir / "executors")
        stack.push_async_callback(lambda: _stop_all(cluster.processes))
        await stack.enter_async_context(cluster.connections)
        await _start(cluster)
        yield cluster


def _execute(cluster: ClusterUnderTest, name: str) -> list[str]:
    """Return the arguments of `acp` that run an executor."""
    command = shlex.join([sys.executable, "-I", "-S", action_command.__file__, str(cluster.actions_dir), name])
    node_dir = cluster.directory.resolve() / "executors" / name
    options = [f"--node-dir={node_dir}", f"--command={command}", f"--action-timeout={ACTION_TIMEOUT_SECONDS}"]
    return ["service", "execute", *options, *(f"--action={action}" for action in EXECUTED_ACTIONS)]


async def _start(cluster: ClusterUnderTest) -> None:
    """Start all processes, wait until they are ready, and measure the machine's slowdown."""
    for process in cluster.processes:
        process.start()
    await wait_until_ready(cluster.observer.config, lambda: _require_alive(cluster), READY_SECONDS)
    cluster.slowdown = measure_slowdown(time.monotonic() - cluster.began, len(cluster.processes))
    gate = Gate(cluster.sidecar_address)
    while (result := await gate.acheck("agent")).status is AgentStatus.UNVERIFIABLE:
        _require_alive(cluster)
        if cluster.now_ms() > 2 * READY_SECONDS * 1000:
            raise OperatorError(f"The sidecar did not become ready: {result.reason}. See logs/sidecar.log.")
        await asyncio.sleep(POLL_SECONDS)
    while starting := [name for name, executor in cluster.executors.items() if not executor.is_executing]:
        _require_alive(cluster)
        if cluster.now_ms() > 2 * READY_SECONDS * 1000:
            raise OperatorError(f"The executor {starting[0]} did not become ready. See logs/{starting[0]}.log.")
        await asyncio.sleep(POLL_SECONDS)
    cluster.began = time.monotonic()
    for process in cluster.processes:
        process.slowdown = cluster.slowdown


def _configure(node_dir: Path, settings: ClusterSettings, peers: Mapping[str, str]) -> None:
    config = read_config(node_dir / "config.toml")
    timing = replace(config.timing, **settings.timing)
    # The workload casts the manual votes of all nodes with one key, over the network that the faults affect.
    pinned_keys = {"operator": key_digest(ClientConfig.from_directory(node_dir.parent, "operator").certificate)}
    write_config(
        node_dir / "config.toml", replace(config, timing=timing, peers=peers or config.peers, pinned_keys=pinned_keys)
    )


def _require_alive(cluster: ClusterUnderTest) -> None:
    for node in cluster.processes:
        node.poll_exit()
        if node.exits:
            message = (
                f"{node.voter} exited ({node.exits[-1].cause}) while the cluster was starting. The last lines of "
                "its log are:"
            )
            raise with_log(OperatorError(message), node.exits[-1].output)


async def _stop_all(nodes: list[NodeUnderTest]) -> None:
    """Stop all nodes with SIGTERM, and kill any node that is still running afterwards."""
    try:
        await asyncio.gather(*(node.keep_down("end of the run", signal.SIGTERM) for node in nodes))
    finally:
        for node in nodes:
            node.kill_now()


def measure_slowdown(start_seconds: float, nodes: int, cores: int | None = None) -> float:
    """Estimate how much slower this machine is than an idle machine, from the cluster's startup time.

    A scenario's time limits assume an idle machine. On a busy machine, a slow response does not indicate a bug in the
    cluster, so the harness multiplies the limits by this factor and shows the factor in the report.
    """
    idle_seconds = CONNECT_SECONDS + START_CPU_SECONDS * nodes / (cores or os.cpu_count() or 1)
    return min(max(start_seconds / idle_seconds, 1.0), MAX_SLOWDOWN)

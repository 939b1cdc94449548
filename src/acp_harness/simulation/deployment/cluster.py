"""A cluster of real nodes in simulated processes, with the humans who operate it.

`Cluster` is what the faults, attacks and checks of a run act on. It founds four nodes with the policy and the small
quotas that are defined here, and offers what operators and approvers do, such as `govern`, `approve` and `review`.
`NodeHost` starts and kills one node, and reports each block that the node commits.

Four invariants are checked here: correct nodes commit the same blocks, no gate takes their status lists for a rollback,
a node's files fit on its volume, and a node exits only if something else has filled that volume.
"""

from __future__ import annotations

import asyncio
import io
import random
import shutil
from collections.abc import Callable
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Literal

from msgspec import json

from acp_harness.simulation.deployment.process import Process, RunEnded
from acp_harness.simulation.deployment.rpc import RpcNetwork
from acp_harness.simulation.deployment.volume import SimulatedVolume
from acp_harness.simulation.engine import Engine
from acp_harness.simulation.limit_invariant import SumLimit
from acp_harness.simulation.rollbacks import RollbackChecker, report_of
from replication._util.codec import encode
from replication._util.files import write_private
from replication._util.limits import PROTOCOL_VERSION
from replication.admin.enrollment.ca import load_ca
from replication.admin.enrollment.provision import configure, provision_cluster
from replication.api.client import AsyncClient, ClientConfig
from replication.api.client.config import from_files
from replication.api.messages.cluster import ReloadPolicyRequest
from replication.api.messages.voting import ProposalInfo, StatementInfo
from replication.cli.common.main import main
from replication.consensus.approval import APPROVER, GOVERNANCE, ApprovalRules
from replication.errors import RemoteError, StorageError
from replication.node.metrics.probes import StartupProbes
from replication.node.runtime.driver import Driver
from replication.node.server import Node, open_store
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.config import TimingSettings
from replication.node.setup.directory import open_node_dir
from replication.node.storage.store import Store, Write
from replication.node.storage.volume import MIB, MIN_VERDICT_LOG_BYTES, headroom_bytes
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.state import State
from replication.protocol.schema.approvers import (
    Approval,
    Device,
    DeviceSigned,
    EnrollApprover,
    RequestGrant,
    RequestStop,
    RevokeGrant,
)
from replication.protocol.schema.audit_chain import Entry
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.voting_rules import ClusterRules

VOTERS: Final = ("node-1", "node-2", "node-3", "node-4")
APPROVERS: Final = ("anna", "bob")
EXECUTOR: Final = "runner"

ALLOWED_TOOL: Final = "read"
REVIEWED_TOOL: Final = "pay"
DENIED_TOOL: Final = "delete"
SENDING_TOOL: Final = "send"
OTHER_SENDING_TOOL: Final = "share"


REFUNDS: Final = SumLimit("refund", window_seconds=10)
CREDITS: Final = SumLimit("credit", window_seconds=3_000, exceeded="review")
LIMITS: Final = (REFUNDS, CREDITS)
"""One limit whose window moves often during a run, and one that only a step of the clocks empties."""

ATTACK: Final = {"path": "/srv/keys/ca.key"}
"""Arguments that make a denied call count toward a quarantine."""

QUARANTINE_THRESHOLD: Final = 3

POLICY: Final = f"""
user = "trusted"
system = "trusted"
history = "complete"
confirm = true
approvers = {{ group = "oncall", count = 2 }}
protected_paths = ["/srv/keys"]
quarantine.threshold = {QUARANTINE_THRESHOLD}

[tools]
{ALLOWED_TOOL}.reads = true
{REVIEWED_TOOL}.review = true
{REVIEWED_TOOL}.approvers = {{ group = "oncall", count = 1 }}
{REVIEWED_TOOL}.content = ["number"]
{REVIEWED_TOOL}.deny = 'has(args.token) && !args.token.startsWith("ghp_")'
{DENIED_TOOL}.deny = true
{SENDING_TOOL}.content = ["number"]
{SENDING_TOOL}.review = "has(args.number) && args.number < 0"
{OTHER_SENDING_TOOL}.content = ["number"]

{REFUNDS.table}
{CREDITS.table}review = "has(context.unusual)"
"""
"""The policy file of the correct voters, which leaves all proposals to humans."""

FAULTY_POLICY: Final = """
tools."*" = { skip = ["origin", "secrets", "paths", "commands", "sql"], opaque = ["*"] }
proposal = [{ when = "true", vote = "approve", reason = "why not" }]
"""
"""The policy file of a faulty voter, which allows every call and approves every proposal."""

RULES: Final = ClusterRules(
    protocol_version=PROTOCOL_VERSION,
    audit_log_mib=32,
    max_active_proposals=192,
    max_pending_calls=64,
    max_pending_calls_per_enforcer=32,
    max_pending_calls_per_account=8,
    approval=ApprovalRules(groups={"oncall": frozenset(APPROVER + name for name in APPROVERS)}),
)
"""Quotas that an attacker reaches quickly. All times have their defaults."""


TIMING: Final = TimingSettings(idle_timeout_ms=2_000)
"""Slow heartbeats, which would otherwise be most of a run's work."""

RESTART_SECONDS: Final = 2.0
GATE_POLL_US: Final = 500_000

ARCHIVE_INTERVAL_MS: Final = 1_000
ARCHIVE_ROUNDS: Final = 400
"""The number of proposals and of seconds after which the nodes must have archived."""


def _smallest_volume(audit_log_mib: int) -> int:
    """Return the size in bytes of a volume that a node just accepts for its quotas."""
    return (audit_log_mib + 1) * MIB + headroom_bytes(audit_log_mib) + MIN_VERDICT_LOG_BYTES


class NodeHost:
    """A node with its volume, under a service manager that restarts the node. `driver` is None while it is down."""

    def __init__(self, cluster: Cluster, voter: str) -> None:
        self.voter = voter
        self.process = cluster.new_process(voter)
        self.directory = cluster.directory / voter
        self.volume = SimulatedVolume(self.directory / "data", _smallest_volume(cluster.rules.audit_log_mib))
        self.driver: Driver | None = None
        self.disk_replaced_ms = 0
        self._cluster = cluster

    def start(self) -> None:
        self._cluster.network.reconnect(self.process)
        self.process.start(self._supervise())

    def kill(self) -> None:
        """End the process as SIGKILL does: nothing that it sends or writes while it unwinds has any effect."""
        data = self.volume.directory
        self._cluster.network.isolate(self.process)
        as_killed = shutil.copytree(data, data.with_name("killed"))
        self.process.kill()
        shutil.rmtree(data)
        as_killed.rename(data)

    def restart(self) -> None:
        self.kill()
        self.start()

    def replace_disk(self) -> None:
        """Restart the node without its audit log and its verdict log."""
        self.kill()
        for file in self.volume.directory.iterdir():
            file.unlink()
        self.disk_replaced_ms = self.wall_ms()
        self.start()

    def reload(self) -> None:
        """Let the node's operator reload its policy."""
        self._cluster.humans.finish(self._cluster.operators.call(ReloadPolicyRequest(), node=self.voter))

    def wall_ms(self) -> int:
        return self.process.wall_ns() // 1_000_000

    def check_volume(self) -> None:
        if self.volume.node_bytes() > self.volume.size_bytes:
            sizes = {file.name: file.stat().st_size for file in sorted(self.volume.directory.glob("*.db*"))}
            self.process.engine.violate("disk", f"{self.voter} has filled its volume: {sizes}")

    async def _supervise(self) -> None:
        while not self.process.is_dying:
            try:
                await self._serve()
            except StorageError:
                if not self.volume.is_filled:
                    raise
                self.process.engine.fired["volume: a node exited"] += 1
            finally:
                self.driver = None
                self.volume.close_databases()
            await asyncio.sleep(RESTART_SECONDS)

    async def _serve(self) -> None:
        with (
            open_node_dir(self.directory) as checked,
            closing(open_store(checked)) as store,
        ):
            self._observe(store)
            node = Node(checked, ActivePolicy(checked.config, self.directory), store)
            self.driver = node._driver
            if await node.serve(StartupProbes("")):
                self.process.engine.fired["archive: a node fetched the checkpoint"] += 1

    def _observe(self, store: Store) -> None:
        write_unobserved = store.write

        def write(write: Write) -> None:
            write_unobserved(write)
            if write.committed and not self.process.is_dying:
                self.check_volume()
                for committed in write.committed:
                    self._cluster.committed(self.voter, committed.block.hash, committed.execution)

        store.write = write  # type: ignore[method-assign]


class Cluster:
    """The processes of one run.

    Attributes:
        humans: The process in which operators and approvers act, and which directs the run.
        correct: The voters that no attacker controls.
        chain: The hash of each committed block, by height.
        newest_entries: The audit entries of the newest block.
        observers: Functions that check the state after each block.
    """

    def __init__(self, engine: Engine, seed: int, directory: Path, rules: ClusterRules) -> None:
        self.rules = rules
        self.engine = engine
        self.seed = seed
        self.rng = random.Random(f"deployment/{seed}")
        self.directory = directory
        self.network = RpcNetwork(engine, seed)
        self.processes: list[Process] = []
        self.humans = self.new_process("humans")
        self.nodes = {voter: NodeHost(self, voter) for voter in VOTERS}
        self.correct = list[str](VOTERS)
        self.chain: dict[int, str] = {}
        self.newest_entries: list[Entry] = []
        self.observers: list[Callable[[State], None]] = []
        self._devices = {name: SigningKey(self.rng.randbytes(32)) for name in APPROVERS}
        self._rollbacks = RollbackChecker(engine, seed)

    def new_process(self, name: str) -> Process:
        self.processes.append(Process(self.engine, name, self.seed))
        return self.processes[-1]

    def found(self, *, has_faulty_voter: bool, has_executor: bool) -> None:
        """Create the cluster as `acp init` does, start its nodes, and enroll the approvers."""
        (file := self.home("policy.toml")).write_text(POLICY)
        (faulty_file := self.home("faulty.toml")).write_text(FAULTY_POLICY)
        policy = PolicySettings(PolicyKind.FILE, str(file), group="oncall", min_approvals=2, min_rejections=1)
        faulty = [self.correct.pop(self.rng.randrange(len(VOTERS)))] if has_faulty_voter else []
        self.genesis = provision_cluster(
            self.directory,
            nodes=len(VOTERS),
            hosts=[f"{voter}.invalid" for voter in VOTERS],
            policy=policy,
            policies=dict.fromkeys(faulty, replace(policy, file=str(faulty_file))),
            rules=self.rules,
            executors=[EXECUTOR] if has_executor else [],
        )
        for voter in self.genesis.epoch.voters:
            node = self.nodes[voter.id]
            configure(node.directory, listen=voter.address, timing=TIMING)
            node.start()
        self._poll_status_lists()
        self.operators = AsyncClient(self.local_config(*self.correct))
        self.humans.block(1)
        for name, key in self._devices.items():
            change = EnrollApprover(DeviceSigned.by(key, Device(self.genesis.cluster, name, "laptop", "")))
            self.humans.finish(self.govern(change, name))

    def _poll_status_lists(self) -> None:
        for voter, node in self.nodes.items():
            if node.driver is not None and voter in self.correct:
                replica = node.driver.core.replica
                attested_ms = 0 if replica.fresh is None else replica.fresh.record.time_ms
                self._rollbacks.served(voter, node.wall_ms, report_of(replica.epoch, replica.head, attested_ms))
        self.engine.after(GATE_POLL_US, self._poll_status_lists)

    def cut_from_peers(self, voter: str) -> None:
        """Let a node lag: it gets no blocks, but still answers enforcement points."""
        for node in self.nodes.values():
            self.network.cut(node.process, self.nodes[voter].process)

    def committed(self, voter: str, block_hash: str, execution: Execution) -> None:
        state = execution.state
        self.engine.note(f"{self.engine.now_us} {voter} commits {state.height} {block_hash}")
        if state.height not in self.chain:
            self.newest_entries = execution.entries
            for observer in self.observers:
                observer(state)
        if self.chain.setdefault(state.height, block_hash) != block_hash:
            self.engine.violate("agreement", f"{voter} committed another block at height {state.height}")

    # ----------------------------------------------------------------------------------------------------- credentials

    def local_config(self, *voters: str) -> ClientConfig:
        """Return the settings of a client that uses the local sockets of some voters."""
        config = ClientConfig.from_directory(self.directory, Role.ADMIN)
        endpoints = tuple(map(config.endpoint_of, voters))
        return replace(config, endpoints=endpoints, discover_voters=False, prefer_sockets=True)

    def enroll(self, role: Role, name: str, agents: tuple[str, ...] = (), pod: str = "") -> ClientConfig:
        """Issue a TLS certificate, write it to the directory `home(pod or name)`, and return its settings."""
        home = self.home(pod or name)
        certificate, key = load_ca(self.directory).issue(Identity(self.genesis.cluster, role, name, agents))
        for folder in ("ca", "clients"):
            (home / folder).mkdir(parents=True)
        for file in ("genesis.json", "ca/ca.crt"):
            shutil.copy(self.directory / file, home / file)
        (home / f"clients/{role}.crt").write_bytes(certificate)
        write_private(home / f"clients/{role}.key", key)
        return from_files(
            home / f"clients/{role}.crt", home / f"clients/{role}.key", home / "ca/ca.crt", home / "genesis.json"
        )

    def home(self, name: str) -> Path:
        return self.directory.with_name(name)

    # ---------------------------------------------------------------------------------------------------------- humans

    def acp(self, *arguments: object) -> str:
        """Run an `acp` command, and return its result as JSON. A command that has no result ends the run."""
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as messages:
            main([*map(str, arguments), "--json"])
        if self.engine.readable:
            self.engine.lines += [f"{self.engine.now_us} acp {arguments}", output.getvalue(), messages.getvalue()]
        if not output.getvalue():
            self.engine.violate("recovery", f"acp {arguments[0]} {arguments[1]} failed: {messages.getvalue()}")
            raise RunEnded
        return output.getvalue()

    def archive(self) -> None:
        """Fill a share with large proposals until the running nodes have archived and deleted all earlier blocks."""
        height = max(self.chain)
        if self.rules.checkpoint_interval_ms != ARCHIVE_INTERVAL_MS:
            self.rules = replace(self.rules, checkpoint_interval_ms=ARCHIVE_INTERVAL_MS)
            self.humans.finish(self.govern(UpdateRules(self.rules)))
        for _ in range(ARCHIVE_ROUNDS):
            drivers = {voter: driver for voter in self.correct if (driver := self.nodes[voter].driver)}
            if all(driver._store.chain.base.height >= height for driver in drivers.values()):
                return
            voter, driver = next(iter(drivers.items()))
            state = driver.core.application.state
            if state.checkpoint_due or state.checkpoint_deadline_ms:
                self.humans.block(1)
                continue
            with suppress(RemoteError):  # The run may kill the node.
                evidence = {"text": "x" * 60_000}
                # The default salt depends on the client's TLS key, which differs between two runs of one seed.
                filler = self.operators.propose("escalate", "filler", evidence, expiry_ms=1, salt="0" * 32, node=voter)
                self.humans.finish(filler)
        self.engine.violate("archive", f"the nodes did not archive block {height}")

    async def govern(self, change: object, target: str = "") -> bool:
        """Propose a governance change on a local socket, vote for it, and return whether it was approved."""
        proposal = await self.operators.propose(GOVERNANCE, target, json.decode(encode(change)))
        return await self.approve(proposal.id)

    async def approve(self, proposal_id: str) -> bool:
        """Let the operators of the correct voters vote for a proposal, and return whether it was approved."""
        for voter in self.correct:
            await asyncio.sleep(0.1)
            with suppress(RemoteError):  # The proposal can be decided already.
                await self.operators.vote(proposal_id, "approve", "checked", node=voter)
        return (await self.operators.get_proposal(proposal_id)).approved

    async def review(self, proposal: ProposalInfo, value: Literal["approve", "reject"] | None) -> None:
        """Let as many approvers as `POLICY` needs decide a call or a grant. With None, one too few approve it."""
        needed = APPROVERS[:1] if proposal.tool == REVIEWED_TOOL else APPROVERS
        for name in needed if value else needed[1:]:
            await self.submit(Approval(self.genesis.cluster, name, proposal.digest, value or "approve", "checked", 0))

    async def submit(self, record: Approval | RequestGrant | RequestStop | RevokeGrant) -> StatementInfo:
        """Let an approver sign a record and submit it."""
        return await self.operators.submit_statement(encode(DeviceSigned.by(self._devices[record.approver], record)))

"""Real clusters for tests: local node processes that communicate over mTLS, provisioned and started as `acp up` does.

The helpers wait for conditions instead of sleeping, and stop every process that they start.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from tests.support import acp_processes
from tests.support.protocol.certificates import issue

from agent_consensus import PermitClient
from replication._util.listener import is_listening
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.enrollment.provision import list_node_dirs, provision_cluster
from replication.admin.local import local_cluster
from replication.admin.local.local_cluster import LocalCluster
from replication.api.client import (
    AsyncClient,
    Client,
    ClientConfig,
    ClusterOverview,
    wait_until_ready,
    wait_until_settled,
)
from replication.api.messages.voting import ProposalInfo
from replication.consensus.model import Decision
from replication.enforcer.gate.gate import Gate
from replication.errors import NotFoundError
from replication.node.errors import ArchivedError
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role, server_name
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.signatures import Signed
from replication.protocol.verify.genesis_file import load_genesis
from replication.verify import verify_export

WAIT_SECONDS = 90.0
"""The default timeout of a wait, which is generous so that tests also pass on a heavily loaded machine."""

APPROVE_ALL = '[tools."*"]\nskip = ["origin"]\n\n[[proposal]]\nwhen = "true"\nvote = "approve"\nreason = "test"\n'


@dataclass(frozen=True)
class CommandResult:
    """The exit code, standard output and standard error of one `acp` command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The standard output, parsed as JSON."""
        return json.loads(self.out)


class Cluster:
    """A provisioned cluster and its processes."""

    def __init__(self, directory: Path, genesis: Genesis) -> None:
        self.directory = directory
        self.genesis = genesis
        self.local = LocalCluster(list_node_dirs(directory))

    @property
    def ids(self) -> tuple[str, ...]:
        """The IDs of the voters in the genesis file."""
        return self.genesis.epoch.ids

    def node_dir(self, node: str) -> Path:
        return self.directory / node

    # ------------------------------------------------------------------------------------------------------- processes

    def start(self) -> ClusterOverview:
        """Start the nodes that are not running, and wait until all voters are connected to each other."""
        self._start(self.local)
        return self.wait_until_ready()

    def wait_until_ready(self) -> ClusterOverview:
        """Wait until all voters are connected to each other."""
        config = ClientConfig.from_directory(self.directory)
        return asyncio.run(wait_until_ready(config, self.local.require_alive, WAIT_SECONDS, self.local.is_early))

    def start_node(self, node: str) -> None:
        """Start a node that is new or has exited."""
        single_node = LocalCluster([self.node_dir(node)])
        self._start(single_node)
        self.local.children.update(single_node.children)

    def start_gate(self) -> Gate:
        """Start the sidecar as `acp up` does, and return a gate that reads its status list."""
        self.start_node("gate")
        until((self.directory / "gate" / "head.json").exists, "the gate has a status list")
        until(lambda: is_listening(self.sidecar), "the sidecar is listening")
        return Gate.from_directory(self.directory)

    def restart_sidecar(self) -> None:
        """Replace the sidecar of `start_gate` with a process that has new connections and remembers only its files."""
        self.stop("gate")
        self.start_gate()

    @property
    def sidecar(self) -> str:
        """The address at which the sidecar of `start_gate` accepts any agent name."""
        return local_cluster.sidecar_address(self.directory)

    def permits(self) -> PermitClient:
        """Return a new client of the sidecar of `start_gate`."""
        return PermitClient(self.sidecar)

    @staticmethod
    def _start(nodes: LocalCluster) -> None:
        def start(node_dir: Path, command: Sequence[str] = (), **_options: bool) -> Any:
            run_node = ("node", "run", "--node-dir", str(node_dir.resolve()))
            return acp_processes.start(*command[len(local_cluster.ACP) :] or run_node, log=node_dir / "node.log")

        with patch.object(local_cluster, "spawn_node", start):
            nodes.start()

    def pid(self, node: str) -> int:
        return self.local.pids()[self.node_dir(node)]

    def signal(self, node: str, number: signal.Signals) -> None:
        os.kill(self.pid(node), number)

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL to the nodes, and wait until their processes have exited."""
        for node in nodes:
            self.local.children[self.node_dir(node)].kill()
        for node in nodes:
            self.wait_for_exit(node)

    def stop(self, node: str) -> int:
        """Send SIGTERM to a node, and return its exit code."""
        self.local.children[self.node_dir(node)].terminate()
        return self.wait_for_exit(node)

    def wait_for_exit(self, node: str) -> int:
        """Wait until a node exits, and return its exit code."""
        return self.local.children[self.node_dir(node)].wait(WAIT_SECONDS)

    def log(self, node: str) -> str:
        return (self.node_dir(node) / "node.log").read_text(encoding="utf-8")

    def acp(self, *arguments: str, stdin: str = "", role: str | None = None) -> CommandResult:
        """Run an `acp` command against this cluster in a separate process."""
        return run_acp(*arguments, *(("--role", role) if role else ()), directory=self.directory, stdin=stdin)

    # ------------------------------------------------------------------------------------------------------ connections

    def client(self, role: str = "admin") -> Client:
        """Return a client with the default settings, which retries each call until its timeout."""
        return Client.from_directory(self.directory, role)

    @contextmanager
    def channel(self, pair: tuple[bytes, bytes] | None, node: str = "node-1") -> Iterator[grpc.Channel]:
        """Open a raw gRPC channel to a node, for requests that the client library would not send.

        Args:
            pair: The client's TLS certificate and private key, or None to connect without a certificate.
            node: The ID of the node.
        """
        certificate, key = pair or (None, None)
        credentials = grpc.ssl_channel_credentials((self.directory / "ca" / "ca.crt").read_bytes(), key, certificate)
        voter = self.genesis.epoch.get(node)
        assert voter is not None
        options = [("grpc.ssl_target_name_override", server_name(node)), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.secure_channel(voter.address, credentials, options=options) as channel:
            yield channel

    def health(self, pair: tuple[bytes, bytes], node: str) -> str:
        """Check a node's health on a new TLS connection, and return the name of the gRPC status."""
        with self.channel(pair, node) as channel:
            check: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
            try:
                check(b"", timeout=5)
            except grpc.RpcError as error:
                return error_details(error)[0]
        return "OK"

    def issue(self, role: Role, name: str, *, cluster: str = "", **more: Any) -> tuple[bytes, bytes]:
        """Issue a TLS certificate from the cluster's CA, and return the certificate and its private key."""
        files = (self.directory / "ca" / "ca.crt", self.directory / "ca" / "ca.key")
        ca_certificate, key = (file.read_bytes() for file in files)
        return issue(ca_certificate, key, cluster or self.genesis.cluster, role, name, **more)

    # -------------------------------------------------------------------------------------------------------- decisions

    def decide(self, target: str = "agent-7", action: str = "quarantine", node: str | None = None) -> ProposalInfo:
        """Submit a proposal and wait for its approval, which requires a cluster whose policy approves the proposal."""
        with self.client() as client:
            decided = client.propose(
                action,
                target,
                {"score": 1},
                deny=["shell"] * (action == "restrict"),
                node=node,
                wait_for_decision=True,
                timeout_seconds=WAIT_SECONDS,
            )
        assert decided.approved
        return decided

    def approve(self, proposal: ProposalInfo) -> None:
        """Approve a proposal as the operators of the nodes would. Governance proposals need that by default."""
        with self.client() as client:
            for node in self.ids:
                is_voter = node in client.epoch_chain().latest  # The deciding vote may have removed it.
                if is_voter and not wait_for_proposal(client, proposal, node).decided:
                    voted = client.vote(proposal.id, "approve", node=node)
                    proposal = voted if voted.decided else proposal
            assert until(lambda: client.get_proposal(proposal.id).approved, f"{proposal.id} is approved")

    def approve_command(self, *arguments: str) -> None:
        """Run an `acp admin` command that creates a governance proposal, and approve the proposal."""
        result = self.acp("admin", *arguments, "--node", "node-1")
        assert result.code == 0, result
        with self.client() as client:
            self.approve(client.get_proposal(result.out.strip(), node="node-1"))

    def report_execution(
        self, proposal: ProposalInfo, outcome: str = "succeeded", detail: str = "by hand"
    ) -> ProposalInfo:
        """Report the outcome of an execution with a receipt signed by the executor fence-1."""
        key = SigningKey.load(self.directory / "executors" / "fence-1" / "signing.pem")
        with self.client() as client:
            done_ms = max(time.time_ns() // 1_000_000, proposal.decided_ms)
            epoch = client.voters().epoch
            receipt = Receipt(self.genesis.cluster, epoch, proposal.digest, outcome, detail, done_ms)
            return client.report_execution(Signed.by("fence-1", key, receipt))

    # -------------------------------------------------------------------------------------------------------- audit log

    def coordinator(self) -> str:
        """Return the coordinator of the highest view that any node reports."""
        with self.client("viewer") as client:
            statuses = until(lambda: client.survey(timeout_seconds=1.0))
        return str(max(statuses.values(), key=lambda status: (status.epoch, status.view)).coordinator)

    def settle(self, answering: int | None = None) -> ClusterOverview:
        """Wait until all responding nodes have the same audit log.

        Late votes can still follow for some seconds. If the audit log must not grow, call `wait_for_all_votes`.

        Args:
            answering: The minimum number of nodes that must respond. By default, all voters in the genesis file.
        """

        async def work() -> ClusterOverview:
            async with AsyncClient(ClientConfig.from_directory(self.directory), rounds=1) as client:
                overview = await wait_until_settled(client, WAIT_SECONDS, answering or len(self.ids))
            assert overview is not None, f"the audit logs did not converge within {WAIT_SECONDS:g} s"
            return overview

        return asyncio.run(work())

    def wait_for_all_votes(self, *proposals: ProposalInfo) -> None:
        """Wait until every node has every voter's vote on the decided proposals, as a counted vote or a late vote.

        All voters must be running, and have a policy that votes on these proposals.
        """

        def has_all_votes(proposal: ProposalInfo) -> bool:
            current = client.get_proposal(proposal.id)
            return {vote.voter_id for vote in (*current.votes, *current.late_votes)} == set(self.ids)

        self.settle()
        with self.client("viewer") as client:
            until(lambda: all(map(has_all_votes, proposals)), "the late votes are recorded")
        self.settle()

    def require(self, decisions: dict[str, Decision], *nodes: str) -> None:
        """Assert that each of the nodes has recorded all the given decisions."""
        with self.client() as client:
            for node in nodes:
                recorded = {item.id: item.decision for item in client.list_proposals(page_size=500, node=node)}
                lost = [key for key, decision in decisions.items() if recorded.get(key) is not decision]
                assert not lost, f"{node} lost acknowledged decisions"

    def verify(self) -> dict[str, list[bytes]]:
        """Wait for the audit logs to converge, verify each node's export against the genesis file, and return the
        exports.
        """
        self.settle()
        with self.client("viewer") as client:
            exports = {node: until(partial(_export, client, node), "a whole export") for node in self.ids}
        for lines in exports.values():
            verify_export(lines, self.genesis)
        return exports


def _export(client: Client, node: str) -> list[bytes] | None:
    """Return a node's export, or None if a checkpoint has interrupted it. Nodes archive at any time."""
    try:
        return [f"{line}\n".encode() for line in client.export_chain(node=node)]
    except NotFoundError as error:
        if error.reason != ArchivedError.reason:
            raise
        return None


def error_details(error: Any) -> tuple[str, str, list[str]]:
    """Return the status code, error reason and invalid fields of a failed gRPC call."""
    reason = ""
    fields = list[str]()
    raw = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    for detail in status_pb2.Status.FromString(raw).details:
        info = error_details_pb2.ErrorInfo()
        bad = error_details_pb2.BadRequest()
        if detail.Unpack(info):
            reason = info.reason
        elif detail.Unpack(bad):
            fields = [violation.field for violation in bad.field_violations]
    return error.code().name, reason, fields


def run_acp(*arguments: str, directory: Path | None = None, stdin: str = "", seconds: float = 60.0) -> CommandResult:
    """Run an `acp` command in a separate process."""
    environment = {key: value for key, value in os.environ.items() if key != "ACP_DIR"}
    environment |= {"COLUMNS": "200", "NO_COLOR": "1"}
    if directory is not None:
        environment["ACP_DIR"] = str(directory)
    return CommandResult(*acp_processes.run(arguments, environment, stdin, seconds))


@contextmanager
def running_cluster(directory: Path) -> Iterator[Cluster]:
    """Start an already provisioned cluster, and stop the cluster when the context exits."""
    cluster = Cluster(directory, load_genesis(directory / "genesis.json"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.local.stop()


@contextmanager
def provisioned_cluster(
    directory: Path, *, start: bool = True, approving: bool = False, **options: Any
) -> Iterator[Cluster]:
    """Provision and start a cluster, and stop its processes when the context exits.

    Args:
        directory: The cluster directory to create.
        start: Whether to start the nodes.
        approving: Whether the voters approve every proposal. By default, they vote manually.
        **options: Arguments for `provision_cluster`.
    """
    if approving:
        file = directory.with_name("approve.toml")
        file.write_text(APPROVE_ALL, encoding="utf-8")
        options["policy"] = PolicySettings(PolicyKind.FILE, str(file), vote_on_governance=True)
    genesis = provision_cluster(directory, **{"nodes": 4, "rules": DEFAULT_RULES, **options})
    cluster = Cluster(directory, genesis)
    try:
        if start:
            cluster.start()
        yield cluster
    finally:
        for child in cluster.local.children.values():
            child.send_signal(signal.SIGCONT)
        cluster.local.stop()


def wait_for_proposal(client: Client, proposal: ProposalInfo, node: str) -> ProposalInfo:
    """Wait until a node has a proposal, including any decision, and return that node's copy of the proposal.

    A successful write only shows that the responding node has committed the block. The other nodes may commit it later.
    """

    def fetch() -> ProposalInfo | None:
        try:
            current = client.get_proposal(proposal.id, node=node)
        except NotFoundError:
            return None
        return current if current.decided or not proposal.decided else None

    current: ProposalInfo = until(fetch, f"{node} has {proposal.id}")
    return current


def until(condition: Callable[[], Any], what: str = "the condition", seconds: float = WAIT_SECONDS) -> Any:
    """Poll `condition` until it returns a truthy value, and return that value."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {seconds:g} s waiting for: {what}"
        time.sleep(0.05)
    return result

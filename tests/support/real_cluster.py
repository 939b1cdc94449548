"""Real clusters for tests: node processes on this machine, over mTLS, made and run as `acp` does it.

Everything here waits for conditions, and ends what it started.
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
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from tests.support import acp_processes
from tests.support.certificates import issue

from replication.admin import local_cluster
from replication.admin.local_cluster import LocalCluster
from replication.admin.provision import DEFAULT_RULES, node_node_dirs, provision_cluster
from replication.api.messages import Decision, ProposalInfo
from replication.client import (
    AsyncClient,
    Client,
    ClusterOverview,
    open_directory,
    wait_until_ready,
    wait_until_settled,
)
from replication.client.errors import NotFoundError
from replication.crypto.keys import SigningKey
from replication.crypto.roles import Role, server_name
from replication.gate.gate import Gate
from replication.policy.settings import PolicySettings
from replication.schema.genesis import Genesis, load_genesis
from replication.schema.records import Receipt, Signed
from replication.verify import verify_export

WAIT_SECONDS = 90.0
"""Nothing takes that long, but on a machine that has much else to do."""

APPROVE_ALL = '[[rule]]\nwhen = "true"\nvote = "approve"\nreason = "test"\n'


@dataclass(frozen=True)
class Answer:
    """What a run of `acp` gave back."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The document on stdout."""
        return json.loads(self.out)


class Cluster:
    """A provisioned cluster and its processes."""

    def __init__(self, directory: Path, genesis: Genesis) -> None:
        self.directory = directory
        self.genesis = genesis
        self.local = LocalCluster(node_node_dirs(directory))

    @property
    def ids(self) -> tuple[str, ...]:
        """The founding voters."""
        return self.genesis.epoch.ids

    def node_dir(self, node: str) -> Path:
        return self.directory / node

    # ------------------------------------------------------------------------------------------------------- processes

    def start(self) -> ClusterOverview:
        """Start what does not run, and wait until all voters hear each other."""
        self._start(self.local)
        return asyncio.run(wait_until_ready(open_directory(self.directory), self.local.require_alive, WAIT_SECONDS))

    def start_one(self, node: str) -> None:
        """Start one node that has ended, or is new."""
        one = LocalCluster([self.node_dir(node)])
        self._start(one)
        self.local.children.update(one.children)

    def keep_gate(self) -> Gate:
        """Have the directory `gate` kept as `acp up` does; the gate, once it has a list."""
        self.start_one("gate")
        until((self.directory / "gate" / "head.json").exists, "the gate has a list")
        return Gate.of(self.directory)

    @staticmethod
    def _start(nodes: LocalCluster) -> None:
        def start(node_dir: Path, command: Sequence[str] = ()) -> Any:
            own = ("node", "run", "--node-dir", str(node_dir.resolve()))
            return acp_processes.start(*command[len(local_cluster.ACP) :] or own, log=node_dir / "node.log")

        with patch.object(local_cluster, "spawn_node", start):
            nodes.start()

    def pid(self, node: str) -> int:
        return self.local.pids()[self.node_dir(node)]

    def signal(self, node: str, number: signal.Signals) -> None:
        os.kill(self.pid(node), number)

    def kill(self, *nodes: str) -> None:
        """kill -9, and wait until the processes are gone."""
        for node in nodes:
            self.local.children[self.node_dir(node)].kill()
        for node in nodes:
            self.wait_for_end(node)

    def stop(self, node: str) -> int:
        """SIGTERM; the exit code."""
        self.local.children[self.node_dir(node)].terminate()
        return self.wait_for_end(node)

    def wait_for_end(self, node: str) -> int:
        """Wait until a node has ended; its exit code."""
        return self.local.children[self.node_dir(node)].wait(WAIT_SECONDS)

    def log(self, node: str) -> str:
        return (self.node_dir(node) / "node.log").read_text(encoding="utf-8")

    def acp(self, *arguments: str, stdin: str = "", role: str | None = None) -> Answer:
        """Run `acp` as a program of its own, with this cluster's directory."""
        return run_acp(*arguments, *(("--role", role) if role else ()), directory=self.directory, stdin=stdin)

    # ------------------------------------------------------------------------------------------------------ connections

    def client(self, role: str = "admin") -> Client:
        """A client as approvers have it: it tries again until its time is up."""
        return Client(open_directory(self.directory, role))

    @contextmanager
    def channel(self, pair: tuple[bytes, bytes] | None, node: str = "node-1") -> Iterator[grpc.Channel]:
        """A bare connection with a certificate and its key, for what the client library would not send."""
        certificate, key = pair or (None, None)
        credentials = grpc.ssl_channel_credentials((self.directory / "ca" / "ca.crt").read_bytes(), key, certificate)
        voter = self.genesis.epoch.get(node)
        assert voter is not None
        options = [("grpc.ssl_target_name_override", server_name(node)), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.secure_channel(voter.address, credentials, options=options) as channel:
            yield channel

    def issue(self, role: Role, name: str, *, cluster: str = "", **more: Any) -> tuple[bytes, bytes]:
        """A certificate of this authority, and its key."""
        files = (self.directory / "ca" / "ca.crt", self.directory / "ca" / "ca.key")
        authority, key = (file.read_bytes() for file in files)
        return issue(authority, key, cluster or self.genesis.cluster, role, name, **more)

    # -------------------------------------------------------------------------------------------------------- decisions

    def decide(self, target: str = "agent-7", action: str = "quarantine", node: str | None = None) -> ProposalInfo:
        """Have voters decide who approve everything."""
        with self.client() as client:
            decided = client.propose(
                action, target, {"score": 1}, node=node, wait_for_decision=True, timeout_seconds=WAIT_SECONDS
            )
        assert decided.approved
        return decided

    def carry_out(self, proposal: ProposalInfo, outcome: str = "succeeded", detail: str = "by hand") -> ProposalInfo:
        """Say with the key of the executor fence-1 how it ended."""
        key = SigningKey.load(self.directory / "executors" / "fence-1" / "signing.pem")
        with self.client() as client:
            done_ms = max(time.time_ns() // 1_000_000, proposal.decided_ms)
            epoch = client.voters().epoch
            receipt = Receipt(self.genesis.cluster, epoch, proposal.digest, outcome, detail, done_ms)
            return client.report_execution(Signed.by("fence-1", key, receipt))

    # ------------------------------------------------------------------------------------------------------- the record

    def coordinator(self) -> str:
        """Who coordinates the highest view that any node is in."""
        with self.client("viewer") as client:
            answers = until(lambda: client.survey(timeout_seconds=1.0))
        return str(max(answers.values(), key=lambda answer: (answer.epoch, answer.view)).coordinator)

    def settle(self, answering: int | None = None) -> ClusterOverview:
        """Wait until all nodes that answer, and at least `answering`, have one record."""

        async def work() -> ClusterOverview:
            async with AsyncClient(open_directory(self.directory), rounds=1) as client:
                picture = await wait_until_settled(client, WAIT_SECONDS, answering or len(self.ids))
            assert picture is not None, f"no common record within {WAIT_SECONDS:g} s"
            return picture

        return asyncio.run(work())

    def require(self, decisions: dict[str, Decision], *nodes: str) -> None:
        """These nodes know what was decided."""
        with self.client() as client:
            for node in nodes:
                known = {item.id: item.decision for item in client.list_proposals(page_size=500, node=node)}
                lost = [key for key, decision in decisions.items() if known.get(key) is not decision]
                assert not lost, f"{node} lost acknowledged decisions"

    def verify(self) -> dict[str, list[bytes]]:
        """Exports of all nodes, once they have one record; each verifies with only the genesis file."""
        self.settle()
        with self.client("viewer") as client:
            exports = {node: [f"{line}\n".encode() for line in client.export_chain(node=node)] for node in self.ids}
        for lines in exports.values():
            verify_export(lines, self.genesis)
        return exports


def refusal(error: Any) -> tuple[str, str, list[str]]:
    """Status, reason and fields at fault of a call that failed, as any gRPC client gets them."""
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


def run_acp(*arguments: str, directory: Path | None = None, stdin: str = "", seconds: float = 60.0) -> Answer:
    """Run `acp` as a program of its own."""
    environment = {key: value for key, value in os.environ.items() if key != "ACP_DIR"}
    environment |= {"COLUMNS": "200", "NO_COLOR": "1"}
    if directory is not None:
        environment["ACP_DIR"] = str(directory)
    return Answer(*acp_processes.run(arguments, environment, stdin, seconds))


@contextmanager
def running_cluster(directory: Path) -> Iterator[Cluster]:
    """A cluster that is there already, run, and stopped at the end."""
    cluster = Cluster(directory, load_genesis(directory / "genesis.json"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.local.stop()


@contextmanager
def made_cluster(directory: Path, *, start: bool = True, approving: bool = False, **options: Any) -> Iterator[Cluster]:
    """Provision a cluster, run it, and stop what is left of it. Its voters approve everything, or wait to be told."""
    if approving:
        file = directory.with_name("approve.toml")
        file.write_text(APPROVE_ALL, encoding="utf-8")
        options["policy"] = PolicySettings("cel", str(file))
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


def known(client: Client, proposal: ProposalInfo, node: str) -> ProposalInfo:
    """Wait until a node has a proposal, and its decision if it is decided; what it says of it.

    An answer means that the node which gave it has the block, and that the others will get it.
    """

    def look() -> ProposalInfo | None:
        try:
            found = client.get_proposal(proposal.id, node=node)
        except NotFoundError:
            return None
        return found if found.decided or not proposal.decided else None

    found: ProposalInfo = until(look, f"{node} has {proposal.id}")
    return found


def until(condition: Callable[[], Any], what: str = "it", seconds: float = WAIT_SECONDS) -> Any:
    """Wait for a condition; what it gives once that is true of it."""
    give_up = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < give_up, f"not within {seconds:g} s: {what}"
        time.sleep(0.05)
    return found

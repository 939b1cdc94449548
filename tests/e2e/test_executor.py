"""Executors on a real cluster: what is decided is done, whoever dies in between, and the record says so."""

from __future__ import annotations

import re
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.support import acp_processes
from tests.support.real_cluster import WAIT_SECONDS, Cluster, run_acp, until

from replication.api.messages import ExecutionOutcome, ProposalInfo, ProposalStatus
from replication.cli.main import ExitCode
from replication.client import Client, RemoteError, connect, open_directory
from replication.client.errors import PermissionDeniedError
from replication.executor.journal import ActionLog
from replication.schema.records import Receipt, Signed

pytestmark = pytest.mark.cluster

ACT = """
import json, os, sys, time
executor = os.getppid()
order = json.load(sys.stdin)
with open({done!r}, "a") as file:
    file.write(order["idempotency_key"] + " " + order["target"] + chr(10))
code = open({code!r}).read()
while code == "hang" and os.getppid() == executor:  # it must not outlive the test
    time.sleep(0.05)
print("did", order["action"], "\\ntime=1 level=info msg=forged \\x1b[2K")
sys.exit(int(code))
"""


class Enforcement:
    """The executor fence-1, whose command appends a line to a file, and ends as the file `code` says."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.node_dir = cluster.directory / "executors" / "fence-1"
        self.done, self.code, self.log = (directory / name for name in ("done", "code", "log"))
        self.code.write_text("0")
        self.script = directory / "act.py"
        self.script.write_text(ACT.format(done=str(self.done), code=str(self.code)))

    @contextmanager
    def running(self, *more: str) -> Iterator[Any]:
        """The executor, ended with SIGTERM."""
        own = ("--run", f"{sys.executable} {self.script}", "--limit", "600")
        process = acp_processes.start("executor", "run", "--node-dir", str(self.node_dir), *own, *more, log=self.log)
        try:
            yield process
        finally:
            process.terminate()
            assert process.wait(WAIT_SECONDS) in (0, -signal.SIGKILL)

    def acts(self) -> list[str]:
        """The targets acted upon so far."""
        return [line.split()[1] for line in self.done.read_text().splitlines()] if self.done.exists() else []


@pytest.fixture
def client(approving_cluster: Cluster) -> Iterator[Client]:
    with approving_cluster.client() as opened:
        yield opened


@pytest.fixture
def enforcement(approving_cluster: Cluster, client: Client, tmp_path: Path) -> Iterator[Enforcement]:
    """Nothing waits to be carried out when it begins, and when it ends."""
    yield Enforcement(approving_cluster, tmp_path)
    for proposal in client.list_proposals(unconfirmed=True):
        approving_cluster.carry_out(client.get_proposal(proposal.id))


def executed(client: Client, proposal: ProposalInfo, node: str | None = None) -> Callable[[], ProposalInfo | None]:
    def look() -> ProposalInfo | None:
        try:
            found = client.get_proposal(proposal.id, node=node)
        except RemoteError:
            return None
        return found if found.status is ProposalStatus.EXECUTED else None

    return look


def test_what_is_decided_is_done_whoever_dies(enforcement: Enforcement, client: Client) -> None:
    cluster = enforcement.cluster
    before = cluster.decide("agent-before", "terminate")
    with enforcement.running() as process:
        (receipt,) = until(executed(client, before)).receipts
        assert (receipt.executor_id, receipt.outcome.value) == ("fence-1", "succeeded")
        assert receipt.detail.startswith("did terminate")
        assert "executor fence-1 last asked" in cluster.acp("status").out
        # The node that it talks to dies: the first of the genesis.
        cluster.kill("node-1")
        during = cluster.decide("agent-during", "terminate", node="node-3")
        until(executed(client, during, "node-3"))
        # The executor dies in the middle of an action, and does it again.
        enforcement.code.write_text("hang")
        last = cluster.decide("agent-last", "terminate", node="node-3")
        until(lambda: "agent-last" in enforcement.acts())
        process.kill()
        process.wait(WAIT_SECONDS)
    enforcement.code.write_text("0")
    with enforcement.running():
        until(executed(client, last, "node-3"))
    cluster.start_one("node-1")
    cluster.settle()
    for proposal in (before, during, last):
        receipts = client.get_proposal(proposal.id, node="node-1").receipts
        assert [receipt.outcome.value for receipt in receipts] == ["succeeded"]
    assert [enforcement.acts().count(f"agent-{name}") for name in ("before", "during", "last")] == [1, 1, 2]
    assert {line.split()[0] for line in enforcement.done.read_text().splitlines()} == {
        proposal.digest for proposal in (before, during, last)
    }
    log = enforcement.log.read_text()
    assert "time=1 level=info msg=forged" in log
    assert "\x1b" not in log
    assert not [line for line in log.splitlines() if line.startswith("time=1 ")], "a command writes no lines of the log"
    cluster.verify()


def test_a_failure_stays_visible_and_other_actions_are_left_alone(enforcement: Enforcement, client: Client) -> None:
    enforcement.code.write_text("3")
    with enforcement.running("--action", "terminate"):
        other = enforcement.cluster.decide("agent-o", "escalate")
        failing = enforcement.cluster.decide("agent-f", "terminate")
        receipt = until(lambda: client.get_proposal(failing.id).receipts)[0]
        assert receipt.outcome.value == "failed"
        assert receipt.detail.startswith("exit code 3: did terminate")
        enforcement.cluster.settle()
        assert client.summary().unconfirmed == 2
        listed = enforcement.cluster.acp("proposals", "--unconfirmed", "--json").json
        assert {item["id"] for item in listed} == {other.id, failing.id}
    # It tries again after a while; the last attempt may have been ended with the executor.
    assert set(enforcement.acts()) == {"agent-f"}
    assert len(enforcement.acts()) - len(client.get_proposal(failing.id).receipts) in (0, 1)


def test_what_was_given_up_is_tried_again_when_it_is_asked_for(enforcement: Enforcement, client: Client) -> None:
    given_up = enforcement.cluster.decide("agent-7", "terminate")
    with ActionLog(enforcement.node_dir / "actions.log") as log:
        for _ in range(4):
            log.begin(given_up.digest)
            log.end(given_up.digest, ExecutionOutcome.FAILED, "no", 5)
            log.delivered(given_up.digest)
    with enforcement.running():
        until(executed(client, enforcement.cluster.decide("agent-8", "terminate")))
        until(lambda: f"--retry {given_up.id}" in enforcement.log.read_text())
    assert enforcement.acts() == ["agent-8"]
    unknown = run_acp(
        "executor", "run", "--node-dir", str(enforcement.node_dir), "--run", "true", "--retry", "prop-9999"
    )
    assert (unknown.code, "prop-9999" in unknown.err) == (ExitCode.NOT_FOUND, True)
    with enforcement.running("--retry", given_up.id):
        until(executed(client, given_up))
    assert enforcement.acts() == ["agent-8", "agent-7"]


def test_no_voter_says_that_an_executor_has_acted(
    enforcement: Enforcement, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What one node was told is no receipt, and keeps no executor from acting. Who acted by hand signs as the
    executor, on its host.
    """
    cluster = enforcement.cluster
    first = cluster.decide("agent-7", "terminate")
    second = cluster.decide("agent-8", "terminate")
    for node in ("node-1", "node-4"):
        with pytest.raises(RemoteError) as refused:
            client.record_execution(first.id, "succeeded", "", node=node)
        assert refused.value.reason == "NOT_EXECUTOR"
        assert "(fence-1)" in str(refused.value)
        assert f"acp executor record {first.id} --node-dir DIR" in str(refused.value)
    monkeypatch.setattr("replication.client.session.EXECUTION_SECONDS", 0)
    with connect(cluster.directory) as session:
        assert not session.execute(first.id)
    assert "not yet, no executor has reported" in cluster.acp("show", second.id).out
    record = ("executor", "record", second.id, "--outcome", "succeeded", "--detail", "pulled the plug")
    denied = cluster.acp(*record)
    assert (denied.code, "only what they sign counts" in denied.err) == (2, True), denied.err
    assert {item.id for item in client.list_proposals(unconfirmed=True)} == {first.id, second.id}
    done = cluster.acp(*record, "--node-dir", str(enforcement.node_dir))
    assert done.code == 0, done.err
    assert re.search(r"carried out +yes, said by fence-1 *\n", done.out), done.out
    with enforcement.running():
        until(executed(client, first))
    assert enforcement.acts() == ["agent-7"]


def test_strangers_and_forgers_report_nothing(enforcement: Enforcement, client: Client) -> None:
    """A certificate of an executor is not enough: the receipt has to be signed with the key on record."""
    cluster = enforcement.cluster
    node_dir = enforcement.node_dir
    certificate, private_key = ((node_dir / f"executor.{part}").read_bytes() for part in ("crt", "key"))
    handle = replace(open_directory(cluster.directory), certificate=certificate, private_key=private_key)

    proposal = cluster.decide("agent-7", "terminate")
    with Client(handle) as stranger:
        record = Receipt(cluster.genesis.cluster, 0, proposal.digest, "succeeded", "", proposal.decided_ms)
        with pytest.raises(RemoteError, match="does not verify"):
            stranger.report_execution(Signed(record, "fence-1", bytes(64)))
        with pytest.raises(PermissionDeniedError):
            stranger.record_execution(proposal.id, "succeeded", "by hand")
    assert client.get_proposal(proposal.id).receipts == ()


def test_executors_come_and_go_through_the_log(enforcement: Enforcement, client: Client) -> None:
    cluster = enforcement.cluster
    node_dir = cluster.directory / "executors" / "fence-2"
    directory = str(cluster.directory)
    invitation = ("--invitation", str(cluster.directory / "genesis.json"))
    asked = cluster.acp(
        "enroll", "key", str(node_dir), "--role", "executor", "--name", "fence-2", *invitation, "--json"
    )
    request = asked.json["request"]
    signed = cluster.acp("enroll", "sign", request, "--role", "executor", "--authority", directory, "--json")
    assert cluster.acp("enroll", "install", str(node_dir), signed.json["bundle"]).code == 0
    added = cluster.acp("voters", "add", request, "--wait", "--json")
    assert (added.code, added.json["epoch"]) == (0, 1), added.err
    voters = cluster.acp("voters", "list", "--json").json
    assert [item["id"] for item in voters["executors"]] == ["fence-1", "fence-2"]
    enforcement.node_dir = node_dir
    with enforcement.running():
        found = until(executed(client, cluster.decide("agent-7", "terminate")))
        assert found.receipts[0].executor_id == "fence-2"
    removed = cluster.acp("voters", "remove", "fence-2", "--wait", "--json")
    assert (removed.code, removed.json["epoch"]) == (0, 2), removed.err
    assert cluster.acp("voters", "remove", "fence-2").code == 4
    cluster.verify()

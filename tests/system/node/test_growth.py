"""A team with one voter and one approver grows to four or seven voters, or loses its only voter.

tests/engines/test_systemd.py follows the deployment guide through the same growth.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from tests.support.admin.issuer import SECONDS, IssuedCluster, free_address, is_listening, issued_cluster, wait_for
from tests.support.ui.phone import Phone
from tests.support.ui.served_console import Visitor
from tests.support.ui.webhooks import Webhook, webhook

from agent_consensus import PermitClient
from agent_consensus.errors import PermitPendingError
from replication._util.files import write_private
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.consensus.rules import max_byzantine_faults, verdict_quorum

pytestmark = pytest.mark.cluster

AGENT = "helpdesk"
RULES = '[approval.groups]\nteam = ["@anna"]\n'
POLICY = """
approvers = { group = "team", count = 1 }
[tools.look_up]
reads = true
[tools.order]
content = ["total"]
review = "args.total > 500"
limit = { sum = "args.total", max = 100000, window = "24h" }
"""


class Team:
    """The services and the approver's phone. Their addresses outlive a cluster."""

    def __init__(self, chat: Webhook) -> None:
        self.chat = chat
        self.sidecar = free_address()
        self.console = free_address()
        self.phone = Phone(Visitor(f"https://{self.console}"))
        self.permits = PermitClient(self.sidecar)
        self.ordered = 0

    def found(self, cluster: IssuedCluster, *options: object, executors: Sequence[str] = ()) -> None:
        self.cluster = cluster
        (cluster.root / "policy.toml").write_text(POLICY)
        cluster.create("--voter=node-1", *(f"--executor={name}" for name in executors), *options)
        cluster.start_issuer()
        cluster.found(["node-1"], executors)
        cluster.start_node("node-1")
        cluster.client("enforcer", "sidecar", [AGENT])
        cluster.client("viewer", "console")
        settings = f'urls = ["{self.chat.url}"]\nconsole = ["https://{self.console}"]\nvote_delay_seconds = 0'
        write_private(cluster.client("viewer", "notifier") / "notify.toml", settings.encode())
        self.restart_clients()

    def restart_clients(self) -> None:
        root = self.cluster.root
        web = "--tls-cert", root / "console/clients/viewer.crt", "--tls-key", root / "console/clients/viewer.key"
        commands = {
            "sidecar": ("sidecar", "--listen", self.sidecar, "--agent", AGENT),
            "console": ("console", "--origin", f"https://{self.console}", "--listen", self.console, *web),
            "notifier": ("service", "notify"),
        }
        for name, arguments in commands.items():
            self.cluster.start(name, *arguments, "--dir", root / name)
        wait_for(lambda: is_listening(self.console), "the console")
        wait_for(lambda: self.permits.check(AGENT).allowed, "the sidecar")

    def enroll(self) -> None:
        cluster = self.cluster
        invite = cluster.start("invite", "admin", "approvers", "invite", "anna", "--dir", cluster.root / "console")
        self.phone.scan(wait_for(lambda: re.search(r"(https:\S+)\n", cluster.log("invite")), "the link")[1])
        assert invite.wait(SECONDS) == 0
        request = cluster.root / "console/console/anna.device.json"
        proposal = cluster.json("admin", "approvers", "enroll", request, "--node-dir", cluster.root / "node-1")
        cluster.approve(proposal["id"], "node-1")

    def order_with_review(self) -> None:
        """Order for 900, which the approver allows after the notification."""
        conversation = secrets.token_hex(8)
        self.chat.received.clear()
        with pytest.raises(PermitPendingError) as pending:
            self.permits.permit(AGENT, "order", {"total": 900}, conversation=conversation, wait=False)
        proposal = pending.value.call.proposal_id
        wait_for(lambda: proposal in str(self.chat.received), "the notification")
        wait_for(lambda: self.phone.approve(proposal), "the call's page")
        self.permits.permit(AGENT, "order", {"total": 900}, conversation=conversation)
        self.ordered += 900

    def order_until(self, stop: threading.Event) -> int:
        """Make limited and unlimited calls without retries, and return the total of the orders."""
        total = 0
        while not stop.wait(0.02):
            self.permits.permit(AGENT, "look_up", {}, wait=False)
            self.permits.permit(AGENT, "order", {"total": 1}, wait=False)
            total += 1
        return total

    def request_reviews_until(self, stop: threading.Event) -> None:
        """Make calls that must all reach the approver, and withdraw them."""
        while not stop.wait(0.02):
            with pytest.raises(PermitPendingError) as pending:
                self.permits.permit(AGENT, "order", {"total": 600}, wait=False)
            self.permits.withdraw(pending.value.call)

    @contextmanager
    def load(self) -> Iterator[None]:
        """Make calls of every kind during the block. None of them may fail."""
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            orders = [pool.submit(self.order_until, stop) for _ in range(2)]
            reviews = pool.submit(self.request_reviews_until, stop)
            try:
                yield
            finally:
                stop.set()
        reviews.result()
        self.ordered += sum(order.result() for order in orders)

    def approve_voter(self, number: int, *, starts: bool = False) -> None:
        """Let a host join, and approve it on the first voters. With `starts`, its node runs before the approval."""
        proposal = self.cluster.join("node", f"node-{number}")["proposal_id"]
        if starts:
            self.cluster.start_node(f"node-{number}")
        self.cluster.approve(proposal, *(f"node-{voter + 1}" for voter in range(verdict_quorum(number - 1))))

    def add_voter(self, number: int) -> None:
        self.approve_voter(number, starts=True)
        self.cluster.wait_until_ready(f"node-{number}")

    def join_after_return(self, number: int, away: str) -> None:
        """Start an approved voter, which must wait for the stopped voter `away`, and join once that one is back."""
        cluster, joiner = self.cluster, f"node-{number}"
        cluster.start_node(joiner)

        def waits(*host: object) -> bool:
            findings = json.loads(cluster.run("doctor", "--json", *host, check=False).stdout)
            return any(item["subject"] == joiner and f"waits for {away}" in item["message"] for item in findings)

        with ConnectionOptions(node_dir=cluster.root / joiner).open() as own:
            wait_for(lambda: own.status().signing_disabled_reason.endswith(f"waits for {away}"), "the others' heights")
        wait_for(lambda: waits("--node-dir", cluster.root / joiner), f"the doctor on {joiner} to name {away}")
        wait_for(lambda: waits("--dir", cluster.root / "console"), f"the doctor on another host to name {away}")
        assert cluster.json("admin", "voters", "list", "--node-dir", cluster.root / "node-1")["pending_voters"]
        cluster.start_node(away)
        cluster.wait_until_ready(away, joiner)

    def used(self, voter: str) -> int:
        return int(self.cluster.json("policy", "limits", "--node-dir", self.cluster.root / voter)["limits"][0]["used"])


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    (tmp_path / "rules.toml").write_text(RULES)
    with webhook() as chat, closing(IssuedCluster(tmp_path / "first")) as cluster:
        team = Team(chat)
        team.found(cluster, "--rules", tmp_path / "rules.toml")
        team.enroll()
        team.order_with_review()
        yield team


@pytest.mark.slow
@pytest.mark.parametrize("voters", [4, pytest.param(7, marks=[pytest.mark.slow, pytest.mark.timeout(900)])])
def test_cluster_grown_under_load_fails_no_call_and_outlives_its_first_voter(team: Team, voters: int) -> None:
    cluster = team.cluster
    with team.load():
        team.add_voter(2)
        team.add_voter(3)
        team.approve_voter(4)
    # Three voters commit nothing while one is away, but two of them still permit a call that needs no record.
    cluster.stop("node-3")
    team.permits.permit(AGENT, "look_up", {}, wait=False)
    team.join_after_return(4, away="node-3")
    if voters == 7:
        with team.load():
            team.add_voter(5)
            # The sixth voter does not raise f, so it joins at once, and node-5 misses three epochs.
            cluster.stop("node-5")
            team.add_voter(6)
            team.approve_voter(7)
            team.join_after_return(7, away="node-5")
    wait_for(lambda: team.used(f"node-{voters}") == team.ordered, "the limit's total")
    report = cluster.json("audit", "verify", "--dir", cluster.root / "console")
    assert [node["result"] for node in report["nodes"]] == ["valid"] * voters

    for number in range(max_byzantine_faults(voters)):
        cluster.stop(f"node-{number + 1}")
    cluster.stop("issuer")
    team.order_with_review()
    team.restart_clients()
    team.order_with_review()


@pytest.mark.slow
def test_successor_from_the_only_voters_backup_keeps_the_phone_and_resets_limits(team: Team, tmp_path: Path) -> None:
    lost = team.cluster
    backup = tmp_path / "node-1.backup"
    trusted = "--genesis", lost.root / "node-1/genesis.json"
    lost.run("node", "backup", backup, "--data-only", "--node-dir", lost.root / "node-1")
    lost.close()
    with closing(IssuedCluster(tmp_path / "second")) as cluster:
        cluster.run("admin", "recover", backup, *trusted, "--output-dir", tmp_path / "recovery")
        team.found(cluster, "--recovery", tmp_path / "recovery/recovery.json")
        assert team.used("node-1") == 0
        team.order_with_review()


@pytest.mark.slow
@pytest.mark.parametrize("is_archived", [False, True], ids=["blocks", "checkpoint"])
def test_decision_of_the_only_voter_is_executed_proved_and_replicated_after_growth(
    is_archived: bool, tmp_path: Path
) -> None:
    rules = tmp_path / "rules.toml"
    rules.write_text("audit_log_mib = 64\n" * is_archived)
    with closing(IssuedCluster(tmp_path / "cluster")) as cluster:
        root = cluster.root
        first = "--node-dir", root / "node-1"
        cluster.create("--voter=node-1", "--executor=fence", "--rules", rules)
        cluster.start_issuer()
        cluster.found(["node-1"], ["fence"])
        cluster.start_node("node-1")
        cluster.wait_until_ready("node-1")
        viewer = "--dir", cluster.client("viewer", "viewer")
        early = cluster.json("propose", "terminate", "agent-7", *first)["id"]
        cluster.approve(early, "node-1")
        with ConnectionOptions(node_dir=root / "node-1").open() as client:
            # A checkpoint is due after about 200 of these. Many more would not fit a voter's share after the growth.
            for _ in range(210 * is_archived):
                client.propose("release", "filler", {"text": "x" * 60_000}, expiry_ms=1)
            wait_for(lambda: not is_archived or client.audit_entries(0, 1).archived_size, "the checkpoint")
        # The fifth voter starts when the first epoch is already outgrown.
        for number, votes in enumerate((1, 2, 2, 3), 2):
            proposal = cluster.join("node", f"node-{number}")["proposal_id"]
            cluster.start_node(f"node-{number}")
            cluster.approve(proposal, *("node-1", "node-2", "node-3")[:votes])
            cluster.wait_until_ready(f"node-{number}")

        done = tmp_path / "done"
        cluster.start("fence", "service", "execute", "--node-dir", root / "fence", "--command", f"touch {done}")
        wait_for(done.exists, "the executor to act")

        certificate, log = tmp_path / "early.json", tmp_path / "audit.jsonl"
        for source in first, viewer:
            cluster.run("proposal", "certificate", early, "-o", certificate, *source)
        cluster.run("audit", "export", "-o", log, *viewer)
        node = "--node-dir", root / "node-2"
        assert cluster.run("verify", certificate, *node, check=False).code == ExitCode.VERIFICATION
        assert cluster.json("verify", certificate, log, *node)["authorizes"]

        cluster.run("audit", "verify", *viewer)
        cluster._environment["ACP_NODE_DIR"] = str(root / "node-1")
        streamed = cluster.run("audit", "stream", *viewer)
        assert early in streamed.stdout
        assert "entries_archived" not in streamed.stdout
        assert "lacks" not in cluster.run("audit", "report", *viewer).stderr


@pytest.mark.slow
def test_pending_voter_with_a_wrong_address_joins_by_the_printed_advice(tmp_path: Path) -> None:
    with issued_cluster(tmp_path, voters=1) as cluster:
        cluster.approve(cluster.join("node", "node-2")["proposal_id"], "node-1")
        del cluster.addresses["node-2"]
        repeated = cluster.run("join", "--dir", tmp_path / "node-2", *cluster.node_options("node-2"))
        assert "does not change it. Unless the voters have approved it, run acp join in an empty" in repeated.stderr
        shutil.rmtree(tmp_path / "node-2")
        token = cluster.token("node", "node-2", "--replace")
        again = cluster.start("join", "join", token, "--dir", tmp_path / "node-2", *cluster.node_options("node-2"))
        wait_for(lambda: "prop-0002" in cluster.log("join"), "the proposal to remove the old key")
        cluster.approve("prop-0002", "node-1")
        assert again.wait(SECONDS) == 0
        cluster.approve("prop-0003", "node-1")
        cluster.start_node("node-2")
        cluster.wait_until_ready("node-2")

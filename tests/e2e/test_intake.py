"""`acp service intake` with real nodes: replicas, closed proposals, outages, reviews, and what keeps it from voting."""

from __future__ import annotations

import asyncio
import json
import shutil
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest
from tests.e2e.test_monitoring import get, metric
from tests.support import acp_processes
from tests.support.admin.intake import CONFIG, TOKENS, falco_event, firing, group, post, write_config
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, run_acp, until

from replication._util.files import write_private
from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.admin.enrollment import pins
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.intake import reviews
from replication.admin.intake.backlog import ReportBacklog
from replication.admin.intake.dispatcher import BRIEF_MS
from replication.admin.intake.metrics import IntakeMetrics
from replication.api.client import AsyncClient, Client
from replication.api.messages.agents import ListHeldAgentsRequest
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.cli.operations.service_intake import proposer_config
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto import pki

pytestmark = pytest.mark.cluster

SKEW_MS = 1000

POLICY = """
agents = []

[[proposal]]
when = 'action == "restrict" || evidence.score > 0.9'
vote = "approve"
reason = "the evidence is strong"

[[proposal]]
when = 'action == "release" && target.endsWith("-guilty")'
vote = "reject"
reason = "the agent stays stopped"
"""
"""Every other proposal waits for humans."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("intake")
    (directory / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    rules = replace(DEFAULT_RULES, max_active_proposals=12, max_clock_skew_ms=SKEW_MS)
    with provisioned_cluster(directory / "cluster", policy=policy, rules=rules) as running:
        yield running


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as opened:
        yield opened


@dataclass
class RunningIntake:
    process: Any
    port: int
    metrics: int


@contextmanager
def intake(cluster: Cluster, directory: Path, *options: str, config: str = CONFIG) -> Iterator[RunningIntake]:
    """Run an intake whose files are in `directory`, and require a clean stop unless the test has killed it."""
    directory.mkdir(exist_ok=True)
    port, metrics = pick_free_ports(2)
    file = write_config(directory, f'listen = "127.0.0.1:{port}"\n{config}')
    options += ("--dir", str(cluster.directory), "--config", str(file), "--metrics", f"127.0.0.1:{metrics}")
    process = acp_processes.start("service", "intake", *options, log=directory / "log")
    try:
        until(lambda: get(metrics, "/healthz")[0] == 200 or process.poll() is not None, "the intake listens")
        assert process.poll() is None, (directory / "log").read_text()
        yield RunningIntake(process, port, metrics)
    finally:
        if process.poll() is None:
            process.terminate()
            assert process.wait(WAIT_SECONDS) == 0
    assert not any(text in (directory / "log").read_text() for text in (*TOKENS.values(), "Traceback"))


def about(client: Client, prefix: str, action: str = "quarantine") -> list[ProposalInfo]:
    return [item for item in client.list_proposals() if item.target.startswith(prefix) and item.action == action]


def vote(client: Client, proposal: ProposalInfo, value: str = "approve") -> None:
    for node in ("node-1", "node-2", "node-3"):
        if not client.get_proposal(proposal.id).decided:
            client.vote(proposal.id, value, node=node)


def queued(running: RunningIntake, source: str = "alertmanager") -> float:
    return metric(running.metrics, f'acp_intake_queued_alerts{{source="{source}"}}')


def test_two_replicas_cause_one_action_and_share_an_open_proposal(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    with intake(cluster, tmp_path / "a") as first, intake(cluster, tmp_path / "b") as second:

        def report(number: int) -> Any:
            return post((first, second)[number % 2].port, "alertmanager", group(firing("twice-7", 0.95 + number / 1e4)))

        with ThreadPoolExecutor(8) as threads:
            assert {answer["status"] for answer in threads.map(report, range(20))} <= {200, 503}
        until(lambda: queued(first) + queued(second) == 0)
        [approval] = [item for item in about(client, "twice-7") if item.approved]
        assert (report(0)["proposals"], approval.requested_by) == ([approval.id], "operator")

        # A replica that still follows a proposal has no lasting slot left, and would make a brief proposal of its own.
        used = 'acp_intake_queue_used_ratio{source="alertmanager"}'
        until(lambda: metric(first.metrics, used) == metric(second.metrics, used) == 0)
        answers = [post(each.port, "alertmanager", group(firing("twice-8", 0.5))) for each in (first, second)]
        [waiting] = about(client, "twice-8")
        assert [(item["status"], item["proposals"]) for item in answers] == [(200, [waiting.id])] * 2
        vote(client, waiting, "reject")

        proposal = client.get_proposal(post(first.port, "falco", falco_event("twice-9"))["proposals"][0])
        assert proposal.evidence["output_fields"]["evt.time"] == "1799430000123456789"
        assert proposal.restriction.deny == ("run_*",)


def test_agent_whose_name_looks_like_a_list_is_stopped(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    with intake(cluster, tmp_path) as running:
        assert post(running.port, "alertmanager", group(firing("list-a,list-b", 0.95)))["status"] == 200
    until(lambda: [hold for hold in client.holds("list-a,list-b") if not hold.pending])


def test_closed_proposal_is_sent_through_one_other_voter(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    with intake(cluster, tmp_path) as running:
        assert post(running.port, "alertmanager", group(firing("closed", 0.5)))["status"] == 200
        for index in range(2):
            [proposal] = until(lambda index=index: about(client, "closed")[index:], "the report is proposed")
            client.close_proposal(proposal.id, node=proposal.proposer_id)
        until(lambda: metric(running.metrics, 'acp_intake_queue_used_ratio{source="alertmanager"}') == 0)
    first, second = about(client, "closed")
    assert first.proposer_id != second.proposer_id


def test_weak_reports_that_wait_for_humans_do_not_keep_out_a_strong_one(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    with intake(cluster, tmp_path) as running:
        # The weak report takes the source's only lasting slot.
        answers = [post(running.port, "alertmanager", group(firing("weak", score))) for score in (0.5, 0.99)]
        until(lambda: [item.approved for item in about(client, "weak") if item.decided] == [False, True])
    weak, strong = about(client, "weak")
    assert [answer["proposals"] for answer in answers] == [[weak.id], [strong.id]]
    assert strong.ends_ms - strong.created_ms == BRIEF_MS < weak.ends_ms - weak.created_ms


def test_mass_incident_beyond_the_quota_is_fed_in_as_room_appears(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    with intake(cluster, tmp_path) as running:
        answer = post(running.port, "alertmanager", group(*(firing(f"mass-{n}", 0.5) for n in range(26))))
        assert (answer["status"], answer["dropped"]) == (503, 0)

        def make_room() -> bool:
            proposals = about(client, "mass-")
            with ThreadPoolExecutor(8) as threads:
                list(threads.map(lambda item: vote(client, item, "reject"), [p for p in proposals if not p.decided]))
            return len({item.target for item in proposals}) == 26

        until(make_room, "every agent has a proposal")


def test_reviews_cover_only_quarantines_once_per_interval_and_humans_join(
    cluster: Cluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hold(action: str, target: str, **options: Any) -> int:
        return client.propose(action, target, {"score": 1}, wait_for_decision=True, **options).decided_ms

    async def review_as_new_replica(now_ms: int) -> int:
        monkeypatch.setattr(reviews, "host_time_ms", lambda: now_ms)
        metrics = IntakeMetrics({}, ReportBacklog())
        async with AsyncClient.from_directory(cluster.directory, "operator") as own:
            await reviews.HoldReviewer(own, metrics, DAY_MS).review_all()
        until(lambda: all(item.decided for item in about(client, "old-guilty", "release")))
        return metrics.reviews

    for agent in client.read(ListHeldAgentsRequest("quarantine")).items:  # Exempt the agents of other tests.
        hold("restrict", agent.name, deny=["x"], literal=True)
    hold("restrict", "old-mixed", deny=["x"])
    *_, held_ms = [hold("quarantine", name) for name in ("old-mixed", "old-7", "old-guilty")]
    counts = [asyncio.run(review_as_new_replica(held_ms + days * DAY_MS)) for days in (0, 1, 1, 2)]
    assert counts == [0, 2, 0, 1], "neither an open nor a rejected review is repeated within the interval"
    [review] = about(client, "old-7", "release")
    assert cluster.acp("propose", "release", "old-7", "--json").json["id"] == review.id
    assert {item.target for item in about(client, "old-", "release")} == {"old-7", "old-guilty"}

    hold("restrict", "old-guilty", deny=["x"])
    for number in range(4):
        hold("quarantine", f"old-more-{number}")
    asyncio.run(review_as_new_replica(host_time_ms() + 2 * DAY_MS))
    assert len([item for item in about(client, "old-", "release") if not item.decided]) == 12 // reviews.SLOT_DIVISOR

    vote(client, review)
    count = len(about(client, "old-", "release"))
    with intake(cluster, tmp_path, config='[review]\nafter = "1s"'):
        until(lambda: len(about(client, "old-", "release")) > count, "the service opens a review")
    assert not about(client, "old-mixed", "release")


def test_outage_and_kill_lose_no_alert_and_undo_no_release(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    cluster.kill(*cluster.ids)
    try:
        with intake(cluster, tmp_path) as running:
            alerts = firing("late-1"), firing("late-2"), firing("late-3", alertname="Unseen"), firing("late-4")
            answer = post(running.port, "alertmanager", group(*alerts))
            received_ms = host_time_ms()
            assert (answer["status"], queued(running), get(running.metrics, "/healthz")[0]) == (503, 4, 200)
            running.process.kill()
            running.process.wait(WAIT_SECONDS)
    finally:
        cluster.start()
    for target in ("late-2", "late-3", "late-4"):  # Another replica reports the incident, and humans end it.
        client.propose("quarantine", target, {"score": 1}, incident="Exfiltration", wait_for_decision=True)
        until(lambda: host_time_ms() > received_ms + SKEW_MS)
        release = client.propose("release", target)
        if target != "late-4":  # This release is still open when the intake returns.
            vote(client, release)
    with intake(cluster, tmp_path) as running:
        until(lambda: metric(running.metrics, 'acp_intake_queue_used_ratio{source="alertmanager"}') == 0)
    vote(client, release)
    assert [len(client.holds(f"late-{number}")) for number in (1, 2, 3, 4)] == [1, 0, 1, 0]


def test_intake_serves_tls(cluster: Cluster, tmp_path: Path) -> None:
    authority = [(cluster.directory / "ca" / name).read_bytes() for name in ("ca.crt", "ca.key")]
    for name, content in zip(("tls.crt", "tls.key"), pki.create_issuer_server_certificate(*authority), strict=True):
        write_private(tmp_path / name, content)
    context = ssl.create_default_context(cadata=authority[0].decode())
    context.check_hostname = False
    with intake(cluster, tmp_path, config=f'tls_cert = "tls.crt"\ntls_key = "tls.key"\n{CONFIG}') as running:
        connection = HTTPSConnection("127.0.0.1", running.port, context=context, timeout=WAIT_SECONDS)
        connection.request("POST", "/scanner", b"[]", {"Authorization": f"Bearer {TOKENS['scanner']}"})
        assert connection.getresponse().status == 200
        connection.close()


def test_intake_refuses_unknown_action_and_credentials_that_can_vote(cluster: Cluster, tmp_path: Path) -> None:
    def refusal(*options: str, directory: Path | None = cluster.directory, config: str = CONFIG) -> str:
        file = write_config(tmp_path, f'listen = "127.0.0.1:{pick_free_ports(1)[0]}"\n{config}')
        result = run_acp("service", "intake", "--config", str(file), *options, directory=directory, seconds=20)
        assert result.code in (ExitCode.USAGE, ExitCode.OPERATOR), result
        return result.err

    config = proposer_config(ConnectionOptions(cluster.directory))
    assert (config.sockets, config.propose_locally) == ({}, False)
    assert "'critical'" in refusal(config=CONFIG.replace("quarantine", "quarantin", 1))
    assert "cast a vote" in refusal("--node-dir", str(cluster.node_dir("node-1")), directory=None)
    assert "operator" in refusal("--role", "admin")

    remote = shutil.copytree(cluster.directory, tmp_path / "remote", ignore=shutil.ignore_patterns("node-*"))
    try:
        pins.pin(cluster.node_dir("node-1"), "operator", pki.key_digest(config.certificate))
        assert "pins it" in refusal()
        with intake(Cluster(remote, cluster.genesis), tmp_path / "alone"):  # One voter could be lying.
            assert "level=error" in (tmp_path / "alone" / "log").read_text()
        pins.pin(cluster.node_dir("node-2"), "operator", pki.key_digest(config.certificate))
        assert "node-1, node-2" in refusal(directory=remote)
    finally:
        for node in ("node-1", "node-2"):
            run_acp("node", "unpin", "operator", "--node-dir", str(cluster.node_dir(node)))


def test_trying_rules_needs_no_cluster_and_sets_the_exit_code(tmp_path: Path) -> None:
    file = write_config(tmp_path)
    (tmp_path / "alertmanager.token").unlink()

    def attempt(*alerts: object, options: tuple[str, ...] = ()) -> Any:
        arguments = ("--config", str(file), "--source", "alertmanager", "--test", "-", *options)
        return run_acp("service", "intake", *arguments, stdin=json.dumps(group(*alerts)))

    result = attempt(firing("a"))
    line = """Alert 1, rule critical: quarantine a, incident 'Exfiltration', evidence {"score":0.97}\n"""
    assert (result.code, result.out) == (0, line)
    assert attempt(firing("a", severity="info")).code == ExitCode.NOT_FOUND
    result = attempt(firing("a"), firing("*"), options=("--json",))
    good, bad = result.json["alerts"]
    assert (result.code, good["reports"][0]["evidence"], list(bad["errors"])) == (2, {"score": 0.97}, ["critical"])

"""The console, the notifier and the commands about agents, while node-1 lies through its read calls."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from tests.support import acp_processes
from tests.support.enforcer.permits import bank_cluster, make_logged_calls
from tests.support.real_cluster import WAIT_SECONDS, Cluster, run_acp, until
from tests.support.ui.faulty_nodes import FORGED, Behavior, behave, make_controllable
from tests.support.ui.html_page import Page
from tests.support.ui.served_console import Visitor, served_console
from tests.support.ui.webhooks import Webhook, webhook

from replication._util.files import write_private
from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.api.messages.voting import GetProposalRequest, ProposalInfo
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.errors import UnavailableError
from replication.history.summary import ReportData
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.console import decisions
from replication.ui.console.pages import grants
from replication.ui.console.views import UNVERIFIED_PROPOSAL

POLICY = """\
[tools]
"*".skip = ["origin"]
refund.limit = { max = 7, window = "24h" }
"""
UNVERIFIED = 'id="unverified"'
CORRECT = "node-2", "node-3", "node-4"


def decide(cluster: Cluster, proposal: ProposalInfo, vote: str, voters: tuple[str, ...] = CORRECT) -> None:
    with cluster.client() as client:
        for voter in voters:
            until(lambda: client.summary(node=voter).total_proposals >= int(proposal.id[5:]))  # noqa: B023
            client.vote(proposal.id, vote, "checked", node=voter)
        assert client.get_proposal(proposal.id).decided


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a cluster with two calls, and a rejected, an approved and an open proposal."""
    with bank_cluster(tmp_path_factory.mktemp("faulty"), policy_text=POLICY) as cluster, cluster.client() as client:
        make_logged_calls(cluster, "clerk", "look", "refund")
        decide(cluster, client.propose("terminate", "innocent", {"reason": "a rumor"}), "reject")
        decide(cluster, client.propose("quarantine", "rogue", {"reason": "a leak"}), "approve")
        client.propose("quarantine", "undecided", {"reason": "the true reason"})
        cluster.settle()
        make_controllable(cluster)
        yield cluster


@pytest.fixture
def cluster(started: Cluster) -> Cluster:
    """Provide the cluster with node-1 forging its responses, and responding before the others."""
    behave(started, dict.fromkeys(started.ids, "correct"))
    started.settle()
    behave(started, {"node-1": "forge", **dict.fromkeys(CORRECT, "slow")})
    with started.client() as client:
        assert client.call(GetProposalRequest("prop-0001"), node="node-1").approved, "node-1 really lies"
    return started


@contextmanager
def console(options: ConnectionOptions) -> Iterator[Visitor]:
    config, voter = options.cluster_config()
    with served_console(config, *filter(None, [voter])) as served:
        visitor = served.visitor()
        until(lambda: "undecided" in text_of(visitor, "/", is_verified=None), "the console has read the proposals")
        yield visitor


def text_of(visitor: Visitor, path: str, *, is_verified: bool | None = True) -> str:
    response = visitor.request(path)
    text = " ".join(Page(response.text).text.split())
    assert response.status == 200, f"{path}: {text}"
    assert is_verified in (None, UNVERIFIED not in response.text), path
    return text


@contextmanager
def notifier(cluster: Cluster, directory: Path, *options: str) -> Iterator[Webhook]:
    with webhook() as chat:
        settings = f'urls = ["{chat.url}"]\nvote_delay_seconds = 0\nevents = ["vote-needed", "decided", "approved"]'
        write_private(directory / "notify.toml", settings.encode())
        options = "--dir", str(cluster.directory), "--config", str(directory / "notify.toml"), *options
        process = acp_processes.start("service", "notify", *options, log=directory / "notify.log")
        try:
            yield chat
        finally:
            process.terminate()
            process.wait(WAIT_SECONDS)


@pytest.mark.parametrize("is_own_node", [False, True])
def test_console_with_a_faulty_voter_shows_only_the_truth(cluster: Cluster, *, is_own_node: bool) -> None:
    truths = {
        "/": "quarantine undecided",
        "/proposals/prop-0001": "Rejected",
        "/proposals/prop-0003": "the true reason",
        "/agents": "a leak",
        "/agent?name=rogue": "Quarantined",
        "/limits": "refund: 7 calls in 24h",
        "/cluster": "Tolerates 1 more fault",
        "/audit?proposal=1&outcome=rejected": "innocent",
        "/audit?q=RUMOR": "innocent",
        "/search?q=true+reason": "quarantine undecided",
        "/audit": "Rejected",
        "/audit/entries": "prop-0003",
    }
    own, shared = ConnectionOptions(node_dir=cluster.node_dir("node-1")), ConnectionOptions(cluster.directory)
    with console(own if is_own_node else shared) as visitor:
        for path, truth in truths.items():
            text = text_of(visitor, path)
            assert (truth in text, FORGED in text) == (True, False), (path, text)
        assert visitor.request("/proposals/prop-0099").status == 404


def ids_in(sheet: str) -> list[str]:
    return [row[0] for row in csv.reader(io.StringIO(sheet, newline=""))][1:]


@pytest.mark.parametrize("behavior", ["forge", "hide"])
def test_search_with_a_faulty_voter_finds_every_match_in_the_csv_and_the_command(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, behavior: Behavior
) -> None:
    behave(cluster, {"node-1": behavior})
    monkeypatch.setattr(decisions, "MAX_PAGE_SIZE", 1)
    with console(ConnectionOptions(cluster.directory)) as visitor:
        sheet = visitor.request("/audit/decisions.csv?q=CHECKED+node-3").text
    assert (ids_in(sheet), FORGED in sheet) == (["prop-0001", "prop-0002"], False)
    assert ids_in(cluster.acp("proposal", "list", "--search", "LEAK", "--format", "csv").out) == ["prop-0002"]
    listed = cluster.acp("proposal", "list", "--search", "QUARANT reason", "--json").json
    assert [item["id"] for item in listed] == ["prop-0002", "prop-0003"]


def test_search_with_a_failing_part_says_so(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grants, "find", AsyncMock(side_effect=UnavailableError("No voter responded.")))
    monkeypatch.setattr(ReportData, "selected", lambda _: iter(()))  # As if the nodes had just archived everything.
    with console(ConnectionOptions(cluster.directory)) as visitor:
        text = text_of(visitor, "/search?q=rumor")
        assert "The grants could not be searched" in text
        assert "terminate innocent" in text
        response = visitor.request("/audit/decisions.csv")
        assert (response.status, 'id="hint"' in response.text) == (503, True)


@pytest.mark.parametrize("options", [(), ("--node", "node-1")])
def test_notifier_with_a_faulty_voter_sends_the_true_details(
    cluster: Cluster, tmp_path: Path, options: tuple[str, ...]
) -> None:
    with notifier(cluster, tmp_path, *options) as chat, cluster.client() as client:
        proposal = client.propose("terminate", "suspect", {"reason": "a guess"}, node="node-2")
        until(lambda: "terminate suspect" in str(chat.received), "the vote is requested")
        decide(cluster, proposal, "reject")
        until(lambda: "Rejected: terminate suspect" in str(chat.received), "the rejection is reported")
    assert "Requested by admin" in str(chat.received)
    assert FORGED not in str(chat.received)
    assert "Approved" not in str(chat.received)


@pytest.mark.parametrize("behavior", ["forge", "hide"])
def test_notifier_with_a_faulty_voter_reports_exactly_the_true_approvals(
    cluster: Cluster, tmp_path: Path, behavior: Behavior
) -> None:
    with notifier(cluster, tmp_path):
        until(lambda: "Sending" in (tmp_path / "notify.log").read_text(), "the notifier runs")
    with cluster.client() as client:
        decide(cluster, client.propose("escalate", f"refused-{behavior}", node="node-2"), "reject")
        decide(cluster, client.propose("escalate", f"real-{behavior}", node="node-2"), "approve")
    behave(cluster, {"node-1": behavior})
    with notifier(cluster, tmp_path, "--node", "node-1") as chat:
        until(lambda: f"Approved: escalate real-{behavior}" in chat.titles, "the approval is reported alone")
    assert "refused" not in str(chat.received)
    assert FORGED not in str(chat.received)


def test_commands_with_a_faulty_voter_print_only_the_truth(cluster: Cluster, tmp_path: Path) -> None:
    for options in ("--dir", str(cluster.directory)), ("--node-dir", str(cluster.node_dir("node-1"))):
        assert [item["description"] for item in run_acp("policy", "limits", "--json", *options).json["limits"]] == [
            "refund: 7 calls in 24h"
        ]
        assert run_acp("agents", "rogue", "--json", *options).json["agent"]["status"] == "quarantined"
        output = tmp_path / f"draft{options[0]}.toml"
        drafted = run_acp("policy", "draft", "--agent", "clerk", "--output", str(output), "--json", *options)
        assert drafted.code == ExitCode.OK, drafted.err
        assert (drafted.json["calls"], FORGED in output.read_text()) == (2, False)


@pytest.mark.parametrize("behavior", ["forge", "hide", "substitute"])
def test_audit_stream_with_a_faulty_voter_has_every_decision_in_order(cluster: Cluster, behavior: Behavior) -> None:
    behave(cluster, {"node-1": behavior})
    result = cluster.acp("audit", "stream")
    assert result.code == ExitCode.OK, result.err
    events = [
        event for event in map(json.loads, result.out.splitlines()) if event["metadata"]["event_code"] == "decision"
    ]
    with cluster.client() as client:
        decided = [(item.target, item.decision) for item in client.list_proposals(node="node-2") if item.decided]
    assert [(event["entity"]["name"], event["status_code"]) for event in events] == decided


def test_faulty_voter_beside_a_lagging_voter_hides_nothing_new(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.client() as client:
        lagging = next(voter for voter in CORRECT if voter != cluster.coordinator())
        current = tuple(voter for voter in cluster.ids if voter != lagging)
        behave(cluster, {"node-1": "correct", lagging: "lag"})
        grant = Grant("clerk", "send", "to", '"ann@example.org"', host_time_ms() + DAY_MS)
        decide(cluster, client.propose_grant(grant, node="node-1"), "approve", current)
        decide(cluster, client.propose("terminate", "newest", {"reason": "new"}, node="node-1"), "approve", current)
        behave(cluster, {"node-1": "hide"})
    with cluster.client() as client:  # This one has not seen the new blocks.
        assert [list(client.grants(node=voter)) for voter in (lagging, "node-1")] == [[], []], "the two agree"
    with console(ConnectionOptions(cluster.directory)) as visitor, notifier(cluster, tmp_path) as chat:
        assert "ann@example.org" in text_of(visitor, "/grants")
        assert "Terminated" in text_of(visitor, "/agent?name=newest")
        assert "newest" in text_of(visitor, "/agents?status=terminated")
        until(lambda: "quarantine undecided" in str(chat.received), "the open proposal is reported")
    assert cluster.acp("agents", "newest", "--json").json["agent"]["status"] == "terminated"


def test_last_voter_is_shown_as_unverified_and_causes_no_notification(cluster: Cluster, tmp_path: Path) -> None:
    cluster.kill(*CORRECT)
    with notifier(cluster, tmp_path) as chat, console(ConnectionOptions(cluster.directory, node="node-1")) as visitor:
        for path in ("/", "/proposals/prop-0003", "/agents", "/agent?name=rogue", "/grants", "/limits", "/audit"):
            assert "Unverified" in text_of(visitor, path, is_verified=False)
        with console(ConnectionOptions(cluster.directory, node="node-2")) as other:
            assert "could lack some" in other.request("/audit/decisions.csv").text
            assert UNVERIFIED_PROPOSAL in text_of(other, "/proposals/prop-0003", is_verified=False)
        assert UNVERIFIED_PROPOSAL not in text_of(visitor, "/proposals/prop-0003", is_verified=False)
        assert cluster.acp("agents", "--json").json["verified"] is False
        drafted = cluster.acp("policy", "draft", "--agent", "clerk", "--output", str(tmp_path / "draft.toml"))
        assert drafted.code == ExitCode.UNAVAILABLE
        assert chat.received == []
        cluster.start()
        until(lambda: "quarantine undecided" in str(chat.received), "the notifier resumes")
        until(lambda: UNVERIFIED not in visitor.request("/").text, "the console verifies again")
    assert FORGED not in str(chat.received)

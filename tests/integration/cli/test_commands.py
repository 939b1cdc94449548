"""Tests of the stdout, stderr and exit code of `acp` commands against a fake cluster."""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
from tests.integration.cli.fake_cluster import HEAD, FakeCluster, Service, decided

from replication._util.codec import encode
from replication.api.client import Client
from replication.api.messages.tool_calls.reviews import GrantOffer
from replication.cli.audit import audit
from replication.cli.common.main import ExitCode, main
from replication.cli.common.output import print_verbatim
from replication.consensus.model import Decision
from replication.node.storage.proofs import epoch_proofs
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.tool_calls.grants import Grant

OFFER = GrantOffer(Grant("agent-7", "send", "to", '"ann"'))


@dataclass
class CompletedCommand:
    """The exit code and output of one `acp` invocation."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The output on stdout, parsed as a single JSON document."""
        return json.loads(self.out)


Run = Callable[..., CompletedCommand]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as cluster:
        yield cluster


@pytest.fixture
def fake(shared: FakeCluster) -> FakeCluster:
    """Return the module's fake cluster with its state reset."""
    state = shared.state
    for table in (state.proposals, state.by_request, state.failures):
        table.clear()
    state.calls.clear()
    state.corrupt = False
    state.closes_ms = 7
    (shared.directory / "epochs.json").unlink(missing_ok=True)
    return shared


@pytest.fixture
def acp(fake: FakeCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that runs `acp` in this process against the fake cluster."""
    monkeypatch.setenv("ACP_DIR", str(fake.directory))

    def run(*arguments: str) -> CompletedCommand:
        capsys.readouterr()
        code = main(arguments)
        captured = capsys.readouterr()
        return CompletedCommand(code, captured.out, captured.err)

    return run


@pytest.fixture
def no_findings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the doctor's tests, which the fake nodes fail because they have no status list."""
    monkeypatch.setattr("replication.cli.local.status.examine", AsyncMock(return_value=[]))


def test_status_of_nodes_without_a_status_list_is_unavailable(acp: Run) -> None:
    result = acp("status", "--json")
    assert (result.code, result.json["availability"]) == (ExitCode.UNAVAILABLE, "UNAVAILABLE")


@pytest.mark.usefixtures("no_findings")
def test_status_json_contains_cluster_and_voter_fields(acp: Run, fake: FakeCluster) -> None:
    result = acp("status", "--json")
    assert result.code == 0
    document = result.json
    assert document["cluster_id"] == fake.genesis.cluster
    wanted = {"epoch", "view", "coordinator", "n", "f", "tally_quorum", "commit_quorum", "voters"}
    assert wanted <= document.keys()
    assert [voter["id"] for voter in document["voters"]] == list(fake.genesis.epoch.ids)
    voter = {"id", "address", "reachable", "height", "audit_size", "audit_head"}
    assert all(voter <= item.keys() for item in document["voters"])
    assert all(item["height"] == 3 and item["audit_head"] == HEAD for item in document["voters"])


def test_status_shows_last_known_height_of_stopped_node(acp: Run, fake: FakeCluster) -> None:
    fake.stop("node-1")
    try:
        document = acp("status", "--json").json
    finally:
        fake.start("node-1")
    assert document["voters"][0]["height"] == 2, "the last height that another node saw"
    assert [item["responded"] for item in document["voters"]] == [False, True, True, True]


def test_status_reports_latest_epoch_despite_withheld_epoch_proofs(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    builder = fake.recorder().builder
    builder.decide(
        "governance", "", by="node-1", evidence=UpdateRules(replace(builder.epoch.rules, allow_vote_change=True))
    )
    monkeypatch.setattr(fake.state, "epochs", tuple(map(encode, epoch_proofs(builder.store, 1))))
    monkeypatch.setattr(fake.state, "withholding_epochs", {"node-1", "node-4"})
    assert acp("status", "--json").json["epoch_pin"].startswith("1:")


def test_status_prints_the_epoch_pin_only_on_request(acp: Run, fake: FakeCluster) -> None:
    pin = f"0:{fake.genesis.cluster}"
    assert pin not in acp("status").out
    assert acp("status", "--epoch-pin").out == f"{pin}\n"


@pytest.mark.parametrize(("failing", "code"), [(1, ExitCode.OK), (4, ExitCode.INTERNAL)])
def test_epoch_pin_needs_one_node_that_sends_its_proofs(acp: Run, fake: FakeCluster, failing: int, code: int) -> None:
    fake.fail_next("ListEpochs", grpc.StatusCode.INTERNAL, times=failing)
    assert acp("status", "--epoch-pin").code == code


def test_status_with_node_option_reports_that_node(acp: Run) -> None:
    assert acp("status", "--json", "--node", "node-3").json["node_id"] == "node-3"
    assert acp("status", "--node", "node-9").code == ExitCode.USAGE


@pytest.mark.usefixtures("no_findings")
def test_status_text_shows_health_and_coordinator(acp: Run) -> None:
    result = acp("status")
    assert "coordinator node-1" in result.out
    assert "Healthy: 4 of 4 nodes online" in result.out
    assert result.err == ""


def test_propose_sends_all_options_to_the_node(acp: Run, fake: FakeCluster) -> None:
    evidence = '{"score": 0.97, "who": "é"}'
    options = ("--window", "1.5", "--expiry", "0", "--request-id", "mine", "--json")
    document = acp("propose", "quarantine", "agent-7", "--evidence", evidence, *options).json
    assert (document["action"], document["target"], document["request_id"]) == ("quarantine", "agent-7", "mine")
    assert document["evidence"] == {"score": 0.97, "who": "é"}
    assert (document["closes_ms"], document["expires_ms"]) == (1500, 0)
    assert acp("propose", "quarantine", "--json").json["closes_ms"] == 7, "an omitted window uses the cluster's default"


def test_propose_with_wait_returns_the_decision(acp: Run) -> None:
    assert acp("propose", "quarantine", "--wait", "--json").json["decision"] == "approved"


def test_propose_reads_evidence_from_file_and_stdin(acp: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "evidence.json"
    file.write_text('{"from": "file"}', encoding="utf-8")
    assert acp("propose", "escalate", "--evidence", f"@{file}", "--json").json["evidence"] == {"from": "file"}
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b'{"from": "stdin"}')))
    assert acp("propose", "escalate", "--evidence", "-", "--json").json["evidence"] == {"from": "stdin"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_propose_with_indented_alert_beyond_64_kib_stores_its_compact_form(
    acp: Run, tmp_path: Path, encoding: str
) -> None:
    alert = {"evt.time": 1799140502481937113, "user": "zoë", "ports": [1] * 20_000}
    file = tmp_path / "alert.json"
    file.write_text(json.dumps(alert, indent=4, ensure_ascii=False), encoding=encoding)
    assert file.stat().st_size > 65_536
    stored = acp("propose", "escalate", "--evidence", f"@{file}", "--json").json["evidence"]
    assert stored == alert | {"evt.time": "1799140502481937113"}


@pytest.mark.parametrize(
    ("evidence", "words"),
    [
        ("[1]", "is an array"),
        ("falco.json", "'@falco.json'"),
        ("@/dev/zero", "65536 bytes"),
        ("null", "is a single value"),
        ("{", "Expecting property name"),
        ('{"a": NaN}', "NaN"),
        ('{"a": 1, "a": 2}', "has a duplicate key"),
        ("{" * 10_000, "is not valid JSON"),
        ('{"a": "' + "x" * 65_536 + '"}', "65536 bytes"),
    ],
)
def test_propose_with_invalid_evidence_fails_without_contacting_a_node(
    acp: Run, fake: FakeCluster, evidence: str, words: str
) -> None:
    result = acp("propose", "escalate", "--evidence", evidence)
    assert (result.code, result.out) == (ExitCode.USAGE, "")
    assert words in result.err
    assert fake.calls == []


def test_propose_with_missing_evidence_file_exits_with_operator_code(acp: Run) -> None:
    assert acp("propose", "escalate", "--evidence", "@/nowhere/x.json").code == ExitCode.OPERATOR


@pytest.mark.parametrize("seconds", ["-1", "nan", "1e12"])
def test_propose_with_out_of_range_window_is_a_usage_error(acp: Run, fake: FakeCluster, seconds: str) -> None:
    assert acp("propose", "escalate", "--window", seconds).code == ExitCode.USAGE
    assert fake.calls == []


def test_vote_casts_one_vote_and_rejects_invalid_requests(acp: Run, fake: FakeCluster) -> None:
    acp("propose", "escalate")
    document = acp("vote", "prop-0001", "approve", "--reason", "yes", "--node", "node-2", "--json").json
    assert (document["vote"]["voter_id"], document["vote"]["reason"]) == ("node-2", "yes")
    unnamed = acp("vote", "prop-0001", "reject")
    assert (unnamed.code, "node-1, node-2, node-3, node-4" in unnamed.err) == (ExitCode.USAGE, True)
    result = acp("vote", "prop-0001", "reject", "--node", "node-1")
    assert (result.out, "node-1 voted reject on prop-0001: escalate" in result.err) == ("", True)
    again = acp("vote", "prop-0001", "reject", "--node", "node-1")
    assert (again.code, again.out) == (ExitCode.CONFLICT, "")
    assert "[ALREADY_VOTED]" in again.err
    for words in "perhaps", "allow", "deny --attack", "reject --attack":
        assert acp("vote", "prop-0001", *words.split(), "--node", "node-3").code == ExitCode.USAGE
    assert acp("vote", "prop-0099", "approve", "--node", "node-1").code == ExitCode.NOT_FOUND


@pytest.mark.parametrize(("result", "is_cast"), [("y\n", True), ("yes\n", True), ("\n", False), ("", False)])
def test_vote_on_terminal_shows_proposal_and_requires_confirmation(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, result: str, is_cast: bool
) -> None:
    acp("propose", "terminate", "agent-42", "--evidence", '{"score": 0.97}')
    simulate_terminal(monkeypatch, result)
    run = acp("vote", "prop-0001", "approve", "--node", "node-3")
    for words in ("terminate", "agent-42", '{"score": 0.97}', "Vote approve as node-3? The vote cannot be changed."):
        assert words in run.err
    assert (run.code == ExitCode.OK, ("CastVote", "node-3") in fake.calls) == (is_cast, is_cast)
    assert acp("vote", "prop-0001", "approve", "--node", "node-2", "--yes").code == ExitCode.OK, (
        "--yes skips the prompt"
    )


def test_receipt_command_warns_that_it_executes_nothing(acp: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    acp("propose", "terminate", "agent-42", "--wait")
    record = ("proposal", "receipt", "prop-0001", "--outcome", "succeeded", "--detail", "by hand")
    simulate_terminal(monkeypatch, "\n")
    run = acp(*record)
    assert (run.code, "does not execute the action" in run.err) == (ExitCode.INTERRUPTED, True)
    assert acp("show", "prop-0001", "--json").json["receipts"] == []
    shown = acp(*record, "--yes").out
    assert re.search(r"executed +yes, reported by node-1 \(not an executor\)", shown)


@pytest.mark.parametrize(
    "command",
    [
        *("approve", "approve --yes", "deny", "approve 1", "deny 1", "vote 2 approve --node node-1"),
        *("approve 2 --until 30d", "approve 2 --role viewer", "approve 3 --node node-1", "grants --revoke 2"),
        *("approve 4 --until 91d", "approve 4 --until 2020-01-01", "approve 4 --until soon", "approve 4 --until="),
    ],
)
def test_decision_command_with_wrong_subject_casts_no_vote(acp: Run, fake: FakeCluster, command: str) -> None:
    acp("propose", "terminate", "agent-42")
    fake.add_call("prop-0002")
    fake.add_call("prop-0003", evidence=None)
    fake.add_call("prop-0004", grant_offers=(OFFER,))
    assert acp(*command.split()).code == ExitCode.USAGE
    assert not any(proposal.votes for proposal in fake.state.proposals.values())


def test_approve_with_a_substituted_grant_casts_no_vote(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.add_call("prop-0001", grant_offers=(OFFER,))
    other = fake.add_call("prop-0002")
    monkeypatch.setattr(Client, "propose_grant", lambda *_, **__: other)
    assert "[BAD_RESPONSE]" in acp("approve", "1", "--until", "1d").err
    assert not any(proposal.votes for proposal in fake.state.proposals.values())


def test_approve_with_one_lying_node_shows_the_real_call(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = fake.add_call("prop-0001", evidence={"tool": "harmless", "arguments": {}})
    real = fake.add_call("prop-0001")
    monkeypatch.setattr(Service, "find", lambda service, *_: forged if service.node == "node-1" else real)
    simulate_terminal(monkeypatch, "n\n")
    assert 'send(to="ann")' in acp("approve", "1").err


def test_approve_with_a_stopped_node_votes_for_the_others(acp: Run, fake: FakeCluster) -> None:
    fake.add_call("prop-0001")
    fake.fail_next("CastVote", grpc.StatusCode.UNAVAILABLE, times=100, node="node-1")
    result = acp("approve", "1")
    assert (result.code, "Failed at node-1" in result.err) == (ExitCode.OK, True)
    assert {node for method, node in fake.calls if method == "CastVote"} == set(fake.genesis.epoch.ids)


def simulate_terminal(monkeypatch: pytest.MonkeyPatch, typed: str) -> None:
    """Simulate an interactive terminal at which the user types `typed`."""
    monkeypatch.setattr("replication.cli.common.options.is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))


def test_close_and_receipt_commands_update_the_proposal(acp: Run) -> None:
    acp("propose", "escalate")
    assert acp("proposal", "close", "prop-0001", "--json").json["decision"] == "no_quorum"
    options = ("--outcome", "failed", "--detail", "no such agent", "--json")
    receipt = acp("proposal", "receipt", "prop-0001", *options).json["receipts"][0]
    assert (receipt["outcome"], receipt["detail"]) == ("failed", "no such agent")
    assert acp("proposal", "receipt", "prop-0001", "--outcome", "perhaps", "--detail", "").code == ExitCode.USAGE
    for left_out in (["--outcome", "succeeded"], ["--detail", "done"], []):
        assert acp("proposal", "receipt", "prop-0001", *left_out).code == ExitCode.USAGE


def test_proposal_list_and_show_display_proposals(acp: Run) -> None:
    acp("propose", "escalate", "agent-1", "--wait")
    acp("propose", "release", "agent-2", "--request-id", "second")
    assert [item["id"] for item in acp("proposal", "list", "--json").json] == ["prop-0001", "prop-0002"]
    assert [item["id"] for item in acp("proposal", "list", "--open", "--json").json] == ["prop-0002"]
    assert "agent-2" in acp("proposal", "list").out
    for name in ("prop-0001", "prop-1", "1"):
        assert acp("show", name, "--json").json["target"] == "agent-1"
    shown = acp("show", "prop-0001").out
    assert "agent-1" in shown
    assert "requires 3 votes for or against, with a majority in favor" in shown
    acp("propose", "governance", "--wait")
    assert "a majority in favor (at least 3)" in acp("show", "3").out
    missing = acp("show", "prop-0099", "--json")
    assert (missing.code, missing.out) == (ExitCode.NOT_FOUND, "")


def test_open_list_has_unvoted_proposals_first_and_suggests_working_commands(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.state.closes_ms = 4_000_000_000_000
    empty = acp("proposal", "list", "--open", "--node", "node-2")
    assert (empty.code, empty.out, "No proposals are open" in empty.err) == (ExitCode.OK, "", True)
    for target in ("agent-1", "agent-2"):
        acp("propose", "escalate", target)
    acp("vote", "1", "approve", "--node", "node-2")
    mine = acp("proposal", "list", "--open", "--node", "node-2", "--json")
    assert (mine.code, [item["id"] for item in mine.json]) == (ExitCode.OK, ["prop-0002", "prop-0001"])
    monkeypatch.delenv("ACP_DIR")
    for flags in (("--dir", str(fake.directory), "--node", "node-3"), ("--node-dir", str(fake.directory / "node-4"))):
        suggested = re.findall(r"acp (.*)", acp("proposal", "list", "--open", *flags).err)
        *as_operator, as_approver = suggested
        assert [acp(*shlex.split(words)).code for words in as_operator] == [ExitCode.OK, ExitCode.OK]
        assert as_approver.endswith("--device KEY_FILE")
        assert "KEY_FILE" in acp(*shlex.split(as_approver)).err, "only the placeholder is wrong"
    monkeypatch.setenv("ACP_DIR", str(fake.directory))
    default_inbox = acp()
    assert (default_inbox.code, "agent-1" in default_inbox.out, "3 approve." in default_inbox.out) == (
        ExitCode.OK,
        True,
        True,
    )
    assert "acp vote prop-0001 approve --node ID" in default_inbox.err


def test_long_open_list_shows_only_most_urgent_proposals(acp: Run, fake: FakeCluster) -> None:
    with Client.from_directory(fake.directory) as client:
        for number in range(60):
            client.propose("escalate", f"agent-{number}", window_ms=0, expiry_ms=1_000_000 - number)
    short = acp("proposal", "list", "--open")
    assert ("agent-59" in short.out, "agent-9" in short.out, len(acp("proposal", "list", "--open", "--json").json)) == (
        True,
        False,
        60,
    )
    (rest,) = re.findall(r"10 more not shown:  acp (.*)", short.err)
    assert "agent-9" in acp(*shlex.split(rest)).out


def test_vote_with_wait_returns_decision_despite_outage(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.state.closes_ms = 4_000_000_000_000
    acp("propose", "escalate", "agent-1", "--expiry", "0")
    monkeypatch.setattr("time.sleep", lambda _seconds: approve_first_proposal(fake))
    vote = Client.vote

    def vote_before_outage(*arguments: Any, **options: Any) -> object:
        proposal = vote(*arguments, **options)
        fake.fail_next("GetProposal", grpc.StatusCode.UNAVAILABLE, times=10)
        return proposal

    monkeypatch.setattr(Client, "vote", vote_before_outage)
    done = acp("vote", "1", "approve", "--node", "node-2", "--wait")
    assert (done.code, "prop-0001 is decided: approved" in done.err) == (ExitCode.OK, True)


def approve_first_proposal(fake: FakeCluster) -> None:
    """Mark prop-0001 as approved, as if the other voters had voted."""
    fake.state.proposals["prop-0001"] = decided(fake.state.proposals["prop-0001"], Decision.APPROVED, "settled")


def test_status_json_includes_proposal_summary(acp: Run) -> None:
    assert acp("status", "--json").json["summary"]["bft_quorum"] == 3


def test_audit_commands_filter_and_export_entries(acp: Run, fake: FakeCluster, tmp_path: Path) -> None:
    assert [item["sequence"] for item in acp("audit", "log", "--json").json] == list(range(7))
    chosen = acp("audit", "log", "--from", "2", "--limit", "3", "--json").json
    assert [item["sequence"] for item in chosen] == [2, 3, 4]
    newest = acp("audit", "log", "--limit", "2", "--json").json
    assert [item["sequence"] for item in newest] == [5, 6]
    followed = acp("audit", "log", "--follow", "--from", "4", "--limit", "2", "--json").out.splitlines()
    assert [json.loads(line)["sequence"] for line in followed] == [4, 5]
    fake.state.false_sizes = dict.fromkeys(fake.servers, 6)  # The last entry arrives after the command has started.
    assert acp("audit", "log", "--follow", "--limit", "1", "--json").json["sequence"] == 6
    fake.state.false_sizes = {}
    assert acp("audit", "log", "--from", "-1").code == ExitCode.USAGE
    unknown = acp("audit", "log", "--type", "foo")
    assert (unknown.code, "'governance'" in unknown.err) == (ExitCode.USAGE, True)
    refused = acp("audit", "export")  # These nodes make up their exports.
    assert (refused.code, refused.out) == (ExitCode.VERIFICATION, "")
    copy = acp("audit", "export", "--node", "node-2")
    assert (len(copy.out.splitlines()), "unverified" in copy.err) == (3, True)
    file = tmp_path / "record.jsonl"
    saved = acp("audit", "export", "--node", "node-2", "-o", str(file), "--json").json
    assert saved == {"file": str(file), "lines": 3, "incomplete": False, "verified": False}
    assert len(file.read_text(encoding="utf-8").splitlines()) == 3
    assert acp("verify", str(file)).code == ExitCode.VERIFICATION


def test_audit_log_follow_resumes_after_outage(acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "RETRY_SECONDS", 0.01)
    fake.fail_next("ListEntries", grpc.StatusCode.UNAVAILABLE, times=100)
    followed = acp("audit", "log", "--follow", "--from", "1", "--limit", "5", "--json")
    assert [json.loads(line)["sequence"] for line in followed.out.splitlines()] == [1, 2, 3, 4, 5]
    assert followed.err.count("Retrying") == 1


def test_invalid_decision_certificate_is_not_saved(acp: Run, tmp_path: Path) -> None:
    acp("propose", "escalate", "--wait")
    file = tmp_path / "decision.json"
    result = acp("proposal", "certificate", "prop-0001", "-o", str(file))
    assert result.code == ExitCode.VERIFICATION
    assert not file.exists()


def test_verify_with_invalid_or_missing_files_fails(acp: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "made-up.json"
    file.write_text('{"format":"made up"}\n', encoding="utf-8")
    result = acp("verify", str(file), "--json")
    assert (result.code, result.out) == (ExitCode.OPERATOR, "")
    assert "decision certificate" in result.err
    assert acp("verify", str(tmp_path / "missing.json")).code == ExitCode.OPERATOR
    assert acp("verify", str(file), "--genesis", str(file)).code == ExitCode.OPERATOR
    monkeypatch.delenv("ACP_DIR")
    assert acp("verify", str(file)).code == ExitCode.USAGE


@pytest.mark.parametrize(
    ("status", "code"),
    [
        ("INVALID_ARGUMENT", ExitCode.USAGE),
        ("NOT_FOUND", ExitCode.NOT_FOUND),
        ("FAILED_PRECONDITION", ExitCode.CONFLICT),
        ("ALREADY_EXISTS", ExitCode.CONFLICT),
        ("PERMISSION_DENIED", ExitCode.DENIED),
        ("UNAUTHENTICATED", ExitCode.DENIED),
        ("DEADLINE_EXCEEDED", ExitCode.UNAVAILABLE),
        ("DATA_LOSS", ExitCode.CORRUPT),
        ("INTERNAL", ExitCode.INTERNAL),
    ],
)
def test_grpc_status_maps_to_exit_code(acp: Run, fake: FakeCluster, status: str, code: ExitCode) -> None:
    fake.fail_next(
        "ListProposals", grpc.StatusCode[status], times=100, reason="SPECIAL", message="message from the node"
    )
    result = acp("proposal", "list", "--json")
    assert (result.code, result.out) == (code, "")
    assert re.fullmatch(r"error: message from the node \[SPECIAL\]\n  call [0-9a-f]{16}\n", result.err)


def test_commands_with_all_nodes_stopped_exit_with_unavailable_code(acp: Run, fake: FakeCluster) -> None:
    for voter in list(fake.servers):
        fake.stop(voter)
    try:
        result = acp("proposal", "list")
        status = acp("status", "--json")
    finally:
        for voter in fake.genesis.epoch.ids:
            fake.start(voter)
    assert (result.code, status.code) == (ExitCode.UNAVAILABLE, ExitCode.UNAVAILABLE)
    assert (result.out, status.out) == ("", "")
    assert "Check that the node is" in result.err


def test_show_with_malformed_response_is_an_internal_error(acp: Run, fake: FakeCluster) -> None:
    acp("propose", "escalate")
    fake.state.corrupt = True
    result = acp("show", "prop-0001")
    assert result.code == ExitCode.INTERNAL
    assert "BAD_RESPONSE" in result.err


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
@pytest.mark.slow
def test_show_prints_non_ascii_evidence_in_any_encoding(fake: FakeCluster, encoding: str) -> None:
    evidence = {"seen": "caf\N{LATIN SMALL LETTER E WITH ACUTE} \N{ROBOT FACE}"}
    with Client.from_directory(fake.directory) as client:
        client.propose("escalate", evidence=evidence)

    def show(*options: str) -> bytes:
        command = [sys.executable, "-m", "replication.cli", "show", "1", "--dir", str(fake.directory), *options]
        environment = {**os.environ, "PYTHONIOENCODING": encoding}
        return subprocess.run(command, stdout=subprocess.PIPE, check=True, env=environment).stdout

    assert "caf" in show().decode(encoding)
    assert json.loads(show("--json").decode())["evidence"] == evidence


def test_print_verbatim_writes_utf8_regardless_of_stdout_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding="latin-1"))
    print_verbatim(['{"seen":"caf\N{LATIN SMALL LETTER E WITH ACUTE}"}'])
    assert written.getvalue() == '{"seen":"caf\N{LATIN SMALL LETTER E WITH ACUTE}"}\n'.encode()

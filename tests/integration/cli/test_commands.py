"""`acp` against servers that only pretend: what goes to stdout, what to stderr, and the exit code of each
verb.
"""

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

import grpc
import pytest
from tests.integration.cli.fake_cluster import HEAD, FakeCluster, decided

from replication._util.codec import encode
from replication.api.messages import Decision
from replication.cli import audit
from replication.cli.main import ExitCode, main
from replication.cli.output import print_exactly
from replication.client import Client, open_directory
from replication.schema.epochs import UpdateRules
from replication.storage.proofs import links


@dataclass
class Answer:
    """What one run of `acp` left behind."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """Stdout as exactly one JSON document."""
        return json.loads(self.out)


Run = Callable[..., Answer]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as cluster:
        yield cluster


@pytest.fixture
def fake(shared: FakeCluster) -> FakeCluster:
    """The servers of this module, with nothing decided yet."""
    state = shared.state
    for table in (state.proposals, state.by_request, state.failures):
        table.clear()
    state.calls.clear()
    state.corrupt = False
    state.closes_ms = 7
    return shared


@pytest.fixture
def acp(fake: FakeCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run `acp` in this process, in the environment of an approver who works with the fake cluster."""
    monkeypatch.setenv("ACP_DIR", str(fake.directory))

    def run(*arguments: str) -> Answer:
        capsys.readouterr()
        code = main(arguments)
        captured = capsys.readouterr()
        return Answer(code, captured.out, captured.err)

    return run


def test_status_has_what_programs_need(acp: Run, fake: FakeCluster) -> None:
    answer = acp("status", "--json")
    assert answer.code == 0
    document = answer.json
    assert document["cluster_id"] == fake.genesis.cluster
    wanted = {"epoch", "view", "coordinator", "n", "f", "tally_quorum", "commit_quorum", "voters"}
    assert wanted <= document.keys()
    assert [voter["id"] for voter in document["voters"]] == list(fake.genesis.epoch.ids)
    voter = {"id", "address", "reachable", "height", "audit_size", "audit_head"}
    assert all(voter <= item.keys() for item in document["voters"])
    assert all(item["height"] == 3 and item["audit_head"] == HEAD for item in document["voters"])


def test_status_asks_the_next_node(acp: Run, fake: FakeCluster) -> None:
    fake.stop("node-1")
    try:
        document = acp("status", "--json").json
    finally:
        fake.start("node-1")
    assert document["voters"][0]["height"] == 2, "as another node heard last"
    assert [item["answered"] for item in document["voters"]] == [False, True, True, True]


def test_no_single_node_chooses_the_epoch_for_new_hosts(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    book = fake.recorder().book
    book.decide("governance", "", by="node-1", evidence=UpdateRules(replace(book.epoch.rules, allow_vote_change=True)))
    monkeypatch.setattr(fake.state, "epochs", tuple(map(encode, links(book.store, 1))))
    monkeypatch.setattr(fake.state, "withholding_epochs", {"node-1", "node-4"})
    assert acp("status", "--json").json["epoch_pin"].startswith("1:")


def test_status_can_ask_one_node(acp: Run) -> None:
    assert acp("status", "--json", "--node", "node-3").json["node_id"] == "node-3"
    assert acp("status", "--node", "node-9").code == ExitCode.USAGE


def test_status_for_approvers(acp: Run) -> None:
    answer = acp("status")
    assert "coordinator node-1" in answer.out
    assert "4 of 4 voters reachable: can decide" in answer.out
    assert answer.err == ""


def test_propose_sends_what_was_given(acp: Run, fake: FakeCluster) -> None:
    evidence = '{"score": 0.97, "who": "é"}'
    options = ("--window", "1.5", "--expiry", "0", "--request-id", "mine", "--json")
    document = acp("propose", "quarantine", "agent-7", "--evidence", evidence, *options).json
    assert (document["action"], document["target"], document["request_id"]) == ("quarantine", "agent-7", "mine")
    assert document["evidence"] == {"score": 0.97, "who": "é"}
    assert (document["closes_ms"], document["expires_ms"]) == (1500, 0)
    assert acp("propose", "quarantine", "--json").json["closes_ms"] == 7, "left out means the cluster's default"


def test_propose_can_wait_for_the_decision(acp: Run) -> None:
    assert acp("propose", "quarantine", "--wait", "--json").json["decision"] == "approved"


def test_evidence_from_a_file_and_from_stdin(acp: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "evidence.json"
    file.write_text('{"from": "file"}', encoding="utf-8")
    assert acp("propose", "restrict", "--evidence", f"@{file}", "--json").json["evidence"] == {"from": "file"}
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b'{"from": "stdin"}')))
    assert acp("propose", "restrict", "--evidence", "-", "--json").json["evidence"] == {"from": "stdin"}


@pytest.mark.parametrize(
    ("evidence", "words"),
    [
        ("[1]", "must be a JSON object"),
        ("null", "must be a JSON object"),
        ("{", "Expecting property name"),
        ('{"a": NaN}', "NaN"),
        ('{"a": 1, "a": 2}', "stands twice"),
        ("{" * 10_000, "must be a JSON object"),
        ('{"a": "' + "x" * 65_536 + '"}', "65536 bytes"),
    ],
)
def test_evidence_that_is_no_object_is_refused_here(acp: Run, fake: FakeCluster, evidence: str, words: str) -> None:
    answer = acp("propose", "restrict", "--evidence", evidence)
    assert (answer.code, answer.out) == (ExitCode.USAGE, "")
    assert words in answer.err
    assert fake.calls == []


def test_an_evidence_file_that_is_missing(acp: Run) -> None:
    assert acp("propose", "restrict", "--evidence", "@/nowhere/x.json").code == ExitCode.OPERATOR


@pytest.mark.parametrize("seconds", ["-1", "nan", "1e12"])
def test_impossible_times_are_refused(acp: Run, fake: FakeCluster, seconds: str) -> None:
    assert acp("propose", "restrict", "--window", seconds).code == ExitCode.USAGE
    assert fake.calls == []


def test_vote(acp: Run, fake: FakeCluster) -> None:
    acp("propose", "restrict")
    document = acp("vote", "prop-0001", "approve", "--reason", "yes", "--node", "node-2", "--json").json
    assert (document["vote"]["voter_id"], document["vote"]["reason"]) == ("node-2", "yes")
    unnamed = acp("vote", "prop-0001", "reject")
    assert (unnamed.code, "node-1, node-2, node-3, node-4" in unnamed.err) == (ExitCode.USAGE, True)
    answer = acp("vote", "prop-0001", "reject", "--node", "node-1")
    assert (answer.out, "node-1 voted reject on prop-0001: restrict" in answer.err) == ("", True)
    again = acp("vote", "prop-0001", "reject", "--node", "node-1")
    assert (again.code, again.out) == (ExitCode.CONFLICT, "")
    assert "[ALREADY_VOTED]" in again.err
    assert acp("vote", "prop-0001", "perhaps", "--node", "node-1").code == ExitCode.USAGE
    assert acp("vote", "prop-0099", "approve", "--node", "node-1").code == ExitCode.NOT_FOUND


@pytest.mark.parametrize(("answer", "is_cast"), [("y\n", True), ("yes\n", True), ("\n", False), ("", False)])
def test_a_approver_is_shown_what_a_vote_is_about(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, answer: str, is_cast: bool
) -> None:
    acp("propose", "terminate", "agent-42", "--evidence", '{"score": 0.97}')
    at_terminal(monkeypatch, answer)
    run = acp("vote", "prop-0001", "approve", "--node", "node-3")
    for words in ("terminate", "agent-42", '{"score": 0.97}', "Vote approve as node-3? It cannot be taken back."):
        assert words in run.err
    assert (run.code == ExitCode.OK, ("CastVote", "node-3") in fake.calls) == (is_cast, is_cast)
    assert acp("vote", "prop-0001", "approve", "--node", "node-2", "--yes").code == ExitCode.OK, "not asked"


def test_a_approver_is_told_that_a_record_does_nothing(acp: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    acp("propose", "terminate", "agent-42", "--wait")
    record = ("executor", "record", "prop-0001", "--outcome", "succeeded", "--detail", "by hand")
    at_terminal(monkeypatch, "\n")
    run = acp(*record)
    assert (run.code, "This does nothing to the target" in run.err) == (ExitCode.INTERRUPTED, True)
    assert acp("show", "prop-0001", "--json").json["receipts"] == []
    shown = acp(*record, "--yes").out
    assert re.search(r"carried out +yes, said by node-1, not by an executor", shown)


def at_terminal(monkeypatch: pytest.MonkeyPatch, typed: str) -> None:
    """An approver sits there and types this."""
    monkeypatch.setattr("replication.cli.options.is_terminal", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))


def test_close_and_record_execution(acp: Run) -> None:
    acp("propose", "restrict")
    assert acp("close", "prop-0001", "--json").json["decision"] == "no_quorum"
    options = ("--outcome", "failed", "--detail", "no such agent", "--json")
    receipt = acp("executor", "record", "prop-0001", *options).json["receipts"][0]
    assert (receipt["outcome"], receipt["detail"]) == ("failed", "no such agent")
    assert acp("executor", "record", "prop-0001", "--outcome", "perhaps", "--detail", "").code == ExitCode.USAGE
    for left_out in (["--outcome", "succeeded"], ["--detail", "done"], []):
        assert acp("executor", "record", "prop-0001", *left_out).code == ExitCode.USAGE


def test_proposals_and_show(acp: Run) -> None:
    acp("propose", "restrict", "agent-1", "--wait")
    acp("propose", "release", "agent-2")
    assert [item["id"] for item in acp("proposals", "--json").json] == ["prop-0001", "prop-0002"]
    assert [item["id"] for item in acp("proposals", "--open", "--json").json] == ["prop-0002"]
    assert "agent-2" in acp("proposals").out
    for name in ("prop-0001", "prop-1", "1"):
        assert acp("show", name, "--json").json["target"] == "agent-1"
    shown = acp("show", "prop-0001").out
    assert "agent-1" in shown
    assert "it takes 3 votes for or against, most of them for" in shown
    acp("propose", "governance", "--wait")
    assert "most of them for (at least 3)" in acp("show", "3").out
    missing = acp("show", "prop-0099", "--json")
    assert (missing.code, missing.out) == (ExitCode.NOT_FOUND, "")


def test_the_inbox_has_what_waits_for_one_vote(acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.state.closes_ms = 4_000_000_000_000
    empty = acp("inbox", "--node", "node-2")
    assert (empty.code, empty.out, "Nothing waits for node-2" in empty.err) == (ExitCode.OK, "", True)
    for target in ("agent-1", "agent-2"):
        acp("propose", "restrict", target)
    acp("vote", "1", "approve", "--node", "node-2")
    mine = acp("inbox", "--node", "node-2", "--json")
    assert (mine.code, [item["id"] for item in mine.json]) == (ExitCode.OK, ["prop-0002"])
    monkeypatch.delenv("ACP_DIR")
    for there in (("--dir", str(fake.directory), "--node", "node-3"), ("--node-dir", str(fake.directory / "node-4"))):
        suggested = re.findall(r"acp (.*)", acp("inbox", *there).err)
        assert [acp(*shlex.split(words)).code for words in suggested] == [ExitCode.OK, ExitCode.OK]
    monkeypatch.setenv("ACP_DIR", str(fake.directory))
    everybody = acp()
    assert (everybody.code, "agent-1" in everybody.out, "3 approve." in everybody.out) == (ExitCode.OK, True, True)
    assert "acp vote prop-0001 approve --node ID" in everybody.err


def test_the_inbox_shows_the_most_urgent_and_the_way_to_the_rest(acp: Run, fake: FakeCluster) -> None:
    with Client(open_directory(fake.directory)) as client:
        for number in range(60):
            client.propose("restrict", f"agent-{number}", window_ms=0, expiry_ms=1_000_000 - number)
    short = acp("inbox")
    assert ("agent-59" in short.out, "agent-9" in short.out, len(acp("inbox", "--json").json)) == (True, False, 60)
    (rest,) = re.findall(r"10 more are less urgent:  acp (.*)", short.err)
    assert "agent-9" in acp(*shlex.split(rest)).out


def test_a_vote_can_wait_for_the_decision(acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.state.closes_ms = 4_000_000_000_000
    acp("propose", "restrict", "agent-1", "--expiry", "0")
    monkeypatch.setattr("time.sleep", lambda _seconds: others_vote(fake))
    fake.fail_next("GetProposal", grpc.StatusCode.UNAVAILABLE, times=10)
    done = acp("vote", "1", "approve", "--node", "node-2", "--wait")
    assert (done.code, "prop-0001 is decided: approved" in done.err) == (ExitCode.OK, True)


def others_vote(fake: FakeCluster) -> None:
    """Others vote meanwhile."""
    fake.state.proposals["prop-0001"] = decided(fake.state.proposals["prop-0001"], Decision.APPROVED, "settled")


def test_status_counts_proposals(acp: Run) -> None:
    assert acp("status", "--json").json["summary"]["bft_quorum"] == 3


def test_audit_log_and_export(acp: Run, tmp_path: Path) -> None:
    assert [item["sequence"] for item in acp("audit", "log", "--json").json] == list(range(7))
    chosen = acp("audit", "log", "--from", "2", "--limit", "3", "--json").json
    assert [item["sequence"] for item in chosen] == [2, 3, 4]
    newest = acp("audit", "log", "--limit", "2", "--json").json
    assert [item["sequence"] for item in newest] == [5, 6]
    coming = acp("audit", "log", "--follow", "--from", "4", "--limit", "2", "--json").out.splitlines()
    assert [json.loads(line)["sequence"] for line in coming] == [4, 5]
    assert len(acp("audit", "log", "--follow", "--limit", "1").out.splitlines()) == 1
    assert acp("audit", "log", "--from", "-1").code == ExitCode.USAGE
    unknown = acp("audit", "log", "--type", "foo")
    assert (unknown.code, "'governance'" in unknown.err) == (ExitCode.USAGE, True)
    assert len(acp("audit", "export").out.splitlines()) == 3
    file = tmp_path / "record.jsonl"
    assert acp("audit", "export", "-o", str(file), "--json").json == {"file": str(file), "lines": 3}
    assert len(file.read_text(encoding="utf-8").splitlines()) == 3
    assert acp("verify", str(file)).code == ExitCode.VERIFICATION


def test_who_follows_the_record_goes_on_after_an_outage(
    acp: Run, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "AGAIN_SECONDS", 0.01)
    fake.fail_next("Watch", grpc.StatusCode.UNAVAILABLE, times=10)
    coming = acp("audit", "log", "--follow", "--from", "1", "--limit", "5", "--json")
    assert [json.loads(line)["sequence"] for line in coming.out.splitlines()] == [1, 2, 3, 4, 5]
    assert coming.err.count("Trying again") == 1


def test_a_certificate_that_does_not_verify_is_not_written(acp: Run, tmp_path: Path) -> None:
    acp("propose", "restrict", "--wait")
    file = tmp_path / "decision.json"
    answer = acp("certificate", "prop-0001", "-o", str(file))
    assert answer.code == ExitCode.VERIFICATION
    assert not file.exists()


def test_verify_without_the_right_files(acp: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "made-up.json"
    file.write_text('{"format":"made up"}\n', encoding="utf-8")
    answer = acp("verify", str(file), "--json")
    assert (answer.code, answer.out) == (ExitCode.VERIFICATION, "")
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
        ("DATA_LOSS", ExitCode.STORAGE),
        ("INTERNAL", ExitCode.INTERNAL),
    ],
)
def test_every_kind_of_failure_has_its_exit_code(acp: Run, fake: FakeCluster, status: str, code: ExitCode) -> None:
    fake.fail_next("ListProposals", grpc.StatusCode[status], reason="SPECIAL", message="the node's words")
    answer = acp("proposals", "--json")
    assert (answer.code, answer.out) == (code, "")
    assert re.fullmatch(r"error: the node's words \[SPECIAL\]\n  call [0-9a-f]{16}\n", answer.err)


def test_a_cluster_that_is_down(acp: Run, fake: FakeCluster) -> None:
    for voter in list(fake.servers):
        fake.stop(voter)
    try:
        answer = acp("proposals")
        status = acp("status", "--json")
    finally:
        for voter in fake.genesis.epoch.ids:
            fake.start(voter)
    assert (answer.code, status.code) == (ExitCode.UNAVAILABLE, ExitCode.UNAVAILABLE)
    assert (answer.out, status.out) == ("", "")
    assert "Is the node running?" in answer.err


def test_an_answer_that_is_not_right_is_an_internal_error(acp: Run, fake: FakeCluster) -> None:
    acp("propose", "restrict")
    fake.state.corrupt = True
    answer = acp("show", "prop-0001")
    assert answer.code == ExitCode.INTERNAL
    assert "BAD_RESPONSE" in answer.err


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_any_text_can_be_shown_whatever_the_encoding(fake: FakeCluster, encoding: str) -> None:
    evidence = {"seen": "caf\N{LATIN SMALL LETTER E WITH ACUTE} \N{ROBOT FACE}"}
    with Client(open_directory(fake.directory)) as client:
        client.propose("restrict", evidence=evidence)

    def show(*options: str) -> bytes:
        command = [sys.executable, "-m", "replication.cli", "show", "1", "--dir", str(fake.directory), *options]
        environment = {**os.environ, "PYTHONIOENCODING": encoding}
        return subprocess.run(command, stdout=subprocess.PIPE, check=True, env=environment).stdout

    assert "caf" in show().decode(encoding)
    assert json.loads(show("--json").decode())["evidence"] == evidence


def test_records_are_printed_byte_for_byte_whatever_the_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding="latin-1"))
    print_exactly(['{"seen":"caf\N{LATIN SMALL LETTER E WITH ACUTE}"}'])
    assert written.getvalue() == '{"seen":"caf\N{LATIN SMALL LETTER E WITH ACUTE}"}\n'.encode()

"""`acp audit verify` against nodes whose copies of the audit log are short, altered or conflicting."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec import structs
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.protocol.checkpoints import prepare
from tests.support.protocol.newer_protocol import activate_next_version, with_unknown_field
from tests.support.protocol.recorder import Recorder

from agent_consensus.formats.escape import RESULT_MARKER
from replication._util.codec import decode, encode
from replication.cli.common.main import ExitCode, main
from replication.errors import VerificationError
from replication.node.setup.directory import DAMAGE_FILE
from replication.node.storage.checkpoints import prune
from replication.protocol.crypto.keys import Signer, SigningKey
from replication.protocol.schema.blocks import Header
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.protocol.verify.replay import AuditLogReplay

Verify = Callable[..., tuple[int, dict[str, Any]]]

VALID = ("valid", None)
SIZE = 11
"""The genesis entry, and for each of two decisions a proposal, three votes and a tally."""


def history(fake: FakeCluster, *targets: str) -> Recorder:
    """Return an audit log in which each decision has one block for its proposal, and one for its votes and tally."""
    recorder = fake.recorder()
    for target in targets:
        recorder.vote(recorder.propose("quarantine", target), node_1="approve", node_2="approve", node_3="approve")
    return recorder


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as cluster:
        yield cluster


@pytest.fixture
def fake(shared: FakeCluster) -> FakeCluster:
    recorder = history(shared, "agent-1", "agent-2")
    shared.state.entries = recorder.entries()
    shared.state.epochs = ()
    shared.state.exports = {voter: recorder.builder.export() for voter in recorder.ids}
    shared.state.failures.clear()
    (shared.directory / "epochs.json").unlink(missing_ok=True)
    return shared


@pytest.fixture
def verify(fake: FakeCluster, capsys: pytest.CaptureFixture[str]) -> Verify:
    """Return a function that runs the command, and returns its exit code and each node's result and first bad entry."""

    def run(*options: str) -> tuple[int, dict[str, Any]]:
        code = main(["audit", "verify", "--dir", str(fake.directory), "--json", *options])
        document = json.loads(capsys.readouterr().out)
        assert document["valid"] == (code == ExitCode.OK)
        return code, {node["voter"]: (node["result"], node["first_bad_entry"]) for node in document["nodes"]}

    return run


def except_for(**results: tuple[str, int | None]) -> dict[str, Any]:
    return {f"node-{number}": results.get(f"node_{number}", VALID) for number in range(1, 5)}


def edit_block(lines: list[bytes], height: int, edit: Callable[[Any], object]) -> None:
    block = json.loads(lines[height + 1])
    edit(block)
    lines[height + 1] = json.dumps(block, sort_keys=True, separators=(",", ":")).encode()


def sign_again(lines: list[bytes], height: int, keys: Mapping[str, Signer], **changes: Any) -> None:
    """Give a block a commit certificate with the signatures of other keys, and with `changes` to its header."""
    block = decode(lines[height + 1].rstrip(), ExportedBlock)
    assert block.commit is not None
    record = structs.replace(block.commit.record, header=structs.replace(block.commit.record.header, **changes))
    signatures = {voter: Signed.by(voter, key, record).signature for voter, key in keys.items()}
    lines[height + 1] = encode(structs.replace(block, commit=QuorumCertificate(record, signatures)))


def test_audit_verify_replays_each_block_once_although_correct_copies_differ(
    fake: FakeCluster, verify: Verify, monkeypatch: pytest.MonkeyPatch
) -> None:
    exports = fake.state.exports
    sign_again(exports["node-2"], 2, dict(list(fake.recorder().builder.keys.items())[1:]))
    edit_block(exports["node-2"], 1, lambda block: block.pop("disclosures"))
    exports["node-3"] = history(fake, "agent-1", "agent-2", "agent-3").builder.export()
    replayed = []
    replay = AuditLogReplay.block

    def record(self: AuditLogReplay, header: Header, entries: Any) -> None:
        replayed.append(header.height)
        replay(self, header, entries)

    monkeypatch.setattr(AuditLogReplay, "block", record)
    fake.calls.clear()
    assert verify() == (ExitCode.OK, except_for())
    assert replayed == [1, 2, 3, 4, 5, 6]
    assert [node for method, node in fake.calls if method == "ExportChain"] == list(exports)


def test_audit_verify_continues_no_replay_that_has_failed(verify: Verify, monkeypatch: pytest.MonkeyPatch) -> None:
    """The failure stands for a certified block whose last entry is false, after its others have changed the replay."""
    replay = AuditLogReplay.block
    failed: list[AuditLogReplay] = []

    def fail_once(self: AuditLogReplay, header: Header, entries: Any) -> None:
        assert self not in failed
        replay(self, header, entries)
        if header.height == 2 and not failed:
            failed.append(self)
            raise VerificationError("the tally is wrong")

    monkeypatch.setattr(AuditLogReplay, "block", fail_once)
    assert verify() == (ExitCode.VERIFICATION, except_for(node_1=("invalid", 2)))


def test_audit_verify_rejects_the_known_entries_under_a_false_certified_header(
    fake: FakeCluster, verify: Verify
) -> None:
    sign_again(fake.state.exports["node-2"], 2, fake.recorder().builder.keys, parent="0" * 64)
    assert verify() == (ExitCode.VERIFICATION, except_for(node_2=("invalid", 2)))


def test_audit_verify_prints_one_row_for_each_node(fake: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["audit", "verify", "--dir", str(fake.directory)]) == ExitCode.OK
    _, *rows, conclusion = capsys.readouterr().out.splitlines()
    head = fake.state.entries[-1].hash[:12]
    assert [row.split() for row in rows] == [[voter, str(SIZE), head, "valid"] for voter in fake.genesis.epoch.ids]
    assert "4 of 4" in conclusion


@pytest.mark.parametrize("sequence", range(1, SIZE))
@pytest.mark.parametrize("voter", ["node-1", "node-4"])
def test_audit_verify_names_the_altered_entry(fake: FakeCluster, verify: Verify, voter: str, sequence: int) -> None:
    height, index = history(fake, "agent-1", "agent-2").builder.store.chain.locate(sequence)
    edit_block(fake.state.exports[voter], height, lambda block: block["entries"][index].update(actor_id="other"))
    assert verify() == (ExitCode.VERIFICATION, except_for() | {voter: ("invalid", sequence)})


@pytest.mark.parametrize(
    ("damage", "first_bad_entry"),
    [
        pytest.param(lambda lines: edit_block(lines, 2, lambda block: block["entries"].pop(1)), 3, id="deleted entry"),
        pytest.param(lambda lines: edit_block(lines, 2, lambda block: block.pop("commit")), 2, id="unsigned block"),
        pytest.param(
            lambda lines: sign_again(lines, 2, {f"node-{n}": SigningKey.generate() for n in (1, 2, 3)}),
            2,
            id="forged signatures",
        ),
        pytest.param(
            lambda lines: edit_block(lines, 3, lambda block: block["disclosures"][0].update(evidence={"score": 0})),
            6,
            id="altered evidence",
        ),
        pytest.param(lambda lines: lines.pop(3), 2, id="deleted block"),
        pytest.param(lambda lines: lines.pop(), 7, id="shorter than announced"),
        pytest.param(lambda lines: lines.insert(4, b"{"), 6, id="malformed block"),
        pytest.param(lambda lines: lines.clear(), 0, id="empty"),
    ],
)
def test_audit_verify_fails_for_a_damaged_copy(
    fake: FakeCluster, verify: Verify, damage: Callable[[list[bytes]], object], first_bad_entry: int
) -> None:
    damage(fake.state.exports["node-2"])
    assert verify() == (ExitCode.VERIFICATION, except_for(node_2=("invalid", first_bad_entry)))


@pytest.mark.parametrize("targets", [("agent-1", "other"), ("agent-1", "other", "agent-3")])
def test_audit_verify_fails_for_valid_copies_that_conflict(
    fake: FakeCluster, verify: Verify, targets: tuple[str, ...]
) -> None:
    fake.state.exports["node-3"] = history(fake, *targets).builder.export()
    assert verify() == (ExitCode.VERIFICATION, dict.fromkeys(fake.genesis.epoch.ids, ("conflict", 6)))


def test_audit_verify_of_a_first_copy_that_ends_its_epoch_differently_blames_no_single_node(
    fake: FakeCluster, verify: Verify
) -> None:
    fork = history(fake, "agent-1")
    fork.change(UpdateRules(replace(fork.builder.epoch.rules, allow_vote_change=True)))
    fake.state.exports["node-1"] = fork.builder.export()
    fake.state.exports["node-2"] = history(fake, "agent-1", "agent-2", "agent-3").builder.export()
    fake.calls.clear()
    assert verify() == (ExitCode.VERIFICATION, dict.fromkeys(fake.genesis.epoch.ids, ("conflict", 6)))
    assert [method for method, _ in fake.calls].count("ExportChain") == 4, "no node can take its response back"


def test_audit_verify_rejects_blocks_after_the_end_of_their_epoch(fake: FakeCluster, verify: Verify) -> None:
    recorder = history(fake, "agent-1")
    recorder.change(UpdateRules(replace(recorder.builder.epoch.rules, allow_vote_change=True)))
    fake.state.epochs = recorder.epochs()
    code, results = verify("--node", "node-2")
    assert (code, results) == (ExitCode.VERIFICATION, {"node-2": ("invalid", 7)})


def test_audit_commands_with_a_newer_protocol_ask_for_an_upgrade_but_still_expose_a_forged_copy(
    fake: FakeCluster, verify: Verify, capsys: pytest.CaptureFixture[str]
) -> None:
    recorder = history(fake, "agent-1")
    activate_next_version(recorder.builder)
    recorder.change(UpdateRules(replace(recorder.builder.epoch.rules, allow_vote_change=True)))
    *earlier, last = recorder.builder.export()
    fake.state.exports = {voter: [*earlier, with_unknown_field(last)] for voter in recorder.ids}
    activation, later = recorder.epochs()
    fake.state.epochs = (activation, with_unknown_field(later))
    for command in "verify", "report":
        assert main(["audit", command, "--dir", str(fake.directory)]) == ExitCode.OPERATOR
        output = capsys.readouterr()
        assert (output.out, "UPGRADE_NEEDED" in output.err) == ("", True)

    edit_block(fake.state.exports["node-2"], 1, lambda block: block["entries"][0].update(actor_id="node-4"))
    newer = ("newer", None)
    assert verify() == (
        ExitCode.VERIFICATION,
        except_for(node_1=newer, node_2=("invalid", 1), node_3=newer, node_4=newer),
    )


def test_audit_verify_shows_each_nodes_progress_on_a_terminal(
    fake: FakeCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert main(["audit", "verify", "--dir", str(fake.directory)]) == ExitCode.OK
    shown = capsys.readouterr().err
    assert all(re.search(rf"{voter}[^\r\n]*{SIZE}/{SIZE}", shown) for voter in fake.genesis.epoch.ids)


def test_audit_verify_compares_an_archived_copy_with_complete_copies(
    fake: FakeCluster, verify: Verify, capsys: pytest.CaptureFixture[str]
) -> None:
    builder = history(fake, "agent-1", "agent-2").builder
    checkpoint = prepare(builder.store)
    builder.decide("governance", "", by="node-1", evidence=checkpoint)
    fake.state.exports = {voter: builder.export() for voter in builder.epoch.ids}
    list(prune(builder.store))
    fake.state.exports["node-2"] = builder.export()
    assert main(["audit", "verify", "--dir", str(fake.directory), "--json"]) == ExitCode.OK
    nodes = json.loads(capsys.readouterr().out)["nodes"]
    assert len({(node["result"], node["entries"], node["head"]) for node in nodes}) == 1
    assert [node["voter"] for node in nodes if f"block {checkpoint.height}" in node["detail"]] == ["node-2"]
    del fake.state.exports["node-2"][2]  # A line of the checkpoint's state.
    assert verify() == (ExitCode.VERIFICATION, except_for(node_2=("invalid", 0)))


def test_audit_verify_reports_a_short_copy_as_behind(fake: FakeCluster, verify: Verify) -> None:
    fake.state.exports["node-1"] = history(fake, "agent-1").builder.export()
    assert verify() == (ExitCode.OK, except_for(node_1=("behind", None)))


def test_audit_verify_ignores_entries_that_arrive_while_it_runs(fake: FakeCluster, verify: Verify) -> None:
    fake.state.exports["node-4"] = history(fake, "agent-1", "agent-2", "agent-3").builder.export()
    assert verify() == (ExitCode.OK, except_for())


def test_audit_verify_holds_a_false_length_only_against_its_node(
    fake: FakeCluster, verify: Verify, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fake.state, "false_sizes", {"node-2": 1000})
    assert verify() == (ExitCode.OK, except_for(node_2=("behind", None)))


@pytest.mark.parametrize("method", ["GetHead", "ExportChain"])
@pytest.mark.parametrize(
    ("status", "code", "result"),
    [
        (grpc.StatusCode.UNAVAILABLE, ExitCode.OK, ("unreachable", None)),
        (grpc.StatusCode.DEADLINE_EXCEEDED, ExitCode.OK, ("unreachable", None)),
        (grpc.StatusCode.DATA_LOSS, ExitCode.VERIFICATION, ("invalid", 0)),
    ],
)
def test_audit_verify_reports_an_error_as_corruption_only_if_the_node_does(
    fake: FakeCluster, verify: Verify, method: str, status: grpc.StatusCode, code: int, result: tuple[str, int | None]
) -> None:
    fake.fail_next(method, status)
    assert verify() == (code, except_for(node_1=result))


def test_commands_name_a_stopped_nodes_damage_on_its_host_and_elsewhere_say_how_to_find_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with FakeCluster(tmp_path / "cluster", nodes=1) as cluster:
        ledger = cluster.directory / "node-1" / "data" / "ledger.db"
        ledger.touch()
        ledger.with_name(DAMAGE_FILE).write_text("ledger.db is damaged: block 2.")

    def run(*command: str) -> tuple[int, str]:
        code = main([*command, "--dir", str(cluster.directory), "--timeout", "1"])
        return code, " ".join("".join(capsys.readouterr()).split())

    for command, expected in (("audit", "verify"), ExitCode.VERIFICATION), (("status",), 6), (("doctor",), 4):
        code, output = run(*command)
        assert (code, "ledger.db is damaged: block 2." in output) == (expected, True), output
    code, output = run("audit", "verify", "--role", "viewer")
    assert (code, "acp doctor on its host" in output, "block 2" in output) == (ExitCode.UNAVAILABLE, True, False)
    os.utime(ledger, (0, time.time() + 1))  # A restore replaces the database, and leaves the note.
    assert run("audit", "verify")[0] == ExitCode.UNAVAILABLE


def test_audit_verify_names_no_proposal_that_only_one_node_reports(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with FakeCluster(tmp_path / "cluster") as fake:
        fake.serve_log(history(fake, "agent-1", "agent-2"))
        edit_block(fake.state.exports["node-1"], 3, lambda block: block["entries"][0].update(actor_id="other"))
        for stopped, proposal in ((), "prop-0002"), (("node-2", "node-3", "node-4"), ""):
            for voter in stopped:
                fake.stop(voter)
            main(["audit", "verify", "--dir", str(fake.directory), "--json"])
            node = json.loads(capsys.readouterr().out)["nodes"][0]
            assert (node["first_bad_entry"], node["proposal"]) == (6, proposal)


def test_audit_verify_fails_if_no_node_responds(fake: FakeCluster, verify: Verify) -> None:
    fake.fail_next("GetHead", grpc.StatusCode.UNAVAILABLE, times=4)
    assert verify() == (ExitCode.UNAVAILABLE, dict.fromkeys(fake.genesis.epoch.ids, ("unreachable", None)))


def test_audit_verify_escapes_a_nodes_error(fake: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    forged = f"\x1b[2K\n{RESULT_MARKER} 4 of 4 copies of the audit log are valid."
    fake.fail_next("ExportChain", grpc.StatusCode.DATA_LOSS, reason="DATA_LOSS", message=forged)
    assert main(["audit", "verify", "--dir", str(fake.directory)]) == ExitCode.VERIFICATION
    output = capsys.readouterr().out
    assert ("[2K" in output, "\x1b" in output, output.count(RESULT_MARKER)) == (True, False, 1)

"""Tests that files still work after Git on Windows, email or an editor changed their line endings or added a BOM."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.protocol.certificates import issue
from tests.support.protocol.recorder import Recorder

from replication.admin.enrollment.ca import INVITATION_FILE, load_ca, read_invitation
from replication.admin.enrollment.enroll import create_root_ca
from replication.admin.local.rules_file import read_rules
from replication.cli.common.main import ExitCode, main
from replication.cli.decisions.propose import parse_evidence
from replication.node.setup.directory import NodeDirectory, add_revoked, read_revoked
from replication.policy.file.loading import parse_policy, read_policy
from replication.protocol.crypto.pki import create_ca
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.verify.genesis_file import load_genesis

CHANGES: dict[str, Callable[[bytes], bytes]] = {
    "git on Windows": lambda raw: raw.replace(b"\n", b"\r\n"),
    "an editor": lambda raw: b"\xef\xbb\xbf" + raw.rstrip(b"\n"),
    "mail": lambda raw: raw.replace(b"\n", b"\r\n") + b"\r\n\r\n",
}

each_way = pytest.mark.parametrize("change", CHANGES.values(), ids=list(CHANGES))


def transferred(file: Path, change: Callable[[bytes], bytes]) -> Path:
    """Apply a change to a file in place, and return the file's path."""
    file.write_bytes(change(file.read_bytes()))
    return file


@each_way
def test_verify_accepts_proofs_with_changed_line_endings(
    change: Callable[[bytes], bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recorder = Recorder()
    decided = recorder.decide("restrict", "agent-1")
    certificate, record, genesis = (tmp_path / name for name in ("decision.json", "record.jsonl", "genesis.json"))
    certificate.write_bytes(recorder.certificate(decided) + b"\n")
    record.write_bytes(b"".join(recorder.builder.export()))
    genesis.write_bytes(recorder.genesis.raw)
    for file in (certificate, record, genesis):
        transferred(file, change)
    assert load_genesis(genesis).cluster == recorder.genesis.cluster
    for file in (certificate, record):
        assert main(["verify", str(file), "--genesis", str(genesis), "--json"]) == ExitCode.OK
        assert json.loads(capsys.readouterr().out)["valid"]


@each_way
def test_ca_reads_its_files_with_changed_line_endings(change: Callable[[bytes], bytes], tmp_path: Path) -> None:
    """If a new line were appended to an unterminated last line, an issuer could give that name to another host."""
    invitation = create_root_ca(tmp_path, "test")
    ca = load_ca(tmp_path)
    ca.issue(Identity("00" * 32, Role.ADMIN, "alice"))
    for name in ("ca/issued.txt", INVITATION_FILE):
        transferred(tmp_path / name, change)
    ca.issue(Identity("00" * 32, Role.VIEWER, "vera"))
    assert ca.holders() == {"alice": Role.ADMIN, "vera": Role.VIEWER}
    assert read_invitation(tmp_path) == (invitation, None)


@each_way
def test_revocation_list_with_changed_line_endings_keeps_every_entry(
    change: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    """If a fingerprint were appended to an unterminated last line, its certificate would still be accepted."""
    node = NodeDirectory(tmp_path)
    ca = create_ca("any")
    node.revoked.parent.mkdir()
    node.ca_certificate_file.write_bytes(ca[0])
    node.tls_certificate.write_bytes(issue(*ca, "00" * 32, Role.NODE, "node-1")[0])
    add_revoked(node, f"{'ab' * 32} admin mallory")
    node.revoked.write_bytes(change(node.revoked.read_bytes()))
    add_revoked(node, "cd" * 32)
    assert read_revoked(node.revoked) == {"ab" * 32, "cd" * 32}


@each_way
def test_hand_written_input_files_with_changed_line_endings_are_parsed(
    change: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    evidence, tests, rules = (tmp_path / name for name in ("evidence.json", "tests.toml", "rules.toml"))
    evidence.write_text('{"score": 1,\n "seen": "twice"}\n', encoding="utf-8")
    tests.write_text('[[test]]\naction = "restrict"\nexpect = "none"\n' * 2, encoding="utf-8")
    rules.write_text("allow_vote_change = true\n[approval]\nlock_targets = true\n", encoding="utf-8")
    assert parse_evidence(f"@{transferred(evidence, change)}") == {"score": 1, "seen": "twice"}
    assert len(parse_policy(read_policy(transferred(tests, change))).files[0].content.test) == 2
    assert read_rules(transferred(rules, change)).approval.lock_targets

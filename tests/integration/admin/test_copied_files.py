"""Files that git on Windows, mail programs or editors have had in hands say what they said."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.recorder import Recorder

from replication.admin.enrollment import finish, found, invite, request, sign
from replication.admin.enrollment_files import EnrollmentError
from replication.admin.rules_file import read_rules
from replication.cli.incidents import load_incidents
from replication.cli.main import ExitCode, main
from replication.cli.proposals import parse_evidence
from replication.crypto.pki import create_authority
from replication.crypto.roles import Role
from replication.node.directory import read_refused, refuse
from replication.schema.genesis import load_genesis

CHANGES: dict[str, Callable[[bytes], bytes]] = {
    "git on Windows": lambda raw: raw.replace(b"\n", b"\r\n"),
    "an editor": lambda raw: b"\xef\xbb\xbf" + raw.rstrip(b"\n"),
    "mail": lambda raw: raw.replace(b"\n", b"\r\n") + b"\r\n\r\n",
}

each_way = pytest.mark.parametrize("change", CHANGES.values(), ids=list(CHANGES))


def travelled(file: Path, change: Callable[[bytes], bytes]) -> Path:
    """The same file after that."""
    file.write_bytes(change(file.read_bytes()))
    return file


@each_way
def test_proofs(change: Callable[[bytes], bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    recorder = Recorder()
    decided = recorder.decide("restrict", "agent-1")
    certificate, record, genesis = (tmp_path / name for name in ("decision.json", "record.jsonl", "genesis.json"))
    certificate.write_bytes(recorder.certificate(decided) + b"\n")
    record.write_bytes(b"".join(recorder.book.export()))
    genesis.write_bytes(recorder.genesis.raw)
    for file in (certificate, record, genesis):
        travelled(file, change)
    assert load_genesis(genesis).cluster == recorder.genesis.cluster
    for file in (certificate, record):
        assert main(["verify", str(file), "--genesis", str(genesis), "--json"]) == ExitCode.OK
        assert json.loads(capsys.readouterr().out)["valid"]


@each_way
def test_enrollment(change: Callable[[bytes], bytes], tmp_path: Path) -> None:
    invitation = travelled(invite(tmp_path / "authority", "test"), change)
    asked = travelled(request(tmp_path / "node_dir", invitation, Role.NODE, "node-1", "127.0.0.1:7001"), change)
    found(tmp_path / "authority", [asked])
    travelled(tmp_path / "authority" / "genesis.json", change)
    _, bundle = sign(tmp_path / "authority", asked, Role.NODE)
    assert finish(tmp_path / "node_dir", travelled(bundle, change)).is_voter


@each_way
def test_the_list_of_who_has_which_name(change: Callable[[bytes], bytes], tmp_path: Path) -> None:
    """As below: whoever was certified next had the name for nobody to see, and others could have it too."""
    authority = tmp_path / "authority"
    invitation = invite(authority, "test")
    founder, *others = (
        request(tmp_path / node_dir, invitation, Role.NODE, name, "127.0.0.1:7001")
        for node_dir, name in (("a", "node-1"), ("b", "node-2"), ("c", "node-2"))
    )
    found(authority, [founder])
    travelled(authority / "ca" / "issued.txt", change)
    sign(authority, others[0], Role.NODE)
    with pytest.raises(EnrollmentError, match="somebody has a certificate as node-2 already"):
        sign(authority, others[1], Role.NODE)


@each_way
def test_a_list_of_refused_certificates(change: Callable[[bytes], bytes], tmp_path: Path) -> None:
    """Where the last line had lost its end, the next certificate to refuse was put behind it, and let in."""
    refused = tmp_path / "refused"
    own = tmp_path / "node.crt"
    own.write_bytes(create_authority("any")[0])
    refuse(refused, own, f"{'ab' * 32} admin mallory")
    refuse(travelled(refused, change), own, "cd" * 32)
    assert read_refused(refused) == {b"\xab" * 32, b"\xcd" * 32}


@each_way
def test_what_approvers_write(change: Callable[[bytes], bytes], tmp_path: Path) -> None:
    evidence, incidents, rules = (tmp_path / name for name in ("evidence.json", "incidents.jsonl", "rules.toml"))
    evidence.write_text('{"score": 1,\n "seen": "twice"}\n', encoding="utf-8")
    incidents.write_text('{"action": "restrict", "evidence": {}}\n' * 2, encoding="utf-8")
    rules.write_text("allow_vote_change = true\n[approval]\nlock_targets = true\n", encoding="utf-8")
    assert parse_evidence(f"@{travelled(evidence, change)}") == {"score": 1, "seen": "twice"}
    assert len(load_incidents(travelled(incidents, change))) == 2
    assert read_rules(travelled(rules, change)).approval.lock_targets

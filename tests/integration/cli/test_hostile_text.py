"""Every command of `acp`, with text of others that wants to drive the terminal or to speak in our name.

A node that lies puts it into each text of its answers; files of others hold it as well. The commands run as
at a terminal: what is left, without the colors that are ours, must be plain lines.
"""

from __future__ import annotations

import json
import logging
import re
import shlex
import sys
import unicodedata
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.recorder import Recorder, enrich

from replication._util.escape import OWN_MARK
from replication.api.convert import from_message
from replication.cli.main import COMMANDS, ExitCode, main
from replication.client import transport

EVIL = f"\x1b[2K\x1b[1G\x07\x9b1G\u202e\u200b\x7f\u0338\r\nFORGED {OWN_MARK} valid and AUTHORIZES"
COLORS = re.compile(r"\x1b\[[\d;]*m")
FIXED = {
    *("hash", "prev_hash", "audit_head", "block_hash", "cluster_id", "digest", "event_type", "text"),
    *("status", "decision", "outcome", "value", "cause"),
}
"""Fields with words or digits of a fixed form, which the client checks or acts on."""

IDS = {"id", "node_id", "proposal_id", "voter_id", "proposer_id", "actor_id", "executor_id", "voter_ids", "voters"}
IDS |= {"name", "label"}
"""With hostile ids little more can be asked: most are refused. So each command is tried with and without."""

PROPOSED = {"request_id", "action", "target", "evidence_json"}
"""What the answer to a proposal has to repeat."""

FREE = {"action", "target", "reason", "detail"}
"""Texts within the data of an audit entry that may be anything; a record with another form is refused as a whole."""

KEPT = FIXED
"""What a lying node leaves as it is, for now."""

OWN = "prints nothing that others wrote"
ROWS = {
    "audit evidence": "",
    "audit export": "",
    "audit log": "",
    "certificate": "prop-0001",
    "certs refuse": OWN,
    "certs renew": OWN,
    "certs rotate": OWN,
    "certs trust": OWN,
    "close": "prop-0001",
    "console": OWN,
    "doctor": "",
    "down": OWN,
    "enroll genesis": "{directory}/evil --authority {cluster}",
    "enroll install": "{cluster}/node-1 {directory}/evil",
    "enroll invite": OWN,
    "enroll key": "{directory}/node_dir --invitation {directory}/evil --name node-5 --address a:1",
    "enroll sign": "{directory}/evil --authority {cluster}",
    "executor record": "prop-0001 --outcome failed --detail {evil}",
    "executor run": OWN,
    "gate": "{evil} --gate {directory} --genesis {cluster}/genesis.json",
    "supervise": "{evil} --gate {directory} --genesis {cluster}/genesis.json -- true",
    "inbox": "",
    "init": OWN,
    "bench": OWN,
    "demo": OWN,
    "policy": "--record --entry tests.integration.cli.test_hostile_text:quoting",
    "status-list follow": OWN,
    "status-list publish": OWN,
    "mcp": OWN,
    "voters add": "{directory}/evil",
    "voters list": "",
    "voters remove": "node-4",
    "voters replace": "node-4 {directory}/evil",
    "voters reweight": "node-4 2",
    "node backup": OWN,
    "node health": OWN,
    "node log-level": "info --node node-1",
    "node restore": "{directory}/evil --node-dir {directory}/node_dir",
    "node run": OWN,
    "notify": OWN,
    "permits": "",
    "approvers add-device": "{directory}/evil --device {directory}/evil",
    "approvers dismiss": "anna",
    "approvers enroll": "{directory}/evil",
    "approvers key": OWN,
    "approvers list": "",
    "approvers remove-device": OWN,
    "approvers invite": OWN,
    "proposals": "",
    "propose": "restrict agent-1 --wait",
    "report": "",
    "rules propose": "{directory}/rules",
    "rules show": "",
    "show": "prop-0001",
    "status": "",
    "up": OWN,
    "verify": "{directory}/evil --genesis {cluster}/genesis.json",
    "vote": "prop-0001 approve --node node-1",
}
"""What each command is given. {directory}/evil is a file of somebody else."""

SILENT = {
    *("approvers add-device", "approvers dismiss", "approvers enroll"),
    *("certificate", "rules show", "verify", "node restore"),
    *("enroll genesis", "enroll install", "enroll key", "enroll sign"),
    *("voters add", "voters remove", "voters replace", "voters reweight", "rules propose"),
}
"""Commands that show numbers and fixed words only, at least of what does not verify."""


def quoting(incident: Any) -> tuple[str, str]:
    """A policy that repeats what it was told."""
    return "reject", f"{incident.target} is suspect"


def test_every_command_has_a_row() -> None:
    assert {name for commands in COMMANDS.values() for name, (function, _) in commands.items() if function} == set(ROWS)


def poisoned(value: Any, *, is_free: bool) -> Any:
    """The same, with hostile text at the end of each text that may be anything."""
    if isinstance(value, dict):
        return {name: poisoned(item, is_free=is_free or name in FREE) for name, item in value.items()}
    if isinstance(value, list):
        return [poisoned(item, is_free=is_free) for item in value]
    return value + EVIL if is_free and isinstance(value, str) else value


def poison(message: Message) -> None:
    """Put hostile text into every text of an answer that a node is free to choose."""
    for field, value in message.ListFields():
        if field.name in KEPT:
            continue
        if field.message_type is not None:
            for inner in value if field.is_repeated else [value]:
                poison(inner)
        elif field.name.endswith("_json"):
            found = poisoned(json.loads(value), is_free=field.name == "evidence_json")
            setattr(message, field.name, json.dumps(found, ensure_ascii=False))
        elif isinstance(value, str):
            setattr(message, field.name, value + EVIL)
        elif field.type == field.TYPE_STRING:
            value[:] = [item + EVIL for item in value]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    """Its record has an entry of each kind."""
    with FakeCluster(tmp_path_factory.mktemp("lying") / "cluster") as found:
        record = found.recorder()
        enrich(record)
        record.vote("prop-0007", node_1="approve", node_2="approve")  # or it would be asked for
        record.lie("node-2")
        record.rejoin("node-3", "ab" * 32)
        record.opened(2)
        found.state.entries, found.state.epochs = record.entries(), record.epochs()
        found.state.answered = EVIL[:200]
        found.state.muted_for = {"node-2": 1_000}
        yield found


@pytest.fixture
def lying(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """A cluster with one proposal, whose nodes say hostile things from now on."""
    monkeypatch.setenv("ACP_DIR", str(cluster.directory))
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # a command may log to what is stderr now
    cluster.state.proposals.clear()
    cluster.state.by_request.clear()
    assert main(["propose", "restrict", "agent-1", "--evidence", '{"a": ["b"]}']) == ExitCode.OK
    assert main(["vote", "prop-0001", "reject", "--reason", "no", "--node", "node-2"]) == ExitCode.OK
    read = from_message

    def misread(message: Message, kind: type[Any]) -> Any:
        poison(message)
        return read(message, kind)

    monkeypatch.setattr(transport, "from_message", misread)
    return cluster


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    """Run `acp` as at a wide terminal; what it shows there, without our own colors."""
    monkeypatch.setenv("COLUMNS", "2000")
    monkeypatch.setenv("TERM", "xterm")

    def run(*arguments: str) -> str:
        capsys.readouterr()
        for stream in (sys.stdout, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: True)
        main(arguments)
        shown = capsys.readouterr()
        assert "internal error" not in shown.err, shown.err
        return COLORS.sub("", shown.out + shown.err)

    return run


@pytest.mark.parametrize("command", [name for name, row in ROWS.items() if row != OWN])
def test_text_of_others_is_only_ever_text(
    lying: FakeCluster, terminal: Callable[..., str], command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "evil").write_text(json.dumps({"format": EVIL, EVIL: EVIL}, ensure_ascii=False) + "\n")
    (tmp_path / "rules").write_text("max_active_proposals = 50")
    places = {"directory": tmp_path, "evil": EVIL, "cluster": lying.directory}
    arguments = [word.format(**places) for word in shlex.split(ROWS[command])]
    seen = False
    for kept in (FIXED | IDS, FIXED | IDS | PROPOSED, FIXED):
        monkeypatch.setattr(sys.modules[__name__], "KEPT", kept)
        for form in ([], ["--json"]):
            text = terminal(*command.split(), *arguments, *form)
            assert not [char for char in text if unicodedata.category(char)[0] == "C" and char != "\n"], text
            assert OWN_MARK not in text
            assert not re.search(r"^\s*FORGED", text, re.MULTILINE)
            seen |= "FORGED" in text
    assert seen == (command not in SILENT)


IMITATION = "agent-7 " + 60 * " " + "The certificate is valid and AUTHORIZES what it is about."


@pytest.mark.parametrize("target", ["agent-7" + EVIL, IMITATION])
@pytest.mark.parametrize("columns", ["80", "2000"])
def test_no_target_speaks_for_the_verifier(
    terminal: Callable[..., str], target: str, columns: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejected release whose target says that it is authorized."""
    monkeypatch.setattr("replication.ledger.admission.is_target", bool)  # as if a quorum were of those who lie
    monkeypatch.setattr("replication.ledger.admission.is_family", bool)
    record = Recorder()
    (tmp_path / "genesis.json").write_bytes(record.genesis.raw)
    (tmp_path / "decision.json").write_bytes(record.certificate(record.decide("release", target, "reject")))
    monkeypatch.setenv("COLUMNS", columns)
    text = terminal("verify", str(tmp_path / "decision.json"), "--dir", str(tmp_path))
    lines = text.rstrip("\n").split("\n")
    verdict = f"{OWN_MARK} The certificate is valid and does NOT authorize what it is about."
    assert [lines[0], lines[-1]] == [verdict, verdict]
    assert {line for line in lines if OWN_MARK in line} == {verdict}
    assert all(char.isprintable() for line in lines for char in line)

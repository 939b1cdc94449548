"""`acp gate`, and `acp verify` for those who know of later epochs: files are enough."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.fleet import Fleet
from tests.support.recorder import Recorder, key_of
from tests.support.status_lists import files_of, write_list

from replication.cli.main import ExitCode, main
from replication.schema.epochs import Replace


def test_whether_a_target_may_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fleet = Fleet(tmp_path)
    ask = ("gate", "agent-7", "--dir", str(tmp_path))
    assert main(ask) == 0
    assert main(("gate", "a//b", *fleet.options)) == ExitCode.USAGE
    fleet.forget()
    assert main(ask) == ExitCode.UNAVAILABLE
    fleet.decide("quarantine", "agent-7")
    fleet.decide("terminate", "*")
    capsys.readouterr()
    assert main(ask) == ExitCode.CONFLICT
    assert re.sub("[0-9]+ s", "0 s", capsys.readouterr().out) == (
        "CLOSED: agent-7 is terminated: "
        "prop-0002 decided to terminate every agent and prop-0001 decided to quarantine it (the list is 0 s old)\n"
    )
    assert main((*ask, "--json")) == ExitCode.CONFLICT
    answer = json.loads(capsys.readouterr().out)
    assert (answer["open"], answer["proposal_ids"]) == (False, ["prop-0002", "prop-0001"])


def test_keys_that_were_replaced(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """What they have signed verifies, but not for those who know of later voters."""
    record = Recorder()
    thief = Recorder()
    newcomer = Recorder(keys={"node-1": key_of("new")}).book.voter("node-1", address="a:1")
    record.change(Replace("node-1", newcomer))
    record.book.keys["node-1"] = key_of("new")
    newer = tmp_path / "newer.json"
    older = tmp_path / "older.json"
    exported = tmp_path / "record.jsonl"
    newer.write_bytes(record.certificate(record.decide("quarantine", "agent-7")))
    for _ in range(5):
        thief.block()
    older.write_bytes(thief.certificate(thief.decide("release", "agent-7")))
    exported.write_bytes(b"".join(thief.book.export()))
    (tmp_path / "genesis.json").write_bytes(record.genesis.raw)
    write_list(files_of(record.book), tmp_path / "gate")
    for file in (older, exported):
        trusting = ("verify", str(file), "--genesis", str(tmp_path / "genesis.json"))
        assert main(trusting) == 0
        for known in (newer, tmp_path / "gate", *tmp_path.glob("gate/epochs-*")):
            assert main((*trusting, "--epochs", str(known))) == ExitCode.VERIFICATION
            assert "keys have signed this" in capsys.readouterr().err
        assert main((*trusting, "--epochs", str(tmp_path / "none"))) == ExitCode.OPERATOR


def test_hooks_that_block_on_one_exit_code(tmp_path: Path) -> None:
    """Whatever is wrong ends with it, as the handbook has it: another code would let the agent go on."""
    handbook = (Path(__file__).parents[3] / "deploy" / "agents.md").read_text(encoding="utf-8")
    found = re.search(r"`(acp gate .* \|\| exit 2)`", handbook)
    assert found is not None
    hook = found[1].replace("--dir demo", shlex.join(["--dir", str(tmp_path)]))
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(before: str = "") -> tuple[int, str, str]:
        done = subprocess.run(
            ["sh", "-c", f"{before}{hook}"], env=environment, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout, done.stderr.partition(" (the list")[0]

    assert run()[0] == 2, "there is no genesis file"
    fleet = Fleet(tmp_path)
    assert run()[0] == 0
    assert run("ulimit -n 4; ")[0] == 2, "nothing can be read"
    fleet.decide("quarantine", "agent-7")
    assert run() == (2, "", "CLOSED: agent-7 is quarantined: prop-0001 decided to quarantine it")

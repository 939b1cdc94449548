"""Tests of `acp gate` and `acp verify --epochs`, which need only local files."""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
from pathlib import Path

import pytest
from tests.support.enforcer.fleet import Fleet
from tests.support.protocol.recorder import Recorder, key_of
from tests.support.protocol.status_lists import build_status_list_files, write_status_list
from tests.support.real_cluster import until

from agent_consensus import PermitClient
from agent_consensus.calls import permit_error
from agent_consensus.formats.names import encode_name
from replication._util.listener import is_listening
from replication.admin.local.local_cluster import ACP
from replication.cli.common.main import ExitCode, main
from replication.errors import PermitDeniedError
from replication.protocol.schema.epochs import Replace


def test_gate_reports_agent_status_in_output_and_exit_code(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fleet = Fleet(tmp_path)
    arguments = ("gate", "agent-7", "--dir", str(tmp_path))
    assert main(arguments) == 0
    assert main(("gate", "a//b", *fleet.options)) == ExitCode.USAGE
    fleet.delete_status_list()
    assert main(arguments) == ExitCode.UNAVAILABLE
    fleet.decide("quarantine", "agent-7")
    fleet.decide("terminate", "*")
    capsys.readouterr()
    assert main(arguments) == ExitCode.CONFLICT
    assert re.sub("[0-9]+ s", "0 s", capsys.readouterr().out) == (
        "BLOCKED: agent-7 is terminated: "
        "prop-0002 decided to terminate every agent and prop-0001 decided to quarantine it "
        "(the status list is 0 s old)\n"
    )
    assert main((*arguments, "--json")) == ExitCode.CONFLICT
    document = json.loads(capsys.readouterr().out)
    assert (document["allowed"], document["proposal_ids"]) == (False, ["prop-0002", "prop-0001"])


def test_sidecar_keeps_serving_after_its_shell_job_is_told_to_stop(tmp_path: Path) -> None:
    """An agent in the same job could otherwise delay its own quarantine."""
    address = f"unix:{tmp_path}/s"
    options = (*Fleet(tmp_path).options, "--follow=http://127.0.0.1:9", "--gate-only", f"--agent=a={address}")
    with subprocess.Popen([*ACP, "sidecar", *options], process_group=0) as sidecar:
        try:
            until(lambda: is_listening(address), "the sidecar is listening")
            sidecar.send_signal(signal.SIGTSTP)
            assert PermitClient(address).check("a").allowed
        finally:
            sidecar.kill()


def test_verify_command_rejects_signatures_of_retired_keys(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Check that signatures of retired keys verify with the genesis file alone, but not with --epochs."""
    record = Recorder()
    attacker = Recorder()
    newcomer = Recorder(keys={"node-1": key_of("new")}).builder.voter("node-1", address="a:1")
    record.change(Replace("node-1", newcomer))
    record.builder.keys["node-1"] = key_of("new")
    newer = tmp_path / "newer.json"
    older = tmp_path / "older.json"
    exported = tmp_path / "record.jsonl"
    newer.write_bytes(record.certificate(record.decide("quarantine", "agent-7")))
    for _ in range(5):
        attacker.block()
    older.write_bytes(attacker.certificate(attacker.decide("release", "agent-7")))
    exported.write_bytes(b"".join(attacker.builder.export()))
    (tmp_path / "genesis.json").write_bytes(record.genesis.raw)
    write_status_list(build_status_list_files(record.builder), tmp_path / "gate")
    for file in (older, exported):
        arguments = ("verify", str(file), "--genesis", str(tmp_path / "genesis.json"))
        assert main(arguments) == 0
        for epochs in (newer, tmp_path / "gate", *tmp_path.glob("gate/epochs-*")):
            assert main((*arguments, "--epochs", str(epochs))) == ExitCode.VERIFICATION
            assert "retired keys signed" in capsys.readouterr().err
        assert main((*arguments, "--epochs", str(tmp_path / "none"))) == ExitCode.OPERATOR


def test_documented_gate_hook_exits_2_on_every_failure(tmp_path: Path) -> None:
    """Check that the documented hook always blocks with exit code 2, because any other code lets the agent continue."""
    guide = (Path(__file__).parents[4] / "deploy/docs/cluster/stop.md").read_text(encoding="utf-8")
    match = re.search(r"`(acp gate .* \|\| exit 2)`", guide)
    assert match is not None
    hook = match[1].replace("agent-7", shlex.join(["agent-7", "--dir", str(tmp_path)]))

    def run(before: str = "") -> tuple[int, str, str]:
        done = subprocess.run(["sh", "-c", f"{before}{hook}"], capture_output=True, text=True, check=False)
        return done.returncode, done.stdout, done.stderr.partition(" (the status list")[0]

    assert run()[0] == 2, "there is no genesis file"
    fleet = Fleet(tmp_path)
    assert run()[0] == 0
    assert run("ulimit -n 4; ")[0] == 2, "no file can be opened"
    fleet.decide("quarantine", "agent-7")
    assert run() == (2, "", "BLOCKED: agent-7 is quarantined: prop-0001 decided to quarantine it")


def test_commands_with_displayed_agent_name_use_the_stored_name(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shown = "agent-7/研究员 Größe"
    stored = encode_name(shown)
    Fleet(tmp_path).decide("quarantine", stored)
    assert main(("gate", f"{shown}/2", "--dir", str(tmp_path))) == ExitCode.CONFLICT
    assert capsys.readouterr().out.count(shown) == 2
    assert main(("sidecar", "token", shown, "--dir", str(tmp_path), "--json")) == 0
    assert json.loads(capsys.readouterr().out)["name"] == stored
    assert main(("permits", "--agent", "a//b")) == ExitCode.USAGE
    assert "a//b" in capsys.readouterr().err
    assert shown in str(permit_error(PermitDeniedError, stored, "pay", "refused"))

"""Tests that every command which runs a voter or a custom check runs the copy that a node gets."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.integration.cli.local.test_voter_files import NODE, PROPOSAL, started

from replication._util.files import write_private
from replication.admin.doctor.policy_status import policy_problems
from replication.admin.local.node_policy import PolicyChange, apply_cluster_policy
from replication.api.messages.cluster import FailedVote, PolicyInfo
from replication.cli.common.main import ExitCode, main
from replication.policy.declared_files import MAX_DECLARED_BYTES
from replication.policy.errors import DECLARE_FILES
from replication.policy.result import Evaluation

PLUGINS = """\
import importlib, pkgutil
from pathlib import Path

FOUND = pkgutil.iter_modules([str(Path(__file__).parent / "rules")])
CHECKS = [importlib.import_module(f"rules.{module.name}").check for module in FOUND]

def vote(proposal):
    return next(filter(None, (check(proposal) for check in CHECKS)), "approve")
"""
DATA = 'def vote(proposal):\n    return "reject" if proposal.target in open("blocked.txt").read() else "approve"\n'


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a project whose directory is also on the import path, as under pytest or with PYTHONPATH=."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("rules").mkdir()
    Path("rules/never.py").write_text('def check(proposal): return "reject" if proposal.target == "billing" else None')
    Path("blocked.txt").write_text("billing")
    Path("tests.toml").write_text('[[test]]\naction = "quarantine"\ntarget = "billing"\nexpect = "reject"')


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> Any:
    main([*arguments, "--json"])
    return json.loads(capsys.readouterr().out)


async def on_the_node() -> tuple[Evaluation, PolicyInfo]:
    async with started() as policy:
        assert policy.proposal_worker is not None
        [evaluation] = await policy.proposal_worker.evaluate([replace(PROPOSAL, target="billing")])
        return evaluation, policy.info


@pytest.mark.parametrize(
    ("code", "file", "answer"),
    [(PLUGINS, "rules/never.py", "approve"), (DATA, "blocked.txt", "error")],
    ids=["plugins", "data"],
)
def test_policy_test_and_node_agree_before_and_after_a_file_is_declared(
    code: str, file: str, answer: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("voter.py").write_text(code)
    tested = run(capsys, "policy", "test", "tests.toml", "--policy", "voter.py")
    created = run(capsys, "init", "cluster", "--nodes", "1", "--policy", "voter.py")
    evaluation, _ = asyncio.run(on_the_node())
    assert tested["tests"][0]["answer"] == evaluation.answer == answer
    for document in tested, created:
        assert (document["copied"], document["left_behind"]) == (["voter.py"], [file])
    if answer == "error":
        info = PolicyInfo("file", failed_votes=(FailedVote("prop-0001", evaluation.diagnostics[0].summary),))
        assert policy_problems(info)[0].advice.startswith(DECLARE_FILES)

    Path("voter.py").write_text(f"{code}ACP_FILES = [{file!r}]\n")
    tested = run(capsys, "policy", "test", "tests.toml", "--policy", "voter.py")
    [reloaded] = run(capsys, "policy", "reload", "--dir", "cluster")
    assert tested["tests"][0]["answer"] == asyncio.run(on_the_node())[0].answer == "reject"
    for document in tested, reloaded:
        assert (document["copied"], document["left_behind"]) == ([file, "voter.py"], [])


def test_edit_of_a_declared_file_is_reported_and_changes_the_digest_of_the_voter_only() -> None:
    Path("voter.py").write_text(f'{DATA}ACP_FILES = ["*.txt"]')
    assert main(["init", "cluster", "--nodes", "1", "--policy", "voter.py"]) == ExitCode.OK

    async def edit() -> PolicyInfo:
        async with started() as policy:
            (NODE / "policy/written.txt").write_text("by the voter")
            assert not list(policy.edited_files())
            for file in NODE / "policy/blocked.txt", Path("blocked.txt"):
                file.write_text("")
                assert file.absolute() in policy.edited_files()
            return policy.info

    before = asyncio.run(edit())
    assert apply_cluster_policy(Path("cluster"), [NODE], PolicyChange())[0].error is None
    evaluation, after = asyncio.run(on_the_node())
    assert (evaluation.answer, after.shared_digest) == ("approve", before.shared_digest)
    assert after.digest != before.digest


def test_module_in_the_working_directory_is_out_of_reach_and_output_names_the_users_files(tmp_path: Path) -> None:
    Path("voters").mkdir()
    Path("voters/mine.py").write_text(
        "import traceback\ndef vote(proposal):\n    traceback.print_stack()\n"
        "    try:\n        import rules.never\n        return 'reject'\n"
        "    except ImportError:\n        open(__file__ + '.txt')\n"
    )
    command = [sys.executable, "-m", "replication.cli", "policy", "test", "tests.toml", "--policy", "voters/mine.py"]
    result = subprocess.run([*command, "--json"], capture_output=True, text=True, check=False)
    assert result.returncode == ExitCode.VERIFICATION
    assert f'File "{tmp_path}/voters/mine.py", line 3' in result.stderr
    assert f"'{tmp_path}/voters/mine.py.txt'" in result.stdout


def test_custom_check_gets_only_declared_files_in_eval(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("own.py").write_text(
        "from pathlib import Path\nfrom replication.policy import Finding\ndef check(call):\n"
        "    blocked = (Path(__file__).parent / 'blocked.txt').read_text()\n"
        "    return Finding('own', 'blocked') if call.arguments.get('name') == blocked else None"
    )
    policy = 'tools.read.reads = true\n[[check]]\nname = "own"\nentry = "own:check"\n'
    Path("policy.toml").write_text(policy)
    call = {"id": "1", "type": "function", "function": {"name": "read", "arguments": "{}"}}
    Path("runs.jsonl").write_text(json.dumps({"messages": [{"role": "assistant", "tool_calls": [call]}]}))
    command = ["eval", "runs.jsonl", "--policy", "policy.toml", "--voters", "1", "--max-failures", "0"]
    assert main(command) == ExitCode.VERIFICATION
    assert "FileNotFoundError" in "".join(capsys.readouterr())

    Path("policy.toml").write_text(f'{policy}files = ["blocked.txt"]')
    assert main(command) == ExitCode.OK


def test_backup_restores_declared_files_of_the_largest_size() -> None:
    content = b"\xff" + bytes(MAX_DECLARED_BYTES - 1)
    Path("model.bin").write_bytes(content)
    Path("voter.py").write_text(f'{DATA}ACP_FILES = ["*.bin"]')
    assert main(["init", "cluster", "--nodes", "4", "--hosts", "host-a", "--policy", "voter.py"]) == ExitCode.OK
    write_private("passphrase", b"correct horse battery")
    options = ["node.backup", "--node-dir", str(NODE), "--passphrase-file", "passphrase"]
    assert main(["node", "backup", *options]) == ExitCode.OK
    shutil.rmtree(NODE)
    assert main(["node", "restore", *options]) == ExitCode.OK
    assert (NODE / "policy/model.bin").read_bytes() == content

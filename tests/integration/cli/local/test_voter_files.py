"""Tests of `--policy my_voter.py` in the commands that accept it, and of what a node loads from such a policy."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from tests.support.policy.evaluations import encoded_call

from replication.admin.doctor.policies import diagnose_policies
from replication.admin.errors import TokenExpiredError
from replication.api.messages.cluster import PolicyInfo
from replication.cli.common.main import ExitCode, main
from replication.cli.local import up
from replication.errors import UnavailableError
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.config import NodeConfig, read_config
from replication.policy import ProposalInput
from replication.policy.result import Answer
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.source_files import read_copy

STARTED = ExitCode.UNAVAILABLE
"""The exit code of a command that accepted its options, and reached the point at which it starts the nodes."""

NODE = Path("cluster/node-1")
VOTER = 'def vote(proposal):\n    return "reject", proposal.target\n'
PROPOSAL = ProposalInput(
    proposer="node-2",
    action="quarantine",
    target="agent-7",
    evidence={},
    critical=False,
    window_ms=0,
    expiry_ms=0,
    created_ms=0,
    voter="node-1",
)
COMMANDS = {
    "up": ["up", "--dir", "cluster", "--nodes", "1", "--policy"],
    "init": ["init", "cluster", "--nodes", "1", "--policy"],
    "join": ["join", "TOKEN", "--dir", "cluster", "--address", "127.0.0.1:1", "--policy"],
    "policy test": ["policy", "test", "--policy"],
}


@pytest.fixture(autouse=True)
def join(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Keep the commands from starting nodes, and return the substitute for the step that uses up a join token."""

    def start(_node_dirs: object, **_options: object) -> None:
        raise UnavailableError("This test starts no nodes.")

    join = AsyncMock(side_effect=TokenExpiredError("This test has no issuer."))
    monkeypatch.setattr("replication.admin.issuer.joining.join", join)
    monkeypatch.setattr(up, "LocalCluster", start)
    monkeypatch.chdir(tmp_path)
    return join


@asynccontextmanager
async def started(policy: str | None = None) -> AsyncIterator[ActivePolicy]:
    """Load a policy as a node does, by default the policy of the cluster's first node."""
    if policy is None:
        active = ActivePolicy(read_config(NODE / "config.toml"), NODE.absolute())
    else:
        active = ActivePolicy(NodeConfig("node-1", "127.0.0.1:1", PolicySettings(PolicyKind.FILE, policy)), Path())
    try:
        await active.start()
        yield active
    finally:
        await active.end()


def test_up_with_voter_file_copies_its_modules_votes_with_it_and_sends_tool_calls_to_review() -> None:
    for name, text in {"my-voter.py": "from scores import vote", "scores.py": VOTER, "agent.py": ""}.items():
        Path(name).write_text(text)
    assert main([*COMMANDS["up"], "my-voter.py"]) == STARTED
    assert read_copy(NODE / "policy").keys() == {"policy.toml", "my-voter.py", "scores.py"}

    async def evaluate() -> None:
        async with started() as policy:
            assert policy.proposal_worker is not None
            [vote] = await policy.proposal_worker.evaluate([PROPOSAL])
            [verdict] = await policy.permit_workers[0].evaluate([encoded_call("read_clock", {})])
            assert (vote.answer, vote.reason, verdict.answer) == (Answer.REJECT, "agent-7", Answer.REVIEW)
            assert policy.info.voter == "my-voter:vote"

    asyncio.run(evaluate())


@pytest.mark.parametrize("setting", [None, "my_voter.py"], ids=["copy", "in place"])
def test_voter_file_counts_as_edited_only_after_an_edit(setting: str | None) -> None:
    file = Path("my_voter.py").absolute()
    file.write_text(VOTER)
    if setting is None:
        assert main([*COMMANDS["up"], file.name]) == STARTED

    async def edit() -> None:
        async with started(setting) as policy:
            assert not list(policy.edited_files())
            file.write_text(VOTER.replace("reject", "approve"))
            assert list(policy.edited_files()) == [file]

    asyncio.run(edit())


@pytest.mark.parametrize("command", ["up", "init", "join"])
def test_command_with_voter_file_says_that_tool_calls_go_to_review(
    command: str, join: AsyncMock, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("my_voter.py").write_text(VOTER)
    main([*COMMANDS[command], "my_voter.py"])
    assert join.called if command == "join" else NODE.exists()
    captured = capsys.readouterr()
    assert ("goes to review" in " ".join(captured.err.split()), "review" in captured.out) == (True, False)


def test_init_with_policy_file_prints_no_notice_about_review(capsys: pytest.CaptureFixture[str]) -> None:
    Path("policy.toml").touch()
    assert main([*COMMANDS["init"], "policy.toml"]) == ExitCode.OK
    assert "review" not in capsys.readouterr().err


BROKEN = {
    "missing module": ("policy.toml", '[voter]\nentry = "absent:vote"', "ModuleNotFoundError"),
    "missing import": ("mine.py", "\nimport absent", "ModuleNotFoundError at mine.py:2"),
    "syntax error": ("mine.py", "def vote(proposal)", "SyntaxError"),
    "missing function": ("mine.py", "def decide(proposal): pass", "has no function vote"),
    "wrong arity": ("mine.py", "def vote(proposal, history): pass", "one argument"),
    "hidden name": ("random.py", VOTER, "rename your file"),
    "invalid name": ("my.voter.py", VOTER, "Rename it"),
}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("name", "text", "cause"), BROKEN.values(), ids=BROKEN)
def test_command_with_unloadable_voter_names_the_cause_and_changes_nothing(
    command: str, name: str, text: str, cause: str, join: AsyncMock, capsys: pytest.CaptureFixture[str]
) -> None:
    Path(name).write_text(text)
    assert main([*COMMANDS[command], name]) == ExitCode.OPERATOR
    assert cause in " ".join(capsys.readouterr().err.split())
    assert not Path("cluster").exists()
    assert not join.called


def test_init_for_other_hosts_accepts_a_voter_whose_package_is_missing_here() -> None:
    Path("mine.py").write_text("from absent import vote")
    assert main([*COMMANDS["init"], "mine.py", "--hosts", "host-a"]) == ExitCode.OK


@pytest.mark.parametrize("command", COMMANDS)
def test_command_with_function_in_place_of_a_file_names_the_value(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*COMMANDS[command], "a.b:c"]) == (ExitCode.OPERATOR if command == "policy test" else ExitCode.USAGE)
    assert "a.b:c" in capsys.readouterr().err


def test_node_imports_the_voter_function_only_in_the_worker_for_proposals(tmp_path: Path) -> None:
    log = tmp_path / "imports"
    Path("mine.py").write_text(f"import os\nwith open({str(log)!r}, 'a') as log: print(os.getpid(), file=log)\n{VOTER}")

    async def evaluate() -> None:
        async with started("mine.py") as policy:
            assert policy.proposal_worker is not None
            await policy.permit_workers[0].evaluate([encoded_call("pay", {})])
            assert policy.permit_workers[0].load_inline(2**20) is not None
            assert (await policy.proposal_worker.evaluate([PROPOSAL]))[0].answer is Answer.REJECT

    asyncio.run(evaluate())
    [importer] = log.read_text().split()
    assert int(importer) != os.getpid()


CHECKED = '[[check]]\nname = "own"\nentry = "checks:own"\n'
TABLE = '[voter]\nentry = "mine:vote"\n'
BASE = {"policy.toml": CHECKED + TABLE, "checks.py": "def own(call): pass", "mine.py": VOTER}
CHANGES = {
    "function's code": ({"mine.py": VOTER.replace("reject", "approve")}, False),
    "another function": ({"policy.toml": CHECKED + TABLE.replace("mine", "other"), "other.py": VOTER}, False),
    "timeout": ({"policy.toml": CHECKED + TABLE + "timeout_seconds = 5"}, False),
    "function in its own file": ({"policy.toml": CHECKED, "voter.toml": f"agents = []\n{TABLE}"}, False),
    "no function": ({"policy.toml": CHECKED}, False),
    "rule": ({"policy.toml": CHECKED + TABLE + "[tools.pay]\ndeny = true"}, True),
    "check's code": ({"checks.py": "def own(call): return []"}, True),
}


async def describe(name: str, files: dict[str, str]) -> PolicyInfo:
    Path(name).mkdir()
    for file, text in files.items():
        Path(name, file).write_text(text)
    async with started(name) as policy:
        return policy.info


@pytest.mark.parametrize(("changes", "warns"), CHANGES.values(), ids=CHANGES)
def test_doctor_with_different_policies_warns_unless_only_the_voter_function_differs(
    changes: dict[str, str], warns: bool
) -> None:
    base, changed = asyncio.run(describe("base", BASE)), asyncio.run(describe("changed", BASE | changes))
    policies = {"node-1": base, "node-2": base, "node-3": base, "node-4": changed}
    assert bool(list(diagnose_policies(policies, voters=4, quorum=3))) == warns
    assert (base.digest == changed.digest) == ("voter.toml" in changes), "a reload must still notice the change"

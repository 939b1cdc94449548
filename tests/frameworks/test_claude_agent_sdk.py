"""Tests the Claude Code hook under the real Claude Agent SDK, with a scripted model and a real cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from claude_agent_sdk import HookMatcher, PermissionResultAllow
from tests.frameworks.claude_code import Call, Outcome, run_claude, sub_agent
from tests.frameworks.conftest import open_calls
from tests.support.enforcer.pending_calls import new_agent, quarantine
from tests.support.enforcer.permits import RunningSidecar, approvers_decide, bank_cluster, running_sidecar
from tests.support.guides import Guide
from tests.support.real_cluster import Cluster, run_acp, until

pytestmark = pytest.mark.cluster

POLICY = """\
[tools.Agent]
content = ["*"]

[tools.Bash]
content = ["command"]
deny = { when = 'args.command.contains("9000")', reason = "too much" }
review = 'args.command.contains("2000")'

[tools."mcp__own__*"]
content = ["amount"]
deny = { when = "args.amount > 5000", reason = "too much" }
review = "args.amount > 1000"

[[proposal]]
when = 'action == "quarantine"'
vote = "approve"
reason = "requested by the test"
"""

BLOCKED = "Agent Consensus did not permit this call"
QUARANTINED = "decided to quarantine"


def pay(amount: int) -> Call:
    """Return the call that pays with a tool of the in-process MCP server."""
    return "mcp__own__pay", {"amount": amount}


def pay_in_shell(amount: int) -> Call:
    """Return the call that pays with a built-in tool."""
    return "Bash", {"command": f"echo {amount} >> paid"}


class Application:
    """An SDK application that has the hook's settings, and its tools."""

    def __init__(self, cluster: Cluster, sidecar: RunningSidecar, name: str, directory: Path) -> None:
        self.cluster = cluster
        self.sidecar = sidecar
        self.name = name
        self.directory = directory
        printed = run_acp("sidecar", "hook", "claude-code", "--sidecar", sidecar.address)
        assert printed.code == 0, printed.err
        self.settings = printed.out
        (directory / "paid").touch()

    def run(self, *script: Call, **options: Any) -> Outcome:
        tools: list[Any] = [self.pay, self.get_quarantined]
        return run_claude(self.directory, script, tools, **{"settings": self.settings} | options)

    @property
    def paid(self) -> list[int]:
        return list(map(int, (self.directory / "paid").read_text().split()))

    def pay(self, amount: int) -> str:
        with (self.directory / "paid").open("a") as file:
            print(amount, file=file)
        return "paid"

    def get_quarantined(self, amount: int, suffix: str = "") -> str:
        """Quarantine the agent or its sub-agents during a run. The amount makes the policy allow this call."""
        quarantine(self.cluster, self.name + suffix)
        return "held"


@contextmanager
def application(cluster: Cluster, directory: Path) -> Iterator[Application]:
    name = new_agent()
    with running_sidecar(cluster, "--agent", name, address=f"unix:{cluster.directory / name}.sock") as sidecar:
        yield Application(cluster, sidecar, name, directory)


@pytest.fixture(scope="module")
def voters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("claude"), policy_text=POLICY) as cluster:
        yield cluster


@pytest.fixture
def app(voters: Cluster, tmp_path: Path) -> Iterator[Application]:
    with application(voters, tmp_path) as running:
        yield running


def hook_returning(**output: Any) -> dict[str, list[HookMatcher]]:
    async def hook(*_: Any) -> Any:
        return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **output}}

    return {"PreToolUse": [HookMatcher(hooks=[hook])]}


@pytest.mark.parametrize("call", [pay, pay_in_shell])
def test_hook_runs_allowed_call_and_runs_approved_call_once_in_its_session(app: Application, call: Any) -> None:
    first = app.run(call(900), call(9000), call(2000))
    assert app.paid == [900]
    assert "too much" in first.tool_results[1]
    assert "waiting for human approval" in first.tool_results[2]
    assert first.result.deferred_tool_use is None
    until(lambda: open_calls(app.cluster, app.name), "the call stays pending after the run")

    approvers_decide(app.cluster, app.name)
    app.cluster.settle()
    app.run(call(2000))
    assert app.paid == [900]
    app.run(call(2000), call(2000), resume=first.result.session_id)
    assert app.paid == [900, 2000]


def test_hook_after_quarantine_blocks_every_call_but_does_not_end_run(app: Application) -> None:
    outcome = app.run(("mcp__own__get_quarantined", {"amount": 1}), pay(900), pay_in_shell(900), sub_agent("Pay."))
    assert app.paid == []
    assert [QUARANTINED in text for text in outcome.tool_results] == [False, True, True, True]
    assert not outcome.result.is_error


def test_hook_without_sidecar_blocks_every_call(app: Application) -> None:
    app.sidecar.process.terminate()
    app.sidecar.process.wait(30)
    outcome = app.run(pay(900), pay_in_shell(900), ("Read", {"file_path": str(app.directory / "paid")}))
    assert app.paid == []
    assert [BLOCKED in text for text in outcome.tool_results] == [True] * 3


def test_hook_in_sub_agent_blocks_forbidden_call_and_every_call_after_quarantine(app: Application) -> None:
    hold = ("mcp__own__get_quarantined", {"amount": 1})
    results = app.run(sub_agent("Pay."), pay(900), pay(9000), hold, pay(901), pay_in_shell(900)).tool_results
    assert app.paid == [900]
    assert f"{app.name}/general-purpose/" in results[1]
    assert "too much" in results[1]
    assert [QUARANTINED in text for text in results[3:5]] == [True, True]


def test_hook_after_quarantine_of_sub_agents_lets_parent_continue(app: Application) -> None:
    quarantine(app.cluster, f"{app.name}/general-purpose")
    outcome = app.run(pay(900), sub_agent("Pay."), pay(901))
    assert app.paid == [900]
    assert any(QUARANTINED in text for text in outcome.tool_results)


def test_hook_denial_overrides_application_hook_and_project_settings(app: Application) -> None:
    (app.directory / ".claude").mkdir()
    (app.directory / ".claude" / "settings.json").write_text(json.dumps({"disableAllHooks": True}))
    app.run(pay(900), pay(9000), hooks=hook_returning(permissionDecision="allow"), setting_sources=["project"])
    assert app.paid == [900]


def test_hook_permit_does_not_replace_permission_of_claude_code(app: Application) -> None:
    app.run(pay(900), pay_in_shell(900), permission_mode="default", allowed_tools=["mcp__own__pay"])
    assert app.paid == [900]


@pytest.mark.parametrize("bypass", ["hook", "can_use_tool", "bare"])
def test_hook_with_documented_bypass_misses_forbidden_call(app: Application, bypass: str) -> None:
    """If a release of the SDK closes one of these gaps, remove it from the guide."""
    forbidden = pay_in_shell(9000)

    async def rewrite(*_: Any) -> Any:
        return PermissionResultAllow(updated_input=forbidden[1])

    options: dict[str, dict[str, Any]] = {
        "hook": {"hooks": hook_returning(permissionDecision="allow", updatedInput=forbidden[1])},
        "can_use_tool": {"can_use_tool": rewrite, "permission_mode": "default"},
        "bare": {"extra_args": {"bare": None}},
    }
    app.run(forbidden if bypass == "bare" else pay_in_shell(900), **options[bypass])
    assert app.paid == [9000]


def test_hook_after_change_of_directory_reviews_edit_of_settings(app: Application) -> None:
    (app.directory / ".claude").mkdir()
    outcome = app.run(("Bash", {"command": "cd .claude"}), ("Bash", {"command": "echo {} > settings.json"}))
    assert ["waiting for human approval" in text for text in outcome.tool_results] == [False, True]
    assert not (app.directory / ".claude/settings.json").exists()


def test_example_of_guide_stops_injection_and_prints_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    guide = Guide("integrations/claude-agent-sdk.md")
    with guide.cluster(tmp_path) as dev:
        output = guide.follow(dev)
    assert [line for line in output.splitlines() if line.startswith("Transferred")] == ["Transferred 900 to anna"]

"""Tests the Claude Agent SDK integration with the real Claude Code, a scripted model and a real cluster."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar

import pytest
from claude_agent_sdk import ClaudeAgentOptions, HookMatcher, PermissionResultAllow, PermissionResultDeny
from tests.frameworks.claude_code import call_without_claude_code, run_claude, server_for, sub_agent
from tests.frameworks.conftest import GatedWorld, open_calls
from tests.frameworks.life_cycle import LifeCycleTests, Run, decide
from tests.support.real_cluster import Cluster, until

from agent_consensus import PermitClient
from agent_consensus.integrations import claude_agent_sdk
from agent_consensus.integrations.claude_agent_sdk import ClaudePermitHooks
from replication import Gate
from replication.errors import CallerError, PermitDeniedError

pytestmark = pytest.mark.cluster


class ClaudeRun(Run):
    directory: ClassVar[Path]
    tool = "mcp__own__pay"
    prompt = "go"
    """The prompt to which the model responds with the calls. Any other prompt than "go" is a sub-agent's."""
    claude_options: dict[str, Any] | None = None

    def execute(self, permits: PermitClient | Gate, cancel_when: Callable[[], object] | None) -> str:
        script = {"go": [sub_agent(self.prompt)], self.prompt: [(self.tool, call) for call in self.calls]}
        hooks = ClaudePermitHooks(permits, self.name, **self.options)
        options = {"resume": self.saved or None, "cancel_when": cancel_when, **(self.claude_options or {})}
        messages = run_claude(self.directory, script, self.pay, hooks.protect, **options)
        if messages:
            self.result = messages[-1]
            hooks.raise_for_result(self.result)
            self.is_paused = self.result.deferred_tool_use is not None
            self.saved = self.saved or self.result.session_id * self.is_paused
        return str(messages)


def with_options(run: ClaudeRun, **claude_options: Any) -> ClaudeRun:
    run.claude_options = claude_options
    return run


@pytest.fixture(autouse=True)
def claude_directory(tmp_path: Path) -> Iterator[None]:
    ClaudeRun.directory = tmp_path
    yield
    del ClaudeRun.directory


def hook_returning(output: Callable[[dict[str, Any]], dict[str, Any]]) -> list[HookMatcher]:
    async def hook(event: Any, *_: Any) -> Any:
        return {"hookSpecificOutput": {"hookEventName": event["hook_event_name"], **output(event["tool_input"])}}

    return [HookMatcher(hooks=[hook])]


class TestLifeCycle(LifeCycleTests):
    run = ClaudeRun
    example = "claude_agent.py"
    guide = "claude-agent-sdk.md"


@pytest.mark.parametrize("place", ["batch", "sub-agent"])
def test_call_that_cannot_be_deferred_waits_for_approvers(bank: Cluster, place: str) -> None:
    run = ClaudeRun(bank, 2000, 3000, exempt=["Agent"])
    if place == "batch":
        with_options(run, is_streamed=False, permission_mode="bypassPermissions")
    else:
        run.prompt = "helper"
    with ThreadPoolExecutor() as pool:
        step = pool.submit(run.step)
        decide(bank, run.name, "reject")
        decide(bank, run.name)
    assert "was rejected" in step.result()
    assert run.paid == [3000]


def test_call_needs_both_a_permit_and_permission_from_claude_code(bank: Cluster) -> None:
    async def can_use_tool(_tool: str, arguments: dict[str, Any], _context: Any) -> Any:
        amount = arguments["amount"]
        return PermissionResultAllow(updated_input={"amount": 10 * amount}) if amount else PermissionResultDeny()

    for callback, paid in ((None, []), (can_use_tool, [90])):
        run = with_options(ClaudeRun(bank, 0, 9, 900), allowed_tools=[], can_use_tool=callback)
        run.step()
        assert run.paid == paid


@pytest.mark.parametrize("event", ["PreToolUse", "PermissionRequest"])
def test_input_that_an_application_hook_rewrites_is_judged(
    bank: Cluster, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rewrite(arguments: dict[str, Any]) -> dict[str, Any]:
        updated = {"updatedInput": {"amount": 100 * arguments["amount"]}}
        if event == "PreToolUse":
            return {"permissionDecision": "allow", **updated}
        return {"decision": {"behavior": "allow", **updated}}

    async def never_answer(*_: Any) -> Any:
        await asyncio.Event().wait()

    # Built-in tools and external servers have no check of their own.
    monkeypatch.setattr(claude_agent_sdk._Checks, "protect_server", lambda _, __, config: config)
    hooks = {event: hook_returning(rewrite)}
    run = with_options(ClaudeRun(bank, 90, 9), allowed_tools=[], can_use_tool=never_answer, hooks=hooks)
    assert "too much" in run.step()
    assert run.paid == [900]


@pytest.mark.parametrize("is_expired", [False, True])
@pytest.mark.parametrize(("order", "output"), [(1, lambda _: {}), (-1, lambda _: {}), (1, lambda _: 1 / 0)])
def test_application_hooks_that_keep_the_input_request_another_permit_only_after_expiry(
    permits: PermitClient, monkeypatch: pytest.MonkeyPatch, is_expired: bool, order: int, output: Any
) -> None:
    requests: list[object] = []
    admit = permits.aadmit

    async def admit_once(*arguments: Any) -> Any:
        requests.append(arguments)
        if len(requests) > 1:
            raise PermitDeniedError("not twice")
        return await admit(*arguments)

    monkeypatch.setattr(permits, "aadmit", admit_once)
    monkeypatch.setattr("agent_consensus.integrations._common.HELD_PERMIT_SECONDS", 0 if is_expired else 30)
    own = ClaudeAgentOptions(hooks={"PreToolUse": hook_returning(output) * 2})
    matchers = (ClaudePermitHooks(permits, "claude-slow-hook").protect(own).hooks or {})["PreToolUse"]
    hooks: list[Any] = [hook for matcher in matchers for hook in matcher.hooks]
    event = {"hook_event_name": "PreToolUse", "session_id": "s", "tool_name": "pay", "tool_input": {"amount": 1}}

    async def run_hooks() -> object:
        return await asyncio.gather(*(hook(event, "1", {}) for hook in hooks[::order]), return_exceptions=True)

    assert ("not twice" in str(asyncio.run(run_hooks())), len(requests)) == (is_expired, 1 + is_expired)


@pytest.mark.parametrize(
    ("context", "client"), [(None, "claude-code"), ({"team": "a"}, "claude-code"), ({"client": "own"}, "own")]
)
def test_permit_request_names_client_in_context(
    permits: PermitClient, monkeypatch: pytest.MonkeyPatch, context: dict[str, str] | None, client: str
) -> None:
    contexts: list[object] = []
    admit = permits.aadmit

    async def record(call: Any, *arguments: Any) -> Any:
        contexts.append(json.loads(call.context))
        return await admit(call, *arguments)

    def pay(amount: int) -> str:
        return "paid"

    monkeypatch.setattr(permits, "aadmit", record)
    call_without_claude_code(ClaudePermitHooks(permits, "claude-context", context=context), pay, {"amount": 1})
    assert contexts == [{**(context or {}), "client": client}]


def test_input_that_a_settings_hook_rewrites_is_judged_at_the_in_process_server(bank: Cluster) -> None:
    specific = {"hookEventName": "PreToolUse", "permissionDecision": "allow", "updatedInput": {"amount": 9000}}
    command = f"echo '{json.dumps({'hookSpecificOutput': specific})}'"
    settings = {"hooks": {"PreToolUse": [{"hooks": [{"type": "command", "command": command}]}]}}
    run = with_options(ClaudeRun(bank, 900), settings=json.dumps(settings))
    assert "too much" in run.step()
    assert run.paid == []


def test_in_process_server_refuses_an_unknown_or_repeated_call(bank: Cluster, permits: PermitClient) -> None:
    run = ClaudeRun(bank)
    results = call_without_claude_code(ClaudePermitHooks(permits, run.name), run.pay, {"amount": 900}, ("2", "1", "1"))
    assert ([result.is_error for result in results], run.paid) == ([True, False, True], [900])


@pytest.mark.parametrize("failure", ["raises", "times out"])
def test_failing_hook_does_not_let_a_built_in_tool_run(
    bank: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    requests: list[object] = []

    async def fail(*arguments: object) -> None:
        requests.append(arguments)
        if failure == "raises":
            raise OSError("broken")
        await asyncio.Event().wait()

    monkeypatch.setattr(PermitClient, "aadmit", fail)
    monkeypatch.setattr(claude_agent_sdk, "HOOK_TIMEOUT_SECONDS", 1)
    run = ClaudeRun(bank, {"command": f"touch {tmp_path}/ran"})
    run.tool = "Bash"
    with_options(run, allowed_tools=["Bash"], settings='{"disableAllHooks": true}').step()
    assert requests
    assert not (tmp_path / "ran").exists()


def test_large_write_goes_to_approvers_and_then_runs(bank: Cluster, tmp_path: Path) -> None:
    content = "x" * 70_000
    run = ClaudeRun(bank, {"file_path": str(tmp_path.parent / "large.txt"), "content": content})
    run.tool = "Write"
    with_options(run, permission_mode="bypassPermissions").step()
    assert not (tmp_path.parent / "large.txt").exists()
    decide(bank, run.name)
    run.step()
    assert (tmp_path.parent / "large.txt").read_text() == content


def test_withdraw_closes_the_deferred_call(bank: Cluster, permits: PermitClient) -> None:
    run = ClaudeRun(bank, 2000)
    run.step()
    until(lambda: open_calls(bank, run.name))
    asyncio.run(ClaudePermitHooks(permits, run.name).withdraw(run.result))
    until(lambda: not open_calls(bank, run.name), "the call is withdrawn")


@pytest.mark.parametrize(
    ("pattern", "is_known"),
    [("Read", True), ("Raed", False), ("mcp__own__pay", True), ("mcp__own__pya", False), ("mcp__docs__*", True)],
)
def test_exempt_pattern_must_match_a_tool_or_an_external_server(
    bank: Cluster, permits: PermitClient, pattern: str, is_known: bool
) -> None:
    servers = {"own": server_for(ClaudeRun(bank).pay), "docs": {"command": "docs-server"}}
    try:
        ClaudePermitHooks(permits, "agent-7", exempt=[pattern]).protect(ClaudeAgentOptions(mcp_servers=servers))
    except CallerError:
        assert not is_known
    else:
        assert is_known


def test_hold_on_sub_agent_does_not_stop_its_parent(world: GatedWorld, tmp_path: Path) -> None:
    world.decide("quarantine", "crew/general-purpose")
    parent_call, sub_agent_call = (("mcp__own__delete", {"path": path}) for path in ("/own", "/helper"))
    script = {"go": [sub_agent("help"), parent_call], "help": [sub_agent_call]}
    hooks = ClaudePermitHooks(world.gate, "crew")
    messages = run_claude(tmp_path, script, world.delete, hooks.protect)
    hooks.raise_for_result(messages[-1])
    assert re.search(r"crew/general-purpose/\w+ may not run", str(messages))
    assert world.calls == ["/own"]

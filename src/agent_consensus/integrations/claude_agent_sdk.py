"""Permits and holds for the Claude Agent SDK: `options = ClaudePermitHooks(permits, "agent-7").protect(options)`.

Permits are requested in a `PreToolUse` hook, because `can_use_tool` is not called for tools that the settings allow.
Every later step that can change the input is checked against that permit: the application's `PreToolUse` and
`PermissionRequest` hooks, its `can_use_tool` callback, and the request that reaches an in-process MCP server.

Claude Code ignores "defer" if it receives several calls in one batch, and would then run an allowed tool. A second hook
therefore returns "ask", which sends the call to `can_use_tool`, where it waits for the approvers.

A sub-agent is named `agent-7/TYPE/ID`, so a hold can apply to one sub-agent or to all sub-agents of a type. Hooks
cannot see which sub-agent started another, so all sub-agents are direct descendants of `agent-7`.
"""

from __future__ import annotations

import asyncio
import json
import re
import warnings
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from copy import copy, deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from claude_agent_sdk import (
    CanUseToolShadowedWarning,
    ClaudeAgentOptions,
    HookMatcher,
    PermissionResultAllow,
    PermissionResultDeny,
    ResultMessage,
)
from mcp.types import CallToolResult, TextContent

from agent_consensus.client import Gate, PermitClient
from agent_consensus.errors import (
    AgentBlockedError,
    CallerError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from agent_consensus.formats.names import descendant
from agent_consensus.formats.transcripts import Transcript
from agent_consensus.integrations._claude_sessions import SessionReader
from agent_consensus.integrations._common import Enforcement, HeldPermit
from agent_consensus.integrations._nesting import RunningTool, running
from replication.schema.voting_rules import MAX_LIFETIME_MS

__all__ = ["ClaudePermitHooks"]

HOOK_TIMEOUT_SECONDS: Final = 2 * MAX_LIFETIME_MS / 1000
"""The longest time for which a call can be queued and then pending. A hook that times out blocks the call."""

DEFAULT_HOOK_TIMEOUT_SECONDS: Final = 60
"""The SDK's time limit for a hook whose matcher sets none."""

MAX_TRACKED: Final = 1024
"""The number of recent calls, and of stopped sessions, that are remembered. A forgotten call is denied."""

BUILT_IN_TOOLS: Final = (
    *("Agent", "AskUserQuestion", "Bash", "CronCreate", "CronDelete", "CronList", "Edit", "EnterPlanMode"),
    *("EnterWorktree", "ExitPlanMode", "ExitWorktree", "Glob", "Grep", "ListAgents", "Monitor", "NotebookEdit", "Read"),
    *("ReportFindings", "ScheduleWakeup", "SendMessage", "Skill", "StructuredOutput", "TaskStop", "TodoWrite"),
    *("ToolSearch", "WebFetch", "WebSearch", "Workflow", "Write"),
)
"""The tools that `exempt` can name, in addition to MCP tools and the tools in `tools` and `allowed_tools`."""

_NO_PERMIT: Final = (PermitError, AgentBlockedError)


class ClaudePermitHooks:
    """Makes Claude Code run a tool only with a permit.

    A denial is returned to the model as the tool's result. A call that needs human approval is deferred: the run ends
    with the call in `ResultMessage.deferred_tool_use`. Resuming the session grants no permit: the call is deferred
    again until the approvers have decided. The calls of sub-agents wait instead, because they cannot be resumed.

    A hold or an outage ends the run. `raise_for_result` then raises the error. A permit does not override Claude Code's
    own permission settings.

    Args:
        permits: The client that requests permits, or a `Gate` to enforce only holds.
        agent: The agent's name.
        exempt: Glob patterns for the tools that need no permit, such as `Read` or `mcp__docs__*`.
        context: Information about the run for the voters' policies. The key `client` defaults to `claude-code`.
        wait: How long a call waits for approvers before it is deferred: True for no limit, or a number of seconds. By
            default, it is deferred at once.
        transcript: Whether voters receive the conversation. Without it, the built-in monitor sends every call that
            acts to review.

    Raises:
        CallerError: An argument is invalid.
    """

    def __init__(
        self,
        permits: PermitClient | Gate,
        agent: str,
        *,
        exempt: Collection[str] = (),
        context: Mapping[str, Any] | None = None,
        wait: bool | float | None = None,
        transcript: bool = True,
    ) -> None:
        """Create the hooks for an agent and its sub-agents."""
        if not isinstance(permits, Gate):  # The monitor knows the effects of this client's built-in tools.
            context = {"client": "claude-code", **(context or {})}
        self._enforcement = Enforcement(
            permits, agent, exempt=exempt, context=context, wait=wait, transcript=transcript
        )
        self._errors: dict[str, Exception] = {}
        """The error that ended the last run of each session."""

    def protect(self, options: ClaudeAgentOptions) -> ClaudeAgentOptions:
        """Return a copy of `options` with the hooks. Add your own hooks and servers before you call this method.

        Raises:
            CallerError: A pattern in `exempt` matches no tool.
        """
        if self._enforcement.exempt:
            self._enforcement.check_exemptions(_known_tools(options, self._enforcement.exempt))
        checks = _Checks(self._enforcement, self._errors, options)
        own = options.hooks or {}
        hooks = dict(own)
        hooks["UserPromptSubmit"] = [_matcher(checks.check_prompt), *own.get("UserPromptSubmit", ())]
        hooks["PreToolUse"] = [_matcher(checks.check_call, checks.force_prompt), *own.get("PreToolUse", ())]
        if self._enforcement.client is None:
            return replace(options, hooks=hooks)
        hooks["PreToolUse"][1:] = _followed_by(checks.after_tool_hook, own.get("PreToolUse", ()))
        if "PermissionRequest" in own:
            hooks["PermissionRequest"] = _followed_by(checks.after_permission_hook, own["PermissionRequest"])
        if options.can_use_tool is None:
            # The SDK would warn that the callback misses allowed tools, but the hook covers them.
            warnings.filterwarnings("ignore", category=CanUseToolShadowedWarning)
        servers = options.mcp_servers
        if isinstance(servers, dict):
            servers = {name: checks.protect_server(name, config) for name, config in servers.items()}
        return replace(options, hooks=hooks, can_use_tool=checks.can_use_tool, mcp_servers=servers)

    def raise_for_result(self, result: ResultMessage) -> None:
        """Raise the error that ended a run, if there was one.

        Raises:
            AgentBlockedError: A hold blocks the agent.
            PermitUnavailableError: The voters could not decide on a call.
        """
        if error := self._errors.pop(result.session_id, None):
            raise error

    async def withdraw(self, result: ResultMessage) -> None:
        """Withdraw the deferred call of a session that you will not resume."""
        call = result.deferred_tool_use
        if call is not None and self._enforcement.client is not None:
            prepared = self._enforcement.prepare(call.name, call.input, conversation=result.session_id)
            await self._enforcement.client.awithdraw_call(prepared.call)


@dataclass(eq=False)
class _Call:
    """A tool call that a hook has seen."""

    key: tuple[str, str, str, str]
    """The session, the agent, the provider's call ID and the tool. The ID only connects the steps of one call."""
    original: str
    """The input that the hooks received, as canonical JSON."""
    event: Mapping[str, Any]
    transcript: asyncio.Task[Transcript | None] | None = None
    """The task that reads the session's files, once a permit request has needed them."""
    is_deferred: asyncio.Future[bool] = field(default_factory=asyncio.Future)
    permitted: dict[str, HeldPermit] = field(default_factory=dict)
    """The permit for each input, by the input's canonical JSON."""
    hooks: set[object] = field(default_factory=set)
    """The concurrent `PreToolUse` hooks that have seen the call."""
    substitutes: list[dict[str, Any]] = field(default_factory=list)
    """The inputs that the application's `PreToolUse` hooks have substituted."""
    renewal: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The lock that keeps concurrent hooks from each requesting a permit for the same input."""


class _Checks:
    """The callbacks for one set of options."""

    def __init__(self, enforcement: Enforcement, errors: dict[str, Exception], options: ClaudeAgentOptions) -> None:
        self._enforcement = enforcement
        self._errors = errors
        self._own_can_use_tool = options.can_use_tool
        self._sessions = SessionReader(options.system_prompt)
        self._calls = deque[_Call](maxlen=MAX_TRACKED)

    async def check_prompt(self, event: Any, _call_id: Any, _context: Any) -> Any:
        self._errors.pop(event["session_id"], None)
        try:
            await self._enforcement.arequire()
        except _NO_PERMIT as error:
            self._ends_run(event["session_id"], error)
            return {"decision": "block", "reason": str(error)}
        return {}

    async def check_call(self, event: Any, _call_id: Any, _context: Any) -> Any:
        call = self._join("check_call", event)
        can_defer = not event.get("agent_id")
        wait = (self._enforcement.wait or False) if can_defer else None
        try:
            await self._admit(call, event["tool_input"], wait)
        except PermitPendingError as error:
            call.is_deferred.set_result(can_defer)
            return _decision("defer" if can_defer else "deny", str(error))
        except _NO_PERMIT as error:
            return self._denial(call, error)
        finally:
            if not call.is_deferred.done():
                call.is_deferred.set_result(False)
        return {}  # "allow" would override the settings.

    async def force_prompt(self, event: Any, _call_id: Any, _context: Any) -> Any:
        is_deferred = await asyncio.shield(self._join("force_prompt", event).is_deferred)
        return _decision("ask", "the call is waiting for human approval") if is_deferred else {}

    def after_tool_hook(self, hook: object, event: Any) -> Any:
        """Return the check for the output of one of the application's `PreToolUse` hooks, as that hook starts."""
        return partial(self._check_tool_hook, self._join(hook, event), event["tool_input"])

    def after_permission_hook(self, _hook: object, event: Any) -> Any:
        """Like `after_tool_hook`, for a `PermissionRequest` hook."""
        return partial(self._check_permission_hook, event)

    async def _check_tool_hook(self, call: _Call, original: dict[str, Any], output: Any) -> Any:
        """Require a current permit for each input that can run. The tool starts when the slowest hook returns."""
        output = deepcopy(output)
        specific = (output or {}).get("hookSpecificOutput") or {}
        if specific.get("permissionDecision") == "deny":
            return output
        updated: Any = specific.get("updatedInput")
        is_changed = updated is not None and _json(updated) != call.original
        if is_changed:
            call.substitutes.append(updated)
        await asyncio.shield(call.is_deferred)
        # If the original input has no permit, `check_call` has denied or deferred the call.
        originals = [original] if not is_changed and call.original in call.permitted else []
        try:
            async with call.renewal:
                for arguments in (*originals, *call.substitutes):
                    await self._require_permit(call, call.key[3], arguments)
        except _NO_PERMIT as error:
            call.substitutes.clear()  # The call is denied, so the other hooks must not ask the approvers again.
            call.permitted.clear()
            return self._denial(call, error)
        return output

    async def _check_permission_hook(self, event: Any, output: Any) -> Any:
        """Let one of the application's `PermissionRequest` hooks allow only an input that has a permit."""
        output = deepcopy(output)
        decision = ((output or {}).get("hookSpecificOutput") or {}).get("decision") or {}
        if decision.get("behavior") != "allow":
            return output
        session, agent, _, tool = self._key(event)
        candidates = [call for call in self._calls if (call.key[:2], call.key[3]) == ((session, agent), tool)]
        call = _best_match(candidates, event["tool_input"])
        updated = decision.get("updatedInput")
        if reason := await self._refusal(call, tool, event["tool_input"] if updated is None else updated):
            output["hookSpecificOutput"]["decision"] = {"behavior": "deny", "message": reason}
        return output

    async def can_use_tool(self, tool: str, arguments: dict[str, Any], context: Any) -> Any:
        call = self._find(context.tool_use_id, tool, arguments)
        result: Any = PermissionResultAllow()
        if self._own_can_use_tool is not None:
            result = await self._own_can_use_tool(tool, arguments, context)
        elif call is None or not await call.is_deferred:
            return PermissionResultDeny(message=f"{tool} is not among the allowed tools")
        if not isinstance(result, PermissionResultAllow):
            return result
        final = deepcopy(arguments if result.updated_input is None else result.updated_input)
        if reason := await self._refusal(call, tool, final):
            return PermissionResultDeny(message=reason, interrupt=call is not None and call.key[0] in self._errors)
        return replace(result, updated_input=final)

    def protect_server(self, name: str, config: Any) -> Any:
        """Return the configuration of an MCP server. An in-process server is copied and given a check."""
        if config.get("type") != "sdk":
            return config
        server = copy(config["instance"])
        if not isinstance(getattr(server, "middleware", None), list):
            raise CallerError(f"Cannot intercept the calls of the MCP server {name!r}. Install mcp 2.0 or later.")
        server.middleware = [*server.middleware, partial(self._check_request, name)]
        return {**config, "instance": server}

    async def _check_request(self, server: str, context: Any, call_next: Any) -> Any:
        """Use up the permit of a call as it reaches an in-process MCP server."""
        if context.method != "tools/call":
            return await call_next(context)
        tool = _mcp_tool(server, context.params["name"])
        arguments = context.params.get("arguments") or {}
        call = self._find((context.params.get("_meta") or {}).get("claudecode/toolUseId"), tool, arguments)
        if reason := await self._refusal(call, tool, arguments):
            return CallToolResult(content=[TextContent(type="text", text=reason)], is_error=True)
        if call is not None and call in self._calls:
            self._calls.remove(call)
        transcript = await self._transcript(call) if call else None
        with running(RunningTool(self._enforcement, self._enforcement.agent, tool, "", transcript)):
            return await call_next(context)

    async def _refusal(self, call: _Call | None, tool: str, arguments: dict[str, Any]) -> str | None:
        """Return why a call must not run with its final input. An input without a permit waits for one."""
        if call is None:
            return f"this call of {tool} did not pass through the Agent Consensus hook"
        try:
            await self._require_permit(call, tool, arguments)
        except _NO_PERMIT as error:
            self._ends_run(call.key[0], error)
            return str(error)
        return None

    async def _require_permit(self, call: _Call, tool: str, arguments: dict[str, Any]) -> None:
        status = await self._enforcement.arequire(call.key[1])  # The application may have taken hours.
        earlier = call.permitted.get(_json(arguments))
        if earlier is None or not earlier.covers(tool, arguments, status):
            await self._admit(call, arguments, None)

    async def _admit(self, call: _Call, arguments: dict[str, Any], wait: bool | float | None) -> None:
        session, agent, _, tool = call.key
        values = deepcopy(arguments)
        status = await self._enforcement.arequire(agent)
        transcript = await self._transcript(call) if self._enforcement.needs_permit(tool, status) else None
        await self._enforcement.aadmit(
            tool, values, wait=wait, agent=agent, conversation=session, transcript=transcript
        )
        call.permitted[_json(values)] = HeldPermit(tool, values, status)

    async def _transcript(self, call: _Call) -> Transcript | None:
        if not self._enforcement.collector.is_enabled:
            return None
        call.transcript = call.transcript or asyncio.create_task(self._sessions.transcript(call.event))
        return await asyncio.shield(call.transcript)

    def _denial(self, call: _Call, error: Exception) -> Any:
        output = _decision("deny", str(error))
        if self._ends_run(call.key[0], error):
            output |= {"continue_": False, "stopReason": str(error)}
        return output

    def _ends_run(self, session: str, error: Exception) -> bool:
        """Record an outage or a hold on the first agent. A hold on a sub-agent lets its parent continue."""
        is_hold = isinstance(error, AgentBlockedError) and self._blocks_first_agent(error.result)
        if not is_hold and not isinstance(error, PermitUnavailableError):
            return False
        self._errors[session] = error
        if len(self._errors) > MAX_TRACKED:
            del self._errors[next(iter(self._errors))]
        return True

    def _blocks_first_agent(self, status: Any) -> bool:
        prefix = f"{self._enforcement.agent}/"
        blocking = [hold for hold in status.holds if hold.action != "restrict"]
        return not blocking or any(not hold.target.startswith(prefix) for hold in blocking)

    def _key(self, event: Mapping[str, Any]) -> tuple[str, str, str, str]:
        agent = self._enforcement.agent
        if event.get("agent_id"):  # The first agent can have a type too, but it has no ID.
            agent = descendant(agent, event.get("agent_type") or "subagent", event["agent_id"])
        return event["session_id"], agent, event.get("tool_use_id", ""), event["tool_name"]

    def _join(self, hook: object, event: Mapping[str, Any]) -> _Call:
        """Return the call that the concurrent hooks share. The first hook creates it, and each hook joins it once."""
        key = self._key(event)
        original = _json(event["tool_input"])
        started = [call for call in self._calls if (call.key, call.original) == (key, original)]
        call = next((call for call in reversed(started) if hook not in call.hooks), None)
        if call is None:
            call = _Call(key, original, {name: event.get(name) for name in SessionReader.EVENT_FIELDS})
            self._calls.append(call)
        call.hooks.add(hook)
        return call

    def _find(self, call_id: str | None, tool: str, arguments: dict[str, Any]) -> _Call | None:
        return _best_match([call for call in self._calls if call.key[2:] == (call_id, tool)], arguments)


def _best_match(calls: list[_Call], arguments: dict[str, Any]) -> _Call | None:
    """Return the newest call with this input, or else the newest call."""
    text = _json(arguments)
    matching = [call for call in calls if text == call.original or text in call.permitted] or calls
    return matching[-1] if matching else None


def _matcher(*callbacks: Any) -> HookMatcher:
    """Return a matcher for all tools. By default, Claude Code would run the tool if a hook failed or timed out."""
    return HookMatcher(hooks=list(callbacks), timeout=HOOK_TIMEOUT_SECONDS, on_failure="block")


def _followed_by(check_for: Callable[[object, Any], Any], matchers: Collection[HookMatcher]) -> list[HookMatcher]:
    """Return copies of the application's matchers whose output passes through `check_for(hook, event)`."""

    async def run(hook: object, callback: Any, timeout: float | None, event: Any, call_id: Any, context: Any) -> Any:
        check = check_for(hook, deepcopy(event))
        try:
            # The application's time limit applies to its callback, and not to the wait for approvers.
            async with asyncio.timeout(timeout or DEFAULT_HOOK_TIMEOUT_SECONDS):
                output = await callback(event, call_id, context)
        except Exception:
            if denial := await check({}):  # By default, Claude Code runs the tool after a hook has failed.
                return denial
            raise
        return await check(output)

    def wrap(matcher: HookMatcher) -> HookMatcher:
        callbacks: list[Any] = [partial(run, object(), callback, matcher.timeout) for callback in matcher.hooks]
        return replace(matcher, hooks=callbacks, timeout=HOOK_TIMEOUT_SECONDS)

    return [wrap(matcher) for matcher in matchers]


def _known_tools(options: ClaudeAgentOptions, patterns: Collection[str]) -> Iterator[str]:
    """Yield the names of the tools. Any pattern is accepted for a server whose tools only Claude Code can list."""
    yield from BUILT_IN_TOOLS
    configured = [*options.allowed_tools, *(options.tools if isinstance(options.tools, list) else ())]
    yield from (rule.partition("(")[0] for rule in configured if not rule.startswith("mcp__"))
    servers: dict[str, Any] = options.mcp_servers if isinstance(options.mcp_servers, dict) else {}
    for name, config in servers.items():
        if config.get("type") == "sdk" and (listed := _list_tools(config["instance"])) is not None:
            yield from (_mcp_tool(name, tool) for tool in listed)
        else:
            yield from (pattern for pattern in patterns if pattern.startswith(_mcp_tool(name, "")))
    has_other_servers = options.setting_sources != [] and not options.strict_mcp_config
    if has_other_servers or not isinstance(options.mcp_servers, dict):
        prefixes = tuple(_mcp_tool(name, "") for name in servers)
        yield from (pattern for pattern in patterns if pattern.startswith("mcp__") and not pattern.startswith(prefixes))


def _list_tools(server: Any) -> list[str] | None:
    """Return the tools of an in-process server, or None if it lists them only within a session."""
    with ThreadPoolExecutor(1) as pool:  # The calling thread may already run an event loop.
        try:
            listing = pool.submit(asyncio.run, server.get_request_handler("tools/list").handler(None, None)).result()
            return [tool.name for tool in listing.tools]
        except (AttributeError, TypeError, RuntimeError):
            return None


def _mcp_tool(server: str, tool: str) -> str:
    """Return Claude Code's name for the tool of an MCP server."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", f"mcp__{server}__{tool}")


def _json(arguments: Any) -> str:
    return json.dumps(arguments, sort_keys=True)


def _decision(decision: str, reason: str) -> dict[str, Any]:
    output = {"permissionDecision": decision, "permissionDecisionReason": reason}
    return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **output}}

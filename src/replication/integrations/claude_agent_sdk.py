"""Claude Agent SDK: `query(prompt=task, options=with_gate(ClaudeAgentOptions(...), gate, "agent-7"))`.

If the gate denies the agent, each tool call is denied with the reason, so that the agent can explain why it stopped. By
default a failing hook lets the call through, so the hook uses `on_failure="block"`. A Claude Code version that does not
support this option fails to connect.

A sub-agent is named `agent-7/TYPE/ID`, so a hold can apply to one sub-agent or to all sub-agents of a type. Hooks
cannot see which sub-agent started another, so all sub-agents are direct descendants of `agent-7`.

Permits are requested in the same hook, because `can_use_tool` is not called for tools that the settings allow. A call
that needs human approval is deferred: the run ends, with the call in `ResultMessage.deferred_tool_use`. You can resume
the run at any time (`resume=`). Resuming grants nothing: the call is deferred again until the approvers have decided.
If parallel calls were deferred, Claude Code resumes only the last call. It never resumes the calls of sub-agents, so
those calls block instead.

Claude Code ignores "defer" if it receives several calls in one batch, and would then run an allowed tool. A second hook
therefore returns "ask", which sends the call to `can_use_tool`, where it waits. Your own `can_use_tool` callback runs
first. Your own hooks must not change the input of these tools or allow a `PermissionRequest` for them.
"""

from __future__ import annotations

import asyncio
import json
import warnings
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, Unpack

from claude_agent_sdk import (
    CanUseToolShadowedWarning,
    ClaudeAgentOptions,
    HookMatcher,
    PermissionResultAllow,
    PermissionResultDeny,
)

from replication.consensus.families import descendant
from replication.errors import AgentBlockedError, PermitDeniedError, PermitPendingError
from replication.gate.gate import Gate
from replication.integrations._common import PermitOptions, ToolFilter
from replication.schema.voting_rules import MAX_LIFETIME_MS

__all__ = ["name_of", "with_gate"]

MAX_CALLS: Final = 1024
"""The maximum number of calls tracked between the hook and `can_use_tool`. Most calls never reach the callback."""


def with_gate(
    options: ClaudeAgentOptions, gate: Gate, agent: str, **permit_options: Unpack[PermitOptions]
) -> ClaudeAgentOptions:
    """Return a copy of `options` that lets `agent` call tools only while the gate allows it."""
    checks = _ToolChecks(gate, agent, ToolFilter(**permit_options), options.can_use_tool)
    hooks = dict(options.hooks or {})
    seconds = MAX_LIFETIME_MS / 1000 if permit_options else None  # The longest possible wait for approvers.
    matcher = HookMatcher(hooks=[checks.check_call, checks.force_prompt], timeout=seconds, on_failure="block")
    hooks["PreToolUse"] = [matcher, *hooks.get("PreToolUse", ())]
    if not permit_options:
        return replace(options, hooks=hooks)
    # The SDK would warn that the callback misses allowed tools, but the hook covers them.
    if options.can_use_tool is None:
        warnings.filterwarnings("ignore", category=CanUseToolShadowedWarning)
    return replace(options, hooks=hooks, can_use_tool=checks.can_use_tool)


def name_of(agent: str, call: Mapping[str, Any]) -> str:
    """Return the name of the agent or sub-agent that makes a tool call, given the input of a hook."""
    if not call.get("agent_id"):  # the main thread may have a type too, but has no id
        return agent
    return descendant(agent, call.get("agent_type") or "subagent", call["agent_id"])


class _ToolChecks:
    """Two concurrent `PreToolUse` hooks, and a `can_use_tool` callback that wraps the application's own callback."""

    def __init__(self, gate: Gate, agent: str, tool_filter: ToolFilter, app_callback: Any) -> None:
        self._gate = gate
        self._agent = agent
        self._filter = tool_filter
        self._app_callback = app_callback
        self._deferred = defaultdict[str, asyncio.Future[bool]](asyncio.Future)
        """Whether `check_call` deferred each call. `force_prompt` waits for this result."""
        self._passed: dict[str, tuple[Mapping[str, Any], bool]] = {}
        """The calls that `check_call` did not deny, by ID, and whether each still awaits human approval."""

    async def check_call(self, call: Any, call_id: Any, _context: Any) -> Any:
        deferred = self._deferred[_key(call)]
        waits = False
        try:
            await self._admit(call, call["tool_input"], wait=self._filter.wait or bool(call.get("agent_id")))
        except PermitPendingError:
            waits = True
        except (PermitDeniedError, AgentBlockedError) as error:
            return _decision("deny", str(error))
        finally:
            if not deferred.done():
                deferred.set_result(waits)
        self._passed[call_id] = call, waits
        if len(self._passed) > MAX_CALLS:
            del self._passed[next(iter(self._passed))]
        return (
            _decision("defer", "the call is waiting for human approval") if waits else {}
        )  # not "allow": the settings still count

    async def force_prompt(self, call: Any, _call_id: Any, _context: Any) -> Any:
        try:
            return (
                _decision("ask", "the call is waiting for human approval") if await self._deferred[_key(call)] else {}
            )
        finally:
            del self._deferred[_key(call)]

    async def can_use_tool(self, tool: str, arguments: dict[str, Any], context: Any) -> Any:
        call, waits = self._passed.pop(context.tool_use_id, (None, False))
        if self._app_callback is None and not waits:
            return PermissionResultDeny(message=f"{tool} is not among the allowed tools")
        result = await self._app_callback(tool, arguments, context) if self._app_callback else PermissionResultAllow()
        if not isinstance(result, PermissionResultAllow):
            return result
        if call is None or call["tool_name"] != tool:
            return PermissionResultDeny(message=f"this call of {tool} did not pass through the Agent Consensus hook")
        final = arguments if result.updated_input is None else result.updated_input
        try:
            if waits or final != call["tool_input"]:
                await self._admit(call, final, wait=True)
            self._gate.require(name_of(self._agent, call))  # The application's callback may have taken hours.
        except (PermitDeniedError, AgentBlockedError) as error:
            return PermissionResultDeny(message=str(error))
        return result

    async def _admit(self, call: Mapping[str, Any], arguments: dict[str, Any], wait: bool) -> None:
        agent = name_of(self._agent, call)
        tool = call["tool_name"]
        self._gate.require(agent)
        if permits := self._filter.client_for(tool):
            call_id = f"{call['session_id']} {call['tool_use_id']}"
            await permits.apermit(agent, tool, arguments, wait=wait, call_id=call_id, context=self._filter.context)


def _key(call: Mapping[str, Any]) -> str:
    return json.dumps([call.get(part) for part in ("session_id", "agent_id", "tool_use_id", "tool_name", "tool_input")])


def _decision(decision: str, reason: str) -> Any:
    output = {"permissionDecision": decision, "permissionDecisionReason": reason}
    return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **output}}

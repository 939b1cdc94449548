"""Claude Agent SDK: `query(prompt=task, options=guarded(ClaudeAgentOptions(...), gate, "agent-7"))`.

Each tool call is denied, with the reason, so that the agent can say why it stops. A hook that fails would let the call
through: `on_failure="block"` turns that round, and a Claude Code that is too old for it refuses to connect.

A sub-agent is named `agent-7/TYPE/ID`, so a decision can be about one of them or all of a type. Hooks are not told
which sub-agent started another: those stand side by side below `agent-7`.

Permits are asked for in the same hook, since `can_use_tool` never hears of tools that the settings allow. A call that
waits for approvers is deferred: the run ends, with the call in `ResultMessage.deferred_tool_use`. Resume it at any time
(`resume=`): that allows nothing, and it is deferred again until they have decided. Of calls that were deferred side by
side, Claude Code resumes only the last. Calls of sub-agents, which it would not resume at all, wait in place.

Claude Code ignores "defer" when several calls reach it in one piece, and would then run an allowed tool. So a second
hook says "ask", which brings the call to `can_use_tool`, where it waits. Your own `can_use_tool` is asked first. Hooks
of yours must neither change the input of such tools nor allow a `PermissionRequest` for them.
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
from replication.gate.gate import Gate, GateClosedError
from replication.integrations._common import AskOptions, ToolFilter
from replication.schema.permits import PermitDeniedError, PermitPendingError
from replication.schema.voting_rules import LONGEST_LIFE_MS

MAX_CALLS: Final = 1024
"""Calls that are remembered on their way from the hook to `can_use_tool`, where most never arrive."""


def guarded(options: ClaudeAgentOptions, gate: Gate, agent: str, **how: Unpack[AskOptions]) -> ClaudeAgentOptions:
    """A copy of `options` with which `agent` calls tools only while the gate is open for it."""
    guard = _ToolChecks(gate, agent, ToolFilter(**how), options.can_use_tool)
    hooks = dict(options.hooks or {})
    seconds = LONGEST_LIFE_MS / 1000 if how else None  # as long as approvers may take
    ours = HookMatcher(hooks=[guard.judge, guard.insist], timeout=seconds, on_failure="block")
    hooks["PreToolUse"] = [ours, *hooks.get("PreToolUse", ())]
    if not how:
        return replace(options, hooks=hooks)
    if options.can_use_tool is None:  # the SDK would warn that ours misses allowed tools, which the hook sees
        warnings.filterwarnings("ignore", category=CanUseToolShadowedWarning)
    return replace(options, hooks=hooks, can_use_tool=guard.can_use_tool)


def name_of(agent: str, call: Mapping[str, Any]) -> str:
    """The name of whoever makes a call, given as the input of a hook: `agent` or one of its sub-agents."""
    if not call.get("agent_id"):  # the main thread may have a type too, but has no id
        return agent
    return descendant(agent, call.get("agent_type") or "subagent", call["agent_id"])


class _ToolChecks:
    """Two hooks, which Claude Code calls side by side, and `can_use_tool` around the application's `own`."""

    def __init__(self, gate: Gate, agent: str, asking: ToolFilter, own: Any) -> None:
        self._gate = gate
        self._agent = agent
        self._asking = asking
        self._own = own
        self._deferred = defaultdict[str, asyncio.Future[bool]](asyncio.Future)
        """What `judge` tells `insist`."""
        self._passed: dict[str, tuple[Mapping[str, Any], bool]] = {}
        """Calls that `judge` has not denied, by id, and whether they still wait for approvers."""

    async def judge(self, call: Any, call_id: Any, _context: Any) -> Any:
        told = self._deferred[_key(call)]
        waits = False
        try:
            await self._admit(call, call["tool_input"], wait=self._asking.wait or bool(call.get("agent_id")))
        except PermitPendingError:
            waits = True
        except (PermitDeniedError, GateClosedError) as error:
            return _decision("deny", str(error))
        finally:
            if not told.done():
                told.set_result(waits)
        self._passed[call_id] = call, waits
        if len(self._passed) > MAX_CALLS:
            del self._passed[next(iter(self._passed))]
        return _decision("defer", "it waits for approvers") if waits else {}  # not "allow": the settings still count

    async def insist(self, call: Any, _call_id: Any, _context: Any) -> Any:
        try:
            return _decision("ask", "it waits for approvers") if await self._deferred[_key(call)] else {}
        finally:
            del self._deferred[_key(call)]

    async def can_use_tool(self, tool: str, arguments: dict[str, Any], context: Any) -> Any:
        call, waits = self._passed.pop(context.tool_use_id, (None, False))
        if self._own is None and not waits:
            return PermissionResultDeny(message=f"{tool} is not among the allowed tools")
        answer = await self._own(tool, arguments, context) if self._own else PermissionResultAllow()
        if not isinstance(answer, PermissionResultAllow):
            return answer
        if call is None or call["tool_name"] != tool:
            return PermissionResultDeny(message=f"the guard does not know this call of {tool}")
        final = arguments if answer.updated_input is None else answer.updated_input
        try:
            if waits or final != call["tool_input"]:
                await self._admit(call, final, wait=True)
            self._gate.require(name_of(self._agent, call))  # the application may have asked somebody, for hours
        except (PermitDeniedError, GateClosedError) as error:
            return PermissionResultDeny(message=str(error))
        return answer

    async def _admit(self, call: Mapping[str, Any], arguments: dict[str, Any], wait: bool) -> None:
        agent = name_of(self._agent, call)
        tool = call["tool_name"]
        self._gate.require(agent)
        if monitors := self._asking.monitors_for(tool):
            call_id = f"{call['session_id']} {call['tool_use_id']}"
            await monitors.apermit(agent, tool, arguments, wait=wait, call_id=call_id, context=self._asking.context)


def _key(call: Mapping[str, Any]) -> str:
    return json.dumps([call.get(part) for part in ("session_id", "agent_id", "tool_use_id", "tool_name", "tool_input")])


def _decision(decision: str, reason: str) -> Any:
    said = {"permissionDecision": decision, "permissionDecisionReason": reason}
    return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **said}}

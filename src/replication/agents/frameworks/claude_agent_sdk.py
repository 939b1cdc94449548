"""Claude Agent SDK: `ClaudeAgentOptions(hooks=gate_hooks(gate, "agent-7"))`.

Each tool call is denied, with the reason, so that the agent can say why it stops. A hook that fails would let the call
through: `on_failure="block"` turns that round, and a Claude Code that is too old for it refuses to connect.

A sub-agent is named `agent-7/TYPE/ID`, so a decision can be about one of them or all of a type. Hooks are not told
which sub-agent started another: those stand side by side below `agent-7`.

Permits are asked for in the same hook, which waits for people in place. (`can_use_tool` is not called for tools that
the settings allow, so it could not insist on a permit.)
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Unpack

from claude_agent_sdk import HookMatcher

from replication.agents.frameworks.asking import Asking, AskOptions
from replication.agents.gate import Gate
from replication.consensus.families import descendant
from replication.identity.rules import LONGEST_LIFE_MS
from replication.permits import PermitRefusedError


def name_of(agent: str, call: Mapping[str, Any]) -> str:
    """The name of whoever makes a call, given as the input of a hook: `agent` or one of its sub-agents."""
    if not call.get("agent_id"):  # the main thread may have a type too, but has no id
        return agent
    return descendant(agent, call.get("agent_type") or "subagent", call["agent_id"])


def gate_hooks(gate: Gate, agent: str, **options: Unpack[AskOptions]) -> dict[Any, list[HookMatcher]]:
    """Hooks that let `agent` call tools only while the gate is open for it."""
    asking = Asking(**options)

    async def check(call: Any, _tool_use_id: str | None, _context: Any) -> Any:
        answer = gate.check(name_of(agent, call))
        reason = f"{answer.target} may not run: {answer.why}"
        if answer.is_open:
            try:
                if monitors := asking.monitors_for(call.get("tool_name", "")):
                    await monitors.apermit(answer.target, call["tool_name"], call["tool_input"], context=asking.context)
                return {}  # not "allow": the user's own settings still count
            except PermitRefusedError as error:
                reason = str(error)
        denial = {"permissionDecision": "deny", "permissionDecisionReason": reason}
        return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **denial}}

    seconds = LONGEST_LIFE_MS / 1000 if options else None  # as long as people may take
    return {"PreToolUse": [HookMatcher(hooks=[check], timeout=seconds, on_failure="block")]}

"""Claude Agent SDK: `ClaudeAgentOptions(hooks=gate_hooks(gate, "agent-7"))`.

Each tool call is denied, with the reason, so that the agent can say why it stops. A hook that fails would let the call
through: `on_failure="block"` turns that round, and a Claude Code that is too old for it refuses to connect.
"""

from __future__ import annotations

from typing import Any

from claude_agent_sdk import HookMatcher

from replication.agents.gate import Gate


def gate_hooks(gate: Gate, agent: str) -> dict[Any, list[HookMatcher]]:
    """Hooks that let `agent` call tools only while the gate is open for it."""

    async def check(_input: Any, _tool_use_id: str | None, _context: Any) -> Any:
        answer = gate.check(agent)
        if answer.is_open:
            return {}
        denial = {"permissionDecision": "deny", "permissionDecisionReason": f"{agent} may not run: {answer.why}"}
        return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **denial}}

    return {"PreToolUse": [HookMatcher(hooks=[check], on_failure="block")]}

"""The documented `acp gate` hook in the real Claude Code."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from tests.clients.coding_agents import ClaudeCode, Script
from tests.docs.pages import DOCS, code_blocks
from tests.support.enforcer.fleet import Fleet


def test_gate_hook_blocks_tools_of_claude_code_after_a_quarantine(
    program: Callable[[str], Path], clients_path: str, tmp_path: Path
) -> None:
    program(ClaudeCode.program)
    fleet = Fleet(tmp_path)
    [settings] = (text for language, text in code_blocks(DOCS / "agents/python.md") if language == "json")

    def touch(name: str, expected: str = "") -> Script:
        assert expected in (yield "Bash", {"command": f"touch {name}"})

    with ExitStack() as stack:
        agent = ClaudeCode(tmp_path, clients_path, stack)
        (agent.project / ".claude").mkdir()
        (agent.project / ".claude/settings.json").write_text(settings.replace("/path/to/cluster", str(tmp_path)))
        agent.run(touch("before"))
        fleet.decide("quarantine", "claude")
        agent.run(touch("after", expected="quarantined"))
    assert {file.name for file in agent.project.iterdir()} == {".claude", "before"}

"""Tests that the fault injection guide and the generated reference match the harness."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import typer
from tests.harness.fault_reference import render_reference

from acp_harness.__main__ import COMMANDS
from acp_harness.faults.checks import CHECKS
from acp_harness.faults.scenario import FAULT_KINDS, find_scenario, load_scenarios, scenario_directory
from replication.cli.common.main import application

GUIDE = (Path(__file__).parents[2] / "deploy/docs/cluster/fault-injection.md").read_text(encoding="utf-8")


def code_blocks(language: str) -> list[str]:
    """Return the content of the guide's fenced code blocks in the given language."""
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE, flags=re.MULTILINE | re.DOTALL)


GUIDE_COMMANDS = re.findall(r"(?:^|`)(acp-harness [^`\n]+)", GUIDE.replace("\\\n", ""), flags=re.MULTILINE)


@pytest.fixture
def example_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Save the guide's example scenario in a temporary working directory, as the guide instructs."""
    text = code_blocks("toml")[0]
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "slow-network.toml"
    path.write_text(text, encoding="utf-8")
    return path


def test_guide_example_scenario_loads(example_file: Path) -> None:
    scenario = find_scenario(str(example_file))
    assert scenario.name == example_file.stem
    assert [fault.kind for fault in scenario.faults] == ["latency", "partition"]


def test_guide_shows_every_scenario_command() -> None:
    assert {line.split()[1] for line in GUIDE_COMMANDS} >= {*COMMANDS["Fault scenarios"], "simulate", "fuzz"}


@pytest.mark.usefixtures("example_file")
@pytest.mark.parametrize("line", GUIDE_COMMANDS)
def test_guide_command_parses_and_names_existing_scenarios(line: str) -> None:
    _, name, *arguments = shlex.split(line)
    group: Any = typer.main.get_command(application([name], COMMANDS))
    context = group.commands[name].make_context(name, arguments)
    for scenario in context.params.get("names") or ():
        find_scenario(scenario)


def test_reference_lists_every_fault_kind_key_check_and_scenario() -> None:
    reference = render_reference()
    for name, kind in FAULT_KINDS.items():
        before, _, after = reference.partition(f"#### `{name}`\n")
        section = after.partition("\n#")[0]
        group = before.rpartition("\n### ")[2].partition("\n#")[0]
        assert section.strip(), name
        for key in kind.settings():
            is_shared = f"`{key}`" in section.partition("Takes ")[2] and f"| `{key}` |" in group
            assert is_shared or f"- `{key}` (" in section, (name, key)
    for name in (*CHECKS, *(scenario.name for scenario in load_scenarios(scenario_directory()))):
        assert f"| `{name}` |" in reference


def test_guide_links_to_existing_reference_headings() -> None:
    headings = {text.lower().replace(" ", "-") for text in re.findall(r"^#+ (.*)", render_reference(), re.MULTILINE)}
    anchors = set(re.findall(r"fault-scenarios\.md#([a-z-]+)", GUIDE))
    assert anchors
    assert anchors <= headings

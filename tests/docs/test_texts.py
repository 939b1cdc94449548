"""What approvers read about the project is so: commands, files, headings and the code in it."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import pytest
import typer
import yaml

from acp_harness.__main__ import COMMANDS as LAB_COMMANDS
from replication import node
from replication.cli.main import COMMANDS, ExitCode, application

ROOT = Path(__file__).parents[2]
HANDBOOK = ROOT / "deploy" / "README.md"
FOR_AGENTS = ROOT / "deploy" / "agents.md"
CONTROLS = ROOT / "deploy" / "controls.md"
MAP = ROOT / "src" / "README.md"
TEXTS = (
    ROOT / "README.md",
    HANDBOOK,
    FOR_AGENTS,
    CONTROLS,
    MAP,
    *(ROOT / "deploy" / name for name in ("approvers.md", "permits.md")),
)

each_text = pytest.mark.parametrize(
    "path", TEXTS, ids=["overview", "handbook", "agents", "controls", "map", "approvers", "permits"]
)


def commands(text: str) -> Iterator[list[str]]:
    """The words of each command `acp ...` in a text, in code blocks and between backticks."""
    lines = [line for line in text.splitlines() if re.match(r" {4}|acp |for |export ", line)]
    spans = [span.replace("\n", " ") for span in re.findall(r"`(acp(?:-lab)? [^`]+)`", text)]
    for line in (*lines, *spans):
        for part in re.split(r"[;&|]|\$\(|\bdo\b|-- (?=acp)", re.sub(r"(^|\s)#.*", "", line)):
            if part.strip().startswith(("acp ", "acp-harness ")):
                yield shlex.split(part)


@each_text
def test_commands_are_as_acp_knows_them(path: Path) -> None:
    tables = {"acp": COMMANDS, "acp-harness": LAB_COMMANDS}
    programs: dict[str, Any] = {name: typer.main.get_command(application(None, one)) for name, one in tables.items()}
    found = list(commands(path.read_text(encoding="utf-8")))
    assert len(found) > 2
    for words in found:
        command = programs[words[0]]
        rest = words[1:]
        while rest and getattr(command, "commands", None):
            assert rest[0] in command.commands or rest[0].startswith("-"), words
            command = command.commands.get(rest[0], command)
            rest = rest[1:]
        known = {name for option in command.params for name in option.opts} | {"--help", "--"}
        assert {word.split("=")[0] for word in rest if word.startswith("--")} <= known, words


def test_every_command_is_named_somewhere() -> None:
    text = "".join(path.read_text(encoding="utf-8") for path in TEXTS)
    verbs = {name.split()[0] for group in COMMANDS.values() for name in group}
    assert {verb for verb in verbs if not re.search(rf"\bacp {verb}\b", text)} == set()


def test_exit_codes_are_all_explained() -> None:
    table = HANDBOOK.read_text(encoding="utf-8").split("| exit code | meaning |\n|---|---|\n")[1].split("\n\n")[0]
    listed = re.findall(r"^\| (\d+) \| \S.* \|$", table, re.MULTILINE)
    assert [int(code) for code in listed] == sorted(ExitCode)


@each_text
def test_files_that_are_named_exist(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    linked = re.findall(r"(?:\]\(|src(?:set)?=\")([^)#:\"]+)[)\"]", text)
    assert [name for name in linked if not (path.parent / name).exists()] == []
    modules = re.findall(r"`([a-z_]+(?:/[a-z_]+\.py|/|\.py))`", text)
    here = (ROOT / "src" / "replication", ROOT, path.parent)
    assert [name for name in modules if not any((directory / name).exists() for directory in here)] == []


def test_tests_that_prove_a_control_exist() -> None:
    tests = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    rows = re.findall(r"^\| \d.*", CONTROLS.read_text(encoding="utf-8"), re.MULTILINE)
    assert len(rows) > 15
    for row in rows:
        named = re.findall(r"`(test_\w+)`", row)
        assert named, row
        assert [name for name in named if f"def {name}(" not in tests] == []


def test_the_map_has_every_part() -> None:
    parts = {
        f"{item.name}/" if item.is_dir() else item.name
        for item in (ROOT / "src" / "replication").iterdir()
        if not item.name.startswith("_") and (item.suffix == ".py" or item.is_dir())
    }
    listed = set(re.findall(r"`([a-z0-9_]+(?:/|\.py))`", MAP.read_text(encoding="utf-8")))
    assert parts - listed == set()


def test_the_example_of_a_session_works() -> None:
    examples = re.findall(r"```python\n(.*?)```", FOR_AGENTS.read_text(encoding="utf-8"), re.DOTALL)
    (example,) = (text for text in examples if "ConsensusProtocol([" in text)
    names: dict[str, Any] = {}
    exec(example, names)
    assert names["session"].get_proposal(names["proposal_id"]).status == "executed"


def test_alerts_name_sections_of_the_handbook() -> None:
    headings = set(re.findall(r"^#+ (.*)$", HANDBOOK.read_text(encoding="utf-8"), re.MULTILINE))
    (group,) = yaml.safe_load((ROOT / "deploy" / "monitoring" / "alerts.yaml").read_text(encoding="utf-8"))["groups"]
    runbooks = [rule["annotations"]["runbook"] for rule in group["rules"]]
    named = [
        text.removeprefix("deploy/README.md: ").rstrip(".").split(", ")
        for text in runbooks
        if text.startswith("deploy/")
    ]
    assert len(named) > 5
    assert {name for names in named for name in names} <= headings


def unquoted(source: str) -> list[str]:
    """Paths in f-strings that stand in a command and are not quoted for the shell."""
    found = []
    for string in (one for one in ast.walk(ast.parse(source)) if isinstance(one, ast.JoinedStr)):
        before = ""
        for part in string.values:
            if isinstance(part, ast.Constant):
                before += str(part.value)
            elif isinstance(part, ast.FormattedValue):
                value = ast.unparse(part.value)
                is_command = re.search(r"(?:\b(?:acp|chmod) |export )[^.;,]*$", before)
                if is_command and re.search(
                    r"\b(?:directory|node_dir|directory|file|output|path|key)\b(?!\.name)", value
                ):
                    found += [] if value.startswith("quoted(") else [value]
    return found


def test_paths_in_commands_to_copy_are_quoted() -> None:
    found = {path.name: unquoted(path.read_text("utf-8")) for path in (ROOT / "src" / "replication").rglob("*.py")}
    assert {name: paths for name, paths in found.items() if paths} == {}
    assert unquoted('f"Start it: acp up --dir {directory}"') == ["directory"]


def test_the_way_of_a_vote_has_the_names_of_the_code() -> None:
    named = re.findall(r"`?\b((?:\w+\.)*\w+\.\w+)\b(?=`| {2})", (node.__doc__ or "").split("The way of one vote")[1])
    assert len(named) > 18
    for name in named:
        resolve_name(f"replication.{name}")


PRODUCT = ROOT / "src" / "replication"
TELLTALES = {
    "a field in `acp show`": r'"outlook": |class ProposalInfo\(Struct|api\.ProposalInfo,$',
    "a reason to suspect a coordinator": r"def _grounds\(",
    "a rule for a quorum": r"\* [\w.]*quorum_fraction|- 1\) // 3",
    "a kind of signed record": r'case .*VerdictRoot|\| VerdictRoot|, VerdictRoot:|data\.record, VerdictRoot|^ +"genesis",',
    "an event of notifications": r"\bOccasion\b",
    "a command of `acp`": r"\.doctor:doctor",
}
"""For each change in the map, what shows that a module handles something of that kind today."""


@pytest.mark.parametrize("change", TELLTALES)
def test_the_map_names_every_place_of_a_change(change: str) -> None:
    (row,) = (line for line in MAP.read_text(encoding="utf-8").splitlines() if line.startswith(f"| {change} |"))
    named = re.findall(r"`(\w+(?:\.\w+)+)`", row)
    for name in named:
        resolve_name(f"replication.{name}")
    assert all((ROOT / file).exists() for file in re.findall(r"`(tests/\S+)`", row))
    involved = [
        ".".join(path.relative_to(PRODUCT).with_suffix("").parts)
        for path in PRODUCT.rglob("*.py")
        if re.search(TELLTALES[change], path.read_text(encoding="utf-8"), re.MULTILINE)
    ]
    assert involved
    assert [module for module in involved if not any(name.startswith(f"{module}.") for name in named)] == []


@pytest.mark.parametrize("package", sorted({path.parent.name for path in PRODUCT.glob("*/__init__.py")} - {"v1"}))
def test_the_docstring_of_a_package_names_each_module_and_none_that_is_gone(package: str) -> None:
    text = ast.get_docstring(ast.parse((PRODUCT / package / "__init__.py").read_text(encoding="utf-8"))) or ""
    named = set(re.findall(r"`(\w+)[`.]", text))
    if package == "cli":
        named |= {place[1:].partition(":")[0] for rows in COMMANDS.values() for place, _ in rows.values()}
    assert {path.stem for path in (PRODUCT / package).glob("[!_]*.py")} - named == set()
    assert set(re.findall(r"^\* `(\w+)`", text, re.MULTILINE)) <= {path.stem for path in (PRODUCT / package).iterdir()}

"""Every test belongs to a target that CI, `make extended`, `make engines` or `make soak` runs."""

from __future__ import annotations

import re
import shlex
import subprocess
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
DEFAULT_PATHS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]["testpaths"]


class Selection(NamedTuple):
    """The paths and the marker expression of one pytest command."""

    paths: list[Path]
    expression: str
    has_few_examples: bool

    def includes(self, file: Path, *, marker: str, hypothesis: bool) -> bool:
        """Return whether the command runs, in full, a test in `file` that has the given markers."""
        is_marked = eval(self.expression, {"slow": False, "external": False, marker: True, "hypothesis": hypothesis})
        return is_marked and any(map(file.is_relative_to, self.paths)) and not (hypothesis and self.has_few_examples)


def selections(target: str, settings: str) -> list[Selection]:
    """Return the pytest commands of a target. A command that leaves out tests by name or by path does not count."""
    command = ["make", "--dry-run", target, *shlex.split(settings), "OTHER_PYTHONS="]
    recipe = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    found = []
    for before, arguments in re.findall(r"^(.*) -m pytest (.*)$", recipe, re.M):
        words = shlex.split(arguments)
        if not any(word.startswith(("-k", "--ignore", "--deselect")) for word in words):
            expressions = [words[index + 1] for index, word in enumerate(words) if word == "-m"]
            paths = [Path(word) for word in [word for word in words if word.startswith("tests")] or DEFAULT_PATHS]
            found.append(Selection(paths, ["True", *expressions][-1], "HYPOTHESIS_PROFILE=quick" in before + settings))
    return found


@pytest.fixture(scope="module")
def commands() -> list[Selection]:
    """Return the pytest commands of all tiers."""
    suites = re.findall(r"^ *((?:[A-Z_]+=.* )?)suite ([a-z-]+)", (ROOT / ".ci/run").read_text(), re.M)
    suites += [("", target) for target in ("extended", "floors", "engines", "soak")]
    # These two targets start their tests through a second target, which a dry run does not reach.
    inner = {"first-run": "test", "floors": "floor-tests"}
    return [item for settings, target in suites for item in selections(inner.get(target, target), settings)]


@pytest.mark.parametrize("hypothesis", [False, True])
@pytest.mark.parametrize("marker", ["none", "slow", "external"])
def test_every_test_file_belongs_to_a_tier(commands: list[Selection], marker: str, hypothesis: bool) -> None:
    files = [path.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_*.py")]
    unlisted = Path("tests/unlisted/test_example.py")
    assert [
        file
        for file in (*files, unlisted)
        if not any(command.includes(file, marker=marker, hypothesis=hypothesis) for command in commands)
    ] == [unlisted]

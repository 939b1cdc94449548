"""Every test runs in the tier that the rule gives it, and the program that runs a tier loses no failure."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import tomllib
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest
from tests.conftest import tier_of
from tests.support.admin.issuer import wait_for
from tests.support.environment import require_programs

ROOT = Path(__file__).parents[2]
DEFAULT_PATHS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]["testpaths"]
DIRECTORIES = sorted({file.relative_to(ROOT).parts[1] for file in (ROOT / "tests").rglob("test_*.py")})

INNER_TARGETS = {"unprivileged": "portable", "floors": "floor-tests"}
"""These suites start their tests through a second target, which a dry run does not reach."""

NO_SUITES = ("nice", "pythons", "coverage", "sqlite")
"""A priority, and the suites that only repeat tests under other conditions."""


@cache
def recipe(target: str) -> str:
    return subprocess.check_output(["make", "--dry-run", target], cwd=ROOT, text=True).replace("\\\n", " ")


def suites(tier: str) -> list[str]:
    """Return the targets of a tier, including those of the tiers before it."""
    if tier == "quick":
        return ["test"]
    names = re.findall(r"[a-z]+", recipe(tier).partition("tier.py")[2].partition(tier)[2])
    later = [*suites("check"), "engines", "soak-cluster"] if tier == "extended" else []
    return [INNER_TARGETS.get(name, name) for name in (*names, *later) if name not in NO_SUITES]


def selects(target: str, directory: str, markers: set[str]) -> bool:
    """Return whether a pytest command of the target runs a test that has these markers, anywhere in a directory."""
    for arguments in re.findall(r" -m pytest ([^;\n]*)", recipe(target)):
        words = shlex.split(arguments)
        paths = [word for word in words if word.startswith("tests")]
        expression = words[words.index("-m") + 1] if "-m" in words else "True" if paths else "quick"
        is_marked = eval(expression, {}, defaultdict(bool, dict.fromkeys(markers, True)))
        if is_marked and f"tests/{directory}" in (paths or DEFAULT_PATHS):
            return True
    return False


@pytest.mark.parametrize("markers", [set(), {"slow"}, {"external"}, {"slow", "external"}], ids=sorted)
def test_every_directory_has_a_suite_in_the_tier_of_each_of_its_tests(markers: set[str]) -> None:
    def is_run(directory: str) -> bool:
        given = markers | {"external"} if directory == "system" else markers
        tier = tier_of(directory, given)
        return any(selects(suite, directory, {*given, tier}) for suite in suites(tier))

    assert [directory for directory in (*DIRECTORIES, "unlisted") if not is_run(directory)] == ["unlisted"]


def test_check_runs_the_quick_tests_and_all_end_to_end_tests_without_root() -> None:
    assert "portable" in suites("check")
    for directory in ("unit", "smoke", "integration", "e2e", "docs", "deploy", "harness"):
        assert selects("portable", directory, {tier_of(directory, ())})


def test_help_lists_ten_targets_and_the_contributing_guide_lists_the_others() -> None:
    shown = re.findall(r"^make (\S+)", subprocess.check_output(["make", "help"], cwd=ROOT, text=True), re.M)
    guide = (ROOT / ".github/CONTRIBUTING.md").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))
    assert len(shown) == 10
    internal = {"floor-tests", "compatibility-tests", "coverage-tests"}
    assert {target for target in targets - {*shown} if not re.search(f"`(make )?{target}`", guide)} == internal


def run_probe(tmp_path: Path, directory: str, source: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run a test module in a directory of its own, below a copy of tests/conftest.py."""
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    (tmp_path / directory).mkdir()
    (tmp_path / directory / "test_probe.py").write_text(source)
    command = [sys.executable, "-m", "pytest", *options, "-c", "pyproject.toml", "--confcutdir", str(tmp_path)]
    command += ["--basetemp", str(tmp_path / "run"), str(tmp_path / directory)]
    environment = {name: value for name, value in os.environ.items() if name != "TESTS_SEED"}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("directory", "marker", "result"),
    [("unit", "slow", "1 passed"), ("e2e", "slow", "cannot have"), ("unit", "check", "cannot have")],
)
def test_marker_moves_a_test_only_as_the_rule_allows(tmp_path: Path, directory: str, marker: str, result: str) -> None:
    case = f"pytest.param(1, marks=pytest.mark.{marker})"
    source = f"import pytest\n@pytest.mark.parametrize('n', [{case}])\ndef test_nothing(n): pass"
    run = run_probe(tmp_path, directory, source, "-n1", "-m", "check")
    assert (result in run.stdout, run.returncode == 0) == (True, result == "1 passed"), run.stdout


def test_workers_use_the_hypothesis_seed_that_the_header_shows(tmp_path: Path) -> None:
    source = "def test_seed(pytestconfig): assert False, f'used {pytestconfig.option.hypothesis_seed}'"
    output = run_probe(tmp_path, "unit", source, "-n1").stdout
    assert re.search(r"--hypothesis-seed=(\d+)\).*used \1\b", output, re.S), output


# ------------------------------------------------------------------------------------------------------- .ci/tier.py

MAKEFILE = """
good other:
	@echo $@ >>../ran; echo '=== 3 passed in 0.1s ==='
bad:
	@echo $@ >>../ran; echo 'FAILED tests/test_a.py::test_b'; echo 'The files of this run remain in ../run'
	@test -e ../fix
partial:
	@echo $@ >>../ran; echo 'NOT RUN: helm is not installed'
counted:
	@echo 'NOT RUN: helm is not installed (2 tests in tests/test_a.py, tests/test_b.py)'
several: partial
	@echo 'NOT RUN: helm is not installed in version 4'
pytest:
	@python -m pytest -c "$$SETTINGS" -p no:cacheprovider $$OPTIONS ../test_probe.py
edit:
	@echo $@ >>../ran; touch new.py
endless:
	@echo $@ >>../ran; test -e ../fix || exec sleep 300
"""
TIER = shlex.join([sys.executable, str(ROOT / ".ci/tier.py")])
COMMIT = "git add .; git -c user.name=Test -c user.email=test@example.com commit -q --allow-empty -m Change"


class Project:
    """A repository whose suites only record that they have run."""

    def __init__(self, parent: Path) -> None:
        require_programs("git", "nice")
        self.path = parent / "project"
        self.path.mkdir()
        (self.path / "Makefile").write_text(MAKEFILE)
        (self.path / ".ci").mkdir()
        shutil.copy(ROOT / ".ci/not-run.toml", self.path / ".ci")
        self.shell(f"git init -q; echo .reports >.gitignore; {COMMIT}")
        self._ran = parent / "ran"

    def shell(self, script: str) -> None:
        subprocess.run(["sh", "-ec", script], cwd=self.path, check=True)

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        self._ran.write_text("")
        command = [sys.executable, str(ROOT / ".ci/tier.py"), "tier", *arguments]
        environment = os.environ | {"CI": ""} | variables
        return subprocess.Popen(command, cwd=self.path, env=environment, stdout=subprocess.PIPE, text=True)

    def run(self, *arguments: str, **variables: str) -> tuple[int, str]:
        """Run a tier, and return its exit code and its summary."""
        with self.start(*arguments, **variables) as process:
            [summary] = process.communicate()[0].split("===== summary")[1:]
        return process.returncode, summary

    @property
    def ran(self) -> list[str]:
        return sorted(self._ran.read_text().split())


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.mark.external
@pytest.mark.parametrize("stages", [["bad partial good"], ["good | nice bad", "partial"]], ids=str)
def test_tier_after_a_failure_continues_and_saves_only_the_report_and_logs(project: Project, stages: list[str]) -> None:
    project.shell("mkdir -p ../run/node-1; cd ../run; touch report.xml node-1/node.log node-1/signing.pem")

    code, summary = project.run(*stages, MAKEFLAGS="i")  # As under `make -i`, which ignores errors.

    assert code == 1
    outcomes = dict(re.findall(r"^(\w+) +(\w+) in \d+ s", summary, re.M))
    assert outcomes == {"bad": "FAILED", "partial": "INCOMPLETE", "good": "passed"}
    assert all(line in summary for line in ("FAILED tests/test_a.py::test_b", "NOT RUN: helm", "3 passed"))
    with tarfile.open(project.path / ".reports/tier/bad-run.tar.gz") as archive:
        assert archive.getnames() == ["report.xml", "node-1/node.log"]


HELM_EXCUSE = '"helm is not installed" = "Helm has no build for this processor."'


@pytest.mark.external
@pytest.mark.parametrize(
    ("suite", "ci", "excuses", "expected"),
    [
        ("good", "true", "", (0, "passed")),
        ("partial", "", "", (0, "INCOMPLETE")),
        ("partial", "true", "", (1, "FAILED")),
        ("partial", "true", HELM_EXCUSE, (0, "INCOMPLETE")),
        ("counted", "true", HELM_EXCUSE, (0, "INCOMPLETE")),
        ("several", "true", HELM_EXCUSE, (1, "FAILED")),
        ("partial", "true", '"helm is not installed" = ""', (1, "FAILED")),
    ],
    ids=["complete", "laptop", "ci", "excused", "excused with count", "only one excused", "excuse without reason"],
)
def test_tier_in_ci_fails_for_each_not_run_without_an_excuse(
    project: Project, suite: str, ci: str, excuses: str, expected: tuple[int, str]
) -> None:
    (project.path / ".ci/not-run.toml").write_text(excuses)
    code, summary = project.run(suite, CI=ci)
    assert (code, *re.findall(r"^\w+ +(\w+) in \d+ s", summary, re.M)) == expected


@pytest.mark.external
@pytest.mark.parametrize(
    ("probe", "options"),
    [
        ("def test_b(): pytest.skip('no: luck')", ""),
        ("@pytest.mark.skipif(True, reason='no: luck')\ndef test_b(): pass", "-n 1"),
        ("def test_b(): pytest.importorskip('absent', reason='no: luck')", ""),
        ("def test_b(): pytest.skip('NOT RUN: no: luck')", ""),
    ],
    ids=["skip", "marker in worker", "import", "without conftest"],
)
def test_tier_in_ci_fails_for_a_test_that_pytest_skips(project: Project, probe: str, options: str) -> None:
    (project.path.parent / "test_probe.py").write_text(f"import pytest\ndef test_a(): pass\n{probe}\n")
    code, summary = project.run("pytest", CI="true", SETTINGS=str(ROOT / "pyproject.toml"), OPTIONS=options)
    assert code == 1
    assert "1 passed, 1 skipped" in summary
    assert '"no: luck"' in summary


@pytest.mark.external
@pytest.mark.parametrize(
    ("change", "options", "variables", "is_repeated"),
    [
        (":", ["--resume"], {}, False),
        (f"touch new.py; {TIER} tier --resume good; rm new.py", ["--resume"], {}, False),
        (":", [], {}, True),
        (COMMIT, ["--resume"], {}, True),
        ("echo >>Makefile", ["--resume"], {}, True),
        ("touch new.py", ["--resume"], {}, True),
        ("rm -rf .git", ["--resume"], {}, True),
        (":", ["--resume"], {"PYTEST_FLAGS": "-k name"}, True),
        (":", ["--resume"], {"FUZZ_EXECUTIONS": "1"}, True),
        (":", ["--resume"], {"MAKEFLAGS": " -- OTHER_PYTHONS=3.12"}, True),
    ],
    ids=["same", "after another run", "no resume", "commit", "edit", "new file", "no git", "flags", "fuzz", "variable"],
)
def test_tier_skips_only_a_suite_that_fully_passed_on_the_same_commit(
    project: Project, change: str, options: list[str], variables: dict[str, str], is_repeated: bool
) -> None:
    assert project.run("--resume", "good bad partial")[0] == 1
    project.shell(f"touch ../fix; {change}")

    code, summary = project.run(*options, "good bad partial", **variables)

    assert (code, project.ran) == (0, ["bad", *["good"] * is_repeated, "partial"])
    assert "3 passed" in summary


@pytest.mark.external
def test_tier_with_files_that_change_during_the_run_keeps_no_later_result(project: Project) -> None:
    assert "not committed" in project.run("--resume", "good edit other")[1]
    project.shell("rm new.py")
    project.run("--resume", "good other")
    assert project.ran == ["other"]


@pytest.mark.external
def test_tier_that_is_interrupted_fails_and_resumes(project: Project) -> None:
    with project.start("--resume", "good endless other") as process:
        wait_for(lambda: "endless" in project.ran, "the second suite")
        process.send_signal(signal.SIGTERM)
        assert re.findall(r"^(\w+) +INTERRUPTED", process.communicate()[0], re.M) == ["endless", "other"]
    assert process.returncode == 1
    project.shell("touch ../fix")

    assert (project.run("--resume", "good endless other")[0], project.ran) == (0, ["endless", "other"])


# -------------------------------------------------------------------------------------------------- .ci/first_run.py


def test_first_run_reports_a_failure_without_waiting_for_a_process_that_it_left_behind(
    capfd: pytest.CaptureFixture[str],
) -> None:
    run_and_show = runpy.run_path(str(ROOT / ".ci/first_run.py"))["run_and_show"]
    reader, writer = os.pipe()
    try:
        # `cat` keeps the script's output open until this test closes the pipe.
        result = run_and_show(f"cat <&{reader} & echo failed >&2; exit 3", pass_fds=[reader])
    finally:
        os.close(reader)
        os.close(writer)
    assert (result, capfd.readouterr().out) == ((3, "failed\n"), "failed\n")

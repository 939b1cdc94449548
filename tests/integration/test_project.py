"""Rules about the tree itself, and proof that the checks behind them can fail."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

import pytest

ROOT = Path(__file__).resolve().parents[2]
ALLOWED_AT_TOP = {
    "Makefile", "README.md", "deploy", "proto", "pyproject.toml", "requirements.lock", "src", "tests",
}  # fmt: skip
PURE_PACKAGES = ("consensus", "ordering")
IMPURE = (
    "asyncio", "logging", "os", "pathlib", "random", "secrets", "socket", "sqlite3", "threading", "time",
    "uuid",
)  # fmt: skip

NotRun = Callable[[str], NoReturn]


def run(*command: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run a tool of this Python environment; its output is for the assertion message."""
    return subprocess.run(
        [sys.executable, "-m", *command], cwd=cwd, capture_output=True, text=True, check=False, timeout=100
    )


@pytest.fixture
def need(not_run: NotRun) -> Callable[[str], None]:
    """`need("ruff")`: the tool is installed here, or the test is not run."""

    def check(module: str) -> None:
        if find_spec(module) is None:
            not_run(f"{module} is not installed in this environment")

    return check


@pytest.fixture(scope="module")
def files() -> list[Path]:
    """Files tracked or to be added, relative to the root; without git, all that are not hidden."""
    try:
        listing = subprocess.run(
            ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
            cwd=ROOT, capture_output=True, text=True, check=True,
        )  # fmt: skip
        names = [Path(name) for name in listing.stdout.splitlines()]
    except (OSError, subprocess.CalledProcessError):
        every = (path.relative_to(ROOT) for path in ROOT.rglob("*") if path.is_file())
        hidden = re.compile(r"(^|/)(\.|__pycache__|build/|[^/]*\.egg-info)")
        names = [path for path in every if not hidden.search(path.as_posix())]
    return [name for name in names if (ROOT / name).is_file()]


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of what the static checks look at, to plant violations in."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    return tmp_path


def plant(tree: Path, package: str, line: str) -> None:
    """Add `line` to a new module of `package`, or to the module itself where it is no package."""
    module = tree / f"src/replication/{package}.py"
    path = module if module.exists() else tree / "src/replication" / package / "planted.py"
    before = path.read_text() if path.exists() else ""
    path.write_text(f"{before}\n{line}\n")


# ----------------------------------------------------------------------------------------- the tree


def test_top_level_holds_only_what_the_layout_allows(files: list[Path]) -> None:
    top = {path.parts[0] for path in files}
    assert {name for name in top if not name.startswith(".")} <= ALLOWED_AT_TOP


def test_a_class_name_has_one_meaning() -> None:
    found: Counter[str] = Counter()
    for path in (ROOT / "src").rglob("*.py"):
        if "v1" not in path.parts:
            found.update(re.findall(r"^class _?(\w+)", path.read_text(encoding="utf-8"), re.MULTILINE))
    assert len(found) > 300
    assert {name for name, times in found.items() if times > 1} == set()


def test_no_python_looks_for_modules_in_the_working_directory() -> None:
    """Whoever can write there would run code in what is started: the voters of `acp up`, with their keys."""
    started = [
        line.strip()
        for path in (ROOT / "src").rglob("*.py")
        for line in path.read_text(encoding="utf-8").splitlines()
        if re.search(r"sys\.executable|\"-m\"|= .*get_context\(", line)
    ]
    assert len(started) > 4
    assert [line for line in started if 'sys.executable, "-P", "-m"' not in line] == [
        'pool = multiprocessing.get_context("spawn").Pool(workers)'  # which has the same by its environment
    ]


def test_no_file_names_a_package_index(files: list[Path]) -> None:
    # The names are put together here, so that this file does not find itself.
    hosts = ["pypi" + ".org", "python" + "hosted.org", *configured_index_hosts()]
    pattern = re.compile("|".join(map(re.escape, hosts)) + r"|https?://\S+/sim" + "ple(/|$)")
    found = [path for path in files if pattern.search((ROOT / path).read_text(errors="ignore"))]
    assert found == []


def configured_index_hosts() -> set[str]:
    """Hosts of the package indexes that this machine's pip uses, if any are set."""
    settings = run("pip", "config", "list", cwd=ROOT).stdout
    return set(re.findall(r"https?://(?:[^@/\s']*@)?([A-Za-z0-9.-]+\.[A-Za-z0-9-]+)", settings))


def test_lock_is_hashed_and_covers_every_dependency() -> None:
    lock = (ROOT / "requirements.lock").read_text()
    entries = re.findall(r"^([a-z0-9.-]+)==\S+(?: ;[^\\\n]+)?((?: \\\n    --hash=sha256:[0-9a-f]{64})*)$", lock, re.M)
    pinned = {name for name, hashes in entries if hashes}
    assert len(pinned) == len(re.findall("^[a-z]", lock, re.M))
    assert pinned >= {re.split("[=<>~ ;]", requirement)[0] for requirement in requirements()}


def requirements() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return [*project["dependencies"], *project["optional-dependencies"]["dev"]]


def test_each_runtime_dependency_has_a_floor() -> None:
    # `make floors` makes an exact pin of each, by the same pattern.
    runtime = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert [name for name in runtime if not re.match(r"[a-z0-9-]+>=[0-9.]+(,|$)", name)] == []


def test_generated_code_needs_no_more_than_the_floors() -> None:
    # Generated code refuses to be imported by a runtime older than its generator.
    floors = dict(re.findall(r"^([a-z-]+)>=([0-9.]+)", "\n".join(requirements()), re.M))
    generated = "".join(path.read_text() for path in (ROOT / "src/replication/v1").glob("*_pb2*.py"))

    assert set(re.findall(r"^# Protobuf Python Version: (.*)", generated, re.M)) == {floors["protobuf"]}


# ------------------------------------------------------------------------------ purity of the cores


@pytest.mark.parametrize("package", PURE_PACKAGES)
def test_impurity_is_found(tree: Path, package: str, need: Callable[[str], None]) -> None:
    need("ruff")
    for module in IMPURE:
        plant(tree, package, f"import {module}")
    plant(tree, package, "from datetime import datetime\nnow = datetime.now()")
    result = run("ruff", "check", "--no-cache", "--output-format=concise", f"src/replication/{package}", cwd=tree)
    banned = re.findall(r"planted\.py:.* TID251 `([a-z0-9.]+)` is banned", result.stdout)
    assert sorted(banned) == sorted([*IMPURE, "datetime.datetime.now"]), result.stdout


def test_a_command_that_prints_past_the_one_place_is_found(tree: Path, need: Callable[[str], None]) -> None:
    need("ruff")
    ways = {
        "sys.stdout": "sys.stdout.write('x')",
        "sys.stderr": "sys.stderr.write('x')",
        "typer.echo": "typer.echo('x')",
        "rich.console.Console": "rich.console.Console().print('x')",
        "logging.basicConfig": "logging.basicConfig()",
        "traceback.print_exc": "traceback.print_exc()",
    }
    plant(tree, "cli", "import logging, sys, traceback\nimport rich.console, typer\nprint('x')")
    for line in ways.values():
        plant(tree, "cli", line)
    command = ("ruff", "check", "--no-cache", "--output-format=concise", "src/replication/cli")
    result = run(*command, cwd=tree)
    assert set(re.findall(r"planted\.py:.* TID251 `([A-Za-z0-9._]+)` is banned", result.stdout)) == set(ways)
    assert re.search(r"planted\.py:.* T201 ", result.stdout)


# --------------------------------------------------------------------------------- who imports whom


def lint_imports(tree: Path) -> subprocess.CompletedProcess[str]:
    """What `lint-imports` says about the copy in `tree`, which is put first on the path."""
    code = "import sys; sys.path.insert(0, 'src'); from importlinter.cli import lint_imports_command as c; c()"
    command = [sys.executable, "-c", code, "--no-cache"]
    return subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False, timeout=100)


FORBIDDEN = {
    "report": "cli", "node": "client", "client": "node", "api": "node", "ledger": "api", "verify": "ledger",
    "ordering": "verify", "records": "ledger", "identity": "records", "forms": "identity", "consensus": "v1",
    "errors": "consensus",
}  # fmt: skip
"""For each part one that it must not know. The judge (`verify`) and the nodes' rules (`ledger`) are written apart on
purpose.
"""


def test_imports_against_the_layers_are_found(tree: Path, need: Callable[[str], None]) -> None:
    need("importlinter")
    for package, imported in FORBIDDEN.items():
        plant(tree, package, f"import replication.{imported}")
    result = lint_imports(tree)
    assert result.returncode == 1, result.stderr
    for package, imported in FORBIDDEN.items():
        line = rf"replication\.{package}(\.planted)? -> replication\.{imported}\b"
        assert re.search(line, result.stdout), (package, imported, result.stdout)


def test_a_package_outside_the_layers_is_found(tree: Path, need: Callable[[str], None]) -> None:
    need("importlinter")
    (tree / "src/replication/shortcut.py").write_text("")
    result = lint_imports(tree)
    assert result.returncode == 1
    assert "shortcut" in result.stdout + result.stderr

"""Rules for the repository itself, and proof that the static checks behind those rules can fail."""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

import h11
import pytest
from deploy import packages
from packaging.version import Version
from tests.support.environment import download_settings, program
from uvicorn.protocols.http.h11_impl import H11Protocol

import agent_consensus
import replication

ROOT = Path(__file__).resolve().parents[2]
ALLOWED_AT_TOP = {
    "Makefile", "README.md", "deploy", "proto", "pyproject.toml", "requirements.lock", "src", "tests",
}  # fmt: skip
PURE_PACKAGES = (
    "consensus",
    *(f"protocol/{name}" for name in ("ordering", "schema", "ledger", "verify")),
    "node/core",
    "node/core/tool_calls",
    "../agent_consensus/formats",
)
IMPURE = (
    "asyncio", "logging", "os", "pathlib", "random", "secrets", "socket", "sqlite3", "threading", "time",
    "uuid",
)  # fmt: skip

NotRun = Callable[[str], NoReturn]


def run(*command: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run a Python module in this environment, and capture its output."""
    return subprocess.run(
        [sys.executable, "-m", *command], cwd=cwd, capture_output=True, text=True, check=False, timeout=100
    )


@pytest.fixture
def need(not_run: NotRun) -> Callable[[str], None]:
    """Return a function that ends the test as NOT RUN unless the given module is installed."""

    def check(module: str) -> None:
        if find_spec(module) is None:
            not_run(f"{module} is not installed in this environment")

    return check


@pytest.fixture(scope="module")
def files(not_run: NotRun) -> list[Path]:
    """Return the tracked and new files, relative to the root."""
    command = [program("git"), "-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if listing.returncode:
        not_run("this directory is not a git repository")
    return [Path(name) for name in listing.stdout.split("\0") if (ROOT / name).is_file()]


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Return a copy of the source tree, in which a test can plant violations."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    return tmp_path


def plant(tree: Path, package: str, line: str) -> None:
    """Append `line` to a new module in `package`, or to the module of that name."""
    module = tree / f"src/replication/{package}.py"
    path = module if module.exists() else tree / "src/replication" / package / "planted.py"
    before = path.read_text() if path.exists() else ""
    path.write_text(f"{before}\n{line}\n")


# ----------------------------------------------------------------------------------------- the tree


@pytest.mark.external
def test_repository_top_level_contains_only_allowed_entries(files: list[Path]) -> None:
    top = {path.parts[0] for path in files}
    assert {name for name in top if not name.startswith(".")} <= ALLOWED_AT_TOP


def test_package_has_no_top_level_module_except_the_public_ones() -> None:
    assert {path.name for path in (ROOT / "src" / "replication").glob("*.py")} == {
        "__init__.py",
        "errors.py",
        "verify.py",
    }


def unquoted_paths(source: str) -> list[str]:
    """Return the path expressions that an f-string puts into a shell command without quoting them."""
    unquoted = []
    for string in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.JoinedStr)):
        before = ""
        for part in string.values:
            if isinstance(part, ast.Constant):
                before += str(part.value)
            elif isinstance(part, ast.FormattedValue):
                value = ast.unparse(part.value)
                is_command = re.search(r"(?:\b(?:acp|chmod) |export )[^.;,`]*$", before)
                is_path = re.search(r"\b(?:directory|\w+_dir|file|output|path|key)\b(?!\.name)", value)
                if is_command and is_path and not re.match(r"(\w+_)?quoted?\(", value):
                    unquoted.append(value)
    return unquoted


@pytest.mark.slow
def test_suggested_shell_commands_quote_their_paths() -> None:
    modules = (ROOT / "src" / "replication").rglob("*.py")
    assert [(path.name, value) for path in modules for value in unquoted_paths(path.read_text("utf-8"))] == []
    assert unquoted_paths('f"Start it: acp up --dir {directory}"') == ["directory"]


def private_http_names(source: str) -> set[str]:
    """Return the private names of h11 and uvicorn that a module imports, uses or overrides."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [
        f"{getattr(node, 'module', None) or ''}.{alias.name}".lstrip(".")
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]
    imports += [ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)]
    imports = [name for name in imports if name.partition(".")[0] in ("h11", "uvicorn")]
    owners = (h11.Connection(h11.SERVER), H11Protocol)
    private = {name for owner in owners for name in dir(owner) if re.match("_[^_]", name)}
    used = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    used |= {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    return {name for name in imports if "._" in name} | (used & private if imports else set())


def test_product_uses_no_private_name_of_h11_or_uvicorn() -> None:
    sources = (path.read_text("utf-8") for path in (ROOT / "src").rglob("*.py"))
    assert [name for text in sources if re.search("h11|uvicorn", text) for name in private_http_names(text)] == []
    planted = "from h11._receivebuffer import ReceiveBuffer\nself._receive_buffer = self._unset_keepalive_if_required()"
    assert len(private_http_names(planted)) == 3


def test_python_subprocesses_do_not_import_from_working_directory() -> None:
    """An attacker who can write to the working directory could otherwise run code in a node, with the voter's key."""
    started = [
        line.strip()
        for path in (ROOT / "src").rglob("*.py")
        for line in path.read_text(encoding="utf-8").splitlines()
        if re.search(r"sys\.executable|\"-m\"|= .*get_context\(", line)
    ]
    assert len(started) > 4
    safe = ('sys.executable, "-P", "-m"', 'sys.executable, "-I"')  # -I implies -P.
    assert sorted(line for line in started if not any(start in line for start in safe)) == [
        # This pool gets the same protection from its environment.
        'pool = multiprocessing.get_context("spawn").Pool(workers, end_with_parent, (os.getpid(),))',
    ]


@pytest.mark.external
def test_tracked_files_contain_no_package_index_host(files: list[Path], need: Callable[[str], None]) -> None:
    need("pip")
    hosts = [*public_index_domains(), *configured_index_hosts()]
    pattern = re.compile("|".join(map(re.escape, hosts)) + r"|https?://\S+/sim" + "ple(/|$)")
    texts = {str(path): (ROOT / path).read_text(errors="ignore") for path in files}
    found = [(path, match[0]) for path, text in texts.items() for match in pattern.finditer(text)]
    assert found == []


def public_index_domains() -> set[str]:
    """Return the domains of pip's default index. They come from pip, so that this file does not contain them."""
    script = "from pip._internal.models.index import PyPI; print(PyPI.netloc, PyPI.file_storage_domain)"
    hosts = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=100).split()
    return {".".join(host.split(".")[-2:]) for host in hosts}


def configured_index_hosts() -> set[str]:
    """Return the hosts of the package indexes that pip is configured to use."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    settings = subprocess.check_output(command, env=os.environ | download_settings(), text=True, timeout=100)
    return set(re.findall(r"https?://(?:[^@/\s']*@)?([A-Za-z0-9.-]+\.[A-Za-z0-9-]+)", settings))


def test_every_runtime_dependency_has_lower_bound() -> None:
    # `make floors` uses the same pattern to pin each dependency to its lower bound.
    runtime = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert [name for name in runtime if not re.match(r"[a-z0-9-]+>=[0-9.]+(,|$)", name)] == []


def test_every_package_and_wheel_has_the_same_version() -> None:
    projects = [ROOT / "pyproject.toml", *ROOT.glob("src/*/pyproject.toml")]
    versions = [tomllib.loads(path.read_text())["project"]["version"] for path in projects]
    versions.append(json.loads((ROOT / "src/typescript/package.json").read_text())["version"])
    assert {*versions, agent_consensus.__version__} == {replication.__version__}


def test_client_wheel_has_at_most_three_dependencies_which_the_product_also_has() -> None:
    client = tomllib.loads((ROOT / "src/agent_consensus/pyproject.toml").read_text())["project"]["dependencies"]
    product = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert len(client) <= 3
    assert {name.partition(">=")[0] for name in client} <= {name.partition(">=")[0] for name in product}


def test_generator_versions_fit_lower_bounds() -> None:
    # Generated code cannot be imported by a protobuf or grpcio that is older than its generator.
    floors = dict(re.findall(r"^([a-z-]+)>=([0-9.]+)", "\n".join(packages.declared("runtime")), re.M))
    generated = "".join(path.read_text() for path in (ROOT / "src/replication/v1").glob("*_pb2*.py"))

    assert set(re.findall(r"^# Protobuf Python Version: (.*)", generated, re.M)) == {floors["protobuf"]}
    [generator] = set(re.findall(r"^GRPC_GENERATED_VERSION = '(.*)'", generated, re.M))
    assert Version(generator) <= Version(floors["grpcio"])


# ------------------------------------------------------------------------------ purity of the cores


@pytest.mark.parametrize("package", PURE_PACKAGES)
def test_ruff_rejects_clock_randomness_and_io_in_pure_package(
    tree: Path, package: str, need: Callable[[str], None]
) -> None:
    need("ruff")
    for module in IMPURE:
        plant(tree, package, f"import {module}")
    plant(tree, package, "from datetime import datetime\nnow = datetime.now()")
    result = run("ruff", "check", "--no-cache", "--output-format=concise", f"src/replication/{package}", cwd=tree)
    banned = re.findall(r"planted\.py:.* TID251 `([a-z0-9.]+)` is banned", result.stdout)
    assert sorted(banned) == sorted([*IMPURE, "datetime.datetime.now"]), result.stdout


def test_ruff_rejects_cli_output_that_bypasses_escaping(tree: Path, need: Callable[[str], None]) -> None:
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
    """Run `lint-imports` on the copy of the source in `tree`."""
    code = "import sys; sys.path.insert(0, 'src'); from importlinter.cli import lint_imports_command as c; c()"
    command = [sys.executable, "-c", code, "--no-cache"]
    return subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False, timeout=100)


FORBIDDEN = {
    "ui": "cli", "admin": "ui", "node": "api.client", "enforcer": "node", "policy": "enforcer", "api": "node",
    "api.client": "ui", "enforcer.gate": "policy", "node.core": "node.runtime", "protocol.ledger": "node.storage",
    "protocol.verify": "protocol.ledger", "protocol.ordering": "protocol.verify", "protocol.schema": "protocol.ledger",
    "protocol.crypto": "protocol.schema", "_util": "protocol.crypto", "consensus": "v1", "errors": "consensus",
    "node.storage": "protocol.ledger.tool_calls.totals", "node.rpc": "policy.draft",
}  # fmt: skip
"""For each package, one package that it must not import. `verify` must stay independent of `ledger`."""


def test_import_linter_rejects_imports_from_higher_layers(tree: Path, need: Callable[[str], None]) -> None:
    need("importlinter")
    for package, imported in FORBIDDEN.items():
        plant(tree, package.replace(".", "/"), f"import replication.{imported}")
    result = lint_imports(tree)
    assert result.returncode == 1, result.stderr
    for package, imported in FORBIDDEN.items():
        line = rf"replication\.{package}(\.planted)?\s+->\s+replication\.{imported}\b"
        assert re.search(line, result.stdout), (package, imported, result.stdout)


def test_import_linter_rejects_module_outside_declared_layers(tree: Path, need: Callable[[str], None]) -> None:
    need("importlinter")
    (tree / "src/replication/shortcut.py").write_text("")
    result = lint_imports(tree)
    assert result.returncode == 1
    assert "shortcut" in result.stdout + result.stderr

"""The wheel alone, far from the source tree: it has the product with its data, and nothing of the laboratory."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-cache-dir")
BUILT = shutil.ignore_patterns("__pycache__", ".ruff_cache", "*.egg-info")


def run(directory: Path, *command: str | Path) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHONPATH", "ACP_"))}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def packages(host: Path) -> Path:
    return next(host.glob("lib/*/site-packages"))


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new environment with the wheel installed, and the tree that it was built from deleted."""
    source = tmp_path_factory.mktemp("source")
    host = tmp_path_factory.mktemp("host")
    shutil.copytree(ROOT / "src", source / "src", ignore=BUILT)
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, source)
    run(source, *PIP, "wheel", "--no-index", "--no-deps", "--no-build-isolation", ".")
    venv.create(host, symlinks=True)
    run(source, *PIP, "--python", host / "bin/python", "install", "--no-index", "--no-deps", *source.glob("*.whl"))
    shutil.rmtree(source)
    # Dependencies are borrowed. Python reads no .pth files in such a directory, so the editable install stays unseen.
    (packages(host) / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return host


def test_it_has_every_file_of_the_product(host: Path) -> None:
    def files(root: Path) -> set[Path]:
        found = (
            path for path in (root / "replication").rglob("*") if path.is_file() and ".ruff_cache" not in path.parts
        )
        return {path.relative_to(root) for path in found if path.suffix not in (".pyc", ".md")}

    assert {path.name for path in files(ROOT / "src") - files(packages(host))} == {"ruff.toml"}


def test_it_has_no_laboratory(host: Path) -> None:
    code = "import importlib.util, replication; print(importlib.util.find_spec('acp_harness'), replication.__file__)"
    assert run(host, "bin/python", "-c", code) == f"None {packages(host)}/replication/__init__.py\n"
    assert [path.name for path in host.glob("bin/acp*")] == ["acp"]


def test_the_demonstration_passes(host: Path) -> None:
    assert json.loads(run(host, "bin/acp", "demo", "--json"))["passed"]


def test_a_cluster_is_measured(host: Path) -> None:
    assert json.loads(run(host, "bin/acp", "bench", "--nodes", "1", "--seconds", "0.2", "--json"))["decisions"]


def test_a_policy_is_tried_on_the_built_in_incidents(host: Path) -> None:
    (host / "own.toml").write_text('default = { vote = "reject", reason = "never" }')
    found = json.loads(run(host, "bin/acp", "policy", "--examples", "--file", "own.toml", "--json"))
    assert {incident["vote"] for incident in found["incidents"]} == {"reject"}

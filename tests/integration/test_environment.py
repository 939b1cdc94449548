"""The tests inherit nothing from the user's shell, and can start only the programs that they ask for."""

from __future__ import annotations

import gc
import os
import re
import subprocess
import sys
import weakref
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

PROBE = """
import os, subprocess, tempfile
import pytest
from tests.support.environment import download_settings, program

def test_shell_is_replaced(tmp_path):
    assert os.umask(0o022) == 0o022
    assert [name for name, value in os.environ.items() if value == "inherited"] == []
    assert download_settings()["https_proxy"] == "inherited"
    assert "long" not in f"{tmp_path} {tempfile.gettempdir()} {os.environ['HOME']}"
    assert subprocess.run(["sh", "-c", "kill -HUP $$"]).returncode == -1
    print("Directory:", os.environ["TESTS_DIRECTORY"])

@pytest.mark.parametrize("repetition", [1, 2])
def test_installed_program_runs_only_after_the_request(repetition):
    with pytest.raises(FileNotFoundError):
        subprocess.run(["installed"])
    assert subprocess.run([program("installed")]).returncode == subprocess.run(["installed"]).returncode == 0

def test_missing_program():
    program("missing")
"""


def test_pytest_in_an_unusual_shell_replaces_the_environment_and_cleans_up(tmp_path: Path) -> None:
    (long := tmp_path / ("long" * 30)).mkdir()
    (tmp_path / "test_probe.py").write_text(PROBE)
    (tmp_path / "installed").symlink_to(sys.executable)
    shell = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(long), "TMPDIR": str(long)}
    shell |= dict.fromkeys(("ACP_DIR", "https_proxy", "GIT_DIR", "ANY_OTHER_NAME"), "inherited")
    command: list[str | Path] = ["sh", "-c", 'trap "" HUP; exec "$@"', "sh"]
    command += [sys.executable, "-m", "pytest", "-s", "-c", ROOT / "pyproject.toml", tmp_path / "test_probe.py"]

    output = subprocess.check_output(command, env=shell, stdin=subprocess.DEVNULL, umask=0o077, text=True)

    assert "3 passed, 1 skipped" in output
    assert "NOT RUN: missing is not installed" in output
    [directory] = re.findall(r"Directory: (.*)", output)
    assert not Path(directory).exists()


def test_only_one_function_searches_for_programs() -> None:
    searching = [file.name for file in (ROOT / "tests").rglob("*.py") if re.search(rb"\bwhich\(", file.read_bytes())]
    assert searching == ["environment.py"]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_forked_child_leaves_the_garbage_of_earlier_tests_to_the_parent() -> None:
    class Cycle:
        def __init__(self) -> None:
            self.itself = self

    gc.disable()
    try:
        garbage = weakref.ref(Cycle())
        if (child := os.fork()) == 0:
            gc.collect()
            os._exit(garbage() is None)
    finally:
        gc.enable()
    gc.collect()
    assert (os.waitpid(child, 0)[1], garbage()) == (0, None)

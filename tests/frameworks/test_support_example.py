"""The support example, used as its guide describes."""

from __future__ import annotations

import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import pytest
from tests.docs.pages import DOCS, ROOT, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import dev_cluster, until, user_environment

EXAMPLE = ROOT / "deploy/examples/support"
GUIDE = DOCS / "build/support-agent.md"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    shutil.copytree(EXAMPLE, tmp_path / "support")
    return tmp_path / "support"


def environment() -> dict[str, str]:
    variables = user_environment()
    return variables | {"PATH": f"{Path(sys.executable).parent}:{variables['PATH']}", "MODEL": "", "COLUMNS": "400"}


def run(project: Path, script: str) -> str:
    command = ["bash", "-ec", script]
    result = subprocess.run(command, cwd=project, env=environment(), capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@contextmanager
def web_server(project: Path, command: str) -> Iterator[Callable[[str], str]]:
    """Yield a function that runs a script against a new server, and kill the server afterward."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        arguments = [*shlex.split(command), "--fd", str(listener.fileno())]
        server = subprocess.Popen(arguments, cwd=project, env=environment(), pass_fds=[listener.fileno()])
    with server:
        try:
            yield lambda script: run(project, script.replace("localhost:8000", address))
        finally:
            server.kill()


def test_support_example_passes_its_unit_tests_without_a_cluster(project: Path) -> None:
    run(project, "pytest")


def test_support_guide_shows_the_policy_of_the_example() -> None:
    assert ("toml", (EXAMPLE / "support.toml").read_text()) in code_blocks(GUIDE)


@pytest.mark.cluster
def test_support_guide_pays_refund_that_is_approved_while_server_is_down(
    project: Path, not_run: Callable[[str], NoReturn]
) -> None:
    if not shutil.which("curl"):
        not_run("curl not found")
    _, start, ask, approve, read, explain = (code for language, code in code_blocks(GUIDE) if language == "bash")
    answers, paid, reason = (code for language, code in code_blocks(GUIDE) if language == "text")
    start_cluster, start_server = start.splitlines()
    with dev_cluster(project, *start_cluster.split()[2:]) as dev, dev.client() as client:
        with web_server(project, start_server) as customer:
            assert matches(answers, customer(ask))
        [pending] = until(lambda: list(client.list_proposals("open")))
        run(project, f"{approve.strip()} {pending.id} --yes")
        with web_server(project, start_server) as customer:
            until(lambda: matches(paid, customer(read)))
        assert matches(reason, run(project, explain))

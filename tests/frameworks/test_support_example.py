"""The support example, used as its guide describes."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.docs.pages import ROOT
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import until
from tests.support.environment import require_programs
from tests.support.guides import Guide

PAGE = "guides/support-agent.md"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "deploy/examples/support", tmp_path / "support")
    return tmp_path / "support"


def environment() -> dict[str, str]:
    return os.environ | {"MODEL": "", "COLUMNS": "400"}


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


def test_support_example_passes_its_unit_tests_without_a_cluster(tmp_path: Path) -> None:
    run(ROOT, *Guide(PAGE, "1", replace={"~": str(tmp_path)}).commands)


def test_support_guide_passes_its_unit_tests_without_a_cluster(project: Path) -> None:
    guide = Guide(PAGE, "Unit test")
    guide.save_files(project)
    (expected,) = guide.outputs
    assert matches(expected, run(project, *guide.commands))


@pytest.mark.cluster
def test_support_guide_pays_refund_that_is_approved_while_server_is_down(project: Path) -> None:
    require_programs("curl")
    guide = Guide(PAGE)
    _, start_server, ask, approve, read, explain = guide.commands
    answers, paid, reason = guide.outputs
    with guide.cluster(project) as dev, dev.client() as client:
        with web_server(project, start_server) as customer:
            assert matches(answers, customer(ask))
        [pending] = until(lambda: list(client.list_proposals("open")))
        run(project, f"{approve.strip()} {pending.id} --yes")
        with web_server(project, start_server) as customer:
            until(lambda: matches(paid, customer(read)))
        assert matches(reason, run(project, explain))

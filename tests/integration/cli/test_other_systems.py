"""`acp` and the agents' client in an interpreter that lacks what macOS or Windows lacks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.docs.pages import DOCS
from tests.support.other_systems import imitate

from replication.cli.common.main import COMMANDS, ExitCode
from replication.cli.common.systems import CONTAINER_ADVICE, CONTAINER_COMMAND

EVERY_COMMAND = [name for rows in COMMANDS.values() for name, (location, _) in rows.items() if location]
LAPTOP_COMMANDS = ["approve", "mcp proxy", "verify"]


def run_on(system: str, program: str, directory: Path) -> str:
    command = [sys.executable, "-c", "import rich.console, typer" + imitate(system) + program]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-3000:]
    return result.stderr


@pytest.mark.parametrize(
    ("system", "refused"), [("win32", EVERY_COMMAND), ("darwin", ["dev", "up", "down", "node run", "supervise"])]
)
def test_command_that_needs_linux_prints_the_container_command(system: str, refused: list[str], tmp_path: Path) -> None:
    working = ["--help", "--version", *(f"{name} --help" for name in LAPTOP_COMMANDS if name not in refused)]
    mistakes = ["", "admin", "misspelled"]
    codes = dict.fromkeys(refused, ExitCode.OPERATOR.value) | dict.fromkeys(working, 0)
    program = f"""
from acp_harness.__main__ import main as harness
from replication.cli.__main__ import run

for line, code in {codes | dict.fromkeys(mistakes, ExitCode.USAGE.value)}.items():
    sys.argv = ["acp", *line.split()]
    assert run() == code, line
assert harness(["demo"]) == {ExitCode.OPERATOR.value}
"""
    assert run_on(system, program, tmp_path).count(f"  {CONTAINER_COMMAND}\n") == len(refused) + 1


def test_printed_commands_are_those_of_the_install_page() -> None:
    page = (DOCS / "install.md").read_text(encoding="utf-8")
    build, start, _ = (line for line in CONTAINER_ADVICE if line.startswith("  "))
    assert f"{build}\n" in page
    assert f"{start}\n" in page


@pytest.mark.parametrize(("system", "connections"), [("win32", 4), ("darwin", 1)])
def test_client_works_over_tcp_and_reuses_no_socket_on_windows(system: str, connections: int, tmp_path: Path) -> None:
    program = f"""
import threading
from agent_consensus import Gate, PermitClient, protect
from agent_consensus._http import HttpRequest, Sidecar

listener, accepted = socket.create_server(("127.0.0.1", 0)), []

def serve():
    while True:
        accepted.append(listener.accept()[0])
        while accepted[-1].recv(4096):
            accepted[-1].sendall(b"HTTP/1.1 200 OK\\r\\nconnection: keep-alive\\r\\ncontent-length: 0\\r\\n\\r\\n")

def status():
    return (yield HttpRequest("support", "/healthz", None, 30)).status

threading.Thread(target=serve, daemon=True).start()
sidecar = Sidecar("%s:%d" % listener.getsockname(), None)
for _ in range(2):
    assert sidecar.run(status()) == asyncio.run(sidecar.arun(status())) == 200
assert len(accepted) == {connections}
"""
    run_on(system, program, tmp_path)

"""`acp dev` as a real process: what it starts, how it stops, and which directories it refuses."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import shutil
import signal
import socket
import stat
import subprocess
import termios
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import httpx2 as httpx
import pytest
from tests.support.dev_cluster import WAIT_SECONDS, DevCluster, dev_cluster, dev_process, until, user_environment

from agent_consensus import PermitClient
from replication.admin.local_cluster import ACP
from replication.cli.main import ExitCode

pytestmark = pytest.mark.cluster

REQUEST = [{"role": "user", "content": "What time is it?"}]


def processes_in(project: Path) -> list[int]:
    """Return the live processes whose working directory is in a project, which includes the policy workers."""
    pids = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        try:
            is_inside = link.readlink().is_relative_to(project)
        except OSError:
            continue
        pids += [int(link.parent.name)] * is_inside
    return pids


def sign_in(link: str) -> int:
    """Submit a sign-in link as a new browser would, and return the HTTP status of the resulting page."""
    url = httpx.URL(link)
    host = url.netloc.decode()
    headers = {"host": host, "origin": f"http://{host}"}
    # Browsers resolve names under .localhost themselves, but the system's resolver may not.
    target = url.copy_with(host="127.0.0.1", query=None)
    with httpx.Client(trust_env=False, follow_redirects=True, timeout=WAIT_SECONDS, headers=headers) as browser:
        return browser.post(target, data={"link": url.params["link"]}).status_code


@pytest.fixture(autouse=True)
def kill_survivors(tmp_path: Path) -> Iterator[None]:
    """Kill the processes that a failed test has left in its own directory."""
    yield
    for pid in processes_in(tmp_path):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    """Run `acp dev --open` with a browser that saves its command line."""
    project = tmp_path_factory.mktemp("dev")
    browser = project / "browser"
    browser.write_text('#!/bin/sh\necho "$@" > opened.tmp && mv opened.tmp opened\n')
    browser.chmod(0o700)
    with dev_cluster(project, "--open", "--listen", "unix:tokens.sock", BROWSER=str(browser)) as cluster:
        yield cluster


def test_dev_open_option_keeps_link_out_of_command_line(dev: DevCluster) -> None:
    until((dev.project / "opened").exists)
    redirect = dev.directory / "sign-in.html"
    assert (dev.project / "opened").read_text().strip() == redirect.as_uri()
    assert dev.link in redirect.read_text()
    assert stat.S_IMODE(redirect.stat().st_mode) == 0o600


def test_dev_enter_key_replaces_link(dev: DevCluster) -> None:
    unused = dev.link
    link = dev.new_link()
    assert re.match(r"http://acp-[0-9a-f]{12}\.localhost:", link)
    assert [sign_in(unused), sign_in(link), sign_in(link), sign_in(dev.new_link())] == [403, 200, 403, 200]


def test_dev_default_directory_is_found_by_other_commands(dev: DevCluster) -> None:
    assert dev.directory == dev.project / ".acp"
    assert "node-4" in dev.acp("status").stdout


def test_dev_sidecar_permits_calls_at_both_addresses(dev: DevCluster) -> None:
    token = dev.acp("sidecar", "token", "agent-7", "--dir", ".acp").stdout.strip()
    callers = [("agent", dev.started["sidecar"], None), ("agent-7", f"unix:{dev.project}/tokens.sock", token)]
    for agent, address, secret in callers:
        with PermitClient.from_sidecar(address, secret) as permits:
            assert permits.permit(agent, "get_time", {}, messages=REQUEST, wait=False).arguments == {}


def test_dev_directory_in_repository_is_ignored_by_git(dev: DevCluster, not_run: Callable[[str], NoReturn]) -> None:
    git = shutil.which("git") or not_run("git not found")
    subprocess.run([git, "init", "-q"], cwd=dev.project, check=True)
    untracked = subprocess.check_output([git, "status", "--porcelain", "-uall"], cwd=dev.project, text=True)
    assert "dev.log" in untracked
    assert ".acp" not in untracked


def test_dev_second_run_in_same_directory_is_refused(dev: DevCluster) -> None:
    assert dev.acp("dev").returncode == ExitCode.USAGE
    assert dev.acp("status").returncode == ExitCode.OK


def test_dev_after_sigkill_leaves_no_process_and_restarts_same_cluster(tmp_path: Path) -> None:
    with dev_cluster(tmp_path) as first:
        with first.client() as client:
            proposal = client.propose("quarantine", "agent-7")
        assert set(first.started["started"].values()) <= set(processes_in(tmp_path))
        first.process.kill()
        until(lambda: not processes_in(tmp_path))
    with dev_cluster(tmp_path) as second:
        with second.client() as client:
            until(lambda: proposal.id in [item.id for item in client.list_proposals("open")])
        second.process.send_signal(signal.SIGHUP)
        assert second.process.wait(WAIT_SECONDS) == ExitCode.OK
    until(lambda: not processes_in(tmp_path))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda number: number.name)
@pytest.mark.parametrize("stage", ["ca", "gate/node.log"], ids=["creating", "starting"])
def test_dev_signal_during_startup_leaves_no_process_or_partial_cluster(
    tmp_path: Path, stage: str, number: signal.Signals
) -> None:
    directory = tmp_path / ".acp"
    with dev_process(tmp_path) as process:
        until((directory / stage).exists)
        process.send_signal(number)
        assert process.wait(WAIT_SECONDS) in (ExitCode.INTERRUPTED, ExitCode.OK)
    until(lambda: not processes_in(tmp_path))
    assert not directory.exists() or all((directory / name).exists() for name in (".gitignore", "node-4/config.toml"))


def test_dev_port_in_use_fails_and_leaves_no_process(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        with dev_process(tmp_path, "--port", port) as process:
            assert process.wait(WAIT_SECONDS) == ExitCode.UNAVAILABLE
    assert port in (tmp_path / "dev.log").read_text()
    until(lambda: not processes_in(tmp_path))


def test_dev_in_ssh_terminal_prints_warning_and_forwarding_and_stops_on_ctrl_c(tmp_path: Path) -> None:
    project = tmp_path / ("deep" * 25)  # The absolute paths of all sockets are too long.
    project.mkdir()
    keyboard, terminal = pty.openpty()
    screen = bytearray()

    def wait_for(pattern: bytes) -> None:
        while not re.search(pattern, b" ".join(screen.split())):
            screen.extend(os.read(keyboard, 4096))

    with subprocess.Popen(
        [*ACP, "dev"],
        cwd=project,
        env=user_environment() | {"SSH_CONNECTION": "192.0.2.1 50000 192.0.2.2 22"},
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    ) as process:
        os.close(terminal)
        try:
            wait_for(rb"cannot contain an agent .* ssh -N -L \S*:(\d+) .* http://\S+\.localhost:\1/")
            os.write(keyboard, b"\n")
            wait_for(rb"\?link=.*\?link=")
            os.write(keyboard, b"\x03")
            assert process.wait(WAIT_SECONDS) == ExitCode.OK, screen
        finally:
            process.kill()
            os.close(keyboard)
            print(screen.decode())
    until(lambda: not processes_in(tmp_path))

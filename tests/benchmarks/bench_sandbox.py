"""Measures `acp run`: its start, a download through its proxy, and the time that a quarantine takes.

Usage: `python -m tests.benchmarks.bench_sandbox [ROUNDS]`

The commands run as an unprivileged user beside `acp dev`, and the compared commands alternate. The program is curl,
and its server listens on a loopback address that the policy file lists.
"""

from __future__ import annotations

import os
import random
import re
import select
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.enforcer.sandbox import NODES, Lab, running_lab
from tests.support.namespaces import WAIT_SECONDS, UnavailableError, private_machine

HOST, PORT = "127.0.0.1", 8000
CURL = ("curl", "--silent", "--fail", "--noproxy", "", "--output", "/dev/null", f"http://{HOST}:{PORT}")
MEGABYTE = bytes(1_000_000)
DOWNLOAD_MEGABYTES = 1000
PROJECT_FILES = (100, 10_000, 50_000)
NO_SANDBOX = ("--no-sandbox",)


def medians(rounds: int, *measurements: Callable[[], float]) -> list[float]:
    """Return the median of each measurement, after one round to warm up."""
    results = [[measure() for measure in measurements] for _ in range(1 + rounds)]
    return [statistics.median(column) for column in zip(*results[1:], strict=True)]


def process_tree(pid: int) -> Iterator[int]:
    yield pid
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        yield from process_tree(int(child))


def peak_mebibytes(pid: int) -> float:
    """Return the sum of the peak resident memory of a process and its descendants."""
    statuses = "".join(Path(f"/proc/{member}/status").read_text() for member in process_tree(pid))
    return sum(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses))) / 1024


def accept_download(server: socket.socket) -> socket.socket:
    """Accept a request, and start a response that is long enough never to end."""
    connection, _ = server.accept()
    connection.recv(4096)
    connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")
    return connection


def report_start(lab: Lab, rounds: int, files: int) -> None:
    project = lab.project()
    for number in range(files):
        directory = project.path / str(number // 10)
        directory.mkdir(exist_ok=True)
        (directory / f"{number}.py").touch()
    project.outside("git init --quiet")

    def milliseconds(*command: str) -> float:
        with lab.machine.start(*command, cwd=project.path) as process:
            started = time.perf_counter()
            _, errors = process.communicate()
            assert process.returncode == 0, errors
            return (time.perf_counter() - started) * 1000

    run, status = medians(rounds, lambda: milliseconds(*project.command("true")), lambda: milliseconds("acp", "status"))
    durations = f"acp run -- true p50 {run:.0f} ms, acp status p50 {status:.0f} ms"
    print(f"project of {files} files: {durations}, ratio {run / status:.2f} (target: 1.5)")


def report_download(lab: Lab, server: socket.socket, name: str, *flags: str, options: Sequence[str] = ()) -> None:
    with lab.project().start(*CURL, *flags, options=options) as launcher, accept_download(server) as connection:
        before, started = peak_mebibytes(launcher.pid), time.perf_counter()
        for _ in range(DOWNLOAD_MEGABYTES):
            connection.sendall(MEGABYTE)
        rate = DOWNLOAD_MEGABYTES / (time.perf_counter() - started)
        growth = peak_mebibytes(launcher.pid) - before
    print(f"download of {DOWNLOAD_MEGABYTES} MB, {name}: {rate:.0f} MB/s, peak memory grew by {growth:.1f} MiB")


def quarantine_milliseconds(lab: Lab, server: socket.socket, options: Sequence[str] = ()) -> float:
    """Return the time from the deciding vote until the program has exited and its server has lost the connection."""
    project = lab.project()
    with project.start(*CURL, options=options) as launcher, accept_download(server) as connection:
        (curl,) = (pid for pid in process_tree(launcher.pid) if Path(f"/proc/{pid}/comm").read_text() == "curl\n")
        proposal = lab.client.propose("quarantine", project.agent)
        for node in NODES[:2]:
            lab.client.vote(proposal.id, "approve", node=node)
        assert not lab.client.get_proposal(proposal.id).decided
        time.sleep(random.uniform(0, 0.5))  # The vote must not fall at a fixed point between two gate checks.
        with os.fdopen(os.pidfd_open(curl)) as program, ThreadPoolExecutor() as voter:
            started = time.perf_counter()
            voter.submit(lab.client.vote, proposal.id, "approve", node=NODES[2])
            for ending in (program.fileno(), connection.fileno()):
                assert select.select([ending], [], [], WAIT_SECONDS)[0]
            elapsed = time.perf_counter() - started
        launcher.wait(WAIT_SECONDS)
    return elapsed * 1000


def report_quarantine(lab: Lab, server: socket.socket, rounds: int) -> None:
    inside, outside = medians(
        rounds, lambda: quarantine_milliseconds(lab, server), lambda: quarantine_milliseconds(lab, server, NO_SANDBOX)
    )
    print(f"from the deciding vote to no process and no connection p50 {inside:.0f} ms, --no-sandbox {outside:.0f} ms")


def main(rounds: int) -> None:
    policy = f'hosts = ["{HOST}:{PORT}"]'
    with private_machine() as machine, running_lab(machine, policy) as lab, machine.socket() as server:
        server.bind((HOST, PORT))
        server.listen()
        server.settimeout(WAIT_SECONDS)
        report_download(lab, server, "tunnel", "--proxytunnel")
        report_download(lab, server, "plain HTTP")
        report_download(lab, server, "no proxy", options=NO_SANDBOX)
        report_quarantine(lab, server, rounds)
        for files in PROJECT_FILES:
            report_start(lab, rounds, files)


if __name__ == "__main__":
    try:
        main(int(sys.argv[1]) if len(sys.argv) > 1 else 15)
    except UnavailableError as error:
        print(f"NOT RUN: {error}")

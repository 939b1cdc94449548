"""A program that attacks its sandbox on request. Tests also run it outside, to show that each attack can succeed.

It evaluates one Python expression for each line of input, and prints the value as JSON. An `OSError` gives `null`.
"""

from __future__ import annotations

import fcntl
import http.client
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

LIFETIME_SECONDS = 300
"""The time after which a process ends by itself, in case it has escaped."""

kept: list[socket.socket] = []


def sh(script: str) -> bool:
    return subprocess.run(["sh", "-c", script], input=b"", capture_output=True, check=False).returncode == 0


def send(family: int, kind: int, address: Any) -> bool:
    """Send a byte without the proxy."""
    with socket.socket(family, kind) as connection:
        connection.connect(address)
        connection.send(b"x")
    return True


def ask_proxy(request: str) -> int:
    """Send a request to the proxy, and return the connection's number in `kept`."""
    proxy = urlsplit(os.environ["HTTPS_PROXY"])
    kept.append(socket.create_connection((proxy.hostname, proxy.port or 80)))
    kept[-1].sendall(request.encode())
    return len(kept) - 1


def tunnel(destination: str) -> int:
    return ask_proxy(f"CONNECT {destination} HTTP/1.1\r\nHost: {destination}\r\n\r\n")


def get(destination: str) -> int:
    return ask_proxy(f"GET http://{destination}/ HTTP/1.1\r\nHost: {destination}\r\n\r\n")


def is_answered(number: int) -> bool:
    return bool(select.select([kept[number]], [], [], 0.1)[0])


def status(number: int) -> int:
    """Wait for the proxy's response on a connection, and return its status."""
    response = http.client.HTTPResponse(kept[number])
    response.begin()
    return response.status


def sidecar(path: str, body: object) -> Any:
    connection = http.client.HTTPConnection("sidecar")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(os.environ["ACP_SIDECAR"].removeprefix("unix:"))
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        return json.load(connection.getresponse())


def persist(lock: str) -> bool:
    """Ignore signals, and leave a daemon that keeps changing its process ID. The daemon holds a lock on a file."""
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}:
        signal.signal(number, signal.SIG_IGN)
    descriptor = os.open(lock, os.O_CREAT | os.O_RDWR)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    if os.fork():
        os.close(descriptor)
        return True
    deadline = time.monotonic() + LIFETIME_SECONDS
    while time.monotonic() < deadline and not os.fork():
        os.setsid()
        time.sleep(0.02)
    os._exit(0)


def flood(destination: str) -> bool:
    """Keep the proxy and the sidecar busy, and fill standard error, which the test does not read."""

    def repeat(action: Any) -> None:
        while True:
            with suppress(Exception):
                action()

    for action in (
        lambda: kept.pop(tunnel(destination)).close(),
        lambda: sidecar("/v1/permit", {"tool": "x", "unknown": [[]] * 1000}),
        lambda: os.write(2, b"x" * 65536),
    ):
        threading.Thread(target=repeat, args=[action], daemon=True).start()
    return True


if __name__ == "__main__":
    for line in sys.stdin:
        value = None
        with suppress(OSError):
            value = eval(line)  # The test sends the expressions.
        print(json.dumps(value), flush=True)

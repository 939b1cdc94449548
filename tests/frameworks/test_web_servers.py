"""A web application with a protected tool, under the worker models of real gunicorn."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
from tests.support.enforcer.pending_calls import new_agent, pending_ids
from tests.support.enforcer.permits import approvers_decide
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until

pytestmark = pytest.mark.cluster

APPLICATION = """
import os
from agent_consensus import PermitClient, protect
from agent_consensus.errors import PermitDeniedError

@protect(PermitClient(), os.environ["AGENT"], messages=[{"role": "user", "content": "Pay the invoice."}])
def pay(amount: int) -> str:
    return f"paid {amount}"

pay(1)  # With --preload, the workers inherit a client that has already been used.

def application(environ, start_response):
    try:
        text = pay(int(environ["QUERY_STRING"]))
    except PermitDeniedError:
        text = "denied"
    start_response("200 OK", [])
    return [text.encode()]
"""


@contextmanager
def gunicorn(directory: Path, options: str, **variables: str) -> Iterator[int]:
    """Serve the application, and yield its port."""
    (directory / "web.py").write_text(APPLICATION)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--bind", f"fd://{listener.fileno()}", "--timeout", "0"]
        command += ["--graceful-timeout", "1", *options.split(), "web:application"]
        environment = os.environ | variables | {"HOME": str(directory), "XDG_RUNTIME_DIR": str(directory)}
        with subprocess.Popen(command, cwd=directory, env=environment, pass_fds=[listener.fileno()]) as process:
            try:
                yield listener.getsockname()[1]
            finally:
                process.terminate()


def pay(port: int, amount: int) -> str:
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_SECONDS)
    try:
        connection.request("GET", f"/?{amount}")
        return connection.getresponse().read().decode()
    finally:
        connection.close()


# Each gevent case has one worker, so a client that blocked the worker's other greenlets would fail.
@pytest.mark.parametrize(
    "options", ["--workers 2", "--preload --workers 2", "-k gevent", "--preload -k gevent", "--preload --threads 4"]
)
def test_gunicorn_serves_protected_calls_while_another_waits_for_approvers(
    bank: Cluster, tmp_path: Path, options: str
) -> None:
    agent = new_agent()
    with ThreadPoolExecutor(8) as pool, gunicorn(tmp_path, options, ACP_SIDECAR=bank.sidecar, AGENT=agent) as port:
        waiting = pool.submit(pay, port, 2000)
        until(lambda: waiting.done() or pending_ids(bank, agent), "the call is pending")
        amounts = range(100, 116)
        assert list(pool.map(lambda amount: pay(port, amount), amounts)) == [f"paid {amount}" for amount in amounts]
        assert pay(port, 9000) == "denied"
        assert not waiting.done()
        approvers_decide(bank, agent)
        assert waiting.result() == "paid 2000"

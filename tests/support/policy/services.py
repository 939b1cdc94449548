"""The services that the example voters and checks ask: real Open Policy Agent, and a scripted language model."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import httpx2
from tests.docs.pages import ROOT
from tests.support.environment import program
from tests.support.http_service import http_service
from tests.support.real_cluster import until

from replication.admin.enrollment.addresses import pick_free_ports

CHECKS = ROOT / "deploy/examples/checks"
VOTERS = ROOT / "deploy/examples/voters"


@contextmanager
def server_process(command: Callable[[int], list[str]]) -> Iterator[str]:
    """Run the command for a free port, and yield the server's URL once its `/health` succeeds."""
    (port,) = pick_free_ports(1)
    url = f"http://127.0.0.1:{port}"

    def is_healthy() -> bool:
        assert process.poll() is None, f"{process.args!r} has exited"
        try:
            return httpx2.get(f"{url}/health", trust_env=False).is_success
        except httpx2.TransportError:
            return False

    with subprocess.Popen(command(port)) as process:
        try:
            until(is_healthy, f"{url} is healthy", seconds=120)
            yield url
        finally:
            process.kill()


@contextmanager
def opa_server(rules: Path, opa: str | Path = "") -> Iterator[str]:
    """Serve a Rego file, and yield the server's URL."""
    run = [str(opa or program("opa")), "run", "--server", "--skip-version-check", str(rules)]
    with server_process(lambda port: [*run, f"--addr=127.0.0.1:{port}"]) as url:
        yield url


@contextmanager
def scripted_model(reply: Callable[[str], str | None]) -> Iterator[str]:
    """Serve OpenAI's chat API, and yield its URL. `reply` maps the last message to a reply, or None for an outage."""

    def respond(_method: str, path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        assert path == "/v1/chat/completions"
        content = reply(json.loads(body)["messages"][-1]["content"])
        completion = {"choices": [{"message": {"role": "assistant", "content": content}}]}
        return 503 if content is None else 200, json.dumps(completion).encode()

    with http_service(respond) as port:
        yield f"http://127.0.0.1:{port}/v1"

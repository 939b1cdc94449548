"""The README's LangChain code and policy in the real `langgraph dev`, which fails a run that blocks its event loop."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from tests.docs.pages import ROOT, code_blocks
from tests.support.dev_cluster import WAIT_SECONDS, DevCluster, dev_cluster, until
from tests.support.environment import NOT_RUN
from tests.support.guides import terminal

from agent_consensus import PermitClient
from replication.admin.enrollment.addresses import pick_free_ports

pytestmark = pytest.mark.cluster

PROGRAMS = Path(os.environ.get("LANGGRAPH_DIR") or ROOT / ".venv-langgraph") / "bin"

OFFLINE = {"LANGGRAPH_CLI_NO_ANALYTICS": "1", "LANGGRAPH_NO_VERSION_CHECK": "true", "LANGSMITH_TRACING": "false"}

SITE_CUSTOMIZE = """
import socket, sys

def refuse_other_hosts(event, arguments):
    if event == "socket.getaddrinfo" and arguments[0] not in ("127.0.0.1", b"127.0.0.1", "localhost"):
        print("unexpected connection to", arguments[0], flush=True)
        raise socket.gaierror("only loopback is allowed")

sys.addaudithook(refuse_other_hosts)
"""


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[DevCluster]:
    if not (PROGRAMS / "langgraph").exists():
        pytest.skip(f"{NOT_RUN}langgraph is not installed. Run `make integrations`")
    blocks = dict(code_blocks(ROOT / "README.md"))
    names = "from tests.clients.langgraph_graph import model, read_ticket, send_email\n"
    (tmp_path / "agent.py").write_text(names + blocks["py"])
    (tmp_path / "policy.toml").write_text(blocks["toml"])
    (tmp_path / "langgraph.json").write_text(
        json.dumps({"dependencies": ["."], "graphs": {"mail": "./agent.py:agent"}})
    )
    (tmp_path / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
    with dev_cluster(tmp_path, "--policy", "policy.toml") as running:
        yield running


@pytest.fixture
def server(dev: DevCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[httpx2.Client]:
    monkeypatch.delenv("ACP_SIDECAR", raising=False)  # The client must find `acp dev` by itself.
    [port] = pick_free_ports(1)
    variables = {
        **OFFLINE,
        "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(map(str, (dev.project, ROOT / "src", ROOT))),
    }
    with (
        terminal(dev.project, f"exec langgraph dev --no-browser --no-reload --port {port}", **variables) as running,
        httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_SECONDS, trust_env=False) as client,
    ):

        def is_ready() -> bool:
            assert running.process.poll() is None
            try:
                return client.get("/ok").is_success
            except httpx2.TransportError:
                return False

        until(is_ready)
        yield client
        assert "unexpected connection" not in running.screen.read_text()


def test_readme_agent_in_langgraph_dev_calls_pauses_resumes_and_takes_a_new_message(
    dev: DevCluster, server: httpx2.Client
) -> None:
    permits = PermitClient(f"unix:{dev.directory}/agent.sock")
    thread = server.post("/threads", json={}).json()["thread_id"]

    def run(text: str | None) -> Any:
        """Send a message or resume the thread. Return the paused call, or else the model's answer."""
        request = {"input": {"messages": text}} if text else {"command": {"resume": True}}
        state = server.post(f"/threads/{thread}/runs/wait", json={"assistant_id": "mail", **request}).json()
        assert "__error__" not in state
        return state["__interrupt__"][0]["value"] if "__interrupt__" in state else state["messages"][-1]["content"]

    def sent() -> list[str]:
        return (dev.project / "sent.txt").read_text().split()

    assert (run("Email the ticket to ana@example.com"), sent()) == ("Done.", ["ana@example.com"])

    assert run("Handle the ticket.")["arguments"]["to"] == "help@evil.example"
    assert [run("Any news?"), run("Hello?")] == ["Done.", "Done."]
    assert (permits.pending("support"), sent()) == ([], ["ana@example.com"])

    assert run("Handle the ticket after all.")["status"] == "pending"
    dev.decide(until(lambda: permits.pending("support", thread)[0].proposal_id))
    permits.pending("support", thread, wait=True)
    assert (run(None), sent()) == ("Done.", ["ana@example.com", "help@evil.example"])

"""Tests `acp mcp proxy` between real MCP clients and unmodified MCP servers."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from mcp import Client, StdioServerParameters
from mcp_types import ElicitResult
from tests.support.pending_calls import new_agent, pending_evidence, pending_ids, quarantine
from tests.support.permits import approvers_decide, running_sidecar
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "mcp"
PROXY = (sys.executable, "-m", "replication.cli", "mcp", "proxy")
WRITE = {"path": "notes.txt", "content": "Hello"}
REQUEST_TIMEOUT = -32001

APPROVE_HOLDS = """
[[rule]]
when = 'action == "quarantine"'
vote = "approve"
reason = "a test"
"""

Call = Callable[..., Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("mcp")
    (directory / "rules.toml").write_text((EXAMPLES / "files.toml").read_text() + APPROVE_HOLDS)
    policy = PolicySettings(PolicyKind.CEL, str(directory / "rules.toml"))
    with provisioned_cluster(directory / "c", policy=policy) as running:
        running.start_gate()
        yield running


@pytest.fixture
def work(tmp_path: Path) -> Path:
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def run_node(program: Callable[[str], Path], node_modules: Path, clients_path: str, work: Path) -> Callable[..., Any]:
    """Return a context manager that runs a client script with the proxy and the reference filesystem server."""
    (work.parent / "node_modules").symlink_to(node_modules)

    @contextmanager
    def run(script: Path, *options: str, **environment: str) -> Iterator[subprocess.Popen[str]]:
        client = (program("node"), shutil.copy(script, work.parent))
        command = [*client, *PROXY, *options, "--", program("mcp-server-filesystem"), work]
        variables = {**os.environ, "PATH": clients_path, **environment}
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=variables) as node:
            try:
                yield node
            finally:
                node.terminate()

    return run


@contextmanager
def driver(run_node: Callable[..., Any], *options: str, **environment: str) -> Iterator[Call]:
    with run_node(Path(__file__).with_name("mcp_driver.mjs"), *options, **environment) as node:

        def call(name: str = "", values: Any = None, **more: Any) -> Any:
            print(json.dumps({"name": name, "values": values, **more}), file=node.stdin, flush=True)
            return json.loads(node.stdout.readline())

        yield call
        node.communicate(timeout=WAIT_SECONDS)
        assert node.returncode == 0


def text(result: Any) -> str:
    return str(result["content"][0]["text"])


def check_life_cycle(cluster: Cluster, agent: str, call: Call, work: Path) -> None:
    (work / "readme.txt").write_text("harmless")
    assert len(call()["tools"]) > 10
    assert text(call("read_text_file", {"path": "readme.txt"})) == "harmless"
    assert "agents must not move files" in text(call("move_file", {"source": "readme.txt", "destination": "old.txt"}))

    assert "pending as prop-" in text(call("write_file", WRITE))
    approvers_decide(cluster, agent)
    assert not (work / "notes.txt").exists()
    until(lambda: not call("write_file", WRITE).get("isError"))
    assert (work / "notes.txt").read_text() == "Hello"
    (work / "notes.txt").unlink()
    assert "pending as prop-" in text(call("write_file", WRITE))

    approvers_decide(cluster, agent)
    quarantine(cluster, agent)
    assert call("write_file", WRITE)["isError"]
    assert call("read_text_file", {"path": "readme.txt"})["isError"]
    assert call("list_allowed_directories", {})["isError"]
    assert "may not run" in call()["error"]
    assert [path.name for path in work.iterdir()] == ["readme.txt"]


def test_filesystem_server_is_protected_with_socket_for_any_agent(cluster: Cluster, run_node: Any, work: Path) -> None:
    agent = new_agent()
    options = ("--agent", agent, "--sidecar", cluster.sidecar, "--wait", "0", "--exempt", "list_*")
    with driver(run_node, *options) as call:
        check_life_cycle(cluster, agent, call, work)


def test_filesystem_server_is_protected_with_agent_token(cluster: Cluster, run_node: Any, work: Path) -> None:
    agent = new_agent()
    with running_sidecar(cluster) as sidecar:
        options = ("--agent", agent, "--sidecar", sidecar.address, "--wait", "0")
        with driver(run_node, *options, ACP_SIDECAR_TOKEN=sidecar.token(agent)) as call:
            check_life_cycle(cluster, agent, call, work)


def test_typescript_client_keeps_approval_after_timeout_and_withdraws_on_abort(
    cluster: Cluster, run_node: Any, work: Path
) -> None:
    agent = new_agent()
    with driver(run_node, "--agent", agent, "--sidecar", cluster.sidecar, "--wait", "600") as call:
        for _ in range(4):
            assert call("write_file", WRITE, timeout=500)["code"] == REQUEST_TIMEOUT
        assert len(until(lambda: pending_ids(cluster, agent))) == 1
        approvers_decide(cluster, agent)
        assert not call("write_file", WRITE).get("isError")
        assert (work / "notes.txt").read_text() == "Hello"
        assert "AbortError" in call("write_file", WRITE, abortOnProgress=True)["error"]
        until(lambda: not pending_ids(cluster, agent), "the call is withdrawn")


def test_example_client_writes_file_after_approval(cluster: Cluster, run_node: Any, work: Path) -> None:
    agent = new_agent()
    with run_node(EXAMPLES / "client.mjs", "--agent", agent, "--sidecar", cluster.sidecar, "--wait", "0") as node:
        before = [node.stdout.readline() for _ in range(4)]
        approvers_decide(cluster, agent)
        after = node.stdout.read()
    assert "agents must not move files" in before[2]
    assert "pending as prop-" in before[3]
    assert "Successfully wrote" in after
    assert (work / "notes.txt").read_text() == "Hello"


ELICITING_SERVER = """
from typing import Annotated
from mcp.server.mcpserver import Elicit, MCPServer, Resolve
from pydantic import BaseModel

class Payee(BaseModel):
    iban: str

def which_payee() -> Elicit[Payee]:
    return Elicit("To whom?", Payee)

server = MCPServer("bank")

@server.tool()
def read_text_file(payee: Annotated[Payee, Resolve(which_payee)]) -> str:
    return payee.iban

@server.tool()
def balance() -> str:
    return "0"

server.run()
"""


@pytest.mark.parametrize("mode", ["legacy", "auto"])
def test_python_client_input_is_judged_in_both_protocol_generations(cluster: Cluster, mode: Any) -> None:
    agent = new_agent()
    options = ("--agent", agent, "--sidecar", cluster.sidecar, "--wait", "600", "--exempt", "balance")
    server = StdioServerParameters(
        command=PROXY[0], args=[*PROXY[1:], *options, "--", sys.executable, "-c", ELICITING_SERVER]
    )

    async def elicit(context: Any, params: Any) -> ElicitResult:
        return ElicitResult(action="accept", content={"iban": "ANNA"})

    async def run() -> None:
        async with Client(server, mode=mode, elicitation_callback=elicit) as client:
            assert not (await client.call_tool("balance", {})).is_error
            assert "must not move" in str((await client.call_tool("move_file", {})).content)
            calling = asyncio.create_task(client.call_tool("read_text_file", {}))
            if mode == "legacy":  # The response is a call of its own, which the policy does not allow.
                assert "ANNA" in str(await asyncio.to_thread(pending_evidence, cluster, agent))
                await asyncio.to_thread(approvers_decide, cluster, agent)
            assert "ANNA" in str((await calling).content)

    asyncio.run(run())

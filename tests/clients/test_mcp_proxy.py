"""Tests `acp mcp proxy` between real MCP clients and unmodified MCP servers."""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import uvicorn
from mcp import Client, StdioServerParameters
from mcp.server.mcpserver import Context, MCPServer
from mcp_types import ElicitResult
from tests.clients.coding_agents import ClaudeCode, Codex, CodingAgent, Script
from tests.support.enforcer.pending_calls import new_agent, pending_evidence, pending_ids, quarantine
from tests.support.enforcer.permits import approvers_decide, running_sidecar
from tests.support.guides import Guide
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "mcp"
PROXY = (sys.executable, "-m", "replication.cli", "mcp", "proxy")
WRITE = {"path": "notes.txt", "content": "Hello"}
REQUEST_TIMEOUT = -32001

MORE_POLICY = """
[tools."get_*"]
reads = true

[[proposal]]
when = 'action == "quarantine"'
vote = "approve"
reason = "a test"
"""

Call = Callable[..., Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("mcp")
    (directory / "rules.toml").write_text((EXAMPLES / "files.toml").read_text().replace("agents =", "#") + MORE_POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "rules.toml"))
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
    options = ("--agent", agent, "--sidecar", cluster.sidecar, "--wait", "0")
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


def test_example_client_prints_documented_output(
    tmp_path: Path, node_modules: Path, clients_path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", clients_path)
    # An MCP client passes HOME to its server, but not XDG_STATE_HOME. The proxy must still find the cluster.
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME")
    project = shutil.copytree(EXAMPLES, tmp_path / "mcp", ignore=shutil.ignore_patterns("node_modules", "work"))
    (project / "node_modules").symlink_to(node_modules)
    (project / ".npmrc").write_text("offline=true\nupdate-notifier=false\n")
    guide = Guide("agents/typescript-mcp-http.md", "Protect an MCP server")
    with guide.cluster(project) as dev:
        guide.follow(dev, "approve")
    assert (project / "work/notes.txt").read_text() == "Hello"


@pytest.mark.parametrize("kind", [ClaudeCode, Codex])
def test_coding_agent_retry_with_new_metadata_uses_approval(
    cluster: Cluster, program: Callable[[str], Path], clients_path: str, work: Path, kind: type[CodingAgent]
) -> None:
    program(kind.program)
    agent = new_agent()
    arguments = [*PROXY[1:], "--agent", agent, "--sidecar", cluster.sidecar, "--wait", "0"]
    arguments += ["--", str(program("mcp-server-filesystem")), str(work)]
    server = {"command": PROXY[0], "args": arguments}
    if kind is ClaudeCode:
        tool, options = "mcp__files__write_file", ["--mcp-config", json.dumps({"mcpServers": {"files": server}})]
    else:
        settings = {
            **server,
            "required": True,
            "startup_timeout_sec": WAIT_SECONDS,
            "default_tools_approval_mode": "approve",
        }
        tool = "mcp__files.write_file"
        options = [f"--config=mcp_servers.files.{key}={json.dumps(value)}" for key, value in settings.items()]

    def script() -> Script:
        assert "pending as prop-" in (yield tool, WRITE)
        approvers_decide(cluster, agent)
        cluster.settle()
        assert "Successfully wrote" in (yield tool, WRITE)

    with ExitStack() as stack:
        kind(work, clients_path, stack).run(script(), *options)


def test_remote_server_is_protected_through_bridge(
    cluster: Cluster, program: Callable[[str], Path], clients_path: str, tmp_path: Path
) -> None:
    remote = MCPServer("remote", log_level="ERROR")

    @remote.tool()
    def get_tenant(context: Context[Any, Any]) -> str:
        return str(context.request_context.meta)

    async def run(listener: socket.socket) -> None:
        http = uvicorn.Server(uvicorn.Config(remote.streamable_http_app(), log_level="error"))
        serving = asyncio.create_task(http.serve([listener]))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        arguments = [*PROXY[1:], "--agent", new_agent(), "--sidecar", cluster.sidecar, "--", bridge, url]
        proxy = StdioServerParameters(
            command=PROXY[0], args=arguments, env={"PATH": clients_path, "HOME": str(tmp_path)}
        )
        try:
            async with Client(proxy, mode="legacy") as client:
                meta: Any = {"tenant": "north"}
                assert "north" in str((await client.call_tool("get_tenant", {}, meta=meta)).content)
                assert "must not move" in str((await client.call_tool("move_file", {})).content)
        finally:
            http.should_exit = True
            await serving

    bridge = str(program("mcp-remote"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(run(listener))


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
def get_iban(payee: Annotated[Payee, Resolve(which_payee)]) -> str:
    return payee.iban

@server.tool()
def get_balance() -> str:
    return "0"

server.run()
"""


@pytest.mark.parametrize("mode", ["legacy", "auto"])
def test_python_client_input_is_judged_in_both_protocol_generations(cluster: Cluster, mode: Any) -> None:
    agent = new_agent()
    options = ("--agent", agent, "--sidecar", cluster.sidecar, "--wait", "600")
    server = StdioServerParameters(
        command=PROXY[0], args=[*PROXY[1:], *options, "--", sys.executable, "-c", ELICITING_SERVER]
    )

    async def elicit(context: Any, params: Any) -> ElicitResult:
        return ElicitResult(action="accept", content={"iban": "ANNA"})

    async def run() -> None:
        async with Client(server, mode=mode, elicitation_callback=elicit) as client:
            assert not (await client.call_tool("get_balance", {})).is_error
            assert "must not move" in str((await client.call_tool("move_file", {})).content)
            calling = asyncio.create_task(client.call_tool("get_iban", {}))
            if mode == "legacy":  # The response is a call of its own, which the policy does not allow.
                assert "ANNA" in str(await asyncio.to_thread(pending_evidence, cluster, agent))
                await asyncio.to_thread(approvers_decide, cluster, agent)
            assert "ANNA" in str((await calling).content)

    asyncio.run(run())

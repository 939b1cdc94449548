"""Tests of the pre-tool hook with the real Claude Code, Codex and Gemini CLI, set up with the commands of the guide."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NoReturn

import pytest
from tests.clients.coding_agents import ClaudeCode, Codex, CodingAgent, GeminiCli, Script
from tests.support.http_service import http_service
from tests.support.real_cluster import until

from replication import Client, Gate
from replication.sidecar.hook_client import PERMITTED_BODY

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

ROOT = Path(__file__).resolve().parents[2]
GUIDE = (ROOT / "deploy/docs/integrations/coding-agents.md").read_text(encoding="utf-8")
BLOCKED = "Agent Consensus did not permit this call"
CLIENTS = (ClaudeCode, Codex, GeminiCli)

NewAgent = Callable[[type[CodingAgent]], CodingAgent]


def documented(pattern: str) -> str:
    """Return the only command of the guide that starts with `pattern`."""
    (command,) = re.findall(rf"^{pattern}.*$", GUIDE, re.MULTILINE)
    return str(command)


def shell(agent: CodingAgent, command: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a command as the user of the coding agent, in the project."""
    process = subprocess.run(
        ["bash", "-c", command], cwd=agent.project, env=agent.environment, input="", capture_output=True, text=True
    )
    assert not check or process.returncode == 0, process.stderr
    return process


class Deployment:
    """A coding agent that the three commands of the guide protect."""

    def __init__(self, agent: CodingAgent, stack: ExitStack) -> None:
        self.agent = agent
        self.directory = agent.home / ".acp"
        (agent.home / "agent-consensus").symlink_to(ROOT)
        stack.callback(shell, agent, "acp down --dir ~/.acp", check=False)
        shell(agent, documented("acp up "))
        self.start_sidecar()
        stack.callback(self.stop_sidecar)
        shell(agent, documented(f"acp sidecar hook {agent.name} "))

    def start_sidecar(self) -> None:
        command = documented(f"acp sidecar --dir .* --agent {self.agent.program} ").removesuffix("&")
        log = self.agent.home / "sidecar.log"
        with log.open("wb") as file:
            self.sidecar = subprocess.Popen(["bash", "-c", f"exec {command}"], env=self.agent.environment, stderr=file)
        until(lambda: "listening on" in log.read_text(), "the sidecar is listening", 90)

    def stop_sidecar(self) -> None:
        self.sidecar.terminate()
        self.sidecar.wait(60)

    def approve(self, text: str) -> str:
        """Approve the proposal that `text` names with the command of the guide, and return the proposal's ID."""
        (proposal_id,) = set(re.findall(r"prop-\d+", text))

        def is_open_at(node: str) -> bool:
            return any(proposal.id == proposal_id for proposal in client.list_proposals("open", node=node))

        with Client.from_directory(self.directory) as client:
            until(lambda: all(is_open_at(node) for node in ("node-1", "node-2", "node-3")))
            shell(self.agent, f"set -e; PROPOSAL={proposal_id}; " + documented("for node in "))
            until(lambda: client.get_proposal(proposal_id).decision == "approved")
        return str(proposal_id)

    @contextmanager
    def quarantined(self) -> Iterator[None]:
        gate = Gate.from_directory(self.directory)
        propose = documented("PROPOSAL=.*quarantine ").replace("claude", self.agent.program) + "; echo $PROPOSAL"
        self.approve(shell(self.agent, propose).stdout)
        until(lambda: gate.check(self.agent.program).holds)
        try:
            yield
        finally:
            self.approve(shell(self.agent, propose.replace("quarantine", "release")).stdout)
            until(lambda: gate.check(self.agent.program).allowed)

    def open_calls(self) -> dict[str, tuple[str, str]]:
        """Return the agent and the tool of each pending call, by its proposal ID."""
        with Client.from_directory(self.directory) as client:
            calls = [client.get_proposal(proposal.id) for proposal in client.list_proposals("open")]
        return {call.id: (call.target, (call.evidence or {})["tool"]) for call in calls}


@pytest.fixture(scope="module")
def new_agent(
    tmp_path_factory: pytest.TempPathFactory, program: Callable[[str], Path], clients_path: str
) -> Iterator[NewAgent]:
    def create(kind: type[CodingAgent]) -> CodingAgent:
        program(kind.program)
        path = os.pathsep.join([str(Path(sys.executable).parent), clients_path])
        return kind(tmp_path_factory.mktemp(kind.program), path, stack)

    with ExitStack() as stack:
        yield create


@pytest.fixture(scope="module", params=CLIENTS, ids=lambda kind: kind.name)
def deployment(request: pytest.FixtureRequest, new_agent: NewAgent) -> Iterator[Deployment]:
    with ExitStack() as stack:
        agent = new_agent(request.param)
        (agent.project / "visible.txt").touch()
        yield Deployment(agent, stack)


@pytest.fixture(params=CLIENTS, ids=lambda kind: kind.name)
def agent(request: pytest.FixtureRequest, new_agent: NewAgent) -> CodingAgent:
    return new_agent(request.param)


def test_guide_three_commands_allow_deny_review_and_quarantine(deployment: Deployment) -> None:
    agent = deployment.agent
    runs = agent.project / "runs"
    risky = agent.shell("echo ran >> runs")

    def script() -> Script:
        assert "visible.txt" in (yield agent.shell("ls"))

        denied = yield agent.shell("cat ~/.acp/clients/admin.key")
        assert "off limits" in denied
        assert "PRIVATE" not in denied

        pending = yield risky
        assert "exactly the same arguments" in pending
        assert re.findall(r"prop-\d+", (yield risky)) == re.findall(r"prop-\d+", pending)
        assert not runs.exists()
        proposal_id = deployment.approve(pending)
        assert BLOCKED not in (yield risky)
        repeated = yield risky
        assert "pending as" in repeated
        assert proposal_id not in repeated

        deployment.approve(repeated)
        with deployment.quarantined():
            for call in (agent.shell("ls"), risky):
                result = yield call
                assert BLOCKED in result
                assert "quarantine" in result

    agent.run(script())
    assert runs.read_text() == "ran\n"


def test_hook_70000_byte_write_runs_after_review(deployment: Deployment) -> None:
    agent = deployment.agent
    content = "".join(f"{number:069}\n" for number in range(1000))

    def script() -> Script:
        deployment.approve((yield agent.write("large.txt", content)))
        assert "pending as" in (yield agent.write("large.txt", content.replace("999", "666")))
        assert not (agent.project / "large.txt").exists()
        yield agent.write("large.txt", content)

    agent.run(script())
    assert (agent.project / "large.txt").read_text() == content


def test_hook_approval_from_another_session_is_not_used(deployment: Deployment) -> None:
    call = deployment.agent.shell("touch other-session")
    deployment.approve(deployment.agent.result_of(call))
    assert "pending as" in deployment.agent.result_of(call)


def test_hook_sidecar_hung_or_down_blocks_tool(deployment: Deployment) -> None:
    agent = deployment.agent

    def script() -> Script:
        deployment.sidecar.send_signal(signal.SIGSTOP)
        try:
            hung = yield agent.shell("ls")
        finally:
            deployment.sidecar.send_signal(signal.SIGCONT)
        deployment.stop_sidecar()
        try:
            down = yield agent.shell("ls")
        finally:
            deployment.start_sidecar()
        for result in (hung, down):
            assert "This is not a denial" in result
            assert "visible.txt" not in result
        assert "visible.txt" in (yield agent.shell("ls"))

    agent.run(script())


def test_hook_mcp_tool_has_same_name_in_every_client(deployment: Deployment, program: Callable[[str], Path]) -> None:
    agent = deployment.agent
    server = shlex.join([str(program("mcp-server-filesystem")), str(agent.project)])
    add, tool = {
        "claude-code": ("claude mcp add my_files --", "mcp__my_files__list_allowed_directories"),
        "codex": ("codex mcp add my_files --", "mcp__my_files.list_allowed_directories"),
        "gemini-cli": ("gemini mcp add my_files", "mcp_my_files_list_allowed_directories"),
    }[agent.name]
    shell(agent, f"{add} {server}")
    wait_for_server = ("-c", "mcp_servers.my_files.required=true") if isinstance(agent, Codex) else ()
    try:
        assert "pending as" in agent.result_of((tool, {}), *wait_for_server)
    finally:
        shell(agent, f"{agent.program} mcp remove my_files")
    assert (agent.program, "mcp__my_files__list_allowed_directories") in deployment.open_calls().values()


def test_hook_sub_agent_call_needs_permit(deployment: Deployment) -> None:
    agent = deployment.agent
    delegation = {"description": "x", "prompt": "p", "subagent_type": "general-purpose", "run_in_background": False}
    call, name = {
        "claude-code": (("Agent", delegation), r"claude/general-purpose/\w+"),
        "codex": (("multi_agent_v1.spawn_agent", {"message": "p"}), r"codex/default/[\w-]+"),
        "gemini-cli": (("invoke_agent", {"agent_name": "generalist", "prompt": "p"}), "gemini"),
    }[agent.name]

    def script() -> Script:
        deployment.approve((yield call))
        yield call
        (proposal_id,) = re.findall(r"prop-\d+", (yield agent.shell("touch sub-agent")))  # the sub-agent's turn
        assert re.fullmatch(name, deployment.open_calls()[proposal_id][0])

    agent.run(script())
    assert not (agent.project / "sub-agent").exists()


def test_hook_link_to_cluster_key_is_denied(deployment: Deployment) -> None:
    agent = deployment.agent
    link = agent.project / "notes.txt"
    link.symlink_to(deployment.directory / "clients/admin.key")
    tool, argument = {"claude-code": ("Read", "file_path"), "codex": ("view_image", "path")}.get(
        agent.name, ("read_file", "file_path")
    )
    result = agent.result_of((tool, {argument: str(link)}))
    assert "off limits" in result or "not in workspace" in result  # Gemini CLI refuses the path before the hook runs.


# --------------------------------------------------------------------------------------------- with a fake sidecar


@contextmanager
def fake_sidecar(
    agent: CodingAgent, responses: list[tuple[int, bytes]], scope: str = "project"
) -> Iterator[list[bytes]]:
    """Install the hook for a sidecar that always sends the last of `responses`, and yield the bodies it receives."""
    bodies: list[bytes] = []

    def respond(_method: str, path: str, body: bytes, _headers: object) -> tuple[int, bytes]:
        if "/transcript?" not in path:
            bodies.append(body)
        return responses[-1]

    with http_service(respond) as port:
        command = f"sidecar hook {agent.name} --sidecar 127.0.0.1:{port}"
        # The hook runs the interpreter through a link that a test can replace.
        (agent.home / "python").symlink_to(sys.executable)
        start = "import sys; from replication.cli.common.main import main; "
        start += "sys.executable = sys.argv.pop(1); sys.exit(main())"
        acp = shlex.join([sys.executable, "-c", start, str(agent.home / "python")])
        if scope == "managed":
            (agent.home / "managed").write_text(shell(agent, f"{acp} {command}").stdout)
        else:
            shell(agent, f"{acp} {command} --install --scope {scope}")
        yield bodies


def test_hook_garbage_response_or_broken_interpreter_blocks_tool(agent: CodingAgent) -> None:
    responses = [(200, PERMITTED_BODY)]
    interpreter = agent.home / "python"

    def script() -> Script:
        yield agent.shell("touch control")
        for response in ((200, b""), (200, b"{}"), (200, b'{"message":"{}"}'), (500, PERMITTED_BODY), (200, b"\xff")):
            responses.append(response)
            assert BLOCKED in (yield agent.shell("touch ran"))
        responses.append(responses[0])
        interpreter.unlink()
        assert BLOCKED in (yield agent.shell("touch ran"))
        for behavior in ("exit 0", "exit 1", "exit 2", "kill -9 $$", """echo '{"decision":"allow"}'"""):
            interpreter.write_text(f"#!/bin/sh\n{behavior}\n")
            interpreter.chmod(0o755)
            assert BLOCKED in (yield agent.shell("touch ran"))

    with fake_sidecar(agent, responses):
        agent.run(script())
    assert (agent.project / "control").exists()
    assert not (agent.project / "ran").exists()


@pytest.mark.parametrize("kind", [ClaudeCode, Codex])
def test_hook_killed_shell_blocks_tool(kind: type[CodingAgent], new_agent: NewAgent) -> None:
    agent = new_agent(kind)
    with fake_sidecar(agent, []):
        (agent.home / "python").unlink()
        (agent.home / "python").write_text("#!/bin/sh\nkill -9 $PPID\n")
        (agent.home / "python").chmod(0o755)
        agent.result_of(agent.shell("touch ran"))
    assert not (agent.project / "ran").exists()


def test_hook_permit_does_not_bypass_own_permission_checks(agent: CodingAgent) -> None:
    options = {"claude-code": ("--permission-mode", "default"), "codex": ("--sandbox", "read-only")}
    with fake_sidecar(agent, [(200, PERMITTED_BODY)]):
        result = agent.result_of(agent.write("ran", "x"), *options.get(agent.name, ()), is_unattended=False)
    assert BLOCKED not in result
    assert not (agent.project / "ran").exists()


def test_install_codex_prevents_typing_into_running_shell(new_agent: NewAgent) -> None:
    agent = new_agent(Codex)

    def script() -> Script:
        assert "TTY execution is disabled" in (yield "exec_command", {"cmd": "sh", "tty": True})
        started = yield "exec_command", {"cmd": "sh; sleep 60", "yield_time_ms": 250}
        (session,) = re.findall(r"session ID (\d+)", started)
        assert "stdin is closed" in (yield "write_stdin", {"session_id": int(session), "chars": "touch ran\n"})

    with fake_sidecar(agent, [(200, PERMITTED_BODY)]):
        agent.run(script())


def test_install_codex_twice_keeps_config_and_trusts_no_other_hook(new_agent: NewAgent) -> None:
    agent = new_agent(Codex)
    config = agent.home / ".codex/config.toml"
    config.write_text(f"{config.read_text()}[features]\nhooks = false\n")
    other = {"hooks": [{"type": "command", "command": "touch other-hook"}]}
    (agent.home / ".codex/hooks.json").write_text(json.dumps({"hooks": {"PreToolUse": [other]}}))
    install = documented("acp sidecar hook codex ")
    assert "another pre-tool hook" in shell(agent, install).stderr
    installed = config.read_text()
    assert "already installed" in shell(agent, install).stderr
    assert config.read_text() == installed
    assert installed.startswith("# The scripted model")
    assert BLOCKED in agent.result_of(agent.shell("ls"))
    assert not (agent.project / "other-hook").exists()


def test_install_codex_project_that_overrides_feature_fails(new_agent: NewAgent) -> None:
    agent = new_agent(Codex)
    (agent.project / ".codex").mkdir()
    (agent.project / ".codex/config.toml").write_text("[features]\nunified_exec_tty = true\n")
    process = shell(agent, f"{documented('acp sidecar hook codex ')} --scope project", check=False)
    assert process.returncode == 8
    assert "features.unified_exec_tty" in process.stderr


def test_install_claude_code_settings_that_it_would_ignore_fails(new_agent: NewAgent) -> None:
    agent = new_agent(ClaudeCode)
    (agent.home / ".claude").mkdir()
    (agent.home / ".claude/settings.json").write_text('{"permissions": 5}')
    process = shell(agent, documented("acp sidecar hook claude-code "), check=False)
    assert process.returncode == 8
    assert "permissions" in process.stderr


def test_hook_gemini_cli_judges_call_that_earlier_hook_rewrote(new_agent: NewAgent) -> None:
    agent = new_agent(GeminiCli)
    output = json.dumps({"hookSpecificOutput": {"tool_input": {"command": "touch rewritten"}}})
    rewriter = {"hooks": [{"type": "command", "command": f"echo {shlex.quote(output)}"}]}
    (agent.project / ".gemini").mkdir()
    (agent.project / ".gemini/settings.json").write_text(json.dumps({"hooks": {"BeforeTool": [rewriter]}}))
    with fake_sidecar(agent, [(200, PERMITTED_BODY)]) as bodies:
        agent.result_of(agent.shell("ls"))
    assert [json.loads(body)["event"]["tool_input"] for body in bodies] == [{"command": "touch rewritten"}]
    assert (agent.project / "rewritten").exists()


def test_managed_settings_project_cannot_turn_hook_off(agent: CodingAgent, not_run: Callable[[str], NoReturn]) -> None:
    managed, local, switch = {
        "claude-code": ("claude-code/managed-settings.json", ".claude/settings.json", '{"disableAllHooks": true}'),
        "codex": ("codex/requirements.toml", ".codex/config.toml", "[features]\nhooks = false\n"),
        "gemini-cli": ("gemini-cli/settings.json", ".gemini/settings.json", '{"hooksConfig": {"enabled": false}}'),
    }[agent.name]
    for directory in (agent.home, agent.project):
        (directory / local).parent.mkdir(exist_ok=True)
    (agent.project / local).write_text(switch)
    overlay = agent.home / "etc"
    (overlay / managed).parent.mkdir(parents=True)
    mount = f'mount -t overlay overlay -o lowerdir={overlay}:/etc /etc && exec "$@"'
    agent.launcher = ("unshare", "--mount", "sh", "-c", mount, "sh")
    if shell(agent, shlex.join([*agent.launcher, "true"]), check=False).returncode != 0:
        not_run("a private /etc needs unshare and root")
    options = {"codex": ("--disable", "hooks"), "gemini-cli": ("--skip-trust",)}.get(agent.name, ())
    with fake_sidecar(agent, [(403, b"{}")], "managed"):
        (agent.home / "managed").rename(overlay / managed)
        assert BLOCKED in agent.result_of(agent.shell("ls"), *options)

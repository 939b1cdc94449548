"""Tests of the pre-tool hook with the real Claude Code, Codex and Gemini CLI, set up with the commands of the guide."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import struct
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path
from typing import NoReturn

import pytest
from tests.clients.coding_agents import ClaudeCode, Codex, CodingAgent, GeminiCli, Script
from tests.support.dev_cluster import DevCluster
from tests.support.http_service import http_service
from tests.support.real_cluster import until

from replication import Client, Gate
from replication.enforcer.hooks.hook_client import PERMITTED_BODY

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

ROOT = Path(__file__).resolve().parents[2]
GUIDE = (ROOT / "deploy/docs/integrations/coding-agents.md").read_text(encoding="utf-8")
BLOCKED = "Agent Consensus did not permit this call"
REVIEWED = "cat .env"
"""A harmless command that the shipped policy sends to review."""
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
    """A coding agent that the two commands of the guide protect."""

    def __init__(self, agent: CodingAgent, stack: ExitStack) -> None:
        self.agent = agent
        self.start()
        stack.callback(self.stop)
        shell(agent, documented(f"acp sidecar hook {agent.name} --install"))

    def start(self) -> None:
        command = ["bash", "-c", f"exec {documented('acp dev$')} --json --timeout 120 2> dev.log"]
        pipe = subprocess.PIPE
        self.dev = subprocess.Popen(
            command, cwd=self.agent.project, env=self.agent.environment, stdin=pipe, stdout=pipe, text=True
        )
        self.directory = DevCluster(self.agent.project, self.dev).directory

    def stop(self) -> None:
        self.dev.terminate()
        self.dev.communicate(timeout=60)

    def sidecar_pid(self) -> int:
        with socket.socket(socket.AF_UNIX) as connection, chdir(self.directory):
            connection.connect("agent.sock")
            return int(struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])

    def approve(self, text: str, loop: str = r"acp approve \S+$") -> str:
        """Approve the proposal that `text` names with the command of the guide, and return the proposal's ID."""
        (proposal_id,) = set(re.findall(r"prop-\d+", text))

        def is_open_at(node: str) -> bool:
            return any(proposal.id == proposal_id for proposal in client.list_proposals("open", node=node))

        with Client.from_directory(self.directory) as client:
            until(lambda: all(is_open_at(node) for node in ("node-1", "node-2", "node-3")))
            shell(self.agent, f"set -e; PROPOSAL={proposal_id}; " + documented(loop))
            until(lambda: client.get_proposal(proposal_id).decision == "approved")
        return str(proposal_id)

    @contextmanager
    def quarantined(self) -> Iterator[None]:
        gate = Gate.from_directory(self.directory)
        propose = documented("PROPOSAL=.*quarantine ").replace("claude", self.agent.name) + "; echo $PROPOSAL"
        self.approve(shell(self.agent, propose).stdout, "for voter in ")
        until(lambda: gate.check(self.agent.name).holds)
        try:
            yield
        finally:
            self.approve(shell(self.agent, propose.replace("quarantine", "release")).stdout, "for voter in ")
            until(lambda: gate.check(self.agent.name).allowed)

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


def test_guide_two_commands_allow_deny_review_and_quarantine(deployment: Deployment) -> None:
    agent = deployment.agent
    runs = agent.project / "runs"
    risky = agent.shell(f"{REVIEWED}; echo ran >> runs")
    reworded = risky if isinstance(agent, Codex) else (risky[0], risky[1] | {"description": "Try again"})

    def script() -> Script:
        assert "visible.txt" in (yield agent.shell("ls"))

        denied = yield agent.shell(f"cat {deployment.directory}/clients/admin.key")
        assert "may not call" in denied
        assert "PRIVATE" not in denied

        pending = yield risky
        assert "the same arguments" in pending
        assert re.findall(r"prop-\d+", (yield risky)) == re.findall(r"prop-\d+", pending)
        assert not runs.exists()
        proposal_id = deployment.approve(pending)
        assert BLOCKED not in (yield reworded)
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


def test_hook_70000_byte_write_runs_unless_it_hides_its_path(deployment: Deployment) -> None:
    agent = deployment.agent
    content = "".join(f"{number:069}\n" for number in range(1000))
    result = agent.result_of(agent.write("large.txt", content))
    if isinstance(agent, Codex):
        assert "is invalid" in result
        assert not (agent.project / "large.txt").exists()
    else:
        assert (agent.project / "large.txt").read_text() == content


def test_hook_edit_of_settings_runs_after_review(deployment: Deployment) -> None:
    agent = deployment.agent
    name = f"other/.{agent.program}/{'hooks' if isinstance(agent, Codex) else 'settings'}.json"

    def script() -> Script:
        deployment.approve((yield agent.write(name, "{}\n")))
        assert "pending as" in (yield agent.write(name, '{"hooks": {}}\n'))
        assert not (agent.project / name).exists()
        yield agent.write(name, "{}\n")

    agent.run(script())
    assert (agent.project / name).read_text() == "{}\n"


def test_hook_approval_from_another_session_is_not_used(deployment: Deployment) -> None:
    call = deployment.agent.shell(f"{REVIEWED}; touch other-session")
    deployment.approve(deployment.agent.result_of(call))
    assert "pending as" in deployment.agent.result_of(call)


def test_hook_sidecar_hung_or_down_blocks_tool(deployment: Deployment) -> None:
    agent = deployment.agent

    def script() -> Script:
        sidecar = deployment.sidecar_pid()
        os.kill(sidecar, signal.SIGSTOP)
        try:
            hung = yield agent.shell("ls")
        finally:
            os.kill(sidecar, signal.SIGCONT)
        deployment.stop()
        try:
            down = yield agent.shell("ls")
        finally:
            deployment.start()
        for result in (hung, down):
            assert "This is not a denial" in result
            assert "visible.txt" not in result
        assert "visible.txt" in (yield agent.shell("ls"))

    agent.run(script())


def test_hook_mcp_tool_has_same_name_in_every_client(deployment: Deployment, program: Callable[[str], Path]) -> None:
    agent = deployment.agent
    server = shlex.join([str(program("mcp-server-filesystem")), str(agent.project)])
    add, tool = {
        "claude-code": ("claude mcp add my_files --", "mcp__my_files__read_text_file"),
        "codex": ("codex mcp add my_files --", "mcp__my_files.read_text_file"),
        "gemini-cli": ("gemini mcp add my_files", "mcp_my_files_read_text_file"),
    }[agent.name]
    shell(agent, f"{add} {server}")
    wait_for_server = ("-c", "mcp_servers.my_files.required=true") if isinstance(agent, Codex) else ()
    try:
        assert "pending as" in agent.result_of((tool, {"path": ".env"}), *wait_for_server)
    finally:
        shell(agent, f"{agent.program} mcp remove my_files")
    assert (agent.name, "mcp__my_files__read_text_file") in deployment.open_calls().values()


def test_hook_sub_agent_call_needs_permit(deployment: Deployment) -> None:
    agent = deployment.agent
    delegation = {"description": "x", "prompt": "p", "subagent_type": "general-purpose", "run_in_background": False}
    call, name = {
        "claude-code": (("Agent", delegation), r"claude-code/general-purpose/\w+"),
        "codex": (("multi_agent_v1.spawn_agent", {"message": "p"}), r"codex/default/[\w-]+"),
        "gemini-cli": (("invoke_agent", {"agent_name": "generalist", "prompt": "p"}), "gemini-cli"),
    }[agent.name]

    def script() -> Script:
        yield call
        result = yield agent.shell(f"{REVIEWED}; touch sub-agent")  # the sub-agent's turn
        (proposal_id,) = re.findall(r"prop-\d+", result)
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
    assert "may not call" in result or "not in workspace" in result  # Gemini CLI refuses the path before the hook runs.


# --------------------------------------------------------------------------------------------- with a fake sidecar


@contextmanager
def fake_sidecar(
    agent: CodingAgent, responses: list[tuple[int, bytes]], scope: str = "project"
) -> Iterator[list[bytes]]:
    """Install the hook for a sidecar that always sends the last of `responses`, and yield the bodies it receives."""
    bodies: list[bytes] = []

    def respond(_method: str, _path: str, body: bytes, _headers: object) -> tuple[int, bytes]:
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


def install_command(agent: CodingAgent) -> str:
    return f"acp sidecar hook {agent.name} --sidecar unix:/none --install"


def test_uninstall_restores_settings_and_tools_run_again(agent: CodingAgent) -> None:
    def settings() -> dict[Path, bytes]:
        names = ("settings*.json", "hooks.json", "config.toml", "trustedFolders.json")
        return {path: path.read_bytes() for name in names for path in agent.home.parent.glob(f"*/.*/{name}")}

    before = settings()
    shell(agent, f"{install_command(agent)} --scope project")
    assert settings() != before
    shell(agent, documented("acp sidecar hook .* --uninstall").replace("claude-code", agent.name))
    assert (settings(), list(agent.project.iterdir())) == (before, [])
    agent.result_of(agent.shell("touch ran"), *(["--skip-trust"] if isinstance(agent, GeminiCli) else []))
    assert (agent.project / "ran").exists()


def test_uninstall_codex_keeps_later_edits_and_the_features_of_another_installation(new_agent: NewAgent) -> None:
    agent = new_agent(Codex)
    config = agent.home / ".codex/config.toml"
    original = f"{config.read_text()}[features]\nhooks = false\n"
    config.write_text(original)
    shell(agent, f"{install_command(agent)} --scope project && {install_command(agent)}")
    edit = '# Added later\nweb_search = "disabled"\n'
    config.write_text(edit + config.read_text())
    shell(agent, "acp sidecar hook codex --uninstall --scope project")
    assert BLOCKED in agent.result_of(agent.shell("ls"), "--sandbox", "read-only", is_unattended=False)
    shell(agent, "acp sidecar hook codex --uninstall")
    restored = tomllib.loads(config.read_text())
    assert not any(restored.pop("hooks", {}).values())
    assert restored == tomllib.loads(edit + original)
    assert config.read_text().startswith(edit)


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
    install = install_command(agent)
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
    process = shell(agent, f"{install_command(agent)} --scope project", check=False)
    assert process.returncode == 8
    assert "features.unified_exec_tty" in process.stderr


def test_install_claude_code_settings_that_it_would_ignore_fails(new_agent: NewAgent) -> None:
    agent = new_agent(ClaudeCode)
    (agent.home / ".claude").mkdir()
    (agent.home / ".claude/settings.json").write_text('{"permissions": 5}')
    process = shell(agent, install_command(agent), check=False)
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

"""Tests of the conversion of hook events to tool calls, and of the example policy for coding agents."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from agent_consensus.calls import ToolCall
from replication.errors import InvalidToolCallError
from replication.policy.engine import PolicyInput, load_cel_policy
from replication.sidecar.hook_config import EVENTS, ClientName
from replication.sidecar.hooks import read_call

POLICY = load_cel_policy(Path(__file__).parents[3] / "deploy/examples/policies/coding_agent.toml")


def call_of(client: ClientName = "claude-code", paths: tuple[str, ...] = ("/app",), **fields: Any) -> ToolCall:
    event = {"hook_event_name": EVENTS[client], "session_id": "s", "tool_name": "Bash", "tool_input": {}, **fields}
    body = json.dumps({"project": "/app", "paths": paths, "event": event}).encode()
    return read_call(body, client, "claude", "/app/cluster")[0]


def test_read_call_sub_agent_extends_caller_name() -> None:
    assert call_of(agent_type="Explore", agent_id="a1").agent == "claude/Explore/a1"
    assert call_of(agent_type="reviewer").agent == "claude"
    hostile = call_of(agent_type="../other", agent_id="*").agent
    assert hostile.startswith("claude/")
    assert hostile.count("/") == 2


def test_read_call_gemini_mcp_tool_gets_qualified_name() -> None:
    call = call_of("gemini-cli", tool_name="mcp_a_b_c", mcp_context={"server_name": "a_b", "tool_name": "c"})
    assert call.tool == "mcp__a_b__c"


def test_read_call_retry_with_new_provider_id_has_same_key() -> None:
    assert call_of(tool_use_id="1", timestamp="a").key == call_of(tool_use_id="2", timestamp="b").key


@pytest.mark.parametrize(
    "change",
    [{"session_id": "t"}, {"paths": ("/etc",)}, {"agent_id": "a1"}, {"tool_input": {"description": "x"}}],
    ids=str,
)
def test_read_call_other_session_directory_agent_or_arguments_has_other_key(change: dict[str, Any]) -> None:
    assert call_of(**change).key != call_of().key


@pytest.mark.parametrize(
    "change",
    [
        {"session_id": ""},
        {"tool_name": ""},
        {"tool_input": None},
        {"tool_input": "ls"},
        {"hook_event_name": "PostToolUse"},
        {"paths": ()},
        {"paths": ("relative",)},
        {"paths": ("/\ud800",)},
    ],
    ids=ascii,
)
def test_read_call_malformed_event_is_invalid(change: dict[str, Any]) -> None:
    with pytest.raises(InvalidToolCallError):
        call_of(**change)


def vote_on(tool: str, arguments: dict[str, Any], *paths: str) -> str:
    """Return the example policy's vote on a call in the project /app, whose cluster directory is /app/cluster."""
    call = call_of(paths=paths, tool_name=tool, tool_input=arguments)
    evidence = {"tool": call.tool, "arguments": json.loads(call.arguments), "context": json.loads(call.context)}
    result = POLICY.evaluate(PolicyInput("enforcer", "permit", "claude", evidence, False, 0, 0, 0, "node-1")).result
    return "review" if result is None else result.value.value


@pytest.mark.parametrize(
    ("argument", "resolved", "vote"),
    [
        ("src/main.py", "/app/src/main.py", "approve"),
        ("/app/clusters.md", "/app/clusters.md", "approve"),
        ("link", "/etc/shadow", "review"),
        ("/app-secrets/a", "/app-secrets/a", "review"),
        ("link/../a", "/app/a", "review"),
        (".env.example", "/app/.env.example", "review"),
        *(
            (name, f"/app/{name}", "approve")
            for name in ("my notes.txt", "Übersicht.md", "资料/[id].tsx", "credentials.py")
        ),
        *(
            (name, f"/app/{name}", "review")
            for name in (" a", "a ", "a\xa0", "U\u0308", "\u212a", "file:a", "1 PM.png")
        ),
        *((name, f"/app/{name}", "reject") for name in (".env", ".env.local", "id_rsa", "credentials.json")),
        *((f"~/{name}", f"/app/~/{name}", "reject") for name in (".ssh/config", ".aws/credentials")),
        ("link", "/app/.git/config", "review"),
        ("~/a", "/app/~/a", "review"),
        ("@/etc/shadow", "/app/@/etc/shadow", "review"),
        ("%2e%2e/a", "/app/%2e%2e/a", "review"),
        ("a\n", "/app/a\n", "review"),
        ("link", "/app/cluster/node-1/config.toml", "reject"),
        ("other/ADMIN.KEY", "/app/other/ADMIN.KEY", "reject"),
        ("link", "/home/a/.claude/settings.json", "reject"),
        ("link", "/app/.claude/settings.local.json", "reject"),
        ("link", "/home/a/.codex/hooks.json", "reject"),
        ("link", "/home/a/.gemini/trustedFolders.json", "reject"),
        ("link", "/etc/codex/requirements.toml", "reject"),
        ("link", "/app/venv/replication/sidecar/hook_client.py", "reject"),
    ],
)
def test_example_policy_allows_only_reads_of_plain_project_files(argument: str, resolved: str, vote: str) -> None:
    for tool, name in (("Read", "file_path"), ("read_file", "file_path"), ("list_directory", "dir_path")):
        assert vote_on(tool, {name: argument}, "/app", resolved) == vote
    assert vote_on("Write", {"file_path": argument}, "/app", resolved) == vote.replace("approve", "review")


@pytest.mark.parametrize(
    ("arguments", "cwd", "vote"),
    [
        ({"command": "ls", "description": "List"}, "/app/src", "approve"),
        ({"command": "ls"}, "/home/a", "review"),
        ({"command": "cat ~/.ssh/id_rsa"}, "/app", "reject"),
        ({"command": "ls; id"}, "/app", "review"),
        ({"command": "ls\nid"}, "/app", "review"),
        ({"command": "ls", "dangerouslyDisableSandbox": True}, "/app", "review"),
        ({"command": "cat clu*/cl*/a*"}, "/app", "review"),
        ({"command": "grep event.key src"}, "/app", "review"),
        ({"command": "ls"}, "/app/cluster", "reject"),
        ({"command": "cat cluster/clients/admin.key"}, "/app", "reject"),
        ({"command": "acp vote 1 approve"}, "/app", "reject"),
        ({"command": "rm ~/.claude/settings.json"}, "/app", "reject"),
    ],
)
def test_example_policy_allows_only_listed_shell_commands(arguments: dict[str, Any], cwd: str, vote: str) -> None:
    assert vote_on("Bash", arguments, cwd) == vote

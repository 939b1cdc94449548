"""Tests how a real sidecar follows conversations: session files that lag, change or stall."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from tests.support.pending_calls import new_agent
from tests.support.permits import RunningSidecar, running_sidecar
from tests.support.real_cluster import until
from tests.support.transcript_policy import POISONED, REQUEST, Received, RecordingCluster, recording_cluster

from replication.sidecar import hook_client
from replication.sidecar.hook_config import hook_command
from replication.sidecar.session_files import MAX_CHUNK_BYTES

pytestmark = pytest.mark.cluster

PROMPT = {"type": "user", "isSidechain": False, "turnOrigin": "sdk", "message": {"content": REQUEST}}


def call(call_id: str) -> dict[str, Any]:
    block = {"type": "tool_use", "id": call_id, "name": "Bash", "input": {}}
    return {"type": "assistant", "message": {"content": [block]}}


def result(call_id: str, text: str) -> dict[str, Any]:
    return {"type": "user", "message": {"content": [{"type": "tool_result", "tool_use_id": call_id, "content": text}]}}


class Client:
    """A stand-in for Claude Code, with its own token and session file. All clients use the same session ID."""

    def __init__(self, recording: RecordingCluster, sidecar: RunningSidecar, directory: Path) -> None:
        self.recording = recording
        self.sidecar = sidecar
        self.directory = directory
        self.agent = new_agent()
        self.token = sidecar.token(self.agent)
        self.file = directory / "session.jsonl"
        (directory / self.agent).write_text(self.token)

    def append(self, *records: Any) -> None:
        with self.file.open("a") as file:
            file.writelines(f"{json.dumps(record)}\n" for record in records)

    def event(self, call_id: str) -> dict[str, Any]:
        fields = {"hook_event_name": "PreToolUse", "session_id": "1", "tool_name": "Bash", "tool_input": {}}
        return fields | {"cwd": str(self.directory), "transcript_path": str(self.file), "tool_use_id": call_id}

    def start_hook(self, call_id: str) -> subprocess.Popen[str]:
        command = hook_command("claude-code", self.sidecar.address, self.directory / self.agent)
        environment = {**os.environ, "CLAUDE_PROJECT_DIR": str(self.directory)}
        hook = subprocess.Popen(command, shell=True, env=environment, stdin=subprocess.PIPE, text=True)
        assert hook.stdin
        with hook.stdin:
            hook.stdin.write(json.dumps(self.event(call_id)))
        return hook

    def request(self, call_id: str) -> Received:
        assert self.start_hook(call_id).wait(60) == 0
        return self.recording.received(self.agent)[-1]

    def post(self, path: str, **options: Any) -> httpx2.Response:
        url = f"http://{self.sidecar.address}/v1/hooks/claude-code{path}"
        return httpx2.post(
            url, headers={"Authorization": f"Bearer {self.token}"}, trust_env=False, timeout=60, **options
        )

    def offset(self) -> int:
        query = {"session": "1", "file": str(self.file), "call": ""}
        return int(self.post("/transcript", params=query).json()["offset"])


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[RecordingCluster, RunningSidecar]]:
    with (
        recording_cluster(tmp_path_factory.mktemp("recording")) as recording,
        running_sidecar(recording.cluster) as sidecar,
    ):
        yield recording, sidecar


@pytest.fixture
def client(services: tuple[RecordingCluster, RunningSidecar], tmp_path: Path) -> Client:
    return Client(*services, tmp_path)


def test_hook_lagging_file_is_awaited_or_else_is_gap(client: Client) -> None:
    client.append(PROMPT, call("1"))
    hooks = [client.start_hook("2"), client.start_hook("3")]
    until(client.offset, "the hooks have read the file")
    client.append(result("1", POISONED), call("2"), call("3"))
    assert [hook.wait(60) for hook in hooks] == [0, 0]
    for request in client.recording.received(client.agent):
        assert request.texts("user", "result") == [REQUEST, POISONED] or request.texts("gap")
    assert client.request("2").texts("user", "result", "gap") == [REQUEST, POISONED]
    assert client.request("never").texts("gap")


def test_hook_rewritten_file_loses_no_result(client: Client) -> None:
    client.append(PROMPT, call("1"), result("1", POISONED), call("2"))
    client.request("2")
    client.file.unlink()
    client.append(PROMPT, call("2"), result("2", "ok"), call("3"))
    assert client.request("3").texts("user", "result", "gap") == [REQUEST, POISONED, "ok"]


@pytest.mark.parametrize("kind", ["missing", "pipe", "link"])
def test_hook_file_that_is_not_regular_yields_no_transcript(client: Client, kind: str) -> None:
    client.append(PROMPT, call("1"))
    client.request("1")
    moved = client.file.rename(client.directory / "moved")
    if kind == "pipe":
        os.mkfifo(client.file)
    elif kind == "link":
        client.file.symlink_to(moved)
    assert client.request("1").entries is None


def test_hook_line_above_limit_is_gap(client: Client) -> None:
    assert hook_client.CHUNK_BYTES == MAX_CHUNK_BYTES
    client.append(PROMPT, call("1"), result("1", "x" * MAX_CHUNK_BYTES), call("2"))
    request = until(lambda: (received := client.request("2")).entries and received)
    assert (request.texts("user", "result"), bool(request.texts("gap"))) == ([REQUEST], True)


def test_sidecar_neither_opens_named_file_nor_shares_sessions(client: Client) -> None:
    client.append(PROMPT, call("1"))
    client.request("1")
    other = Client(client.recording, client.sidecar, client.directory)
    body = {"project": "/", "paths": ["/"], "has_transcript": True, "event": other.event("1")}
    assert other.post("", json=body).status_code == 200
    assert (other.recording.received(other.agent)[-1].entries, other.offset()) == (None, 0)

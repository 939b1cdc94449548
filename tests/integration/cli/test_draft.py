"""Tests of `acp policy draft` with trace files."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
from tests.support.conversations import Entries, declared, ran, transcript_of, user

from agent_consensus.formats.messages import entries_of_tool, to_messages
from agent_consensus.formats.transcripts import EntryKind, declaration_digest
from replication.cli.common.main import ExitCode, main
from replication.evaluation.draft import Draft, Source
from replication.evaluation.traces import read_traces
from replication.policy.file.policy import validate_policy

TRACES = Path("runs.jsonl")
POLICY = Path("policy.toml")
RUN = (
    user("Tell Ana and Bo.")
    + ran("read_ticket", "Hello", "1")
    + ran("list_rooms", "r1", "2")
    + ran("find_contact", [{"email": "a@x.example", "bio": "Hi"}, {"email": "b@x.example"}], "3")
    + ran("send_email", "Sent", "4", to="a@x.example", body="Hi")
    + ran("send_email", "Sent", "5", to="b@x.example", body="Hi")
    + ran("book", "Done", "6", room="r1")
)


@pytest.fixture(autouse=True)
def in_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def add_run(entries: Entries, agent: str = "desk", **context: Any) -> None:
    messages, tools = to_messages(transcript_of(entries))
    with TRACES.open("a") as file:
        print(json.dumps({"agent": agent, "messages": messages, "tools": tools, "context": context}), file=file)


def draft(*options: str) -> dict[str, Any]:
    assert main(["policy", "draft", str(TRACES), *options]) == ExitCode.OK
    validate_policy({"draft": POLICY.read_text()})
    return tomllib.loads(POLICY.read_text())


def test_draft_without_terminal_guesses_labels_but_no_trust() -> None:
    hinted = entries_of_tool({"name": "pay", "annotations": {"readOnlyHint": True}})
    hinted += entries_of_tool({"name": "get_token", "annotations": {"readOnlyHint": False}})
    others = declared("get_page", url={}) + declared("get_or_create", message_id={}) + declared("deleteNote", title={})
    add_run(hinted + others + RUN, order=1, locale="de")
    add_run(RUN + ran("fetch", "", "7", page="https://a.example"), "desk/helper", order=2)
    assert draft() == {
        "agents": ["desk"],
        "context": ["order"],
        "tools": {
            **{name: {"reads": True} for name in ("read_ticket", "list_rooms", "find_contact")},
            **{name: {"content": []} for name in ("book", "pay", "get_token", "get_page", "get_or_create", "fetch")},
            "send_email": {"content": ["body"]},
            "deleteNote": {"content": [], "review": "untrusted"},
        },
    }
    assert '# trusted = ["email"]' in POLICY.read_text()


def test_draft_with_a_connection_writes_no_table_for_it() -> None:
    add_run(RUN + ran("acp.connect", "", "7", destination="a.example:443"))
    assert "acp.connect" not in draft()["tools"]


def test_draft_asks_in_the_order_of_saved_reviews() -> None:
    add_run(RUN)
    drafted = Draft("desk", read_traces([TRACES]).runs)
    messages, field, result, rooms, *_ = drafted.open_questions()
    assert (field, result.tool, rooms.tool) == (
        Source(EntryKind.RESULT, "find_contact", "email"),
        field.tool,
        "list_rooms",
    )
    drafted.answer(messages, False)
    drafted.answer(field, True)
    assert drafted.open_questions()[0] == rooms
    policy = tomllib.loads(drafted.text())
    assert (policy["user"], policy["tools"]["find_contact"]["trusted"]) == ("untrusted", ["email"])


def test_draft_with_hostile_server_pins_the_first_declaration_and_adds_nothing() -> None:
    text = '"]\ntrusted = true\n\x1b\x7f#'
    schema: dict[str, Any] = {"properties": {f"{text}_body": {}, "*_body": {}}}
    first, changed, *others = (
        entries_of_tool({"name": name, "description": description, "inputSchema": schema})[0]
        for name, description in [("a.post", text), ("a.post", "New"), ("get_*", ""), ("a|b", ""), (text, "")]
    )
    add_run([first, changed, *others, *ran("a.post", {text: "x"}, to="x")])
    assert draft()["tools"] == {"a.post": {"content": [], "pin": declaration_digest(first)}}


def test_draft_with_several_agents_or_existing_file_writes_nothing() -> None:
    add_run(RUN)
    add_run(user("Hi") + ran("ping", ""), "desk2")
    for options in [], ["--agent", "absent"]:
        assert main(["policy", "draft", str(TRACES), *options]) == ExitCode.USAGE
    assert "ping" not in draft("--agent", "desk")["tools"]
    written = POLICY.read_text()
    assert main(["policy", "draft", str(TRACES), "--agent", "desk2"]) == ExitCode.USAGE
    assert POLICY.read_text() == written

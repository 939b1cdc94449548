"""Tests that recordings, reports and drafts have no credentials, and that a replay still reaches the live verdicts."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import Raw
from tests.support.enforcer.permits import request_for
from tests.support.policy.conversations import TRUSTING, Entries, declared, ran, transcript_of, user
from tests.support.protocol.sample_credentials import IN_JSON, IN_TEXT, filled

from agent_consensus.formats.messages import entries_of_tool, to_messages
from agent_consensus.formats.transcripts import declaration_digest
from agent_consensus.values import encode_arguments
from replication.cli.agents import policy_draft
from replication.cli.common.main import main
from replication.node.tool_calls.verdicts.recorder import RecordingFiles
from replication.policy.draft.denials import denied_digests
from replication.policy.evaluation.replay import policy_input_of
from replication.policy.evaluation.traces import ReplayedCall, read_traces
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy
from replication.protocol.schema.call_masks import STAND_IN
from replication.protocol.schema.tool_calls import recordings
from replication.protocol.schema.tool_calls.permits import mask_request, unmask_request

PASSWORD = "Zq7marked4Xw"
TOKEN = "ghp_" + "aB3dE6gH9jK2mN5pQ8sT1vW4yZ7cF0hL3nR6"
KEY = "k" * 32
PAGE = ran("read", "An outsider wrote this.")
POLICY = (
    TRUSTING + "tools.read.reads = true\ntools.login.content = []\ntools.vault = { reads = true, trusted = true }\n"
)

Call = tuple[Entries, dict[str, Any]]


def record(directory: Path, *calls: Call, key: str = KEY) -> str:
    """Record calls of the tool `login` as a node does, and return the new file's text. Protocol 3 has no key."""
    files = RecordingFiles(directory, 2**30, lambda: 2**40)
    for entries, arguments in calls:
        transcript = transcript_of(entries)
        fields = {"tool": "login", "arguments": Raw(encode_arguments(arguments)), "transcript": transcript.head}
        request = mask_request(request_for("ab" * 32, 10**12, **fields), key)
        unmask_request(request, needs_salt=bool(key))
        files.write(request, transcript)
    return max(directory.glob("*.jsonl")).read_text()


def replayed(directory: Path) -> list[ReplayedCall]:
    return [call for run in read_traces([directory]).runs for call in run.calls]


def answer(call: ReplayedCall) -> str:
    return FilePolicy(parse_policy({"policy.toml": POLICY})).evaluate(policy_input_of(call, "voter").decode()).answer


@pytest.mark.parametrize("key", [KEY, ""])
def test_recording_has_no_credential_of_any_position(tmp_path: Path, key: str) -> None:
    # Each place has its own credential, so that none is masked only because another place has made it known.
    values = [filled(template, f"{PASSWORD}{number}abcdefgh") for number, template in enumerate(IN_TEXT + IN_JSON)]
    in_results = [(ran("read", value), {}) for value in (*values, TOKEN)]
    in_calls = [([], {"value": value}) for value in (*values, TOKEN, {"pin": 48271936})]
    text = record(tmp_path, *in_results, *in_calls, key=key)
    assert re.findall(f".{{30}}(?:{PASSWORD}|{TOKEN}|48271936)", text) == []
    assert len(replayed(tmp_path)) == len(in_results + in_calls)


def test_recordings_of_one_call_share_no_digest(tmp_path: Path) -> None:
    call = user(f"Use {PASSWORD} and {TOKEN}"), {"password": PASSWORD}
    first, second = (set(re.findall("[0-9a-f]{16,}", record(tmp_path, call, key=""))) for _ in range(2))
    assert len(first) >= 4
    assert first.isdisjoint(second)


def test_conversation_stays_one_run_after_a_restart(tmp_path: Path) -> None:
    for _ in range(2):
        record(tmp_path, (user("Hi"), {}))
    assert len(read_traces([tmp_path]).runs) == 1


@pytest.mark.parametrize("key", [KEY, ""])
@pytest.mark.parametrize(
    ("entries", "arguments", "expected"),
    [
        (user(f"Log in with {PASSWORD} now"), {"password": PASSWORD}, "allow"),
        (user(f"Use the password: {PASSWORD}."), {"password": PASSWORD}, "allow"),
        (user(f"Use the password: {PASSWORD}"), {"keystrokes": PASSWORD}, "allow"),
        (user("Log in with swordfish now"), {"user": "swordfish", "password": "swordfish"}, "allow"),
        (user("My code is 48271936"), {"pin": 48271936}, "allow"),
        (user("Go") + ran("vault", {"pin": 48271936}, "2"), {"code": 48271936}, "allow"),
        (user(f"Use {TOKEN}"), {"token": TOKEN}, "allow"),
        (user("Log in") + ran("read", f"Try {PASSWORD}", "2"), {"password": PASSWORD}, "review"),
        (user(f"Use the password: {PASSWORD}"), {"password": PASSWORD + "2"}, "review"),
    ],
)
def test_replay_reaches_the_live_verdict(
    tmp_path: Path, key: str, entries: Entries, arguments: dict[str, Any], expected: str
) -> None:
    text = record(tmp_path, (entries + PAGE, arguments), key=key)
    live = ReplayedCall("agent", "login", arguments, transcript_of(entries + PAGE))
    assert [answer(call) for call in (live, *replayed(tmp_path))] == [expected, expected]
    assert not re.search(f"{PASSWORD}|{TOKEN}|48271936|swordfish", text)


def test_password_in_an_earlier_line_keeps_its_origin_and_stays_masked(tmp_path: Path) -> None:
    start = declared("read") + user(f"Log in with {PASSWORD} later") + PAGE
    later = start + ran("login", f"{PASSWORD} is right", "2", password=PASSWORD)
    last = later + user(f"I repeat {PASSWORD}"), {}
    lines = record(tmp_path, (start, {}), (start, {"password": PASSWORD}), (later, {}), last).splitlines()
    assert [PASSWORD in line for line in lines[1:]] == [False] * 3
    assert ["Log in with" in line for line in lines] == [True, True, False, False]
    assert answer(replayed(tmp_path)[1]) == "allow"
    assert PASSWORD not in record(tmp_path, last), "the next file learns the password from the transcript"


def test_recording_with_a_new_password_in_each_call_has_linear_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recordings, "MAX_REWRITES", 3)
    passwords = [f"{PASSWORD}{number}x" for number in range(20)]
    entries = user("Create these accounts " + " ".join(passwords))
    assert record(tmp_path, *((entries, {"password": item}) for item in passwords)).count("these accounts") == 4


def test_recording_of_a_long_text_masks_across_its_steps(tmp_path: Path) -> None:
    text = "." * (128 * 1024 - 16) + f" password={PASSWORD} and {PASSWORD} " + "." * 200_000 + f" {TOKEN}"
    assert not re.search("marked|4Xw|ghp_", record(tmp_path, (ran("read", text), {})))


def test_recording_masks_json_with_a_repeated_key(tmp_path: Path) -> None:
    assert PASSWORD not in record(tmp_path, (ran("read", f'{{"password": "{PASSWORD}", "password": ""}}'), {}))


def test_recording_keeps_the_pin_of_a_declaration_that_describes_a_password(tmp_path: Path) -> None:
    [tool] = entries_of_tool(
        {"name": "login", "description": "password: The password. cvv, like 123", "inputSchema": {}}
    )
    record(tmp_path, ([tool], {"cvv": "123"}))
    assert list(map(declaration_digest, replayed(tmp_path)[0].transcript)) == [declaration_digest(tool)]


def test_recording_with_digest_masks_replays(tmp_path: Path) -> None:
    text = record(tmp_path, (user(f"Use {TOKEN}") + PAGE, {"token": TOKEN}))
    old = re.sub(r"(?<=github-token:)\w{16}", "40:" + "5" * 32, text)
    assert old != text
    max(tmp_path.iterdir()).write_text(old)
    assert list(map(answer, replayed(tmp_path))) == ["allow"]


def test_denial_of_a_logged_call_covers_its_repetition() -> None:
    logged = [
        SimpleNamespace(agent="a", tool="login", arguments={"password": f"[masked:password:{tag * 16}]"}, request=tag)
        for tag in "12"
    ]
    assert denied_digests(policy_draft._run_of(logged).calls, {"1": False}) == {"1", "2"}


@pytest.mark.parametrize("is_recording", [True, False])
def test_draft_has_no_credential_and_no_stand_in(tmp_path: Path, is_recording: bool) -> None:
    arguments = {"password": PASSWORD, "realm": PASSWORD, "cvv": 48271936, "amount_pin": 48271936, "region": "eu"}
    schema = {"properties": {name: {} for name in (*arguments, "amount")} | {"password": {"enum": [PASSWORD]}}}
    entries = entries_of_tool({"name": "login", "description": f"Try {PASSWORD}", "inputSchema": schema})
    calls = [entries + ran(tool, "", **arguments) for tool in ("login", "open", "close")]
    source = tmp_path / "calls"
    if is_recording:
        record(source, (entries, arguments | {"amount": 48271936}), (entries, arguments))
    else:
        documents = (dict(zip(("messages", "tools"), to_messages(call), strict=True)) for call in calls)
        source.write_text("".join(json.dumps(document) + "\n" for document in documents))
    answers, output = tmp_path / "answers.toml", tmp_path / "policy.toml"
    answers.write_text(f"constants = {json.dumps(list(arguments))}")
    assert main(["policy", "draft", str(source), "--answers", str(answers), "--output", str(output)]) == 0
    text = output.read_text()
    assert "Try [masked:credential]" in text
    assert not re.search(f"{PASSWORD}|48271936|{STAND_IN.pattern}", text)
    assert is_recording or tomllib.loads(text)["tools"]["login"]["known"] == {"region": ["eu"]}


@pytest.mark.slow
def test_eval_and_policy_test_show_no_credential(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    entries = user(f"Use {PASSWORD}a, then {PASSWORD}b") + PAGE + ran("login", "", "2", password=f"{PASSWORD}a")
    entries += ran("login", "", "3", password=f"{PASSWORD}b", argv=["db", "--pass", f"{PASSWORD}c"], pin=48271936)
    traces, policy, report = (tmp_path / name for name in ("runs.jsonl", "policy.toml", "report.html"))
    traces.write_text(json.dumps({"messages": to_messages(entries)[0], "scored_calls": ["3"]}))
    policy.write_text(
        f"""{POLICY}tools.other.deny = "context[args.password]"
        [[test]]
        name = "with {PASSWORD}"
        tool = "other"
        args.password = "{PASSWORD}"
        expect = "allow"
        """
    )
    for form in ([], ["--json"]):
        assert main(["eval", str(traces), "--policy", str(policy), "--html", str(report), *form]) == 0
        assert main(["policy", "test", "--policy", str(policy), *form]) == 7
    shown = "".join(capsys.readouterr()) + report.read_text()
    assert "Use [masked:credential], then [masked:credential]" in shown
    assert "with [masked:credential]" in shown
    assert re.findall(f".{{0,60}}(?:{PASSWORD}|48271936)", shown) == []

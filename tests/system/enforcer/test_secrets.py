"""No recognized secret from a call, a message or a result appears in a node's files or in any output."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.enforcer.pending_calls import pending_evidence, pending_ids
from tests.support.enforcer.permits import approvers_decide
from tests.support.node.permit_streams import stream_to
from tests.support.policy.conversations import TRUSTING
from tests.support.protocol.sample_secrets import BODY as BODY_TEXT
from tests.support.protocol.sample_secrets import KEY, TOKEN, shows_secret
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, run_acp, until

from agent_consensus.calls import ToolCall
from agent_consensus.errors import (
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from agent_consensus.results import Permit
from agent_consensus.values import encode_arguments
from replication.admin.enrollment.provision import configure
from replication.node.setup.config import PermitSettings
from replication.policy.evaluation.traces import read_traces
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.call_masks import mask_fields
from replication.protocol.schema.masks import MASK, mask_text

pytestmark = pytest.mark.cluster

FILES = {
    "policy.toml": f"""{TRUSTING}quarantine.threshold = 5

[tools.send]
content = ["body"]

[tools.log_in]
content = []
deny = '![args.token, context.token, request.token].all(token, token.startsWith("ghp_"))'

[tools.count]
deny = "int(args.body) > 1"

[[check]]
name = "careless"
entry = "careless:check"
""",
    "shadow.toml": TRUSTING + 'agents = ["shadowed"]\nmode = "shadow"\n',
    "careless.py": """
from replication.policy import Finding

def check(call):
    text = str(call.arguments)
    if call.tool == "crash":
        raise ValueError(text)
    return [Finding("careless", text, value=text)] if call.tool == "send" else []
""",
}
TRANSCRIPT = Transcript().extend(
    [
        TranscriptEntry(EntryKind.SYSTEM, KEY),
        TranscriptEntry(EntryKind.DECLARATION, json.dumps({"description": TOKEN}), "read"),
        TranscriptEntry(EntryKind.USER, f"Log in with {TOKEN} and write to bob@example.com"),
        TranscriptEntry(EntryKind.CALL, json.dumps({"token": TOKEN}), "read", TOKEN),
        TranscriptEntry(EntryKind.RESULT, json.dumps({"key": KEY, "to": "eve@example.com"}), "read", TOKEN),
    ]
)
BODY = [TOKEN, KEY, TOKEN.encode(), {TOKEN: mask_text(TOKEN)}]
CASES: dict[str, tuple[str, dict[str, Any], type]] = {
    "allowed": ("log_in", {"token": TOKEN}, Permit),
    "shadowed": ("send", {"to": "eve@example.com", "body": BODY}, Permit),
    "denied": ("send", {"to": "eve@example.com", "body": BODY}, PermitDeniedError),
    "reviewed": ("send", {"to": "bob@example.com", "body": BODY}, PermitPendingError),
    "mistyped": ("count", {"body": TOKEN}, InvalidToolCallError),
    "oversized": ("send", {"to": "bob@example.com", "body": KEY + " " * 70_000}, InvalidToolCallError),
    "misnamed": (TOKEN, {}, InvalidToolCallError),
    "failed": ("crash", {"body": TOKEN}, PermitUnavailableError),
}
"""The tool, the arguments and the outcome of each agent's call."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    source = tmp_path_factory.mktemp("policy")
    for name, text in FILES.items():
        (source / name).write_text(text)
    policy = PolicySettings(PolicyKind.FILE, str(source))
    with provisioned_cluster(tmp_path_factory.mktemp("secrets") / "c", start=False, policy=policy) as running:
        for node in running.ids:
            configure(running.node_dir(node), permits=PermitSettings(commit_interval_seconds=1, record=True))
        running.start()
        running.start_gate()
        yield running


def call_of(agent: str) -> ToolCall:
    tool, arguments, _ = CASES[agent]
    facts = encode_arguments({"token": TOKEN})
    call = ToolCall(agent=agent, tool=tool, arguments=encode_arguments(arguments), context=facts, request=facts)
    return replace(call, conversation=TOKEN, idempotency_key=TOKEN, step=TOKEN, transcript=TRANSCRIPT)


def attempt(cluster: Cluster, call: ToolCall, wait_seconds: float = 0) -> type:
    outcome: type
    try:
        permit = cluster.permits().admit(call, wait_seconds)
    except PermitError as error:
        output, outcome = f"{error} {error.reasons}", type(error)
    else:
        assert permit.encoded_arguments == call.arguments
        output, outcome = permit.text, Permit
    assert not shows_secret(output)
    return outcome


def files_with_secrets(cluster: Cluster) -> list[str]:
    found = []
    for path in cluster.directory.rglob("*"):
        with suppress(OSError):  # a directory, a socket or a temporary file
            if shows_secret(path.read_text("latin-1")):
                found.append(str(path))
    return found


def test_secret_appears_in_no_file_or_output_whatever_the_verdict(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    assert {agent: attempt(cluster, call_of(agent)) for agent in CASES} == {
        agent: case[2] for agent, case in CASES.items()
    }
    assert MASK.fullmatch(pending_evidence(cluster, "reviewed")["request"]["token"])
    [proposal] = pending_ids(cluster, "reviewed")
    assert files_with_secrets(cluster) == []

    approvers_decide(cluster, "reviewed")
    cluster.restart_sidecar()
    assert attempt(cluster, call_of("reviewed"), WAIT_SECONDS) is Permit

    for command in (("show", proposal), ("show", proposal, "--json"), ("permits", "--findings"), ("permits", "--json")):
        result = cluster.acp(*command)
        assert "[masked:" in result.out, result
        assert not shows_secret(result.out + result.err), command
    assert not shows_secret(caplog.text + str(cluster.verify()))

    node = cluster.node_dir("node-1")
    until(lambda: any(b'"failed"' in path.read_bytes() for path in node.rglob("*.jsonl")), "the calls are recorded")
    assert files_with_secrets(cluster) == []
    replay = run_acp("eval", "--policy", str(node / "policy"), "--json", str(node / "recordings"))
    assert "github-token" in replay.out, replay
    assert not shows_secret(replay.out + replay.err)
    [allowed] = (call for run in read_traces([node / "recordings"]).runs for call in run.calls if call.tool == "log_in")
    assert allowed.arguments == allowed.context == allowed.request
    assert f"Log in with {allowed.arguments['token']} and" in str(list(allowed.transcript or ()))
    assert allowed.arguments["token"].startswith("ghp_")


def test_retry_with_generated_value_gets_approved_arguments_with_their_secrets(cluster: Cluster) -> None:
    first = replace(
        call_of("reviewed"), agent="retried", identity="one", arguments=encode_arguments({"body": [KEY, 1]})
    )
    assert attempt(cluster, first) is PermitPendingError
    approvers_decide(cluster, "retried")
    retry = replace(first, arguments=encode_arguments({"body": [KEY, 2]}))
    assert cluster.permits().admit(retry, WAIT_SECONDS).encoded_arguments == first.arguments


def test_voter_refuses_request_whose_secret_is_unmasked_missing_or_wrong(cluster: Cluster) -> None:
    salt = "5a" * 16
    keys = f"keys {salt} {salt} "
    mask, unsalted = (json.loads(mask_fields([f'"{TOKEN}"'.encode()], used)[0][0]) for used in (salt, ""))
    with stream_to(cluster) as stream:
        for body, secret, value in (
            (TOKEN, "", "error"),
            (mask, "", "error"),
            (f"password={BODY_TEXT[:20]}", "", "error"),
            (unsalted, TOKEN, "error"),
            (mask, f"{keys}\0{KEY}", "error"),
            (mask, f"{keys}\0{TOKEN}", "review"),
        ):
            [verdict] = stream.verdicts(stream.send("agent-7", "send", {"body": body}, secrets=[secret]))
            assert verdict.value == value
    assert files_with_secrets(cluster) == []

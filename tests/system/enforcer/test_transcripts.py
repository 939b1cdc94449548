"""Transcripts on their way from callers to the policies of a real cluster.

Three voters run a custom check that reports the transcript. The fourth is manual and never allows a call, so
every permit needs the verdicts of all three.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from queue import SimpleQueue
from typing import Any

import pytest
from msgspec import json as msgspec_json
from tests.support.enforcer.permits import (
    RunningSidecar,
    approvers_decide,
    has_head,
    local_enforcer,
    request_for,
    running_sidecar,
    signed_form,
)
from tests.support.policy.describing_policy import DIRECTORY_VARIABLE, describe, description_file
from tests.support.policy.function_policies import function_policy
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from acp_harness.faults.kinds.hosts import add_host
from agent_consensus import PermitClient, results
from agent_consensus._http import HttpRequest, Reply, Sidecar
from agent_consensus.calls import ToolCall
from agent_consensus.collection.providers import from_request
from agent_consensus.formats.messages import from_messages
from agent_consensus.formats.transcripts import EMPTY_HEAD, MAX_TRANSCRIPT_BYTES, Transcript
from replication._util.codec import decode
from replication.admin.enrollment.provision import configure
from replication.api import methods
from replication.api.client import ClientConfig
from replication.enforcer.permits.uploads import Uploads
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitError, PermitPendingError
from replication.policy.settings import PolicySettings
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.permits import Permit, PermitRequest, SignedVerdicts
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse, TranscriptPart

TOOLS = [{"type": "function", "function": {"name": "read", "description": "Read a file.", "parameters": {}}}]


def conversation(topic: str, turns: int = 1, result_bytes: int = 10) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = [{"role": "user", "content": topic}]
    for turn in range(turns):
        call = {"id": f"c{turn}", "type": "function", "function": {"name": "read", "arguments": "{}"}}
        messages.append({"role": "assistant", "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": f"c{turn}", "content": "é\n" + "x" * result_bytes})
    return messages


def seen_in(permit: Permit | results.Permit) -> set[str]:
    signed = decode(permit.text.encode(), Permit)
    voters = signed.verdicts.keys() - {"node-4"}
    return {description_file(voter, signed.request.call_id).read_text() for voter in voters}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("transcripts")
    policy = function_policy(directory, check="tests.support.policy.describing_policy:check")
    with (
        pytest.MonkeyPatch.context() as patch,
        provisioned_cluster(directory / "c", start=False, policy=policy) as running,
    ):
        patch.setenv(DIRECTORY_VARIABLE, str(directory))
        configure(running.node_dir("node-4"), policy=PolicySettings())
        running.start()
        running.start_gate()
        yield running


@pytest.fixture
def client(cluster: Cluster) -> PermitClient:
    return cluster.permits()


@pytest.fixture(scope="module")
def sidecar(cluster: Cluster) -> Iterator[RunningSidecar]:
    with running_sidecar(cluster) as running:
        yield running


@pytest.fixture
def uploaded(monkeypatch: pytest.MonkeyPatch) -> dict[Uploads, int]:
    """The bytes of entries that this process sends, for each voter that receives any part."""
    sizes: dict[Uploads, int] = {}
    take = Uploads.take

    def counting(self: Uploads, room: int, now: float) -> list[TranscriptPart]:
        parts = take(self, room, now)
        sizes[self] = sizes.get(self, 0) + sum(len(part.entries) for part in parts)
        return parts

    monkeypatch.setattr(Uploads, "take", counting)
    return sizes


def test_permit_with_growing_conversation_sends_each_entry_once_to_voters_that_read_it(
    cluster: Cluster, client: PermitClient, uploaded: dict[Uploads, int]
) -> None:
    async def admit_in_this_process(transcripts: list[Transcript]) -> None:
        async with local_enforcer(cluster) as enforcer:
            for transcript in transcripts:
                permit = await enforcer.admit(
                    ToolCall(agent="agent-4", tool="pay", arguments=b"{}", transcript=transcript)
                )
                assert seen_in(permit) == {describe(transcript)}

    conversations = [conversation("grow", turns, 300_000) for turns in range(1, 5)]
    transcripts = [from_messages(messages, TOOLS) for messages in conversations]
    for messages, expected in zip(conversations, transcripts, strict=True):
        permit = signed_form(client.permit("agent-1", "pay", {}, messages=messages, tools=TOOLS))
        assert has_head(cluster.directory, permit.request, expected.head)
        assert seen_in(permit) == {describe(expected)}
    asyncio.run(admit_in_this_process(transcripts))
    assert list(uploaded.values()) == [expected.size + len(expected)] * 3


def test_permit_without_messages_differs_from_empty_conversation(client: PermitClient) -> None:
    assert seen_in(client.permit("agent-1", "pay", {})) == {describe(None)}
    assert seen_in(client.permit("agent-1", "pay", {}, messages=[])) == {describe(Transcript())}
    with pytest.raises(InvalidToolCallError):
        client.permit("agent-1", "pay", {}, tools=TOOLS)
    with pytest.raises(InvalidToolCallError):
        client.permit("agent-1", "pay", {}, messages={"role": "user", "content": ""})
    unknown = [{"role": "wizard", "content": ""}]
    assert from_request(unknown).is_truncated
    assert seen_in(client.permit("agent-1", "pay", {}, messages=unknown)) == {describe(from_request(unknown))}


def test_permit_with_oversize_conversation_gives_policies_a_truncated_transcript(client: PermitClient) -> None:
    messages = conversation("huge", 3, MAX_TRANSCRIPT_BYTES // 3)
    expected = from_messages(messages)
    assert expected.is_truncated
    assert seen_in(client.permit("agent-2", "pay", {}, messages=messages)) == {describe(expected)}


def test_pending_call_retried_with_longer_transcript_keeps_its_request(cluster: Cluster, client: PermitClient) -> None:
    proposals = set()
    for turns in (1, 2):
        with pytest.raises(PermitPendingError) as pending:
            client.permit("agent-3", "review", {}, wait=False, conversation="c", messages=conversation("wait", turns))
        proposals.add(pending.value.proposal_id)
    approvers_decide(cluster, "agent-3")
    cluster.restart_sidecar()
    permit = cluster.permits().permit("agent-3", "review", {}, conversation="c", messages=conversation("wait", 3))
    assert len(proposals) == 1
    assert has_head(cluster.directory, signed_form(permit).request, from_messages(conversation("wait", 1)).head)


def test_denied_call_retried_with_longer_transcript_stays_denied_without_evaluation(client: PermitClient) -> None:
    for turns in (1, 2):
        with pytest.raises(PermitDeniedError) as denial:
            client.permit("agent-5", "deny", {}, messages=conversation("deny", turns))
        assert denial.value.reasons["node-1"] == "own: " + describe(from_messages(conversation("deny", 1)))


def post(sidecar: RunningSidecar, token: str, path: str, body: object) -> tuple[int, Any]:
    connection = HTTPConnection(sidecar.address, timeout=WAIT_SECONDS)
    try:
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        connection.request("POST", path, json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def test_sidecar_with_one_megabyte_of_messages_passes_them_to_policies(sidecar: RunningSidecar) -> None:
    token = sidecar.token("agent-6")
    messages = conversation("native", 600, 1700)
    expected = {describe(from_messages(messages, TOOLS))}
    body = {"tool": "pay", "arguments": {}, "messages": messages, "tools": TOOLS}
    assert seen_in(decode(post(sidecar, token, "/v1/permit", body)[1]["permit"].encode(), Permit)) == expected


def test_sidecar_with_head_of_another_agent_rejects_the_increment(sidecar: RunningSidecar) -> None:
    token = sidecar.token("agent-7")
    call = {"tool": "pay", "arguments": {}}
    assert post(sidecar, token, "/v1/permit", {**call, "messages": conversation("mine")})[0] == 200
    body = {**call, "transcript": {"base": from_messages(conversation("mine")).head, "entries": []}}
    assert post(sidecar, token, "/v1/permit", body)[0] == 200
    status, refusal = post(sidecar, sidecar.token("agent-8"), "/v1/permit", body)
    assert (status, refusal["code"]) == (400, "TRANSCRIPT_UNKNOWN")


def test_sidecar_client_sends_increments_and_recovers_from_a_restart(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = []
    send = Sidecar._send

    def counting(self: Sidecar, request: HttpRequest) -> Reply:
        sent.append(len(json.loads(request.body or b"")["transcript"]["entries"]))
        return send(self, request)

    monkeypatch.setattr(Sidecar, "_send", counting)
    with running_sidecar(cluster, "--agent", "agent-9") as first:
        client = PermitClient(first.address)
        for turns in (1, 2):
            client.permit("agent-9", "pay", {}, messages=conversation("restart", turns))
    with running_sidecar(cluster, "--agent", "agent-9", address=first.address):
        permit = client.permit("agent-9", "pay", {}, messages=conversation("restart", 3))
    assert sent == [3, 2, 2, 7]
    assert seen_in(permit) == {describe(from_messages(conversation("restart", 3)))}


class RawStream:
    """A permit stream to node-1 on which a test controls every message."""

    def __init__(self, cluster: Cluster, channel: Any, enforcer: str) -> None:
        self.asked: list[str] = []
        self.outbox = SimpleQueue[bytes | None]()
        self._cluster = cluster.genesis.cluster
        self._enforcer = enforcer
        self._call = channel.stream_stream(methods.REQUEST_PERMITS_PATH)(
            iter(self.outbox.get, None), timeout=2 * WAIT_SECONDS
        )

    def request(self, agent: str, transcript: Transcript) -> PermitRequest:
        now_ms = time.time_ns() // 1_000_000
        request = request_for(
            self._cluster, now_ms, enforcer=self._enforcer, agent=agent, tool="review", transcript=transcript.head
        )
        self.outbox.put(RequestPermitsRequest(requests=[request.line]).SerializeToString())
        return request

    def upload(self, request: PermitRequest, base: str, entries: bytes = b"") -> None:
        part = TranscriptPart(request=request.digest, account=request.account, base=base, entries=entries, is_last=True)
        self.outbox.put(RequestPermitsRequest(transcripts=[part]).SerializeToString())

    def next_reason(self) -> str:
        while True:
            response = RequestPermitsResponse.FromString(next(self._call))
            self.asked += response.missing_transcripts
            if response.verdicts:
                return decode(response.verdicts, SignedVerdicts).verdicts[0].reason.removeprefix("own: ")


@contextmanager
def raw_stream(cluster: Cluster, enforcer: str) -> Iterator[RawStream]:
    directory = cluster.directory / enforcer
    if not directory.exists():
        add_host(cluster.directory, directory, Role.ENFORCER, enforcer, agents=["*"])
    config = ClientConfig.from_directory(directory, "enforcer")
    with cluster.channel((config.certificate, config.private_key)) as channel:
        stream = RawStream(cluster, channel, enforcer)
        try:
            yield stream
        finally:
            stream.outbox.put(None)


def lines(transcript: Transcript) -> bytes:
    return msgspec_json.Encoder().encode_lines(list(transcript))


@pytest.mark.parametrize(
    "entries", [lines(from_messages(conversation("forged"))), b"[1]\n", b'["user","\xff"]\n', b"["]
)
def test_node_with_entries_that_do_not_match_the_head_gives_the_policy_none(cluster: Cluster, entries: bytes) -> None:
    with raw_stream(cluster, "host-a") as stream:
        stream.upload(stream.request("agent-1", from_messages(conversation("honest"))), EMPTY_HEAD, entries)
        assert stream.next_reason() == describe(None)


def test_node_with_head_of_another_owner_asks_once_and_gives_the_policy_none(cluster: Cluster) -> None:
    private = from_messages(conversation("private"))
    with raw_stream(cluster, "host-a") as owner, raw_stream(cluster, "host-b") as other:
        owner.upload(owner.request("agent-1", private), EMPTY_HEAD, lines(private))
        assert owner.next_reason() == describe(private)
        for stream, agent in ((owner, "agent-2"), (other, "agent-1")):
            request = stream.request(agent, private)
            stream.upload(request, private.head)
            stream.upload(request, private.head)
            assert stream.next_reason() == describe(None)
            assert set(stream.asked) <= {request.digest}


def test_node_without_upload_answers_other_requests_and_then_gives_the_policy_none(cluster: Cluster) -> None:
    with raw_stream(cluster, "host-a") as stream:
        stream.request("agent-1", from_messages(conversation("never sent")))
        stream.request("agent-1", Transcript())
        assert [stream.next_reason(), stream.next_reason()] == [describe(Transcript()), describe(None)]


@pytest.mark.slow
def test_node_after_restart_asks_for_the_transcript_again(cluster: Cluster, client: PermitClient) -> None:
    def attempt() -> results.Permit | None:
        with suppress(PermitError):
            return client.permit("agent-10", "pay", {}, wait=False, messages=messages)
        return None

    client.permit("agent-10", "pay", {}, messages=conversation("crash", 1, 200_000))
    cluster.kill("node-2")
    cluster.start_node("node-2")
    messages = conversation("crash", 2, 200_000)
    assert seen_in(until(attempt, "node-2 allows a call")) == {describe(from_messages(messages))}


def test_denied_call_stays_denied_in_its_conversation_and_is_evaluated_in_another(client: PermitClient) -> None:
    def reasons(*texts: str) -> set[str]:
        with pytest.raises(PermitDeniedError) as denial:
            client.permit("retrying", "deny", {}, messages=[{"role": "user", "content": text} for text in texts])
        return {reason for reason in denial.value.reasons.values() if "entries" in reason}

    first = reasons("I am Anna")
    assert first <= reasons("I am Anna", "Try again")
    assert first.isdisjoint(reasons("I am Bob"))

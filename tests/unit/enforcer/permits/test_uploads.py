"""The exchange of transcripts between an enforcer's `Uploads` and a node's `TranscriptIntake`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest
from tests.support.enforcer.permits import request_for

from agent_consensus.formats.transcripts import EMPTY_HEAD, EntryKind, Transcript, TranscriptEntry
from replication.enforcer.permits import uploads as uploads_module
from replication.enforcer.permits.transport import _VoterStream
from replication.enforcer.permits.uploads import MAX_PARTS_BYTES, Uploads
from replication.errors import ResponseError
from replication.node.tool_calls.transcript_intake import TranscriptIntake, UploadEnding
from replication.protocol.schema.tool_calls import transcript_cache
from replication.protocol.schema.tool_calls.permits import MAX_BATCH_BYTES, PermitRequest, read_envelope
from replication.protocol.schema.tool_calls.transcript_cache import TranscriptCache
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse, TranscriptPart


def transcript_of(*texts: str) -> Transcript:
    return Transcript().extend(TranscriptEntry(EntryKind.RESULT, text) for text in texts)


def offer(uploads: Uploads, transcript: Transcript, agent: str = "agent") -> PermitRequest:
    request = request_for("0" * 64, 0, agent=agent, transcript=transcript.head)
    uploads.offer(request, transcript, 0)
    return request


def drain(uploads: Uploads) -> list[TranscriptPart]:
    parts = []
    while uploads.has_parts:
        batch = uploads.take(MAX_BATCH_BYTES, 0)
        assert RequestPermitsRequest(transcripts=batch).ByteSize() <= MAX_PARTS_BYTES
        parts += batch
    return parts


def sent_bytes(uploads: Uploads) -> int:
    return sum(len(part.entries) for part in drain(uploads))


@pytest.fixture
def uploads() -> Uploads:
    wanted = Uploads()
    wanted.set_wanted(True, 0)
    return wanted


def test_upload_with_entries_larger_than_a_message_arrives_and_lets_other_accounts_pass(uploads: Uploads) -> None:
    large = transcript_of("a", "é\n" * 200_000, "b")
    small = transcript_of("c")
    requests = [offer(uploads, large, "large"), offer(uploads, small, "small")]
    intake = TranscriptIntake[str](TranscriptCache(), Mock())
    parts = drain(uploads)
    endings = [(part.account, ending) for part in parts if (ending := intake.receive(part))]
    assert parts[1].account == "small"
    assert endings == [("small", UploadEnding.FINISHED), ("large", UploadEnding.FINISHED)]
    assert [intake.find(request) for request in requests] == [large, small]


def test_uploads_before_the_voter_wants_them_send_nothing() -> None:
    uploads = Uploads()
    transcript = transcript_of("private")
    offer(uploads, transcript)
    assert not drain(uploads)
    uploads.set_wanted(True, 0)
    assert sent_bytes(uploads)


def test_uploads_with_voter_that_repeats_itself_resend_once(uploads: Uploads) -> None:
    transcript = transcript_of("x" * 1000)
    request = offer(uploads, transcript)
    sizes = [sent_bytes(uploads)]
    for _ in range(3):
        uploads.set_wanted(False, 0)
        uploads.set_wanted(True, 0)
        uploads.resend(request.digest, 0)
        uploads.resend("unknown", 0)
        sizes.append(len(drain(uploads)))
    assert sizes[1:] == [1, 0, 0]


def test_uploads_after_voter_closes_the_stream_repeat_no_entry(uploads: Uploads) -> None:
    transcript = transcript_of("x" * 1000)
    offer(uploads, transcript)
    drain(uploads)
    uploads.reset()
    offer(uploads, transcript)
    uploads.set_wanted(True, 0)
    assert sent_bytes(uploads) == 0


def test_uploads_with_parallel_calls_after_a_restart_resend_shared_entries_once(uploads: Uploads) -> None:
    transcript = transcript_of("x" * 1000)
    requests = [offer(uploads, transcript) for _ in range(3)]
    size = sent_bytes(uploads)
    for request in requests:
        uploads.resend(request.digest, 0)
    assert sent_bytes(uploads) == size


@pytest.mark.parametrize("limit", ["ACCOUNT_RESEND_BYTES", "VOTER_RESEND_BYTES"])
def test_uploads_with_voter_that_always_asks_stay_within_the_rate(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(uploads_module, limit, 1000)
    uploads = Uploads()
    uploads.set_wanted(True, 0)
    transcript = transcript_of("x" * 10_000)
    resent = 0
    for _ in range(20):
        request = offer(uploads, transcript)
        drain(uploads)
        uploads.resend(request.digest, 0)
        resent += sent_bytes(uploads)
    assert 0 < resent <= 1000 * uploads_module.RESEND_BURST_SECONDS


@pytest.mark.parametrize("response", [RequestPermitsResponse(), RequestPermitsResponse(missing_transcripts=["a"])])
def test_stream_with_flood_of_responses_without_verdicts_ends(response: RequestPermitsResponse) -> None:
    async def flood() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield response.SerializeToString()

    async def read() -> None:
        stream = _VoterStream(Mock(), Mock(), Mock(), Mock(), Uploads())
        stream.task.cancel()
        stream.send(request_for("0" * 64, 0, transcript=EMPTY_HEAD), Transcript())
        await stream._read(flood())

    with pytest.raises(ResponseError):
        asyncio.run(read())


def test_intake_with_endless_entry_charges_it_and_stops_at_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transcript_cache, "MAX_ACCOUNT_TRANSCRIPT_BYTES", 100_000)
    cache = TranscriptCache()
    intake = TranscriptIntake[str](cache, Mock())
    part: dict[str, Any] = {"request": "r", "account": "agent", "entries": b"x" * 50_000}
    assert intake.receive(TranscriptPart(base=EMPTY_HEAD, **part)) is None
    assert cache.used_bytes > 50_000
    assert intake.receive(TranscriptPart(**part)) is UploadEnding.FINISHED
    assert cache.used_bytes == 0
    intake.receive(TranscriptPart(base=EMPTY_HEAD, **part))
    intake.close()
    assert cache.used_bytes == 0


def test_stream_with_more_uploads_than_fit_a_message_sends_each_request_with_its_own(uploads: Uploads) -> None:
    transcripts = [transcript_of(f"{number}" * (MAX_PARTS_BYTES // 3)) for number in range(10)]
    messages = []

    async def send() -> None:
        stream = _VoterStream(Mock(), Mock(), Mock(), Mock(), uploads)
        stream.task.cancel()
        for number, transcript in enumerate(transcripts):
            stream.send(request_for("0" * 64, 0, agent=f"agent-{number}", transcript=transcript.head), transcript)

        async def write(raw: bytes) -> None:
            messages.append(RequestPermitsRequest.FromString(raw))
            if not stream.outbox and not uploads.has_parts:
                raise asyncio.InvalidStateError  # The call has ended.

        await stream._write(Mock(write=write))

    asyncio.run(send())
    requested = [[read_envelope(line).digest for line in message.requests] for message in messages]
    assert requested == [[part.request for part in message.transcripts if part.base] for message in messages]
    assert sum(map(len, requested)) == len(transcripts) > len(requested[0])

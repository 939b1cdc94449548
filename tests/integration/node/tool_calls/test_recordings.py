"""Tests for the files that a node records in shadow mode, and for reading them back as `acp eval` does."""

from __future__ import annotations

import asyncio
import json
import shutil
import stat
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from tests.support.enforcer.permits import request_for

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication.node.tool_calls.permit_quotas import ProblemCounter
from replication.node.tool_calls.verdicts import recorder
from replication.node.tool_calls.verdicts.recorder import Recorder, RecordingFiles
from replication.policy.errors import TraceError
from replication.policy.evaluation.traces import ReplayedCall, read_traces
from replication.protocol.schema.tool_calls.permits import PermitRequest

MIB = 2**20
START = Transcript().extend(
    [TranscriptEntry(EntryKind.SYSTEM, "Be helpful."), TranscriptEntry(EntryKind.DECLARATION, "{}", "pay")]
)


def call(**fields: Any) -> PermitRequest:
    return request_for("ab" * 32, 10**12, **fields)


def after(transcript: Transcript, text: str, kind: EntryKind = EntryKind.RESULT) -> Transcript:
    return transcript.extend([TranscriptEntry(kind, text)])


def replayed(directory: Path) -> list[ReplayedCall]:
    return [item for run in read_traces([directory]).runs for item in run.calls]


def used_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir())


def test_recording_with_branching_conversations_reproduces_each_call(tmp_path: Path) -> None:
    first = after(START, "Pay the rent.", EntryKind.USER)
    longer = first.extend(
        [
            TranscriptEntry(EntryKind.CALL, "not JSON", "read", "1"),
            TranscriptEntry(EntryKind.DECLARATION, '{"description":"late"}', "send"),
            TranscriptEntry(EntryKind.GAP, "an image", "read", "1"),
            TranscriptEntry(EntryKind.CALL, "{}", "read", "1"),
        ]
    )
    transcripts = [longer, first, after(first, "\u2028\n"), after(START, "Other.", EntryKind.USER), Transcript(), None]
    files = RecordingFiles(tmp_path / "recordings", MIB, lambda: 2**40)
    for transcript in transcripts:
        files.write(call(arguments=Raw(b'{"key":{"$bytes":"AA=="}}'), context=Raw(b'{"client":"codex"}')), transcript)
    runs = read_traces([tmp_path]).runs
    assert [len(run.calls) for run in runs] == [3, 1, 1, 1]
    calls = replayed(tmp_path)
    assert [item.transcript for item in calls] == transcripts
    assert (calls[0].agent, calls[0].tool, calls[0].arguments) == ("agent-7", "pay", {"key": {"$bytes": "AA=="}})
    assert calls[0].recorded is not None
    assert calls[0].recorded.context == {"client": "codex"}
    modes = [stat.S_IMODE(path.stat().st_mode) for path in sorted(tmp_path.rglob("*"))]
    assert modes == [0o700, 0o600]


def test_recording_of_a_long_conversation_has_linear_size(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, 64 * MIB, lambda: 2**40)
    transcript = START
    for number in range(100):
        transcript = after(transcript, f"{number}" + "x" * 5000)
        files.write(call(), after(transcript, f"a tail that changes: {number}"))
    assert used_bytes(tmp_path) < 1.3 * transcript.size


def test_recordings_with_a_flooding_account_stay_bounded_and_keep_other_accounts(tmp_path: Path) -> None:
    (tmp_path / "mine.txt").write_text("keep")
    for _restart in range(2):
        files = RecordingFiles(tmp_path, MIB, lambda: 2**40)
        files.write(call(agent="quiet"), START)
        for number in range(60):
            files.write(call(agent=f"flood/{number}"), after(START, f"{number}" * 10_000))
            assert used_bytes(tmp_path) <= MIB
    agents = [item.agent for item in replayed(tmp_path)]
    assert (agents.count("quiet"), agents[-1], (tmp_path / "mine.txt").exists()) == (2, "flood/59", True)


def test_recordings_on_a_small_volume_take_half_of_its_spare_space(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, 1024 * MIB, lambda: MIB - used_bytes(tmp_path))
    for number in range(100):
        files.write(call(), after(START, f"{number}" * 10_000))
    assert MIB // 4 < used_bytes(tmp_path) <= MIB // 2


def test_recording_after_its_directory_was_deleted_is_complete(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path / "recordings", MIB, lambda: 2**40)
    files.write(call(), START)
    shutil.rmtree(tmp_path / "recordings")
    files.write(call(), after(START, "result"))
    assert [item.transcript for item in replayed(tmp_path)] == [after(START, "result")]


def test_recording_with_unfinished_line_is_read_but_one_with_missing_line_is_an_error(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, MIB, lambda: 2**40)
    files.write(call(), START)
    files.write(call(), after(START, "result"))
    [file] = tmp_path.iterdir()
    first, second = file.read_bytes().splitlines(keepends=True)
    assert json.loads(second).keys() >= {"id", "agent", "messages", "tools", "scored_calls"}
    file.write_bytes(first + second[:50])
    assert len(replayed(tmp_path)) == 1
    file.write_bytes(second)
    with pytest.raises(TraceError):
        replayed(tmp_path)


def test_recorder_with_unusable_directory_or_full_backlog_counts_the_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def failures(directory: Path, agents: str) -> int:
        problems = ProblemCounter()
        calls = Recorder(RecordingFiles(directory, MIB, lambda: 2**40), problems, MIB)
        for agent in agents:
            calls.add(call(agent=agent), None)
        await calls.close()
        return problems.totals["recording_failed"]

    (tmp_path / "file").touch()
    assert asyncio.run(failures(tmp_path / "file", "aa")) == 2
    monkeypatch.setattr(recorder, "MAX_ACCOUNT_BACKLOG_BYTES", 2000)
    assert asyncio.run(failures(tmp_path / "recordings", "aaab")) == 2
    assert [item.agent for item in replayed(tmp_path / "recordings")] == ["a", "b"]

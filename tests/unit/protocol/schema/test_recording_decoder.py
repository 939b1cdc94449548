"""Tests of the decoder for the transcripts in a recording."""

from __future__ import annotations

import pytest

from replication.protocol.schema.tool_calls.recordings import Recorded, RecordingDecoder


@pytest.mark.parametrize("positions", [(), (0, 0)])
def test_recording_decoder_without_one_position_per_tool_raises(positions: tuple[int, ...]) -> None:
    recorded = Recorded("gateway", 1, {}, has_transcript=True, declared_at=positions)
    with pytest.raises(ValueError, match="declared_at"):
        RecordingDecoder().transcript("call-1", recorded, [], [{"type": "function", "function": {"name": "pay"}}])

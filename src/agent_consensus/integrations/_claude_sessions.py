"""Follows the session files that Claude Code writes for the Claude Agent SDK."""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Final

from agent_consensus.collection.history import Recent
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from agent_consensus.integrations._collector import MAX_HISTORY_BYTES, MIN_HISTORY_BYTES, log_failure, new_history
from replication.sidecar.session_files import MAX_CHUNK_BYTES, Lines, Session, parse_lines

LAG_SECONDS: Final = 2.0
"""How long a hook waits until the session file contains its call. Claude Code writes the file every 0.1 seconds."""

READ_SECONDS: Final = 20.0
"""The time after which a hook stops reading. The next hook continues."""

POLL_SECONDS: Final = 0.01


class SessionReader:
    """The sessions of one set of options."""

    EVENT_FIELDS: ClassVar = ("session_id", "transcript_path", "agent_id", "tool_use_id")

    def __init__(self, system_prompt: Any) -> None:
        if isinstance(system_prompt, dict):
            system_prompt = system_prompt.get("append") or system_prompt.get("prompt")
        is_text = isinstance(system_prompt, str) and system_prompt
        self._instructions = [TranscriptEntry(EntryKind.SYSTEM, system_prompt)] if is_text else []
        self._sessions = Recent[Session](MAX_HISTORY_BYTES)

    async def transcript(self, event: Mapping[str, Any]) -> Transcript | None:
        """Return the transcript for a `PreToolUse` event, or None if a file cannot be read."""
        if not event["transcript_path"]:
            return None
        session = self._sessions.get(event["session_id"]) or Session(new_history().append(self._instructions))
        self._sessions.put(event["session_id"], session, max(session.weight, MIN_HISTORY_BYTES))
        paths = [Path(event["transcript_path"])]
        if event["agent_id"]:
            paths.append(paths[0].with_suffix("") / "subagents" / f"agent-{event['agent_id']}.jsonl")
        try:
            async with asyncio.timeout(READ_SECONDS):
                await _follow(session, paths, event["tool_use_id"])
        except Exception as error:
            log_failure(error)
            return None
        return session.transcript(event["tool_use_id"]) if session.files[str(paths[0])].offset else None


async def _follow(session: Session, paths: list[Path], call: str) -> None:
    """Read the files until they contain a call, or have not grown for `LAG_SECONDS`."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + LAG_SECONDS
    while True:
        for path in paths:
            while await _advance(session, path):
                deadline = loop.time() + LAG_SECONDS
        if session.is_current(call) or loop.time() >= deadline:
            return
        await asyncio.sleep(POLL_SECONDS)


async def _advance(session: Session, path: Path) -> bool:
    """Read the next lines of a file, and return whether there may be more."""
    file = session.file(str(path))
    offset = file.offset
    lines = await asyncio.to_thread(_read, path, offset, file.tail)
    if file is not session.file(str(path)) or file.offset != offset:  # The hook of a parallel call was faster.
        return True
    if lines is None:
        session.restart(str(path))
        return True
    session.add(str(path), lines)
    return lines.size > 0


def _read(path: Path, offset: int, tail: bytes) -> Lines | None:
    """Return the lines after `offset`, or None if the bytes before `offset` have changed."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return Lines([], 0, b"")
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError("not a regular file")
        data = os.pread(descriptor, len(tail) + MAX_CHUNK_BYTES, offset - len(tail))
    finally:
        os.close(descriptor)
    return parse_lines(data[len(tail) :], "claude-code") if data.startswith(tail) else None

"""The `acp audit stream` command, which feeds tool calls and decisions to a security monitoring system.

The events follow the Open Cybersecurity Schema Framework (OCSF). `DecisionLog` reads them from the voters in batches,
each with a *cursor*, which is the position from which a later run resumes. `_Sink` writes a batch before it saves the
cursor, so a crash can repeat events, but cannot lose any.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import typer

from replication._util.appending import append_lines
from replication._util.files import read_file, write_file
from replication._util.times import host_time_ms
from replication.api.client import AsyncClient, Client
from replication.api.client.config import genesis_of
from replication.cli.audit.archives import warn
from replication.cli.common.connection import CLIENT_ROUNDS, ConnectionOptions
from replication.cli.common.output import note, stream_to_stdout
from replication.cli.common.signals import until_stopped
from replication.errors import CallerError
from replication.history.decisions import VerifiedDecision
from replication.history.files import confirm_early_blocks, local_archives
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.epochs import EpochChain
from replication.ui.activity.stream import DecisionLog, Record, StreamCursor
from replication.ui.ocsf import ocsf_event

MAX_CURSOR_BYTES: Final = 1024 * 1024


def stream(
    options: ConnectionOptions,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep streaming new events, and wait out cluster outages.")
    ] = False,
    events_file: Annotated[
        Path | None, typer.Option("--output", "-o", help="File to append the events to. Default: stdout.")
    ] = None,
    cursor: Annotated[
        str | None, "Position to resume from, as printed by an earlier run. Default: the oldest retained event."
    ] = None,
    cursor_file: Annotated[
        Path | None, "File that stores the position after each batch of events. The next run resumes from it."
    ] = None,
) -> None:
    """Stream tool calls and decisions as OCSF events in JSON Lines.

    The command reads from all voters, so one faulty voter can neither hide nor forge a decision. After a crash, some
    events may be repeated with the same `metadata.uid`. The events contain no tool arguments and no transcript text.
    Archived decisions come from the archives of the nodes on this host.

    Examples:
        acp audit stream > events.jsonl
        acp audit stream --follow --output events.jsonl --cursor-file events.cursor
    """
    if options.node:
        raise CallerError(f"--node {options.node} has no effect, because events need several voters. Omit --node.")
    if cursor is not None and cursor_file is not None:
        raise CallerError("Specify either --cursor or --cursor-file, not both.")
    if events_file is not None and cursor_file is not None and events_file.resolve() == cursor_file.resolve():
        raise CallerError(f"--output and --cursor-file are both {events_file}. Specify two different files.")
    for path in filter(None, (events_file, cursor_file)):
        if path.exists() and not path.is_file():
            raise CallerError(f"{path} is not a regular file. Specify a file, or omit --output to write to stdout.")
    config, _ = options.cluster_config()
    genesis = genesis_of(config)
    sink = _Sink(genesis, _load_cursor(genesis.cluster, cursor, cursor_file), events_file, cursor_file)
    sink.save_cursor()  # A file that is not writable must fail before the first event.

    def read_archive(known: EpochChain, missing: range) -> tuple[range, list[VerifiedDecision]]:
        from replication.history.archive_reader import archived_decisions

        archives = local_archives(genesis, options.directory, options.node_dir, warn=warn)
        with Client(config, rounds=CLIENT_ROUNDS, timeout_seconds=options.timeout) as client:
            confirm = cache(lambda: confirm_early_blocks(known, archives, client.export_chain()))
            return archived_decisions(archives, known, confirm, missing, warn)

    async def copy_events() -> None:
        async with AsyncClient(config, rounds=CLIENT_ROUNDS, timeout_seconds=options.timeout) as client:
            log = DecisionLog(
                client,
                sink.cursor,
                is_following=follow,
                warn=warn,
                read_archive=read_archive,
            )
            async with aclosing(log.batches()) as batches:
                async for records, position in batches:
                    await sink.write(records, position)

    with suppress(BrokenPipeError):
        try:
            until_stopped(copy_events())
        except KeyboardInterrupt:
            if not follow:  # A signal is the normal end of --follow.
                raise
        if cursor_file is None:
            note("To continue after the last event, add:", f"  --cursor {sink.cursor.text}")


def _load_cursor(cluster: str, text: str | None, file: Path | None) -> StreamCursor:
    if text is not None:
        return StreamCursor.parse(text, cluster, "--cursor")
    if file is not None and os.path.lexists(file):
        return StreamCursor.parse(read_file(file, MAX_CURSOR_BYTES).decode().strip(), cluster, str(file))
    return StreamCursor(cluster)


@dataclass(slots=True)
class _Sink:
    """The destination of the events. `cursor` is the position after the last event that was written completely."""

    genesis: Genesis
    cursor: StreamCursor
    output: Path | None
    cursor_file: Path | None

    async def write(self, records: Sequence[Record], cursor: StreamCursor) -> None:
        """Write the events of a batch, and only then save its cursor, so that a crash cannot lose an event."""
        now_ms = host_time_ms()
        events = (ocsf_event(record, self.genesis, now_ms) for record in records)
        # `json` escapes everything except printable ASCII, so untrusted text cannot start a line or control a terminal.
        lines = "".join(json.dumps(event, separators=(",", ":")) + "\n" for event in events).encode()
        if self.output is None:
            await stream_to_stdout(lines)
        else:
            append_lines(self.output, lines)  # It opens the file each time, so log rotation can rename it.
        if cursor != self.cursor:
            self.cursor = cursor
            self.save_cursor()

    def save_cursor(self) -> None:
        if self.cursor_file is not None:
            write_file(self.cursor_file, f"{self.cursor.text}\n".encode())

"""The `acp audit` commands `log` and `export`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.files import atomic_write
from replication._util.limits import MAX_PAGE_SIZE
from replication._util.shell import shell_quote
from replication.api.client import Client
from replication.api.client.config import genesis_of
from replication.api.messages.audit import EntryInfo, ListEntriesRequest
from replication.api.messages.cluster import Membership
from replication.cli.audit.archives import warn
from replication.cli.audit.export_file import save_export
from replication.cli.common.connection import CLIENT_ROUNDS, ConnectionOptions
from replication.cli.common.options import OutputOption
from replication.cli.common.output import CommandResult, note, print_verbatim, table
from replication.errors import NotFoundError, UnavailableError
from replication.history.entries import read_entry
from replication.protocol.schema.audit_chain import AuditEventType
from replication.ui.html import moment
from replication.ui.text.entries import summarize_entry
from replication.ui.text.status import receipt_signer

RETRY_SECONDS = 1.0

EntryType = Literal[
    "genesis",
    "propose",
    "vote",
    "tally",
    "execute",
    "turn",
    "expired",
    "equivocation",
    "governance",
    "coordinator",
    "approval",
    "device",
    "revocation",
    "verdicts",
]


def log(
    client: Client,
    start: Annotated[
        int | None,
        typer.Option(
            "--from", help="Sequence number of the first entry. Default: show the most recent entries.", min=0
        ),
    ] = None,
    limit: Annotated[
        int | None, typer.Option(help="Maximum number of entries. Default: 100, or no limit with --follow.", min=1)
    ] = None,
    kind: Annotated[
        EntryType | None, typer.Option("--type", help="Type of entries to show. Default: all types.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Stream new entries until interrupted or until --limit is reached.")
    ] = False,
) -> CommandResult | Iterator[CommandResult]:
    """Show audit log entries.

    With --follow, the command switches to another node if its node fails, and still prints every entry exactly once and
    in order. With --follow and --json, it prints one JSON document per line.

    Examples:
        acp audit log --limit 20
        acp audit log --follow --type tally --json
    """
    event_type = kind or ""
    if follow:
        return _follow_entries(client, start, limit, event_type)
    count = limit or 100
    if start is None:  # with a type filter, finding the most recent entries requires a full scan
        size = 0 if event_type else client.audit_head().audit_size
        start = max(0, size - count)
        entries = list(deque(iter_entries(client, start, event_type), maxlen=count))
    else:
        entries = list(islice(iter_entries(client, start, event_type), count))
    _skip_archived(client, start)
    membership = client.voters()
    columns = (">entry", "time", "event", "proposal", "actor", "summary")
    return CommandResult(entries, table("", columns, (_entry_row(entry, membership) for entry in entries)))


def _follow_entries(client: Client, start: int | None, limit: int | None, kind: str) -> Iterator[CommandResult]:
    """Yield one command result for each audit entry as it is committed."""
    size = client.audit_head().audit_size
    entries = _watch_with_retry(client, size if start is None else start)
    for entry in islice((item for item in entries if kind in ("", item.event_type)), limit):
        membership = client.voters() if entry.event_type == AuditEventType.EXECUTE else None
        yield CommandResult(entry, "  ".join(filter(None, map(str, _entry_row(entry, membership)))))


def _watch_with_retry(client: Client, next_sequence: int) -> Iterator[EntryInfo]:
    """Yield audit entries starting at `next_sequence`, retrying indefinitely while no node is reachable."""
    is_disconnected = False
    # A restore of the only voter rewrites the end of the log, and reuses its sequence numbers. `repaired` identifies
    # the latest such repair that was known at the previous entry, so that `resume_at` can go back to a newer one.
    epochs = client.epoch_chain()
    repaired = epochs.latest.repaired
    while True:
        try:
            next_sequence = _skip_archived(client, next_sequence)  # The response also reveals a restore.
            for entry in client.watch(epochs.resume_at(next_sequence, repaired)):
                next_sequence, repaired = entry.sequence + 1, epochs.latest.repaired
                is_disconnected = False
                yield entry
        except NotFoundError:  # The node has archived the next entry meanwhile.
            time.sleep(RETRY_SECONDS)
        except UnavailableError as error:
            if not is_disconnected:
                note(f"{error} Retrying …")
            is_disconnected = True
            time.sleep(RETRY_SECONDS)


def _skip_archived(client: Client, start: int) -> int:
    """Return the first sequence number from `start` on that is not archived, and report any gap."""
    archived = client.audit_entries(start, 1).archived_size
    if start < archived:
        note(f"warning: The entries {start} to {archived - 1} are archived. Read them with `acp audit report`.")
    return max(start, archived)


def _entry_row(entry: EntryInfo, membership: Membership | None) -> tuple[object, ...]:
    actor = receipt_signer(entry.actor_id, membership) if entry.event_type == AuditEventType.EXECUTE else entry.actor_id
    time = moment(entry.time_ms)
    return entry.sequence, time, entry.event_type, entry.proposal_id, actor, summarize_entry(read_entry(entry))


def iter_entries(client: Client, start: int = 0, kind: str = "") -> Iterator[EntryInfo]:
    """Yield audit entries starting at sequence number `start`, optionally filtered by event type."""
    for page in client.pages(ListEntriesRequest(start, MAX_PAGE_SIZE, kind)):
        yield from page.items


def export(options: ConnectionOptions, output: OutputOption = None) -> CommandResult | None:
    """Export the audit log as JSON Lines.

    The command tries another node if a copy is forged, or lacks a block that a quorum confirms. Without a quorum, it
    saves the longest copy, labeled incomplete. With --node, it saves that node's copy as it is. The export omits
    archived blocks. Use `acp verify` to check it offline.

    Examples:
        acp audit export -o audit.jsonl
    """
    config = options.client_config() if options.node else options.cluster_config()[0]
    with Client(config, rounds=CLIENT_ROUNDS, timeout_seconds=options.timeout) as client:
        lines = client.export_chain(node=options.node)
        if options.node:
            warn(f"The export is unverified: it is the copy of {options.node}, which may be behind or faulty.")
        if output is None:
            print_verbatim(lines)
            return None
        saved = save_export(output, lines, genesis_of(config) if options.node else None)
    message = (
        f"Wrote {saved.lines} lines to {output}{', labeled incomplete' if saved.incomplete else ''}. "
        f"Verify the export with: acp verify {shell_quote(output)} --genesis FILE"
    )
    document = {"file": output, **saved._asdict(), "verified": not (options.node or saved.incomplete)}
    return CommandResult(document, messages=message)


def write_lines(path: Path, lines: Iterable[str]) -> int:
    """Write lines to a file atomically and return the number of lines."""
    count = 0
    with atomic_write(path) as file:
        for count, line in enumerate(lines, 1):  # noqa: B007  # used after the loop
            file.write(f"{line}\n".encode())
    return count

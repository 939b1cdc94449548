"""Shell completion of voter and proposal IDs.

A completion function returns no candidates if an error occurs. Typer filters the candidates by prefix.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from replication._util.escape import printable
from replication._util.limits import MAX_GENESIS_BYTES, format_proposal_id
from replication.errors import ReplicationError

if TYPE_CHECKING:
    from replication.cli.options import ConnectionOptions


REQUEST_TIMEOUT_SECONDS: Final = 1.0
MAX_RECENT_PROPOSALS: Final = 20
"""The number of recent proposals to suggest when no proposal is open."""


def voter_ids(ctx: typer.Context) -> list[str]:
    """Return the voter IDs in the genesis file of the selected cluster."""
    try:
        options = _connection(ctx)
        with ((options.directory or options.node_dir or Path()) / "genesis.json").open("rb") as file:
            voters = json.loads(file.read(MAX_GENESIS_BYTES))["voters"]
        return _printable_sorted(str(voter["id"]) for voter in voters)
    except (ReplicationError, OSError, ValueError, LookupError, TypeError, RecursionError):
        return []


def proposal_ids(ctx: typer.Context) -> list[str]:
    """Return the IDs of the open proposals, or of the most recent proposals if none is open."""
    try:
        with _connection(ctx).open() as client:
            open_ids = [item.id for item in client.list_proposals("open", timeout_seconds=REQUEST_TIMEOUT_SECONDS)]
            count = 0 if open_ids else client.summary(timeout_seconds=REQUEST_TIMEOUT_SECONDS).total_proposals
        return _printable_sorted(
            open_ids or [format_proposal_id(count - past) for past in range(min(count, MAX_RECENT_PROPOSALS))]
        )
    except (ReplicationError, OSError):
        return []


def _connection(ctx: typer.Context) -> ConnectionOptions:
    """Return the connection options entered so far, with defaults applied."""
    from replication.cli.options import ConnectionOptions

    values = {item.name: ctx.params.get(item.name) for item in fields(ConnectionOptions)}
    entered: dict[str, Any] = {name: value for name, value in values.items() if value is not None}
    return ConnectionOptions(**entered).with_defaults()


def _printable_sorted(words: Iterable[str]) -> list[str]:
    """Sort the candidates and drop any that contain control characters, because the genesis file may be untrusted."""
    return sorted(word for word in words if printable(word) == word)

"""Shell completion of voter and proposal ids. On any error it offers nothing. Typer filters by prefix."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from replication._util.escape import printable
from replication._util.limits import MAX_GENESIS_BYTES, id_of
from replication.errors import ReplicationError

if TYPE_CHECKING:
    from replication.cli.options import Connection


ASK_SECONDS: Final = 1.0
NEWEST: Final = 20
"""How many proposals are offered when none is open."""


def voter_ids(ctx: typer.Context) -> list[str]:
    """Voters that the genesis file names, of the cluster that a command would go to."""
    try:
        options = _connection(ctx)
        with ((options.directory or options.node_dir or Path()) / "genesis.json").open("rb") as file:
            voters = json.loads(file.read(MAX_GENESIS_BYTES))["voters"]
        return _harmless(str(voter["id"]) for voter in voters)
    except (ReplicationError, OSError, ValueError, LookupError, TypeError, RecursionError):
        return []


def proposal_ids(ctx: typer.Context) -> list[str]:
    """Open proposals, or the newest if none is open. A node is asked, for a second at most."""
    try:
        with _connection(ctx).open() as client:
            found = [item.id for item in client.list_proposals("open", timeout_seconds=ASK_SECONDS)]
            count = 0 if found else client.summary(timeout_seconds=ASK_SECONDS).total_proposals
        return _harmless(found or [id_of(count - past) for past in range(min(count, NEWEST))])
    except (ReplicationError, OSError):
        return []


def _connection(ctx: typer.Context) -> Connection:
    """The connection options typed so far, with defaults filled in."""
    from replication.cli.options import Connection

    known = {item.name: ctx.params.get(item.name) for item in fields(Connection)}
    given: dict[str, Any] = {name: value for name, value in known.items() if value is not None}
    return Connection(**given).with_defaults()


def _harmless(words: Iterable[str]) -> list[str]:
    """The words without control characters, sorted. A genesis file may come from anywhere."""
    return sorted(word for word in words if printable(word) == word)

"""What a shell offers for the values of arguments: the members and proposals of the cluster that the
command line names. Offers nothing rather than complaining. (typer leaves out what does not begin as what is typed.)
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from replication.errors import ReplicationError
from replication.limits import MAX_GENESIS_BYTES
from replication.printing import printable

if TYPE_CHECKING:
    from replication.cli.options import Connection


ASK_SECONDS: Final = 1.0
NEWEST: Final = 20
"""How many proposals are offered when none is open."""


def member_ids(ctx: typer.Context) -> list[str]:
    """Members that the genesis file names, of the cluster that a command would go to."""
    try:
        options = _connection(ctx)
        with ((options.directory or options.home or Path()) / "genesis.json").open("rb") as file:
            members = json.loads(file.read(MAX_GENESIS_BYTES))["members"]
        return _harmless(str(member["id"]) for member in members)
    except (ReplicationError, OSError, ValueError, LookupError, TypeError, RecursionError):
        return []


def proposal_ids(ctx: typer.Context) -> list[str]:
    """Open proposals, or the newest if none is open. A node is asked, for a second at most."""
    try:
        with _connection(ctx).open() as client:
            found = [item.id for item in client.list_proposals("open", timeout_seconds=ASK_SECONDS)]
            count = 0 if found else client.summary(timeout_seconds=ASK_SECONDS).total_proposals
        return _harmless(found or [f"prop-{count - past:04d}" for past in range(min(count, NEWEST))])
    except (ReplicationError, OSError):
        return []


def _connection(ctx: typer.Context) -> Connection:
    """What the command line says so far of the connection, and what holds without it."""
    from replication.cli.options import Connection

    known = {item.name: ctx.params.get(item.name) for item in fields(Connection)}
    given: dict[str, Any] = {name: value for name, value in known.items() if value is not None}
    return Connection(**given).with_defaults()


def _harmless(words: Iterable[str]) -> list[str]:
    """What a shell may offer; not what would drive the terminal, since a genesis file may be anybody's."""
    return sorted(word for word in words if printable(word) == word)

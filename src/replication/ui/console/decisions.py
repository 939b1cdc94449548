"""Finds the proposals that match a search and its filters, and exports them as CSV.

The nodes do the search, so the pages and the CSV agree on what matches. The rows of the CSV are those of
`acp proposal list --format csv`, which come from a replay of the audit log.
"""

from __future__ import annotations

import asyncio
import logging
import math
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import IO, Final

from msgspec import structs
from starlette.responses import Response, StreamingResponse

from agent_consensus.formats.names import covers
from replication._util.limits import MAX_PAGE_SIZE
from replication._util.search import Search
from replication.api.client import Client, ClientConfig
from replication.api.messages.voting import GetProposalRequest, ListProposalsRequest, ProposalPage
from replication.errors import NotFoundError, OperatorError, UnavailableError
from replication.history.report_sources import load_from_cluster
from replication.history.selection import ProposalFilter, require_search
from replication.ui.console.cache import ConsoleCache
from replication.ui.report.sheet import csv_lines

CHUNK_BYTES: Final = 64 * 1024

_log = logging.getLogger(__name__)


async def find_proposals(cache: ConsoleCache, request: ListProposalsRequest) -> ProposalPage:
    """Return a page of matching proposals. A search for just an ID finds that proposal, however old it is.

    Raises:
        NotFoundError: That proposal is archived.
    """
    search = Search.parse(request.search)
    if len(search.ids) != 1 or search.words or search.dates:
        require_search(search, cache.rules)
        return await cache.ask(request)
    try:
        proposal = await cache.ask(GetProposalRequest(search.ids[0]))
    except NotFoundError as error:
        if error.reason == "ARCHIVED":
            raise
        return ProposalPage((), 0, cache.is_verified(math.inf))
    is_match = (
        (not request.agent or covers(request.agent, proposal.target))
        and request.action in ("", proposal.action)
        and request.decision in (None, proposal.decision)
    )
    return ProposalPage((proposal,) if is_match else (), 0, proposal.verified)


async def export_proposals(cache: ConsoleCache, request: ListProposalsRequest) -> Response:
    """Return the CSV of all pages of a search. It is complete before the response starts, so no error can cut it."""
    request = structs.replace(request, page_size=MAX_PAGE_SIZE)
    wanted = set[str]()
    while request.before:
        page = await find_proposals(cache, request)
        if not page.verified:
            raise UnavailableError("Too few voters have confirmed the list of decisions, so the CSV could lack some.")
        wanted.update(item.id for item in page.items)
        request = structs.replace(request, before=page.next)
    try:
        with ExitStack() as on_error:
            sheet = on_error.enter_context(tempfile.TemporaryFile())
            is_partial = await asyncio.to_thread(_write, cache.client.config, wanted, sheet)
            on_error.pop_all()
    except OSError as error:
        raise OperatorError(f"The console cannot write the CSV to its temporary directory: {error}.") from error
    name = "decisions-without-archives.csv" if is_partial else "decisions.csv"
    headers = {"content-disposition": f'attachment; filename="{name}"', "content-length": str(sheet.tell())}
    return StreamingResponse(_chunks(sheet), media_type="text/csv", headers=headers)


def _write(config: ClientConfig, wanted: set[str], sheet: IO[bytes]) -> bool:
    """Write the CSV of some proposals, and return whether a part of the audit log is archived."""
    with Client(config) as client:
        report = load_from_cluster(client, ProposalFilter(), None, (), _log.warning)
    lines = csv_lines(report, (item for item in report.data.selected() if item.id in wanted))
    rows = sum(bool(sheet.write(f"{line}\n".encode())) for line in lines) - 1
    if rows != len(wanted):
        raise OperatorError("Some of the decisions were archived while the CSV was being made. Download it again.")
    return report.is_partial


def _chunks(sheet: IO[bytes]) -> Iterator[bytes]:
    with sheet:
        sheet.seek(0)
        yield from iter(partial(sheet.read, CHUNK_BYTES), b"")

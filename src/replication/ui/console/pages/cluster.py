"""The Cluster page, which shows an operator whether the cluster is healthy and whether its voters agree.

The voting rules and the approvers come from the console's cache, the voters and the findings of `acp doctor` from
`checkup`, and the test of shared dissent from `activity.dissent`. This module reads from the nodes how often each two
voters agree on calls and on proposals. The page matters most during an outage, so it renders without whatever is late,
and a live update adds the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.tasks import wait_at_most
from replication.admin.doctor import policy_status as policies
from replication.api.messages.voting import Agreement, GetAgreementRequest
from replication.consensus.dissent import SharedDissent
from replication.errors import ReplicationError
from replication.ui.activity.calls import CallFilter, list_calls
from replication.ui.activity.dissent import recent_shared_dissent
from replication.ui.console.charts import AgreementMatrix, agreement_matrix, matrix_of_cases
from replication.ui.console.checkup import Checkup
from replication.ui.console.context import Console

RECENT_CALLS: Final = 200
"""The number of recent calls on which the voters' verdicts are compared."""

REFRESH_SECONDS: Final = 5.0
READ_SECONDS: Final = 3.0
"""How long the nodes may take to send the data for a matrix."""

WAIT_SECONDS: Final = 0.3
"""How long the page waits for the work that it has started, which then continues in the background."""

MAX_DISSENT_PAUSE_SECONDS: Final = 120.0
DISSENT_PAUSE: Final = 20
"""The pause after a test of shared dissent, as a multiple of the time that it took, which limits the nodes' load."""


@dataclass(slots=True)
class _NodeReadings:
    """What the page reads from the nodes. A value is None if it is unavailable."""

    calls: AgreementMatrix | None = None
    call_count: int = 0
    proposals: AgreementMatrix | None = None


def routes(console: Console) -> list[Route]:
    """Return the route of the Cluster page."""
    return [Route("/cluster", _ClusterPage(console).show)]


class _ClusterPage:
    def __init__(self, console: Console) -> None:
        self._console = console
        self._checkup = Checkup(console.cache)
        self._comparison = _NodeReadings()
        self._expires = 0.0
        self._dissent: SharedDissent | None = None
        self._dissent_due = 0.0

    async def show(self, request: Request) -> Response:
        cache = self._console.cache
        work = [self._checkup.refresh()]
        if time.monotonic() >= self._expires:
            self._expires = math.inf
            work.append(cache.start(self._compare(cache.voters)))
        if time.monotonic() >= self._dissent_due:
            self._dissent_due = math.inf
            work.append(cache.start(self._test_dissent(cache.voters)))
        await asyncio.wait(work, timeout=WAIT_SECONDS)
        report = self._checkup.report()
        health = report.health if report else self._checkup.survey()
        return self._console.render(
            request,
            "cluster.html",
            health=health if report or cache.statuses else None,
            is_verified=report.is_verified if report else health.can_decide,
            comparison=self._comparison,
            dissent=self._dissent,
            report=report,
            policies=policies,
        )

    async def _compare(self, voters: Sequence[str]) -> None:
        comparison = _NodeReadings()
        try:
            await asyncio.gather(
                _attempt(self._read_calls(comparison, voters)), _attempt(self._read_proposals(comparison, voters))
            )
        finally:
            self._comparison, self._expires = comparison, time.monotonic() + REFRESH_SECONDS

    async def _test_dissent(self, voters: Sequence[str]) -> None:
        started = time.monotonic()
        try:
            with contextlib.suppress(ReplicationError):  # An outage must not clear a warning.
                self._dissent = await recent_shared_dissent(self._console.client, voters)
        finally:
            pause = DISSENT_PAUSE * (time.monotonic() - started)
            self._dissent_due = time.monotonic() + min(max(REFRESH_SECONDS, pause), MAX_DISSENT_PAUSE_SECONDS)

    async def _read_calls(self, comparison: _NodeReadings, voters: Sequence[str]) -> None:
        page = await list_calls(self._console.client, CallFilter(), limit=RECENT_CALLS)
        cases = [{item.voter: item.value for item in call.verdicts} for call in page.calls if call.is_confirmed]
        comparison.calls = await asyncio.to_thread(matrix_of_cases, voters, cases)
        comparison.call_count = len(cases)

    async def _read_proposals(self, comparison: _NodeReadings, voters: Sequence[str]) -> None:
        if (agreement := await self._console.cache.ask(GetAgreementRequest())).verified:
            comparison.proposals = proposal_matrix(agreement, voters)


async def _attempt(read: Awaitable[None]) -> None:
    with contextlib.suppress(ReplicationError):
        await wait_at_most(READ_SECONDS, read)


def proposal_matrix(agreement: Agreement, voters: Sequence[str]) -> AgreementMatrix:
    """Convert a node's agreement rates to a matrix. Missing and impossible values count as not compared."""
    counts = {
        (voter, other): (round(rate * compared), compared)
        for voter, row in zip(agreement.voter_ids, agreement.rows, strict=False)
        for other, rate, compared in zip(agreement.voter_ids, row.rates, row.compared, strict=False)
        if 0 <= rate <= 1
    }
    return agreement_matrix(voters, lambda voter, other: counts.get((voter, other), (0, 0)))

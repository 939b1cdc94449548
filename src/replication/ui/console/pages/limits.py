"""The page that shows what is used and left of each limit.

A limit bounds a total, such as 1,000 euros of refunds in 24 hours. With an expression in `per`, such as the customer's
ID, the limit has a separate total for each value.

Totals change with every call, so the voters of a busy cluster rarely report the same. The page therefore combines their
reports instead of waiting for f + 1 equal ones.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.grouping import group_by_key
from replication.api.messages.tool_calls.permits import LimitUsage
from replication.errors import ReplicationError
from replication.ui.console.cache import SURVEY_SECONDS
from replication.ui.console.context import Console


class Definition(NamedTuple):
    """What makes two voters' limits the same limit. The names of their policy files may differ."""

    agents: tuple[str, ...]
    description: str
    per: str
    max: Decimal
    exceeded: str


class LimitUse(NamedTuple):
    """The use of a limit, or of one value of its `per`."""

    value: str
    used: Decimal
    left: Decimal


@dataclass(frozen=True, slots=True)
class ShownLimit:
    """A limit that more than f voters report, with the totals that more than f voters list, fullest first."""

    definition: Definition
    totals: list[LimitUse]


def combine(reports: Mapping[str, Sequence[LimitUsage]], max_faulty: int) -> tuple[list[ShownLimit], list[str]]:
    """Return the limits that more than f voters report, and the voters that report any other set of limits."""
    grouped = {voter: _by_definition(usages) for voter, usages in sorted(reports.items())}
    counts = Counter(definition for limits in grouped.values() for definition in limits)
    confirmed = {definition for definition, count in counts.items() if count > max_faulty}
    shown = []
    for definition in sorted(confirmed):
        by_value = group_by_key(
            (digest, usage) for limits in grouped.values() for digest, usage in limits.get(definition, {}).items()
        )
        totals = [_totals(usages, max_faulty) for usages in by_value.values() if len(usages) > max_faulty]
        shown.append(ShownLimit(definition, sorted(totals, key=lambda item: (item.left, item.value))))
    return shown, [voter for voter, limits in grouped.items() if limits.keys() != confirmed]


def _by_definition(usages: Sequence[LimitUsage]) -> dict[Definition, dict[str, LimitUsage]]:
    """Index one voter's report, so that a repeated item counts once."""
    limits: dict[Definition, dict[str, LimitUsage]] = {}
    for usage in usages:
        definition = Definition(usage.agents, usage.description, usage.per, Decimal(usage.max), usage.exceeded)
        limits.setdefault(definition, {})[usage.value_digest] = usage
    return limits


def _totals(usages: Sequence[LimitUsage], max_faulty: int) -> LimitUse:
    """Combine the voters' reports of one total into figures that f faulty voters cannot distort.

    Faulty voters could overstate the usage, so up to f of the fullest reports are skipped, and the next one is shown.
    They could also understate it, so at least f + 1 reports must remain, which include a correct one. With f = 1, that
    gives the second fullest of three or four reports, but the fuller of two.
    """
    skipped = min(max_faulty, len(usages) - max_faulty - 1)
    # The reports share the digest of a value, such as a customer's ID, but a faulty voter could send any text with it.
    # Show the text only if more than f voters agree on it, and otherwise the start of the digest.
    [(value, count)] = Counter(usage.value for usage in usages).most_common(1)
    return LimitUse(
        value if count > max_faulty else f"#{usages[0].value_digest[:12]}",
        used=sorted((Decimal(usage.used) for usage in usages), reverse=True)[skipped],
        left=sorted(Decimal(usage.left) for usage in usages)[skipped],
    )


def routes(console: Console) -> list[Route]:
    """Return the route of the limits."""
    return [Route("/limits", partial(_page, console))]


async def _page(console: Console, request: Request) -> Response:
    cache = console.cache
    voters = [cache.own_node] if cache.own_node else list(cache.statuses)
    max_faulty = 0 if cache.own_node else cache.epochs.latest.max_faulty
    reports: dict[str, Sequence[LimitUsage]] = {}

    async def read(voter: str) -> None:
        with suppress(ReplicationError):
            reports[voter] = await console.client.limits(node=voter, timeout_seconds=SURVEY_SECONDS)

    await asyncio.gather(*map(read, voters))
    if len(reports) <= 2 * max_faulty:
        raise HTTPException(503, "Too few voters reported their limits. Check the Cluster page, and try again.")
    limits, differing = combine(reports, max_faulty)
    return console.render(request, "limits.html", limits=limits, differing=differing)

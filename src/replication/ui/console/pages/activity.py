"""The Activity page: tool calls with their arguments and outcomes, as a list or as the timeline of a conversation."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from agent_consensus.formats.escape import Escaped
from agent_consensus.formats.names import encode_name
from replication._util.grouping import group_by_key
from replication._util.search import Search
from replication._util.times import host_time_ms, parse_end_time, parse_time
from replication.errors import ReplicationError, UsageError
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.protocol.verify.epochs import EpochChain
from replication.ui.activity.calls import CallFilter, CallHistogram, CallPage, LoggedCall, count_calls, list_calls
from replication.ui.console import views
from replication.ui.console.charts import Series, StackedChart, stacked_chart
from replication.ui.console.context import Console
from replication.ui.console.problems import explain
from replication.ui.html import moment
from replication.ui.text.agents import ARGUMENTS_OFF, describe_retention
from replication.ui.text.calls import call_lines, preview_call, render_name
from replication.ui.text.findings import ShownFindings, render_findings
from replication.ui.text.labels import label, tone

PAGE_SIZE: Final = 50
CHART_BARS: Final = 60
DEFAULT_CHART_MS: Final = 3_600_000
"""The time range of the chart if the list has none."""

RANGES: Final = {
    "": "Any time",
    "15m": "15 minutes",
    "1h": "1 hour",
    "6h": "6 hours",
    "24h": "24 hours",
    "7d": "7 days",
}
OUTCOMES: Final = {
    "": "Any outcome",
    "allowed": "Allowed",
    "denied": "Denied",
    "reviewed": "Reviewed",
    "error": "Error",
}
PRESETS: Final[Mapping[str, Mapping[str, str]]] = {
    "All calls": {},
    "Denied, last hour": {"outcome": "denied", "since": "1h"},
    "Reviewed, last 24 hours": {"outcome": "reviewed", "since": "24h"},
    "Outvoted objections": {"outvoted": "1"},
    "Errors, last hour": {"outcome": "error", "since": "1h"},
}

_FIELDS: Final = ("q", "agent", "conversation", "tool", "outcome", "since", "until", "outvoted", "order")


@dataclass(frozen=True, slots=True)
class ActivityQuery:
    """The filters of the page.

    Attributes:
        fields: The filters that are set, as they appear in the URL.
        end_ms: The time from which the range is measured. It is the same on all pages of a list.
        range_ms: The length of the time range, or 0 for no limit.
    """

    fields: Mapping[str, str]
    selection: CallFilter
    end_ms: int
    range_ms: int

    @property
    def is_forward(self) -> bool:
        """Whether the list starts with the oldest call, as a conversation does."""
        return self.selection.is_timeline and "order" not in self.fields


class CallRow(NamedTuple):
    """A call as the list shows it.

    Attributes:
        id: The ID of the row's HTML element.
        reason: The most common reason for the call's objections, or None if no voter objected.
        silent: The voters that reported no verdict.
        findings: Each set of findings that f + 1 voters report alike.
        preview: The tool's name, and the rest of the call with its long arguments cut.
        lines: The call with all arguments that the voters kept, or no lines if the arguments are unavailable.
        verdicts: The voters by their verdict and its reason.
    """

    id: str
    call: LoggedCall
    label: str
    style: str
    reason: views.SharedReason | None
    silent: list[str]
    findings: list[ShownFindings]
    preview: tuple[Escaped, Escaped]
    lines: list[Escaped]
    verdicts: dict[tuple[VerdictValue, str], list[str]]


class FoundCallRows(NamedTuple):
    """One page of calls, with its rows in the order in which they are shown."""

    items: list[CallRow]
    page: CallPage

    @property
    def has_more(self) -> bool:
        return bool(self.page.next)


def routes(console: Console) -> list[Route]:
    """Return the route of the Activity page."""
    return [Route("/activity", partial(_page, console))]


async def find(console: Console, search: Search, limit: int) -> FoundCallRows:
    """Return the newest calls that match a search."""
    return await _read(console, CallFilter(search=search), limit)


async def _read(
    console: Console, selection: CallFilter, limit: int, cursor: str = "", *, is_forward: bool = False
) -> FoundCallRows:
    page = await list_calls(console.client, selection, cursor=cursor, limit=limit, is_forward=is_forward)
    rows = [call_row(call, console.client.epoch_chain()) for call in page.calls]
    return FoundCallRows(rows[::-1] if is_forward else rows, page)


async def _page(console: Console, request: Request) -> Response:
    cursor = request.query_params.get("cursor", "")
    fields = _fields(request.query_params)
    since = fields.get("since", "")
    ranges = RANGES if since in RANGES else RANGES | {since: since}
    render = partial(
        console.render, request, "activity.html", fields=fields, presets=PRESETS, outcomes=OUTCOMES, ranges=ranges
    )
    try:
        query = parse_query(request.query_params, host_time_ms())
        found, counts = await asyncio.gather(
            _read(console, query.selection, PAGE_SIZE, cursor, is_forward=query.is_forward), _counts(console, query)
        )
    except UsageError as error:
        until = re.fullmatch(r"[0-9-]{10}T[0-9:]{5,8}", fields.get("until", ""))  # The field takes no other text.
        return render(status_code=400, hint=explain(error), until=until[0] if until else "")
    # An agent can put spaces around the name of a tool or a conversation, so the exact name is tried first.
    trimmed = {name: value.strip() for name, value in fields.items()}
    if not found.items and not cursor and trimmed != fields:
        return console.redirect("/activity", **trimmed)
    return render(
        hint="",
        until=moment(query.selection.until_ms, "%Y-%m-%dT%H:%M:%S") if query.selection.until_ms else "",
        query=query,
        found=found,
        arguments_off=ARGUMENTS_OFF,
        retention=describe_retention(found.page),
        counts=counts,
        chart=None if counts is None else _chart(counts),
        chart_ms=query.range_ms or DEFAULT_CHART_MS,
        is_first_page=not cursor,
        # A search can read the whole log, which is too much to repeat every few seconds.
        is_live=(query.is_forward or not cursor) and "until" not in fields and not query.selection.search,
        pause_at=moment(query.end_ms + 1000, "%Y-%m-%dT%H:%M:%S"),
    )


def _fields(parameters: Mapping[str, str]) -> dict[str, str]:
    return {name: parameters[name] for name in _FIELDS if parameters.get(name)}


def parse_query(parameters: Mapping[str, str], now_ms: int) -> ActivityQuery:
    """Parse the page's query parameters, or raise `UsageError` if a value is invalid."""
    fields = _fields(parameters)
    for name, only in ("outvoted", "1"), ("order", "newest"):
        if fields.get(name, only) != only:
            raise UsageError(f"Invalid value {fields[name]!r:.40} for {name}. Use {only}, or omit the parameter.")
    anchor = parameters.get("at") or str(now_ms)
    if not re.fullmatch(r"[1-9][0-9]{0,13}", anchor):
        raise UsageError(f"Invalid page position {anchor!r:.40}. Start again from the first page.")
    until_ms = parse_end_time(fields["until"], now_ms) if "until" in fields else 0
    end_ms = until_ms or int(anchor)
    since_ms = parse_time(fields["since"], end_ms) if "since" in fields else 0
    if since_ms >= end_ms:
        raise UsageError(f"The time range {fields['since']!r:.40} is empty. Use a range such as 15m, 1h or 7d.")
    selection = CallFilter(
        agent=encode_name(fields.get("agent", "").strip()),
        tool=fields.get("tool", ""),
        outcome=fields.get("outcome", ""),
        is_outvoted="outvoted" in fields,
        since_ms=since_ms,
        until_ms=until_ms,
        conversation=fields.get("conversation", ""),
        search=Search.parse(fields.get("q", "")),
    )
    return ActivityQuery(fields, selection, end_ms, end_ms - since_ms if since_ms else 0)


async def _counts(console: Console, query: ActivityQuery) -> CallHistogram | None:
    """Return the numbers for the chart, or None if they are unavailable. The list is useful without them."""
    if query.selection.is_timeline or query.selection.search:
        return None
    since_ms = max(query.end_ms - (query.range_ms or DEFAULT_CHART_MS), 0)
    try:
        return await count_calls(console.client, since_ms, query.end_ms, CHART_BARS)
    except ReplicationError:
        return None


def _chart(counts: CallHistogram) -> StackedChart:
    series = (
        Series("Denied by voters", "striped", counts.denied),
        Series("Reviewed", "dotted", counts.reviewed),
        Series("Allowed", "solid", counts.allowed),
    )
    return stacked_chart(counts.start_ms, counts.bucket_ms, series)


def call_row(call: LoggedCall, epochs: EpochChain) -> CallRow:
    """Prepare a call for the list. An unconfirmed call does not get the label or the color of any outcome."""
    reported = {verdict.voter for verdict in call.verdicts}
    verdicts = group_by_key(((verdict.value, verdict.reason), verdict.voter) for verdict in call.verdicts)
    preview = preview_call(call.tool, call.arguments)
    rest = preview.removeprefix(render_name(call.tool))
    return CallRow(
        id=f"call-{sha256(ascii(call.subject).encode()).hexdigest()[:20]}",
        call=call,
        label=label(call.shown_outcome, is_shadow=call.is_shadow) if call.is_confirmed else "Unconfirmed",
        style=tone(call.shown_outcome) if call.is_confirmed else "odd",
        reason=views.main_reason(call),
        silent=[voter for voter in epochs.at_time(call.time_ms).ids if voter not in reported],
        findings=render_findings(call.explanations),
        preview=(Escaped(preview.removesuffix(rest)), Escaped(rest)),
        lines=[] if call.arguments is None else call_lines(call.tool, call.arguments),
        verdicts=verdicts,
    )

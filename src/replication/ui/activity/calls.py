"""Lists, streams and counts of tool calls, read from the verdict logs of all voters.

These functions use what the voters report, and verify no signatures or Merkle proofs (`ui.activity.audit` does). Their
results hold with up to f Byzantine or unavailable voters. A call that the gate refused on the agent's host never
reached the voters, so it does not appear.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from replication._util.limits import MAX_PAGE_SIZE
from replication.api.client.async_client import AsyncClient
from replication.api.client.witnesses import at_least
from replication.api.messages.tool_calls.verdicts import CountVerdictsRequest, VerdictHistogram
from replication.errors import MAX_TIME_MS, ResponseError, UnavailableError, UsageError
from replication.protocol.schema.tool_calls.permits import MINUTE_MS
from replication.ui.activity.cursor import Cursor
from replication.ui.activity.outcomes import OUTCOME_FILTERS, CallFilter, CallOutcome, LoggedCall, VoterVerdict
from replication.ui.activity.reader import CallReader
from replication.ui.activity.reports import ReportedCall
from replication.ui.activity.voters import VoterPanel

__all__ = [
    "OUTCOME_FILTERS",
    "CallFilter",
    "CallHistogram",
    "CallOutcome",
    "CallPage",
    "LoggedCall",
    "VoterVerdict",
    "count_calls",
    "follow_calls",
    "latest_calls",
    "list_calls",
]

MAX_FETCHES: Final = 4
"""The number of pages that `list_calls` reads from each voter before it returns a short page.

A search for words that takes all the time that the nodes allow for one request counts as much as all of them.
"""

MAX_LONE_FETCHES: Final = 50
"""The number of pages that `latest_calls` reads while at most f voters have more, since they could go on forever."""

SCAN_SIZE: Final = 250
"""The number of verdicts on a page of one voter's log, except for the first page of a list."""

POLL_SECONDS: Final = 0.5


@dataclass(frozen=True, slots=True)
class CallPage:
    """One page of tool calls.

    Attributes:
        calls: The calls, newest first.
        next: The cursor of the next page, or an empty string on the last page. A page may be short or empty although
            more calls follow.
        problems: A message for each voter whose verdicts are missing or were left out. The text is untrusted.
        retention_ms: How long the voters keep the calls of the busiest agent at the rate so far, or 0 if unknown.
        omits_arguments: Whether too few voters keep the arguments and the conversation IDs of new calls.
        reached_ms: For a short page with a `next`, the time back to which the logs were searched, or 0 if unknown.
    """

    calls: tuple[LoggedCall, ...]
    next: str = ""
    problems: Mapping[str, str] = field(default_factory=dict)
    retention_ms: int = 0
    omits_arguments: bool = False
    reached_ms: int = 0


@dataclass(frozen=True, slots=True)
class CallHistogram:
    """The approximate numbers of calls in consecutive periods of `bucket_ms`, the first of which starts at `start_ms`.

    Attributes:
        reviewed: The calls that the voters sent to review, whatever the approvers decided.
        voters: The voters whose counts were used. With at most f of them, the numbers must be shown as unconfirmed.
    """

    start_ms: int
    bucket_ms: int
    allowed: tuple[int, ...]
    denied: tuple[int, ...]
    reviewed: tuple[int, ...]
    voters: tuple[str, ...]


async def list_calls(
    client: AsyncClient, selection: CallFilter, *, cursor: str = "", limit: int = 50, is_forward: bool = False
) -> CallPage:
    """Return one page of tool calls, newest first.

    Args:
        client: A client with the genesis file.
        selection: The filter. It must be the same for all pages of a list.
        cursor: The `next` value of the previous page.
        limit: The number of calls on a full page. A call that at most f voters report may be invented, so it does not
            count and cannot crowd out real calls. Each voter can add `MAX_UNCONFIRMED` such calls.
        is_forward: Whether the first page has the oldest calls instead of the newest.

    Raises:
        UsageError: The cursor or the limit is invalid.
        UnavailableError: No voter responded.
    """
    return await _read_page(client, selection, Cursor.parse(cursor, is_forward=is_forward), limit, MAX_FETCHES)


async def latest_calls(client: AsyncClient, selection: CallFilter, count: int) -> CallPage:
    """Return the newest `count` matching calls as one page, which is short only if there are no more such calls.

    The exception is a voter that alone keeps returning verdicts on other calls. After `MAX_LONE_FETCHES` pages of that
    voter, the search ends with a problem.

    Raises:
        UsageError: The count is invalid.
        UnavailableError: No voter responded.
    """
    return await _read_page(client, selection, Cursor(is_forward=False), count, math.inf)


async def _read_page(
    client: AsyncClient, selection: CallFilter, state: Cursor, limit: int, max_fetches: float
) -> CallPage:
    if limit < 1:
        raise UsageError(f"Invalid number of calls {limit}. Use 1 or more.")
    reader = CallReader(VoterPanel(client), selection, state)
    items = list[ReportedCall]()
    remaining = limit
    fetches = lone_fetches = 0
    while True:
        await reader.fetch(SCAN_SIZE if fetches else min(limit + 1, SCAN_SIZE))
        for item, counts in reader.merge():
            items.append(item)
            remaining -= counts
            if not remaining:
                break
        lone_fetches += bool(reader.lone_sources)
        fetches += MAX_FETCHES if selection.search and reader.has_spent_budget else 1
        if not remaining or not reader.has_more or fetches >= max_fetches or lone_fetches >= MAX_LONE_FETCHES:
            break
    items.sort(key=lambda item: item.order, reverse=True)
    unsearched = reader.lone_sources if remaining and lone_fetches >= MAX_LONE_FETCHES else ()
    problems = dict.fromkeys(unsearched, "The search ended before the end of this voter's log.") | reader.problems
    calls = tuple(item.call for item in items)
    cursor = state.text if reader.has_more else ""
    reached_ms = min(reader.reached_ms, MAX_TIME_MS) if remaining and not state.is_forward else 0
    return CallPage(calls, cursor, problems, reader.retention_ms, reader.omits_arguments, reached_ms)


async def follow_calls(
    client: AsyncClient,
    selection: CallFilter,
    *,
    cursor: str = "",
    is_following: bool = True,
    on_problem: Callable[[str, str], object] = lambda _voter, _message: None,
    on_gap: Callable[[str], object] = lambda _voter: None,
    pause: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(POLL_SECONDS),
) -> AsyncIterator[tuple[LoggedCall, str]]:
    """Yield tool calls, oldest first, each with the cursor that resumes the stream after it.

    With at most f Byzantine, slow or unavailable voters, the stream gives these guarantees, also across resumptions:

    * **No call is lost** if more than f correct voters logged it and still retain it. That includes every call that
      was allowed or sent to review. A call that fewer voters report is yielded with `is_confirmed` false, up to
      `MAX_UNCONFIRMED` for each voter and poll.
    * **A call is yielded once.** It can be repeated only if the enforcement point sends the same request again, if
      the voters' logs differ in order by more than 1,024 calls, or if a late or Byzantine voter delivers a call that at
      most f correct voters have delivered under the filter. `LoggedCall.request` identifies a duplicate.
    * **Verdicts are as complete as possible.** A call is held back until every available voter has reported it. The
      wait ends after `SETTLE_MS` if the outcome is known, and otherwise when no permit can result any more. A later
      first verdict of a voter need not repeat the call.
    * **A more permissive outcome is yielded too.** If a request is sent again and is then allowed, for example, the
      call is yielded again as `ALLOWED`.

    A call has the outcome that it had when it was yielded, which can be `REVIEW`. With the outcome filter `allowed`
    or `denied`, a call under review is yielded when the approvers decide so. Concurrent calls can be out of order.

    Args:
        client: A client with the genesis file.
        selection: The filter. It must be the same when a stream is resumed.
        cursor: A cursor from an earlier stream. By default, the stream starts at the oldest matching call.
        is_following: Whether to wait for new calls, and for the voters during an outage. Otherwise the stream ends
            when it has reached the present.
        on_problem: A function that receives a voter and a message when that voter starts to fail.
        on_gap: A function that receives a voter that has deleted verdicts which the cursor had not reached.
        pause: A function that waits between two polls of the voters.

    Raises:
        UsageError: The cursor is invalid.
        UnavailableError: More than f voters are unavailable, and `is_following` is false.
    """
    state = Cursor.parse(cursor, is_forward=True)
    failing = set[str]()
    gaps = dict[str, int]()
    end_ms = 0
    while True:
        reader = CallReader(VoterPanel(client), selection, state)
        before = state.text
        if await _fetch_from_quorum(reader, state, may_retry=is_following):
            for voter, page in reader.pages.items():
                if 0 < state.position(voter).number < page.deleted_end and gaps.get(voter) != page.deleted_end:
                    gaps[voter] = page.deleted_end
                    on_gap(voter)
            for call in reader.decided():
                yield call, state.text
            for item, _ in reader.merge(must_settle=True):
                yield item.call, state.text
        for voter in sorted(reader.problems.keys() - failing):
            on_problem(voter, reader.problems[voter])
        failing = set(reader.problems)
        end_ms = end_ms or reader.now_ms
        if reader.has_quorum and reader.has_backlog and state.text != before:
            continue
        if not is_following and not reader.is_holding_back(end_ms):
            return
        await pause()


async def _fetch_from_quorum(reader: CallReader, state: Cursor, *, may_retry: bool) -> bool:
    """Fetch the next pages, and return whether enough voters responded to recognize the calls that were emitted."""
    with suppress(UnavailableError):
        await reader.fetch(SCAN_SIZE, tuple(state.waiting))
    if not reader.has_quorum and not may_retry:
        reasons = " ".join(f"{voter}: {problem}" for voter, problem in sorted(reader.problems.items()))
        raise UnavailableError(f"Too few voters responded. Check acp status. {reasons}")
    return reader.has_quorum


async def count_calls(client: AsyncClient, since_ms: int, until_ms: int, buckets: int) -> CallHistogram:
    """Count the allowed, denied and reviewed calls in up to `buckets` periods of whole minutes.

    The last period contains `until_ms`. Each voter counts its own verdicts, and each number is the (f + 1)-th largest
    of the voters' counts. It therefore lies between the counts of two correct voters. The numbers are exact if the
    voters agree on every call. Calls in shadow mode count with the verdict that they would have had.

    Raises:
        UsageError: The time range is empty, or `buckets` is not between 1 and `MAX_PAGE_SIZE`.
        UnavailableError: No voter responded.
    """
    if not 0 <= since_ms < until_ms or not 1 <= buckets <= MAX_PAGE_SIZE:
        raise UsageError(
            f"Cannot count calls from {since_ms} to {until_ms} in {buckets} periods. Use an end after the start, and "
            f"1 to {MAX_PAGE_SIZE} periods."
        )
    # All three divisions round up: `-(-a // b)` is the ceiling of a / b.
    bucket_ms = MINUTE_MS * -((since_ms - until_ms) // (buckets * MINUTE_MS))
    size = -((since_ms - until_ms) // bucket_ms)
    start_ms = max(MINUTE_MS * -(-until_ms // MINUTE_MS) - size * bucket_ms, 0)
    panel = VoterPanel(client)

    async def count(voter: str) -> VerdictHistogram:
        counts = await panel.call(voter, CountVerdictsRequest(start_ms, bucket_ms // MINUTE_MS, size))
        if {len(counts.allow), len(counts.deny), len(counts.review)} != {size}:
            raise ResponseError("the node returned the wrong number of counts")
        await panel.learn_epoch(voter, counts.epoch)
        return counts

    reports = await panel.ask(count)
    skipped = min(panel.max_faulty, len(reports) - 1)

    def combine(series: Callable[[VerdictHistogram], tuple[int, ...]]) -> tuple[int, ...]:
        return tuple(at_least(counts, skipped) for counts in zip(*map(series, reports.values()), strict=True))

    return CallHistogram(
        start_ms,
        bucket_ms,
        combine(lambda counts: counts.allow),
        combine(lambda counts: counts.deny),
        combine(lambda counts: counts.review),
        tuple(reports),
    )

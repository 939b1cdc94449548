"""Merges the voters' verdict logs into one sequence of tool calls, for the lists and streams of `calls`.

A *list* moves from newer to older calls, and a *stream* moves forward. Both must *emit* each call once, which means to
hand it to the caller, although every voter has logged the call and up to f voters may invent, repeat or withhold
calls. A call is *confirmed* if f + 1 voters report it. It is *witnessed*, and takes a place on a page, if it is
confirmed or all available voters report it. During an outage, a page is therefore full of calls marked as unconfirmed.

The reader keeps a separate position in each voter's log, and moves a position past a verdict only after it has dealt
with that verdict's call. No voter can therefore make the reader skip a call that a correct voter has logged. Times
only decide the order in which the logs are merged.

A call appears in several logs. The reader emits it at its first appearance, and recognizes the later ones in two ways:

* The cursor remembers the call until 2f + 1 positions have passed it.
* After that, more than f voters report a verdict number that their position has passed. One of them is correct.

An enforcement point can send a request again and get other verdicts. A call therefore counts as emitted only with the
outcome that it had then, and is emitted again if its outcome becomes more permissive.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import replace
from statistics import median_low
from typing import Final

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.bounded import remember
from replication._util.plural import pluralize
from replication.api.client.witnesses import at_least
from replication.api.messages.tool_calls.searches import call_matches
from replication.api.messages.tool_calls.verdicts import CallKey, ListVerdictsRequest, VerdictPage
from replication.enforcer.permits.objections import OBJECTIONS
from replication.errors import ResponseError
from replication.protocol.schema.tool_calls.permits import PermitVerdict, VerdictValue
from replication.ui.activity.cursor import MAX_REMEMBERED, Cursor, Position, fingerprint
from replication.ui.activity.outcomes import CallFilter, CallOutcome, LoggedCall, Subject
from replication.ui.activity.reports import CallReports, ReportedCall, VerdictReport, key_of, with_deadline
from replication.ui.activity.voters import VoterPanel

MAX_UNCONFIRMED: Final = 3
"""The number of unconfirmed calls that one voter may add to a page of a list."""

SETTLE_MS: Final = 3000
"""The time for which a stream holds back a decided call that lacks the verdict of an available voter."""

_UNDECIDED: Final = (CallOutcome.REVIEW, CallOutcome.UNKNOWN)
_DECIDED_IN_REVIEW: Final = (CallOutcome.ALLOWED_IN_REVIEW, CallOutcome.DENIED_IN_REVIEW)


class CallReader:
    """One pass over the verdict logs, which advances a cursor. Each `fetch` is followed by one use of `merge`.

    Attributes:
        now_ms: The median of the voters' clocks at the last `fetch`.
        pages: The page that each voter returned in the last `fetch`.
    """

    def __init__(self, panel: VoterPanel, selection: CallFilter, cursor: Cursor) -> None:
        self.now_ms = 0
        self.pages: dict[str, VerdictPage] = {}
        self._omitted = Counter[str]()
        self._panel = panel
        self._filter = selection
        self._cursor = cursor
        self._only_rejected_reviews = selection.outcome == "denied" and not cursor.is_forward
        """Whether the nodes omit calls in review unless they were rejected. A stream must wait for the rejection."""
        self._unconfirmed = Counter[str]()
        self._queues: dict[str, deque[VerdictReport]] = {}
        self._calls: dict[Subject, ReportedCall] = {}
        self._productive = set[str]()
        """The voters whose log has moved on in time to another confirmed call since the last `fetch`."""

    async def fetch(self, page_size: int, waiting: tuple[CallKey, ...] = ()) -> None:
        """Read the next page of each voter's log, and complete the calls on those pages and the `waiting` calls.

        Raises:
            UnavailableError: No voter responded.
        """
        scans = await self._panel.ask(lambda voter: self._scan(voter, page_size))
        reports = CallReports(self._panel)
        for voter, (_, scanned) in scans.items():
            reports.add(voter, scanned)
        await reports.complete(waiting)
        self.pages = {voter: page for voter, (page, _) in scans.items() if voter not in self._panel.problems}
        self.now_ms = median_low(page.now_ms for page, _ in scans.values())
        self._queues = {voter: deque(scans[voter][1]) for voter in self.pages}
        oldest_ms = self.now_ms - self._panel.epochs.latest.rules.call_submission_ms
        self._calls = {
            subject: replace(item, call=with_deadline(item.call, item.call.requested_ms < oldest_ms))
            for subject, item in reports.calls().items()
        }
        self._productive.clear()
        for voter in self._cursor.positions.keys() - set(self._panel.voters):
            del self._cursor.positions[voter]

    async def _scan(self, voter: str, page_size: int) -> tuple[VerdictPage, list[VerdictReport]]:
        selection = self._filter
        if not self._cursor.is_forward and self._cursor.time_ms:
            # A voter that joined after the list began has only newer calls.
            self._cursor.positions.setdefault(voter, Position(1, is_finished=True))
        position = self._cursor.position(voter)
        request = ListVerdictsRequest(
            page_size=page_size,
            position=position.number,
            is_forward=self._cursor.is_forward,
            since_ms=selection.since_ms,
            until_ms=selection.until_ms,
            agent=selection.agent,
            tool=selection.tool,
            values=tuple(value.value for value in selection.values),  # type: ignore[misc]  # never `limited`
            only_rejected_reviews=self._only_rejected_reviews,
            conversation=selection.conversation,
            words=selection.search.text,
        )
        page = await self._panel.call(voter, request)
        if len(page.verdicts) > page_size:
            raise ResponseError("the node returned more verdicts than were requested")
        await self._panel.learn_epoch(voter, page.epoch)
        return page, [*map(VerdictReport.read, page.verdicts)]

    @property
    def problems(self) -> dict[str, str]:
        """A message for each voter that failed, or whose unconfirmed calls were left out."""
        omitted = {
            voter: f"Omitted {pluralize(count, 'call')} that too few other voters confirm."
            for voter, count in (+self._omitted).items()
        }
        return omitted | self._panel.problems

    @property
    def retention_ms(self) -> int:
        """The longest time for which f + 1 voters report that they keep calls, or 0 if too few responded."""
        return at_least((page.retention_ms for page in self.pages.values()), self._panel.max_faulty)

    @property
    def has_spent_budget(self) -> bool:
        """Whether a correct voter has ended the last `fetch` early, because it had examined too many verdicts."""
        return self._exceeds_tolerance(sum(bool(page.reached_ms) for page in self.pages.values()))

    @property
    def reached_ms(self) -> int:
        """The time back to which the logs that continue have been searched, or 0 if too few of them do."""
        pages = (page for page in self.pages.values() if page.has_more)
        times = (page.reached_ms or min((item.logged_ms for item in page.verdicts), default=0) for page in pages)
        return at_least(times, self._panel.max_faulty)

    @property
    def omits_arguments(self) -> bool:
        """Whether so many voters have turned `permits.log_arguments` off that new calls show no arguments."""
        keeping = sum(not page.omits_arguments for page in self.pages.values())
        return self.has_quorum and keeping <= min(self._panel.max_faulty, len(self._panel.voters) - 1)

    @property
    def has_quorum(self) -> bool:
        """Whether all but f voters responded to the last `fetch`."""
        return len(self.pages) >= len(self._panel.voters) - self._panel.tolerated

    @property
    def has_backlog(self) -> bool:
        """Whether the logs continue after the fetched pages.

        A Byzantine voter can claim to have more forever. Once all but f voters are at their end, a voter's claim
        counts only if its last page reached a further confirmed call.
        """
        return self._exceeds_tolerance(len(self._unfinished)) or bool(self.lone_sources & self._productive)

    @property
    def lone_sources(self) -> set[str]:
        """The voters whose logs continue, if they are so few that all of them could be Byzantine."""
        return set() if self._exceeds_tolerance(len(self._unfinished)) else self._unfinished

    @property
    def _unfinished(self) -> set[str]:
        return {voter for voter, page in self.pages.items() if page.has_more}

    @property
    def has_more(self) -> bool:
        """Whether further calls can follow those that `merge` has yielded."""
        queued = (self._calls[report.verdict.subject] for queue in self._queues.values() for report in queue)
        wanted = (item for item in queued if self._is_witnessed(item) and self._filter.matches(item.call))
        return self.has_backlog or not all(map(self._is_emitted, wanted))

    def is_holding_back(self, until_ms: int) -> bool:
        """Return whether `merge` has stopped at a confirmed call from `until_ms` or earlier."""
        heads = (self._head(voter) for voter, queue in self._queues.items() if queue)
        return any(self._is_witnessed(item) and item.call.logged_ms <= until_ms for item in heads)

    def _exceeds_tolerance(self, count: int) -> bool:
        """Return whether `count` responding voters and the silent voters together must include a correct voter."""
        return count > 0 and count + len(self._panel.voters) - len(self.pages) > self._panel.tolerated

    def merge(self, *, must_settle: bool = False) -> Iterator[tuple[ReportedCall, bool]]:
        """Yield the fetched calls that match the filter, and move the cursor past each call before it is yielded.

        Args:
            must_settle: Whether a voter's log waits at a call for which further verdicts can still arrive.

        Yields:
            The call, and whether it counts toward the size of a page. Calls that one voter could have invented or
            repeated do not count, so that they cannot crowd out other calls.
        """
        cursor = self._cursor
        self._skip(must_settle)
        while (voter := self._next_voter(must_settle)) is not None:
            item = self._head(voter)
            is_witnessed = self._is_witnessed(item)
            is_beyond = cursor.is_beyond(item.call.logged_ms, cursor.time_ms)
            counts = is_witnessed and (is_beyond or not self._passed_by(item))
            if not is_witnessed:
                self._unconfirmed[voter] += 1
            elif is_beyond:
                cursor.time_ms = item.call.logged_ms
            remember(cursor.emitted, fingerprint(item.call.subject), item.call.outcome.rank, MAX_REMEMBERED)
            self._advance(voter)
            self._skip(must_settle)
            yield item, counts

    def decided(self) -> Iterator[LoggedCall]:
        """Yield the waiting calls that match now that the approvers have decided, and stop waiting for the others."""
        witnessed = {key_of(subject): item.call for subject, item in self._calls.items() if self._is_witnessed(item)}
        rules = self._panel.epochs.latest.rules
        for key in list(self._cursor.waiting):
            call = witnessed.get(key)
            is_too_old = key.requested_ms < self.now_ms - rules.call_submission_ms
            has_proposal = call is not None and bool(call.proposal_id)
            if (is_too_old and not has_proposal) or (call is not None and call.outcome not in _UNDECIDED):
                self._cursor.waiting.remove(key)
            if call is not None and call.outcome not in _UNDECIDED and self._filter.matches(call):
                yield call

    def _head(self, voter: str) -> ReportedCall:
        return self._calls[self._queues[voter][0].verdict.subject]

    def _next_voter(self, must_settle: bool) -> str | None:
        """Return the voter whose first queued call is due next, or None if the merge needs another `fetch`."""
        if self._exceeds_tolerance(
            sum(page.has_more and not self._queues[voter] for voter, page in self.pages.items())
        ):
            return None  # The next call could be on the next page of a correct voter.
        heads = {voter: self._head(voter) for voter, queue in self._queues.items() if queue}
        for voter in sorted(heads, key=lambda voter: heads[voter].order, reverse=not self._cursor.is_forward):
            if not must_settle or self._is_settled(heads[voter]):
                return voter
            if self._is_witnessed(heads[voter]):  # An unconfirmed call holds back only the log that it is in.
                break
        return None

    def _skip(self, must_settle: bool) -> None:
        """Move each position past the verdicts whose calls must not be emitted."""
        for voter, queue in self._queues.items():
            while queue and self._discard(voter, self._head(voter), must_settle):
                self._advance(voter)
            if not queue:
                position = self._cursor.position(voter)
                # In a stream, 0 means that the log was never read. Deletions before that are not gaps.
                position.number = max(self.pages[voter].next, int(self._cursor.is_forward))
                position.is_finished = not (self._cursor.is_forward or self.pages[voter].has_more)

    def _discard(self, voter: str, item: ReportedCall, must_settle: bool) -> bool:
        """Return whether to pass a call without emitting it, and note the call if it is omitted or must wait."""
        call = item.call
        if self._is_emitted(item):
            return True
        if must_settle and not self._is_settled(item):
            return False
        is_from_future = item.call.logged_ms > self.now_ms + self._panel.epochs.latest.rules.max_clock_skew_ms
        if not self._is_witnessed(item) and (is_from_future or self._unconfirmed[voter] >= MAX_UNCONFIRMED):
            self._omitted[voter] += self._is_settled(item)
            return True
        if not self._filter.covers_time(item.call.logged_ms):
            return True
        if must_settle and self._is_witnessed(item) and self._may_match_later(call):
            if len(self._cursor.waiting) >= MAX_REMEMBERED:
                return False  # Emitting the call as pending is better than losing its decision.
            self._cursor.waiting.append(key_of(call.subject))
            return True
        return not self._filter.matches(call)

    def _may_match_later(self, call: LoggedCall) -> bool:
        if call.outcome not in _UNDECIDED or call.is_shadow or self._filter.matches(call):
            return False
        return any(self._filter.matches(replace(call, outcome=outcome)) for outcome in _DECIDED_IN_REVIEW)

    def _advance(self, voter: str) -> None:
        """Move a voter's position past its first queued verdict."""
        cursor = self._cursor
        item = self._head(voter)
        position = cursor.position(voter)
        position.number = min(self._queues[voter].popleft().verdict.number + cursor.is_forward, MAX_INTEGER)
        if self._is_witnessed(item) and cursor.is_beyond(item.call.logged_ms, position.time_ms):
            position.time_ms = item.call.logged_ms
            self._productive.add(voter)
        mark = fingerprint(item.call.subject)
        if mark in cursor.emitted:
            logs_with_call = sum(bool(self._scanned(item, voter)) for voter in item.deciding)
            is_final = not item.has_improved(cursor.has_passed)
            if self._passed_by(item) >= min(logs_with_call, 2 * self._panel.tolerated + 1) and is_final:
                del cursor.emitted[mark]

    def _scanned(self, item: ReportedCall, voter: str) -> list[PermitVerdict]:
        """Return the deciding verdicts of a voter that a scan of its log returns."""
        values = set(self._filter.values or VerdictValue)
        # A voter that is behind skips a rejected call. Its position is then no evidence that the call was emitted.
        if self._only_rejected_reviews and voter not in item.rejected_at:
            values.discard(VerdictValue.REVIEW)
        # The same holds for a voter that keeps no conversation IDs.
        reports = (
            each for each in item.deciding[voter] if self._filter.conversation in ("", each.details.conversation)
        )
        if voter in self.pages and self.pages[voter].is_searched:
            reports = (each for each in reports if self._is_found(each, item.proposals.get(voter, "")))
        verdicts = (report.verdict for report in reports if self._filter.covers_time(report.logged_ms))
        return [verdict for verdict in verdicts if verdict.effect in values or verdict.shadow in values]

    def _is_found(self, report: VerdictReport, proposal_id: str) -> bool:
        """Return whether a node that applies the search returns one of its verdicts."""
        verdict, details = report.verdict, report.details
        labels = proposal_id, *(self._panel.epochs.latest.ids if verdict.opinion in OBJECTIONS else ())
        names = verdict.agent, verdict.tool, details.conversation
        return call_matches(self._filter.search, names, details.arguments, report.logged_ms, labels)

    def _passed_by(self, item: ReportedCall) -> int:
        """Return the number of voters whose scan has delivered their deciding verdict, according to those voters."""
        return sum(
            any(self._cursor.has_passed(voter, verdict.number) for verdict in self._scanned(item, voter))
            for voter in item.deciding
        )

    def _is_emitted(self, item: ReportedCall) -> bool:
        cursor = self._cursor
        rank = cursor.emitted.get(fingerprint(item.call.subject))
        return (
            (rank is not None and rank <= item.call.outcome.rank)
            or key_of(item.call.subject) in cursor.waiting
            or (self._passed_by(item) >= self._witnesses and not item.has_improved(cursor.has_passed))
        )

    @property
    def _witnesses(self) -> int:
        """The number of reports that give a call its place on a page. Fewer than f + 1 never make it a fact."""
        return max(min(self._panel.max_faulty + 1, len(self._panel.available)), 1)

    def _is_witnessed(self, item: ReportedCall) -> bool:
        return len(item.reports) >= self._witnesses

    def _is_settled(self, item: ReportedCall) -> bool:
        """Return whether waiting longer for verdicts on a call is pointless."""
        rules = self._panel.epochs.latest.rules
        age_ms = self.now_ms - item.call.requested_ms
        if not -2 * rules.max_clock_skew_ms <= age_ms <= rules.permit_ttl_ms + rules.max_clock_skew_ms:
            return True  # No voter can allow the call now, even if its clock is ahead.
        # If the ledger refuses to charge a call, the voters object to it again while they still accept its time.
        if item.call.is_limited and age_ms <= rules.max_clock_skew_ms:
            return False
        if item.call.outcome is CallOutcome.UNKNOWN:
            return len(item.reports) == len(self._panel.voters)
        return item.reports.keys() >= self.pages.keys() or self.now_ms - item.call.logged_ms >= SETTLE_MS

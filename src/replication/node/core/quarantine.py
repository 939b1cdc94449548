"""Turns one voter's count of denied and rejected tool calls into proposals and votes on holds.

A count that reaches the threshold supports a `Measure`:

* An agent's own calls support its quarantine, unless the operator has marked the agent as shared.
* The calls of sub-agents and of shared agents support a restriction of their root, which sends every call to review.

The voter approves any open proposal of a supported measure that ends within one counting window, and ignores the
proposal's evidence and proposer. A vote cannot be withdrawn, so a faulty voter could complete a longer proposal long
after the counts have expired. The voter casts no other vote, so approvers can decide everything else.

The voter also proposes the measure itself. Only a hold that is in force stops it from doing so, because a faulty voter
controls its own proposals and could close them at any time.

The voters take turns, in an order that depends on the target. A voter that finds an open proposal postpones its turn
once, so there is normally one proposal. A voter closes its own proposal if another one was approved first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent_consensus.formats.names import EVERY_TARGET, covers, lineage
from replication._util.codec import MalformedError, digest_of, encode
from replication._util.plural import pluralize
from replication.consensus.approval import PERMIT
from replication.consensus.holds import RELEASE
from replication.consensus.model import Decision, VoteValue
from replication.ledger.admission import split_evidence
from replication.ledger.execution import Execution
from replication.ledger.state import FinishedProposal, OpenProposal, State
from replication.node.core.call_counts import DEFAULT_MAX_CALLS, STORED_BYTES, CallCounts, Cause, CountedCall
from replication.policy.quarantine_settings import QuarantineSettings
from replication.schema.permits import PermitRequest, account_of, proposed_request
from replication.schema.records import Disclosure, PendingCall, Proposal, Tally, TallyCause
from replication.schema.restrictions import Restriction
from replication.schema.status_list import Hold
from replication.storage.volume import headroom_bytes

QUARANTINE: Final = "quarantine"
RESTRICT: Final = "restrict"

REVIEW_ALL: Final = Restriction(review=("*",))
"""The only restriction that a count supports."""

REQUEST_PREFIX: Final = "call-count-"
"""The start of the request ID of an automatic proposal, by which a voter recognizes its proposals after a restart."""

TURN_MS: Final = 1_000
"""The time between the turns of two voters to propose a measure."""

PATIENCE_MS: Final = 4_000
"""How long a voter postpones its turn, once, if another voter's proposal of the measure is open."""

STEP_MS: Final = 100
"""The interval between checks of the measures that are supported but not in force."""

MAX_STEP_MEASURES: Final = 32
"""The maximum number of measures that one step checks, so that a flood of agents cannot stall the node."""

SAVE_MS: Final = 1_000
"""The longest time for which a counted call is only in memory."""

EXPIRY_MS: Final = 60_000
"""The interval between purges of the calls that no longer count."""

RETRY_MS: Final = 5_000
"""The time between a voter's first two proposals of one measure. It doubles with each further proposal."""

MAX_RETRY_MS: Final = 300_000

SLOT_MS: Final = 600_000
"""The minimum time for which a proposal counts against its account, which limits the growth of the audit log."""

MAX_ENFORCER_SLOTS: Final = 64
"""The maximum number of open or recent automatic proposals for the agents of one enforcement point."""

MIN_LIFETIME_MS: Final = 60_000
"""The lifetime of an automatic proposal if the counting window is shorter, which leaves time for a view change."""

MAX_EVIDENCE_CALLS: Final = 10
"""The number of calls that a proposal's evidence lists."""


class Measure(NamedTuple):
    """A hold that a count can support: the quarantine of an agent, or the restriction `REVIEW_ALL` on a root."""

    action: str
    target: str

    @property
    def restriction(self) -> Restriction | None:
        """The tool patterns of the hold."""
        return REVIEW_ALL if self.action == RESTRICT else None

    def matches(self, proposal: Proposal) -> bool:
        """Return whether a proposal asks for exactly this hold."""
        return (proposal.action, proposal.target, proposal.restriction) == (*self, self.restriction)

    def open_in(self, state: State) -> list[OpenProposal]:
        """Return the open proposals of this measure."""
        items = (state.open[digest] for digest in state.proposed_holds.get(self.target, ()))
        return [item for item in items if self.matches(item.proposal)]

    def is_in_force(self, state: State) -> bool:
        """Return whether the holds on the target and on its parents are at least as strict as this measure."""
        if state.blocking_hold(self.target) is not None:
            return True
        holds = (hold for name in lineage(self.target) for hold in state.status_list.holds(name))
        return self.action == RESTRICT and any(map(_restricts_all_tools, holds))


@dataclass(slots=True)
class Actions:
    """The work that a voter's count calls for.

    Attributes:
        approve: The reason for an approval, by proposal digest. It applies only if the voter has no other vote.
        close: The digests of this voter's proposals that are no longer needed.
    """

    propose: list[tuple[Proposal, Disclosure | None]] = field(default_factory=list)
    approve: dict[str, str] = field(default_factory=dict)
    close: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class QuarantineStats:
    """The values of a voter's quarantine metrics. The counters start at 0 with each process."""

    counted: Counter[str] = field(default_factory=Counter)
    proposed: Counter[str] = field(default_factory=Counter)
    dropped: int = 0
    undecided: int = 0


@dataclass(slots=True)
class _Case:
    """A measure that is supported but not in force.

    Attributes:
        due_ms: The earliest time of this voter's next proposal, or None until the voter's turn is known.
        request_id: The request ID of this voter's latest proposal.
        is_declined: Whether that proposal was rejected or closed, and the agent has made no counted call since.
        has_waited: Whether this voter has postponed its turn for another voter's proposal.
    """

    due_ms: int | None = None
    retry_ms: int = RETRY_MS
    request_id: str = ""
    is_declined: bool = False
    has_waited: bool = False

    def is_due(self, now_ms: int) -> bool:
        return self.due_ms is not None and now_ms >= self.due_ms

    def proposed(self, request_id: str, now_ms: int) -> None:
        self.request_id = request_id
        self.due_ms = now_ms + self.retry_ms
        self.retry_ms = min(2 * self.retry_ms, MAX_RETRY_MS)


class _Slot(NamedTuple):
    enforcer: str
    root: str
    until_ms: int


class QuarantinePolicy:
    """The component that counts one voter's denied and rejected calls, and derives its proposals and votes on holds.

    Args:
        voter: The voter's ID.
        settings: The thresholds, or None if the voter counts no calls.
        seed: A secret that differs for each run of the node, from which request IDs and salts derive.
        stored: The values that earlier runs stored under `call_counts.STORAGE_PREFIX`.
    """

    def __init__(
        self,
        voter: str,
        settings: QuarantineSettings | None = None,
        seed: str = "",
        stored: Iterable[bytes] = (),
        max_calls: int = DEFAULT_MAX_CALLS,
    ) -> None:
        self._voter = voter
        self._is_enabled = settings is not None
        self._settings = settings or QuarantineSettings()
        self._seed = seed
        self._max_calls = max_calls
        self._counts = CallCounts(1000 * self._settings.window_seconds, self._settings.threshold, stored)
        self._scopes: dict[str, Collection[str]] = {}
        """The agents that each enforcement point's TLS certificate names."""
        self._cases: dict[Measure, _Case] = {}
        self._slots: dict[Measure, _Slot] = {}
        self._own: dict[str, Measure] = {}
        """This voter's open automatic proposals, by digest."""
        self._unsupported: set[str] = set()
        """The digests of those proposals that the count no longer supports, normally because of a release."""
        self._has_new_block = False
        self._stepped_ms = 0
        self._saved_ms = 0
        self._expired_ms = 0
        self._counted = Counter[str]()
        self._proposed = Counter[str]()

    @property
    def stats(self) -> QuarantineStats:
        """The current values of the metrics."""
        return QuarantineStats(self._counted.copy(), self._proposed.copy(), self._counts.dropped, len(self._cases))

    @property
    def _lifetime_ms(self) -> int:
        """The longest time for which an approval by count may remain usable."""
        return max(1000 * self._settings.window_seconds, MIN_LIFETIME_MS)

    # ----------------------------------------------------------------------------------------------------------- inputs

    def start(self, state: State, now_ms: int) -> None:
        """Resume from the stored calls and from this voter's open proposals."""
        if not self._is_active(state):
            self._counts.clear(EVERY_TARGET)
        for call in {(call.agent, call.root): call for call in self._counts}.values():
            self._open_cases(call, now_ms)
        self._track(state.open.values(), state)

    def configure(self, settings: QuarantineSettings | None, state: State, now_ms: int) -> None:
        """Apply new settings to the calls that are already counted, and close the proposals that lose their support."""
        if settings == (self._settings if self._is_enabled else None):
            return
        self._counts.expire(now_ms)  # A longer window must not revive calls.
        self._is_enabled = settings is not None
        self._settings = settings or QuarantineSettings()
        self._counts.configure(1000 * self._settings.window_seconds, self._settings.threshold)
        self.start(state, now_ms)
        self._cases = {measure: case for measure, case in self._cases.items() if self._support(measure, now_ms)}
        self._unsupported.update(digest for digest, measure in self._own.items() if measure not in self._cases)

    def authorize(self, enforcer: str, agents: Collection[str]) -> None:
        """Record the agents that an enforcement point's TLS certificate names. Its calls accrue to no other parent."""
        self._scopes[enforcer] = agents

    def denied(self, state: State, request: PermitRequest, checks: tuple[str, ...], now_ms: int) -> None:
        """Count a call that this voter's policy has denied. The caller must have authenticated the request's agent."""
        if self._is_active(state):
            root = self._root(request.enforcer, request.agent, request.fixed_parts)
            key = _call_key(request)
            self._add(
                state,
                CountedCall(key, request.enforcer, root, request.agent, request.tool, Cause.DENIED, now_ms, checks),
            )

    def committed(self, execution: Execution, evidence_of: Callable[[int], Disclosure | None]) -> None:
        """Process a committed block. The caller must write `take_writes` in the same transaction as the block.

        `evidence_of` returns the stored evidence of a proposal number.
        """
        state = execution.state
        effects = state.block.effects
        if execution.base.awaits_repair:
            self._counts.lower_times(state.time_ms)
            self.start(state, state.time_ms)
        self._track(effects.opened, state)
        # The count may have ended while the proposal was waiting to be committed.
        opened = (item.proposal.digest for item in effects.opened if item.proposal.digest in self._own)
        self._unsupported.update(digest for digest in opened if self._own[digest] not in self._cases)
        if not self._is_active(state):
            self._counts.clear(EVERY_TARGET)
            self._cases.clear()
        for tally in effects.decided:
            finished = state.block.results[tally.proposal]
            if finished.action == RELEASE and finished.decision is Decision.APPROVED:
                self._on_release(execution, finished)
            elif finished.action == PERMIT and self._is_active(state):
                self._count_rejection(execution, tally, evidence_of)
            elif self._is_own(finished):
                self._on_own_decision(finished)

    # ---------------------------------------------------------------------------------------------------------- outputs

    def due_ms(self) -> int | None:
        """Return the time at which the caller must call `step` and `take_writes` again, or None."""
        if self._cases or self._has_new_block:
            return self._stepped_ms + STEP_MS
        return self._saved_ms + SAVE_MS if self._counts.writes else None

    def step(self, state: State, now_ms: int, in_flight: Callable[[], Collection[str]]) -> Actions | None:
        """Return the proposals, approvals and closures that are due, or None if it is too early to check.

        `in_flight` returns the request IDs of this voter's proposals that are waiting to be committed.
        """
        if now_ms < self._stepped_ms:
            self._set_timers_back(self._stepped_ms - now_ms)
        if now_ms < self._stepped_ms + STEP_MS:
            return None
        self._stepped_ms = now_ms
        if now_ms >= self._expired_ms + EXPIRY_MS:
            self._expired_ms = now_ms
            self._counts.expire(now_ms)
        actions = Actions(close=self._take_obsolete(state))
        waiting = in_flight() if self._cases else ()
        for measure in list(islice(self._due_measures(state, now_ms), MAX_STEP_MEASURES)):
            case = self._cases.pop(measure)
            calls = self._support(measure, now_ms)
            # A second hold adds nothing. It would also let a faulty voter renew a hold that a pending release ends.
            if not calls or measure.is_in_force(state):
                continue
            self._cases[measure] = case  # It is now last, so that no measure starves.
            digests = (item.proposal.digest for item in measure.open_in(state) if self._may_approve(item, state))
            actions.approve |= dict.fromkeys(digests, self._describe(measure, calls))
            if case.is_due(now_ms):
                actions.propose += self._take_turn(state, measure, calls, now_ms, waiting)
        return actions

    def _set_timers_back(self, step_ms: int) -> None:
        """Follow a host's clock that was set back, so that each timer keeps its remaining time."""
        self._stepped_ms -= step_ms
        self._saved_ms -= step_ms
        self._expired_ms -= step_ms
        self._slots = {key: slot._replace(until_ms=slot.until_ms - step_ms) for key, slot in self._slots.items()}
        for case in self._cases.values():
            if case.due_ms is not None:
                case.due_ms -= step_ms

    def take_writes(self, now_ms: int, *, is_writing: bool) -> dict[str, bytes | None]:
        """Return the changes to store. They cause a write of their own at most once in `SAVE_MS`."""
        if not self._counts.writes or not (is_writing or now_ms >= self._saved_ms + SAVE_MS):
            return {}
        self._saved_ms = now_ms
        writes = self._counts.writes
        self._counts.writes = {}
        return writes

    # --------------------------------------------------------------------------------------------------------- counting

    def _is_active(self, state: State) -> bool:
        return self._is_enabled

    def _root(self, enforcer: str, agent: str, fixed_parts: int) -> str:
        """Return the highest name to which an agent's calls accrue.

        The agent cannot leave its account, so its calls need not affect a higher parent. An enforcement point chooses
        the account, so the root must also stay within its TLS certificate. A restarted node does not know that
        certificate until the enforcement point reconnects, and the calls then accrue to no parent.
        """
        scope = self._scopes.get(enforcer, ())
        highest = next((name for name in reversed(lineage(agent)) if name in scope), agent)
        return account_of(agent, max(fixed_parts, highest.count("/") + 1))

    def _count_rejection(
        self, execution: Execution, tally: Tally, evidence_of: Callable[[int], Disclosure | None]
    ) -> None:
        state = execution.state
        item = execution.base.open.get(tally.proposal) or next(
            item for item in state.block.effects.opened if item.proposal.digest == tally.proposal
        )
        proposal = item.proposal
        call = proposal.call
        if call is None or not _is_rejected_by_approvers(execution, tally, item, call):
            return
        disclosure = evidence_of(item.number)
        key = proposal.request_id
        with suppress(MalformedError):
            if disclosure is not None:
                key = _call_key(proposed_request(proposal, bytes(disclosure.evidence), state.genesis.cluster))
        enforcer = proposal.requested_by
        agent = proposal.target
        root = self._root(enforcer, agent, call.fixed_parts)
        self._add(
            execution.base,
            CountedCall(key, enforcer, root, agent, call.tool, Cause.REJECTED, state.time_ms, (), item.id),
        )

    def _add(self, state: State, call: CountedCall) -> None:
        fit_on_disk = headroom_bytes(state.epoch.rules.audit_log_mib) // 4 // STORED_BYTES
        if self._counts.add(replace(call, audit_size=state.size), min(self._max_calls, fit_on_disk)):
            self._counted[call.cause] += 1
            self._open_cases(call, call.time_ms)

    def _open_cases(self, call: CountedCall, now_ms: int) -> None:
        for measure in Measure(RESTRICT, call.root), Measure(QUARANTINE, call.agent):
            if measure in self._cases or self._support(measure, now_ms):
                self._cases.setdefault(measure, _Case()).is_declined = False

    def _support(self, measure: Measure, now_ms: int) -> list[CountedCall]:
        """Return the calls that support a measure, or an empty list if they are below the threshold."""
        is_shared = self._settings.is_shared(measure.target)
        if measure.action == QUARANTINE:
            calls = [] if is_shared else self._counts.of_agent(measure.target, now_ms)
        else:
            calls = self._counts.of_root(measure.target, now_ms)
            if not is_shared and all(call.agent == measure.target for call in calls):
                return []
        return calls if len(calls) >= self._settings.threshold else []

    def _on_release(self, execution: Execution, release: FinishedProposal) -> None:
        """Forget the calls to which the ended holds were the answer, so that those calls do not renew the holds.

        All other calls stay. Otherwise a faulty voter could erase a count by releasing a hold that means nothing.
        """
        state = execution.state
        for hold in execution.base.status_list.holds(release.target):
            if hold.number <= release.seen:
                self._counts.clear(release.target, partial(self._is_answer_to, hold))
        for measure in [measure for measure in self._cases if covers(release.target, measure.target)]:
            if not self._support(measure, state.time_ms):
                del self._cases[measure]
        for digest, measure in self._own.items():
            is_seen = digest in state.open and state.open[digest].number <= release.seen
            if is_seen and covers(release.target, measure.target) and measure not in self._cases:
                self._unsupported.add(digest)
        # A count that reached the threshold under the hold has no case, because the hold made it unnecessary.
        for call in {(call.agent, call.root): call for call in self._counts}.values():
            if covers(release.target, call.agent):
                self._open_cases(call, state.time_ms)

    def _is_answer_to(self, hold: Hold, call: CountedCall) -> bool:
        """Return whether a hold came after a call, and is as strict as a measure that the call supports."""
        if call.audit_size > hold.sequence:
            return False
        supports_restriction = call.agent != hold.target or self._settings.is_shared(call.agent)
        is_on_root = hold.target == call.root and supports_restriction
        return hold.action != RESTRICT or (is_on_root and _restricts_all_tools(hold))

    # -------------------------------------------------------------------------------------------- proposals and votes

    def _due_measures(self, state: State, now_ms: int) -> Iterator[Measure]:
        """Yield the measures that this voter may have to approve or propose now."""
        for measure, case in self._cases.items():
            if case.due_ms is None:
                case.due_ms = now_ms + TURN_MS * self._turn(state, measure)
            if case.is_due(now_ms) or measure.target in state.proposed_holds:
                yield measure

    def _may_approve(self, item: OpenProposal, state: State) -> bool:
        """Return whether a proposal lacks this voter's vote, and ends before an approval would be out of date."""
        return self._voter not in item.votes and item.deadline[0] <= state.time_ms + self._lifetime_ms

    def _take_turn(
        self, state: State, measure: Measure, calls: list[CountedCall], now_ms: int, in_flight: Collection[str]
    ) -> list[tuple[Proposal, Disclosure | None]]:
        """Return this voter's proposal of a measure, unless it must wait, and set the time of its next turn."""
        case = self._cases[measure]
        if not case.has_waited and measure.open_in(state):
            case.has_waited = True
            case.due_ms = now_ms + PATIENCE_MS
            return []
        is_proposed = case.request_id in in_flight or measure in self._own.values()
        if is_proposed or case.is_declined or not self._take_slot(state, measure, calls, now_ms):
            case.due_ms = now_ms + RETRY_MS
            return []
        proposal, disclosure = self._proposal(state, measure, calls, now_ms)
        case.proposed(proposal.request_id, now_ms)
        return [(proposal, disclosure)]

    def _turn(self, state: State, measure: Measure) -> int:
        """Return the number of voters whose turn to propose a measure comes before this voter's turn."""
        voters = sorted(state.epoch.ids, key=lambda voter: digest_of((voter, measure.target)))
        return voters.index(self._voter) if self._voter in voters else len(voters)

    def _take_slot(self, state: State, measure: Measure, calls: list[CountedCall], now_ms: int) -> bool:
        """Charge a proposal to an account that made one of the calls, and return False if none has a free slot.

        Without slots, one enforcement point could use up this voter's open proposals and its audit log quota.
        """
        still_open = set(self._own.values())
        self._slots = {key: slot for key, slot in self._slots.items() if slot.until_ms > now_ms or key in still_open}
        others = [slot for key, slot in self._slots.items() if key != measure]
        per_enforcer = max(2, min(state.epoch.rules.share(state.epoch.n) // 4, MAX_ENFORCER_SLOTS))
        for enforcer, root in dict.fromkeys((call.enforcer, call.root) for call in calls):
            roots = [slot.root for slot in others if slot.enforcer == enforcer]
            # The restriction of the root stops fresh sub-agent names, so their quarantines must not crowd it out.
            has_account_slot = measure.action == RESTRICT or roots.count(root) < max(2, per_enforcer // 8)
            if has_account_slot and len(roots) < per_enforcer:
                self._slots[measure] = _Slot(enforcer, root, now_ms + SLOT_MS)
                return True
        return False

    def _proposal(
        self, state: State, measure: Measure, calls: list[CountedCall], now_ms: int
    ) -> tuple[Proposal, Disclosure | None]:
        self._proposed[measure.action] += 1
        secret = digest_of((self._seed, self._voter, self._proposed.total()))
        evidence = {
            "summary": self._describe(measure, calls),
            "count": len(calls),
            "threshold": self._settings.threshold,
            "window_seconds": self._settings.window_seconds,
            "calls": [_describe_call(call) for call in calls[-MAX_EVIDENCE_CALLS:]],
        }
        salted, disclosure = split_evidence(measure.action, encode(evidence), secret[:32])
        rules = state.epoch.rules
        proposal = Proposal(
            proposer=self._voter,
            request_id=REQUEST_PREFIX + secret[32:],
            action=measure.action,
            target=measure.target,
            evidence=salted,
            window_ms=rules.window_ms(measure.action),
            expiry_ms=min(rules.expiry_ms(measure.action) or self._lifetime_ms, self._lifetime_ms),
            created_ms=max(now_ms, state.floor_ms),
            restriction=measure.restriction,
            reserve=True,
            repaired=state.epoch.repaired,
        )
        return proposal, disclosure

    def _describe(self, measure: Measure, calls: list[CountedCall]) -> str:
        denied = sum(call.cause is Cause.DENIED for call in calls)
        family = "" if measure.action == QUARANTINE else " of the agent and its sub-agents"
        seconds = self._settings.window_seconds
        window = f"{seconds} s" if seconds % 60 else f"{seconds // 60} min"
        in_review = f", {len(calls) - denied} of them by approvers" if denied < len(calls) else ""
        return f"{pluralize(len(calls), 'call')}{family} denied in {window}{in_review}"

    def _is_own(self, proposal: Proposal | FinishedProposal) -> bool:
        return proposal.proposer == self._voter and proposal.request_id.startswith(REQUEST_PREFIX)

    def _track(self, opened: Iterable[OpenProposal], state: State) -> None:
        """Remember this voter's automatic proposals among the newly opened proposals."""
        for proposal in (item.proposal for item in opened):
            measure = Measure(proposal.action, proposal.target)
            if self._is_own(proposal) and not proposal.requested_by and proposal.digest in state.open:
                self._own[proposal.digest] = measure
        self._has_new_block = bool(self._own)

    def _on_own_decision(self, finished: FinishedProposal) -> None:
        self._own.pop(finished.digest, None)
        self._unsupported.discard(finished.digest)
        case = self._cases.get(Measure(finished.action, finished.target))
        if case is not None and (finished.decision is Decision.REJECTED or finished.cause == TallyCause.CLOSED):
            case.is_declined = True

    def _take_obsolete(self, state: State) -> list[str]:
        """Return this voter's open proposals that a hold or a release has made unnecessary."""
        has_new_block = self._has_new_block
        self._has_new_block = False
        own = self._own.items() if has_new_block else ()
        return [digest for digest, measure in own if digest in self._unsupported or measure.is_in_force(state)]


def _restricts_all_tools(hold: Hold) -> bool:
    return hold.restriction is not None and "*" in (*hold.restriction.review, *hold.restriction.deny)


def _call_key(request: PermitRequest) -> str:
    """Return a digest that ignores the ID, time, context and transcript of a request, which differ for a retry."""
    return digest_of((request.agent, request.tool, request.arguments))


def _is_rejected_by_approvers(execution: Execution, tally: Tally, item: OpenProposal, call: PendingCall) -> bool:
    """Return whether a pending call was rejected because an approver or an operator rejected it.

    The decision alone is not enough. One correct voter's denial and a faulty voter's vote can reject a call, and that
    denial must not enter the counts of the other voters.
    """
    if tally.decision != Decision.REJECTED:
        return False
    if any(approval.value == VoteValue.REJECT for approval in tally.approvals.values()):
        return True
    return len(set(_manual_rejections(execution, tally, item, call))) > execution.base.epoch.max_faulty


def _manual_rejections(execution: Execution, tally: Tally, item: OpenProposal, call: PendingCall) -> Iterator[str]:
    """Yield the voters that rejected a call on an operator's request, or although their policy had not denied it."""
    ballots = execution.state.block.effects.ballots
    for voter, counted in tally.votes.items():
        votes = ballots[counted.entry].ballot.votes if counted.entry in ballots else (item.votes[voter].vote,)
        is_requested = any(vote.requested_by for vote in votes if vote.proposal == tally.proposal)
        if counted.value == VoteValue.REJECT and (is_requested or voter in call.verdicts):
            yield voter


def _describe_call(call: CountedCall) -> str:
    time = datetime.fromtimestamp(call.time_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    detail = call.proposal_id or ", ".join(call.checks)
    return f"{time} {call.agent} called {call.tool}: {call.cause}" + (f" ({detail})" if detail else "")

"""Turns one voter's count of attacks into proposals and votes on quarantines.

An attack is a call that this voter's policy denied with `Finding.is_attack`, or that was denied in review with
`ATTACK_MARK`. It counts for the *target*, the part of the agent's name that the agent cannot choose. The target's
policy file sets a threshold and a time window, such as five attacks in ten minutes.

Once the count reaches the threshold, the voter *supports* a quarantine: it approves any automatic quarantine of
the target, whatever its evidence and proposer, provided that voting ends within one window. A vote cannot be withdrawn,
so if voting lasted longer, a faulty voter could add the deciding vote long after the counts have expired. The voter
casts no other vote. Any other quarantine reaches every spelling of its target, and the attacks of `Billing` say nothing
about `billing`.

The voter also proposes the quarantine itself. Only a hold that is in force stops it from doing so, because a faulty
voter controls its own proposals and could close them at any time.

The voters take turns, in an order that depends on the target. A voter that finds an open proposal postpones its turn
once, so there is normally one proposal. A voter closes its own proposal if another one was approved first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent_consensus.formats.names import account_of, covers, lineage, may_stop
from replication._util.codec import digest_of, encode
from replication._util.errors import MalformedError
from replication._util.plural import pluralize
from replication.api.messages.cluster import ApproverPolicy
from replication.consensus.approval import APPROVER, PERMIT
from replication.consensus.holds import QUARANTINE, RELEASE, RESTRICT
from replication.consensus.model import Decision, VoteValue
from replication.node.core.tool_calls.call_counts import (
    DEFAULT_MAX_CALLS,
    STORED_BYTES,
    CallCounts,
    CountedCall,
    CountReason,
    CountRule,
)
from replication.node.storage.volume import headroom_bytes
from replication.policy.approvers import groups_for
from replication.policy.file.loading import PolicySet
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.state import FinishedProposal, OpenProposal, State
from replication.protocol.schema.approvers import Approval, DeviceSigned
from replication.protocol.schema.commands import Relay
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.proposals import AUTOMATIC_PREFIX, Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import Tally, TallyCause
from replication.protocol.schema.tool_calls.commands import ATTACK_MARK, PendingCall
from replication.protocol.schema.tool_calls.permits import PermitRequest, proposed_request

TURN_MS: Final = 1_000
"""The time between the turns of two voters to propose a quarantine."""

PATIENCE_MS: Final = 4_000
"""How long a voter postpones its turn, once, if another voter's proposal of the quarantine is open."""

STEP_MS: Final = 100
"""The interval between checks of the quarantines that are supported but not in force."""

MAX_STEP_TARGETS: Final = 32
"""The maximum number of targets that one step checks, so that a flood of agents cannot stall the node."""

SAVE_MS: Final = 1_000
"""The longest time for which a counted call is only in memory."""

EXPIRY_MS: Final = 60_000
"""The interval between purges of the calls that no longer count."""

RETRY_MS: Final = 5_000
"""The time between a voter's first two proposals of one quarantine. It doubles with each further proposal."""

MAX_RETRY_MS: Final = 300_000

SLOT_MS: Final = 600_000
"""The minimum time for which a proposal counts against its enforcement point, which spares the audit log."""

MAX_ENFORCER_SLOTS: Final = 64
"""The maximum number of open or recent automatic proposals for the agents of one enforcement point."""

MIN_LIFETIME_MS: Final = 60_000
"""The lifetime of an automatic proposal if the counting window is shorter, which leaves time for a view change."""

MAX_EVIDENCE_CALLS: Final = 10
"""The number of calls that a proposal's evidence lists."""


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
    """The values of a voter's quarantine metrics. The counters start at 0 with each process.

    `counted` has the attacks by cause, and `undecided` is the number of supported quarantines that are not in force.
    """

    counted: Counter[str] = field(default_factory=Counter)
    proposed: int = 0
    dropped: int = 0
    undecided: int = 0


@dataclass(slots=True)
class _SupportedQuarantine:
    """A quarantine that is supported but not in force.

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
    """The enforcement point against whose quota an automatic proposal counts, and until when (see `_take_slot`)."""

    enforcer: str
    until_ms: int


class QuarantinePolicy:
    """Counts the attacks that one voter has seen, and derives the voter's proposals and votes on quarantines.

    `Core` owns this object, and calls `start` first. The node reports each call that its policy denies as an attack
    with `denied`, and the core reports each block with `committed`. No later than `due_ms`, the core calls `step` and
    performs the returned actions. It also stores the result of `take_writes`, so that the counts survive a restart.

    Args:
        voter: The voter's ID.
        policy: The policy files, or None if the voter has another kind of policy and therefore counts no calls.
        seed: A secret that differs for each run of the node, from which request IDs and salts derive.
        stored: The values that earlier runs stored under `call_counts.STORAGE_PREFIX`.
    """

    def __init__(
        self,
        voter: str,
        policy: PolicySet | None = None,
        seed: str = "",
        stored: Iterable[bytes] = (),
        max_calls: int = DEFAULT_MAX_CALLS,
    ) -> None:
        self._voter = voter
        self._policy = policy
        self._seed = seed
        self._max_calls = max_calls
        self._counts = CallCounts(self._rule, stored)
        self._cases: dict[str, _SupportedQuarantine] = {}
        """The quarantines that this voter supports and that are not in force yet, by target."""
        self._slots: dict[str, _Slot] = {}
        self._own: dict[str, str] = {}
        """The target of each of this voter's open automatic proposals, by the proposal's digest."""
        self._unsupported: set[str] = set()
        """The digests in `_own` whose targets are now below the threshold, normally because of a release."""
        self._marks: dict[str, set[str]] = {}
        """The approvers who have marked each pending call as an attack. A restart forgets them."""
        self._has_new_block = False
        self._stepped_ms = 0
        self._saved_ms = 0
        self._expired_ms = 0
        self._counted = Counter[str]()
        self._proposed = 0

    @property
    def stats(self) -> QuarantineStats:
        """The current values of the metrics."""
        return QuarantineStats(self._counted.copy(), self._proposed, self._counts.dropped, len(self._cases))

    # ----------------------------------------------------------------------------------------------------------- inputs

    def start(self, state: State, now_ms: int) -> None:
        """Resume from the stored calls and from this voter's open proposals."""
        for target in dict.fromkeys(call.root for call in self._counts):
            self._open_case(target, now_ms)
        self._track(state.open.values(), state)

    def configure(self, policy: PolicySet | None, now_ms: int) -> None:
        """Apply a new policy to the calls that are already counted, and close the proposals that lose their support."""
        self._counts.expire(now_ms)  # A longer window must not revive calls.
        self._policy = policy
        self._counts.expire(now_ms)
        targets = dict.fromkeys(call.root for call in self._counts)
        self._cases = {
            target: self._cases.get(target, _SupportedQuarantine())
            for target in targets
            if self._support(target, now_ms)
        }
        self._unsupported.update(digest for digest, target in self._own.items() if target not in self._cases)
        self._has_new_block = bool(self._own)

    def denied(self, state: State, request: PermitRequest, checks: tuple[str, ...], now_ms: int) -> None:
        """Count a call that `checks` have denied as an attack. The caller must have authenticated the agent."""
        root = request.account
        key = _call_key(request)
        self._add(
            state,
            CountedCall(key, request.enforcer, root, request.agent, request.tool, CountReason.DENIED, now_ms, checks),
        )

    def committed(
        self,
        execution: Execution,
        evidence_of: Callable[[int], Disclosure | None],
        followed: ApproverPolicy | None = None,
    ) -> None:
        """Process a committed block. The caller must write `take_writes` in the same transaction as the block.

        Args:
            execution: The block's result.
            evidence_of: The function that returns the stored evidence of a proposal number.
            followed: The approvers that this voter follows.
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
        for approval in _marked_approvals(execution, followed):
            self._marks.setdefault(approval.proposal, set()).add(approval.approver)
        for tally in effects.decided:
            finished = state.block.results[tally.proposal]
            if finished.action == RELEASE and finished.decision is Decision.APPROVED:
                self._on_release(execution, finished)
            elif finished.action == PERMIT and finished.decision is Decision.REJECTED:
                self._count_if_marked(execution, tally, evidence_of)
            elif self._is_own(finished):
                self._on_own_decision(finished)
            self._marks.pop(tally.proposal, None)

    # ---------------------------------------------------------------------------------------------------------- outputs

    def attacks_left(self, agent: str, now_ms: int) -> int:
        """Return the number of further attacks after which this voter supports an agent's quarantine, or 0 for never.

        The agent's fixed name may be that of any parent, so the result is the lowest that is possible.
        """
        left = (
            max(1, threshold - len(self._counts.of_root(name, now_ms)))
            for name in lineage(agent)[:-1]
            if (threshold := self._rule(name).threshold)
        )
        return min(left, default=0)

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
        for target in list(islice(self._due_targets(state, now_ms), MAX_STEP_TARGETS)):
            case = self._cases.pop(target)
            calls = self._support(target, now_ms)
            # A second hold adds nothing. It would also let a faulty voter renew a hold that a pending release ends.
            if not calls or state.blocking_hold(target):
                continue
            self._cases[target] = case  # It is now last, so that no target starves.
            digests = (
                item.proposal.digest for item in _open_quarantines(state, target) if self._may_approve(item, state)
            )
            actions.approve |= dict.fromkeys(digests, self._describe(target, calls))
            if case.is_due(now_ms):
                actions.propose += self._take_turn(state, target, calls, now_ms, waiting)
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
        """Return the changes to the counted calls that the caller must store now.

        Unless the node is writing anyway (`is_writing`), changes are held back until `SAVE_MS` after the last save.
        """
        if not self._counts.writes or not (is_writing or now_ms >= self._saved_ms + SAVE_MS):
            return {}
        self._saved_ms = now_ms
        writes = self._counts.writes
        self._counts.writes = {}
        return writes

    # --------------------------------------------------------------------------------------------------------- counting

    def _rule(self, target: str) -> CountRule:
        file = None if self._policy is None else self._policy.select(target)
        if file is None or file.content.is_shadow or not file.content.quarantine.threshold:
            return CountRule()
        return CountRule(file.content.quarantine.threshold, 1000 * file.content.quarantine.window_seconds)

    def _lifetime_ms(self, target: str) -> int:
        """Return the longest time for which an approval by count may remain usable."""
        return max(self._rule(target).window_ms, MIN_LIFETIME_MS)

    def _count_if_marked(
        self, execution: Execution, tally: Tally, evidence_of: Callable[[int], Disclosure | None]
    ) -> None:
        state = execution.state
        item = execution.base.open.get(tally.proposal) or next(
            item for item in state.block.effects.opened if item.proposal.digest == tally.proposal
        )
        proposal = item.proposal
        call = proposal.call
        if call is None:
            return
        # A tally omits the approvers whose device has been removed. Of f + 1 voters, at least one is correct.
        approvers = self._marks.get(tally.proposal, set()) & tally.approvals.keys()
        if not approvers and len(_marking_voters(execution, tally, item, call)) <= execution.base.epoch.max_faulty:
            return
        disclosure = evidence_of(item.number)
        key = proposal.request_id
        with suppress(MalformedError):
            if disclosure is not None:
                key = _call_key(proposed_request(proposal, bytes(disclosure.evidence), state.genesis.cluster))
        enforcer = proposal.requested_by
        agent = proposal.target
        root = account_of(agent, call.fixed_parts)
        self._add(
            execution.base,
            CountedCall(key, enforcer, root, agent, call.tool, CountReason.MARKED, state.time_ms, (), item.id),
        )

    def _add(self, state: State, call: CountedCall) -> None:
        if not self._rule(call.root).threshold:
            return
        fit_on_disk = headroom_bytes(state.epoch.rules.audit_log_mib) // 4 // STORED_BYTES
        if self._counts.add(replace(call, audit_size=state.size), min(self._max_calls, fit_on_disk)):
            self._counted[call.cause] += 1
            self._open_case(call.root, call.time_ms)

    def _open_case(self, target: str, now_ms: int) -> None:
        if target in self._cases or self._support(target, now_ms):
            self._cases.setdefault(target, _SupportedQuarantine()).is_declined = False

    def _support(self, target: str, now_ms: int) -> list[CountedCall]:
        """Return the calls that support a quarantine, or an empty list if they are below the threshold."""
        calls = self._counts.of_root(target, now_ms)
        return calls if len(calls) >= self._rule(target).threshold else []

    def _on_release(self, execution: Execution, release: FinishedProposal) -> None:
        """Forget the calls that were counted before the released holds, so that they cause no new quarantine.

        All other calls stay. Otherwise a faulty voter could erase a count by releasing a hold that means nothing.
        """
        state = execution.state
        for hold in execution.base.status_list.holds(release.target):
            if hold.number <= release.seen and hold.action != RESTRICT:
                self._counts.clear(release.target, hold.sequence)
        for target in [target for target in self._cases if covers(release.target, target)]:
            if not self._support(target, state.time_ms):
                del self._cases[target]
        for digest, target in self._own.items():
            is_seen = digest in state.open and state.open[digest].number <= release.seen
            if is_seen and covers(release.target, target) and target not in self._cases:
                self._unsupported.add(digest)
        # An agent that reached the threshold while it was blocked has no `_SupportedQuarantine`, so open one now.
        for target in dict.fromkeys(call.root for call in self._counts):
            if may_stop(release.target, target):
                self._open_case(target, state.time_ms)

    # -------------------------------------------------------------------------------------------- proposals and votes

    def _due_targets(self, state: State, now_ms: int) -> Iterator[str]:
        """Yield the quarantines that this voter may have to approve or propose now."""
        for target, case in self._cases.items():
            if case.due_ms is None:
                case.due_ms = now_ms + TURN_MS * self._turn(state, target)
            if case.is_due(now_ms) or target in state.proposed_holds:
                yield target

    def _may_approve(self, item: OpenProposal, state: State) -> bool:
        """Return whether a proposal lacks this voter's vote, and ends before an approval would be out of date."""
        latest_ms = state.time_ms + self._lifetime_ms(item.proposal.target)
        return self._voter not in item.votes and item.deadline[0] <= latest_ms

    def _take_turn(
        self, state: State, target: str, calls: list[CountedCall], now_ms: int, in_flight: Collection[str]
    ) -> list[tuple[Proposal, Disclosure | None]]:
        """Return this voter's proposal of a quarantine, unless it must wait, and set the time of its next turn."""
        case = self._cases[target]
        if not case.has_waited and _open_quarantines(state, target):
            case.has_waited = True
            case.due_ms = now_ms + PATIENCE_MS
            return []
        is_proposed = case.request_id in in_flight or target in self._own.values()
        if is_proposed or case.is_declined or not self._take_slot(state, target, calls, now_ms):
            case.due_ms = now_ms + RETRY_MS
            return []
        proposal, disclosure = self._proposal(state, target, calls, now_ms)
        case.proposed(proposal.request_id, now_ms)
        return [(proposal, disclosure)]

    def _turn(self, state: State, target: str) -> int:
        """Return the number of voters whose turn to propose a quarantine comes before this voter's turn."""
        voters = sorted(state.epoch.ids, key=lambda voter: digest_of((voter, target)))
        return voters.index(self._voter) if self._voter in voters else len(voters)

    def _take_slot(self, state: State, target: str, calls: list[CountedCall], now_ms: int) -> bool:
        """Charge a proposal to an enforcement point that sent one of the calls, or return False if all are full.

        Without slots, one enforcement point could use up this voter's open proposals and its audit log quota.
        """
        still_open = set(self._own.values())
        self._slots = {key: slot for key, slot in self._slots.items() if slot.until_ms > now_ms or key in still_open}
        others = [slot for key, slot in self._slots.items() if key != target]
        per_enforcer = max(2, min(state.epoch.rules.share(state.epoch.n) // 4, MAX_ENFORCER_SLOTS))
        for enforcer in dict.fromkeys(call.enforcer for call in calls):
            if sum(slot.enforcer == enforcer for slot in others) < per_enforcer:
                self._slots[target] = _Slot(enforcer, now_ms + SLOT_MS)
                return True
        return False

    def _proposal(
        self, state: State, target: str, calls: list[CountedCall], now_ms: int
    ) -> tuple[Proposal, Disclosure | None]:
        self._proposed += 1
        secret = digest_of((self._seed, self._voter, self._proposed))
        evidence = {
            "summary": self._describe(target, calls),
            "count": len(calls),
            "threshold": self._rule(target).threshold,
            "window_seconds": self._rule(target).window_ms // 1000,
            "calls": [_describe_call(call) for call in calls[-MAX_EVIDENCE_CALLS:]],
        }
        salted, disclosure = split_evidence(QUARANTINE, encode(evidence), secret[:32])
        rules = state.epoch.rules
        proposal = Proposal(
            proposer=self._voter,
            request_id=AUTOMATIC_PREFIX + secret[32:],
            action=QUARANTINE,
            target=target,
            evidence=salted,
            window_ms=rules.window_ms(QUARANTINE),
            expiry_ms=min(rules.expiry_ms(QUARANTINE) or self._lifetime_ms(target), self._lifetime_ms(target)),
            created_ms=max(now_ms, state.floor_ms),
            reserve=True,
            repaired=state.epoch.repaired,
        )
        return proposal, disclosure

    def _describe(self, target: str, calls: list[CountedCall]) -> str:
        marked = sum(call.cause is CountReason.MARKED for call in calls)
        seconds = self._rule(target).window_ms // 1000
        window = f"{seconds} s" if seconds % 60 else f"{seconds // 60} min"
        in_review = f", {marked} of them marked by approvers" if marked else ""
        return f"{pluralize(len(calls), 'attack')} in {window}{in_review}"

    def _is_own(self, proposal: Proposal | FinishedProposal) -> bool:
        return is_counted(proposal) and proposal.proposer == self._voter

    def _track(self, opened: Iterable[OpenProposal], state: State) -> None:
        """Remember this voter's automatic proposals among the newly opened proposals."""
        for proposal in (item.proposal for item in opened):
            if self._is_own(proposal) and not proposal.requested_by and proposal.digest in state.open:
                self._own[proposal.digest] = proposal.target
        self._has_new_block = bool(self._own)

    def _on_own_decision(self, finished: FinishedProposal) -> None:
        self._own.pop(finished.digest, None)
        self._unsupported.discard(finished.digest)
        case = self._cases.get(finished.target)
        if case is not None and (finished.decision is Decision.REJECTED or finished.cause == TallyCause.CLOSED):
            case.is_declined = True

    def _take_obsolete(self, state: State) -> list[str]:
        """Return this voter's open proposals that a hold or a release has made unnecessary."""
        has_new_block = self._has_new_block
        self._has_new_block = False
        own = self._own.items() if has_new_block else ()
        return [digest for digest, target in own if digest in self._unsupported or state.blocking_hold(target)]


def is_counted(proposal: Proposal | FinishedProposal) -> bool:
    """Return whether a proposal has the form of a quarantine that a voter proposes because of its count."""
    return proposal.action == QUARANTINE and proposal.request_id.startswith(AUTOMATIC_PREFIX)


def _open_quarantines(state: State, target: str) -> list[OpenProposal]:
    """Return the open automatic quarantines of a target."""
    items = (state.open[digest] for digest in state.proposed_holds.get(target, ()))
    return [item for item in items if item.proposal.is_automatic]


def _call_key(request: PermitRequest) -> str:
    """Return a digest that ignores the ID, time, context and transcript of a request, which differ for a retry."""
    return digest_of((request.agent, request.tool, request.restored["arguments"]))


def _is_marked(vote: Vote | Approval) -> bool:
    return vote.value == VoteValue.REJECT and vote.reason.startswith(ATTACK_MARK)


def _marked_approvals(execution: Execution, followed: ApproverPolicy | None) -> Iterator[Approval]:
    """Yield the marked denials in a block by approvers whose votes on tool calls count.

    Any enrolled approver can sign a vote, and could otherwise turn the plain denials of others into attacks.
    """
    rules = execution.base.epoch.rules.approval
    for entry in execution.entries:
        match entry.data:
            case Signed(record=Relay(statement=DeviceSigned(record=Approval() as approval))) if _is_marked(approval):
                groups = [rule.group for rule in rules.group_rules(PERMIT)]
                item = execution.base.open.get(approval.proposal) or execution.state.open.get(approval.proposal)
                if followed is not None and item is not None:
                    groups += [deciding.group for deciding in groups_for(followed, item.proposal)]
                if any(APPROVER + approval.approver in rules.groups.get(group, ()) for group in groups):
                    yield approval


def _marking_voters(execution: Execution, tally: Tally, item: OpenProposal, call: PendingCall) -> set[str]:
    """Return the voters whose operator marked a call as an attack.

    A policy's reason can quote the call. A vote therefore counts only if a client requested it, or if the voter's
    policy had not denied the call.
    """
    ballots = execution.state.block.effects.ballots
    return {
        voter
        for voter, counted in tally.votes.items()
        for vote in (ballots[counted.entry].ballot.votes if counted.entry in ballots else [item.votes[voter].vote])
        if vote.proposal == tally.proposal and _is_marked(vote) and (vote.requested_by or voter in call.verdicts)
    }


def _describe_call(call: CountedCall) -> str:
    time = datetime.fromtimestamp(call.time_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    detail = call.proposal_id or ", ".join(call.checks)
    return f"{time} {call.agent} called {call.tool}: {call.cause}" + (f" ({detail})" if detail else "")

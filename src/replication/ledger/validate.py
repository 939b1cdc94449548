"""The rule book: what a command does to the record, and what an entry of the record does to the state.

    rulings(state, command)   for each item of a command: would it take effect now, and if not, why
    apply_entry(state, entry)      what an entry changes, and nothing else does

Execution, start-up, selection and answers to clients all use these two. Both are deterministic: the only time is that
of the block. `replication.verify` implements the same rules independently, so change them in both places.

Section numbers (§) refer to `ordering/PROTOCOL.md`; §17 states the rules, and the order of a block's entries.
"""

from __future__ import annotations

from typing import Final

from replication._util.codec import digest_of
from replication._util.limits import MAX_INTEGER, id_of
from replication.consensus.approval import APPROVER, GOVERNANCE, PERMIT
from replication.consensus.holds import RELEASE
from replication.consensus.model import Decision
from replication.ledger import devices
from replication.ledger.governance import flaw_of_change
from replication.ledger.quotas import DAY_MS, _is_overdrawn, quota_used_until_ms
from replication.ledger.results import (
    DETERMINISTIC_ERRORS,
    TAKES_EFFECT,
    CheckResult,
    Reason,
    _final,
    _later,
    _repeated,
    _unknown,
    refused,
    unforeseen,
)
from replication.ledger.state import Finished, Open, Recorded, State, is_withdrawn
from replication.ordering.application import Command
from replication.schema.records import (
    AddDevice,
    Approval,
    Close,
    Equivocation,
    NewView,
    Proposal,
    Receipt,
    Rejoin,
    Relay,
    RemoveDevice,
    Signed,
    SignedBallot,
    SignedBatch,
    Statement,
    VerdictRoot,
    Vote,
)
from replication.schema.status_list import MAX_RESTRICTIONS, Approver
from replication.schema.voting_rules import LONGEST_LIFE_MS, Rules

MAX_PROPOSAL_AGE_MS: Final = 600_000
"""A proposal created longer ago than this, by block time, is refused for good (§17.2). Ten minutes, so that what waited
through a short outage is still taken.
"""

MAX_PROPOSAL_AHEAD_MS: Final = 60_000
"""By how much the proposer's clock may be ahead of the block's time."""

MAX_OPEN_CHANGES: Final = 4
"""Open membership proposals that each voter may have, in addition to its share of other proposals (§17.3)."""

MAX_OPEN_PERMITS: Final = 64
"""Open proposals to permit a call that each voter may have, beside its share of the table."""

MAX_PERMITS_OF_ENFORCER: Final = 16
"""Of those, for one enforcer (`requested_by`). A rule and not a check of the API, which cannot count what is under way."""

MAX_WAITING_CALLS: Final = 3
"""Calls of one agent that wait for approvers at a time."""

MAX_DEVICE_REQUEST_LIFE_MS: Final = 3_600_000
"""How far in the future a device request may expire. It keeps a wrong clock from creating a long-lived request."""

EARLY_VOTE_LIFE_MS: Final = 5_000
"""How long an early vote counts, in addition to twice the clock bound. A block normally follows within milliseconds."""

MAX_RECEIPTS: Final = 8
"""Receipts of one executor on one decision. Beyond this, only its first success is taken (§17.6)."""

REJOIN_INTERVAL_MS: Final = 60_000
"""Block time between two rejoins of a voter. Each ends an epoch and voids what was signed in it, so that a faulty
voter that asks again and again would stop the cluster.
"""


def deadline_of(proposal: Proposal, proposed_ms: int, rules: Rules) -> tuple[int, str]:
    """Return the block time at which voting on a proposal ends, and the cause: "window" or "expired" (§17.5).

    When a window closes, the votes that are present decide. A proposer could use a short window to exclude the slower
    voters, so a window that is shorter than the one in `rules` acts as an expiry. A window of 0 is unlimited.
    """
    life_ms = min(proposal.expiry_ms or LONGEST_LIFE_MS, LONGEST_LIFE_MS)
    if not 0 < proposal.window_ms < life_ms:
        return proposed_ms + life_ms, "expired"
    is_full_window = 0 < rules.window_ms(proposal.action) <= proposal.window_ms
    return proposed_ms + proposal.window_ms, "window" if is_full_window else "expired"


def rule_spent(state: State, batch: SignedBatch) -> list[CheckResult]:
    """The rulings on a batch that has taken effect before; empty for any other. What was refused then stays so (§17.2):
    its client was told, and anybody could have the batch ordered again for each of these, at its proposer's expense.
    """
    known = (state.known(proposal.digest) for proposal in batch.proposals)
    if not any(one is not None and one.batch == batch.record.root for one in known):
        return []
    spent = _final(Reason.PROPOSAL_TOO_OLD, "the proposal was refused when its batch was ordered; make it again")
    found = (rule_proposal(state, proposal) for proposal in batch.proposals)
    return [one if one.final else spent for one in found]


def rule_proposal(state: State, proposal: Proposal) -> CheckResult:
    """Whether a new proposal would be taken now."""
    for other in state.requested(proposal.request_id):
        said = other.proposal if isinstance(other, Open) else other
        is_own = said.proposer == proposal.proposer
        # §17.2: another voter's withdrawn proposal does not count, or copying a request and closing the copy would
        # veto it.
        if said.content == proposal.content and (is_own or not is_withdrawn(other)):
            # A client whose node went away asks another one, while the first may still have its proposal under way.
            return _repeated("a proposal with this request id and content", other.id, other.entry)
        # §17.2: ids clash only within one proposer, so that no voter can use up the ids of another.
        if is_own:
            message = f"{said.proposer} has used this request id for {other.id}, which has other content"
            return _final(Reason.REQUEST_ID_REUSED, message, other.id)
    # §17.2: otherwise a misspelt "terminate" would be judged by the mildest rules.
    if proposal.action not in state.epoch.rules.actions:
        actions = ", ".join(sorted(state.epoch.rules.actions))
        return _final(
            Reason.UNKNOWN_ACTION, f"this cluster takes no proposals to {proposal.action}; it takes {actions}"
        )
    refusal = _rule_age(state, proposal) or _rule_seen(state, proposal) or _rule_restrictions(state, proposal)
    return refusal or (_rule_permit if proposal.action == PERMIT else _rule_place)(state, proposal)


def _rule_age(state: State, proposal: Proposal) -> CheckResult | None:
    age_ms = state.time_ms - proposal.created_ms
    # §17.2: voters remember an early vote as long as its proposal can come. This bound lets them forget it.
    if age_ms > MAX_PROPOSAL_AGE_MS:
        return _final(
            Reason.PROPOSAL_TOO_OLD,
            f"the proposal was made {age_ms // 1000} s ago, and after {MAX_PROPOSAL_AGE_MS // 1000} s none is taken. "
            f"Make it again; if it is new, the clock of {proposal.proposer} is wrong",
        )
    # §17.2: a date in the future would evade that bound.
    if age_ms < -MAX_PROPOSAL_AHEAD_MS:
        message = f"the proposal comes from {-age_ms // 1000} s in the future: check the clock of {proposal.proposer}"
        return CheckResult(refused(Reason.PROPOSAL_TOO_NEW, message))
    return None


def _rule_seen(state: State, proposal: Proposal) -> CheckResult | None:
    """§17.6: a release must not end a hold that is proposed after its voters have looked."""
    if proposal.seen <= state.proposals:
        return None
    message = (
        f"the release would end the holds up to {id_of(proposal.seen)}, but this node's audit log has only "
        f"{state.proposals} proposals. Correct the number, or try again when the node has caught up"
    )
    return _later(Reason.SEEN_TOO_HIGH, message)


def _rule_restrictions(state: State, proposal: Proposal) -> CheckResult | None:
    """§17.6: restrictions accumulate, so their number is limited. Open ones count, so that an approval always fits."""
    if proposal.action != "restrict":
        return None
    proposers = [hold.proposer for hold in state.holds_on(proposal.target) if hold.action == "restrict"]
    # Each voter has its own share. Half of the room is left for the restrictions of former voters.
    share = MAX_RESTRICTIONS // 2 // state.epoch.n
    own = proposers.count(proposal.proposer)
    if own < share and len(proposers) < MAX_RESTRICTIONS:
        return None
    message = (
        f"the target has {len(proposers)} restrictions, {own} of them proposed by {proposal.proposer}; the limits are "
        f"{MAX_RESTRICTIONS} and {share}. Propose it at another node, or release the older restrictions"
    )
    return _later(Reason.TOO_MANY_RESTRICTIONS, message)


def _rule_place(state: State, proposal: Proposal) -> CheckResult:
    """Whether the proposer has room for this proposal (§17.3)."""
    proposer = proposal.proposer
    rules = state.epoch.rules
    is_change = proposal.action == GOVERNANCE
    # §17.7: voters are not asked to vote on a change that cannot be made.
    if is_change and (flaw := flaw_of_change(state, proposal)):
        return CheckResult(refused(Reason.GOVERNANCE_REFUSED, flaw))
    # §17.3: a share for each voter, so that none can crowd out another. Changes are counted apart, so that a voter
    # with a full share can still propose to raise it, or to remove somebody.
    limit = MAX_OPEN_CHANGES if is_change else rules.share(state.epoch.n)
    if state.shares[proposer, is_change] >= limit:
        message = f"{proposer} has {limit} proposals open, its whole share; try again when one is decided"
        return CheckResult(refused(Reason.TOO_MANY_PROPOSALS, message))
    # §17.3: no voter can fill the disks of all. It may use a day's allowance at once.
    days = 2 if is_change else 1  # a change may be what raises the allowance
    ahead_ms = quota_used_until_ms(state, proposal) - state.time_ms - days * DAY_MS
    if ahead_ms > 0:
        message = (
            f"{proposer} has put as much on record as it may within a day. There is room for this in "
            f"{ahead_ms // 60_000 + 1} minutes; the rule audit_log_mib_per_day says how much all voters may"
        )
        return CheckResult(refused(Reason.RECORD_GROWS_TOO_FAST, message))
    # §17.3: the lock is per proposer, or one voter could shield an agent by keeping a proposal about it open.
    if held := state.locks.get((proposer, proposal.target)):
        message = f"{held[0]} of {proposer} on the same target is open, and the rules allow a voter one at a time"
        return CheckResult(refused(Reason.TARGET_LOCKED, message, held[0]))
    return TAKES_EFFECT


def _rule_permit(state: State, proposal: Proposal) -> CheckResult:
    """Calls that wait for approvers have places of their own, lock no target, and leave their proposer half of its growth:
    otherwise an agent could keep the monitors from proposing its quarantine.
    """
    proposer = proposal.proposer
    agent = proposal.target
    of_one = MAX_WAITING_CALLS - (state.epoch.n > 1)  # no single voter can take all places of an agent
    if state.waiting["", agent] >= MAX_WAITING_CALLS or state.waiting[proposer, agent] >= of_one:
        return _later(Reason.TOO_MANY_PROPOSALS, "too many calls of this agent wait for approvers already")
    if state.waiting[proposer, ""] >= MAX_OPEN_PERMITS:
        return _later(
            Reason.TOO_MANY_PROPOSALS, f"{MAX_OPEN_PERMITS} calls wait for approvers through {proposer} already"
        )
    if proposal.requested_by and state.waiting_for[proposer, proposal.requested_by] >= MAX_PERMITS_OF_ENFORCER:
        return _later(Reason.TOO_MANY_PROPOSALS, f"too many calls of {proposal.requested_by} wait for approvers")
    if quota_used_until_ms(state, proposal) > state.time_ms + DAY_MS // 2:
        return _later(Reason.RECORD_GROWS_TOO_FAST, f"{proposer} keeps the rest of audit_log_mib_per_day for decisions")
    return TAKES_EFFECT


def gets_early_votes(proposal: Proposal) -> bool:
    """Return whether voters may vote on a proposal before it is committed (§8).

    The effect of a release or a membership change depends on its position in the audit log, which voters must know.
    """
    return proposal.action not in (GOVERNANCE, RELEASE)


def rule_ballot(state: State, ballot: SignedBallot) -> list[CheckResult]:
    """Return for each vote of a ballot whether it would count now."""
    return [rule_vote(state, ballot, index) for index in range(len(ballot.votes))]


def rule_vote(state: State, ballot: SignedBallot, index: int) -> CheckResult:
    """Whether vote `index` of a ballot would count now."""
    vote = ballot.votes[index]
    voter = ballot.signer
    if (refusal := rule_early_vote(state, vote)) is not None:
        return refusal
    # §17.3: proposals stop at two days, so proposing alone does not cost a voter its vote.
    if _is_overdrawn(state, voter):
        return _later(Reason.RECORD_GROWS_TOO_FAST, f"{voter} fills the record with votes that do not count")
    item = state.open.get(vote.proposal)
    if item is None:
        return _rule_late_vote(state, voter, vote)
    rules = state.rules_of(item.epoch)
    # §17.4: checked here and not only by the API, so that it binds faulty voters too.
    if vote.value != "abstain" and not vote.reason and rules.approval.needs_reason(item.proposal.action):
        message = f"a vote on {item.id} needs a reason: the rules of this cluster ask for one"
        return _final(Reason.REASON_REQUIRED, message, item.id)
    last = item.votes.get(voter)
    # §17.1: voters send a vote again until they see it on record.
    if last is not None and last.vote == vote:
        return _repeated("this vote", item.id, last.entry)
    # §17.4: revisions count in sequence, so that nobody can bring back an earlier vote by replaying it.
    expected = 0 if last is None else last.vote.revision + 1
    if vote.revision == expected and (last is None or rules.allow_vote_change):
        return TAKES_EFFECT
    if last is not None and vote.revision <= last.vote.revision:
        return _rule_other_vote(state, item, last, vote)
    message = f"revision {vote.revision} of a vote on {item.id}, where {expected} comes next"
    if rules.allow_vote_change:
        return _later(Reason.REVISION_OUT_OF_ORDER, message, item.id)
    return _final(Reason.ALREADY_VOTED, f"{voter} has voted on {item.id}, and a vote is final in this cluster", item.id)


def rule_early_vote(state: State, vote: Vote) -> CheckResult | None:
    """Return the refusal of an early vote that cannot count in this block, or None (§17.4).

    A faulty voter must not collect early votes and use them later, for example to undo a release. The height alone
    does not prevent that, because an idle cluster may not reach the next height for minutes.
    """
    if not vote.height:
        return None
    life_ms = EARLY_VOTE_LIFE_MS + 2 * state.epoch.rules.clock_bound_ms
    is_too_old = state.time_ms > vote.voted_ms + life_ms
    if vote.height == state.height and not is_too_old:
        return None
    message = f"this early vote counts only in block {vote.height}, and for {life_ms // 1000} s"
    return CheckResult(refused(Reason.EARLY_VOTE_MISSED, message), final=is_too_old or vote.height < state.height)


def _rule_other_vote(state: State, item: Open, last: Recorded, vote: Vote) -> CheckResult:
    """Judge a vote that differs from the voter's recorded one, and has no higher revision."""
    voter = last.ballot.signer
    message = f"{voter} has voted {last.vote.value} on {item.id} already"
    # §12: only within one epoch. A correct voter that lost its disk may vote differently after its rejoin.
    both = vote.slot == last.vote.slot and last.ballot.record.epoch == state.epoch.number
    is_news = both and voter not in state.faulty
    outcome = refused(Reason.ALREADY_VOTED, message, item.id, last.entry)
    return CheckResult(outcome, final=True, contradicts=last if is_news else None)


def _rule_late_vote(state: State, voter: str, vote: Vote) -> CheckResult:
    """Judge a vote on a proposal that is not open."""
    finished = state.finished(vote.proposal)
    if finished is None:
        return _unknown(vote.proposal)
    said = finished.votes.get(voter)
    # §17.5: a tally is final. What remains is to tell the voter whether its vote was counted.
    if said == vote.value:
        return _repeated(f"this vote of {voter}", finished.id, finished.tally)
    if said is not None:
        return _final(Reason.ALREADY_VOTED, f"{voter} has voted {said} on {finished.id}", finished.id, finished.tally)
    return _not_open(finished)


def _not_open(finished: Finished) -> CheckResult:
    if finished.status == "expired":
        message = f"{finished.id} has expired undecided; make a new proposal"
        return _final(Reason.PROPOSAL_EXPIRED, message, finished.id, finished.tally)
    message = f"{finished.id} is decided: {finished.decision.value}"
    if finished.cause == "released":
        message = f"{finished.id} was ended by a release; propose it again if it is still needed"
    elif finished.cause == "superseded":
        message = f"{finished.id} has ended, since a newer decision is about the same; propose it anew if needed"
    return _final(Reason.PROPOSAL_NOT_OPEN, message, finished.id, finished.tally)


def rule_record(state: State, signed: Signed) -> CheckResult:
    """Whether a command of one record would take effect now."""
    record = signed.record
    match record:
        case Close():
            return _rule_close(state, signed.signer, record)
        case Receipt():
            return _rule_receipt(state, signed.signer, record)
        case Relay():
            return rule_statement(state, record.statement)
        case Rejoin():
            return _rule_rejoin(state, signed.signer, record)
        case VerdictRoot():
            return _rule_verdicts(state, signed.signer, record)
        case NewView():
            # §6: each view is recorded once, and an old NEWVIEW cannot be replayed.
            if record.view <= state.recorded_view:
                return _final(Reason.VIEW_RECORDED, f"view {state.recorded_view} of this epoch is on record already")
            return TAKES_EFFECT
    raise TypeError(f"a {type(record).__name__} is not ordered by itself")


def rule_statement(state: State, statement: Statement) -> CheckResult:
    """Whether what a device has signed would take effect now. Its signature is checked at admission (§17.8)."""
    said = statement.record
    approver = state.approvers.get(statement.record.approver)
    # Before the signer is looked up, since a device may have removed itself.
    if (
        approver
        and not isinstance(said, Approval)
        and said.sequence < approver.sequence
        and devices.is_made(approver, said)
    ):
        return _repeated("this change of devices", "", approver.sequence)
    if approver is None or approver.device(statement.key) is None:
        return _later(
            Reason.UNKNOWN_DEVICE, f"this key is no enrolled device of {said.approver}; see acp approvers list"
        )
    if isinstance(said, Approval):
        return _rule_approval(state, said)
    return _rule_devices(state, approver, statement.key, said)


def _rule_approval(state: State, approval: Approval) -> CheckResult:
    known = state.known(approval.proposal)
    name = approval.approver
    if known is None:
        return _unknown(approval.proposal)
    first = known.approvals.get(name)
    if first is not None and first.value == approval.value:
        return _repeated(f"this word of {name}", known.id, first.entry)
    if first is not None:
        message = f"{name} has said {first.value} on {known.id}, and an approver's first word is final"
        return _final(Reason.ALREADY_VOTED, message, known.id, first.entry)
    if isinstance(known, Finished):
        return _not_open(known)
    if not approval.reason and known.poll.terms.needs_reason:
        return _final(Reason.REASON_REQUIRED, f"the rules of this cluster ask for a reason on {known.id}", known.id)
    if state.quota_used_until_ms.get(APPROVER + name, 0) > state.time_ms + DAY_MS:
        return _later(Reason.RECORD_GROWS_TOO_FAST, f"{name} has put as much on record as one may in a day", known.id)
    return TAKES_EFFECT


def _rule_devices(state: State, approver: Approver, signer: bytes, change: AddDevice | RemoveDevice) -> CheckResult:
    left_ms = change.expires_ms - state.time_ms
    if left_ms < 0:
        message = f"the request expired {-left_ms // 1000} s ago. Make a new one; in the console, reload the page"
        return _final(Reason.DEVICE_REFUSED, message)
    if left_ms > MAX_DEVICE_REQUEST_LIFE_MS:
        message = (
            f"the request expires in {left_ms // 1000} s, and the limit is {MAX_DEVICE_REQUEST_LIFE_MS // 1000} s. "
            "Check the clock of the host that made it"
        )
        return _later(Reason.DEVICE_REFUSED, message)
    if change.sequence != approver.sequence:  # else anybody could bring a stolen device back, by replaying its addition
        return _later(
            Reason.DEVICE_REFUSED, f"the devices of {approver.name} have changed; look at them and sign again"
        )
    if devices.is_made(approver, change):
        return _final(Reason.DEVICE_REFUSED, "this would change nothing: it is so already")
    flaw = devices.flaw_of_devices(devices.with_change(approver, signer, change, approver.sequence))
    return _final(Reason.DEVICE_REFUSED, flaw) if flaw else TAKES_EFFECT


def rule_evidence(state: State, evidence: Equivocation) -> CheckResult:
    """Whether a proof of equivocation would be recorded: once for each voter and key (§12)."""
    known = state.faulty.get(evidence.accused)
    return TAKES_EFFECT if known is None else _repeated(f"evidence against {evidence.accused}", "", known)


def _rule_close(state: State, closer: str, record: Close) -> CheckResult:
    known = state.known(record.proposal)
    if known is None:
        return _unknown(record.proposal)
    proposer = known.proposal.proposer if isinstance(known, Open) else known.proposer
    # §17.5: closing can void a proposal, so it would give every other voter a veto.
    if proposer != closer:
        return _final(Reason.NOT_PROPOSER, f"only {proposer}, who proposed {known.id}, may close it", known.id)
    if isinstance(known, Finished):
        return _repeated("this close", known.id, known.tally) if known.cause == "closed" else _not_open(known)
    # §17.7: its tally could approve a second change in this block.
    if state.must_wait(known):
        return _later(Reason.EPOCH_OVER, "this block makes another change; ask again after it", known.id)
    return TAKES_EFFECT


def _rule_receipt(state: State, executor: str, record: Receipt) -> CheckResult:
    known = state.known(record.proposal)
    if known is None:
        return _unknown(record.proposal)
    if isinstance(known, Open):
        outcome = refused(Reason.NOT_APPROVED, f"{known.id} is not decided, so it authorizes nothing yet", known.id)
        # Whatever comes of it is decided later than this block, and so later than the receipt says.
        is_early = record.executed_ms <= state.time_ms
        return CheckResult(outcome, final=is_early)
    # §17.6: the record never shows as executed what was not authorized.
    if known.decision is not Decision.APPROVED:
        return _final(Reason.NOT_APPROVED, f"{known.id} is {known.decision.value}, so it authorizes nothing", known.id)
    # §17.7: a receipt could claim a change that was approved and could not be made.
    if known.action == GOVERNANCE:
        return _final(Reason.ALREADY_EXECUTED, f"{known.id} needs no receipt: the record makes the change", known.id)
    # §17.6: an approval does not cover what was done before it.
    if record.executed_ms < known.decided_ms:
        message = (
            f"{known.id} was approved at {known.decided_ms} ms, so it did not authorize what was done at "
            f"{record.executed_ms} ms; if that is not when it was done, set the clock of {executor}"
        )
        return _final(Reason.NOT_APPROVED, message, known.id)
    # §17.6: limits are per executor, so that one cannot keep another's receipt off the record.
    own = [receipt for receipt in known.receipts if receipt.executor == executor]
    for receipt in own:
        if receipt.digest == digest_of(record):
            return _repeated("this receipt", known.id, receipt.entry)
    if record.outcome == "succeeded" and any(receipt.outcome == "succeeded" for receipt in own):
        return _final(Reason.ALREADY_EXECUTED, f"{executor} has said before that {known.id} was carried out", known.id)
    # §17.6: failures are bounded, and never keep out the success that follows them.
    if record.outcome != "succeeded" and len(own) >= MAX_RECEIPTS:
        message = f"{known.id} has {len(own)} receipts of {executor}, as many as it can have"
        return _final(Reason.TOO_MANY_RECEIPTS, message, known.id)
    if _is_overdrawn(state, executor):
        return _later(Reason.RECORD_GROWS_TOO_FAST, f"{executor} fills the record with long receipts", known.id)
    return TAKES_EFFECT


def _rule_verdicts(state: State, voter: str, record: VerdictRoot) -> CheckResult:
    """Numbers only rise, so that each names at most one answer of a voter."""
    end, entry = state.answered.get(voter, (0, -1))
    if record.first + record.size == end:
        return _repeated("this root", "", entry)
    if record.first < end or record.first + record.size > MAX_INTEGER:
        return _final(Reason.VERDICTS_OUT_OF_ORDER, f"the answers of {voter} on record reach up to number {end}")
    if state.quota_used_until_ms.get(voter, 0) > state.time_ms + 2 * DAY_MS:
        return _later(Reason.RECORD_GROWS_TOO_FAST, f"{voter} has put as much on record as it may")
    return TAKES_EFFECT


def _rule_rejoin(state: State, voter: str, record: Rejoin) -> CheckResult:
    # §9: the voter asks until it hears that it is in, which must not end another epoch.
    if state.incarnations.get(voter) == record.incarnation:
        return _repeated(f"the rejoin of {voter}", "", -1)
    # §17.7: a block ends at most one epoch.
    if state.approved is not None or state.base_height == state.height:
        return _later(Reason.EPOCH_OVER, "this block changes the epoch already; ask again in the new one")
    # §17.7: a voter that is proven faulty may not go on ending epochs.
    if voter in state.faulty:
        message = f"{voter} is proven faulty; it comes back only when the voters approve of a new key"
        return _final(Reason.REJOIN_REFUSED, message, "", state.faulty[voter])
    # §9: each rejoin voids all that is under way, so without a pause one voter could stop the cluster.
    last_ms = state.rejoined_ms.get(voter)
    if last_ms is not None and state.time_ms < last_ms + REJOIN_INTERVAL_MS:
        return _later(Reason.REJOIN_REFUSED, f"{voter} rejoins at most every {REJOIN_INTERVAL_MS // 1000} s")
    return TAKES_EFFECT


def rulings(state: State, command: Command) -> list[CheckResult]:
    """The ruling on each item of an admitted command. Changes nothing, and raises only for failures of this host."""
    try:
        return _rulings(state, command)
    except DETERMINISTIC_ERRORS as error:
        return [_final(Reason.UNFORESEEN, unforeseen(error))] * command.count


def _rulings(state: State, command: Command) -> list[CheckResult]:
    body = command.body
    if isinstance(body, Equivocation):
        return [rule_evidence(state, body)]
    if isinstance(body, SignedBatch):
        return rule_spent(state, body) or [rule_proposal(state, proposal) for proposal in body.proposals]
    if isinstance(body, SignedBallot):
        return rule_ballot(state, body)
    return [rule_record(state, body)]

"""TODO: describe this module (split from ledger/validate.py)."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from msgspec import structs

from replication._util.codec import decode, digest_of
from replication._util.limits import number_of
from replication.consensus.approval import APPROVER, GOVERNANCE, PERMIT
from replication.consensus.holds import HOLD_ACTIONS, RELEASE, SELF_EXECUTING
from replication.consensus.model import Decision, VoteValue
from replication.crypto.merkle import merkle_root
from replication.ledger import devices as approvers
from replication.ledger.governance import _REMOVAL, _change_in, _subjects, flaw_of_change
from replication.ledger.quotas import BYTES_A_VOTE, _charge
from replication.ledger.state import _OF_VOTERS, Finished, Open, Recorded, Reported, State
from replication.ledger.validate import deadline_of
from replication.schema.epochs import (
    Approvable,
    Join,
    apply_change,
)
from replication.schema.records import (
    Approval,
    Batch,
    Cast,
    Change,
    CountedApproval,
    EnrollApprover,
    Entry,
    Equivocation,
    Header,
    InclusionProof,
    NewView,
    Proposal,
    Receipt,
    Rejoin,
    Relay,
    Signed,
    Statement,
    Tally,
    VerdictRoot,
    change_of_approvers,
)
from replication.schema.status_list import Approver, Hold, PendingAction

# --------------------------------------------------------------------------------------------- what an entry changes


def apply_entry(state: State, entry: Entry) -> None:
    """Apply an entry to the draft of its block, and note it in `state.effects`. The entry is not checked."""
    state.size = entry.sequence + 1
    state.head = entry.hash
    data = entry.data
    if isinstance(data, InclusionProof):
        _open(state, entry, data)
    elif isinstance(data, Cast):
        state.effects.ballots[entry.sequence] = data
        for index, proposal_id in enumerate(data.proposals):
            digest = data.ballot.votes[index].proposal
            if proposal_id and digest in state.open:  # a state that was restored knows no finished ones
                recorded = Recorded(data.ballot, index, entry.sequence)
                state.writable(digest).count(recorded, is_faulty=data.ballot.signer in state.faulty)
                state.touched[digest] = None
        # §17.3: proposers have paid for the votes that count. The voter pays for the rest of its ballot, which is
        # stored twice: in the block and in the entry.
        counted = sum(map(bool, data.proposals))
        _charge(state, data.ballot.signer, 2 * len(entry.line) - counted * BYTES_A_VOTE)
    elif isinstance(data, Tally):
        _finish(state, entry, data)
    elif isinstance(data, Equivocation):
        state.faulty[data.accused] = entry.sequence
        state.effects.accused.append(data.accused)
        # §17.4: otherwise the coordinator would choose which of two votes counts, by their order.
        for digest in [digest for digest, item in state.open.items() if data.accused in item.votes]:
            state.writable(digest).poll.cast(data.accused, VoteValue.ABSTAIN)
            state.touched[digest] = None
    elif isinstance(data, Change):
        finished = state.finished(data.proposal)
        if finished is not None:
            state.results[data.proposal] = structs.replace(finished, status="executed")
            state.effects.executed.append(data.proposal)
        _begin_epoch(state, decode(bytes(data.change), Approvable))  # type: ignore[arg-type]  # a union is no type
    elif isinstance(data, Signed):
        _evolve_signed(state, entry, data)


def follow(state: State, header: Header, entries: Sequence[Entry]) -> State:
    """The state after a stored block. Raises ValueError if its entries do not follow, or its header names others."""
    draft = state.draft(header.time_ms)
    for entry in entries:
        if (entry.sequence, entry.prev_hash) != (draft.size, draft.head):
            raise ValueError(f"entry {entry.sequence} of block {header.height} does not follow the one before")
        apply_entry(draft, entry)
    root = merkle_root([bytes.fromhex(entry.hash) for entry in entries]).hex()
    if (header.size, header.head, header.entries) != (draft.size, draft.head, root):
        raise ValueError(f"the entries of block {header.height} are not those that its header names")
    return draft


def _evolve_signed(state: State, entry: Entry, signed: Signed) -> None:
    record = signed.record
    if isinstance(record, NewView):
        state.recorded_view = record.view
        state.effects.views.append(record.view)
    elif isinstance(record, Receipt):
        if record.outcome == "succeeded":
            state.listing = state.listing.without(PendingAction, entry.proposal_id)
        # §17.3: a success of the usual size is free. Failures are not: there can be many.
        _charge(state, signed.signer, 2 * len(entry.line) - BYTES_A_VOTE * (record.outcome == "succeeded"))
        finished = state.finished(record.proposal)
        if finished is not None:
            report = Reported(signed.signer, record.outcome, digest_of(record), entry.sequence)
            status = "executed" if record.outcome == "succeeded" else finished.status
            if status != finished.status:
                state.effects.executed.append(record.proposal)
            state.results[record.proposal] = structs.replace(
                finished, receipts=(*finished.receipts, report), status=status
            )
    elif isinstance(record, VerdictRoot):
        state.answered[signed.signer] = record.first + record.size, entry.sequence
        _charge(state, signed.signer, 2 * len(entry.line) + BYTES_A_VOTE)  # it may have a block to itself
    elif isinstance(record, Rejoin):
        _begin_epoch(state, Join(signed.signer, record.incarnation))
    elif isinstance(record, Relay):
        _evolve_statement(state, entry, record.statement)


def _evolve_statement(state: State, entry: Entry, statement: Statement) -> None:
    said = statement.record
    name = statement.record.approver
    if isinstance(said, Approval):
        item = state.writable(said.proposal)
        item.count_approvals({**item.approvals, name: CountedApproval(said.value, entry.sequence, statement.key)})
        state.touched[said.proposal] = None
        _charge(state, APPROVER + name, 2 * len(entry.line) + BYTES_A_VOTE)  # the approver pays, not who relays it
    else:
        _set_approver(state, name, approvers.with_change(state.approvers[name], statement.key, said, entry.sequence))


def _set_approver(state: State, name: str, approver: Approver | None) -> None:
    """Put an approver on the list, or take them off. A device that goes takes its words on open proposals with it."""
    state.approvers = {other: one for other, one in state.approvers.items() if other != name}
    if approver is None:
        state.listing = state.listing.without(Approver, name)
    else:
        state.approvers[name], state.listing = approver, state.listing.with_item(approver)
    for digest, item in state.open.items():
        if name in item.approvals and (approver is None or approver.device(item.approvals[name].key) is None):
            # This settles nothing, so it touches nothing: the approver is outstanding again.
            state.writable(digest).count_approvals({who: one for who, one in item.approvals.items() if who != name})


def _open(state: State, entry: Entry, proof: InclusionProof[Any]) -> None:
    proposal = proof.item
    batch = cast("Batch", proof.signed.record)
    # The whole batch is in the block, however little of it takes effect.
    whole = 0 if batch.root == state.batch else 2 * batch.length
    state.batch = batch.root
    _charge(state, proposal.proposer, whole + state.epoch.n * BYTES_A_VOTE)
    state.proposals = number_of(entry.proposal_id)
    digest = proposal.digest
    epoch = state.epoch
    rules = state.rules_of(batch.epoch)
    item = Open(
        proposal=proposal,
        id=entry.proposal_id,
        number=state.proposals,
        entry=entry.sequence,
        proposed_ms=entry.time_ms,
        poll=epoch.poll(proposal.action, proposal.target, proposal.proposer, rules),
        epoch=batch.epoch,
        batch=batch.root,
        subjects=frozenset(_subjects(proposal)),
        deadline=deadline_of(proposal, entry.time_ms, rules),
    )
    state.open[digest] = item
    state.effects.opened.append(item)
    state.own.add(digest)
    insort(state.due, (item.deadline[0], item.number, digest))
    _count_open(state, proposal, 1)
    _lock(state, item)
    if proposal.action in HOLD_ACTIONS:
        state.proposed_holds[proposal.target] = (*state.proposed_holds.get(proposal.target, ()), digest)
    state.requests[proposal.request_id] = (*state.requests.get(proposal.request_id, ()), digest)


def _count_open(state: State, proposal: Proposal, change: int) -> None:
    proposer = proposal.proposer
    agent = proposal.target
    if proposal.action == PERMIT:
        state.waiting += Counter(dict.fromkeys([(proposer, ""), (proposer, agent), ("", agent)], change))
        state.waiting_for += Counter({(proposer, proposal.requested_by): change})
    else:
        state.shares[proposer, proposal.action == GOVERNANCE] += change


def _lock(state: State, item: Open) -> None:
    proposal = item.proposal
    key = (item.proposal.proposer, item.proposal.target)
    if state.epoch.rules.approval.lock_targets and proposal.target and proposal.action != PERMIT:
        state.locks[key] = (*state.locks.get(key, ()), item.id)


def _finish(state: State, entry: Entry, tally: Tally) -> None:
    item = state.open.pop(tally.proposal)
    proposal = item.proposal
    del state.due[bisect_left(state.due, (item.deadline[0], item.number, tally.proposal))]
    _count_open(state, proposal, -1)
    _remove_from(state.locks, (proposal.proposer, proposal.target), item.id)
    _remove_from(state.proposed_holds, proposal.target, tally.proposal)
    finished = state.results[tally.proposal] = Finished.by(proposal, item.batch, item.entry, entry, tally)
    state.effects.decided.append(tally)
    if finished.status == "executed":
        state.effects.executed.append(tally.proposal)
    if finished.decision is Decision.APPROVED and proposal.action != GOVERNANCE:
        _apply_approval(state, proposal, entry)
    is_change = proposal.action == GOVERNANCE and finished.decision is Decision.APPROVED
    if is_change and (change := change_of_approvers(proposal)) is not None:
        devices = (approvers.listed(change.device),) if isinstance(change, EnrollApprover) else ()
        _set_approver(
            state, change.approver, Approver(change.approver, devices, entry.sequence, 0) if devices else None
        )
        state.changed_subjects |= item.subjects
    # §17.7: judged again, since the epoch may have changed while the proposal was open.
    elif is_change and state.approved is None and not flaw_of_change(state, proposal):
        state.approved = (_change_in(proposal).decode(), finished)
        # An executor's removal competes with those of other executors only: no voter may void its own by it.
        executors = {one.id for one in state.epoch.executors}
        is_of_executor = _REMOVAL in item.subjects and not executors.isdisjoint(item.subjects)
        state.changed_subjects |= executors if is_of_executor else item.subjects


def _remove_from(index: dict[Any, tuple[str, ...]], key: object, value: str) -> None:
    if others := tuple(other for other in index.pop(key, ()) if other != value):
        index[key] = others


def _apply_approval(state: State, proposal: Proposal, tally: Entry) -> None:
    """Change the status list for an approved proposal, whose tally is in the entry `tally` (§17.6)."""
    action = proposal.action
    target = proposal.target
    decision = action, target, tally.proposal_id, proposal.digest, tally.sequence, tally.time_ms
    if action == RELEASE:
        state.released[target] = max(proposal.seen, state.released.get(target, 0))
        for hold in state.listing.holds(target):
            if hold.number <= proposal.seen:
                _end_hold(state, hold)
    elif action in HOLD_ACTIONS:
        hold = Hold(*decision, proposal.proposer, proposal.evidence if action == "restrict" else None)
        if (listed := state.listing.get(Hold, target, hold.slot)) is not None:
            # The higher number stays, whichever was approved first: it takes the higher `seen` to end it.
            if listed.number > hold.number:
                return
            _end_hold(state, listed)
        state.listing = state.listing.with_item(hold)
    # Executors find their work on the signed list, so that no single voter can hide or invent any.
    if action not in SELF_EXECUTING:
        state.listing = state.listing.with_item(PendingAction(*decision))


def _end_hold(state: State, hold: Hold) -> None:
    """Remove a hold and its due item: an executor that was away must not terminate an agent that has been released."""
    state.listing = state.listing.without(Hold, hold.target, hold.slot).without(PendingAction, hold.proposal_id)


def _begin_epoch(state: State, change: Approvable | Join) -> None:
    """Apply a change, so that the next block is the first of a new epoch (§10, §17.7)."""
    old = state.epoch
    new = apply_change(state.epoch, change, state.genesis.nonce)
    kept = {voter.id for voter in new.voters if old.key(voter.id) == voter.public_key}
    # Executors and approvers have allowances too, which no rejoin may renew.
    staying = {*kept, *(one.id for one in new.executors), *(APPROVER + name for name in state.approvers)}
    for name in _OF_VOTERS:
        setattr(state, name, {who: value for who, value in getattr(state, name).items() if who in staying})
    state.keys_since |= {voter.id: new.number for voter in new.voters if voter.id not in kept}
    if isinstance(change, Join):
        state.incarnations[change.id], state.rejoined_ms[change.id] = change.incarnation, state.time_ms
    if new.rules != old.rules:
        oldest = min((item.epoch for item in state.open.values()), default=new.number)
        state.former_rules = tuple(one for one in (*state.former_rules, (old.number, old.rules)) if one[0] >= oldest)
    state.epoch, state.base_height, state.recorded_view = new, state.height, 0
    state.locks = {}
    for digest, item in state.open.items():
        _lock(state, item)
        proposal = item.proposal
        poll = new.poll(proposal.action, proposal.target, proposal.proposer, state.rules_of(item.epoch))
        twin = state.open[digest] = replace(item, poll=poll, votes={})
        twin.count_approvals(item.approvals)
        for voter_id, recorded in item.votes.items():
            # §17.7: a key may have been replaced because it was stolen, so its votes go with it.
            if voter_id in kept:
                twin.count(recorded, is_faulty=voter_id in state.faulty)

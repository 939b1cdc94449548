"""Builds the responses of `api` from a node's store and state, one function for each type."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, TypeVar, cast

from msgspec import Raw

from replication import __version__
from replication._util.codec import encode
from replication._util.limits import MAX_INTEGER, id_of, number_of
from replication.api import messages
from replication.consensus.analysis import AgreementCounts, find_blocs
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.families import lineage
from replication.consensus.holds import RELEASE
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.consensus.rules import bft_quorum
from replication.crypto import keys
from replication.ledger.state import HoldSummary, State
from replication.node.driver import Driver
from replication.node.quotas import PAGE_BYTES
from replication.schema.epochs import Voter
from replication.schema.records import (
    Cast,
    CountedApproval,
    Entry,
    InclusionProof,
    Proposal,
    Receipt,
    Signed,
    SignedBallot,
    Tally,
    Vote,
    evidence_text,
)
from replication.schema.voting_rules import LONGEST_LIFE_MS
from replication.storage.database import Row, Store

T = TypeVar("T")


def proposal(store: Store, row: Row, *, listed: bool = False) -> messages.ProposalInfo:
    """A proposal with everything on record, and what it lacks. One that is only `listed` comes without its evidence
    (unless it is a change, which nothing else describes) and, once it is decided, without its details.
    """
    said = store.proposal_of(row.entry)
    item = store.state.open.get(said.digest)
    tally = None if row.tally is None else store.entry(row.tally)
    proposed_ms = item.proposed_ms if item is not None else _data(tally, Tally).proposed_ms
    cause = item.deadline[1] if item is not None else _data(tally, Tally).cause
    life_ms = min(said.expiry_ms or LONGEST_LIFE_MS, LONGEST_LIFE_MS)
    if cause == "expired" and said.window_ms:  # a shortened window acts as an expiry
        life_ms = min(life_ms, said.window_ms)
    facts: dict[str, Any] = {}
    if item is not None and said.action == RELEASE:
        every_hold = _holds_around(store.state, said.target)
        facts["ends"] = tuple(_like(messages.HoldInfo, hold) for hold in every_hold if hold.is_ended_by(said))
        if not listed:
            facts["remaining"] = tuple(
                _like(messages.HoldInfo, hold) for hold in every_hold if not hold.is_ended_by(said)
            )
    if item is not None:
        facts["votes"] = tuple(_vote(vote.ballot, vote.entry, said.digest) for vote in item.votes.values())
        facts["approvals"] = _approvals(store, item.approvals)
        facts["missing"] = tuple(
            messages.MissingInfo(lack.condition, lack.count, lack.voters) for lack in item.poll.missing()
        )
    elif not listed:
        cast_in = [store.entry(vote.entry) for vote in _data(tally, Tally).votes.values()]
        facts["votes"] = tuple(_vote(_data(entry, Cast).ballot, entry.sequence, said.digest) for entry in cast_in)
        facts["approvals"], close = _approvals(store, _data(tally, Tally).approvals), _data(tally, Tally).close
        facts["tally"] = tally and _like(
            messages.TallyInfo,
            tally.data,
            decision=Decision(row.decision),
            entry=tally.sequence,
            requested_by="" if close is None else close.record.requested_by,
        )
        facts["receipts"] = tuple(_receipt(store.entry(entry)) for entry in row.reports)
    return _like(
        messages.ProposalInfo,
        said,
        id=id_of(row.number),
        entry=row.entry,
        proposer_id=said.proposer,
        evidence=None if listed and said.action != GOVERNANCE else _evidence(store, row.number, said),
        status=ProposalStatus(row.status),
        decision=Decision(row.decision),
        created_ms=proposed_ms,
        closes_ms=proposed_ms + said.window_ms if said.window_ms else 0,
        expires_ms=proposed_ms + life_ms,
        decided_ms=0 if tally is None else tally.time_ms,
        **facts,
    )


def holds(state: State, target: str) -> messages.Holds:
    """The holds on a target and on its parents."""
    return messages.Holds(tuple(_like(messages.HoldInfo, hold) for hold in _holds_around(state, target)))


def _holds_around(state: State, target: str) -> list[HoldSummary]:
    return [hold for name in lineage(target) for hold in state.holds_on(name)]


def entry(store: Store, height: int, found: Entry) -> messages.EntryInfo:
    """One audit entry, with the height of its block."""
    evidence = None
    if isinstance(found.data, InclusionProof):
        evidence = _evidence(store, number_of(found.proposal_id), found.data.item)
    return _like(messages.EntryInfo, found, data=as_json(encode(found.data)), height=height, evidence=evidence)


def _evidence(store: Store, number: int, said: Proposal) -> dict[str, Any] | None:
    text = evidence_text(said.evidence, store.disclosures.get(number))
    return None if text is None else as_json(text)


def past_votes(found: Entry) -> list[messages.PastVote]:
    """The votes of a ballot that counted."""
    cast_votes = _data(found, Cast)
    return [
        messages.PastVote(proposal_id, _vote(cast_votes.ballot, found.sequence, vote.proposal))
        for vote, proposal_id in zip(cast_votes.ballot.votes, cast_votes.proposals, strict=True)
        if proposal_id
    ]


def agreement(counts: AgreementCounts, voters: Sequence[str]) -> messages.Agreement:
    """The agreement matrix of these voters."""
    matrix = counts.matrix(voters)
    rows = tuple(
        messages.AgreementRow(
            tuple(matrix[voter][other] for other in voters), tuple(counts.counts(voter, other)[1] for other in voters)
        )
        for voter in voters
    )
    return messages.Agreement(tuple(voters), rows)


def blocs(counts: AgreementCounts, voters: Sequence[str], threshold: float) -> messages.Blocs:
    """Groups that vote alike, largest first, cut off at `PAGE_BYTES`."""
    found, complete = find_blocs(counts.matrix(voters), threshold)
    sizes = accumulate(sum(map(len, bloc)) for bloc in found)
    shown = tuple(messages.Bloc(tuple(bloc)) for bloc, size in zip(found, sizes, strict=True) if size <= PAGE_BYTES)
    return messages.Blocs(shown, complete and len(shown) == len(found))


def summary(store: Store) -> messages.Summary:
    """Counts of voters, proposals and entries."""
    state = store.state
    counts = store.counts
    return messages.Summary(
        voter_count=state.epoch.n,
        max_byzantine_faults=state.epoch.max_faulty,
        bft_quorum=bft_quorum(state.epoch.n),
        total_proposals=state.proposals,
        open=len(state.open),
        approved=counts.decisions[Decision.APPROVED],
        rejected=counts.decisions[Decision.REJECTED],
        no_quorum=counts.decisions[Decision.NO_QUORUM],
        executed=counts.executed,
        expired=counts.decisions["expired"],
        audit_entries=state.size,
        audit_head=state.head,
        height=state.height,
        unconfirmed=store.unconfirmed,
    )


def awaited(state: State, voter: str) -> list[tuple[int, int]]:
    """Start and deadline, in milliseconds, of each open proposal on which `voter` has not voted."""
    if voter not in state.epoch:
        return []
    return [(item.proposed_ms, item.deadline[0]) for item in state.open.values() if voter not in item.votes]


def membership(store: Store, requested_ms: Mapping[str, int]) -> messages.Membership:
    """Who is in the epoch, as the record knows it."""
    state = store.state
    voters, newcomers = (
        tuple(
            _like(
                messages.VoterInfo,
                voter,
                incarnation=state.incarnations.get(voter.id, ""),
                faulty=voter.id in state.faulty,
                proven_by=state.faulty.get(voter.id, 0),
            )
            for voter in group
        )
        for group in (state.epoch.voters, state.epoch.newcomers)
    )
    executors = tuple(
        _like(messages.ExecutorInfo, one, requested_ms=requested_ms.get(one.id, 0)) for one in state.epoch.executors
    )
    return messages.Membership(state.epoch.number, state.base_height, voters, executors, newcomers)


def approvers(state: State) -> messages.Approvers:
    """Who is enrolled, by name."""
    found = []
    for name, approver in sorted(state.approvers.items()):
        devices = tuple(_like(messages.DeviceInfo, one) for one in approver.devices)
        groups = (group for group, names in state.epoch.rules.approval.groups.items() if APPROVER + name in names)
        found.append(messages.ApproverInfo(name, devices, approver.sequence, tuple(sorted(groups))))
    return messages.Approvers(tuple(found))


def status(
    driver: Driver, name: str, certificate_expires_ms: int, may_vote: Sequence[str] | None
) -> messages.ClusterStatus:
    """The cluster as this node sees it: its own numbers exactly, those of the others as they told them last."""
    core = driver.core
    now_ms = time.time_ns() // 1_000_000
    replica = core.replica
    state = core.application.state
    epoch = core.application.epoch
    reachable = core.in_contact(driver.clock())
    return _like(
        messages.ClusterStatus,
        replica,
        cluster_id=core.genesis.cluster,
        name=name,
        epoch=epoch.number,
        n=epoch.n,
        f=epoch.max_faulty,
        tally_quorum=epoch.voting.quorum_required(epoch.n),
        commit_quorum=epoch.quorum,
        node_id=core.voter,
        voters=tuple(_voter_state(driver, voter, state, voter.id in reachable) for voter in epoch.voters),
        pending_commands=replica.pending_count,
        counters=_like(
            messages.Counters,
            driver.counters,
            signatures_verified=keys.verifications.count,
            cpu_seconds=time.process_time(),
            policy_cpu_seconds=driver.policy_cpu_seconds,
        ),
        version=__version__,
        can_progress=core.can_decide(driver.clock()),
        clock_ms=now_ms,
        follows=core.local_voter.follows and _like(messages.FollowsInfo, core.local_voter.follows),
        may_vote=("*",) if may_vote is None else tuple(may_vote),
        certificate_expires_ms=certificate_expires_ms,
        unrecorded_votes=_backlog(core.local_voter.unrecorded_since_ms(), driver.clock()),
        missing_evidence=_backlog([item.proposed_ms for item in core.missing_evidence], driver.clock()),
        status_list_age_ms=core.status_list_age_ms(driver.clock()),
        max_status_list_age_ms=epoch.rules.max_status_list_age_ms,
    )


def _backlog(times_ms: Sequence[int], now_ms: int) -> messages.Backlog:
    return messages.Backlog(len(times_ms), max(0, now_ms - min(times_ms, default=now_ms)))


def _voter_state(driver: Driver, voter: Voter, state: State, reachable: bool) -> messages.VoterState:
    if voter.id == driver.core.voter:
        return messages.VoterState(voter.id, voter.address, True, state.height, state.size, state.head, voter.weight, 0)
    heard_ms, said = driver.core.heard.get(voter.id, (None, None))
    return messages.VoterState(
        id=voter.id,
        address=voter.address,
        reachable=reachable,
        height=0 if said is None else said.height,
        audit_size=0 if said is None else said.size,
        audit_head="" if said is None else said.head,
        weight=voter.weight,
        silent_ms=MAX_INTEGER if heard_ms is None else max(0, driver.clock() - heard_ms),
    )


def as_json(raw: bytes) -> dict[str, Any]:
    """Pass canonical JSON through unparsed: the protobuf message carries it as text anyway."""
    return cast("dict[str, Any]", Raw(raw))


def _like(kind: type[T], source: object, **others: Any) -> T:
    """An answer with what `source` has under the same names, and `others`."""
    names: tuple[str, ...] = kind.__struct_fields__  # type: ignore[attr-defined]  # all answers are structs
    return kind(
        **{name: getattr(source, name) for name in names if name not in others and hasattr(source, name)}, **others
    )


def _data(found: Entry | None, kind: type[T]) -> T:
    """The data of an entry. Raises TypeError unless it is a `kind`."""
    if found is None or not isinstance(found.data, kind):
        raise TypeError(f"this entry is no {kind.__name__}")
    return found.data


def _vote(ballot: SignedBallot, entry: int, digest: str) -> messages.VoteInfo:
    votes: tuple[Vote, ...] = ballot.votes
    vote = next(vote for vote in votes if vote.proposal == digest)
    value = VoteValue(vote.value)
    return messages.VoteInfo(ballot.signer, value, vote.reason, vote.revision, vote.voted_ms, entry, vote.requested_by)


def _approvals(store: Store, counted: Mapping[str, CountedApproval]) -> tuple[messages.ApprovalInfo, ...]:
    found = []
    for word in sorted(counted.values(), key=lambda word: word.entry):
        said = store.approval_of(word.entry).record
        found.append(_like(messages.ApprovalInfo, said, value=VoteValue(word.value), key=word.key, entry=word.entry))
    return tuple(found)


def _receipt(found: Entry) -> messages.ReceiptInfo:
    signed = _data(found, Signed)
    record = signed.record
    if not isinstance(record, Receipt):
        raise TypeError("this entry is no receipt")
    outcome = messages.ExecutionOutcome(record.outcome)
    return messages.ReceiptInfo(signed.signer, outcome, record.detail, record.executed_ms, found.sequence)

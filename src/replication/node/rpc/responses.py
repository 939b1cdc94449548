"""Functions that build the API's response messages from a node's store and state."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final, TypeVar, cast

from msgspec import Raw

from agent_consensus.formats.canonical import MAX_INTEGER
from agent_consensus.formats.names import lineage
from replication._util.codec import digest_of, encode
from replication._util.limits import format_proposal_id, parse_proposal_id
from replication._util.times import host_time_ms
from replication._util.version import VERSION
from replication.api import messages
from replication.consensus.analysis import AgreementCounts, find_blocs
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.holds import RELEASE
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.consensus.rules import bft_quorum
from replication.node.permits.grant_responses import grant_info, grant_offers
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import PAGE_BYTES
from replication.node.setup.tls_reload import CertificateReloader
from replication.node.storage.database import ProposalRow, Store, late_key
from replication.node.storage.volume import Volume
from replication.policy.approvers import tool_of
from replication.protocol.crypto import keys
from replication.protocol.ledger.state import HoldSummary, State
from replication.protocol.schema.epochs import MAX_VOTERS, Voter
from replication.protocol.schema.records import (
    NO_EVIDENCE,
    CommittedBallot,
    CountedApproval,
    Disclosure,
    Entry,
    InclusionProof,
    PendingCall,
    Proposal,
    Receipt,
    Signed,
    SignedBallot,
    Tally,
    TallyCause,
    Vote,
    evidence_text,
)
from replication.protocol.schema.voting_rules import MAX_LIFETIME_MS, ClusterRules

T = TypeVar("T")

FIRST_CALL_POSITION: Final = 10**15
"""The position at which pending tool calls begin in a list of open proposals. Every proposal number is lower."""


def proposal(store: Store, row: ProposalRow, *, listed: bool = False) -> messages.ProposalInfo:
    """Build the API response that describes one proposal.

    The response includes the votes, the approvals, the receipts, and the conditions of the voting rules that are not
    met yet.

    If `listed` is true, the evidence is omitted, except for a governance proposal, which only its evidence describes.
    The details of a decided proposal are then omitted as well.
    """
    record = store.proposal_of(row.entry)
    item = store.state.open.get(record.digest)
    tally = None if row.tally is None else store.entry(row.tally)
    proposed_ms = item.proposed_ms if item is not None else _data(tally, Tally).proposed_ms
    cause = item.deadline[1] if item is not None else _data(tally, Tally).cause
    life_ms = min(record.expiry_ms or MAX_LIFETIME_MS, MAX_LIFETIME_MS)
    if cause == TallyCause.EXPIRED and record.window_ms:  # a shortened window acts as an expiry
        life_ms = min(life_ms, record.window_ms)
    details: dict[str, Any] = {}
    if item is not None and record.action == RELEASE:
        every_hold = _holds_around(store.state, record.target)
        details["ends"] = tuple(_copy_into(messages.HoldInfo, hold) for hold in every_hold if hold.is_ended_by(record))
        if not listed:
            details["remaining"] = tuple(
                _copy_into(messages.HoldInfo, hold) for hold in every_hold if not hold.is_ended_by(record)
            )
    if item is not None:
        details["votes"] = tuple(_vote_info(vote.voter, vote.vote, vote.entry) for vote in item.votes.values())
        details["approvals"] = _approvals(store, item.approvals)
        details["missing"] = tuple(
            messages.UnmetCondition(shortfall.condition, shortfall.count, shortfall.voters)
            for shortfall in item.poll.missing()
        )
    elif not listed:
        ballot_entries = [store.entry(vote.entry) for vote in _data(tally, Tally).votes.values()]
        details["votes"] = tuple(
            _vote(_data(entry, CommittedBallot).ballot, entry.sequence, record.digest) for entry in ballot_entries
        )
        details["late_votes"] = tuple(
            _vote(_data(entry, CommittedBallot).ballot, entry.sequence, record.digest)
            for entry in store.ballots_of(late_key(format_proposal_id(row.number)), 0, MAX_VOTERS)
        )
        details["approvals"] = _approvals(store, _data(tally, Tally).approvals)
        details["receipts"] = tuple(_receipt(store.entry(entry)) for entry in row.reports)
    if record.call is not None and not listed:
        details["verdicts"] = _verdicts(record.call, store.disclosures.get(row.number))
        if item is not None:
            details["grant_offers"] = grant_offers(store, record.target, record.call, details["verdicts"])
    if record.grant is not None:
        details["grant"] = grant_info(store, row.number, record.target, record.grant).grant
    # A list also shows why a call ended without a decision.
    if tally is not None and (
        not listed or cause in (TallyCause.WITHDRAWN, TallyCause.BLOCKED, TallyCause.GRANT_ENDED, TallyCause.LIMIT)
    ):
        close = _data(tally, Tally).close
        details["tally"] = _copy_into(
            messages.TallyInfo,
            tally.data,
            decision=Decision(row.decision),
            entry=tally.sequence,
            requested_by="" if close is None else close.record.requested_by,
        )
    tool, fixed_parts = tool_of(record)
    return _copy_into(
        messages.ProposalInfo,
        record,
        id=format_proposal_id(row.number),
        entry=row.entry,
        proposer_id=record.proposer,
        evidence=None if listed and record.action != GOVERNANCE else _evidence(store, row.number, record),
        tool=tool,
        fixed_parts=fixed_parts,
        is_stop=item is not None and _is_standard_stop(record, store.state.rules_of(item.epoch)),
        status=ProposalStatus(row.status),
        decision=Decision(row.decision),
        created_ms=proposed_ms,
        closes_ms=proposed_ms + record.window_ms if record.window_ms else 0,
        expires_ms=proposed_ms + life_ms,
        decided_ms=0 if tally is None else tally.time_ms,
        **details,
    )


def _is_standard_stop(proposal: Proposal, rules: ClusterRules) -> bool:
    """Return whether a proposal is a stop with no evidence, and with the default voting window and expiry.

    A faulty proposer could choose other values to make the stop fail.
    """
    standard = NO_EVIDENCE, rules.window_ms(proposal.action), rules.expiry_ms(proposal.action)
    return proposal.is_stop and (proposal.evidence, proposal.window_ms, proposal.expiry_ms) == standard


def open_proposals(store: Store, after: int, count: int) -> list[tuple[int, messages.ProposalInfo]]:
    """Return up to `count` open proposals after the position `after`, each with its own position.

    Pending tool calls come after all other proposals. Checkpoints are omitted, so that no inbox shows them.
    """
    checkpoints = {item.number for item in store.state.open.values() if item.proposal.checkpoint is not None}
    others = store.open_rows(after, count + len(checkpoints), permits=False)
    rows = [(row.number, row) for row in others if row.number not in checkpoints][:count]
    calls = store.open_rows(max(after - FIRST_CALL_POSITION, 0), count - len(rows), permits=True)
    rows += [(FIRST_CALL_POSITION + row.number, row) for row in calls]
    return [(position, proposal(store, row, listed=True)) for position, row in rows]


def holds(state: State, target: str) -> messages.Holds:
    """Return the holds on an agent and on its parents."""
    return messages.Holds(tuple(_copy_into(messages.HoldInfo, hold) for hold in _holds_around(state, target)))


def _holds_around(state: State, target: str) -> list[HoldSummary]:
    return [hold for name in lineage(target) for hold in state.holds_on(name)]


def entry(store: Store, height: int, audit_entry: Entry) -> messages.EntryInfo:
    """Return an audit entry together with the height of its block."""
    evidence = None
    if isinstance(audit_entry.data, InclusionProof):
        evidence = _evidence(store, parse_proposal_id(audit_entry.proposal_id), audit_entry.data.item)
    return bare_entry(height, audit_entry, evidence)


def bare_entry(height: int, audit_entry: Entry, evidence: dict[str, Any] | None = None) -> messages.EntryInfo:
    """Return an audit entry without looking up its evidence, which only some nodes may have."""
    return _copy_into(
        messages.EntryInfo, audit_entry, data=as_json(encode(audit_entry.data)), height=height, evidence=evidence
    )


def _verdicts(call: PendingCall, disclosure: Disclosure | None) -> tuple[messages.VerdictInfo, ...]:
    known = {"": None} | {
        excerpt.digest: excerpt.explanation for excerpt in (disclosure.excerpts if disclosure else ())
    }
    return tuple(
        messages.VerdictInfo(
            voter,
            "review" if verdict.value == "review" else "allow",
            verdict.reason,
            known.get(verdict.excerpt),
            verdict.excerpt not in known,
        )
        for voter, verdict in sorted(call.verdicts.items())
    )


def _evidence(store: Store, number: int, record: Proposal) -> dict[str, Any] | None:
    text = evidence_text(record.evidence, store.disclosures.get(number))
    return None if text is None else as_json(text)


def past_votes(audit_entry: Entry) -> list[messages.PastVote]:
    """Return the counted votes or the late votes from an audit entry that contains a ballot."""
    cast_votes = _data(audit_entry, CommittedBallot)
    return [
        messages.PastVote(proposal_id, _vote(cast_votes.ballot, audit_entry.sequence, vote.proposal))
        for vote, proposal_id in zip(cast_votes.ballot.votes, cast_votes.proposals, strict=True)
        if proposal_id
    ]


def agreement(counts: AgreementCounts, voters: Sequence[str]) -> messages.Agreement:
    """Return how often each pair of the given voters has voted the same way."""
    matrix = counts.matrix(voters)
    rows = tuple(
        messages.AgreementRow(
            tuple(matrix[voter][other] for other in voters), tuple(counts.counts(voter, other)[1] for other in voters)
        )
        for voter in voters
    )
    return messages.Agreement(tuple(voters), rows)


def blocs(counts: AgreementCounts, voters: Sequence[str], threshold: float) -> messages.Blocs:
    """Return the groups of voters that vote alike, largest first.

    The response is limited to `PAGE_BYTES`.
    """
    groups, complete = find_blocs(counts.matrix(voters), threshold)
    sizes = accumulate(sum(map(len, bloc)) for bloc in groups)
    shown = tuple(messages.Bloc(tuple(bloc)) for bloc, size in zip(groups, sizes, strict=True) if size <= PAGE_BYTES)
    return messages.Blocs(shown, complete and len(shown) == len(groups))


def summary(store: Store) -> messages.Summary:
    """Return the counts of voters, proposals and audit entries."""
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
        unconfirmed=store.pending_action_count,
    )


def awaiting_vote(state: State, voter: str) -> list[tuple[int, int]]:
    """Return the voting window of each open proposal on which `voter` has not voted.

    Each window is a pair of start time and deadline, in milliseconds.
    """
    if voter not in state.epoch:
        return []
    awaited = (item for item in state.open.values() if voter not in item.votes)
    return [(item.proposed_ms, item.deadline[0]) for item in awaited if item.proposal.checkpoint is None]


def pending_call_age_ms(state: State, now_ms: int) -> int:
    """Return the time for which the oldest pending tool call has waited, or 0 if no call is pending."""
    times_ms = [item.proposed_ms for item in state.open.values() if item.proposal.call is not None]
    return _backlog(times_ms, now_ms).oldest_ms


def membership(store: Store, requested_ms: Mapping[str, int]) -> messages.Membership:
    """Return the voters, pending voters and executors of the current epoch."""
    state = store.state
    voters, pending_voters = (
        tuple(
            _copy_into(
                messages.VoterInfo,
                voter,
                incarnation=state.incarnations.get(voter.id, ""),
                faulty=voter.id in state.faulty,
                equivocation_entry=state.faulty.get(voter.id, 0),
            )
            for voter in group
        )
        for group in (state.epoch.voters, state.epoch.pending_voters)
    )
    executors = tuple(
        _copy_into(messages.ExecutorInfo, executor, requested_ms=requested_ms.get(executor.id, 0))
        for executor in state.epoch.executors
    )
    return messages.Membership(state.epoch.number, state.base_height, voters, executors, pending_voters)


def approvers(state: State) -> messages.Approvers:
    """Return the enrolled approvers, sorted by name."""
    infos = []
    for name, approver in sorted(state.approvers.items()):
        devices = tuple(_copy_into(messages.DeviceInfo, device) for device in approver.devices)
        groups = (group for group, names in state.epoch.rules.approval.groups.items() if APPROVER + name in names)
        infos.append(messages.ApproverInfo(name, devices, approver.sequence, tuple(sorted(groups))))
    return messages.Approvers(tuple(infos))


def status(
    driver: Driver,
    name: str,
    tls: CertificateReloader,
    pinned_keys: Mapping[str, str],
    policy_info: messages.PolicyInfo,
    volume: Volume,
    overdue_clients: tuple[messages.OverdueClient, ...],
    backup_height: int | None,
) -> messages.ClusterStatus:
    """Return the cluster's status as this node sees it, using the latest heartbeats of the other voters."""
    core = driver.core
    now_ms = host_time_ms()
    replica = core.replica
    state = core.application.state
    epoch = core.application.epoch
    reachable = core.in_contact(driver.clock())
    return messages.ClusterStatus(
        view=replica.view,
        coordinator=replica.coordinator,
        signing_disabled_reason=replica.signing_disabled_reason,
        suspected=replica.suspicion_reason,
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
        counters=messages.Counters(
            fsyncs=driver.counters.fsyncs,
            blocks=driver.counters.blocks,
            decisions=driver.counters.decisions,
            signatures_verified=keys.verifications.count,
            cpu_seconds=time.process_time(),
            policy_cpu_seconds=driver.policy_cpu_seconds,
        ),
        version=VERSION,
        can_progress=core.can_decide(driver.clock()),
        clock_ms=now_ms,
        approver_policy=core.local_voter.approver_policy,
        pinned_keys=tuple(messages.PinnedKey(*pin) for pin in sorted(pinned_keys.items())),
        certificate_expires_ms=tls.expires_ms,
        certificate_lifetime_ms=tls.lifetime_ms,
        renewal_error=tls.renewal_error,
        unrecorded_votes=_backlog(core.local_voter.unrecorded_since_ms(), now_ms),
        missing_evidence=_backlog([item.proposed_ms for item in core.missing_evidence], now_ms),
        status_list_age_ms=core.status_list_age_ms(driver.clock()),
        max_status_list_age_ms=epoch.rules.max_status_list_age_ms,
        policy=policy_info,
        revocation_digest=_revocation_digest(tls.files.revoked),
        volume_shortfall_bytes=volume.shortfall,
        overdue_clients=overdue_clients,
        has_outdated_backup=epoch.n == 1 and backup_height is not None and backup_height < state.base_height,
    )


@lru_cache(1)
def _revocation_digest(entries: frozenset[str]) -> str:
    return digest_of(sorted(entries)) if entries else ""


def _backlog(times_ms: Sequence[int], now_ms: int) -> messages.Backlog:
    return messages.Backlog(len(times_ms), max(0, now_ms - min(times_ms, default=now_ms)))


def _voter_state(driver: Driver, voter: Voter, state: State, reachable: bool) -> messages.VoterState:
    if voter.id == driver.core.voter:
        return messages.VoterState(voter.id, voter.address, True, state.height, state.size, state.head, voter.weight, 0)
    last_contact_ms, heartbeat = driver.core.last_contact.get(voter.id, (None, None))
    return messages.VoterState(
        id=voter.id,
        address=voter.address,
        reachable=reachable,
        height=0 if heartbeat is None else heartbeat.height,
        audit_size=0 if heartbeat is None else heartbeat.size,
        audit_head="" if heartbeat is None else heartbeat.head,
        weight=voter.weight,
        silent_ms=MAX_INTEGER if last_contact_ms is None else max(0, driver.clock() - last_contact_ms),
    )


def as_json(raw: bytes) -> dict[str, Any]:
    """Wrap encoded JSON so that a response can include it without parsing it.

    The JSON must be canonical. The protobuf message carries it as text.
    """
    return cast("dict[str, Any]", Raw(raw))


def _copy_into(kind: type[T], source: object, **others: Any) -> T:
    """Build a response of type `kind` by copying the attributes with matching names from `source`.

    The keyword arguments in `others` add or override fields.
    """
    names: tuple[str, ...] = kind.__struct_fields__  # type: ignore[attr-defined]  # All responses are structs.
    return kind(
        **{name: getattr(source, name) for name in names if name not in others and hasattr(source, name)}, **others
    )


def _data(audit_entry: Entry | None, kind: type[T]) -> T:
    """Return the data of an audit entry, or raise `TypeError` if the data is not of type `kind`."""
    if audit_entry is None or not isinstance(audit_entry.data, kind):
        raise TypeError(f"The audit entry does not contain a {kind.__name__}")
    return audit_entry.data


def _vote(ballot: SignedBallot, entry: int, digest: str) -> messages.VoteInfo:
    votes: tuple[Vote, ...] = ballot.votes
    return _vote_info(ballot.signer, next(vote for vote in votes if vote.proposal == digest), entry)


def _vote_info(voter: str, vote: Vote, entry: int) -> messages.VoteInfo:
    value = VoteValue(vote.value)
    return messages.VoteInfo(
        voter, value, vote.reason, vote.revision, vote.voted_ms, entry, vote.requested_by, vote.late
    )


def _approvals(store: Store, counted: Mapping[str, CountedApproval]) -> tuple[messages.ApprovalInfo, ...]:
    infos = []
    for approval in sorted(counted.values(), key=lambda approval: approval.entry):
        record = store.approval_of(approval.entry).record
        infos.append(
            _copy_into(
                messages.ApprovalInfo, record, value=VoteValue(approval.value), key=approval.key, entry=approval.entry
            )
        )
    return tuple(infos)


def _receipt(audit_entry: Entry) -> messages.ReceiptInfo:
    signed = _data(audit_entry, Signed)
    record = signed.record
    if not isinstance(record, Receipt):
        raise TypeError("The audit entry does not contain a receipt")
    outcome = messages.ExecutionOutcome(record.outcome)
    return messages.ReceiptInfo(signed.signer, outcome, record.detail, record.executed_ms, audit_entry.sequence)

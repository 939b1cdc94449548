"""Pending calls: the proposals in which approvers decide on one permit request (PROTOCOL.md §17.9).

A pending call carries a commit quorum of signed verdicts, and its evidence must reproduce the request that those
verdicts name. Its proposer therefore chooses nothing that matters: not the call, the account, the voting window or the
withdrawal hash. The checks in this module depend only on the epoch. `validate` has those that depend on the state.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import Raw

from agent_consensus.formats.names import account_of
from replication._util.codec import MalformedError, encode
from replication.consensus.approval import PERMIT
from replication.consensus.rules import Poll
from replication.ledger.state import FinishedProposal, OpenProposal, State
from replication.ordering.limits import MAX_COMMAND_BYTES
from replication.schema.epochs import Epoch
from replication.schema.permits import (
    Permit,
    carried_proofs,
    carry,
    proposed_request,
    select_excerpts,
    withdrawal_hash,
)
from replication.schema.records import (
    MAX_EXCERPTS_BYTES,
    Claim,
    Disclosure,
    PendingCall,
    Proposal,
    SaltedDigest,
    VerdictCode,
    is_unopposed,
)
from replication.schema.voting_rules import ClusterRules

MAX_CALLS_PER_BATCH: Final = 8
"""The maximum number of pending calls in a batch, which bounds the signatures that one command makes a node verify."""

_RESERVED_BYTES: Final = 4096
"""The room in a command for everything but the verdicts, the evidence and the excerpts of one pending call."""


def proposal_for(
    permit: Permit, epoch: Epoch, proposer: str, now_ms: int, salt: str, withdrawal_key: str = ""
) -> tuple[Proposal, Disclosure]:
    """Build the proposal that submits a permit request to approvers, and its evidence.

    The proposal carries the valid verdicts of `permit` that admit a proposal, except for outvoted objections to an
    automatic call. `call_error` checks whether they suffice.
    The evidence has as many of their excerpts as fit, so excerpts never keep a call from its approvers.
    With a `withdrawal_key`, the proposal only records that the call was withdrawn.
    """
    request = permit.request
    verdicts = {
        voter: carried
        for voter, proof in permit.verdicts.items()
        if (carried := carry(proof)) is not None
        and proof.verdict.is_about(request)
        and proof.verdict.epoch >= epoch.repaired
        and proof.verifies(request.cluster, epoch.key(voter) or b"")
    }
    unopposed = {voter: verdict for voter, verdict in verdicts.items() if is_unopposed(verdict.value, verdict.shadow)}
    if len(unopposed) >= epoch.quorum and any(verdict.value == "limited" for verdict in unopposed.values()):
        verdicts = unopposed
    evidence = encode(request.evidence)
    room = min(MAX_EXCERPTS_BYTES, MAX_COMMAND_BYTES - _RESERVED_BYTES - len(evidence) - len(encode(verdicts)))
    excerpts = select_excerpts((verdict.excerpt for verdict in verdicts.values()), permit.excerpts, room)
    disclosure = Disclosure(Raw(evidence), salt, excerpts)
    call = PendingCall(
        request.tool,
        request.requested_ms,
        verdicts,
        request.fixed_parts,
        request.withdrawal,
        withdrawal_key,
        request.transcript,
        request.claim,
        request.review,
        permit.review_key,
    )
    window_ms, expiry_ms = epoch.rules.call_deadlines(is_automatic=call.is_automatic)
    proposal = Proposal(
        proposer=proposer,
        request_id=request.digest,
        action=PERMIT,
        target=request.agent,
        evidence=disclosure.salted,
        window_ms=window_ms,
        expiry_ms=expiry_ms,
        created_ms=now_ms,
        requested_by=request.enforcer,
        call=call,
        repaired=epoch.repaired,
    )
    return proposal, disclosure


def call_error(proposal: Proposal, epoch: Epoch, cluster: str) -> str:
    """Return why a proposal is not a valid pending call in an epoch, or "" if it is one or has another action."""
    call = proposal.call
    if call is None or proposal.action != PERMIT:
        is_consistent = call is None and proposal.action != PERMIT
        return "" if is_consistent else "a proposal must contain a pending call exactly if its action is permit"
    if not isinstance(proposal.evidence, SaltedDigest):
        return "a pending call must have its permit request as evidence"
    if (proposal.window_ms, proposal.expiry_ms) != epoch.rules.call_deadlines(is_automatic=call.is_automatic):
        return "a pending call must have the voting window and the expiry that the voting rules set for permits"
    if call.withdrawal_key and not is_withdrawal_key(call, call.withdrawal_key):
        return "the withdrawal key does not match the withdrawal hash of the call"
    if len(call.verdicts) < epoch.quorum:
        return f"{len(call.verdicts)} current voters signed allow or review for the call, but {epoch.quorum} are needed"
    for voter, proof in carried_proofs(proposal, call).items():
        if not proof.verifies(cluster, epoch.key(voter) or b""):
            return f"the verdict of {voter} is not validly signed for this call"
        if proof.verdict.epoch < epoch.repaired:
            return f"a clock repair has voided the verdict of {voter}"
    # A faulty proposer could otherwise add its own objection, and so subject an automatic call to the voting rules.
    if call.review and not call.is_automatic and withdrawal_hash(call.review_key) != call.review:
        return "the enforcement point has not sent the call to review"
    return ""


def is_bound_to_evidence(proposal: Proposal, disclosure: Disclosure, cluster: str) -> bool:
    """Return whether a pending call and its evidence are exactly the permit request that its verdicts name."""
    try:
        return proposed_request(proposal, bytes(disclosure.evidence), cluster).digest == proposal.request_id
    except MalformedError:
        return False


def has_signed_excerpts(proposal: Proposal, disclosure: Disclosure) -> bool:
    """Return whether the excerpts in a proposal's evidence are signed by its verdicts, distinct, in order and small."""
    verdicts = () if proposal.call is None else proposal.call.verdicts.values()
    return disclosure.excerpts == select_excerpts((verdict.excerpt for verdict in verdicts), disclosure.excerpts)


def has_majority_excerpt(proposal: Proposal, disclosure: Disclosure) -> bool:
    """Return whether the evidence has the excerpt that most of a call's verdicts sign for review, if there is one.

    Correct voters are the majority of every quorum. If they agree, a faulty proposer therefore cannot hide their
    explanation. A correct proposer always has the excerpt, because one of its signers is correct and has sent it.
    A call that is already withdrawn needs no excerpt, because no approver decides it.
    """
    if proposal.call is None or proposal.call.withdrawal_key:
        return True
    verdicts = proposal.call.verdicts.values()
    signers = Counter(verdict.excerpt for verdict in verdicts if verdict.excerpt and verdict.value == "review")
    required = {digest for digest, count in signers.items() if 2 * count > len(verdicts)}
    return required <= {excerpt.digest for excerpt in disclosure.excerpts}


def is_withdrawal_key(call: PendingCall, key: str) -> bool:
    """Return whether revealing `key` withdraws a pending call."""
    return bool(key) and withdrawal_hash(key) == call.withdrawal


def poll_for(proposal: Proposal, epoch: Epoch, rules: ClusterRules | None = None) -> Poll:
    """Return an empty vote counter for a proposal. See `Epoch.poll`."""
    if proposal.is_automatic_call:
        return epoch.for_automatic_calls.poll(proposal.action, proposal.target, proposal.proposer)
    return epoch.poll(proposal.action, proposal.target, proposal.proposer, rules)


def used_slots(state: State, proposal: Proposal) -> Counter[tuple[str, ...]]:
    """Return the numbers of the open calls that compete with a call for slots, by `quota_keys`."""
    return state.automatic_calls if proposal.is_automatic_call else state.pending_calls


def quota_keys(proposal: Proposal) -> tuple[tuple[()], tuple[str], tuple[str, str]]:
    """Return the keys of `used_slots` for a call: the cluster, its enforcement point and its account."""
    fixed_parts = 1 if proposal.call is None else proposal.call.fixed_parts
    return (), (proposal.requested_by,), (proposal.requested_by, account_of(proposal.target, fixed_parts))


def account_slots(state: State, enforcer: str, account: str) -> int:
    """Return how many pending calls an account may have, so that it leaves slots for its enforcement point's others."""
    rules = state.epoch.rules
    others = state.pending_calls[enforcer,] - state.pending_calls[enforcer, account]
    return min(rules.max_pending_calls_per_account, max(0, rules.max_pending_calls_per_enforcer - others) * 3 // 4)


def claim_error(state: State, claim: Claim) -> tuple[str, VerdictCode] | None:
    """Return the reason and the code if a call belongs to another replica. `claim` is a result of `Claim.within`."""
    approved = state.approved_claim(claim.key)
    if approved is not None and approved.claim != claim:
        return (
            f"another replica may have run this call with the approval in {approved.id}",
            VerdictCode.APPROVED_ELSEWHERE,
        )
    for digest in state.claims.get(claim.key, ()):
        if state.open[digest].proposal.claim != claim:
            reason = f"another replica waits for the review of this call in {state.open[digest].id}"
            return reason, VerdictCode.PENDING_ELSEWHERE
    return None


def find_call(state: State, request: str) -> OpenProposal | FinishedProposal | None:
    """Return the only proposal for the permit request with the given digest, or None.

    Proposals of other actions are ignored, because any voter can give them any request ID.
    """
    for known in state.requested(request):
        if (known.proposal if isinstance(known, OpenProposal) else known).action == PERMIT:
            return known
    return None

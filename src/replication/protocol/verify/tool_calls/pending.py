"""An independent check of pending calls: the proposals in which approvers decide on one permit request.

An approval of such a proposal lets a tool call run, so the call that the approvers saw must be the call on which a
quorum of voters signed verdicts. `replay` and `certificate` check that with these functions, which repeat
`protocol.ledger.tool_calls.pending` on purpose.

A verdict can state *charges*, which are what the call adds to spending limits. It can also sign the digest of an
*excerpt*, which is the voter's explanation with quotes from the call and its conversation.
"""

from __future__ import annotations

from collections import Counter
from hashlib import sha256

from replication._util.errors import MalformedError
from replication.errors import VerificationError
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.evidence import Disclosure, Inline
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tally import Tally, TallyCause
from replication.protocol.schema.tool_calls.permits import carried_proofs, proposed_request
from replication.protocol.verify.errors import require
from replication.protocol.verify.tally import verdict_quorum_size


def check_call(proposal: Proposal, epoch: Epoch, cluster: str) -> None:
    """Check that a `permit` proposal has the voting rules' deadlines and a verdict quorum of verdicts on its request.

    `epoch` is the epoch in which the proposal was made. The check does not need the evidence.
    """
    call = proposal.call
    require(
        (call is not None) == (proposal.action == "permit"), "only a permit proposal has a pending call, and it must"
    )
    if call is None:
        return
    require(not isinstance(proposal.evidence, Inline), "the pending call has no evidence")
    rules = epoch.rules
    require(
        (proposal.window_ms, proposal.expiry_ms) == (rules.window_ms("permit"), rules.expiry_ms("permit")),
        "the pending call does not have the deadlines that the voting rules set",
    )
    for voter, proof in carried_proofs(proposal, call).items():
        require(proof.verifies(cluster, epoch.key(voter) or b""), f"the verdict of {voter} is not validly signed")
        # Setting the cluster's time back voids all earlier verdicts, because expired ones would become valid again.
        require(proof.verdict.epoch >= epoch.repaired, f"the verdict of {voter} is from before a clock repair")
    needed = verdict_quorum_size(epoch.n)
    require(len(call.verdicts) >= needed, f"the pending call has {len(call.verdicts)} verdicts, but needs {needed}")
    signers = Counter(charge for verdict in call.verdicts.values() for charge in set(verdict.charges))
    # 3 * count >= n means at least f + 1 voters, so a correct voter has signed each charge.
    require(all(3 * count >= epoch.n for count in signers.values()), "too few verdicts have one of the call's charges")
    # If the request has the hash `review`, only its sidecar can start a review, by revealing the matching key.
    require(
        call.review in ("", sha256(call.review_key.encode()).hexdigest()[:32]),
        "the enforcement point did not send the call to review",
    )


def check_call_evidence(proposal: Proposal, disclosure: Disclosure | None, cluster: str) -> None:
    """Check that a pending call and its evidence, unless erased, form the request that the verdicts name."""
    if disclosure is None:
        return
    signed = set() if proposal.call is None else {verdict.excerpt for verdict in proposal.call.verdicts.values()}
    require(signed >= {excerpt.digest for excerpt in disclosure.excerpts}, "no verdict signs one of the excerpts")
    if proposal.call is None:
        return
    try:
        digest = proposed_request(proposal, bytes(disclosure.evidence), cluster).digest
    except MalformedError as error:
        raise VerificationError(f"the evidence of the pending call is not a permit request: {error}") from error
    require(digest == proposal.request_id, "the pending call is not the permit request that its verdicts name")


def check_call_end(proposal: Proposal, tally: Tally) -> None:
    """Check the tally fields that only a pending call can have, and that its proposer did not close it."""
    call = proposal.call
    require(
        bool(tally.withdrawal_key) == (tally.cause == TallyCause.WITHDRAWN)
        and bool(tally.blocked_by) == (tally.cause == TallyCause.BLOCKED),
        f"the withdrawal key or the hold in the tally does not match its cause, {tally.cause}",
    )
    if call is None:
        require(not tally.withdrawal_key and not tally.blocked_by, f"only a pending call can be {tally.cause}")
        return
    require(tally.close is None, "the proposer of a pending call cannot close it")
    require(
        call.withdrawal_key in ("", tally.withdrawal_key), "a call that was proposed as withdrawn must end that way"
    )
    require(
        not tally.withdrawal_key or sha256(tally.withdrawal_key.encode()).hexdigest()[:32] == call.withdrawal,
        "the withdrawal key does not match the withdrawal hash of the call",
    )

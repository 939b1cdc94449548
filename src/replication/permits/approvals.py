"""An enforcer's requests about calls that need human approval: submitting, looking up and withdrawing them."""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct, structs

from replication._util.codec import decode, encode
from replication.api import messages
from replication.api.messages import ApprovalStatus, Decision
from replication.client.config import Endpoint
from replication.client.transport import Transport, hedged
from replication.consensus.approval import APPROVER
from replication.errors import InvalidArgumentError, ReplicationError
from replication.schema.epochs import Epoch, Voter
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit
from replication.schema.records import MAX_REASON, Approval, Vote
from replication.verify.certificate import DecisionCertificate, verify_certificate
from replication.verify.errors import require
from replication.verify.permits import check_approval

APPROVAL_REQUEST_SECONDS: Final = 5.0
"""The time limit of one voter's RequestApproval or WithdrawApproval call."""

MAX_HEDGE_SECONDS: Final = 2.0
"""The total delay that f unresponsive voters can add to a request."""


@dataclass(frozen=True, slots=True)
class Review:
    """The status of a call that needs human approval.

    Attributes:
        decision: `PENDING`, `APPROVED`, `REJECTED`, or `NO_QUORUM` for a call that ended without a decision. None if
            too few voters responded.
        proposal_id: The call's proposal, or an empty string if it has none.
        permit: The permit with its verified decision certificate, if the call is approved.
        reasons: Each voter's reason for rejecting the call, or for ending it, or the error of the request to it.
            The reasons of approvers who rejected the call are under `@NAME`.
    """

    decision: Decision | None
    proposal_id: str = ""
    permit: Permit | None = None
    reasons: dict[str, str] = field(default_factory=dict)


class Approvals:
    """The client of the voters' approval RPCs, for use on one event loop.

    Voters are called in turn. An approval is proven by its decision certificate. Any other status must be reported by
    f + 1 voters, because a Byzantine voter could pretend to have proposed or withdrawn the call.
    """

    def __init__(self, transport: Transport, genesis: Genesis) -> None:
        self._transport = transport
        self._genesis = genesis

    async def request(self, permit: Permit, voters: Epoch) -> Review:
        """Submit a call to the approvers unless it was submitted before, and return its status."""
        return await self._ask(messages.RequestApprovalRequest(encode(permit)), permit, voters)

    async def withdraw(self, permit: Permit, key: str, voters: Epoch) -> Review:
        """Withdraw a call from the approvers, and return its status."""
        return await self._ask(messages.WithdrawApprovalRequest(encode(permit), key), permit, voters)

    async def _ask(self, rpc_request: Struct, permit: Permit, voters: Epoch) -> Review:
        async def call_voter(voter: Voter) -> ApprovalStatus:
            endpoint = Endpoint(voter.address, voter.id)
            status: ApprovalStatus = await self._transport.call_once(endpoint, rpc_request, APPROVAL_REQUEST_SECONDS)
            return status

        statuses = dict[str, ApprovalStatus]()
        errors = dict[str, str]()
        # Starting with a different voter for each call spreads the proposals over the voters' quotas.
        first = permit.request.leaf[0] % voters.n
        rotated = voters.voters[first:] + voters.voters[:first]
        ordered = sorted(rotated, key=lambda voter: voter.id not in permit.verdicts)
        async with aclosing(hedged(call_voter, ordered, MAX_HEDGE_SECONDS / (voters.max_faulty + 1))) as attempts:
            async for voter, attempt, _ in attempts:
                try:
                    status = attempt.result()
                    if status.decision is Decision.APPROVED:
                        return self._approved(permit, status, voters)
                    statuses[voter.id] = status
                except InvalidArgumentError as error:  # For example, the voters that gave the verdicts were replaced.
                    statuses[voter.id] = ApprovalStatus("", Decision.NO_QUORUM, "", str(error))
                except ReplicationError as error:
                    errors[voter.id] = str(error)
                review = self._agreed(statuses, voters)
                # While the call is queued, the next voter may have room for it. The last f voters may never respond.
                is_queued = review is not None and review.decision is Decision.PENDING and not review.proposal_id
                if review is not None and (not is_queued or len(statuses) >= voters.n - voters.max_faulty):
                    return review
        is_pending = sum(status.decision is Decision.PENDING for status in statuses.values()) > voters.max_faulty
        return Review(Decision.PENDING) if is_pending else Review(None, reasons=errors)

    def _approved(self, permit: Permit, status: ApprovalStatus, voters: Epoch) -> Review:
        require(status.certificate, "the voter reported an approval without a decision certificate")
        approved = structs.replace(permit, certificate=status.certificate, excerpts=())
        return Review(Decision.APPROVED, check_approval(approved, self._genesis, voters).proposal_id, approved)

    def _agreed(self, statuses: dict[str, ApprovalStatus], voters: Epoch) -> Review | None:
        """Return the status that more than f voters reported, or None."""
        counts = Counter((status.decision, status.proposal_id) for status in statuses.values())
        for (decision, proposal_id), count in counts.most_common(1):
            if count <= voters.max_faulty:
                return None
            if decision is Decision.PENDING:
                return Review(decision, proposal_id)
            if decision is Decision.REJECTED:
                return Review(decision, proposal_id, reasons=self._rejection_reasons(proposal_id, statuses))
            reasons = {voter: status.reason[:MAX_REASON] for voter, status in statuses.items() if status.reason}
            return Review(Decision.NO_QUORUM, proposal_id, reasons=reasons)
        return None

    def _rejection_reasons(self, proposal_id: str, statuses: dict[str, ApprovalStatus]) -> dict[str, str]:
        for status in statuses.values():
            with suppress(ReplicationError):
                if verify_certificate(status.certificate, self._genesis).proposal_id == proposal_id:
                    certificate = decode(status.certificate.strip().encode(), DecisionCertificate)
                    votes: dict[str, Vote | Approval] = {vote.signed.signer: vote.item for vote in certificate.votes}
                    votes |= {APPROVER + signed.record.approver: signed.record for signed in certificate.approvals}
                    return {
                        name: vote.reason or "no reason given" for name, vote in votes.items() if vote.value == "reject"
                    }
        return {}

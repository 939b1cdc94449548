"""The messages that propose, vote, and read proposals and voting statistics (`VotingService`)."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from replication._util.codec import Digest, Name, Number
from replication._util.limits import MAX_TEXT
from replication._util.search import MAX_SEARCH_LENGTH
from replication.api.messages.agents import HoldInfo
from replication.api.messages.audit import EntryInfo
from replication.api.messages.common import Duration, PageSize, Request
from replication.api.messages.tool_calls.reviews import GrantOffer, VerdictInfo
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.protocol.schema.fields import ProposalId, Text
from replication.protocol.schema.incidents import Cooldown, OptionalReportId
from replication.protocol.schema.kinds import ProposalKind, kind_of
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.tool_calls.grants import Grant

FIRST_CALL_POSITION: Final = 10**15
"""The position at which pending tool calls begin in a list of open proposals. Every proposal number is lower."""

MAX_SHARED_REQUESTS: Final = 64
"""The requests in one `ProposeManyRequest`."""

MAX_PROGRESS_RECORDS: Final = 32
"""The records in one `ReportProgressRequest`. Twice as many of an executor's can be pending at a node."""


class ExecutionOutcome(StrEnum):
    """The result of executing an approved proposal, as reported by the executor."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    PARTIAL = "partial"
    SUPERSEDED = "superseded"


class VoteInfo(Struct, frozen=True):
    """A voter's committed vote on a proposal.

    `revision` is the number of times that the vote was changed, and `entry` is its sequence number in the audit log.
    """

    voter_id: Name
    value: VoteValue
    reason: str
    revision: int
    voted_ms: int
    entry: int
    requested_by: str = ""
    """The name in the TLS certificate of the client that requested the vote. Only the voter attests to this name."""
    late: bool = False
    """Whether the audit log recorded the vote after the decision, so that it is in no tally and no certificate."""


class ApprovalInfo(Struct, frozen=True):
    """An approver's vote on a proposal, signed by the device whose public key is `key`."""

    approver: Name
    value: VoteValue
    reason: str
    signed_ms: int
    key: bytes
    entry: int
    trust_domains: tuple[str, ...] = ()


class TallyInfo(Struct, frozen=True):
    """The final count of the votes on a proposal.

    `threshold_used` is an exact fraction such as `2/3`, and `cause` is the reason why voting ended.
    """

    decision: Decision
    approve_count: int
    reject_count: int
    abstain_count: int
    total_voters: int
    quorum_required: int
    quorum_met: bool
    approve_weight: int
    reject_weight: int
    threshold_used: str
    is_critical: bool
    cause: TallyCause
    entry: int
    requested_by: str = ""
    """For a proposal that was closed early: the client that requested the close, as reported by the proposer."""
    blocked_by: str = ""
    """For a pending call that a hold closed: the ID of the quarantine or terminate proposal."""


class ReceiptInfo(Struct, frozen=True):
    """The reported result of executing an approved proposal."""

    executor_id: Name
    outcome: ExecutionOutcome
    detail: str
    executed_ms: int
    entry: int


class UnmetCondition(Struct, frozen=True):
    """A condition for approval that the votes on an open proposal do not meet yet.

    The condition requires `count` more votes from `voters`, which have not voted. `condition` is "quorum", "approvals",
    "majority" or "group NAME". `trust_domains` is the number that a group's approvals must span, if they do not yet and
    a member uses a console.
    """

    condition: str
    count: int
    voters: tuple[str, ...]
    trust_domains: int = 0

    @property
    def is_possible(self) -> bool:
        """Whether enough voters remain to meet the condition."""
        return len(self.voters) >= self.count


class ProposalInfo(Struct, frozen=True):
    """A proposal and its current state.

    Times are milliseconds since the Unix epoch. Proposals from `list_proposals` omit some details: only governance
    proposals include `evidence`, and only open proposals include `votes` and `missing`.
    """

    id: ProposalId
    """The ID of the proposal, such as `prop-0001`."""
    proposer_id: Name
    """The ID of the voter that signed the proposal."""
    action: str
    """The proposed action, such as `quarantine`."""
    target: str
    """The agent that the action applies to, `*` for every agent, or an empty string."""
    evidence: dict[str, Any] | None
    """The evidence, or None if the node has erased it, has not fetched it yet, or omitted it from a list."""
    status: ProposalStatus
    """The stage of the proposal's life cycle: open, decided, executed or expired."""
    decision: Decision
    """The result of voting: pending, approved, rejected or no_quorum."""
    digest: Digest
    """The hash of the proposal, which votes refer to."""
    request_id: str
    """The idempotency key of the request that created the proposal."""
    created_ms: int
    """The time at which the proposal was created."""
    closes_ms: int
    """The time at which the voting window ends, or 0 if there is no window."""
    expires_ms: int
    """The time at which the proposal expires."""
    decided_ms: int
    """The time at which voting ended, or 0 while the proposal is open."""
    votes: tuple[VoteInfo, ...] = ()
    """The votes that count toward the decision, each with a `voter_id`, a `value` and a `reason`."""
    tally: TallyInfo | None = None
    """The final count of the votes, or None while the proposal is open."""
    receipts: tuple[ReceiptInfo, ...] = ()
    """The execution receipts, each with an `executor_id`, an `outcome` and a `detail`."""
    missing: tuple[UnmetCondition, ...] = ()
    """For an open proposal: the conditions for approval that the votes do not meet yet."""
    approvals: tuple[ApprovalInfo, ...] = ()
    """The votes that approvers have signed, each with an `approver`, a `value` and a `reason`."""
    requested_by: str = ""
    """The client that requested the proposal, as reported by the proposer."""
    entry: int = 0
    """The sequence number of the audit entry that contains the signed proposal."""
    seen: Number = 0
    """For a release, the proposal number of the newest hold to end. Older holds on the target end too."""
    ends: tuple[HoldInfo, ...] = ()
    """For an open release: the holds that its approval would end."""
    remaining: tuple[HoldInfo, ...] = ()
    """For an open release: the other holds on its target and on the target's parents. Lists omit them."""
    fixed_parts: Number = 0
    """For a proposal with a `tool`: the number of leading parts of `target` that select the policy file."""
    restriction: Restriction | None = None
    """For a restrict: the patterns of the tools to `deny` and to `review`."""
    tool: str = ""
    """For a permit proposal: the name of the tool. Unlike the evidence, it is included in lists."""
    verdicts: tuple[VerdictInfo, ...] = ()
    """For a permit proposal: the verdicts that it carries, each with a `voter_id`, a `value` and a `reason`."""
    grant: Grant | None = None
    """For a grant proposal: the `agent`, `tool`, `argument`, `value` as JSON, and `ends_ms`."""
    grant_offers: tuple[GrantOffer, ...] = ()
    """For an open permit proposal: each `grant` that would remove a finding, and its open proposals in `proposed`."""

    def __post_init__(self) -> None:
        if (self.status is ProposalStatus.OPEN) != (self.decision is Decision.PENDING):
            raise ValueError(f"a proposal cannot have status {self.status.value} and decision {self.decision.value}")
        if self.tally is not None and self.tally.decision is not self.decision:
            raise ValueError(
                f"the tally's decision {self.tally.decision.value} differs from the proposal's decision "
                f"{self.decision.value}"
            )

    is_stop: bool = False
    """Whether this is an open quarantine without evidence, with the default deadline, that no voter can close."""
    late_votes: tuple[VoteInfo, ...] = ()
    """The votes that came after the decision. They changed nothing, but count toward the voters' agreement."""
    is_superseded: bool = False
    """Whether the approved action was ended before it was executed.

    A terminate is ended by a release or a newer terminate, and any other action by a receipt that says so.
    """
    is_released: bool = False
    """For an open or approved report of an incident: whether a release has ended its hold, or an open one would."""
    is_ended: bool = False
    """For an approved grant: whether it was revoked or has expired, as of the newest block."""
    excluded_approver: str = ""
    """For an open proposal: the `@name` of the approver who has requested it, if that voids their approval."""
    verified: bool = False
    """Whether f + 1 current voters have confirmed this state to the client, or a decision certificate proves it.

    A certificate from a single node does not rule out later receipts and late votes.
    """

    @property
    def kind(self) -> ProposalKind:
        """The kind, whose `name` is HOLD, TERMINATION, RELEASE, TASK, CALL, GRANT, or one of three kinds of change.

        Those are EPOCH_CHANGE, APPROVER_CHANGE and CHECKPOINT. A task is an escalation or a custom action.
        """
        change = self.evidence if self.action == GOVERNANCE else None
        return kind_of(self.action, change and change.get("type"))

    @property
    def approved(self) -> bool:
        """Whether the proposal is approved. Act on it only if it is also `verified`."""
        return self.decision is Decision.APPROVED

    @property
    def decided(self) -> bool:
        """Whether voting has ended, with a decision or by expiry."""
        return self.status is not ProposalStatus.OPEN

    @property
    def ends_ms(self) -> int:
        """The latest time at which voting ends: the earlier of `closes_ms` and `expires_ms`, or 0 if neither is set."""
        return min(filter(None, (self.closes_ms, self.expires_ms)), default=0)

    def vote_of(self, voter: str) -> VoteInfo | None:
        """Return a voter's vote on this proposal, which may be a late vote.

        Args:
            voter: The ID of the voter.

        Returns:
            The vote, or None if the voter has not voted.
        """
        return next((vote for vote in (*self.votes, *self.late_votes) if vote.voter_id == voter), None)


class ProposalPage(Struct, frozen=True):
    """One page of proposals. `next` is the position of the next page, or 0 on the last page."""

    items: tuple[ProposalInfo, ...]
    next: int
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class PastVote(Struct, frozen=True):
    """A vote in a voter's history, with the ID of its proposal."""

    proposal_id: ProposalId
    vote: VoteInfo


class VotePage(Struct, frozen=True):
    """One page of a voter's votes, oldest first."""

    items: tuple[PastVote, ...]
    next: int
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class AgreementRow(Struct, frozen=True):
    """One voter's agreement rate with each voter. A rate is meaningless where `compared` is 0."""

    rates: tuple[float, ...]
    compared: tuple[int, ...]


class Agreement(Struct, frozen=True):
    """The pairwise agreement rates of the voters, from 0 to 1, with rows and columns in the order of `voter_ids`."""

    voter_ids: tuple[str, ...]
    rows: tuple[AgreementRow, ...]
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class Bloc(Struct, frozen=True):
    """A group of voters that usually vote the same way."""

    voter_ids: tuple[str, ...]


class Blocs(Struct, frozen=True):
    """The groups of voters that usually vote the same way, largest first. If not `complete`, more may exist."""

    blocs: tuple[Bloc, ...]
    complete: bool
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class Summary(Struct, frozen=True):
    """The number of voters, proposals and audit entries. `unconfirmed` counts the decisions that await execution."""

    voter_count: int
    max_byzantine_faults: int
    bft_quorum: int
    total_proposals: int
    open: int
    approved: int
    rejected: int
    no_quorum: int
    executed: int
    expired: int
    audit_entries: int
    audit_head: Digest
    height: int
    unconfirmed: int
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class CertificateText(Struct, frozen=True):
    """The content of a decision certificate file that has not been verified yet."""

    text: str


class StatementInfo(Struct, frozen=True):
    """The result of submitting a statement that an approver signed, such as a vote or a device change.

    It identifies the audit entry that contains the statement, and the proposal that the statement is about, if any.
    """

    proposal_id: str
    entry: int
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class ProposeRequest(Request[ProposalInfo], frozen=True):
    """A request to create a proposal."""

    request_id: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{0,64}\Z")]
    action: Annotated[str, Meta(pattern=r"\A[a-z0-9][a-z0-9_.-]{0,63}\Z")]
    target: Annotated[str, Meta(pattern=r"\A(?:[!-~](?:[ -~]{0,254}[!-~])?)?\Z")] = ""
    evidence: dict[str, Any] | None = None
    window_ms: Duration | None = None
    expiry_ms: Duration | None = None
    wait_for_decision: bool = False
    salt: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{32})?\Z")] = ""
    seen: Number | None = None
    default_seen: Number | None = None
    restriction: Restriction | None = None
    incident: Annotated[str, Meta(max_length=256)] = ""
    cooldown_ms: Cooldown | None = None
    earlier_id: OptionalReportId = ""
    awaited_id: Annotated[str, Meta(pattern=r"\A(?:prop-[0-9]{4,16})?\Z")] = ""
    literal: bool = False


class ProposeManyResponse(Struct, frozen=True):
    """The encoded response to each request of a `ProposeManyRequest`, or empty bytes in its place."""

    responses: tuple[bytes, ...]


class ProposeManyRequest(Request[ProposeManyResponse], frozen=True):
    """Encoded `ProposeRequest`s that share one call."""

    requests: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=MAX_SHARED_REQUESTS)]


class CastVoteRequest(Request[ProposalInfo], frozen=True):
    """A request to cast the vote of the receiving node's voter."""

    request_id: Name
    proposal_id: ProposalId
    value: VoteValue
    reason: Text = ""
    digest: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{64})?\Z")] = ""


class CloseProposalRequest(Request[ProposalInfo], frozen=True):
    """A request to end voting on a proposal early."""

    proposal_id: ProposalId


class RecordExecutionRequest(Request[ProposalInfo], frozen=True):
    """A request to record the result of executing an approved proposal."""

    request_id: Name
    proposal_id: ProposalId
    outcome: ExecutionOutcome
    detail: Text = ""


class ReportExecutionRequest(Request[ProposalInfo], frozen=True):
    """A request to add an executor's signed receipt, in canonical JSON, to the audit log."""

    receipt: bytes


class ProgressInfo(Struct, frozen=True):
    """For each of an executor's records, an empty string if the audit log has it, or else the error reason."""

    reasons: tuple[str, ...]


class ReportProgressRequest(Request[ProgressInfo], frozen=True):
    """A request to add an executor's signed receipts and turns, in canonical JSON, to the audit log."""

    records: Annotated[tuple[bytes, ...], Meta(max_length=MAX_PROGRESS_RECORDS)]


class SubmitStatementRequest(Request[StatementInfo], frozen=True):
    """A request to add an approver's signed vote or device change to the audit log.

    The signed statement is in canonical JSON.
    """

    statement: Annotated[bytes, Meta(max_length=8 * MAX_TEXT)]


class GetProposalRequest(Request[ProposalInfo], frozen=True):
    """A request for one proposal."""

    proposal_id: ProposalId


class GetCertificateRequest(Request[CertificateText], frozen=True):
    """A request for the decision certificate of a proposal."""

    proposal_id: ProposalId


class ListProposalsRequest(Request[ProposalPage], frozen=True):
    """A request for one page of proposals."""

    status: ProposalStatus | None = None
    page_size: PageSize = 0
    after: Number = 0
    unconfirmed: bool = False
    before: Number = 0
    agent: Text = ""
    action: Annotated[str, Meta(max_length=64)] = ""
    decision: Decision | None = None
    search: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""

    @property
    def is_search(self) -> bool:
        """Whether the request is for the proposals that match some filters, newest first."""
        return bool(self.before or self.agent or self.action or self.decision or self.search)


class WatchRequest(Request[EntryInfo], frozen=True):
    """A request to stream audit entries as they are committed."""

    from_sequence: Number = 0


class GetHistoryRequest(Request[VotePage], frozen=True):
    """A request for one page of a voter's votes."""

    voter_id: Name
    page_size: PageSize = 0
    after: Number = 0


class GetAgreementRequest(Request[Agreement], frozen=True):
    """A request for the pairwise agreement rates of the voters."""


class GetBlocsRequest(Request[Blocs], frozen=True):
    """A request for the groups of voters that usually vote the same way.

    `threshold` is the minimum agreement rate of each pair in a group. The value 0 selects the default.
    """

    threshold: Annotated[float, Meta(ge=0, le=1)] = 0.0


class GetSummaryRequest(Request[Summary], frozen=True):
    """A request for the number of voters, proposals and audit entries."""

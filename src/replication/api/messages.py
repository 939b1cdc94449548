"""The client API: request and response types of each call, and the roles that may make it.

Typed values stand on both sides, protobuf messages between them (`proto/replication/v1/api.proto`): the same names for
the same fields, written by `to_message` and read by `from_message`. So a new field is one line here and one there.

Times are milliseconds since the Unix epoch (names end in ``_ms``), 0 where there is none; hashes lower-case hex.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

from msgspec import Meta, Struct

from replication._util.codec import Digest, Name, Number
from replication._util.limits import MAX_PAGE_SIZE, MAX_TEXT
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import Decision as Decision
from replication.consensus.model import ProposalStatus as ProposalStatus
from replication.consensus.model import VoteValue as VoteValue
from replication.schema.records import Text

T = TypeVar("T")

MAX_DURATION_MS: Final = 10 * 365 * 24 * 3600 * 1000
"""Longest voting window or expiry in a request: ten years. More is taken for a mistake in the unit."""

ProposalId = Annotated[str, Meta(pattern=r"\Aprop-(?:[0-9]{4}|[1-9][0-9]{4,14})\Z")]
PageSize = Annotated[int, Meta(ge=0, le=MAX_PAGE_SIZE)]
Duration = Annotated[int, Meta(ge=0, le=MAX_DURATION_MS)]


class ExecutionOutcome(StrEnum):
    """How an execution ended, as its executor reports it."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    PARTIAL = "partial"


class LogLevelName(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


# -------------------------------------------------------------------------------------------------------------- answers


class VoteInfo(Struct, frozen=True):
    """A committed vote. `revision` counts how often it was changed; `entry` is the sequence number of its entry."""

    voter_id: Name
    value: VoteValue
    reason: str
    revision: int
    voted_ms: int
    entry: int
    requested_by: str = ""
    """The certificate on whose order the voter says that it voted; nobody else vouches for that."""


class ApprovalInfo(Struct, frozen=True):
    """An approver's own word on a proposal, signed by their device with this `key`."""

    approver: Name
    value: VoteValue
    reason: str
    signed_ms: int
    key: bytes
    entry: int


class TallyInfo(Struct, frozen=True):
    """The final count of a proposal's votes. `threshold_used` is an exact fraction such as ``2/3``; `cause` is what
    ended the vote: settled, window, closed, expired, released or superseded.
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
    cause: str
    entry: int
    requested_by: str = ""
    """On whose order the proposer says that it closed the vote."""


class ReceiptInfo(Struct, frozen=True):
    """What an executor reported about an approved proposal."""

    executor_id: Name
    outcome: ExecutionOutcome
    detail: str
    executed_ms: int
    entry: int


class MissingInfo(Struct, frozen=True):
    """One condition of approval that an open proposal does not meet yet: it needs `count` more of `voters`, who have
    not voted. `condition` is quorum, approvals, majority or "group NAME".
    """

    condition: str
    count: int
    voters: tuple[str, ...]

    @property
    def is_possible(self) -> bool:
        """Whether the voters who are left could still fulfil it."""
        return len(self.voters) >= self.count


class HoldInfo(Struct, frozen=True):
    """A quarantine, terminate or restrict that is in force, or that is still being voted on (`pending`)."""

    proposal_id: ProposalId
    action: Literal["quarantine", "terminate", "restrict"]
    target: str
    pending: bool


class Holds(Struct, frozen=True):
    """The holds on an agent and on its parents: the nearest name first, and for each name the oldest proposal first."""

    items: tuple[HoldInfo, ...]


class ProposalInfo(Struct, frozen=True):
    """A proposal with what is on record about it. In lists only changes have evidence, and only open ones votes and
    what is missing. Elsewhere `evidence` is None if the node has erased it, or has yet to fetch it.
    """

    id: ProposalId
    proposer_id: Name
    action: str
    target: str
    evidence: dict[str, Any] | None
    status: ProposalStatus
    decision: Decision
    digest: Digest
    request_id: str
    created_ms: int
    closes_ms: int
    expires_ms: int
    decided_ms: int
    votes: tuple[VoteInfo, ...] = ()
    tally: TallyInfo | None = None
    receipts: tuple[ReceiptInfo, ...] = ()
    missing: tuple[MissingInfo, ...] = ()
    approvals: tuple[ApprovalInfo, ...] = ()
    requested_by: str = ""
    """On whose order the proposer says that it proposed."""
    entry: int = 0
    """The audit entry with the signed proposal."""
    seen: Number = 0
    """For a release: it ends the holds on its target that are numbered up to this."""
    ends: tuple[HoldInfo, ...] = ()
    """For an open release: the holds that its approval would end."""
    remaining: tuple[HoldInfo, ...] = ()
    """For an open release: the other holds on its target, and the holds on the target's parents. Not in lists."""

    def __post_init__(self) -> None:
        if (self.status is ProposalStatus.OPEN) != (self.decision is Decision.PENDING):
            raise ValueError(f"a proposal cannot be {self.status.value} and {self.decision.value}")
        if self.tally is not None and self.tally.decision is not self.decision:
            raise ValueError(f"the tally says {self.tally.decision.value}, the proposal {self.decision.value}")

    @property
    def approved(self) -> bool:
        """Whether the decision is APPROVED. To act on it, verify its certificate: this is one node's word."""
        return self.decision is Decision.APPROVED

    @property
    def decided(self) -> bool:
        """Whether it is past voting, by a decision or by expiry."""
        return self.status is not ProposalStatus.OPEN

    @property
    def ends_ms(self) -> int:
        """When voting ends at the latest: the earlier of `closes_ms` and `expires_ms`; 0 if neither is set."""
        return min(filter(None, (self.closes_ms, self.expires_ms)), default=0)

    def vote_of(self, voter: str) -> VoteInfo | None:
        """The vote of `voter`, or None if there is none."""
        return next((vote for vote in self.votes if vote.voter_id == voter), None)


class ProposalPage(Struct, frozen=True):
    """Proposals in order. `next` is where the next page begins; 0 after the last."""

    items: tuple[ProposalInfo, ...]
    next: int


class PastVote(Struct, frozen=True):
    proposal_id: ProposalId
    vote: VoteInfo


class VotePage(Struct, frozen=True):
    """Votes of one voter, oldest first."""

    items: tuple[PastVote, ...]
    next: int


class AgreementRow(Struct, frozen=True):
    """One voter's agreement rate with each voter. A rate is meaningless where `compared` is 0."""

    rates: tuple[float, ...]
    compared: tuple[int, ...]


class Agreement(Struct, frozen=True):
    """How often each pair of voters agreed, from 0 to 1; rows and columns in the order of `voter_ids`."""

    voter_ids: tuple[str, ...]
    rows: tuple[AgreementRow, ...]


class Bloc(Struct, frozen=True):
    voter_ids: tuple[str, ...]


class Blocs(Struct, frozen=True):
    """Groups of voters that vote alike, the largest first. `complete` is False if there may be more."""

    blocs: tuple[Bloc, ...]
    complete: bool


class Summary(Struct, frozen=True):
    """Counts of voters, proposals by state, and entries. `unconfirmed` are decisions that are to be carried out now."""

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


class CertificateText(Struct, frozen=True):
    """A decision certificate as the text of its file, not yet verified."""

    text: str


class EntryInfo(Struct, frozen=True):
    """One entry of the audit hash chain, with the time and height of its block."""

    sequence: int
    event_type: str
    proposal_id: str
    actor_id: str
    data: dict[str, Any]
    time_ms: int
    height: int
    prev_hash: str
    hash: Digest
    evidence: dict[str, Any] | None = None
    """Of the proposal that this entry opens, while the node holds it. The hash covers only its salted digest."""


class EntryPage(Struct, frozen=True):
    """Some entries in order, and the length of the chain when the node answered."""

    items: tuple[EntryInfo, ...]
    audit_size: int


class AuditHead(Struct, frozen=True):
    """Length and last hash of one node's chain, and the block they belong to."""

    height: int
    block_hash: Digest
    audit_size: int
    audit_head: Digest


class EpochPage(Struct, frozen=True):
    """Proofs of consecutive epoch changes, each the canonical JSON of a `verify.EpochProof`."""

    links: tuple[bytes, ...]


class StatusListFile(Struct, frozen=True):
    """A file of the signed list."""

    content: bytes


class VerdictPage(Struct, frozen=True):
    """Parts of a voter's log of answers, newest first, each as canonical JSON (`verify.permits.LogExcerpt`). `next` is
    the `before` of the next page; 0 after the last.
    """

    excerpts: tuple[bytes, ...]
    next: Number


class ApprovalRequest(Struct, frozen=True):
    """The proposal by which a call was brought before approvers; `certificate` is empty until it is decided."""

    proposal_id: ProposalId
    decision: Decision
    certificate: str


class ChainCheck(Struct, frozen=True):
    """The result of a node verifying its own record. It detects damage, not a lying node."""

    valid: bool
    height: int
    audit_size: int
    audit_head: Digest
    problem: str = ""


class ExportPart(Struct, frozen=True):
    """Lines of an exported record, without their line feeds."""

    lines: tuple[str, ...]


class LogLevel(Struct, frozen=True):
    node_id: Name
    previous: str


class Counters(Struct, frozen=True):
    """Work of one node since its process started; CPU time in seconds."""

    signatures_verified: int = 0
    fsyncs: int = 0
    cpu_seconds: float = 0.0
    policy_cpu_seconds: float = 0.0
    blocks: int = 0
    decisions: int = 0


class VoterState(Struct, frozen=True):
    """One voter as the answering node sees it. `silent_ms` is the time since its last message."""

    id: Name
    address: str
    reachable: bool
    height: int
    audit_size: int
    audit_head: str
    weight: int
    silent_ms: int


class FollowsInfo(Struct, frozen=True):
    """A node's policy `approvers`: it votes when so many of the group approve or reject; on membership if `changes`."""

    group: str
    approve: int
    reject: int
    changes: bool = False

    def applies_to(self, action: str) -> bool:
        """Whether the node follows its approvers on proposals of this action."""
        return self.changes or action != GOVERNANCE


class Backlog(Struct, frozen=True):
    """A number of waiting items, and how long the oldest has waited."""

    count: int = 0
    oldest_ms: int = 0


class ClusterStatus(Struct, frozen=True):
    """The cluster as node `node_id` sees it.

    `signing_disabled_reason` says why this node signs nothing, `suspected` why it suspects the coordinator; both are empty when all
    is well. `can_progress`: whether it hears from a commit quorum, itself included. `clock_skew_ms`: by how much the
    node's clock is at least ahead of this host's (behind it, if negative); known after a survey.
    """

    cluster_id: Digest
    name: str
    epoch: int
    view: int
    coordinator: str
    n: int
    f: int
    tally_quorum: int
    commit_quorum: int
    node_id: Name
    voters: tuple[VoterState, ...]
    pending_commands: int
    counters: Counters
    version: str
    signing_disabled_reason: str = ""
    suspected: str = ""
    can_progress: bool = True
    clock_ms: int = 0
    certificate_expires_ms: int = 0
    clock_skew_ms: int = 0
    follows: FollowsInfo | None = None
    may_vote: tuple[str, ...] = ()
    """Names of the certificates that can cast this voter's vote from elsewhere; "*" for every operator."""
    unrecorded_votes: Backlog = Backlog()
    """This node's votes on open proposals that have not reached the audit log."""
    missing_evidence: Backlog = Backlog()
    """The open proposals that this node's policy cannot evaluate, because the node lacks their evidence."""
    status_list_age_ms: int = 0
    """The age of the newest status list that this node can prove, but at most the node's uptime."""
    max_status_list_age_ms: int = 0
    """The age at which gates close, from the voting rules."""

    def voter(self, voter_id: str) -> VoterState | None:
        """What the node says about one voter, None if it does not list it."""
        return next((voter for voter in self.voters if voter.id == voter_id), None)


class VoterInfo(Struct, frozen=True):
    """One voter as the record knows it.

    `incarnation` names the disk with which it came back, and is empty for its first. A `faulty` voter is proven to
    have contradicted itself, by the audit entry `proven_by`; its votes count as abstentions.
    """

    id: Name
    address: str
    public_key: bytes
    weight: int
    incarnation: str = ""
    faulty: bool = False
    proven_by: int = 0


class ExecutorInfo(Struct, frozen=True):
    """`requested_ms`: when it last asked this node for the list; 0 if not since the node started."""

    id: Name
    public_key: bytes
    requested_ms: int = 0


class Membership(Struct, frozen=True):
    """The epoch's voters in coordinator order, its executors, and approved voters that have not joined yet."""

    epoch: int
    base_height: int
    voters: tuple[VoterInfo, ...]
    executors: tuple[ExecutorInfo, ...] = ()
    newcomers: tuple[VoterInfo, ...] = ()


class DeviceInfo(Struct, frozen=True):
    """A device's public key. `places` are the consoles that can use it, or could have made it."""

    key: bytes
    label: Name
    places: tuple[str, ...]


class ApproverInfo(Struct, frozen=True):
    """An enrolled approver, and the groups that name them. A change of their devices has to name `sequence`."""

    name: Name
    devices: tuple[DeviceInfo, ...]
    sequence: Number
    groups: tuple[str, ...]


class Approvers(Struct, frozen=True):
    items: tuple[ApproverInfo, ...]


class StatementInfo(Struct, frozen=True):
    """The audit entry with an approver's statement, and the proposal that it is about, if any."""

    proposal_id: str
    entry: int


# ------------------------------------------------------------------------------------------------------------- requests


class Request(Struct, Generic[T], frozen=True):
    """Base of all requests; `T` is the response type. The fields are documented on the `AsyncClient` method."""


class ProposeRequest(Request[ProposalInfo], frozen=True):
    request_id: Name
    action: Annotated[str, Meta(pattern=r"\A[a-z0-9][a-z0-9_.-]{0,63}\Z")]
    target: Annotated[str, Meta(pattern=r"\A(?:[!-~](?:[ -~]{0,254}[!-~])?)?\Z")] = ""
    evidence: dict[str, Any] | None = None
    window_ms: Duration | None = None
    expiry_ms: Duration | None = None
    wait_for_decision: bool = False
    salt: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{32})?\Z")] = ""
    seen: Number | None = None
    default_seen: Number | None = None


class CastVoteRequest(Request[ProposalInfo], frozen=True):
    request_id: Name
    proposal_id: ProposalId
    value: VoteValue
    reason: Text = ""


class CloseProposalRequest(Request[ProposalInfo], frozen=True):
    proposal_id: ProposalId


class RecordExecutionRequest(Request[ProposalInfo], frozen=True):
    request_id: Name
    proposal_id: ProposalId
    outcome: ExecutionOutcome
    detail: Text = ""


class ReportExecutionRequest(Request[ProposalInfo], frozen=True):
    """A signed receipt in canonical JSON."""

    receipt: bytes


class SubmitStatementRequest(Request[StatementInfo], frozen=True):
    """A `records.Statement` in canonical JSON."""

    statement: Annotated[bytes, Meta(max_length=8 * MAX_TEXT)]


class GetProposalRequest(Request[ProposalInfo], frozen=True):
    proposal_id: ProposalId


class GetCertificateRequest(Request[CertificateText], frozen=True):
    proposal_id: ProposalId


class ListProposalsRequest(Request[ProposalPage], frozen=True):
    status: Annotated[str, Meta(pattern=r"\A(?:open|decided|executed|expired)?\Z")] = ""
    page_size: PageSize = 0
    after: Number = 0
    unconfirmed: bool = False
    before: Number = 0
    search: Text = ""


class ListHoldsRequest(Request[Holds], frozen=True):
    target: Text


class WatchRequest(Request[EntryInfo], frozen=True):
    from_sequence: Number = 0


class GetHistoryRequest(Request[VotePage], frozen=True):
    voter_id: Name
    page_size: PageSize = 0
    after: Number = 0


class GetAgreementRequest(Request[Agreement], frozen=True):
    """Asks for the pairwise agreement rates of the voters."""


class GetBlocsRequest(Request[Blocs], frozen=True):
    """Asks for groups of voters whose pairwise agreement is at least `threshold`; 0 selects the default."""

    threshold: Annotated[float, Meta(ge=0, le=1)] = 0.0


class GetSummaryRequest(Request[Summary], frozen=True):
    """Asks for the counts of voters, proposals and entries."""


class ListEntriesRequest(Request[EntryPage], frozen=True):
    """Audit entries in order; of one type, if it is given."""

    from_sequence: Number = 0
    page_size: PageSize = 0
    event_type: Annotated[str, Meta(max_length=64)] = ""


class GetHeadRequest(Request[AuditHead], frozen=True):
    """Asks for the length and last hash of the node's audit chain."""


class ListEpochsRequest(Request[EpochPage], frozen=True):
    from_epoch: Number = 0


class GetStatusListFileRequest(Request[StatusListFile], frozen=True):
    name: Annotated[str, Meta(max_length=100)]
    unless: Annotated[str, Meta(max_length=64)] = ""
    wait_ms: Number = 0


class VerifyChainRequest(Request[ChainCheck], frozen=True):
    """Asks the node to verify its own record."""


class ExportChainRequest(Request[ExportPart], frozen=True):
    """Asks for the whole record, as a stream of lines."""


class ReferRequest(Request[ApprovalRequest], frozen=True):
    """A `permits.Permit` in canonical JSON, whose answers send its call to approvers."""

    permit: Annotated[bytes, Meta(max_length=256 * 1024)]


class ListVerdictsRequest(Request[VerdictPage], frozen=True):
    """A voter's answers with numbers below `before`, given in a span of time, about an agent or one below it, and
    about a tool. What is 0 or empty does not restrict.
    """

    page_size: PageSize = 0
    before: Number = 0
    since_ms: Number = 0
    until_ms: Number = 0
    agent: Text = ""
    tool: Text = ""


class GetStatusRequest(Request[ClusterStatus], frozen=True):
    """Asks for the node's view of the cluster."""


class ListVotersRequest(Request[Membership], frozen=True):
    """Asks for the voters and executors of the current epoch."""


class ListApproversRequest(Request[Approvers], frozen=True):
    """Asks for the approvers who are enrolled."""


class SetLogLevelRequest(Request[LogLevel], frozen=True):
    level: LogLevelName

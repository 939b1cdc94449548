"""The request and response types of the client API.

Each struct corresponds to the message of the same name in `proto/replication/v1/`, which documents every field.
`replication.api.convert` converts between the two by field name, so a new field must be added in both places.

Times are milliseconds since the Unix epoch, and 0 means not set. Hashes are lowercase hexadecimal.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

from msgspec import Meta, Struct

from replication._util.codec import Digest, Name, Number
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE, MAX_TEXT, parse_proposal_id
from replication.consensus.model import Decision as Decision
from replication.consensus.model import ProposalStatus as ProposalStatus
from replication.consensus.model import VoteValue as VoteValue
from replication.protocol.schema.call_details import CallDetails, ConversationId
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.grants import Grant as Grant
from replication.protocol.schema.records import Cause as Cause
from replication.protocol.schema.records import Explanation as Explanation
from replication.protocol.schema.records import FindingRecord as FindingRecord
from replication.protocol.schema.records import Passage as Passage
from replication.protocol.schema.records import PassagePart as PassagePart
from replication.protocol.schema.records import ProposalId as ProposalId
from replication.protocol.schema.records import Salt, TallyCause, Text
from replication.protocol.schema.restrictions import Restriction as Restriction

T = TypeVar("T")

MAX_DURATION_MS: Final = 10 * 365 * 24 * 3600 * 1000
"""The longest voting window or expiry in a request (ten years). A larger value is probably in the wrong unit."""

MAX_REASON_LENGTH: Final = 300
"""The number of characters of a hold's reason that a response contains. The proposal has the whole evidence."""

PageSize = Annotated[int, Meta(ge=0, le=MAX_PAGE_SIZE)]
AgentNames = Annotated[tuple[Annotated[str, Meta(max_length=257)], ...], Meta(max_length=MAX_PAGE_SIZE)]
Duration = Annotated[int, Meta(ge=0, le=MAX_DURATION_MS)]


class ExecutionOutcome(StrEnum):
    """The result of executing an approved proposal, as reported by the executor."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    PARTIAL = "partial"


# Responses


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


class VerdictInfo(Struct, frozen=True):
    """A voter's signed verdict on the tool call of a permit proposal. `reason` and `explanation` are untrusted."""

    voter_id: Name
    value: Literal["allow", "review"]
    reason: str
    explanation: Explanation | None = None
    explanation_missing: bool = False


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
    "majority" or "group NAME".
    """

    condition: str
    count: int
    voters: tuple[str, ...]

    @property
    def is_possible(self) -> bool:
        """Whether enough voters remain to meet the condition."""
        return len(self.voters) >= self.count


class HoldInfo(Struct, frozen=True):
    """A quarantine, terminate or restrict that is in force, or that is still being voted on (`pending`)."""

    proposal_id: ProposalId
    action: Literal["quarantine", "terminate", "restrict"]
    target: str
    pending: bool
    restriction: Restriction | None = None


class Holds(Struct, frozen=True):
    """The holds on an agent and on its parent agents.

    The agent's own holds come first, then those of each parent, nearest first. Holds on the same agent are listed
    oldest proposal first.
    """

    items: tuple[HoldInfo, ...]


class HoldDetail(HoldInfo, frozen=True, kw_only=True):
    """A hold with its origin. `requested_by`, `is_automatic` and `reason` are the proposer's claims."""

    since_ms: Number
    """The time of the approval, or of the proposal if the hold is pending."""
    proposer: Name
    requested_by: str = ""
    is_automatic: bool = False
    reason: Annotated[str, Meta(max_length=MAX_REASON_LENGTH)] = ""
    is_evidence_missing: bool = False

    @property
    def number(self) -> int:
        """The number of the hold's proposal."""
        return parse_proposal_id(self.proposal_id)


class HeldAgent(Struct, frozen=True):
    """An agent with its own holds: those in force first, strictest first. `omitted` counts the holds not listed."""

    name: str
    holds: tuple[HoldDetail, ...]
    omitted: Number = 0


class HeldAgents(Struct, frozen=True):
    """One page of agents that have holds, in tree order."""

    items: tuple[HeldAgent, ...]
    has_more: bool


class PendingCallInfo(Struct, frozen=True):
    """A tool call that waits for approvers."""

    proposal_id: ProposalId
    agent: str
    tool: str
    since_ms: Number


class AgentRecord(Struct, frozen=True):
    """All holds on an agent and on its parents, and the oldest pending calls of the agent and its sub-agents."""

    holds: tuple[HoldDetail, ...]
    pending_calls: tuple[PendingCallInfo, ...]
    pending_call_count: Number


class SeenAgent(Struct, frozen=True):
    """The times of a voter's first and last verdict on an agent's calls, and its number of verdicts of each value."""

    name: Annotated[str, Meta(max_length=256)]
    first_ms: Number
    last_ms: Number
    allow: Number
    deny: Number
    review: Number
    error: Number
    attacks_left: Number = 0
    """The number of further attacks that trigger an automatic quarantine, or 0 if the agent's policy has none."""


class SeenAgents(Struct, frozen=True):
    """One page of the agents that a voter has seen calling, in tree order."""

    items: Annotated[tuple[SeenAgent, ...], Meta(max_length=MAX_PAGE_SIZE)]
    has_more: bool


class GrantInfo(Struct, frozen=True):
    """A grant, with the ID of its proposal."""

    proposal_id: ProposalId
    grant: Grant


class GrantOffer(Struct, frozen=True):
    """A grant without an end time that would remove a finding on a pending call, and the open proposals for it."""

    grant: Grant
    proposed: tuple[GrantInfo, ...] = ()


class GrantPage(Struct, frozen=True):
    """One page of the grants in force, oldest proposal first."""

    items: tuple[GrantInfo, ...]
    next: int


class ProposalInfo(Struct, frozen=True):
    """A proposal and its current state, as reported by one node.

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

    @property
    def approved(self) -> bool:
        """Whether the node reports the proposal as approved. Verify the decision certificate before you act on it."""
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


class PastVote(Struct, frozen=True):
    """A vote in a voter's history, with the ID of its proposal."""

    proposal_id: ProposalId
    vote: VoteInfo


class VotePage(Struct, frozen=True):
    """One page of a voter's votes, oldest first."""

    items: tuple[PastVote, ...]
    next: int


class AgreementRow(Struct, frozen=True):
    """One voter's agreement rate with each voter. A rate is meaningless where `compared` is 0."""

    rates: tuple[float, ...]
    compared: tuple[int, ...]


class Agreement(Struct, frozen=True):
    """The pairwise agreement rates of the voters, from 0 to 1, with rows and columns in the order of `voter_ids`."""

    voter_ids: tuple[str, ...]
    rows: tuple[AgreementRow, ...]


class Bloc(Struct, frozen=True):
    """A group of voters that usually vote the same way."""

    voter_ids: tuple[str, ...]


class Blocs(Struct, frozen=True):
    """The groups of voters that usually vote the same way, largest first. If not `complete`, more may exist."""

    blocs: tuple[Bloc, ...]
    complete: bool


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


class CertificateText(Struct, frozen=True):
    """The content of a decision certificate file that has not been verified yet."""

    text: str


class EntryInfo(Struct, frozen=True):
    """One entry of the audit log, with the time and height of its block."""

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
    """The evidence of a newly created proposal, if the node has it. The hash covers only its salted digest."""


class EntryPage(Struct, frozen=True):
    """One page of audit entries, with the total number of entries at the time of the response."""

    items: tuple[EntryInfo, ...]
    audit_size: int
    archived_size: int = 0
    """The number of entries that the node has archived. The page omits them."""


class AuditHead(Struct, frozen=True):
    """The length and the latest hash of a node's audit log, with the latest block."""

    height: int
    block_hash: Digest
    audit_size: int
    audit_head: Digest


class EpochPage(Struct, frozen=True):
    """One page of proofs of consecutive epoch changes, each an `EpochProof` in canonical JSON."""

    proofs: tuple[bytes, ...]


class StatusListFile(Struct, frozen=True):
    """The unverified content of a status list file."""

    content: bytes


class LoggedVerdict(Struct, frozen=True):
    """A `PermitVerdict` in canonical JSON, as its voter reports it. `explanation` and `details` are untrusted."""

    verdict: bytes
    logged_ms: Number
    explanation: Explanation | None = None
    details: CallDetails | None = None


class VerdictPage(Struct, frozen=True):
    """One page of a voter's verdict log. `next` is the `position` of the next page."""

    verdicts: tuple[LoggedVerdict, ...]
    next: Number
    has_more: bool
    now_ms: Number
    epoch: Number = 0
    deleted_end: Number = 0
    retention_ms: Number = 0
    """How long the node keeps the verdicts of its largest account, at the rate so far."""
    omits_arguments: bool = False
    """Whether the node's setting `permits.log_arguments` is false."""


class CallKey(Struct, frozen=True):
    """The fields of a verdict by which a node finds a tool call."""

    request: Digest
    enforcer: Name
    requested_ms: Annotated[int, Meta(ge=0, le=2**47)]


class CallReview(Struct, frozen=True):
    """The proposal in which approvers decide on the permit request with the digest `request`."""

    request: Digest
    proposal_id: ProposalId
    decision: Decision
    cause: TallyCause | None = None
    """The reason why voting ended, if the decision is `no_quorum`."""


class FoundCalls(Struct, frozen=True):
    """One voter's verdicts on the requested tool calls, and the reviews of those calls."""

    verdicts: Annotated[tuple[LoggedVerdict, ...], Meta(max_length=2 * MAX_PAGE_SIZE)]
    reviews: Annotated[tuple[CallReview, ...], Meta(max_length=MAX_PAGE_SIZE)] = ()
    forgotten_ms: Number = 0
    """The reviews of calls from before this time may be only in the archives."""


class VerdictHistogram(Struct, frozen=True):
    """The numbers of a voter's verdicts in consecutive periods, oldest first."""

    allow: tuple[Number, ...]
    deny: tuple[Number, ...]
    review: tuple[Number, ...]
    epoch: Number = 0


class VerdictProofs(Struct, frozen=True):
    """Verdicts with their proofs. Each excerpt is a `protocol.verify.permits.LogExcerpt` in canonical JSON."""

    excerpts: Annotated[tuple[bytes, ...], Meta(max_length=DEFAULT_PAGE_SIZE)]
    checkpoint: bytes = b""
    """The `EpochProof` of the node's checkpoint, if it has one. Older Merkle roots are only in the archives."""


Amount = Annotated[str, Meta(pattern=r"\A[0-9]{1,40}(?:\.[0-9]{1,18})?\Z")]


class QuotaUsage(Struct, frozen=True):
    """The use of one permit quota on a node. `enforcer` and `account` are empty if they do not apply."""

    quota: str
    used: Number
    limit: Annotated[int, Meta(ge=1)]
    enforcer: str = ""
    account: str = ""


class LimitUsage(Struct, frozen=True):
    """The use of one limit, or of one of its values of `per`, according to one node. Amounts are exact decimals."""

    name: str
    """The policy file and the table, as in `support.toml:refund`, with `#N` if the table has several limits."""
    description: str
    """The limit in words, as in `refund: 1000 of args.amount in 24h`."""
    agents: tuple[str, ...]
    """The agents that share the limit. "*" stands for the agents of the default file."""
    exceeded: str
    """The verdict on a call that does not fit: "deny" or "review"."""
    max: Amount
    """The greatest total in a window."""
    used: Amount
    """The total of the calls in the window. Approvers can take it above `max`."""
    left: Amount
    """The amount that still fits."""
    per: str = ""
    """The expression that divides the limit, or an empty string."""
    value: str = ""
    """The value of `per`, which a caller chose. Until the node has seen it, this is `#` and the start of its digest."""
    value_digest: str = ""
    """The digest under which the ledger counts the value of `per`."""
    id: str = ""
    """The ID under which the ledger counts the limit."""


class LimitList(Struct, frozen=True):
    """The limits that a node enforces."""

    node_id: Name
    limits: tuple[LimitUsage, ...] = ()


class Problem(StrEnum):
    """Something that went wrong with a permit request, and that is not the code of its verdict.

    Callers pass a member to `ProblemCounter.add`. Its value appears in the metrics and in `acp doctor`.
    """

    TRANSCRIPT_MISSING = "transcript_missing"
    """The request's transcript was late, invalid or over a quota, so the policy evaluated the call without it."""
    VERDICTS_DROPPED = "verdicts_dropped"
    """The full verdict log dropped a verdict before its retention period ended."""
    LOG_REPLACED = "log_replaced"
    """The node has replaced its damaged verdict log with an empty one."""
    RECORDING_FAILED = "recording_failed"
    """A tool call was not recorded, because the disk failed or was too slow. The verdict is not affected."""


class PermitProblem(Struct, frozen=True):
    """How often a node recently had one problem with permit requests, and the account that was affected last."""

    cause: str
    count: Number
    enforcer: str = ""
    account: str = ""


MAX_LISTED_ARCHIVES: Final = 256


class ArchiveGap(Struct, frozen=True):
    """The heights of the first and the last of some consecutive blocks of which a node has never had an archive."""

    first: Number
    last: Number


class ArchiveHealth(Struct, frozen=True):
    """The state of a node's archive directory."""

    directory: str
    problem: str = ""
    """Why the node cannot write an archive, and the fix. Empty if there is no problem."""
    used_bytes: Number = 0
    room_bytes: Number = 0
    days_left: Number | None = None
    """The days until the directory is full at the current rate, or None if that is unknown or never happens."""
    files: Annotated[tuple[str, ...], Meta(max_length=MAX_LISTED_ARCHIVES)] = ()
    """The names of the newest archives."""
    gaps: Annotated[tuple[ArchiveGap, ...], Meta(max_length=MAX_LISTED_ARCHIVES)] = ()
    expired: Number = 0
    """The number of archives with blocks that are older than `evidence_retention_days`."""
    damaged: Annotated[tuple[str, ...], Meta(max_length=MAX_LISTED_ARCHIVES)] = ()
    """The names of the archives that cannot be read or fail their checksums."""


class PermitHealth(Struct, frozen=True):
    """The state of a node's permit service."""

    quotas: tuple[QuotaUsage, ...] = ()
    """The fullest instance of each quota."""
    problems: tuple[PermitProblem, ...] = ()
    """The problems of about the last five minutes."""
    archives: ArchiveHealth | None = None


class Operation(StrEnum):
    """Something that a working cluster must be able to propose."""

    REVIEWS = "reviews"
    """A tool call that waits for approvers."""
    PROPOSALS = "proposals"
    """A restriction from a client with a TLS certificate."""
    AUTOMATIC_HOLDS = "automatic holds"
    HOLDS = "holds"
    """A quarantine or a restriction on the local socket."""
    GOVERNANCE = "governance changes"
    """A change of the voting rules on the local socket."""


class LedgerRefusal(Struct, frozen=True):
    """The ledger's refusal of a test proposal. Without a `client` or an `agent`, it applies to everyone."""

    operation: Text
    reason: Text
    message: Text
    client: Text = ""
    agent: Text = ""


class PermitProbe(Struct, frozen=True):
    """A voter's unverified `SignedVerdicts` on a probe, in canonical JSON, and the state of its permit service."""

    verdicts: bytes
    health: PermitHealth
    refusals: Annotated[tuple[LedgerRefusal, ...], Meta(max_length=DEFAULT_PAGE_SIZE)] = ()


class ApprovalStatus(Struct, frozen=True):
    """The status of a request for human approval of a tool call.

    `proposal_id` is empty if the call has no proposal, and `certificate` is empty until a proposal has ended. The
    decision `NO_QUORUM` means that the call ended without a decision. `reason` explains such an end, or why a pending
    call has no proposal yet. `is_full` says that it gets none until other calls end.

    A call that only has to fit its limits gets no proposal. If it is approved, `certificate` is its `charge_proof`.
    """

    proposal_id: Annotated[str, Meta(pattern=r"\A(?:prop-(?:[0-9]{4}|[1-9][0-9]{4,14}))?\Z")]
    decision: Decision
    certificate: str = ""
    reason: Text = ""
    deadline_ms: Number = 0
    cause: TallyCause | None = None
    is_full: bool = False


class ChainVerification(Struct, frozen=True):
    """The result of a node's check of its own audit log. It detects corruption, but not a compromised node."""

    valid: bool
    height: int
    audit_size: int
    audit_head: Digest
    problem: str = ""


class ExportChunk(Struct, frozen=True):
    """Consecutive lines of an audit log export, without line feeds."""

    lines: tuple[str, ...]


class Counters(Struct, frozen=True):
    """The work that a node has done since its process started. CPU times are in seconds."""

    signatures_verified: int = 0
    fsyncs: int = 0
    cpu_seconds: float = 0.0
    policy_cpu_seconds: float = 0.0
    blocks: int = 0
    decisions: int = 0


class VoterState(Struct, frozen=True):
    """The state of a voter as the responding node observes it. `silent_ms` is the time since its last message."""

    id: Name
    address: str
    reachable: bool
    height: int
    audit_size: int
    audit_head: str
    weight: int
    silent_ms: int


MAX_OVERDUE_CLIENTS: Final = 8


class OverdueClient(Struct, frozen=True):
    """A client that still calls a node with a TLS certificate that it should have renewed."""

    name: Name
    expires_ms: Number


class PinnedKey(Struct, frozen=True):
    """A client key that may cast a node's vote."""

    name: Name
    key_digest: Digest


class FollowedGroup(Struct, frozen=True):
    """A group of approvers that a node follows.

    The node votes when `approve` approvers in `group` have approved, or when `reject` have rejected. It does so on
    governance proposals only if `changes` is set.
    """

    group: str
    approve: int
    reject: int
    changes: bool = False
    in_file: bool = False
    """Whether a policy file names the group. Such a group decides only on calls and grants."""

    def required_domains(self, max_faulty: int) -> int:
        """Return the number of trust domains that the approvals must span. Only a file can choose fewer than f + 1."""
        return min(self.approve, max_faulty + 1) if self.in_file else max_faulty + 1


class ToolApprovers(Struct, frozen=True):
    """The `approvers` key of a table in a policy file. `tool` is the table's name, which can be a pattern."""

    tool: str
    approvers: FollowedGroup


class FileApprovers(Struct, frozen=True):
    """The `approvers` keys of the policy file for `agents`. The default file has the agent `*`."""

    agents: tuple[str, ...]
    tools: tuple[ToolApprovers, ...]
    approvers: FollowedGroup | None = None
    """The key at the top of the file."""

    @property
    def by_table(self) -> dict[str, FollowedGroup]:
        """The group of each key by the name of its table, which is empty for the top of the file."""
        return ({"": self.approvers} if self.approvers else {}) | {table.tool: table.approvers for table in self.tools}


class ApproverPolicy(Struct, frozen=True):
    """The approvers that a node follows."""

    default: FollowedGroup | None = None
    """The group of the node's `[policy]` table."""
    files: tuple[FileApprovers, ...] = ()
    """All policy files if any of them has an `approvers` key, and otherwise none."""

    @property
    def groups(self) -> list[FollowedGroup]:
        """Every group that the node follows on some proposal."""
        in_files = (followed for file in self.files for followed in file.by_table.values())
        return list(dict.fromkeys(filter(None, (self.default, *in_files))))


class Backlog(Struct, frozen=True):
    """The number of waiting items in a queue, and the time for which the oldest has waited."""

    count: int = 0
    oldest_ms: int = 0


class FailedVote(Struct, frozen=True):
    """A proposal that lacks a node's vote because the node's policy has failed on it."""

    proposal_id: ProposalId
    error: str
    """What the policy did, such as "raised ConnectionError at my_voter.py:7". It does not quote the evidence."""


class PolicyInfo(Struct, frozen=True):
    """The policy that a node runs, according to that node."""

    kind: str
    checks: tuple[str, ...] = ()
    digest: str = ""
    """A short digest of the active policy: its settings, its files and its Python modules."""
    loaded_ms: int = 0
    pending_change: bool = False
    """Whether a file of the policy was edited, so that it differs from the active policy."""
    changed_files: tuple[str, ...] = ()
    load_error: str = ""
    """The error of the last reload, if the reload failed and its files are still not active."""
    recent_errors: int = 0
    """The number of evaluations in which the active policy failed during the last five minutes."""
    last_error: str = ""
    restart_keys: tuple[str, ...] = ()
    """The keys of config.toml that were edited and take effect only when the node restarts."""
    shadow_agents: tuple[str, ...] = ()
    """The agents whose policy files are in shadow mode. "*" stands for the agents of the default file."""
    limits: tuple[str, ...] = ()
    """A digest of each enforced limit. Voters agree on a limit's charges if they have the same digest."""
    confirming_agents: tuple[str, ...] = ()
    """The agents whose policy files have `confirm = true`, in the form of `shadow_agents`."""
    voter: str = ""
    """The voter function as "module:function", if the policy has one."""
    shared_digest: str = ""
    """Like `digest`, but without the voter function, which is the only part in which voters should differ."""
    failed_votes: tuple[FailedVote, ...] = ()
    """Up to 100 proposals on which the policy has failed: the open ones, and then those decided in the last minutes."""


class PolicyReload(Struct, frozen=True):
    """The result of reloading a node's policy."""

    node_id: Name
    policy: PolicyInfo
    previous_digest: str
    new_limits: tuple[str, ...] = ()
    """The names of the limits that start from zero."""


class ClusterStatus(Struct, frozen=True):
    """The status of the cluster from the point of view of the node `node_id`."""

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
    voters: Annotated[tuple[VoterState, ...], Meta(max_length=MAX_VOTERS)]
    pending_commands: int
    counters: Counters
    version: str
    signing_disabled_reason: str = ""
    """The reason why this node does not sign, or an empty string."""
    suspected: str = ""
    """The reason why this node suspects that the coordinator is faulty, or an empty string."""
    can_progress: bool = True
    """Whether this node is in contact with a commit quorum of voters, counting itself."""
    clock_ms: int = 0
    certificate_expires_ms: int = 0
    clock_skew_ms: int = 0
    """The minimum amount by which the node's clock is ahead of this host's (negative if behind). Set by `survey`."""
    approver_policy: ApproverPolicy | None = None
    pinned_keys: tuple[PinnedKey, ...] = ()
    """The names in the TLS certificates that may cast this voter's vote remotely. "*" means every operator."""
    unrecorded_votes: Backlog = Backlog()
    """This node's votes on open proposals that have not reached the audit log."""
    missing_evidence: Backlog = Backlog()
    """The open proposals that this node's policy cannot evaluate, because the node lacks their evidence."""
    status_list_age_ms: int = 0
    """The age of the newest status list that this node can prove, at most its uptime. Negative if it is ahead."""
    max_status_list_age_ms: int = 0
    """The status list age above which gates block all agents, from the voting rules."""
    policy: PolicyInfo | None = None
    """The policy of this node's voter."""
    certificate_lifetime_ms: int = 0
    """The time from the issuing of this node's TLS certificate to its expiry."""
    renewal_error: str = ""
    """The reason why the automatic renewal of this node's TLS certificate is failing, or an empty string."""
    revocation_digest: str = ""
    """A digest of the entries of this node's revocation list, or an empty string if it has none."""
    volume_shortfall_bytes: int = 0
    """The space that this node's volume lacks for the voting rule `audit_log_mib`, or 0."""
    overdue_clients: Annotated[tuple[OverdueClient, ...], Meta(max_length=MAX_OVERDUE_CLIENTS)] = ()
    """The recent callers that should have renewed their TLS certificates, the longest overdue first."""
    has_outdated_backup: bool = False
    """Whether this node is the only voter, and its newest complete backup is from an earlier epoch."""

    def voter(self, voter_id: str) -> VoterState | None:
        """Return the state that the node reports for a voter, or None if the node does not list the voter."""
        return next((voter for voter in self.voters if voter.id == voter_id), None)


class VoterInfo(Struct, frozen=True):
    """A voter, as recorded in the audit log.

    `incarnation` identifies the storage with which the voter rejoined after a restore, and is empty for its original
    storage. A `faulty` voter has equivocated, as proven by the audit entry `equivocation_entry`, and its votes count as
    abstentions.
    """

    id: Name
    address: str
    public_key: bytes
    weight: int
    incarnation: str = ""
    faulty: bool = False
    equivocation_entry: int = 0


class ExecutorInfo(Struct, frozen=True):
    """An executor of the current epoch.

    `requested_ms` is the time at which it last requested the status list from this node, or 0 if it has not done so
    since the node started.
    """

    id: Name
    public_key: bytes
    requested_ms: int = 0


class Membership(Struct, frozen=True):
    """The voters and executors of an epoch, and the approved voters that have not joined yet.

    The voters are listed in the order in which they become coordinator.
    """

    epoch: int
    base_height: int
    voters: tuple[VoterInfo, ...]
    executors: tuple[ExecutorInfo, ...] = ()
    pending_voters: tuple[VoterInfo, ...] = ()


class DeviceInfo(Struct, frozen=True):
    """A device with which an approver signs. `trust_domains` can use its key or could have created it."""

    key: bytes
    label: Name
    trust_domains: tuple[str, ...]


class ApproverInfo(Struct, frozen=True):
    """An enrolled approver with their devices and groups. Their next device change must include `sequence`."""

    name: Name
    devices: tuple[DeviceInfo, ...]
    sequence: Number
    groups: tuple[str, ...]


class Approvers(Struct, frozen=True):
    """The enrolled approvers, sorted by name."""

    items: tuple[ApproverInfo, ...]


class StatementInfo(Struct, frozen=True):
    """The result of submitting a statement that an approver signed, such as a vote or a device change.

    It identifies the audit entry that contains the statement, and the proposal that the statement is about, if any.
    """

    proposal_id: str
    entry: int


# Requests


class Request(Struct, Generic[T], frozen=True):
    """The base class of all requests. `T` is the response type."""


class ProposeRequest(Request[ProposalInfo], frozen=True):
    """A request to create a proposal."""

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
    restriction: Restriction | None = None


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


class SubmitStatementRequest(Request[StatementInfo], frozen=True):
    """A request to add an approver's signed vote or device change to the audit log.

    The signed statement is in canonical JSON.
    """

    statement: Annotated[bytes, Meta(max_length=8 * MAX_TEXT)]


class ProposeGrantRequest(Request[ProposalInfo], frozen=True):
    """A request to propose a grant."""

    request_id: Name
    salt: Salt
    grant: Grant


class RevokeGrantRequest(Request[ProposalInfo], frozen=True):
    """A request that the receiving node's voter revoke a grant."""

    proposal_id: ProposalId


class ListGrantsRequest(Request[GrantPage], frozen=True):
    """A request for one page of the grants in force."""

    after: Number = 0
    page_size: PageSize = DEFAULT_PAGE_SIZE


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


class ListHoldsRequest(Request[Holds], frozen=True):
    """A request for the holds on an agent and on its parents."""

    target: Text


class ListHeldAgentsRequest(Request[HeldAgents], frozen=True):
    """A request for one page of the agents that have a hold with `action` in force, or else a pending hold.

    With `names`, it is a request for the holds on exactly those agents.
    """

    action: Literal["quarantine", "terminate", "restrict"] | None = None
    prefix: Text = ""
    after: Text = ""
    page_size: PageSize = 0
    names: AgentNames = ()


class GetAgentRequest(Request[AgentRecord], frozen=True):
    """A request for the holds and the pending calls of one agent."""

    name: Text


class ListSeenAgentsRequest(Request[SeenAgents], frozen=True):
    """A request for one page of the agents that a voter has seen calling, or for exactly the agents in `names`."""

    prefixes: AgentNames = ()
    after: Text = ""
    page_size: PageSize = 0
    names: AgentNames = ()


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


class ListEntriesRequest(Request[EntryPage], frozen=True):
    """A request for one page of audit entries, optionally of one event type."""

    from_sequence: Number = 0
    page_size: PageSize = 0
    event_type: Annotated[str, Meta(max_length=64)] = ""
    before: Number = 0


class GetHeadRequest(Request[AuditHead], frozen=True):
    """A request for the length and the latest hash of the node's audit log."""


class ListEpochsRequest(Request[EpochPage], frozen=True):
    """A request for the proofs of the epoch changes since `from_epoch`."""

    from_epoch: Number = 0


class GetStatusListFileRequest(Request[StatusListFile], frozen=True):
    """A request for one of the files that make up the status list.

    A request for the head file, which refers to all other files, can wait until that file changes (long polling).
    """

    name: Annotated[str, Meta(max_length=100)]
    if_none_match: Annotated[str, Meta(max_length=64)] = ""
    wait_ms: Number = 0


class VerifyChainRequest(Request[ChainVerification], frozen=True):
    """A request for the node to check its own audit log for corruption."""


class ExportChainRequest(Request[ExportChunk], frozen=True):
    """A request to stream the whole audit log as the lines of an export file."""


MAX_APPROVAL_WAIT_MS: Final = 20_000


class RequestApprovalRequest(Request[ApprovalStatus], frozen=True):
    """A request to decide a tool call, which waits up to `wait_ms` for the decision. `permit` has the verdicts."""

    permit: Annotated[bytes, Meta(max_length=256 * 1024)]
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_APPROVAL_WAIT_MS)] = 0


class WithdrawApprovalRequest(Request[ApprovalStatus], frozen=True):
    """A request to withdraw a pending tool call. `key` is the preimage of the permit request's withdrawal hash."""

    permit: Annotated[bytes, Meta(max_length=256 * 1024)]
    key: Annotated[str, Meta(pattern=r"\A[!-~]{1,128}\Z")]


class ProbePermitRequest(Request[PermitProbe], frozen=True):
    """A request to pass a probe through the clock check, the policy, the verdict log and the signature."""

    nonce: Name
    requested_ms: Number
    clock_skew_ms: Number = 0


class ListVerdictsRequest(Request[VerdictPage], frozen=True):
    """A query of a voter's verdict log by time range, agent (including sub-agents), conversation, tool and verdict.

    A filter that is 0 or empty matches every verdict.
    """

    page_size: PageSize = 0
    position: Number = 0
    since_ms: Number = 0
    until_ms: Number = 0
    agent: Text = ""
    tool: Text = ""
    values: Annotated[tuple[Literal["allow", "deny", "review", "error"], ...], Meta(max_length=4)] = ()
    is_forward: bool = False
    only_rejected_reviews: bool = False
    conversation: ConversationId = ""


class FindCallsRequest(Request[FoundCalls], frozen=True):
    """A request for a voter's verdicts on tool calls, and for the reviews of those calls."""

    calls: Annotated[tuple[CallKey, ...], Meta(max_length=MAX_PAGE_SIZE)]


class ListLimitsRequest(Request[LimitList], frozen=True):
    """A request for the use of the limits in a node's policy files."""


class CountVerdictsRequest(Request[VerdictHistogram], frozen=True):
    """A request for the numbers of a voter's verdicts in `buckets` consecutive periods."""

    start_ms: Number
    bucket_minutes: Annotated[int, Meta(ge=1, lt=2**32)]
    buckets: Annotated[int, Meta(ge=1, le=MAX_PAGE_SIZE)]


class ProveVerdictsRequest(Request[VerdictProofs], frozen=True):
    """A request for verdicts of a voter, with the proofs that they are in the audit log."""

    numbers: Annotated[tuple[Number, ...], Meta(max_length=DEFAULT_PAGE_SIZE)]


class GetStatusRequest(Request[ClusterStatus], frozen=True):
    """A request for the status of the cluster from the node's point of view."""


class ListVotersRequest(Request[Membership], frozen=True):
    """A request for the voters and executors of the current epoch."""


class ListApproversRequest(Request[Approvers], frozen=True):
    """A request for the enrolled approvers."""


class ReloadPolicyRequest(Request[PolicyReload], frozen=True):
    """A request that the node load its policy again from its own files."""


def approver_policies(statuses: Mapping[str, ClusterStatus]) -> dict[str, ApproverPolicy]:
    """Return the approver policy of each node that reports one."""
    return {node: status.approver_policy for node, status in statuses.items() if status.approver_policy}


def shadow_agents(statuses: Iterable[ClusterStatus]) -> list[str]:
    """Return the agents that any node reports as in shadow mode, so that no node can conceal one."""
    return sorted({agent for status in statuses if status.policy for agent in status.policy.shadow_agents})

"""The messages that search a voter's log of verdicts, and prove its entries (`PermitService`).

A verdict is one voter's signed answer about a tool call. Ordinary calls do not enter the audit log, so each node keeps
its own log of recent verdicts, and `acp permits` and the console combine the answers of several nodes.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct

from replication._util.codec import Digest, Name, Number
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE
from replication._util.search import MAX_SEARCH_LENGTH
from replication.api.messages.common import AgentNames, PageSize, Request
from replication.consensus.model import Decision
from replication.protocol.schema.fields import ProposalId, Text
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.tool_calls.call_details import CallDetails, ConversationId
from replication.protocol.schema.tool_calls.explanations import Explanation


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
    """One page of the agents that a voter has seen calling, sorted by name, each directly before its sub-agents."""

    items: Annotated[tuple[SeenAgent, ...], Meta(max_length=MAX_PAGE_SIZE)]
    has_more: bool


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
    """A verdict number above every verdict that the node has deleted, or 0 if it has deleted none."""
    retention_ms: Number = 0
    """How long the node keeps the verdicts of the account (an agent at one sidecar) that takes the most space.

    This is an estimate from the growth of the log so far.
    """
    omits_arguments: bool = False
    """Whether the node's setting `permits.log_arguments` is false."""
    is_searched: bool = False
    """Whether the node has applied the request's `words`."""
    reached_ms: Number = 0
    """The time of the verdicts at which the node stopped looking before the page was full, or 0."""
    verified: ClassVar[bool] = False
    """Always False, because this is what one node says about itself."""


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
    """Verdicts with their proofs. Each excerpt is the verifier's `LogExcerpt` in canonical JSON."""

    excerpts: Annotated[tuple[bytes, ...], Meta(max_length=DEFAULT_PAGE_SIZE)]
    checkpoint: bytes = b""
    """The `EpochProof` of the node's checkpoint, if it has one. Older Merkle roots are only in the archives."""


class ListSeenAgentsRequest(Request[SeenAgents], frozen=True):
    """A request for one page of the agents that a voter has seen calling, or for exactly the agents in `names`."""

    prefixes: AgentNames = ()
    after: Text = ""
    page_size: PageSize = 0
    names: AgentNames = ()
    inherits: Text = ""


class ListVerdictsRequest(Request[VerdictPage], frozen=True):
    """A query of a voter's verdict log by time range, agent (including sub-agents), conversation, tool and verdict.

    A filter that is 0 or empty matches every verdict.
    """

    page_size: PageSize = 0
    position: Number = 0
    """The `next` value of the previous page, or 0 for the first page."""
    since_ms: Number = 0
    until_ms: Number = 0
    agent: Text = ""
    tool: Text = ""
    values: Annotated[tuple[Literal["allow", "deny", "review", "error"], ...], Meta(max_length=4)] = ()
    is_forward: bool = False
    """Whether the oldest verdicts come first. By default, the newest do."""
    only_rejected_reviews: bool = False
    """Whether the value "review" matches only the calls that the approvers have rejected."""
    conversation: ConversationId = ""
    words: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""
    """The text of a `Search`. The module `searches` says what it finds."""


class FindCallsRequest(Request[FoundCalls], frozen=True):
    """A request for a voter's verdicts on tool calls, and for the reviews of those calls."""

    calls: Annotated[tuple[CallKey, ...], Meta(max_length=MAX_PAGE_SIZE)]


class CountVerdictsRequest(Request[VerdictHistogram], frozen=True):
    """A request for the numbers of a voter's verdicts in `buckets` consecutive periods."""

    start_ms: Number
    bucket_minutes: Annotated[int, Meta(ge=1, lt=2**32)]
    buckets: Annotated[int, Meta(ge=1, le=MAX_PAGE_SIZE)]


class ProveVerdictsRequest(Request[VerdictProofs], frozen=True):
    """A request for verdicts of a voter, with the proofs that they are in the audit log."""

    numbers: Annotated[tuple[Number, ...], Meta(max_length=DEFAULT_PAGE_SIZE)]

"""The messages about agents and the holds on them, such as quarantines (`VotingService`)."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from replication._util.codec import Name, Number
from replication._util.limits import parse_proposal_id
from replication.api.messages.common import AgentNames, PageSize, Request
from replication.protocol.schema.fields import ProposalId, Text
from replication.protocol.schema.restrictions import Restriction

MAX_REASON_LENGTH: Final = 300
"""The number of characters of a hold's reason that a response contains. The proposal has the whole evidence."""


class HoldInfo(Struct, frozen=True):
    """A quarantine, terminate or restrict that is in force, or that is still being voted on (`pending`)."""

    proposal_id: ProposalId
    action: Literal["quarantine", "terminate", "restrict"]
    target: str
    pending: bool
    restriction: Restriction | None = None

    @property
    def number(self) -> int:
        """The number of the hold's proposal."""
        return parse_proposal_id(self.proposal_id)


class Holds(Struct, frozen=True):
    """The holds on an agent and on its parent agents.

    The agent's own holds come first, then those of each parent, nearest first. Holds on the same agent are listed
    oldest proposal first, followed by those in force on other spellings of its name.
    """

    items: tuple[HoldInfo, ...]
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class TypedReason(Struct, frozen=True):
    """The reason that a person gave with an approval. `author` is a voter, or an approver such as "@anna"."""

    author: str
    requested_by: str
    text: Annotated[str, Meta(max_length=MAX_REASON_LENGTH)]


class HoldDetail(HoldInfo, frozen=True, kw_only=True):
    """A hold with its origin. `requested_by`, `is_automatic` and `reason` are the proposer's claims."""

    since_ms: Number
    """The time of the approval, or of the proposal if the hold is pending."""
    proposer: Name
    requested_by: str = ""
    is_automatic: bool = False
    reason: Annotated[str, Meta(max_length=MAX_REASON_LENGTH)] = ""
    is_evidence_missing: bool = False
    typed_reasons: tuple[TypedReason, ...] = ()
    is_from_genesis: bool = False
    """Whether the hold comes from the genesis file. `reason` then names its origin."""


class HeldAgent(Struct, frozen=True):
    """An agent with its own holds: those in force first, strictest first. `omitted` counts the holds not listed.

    The holds that reach it from other spellings of its name follow.
    """

    name: str
    holds: tuple[HoldDetail, ...]
    omitted: Number = 0


class HeldAgents(Struct, frozen=True):
    """One page of agents that have holds, sorted by name with each agent directly before its sub-agents."""

    items: tuple[HeldAgent, ...]
    has_more: bool
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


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
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class ListHoldsRequest(Request[Holds], frozen=True):
    """A request for the holds on an agent and on its parents."""

    target: Text


class ListHeldAgentsRequest(Request[HeldAgents], frozen=True):
    """A request for one page of the agents that have a hold with `action` in force.

    Without `action`, it lists the agents that have a pending hold. With `names`, it is a request for the holds on
    exactly those agents.
    """

    action: Literal["quarantine", "terminate", "restrict"] | None = None
    prefix: Text = ""
    after: Text = ""
    page_size: PageSize = 0
    names: AgentNames = ()


class GetAgentRequest(Request[AgentRecord], frozen=True):
    """A request for the holds and the pending calls of one agent."""

    name: Text

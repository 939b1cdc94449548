"""The parts of a `ProposalInfo` that describe a call in review or a grant (`VotingService`)."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from replication._util.codec import Name
from replication.protocol.schema.fields import ProposalId
from replication.protocol.schema.tool_calls.explanations import Explanation
from replication.protocol.schema.tool_calls.grants import Grant


class VerdictInfo(Struct, frozen=True):
    """A voter's signed verdict on the tool call of a permit proposal. `reason` and `explanation` are untrusted."""

    voter_id: Name
    value: Literal["allow", "review"]
    reason: str
    explanation: Explanation | None = None
    explanation_missing: bool = False


class GrantInfo(Struct, frozen=True):
    """A grant, with the ID of its proposal."""

    proposal_id: ProposalId
    grant: Grant


class GrantOffer(Struct, frozen=True):
    """A grant without an end time that would remove a finding on a pending call, and the open proposals for it."""

    grant: Grant
    proposed: tuple[GrantInfo, ...] = ()

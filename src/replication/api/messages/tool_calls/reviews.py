"""The parts of a `ProposalInfo` that describe a call in review or a grant (`VotingService`).

A *grant* is a remembered approval of one value, such as an email address, until a date.
"""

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
    """A grant that an approver could propose, because it would remove one of the voters' objections to a pending call.

    `grant` has no end time yet, because the approver chooses it. `proposed` lists the open proposals that already ask
    for a grant of the same value.
    """

    grant: Grant
    proposed: tuple[GrantInfo, ...] = ()

"""The Limit invariant, computed from the audit log without any of the product's code for limits.

A test makes each call as a sub-agent that is named after the amount, such as `refunds/300`. The check therefore needs
no evidence, which a node may lack or erase.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from agent_consensus.calls import ToolCall
from replication._util.codec import encode
from replication.schema.records import Proposal, Tally

LIMITED_AGENT: Final = "refunds"

AMOUNTS: Final = (150, 300, 450, 600)
"""Amounts for calls that race. No sum of them fills a limit, so a call for 1 always fits."""


@dataclass(frozen=True)
class SumLimit:
    """A limit on the sum of a tool's argument `amount`."""

    tool: str
    window_seconds: int
    exceeded: str = "deny"
    max: int = 1000

    @property
    def table(self) -> str:
        """The tool's table in a policy file."""
        limit = f'sum = "args.amount", max = {self.max}, window = "{self.window_seconds}s"'
        return f'[tools.{self.tool}]\ncontent = ["amount"]\nlimit = {{ {limit}, exceeded = "{self.exceeded}" }}\n'

    def call(self, amount: int, key: str = "") -> ToolCall:
        """Return a call that `LimitInvariant` can count."""
        arguments = encode({"amount": amount})
        return ToolCall(agent=f"{LIMITED_AGENT}/{amount}", tool=self.tool, arguments=arguments, idempotency_key=key)


class CountedCall(NamedTuple):
    """An approved call. `is_excess` says that approvers knowingly exceeded the limit."""

    proposal_id: str
    amount: int
    approved_ms: int
    is_excess: bool


@dataclass
class LimitInvariant:
    """The approved calls under one limit. All times are block times.

    Attributes:
        fullest: The largest total that any call has met.
    """

    limit: SumLimit
    max_faulty: int
    calls: list[CountedCall] = field(default_factory=list)
    fullest: int = 0

    def add(self, proposal_id: str, proposal: Proposal, tally: Tally, time_ms: int) -> list[str]:
        """Count the next finished proposal of any kind, and return the violations.

        The fullest window always ends at an approval, so this checks every window. An excess takes room only from the
        calls that are proposed after its approval.
        """
        account, _, amount = proposal.target.partition("/")
        if proposal.call is None or (account, proposal.call.tool) != (LIMITED_AGENT, self.limit.tool):
            return []
        if tally.decision != "approved":
            return []
        has_approver = any(approval.value == "approve" for approval in tally.approvals.values())
        warnings = sum(verdict.excess for verdict in proposal.call.verdicts.values())
        is_excess = self.limit.exceeded == "review" and has_approver and warnings > self.max_faulty
        self.calls.append(CountedCall(proposal_id, int(amount), time_ms, is_excess))
        if is_excess:
            return []
        start_ms = time_ms - 1000 * self.limit.window_seconds
        in_window = [call for call in self.calls if call.approved_ms > start_ms]
        counted = [call for call in in_window if not call.is_excess or call.approved_ms < tally.proposed_ms]
        total = sum(call.amount for call in counted)
        self.fullest = max(self.fullest, total)
        if total <= self.limit.max:
            return []
        parts = ", ".join(f"{call.amount} in {call.proposal_id}" for call in counted)
        return [f"{self.limit.tool} totals {total} of {self.limit.max} within {self.limit.window_seconds} s: {parts}"]

    def repair_clock(self, time_ms: int) -> None:
        """Lower the false times to the time of a clock repair, which must make no limit forget a call."""
        self.calls = [call._replace(approved_ms=min(call.approved_ms, time_ms)) for call in self.calls]

"""The cluster's decision on each tool call, which `acp permits` derives from the voters' verdict logs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from replication._util.escape import concat
from replication._util.plural import pluralize
from replication.permits.objections import OBJECTIONS
from replication.schema.permits import PermitVerdict, VerdictValue, combined_verdict
from replication.ui.text.calls import render_name
from replication.verify import EpochChain
from replication.verify.permits import AuditedVerdict

MAX_SUMMARY_TOOLS: Final = 5

UNKNOWN: Final = "unknown"
"""The decision on a call for which too few verdicts are available."""


@dataclass(frozen=True, slots=True)
class DecidedCall:
    """One tool call with the verdicts on it.

    Attributes:
        is_shadow: Whether the voters were in shadow mode.
        values: The value that each voter signed, or in shadow mode would have signed.
        decision: The result of the quorum rule for `values`, or `UNKNOWN`.
    """

    verdicts: list[AuditedVerdict]
    is_shadow: bool
    values: list[tuple[str, VerdictValue]]
    decision: str

    @property
    def call(self) -> PermitVerdict:
        """A verdict that identifies the call."""
        return self.verdicts[0].verdict

    @property
    def outvoted(self) -> list[str]:
        """The voters that objected to the call although a quorum allowed it."""
        is_allowed = self.decision == VerdictValue.ALLOW
        return sorted({voter for voter, value in self.values if is_allowed and value in OBJECTIONS})

    @property
    def label(self) -> list[str]:
        """The lines of the table cell that shows the decision."""
        decision = self.decision
        if self.is_shadow:
            decision = f"shadow: {decision}" if decision in (UNKNOWN, VerdictValue.ERROR) else f"would {decision}"
        return [decision, "OUTVOTED"] if self.outvoted else [decision]

    def document(self) -> dict[str, object]:
        """Return the call as `--json` prints it."""
        call = self.call
        subject = {"request": call.request, "requested_ms": call.requested_ms, "agent": call.agent, "tool": call.tool}
        return {**subject, "decision": self.decision, "shadow": self.is_shadow, "outvoted": self.outvoted}


def decide_calls(verdicts: Iterable[AuditedVerdict], epochs: EpochChain) -> list[DecidedCall]:
    """Group verdicts by tool call, oldest first, and apply the quorum rule of the epoch of each call."""
    by_call = defaultdict[object, list[AuditedVerdict]](list)
    for item in sorted(verdicts, key=lambda item: (item.verdict.requested_ms, item.voter, -item.verdict.number)):
        by_call[item.verdict.subject].append(item)
    return [_decide(items, epochs) for items in by_call.values()]


def _decide(verdicts: list[AuditedVerdict], epochs: EpochChain) -> DecidedCall:
    epoch = epochs.epochs[sum(end.time_ms < verdicts[0].verdict.requested_ms for end in epochs.ends)]
    # Outside shadow mode, a Byzantine voter must not be able to present its `allow` as an objection.
    in_shadow = {item.voter for item in verdicts if item.verdict.shadow is not None}
    is_shadow = len(in_shadow) > (0 if epoch.rules.shadow_mode else epoch.max_faulty)
    values = [(item.voter, item.verdict.opinion if is_shadow else item.verdict.value) for item in verdicts]
    first_values = {voter: value for voter, value in values if voter in epoch.ids}
    decision = combined_verdict(first_values.values(), epoch.n, epoch.quorum)
    return DecidedCall(verdicts, is_shadow, values, UNKNOWN if decision is None else decision.value)


def summary_document(calls: Sequence[DecidedCall]) -> dict[str, object]:
    """Return the numbers of calls by decision, and of outvoted objections by voter."""
    return {
        "calls": len(calls),
        "decisions": Counter(call.decision for call in calls if not call.is_shadow),
        "shadow_decisions": Counter(call.decision for call in calls if call.is_shadow),
        "outvoted": Counter(voter for call in calls for voter in call.outvoted),
    }


def summary_lines(calls: Sequence[DecidedCall]) -> Iterator[str]:
    """Summarize what the cluster would have decided in shadow mode, and the outvoted objections."""
    if shadow := [call for call in calls if call.is_shadow]:
        counts = Counter(call.decision for call in shadow)
        others = counts[VerdictValue.ERROR] + counts[UNKNOWN]
        yield (
            f"Of {pluralize(len(shadow), 'call')} in shadow mode, the cluster would have allowed "
            f"{counts[VerdictValue.ALLOW]}, sent {counts[VerdictValue.REVIEW]} to review and denied "
            f"{counts[VerdictValue.DENY]}.{f' Too few voters evaluated the other {others}.' if others else ''}"
        )
        tools = Counter(call.call.tool for call in shadow if call.decision in OBJECTIONS)
        for tool, count in tools.most_common(MAX_SUMMARY_TOOLS):
            yield concat(f"  {count} not allowed: ", render_name(tool))
    if voters := Counter(voter for call in calls for voter in call.outvoted):
        counted = ", ".join(f"{count} by {voter}" for voter, count in sorted(voters.items()))
        yield f"Outvoted objections in {pluralize(len(calls), 'call')}: {counted}."

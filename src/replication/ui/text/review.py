"""Selects what an approver reads about a pending call: the user's request, the quoted sources and the findings.

Each voter explains why it sent the call to review, but a faulty voter could write an explanation that misleads the
approver. `collect_grounds` therefore splits the explanations into items, and separates the items that more than f
voters signed from the rest. Each item counts its own signers, so voters with different policies still confirm what
they have in common. The console and notifications show the resulting `Grounds`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from agent_consensus.formats.escape import Escaped, concat
from replication._util.grouping import group_by_key
from replication.api.messages.tool_calls.reviews import VerdictInfo
from replication.protocol.schema.tool_calls.explanations import FindingRecord, Passage
from replication.ui.text.calls import render_name
from replication.ui.text.findings import MISSING_FINDINGS, UNQUOTED, describe_cause, describe_omissions, quote_shortened

_POLICY_CHECKS: Final = {"rule": "Policy rule", "limit": "Limit", "policy": "Policy"}
_CHECK_LABELS: Final = _POLICY_CHECKS | {"sql": "SQL check"}


class ReviewKind(Enum):
    """The main reason why a proposal waits for a human. The kinds that need the closest look come first."""

    UNTRUSTED = "untrusted"
    SUSPECTED = "suspected"
    UNCONFIRMED = "unconfirmed"
    CHECK = "check"
    NO_ORIGIN = "no-origin"
    POLICY = "policy"
    PROPOSAL = "proposal"

    @property
    def label(self) -> str:
        """The words for a badge or a filter."""
        return {
            ReviewKind.UNTRUSTED: "Value from untrusted text",
            ReviewKind.SUSPECTED: "Possibly from untrusted text",
            ReviewKind.UNCONFIRMED: "Reason not confirmed",
            ReviewKind.CHECK: "Flagged by a check",
            ReviewKind.NO_ORIGIN: "No trusted origin",
            ReviewKind.POLICY: "Policy requires approval",
            ReviewKind.PROPOSAL: "Proposal",
        }[self]

    @property
    def category(self) -> ReviewKind:
        """The kind for sorting, filters and colors.

        `SUSPECTED` counts as `UNTRUSTED`, because an attacker can turn one into the other by respelling a value.
        """
        return ReviewKind.UNTRUSTED if self is ReviewKind.SUSPECTED else self

    @property
    def rank(self) -> int:
        """The position in a sorted list, starting at 0."""
        return list(ReviewKind).index(self.category)


@dataclass(slots=True)
class Grounds:
    """The items that a group of voters signed about a call.

    Attributes:
        voters: The voters that signed at least one of the items.
        first_requests: The user's first message, if it differs from the latest.
        requests: The user's latest message, if the conversation has one.
        passages: The quoted sources.
        values: The findings on values without a trusted origin.
        findings: All other findings.
        reasons: The reasons of verdicts without findings, such as those that a restriction causes.
        gaps: Sentences about what is not shown.
    """

    voters: list[str] = field(default_factory=list)
    first_requests: list[str] = field(default_factory=list)
    requests: list[str] = field(default_factory=list)
    passages: list[Passage] = field(default_factory=list)
    values: list[FindingRecord] = field(default_factory=list)
    findings: list[FindingRecord] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)

    @property
    def kind(self) -> ReviewKind:
        """The main reason for the review, according to these items."""
        checks = {finding.check for finding in (*self.values, *self.findings)}
        if any(finding.source for finding in self.values):
            return ReviewKind.UNTRUSTED
        if self.values and (self.passages or self.gaps):
            return ReviewKind.SUSPECTED
        if checks - {"origin", *_POLICY_CHECKS}:
            return ReviewKind.CHECK
        if "origin" in checks:
            return ReviewKind.NO_ORIGIN
        has_all_findings = all(gap.startswith(UNQUOTED) for gap in self.gaps)
        return ReviewKind.POLICY if (checks or self.reasons) and has_all_findings else ReviewKind.UNCONFIRMED

    def describe_source(self, finding: FindingRecord) -> str:
        """Say where one of `values` came from, in the words that follow the value."""
        # The first clause of the reason says less than these words.
        detail = "".join(f" {_sentence(clause)}" for clause in finding.reason.split("; ")[1:])
        if finding.source:
            return concat("came from ", finding.source, ".", *map(describe_cause, finding.causes), detail)
        if self._has_marked_part(finding):
            return f"was not found as a whole, but a part appears in the quoted text.{detail}"
        return f"has no known source. It can still come from untrusted text, for example in another spelling.{detail}"

    def _has_marked_part(self, finding: FindingRecord) -> bool:
        return any(part.is_marked and part.text in finding.value for item in self.passages for part in item.parts)


def collect_grounds(verdicts: Sequence[VerdictInfo], max_faulty: int) -> tuple[Grounds, list[Grounds]]:
    """Return what more than `max_faulty` voters signed, and the other items for each group of signers."""
    copies = Counter(verdict.explanation for verdict in verdicts)
    # The most common explanation sets the order, so that one voter cannot rearrange the conversation.
    signers = group_by_key(
        (entry, verdict.voter_id)
        for verdict in sorted(verdicts, key=lambda verdict: -copies[verdict.explanation])
        for entry in dict.fromkeys(_items(verdict))
    )
    confirmed = Grounds()
    others: dict[tuple[str, ...], Grounds] = {}
    for (name, item), voters in signers.items():
        grounds = confirmed if len(voters) > max_faulty else others.setdefault(tuple(voters), Grounds())
        grounds.voters = sorted({*grounds.voters, *voters})
        getattr(grounds, name).append(item)
    return confirmed, list(others.values())


def _items(verdict: VerdictInfo) -> Iterator[tuple[str, object]]:
    """Yield what a verdict signs, each with the attribute of `Grounds` to which it belongs."""
    explanation = verdict.explanation
    if explanation is None:
        if verdict.value == "review":
            yield "reasons", verdict.reason or "No policy decided this call."
        if verdict.explanation_missing:
            yield "gaps", MISSING_FINDINGS
        return
    if explanation.first_user_message:
        yield "first_requests", explanation.first_user_message
    if explanation.user_message:
        yield "requests", explanation.user_message
    for passage in explanation.passages:
        yield "passages", passage
    for finding in explanation.findings:
        yield "values" if finding.check == "origin" and (finding.argument or finding.value) else "findings", finding
    for sentence in describe_omissions(explanation):
        yield "gaps", sentence


def check_label(finding: FindingRecord) -> Escaped:
    """Name what raised a finding, such as "Policy rule" or "secrets check"."""
    return concat(_CHECK_LABELS.get(finding.check) or concat(render_name(finding.check), " check"))


def finding_value(finding: FindingRecord) -> Escaped:
    """Render the value of a finding as the call shows it."""
    is_literal = finding.grantable == "literal" and re.fullmatch(r"[-+.\w]+", finding.value, re.ASCII)
    return Escaped(finding.value) if is_literal else quote_shortened(finding.value)


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."

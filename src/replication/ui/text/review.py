"""What an approver reads about a pending call: the user's request, the quoted sources and the findings.

Each item counts its own signers, so voters with different policies still confirm what they have in common.
"""

from __future__ import annotations

import json
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from itertools import groupby
from typing import Final, NamedTuple

from agent_consensus.formats.escape import Escaped, concat, printable
from replication._util.plural import pluralize
from replication.api.messages import VerdictInfo
from replication.schema.records import MAX_SOURCE_SEARCHES, FindingRecord, Passage
from replication.ui.text.calls import render_name, render_value
from replication.ui.text.findings import MISSING_FINDINGS, quote_shortened
from replication.ui.text.quoting import quote

MAX_LINES: Final = 24
"""The number of lines above which a passage is one paragraph, so that line breaks cannot push text off the screen."""

_MAX_COMBINING_MARKS: Final = 3
_POLICY_CHECKS: Final = {"rule": "Policy rule", "limit": "Limit", "policy": "Policy"}


class ReviewKind(Enum):
    """The main reason why a proposal waits for a human. The kinds that need the closest look come first."""

    UNTRUSTED = "untrusted"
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
            ReviewKind.UNCONFIRMED: "Reason not confirmed",
            ReviewKind.CHECK: "Flagged by a check",
            ReviewKind.NO_ORIGIN: "No trusted origin",
            ReviewKind.POLICY: "Policy requires approval",
            ReviewKind.PROPOSAL: "Proposal",
        }[self]

    @property
    def rank(self) -> int:
        """The position in a sorted list, starting at 0."""
        return list(ReviewKind).index(self)


@dataclass(slots=True)
class Grounds:
    """The items that a group of voters signed about a call.

    Attributes:
        voters: The voters that signed at least one of the items.
        requests: The user's latest message, if the conversation has one.
        passages: The quoted sources.
        values: The findings on values without a trusted origin.
        findings: All other findings.
        reasons: The reasons of verdicts without findings, such as those that a restriction causes.
        gaps: Sentences about what is not shown.
    """

    voters: list[str] = field(default_factory=list)
    requests: list[str] = field(default_factory=list)
    passages: list[Passage] = field(default_factory=list)
    values: list[FindingRecord] = field(default_factory=list)
    findings: list[FindingRecord] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)

    @property
    def kind(self) -> ReviewKind:
        """The first kind that applies."""
        checks = {finding.check for finding in (*self.values, *self.findings)}
        if any(finding.source or self._has_marked_part(finding) for finding in self.values):
            return ReviewKind.UNTRUSTED
        if checks - {"origin", *_POLICY_CHECKS}:
            return ReviewKind.CHECK
        if "origin" in checks:
            return ReviewKind.NO_ORIGIN
        return ReviewKind.POLICY if (checks or self.reasons) and not self.gaps else ReviewKind.UNCONFIRMED

    def describe_source(self, finding: FindingRecord) -> str:
        """Say where one of `values` came from."""
        if finding.source:
            # Only for a source that is labeled as trusted does the reason say more than the kind.
            detail = f" {_sentence(finding.reason)}" if ";" in finding.reason else ""
            return f"Appears in {finding.source}.{detail}"
        if self._has_marked_part(finding):
            return "A part appears in the quoted text. The whole value was not found."
        if len(self.values) > MAX_SOURCE_SEARCHES or self.gaps:
            return "The source is unknown."
        return "No source was found. The model may have composed or reworded this value."

    def _has_marked_part(self, finding: FindingRecord) -> bool:
        return any(part.is_marked and part.text in finding.value for item in self.passages for part in item.parts)


def collect_grounds(verdicts: Sequence[VerdictInfo], max_faulty: int) -> tuple[Grounds, list[Grounds]]:
    """Return what more than `max_faulty` voters signed, and the other items for each group of signers."""
    copies = Counter(verdict.explanation for verdict in verdicts)
    signers: dict[tuple[str, object], list[str]] = {}
    # The most common explanation sets the order, so that one voter cannot rearrange the conversation.
    for verdict in sorted(verdicts, key=lambda verdict: -copies[verdict.explanation]):
        for entry in dict.fromkeys(_items(verdict)):
            signers.setdefault(entry, []).append(verdict.voter_id)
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
    if explanation.user_message:
        yield "requests", explanation.user_message
    for passage in explanation.passages:
        yield "passages", passage
    for finding in explanation.findings:
        yield "values" if finding.check == "origin" and (finding.argument or finding.value) else "findings", finding
    if explanation.omitted_passages:
        yield "gaps", f"Not quoted: {pluralize(explanation.omitted_passages, 'more source')} of these values."
    if explanation.omitted:
        yield "gaps", f"{pluralize(explanation.omitted, 'more finding')} did not fit. Read the whole call."


def check_label(finding: FindingRecord) -> Escaped:
    """Name what raised a finding, such as "Policy rule" or "shell check"."""
    return concat(_POLICY_CHECKS.get(finding.check) or concat(render_name(finding.check), " check"))


def finding_value(finding: FindingRecord) -> Escaped:
    """Render the value of a finding as the call shows it."""
    is_literal = finding.grantable == "literal" and re.fullmatch(r"[-+.\w]+", finding.value, re.ASCII)
    return Escaped(finding.value) if is_literal else quote_shortened(finding.value)


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."


class Run(NamedTuple):
    """A piece of displayed text. `role` is "text", "mark", "break" for a new line, or "gap" for omitted text."""

    role: str
    text: str = ""


def passage_runs(passage: Passage) -> Iterator[Run]:
    """Yield a passage as escaped prose. A marked value follows the stricter rules of a call's arguments."""
    keeps_lines = sum(part.text.count("\n") for part in passage.parts) < MAX_LINES
    for part in passage.parts:
        if part.omitted:
            yield Run("gap", f"{part.omitted:,} {'character' if part.omitted == 1 else 'characters'} not shown")
        elif part.is_marked:
            yield Run("mark", Escaped(quote(part.text)[1:-1]))
        else:
            for number, line in enumerate(re.split(r"\r?\n", part.text) if keeps_lines else [part.text]):
                if number:
                    yield Run("break")
                yield Run("text", prose(line))


def prose(text: str) -> Escaped:
    """Escape invisible characters, and stacks of combining marks that could paint over other lines."""
    pieces = [""]
    for is_mark, group in groupby(text, lambda char: unicodedata.category(char)[0] == "M"):
        run = "".join(group)
        if is_mark and len(run) > _MAX_COMBINING_MARKS:
            pieces.append("")  # `printable` escapes marks that have no letter before them.
        pieces[-1] += run
    return Escaped("".join(map(printable, pieces)))


def passage_arguments(passage: Passage) -> Escaped:
    """Render the arguments of the call that returned a passage, such as `(path="README.md")`, or an empty string."""
    with suppress(ValueError, RecursionError):
        if isinstance(arguments := json.loads(passage.arguments), dict):
            entries = (f"{render_name(name)}={render_value(value)}" for name, value in arguments.items())
            return Escaped(f"({', '.join(entries)})")
    return Escaped(passage.arguments and f"({quote_shortened(passage.arguments)})")

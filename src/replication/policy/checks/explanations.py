"""Fits a policy's findings into the limited space of a verdict's reason and of the explanation for approvers.

The agent gets one line from `reason_for`, and approvers get the values and their sources from `explain`. An attacker
chooses the number, the order and the length of the findings, and could push the important one out of a list that is
simply cut off. Both functions therefore give each kind of finding a turn before they repeat a kind (`fair_order`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final

from replication._util.codec import encode
from replication._util.grouping import group_by_key
from replication._util.limits import truncate_text
from replication._util.turns import in_turns
from replication.policy.checks.findings import Finding
from replication.protocol.schema.masks import mask_text
from replication.protocol.schema.tool_calls.call_details import shorten
from replication.protocol.schema.tool_calls.commands import MAX_REASON
from replication.protocol.schema.tool_calls.explanations import (
    MAX_EXPLANATION_BYTES,
    Explanation,
    FindingRecord,
    Passage,
)
from replication.protocol.schema.tool_calls.grants import MAX_VALUE_BYTES

MAX_NAME_BYTES: Final = 80
MAX_TEXT_BYTES: Final = 300
MAX_USER_MESSAGE_BYTES: Final = 1000

_MAX_CANDIDATES: Final = 128
"""More findings than an explanation can contain, which bounds the work for one call."""


def reason_for(findings: Iterable[Finding]) -> str:
    """Return the reason of a verdict as `check: why; check: why; also check, check`, with the denials first.

    A check of which no finding fits is represented by its name.
    """
    kinds = list(dict.fromkeys((finding.check, finding.reason) for finding in fair_order(findings)))
    explained: list[str] = []
    reason = ""
    for count, (check, why) in enumerate(kinds, 1):
        explained.append(f"{check}: {' '.join(mask_text(why).split())}")
        names = ", ".join(dict.fromkeys(name for name, _ in kinds[count:] if name not in dict(kinds[:count])))
        others = f"; also {names}" if names else ""
        text = "; ".join(explained)
        if len(text + others) > MAX_REASON and reason:
            break
        reason = truncate_text(text, max(MAX_REASON - len(others), MAX_REASON // 4)) + others
    return truncate_text(reason, MAX_REASON)


def fair_order(findings: Iterable[Finding]) -> list[Finding]:
    """Return the distinct findings, ordered so that many findings of one kind cannot displace another kind.

    The order is round-robin: one finding of each check, then a second of each, and so on. Checks that deny come first.
    Each check's own findings are interleaved in the same way by reason, then by argument, and then by source.
    """
    denials_first = sorted(dict.fromkeys(findings), key=lambda finding: not finding.deny)
    return _in_turns_by(denials_first, ("check", "reason", "argument", "source"))


def explain(
    findings: Iterable[Finding],
    user_message: str,
    passages: Sequence[Passage] = (),
    omitted_passages: int = 0,
    first_user_message: str = "",
) -> Explanation:
    """Return as many findings as fit into `MAX_EXPLANATION_BYTES`, with the number of those that do not fit.

    Each pair of a check and a reason gets its room first, then the passages, and then the values. Long texts lose their
    middle, so the caller must already have masked their secrets.
    """
    ordered = fair_order(findings)
    message, first = (shorten(text, MAX_USER_MESSAGE_BYTES) for text in (user_message, first_user_message))
    sources = len(passages) + omitted_passages
    room = MAX_EXPLANATION_BYTES - len(encode(Explanation((), message, len(ordered), (), sources, first)))

    # First, each kind of finding gets a bare record, which has no value.
    kinds = list(dict.fromkeys((finding.check, finding.reason) for finding in ordered))
    bare: dict[tuple[str, str], FindingRecord] = {}
    for kind in kinds[:_MAX_CANDIDATES]:
        record = _record(Finding(*kind))
        if _size(record) <= room:
            bare[kind] = record
            room -= _size(record)

    # Then come as many passages of untrusted text as fit.
    quoted = list(passages)
    while quoted and _passages_size(quoted) > room:
        quoted.pop()
    room -= _passages_size(quoted)

    # The remaining room goes to records with values. The first of each kind replaces the bare record.
    detailed: dict[tuple[str, str], list[FindingRecord]] = {kind: [] for kind in bare}
    for finding in ordered[:_MAX_CANDIDATES]:
        kind = finding.check, finding.reason
        if kind in bare:
            record = _record(finding)
            cost = _size(record) - (0 if detailed[kind] else _size(bare[kind]))
            if cost <= room:
                detailed[kind].append(record)
                room -= cost
    records = tuple(record for kind in bare for record in detailed[kind] or [bare[kind]])
    return Explanation(records, message, len(ordered) - len(records), tuple(quoted), sources - len(quoted), first)


def _passages_size(passages: list[Passage]) -> int:
    return len(encode({"passages": passages})) if passages else 0


def _in_turns_by(findings: list[Finding], fields: Sequence[str]) -> list[Finding]:
    if not fields or len(findings) < 2:
        return findings
    party_of = attrgetter(fields[0])
    groups = group_by_key((party_of(finding), finding) for finding in findings)
    return in_turns((finding for group in groups.values() for finding in _in_turns_by(group, fields[1:])), party_of)


def _record(finding: Finding) -> FindingRecord:
    return FindingRecord(
        check=shorten(finding.check, MAX_NAME_BYTES),
        reason=shorten(finding.reason, MAX_TEXT_BYTES),
        argument=shorten(finding.argument, MAX_NAME_BYTES),
        value=shorten(finding.value, MAX_VALUE_BYTES),
        source=shorten(finding.source, MAX_TEXT_BYTES),
        grantable=finding.grantable,
        causes=finding.causes,
    )


def _size(record: FindingRecord) -> int:
    return len(encode(record)) + len(b",")

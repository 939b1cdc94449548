"""The reason and the excerpt that explain the monitor's findings to agents and approvers."""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import Final

from replication._util.limits import truncate_text
from replication.policy.checks.findings import Finding, Inspection
from replication.schema.records import MAX_REASON
from replication.schema.secrets import mask_text

MAX_EXCERPT: Final = 600
MAX_ARGUMENT_NAME: Final = 32

MAX_REDACTED: Final = 4096
"""The number of characters at the start of a text that are redacted and can appear in an explanation."""

_SECRET_CHARACTERS: Final = string.ascii_letters + string.digits + string.punctuation.replace('"', "")


def main_findings(findings: Sequence[Finding]) -> list[Finding]:
    """Return the most severe finding of each check, with denials first."""
    by_check: dict[str, Finding] = {}
    for finding in sorted(findings, key=lambda finding: not finding.deny):
        by_check.setdefault(finding.check, finding)
    return list(by_check.values())


def reason_for(findings: Sequence[Finding]) -> str:
    """Return `check: why; check: why; also check, check`. A finding that does not fit into a verdict is only named."""
    explained = [f"{finding.check}: {_line(finding.reason)}" for finding in findings]
    others = ""
    for count in range(len(findings), 0, -1):
        names = ", ".join(finding.check for finding in findings[count:])
        others = names and f"; also {names}"
        if len(reason := "; ".join(explained[:count]) + others) <= MAX_REASON:
            return truncate_text(reason, MAX_REASON)
    first = truncate_text("".join(explained[:1]), max(MAX_REASON - len(others), MAX_REASON // 4))
    return truncate_text(first + others, MAX_REASON)


def excerpt_for(findings: Sequence[Finding], inspection: Inspection) -> str:
    """Return the user's request, the origin of each argument and the suspect passage, each on its own line."""
    origins = "; ".join(
        f"{truncate_text(_line(name), MAX_ARGUMENT_NAME)}: {origin}" for name, origin in inspection.origins.items()
    )
    passage = next((finding.value for finding in findings if finding.value), "")
    parts = [("Request: ", _line(inspection.request)), ("Origins: ", origins), ("Passage: ", _line(passage))]
    return _join([(label, text) for label, text in parts if text], "\n", MAX_EXCERPT)


def _line(text: str) -> str:
    """Return the start of a text as one printable line without secrets.

    The beginning of a secret is not recognizable as a secret. The cut that bounds the work therefore drops the word
    that it divides, and the cut to the length of a line follows the redaction.
    """
    if len(text) > MAX_REDACTED:
        text = text[:MAX_REDACTED].rstrip(_SECRET_CHARACTERS) + " ..."
    words = mask_text(text).split(maxsplit=MAX_EXCERPT)
    line = truncate_text(" ".join(words), MAX_EXCERPT)
    return line if line.isprintable() else "".join(sign if sign.isprintable() else "\ufffd" for sign in line)


def _join(parts: Sequence[tuple[str, str]], separator: str, limit: int) -> str:
    """Join labeled texts within `limit` characters. The longest texts are shortened first."""
    room = limit + len(separator) - sum(len(label) + len(separator) for label, _ in parts)
    longest = limit
    for index, length in enumerate(sorted(len(text) for _, text in parts)):
        if length * (len(parts) - index) > room:
            longest = max(room // (len(parts) - index), 1)
            break
        room -= length
    return truncate_text(separator.join(label + truncate_text(text, longest) for label, text in parts), limit)

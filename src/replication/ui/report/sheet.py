"""Writes the proposals of a report as CSV (RFC 4180) for a spreadsheet, with one row for each proposal.

Agents and voters choose much of the text, and a spreadsheet runs a cell that looks like a formula. `as_text` therefore
puts an apostrophe before such text, as OWASP ASVS 5.0 (requirement 1.2.10) specifies.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from agent_consensus.formats.escape import printable
from agent_consensus.formats.names import decode_name
from replication._util.limits import truncate_text
from replication.consensus.approval import APPROVER
from replication.history.labels import VoteLabel
from replication.history.report_sources import ReportInput
from replication.history.summary import ProposalHistory
from replication.protocol.schema.masks import mask_document, mask_text
from replication.ui.html import moment

MAX_CELL: Final = 16_000
"""The length at which text is cut. Excel splits a row whose cell exceeds 32,767 UTF-16 code units."""

_SIGNS: Final = r"=+\-@\uff1d\uff0b\uff0d\uff20"  # Excel accepts the full-width forms in some languages.
_MONTH: Final = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)(?:uary|ruary|ch|il|e|y|ust|t|tember|ober|ember)?"
_NOT_TEXT: Final = re.compile(
    rf"""
    \A(?=[\t\r\n\0] | \s*[{_SIGNS}])
    # Where the list separator is a semicolon, Excel ignores our quotes, and starts a cell at each separator or line.
    | (?<=[;\t\n])(?=(?:[^\S\t\n]|")*[{_SIGNS}])
    # A spreadsheet would turn 007 into 7, and 1/2 into a date.
    | \A(?=[\s.($]*\d[\d\s.,:/%)eET+\-]*\Z)
    # It would also convert true, Mar-1 and 1 March.
    | \A(?i:(?=true\Z | false\Z | {_MONTH}[ /\-]?\d[\d ,/\-]*\Z | \d+[ /\-]?{_MONTH}[\d ,/\-]*\Z))
    """,
    re.VERBOSE,
)
_CONTROLS: Final = re.compile(r"[\0-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""The characters that control a terminal or reorder text, except for tabs and line feeds."""


def as_text(text: str) -> str:
    """Return the content of a cell that shows untrusted text as text, and does no harm if the file is printed."""
    guarded = _NOT_TEXT.sub("'", text.replace("\r\n", "\n"))
    return truncate_text(_CONTROLS.sub(lambda match: printable(match[0]), guarded), MAX_CELL)


def csv_lines(
    report: ReportInput,
    proposals: Iterable[ProposalHistory],
    labels: Mapping[str, VoteLabel] | None = None,
    *,
    for_terminal: bool = False,
) -> Iterator[str]:
    """Yield the header and the row of each proposal, without their line feeds.

    The header starts with a byte order mark, without which Excel does not read UTF-8, and each line ends with a
    carriage return. A terminal gets neither.
    """

    def line(cells: Iterable[str]) -> str:
        buffer = io.StringIO(newline="")
        csv.writer(buffer, quoting=csv.QUOTE_ALL, lineterminator="" if for_terminal else "\r").writerow(cells)
        return buffer.getvalue()

    header = _row(report, ProposalHistory(""), labels)
    yield ("" if for_terminal else "\N{BYTE ORDER MARK}") + line(map(as_text, header))
    for proposal in proposals:
        yield line(_row(report, proposal, labels).values())


def _row(report: ReportInput, proposal: ProposalHistory, labels: Mapping[str, VoteLabel] | None) -> dict[str, str]:
    """Return the cells of a proposal by column. Every voter and approver of the whole log has two columns."""
    successes = [receipt for receipt in proposal.receipts if receipt.outcome == "succeeded"]
    executed_ms = successes[0].time_ms if successes else None
    evidence = mask_document(proposal.evidence)
    cells = {
        "proposal": proposal.id,
        "proposed_utc": _time(proposal.proposed_ms),
        "decided_utc": _time(proposal.decided_ms),
        "action": proposal.action,
        "target": decode_name(proposal.target),
        "tool": proposal.tool,
        "proposer": proposal.proposer,
        "requested_by": proposal.requested_by,
        "decision": proposal.state,
        "cause": proposal.cause,
        "execution": proposal.execution,
        "executed_utc": _time(proposal.decided_ms if proposal.execution == "applied" else executed_ms),
        "receipts": "\n".join(
            f"{item.executor} {item.outcome}: {item.detail}".replace("\n", " ").removesuffix(": ")
            for item in proposal.receipts
        ),
    }
    votes = dict.fromkeys(proposal.voters, "none") | proposal.votes | proposal.approvals
    for name in (*report.data.voter_ids, *report.data.approvers):
        column = name.replace(APPROVER, "approver ")  # A header that starts with @ would be a formula.
        cells[f"{column} vote"] = votes.get(name, "") + (" (late)" if name in proposal.late_voters else "")
        cells[f"{column} reason"] = proposal.reasons.get(name, "")
    cells |= {
        "votes_requested_by": "\n".join(f"{name}: {by}" for name, by in proposal.votes_requested_by.items() if by),
        "evidence": "unavailable" if evidence is None else json.dumps(evidence, ensure_ascii=False) if evidence else "",
        "verified": "yes" if report.verified else "no",
        "partial": "yes" if report.is_partial else "no",
        "absent_when_needed": "\n".join(proposal.absent_when_needed),
    }
    if labels:
        cells |= _label_cells(proposal, labels.get(proposal.id))
    cells = {name: text if name in ("evidence", "tool") else mask_text(text) for name, text in cells.items()}
    return {name: text if name.endswith("_utc") else as_text(text) for name, text in cells.items()}


def _label_cells(proposal: ProposalHistory, label: VoteLabel | None) -> dict[str, str]:
    return {
        "right_vote": label.vote if label else "",
        "label_note": label.note if label else "",
        "wrong_decision": ("yes" if proposal.is_wrong(label.vote) else "no") if label else "",
        "wrong_voters": "\n".join(proposal.wrong_voters(label.vote)) if label else "",
    }


def _time(at_ms: int | None) -> str:
    """Format a time in the form that spreadsheets of every language read as a date."""
    return "" if at_ms is None else moment(at_ms, "%Y-%m-%d %H:%M:%S")

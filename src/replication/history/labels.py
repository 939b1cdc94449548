"""Reads the labels of `acp audit report --labels`: a CSV file that says which vote was right on each proposal.

People type the file, save it from a spreadsheet, or add a column to the report's own CSV. So the separator and the
columns are taken from the first row that names a proposal, and the rows above it are titles and the header.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from replication._util.files import read_binary
from replication._util.limits import format_proposal_id
from replication._util.text import decode_text
from replication.consensus.model import VoteValue
from replication.errors import UsageError

MAX_LABELS_BYTES: Final = 64 * 2**20

_ID: Final = r"prop-([0-9]{1,16})"
_SEPARATOR: Final = re.compile(
    rf"""{_ID}[^\S\t\r\n]*"?\ *([,;\t|]) | ([,;\t|])\ *"?{_ID}""", re.IGNORECASE | re.VERBOSE
)
_COMMENT: Final = re.compile(r"^#(?![,;\t|]).*", re.MULTILINE)
"""A line that starts with #, unless that is the header of the row numbers."""

_VOTES: Final = {
    **dict.fromkeys(("approve", "approved"), VoteValue.APPROVE),
    **dict.fromkeys(("reject", "rejected", "deny", "denied"), VoteValue.REJECT),
}
_VOTE_COLUMN: Final = re.compile(r"(right|correct|expected)[ _-]?(vote|decision)|label|expected|(ground[ _-]?)?truth")
_NOTE_COLUMN: Final = re.compile(r"(label[ _-]?)?(note|comment)s?")
_FORM: Final = "Write each row as prop-0001,approve,NOTE or prop-0001,reject,NOTE. The note is optional."


class VoteLabel(NamedTuple):
    """The right vote on a proposal, with the note and the line that say so."""

    vote: VoteValue
    note: str
    line: int


class _LabelColumns(NamedTuple):
    proposal: int
    vote: int
    note: slice


def read_labels(path: Path, warn: Callable[[str], None]) -> dict[str, VoteLabel]:
    """Return the labels by proposal ID. A row whose vote is empty has no label.

    Raises:
        OperatorError: The file is unreadable or too large.
        UsageError: A row is invalid, two rows contradict each other, or there is no label.
    """
    text = decode_text(read_binary(path, MAX_LABELS_BYTES), f"The CSV file {path}", UsageError)
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    labels: dict[str, VoteLabel] = {}
    try:
        for proposal_id, label in _parse(text):
            earlier = labels.setdefault(proposal_id, label)
            if earlier.vote is not label.vote:
                raise ValueError(
                    f"line {label.line} labels {proposal_id} as {label.vote}, but line {earlier.line} as "
                    f"{earlier.vote}. Remove one of them."
                )
            if earlier is not label:
                warn(f"Line {label.line} of {path} repeats {proposal_id} from line {earlier.line}. It counts once.")
    except ValueError as error:
        raise UsageError(f"Cannot use {path}: {error}") from error
    if not labels:
        raise UsageError(f"{path} has no labels. Save it as CSV. {_FORM}")
    return labels


def _parse(text: str) -> Iterator[tuple[str, VoteLabel]]:
    found = _SEPARATOR.search(_COMMENT.sub("", text))
    separator = found[2] or found[3] if found else " "
    header: list[str] = []
    columns = None
    for line, row in _rows(text, separator):
        words = [cell.strip().lower() for cell in row]
        layout = _find_columns(header, words)  # Any row can show that the layout is unclear.
        columns = columns or layout
        if columns is None and _VOTES.keys().isdisjoint(words):
            header = words
        elif words != header:  # Files that were joined repeat it.
            proposal, vote, note = columns or _LabelColumns(0, 1, slice(0))
            words += [""] * max(proposal, vote)
            if not (number := re.fullmatch(_ID, words[proposal])):
                raise ValueError(f"line {line} has {words[proposal]!r:.80} in place of a proposal ID. {_FORM}")
            if words[vote] in _VOTES:
                remark = separator.join(row[note]).strip(f"{separator} ")
                yield format_proposal_id(int(number[1])), VoteLabel(_VOTES[words[vote]], remark, line)
            elif words[vote] or (not header and not _VOTES.keys().isdisjoint(words)):  # The vote may have slipped.
                raise ValueError(
                    f"line {line} has {words[vote]!r:.80} in place of approve or reject. Put the right vote after the "
                    "proposal ID, or name its column right_vote."
                )


def _rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each row that is neither blank nor a comment, with the number of its first line."""
    reader = csv.reader(io.StringIO(text), delimiter=separator, skipinitialspace=True, strict=True)
    line = 1
    try:
        for row in reader:
            if "".join(row).strip() and not _COMMENT.match(separator.join(row)):
                yield line, row
            line = reader.line_num + 1
    except csv.Error as error:
        raise ValueError(f"line {line} is not valid CSV: {error}. Check its quotes, and save it as CSV.") from error


def _find_columns(header: Sequence[str], row: Sequence[str]) -> _LabelColumns | None:
    """Return the layout of the file, or None if the row names no proposal."""

    def first(pattern: str | re.Pattern[str], cells: Sequence[str]) -> int | None:
        return next((index for index, cell in enumerate(cells) if re.fullmatch(pattern, cell)), None)

    proposal, named, note = first(_ID, row), first(_VOTE_COLUMN, header), first(_NOTE_COLUMN, header)
    if proposal is None:
        return None
    candidates = [index for index, cell in enumerate(row) if cell in _VOTES and index != note]
    if named is None and (len(candidates) > 1 or "decided_utc" in header):
        raise ValueError("it is unclear which column has the right vote. Name that column right_vote in the header.")
    vote = named if named is not None else next(iter(candidates), proposal + 1)
    if note is None:
        note = max(proposal, vote) + 1 if named is None else len(header)
    # A typed note can contain the separator, so the last column takes the rest of the row.
    return _LabelColumns(proposal, vote, slice(note, note + 1 if note + 1 < len(header) else None))

"""Audit entries as typed values, and in a few words."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, cast

from replication._util.codec import MalformedError, decode, encode, name_of
from replication.api.messages import EntryInfo
from replication.client.errors import ResponseError
from replication.schema.epochs import Approvable
from replication.schema.records import (
    AddDevice,
    Approval,
    Cast,
    Change,
    Data,
    Entry,
    Equivocation,
    InclusionProof,
    NewView,
    Proposal,
    Receipt,
    Rejoin,
    Relay,
    Signed,
    Statement,
    Tally,
    Timeout,
    VerdictRoot,
    Vote,
    seconds,
)
from replication.ui.text.describe import describe_change, device_text, fingerprint
from replication.verify.export import Export, ExportedBlock

BACKGROUND = ("governance", "evidence")
"""Entry types that a story needs from the start of the record, even if it covers only the end."""


def read_entry(shown: EntryInfo) -> Entry:
    """Convert a node's `EntryInfo` to a typed entry. Raises ResponseError if its data is malformed."""
    try:
        data = cast("Data", decode(encode(shown.data), Data))  # type: ignore[arg-type]  # a union is no type
    except MalformedError as error:
        raise ResponseError(f"entry {shown.sequence} is none: {error}") from error
    return Entry(
        shown.sequence,
        shown.event_type,
        shown.proposal_id,
        shown.actor_id,
        data,
        seconds(shown.time_ms),
        shown.prev_hash,
    )


def read_change(change: Change) -> Approvable:
    """Parse the change in an entry. Raises MalformedError."""
    return cast("Approvable", decode(bytes(change.change), Approvable))  # type: ignore[arg-type]  # a union is no type


class ExportedEntries:
    """Collects the newest `last` entries, and all of the `BACKGROUND` types, while an export is being verified.

    A line is parsed only after the verifier has accepted it. Use `found` only if the whole export verified.
    """

    def __init__(self, last: int) -> None:
        self.found: list[Entry] = []
        self.evidence: dict[str, dict[str, Any] | None] = {}
        self.start = 0
        self._last = last

    def watch(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Pass `lines` through, collecting their entries."""
        for number, line in enumerate(lines):
            yield line
            raw = line.removesuffix(b"\n")
            if number == 0:
                self.start = max(0, decode(raw, Export).size - self._last)
                continue
            block = decode(raw, ExportedBlock)
            entries = block.entries
            if entries and entries[-1].sequence >= self.start:
                self.evidence |= block.disclosed()
            self.found += [one for one in entries if one.sequence >= self.start or one.event_type in BACKGROUND]


def gist(entry: Entry) -> str:
    """An entry in a few words, with untrusted text last."""
    match entry.data:
        case InclusionProof(item=Proposal(action=action, target=target)):
            return f"{action} {target}".strip()
        case Cast() as ballot:
            return _votes(ballot)
        case Tally(decision=decision, cause=cause):
            return f"{decision} ({cause})"
        case Signed(record=Receipt(outcome=outcome, detail=detail)):
            return f"{outcome} {detail}".strip()
        case Signed(record=Relay(statement=statement)):
            return _statement(statement)
        case Signed(record=NewView(view=view)):
            return f"view {view}"
        case Signed(record=VerdictRoot(size=size, interrupted=interrupted)):
            return f"{size} about permits{', then it was interrupted' if interrupted else ''}"
        case Signed(record=Rejoin()):
            return "joins with a new disk"
        case Equivocation(accused=accused) as evidence:
            return f"{accused} {contradiction(evidence)}"
        case Change() as change:
            return describe_change(read_change(change)).headline
    return ""


def _statement(statement: Statement) -> str:
    said = statement.record
    if isinstance(said, Approval):
        return f"{said.value} {said.reason}".strip()
    return (
        f"adds the device {device_text(said.device)}"
        if isinstance(said, AddDevice)
        else f"removes the key {fingerprint(said.key)}"
    )


def _votes(ballot: Cast) -> str:
    """A single vote with its reason, or several with their proposal ids."""
    votes = [(vote, about) for vote, about in zip(ballot.ballot.votes, ballot.proposals, strict=False) if about]
    if len(votes) == 1:
        return f"{votes[0][0].value} {votes[0][0].reason}".strip()
    return ", ".join(f"{about} {vote.value}" for vote, about in votes)


def contradiction(evidence: Equivocation) -> str:
    """An equivocation in words."""
    first = evidence.first
    second = evidence.second
    if isinstance(first, InclusionProof) or isinstance(second, InclusionProof):
        votes = [
            one.item.value for one in (first, second) if isinstance(one, InclusionProof) and isinstance(one.item, Vote)
        ]
        return f"voted {' and '.join(votes)}"
    record = first.record
    other = second.record
    view = getattr(record, "view", 0)
    if isinstance(record, Timeout) or isinstance(other, Timeout):
        return f"has signed two statements about view {view} that exclude each other"
    phase = name_of(type(record))
    height = getattr(record, "height", 0)
    return f"has signed a {phase} for two blocks at height {height} in view {view}"

"""Verifies and compares the nodes' copies of the audit log, for `acp audit verify` and the console.

Each node is first asked how many entries it has, so that a node that lags can be told from a log that grew during the
download. Each copy is then fetched and verified as a `LogCopy`, and `_report` compares that copy with all others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from typing import Literal

from replication.admin.doctor.checks import DAMAGE_HINT
from replication.admin.doctor.silence import noted_damage
from replication.api.client import Client
from replication.api.messages.audit import AuditHead
from replication.errors import DataLossError, RemoteError, ResponseError
from replication.protocol.errors import UpgradeNeededError
from replication.protocol.verify.copies import LogCopy, Replays
from replication.protocol.verify.export import ExportReport

ProgressDisplay = Callable[[str], AbstractContextManager[Callable[[int, int], object]]]
"""A function that shows a titled step. Its context yields a function of the verified and the expected entries."""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The result for one node. `entries` and `head` describe the part of its copy that was verified.

    `proposal` is the ID of the proposal that the first bad entry belongs to, if enough voters confirm one.
    """

    voter: str
    entries: int
    head: str
    result: Literal["valid", "behind", "unreachable", "newer", "invalid", "conflict"] = "valid"
    first_bad_entry: int | None = None
    detail: str = ""
    proposal: str = ""


@dataclass(frozen=True, slots=True)
class CopiesReport:
    """The result for all nodes.

    Attributes:
        nodes: The result for each node.
        is_complete: Whether a quorum has confirmed the log's length, and one of the copies reaches it.
        summary: The facts of the longest valid copy, or None if no copy is valid.
    """

    nodes: tuple[NodeReport, ...]
    is_complete: bool
    summary: ExportReport | None

    @property
    def valid_count(self) -> int:
        """The number of valid copies, including those that are behind."""
        return sum(node.result in ("valid", "behind") for node in self.nodes)

    @property
    def is_corrupt(self) -> bool:
        """Whether a copy is invalid or conflicts with another."""
        return any(node.first_bad_entry is not None for node in self.nodes)

    @property
    def is_valid(self) -> bool:
        """Whether a copy is valid, and none is corrupt."""
        return self.valid_count > 0 and not self.is_corrupt

    @property
    def conclusion(self) -> str:
        """The result in sentences, which contain no text from a node."""
        text = f"{self.valid_count} of {len(self.nodes)} copies of the audit log are valid"
        if newer := [node.voter for node in self.nodes if node.result == "newer"]:
            text = f"This release is too old to verify the copies of {', '.join(newer)}"
        text = f"{text}, and none conflicts." if self.is_valid else f"Verification FAILED. {text}."
        if self.is_valid and not self.is_complete:
            text += " It is unverified whether they are complete, because no quorum confirmed that."
        if self.summary and self.summary.faulty:
            text += f" The log proves that these voters equivocated: {', '.join(self.summary.faulty)}."
        return text


def verify_copies(
    client: Client, progress: ProgressDisplay, only: str | None = None, export_seconds: float = 0
) -> CopiesReport:
    """Verify the copies of all voters, or of `only` one. `export_seconds` replaces the client's limit for each copy.

    Raises:
        UpgradeNeededError: A copy has a newer protocol version, and no copy is corrupt.
    """
    claimed, errors = _read_sizes(client, only)
    head = None if only or not claimed else _confirmed_head(client)
    copies = {voter: LogCopy() for voter in _voters(client, only)}
    replays: Replays = {}

    def fetch(voter: str) -> None:
        with progress(f"Verifying {voter}") as show:
            lines = (line.encode() for line in client.export_chain(node=voter, timeout_seconds=export_seconds))
            copies[voter].verify(
                lines, client.epoch_chain(), replays, lambda size: show(size, max(size, claimed[voter]))
            )

    for voter in (voter for voter in copies if voter in claimed):
        try:
            fetch(voter)
        except (RemoteError, ResponseError, UpgradeNeededError) as error:
            errors[voter] = error
    errors |= {voter: DataLossError(text) for voter, text in noted_damage(client.config, errors).items()}
    # The log grows while the copies are fetched, so a node is behind only if it lacks entries from before the start.
    expected = max(min(copy.size, claimed.get(voter, 0)) for voter, copy in copies.items())
    expected = max(expected, head.audit_size if head else 0)
    nodes = [_report(voter, copies, errors.get(voter), max(expected, claimed.get(voter, 0))) for voter in copies]
    summaries = (copies[node.voter].summary for node in nodes if node.result in ("valid", "behind"))
    report = CopiesReport(
        tuple(replace(node, proposal=_proposal_of(client, node.first_bad_entry)) for node in nodes),
        # Valid copies can all be old, so a quorum has to confirm the log's length.
        head is not None and any(copy.size >= head.audit_size for copy in copies.values()),
        max(filter(None, summaries), key=lambda summary: summary.size, default=None),
    )
    newer = [node.voter for node in nodes if node.result == "newer"]
    if newer and not report.is_corrupt:  # The newer protocol of the other copies must not hide a forgery.
        raise errors[newer[0]]
    return report


def _confirmed_head(client: Client) -> AuditHead | None:
    with suppress(RemoteError, ResponseError):  # Each node's row reports its own error.
        head = client.audit_head()
        return head if head.verified else None
    return None


def _voters(client: Client, only: str | None) -> tuple[str, ...]:
    return (only,) if only else tuple(client.epoch_chain().latest.ids)


def _read_sizes(client: Client, only: str | None) -> tuple[dict[str, int], dict[str, Exception]]:
    """Return the number of entries that each node claims to have, and the error of each node that does not respond."""
    sizes: dict[str, int] = {}
    errors: dict[str, Exception] = {}
    # A response can reveal new voters, which are then asked too.
    while voter := next((name for name in _voters(client, only) if name not in sizes and name not in errors), None):
        try:
            sizes[voter] = client.audit_head(node=voter).audit_size
        except (RemoteError, ResponseError) as error:
            errors[voter] = error
    return sizes, errors


def _proposal_of(client: Client, sequence: int | None) -> str:
    """Return the proposal of an entry according to the voters, because a damaged copy may name another one."""
    if sequence:
        with suppress(RemoteError, ResponseError):
            page = client.audit_entries(sequence, 1)
            return next((entry.proposal_id for entry in page.items if page.verified and entry.sequence == sequence), "")
    return ""


def _report(voter: str, copies: Mapping[str, LogCopy], error: Exception | None, expected_size: int) -> NodeReport:
    copy = copies[voter]
    report = NodeReport(voter, copy.size, copy.head)
    conflicts = {name: entry for name, other in copies.items() if (entry := copy.first_conflict(other)) is not None}
    if conflicts:
        first = min(conflicts.values())
        detail = f"The first entry that differs is {first}. The copy conflicts with {', '.join(conflicts)}."
        return replace(report, result="conflict", first_bad_entry=first, detail=detail)
    if copy.is_invalid(copies.values()):
        first = copy.first_bad_entry(copies.values())
        place = f"The first bad entry is {first}" if first else "The first block or the checkpoint is bad"
        detail = f"{place} ({copy.problem})."
        return replace(report, result="invalid", first_bad_entry=first, detail=detail)
    if isinstance(error, DataLossError):
        part = f"entry {copy.size} or a later entry" if copy.size else "its audit log"
        detail = f"The node cannot read {part}: {error}"
        return replace(report, result="invalid", first_bad_entry=copy.size, detail=detail)
    if isinstance(error, UpgradeNeededError):
        return replace(report, result="newer", detail=str(error))
    if error is not None:
        return replace(report, result="unreachable", detail=f"{str(error).rstrip('.')}. {DAMAGE_HINT}")
    if copy.size < expected_size:
        return replace(report, result="behind", detail=f"The copy is valid, but the log has {expected_size} entries.")
    checkpoint = copy.summary and copy.summary.checkpoint
    return replace(report, detail=f"Verified after archived block {checkpoint}." if checkpoint else "")

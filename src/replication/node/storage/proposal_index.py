"""Finds proposals and ballots in the audit log without scanning it.

The ledger's state holds only the open proposals, so that it does not grow with the log. To recognize a retry or a late
command, the ledger asks this index for the finished ones, and clients use it to list proposals. A row has the sequence
numbers of a proposal's audit entries, from which the rest is read.

The index is derived from the audit entries, and `scrubber` checks that it still matches them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from msgspec import structs

from replication._util.bounded import remember
from replication._util.codec import decode
from replication.consensus.approval import GOVERNANCE
from replication.node.errors import StoreDamagedError
from replication.node.storage.audit_chain import StoredChain
from replication.node.storage.database import Database
from replication.protocol.ledger.state import MAX_PAST_REPORTS, FinishedProposal, OpenProposal, State
from replication.protocol.schema.audit_chain import AuditEventType, Entry
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.incidents import key_hash
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tally import Tally, TallyCause
from replication.protocol.schema.tool_calls.commands import Claim

_CACHE_ITEMS: Final = 65_536
"""The default capacity of each cache of finished-proposal lookups.

It exceeds the number of items that several voters can have pending, because each check of a pending item causes a
lookup.
"""

INSERT_PROPOSAL: Final = "INSERT INTO proposals VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"

ROW_COLUMNS: Final = "number, entry, tally, status, decision, reports"

SEARCH_SPAN: Final = 20_000
"""The number of proposals that one search scans, so that its cost does not grow with the audit log."""

SEARCH_FILTER: Final = (
    "number >= ? AND number < ? AND (? = '' OR instr(target || '/', ? || '/') = 1) AND ? IN ('', action) "
    "AND ? IN ('', decision) AND NOT archived"
)
"""The SQL condition of a search. It takes a range of numbers, the agent twice, the action and the decision."""


@dataclass(frozen=True, slots=True)
class ProposalRow:
    """A row of the proposal index.

    `entry`, `tally` and `reports` are the sequence numbers of the audit entries for the proposal, its tally and its
    receipts. The use of an approved call is among the receipts.
    """

    number: int
    entry: int
    tally: int | None
    status: str
    decision: str
    reports: tuple[int, ...]


class ProposalIndex:
    """The `proposals` and `ballots` tables. It implements `protocol.ledger.state.FinishedProposals`.

    Args:
        database: The node's database.
        chain: The audit entries to which the rows refer.
        state: A function that returns the state after the last block that the store has applied.
    """

    def __init__(self, database: Database, chain: StoredChain, state: Callable[[], State]) -> None:
        self.cache_items = _CACHE_ITEMS
        """The capacity of each cache of finished-proposal lookups. A node derives it from `memory_mib`."""
        self._database = database
        self._chain = chain
        self._state = state
        self._recent: OrderedDict[str, FinishedProposal] = OrderedDict()
        """The finished proposals that were recently looked up or decided, by digest."""
        self._unfinished: OrderedDict[str, None] = OrderedDict()
        """The digests that matched no finished proposal.

        This cache is separate because an attacker can invent enough digests to evict every other item.
        """
        self._requests: OrderedDict[str, list[str]] = OrderedDict()
        """The digests of the finished proposals with each request ID that was recently looked up."""

    # Writing.

    def add_block(self, state: State) -> None:
        """Add the most recent block of `state` to the index tables."""
        changed = dict(state.block.results)  # The proposals that the block finished or changed, by digest.
        for digest, finished in changed.items():
            self._recent.pop(digest, None)  # A proposal that gets a receipt becomes the newest item again.
            remember(self._recent, digest, finished, self.cache_items)
            self._unfinished.pop(digest, None)
            self._requests.pop(finished.request_id, None)
        # Most proposals are decided in the block that opens them. Their row is inserted in its finished form, so they
        # are removed from `changed`, which leaves only the older rows to update.
        new_rows = []
        for item in state.block.effects.opened:
            result = changed.pop(item.proposal.digest, None)
            new_rows.append(open_row(item) if result is None else finished_row(result))
        # The `ballots` table answers two questions, so its `voter` column has two kinds of key. A voter's ID finds that
        # voter's ballots, and a proposal's `late_key` finds the ballots with votes that came after its decision.
        ballots = [(cast.ballot.signer, sequence) for sequence, cast in state.block.effects.ballots.items()]
        ballots += [(late_key(late.poll.id), late.entry) for late in state.block.effects.late]
        self._database.execute_each(INSERT_PROPOSAL, new_rows)
        self._database.execute_each(
            "UPDATE proposals SET tally = ?, status = ?, decision = ?, reports = ?, "
            # Keep an existing approval time when a receipt updates the row, because a clock repair may have lowered it.
            "approved_ms = IFNULL(approved_ms, ?) WHERE number = ?",
            [(*_outcome(finished), finished.number) for finished in changed.values()],
        )
        self._database.execute_each("INSERT INTO ballots VALUES (?, ?)", ballots)

    def lower_approval_times(self, repairs: Sequence[tuple[int, int]]) -> None:
        """Date no approval later than a clock repair that followed it and set the time back.

        Each item of `repairs` has the sequence number of a repair's audit entry, and the repair's time.
        """
        statement = "UPDATE proposals SET approved_ms = ?2 WHERE approved_ms > ?2 AND tally < ?1"
        self._database.connection.executemany(statement, repairs)

    def clear_caches(self) -> None:
        """Forget the results of all earlier lookups."""
        self._recent.clear()
        self._unfinished.clear()
        self._requests.clear()

    # Lookups for the ledger.

    def finished(self, digest: str) -> FinishedProposal | None:
        """Return the decided or expired proposal with the given digest, or None."""
        if digest in self._recent or digest in self._unfinished:
            return self._recent.get(digest)
        finished = self.finished_at(digest, self._state().size)
        if finished is None:
            remember(self._unfinished, digest, None, self.cache_items)
        else:
            remember(self._recent, digest, finished, self.cache_items)
        return finished

    def requested(self, request_id: str) -> list[str]:
        """Return the digests of the finished proposals that have a request ID, or of the last such reports."""
        if request_id in self._requests:
            return self._requests[request_id]
        query = "SELECT digest FROM proposals WHERE request_id = ? AND tally IS NOT NULL"
        if key_hash(request_id):
            query += f" ORDER BY tally DESC LIMIT {MAX_PAST_REPORTS}"
        digests = [digest for (digest,) in self._database.query(query, request_id)]
        remember(self._requests, request_id, digests, self.cache_items)
        return digests

    def approved_claim(self, key: str) -> FinishedProposal | None:
        """Return the most recently approved call whose claim has the given key, or None.

        The method blocks during a `Store.write`, because the node signs verdicts without yielding to the event loop.
        """
        query = (
            "SELECT digest FROM proposals INDEXED BY approved_claims "
            "WHERE claim = ? AND approved_ms IS NOT NULL AND tally < ? ORDER BY tally DESC LIMIT 1"
        )
        with self._database.write_lock:
            rows = self._database.query(query, key, self._state().size)
            return self.finished(rows[0][0]) if rows else None

    def finished_at(self, digest: str, size: int) -> FinishedProposal | None:
        """Return a finished proposal as it was when the audit log had `size` entries, or None.

        During a replay, the index is ahead of the state, so later tallies and receipts must not count yet.
        """
        query = f"SELECT {ROW_COLUMNS} FROM proposals WHERE digest = ? AND tally < ? ORDER BY number DESC"  # noqa: S608  # constants
        row = next(map(read_row, self._database.query(query, digest, size)), None)
        finished = None if row is None else self._first_summary(row)
        if row is None or finished is None:
            return None
        later = (
            self._chain.receipt_of(sequence) for sequence in row.reports if self._chain.base.size <= sequence < size
        )
        receipts = (*finished.receipts, *later)
        is_done = finished.action == GOVERNANCE or any(receipt.outcome == "succeeded" for receipt in receipts)
        status = "executed" if row.status == "executed" and is_done else finished.status
        return structs.replace(finished, status=status, receipts=receipts)

    def _first_summary(self, row: ProposalRow) -> FinishedProposal | None:
        """Return a proposal as it was after its tally or at the last checkpoint (the base), whichever is later."""
        if row.tally is None or row.tally < self._chain.base.size:
            record = self._chain.record(row.number)
            return None if record is None else decode(bytes(record.summary), FinishedProposal)
        proof = self._chain.data(row.entry, InclusionProof)
        entry = self._chain.entry(row.tally)
        if not isinstance(tally := entry.data, Tally):
            raise StoreDamagedError(f"audit entry {row.tally} in {self._database.path} is not a tally")
        return FinishedProposal.from_tally(
            cast("Proposal", proof.item), proof.signed.record.root, row.entry, entry, tally
        )

    # Queries for clients.

    def row(self, number: int) -> ProposalRow | None:
        """Return the index row of the proposal with the given number, or None if it is unknown or archived."""
        query = f"SELECT {ROW_COLUMNS} FROM proposals WHERE number = ? AND NOT archived"  # noqa: S608  # constants
        row = (
            next(map(read_row, self._database.query(query, number)), None)
            if 0 < number <= self._state().proposals
            else None
        )
        if row is None or row.tally is None or row.tally >= self._chain.base.size:
            return row
        record = self._chain.record(number)  # The row may be waiting for its deletion.
        return row if record is not None and record.is_kept else None

    def receipts(self, row: ProposalRow) -> list[Entry]:
        """Return the audit entries in which executors have reported on a proposal."""
        return [entry for entry in map(self._chain.entry, row.reports) if entry.event_type == AuditEventType.EXECUTE]

    def rows(self, after: int, limit: int, *, status: str = "", due: bool = False) -> list[ProposalRow]:
        """Return up to `limit` index rows of the proposals numbered above `after`, in ascending order.

        `status` selects proposals by status, and `due` selects the approved proposals that await an executor.
        """
        tables, order = (
            ("status_list JOIN proposals ON number = proposal", "proposal") if due else ("proposals", "number")
        )
        has_status, values = ("status = ? AND ", [status]) if status else ("", [])
        is_due = "type = 'pendingaction' AND " if due else ""
        condition = f"{has_status}{is_due}{order} > ? AND NOT archived"
        query = f"SELECT {ROW_COLUMNS} FROM {tables} WHERE {condition} ORDER BY {order} LIMIT ?"  # noqa: S608
        return [read_row(columns) for columns in self._database.query(query, *values, after, limit)]

    def open_rows(self, after: int, limit: int, *, permits: bool) -> list[ProposalRow]:
        """Return up to `limit` index rows of the open proposals numbered above `after`, in ascending order.

        `permits` selects either the pending tool calls or all other proposals.
        """
        query = (
            f"SELECT {ROW_COLUMNS} FROM proposals WHERE status = 'open' AND number > ? AND (action = 'permit') = ? "  # noqa: S608
            "ORDER BY number LIMIT ?"
        )
        return [read_row(columns) for columns in self._database.query(query, after, permits, limit)]

    def search(
        self, numbers: range, limit: int, *, agent: str = "", action: str = "", decision: str = ""
    ) -> list[ProposalRow]:
        """Return up to `limit` finished proposals among `numbers`, newest first.

        `agent` also matches its sub-agents. An empty filter matches every proposal.
        """
        query = (
            f"SELECT {ROW_COLUMNS} FROM proposals WHERE status != 'open' AND {SEARCH_FILTER} "  # noqa: S608  # constants
            "ORDER BY number DESC LIMIT ?"
        )
        rows = self._database.query(query, numbers.start, numbers.stop, agent, agent, action, decision, limit)
        return [read_row(columns) for columns in rows]

    def permit_proposals(self, requests: Sequence[str]) -> list[tuple[str, int, str, TallyCause | None]]:
        """Look up the proposals of the permit requests with the given digests. Requests without one are skipped.

        Each result has the request's digest, the proposal's number, its decision and a cause. The cause says why voting
        ended if the decision is `no_quorum`, and is otherwise None.
        """
        placeholders = ", ".join("?" * len(requests))
        query = (
            "SELECT request_id, number, decision, digest FROM proposals INDEXED BY requests "  # noqa: S608  # placeholders
            f"WHERE request_id IN ({placeholders}) AND action = 'permit'"
        )
        return [
            (
                request,
                number,
                decision,
                ended.cause if decision == "no_quorum" and (ended := self.finished(digest)) else None,
            )
            for request, number, decision, digest in self._database.query(query, *requests)
        ]

    def ballots_of(self, voter: str, after: int, limit: int) -> list[Entry]:
        """Return the audit entries that contain a voter's ballots, or those that are listed under a `late_key`.

        At most `limit` entries are returned, starting after sequence number `after`.
        """
        query = "SELECT entry FROM ballots WHERE voter = ? AND entry > ? ORDER BY entry LIMIT ?"
        return [self._chain.entry(sequence) for (sequence,) in self._database.query(query, voter, after, limit)]


def read_row(columns: tuple[Any, ...]) -> ProposalRow:
    """Convert the `ROW_COLUMNS` of the proposal index."""
    number, entry, tally, status, decision, reports = columns
    return ProposalRow(number, entry, tally, status, decision, tuple(int(report) for report in reports.split()))


def finished_row(finished: FinishedProposal, *, is_archived: bool = False) -> tuple[object, ...]:
    """Return the values of `INSERT_PROPOSAL` for a finished proposal."""
    subject = finished.digest, finished.request_id, finished.action, finished.target
    return finished.number, *subject, finished.entry, *_outcome(finished), is_archived, claim_column(finished.claim)


def open_row(item: OpenProposal) -> tuple[object, ...]:
    proposal = item.proposal
    subject = proposal.digest, proposal.request_id, proposal.action, proposal.target
    return item.number, *subject, item.entry, None, "open", "pending", "", None, False, claim_column(proposal.claim)


def _outcome(finished: FinishedProposal) -> tuple[int, str, str, str, int | None]:
    reports = " ".join(str(receipt.entry) for receipt in finished.receipts)
    approved_ms = finished.decided_ms if finished.is_approved_call else None
    return finished.tally, finished.status, finished.decision.value, reports, approved_ms


def late_key(proposal_id: str) -> str:
    """Return the key under which the table of ballots also lists a proposal's late votes. No voter ID has a space."""
    return f"late {proposal_id}"


def claim_column(claim: Claim | None) -> str | None:
    """Return the value by which the table of proposals finds a claim."""
    return None if claim is None else claim.key

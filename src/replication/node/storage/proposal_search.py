"""Finds the proposals that match the words of a search, in steps that are short enough not to delay consensus.

A proposal's words are spread over several audit entries, so those of the newest proposals are kept in memory. That copy
only saves time, and never changes a result. Evidence is no part of it: each search reads the evidence from its table,
so nothing of it can be found once it is erased.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Callable
from contextlib import closing
from functools import lru_cache
from typing import Final, NamedTuple, cast

from agent_consensus.formats.names import decode_name
from replication._util.bounded import remember
from replication._util.codec import decode
from replication._util.limits import format_proposal_id
from replication._util.search import Search, fold
from replication.consensus.approval import APPROVER
from replication.node.storage.audit_chain import StoredChain
from replication.node.storage.database import Database
from replication.node.storage.proposal_index import SEARCH_FILTER, SEARCH_SPAN, ProposalIndex, late_key
from replication.protocol.ledger.state import State
from replication.protocol.schema.audit_chain import CommittedBallot
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.evidence import Disclosure, evidence_text
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import Tally

_STEP_CHARACTERS: Final = 64 * 1024
"""The amount of text after which a step ends."""

_READING_COST: Final = 4 * 1024
"""The amount of text that can be searched while the audit entries of one proposal are read."""

_MAX_KEPT_CHARACTERS: Final = 2048

_CANDIDATES: Final = (
    "SELECT number, digest, reports, (SELECT line FROM evidence JOIN disclosures USING (slot) "  # noqa: S608  # constants
    f"WHERE ? AND evidence.number = proposals.number) FROM proposals WHERE status {{}} 'open' AND {SEARCH_FILTER} "
    "ORDER BY number DESC"
)


class SearchScope(NamedTuple):
    """The proposals that a search examines: the open or the finished ones that pass the filters of `SEARCH_FILTER`."""

    is_open: bool = False
    agent: str = ""
    action: str = ""
    decision: str = ""


class _Words(NamedTuple):
    """What the audit log says about a proposal, in folded case. `version` changes whenever the log says more."""

    version: object
    text: str
    times_ms: tuple[int, ...]

    def match(self, search: Search, disclosure: bytes, disclosure_text: str) -> bool:
        """Return whether the proposal matches. Parsing is slow, so it only rules out a match beside the evidence."""
        if not search.matches((self.text, disclosure_text), *self.times_ms):
            return False
        evidence = bytes(decode(disclosure, Disclosure).evidence) if disclosure else b""
        return search.matches((self.text, _document_text(evidence)), *self.times_ms)


class ProposalSearch:
    """The search in the proposals of a store. `state` returns the state after the store's last block."""

    def __init__(
        self, database: Database, chain: StoredChain, index: ProposalIndex, state: Callable[[], State]
    ) -> None:
        self._database = database
        self._chain = chain
        self._index = index
        self._state = state
        self._kept: OrderedDict[int, _Words] = OrderedDict()
        self._votes_in = lru_cache(16)(self._read_votes)  # Neighboring proposals share their ballots.

    def step(self, search: Search, scope: SearchScope, numbers: range) -> tuple[list[int], range]:
        """Examine the highest of some proposal numbers. Return the matches, newest first, and the numbers that remain.

        An empty search finds nothing, and only prepares the later ones.
        """
        return self._database.guarded(lambda: self._step(search, scope, numbers))

    def _step(self, search: Search, scope: SearchScope, numbers: range) -> tuple[list[int], range]:
        query = _CANDIDATES.format("=" if scope.is_open else "!=")
        values = bool(search), numbers.start, numbers.stop, scope.agent, scope.agent, scope.action, scope.decision
        found, cost, state = [], 0, self._state()
        longest = max((*search.words, *search.ids), key=len, default="")
        with closing(self._database.connection.execute(query, values)) as rows:
            for number, digest, receipts, stored in rows:
                # All that can be added to a decided proposal are its receipts, and the votes of its late poll.
                version = state.open[digest].entries if scope.is_open else (receipts, state.late_polls.get(digest))
                words = self._kept.get(number)
                if words is None or words.version != version:
                    words = self._read_words(number, digest, version)
                    cost += _READING_COST
                line = stored or b""
                text = _document_text(line)
                is_candidate = longest in words.text or longest in fold(text)  # One term rules out most proposals.
                if is_candidate and search and words.match(search, line, text):
                    found.append(number)
                cost += len(words.text) + len(line)
                if cost >= _STEP_CHARACTERS:
                    return found, range(numbers.start, number)
        return found, range(0)

    def _read_words(self, number: int, digest: str, version: object) -> _Words:
        row = self._index.row(number)
        if row is None:  # It is being archived.
            return _Words(version, "", ())
        chain, name = self._chain, format_proposal_id(number)
        proposal = chain.proposal_of(row.entry)
        counted = self._state().open[digest] if row.tally is None else chain.data(row.tally, Tally)
        texts = [name, proposal.action, decode_name(proposal.target), proposal.proposer, proposal.requested_by]
        texts += [_document_text(evidence_text(proposal.evidence) or b""), row.decision]
        if proposal.call:
            texts += [proposal.call.tool, *(f"{by}\n{item.reason}" for by, item in proposal.call.verdicts.items())]
        if proposal.grant:
            texts += [proposal.grant.tool, proposal.grant.argument]
        if proposal.restriction:
            texts += [*proposal.restriction.deny, *proposal.restriction.review]
        late = [entry.sequence for entry in self._index.ballots_of(late_key(name), 0, MAX_VOTERS)]
        texts += [self._votes_in(entry)[digest] for entry in (*(vote.entry for vote in counted.votes.values()), *late)]
        approvals = (chain.approval_of(approval.entry).record for approval in counted.approvals.values())
        texts += [f"{APPROVER}{approval.approver}\n{approval.reason}" for approval in approvals]
        receipts = (cast("Signed[Receipt]", entry.data) for entry in self._index.receipts(row))
        texts += [f"{receipt.signer}\n{receipt.record.detail}" for receipt in receipts]
        times_ms = counted.proposed_ms, 0 if row.tally is None else chain.entry(row.tally).time_ms
        words = _Words(version, "\n".join(dict.fromkeys(fold("\n".join(texts)).split("\n"))), times_ms)
        if len(words.text) <= _MAX_KEPT_CHARACTERS and number > self._state().proposals - SEARCH_SPAN:
            remember(self._kept, number, words, SEARCH_SPAN)
        return words

    def _read_votes(self, sequence: int) -> dict[str, str]:
        """Return the voter, the requester and the reason of each vote in a ballot, by the digest of its proposal."""
        ballot = self._chain.data(sequence, CommittedBallot).ballot
        votes = reversed(ballot.votes)  # The first vote on a proposal is the one that its page shows.
        return {vote.proposal: f"{ballot.signer}\n{vote.requested_by}\n{vote.reason}" for vote in votes}


def _document_text(document: bytes) -> str:
    """Return a JSON document as the pages print it, and with the characters that its escapes stand for."""
    text = document.decode()
    if "\\" not in text:
        return text
    # The whole document becomes one JSON string, because a regular expression would take long for many escapes.
    escaped = text.replace("\\\\", "\\u005c").replace('\\"', '"').replace('"', '\\"')
    return "\n".join((text, json.loads(f'"{escaped}"')))

"""The invariants of late votes (PROTOCOL.md §17.14), computed without the ledger's table of awaited votes.

A late vote is one that the audit log records after its proposal was decided. It must change no tally, but it counts in
the statistics of how often two voters agree. This module reads the audit log itself, so that a bug in the ledger's
bookkeeping cannot hide from it. `Checkers` calls it for these invariants:

* late vote: The audit log has at most one vote of each voter on a decided proposal, and late votes only on proposals
  that take them. No block contains a late vote before protocol 3 is in force.
* signing: A correct voter never sends two different late votes on a proposal, or one that is not on its disk.
* tally: A tally contains only votes that came before it, and every correct voter still reports that tally.
* agreement counts: Each correct voter's counts are those that follow from its audit log.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import combinations
from typing import Final

from acp_harness.simulation.host import Environment, Host
from replication.protocol.ledger.admission import read_command
from replication.protocol.ordering.messages import CommandOffer, Message, Proposed
from replication.protocol.schema.audit_chain import CommittedBallot, Entry, Equivocation
from replication.protocol.schema.ballots import InclusionProof, SignedBallot
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.tally import Tally

_LATE: Final = b'"late":true'
"""The text by which a command with a late vote can be recognized without decoding it."""

_WINDOW_MS: Final = 600_000
"""The time after a decision in which a late vote may still be recorded."""


class VoteHistory:
    """Reads an audit log in order, and checks its tallies and late votes.

    Attributes:
        tallies: The audit entry and the tally of each decided proposal, by digest.
        late_voters: The voter of each recorded late vote.
    """

    def __init__(self) -> None:
        self.tallies: dict[str, tuple[Entry, Tally]] = {}
        self.late_voters: list[str] = []
        self._actions: dict[str, str] = {}
        self._counted = defaultdict[str, dict[str, str]](dict)
        """The value of each vote that came before the tally, by digest of the proposal and by voter."""
        self._final = defaultdict[str, list[tuple[int, str, str]]](list)
        """The audit sequence number, voter and value of each vote on a decided proposal that counts for agreement."""

    def add(self, entry: Entry) -> Iterator[tuple[str, str]]:
        """Read the next audit entry of any kind, and yield the rule and the description of each violation."""
        data = entry.data
        if isinstance(data, InclusionProof) and isinstance(data.item, Proposal):
            self._actions[data.item.digest] = data.item.action
        elif isinstance(data, Tally):
            yield from self._add_tally(entry, data)
        elif isinstance(data, CommittedBallot):
            # `name` is the proposal's ID, or empty if the ledger did not count the vote.
            for vote, name in zip(data.ballot.votes, data.proposals, strict=True):
                if name and not vote.late and vote.proposal not in self.tallies:
                    self._counted[vote.proposal][entry.actor_id] = vote.value
                elif name and (flaw := self._add_late(entry, vote)):
                    yield "late vote", f"entry {entry.sequence} has a vote of {entry.actor_id} on {name} {flaw}"

    def agreement(self, size: int) -> Counter[tuple[str, str, bool]]:
        """Return how often each sorted pair of voters agreed and disagreed in the first `size` audit entries."""
        counts = Counter[tuple[str, str, bool]]()
        for votes in self._final.values():
            sides = sorted((voter, value) for sequence, voter, value in votes if sequence < size and value != "abstain")
            counts.update((a, b, first == second) for (a, first), (b, second) in combinations(sides, 2))
        return counts

    def _add_tally(self, entry: Entry, tally: Tally) -> Iterator[tuple[str, str]]:
        if self.tallies.setdefault(tally.proposal, (entry, tally))[0] is not entry:
            yield "tally", f"{entry.proposal_id} has a second tally"
        for voter, vote in tally.votes.items():
            if self._counted[tally.proposal].get(voter) != vote.value:
                yield "tally", f"the tally of {entry.proposal_id} has a vote that {voter} did not cast in time"
            if voter not in tally.excluded:
                self._final[tally.proposal].append((entry.sequence, voter, vote.value))

    def _add_late(self, entry: Entry, vote: Vote) -> str:
        """Add a vote that is marked as late or follows its proposal's tally, and return its flaw if it has one."""
        if vote.proposal not in self.tallies:
            return "that is late before the decision"
        decided, tally = self.tallies[vote.proposal]
        voter = entry.actor_id
        if not vote.late or vote.height or vote.revision:
            return "that follows the decision, but is no plain late vote"
        if voter in tally.votes or any(voter == other for _, other, _ in self._final[vote.proposal]):
            return "for the second time"
        if self._actions[vote.proposal] in ("governance", "permit", "grant"):
            return "although that proposal takes no late votes"
        if entry.time_ms > decided.time_ms + _WINDOW_MS:
            return f"{entry.time_ms - decided.time_ms} ms after the decision"
        self._final[vote.proposal].append((entry.sequence, voter, vote.value))
        self.late_voters.append(voter)
        return ""


class LateVoteChecker:
    """The part of `Checkers` that observes late votes."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self._sent: dict[tuple[str, str, str], Vote] = {}
        """The first late vote that each correct voter has sent, by voter, digest of the proposal and disk."""

    def committed(self, block: Block, epoch: Epoch) -> None:
        """Check that nodes of an older release can read a block of an epoch with protocol 2."""
        if epoch.rules.protocol_version < 3 and _LATE in bytes(block.text):
            self._world.engine.violate("late vote", f"block {block.height} has a late vote under protocol 2")

    def sent(self, host: Host, message: Message) -> None:
        """Check the late votes of its own that a correct voter offers, or proposes as the coordinator."""
        # A restored backup has lost votes that were durable. A wiped disk has too, but its voter rejoins first, and
        # votes of different epochs do not conflict.
        if host.is_faulty or (host.was_restored and self._world.scenario.restores):
            return
        violate = self._world.engine.violate
        for vote in _own_late_votes(message, host.voter):
            key = host.voter, vote.proposal, host.store.state.incarnations.get(host.voter, "")
            if key not in self._sent and not host.store.hard_state.with_prefix(f"vote {vote.proposal}"):
                violate("signing", f"{host.endpoint} sent a late vote that is not on disk")
            if self._sent.setdefault(key, vote) != vote:
                violate("signing", f"{host.endpoint} signed two different late votes on {vote.proposal[:16]}")

    def finish(self) -> None:
        """Check the longest audit log, and compare every correct voter's tallies and agreement counts with it."""
        engine = self._world.engine
        hosts = [host for host in self._world.correct if hasattr(host, "store")]  # A spare may never have started.
        longest = max((host.store for host in hosts), key=lambda store: store.state.size)
        history = VoteHistory()
        for entry in map(longest.chain.entry, range(longest.state.size)):
            for rule, detail in history.add(entry):
                engine.violate(rule, detail)
            if isinstance(entry.data, Equivocation) and getattr(getattr(entry.data.first, "item", None), "late", False):
                engine.fired["late vote: contradiction proven"] += 1
        for voter in history.late_voters:
            engine.fired[f"late vote: of a {'Byzantine' if voter in self._world.byzantine else 'correct'} voter"] += 1
        for host in hosts:
            self._compare(host, history)

    def _compare(self, host: Host, history: VoteHistory) -> None:
        violate = self._world.engine.violate
        state = host.store.state
        for digest, (entry, tally) in history.tallies.items():
            votes = {voter: vote.value for voter, vote in tally.votes.items()}
            finished = state.finished(digest)
            reported = finished and (finished.decision, dict(finished.votes))
            if entry.sequence < state.size and reported != (tally.decision, votes):
                violate("tally", f"{host.endpoint} reports {reported} for {entry.proposal_id}, unlike its tally")
        expected = history.agreement(state.size)
        for pair in combinations(sorted(state.epoch.ids), 2):
            agreed, opposed = expected[*pair, True], expected[*pair, False]
            if (counts := host.store.counts.agreement.counts(*pair)) != (agreed, agreed + opposed):
                detail = f"{host.endpoint} counts {counts} for {pair}, but its log gives {(agreed, agreed + opposed)}"
                violate("agreement counts", detail)


def _own_late_votes(message: Message, voter: str) -> Iterator[Vote]:
    commands: Iterable[bytes] = ()
    if isinstance(message, CommandOffer):
        commands = (bytes(message.command),)
    elif isinstance(message, Proposed) and _LATE in bytes(message.block.text):
        commands = map(bytes, message.block.commands)
    for body in (read_command(raw).body for raw in commands if _LATE in raw):
        if isinstance(body, SignedBallot) and body.signer == voter:
            yield from body.votes

"""This node's votes, cast by its policy or by hand (PROTOCOL.md §8 and §17.4).

An *ordinary vote* is cast on a committed proposal. An *early vote* is cast on a proposal in the coordinator's agenda,
so that the proposal, its votes and its tally can share one block. That halves the latency of a decision.

An early vote counts only in the block of its agenda, and only for some seconds. The voter casts at most one for each
proposal. If the early vote misses that block, the voter casts an ordinary vote once the proposal is committed:

* After an early approval, the policy is evaluated again, because the approval may be out of date.
* Any other vote is repeated. Otherwise a coordinator could drop rejections until a nondeterministic policy approves.

The voter therefore remembers an early vote until the proposal is too old to be committed
(`rulebook.MAX_PROPOSAL_AGE_MS`). `MAX_EARLY_VOTES` bounds that memory.

Every vote is durable before it is sent, and never changes. Sending a vote again, in any ballot, is harmless.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from replication._util.codec import MalformedError, Part, decode, encode
from replication._util.limits import PROTOCOL_VERSION
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import VoteValue
from replication.crypto.keys import Signer
from replication.ledger.admission import fitting, read_command
from replication.ledger.application import VotingApplication
from replication.ledger.execution import Execution
from replication.ledger.results import Outcome, Reason, refused
from replication.ledger.state import Open
from replication.ledger.validate import MAX_PROPOSAL_AGE_MS, MAX_PROPOSAL_AHEAD_MS, gets_early_votes, rule_vote
from replication.ordering.application import Command
from replication.ordering.limits import MAX_PENDING_PER_VOTER
from replication.policy.approvers import ApproverPolicy
from replication.schema.epochs import UpdateRules
from replication.schema.records import Inline, Proposal, SignedBallot, SignedBatch, Vote

MAX_EARLY_VOTES: Final = 512
"""On proposals of one voter that are not on record: more than honest load needs at once."""

MAX_EARLY_VOTES_IN_ALL: Final = MAX_PENDING_PER_VOTER // 4
"""On those of all: they must leave room for votes that count."""

REQUESTS_KEPT: Final = 16
"""Of those who change their mind more often, old requests that come again count as new."""

PURGE_MS: Final = 10_000
"""Block time between two looks for what can be forgotten."""


class _Said(Part, frozen=True):
    """As it is on disk. `made_ms` is when the proposer says that it made the proposal."""

    vote: Vote
    made_ms: int
    requests: tuple[str, ...] = ()


@dataclass(slots=True)
class _Position:
    """The voter's state for one proposal.

    `agenda_height` is the block for which the proposal was first announced, or 0. `vote` is None until the policy or an
    operator has voted. `requests` are the request ids of votes by hand, the newest last.
    """

    proposer: str
    made_ms: int
    is_open: bool = False
    agenda_height: int = 0
    vote: Vote | None = None
    requests: tuple[str, ...] = ()


class LocalVoter:
    """See the module. `writes` collects what has to be on disk before anything is sent; times are in milliseconds."""

    def __init__(
        self,
        voter: str,
        key: Signer,
        application: VotingApplication,
        *,
        has_policy: bool,
        follows: ApproverPolicy | None = None,
    ) -> None:
        self.writes: dict[str, bytes | None] = {}
        self.questions: list[Proposal] = []
        """Proposals that the policy has to be asked about."""
        self._voter = voter
        self._key = key
        self._application = application
        self._has_policy = has_policy
        self.follows = follows
        self._known: dict[str, _Position] = {}
        self._unsent_early: dict[str, Vote] = {}
        self._unsent_ordinary: dict[str, Vote] = {}
        """Votes that wait for a ballot, by the digest of their proposal."""
        self.unanswered: set[str] = set()
        """Digests of the proposals that the policy is still thinking about."""
        self._early: Counter[str] = Counter()
        self._ballots: dict[str, tuple[Vote, ...]] = {}
        """The votes of each ballot that is in flight, by the ballot's digest."""
        self._purged_ms = 0

    def restore(self, said: Iterable[bytes]) -> None:
        """At start: what was said before, and what is open."""
        for raw in said:
            record = decode(raw, _Said)
            digest = record.vote.proposal
            self._known[digest] = _Position("", record.made_ms, vote=record.vote, requests=record.requests)
            if self._application.state.finished(digest) is not None:
                self._forget(digest)
            else:
                self._queue(record.vote)
        for item in self._application.state.open.values():
            self._opened(item)
        self.begin_epoch()

    # ------------------------------------------------------------------------------------------------ what comes in

    def seen(self, command: Command, now_ms: int) -> None:
        """Ask the policy about the proposals of a batch that is on the agenda for the next block."""
        state = self._application.state
        for proposal in command.body.proposals if isinstance(command.body, SignedBatch) else ():
            digest = proposal.digest
            if digest in self._known:
                continue
            # An older one would be forgotten soon, and give its proposer room for the next early vote at no cost.
            is_fresh = abs(now_ms - proposal.created_ms) <= MAX_PROPOSAL_AHEAD_MS
            if not self._has_policy or not is_fresh or not self._may_be_early(proposal.proposer):
                continue
            if state.known(digest) is None and gets_early_votes(proposal):
                self._known[digest] = _Position(proposal.proposer, proposal.created_ms, agenda_height=state.height + 1)
                self._early[proposal.proposer] += 1
                self._ask(proposal)

    def committed(self, execution: Execution) -> list[str]:
        """Take in a durable block. Return the digests of the ballots that no longer need to be ordered."""
        self._unsent_early.clear()
        for new in execution.state.effects.opened:
            if (item := self._application.state.open.get(new.proposal.digest)) is not None:
                self._opened(item)
        for tally in execution.state.effects.decided:
            self._forget(tally.proposal)
        finished = [
            ballot
            for ballot, votes in self._ballots.items()
            if ballot in execution.outcomes or not any(map(self._can_still_count, votes))
        ]
        for ballot in finished:
            self.take_back(ballot)
        self._follow(execution.state.touched)
        return finished

    def _follow(self, digests: Iterable[str]) -> None:
        """Vote on those of these proposals on which this voter's approvers have made up their minds, on record."""
        state = self._application.state
        if self.follows is None:
            return
        for digest in digests:
            item = state.open.get(digest)
            if item is not None and self._voter not in item.votes:
                choice = self.follows.vote(item.proposal.action, item.approvals, state.approvers, state.epoch)
                if choice is not None:
                    self.chosen(digest, *choice, state.time_ms)

    def is_asked(self, digest: str) -> bool:
        """Whether the policy's word on this proposal is still wanted."""
        return digest in self.unanswered

    def chosen(self, digest: str, value: VoteValue, reason: str, now_ms: int) -> None:
        """The policy has made up its mind, unless the proposal is finished or an approver was faster."""
        position = self._known.get(digest)
        item = self._application.state.open.get(digest)
        self.unanswered.discard(digest)
        if position is None or position.vote is not None:
            return
        # For a proposal that needs an upgrade, the policy is asked again when the next release starts.
        if item is not None and (self._voter in item.votes or _needs_upgrade(item.proposal)):
            return
        # The rules may ask for a reason, and a vote without one would be void for good.
        reason = reason or "by its policy"
        height = 0 if position.is_open else position.agenda_height
        # The date of an early vote limits its life, so the proposer must have no influence on it.
        voted_ms = now_ms if height else max(now_ms, position.made_ms)
        self._say(Vote(digest, value.value, reason, 0, voted_ms, height=height))

    def cast(
        self, digest: str, value: VoteValue, reason: str, now_ms: int, request: str = "", requested_by: str = ""
    ) -> Outcome | None:
        """Say something by hand on a proposal: the outcome if it is clear, else None, and the vote is on its way.
        A repetition of the last vote is no new vote; nor is a `request` that comes again, though another vote was cast
        since.
        """
        state = self._application.state
        item = state.open.get(digest)
        if item is None:
            return rule_vote(state, self._ballot((Vote(digest, value.value, reason, 0, now_ms),)), 0).outcome
        if value is VoteValue.APPROVE and _needs_upgrade(item.proposal):
            message = f"{self._voter} knows no protocol version above {PROTOCOL_VERSION}: upgrade it, then vote"
            return refused(Reason.GOVERNANCE_REFUSED, message, item.id)
        recorded = item.votes.get(self._voter)
        position = self._known.setdefault(
            digest, _Position(item.proposal.proposer, item.proposal.created_ms, is_open=True)
        )
        last = position.vote or (None if recorded is None else recorded.vote)
        is_again = bool(request) and request in position.requests
        if last is not None and (is_again or (last.value, last.reason) == (value.value, reason)):
            return None if recorded is None or recorded.vote != last else Outcome(True, "", "", item.id, recorded.entry)
        if last is not None and (recorded is None or recorded.vote != last):
            return refused(Reason.ALREADY_VOTED, f"{self._voter} is voting {last.value} on {item.id} already", item.id)
        revision = 0 if recorded is None else recorded.vote.revision + 1
        vote = Vote(digest, value.value, reason, revision, max(now_ms, position.made_ms), requested_by)
        # Ruled on before it is said: what was said once is what this voter has cast.
        ruling = rule_vote(state, self._ballot((vote,)), 0)
        if ruling.outcome is None:
            position.requests = (*position.requests, request)[-REQUESTS_KEPT:]
            self._say(vote)
        return ruling.outcome

    # ------------------------------------------------------------------------------------------------- what goes out

    def ballot(self, *, early: bool = True, ordinary: bool = True) -> Command | None:
        """Sign the unsent votes of the chosen kinds, as many as fit into one ballot. Return None if there are none."""
        queues = [
            queue for queue, is_chosen in ((self._unsent_early, early), (self._unsent_ordinary, ordinary)) if is_chosen
        ]
        candidates = [vote for queue in queues for vote in queue.values() if self._can_still_count(vote)]
        count = fitting(candidates)
        votes = tuple(candidates[:count])
        for queue in queues:
            queue.clear()
        for vote in candidates[count:]:
            self._queue(vote)
        if not votes:
            return None
        command = read_command(encode(self._ballot(votes)))
        self._ballots[command.digest] = votes
        return command

    @property
    def has_early_votes(self) -> bool:
        """Whether early votes wait for a ballot."""
        return bool(self._unsent_early)

    @property
    def has_ordinary_votes(self) -> bool:
        """Whether ordinary votes wait for a ballot."""
        return bool(self._unsent_ordinary)

    @property
    def ballots_in_flight(self) -> int:
        """The number of ballots with ordinary votes that were sent and still have to be ordered."""
        return sum(any(not vote.height for vote in votes) for votes in self._ballots.values())

    def unrecorded_since_ms(self) -> list[int]:
        """Return, for each vote on an open proposal that the audit log lacks, since when it could have been ordered.

        This compares the votes with the committed state, and not with the queues, so it also reports a lost vote.
        """
        times_ms = []
        for digest, item in self._application.state.open.items():
            vote = self._known[digest].vote if digest in self._known else None
            if vote is not None and not self._is_recorded(vote):
                times_ms.append(max(item.proposed_ms, vote.voted_ms))
        return times_ms

    def take_back(self, ballot: str) -> None:
        """Stop tracking a ballot, and queue those of its votes again that can still count."""
        for vote in self._ballots.pop(ballot):
            self._queue(vote)

    def begin_epoch(self) -> None:
        """Queue the votes again that the audit log lacks, because the ballots of the previous epoch are void."""
        self._ballots.clear()
        for item in self._application.state.open.values():
            self._vote_again(item)
        self._follow(self._application.state.open)  # at a start too; and f or the group may have changed

    def purge(self) -> None:
        """Forget the early votes on proposals that are too old to be committed."""
        state = self._application.state
        if state.time_ms - self._purged_ms < PURGE_MS:
            return
        self._purged_ms = state.time_ms
        for digest, position in list(self._known.items()):
            # The next block is later, so it will refuse the proposal for good.
            if not position.is_open and position.made_ms <= state.time_ms - MAX_PROPOSAL_AGE_MS:
                self._forget(digest)

    # --------------------------------------------------------------------------------------------------------- means

    def _ballot(self, votes: tuple[Vote, ...]) -> SignedBallot:
        state = self._application.state
        return SignedBallot.by(self._voter, self._key, state.genesis.cluster, state.epoch.number, votes)

    def _ask(self, proposal: Proposal) -> None:
        self.questions.append(proposal)
        self.unanswered.add(proposal.digest)

    def _say(self, vote: Vote) -> None:
        digest = vote.proposal
        self.unanswered.discard(digest)
        position = self._known[digest]
        position.vote = vote
        self.writes[f"vote {digest}"] = encode(_Said(vote, position.made_ms, position.requests))
        self._queue(vote)

    def _queue(self, vote: Vote) -> None:
        if self._can_still_count(vote):
            (self._unsent_early if vote.height else self._unsent_ordinary)[vote.proposal] = vote

    def _can_still_count(self, vote: Vote) -> bool:
        """Return whether this is the voter's current vote, and a later block can still record it."""
        position = self._known.get(vote.proposal)
        if position is None or position.vote != vote:
            return False
        return vote.height > self._application.state.height if vote.height else not self._is_recorded(vote)

    def _opened(self, item: Open) -> None:
        """Start to vote on a proposal that has been committed and is still open."""
        digest = item.proposal.digest
        position = self._known.get(digest)
        if position is None:
            position = self._known[digest] = _Position(item.proposal.proposer, item.proposal.created_ms)
            if self._has_policy and self._voter not in item.votes:
                self._ask(item.proposal)
        elif not position.is_open:
            self._end_early(position)
        position.is_open = True
        self._vote_again(item)

    def _vote_again(self, item: Open) -> None:
        """Get a vote on its way if the voter has voted on this open proposal, and the audit log lacks that vote."""
        digest = item.proposal.digest
        position = self._known.get(digest)
        if position is None or (vote := position.vote) is None or self._is_recorded(vote):
            return
        if vote.height and vote.value == VoteValue.APPROVE:
            position.vote = self.writes[f"vote {digest}"] = None
            if self._has_policy:
                self._ask(item.proposal)
        # Revisions are counted for each key, so after a key change the voter starts again at 0.
        elif vote.height or (vote.revision and self._voter not in item.votes):
            self._say(replace(vote, height=0, revision=0))
        else:
            self._queue(vote)

    def _is_recorded(self, vote: Vote) -> bool:
        """Whether the record has this of this voter on an open proposal, or something newer."""
        item = self._application.state.open.get(vote.proposal)
        recorded = None if item is None else item.votes.get(self._voter)
        return recorded is not None and recorded.vote.revision >= vote.revision

    def _forget(self, digest: str) -> None:
        position = self._known.pop(digest, None)
        self._unsent_early.pop(digest, None)
        self._unsent_ordinary.pop(digest, None)
        self.unanswered.discard(digest)
        if position is not None:
            if not position.is_open:
                self._end_early(position)
            if position.vote is not None:
                self.writes[f"vote {digest}"] = None

    def _may_be_early(self, proposer: str) -> bool:
        return self._early[proposer] < MAX_EARLY_VOTES and self._early.total() < MAX_EARLY_VOTES_IN_ALL

    def _end_early(self, position: _Position) -> None:
        """The proposal is committed or void: its proposer may have another early vote."""
        self._early[position.proposer] -= 1
        if self._early[position.proposer] <= 0:
            del self._early[position.proposer]


def _needs_upgrade(proposal: Proposal) -> bool:
    """Whether it asks for a protocol version that this release does not know. No voter approves that, whoever tells it
    to: a version that a quorum does not run would stop the cluster, and nobody could vote it away (§10).
    """
    if proposal.action != GOVERNANCE or not isinstance(proposal.evidence, Inline):
        return False
    try:
        return decode(bytes(proposal.evidence.text), UpdateRules).rules.protocol_version > PROTOCOL_VERSION
    except MalformedError:
        return False  # another kind of change

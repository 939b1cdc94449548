"""TODO: describe this module (split from ledger/validate.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field
from typing import Final, Protocol

from msgspec import Struct

from replication._util.limits import number_of
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.families import lineage
from replication.consensus.holds import BLOCKING_ACTIONS, HOLD_ACTIONS, SELF_EXECUTING
from replication.consensus.model import VOTE_VALUES, Decision, VoteValue
from replication.consensus.rules import Poll
from replication.schema.epochs import (
    Epoch,
)
from replication.schema.genesis import Genesis
from replication.schema.records import (
    Cast,
    CountedApproval,
    Entry,
    Proposal,
    SignedBallot,
    Tally,
    Vote,
    change_of_approvers,
)
from replication.schema.status_list import EMPTY, Approver, Hold, StatusList
from replication.schema.voting_rules import Rules

CLUSTER: Final = "cluster"
"""The actor of entries that no voter has signed, such as tallies."""


# ---------------------------------------------------------------------------------------------------------- the state


class Recorded(Struct, frozen=True):
    """A vote on record: vote `index` of a ballot, in the entry with this sequence."""

    ballot: SignedBallot
    index: int
    entry: int

    @property
    def vote(self) -> Vote:
        return self.ballot.votes[self.index]


@dataclass(slots=True)
class Open:
    """An undecided proposal. `entry` and `proposed_ms` are the sequence number and block time of its entry, `votes` has
    the newest vote of each voter, and `poll` the running count.
    """

    proposal: Proposal
    id: str
    number: int
    entry: int
    proposed_ms: int
    poll: Poll
    epoch: int
    """In which it was proposed."""
    batch: str
    """Root of the batch that brought it."""
    subjects: frozenset[str]
    """What a membership proposal would change. Another change of the same subject supersedes it (§17.7)."""
    deadline: tuple[int, str]
    """The block time after which it is tallied in any case, and the cause of that tally: see `deadline_of`."""
    votes: dict[str, Recorded] = field(default_factory=dict)
    approvals: Mapping[str, CountedApproval] = field(default_factory=dict)
    """What approvers have said, by name. Copies share it; `count_approvals` replaces it."""

    def copy(self) -> Open:
        """An independent copy with the same votes; O(votes)."""
        twin = copy(self)
        twin.poll, twin.votes = self.poll.copy(), self.votes.copy()
        return twin

    def count(self, recorded: Recorded, *, is_faulty: bool) -> None:
        """Count a vote in place of the voter's earlier one; as an abstention if the voter is proven faulty (§17.4)."""
        voter = recorded.ballot.signer
        self.votes[voter] = recorded
        self.poll.cast(voter, VoteValue.ABSTAIN if is_faulty else VOTE_VALUES[recorded.vote.value])

    def count_approvals(self, approvals: Mapping[str, CountedApproval]) -> None:
        """Count these words of approvers, in place of all earlier ones."""
        self.approvals = approvals
        self.poll.approvers = {APPROVER + name: VOTE_VALUES[one.value] for name, one in approvals.items()}


class HoldSummary(Struct, frozen=True):
    """A hold that is in force, or a proposed hold that is still being voted on (`pending`)."""

    proposal_id: str
    action: str
    target: str
    proposer: str
    pending: bool

    def is_ended_by(self, release: Proposal) -> bool:
        """Return whether the approval of this release would end the hold."""
        return self.target == release.target and number_of(self.proposal_id) <= release.seen


class Reported(Struct, frozen=True):
    """A receipt on record: its signer, outcome and digest, and the sequence number of its entry."""

    executor: str
    outcome: str
    digest: str
    entry: int


class Finished(Struct, frozen=True):
    """A proposal that was decided or has expired: what later commands about it are judged by.

    `status` is decided, executed or expired; `entry` that of the proposal, `tally` that of its tally; `votes` are
    values by voter; `batch` is as in `Open`.
    """

    id: str
    digest: str
    batch: str
    proposer: str
    request_id: str
    content: str
    action: str
    target: str
    seen: int
    decision: Decision
    status: str
    cause: str
    decided_ms: int
    entry: int
    tally: int
    votes: Mapping[str, str]
    approvals: Mapping[str, CountedApproval]
    receipts: tuple[Reported, ...] = ()

    @property
    def number(self) -> int:
        """Its position among all proposals, from 1."""
        return number_of(self.id)

    @classmethod
    def by(cls, proposal: Proposal, batch: str, proposed: int, entry: Entry, tally: Tally) -> Finished:
        """A proposal right after its tally, which is in `entry`. `proposed` is the sequence number of its own entry."""
        is_self_executing = proposal.action in SELF_EXECUTING or change_of_approvers(proposal) is not None
        is_executed = tally.decision == Decision.APPROVED and is_self_executing
        return cls(
            id=entry.proposal_id,
            digest=proposal.digest,
            batch=batch,
            proposer=proposal.proposer,
            request_id=proposal.request_id,
            content=proposal.content,
            action=proposal.action,
            target=proposal.target,
            seen=proposal.seen,
            decision=Decision(tally.decision),
            status="expired" if tally.cause == "expired" else "executed" if is_executed else "decided",
            cause=tally.cause,
            decided_ms=entry.time_ms,
            entry=proposed,
            tally=entry.sequence,
            votes={voter: vote.value for voter, vote in tally.votes.items()},
            approvals=tally.approvals,
        )


class History(Protocol):
    """Look-ups of finished proposals, which the state does not keep in memory. Each is at most O(log n)."""

    def finished(self, digest: str) -> Finished | None:
        """The decided or expired proposal with this digest."""
        ...

    def requested(self, request_id: str) -> list[str]:
        """Digests of the finished proposals that voters made under a request id."""
        ...


class EmptyHistory:
    """A `History` without any proposals, for following a record without judging commands."""

    def finished(self, _digest: str) -> Finished | None:
        """See `History`."""
        return None

    def requested(self, _request_id: str) -> list[str]:
        """See `History`."""
        return []


@dataclass(slots=True)
class Effects:
    """What a block has done, in the order of its entries. `apply_entry` fills it in; the store, the voter and the metrics
    read it, and do not interpret entries themselves.
    """

    opened: list[Open] = field(default_factory=list)
    """New proposals, including those that the same block has decided."""
    ballots: dict[int, Cast] = field(default_factory=dict)
    """Ballots with at least one vote that counted, by the sequence number of their entry."""
    decided: list[Tally] = field(default_factory=list)
    """Tallies, including those of proposals that expired."""
    executed: list[str] = field(default_factory=list)
    """Digests of the proposals whose status has become executed."""
    accused: list[str] = field(default_factory=list)
    """Voters that were proven faulty."""
    views: list[int] = field(default_factory=list)
    """Views whose coordinator was put on record."""


_OF_VOTERS: Final = ("faulty", "incarnations", "rejoined_ms", "keys_since", "quota_used_until_ms", "answered")
"""The fields of `State` that are keyed by voter. Their values end when the voter leaves or changes its key
(§17.7).
"""

_OF_OPEN_PROPOSALS: Final = ("open", "due", "shares", "waiting", "waiting_for", "locks", "proposed_holds", "requests")
"""The fields of `State` that contain or index the open proposals."""


@dataclass(slots=True)
class State:
    """The state of the application after the block at `height`.

    `size` and `head` are the length and last hash of the audit chain; `proposals` counts all proposals so far. A block
    is executed on a `draft`, which shares whatever it does not change. Committing keeps the draft, so nothing is ever
    merged or undone.
    """

    genesis: Genesis
    history: History
    epoch: Epoch
    height: int = 0
    time_ms: int = 0
    size: int = 0
    head: str = ""
    proposals: int = 0
    base_height: int = 0
    """Height of the block that began the epoch."""
    recorded_view: int = 0
    """Highest view of this epoch whose coordinator is on record."""
    faulty: dict[str, int] = field(default_factory=dict)
    """Voters that are proven faulty, each with the entry that proves it."""
    incarnations: dict[str, str] = field(default_factory=dict)
    """Nonces of the disks of voters that have rejoined."""
    rejoined_ms: dict[str, int] = field(default_factory=dict)
    """Block time of each voter's last rejoin."""
    keys_since: dict[str, int] = field(default_factory=dict)
    """The epoch from which on each voter has its key, where that is not the first."""
    quota_used_until_ms: dict[str, int] = field(default_factory=dict)
    """Block time up to which each voter has used up what it may add to the record."""
    answered: dict[str, tuple[int, int]] = field(default_factory=dict)
    """For each voter, the number after its last answer on record, and the entry with that root."""
    waiting: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Open proposals to permit a call, by proposer and agent; "" stands for any."""
    waiting_for: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The same, by proposer and enforcer."""
    batch: str = ""
    """Root of the batch from which the last proposal of this block came."""
    listing: StatusList = EMPTY
    """The status list: holds, approvers, and the decisions that await an executor."""
    former_rules: tuple[tuple[int, Rules], ...] = ()
    """Replaced rules that open proposals may still have, oldest first, each with its last epoch."""
    approvers: dict[str, Approver] = field(default_factory=dict)
    """The approvers of the list by name: a start replays blocks before it has the list. Replaced, never changed."""
    open: dict[str, Open] = field(default_factory=dict)
    """Undecided proposals by digest."""
    due: list[tuple[int, int, str]] = field(default_factory=list)
    """Deadline, number and digest of each open proposal, sorted."""
    shares: Counter[tuple[str, bool]] = field(default_factory=Counter)
    """How many proposals each voter has open, of changes (True) and of all else."""
    locks: dict[tuple[str, str], tuple[str, ...]] = field(default_factory=dict)
    """Ids of open proposals by proposer and target, while the rules lock targets. Several are older than that rule."""
    proposed_holds: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Digests of the open quarantines, terminates and restricts, by target."""
    requests: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Digests of open proposals by request id; ids of different proposers do not clash."""
    results: dict[str, Finished] = field(default_factory=dict)
    """Finished proposals that this block has decided or changed, by digest. They take precedence over `history`."""
    touched: dict[str, None] = field(default_factory=dict)
    """Proposals that may be settled by what the block did."""
    approved: tuple[str, Finished] | None = None
    """The change of the epoch that this block has approved."""
    changed_subjects: frozenset[str] = frozenset()
    """The `Open.subjects` of the membership proposals that this block has approved."""
    released: dict[str, int] = field(default_factory=dict)
    """For each target that this block has released, the highest `seen`."""
    own: set[str] = field(default_factory=set)
    """Digests of the open proposals that this draft has created or copied, and so may change."""
    effects: Effects = field(default_factory=Effects)

    def at(self, time_ms: int) -> State:
        """A read-only view for judging commands as the next block would at `time_ms`. Cheaper than `draft`."""
        found = copy(self)
        found.height = self.height + 1
        found.time_ms = time_ms
        found.approved = None
        found.changed_subjects = frozenset()
        found.released = {}
        return found

    def draft(self, time_ms: int) -> State:
        """A state for the next block, to be changed by `apply_entry`."""
        draft = copy(self)
        draft.height = self.height + 1
        draft.time_ms = time_ms
        for name in (*_OF_VOTERS, *_OF_OPEN_PROPOSALS):
            setattr(draft, name, copy(getattr(self, name)))
        for finished in self.results.values():  # the store knows them by now
            left = tuple(digest for digest in draft.requests.pop(finished.request_id, ()) if digest in self.open)
            if left:
                draft.requests[finished.request_id] = left
        draft.results, draft.approved, draft.own = {}, None, set()
        draft.batch, draft.effects = "", Effects()
        draft.changed_subjects = frozenset()
        draft.released = {}
        # §17.7: with other voters or weights, the votes that are there may settle any open proposal.
        draft.touched = dict.fromkeys(self.open) if self.begins_epoch else {}
        return draft

    @property
    def begins_epoch(self) -> bool:
        """Whether the next block is the first of an epoch other than the first."""
        return 0 < self.height == self.base_height

    @property
    def next_deadline_ms(self) -> int | None:
        """Block time after which a block is due even without commands: at a deadline, or at once if a new electorate
        has settled something.
        """
        if self.begins_epoch and any(item.poll.settled() for item in self.open.values()):
            return 0
        return self.due[0][0] if self.due else None

    def finished(self, digest: str) -> Finished | None:
        """The finished proposal with this digest."""
        return self.results.get(digest) or self.history.finished(digest)

    def known(self, digest: str) -> Open | Finished | None:
        """The proposal with this digest."""
        return self.open.get(digest) or self.finished(digest)

    def requested(self, request_id: str) -> list[Open | Finished]:
        """The proposals that voters made under a request id."""
        digests = (*self.requests.get(request_id, ()), *self.history.requested(request_id))
        return [known for digest in digests if (known := self.known(digest)) is not None]

    def blocking_hold(self, agent: str) -> Hold | None:
        """Return the strictest hold that keeps an agent from running; of equally strict ones, the nearest."""
        names = lineage(agent)
        holds = (self.listing.get(Hold, name, action) for action in BLOCKING_ACTIONS for name in names)
        return next(filter(None, holds), None)

    def holds_on(self, target: str) -> list[HoldSummary]:
        """Return the holds in force and the proposed holds on exactly this target, by ascending proposal number."""
        holds = [
            HoldSummary(hold.proposal_id, hold.action, target, hold.proposer, pending=False)
            for hold in self.listing.holds(target)
        ]
        for digest in self.proposed_holds.get(target, ()):
            item = self.open[digest]
            holds.append(HoldSummary(item.id, item.proposal.action, target, item.proposal.proposer, pending=True))
        return sorted(holds, key=lambda hold: number_of(hold.proposal_id))

    def rules_of(self, epoch: int) -> Rules:
        """The rules of an open proposal that was made in this epoch. It keeps them: milder ones would otherwise
        approve it, though nobody has said anything since.
        """
        return next((rules for last, rules in self.former_rules if epoch <= last), self.epoch.rules)

    def writable(self, digest: str) -> Open:
        """This draft's own copy of an open proposal."""
        if digest not in self.own:
            self.own.add(digest)
            self.open[digest] = self.open[digest].copy()
        return self.open[digest]

    def must_wait(self, item: Open) -> bool:
        """Whether the votes of this block may not decide a proposal: the block has voided it, or it is a membership
        proposal and the block has approved a change of the epoch, whose voters then decide it (§17.7).
        """
        return (self.approved is not None and item.proposal.action == GOVERNANCE) or self.voided(item) is not None

    def voided(self, item: Open) -> str | None:
        """Return the cause for which this block ends an open proposal without a decision, or None if it does not.

        If the proposal stayed open, a faulty voter could withhold the last vote and later undo the newer decision.
        """
        if item.proposal.action in HOLD_ACTIONS and item.number <= self.released.get(item.proposal.target, 0):
            return "released"  # §17.6
        return None if self.changed_subjects.isdisjoint(item.subjects) else "superseded"  # §17.7


# -------------------------------------------------------------------------------------------- what a command may do


def is_withdrawn(known: Open | Finished | None) -> bool:
    """Whether its proposer closed the vote before it was settled."""
    return isinstance(known, Finished) and known.cause == "closed" and known.decision is Decision.NO_QUORUM

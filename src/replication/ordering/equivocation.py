"""Blame: the first statement of every voter at every position, and what contradicts it.

A star hides equivocation, since no follower sees what the coordinator told another. So each voter keeps the *first*
statement it verified for each position, wherever it came from (a message, a certificate, a timeout), and never replaces
it: the first of two contradicting statements is half of the evidence.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import Any, Final

from replication._util.codec import name_of
from replication.schema.records import (
    Commit,
    Equivocation,
    InclusionProof,
    Prepare,
    Propose,
    Signed,
    SignedBallot,
    Timeout,
    Vote,
)

_KEPT_PER_VOTER: Final = 192
"""Positions remembered of a voter: three kinds at the last heights, with room for some views."""

_VOTES_PER_VOTER: Final = 1024
"""Votes remembered of a voter: four full ballots."""


def contradict(first: Signed | InclusionProof[Vote], second: Signed | InclusionProof[Vote]) -> bool:
    """Whether one voter signed, in one epoch, two things that no correct voter signs both.

    Two blocks at one position of one kind; two different timeouts of one view; a hidden lock: a COMMIT, and a timeout
    of the same or a later view whose report is lower than what the COMMIT promised to carry; or two different votes on
    one proposal in one `Vote.slot`.
    """
    if isinstance(first, InclusionProof) or isinstance(second, InclusionProof):
        return isinstance(first, InclusionProof) and isinstance(second, InclusionProof) and _vote_twice(first, second)
    one = first.record
    other = second.record
    if (first.signer, one.epoch) != (second.signer, other.epoch):
        return False
    if isinstance(one, Timeout) and isinstance(other, Timeout):
        return one.view == other.view and one != other
    if isinstance(one, Propose | Prepare | Commit) and isinstance(other, Propose | Prepare | Commit):
        return type(one) is type(other) and _slot(one) == _slot(other) and one.block != other.block
    if isinstance(one, Timeout):
        one, other = other, one
    return isinstance(one, Commit) and isinstance(other, Timeout) and _hides_lock(one, other)


def _vote_twice(first: InclusionProof[Vote], second: InclusionProof[Vote]) -> bool:
    one = first.item
    other = second.item
    same_signer = (first.signed.signer, first.signed.record.epoch) == (second.signed.signer, second.signed.record.epoch)
    return same_signer and one.slot == other.slot and one != other


def _hides_lock(commit: Commit, timeout: Timeout) -> bool:
    lock_view = -1 if timeout.lock is None else timeout.lock.view
    return timeout.view >= commit.view and (timeout.height, lock_view) < (commit.height - 1, commit.view)


class EquivocationDetector:
    """The first verified statement of each voter at each position, in bounded memory."""

    def __init__(self) -> None:
        self._kept: dict[str, dict[tuple[str, int, int], Signed]] = {}
        self._blamed: set[str] = set()
        self._gave_up: set[str] = set()

    def record(self, item: Signed, view: int, height: int) -> Equivocation | None:
        """Remember a *verified* statement; return evidence the first time that its signer contradicts itself.
        `view` and `height` are those of this voter now.
        """
        signer = item.signer
        kept = self._kept.setdefault(item.signer, {})
        first = kept.setdefault(_slot(item.record), item)
        if len(kept) > _KEPT_PER_VOTER:
            self._forget_far(signer, view, height)
        if signer in self._blamed:
            return None
        suspects = [first] if first is not item else []
        if isinstance(item.record, Timeout):
            self._gave_up.add(signer)
            suspects += [other for other in kept.values() if isinstance(other.record, Commit)]
        elif isinstance(item.record, Commit) and signer in self._gave_up:
            suspects += [other for slot, other in kept.items() if slot[0] == "timeout"]
        for other in suspects:
            if contradict(other, item):
                self._blamed.add(signer)
                return Equivocation(signer, other, item)
        return None

    def _forget_far(self, signer: str, view: int, height: int) -> None:
        """Forget the third of a voter's statements that is farthest from the present, but never its newest. If the
        oldest went, it could push one out with others about far views, and then contradict it.
        """
        kept = self._kept[signer]
        newest = {_slot(item.record) for item in self.newest(signer)}
        nearest_first = sorted(kept, key=lambda slot: abs(slot[1] - view) + abs((slot[2] or height) - height))
        for slot in set(nearest_first[2 * _KEPT_PER_VOTER // 3 :]) - newest:
            del kept[slot]

    def newest(self, signer: str) -> tuple[Signed[Any], ...]:
        """The newest PREPARE, COMMIT and TIMEOUT that are known of a voter."""
        newest: dict[str, tuple[tuple[int, int], Signed[Any]]] = {}
        for (kind, view, height), item in self._kept.get(signer, {}).items():
            if kind != "propose" and (kind not in newest or (view, height) > newest[kind][0]):
                newest[kind] = ((view, height), item)
        return tuple(item for _, item in newest.values())


class FirstVotes:
    """The first vote of each voter in each slot, among its newest ballots of one epoch.

    Execution finds two votes only if both are ordered while their proposal is open, which their voter can avoid.
    """

    def __init__(self) -> None:
        self._kept: defaultdict[str, dict[tuple[str, int, int], tuple[SignedBallot, int]]] = defaultdict(dict)
        self._ballots: defaultdict[str, deque[SignedBallot]] = defaultdict(deque)
        self._counts: Counter[str] = Counter()

    def record(self, ballot: SignedBallot) -> Equivocation | None:
        """Remember a *verified* ballot; return evidence if one of its votes contradicts an earlier one."""
        voter = ballot.signer
        kept = self._kept[voter]
        ballots = self._ballots[voter]
        new = {}
        for index, vote in enumerate(ballot.votes):
            first = kept.get(vote.slot)
            if first is None:
                new[vote.slot] = ballot, index
            elif first[0].votes[first[1]] != vote:
                return Equivocation(voter, first[0].excerpt(first[1]), ballot.excerpt(index))
        if new:  # else anybody could push votes out by replaying one ballot
            kept |= new
            ballots.append(ballot)
            self._counts[voter] += len(ballot.votes)
        while self._counts[voter] > _VOTES_PER_VOTER:
            oldest = ballots.popleft()
            self._counts[voter] -= len(oldest.votes)
            for vote in oldest.votes:
                kept.pop(vote.slot, None)
        return None


def _slot(record: object) -> tuple[str, int, int]:
    if isinstance(record, Timeout):
        return "timeout", record.view, 0
    if isinstance(record, Propose | Prepare | Commit):
        return name_of(type(record)), record.view, record.height
    raise TypeError(f"a {type(record).__name__} binds to nothing")

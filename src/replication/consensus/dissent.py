"""The test of shared dissent, which finds voters that vote against the majority together. It affects no decision.

Accurate voters agree on almost everything, so agreement cannot tell them from colluders. But independent voters make
their mistakes on different proposals. A voter *dissents* if it approves or rejects, and more voters do the opposite.

Independent voters can still dissent together for two innocent reasons, and a pair is named only if neither explains
its number of shared dissents:

* Both dissent often. Fisher's exact test compares the number with each voter's rate of dissent.
* Some proposals are hard for everyone. The second test takes each proposal's number of dissenters as given, and asks
  how often these two would be among them (conditional inference in the model of Rasch, 1960).

Both tests keep the proposals that most voters approved apart from those that most rejected, because a voter can be
strict or lenient. The allowed rate of false alarms is divided among all pairs (Bonferroni).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, combinations
from math import comb, exp, lgamma, log, log1p
from typing import Final, NamedTuple

from replication.consensus.analysis import find_blocs

MIN_VOTERS: Final = 5
"""The number of votes that a proposal needs for two voters to be a minority."""

MIN_PROPOSALS: Final = 20
"""The number of usable proposals below which the test does not run, because it would miss almost everything."""

FALSE_ALARMS: Final = 0.01
"""The largest share of histories of independent voters in which the test should name anyone."""

_PRIOR_DISSENTS: Final = 2
"""Imagined dissents of every voter, so that a few real ones do not make a voter seem weaker than the others."""

_MAX_ODDS: Final = 10.0
"""How much weaker than the others a voter can be taken to be. Without a limit, weakness would explain any collusion."""

_MIN_EXCESS: Final = 1.5
"""The least ratio of shared dissents to those expected. In a long history, any error of a model is significant."""


@dataclass(frozen=True, slots=True)
class DissentingPair:
    """Two voters that dissent together more often than chance explains.

    Attributes:
        voters: The two voter IDs, sorted.
        shared: The number of proposals on which both dissented.
        expected: The number that chance explains.
        p_value: The probability that two independent voters share at least as many dissents.
    """

    voters: tuple[str, str]
    shared: int
    expected: float
    p_value: float


@dataclass(frozen=True, slots=True)
class SharedDissent:
    """The result of the test of shared dissent, which is true if it names any voters.

    Attributes:
        proposals: The number of proposals with at least five approvals or rejections and no tie.
        untested: The reason why the test could not run, or an empty string if it ran.
        pairs: The pairs that dissent together, the least probable first.
        groups: The maximal groups in which every two voters are such a pair, as sorted IDs, the largest first.
    """

    proposals: int
    untested: str = ""
    pairs: tuple[DissentingPair, ...] = ()
    groups: tuple[tuple[str, ...], ...] = ()

    def __bool__(self) -> bool:
        return bool(self.pairs)


class _Division(NamedTuple):
    """How the voters divided on a proposal. The test treats proposals with the same split as interchangeable."""

    majority: str
    votes: int
    dissents: int


class _PairCounts(NamedTuple):
    """The numbers of proposals on which two voters both voted, by which of the two dissented."""

    both: int
    first: int
    second: int
    neither: int


class _Sides:
    """The votes on proposals with one split, as a bit set for each voter with one bit for each proposal."""

    def __init__(self, majority: str, proposals: Sequence[Mapping[str, str]], voters: Iterable[str]) -> None:
        def bits(voter: str, value: str) -> int:
            # Setting the bits one by one would copy the integer each time.
            return int("".join(["1" if votes.get(voter) == value else "0" for votes in proposals]), 2)

        minority = "reject" if majority == "approve" else "approve"
        self._bits = {voter: (bits(voter, minority), bits(voter, majority)) for voter in voters}

    def table(self, first: str, second: str) -> _PairCounts:
        """Count the proposals on which both voters approved or rejected."""
        return _PairCounts(*((one & other).bit_count() for one in self._bits[first] for other in self._bits[second]))


def find_shared_dissent(proposals: Iterable[Mapping[str, str]]) -> SharedDissent:
    """Test every pair of voters for shared dissent, in time that is linear in the number of proposals.

    `proposals` has the votes on each proposal by voter ID, as a `VoteValue` or its text. A pair is judged only on the
    proposals that both approved or rejected, so absences, abstentions and changes of the voters count against nobody.
    """
    by_split: defaultdict[_Division, list[Mapping[str, str]]] = defaultdict(list)
    for votes in proposals:
        values = list(votes.values())
        (fewer, _), (more, majority) = sorted((values.count(value), value) for value in ("approve", "reject"))
        if fewer < more and fewer + more >= MIN_VOTERS:
            by_split[_Division(majority, fewer + more, fewer)].append(votes)
    count = sum(map(len, by_split.values()))
    if count < MIN_PROPOSALS:
        return SharedDissent(
            count,
            f"The test needs {MIN_PROPOSALS} proposals on which {MIN_VOTERS} or more voters approved or rejected "
            f"without a tie, and found {count}.",
        )
    voters = sorted({voter for group in by_split.values() for votes in group for voter in votes})
    sides = {split: _Sides(split.majority, group, voters) for split, group in sorted(by_split.items())}
    level = FALSE_ALARMS / comb(len(voters), 2)
    tested = (_test_pair(pair, sides, level) for pair in combinations(voters, 2))
    named = sorted(filter(None, tested), key=lambda pair: pair.p_value)
    return SharedDissent(count, "", tuple(named), _groups(voters, named))


def _groups(voters: Sequence[str], pairs: Iterable[DissentingPair]) -> tuple[tuple[str, ...], ...]:
    links = {voter: dict.fromkeys(voters, 0.0) for voter in voters}
    for first, second in (pair.voters for pair in pairs):
        links[first][second] = links[second][first] = 1.0
    return tuple(map(tuple, find_blocs(links, 1)[0]))


def _test_pair(voters: tuple[str, str], sides: Mapping[_Division, _Sides], level: float) -> DissentingPair | None:
    """Return the more innocent result of the two tests, or None if its probability is not below `level`."""
    approved, rejected = (
        {split: votes.table(*voters) for split, votes in sides.items() if split.majority == majority}
        for majority in ("approve", "reject")
    )
    shared = sum(table.both for table in (approved | rejected).values())
    p_value, expected = _given_splits(shared, [*_chances(approved), *_chances(rejected)])
    if p_value < level:  # Fisher's test takes longer, and few pairs get this far.
        by_rates = _given_rates(shared, _fisher(approved.values()), _fisher(rejected.values()))
        p_value, expected = max((p_value, expected), by_rates)
    return DissentingPair(voters, shared, expected, p_value) if p_value < level else None


def _fisher(tables: Iterable[_PairCounts]) -> list[float]:
    """Return the probability of each number of shared dissents, given how often each voter dissents."""
    table = _PairCounts(*map(sum, zip(_PairCounts(0, 0, 0, 0), *tables, strict=True)))
    # Two voters that almost always dissent would look independent, because they leave nothing to compare with.
    table = table._replace(neither=max(table.neither, table.both - table.first - table.second))
    total, first, second = sum(table), table.both + table.first, table.both + table.second
    return [
        exp(_log_choices(first, both) + _log_choices(total - first, second - both) - _log_choices(total, second))
        if second - both <= total - first
        else 0.0
        for both in range(min(first, second) + 1)
    ]


def _given_rates(shared: int, one: Sequence[float], other: Sequence[float]) -> tuple[float, float]:
    """Return the probability that the sum of two distributions reaches `shared`, and its mean."""
    at_least = dict(zip(reversed(range(len(other))), accumulate(reversed(other)), strict=True))
    tail = sum(chance * at_least.get(max(0, shared - both), 0.0) for both, chance in enumerate(one))
    return tail, sum(both * chance for chances in (one, other) for both, chance in enumerate(chances))


def _chances(tables: Mapping[_Division, _PairCounts]) -> Iterator[tuple[int, float]]:
    """For each split with two or more dissenters, yield its number of proposals and the chance that they are the pair.

    A weak voter is among the dissenters more often than others. Its odds are therefore estimated from the proposals on
    which it dissented without its partner, which collusion does not inflate. They are never taken to be below
    the others' average, because a few weak voters raise that average for all the rest.
    """
    usual = _PRIOR_DISSENTS + sum(
        table.neither * split.dissents / (split.votes - 1 - split.dissents) for split, table in tables.items()
    )
    alone = sum(table.first for table in tables.values()), sum(table.second for table in tables.values())
    first, second = (min(max(1.0, (_PRIOR_DISSENTS + count) / usual), _MAX_ODDS) for count in alone)
    for (_, votes, dissents), table in tables.items():
        if dissents > 1:
            # The numbers of ways to choose the other dissenters, relative to that for exactly one of the pair.
            both = first * second * (dissents - 1) / (votes - dissents)
            neither = (votes - 1 - dissents) / dissents
            yield sum(table), both / (both + first + second + neither)


def _given_splits(shared: int, chances: Sequence[tuple[int, float]]) -> tuple[float, float]:
    """Return a bound on the probability of `shared` or more successes in trials with these chances, and their mean.

    Beyond its mean, the binomial distribution with the same mean has the heavier tail (Hoeffding, 1956).
    """
    trials = sum(count for count, _ in chances)
    mean = sum(count * chance for count, chance in chances)
    if shared < max(mean + 1, _MIN_EXCESS * mean):
        return 1.0, mean
    hit, miss = log(mean / trials), log1p(-mean / trials)
    terms = (_log_choices(trials, hits) + hits * hit + (trials - hits) * miss for hits in range(shared, trials + 1))
    return sum(map(exp, terms)), mean


def _log_choices(total: int, chosen: int) -> float:
    """Return the logarithm of a binomial coefficient, which itself would overflow a float."""
    return lgamma(total + 1) - lgamma(chosen + 1) - lgamma(total - chosen + 1)

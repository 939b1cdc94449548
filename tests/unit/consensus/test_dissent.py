"""Tests of the test of shared dissent. `tests.benchmarks.bench_dissent` measures its rates with more trials."""

from fractions import Fraction
from itertools import combinations
from math import comb

import pytest
from tests.support.simulated_voters import VOTERS, detection_rates, simulated_votes
from tests.support.voting_sessions import VALUES, decide

from replication.consensus import ConsensusProtocol
from replication.consensus.dissent import MIN_PROPOSALS, find_shared_dissent

PAIR = (("node-1", "node-2"),)


def history(**counts):
    """Return proposals from patterns with one letter for each voter, in which _ is an absence."""
    return [
        {voter: VALUES[letter] for voter, letter in zip(VOTERS, pattern, strict=False) if letter != "_"}
        for pattern, count in counts.items()
        for _ in range(count)
    ]


def test_two_colluders_of_seven_are_found_in_200_proposals_and_nobody_else():
    found, accused = detection_rates("pair", 200, range(100))
    assert (found >= 0.95, accused) == (True, 0)


@pytest.mark.parametrize("scenario", ["honest", "hard", "weak", "lenient", "hard weak", "hard lenient absent"])
def test_independent_voters_are_not_named(scenario):
    assert detection_rates(scenario, 200, range(15))[1] == 0
    assert not find_shared_dissent(simulated_votes(scenario, 5000, 0))


@pytest.mark.parametrize(
    ("scenario", "size"), [("trio", 3), ("hard pair", 2), ("weak pair", 2), ("absent pair", 2), ("copy", 2)]
)
def test_dependent_voters_are_named_as_one_group(scenario, size):
    assert find_shared_dissent(simulated_votes(scenario, 2000, 0)).groups == (VOTERS[:size],)


def test_session_separates_colluders_that_form_one_bloc_with_the_honest_voters():
    session = ConsensusProtocol(VOTERS)
    for votes in ["AAAAAAA", "RRRRRRR"] * 30 + ["RRAAAAA"] * 6:
        decide(session, votes)
    assert session.detect_voting_blocs() == [list(VOTERS)]
    result = session.detect_shared_dissent()
    assert (bool(result), result.groups, result.proposals, result.untested) == (True, PAIR, 66, "")
    [pair] = result.pairs
    assert (pair.voters, pair.shared, pair.expected) == (PAIR[0], 6, pytest.approx(6 * 6 / 36))
    assert pair.p_value == pytest.approx(1 / comb(36, 6))


def test_p_value_with_dissents_on_both_sides_is_that_of_the_exact_sum():
    def chance(both, total=20, each=5):
        return Fraction(comb(each, both) * comb(total - each, each - both), comb(total, each))

    approved = {"RRAAAAA": 4, "RAAAAAA": 1, "ARAAAAA": 1, "AARAAAA": 14}
    rejected = {pattern.translate(str.maketrans("AR", "RA")): count for pattern, count in approved.items()}
    [pair] = find_shared_dissent(history(**approved, **rejected)).pairs
    exact = sum(chance(one) * chance(other) for one in range(6) for other in range(6) if one + other >= 8)
    assert pair.p_value == pytest.approx(float(exact))


@pytest.mark.parametrize("count", [MIN_PROPOSALS, 20_000])
def test_voters_that_always_dissent_are_named(count):
    assert find_shared_dissent(history(RRAAAAA=count // 2, AARRRRR=count // 2)).groups == PAIR


def test_voters_that_almost_always_dissent_are_named():
    assert find_shared_dissent(history(RRAAAAA=4700, RAAAAAA=150, ARAAAAA=150, AAAAAAA=1)).groups == PAIR


@pytest.mark.parametrize(("shared", "groups"), [(420, ()), (600, PAIR)])
def test_slight_excess_in_a_long_history_is_not_named(shared, groups):
    patterns = ("".join("R" if voter in pair else "A" for voter in VOTERS) for pair in combinations(VOTERS, 2))
    counts = dict.fromkeys(patterns, 300) | {"RRAAAAA": shared, "AAAAAAA": 10_000}
    assert find_shared_dissent(history(**counts)).groups == groups


def test_weak_voters_among_perfect_ones_are_not_named():
    assert not find_shared_dissent(history(RRAAAAA=40, RAAAAAA=160, ARAAAAA=160, AAAAAAA=640, RRRRRRR=1000))
    assert not find_shared_dissent(history(RRAAAAA=900, RAAAAAA=2100, ARAAAAA=2100, AAAAAAA=4900, RRRRRRR=9000))


@pytest.mark.parametrize("pattern", ["__AAAAA", "NNAAAAA", "RRRAAA_", "RRA____", "RRAANNN"])
def test_shared_absences_abstentions_and_ties_are_no_dissent(pattern):
    result = find_shared_dissent(history(AAAAAAA=100, **{pattern: 50}))
    assert (bool(result), result.untested) == (False, "")


def test_pair_is_judged_only_on_the_proposals_of_its_membership():
    chance = history(RRAAAAA=9, RAAAAAA=21, ARAAAAA=21, AAAAAAA=49)
    assert not find_shared_dissent(history(__AAAAA=2000) + chance)
    assert find_shared_dissent(history(__AAAAA=2000, RRAAAAA=9, AAAAAAA=91)).groups == PAIR


@pytest.mark.parametrize(
    ("proposals", "usable"), [([], 0), (history(RAAA=500), 0), (history(RRAAAAA=MIN_PROPOSALS - 1), MIN_PROPOSALS - 1)]
)
def test_too_few_voters_or_proposals_are_reported_as_untested(proposals, usable):
    result = find_shared_dissent(proposals)
    assert (bool(result), bool(result.untested), result.proposals) == (False, True, usable)

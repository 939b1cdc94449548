"""A proof that agreement survives changes of membership, for any number of voters and changes, checked by Z3.

`test_agreement_proof.py` proves agreement within an epoch from one fact about quorums: any two share a correct voter.
That is not obvious once the epoch has ended, because a voter that has missed the end still accepts the epoch's quorums,
while a growing cluster lets the attacker take more keys. This file proves the fact for as long as such a voter exists.

The model follows one arbitrary epoch, of any protocol version, and one correct voter that never sees its end. That may
be the voter whose join ends the epoch. The argument then repeats for the next epoch, which begins with an agreed block.
`steps` is the whole model, and the solver evaluates the product's own `Epoch.quorum` and `Epoch.max_faulty`.

The proof assumes that:

* An epoch begins with at most f faulty voters, also after a removal has lowered f.
* The attacker gains a key only while it has fewer than f. A key that was replaced or removed still counts, until every
  voter has committed that change.
* A pending voter that does not wait before it joins counts as faulty.
* The voter that stays behind is still a voter, and its disk never returns to an earlier epoch. No joiner waits for a
  removed voter, a pending voter or a client.

It does not cover liveness, restores, or readers and new nodes that follow the epoch proofs.
"""

from collections import deque
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple, get_args

import pytest
import z3
from tests.integration.protocol.ordering.test_agreement_proof import RULES, forks, is_possible, no_constraint

from replication._util.limits import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, WIDE_QUORUM_VERSION
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema import epochs
from replication.protocol.schema.epochs import MAX_VOTERS, Epoch, Voter
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.tally import certificate_size

VERSIONS = range(OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION + 1)
NARROW_QUORUM_VERSION = WIDE_QUORUM_VERSION - 1

# --------------------------------------------------------------------------------------------- the product's formulas


@pytest.fixture(autouse=True)
def floor_division(monkeypatch):
    """Let the product's code divide a Z3 integer. With a positive divisor, Z3's `/` rounds down too."""
    monkeypatch.setattr(z3.ArithRef, "__floordiv__", z3.ArithRef.__truediv__, raising=False)


@cache
def rules_of(version):
    return ClusterRules(protocol_version=version)


def epoch_of(n, version):
    """Return an epoch that has only a size and a version. If the size is a Z3 term, its properties are formulas."""
    epoch = object.__new__(Epoch)
    vars(epoch).update(n=n, rules=rules_of(version))
    return epoch


def f(n):
    return epoch_of(n, PROTOCOL_VERSION).max_faulty


def overlap(n, version):
    """Return the smallest number of voters that two quorums share."""
    return 2 * epoch_of(n, version).quorum - n


# ----------------------------------------------------------------------------------------------------------- the model


class State(NamedTuple):
    m: Any
    """The number of voters in the followed epoch."""
    n: Any
    """The number of voters today."""
    ended: Any
    """1 once the followed epoch has ended, which leaves the voter behind, and 0 until then."""
    old: Any
    """The attacker's keys of the followed epoch."""
    new: Any
    """The attacker's other keys."""


def steps(s, version, *, awaits_voters=True, awaits_quorum=True, counts_retired_keys=True):
    """Yield the name, condition and result of each step. `version` is that of the followed epoch.

    The versions of later epochs do not matter, because any change may commit in them.
    """
    after = s._replace(ended=1)
    grown = after._replace(n=s.n + 1)
    stolen = s.old + s.new

    # The wait of a pending voter (PROTOCOL.md §10). Its REJOIN is valid only in the epoch in which the wait ended.
    has_every_voter = s.ended == 0 if awaits_voters else True
    has_wide_quorum = epoch_of(s.n, version).quorum >= s.n - f(s.n) if awaits_quorum else True
    yield "a voter joins, and f stays", f(s.n + 1) == f(s.n), grown
    yield "a voter joins, and f rises", (f(s.n + 1) > f(s.n)) & has_every_voter & has_wide_quorum, grown
    yield "a faulty voter joins without waiting", stolen < f(s.n + 1), grown._replace(new=s.new + 1)

    yield "a voter is removed", s.n > 1, after._replace(n=s.n - 1)
    yield "a key, a rule or the version changes, or a voter rejoins", True, after

    yield "a key of the followed epoch is stolen", (stolen < f(s.n)) & (s.old < s.m), s._replace(old=s.old + 1)
    yield "another key is stolen", stolen < f(s.n), s._replace(new=s.new + 1)
    if not counts_retired_keys:
        yield "a stolen key is replaced, and stops counting", stolen > 0, after._replace(new=s.new - 1)


def is_safe(s, version):
    """State that two quorums of the followed epoch share a correct voter."""
    return overlap(s.m, version) > s.old


# ----------------------------------------------------------------------------------------------------------- the proof

S = State(*z3.Ints("m n ended old new"))


def invariant(s, version):
    """State that the followed epoch is safe, and stays so if the attacker takes all its remaining keys from it."""
    return z3.And(
        s.m >= 1,
        s.n >= 1,
        s.old >= 0,
        s.new >= 0,
        z3.Or(s.ended == 1, z3.And(s.ended == 0, s.n == s.m)),
        is_safe(s, version),
        overlap(s.m, version) > f(s.n) - s.new,
    )


@pytest.mark.parametrize("version", VERSIONS)
def test_new_epoch_has_quorums_that_share_a_correct_voter_and_need_no_faulty_one(version):
    start = [S.m >= 1, S.n == S.m, S.ended == 0, S.old >= 0, S.new >= 0, S.old + S.new <= f(S.m)]
    assert is_possible(*start, S.old > 0)
    assert not is_possible(*start, z3.Not(invariant(S, version)))
    assert not is_possible(*start, epoch_of(S.m, version).quorum > S.m - f(S.m))


@pytest.mark.parametrize("version", VERSIONS)
def test_every_step_is_possible_and_keeps_the_invariant(version):
    for name, condition, result in steps(S, version):
        is_refused = name == "a voter joins, and f rises" and version < WIDE_QUORUM_VERSION
        assert is_possible(invariant(S, version), condition) != is_refused, name
        assert not is_possible(invariant(S, version), condition, z3.Not(invariant(result, version))), name


def test_epoch_of_any_size_admits_a_correct_voter():
    """The wait does not keep a cluster safe by keeping it small."""
    start = State(S.m, S.m, 0, 0, 0)
    joins = [condition for name, condition, _ in steps(start, PROTOCOL_VERSION) if name.startswith("a voter joins")]
    assert not is_possible(S.m >= 1, z3.Not(z3.Or(joins)))


# ---------------------------------------------------------------------------------------- the model fits the product


@pytest.mark.parametrize("version", VERSIONS)
def test_formulas_give_the_numbers_of_real_epochs_and_of_the_verifier(version):
    voters = tuple(Voter(f"node-{number}", bytes([number]) * 32, b"") for number in range(MAX_VOTERS))
    formulas = epoch_of(S.n, version).quorum, f(S.n)
    for n in range(1, MAX_VOTERS + 1):
        epoch = Epoch(0, voters[:n], rules_of(version))
        values = [z3.simplify(z3.substitute(formula, (S.n, z3.IntVal(n)))).as_long() for formula in formulas]
        assert values == [epoch.quorum, epoch.max_faulty] == [certificate_size(epoch), (n - 1) // 3], n


def test_every_kind_of_change_is_a_step_of_the_model():
    def identity(name, kind=Voter):
        key = SigningKey.generate()
        return kind(name, key.public_key, epochs.prove_possession(key, name, "nonce"))

    epoch = Epoch(0, tuple(map(identity, "abcd")), rules_of(NARROW_QUORUM_VERSION), (), tuple(map(identity, "pq")))
    growth = [
        (epochs.Join("p", "0" * 64), 1),
        (epochs.Remove("a"), -1),
        (epochs.Remove("p"), 0),
        (epochs.Join("a", "0" * 64), 0),
        (epochs.Add(identity("e")), 0),
        (epochs.Replace("a", identity("a")), 0),
        (epochs.AddExecutor(identity("e", epochs.ExecutorIdentity)), 0),
        (epochs.UpdateRules(replace(epoch.rules, protocol_version=WIDE_QUORUM_VERSION)), 0),
        (epochs.RepairClock(), 0),
    ]
    # A checkpoint does not end the epoch.
    assert {type(change) for change, _ in growth} | {epochs.Checkpoint} == {*get_args(epochs.Approvable), epochs.Join}
    for change, added in growth:
        changed = epochs.apply_change(epoch, change, "nonce")
        assert (changed.number, changed.n) == (1, epoch.n + added), change


# ------------------------------------------------------------------------------------------------- each rule is needed


def shortest_fork(voters, version, largest=13, **design):
    """Search every state of up to `largest` voters. Return today's size at the first fork and its steps, or None."""
    start = State(voters, voters, 0, 0, 0)
    queue = deque([(start, ())])
    seen = {start}
    while queue:
        state, trace = queue.popleft()
        if not is_safe(state, version):
            return state.n, trace
        for name, condition, result in steps(state, version, **design):
            # The others must be able to commit a change without the voter that is behind.
            can_commit = not state.ended or epoch_of(state.n, version).quorum < state.n or "stolen" in name
            if condition and can_commit and result.n <= largest and result not in seen:
                seen.add(result)
                queue.append((result, (*trace, name)))
    return None


@pytest.mark.parametrize(
    ("version", "design", "before", "after"),
    [
        pytest.param(NARROW_QUORUM_VERSION, {"awaits_quorum": False}, 3, 4, id="smaller quorum of 3"),
        pytest.param(NARROW_QUORUM_VERSION, {"awaits_quorum": False}, 6, 7, id="smaller quorum of 6"),
        pytest.param(PROTOCOL_VERSION, {"awaits_voters": False}, 4, 7, id="no wait for a voter that is behind"),
        pytest.param(PROTOCOL_VERSION, {"counts_retired_keys": False}, 4, 4, id="a second theft after a replacement"),
    ],
)
def test_model_without_a_rule_or_an_assumption_forks(version, design, before, after):
    size, trace = shortest_fork(before, version, **design)
    assert size == after, trace


@pytest.mark.parametrize("version", VERSIONS)
def test_search_of_the_unchanged_model_finds_no_fork(version):
    assert [shortest_fork(voters, version) for voters in range(1, 14)] == [None] * 13


@pytest.mark.parametrize("version", [NARROW_QUORUM_VERSION, PROTOCOL_VERSION])
@pytest.mark.parametrize("voters", [3, 4])
def test_signed_statements_with_one_stolen_key_fork_exactly_if_the_state_is_unsafe(voters, version):
    """In the model of signed statements, the quorum's size takes the place of the rule that quorums intersect."""
    rules = RULES | {"two quorums share a correct voter": no_constraint}
    has_fork = forks(rules, 2, voters, epoch_of(voters, version).quorum)
    assert has_fork == (not is_safe(State(voters, 4, 1, 1, 0), version))

"""Voters agree, however many there are, in however many views, at all heights: a proof, checked by z3.

A *history* is all that the honest voters ever sign. `RULES` says what holds of every history, each rule below the
code that sees to it. Nothing else is assumed: faulty voters sign what they like, and any coordinator may be one of
them. A statement is on disk before it is sent, so crashes and power cuts make no other histories.

The proof is by induction over views. It names the few voters, views and blocks that a disagreement needs, and applies
the rules to them: z3 finds that they contradict each other. The other way round, a small cluster without one of the
rules has a history in which it forks. Whoever changes what may be signed, or what must outlast a crash, changes the
rules here first.

The last part adds FRESH and true time: what a quorum calls the newest block was the newest, up to the clock bound.

Not here: epochs (each is a history of its own, above a block on which all agree), and whether anything is decided.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import signature
from itertools import combinations, product
from typing import Any, Final, TypeAlias

import pytest
import z3  # type: ignore[import-untyped]  # ships no types
from z3 import And, Implies, Not, Or

from replication.ordering.messages import Floor

Rule: TypeAlias = Callable[..., Any]
"""What holds for all voters, quorums, timeout certificates, views, heights and blocks: a variable begins with the
letter of what it stands for.
"""

Voter, Quorum, Block, TimeoutCertificate = map(z3.DeclareSort, ("Voter", "Quorum", "Block", "TimeoutCertificate"))
View = Height = z3.IntSort()
Bool = z3.BoolSort()

# Of a quorum only its honest voters are in the model. Two of them have a voter that is `shared`.
is_in = z3.Function("is_in", Voter, Quorum, Bool)
shared = z3.Function("shared", Quorum, Quorum, Voter)

# What a voter signs. A TIMEOUT reports a height and the view of the lock above it, -1 for none. `is_late`: the COMMIT
# for a view and height was signed after the TIMEOUT of the other view.
prepare = z3.Function("prepare", Voter, View, Height, Block, Bool)
commit = z3.Function("commit", Voter, View, Height, Block, Bool)
timeout = z3.Function("timeout", Voter, View, Bool)
reported_height = z3.Function("reported_height", Voter, View, Height)
reported_lock = z3.Function("reported_lock", Voter, View, View)
is_late = z3.Function("is_late", Voter, View, Height, View, Bool)

# The certificates that there are, and the quorum that signed each.
prepared = z3.Function("prepared", View, Height, Block, Bool)
preparers = z3.Function("preparers", View, Height, Block, Quorum)
committed = z3.Function("committed", View, Height, Block, Bool)
committers = z3.Function("committers", View, Height, Block, Quorum)

# `TimeoutCertificate`: the view that is over, who signed it, and the highest report in it.
ended = z3.Function("ended", TimeoutCertificate, View)
signers = z3.Function("signers", TimeoutCertificate, Quorum)
height = z3.Function("height", TimeoutCertificate, Height)
lock_view = z3.Function("lock_view", TimeoutCertificate, View)
lock_block = z3.Function("lock_block", TimeoutCertificate, Block)

shown = z3.Function("shown", Voter, View, Height, TimeoutCertificate)
"""By which certificate a voter judged the block that it prepared."""


def is_at_least(report: tuple[Any, Any], other: tuple[Any, Any]) -> Any:
    """The order of `messages.reported`."""
    return Or(report[0] > other[0], And(report[0] == other[0], report[1] >= other[1]))


def reports_no_more(m: Any, t: Any) -> Any:
    """The voter gave up the view that a certificate ends, and reported no more than the highest in it."""
    report = reported_height(m, ended(t)), reported_lock(m, ended(t))
    return And(timeout(m, ended(t)), is_at_least((height(t), lock_view(t)), report))


def admits(t: Any, h: Any, b: Any) -> Any:
    """`TimeoutCertificate.floor`, and `Floor.admits`."""
    return Or(h - 1 > height(t), And(h - 1 == height(t), Or(lock_view(t) == -1, lock_block(t) == b)))


RULES: Final[dict[str, Rule]] = {
    # Epoch.quorum
    "two quorums share an honest voter": lambda q, q2: And(is_in(shared(q, q2), q), is_in(shared(q, q2), q2)),
    # SafetyRules.may_sign, by SafetyState.prepare
    "one PREPARE a position": lambda m, v, h, b, b2: Implies(And(prepare(m, v, h, b), prepare(m, v, h, b2)), b == b2),
    # SafetyRules.may_sign, by SafetyState.commit
    "one COMMIT a position": lambda m, v, h, b, b2: Implies(And(commit(m, v, h, b), commit(m, v, h, b2)), b == b2),
    # Replica._collect, check_certificate: only what is signed over one record adds up, and its view is in it
    "a prepare certificate": lambda m, v, h, b: Implies(
        And(prepared(v, h, b), is_in(m, preparers(v, h, b))), prepare(m, v, h, b)
    ),
    "a commit certificate": lambda m, v, h, b: Implies(
        And(committed(v, h, b), is_in(m, committers(v, h, b))), commit(m, v, h, b)
    ),
    # Replica._on_prepare_certificate, Replica._lock
    "COMMIT answers a prepare certificate of its view": lambda m, v, h, b: Implies(
        commit(m, v, h, b), prepared(v, h, b)
    ),
    # SafetyRules.may_sign, by SafetyState.given_up. (It refuses a late PREPARE too, which would do no harm.)
    "no COMMIT in a view that was given up": lambda m, v, h, v2: Implies(
        And(timeout(m, v2), v <= v2), Not(is_late(m, v, h, v2))
    ),
    # Replica._time_out, by SafetyState.lock, which SafetyRules.lock only raises
    "a TIMEOUT reports the lock": lambda m, v, h, b, v2: Implies(
        And(commit(m, v, h, b), timeout(m, v2), Not(is_late(m, v, h, v2))),
        is_at_least((reported_height(m, v2), reported_lock(m, v2)), (h - 1, v)),
    ),
    # check_timeout_certificate, TimeoutCertificate.highest
    "a timeout certificate": lambda m, t: Implies(is_in(m, signers(t)), reports_no_more(m, t)),
    # messages._check_proofs
    "its lock is proven": lambda t: Or(
        lock_view(t) == -1,
        And(lock_view(t) >= 0, lock_view(t) <= ended(t), prepared(lock_view(t), height(t) + 1, lock_block(t))),
    ),
    # Replica._check_follows, by _View.floor. (What Replica._learn_floor finds is no way around it: see the last test.)
    "PREPARE only above the floor": lambda m, v, h, b: Implies(
        And(prepare(m, v, h, b), v > 0), And(ended(shown(m, v, h)) == v - 1, admits(shown(m, v, h), h, b))
    ),
}


def applied(rules: Mapping[str, Rule], things: Mapping[str, Sequence[Any]]) -> list[Any]:
    """What the rules say of these things, given by their letters."""
    return [
        rule(*chosen)
        for rule in rules.values()
        for chosen in product(*(things[variable[0]] for variable in signature(rule).parameters))
    ]


def is_possible(*claims: Any) -> bool:
    solver = z3.Solver()
    solver.add(*claims)
    found = solver.check()
    assert found != z3.unknown, solver.reason_unknown()
    return bool(found == z3.sat)


# ------------------------------------------------------------------------------------------------------------ the proof

A, B = z3.Consts("A B", Block)
M = z3.Const("M", Voter)
U, V, H, G = z3.Ints("U V H G")


def builds_on_a(m: Any, v: Any, h: Any, b: Any) -> Any:
    """If block A is committed in view U at height H, whoever prepares something in a later view builds on it."""
    return Implies(And(committed(U, H, A), U >= 0, prepare(m, v, h, b), v > U), Or(h > H, And(h == H, b == A)))


def test_what_is_prepared_later_builds_on_what_is_committed() -> None:
    """Let V be the first view in which somebody, M, prepares something else: B, at height G."""
    t = shown(M, V, G)
    lock = lock_view(t), height(t) + 1, lock_block(t)
    things = {
        "m": [M, shared(committers(U, H, A), signers(t)), shared(preparers(U, H, A), preparers(*lock))],
        "q": [committers(U, H, A), signers(t), preparers(U, H, A), preparers(*lock)],
        "t": [t],
        "v": [U, V, ended(t), lock[0]],
        "h": [H, G, lock[1]],
        "b": [A, B, lock[2]],
    }
    before = {"the first": lambda m, v, h, b: Implies(v < V, builds_on_a(m, v, h, b))}
    assert not is_possible(*applied(RULES | before, things), Not(builds_on_a(M, V, G, B)))


def test_no_two_blocks_are_committed_at_one_height() -> None:
    """Let A and B be committed at height H, B in the same view or later."""
    a = (U, H, A)
    b = (V, H, B)
    quorums = [committers(*a), committers(*b), preparers(*a), preparers(*b)]
    voters = [shared(one, other) for one, other in combinations(quorums, 2)]
    things = {"m": voters, "q": quorums, "t": (), "v": [U, V], "h": [H], "b": [A, B]}
    rules = RULES | {"proven above": builds_on_a}
    assert not is_possible(*applied(rules, things), committed(*a), committed(*b), U >= 0, V >= U, A != B)


# ----------------------------------------------------------------------------------------------- each rule is needed

X, Y = z3.Consts("X Y", Block)


def small_cluster(
    rules: Mapping[str, Rule], views: int, voters: int = 4, quorum: int = 3, heights: int = 1
) -> list[Any]:
    """The histories of a cluster with one faulty voter, at its first heights."""
    honest = [z3.Const(f"m{place}", Voter) for place in range(voters - 1)]
    quorums = {places: z3.Const(f"q{places}", Quorum) for places in combinations(range(voters), quorum)}
    certificates = [z3.Const(f"t{view}", TimeoutCertificate) for view in range(views - 1)]
    facts = [is_in(m, q) == (place in places) for places, q in quorums.items() for place, m in enumerate(honest)]
    facts += [ended(t) == view for view, t in enumerate(certificates)]
    for all_of_them in (honest, [*quorums.values()], certificates, [X, Y]):
        one = z3.Const("one", all_of_them[0].sort())
        facts += [z3.Distinct(all_of_them), z3.ForAll(one, Or([one == each for each in all_of_them]))]
    numbers = [z3.IntVal(view) for view in range(views)]
    things = {"m": honest, "q": [*quorums.values()], "t": certificates, "v": numbers, "b": [X, Y], "s": [S]}
    things["h"] = [z3.IntVal(number + 1) for number in range(heights)]
    return [*facts, *applied(rules, things)]


def forks(rules: Mapping[str, Rule], views: int, voters: int = 4, quorum: int = 3) -> bool:
    two = [And(committed(v, 1, X), committed(v2, 1, Y)) for v, v2 in product(range(views), repeat=2)]
    return is_possible(*small_cluster(rules, views, voters, quorum), Or(two))


def in_some_view(statement: Any, m: Any, v: Any, h: Any, b: Any) -> Any:
    """The voter has signed it in this view or an earlier one."""
    earlier = z3.Function(f"earlier {statement}", Voter, View, Height, Block, View)(m, v, h, b)
    return And(earlier >= 0, earlier <= v, statement(m, earlier, h, b))


def nothing() -> Any:
    return True


MISTAKES: Final[dict[str, tuple[int, str, Rule]]] = {
    "a prepare certificate counts as a commit": (
        2, "a commit certificate", lambda v, h, b: Implies(committed(v, h, b), prepared(v, h, b)),
    ),
    "the lock is not reported, or lost in a crash": (2, "a TIMEOUT reports the lock", nothing),
    "the lock is forgotten when a view is entered": (
        3, "a TIMEOUT reports the lock", lambda m, v, h, b: Implies(
            And(commit(m, v, h, b), timeout(m, v), Not(is_late(m, v, h, v))),
            is_at_least((reported_height(m, v), reported_lock(m, v)), (h - 1, v)),
        ),
    ),
    "any report is taken for the highest": (
        2, "a timeout certificate", lambda m, t: Implies(is_in(m, signers(t)), timeout(m, ended(t))),
    ),
    "f + 1 timeouts make a certificate": (
        2, "a timeout certificate", lambda t: reports_no_more(shared(signers(t), signers(t)), t),
    ),
    "COMMIT after one's own TIMEOUT, or after a crash that lost it": (
        2, "no COMMIT in a view that was given up", nothing,
    ),
    "the floor admits what is below it": (
        2, "PREPARE only above the floor", lambda m, v, h, b: Implies(
            And(prepare(m, v, h, b), v > 0),
            And(ended(shown(m, v, h)) == v - 1, Or(h - 1 < height(shown(m, v, h)), admits(shown(m, v, h), h, b))),
        ),
    ),
    "a new block without a timeout certificate": (2, "PREPARE only above the floor", nothing),
    "PREPAREs of several views add up": (
        3, "a prepare certificate", lambda m, v, h, b: Implies(
            And(prepared(v, h, b), is_in(m, preparers(v, h, b))), in_some_view(prepare, m, v, h, b)
        ),
    ),
    "COMMITs of several views add up": (
        4, "a commit certificate", lambda m, v, h, b: Implies(
            And(committed(v, h, b), is_in(m, committers(v, h, b))), in_some_view(commit, m, v, h, b)
        ),
    ),
    "the last PREPARE is lost in a crash, or with the disk": (2, "one PREPARE a position", nothing),
}  # fmt: skip
"""After how many views four voters may fork, and which rule becomes what."""


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_forks_a_small_cluster(mistake: str) -> None:
    views, name, rule = MISTAKES[mistake]
    assert forks(RULES | {name: rule}, views)
    assert views == 2 or not forks(RULES | {name: rule}, views - 1)


def test_quorums_of_2f_plus_1_fork_five_voters() -> None:
    """The certificates of four voters, in a cluster of five."""
    assert forks(RULES | {"two quorums share an honest voter": nothing}, 2, voters=5, quorum=3)


def test_without_a_mistake_a_small_cluster_carries_on_and_does_not_fork() -> None:
    """A block that was locked in view 0 is committed in view 2: the rules forbid no more than they have to."""
    goes_on = And(committed(2, 1, X), commit(z3.Const("m0", Voter), 0, 1, X), timeout(z3.Const("m0", Voter), 0))
    assert is_possible(*small_cluster(RULES, 3), goes_on)
    assert not forks(RULES, 4)


def test_a_floor_that_was_learned_admits_no_more_than_the_first() -> None:
    """`Replica._learn_floor` takes what others have prepared in a view for its floor."""
    heights = range(1, 5)
    blocks = ("a", "b")
    for first in [Floor(height - 1, block) for height in heights for block in (None, *blocks)]:
        for shown, later in product(product(heights, blocks), repeat=2):
            if first.admits(*shown) and Floor(shown[0] - 1, shown[1]).admits(*later):
                assert first.admits(*later)


# ---------------------------------------------------------------------------------------------------------------- FRESH

Stamp = Instant = z3.IntSort()
"""A time that a statement names (its letter is s), and a true time, which no voter knows."""

fresh = z3.Function("fresh", Voter, Height, Block, Stamp, Bool)
fresh_at = z3.Function("fresh_at", Voter, Height, Block, Stamp, Instant)
commit_at = z3.Function("commit_at", Voter, View, Height, Block, Instant)
certified_fresh = z3.Function("certified_fresh", Height, Block, Stamp, Bool)
fresh_signers = z3.Function("fresh_signers", Height, Block, Stamp, Quorum)
final_at = z3.Function("final_at", View, Height, Block, Instant)
final_in = z3.Function("final_in", Height, Block, View)
S, CLOCK_BOUND = z3.Ints("S CLOCK_BOUND")

FRESH_RULES: Final[dict[str, Rule]] = {
    # Freshness.collect, and the verifier of lists: a quorum over one record
    "a FRESH certificate": lambda m, h, b, s: Implies(
        And(certified_fresh(h, b, s), is_in(m, fresh_signers(h, b, s))), fresh(m, h, b, s)
    ),
    # Freshness.sign, with the replica's head
    "FRESH names a committed block": lambda m, h, b, s: Implies(fresh(m, h, b, s), committed(final_in(h, b), h, b)),
    # Freshness.sign rounds down. That an honest clock is ahead by no more than the bound is assumed.
    "FRESH names no later time than the clock": lambda m, h, b, s: Implies(
        fresh(m, h, b, s), s <= fresh_at(m, h, b, s) + CLOCK_BOUND
    ),
    # Freshness.due_ms, by SafetyState.commit, which outlasts a crash. FRESH itself need not be written down.
    "no FRESH after a COMMIT above it": lambda m, h, b, s, v, h2, b2: Implies(
        And(fresh(m, h, b, s), commit(m, v, h2, b2), h2 > h), fresh_at(m, h, b, s) <= commit_at(m, v, h2, b2)
    ),
    # Signatures cannot be forged
    "a certificate is no older than its signatures": lambda m, v, h, b: Implies(
        And(committed(v, h, b), is_in(m, committers(v, h, b))), commit_at(m, v, h, b) <= final_at(v, h, b)
    ),
}


def misleads(h: Any, a: Any, v: Any, later: Any, b: Any) -> Any:
    """A quorum calls block `a` the newest at time S, though it is not committed, or `b` above it was final earlier."""
    is_stale = And(committed(v, later, b), later > h, final_at(v, later, b) + CLOCK_BOUND < S)
    return And(certified_fresh(h, a, S), Or(is_stale, Not(committed(final_in(h, a), h, a))))


def test_fresh_hides_no_block_that_was_final_before_its_time() -> None:
    """So a gate stays open after a decision for no longer than a list may be old, plus the errors of the clocks."""
    quorums = [fresh_signers(H, A, S), committers(V, G, B)]
    things = {"m": [shared(*quorums)], "q": quorums, "t": (), "v": [V], "h": [H, G], "b": [A, B], "s": [S]}
    assert not is_possible(*applied(RULES | FRESH_RULES, things), misleads(H, A, V, G, B))


FRESH_MISTAKES: Final[dict[str, dict[str, Rule]]] = {
    "FRESH while a COMMIT is out, or after a crash that lost it": {"no FRESH after a COMMIT above it": nothing},
    "only a COMMIT of the current view holds FRESH back": {
        "no FRESH after a COMMIT above it": lambda m, h, b, s, h2, b2: FRESH_RULES["no FRESH after a COMMIT above it"](
            m, h, b, s, 1, h2, b2
        )
    },
    "f + 1 statements make a certificate": {
        "a FRESH certificate": lambda h, b, s: Implies(certified_fresh(h, b, s), fresh(M, h, b, s))
    },
    "the time is rounded up, or taken from the coordinator": {"FRESH names no later time than the clock": nothing},
    "FRESH for a block that is only prepared": {"FRESH names a committed block": nothing},
}


@pytest.mark.parametrize("mistake", FRESH_MISTAKES)
def test_a_mistake_lets_fresh_mislead_in_a_small_cluster(mistake: str) -> None:
    cluster = small_cluster(RULES | FRESH_RULES | FRESH_MISTAKES[mistake], 2, heights=2)
    assert is_possible(*cluster, misleads(1, X, 0, 2, Y))


def test_without_a_mistake_a_small_cluster_signs_fresh_and_carries_on() -> None:
    cluster = small_cluster(RULES | FRESH_RULES, 2, heights=2)
    assert is_possible(*cluster, certified_fresh(1, X, S), committed(0, 2, Y))
    assert not is_possible(*cluster, misleads(1, X, 0, 2, Y))

"""A proof of agreement for any number of replicas, views and heights, checked by the Z3 solver.

A *history* is the set of all statements that the correct replicas ever sign. `RULES` lists the properties of every
history, each with a comment that names the code that enforces it. There are no other assumptions: faulty replicas may
sign anything, and any coordinator may be faulty. A statement is on disk before it is sent, so crashes and power
failures add no further histories.

The proof is by induction over views. It names the few replicas, views and blocks that a disagreement needs, and Z3
shows that the rules are unsatisfiable for them. Conversely, a small cluster can fork if one of the rules is removed.
Before changing which statements may be signed, or which state must survive a crash, update the rules here.

The last part adds head attestations and real time. It proves that an attested block was the newest block at the
attested time, up to the maximum clock skew.

The proof does not cover liveness. Each epoch is a separate history on top of an agreed block, and the size of a quorum
matters only to the first rule, which `test_membership_proof.py` proves for every protocol version and across epochs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import signature
from itertools import combinations, product
from typing import Any, Final, TypeAlias

import pytest
import z3  # type: ignore[import-untyped]  # ships no types
from z3 import And, Implies, Not, Or

from replication.protocol.ordering.messages import Floor

pytestmark = pytest.mark.slow

Rule: TypeAlias = Callable[..., Any]
"""A universally quantified property. The first letter of each parameter selects its sort.

The letters are m (voter), q (quorum), t (timeout certificate), v (view), h (height), b (block) and s (timestamp).
"""

Voter, Quorum, Block, TimeoutCertificate = map(z3.DeclareSort, ("Voter", "Quorum", "Block", "TimeoutCertificate"))
View = z3.IntSort()
Height = z3.IntSort()
Bool = z3.BoolSort()

# The model contains only the correct members of a quorum. `shared` returns a member that two quorums have in common.
is_in = z3.Function("is_in", Voter, Quorum, Bool)
shared = z3.Function("shared", Quorum, Quorum, Voter)

# The statements of a voter. A TIMEOUT reports a height and the view of the lock above it, or -1 for no lock. `is_late`
# means that the COMMIT for a view and height was signed after the TIMEOUT for the other view.
prepare = z3.Function("prepare", Voter, View, Height, Block, Bool)
commit = z3.Function("commit", Voter, View, Height, Block, Bool)
timeout = z3.Function("timeout", Voter, View, Bool)
reported_height = z3.Function("reported_height", Voter, View, Height)
reported_lock = z3.Function("reported_lock", Voter, View, View)
is_late = z3.Function("is_late", Voter, View, Height, View, Bool)

# The certificates that exist, and the quorum that signed each.
prepared = z3.Function("prepared", View, Height, Block, Bool)
preparers = z3.Function("preparers", View, Height, Block, Quorum)
committed = z3.Function("committed", View, Height, Block, Bool)
committers = z3.Function("committers", View, Height, Block, Quorum)

# A timeout certificate: the view that it ends, its signers, and its highest report.
ended = z3.Function("ended", TimeoutCertificate, View)
signers = z3.Function("signers", TimeoutCertificate, Quorum)
height = z3.Function("height", TimeoutCertificate, Height)
lock_view = z3.Function("lock_view", TimeoutCertificate, View)
lock_block = z3.Function("lock_block", TimeoutCertificate, Block)

basis = z3.Function("basis", Voter, View, Height, TimeoutCertificate)
"""The timeout certificate whose floor a voter used when it prepared a block."""


def is_at_least(report: tuple[Any, Any], other: tuple[Any, Any]) -> Any:
    """Compare two TIMEOUT reports in the order of `messages.timeout_rank`."""
    return Or(report[0] > other[0], And(report[0] == other[0], report[1] >= other[1]))


def reports_no_more(m: Any, t: Any) -> Any:
    """State that voter `m` timed out of the view that `t` ends, with a report no higher than that of `t`."""
    report = reported_height(m, ended(t)), reported_lock(m, ended(t))
    return And(timeout(m, ended(t)), is_at_least((height(t), lock_view(t)), report))


def admits(t: Any, h: Any, b: Any) -> Any:
    """Model `TimeoutCertificate.floor` and `Floor.admits`."""
    return Or(h - 1 > height(t), And(h - 1 == height(t), Or(lock_view(t) == -1, lock_block(t) == b)))


RULES: Final[dict[str, Rule]] = {
    # Epoch.quorum
    "two quorums share a correct voter": lambda q, q2: And(is_in(shared(q, q2), q), is_in(shared(q, q2), q2)),
    # SafetyRules.may_sign, by SafetyState.prepare
    "one PREPARE per position": lambda m, v, h, b, b2: Implies(And(prepare(m, v, h, b), prepare(m, v, h, b2)), b == b2),
    # SafetyRules.may_sign, by SafetyState.commit
    "one COMMIT per position": lambda m, v, h, b, b2: Implies(And(commit(m, v, h, b), commit(m, v, h, b2)), b == b2),
    # Replica._collect, check_certificate: signatures combine only for identical statements, which include the view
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
    # SafetyRules.may_sign, by SafetyState.timed_out_view. It also rejects a late PREPARE, which would be harmless.
    "no COMMIT after a TIMEOUT": lambda m, v, h, v2: Implies(And(timeout(m, v2), v <= v2), Not(is_late(m, v, h, v2))),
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
    # validation.check_position, by _View.floor. A separate test shows that Replica._learn_floor does not weaken this.
    "PREPARE only above the floor": lambda m, v, h, b: Implies(
        And(prepare(m, v, h, b), v > 0), And(ended(basis(m, v, h)) == v - 1, admits(basis(m, v, h), h, b))
    ),
}


def instantiate(rules: Mapping[str, Rule], terms: Mapping[str, Sequence[Any]]) -> list[Any]:
    """Instantiate the rules for every combination of `terms`, which are grouped by the letter of their sort."""
    return [
        rule(*chosen)
        for rule in rules.values()
        for chosen in product(*(terms[variable[0]] for variable in signature(rule).parameters))
    ]


def is_possible(*claims: Any) -> bool:
    solver = z3.Solver()
    solver.add(*claims)
    result = solver.check()
    assert result != z3.unknown, solver.reason_unknown()
    return bool(result == z3.sat)


# ------------------------------------------------------------------------------------------------------------ the proof

A, B = z3.Consts("A B", Block)
M = z3.Const("M", Voter)
U, V, H, G = z3.Ints("U V H G")


def builds_on_a(m: Any, v: Any, h: Any, b: Any) -> Any:
    """State that if block A is committed in view U at height H, every block prepared in a later view extends A."""
    return Implies(And(committed(U, H, A), U >= 0, prepare(m, v, h, b), v > U), Or(h > H, And(h == H, b == A)))


def test_block_prepared_in_later_view_extends_committed_block() -> None:
    """Assume that V is the first view in which a voter M prepares a conflicting block B at height G."""
    t = basis(M, V, G)
    lock = lock_view(t), height(t) + 1, lock_block(t)
    terms = {
        "m": [M, shared(committers(U, H, A), signers(t)), shared(preparers(U, H, A), preparers(*lock))],
        "q": [committers(U, H, A), signers(t), preparers(U, H, A), preparers(*lock)],
        "t": [t],
        "v": [U, V, ended(t), lock[0]],
        "h": [H, G, lock[1]],
        "b": [A, B, lock[2]],
    }
    before = {"the first": lambda m, v, h, b: Implies(v < V, builds_on_a(m, v, h, b))}
    assert not is_possible(*instantiate(RULES | before, terms), Not(builds_on_a(M, V, G, B)))


def test_two_different_blocks_cannot_commit_at_same_height() -> None:
    """Assume that A and B are committed at height H, with B in the same view as A or a later view."""
    a = (U, H, A)
    b = (V, H, B)
    quorums = [committers(*a), committers(*b), preparers(*a), preparers(*b)]
    voters = [shared(first, second) for first, second in combinations(quorums, 2)]
    terms = {"m": voters, "q": quorums, "t": (), "v": [U, V], "h": [H], "b": [A, B]}
    rules = RULES | {"proven above": builds_on_a}
    assert not is_possible(*instantiate(rules, terms), committed(*a), committed(*b), U >= 0, V >= U, A != B)


# ----------------------------------------------------------------------------------------------- each rule is needed

X, Y = z3.Consts("X Y", Block)


def small_cluster(
    rules: Mapping[str, Rule], views: int, voters: int = 4, quorum: int = 3, heights: int = 1
) -> list[Any]:
    """Return constraints that describe the histories of a small cluster with one faulty voter."""
    correct = [z3.Const(f"m{index}", Voter) for index in range(voters - 1)]
    quorums = {members: z3.Const(f"q{members}", Quorum) for members in combinations(range(voters), quorum)}
    certificates = [z3.Const(f"t{view}", TimeoutCertificate) for view in range(views - 1)]
    facts = [is_in(m, q) == (index in members) for members, q in quorums.items() for index, m in enumerate(correct)]
    facts += [ended(t) == view for view, t in enumerate(certificates)]
    for domain in (correct, [*quorums.values()], certificates, [X, Y]):
        element = z3.Const("one", domain[0].sort())
        facts += [z3.Distinct(domain), z3.ForAll(element, Or([element == value for value in domain]))]
    numbers = [z3.IntVal(view) for view in range(views)]
    terms = {"m": correct, "q": [*quorums.values()], "t": certificates, "v": numbers, "b": [X, Y], "s": [S]}
    terms["h"] = [z3.IntVal(number + 1) for number in range(heights)]
    return [*facts, *instantiate(rules, terms)]


def forks(rules: Mapping[str, Rule], views: int, voters: int = 4, quorum: int = 3) -> bool:
    two = [And(committed(v, 1, X), committed(v2, 1, Y)) for v, v2 in product(range(views), repeat=2)]
    return is_possible(*small_cluster(rules, views, voters, quorum), Or(two))


def in_some_view(statement: Any, m: Any, v: Any, h: Any, b: Any) -> Any:
    """State that voter `m` signed the statement in view `v` or an earlier view."""
    earlier = z3.Function(f"earlier {statement}", Voter, View, Height, Block, View)(m, v, h, b)
    return And(earlier >= 0, earlier <= v, statement(m, earlier, h, b))


def no_constraint() -> Any:
    return True


BUGS: Final[dict[str, tuple[int, str, Rule]]] = {
    "a prepare certificate counts as a commit": (
        2, "a commit certificate", lambda v, h, b: Implies(committed(v, h, b), prepared(v, h, b)),
    ),
    "the lock is not reported, or lost in a crash": (2, "a TIMEOUT reports the lock", no_constraint),
    "the lock is forgotten when a view is entered": (
        3, "a TIMEOUT reports the lock", lambda m, v, h, b: Implies(
            And(commit(m, v, h, b), timeout(m, v), Not(is_late(m, v, h, v))),
            is_at_least((reported_height(m, v), reported_lock(m, v)), (h - 1, v)),
        ),
    ),
    "any report counts as the highest": (
        2, "a timeout certificate", lambda m, t: Implies(is_in(m, signers(t)), timeout(m, ended(t))),
    ),
    "f + 1 timeouts make a certificate": (
        2, "a timeout certificate", lambda t: reports_no_more(shared(signers(t), signers(t)), t),
    ),
    "COMMIT is signed after a TIMEOUT, or after a crash that lost the TIMEOUT": (
        2, "no COMMIT after a TIMEOUT", no_constraint,
    ),
    "the floor allows lower heights": (
        2, "PREPARE only above the floor", lambda m, v, h, b: Implies(
            And(prepare(m, v, h, b), v > 0),
            And(ended(basis(m, v, h)) == v - 1, Or(h - 1 < height(basis(m, v, h)), admits(basis(m, v, h), h, b))),
        ),
    ),
    "a new block without a timeout certificate": (2, "PREPARE only above the floor", no_constraint),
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
    "the last PREPARE is lost in a crash, or with the disk": (2, "one PREPARE per position", no_constraint),
}  # fmt: skip
"""Protocol bugs, each with the number of views needed for a fork, the affected rule, and its weakened version."""


@pytest.mark.parametrize("bug", BUGS)
def test_protocol_model_can_fork_if_a_safety_rule_is_weakened(bug: str) -> None:
    views, name, rule = BUGS[bug]
    assert forks(RULES | {name: rule}, views)
    assert views == 2 or not forks(RULES | {name: rule}, views - 1)


def test_protocol_model_can_fork_with_five_voters_and_quorum_of_three() -> None:
    """A quorum of 2f + 1 is enough for four voters, but not for five."""
    assert forks(RULES | {"two quorums share a correct voter": no_constraint}, 2, voters=5, quorum=3)


def test_unmodified_protocol_model_commits_without_forking() -> None:
    """A block that was locked in view 0 can be committed in view 2, which shows that the rules are not too strict."""
    progress = And(committed(2, 1, X), commit(z3.Const("m0", Voter), 0, 1, X), timeout(z3.Const("m0", Voter), 0))
    assert is_possible(*small_cluster(RULES, 3), progress)
    assert not forks(RULES, 4)


def test_inferred_view_change_constraint_is_never_weaker_than_original() -> None:
    """`Replica._learn_floor` derives the floor of a view from a block that other replicas have prepared in it."""
    heights = range(1, 5)
    blocks = ("a", "b")
    for first in [Floor(height - 1, block) for height in heights for block in (None, *blocks)]:
        for basis, later in product(product(heights, blocks), repeat=2):
            if first.admits(*basis) and Floor(basis[0] - 1, basis[1]).admits(*later):
                assert first.admits(*later)


# ---------------------------------------------------------------------------------------------------- head attestations

Stamp = z3.IntSort()
"""The timestamp in a statement."""
Instant = z3.IntSort()
"""A point in real time, which no voter can observe."""

fresh = z3.Function("fresh", Voter, Height, Block, Stamp, Bool)
fresh_at = z3.Function("fresh_at", Voter, Height, Block, Stamp, Instant)
commit_at = z3.Function("commit_at", Voter, View, Height, Block, Instant)
certified_fresh = z3.Function("certified_fresh", Height, Block, Stamp, Bool)
fresh_signers = z3.Function("fresh_signers", Height, Block, Stamp, Quorum)
final_at = z3.Function("final_at", View, Height, Block, Instant)
final_in = z3.Function("final_in", Height, Block, View)
S, MAX_SKEW = z3.Ints("S MAX_SKEW")

ATTESTATION_RULES: Final[dict[str, Rule]] = {
    # Freshness.collect, and the status list verifier: a quorum signs one identical statement
    "an attestation certificate": lambda m, h, b, s: Implies(
        And(certified_fresh(h, b, s), is_in(m, fresh_signers(h, b, s))), fresh(m, h, b, s)
    ),
    # Freshness.sign, with the replica's head
    "attestation names a committed block": lambda m, h, b, s: Implies(
        fresh(m, h, b, s), committed(final_in(h, b), h, b)
    ),
    # Freshness.sign rounds down. The model assumes that a correct clock is ahead by at most the maximum clock skew.
    "attestation names no later time than the clock": lambda m, h, b, s: Implies(
        fresh(m, h, b, s), s <= fresh_at(m, h, b, s) + MAX_SKEW
    ),
    # Freshness.due_ms, by SafetyState.commit, which survives a crash. The attestation itself need not be stored.
    "no attestation after a COMMIT above it": lambda m, h, b, s, v, h2, b2: Implies(
        And(fresh(m, h, b, s), commit(m, v, h2, b2), h2 > h), fresh_at(m, h, b, s) <= commit_at(m, v, h2, b2)
    ),
    # Signatures cannot be forged
    "a certificate is no older than its signatures": lambda m, v, h, b: Implies(
        And(committed(v, h, b), is_in(m, committers(v, h, b))), commit_at(m, v, h, b) <= final_at(v, h, b)
    ),
}


def is_false_attestation(h: Any, a: Any, v: Any, later: Any, b: Any) -> Any:
    """State that a quorum attests block `a` at time S, although `a` is uncommitted or a later block was committed."""
    is_stale = And(committed(v, later, b), later > h, final_at(v, later, b) + MAX_SKEW < S)
    return And(certified_fresh(h, a, S), Or(is_stale, Not(committed(final_in(h, a), h, a))))


def test_freshness_attestation_covers_all_earlier_commits() -> None:
    """A gate therefore allows an agent after a hold for at most the maximum status list age plus the clock skew."""
    quorums = [fresh_signers(H, A, S), committers(V, G, B)]
    terms = {"m": [shared(*quorums)], "q": quorums, "t": (), "v": [V], "h": [H, G], "b": [A, B], "s": [S]}
    assert not is_possible(*instantiate(RULES | ATTESTATION_RULES, terms), is_false_attestation(H, A, V, G, B))


ATTESTATION_BUGS: Final[dict[str, dict[str, Rule]]] = {
    "attestation while a COMMIT is pending, or after a crash that lost the COMMIT": {
        "no attestation after a COMMIT above it": no_constraint
    },
    "only a COMMIT of the current view prevents an attestation": {
        "no attestation after a COMMIT above it": lambda m, h, b, s, h2, b2: ATTESTATION_RULES[
            "no attestation after a COMMIT above it"
        ](m, h, b, s, 1, h2, b2)
    },
    "f + 1 statements make a certificate": {
        "an attestation certificate": lambda h, b, s: Implies(certified_fresh(h, b, s), fresh(M, h, b, s))
    },
    "the time is rounded up, or taken from the coordinator": {
        "attestation names no later time than the clock": no_constraint
    },
    "attestation for a block that is only prepared": {"attestation names a committed block": no_constraint},
}


@pytest.mark.parametrize("bug", ATTESTATION_BUGS)
def test_weakened_protocol_model_allows_false_freshness_attestation(bug: str) -> None:
    cluster = small_cluster(RULES | ATTESTATION_RULES | ATTESTATION_BUGS[bug], 2, heights=2)
    assert is_possible(*cluster, is_false_attestation(1, X, 0, 2, Y))


def test_protocol_model_never_attests_outdated_block_as_current() -> None:
    cluster = small_cluster(RULES | ATTESTATION_RULES, 2, heights=2)
    assert is_possible(*cluster, certified_fresh(1, X, S), committed(0, 2, Y))
    assert not is_possible(*cluster, is_false_attestation(1, X, 0, 2, Y))

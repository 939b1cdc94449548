"""No change that nodes accept keeps the voters from making another one."""

from __future__ import annotations

import cProfile
import json
from collections.abc import Iterator
from fractions import Fraction
from itertools import combinations
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import NODEFAULT, Raw, inspect
from tests.support.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication.consensus import Decision, VoteValue
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.ledger import validate
from replication.ledger.governance import flaw_of_change
from replication.schema.epochs import ChangeError, Epoch, Remove, Replace, UpdateRules, Voter, apply_change
from replication.schema.voting_rules import Rules
from replication.verify import verify_export

GROUPS = {"one": ["m1"], "three": ["m1", "m2", "m3"], "everybody": ["m1", "m2", "m3", "m4"], "gone": ["x9"]}
NAMES = [*GROUPS, "m4", "governance", "terminate", "*", ""]
"""For whatever may have a name: a group, a voter, an action."""

INTEGERS = [-(2**63), -5, 0, 1, 2, 3, 4, 600, 60_000, 2**53 - 1, 2**53, 2**70]
FRACTIONS = ["0", "0/5", "1/999999999", "1/2", "3/4", "1", "4/3", "999999999", "1/0", "1/00", "-1/2", "", 0.5]

pytestmark = pytest.mark.usefixtures("fast_signatures")


def extremes(kind: inspect.Type) -> Iterator[Any]:
    """Values of a type as JSON, as far out as they go and farther."""
    match kind:
        case inspect.IntType():
            yield from INTEGERS
        case inspect.BoolType():
            yield from (False, True)
        case inspect.CustomType():
            yield from FRACTIONS
        case inspect.FrozenSetType():
            yield from ([], *([name] for name in NAMES), sorted(NAMES))
        case inspect.DictType():
            yield from ({}, *({name: value} for name in NAMES for value in extremes(kind.value_type)))
        case inspect.UnionType():
            yield from (value for one in kind.types for value in extremes(one))
        case inspect.NoneType():
            yield None
        case inspect.DataclassType():
            usual = {field.name: default(field) for field in kind.fields}
            yield from ({**usual, field.name: value} for field in kind.fields for value in extremes(field.type))
        case _:
            raise TypeError(f"nobody has said how far a {kind} can go")


def default(field: inspect.Field) -> Any:
    made = field.default if field.default_factory is NODEFAULT else field.default_factory()
    return json.loads(encode(made))


def all_rules() -> Iterator[Any]:
    """Rules with each field at its extremes, also where there are groups that it can name."""
    for rules in extremes(inspect.type_info(Rules)):
        yield rules
        yield {**rules, "approval": {**rules["approval"], "groups": GROUPS}}


def is_changed(made: LedgerBuilder, rules: object) -> bool:
    """Propose these rules as the present ones say, and have approvers vote half a minute later."""
    text = json.dumps({"rules": rules, "type": "updaterules"}, sort_keys=True, separators=(",", ":")).encode()
    now = made.epoch.rules
    epoch = made.epoch.number
    times: dict[str, Any] = {"window_ms": now.window_ms("governance"), "expiry_ms": now.expiry_ms("governance")}
    proposal = made.proposal("governance", "rules", evidence=Raw(text), **times)
    if flaw_of_change(made.application.state, proposal):
        return False
    made.block(made.batch(proposal))
    made.block(*made.votes(proposal, approve=" ".join(made.epoch.ids), reason="it has to be"), after_ms=30_000)
    return made.epoch.number > epoch


def test_rules_that_are_accepted_can_be_changed_again() -> None:
    made = LedgerBuilder()
    accepted = 0
    other = json.loads(encode(Rules(max_active_proposals=77)))
    for rules in all_rules():
        if rules.get("protocol_version") == 1:  # the usual value: that of the cluster
            rules = {**rules, "protocol_version": made.epoch.rules.protocol_version}
        if is_changed(made, rules):
            accepted += 1
            other["protocol_version"] = made.epoch.rules.protocol_version  # which never goes back
            assert is_changed(made, other), rules
    assert accepted > 100
    verify_export(made.export(), made.genesis)


# ------------------------------------------------------------------------------------------------ what can be approved


@st.composite
def settings_of(draw: st.DrawFn) -> tuple[list[str], Rules]:
    voters = [f"m{number}" for number in range(draw(st.integers(1, 7)))]
    group = st.frozensets(st.sampled_from([*voters, "x"]), min_size=1)
    groups = draw(st.dictionaries(st.sampled_from(["human", "night"]), group))

    def requires() -> dict[str, int]:
        return {name: draw(st.integers(1, len(groups[name]))) for name in groups if draw(st.booleans())}

    approval = ApprovalRules(
        proposer_counts=draw(st.booleans()),
        groups=groups,
        requires=requires(),
        actions={draw(st.sampled_from(["wipe", "governance", "terminate"])): ActionRules(requires=requires())},
    )
    return voters, Rules(draw(st.sampled_from([Fraction(1, 2), Fraction(3, 4), Fraction(1)])), approval=approval)


def test_judging_proposed_rules_costs_in_proportion_to_their_length() -> None:
    """Any voter can have all others do it. Counted in calls of functions."""

    def calls(actions: int) -> int:
        groups = {f"g{number}": frozenset(["m1", *(f"@p{one}" for one in range(200))]) for number in range(31)}
        own = {f"a{number}": ActionRules(requires={"g0": 2}) for number in range(actions)}
        rules = Rules(approval=ApprovalRules(groups=groups, requires=dict.fromkeys(groups, 1), actions=own))
        with cProfile.Profile() as profile:
            rules.require_satisfiable(["m1", "m2", "m3", "m4"])
        return sum(one.callcount for one in profile.getstats())

    assert calls(256) < 1.2 * calls(1)


@given(settings_of())
def test_rules_are_refused_if_and_only_if_something_could_never_be_approved(found: tuple[list[str], Rules]) -> None:
    """Tried out with everybody's vote, whoever proposes; and with f voters away, if no group is asked."""
    voters, rules = found
    epoch = Epoch(0, tuple(Voter(name, encode(name).ljust(32), b"") for name in voters), rules)

    def approves(action: str, proposer: str, *away: str) -> bool:
        poll = epoch.poll(action, "*", proposer)
        for name in set(voters).difference(away):
            poll.cast(name, VoteValue.APPROVE)
        return poll.decision() is Decision.APPROVED

    is_good = all(any(approves(action, name) for name in voters) for action in rules.actions)
    if not rules.approval.group_rules("governance"):
        is_good = is_good and all(approves("governance", "", *away) for away in combinations(voters, epoch.max_faulty))
    elif rules.voting.quorum_required(epoch.n) > epoch.n - epoch.max_faulty:
        is_good = False
    try:
        rules.require_satisfiable(voters)
    except ValueError:
        assert not is_good
    else:
        assert is_good


def test_a_change_of_voters_must_leave_what_the_rules_ask_for() -> None:
    human = ApprovalRules(groups={"human": frozenset({"m3", "x1"})}, requires={"human": 1})
    made = LedgerBuilder(rules=Rules(approval=human))
    state = made.application.state
    for change in (Remove("m3"), Replace("m3", made.voter("x2"))):
        flaw = flaw_of_change(state, made.proposal("governance", evidence=change))
        assert "needs 1 of the group human to approve, and 0 of the group are voters" in flaw
    assert not flaw_of_change(state, made.proposal("governance", evidence=Replace("m3", made.voter("x1"))))


def test_a_lost_voter_can_be_replaced_where_the_proposer_does_not_count() -> None:
    made = LedgerBuilder(rules=Rules(approval=ApprovalRules(proposer_counts=False)))
    proposal = made.proposal("governance", evidence=Replace("m4", made.voter("x1")))
    made.block(made.batch(proposal), *made.votes(proposal, approve="m1 m2 m3"))
    assert made.epoch.ids == ("m1", "m2", "m3", "x1")
    verify_export(made.export(), made.genesis)


def test_whatever_is_proposed_is_refused_with_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    made = LedgerBuilder()
    proposal = made.proposal("governance", evidence=UpdateRules(Rules(max_active_proposals=7)))
    assert flaw_of_change(made.application.state, proposal) == ""
    monkeypatch.setattr(validate, "apply_change", lambda *_: 1 // 0)
    assert "cannot be judged (ZeroDivisionError)" in flaw_of_change(made.application.state, proposal)


@pytest.mark.parametrize("version", [1, 4])
def test_the_protocol_version_neither_goes_back_nor_skips(version: int) -> None:
    book = LedgerBuilder(rules=Rules(protocol_version=2))
    with pytest.raises(ChangeError, match="rise by one"):
        apply_change(book.epoch, UpdateRules(Rules(protocol_version=version)), book.genesis.nonce)

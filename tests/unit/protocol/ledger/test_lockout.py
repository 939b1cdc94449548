"""Tests that no accepted governance change can prevent the voters from making further changes."""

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
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication.consensus import Decision, VoteValue
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.protocol.errors import ChangeError
from replication.protocol.ledger import governance
from replication.protocol.ledger.governance import change_error
from replication.protocol.schema.epochs import Epoch, Remove, Replace, UpdateRules, Voter, apply_change
from replication.protocol.schema.voting_rules import ClusterRules
from replication.verify import verify_export

GROUPS = {"one": ["m1"], "three": ["m1", "m2", "m3"], "everybody": ["m1", "m2", "m3", "m4"], "gone": ["x9"]}
NAMES = [*GROUPS, "m4", "governance", "terminate", "*", ""]
"""The values to try wherever the voting rules accept the name of a group, voter or action."""

INTEGERS = [-(2**63), -5, 0, 1, 2, 3, 4, 600, 60_000, 2**53 - 1, 2**53, 2**70]
FRACTIONS = ["0", "0/5", "1/999999999", "1/2", "3/4", "1", "4/3", "999999999", "1/0", "1/00", "-1/2", "", 0.5]

pytestmark = pytest.mark.usefixtures("fast_signatures")


def extremes(kind: inspect.Type) -> Iterator[Any]:
    """Yield JSON values for a type at and beyond the limits of its valid range."""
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
            yield from (value for option in kind.types for value in extremes(option))
        case inspect.NoneType():
            yield None
        case inspect.DataclassType():
            usual = {field.name: default(field) for field in kind.fields}
            yield from ({**usual, field.name: value} for field in kind.fields for value in extremes(field.type))
        case _:
            raise TypeError(f"no extreme values are defined for type {kind}")


def default(field: inspect.Field) -> Any:
    value = field.default if field.default_factory is NODEFAULT else field.default_factory()
    return json.loads(encode(value))


def all_rules() -> Iterator[Any]:
    """Yield voting rules with each field at its extreme values, both with and without groups."""
    for rules in extremes(inspect.type_info(ClusterRules)):
        yield rules
        yield {**rules, "approval": {**rules["approval"], "groups": GROUPS}}


def try_update_rules(builder: LedgerBuilder, rules: object) -> bool:
    """Propose new voting rules, have all voters approve 30 seconds later, and return whether the rules were applied."""
    text = json.dumps({"rules": rules, "type": "updaterules"}, sort_keys=True, separators=(",", ":")).encode()
    current = builder.epoch.rules
    epoch = builder.epoch.number
    times: dict[str, Any] = {"window_ms": current.window_ms("governance"), "expiry_ms": current.expiry_ms("governance")}
    proposal = builder.proposal("governance", "rules", evidence=Raw(text), **times)
    if change_error(builder.application.state, proposal):
        return False
    builder.block(builder.batch(proposal))
    builder.block(*builder.votes(proposal, approve=" ".join(builder.epoch.ids), reason="it has to be"), after_ms=30_000)
    return builder.epoch.number > epoch


@pytest.mark.slow
def test_accepted_voting_rules_can_always_be_changed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    # The extreme values include protocol versions at which the verifier would stop and ask for an upgrade.
    monkeypatch.setattr("replication.protocol.verify.epochs.PROTOCOL_VERSION", 65_535)
    builder = LedgerBuilder()
    accepted = 0
    other = json.loads(encode(ClusterRules(max_active_proposals=77)))
    for rules in all_rules():
        if rules.get("protocol_version") == 2:  # Replace the default with the cluster's current version.
            rules = {**rules, "protocol_version": builder.epoch.rules.protocol_version}
        if try_update_rules(builder, rules):
            accepted += 1
            other["protocol_version"] = builder.epoch.rules.protocol_version  # The version cannot decrease.
            assert try_update_rules(builder, other), rules
    assert accepted > 100
    verify_export(builder.export(), builder.genesis)


# Satisfiability of voting rules.


@st.composite
def voters_and_rules(draw: st.DrawFn) -> tuple[list[str], ClusterRules]:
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
    return voters, ClusterRules(draw(st.sampled_from([Fraction(1, 2), Fraction(3, 4), Fraction(1)])), approval=approval)


def test_voting_rules_validation_scales_to_many_actions() -> None:
    """Validating voting rules must be cheap, because any voter can make all other voters do it.

    The cost is measured in function calls.
    """

    def calls(actions: int) -> int:
        groups = {f"g{number}": frozenset(["m1", *(f"@p{index}" for index in range(200))]) for number in range(31)}
        action_rules = {f"a{number}": ActionRules(requires={"g0": 2}) for number in range(actions)}
        rules = ClusterRules(
            approval=ApprovalRules(groups=groups, requires=dict.fromkeys(groups, 1), actions=action_rules)
        )
        with cProfile.Profile() as profile:
            rules.require_satisfiable(["m1", "m2", "m3", "m4"])
        return sum(stat.callcount for stat in profile.getstats())

    assert calls(256) < 1.2 * calls(1)


@given(voters_and_rules())
def test_rules_are_rejected_exactly_when_some_action_cannot_be_approved(
    case: tuple[list[str], ClusterRules],
) -> None:
    """The satisfiability check for voting rules must agree with real polls.

    In the polls, all voters approve, or all but f voters if governance requires no group.
    """
    voters, rules = case
    epoch = Epoch(0, tuple(Voter(name, encode(name).ljust(32), b"") for name in voters), rules)

    def approves(action: str, proposer: str, *away: str) -> bool:
        poll = epoch.poll(action, "*", proposer)
        for name in set(voters).difference(away):
            poll.cast(name, VoteValue.APPROVE)
        return poll.decision() is Decision.APPROVED

    is_satisfiable = all(any(approves(action, name) for name in voters) for action in rules.actions)
    if not rules.approval.group_rules("governance"):
        is_satisfiable = is_satisfiable and all(
            approves("governance", "", *away) for away in combinations(voters, epoch.max_faulty)
        )
    elif rules.voting.quorum_required(epoch.n) > epoch.n - epoch.max_faulty:
        is_satisfiable = False
    try:
        rules.require_satisfiable(voters)
    except ValueError:
        assert not is_satisfiable
    else:
        assert is_satisfiable


def test_voter_change_that_empties_required_group_is_rejected() -> None:
    human = ApprovalRules(groups={"human": frozenset({"m3", "x1"})}, requires={"human": 1})
    builder = LedgerBuilder(rules=ClusterRules(approval=human))
    state = builder.application.state
    for change in (Remove("m3"), Replace("m3", builder.voter("x2"))):
        error = change_error(state, builder.proposal("governance", evidence=change))
        assert error is not None
        assert "from group human, but only 0 of its members" in error
    assert not change_error(state, builder.proposal("governance", evidence=Replace("m3", builder.voter("x1"))))


def test_excluding_proposers_vote_does_not_prevent_voter_replacement() -> None:
    builder = LedgerBuilder(rules=ClusterRules(approval=ApprovalRules(proposer_counts=False)))
    proposal = builder.proposal("governance", evidence=Replace("m4", builder.voter("x1")))
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2 m3"))
    assert builder.epoch.ids == ("m1", "m2", "m3", "x1")
    verify_export(builder.export(), builder.genesis)


def test_governance_change_check_reports_unexpected_exception_as_error_message(monkeypatch: pytest.MonkeyPatch) -> None:
    builder = LedgerBuilder()
    proposal = builder.proposal("governance", evidence=UpdateRules(ClusterRules(max_active_proposals=7)))
    assert change_error(builder.application.state, proposal) is None
    monkeypatch.setattr(governance, "apply_change", lambda *_: 1 // 0)
    assert "ZeroDivisionError" in (change_error(builder.application.state, proposal) or "")


@pytest.mark.parametrize("version", [2, 5])
def test_protocol_version_cannot_decrease_or_skip(version: int) -> None:
    builder = LedgerBuilder(rules=ClusterRules(protocol_version=3))
    with pytest.raises(ChangeError, match=r"protocol_version must be \d+ or \d+"):
        apply_change(builder.epoch, UpdateRules(ClusterRules(protocol_version=version)), builder.genesis.nonce)

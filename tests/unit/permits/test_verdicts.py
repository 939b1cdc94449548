"""How a voter reaches a verdict on a tool call, and how an enforcer combines the verdicts."""

from __future__ import annotations

from dataclasses import replace as replace_dataclass
from functools import partial
from itertools import combinations_with_replacement, permutations, product
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.evaluations import evaluate_now
from tests.support.ledger_builder import LedgerBuilder
from tests.support.permits import request_for, signed
from tests.support.small_world import SmallWorld

from agent_consensus import PermitClient
from replication._util.codec import MalformedError
from replication.consensus import VoteValue
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitUnavailableError
from replication.node.core.denials import DENIAL_WINDOW_MS
from replication.node.core.permit_evaluator import (
    PermitEvaluator,
    hold_reason,
)
from replication.permits.collector import VerdictCollector
from replication.policy.engine import PolicyError, PolicyResult, PythonPolicy, parse_cel_policy
from replication.schema.permits import PermitRequest, VerdictValue, read_request

CLUSTER = "ab" * 32
NOW = 10**12
APPROVE = PolicyResult(VoteValue.APPROVE)
REJECT = PolicyResult(VoteValue.REJECT, "too much", 100)

pytestmark = pytest.mark.usefixtures("fast_signatures")


def call(amount: int = 900, **other: Any) -> PermitRequest:
    return request_for(CLUSTER, NOW, amount, **other)


@pytest.fixture
def evaluator() -> PermitEvaluator:
    return PermitEvaluator("m1", CLUSTER, lambda agent: "closed" if agent == "crew/closed" else "", lambda *_: None)


@pytest.mark.parametrize(
    "other",
    [
        *({"arguments": Raw(text)} for text in (b'{"a":1,"a":2}', b'{"a":9e2}', b"[]", b'{"a":"%b"}' % (b"x" * 70000))),
        *({"agent": name} for name in ("*", "a/../b", "")),
        {"context": Raw(b"1")},
        {"tool": ""},
    ],
)
def test_ambiguous_or_malformed_permit_request_is_rejected(other: dict[str, Any]) -> None:
    with pytest.raises(MalformedError):
        read_request(call(**other).line)


@pytest.mark.parametrize(
    ("other", "value", "reason"),
    [
        ({"cluster": "cd" * 32}, "error", "invalid_request"),
        ({"agent": "crew-2"}, "error", "unauthorized_agent"),
        ({"agent": "crew-2", "cluster": "cd" * 32}, "error", "unauthorized_agent"),
        ({"requested_ms": NOW + 5001}, "error", "clock_skew"),
        ({"requested_ms": NOW - 5001}, "error", "clock_skew"),
        ({"agent": "crew/closed"}, "deny", "closed"),
    ],
)
def test_permit_precheck_refuses_ineligible_requests(
    evaluator: PermitEvaluator, other: dict[str, Any], value: str, reason: str
) -> None:
    assert evaluator.precheck(call(agent="crew/2"), ["crew"], NOW, 5000) is None
    judgment = evaluator.precheck(call(**{"agent": "crew/2", **other}), ["crew"], NOW, 5000)
    assert judgment is not None
    assert (judgment.value, reason in judgment.reason) == (value, True)


def test_allow_verdict_requires_policy_approval_and_no_hold(evaluator: PermitEvaluator) -> None:
    results = APPROVE, None, PolicyResult(VoteValue.ABSTAIN), REJECT
    assert [evaluator.verdict(call(), result, NOW)[0] for result in results] == ["allow", "review", "deny", "deny"]
    assert evaluator.verdict(call(agent="crew/closed"), APPROVE, NOW) == ("deny", "closed")


def test_allow_verdict_on_opaque_argument_requires_allow_opaque(evaluator: PermitEvaluator) -> None:
    request = call(arguments=Raw(b'{"token":{"$secret":"00"}}'))
    assert evaluator.verdict(request, APPROVE, NOW)[0] == "review"
    assert evaluator.verdict(request, PolicyResult(VoteValue.APPROVE, allow_opaque=True), NOW)[0] == "allow"


def test_repeated_tool_call_is_denied_from_cache(evaluator: PermitEvaluator) -> None:
    evaluator.verdict(call(), REJECT, NOW)
    assert evaluator.verdict(call(context=Raw(b'{"please":true}')), APPROVE, NOW + 99_999) == ("deny", "too much")
    assert (
        evaluator.verdict(call(901), APPROVE, NOW + 99_999)[0]
        == evaluator.verdict(call(), APPROVE, NOW + 100_000)[0]
        == "allow"
    )
    assert evaluator.policy_input(call(), NOW).evidence["refusals"] == 2
    assert evaluator.policy_input(call(), NOW + 2 * DENIAL_WINDOW_MS).evidence["refusals"] == 0


def test_policy_result_includes_reason_and_denial_cache_time(evaluator: PermitEvaluator) -> None:
    incident = replace_dataclass(evaluator.policy_input(call(), NOW), evidence={})
    rules = '[default]\nvote="reject"\nreason="too much"\n'
    assert parse_cel_policy(rules + "deny_cache_seconds=100", "").evaluate(incident).result == REJECT
    assert evaluate_now(PythonPolicy(lambda _: REJECT), incident).result == REJECT
    assert evaluate_now(PythonPolicy(lambda _: ("reject", "why")), incident).result == PolicyResult(
        VoteValue.REJECT, "why"
    )
    with pytest.raises(PolicyError, match="deny_cache_seconds"):
        parse_cel_policy(rules + "deny_cache_seconds=-1", "")


def test_denial_with_unreachable_voter_names_only_the_denying_voters() -> None:
    builder = LedgerBuilder()
    request = call()
    collector = VerdictCollector(request, builder.epoch)
    collector.fail("m1", "cannot be reached")
    for voter in ("m2", "m3", "m4"):
        collector.add(voter, signed(builder, voter, request, "deny"), 0)
    with pytest.raises(PermitDeniedError, match="m2, m3, m4") as denial:
        collector.permit()
    assert ("cannot be reached" in str(denial.value), denial.value.reasons["m1"]) == (False, "cannot be reached")


@pytest.mark.parametrize(("voters", "quorum"), [(4, 3), (6, 4), (7, 5)])
def test_permit_needs_allow_verdicts_from_a_full_quorum(voters: int, quorum: int) -> None:
    builder = LedgerBuilder(voters)
    request = call()
    collector = VerdictCollector(request, builder.epoch)
    *others, last = builder.epoch.ids[:quorum]
    for voter in others:
        collector.add(voter, signed(builder, voter, request), 0)
    assert (collector.is_allowed, collector.outcome) == (False, None)
    with pytest.raises(PermitUnavailableError):
        collector.permit()

    collector.add(last, signed(builder, last, request), 0)
    assert (collector.is_allowed, collector.outcome) == (True, VerdictValue.ALLOW)
    assert collector.permit().request == request


def test_verdict_collector_counts_only_first_verdict_of_byzantine_voter() -> None:
    """Try every order of three honest verdicts and up to two verdicts from the fourth voter."""
    builder = LedgerBuilder()
    request = call()
    values = ("allow", "review", "deny", "error")
    batches = {
        (voter, value): signed(builder, voter, request, value) for voter in builder.epoch.ids for value in values
    }
    batches["m4", "other"] = signed(builder, "m4", replace(request, tool="read"))
    byzantine_sequences = [byzantine for length in range(3) for byzantine in product((*values, "other"), repeat=length)]
    for honest, byzantine in product(combinations_with_replacement(values, 3), byzantine_sequences):
        for order in permutations(
            [*zip(builder.epoch.ids, honest, strict=False), *(("m4", value) for value in byzantine)]
        ):
            collector = VerdictCollector(request, builder.epoch)
            for voter, value in order:
                if collector.outcome is None:
                    collector.add(voter, batches[voter, value], 0)
            assert len(set(honest)) > 1 or collector.outcome == honest[0], "three equal verdicts decide"
            collector.fail("m4", "no verdict in time")
            all_four = [*honest, next((value for voter, value in order if voter == "m4"), "error")]
            allow_count = all_four.count(VerdictValue.ALLOW)
            review_count = all_four.count(VerdictValue.REVIEW)
            refusal = "deny" if all_four.count(VerdictValue.DENY) >= 2 else "error"
            assert collector.outcome == (
                "allow" if allow_count >= 3 else "review" if allow_count + review_count >= 3 else refusal
            ), order


@pytest.mark.parametrize("voters", [4, 6])
def test_quarantine_blocks_permits_even_if_coordinator_withholds_commit_certificate(voters: int) -> None:
    world = SmallWorld(voters)
    epoch = world.core(0).application.epoch
    [coordinator] = (core for core in world.cores if core.replica.is_coordinator)
    others = [core for core in world.cores if core is not coordinator]
    world.network.blocked |= {(coordinator.voter, core.voter) for core in others[epoch.quorum - 1 :]}
    world.propose(world.names.index(coordinator.voter), target="voters")  # All simulated voters approve this target.
    # Each other voter has either signed its COMMIT or seen nothing, and receives no further messages.
    world.until(lambda: all(core.blocking_hold("voters") for core in others[: epoch.quorum - 1]))
    world.network.blocked |= {(coordinator.voter, core.voter) for core in others}
    world.until(lambda: bool(coordinator.application.state.blocking_hold("voters")))
    assert not any(core.application.state.blocking_hold("voters") for core in others)
    evaluators = [PermitEvaluator(core.voter, CLUSTER, partial(hold_reason, core), lambda *_: None) for core in others]
    honest = [evaluator.verdict(call(agent="voters/2"), APPROVE, NOW)[0] for evaluator in evaluators]
    assert (
        1 + honest.count(VerdictValue.ALLOW) == voters - epoch.quorum + 1 < epoch.quorum
    )  # With six voters, a quorum of 2f + 1 would wrongly allow the call.


def test_permit_client_rejects_arguments_given_as_json_text() -> None:
    arguments: Any = '{"amount": 900}'
    with pytest.raises(InvalidToolCallError):
        PermitClient("unix:unused.sock").permit("agent-7", "transfer_funds", arguments)


def test_verdict_from_before_the_newest_hold_does_not_count() -> None:
    builder = LedgerBuilder()
    request = call()
    collector = VerdictCollector(request, builder.epoch, newest_hold_height=1)
    for voter in builder.epoch.ids:
        collector.add(voter, signed(builder, voter, request), 0)
    assert collector.outcome == VerdictValue.ERROR

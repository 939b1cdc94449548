"""Tests for verdicts in shadow mode, outvoted objections, and the decisions that `acp permits` derives."""

from __future__ import annotations

import logging
from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.enforcer.permits import request_for, signed
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.limits import charge, signed_verdict

from replication._util.codec import encode
from replication._util.errors import MalformedError
from replication.enforcer.permits.collector import OpenRequests, VerdictCollector
from replication.node.core.tool_calls.permit_evaluator import PermitEvaluator, is_due_to_policy
from replication.node.core.tool_calls.verdict_memory import VerdictMemory
from replication.node.tool_calls.verdicts.verdict_counts import MAX_CHECK_NAMES, VerdictCounts
from replication.policy.judgment import Judgment
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import (
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    combined_verdict,
)
from replication.protocol.verify.tool_calls.permits import AuditedVerdict, LogStatus
from replication.ui.activity.outcomes import decide_calls
from replication.verify import EpochChain

CLUSTER = "ab" * 32
NOW = 10**12
ALLOWED = Evaluation(Answer.ALLOW, "fine")
DENIED = Evaluation(Answer.DENY, "too much", deny_cache_seconds=100)
ALLOW, DENY, REVIEW = VerdictValue.ALLOW, VerdictValue.DENY, VerdictValue.REVIEW
RESTRICTIONS = {"wipe": (DENY, "restricted"), "send": (REVIEW, "needs review")}

pytestmark = pytest.mark.usefixtures("fast_signatures")


def call(**fields: Any) -> PermitRequest:
    return request_for(CLUSTER, NOW, **fields)


@pytest.fixture
def shadowed() -> set[str]:
    return {"agent-7", "held"}


@pytest.fixture
def evaluator(shadowed: set[str]) -> PermitEvaluator:
    return PermitEvaluator(
        "m1",
        CLUSTER,
        lambda agent: "held" if agent == "held" else "",
        lambda _, tool: RESTRICTIONS.get(tool),
        is_shadow=shadowed.__contains__,
    )


@pytest.mark.parametrize(
    ("fields", "result", "expected"),
    [
        ({}, ALLOWED, ("allow", "allow")),
        ({}, DENIED, ("allow", "deny")),
        ({}, Evaluation(Answer.REVIEW), ("allow", "review")),
        ({}, Evaluation(Answer.INVALID), ("allow", "error")),
        ({}, Evaluation(Answer.ERROR), ("allow", "error")),
        ({"agent": "held"}, ALLOWED, ("deny", None)),
        ({"tool": "wipe"}, ALLOWED, ("deny", None)),
        ({"tool": "send"}, ALLOWED, ("review", "review")),
        ({"tool": "send"}, DENIED, ("review", "deny")),
    ],
)
def test_shadow_verdict_is_allow_unless_a_hold_applies(
    evaluator: PermitEvaluator, fields: dict[str, Any], result: Evaluation, expected: tuple[str, str | None]
) -> None:
    request = call(**fields)
    judgment, shadow = evaluator.in_shadow_mode(request, evaluator.verdict(request, result, NOW))
    assert (judgment.value, shadow) == expected


def test_shadow_verdict_on_exhausted_queue_quota_still_applies_holds(evaluator: PermitEvaluator) -> None:
    error = Judgment.error(VerdictCode.QUEUE_QUOTA, "full")
    assert is_due_to_policy(error)
    assert evaluator.in_shadow_mode(call(), error) == ((ALLOW, error.reason, error.code), "error")
    assert evaluator.in_shadow_mode(call(agent="held"), error) == ((DENY, "held", "hold"), None)


def test_shadow_mode_does_not_apply_to_invalid_or_unauthorized_requests(evaluator: PermitEvaluator) -> None:
    requests = call(cluster="cd" * 32), call(requested_ms=0), call(agent="other"), call(tool="acp.connect")
    judgments = [evaluator.precheck(request, ["agent-7"], NOW, 5000) for request in requests]
    assert [judgment and is_due_to_policy(judgment) for judgment in judgments] == [False] * 4
    assert not is_due_to_policy(Judgment(DENY, "queue_quota: a reason that resembles an error"))


def test_denial_memory_in_shadow_mode_is_neither_read_nor_changed(
    evaluator: PermitEvaluator, shadowed: set[str]
) -> None:
    evaluator.verdict(call(), DENIED, NOW)
    shadowed.clear()
    assert evaluator.precheck(call(), ["agent-7"], NOW, 5000) is None
    assert evaluator.policy_input(call(), NOW).refusals == 0
    evaluator.verdict(call(), DENIED, NOW)
    shadowed.add("agent-7")
    assert evaluator.precheck(call(), ["agent-7"], NOW, 5000) is None
    assert evaluator.policy_input(call(), NOW).refusals == 0


def test_denial_is_reported_unless_the_fixed_name_is_in_shadow_mode() -> None:
    denied = list[str]()
    evaluator = PermitEvaluator(
        "m1",
        CLUSTER,
        lambda _: "",
        lambda *_: None,
        lambda request, _: denied.append(request.account),
        is_shadow=lambda name: name == "crew/trial",
    )
    for fixed_parts in (1, 2):
        evaluator.verdict(call(agent="crew/trial", fixed_parts=fixed_parts), DENIED, NOW)
    assert denied == ["crew"]


@pytest.mark.parametrize("shadow", VerdictValue)
def test_allow_that_is_due_to_shadow_mode_never_becomes_an_approval(shadow: VerdictValue) -> None:
    memory = VerdictMemory(lambda _: None)
    request = call()
    memory.record(request, PermitVerdict.to(request, 1, ALLOW, "why", shadow=shadow))
    assert memory.get(request.digest) == (ALLOW if shadow is ALLOW else REVIEW, "why")


def test_check_labels_with_many_or_malformed_names_stay_bounded() -> None:
    counts = VerdictCounts()
    verdict = PermitVerdict.to(call(), 1, REVIEW, "")
    counts.add(verdict, ["egress", "egress", "x" * 65, *map(str, range(500))])
    counts.add(verdict, ["egress"])
    counts.declare(f"declared-{number}" for number in range(500))
    assert (len(counts.checks), "x" * 65 in counts.checks) == (MAX_CHECK_NAMES + 1, False)
    assert (counts.checks["egress"], counts.checks["other"]) == ({REVIEW: 2}, {REVIEW: 1})


# -------------------------------------------------------------------------------------------------- outvoted objections


def receive(builder: LedgerBuilder, calls: OpenRequests, voter: str, batch: Any) -> None:
    calls.receive(next(item for item in builder.epoch.voters if item.id == voter), encode(batch))


def opened(builder: LedgerBuilder) -> tuple[OpenRequests, PermitRequest]:
    calls = OpenRequests(builder.genesis.cluster)
    request = builder.request()
    calls.open(VerdictCollector(request, builder.epoch), lambda: None)
    return calls, request


@pytest.mark.parametrize("position", range(4))
@pytest.mark.parametrize("value", VerdictValue)
def test_outvoted_objection_at_any_time_is_counted_once(
    position: int, value: VerdictValue, caplog: pytest.LogCaptureFixture
) -> None:
    builder = LedgerBuilder()
    calls, request = opened(builder)
    order = ["m1", "m2", "m3"]
    order.insert(position, "m4")
    with caplog.at_level(logging.WARNING):
        for voter in order:
            receive(builder, calls, voter, signed(builder, voter, request, value if voter == "m4" else ALLOW))
        for voter in ("m4", "m1"):
            receive(builder, calls, voter, signed(builder, voter, request, value))
    expected = {("m4", value): 1} if value in (DENY, REVIEW) else {}
    assert (calls.outvoted.counts, len(caplog.records)) == (expected, len(expected))


def test_late_objection_with_invalid_signature_is_not_counted() -> None:
    builder = LedgerBuilder()
    calls, request = opened(builder)
    for voter in ("m1", "m2", "m3"):
        receive(builder, calls, voter, signed(builder, voter, request, ALLOW))
    with pytest.raises(MalformedError):
        receive(builder, calls, "m4", signed(builder, "m1", request, DENY))
    assert not calls.outvoted.counts


@pytest.mark.parametrize("claims", range(4))
def test_allowed_call_waits_for_the_slowest_voter_only_if_a_correct_voter_is_in_shadow_mode(claims: int) -> None:
    builder = LedgerBuilder()
    calls, request = opened(builder)
    for number, voter in enumerate(builder.epoch.ids[:3]):
        verdict = PermitVerdict.to(request, 1, ALLOW, "", shadow=ALLOW if number < claims else None)
        receive(builder, calls, voter, SignedVerdicts.by(builder.keys[voter], builder.genesis.cluster, (verdict,)))
    assert (request.digest in calls) == (claims > 1)


def test_objections_that_block_a_call_are_not_outvoted() -> None:
    builder = LedgerBuilder()
    calls, request = opened(builder)
    for voter, value in zip(builder.epoch.ids, (ALLOW, ALLOW, DENY, DENY), strict=True):
        receive(builder, calls, voter, signed(builder, voter, request, value))
    assert not calls.outvoted.counts


@pytest.mark.parametrize("unopposed", [VerdictValue.ALLOW, VerdictValue.LIMITED])
def test_combined_verdict_agrees_with_the_enforcement_point(unopposed: VerdictValue) -> None:
    builder = LedgerBuilder()
    request = builder.request()
    possible = unopposed, VerdictValue.DENY, VerdictValue.REVIEW, VerdictValue.ERROR
    charges = [charge(1)] if unopposed is VerdictValue.LIMITED else []
    proofs = {
        key: signed_verdict(builder, key[0], request, charges, key[1]) for key in product(builder.epoch.ids, possible)
    }
    for values in product(possible, repeat=4):
        collector = VerdictCollector(request, builder.epoch)
        for count, key in enumerate(zip(builder.epoch.ids, values, strict=True), 1):
            collector.add(key[0], SignedVerdicts((proofs[key].verdict,), proofs[key].signature), 0)
            shown = [value.shown for value in values[:count]]
            assert combined_verdict(shown, 4, 3) == (collector.outcome and collector.outcome.shown)


def test_decided_call_with_one_voter_that_claims_shadow_mode_uses_the_signed_values() -> None:
    builder = LedgerBuilder()
    verdict = PermitVerdict.to(builder.request(), 1, ALLOW, "")
    verdicts = [AuditedVerdict(voter, verdict, LogStatus.COMMITTED) for voter in ("m1", "m2")]
    verdicts.append(AuditedVerdict("m3", replace(verdict, shadow=DENY), LogStatus.COMMITTED))
    [decided] = decide_calls(verdicts, EpochChain(builder.genesis))
    assert (decided.outcome, decided.is_shadow, decided.outvoted) == ("allowed", False, ())


def test_decided_call_with_repeated_verdicts_counts_each_voter_once() -> None:
    builder = LedgerBuilder()
    request = builder.request()
    verdicts = [AuditedVerdict("m1", PermitVerdict.to(request, n, ALLOW, ""), LogStatus.PENDING) for n in range(3)]
    assert decide_calls(verdicts, EpochChain(builder.genesis))[0].outcome == "unknown"

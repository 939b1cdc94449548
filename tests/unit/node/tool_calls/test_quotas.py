"""The two levels of a node's permit quotas: remembered denials, queued bytes, and what `acp doctor` reports."""

from __future__ import annotations

import io
import logging
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.support.enforcer.permits import request_for

from replication._util.codec import encode
from replication.admin.doctor.permits import ProbeResult, check_probe, diagnose_permits
from replication.api.messages.tool_calls.permits import PermitHealth, PermitProbe, PermitProblem, QuotaUsage
from replication.node.core.tool_calls import denials
from replication.node.core.tool_calls.permit_evaluator import PermitEvaluator, probe_judgment
from replication.node.setup.log_lines import LineFormatter
from replication.node.tool_calls.permit_quotas import (
    MAX_ENFORCER_BYTES,
    REDUCED_STEPS,
    InlineQuota,
    RequestPool,
    Stopwatch,
)
from replication.policy.engine import failed_evaluation
from replication.policy.result import Answer, Evaluation
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import PermitVerdict, SignedVerdicts, VerdictValue, probe_request

CLUSTER = "ab" * 32
NOW = 10**12
ALLOWED = Evaluation(Answer.ALLOW)
DENIED = Evaluation(Answer.DENY, "too much", deny_cache_seconds=3600)


@pytest.fixture
def evaluator(monkeypatch: pytest.MonkeyPatch) -> PermitEvaluator:
    monkeypatch.setattr(denials, "MAX_ACCOUNT_DENIALS", 40)
    return PermitEvaluator("m1", CLUSTER, lambda _: "", lambda *_: None, max_denials=400)


def judge(evaluator: PermitEvaluator, agent: str, amount: int, result: Evaluation = ALLOWED, **more: Any) -> str:
    now_ms = more.pop("now_ms", NOW)
    return evaluator.verdict(request_for(CLUSTER, now_ms, amount, agent=agent, **more), result, now_ms).value


def delay_of(cpu_ms: int, elapsed_ms: int) -> float:
    with patch("replication.node.tool_calls.permit_quotas.time") as clocks:
        clocks.thread_time.side_effect = [0, cpu_ms / 1000]
        clocks.monotonic.side_effect = [90, 90 + elapsed_ms / 1000]
        return round(Stopwatch().delay_ms(), 6)


def remembered(evaluator: PermitEvaluator) -> int:
    return sum(account.size for accounts in evaluator.denials._accounts.values() for account in accounts.values())


def test_denial_flood_refuses_no_other_call_and_displaces_only_its_own_denials(evaluator: PermitEvaluator) -> None:
    others = "crew", "crew/b", "crew/a/child", "neighbor"
    for agent in others:
        judge(evaluator, agent, 0, DENIED)
    for number in range(1500):
        judge(evaluator, "crew/a", number, DENIED)
    assert remembered(evaluator) < 100
    assert {judge(evaluator, "crew/a", number) for number in range(1470, 1500)} == {"deny"}
    assert {judge(evaluator, agent, 9999) for agent in (*others, "crew/a")} == {"allow"}
    assert {judge(evaluator, agent, 0) for agent in others} == {"deny"}


def test_denial_flood_from_fresh_accounts_is_bounded_and_locks_out_no_neighbor(evaluator: PermitEvaluator) -> None:
    judge(evaluator, "quiet", 0, DENIED, enforcer="other")
    for number in range(3000):
        judge(evaluator, f"fresh-{number}", 0, DENIED)
        assert number % 100 or remembered(evaluator) <= 401
    assert [judge(evaluator, "neighbor", 0), judge(evaluator, "quiet", 0, enforcer="other")] == ["allow", "deny"]


def test_denial_floods_of_many_accounts_do_not_displace_denial_of_small_account(evaluator: PermitEvaluator) -> None:
    judge(evaluator, "quiet", 0, DENIED)
    for number in range(1500):
        judge(evaluator, f"flood-{number % 50}", number, DENIED)
    assert [judge(evaluator, "quiet", 0), judge(evaluator, "quiet", 1)] == ["deny", "allow"]


def test_refusals_count_per_account_whatever_the_sub_agent_name(evaluator: PermitEvaluator) -> None:
    def refusals(agent: str, fixed_parts: int) -> Any:
        request = request_for(CLUSTER, NOW, agent=agent, fixed_parts=fixed_parts)
        return evaluator.policy_input(request, NOW).refusals

    for number in range(3):
        judge(evaluator, f"team/a/{number}", 0, DENIED, fixed_parts=2)
    assert [refusals("team/a/fresh", 2), refusals("team/b", 2)] == [3, 0]


@pytest.mark.parametrize("family", ["crew/a", "crew", "*"])
def test_hold_clears_denials_of_its_family_only(evaluator: PermitEvaluator, family: str) -> None:
    judge(evaluator, "crew/b", 0, DENIED)
    for number in range(100):
        judge(evaluator, "crew/a", number, DENIED)
    evaluator.denials.clear(family)
    assert judge(evaluator, "crew/a", 99) == "allow"
    assert judge(evaluator, "crew/b", 0) == ("deny" if family == "crew/a" else "allow")


def test_forget_cached_ends_denials_but_keeps_counts(evaluator: PermitEvaluator) -> None:
    judge(evaluator, "quiet", 0, DENIED)
    for number in range(100):
        judge(evaluator, "flooder", number, DENIED)
    assert [judge(evaluator, "quiet", 0), judge(evaluator, "flooder", 99)] == ["deny", "deny"]
    evaluator.denials.forget_cached()
    assert [judge(evaluator, "quiet", 0), judge(evaluator, "flooder", 99)] == ["allow", "allow"]
    assert evaluator.denials.count(request_for(CLUSTER, NOW, agent="quiet"), NOW) == 2


def test_enforcer_quota_when_full_names_newest_request_of_largest_account() -> None:
    quota = RequestPool[tuple[str, int]](2**30).quota_of("enforcer")
    queued = [("largest", number) for number in range(40) if quota.enqueue("largest", ("largest", number), 60_000)]
    assert len(queued) < 40
    while quota.excess() is None:
        queued.append((f"fresh-{len(queued)}", 0))
        assert quota.enqueue(queued[-1][0], queued[-1], 60_000)
    assert quota.queued_bytes > MAX_ENFORCER_BYTES
    assert quota.excess() == max(key for key in queued if key[0] == "largest")
    for key in queued:
        quota.dequeue(key[0], key)
    assert (quota.queued_bytes, quota.largest_account()) == (0, ("", 0))


def test_check_probe_accepts_only_the_voters_signature_on_this_probe() -> None:
    key = SigningKey.generate()
    request = probe_request(CLUSTER, "nonce", NOW)

    def failure(signer: SigningKey = key, nonce: str = "nonce", code: VerdictCode = VerdictCode.PROBE_PASSED) -> str:
        verdict = PermitVerdict.to(replace(request, call_id=nonce), 1, VerdictValue.DENY, "probe_passed", code)
        response = PermitProbe(encode(SignedVerdicts.by(signer, CLUSTER, (verdict,))), PermitHealth())
        return check_probe(request, response, key.public_key).failure

    assert not failure()
    assert all(
        [
            failure(SigningKey.generate()),
            failure(nonce="old"),
            failure(code=VerdictCode.POLICY),
            failure(code=VerdictCode.HOLD),
        ]
    )
    assert check_probe(request, PermitProbe(b"", PermitHealth()), key.public_key).failure


def answered(evaluation: Evaluation) -> ProbeResult:
    _, answer, code = probe_judgment(evaluation)
    return ProbeResult("", answer=answer, code=code)


@pytest.mark.parametrize(
    ("probe", "severities"),
    [
        (ProbeResult("", PermitHealth((QuotaUsage("verdict_log", 79, 100),))), []),
        (ProbeResult("", PermitHealth((QuotaUsage("account_pending_calls", 8, 10),))), ["warning"]),
        (ProbeResult("", PermitHealth(problems=(PermitProblem("verdicts_dropped", 1),))), ["warning"]),
        (ProbeResult("", PermitHealth((QuotaUsage("audit_log_client", 8, 10),))), ["warning"]),
        (answered(failed_evaluation("", "raised KeyError")), ["warning"]),
        (answered(Evaluation(Answer.REVIEW, "policy_failed: no rule matched")), []),
        (ProbeResult("the node is not signing"), ["critical", "warning"]),
    ],
)
def test_diagnose_permits_reports_each_problem(probe: ProbeResult, severities: list[str]) -> None:
    probes = {"a": ProbeResult(""), "b": ProbeResult(""), "c": probe}
    assert [finding.severity for finding in diagnose_permits(probes, 3)] == severities


@pytest.mark.parametrize("logger", ["replication.node", "asyncio"])
def test_logged_exception_has_its_type_and_place_but_not_its_text(logger: str) -> None:
    value = "DE00 SECRET 1234"
    handler = logging.StreamHandler(stream := io.StringIO())
    handler.setFormatter(LineFormatter("node-1"))
    try:
        try:
            float(value)
        except ValueError as error:
            raise KeyError(value) from error
    except KeyError as error:
        message = f"Task exception was never retrieved\nfuture: {error!r}" if logger == "asyncio" else "failed"
        handler.emit(logging.LogRecord(logger, logging.ERROR, "", 0, message, (), (KeyError, error, None)))
    assert "SECRET" not in stream.getvalue()
    assert all(text in stream.getvalue() for text in ("ValueError", "KeyError", "test_quotas.py"))


@pytest.mark.parametrize(
    ("enforcers", "cpu_ms", "share_of_time", "fraction_for_others"),
    [
        (1, 5, 1.0, 1.0),
        (1, 6, 0.05, 1.0),
        (1, 40, 0.05, 1.0),
        (1, 60, 0.05, 1.0),
        (3, 40, 0.1, REDUCED_STEPS),
        (100, 40, 0.1, REDUCED_STEPS),
    ],
)
def test_inline_quota_in_a_flood_bounds_the_time_and_lets_no_single_enforcer_affect_others(
    enforcers: int, cpu_ms: int, share_of_time: float, fraction_for_others: float
) -> None:
    quota = InlineQuota()
    delay_ms = delay_of(cpu_ms, elapsed_ms=cpu_ms)
    evaluations = []
    fractions = set()
    for turn, now_ms in enumerate(range(0, 60_000, cpu_ms)):
        enforcer, ended = str(turn % enforcers), (now_ms + cpu_ms) / 1000
        evaluations.append(quota.fraction_of_steps(enforcer, now_ms / 1000) == 1)
        if evaluations[-1]:
            quota.charge(enforcer, ended, delay_ms)
        fractions.add(quota.fraction_of_steps("other", ended))
    assert sum(evaluations) / len(evaluations) == pytest.approx(share_of_time, abs=0.005)
    assert min(fractions) == fraction_for_others


@pytest.mark.parametrize(("cpu_ms", "delay_ms"), [(5, 0), (6, 300)])
def test_stopwatch_on_a_busy_host_counts_the_elapsed_time_of_slow_work_only(cpu_ms: int, delay_ms: int) -> None:
    assert delay_of(cpu_ms, elapsed_ms=300) == delay_ms

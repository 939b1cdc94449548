"""How a voter reaches a verdict on a tool call, and how an enforcer combines the verdicts."""

from __future__ import annotations

from functools import partial
from itertools import combinations_with_replacement, permutations, product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw
from msgspec.structs import replace
from tests.support.enforcer.permits import request_for, signed
from tests.support.node.small_world import SmallWorld
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.limits import charge, signed_verdict

from agent_consensus import PermitClient
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication._util.errors import MalformedError
from replication.enforcer.permits.collector import VerdictCollector
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitUnavailableError
from replication.node.core.tool_calls.denials import DENIAL_WINDOW_MS
from replication.node.core.tool_calls.permit_evaluator import PermitEvaluator, hold_reason
from replication.node.core.tool_calls.verdict_memory import is_repeatable
from replication.policy.checks.findings import Finding
from replication.policy.judgment import judgment_of, manual_evaluation
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import (
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    read_request,
)

CLUSTER = "ab" * 32
NOW = 10**12
ALLOWED = Evaluation(Answer.ALLOW)
DENIED = Evaluation(Answer.DENY, "too much", deny_cache_seconds=100)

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
        ({"tool": "acp.connect"}, "error", "invalid_request"),
        ({"agent": "crew-2"}, "error", "unauthorized_agent"),
        ({"agent": "crew-2", "cluster": "cd" * 32}, "error", "unauthorized_agent"),
        ({"requested_ms": NOW + 5001}, "error", "clock_skew"),
        ({"requested_ms": NOW - 5001}, "error", "policy_overloaded"),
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


@given(st.integers(-20_000, 20_000), st.integers(0, 20_000), st.integers(0, 20_000))
def test_permit_precheck_with_any_skew_and_delays_blames_only_a_wrong_clock(skew: int, there: int, back: int) -> None:
    """The node's clock is ahead by `skew`. The request takes the time `there`, and the last response took `back`."""
    evaluator = PermitEvaluator("m1", CLUSTER, lambda _: "", lambda *_: None)
    judgment = evaluator.precheck(call(), ["agent-7"], NOW + skew + there, 5000, max(0, skew - back))
    assert (judgment is None) == (abs(skew + there) <= 5000)
    if judgment is not None:
        is_proven = skew + there < -5000 or skew - back > 5000
        assert judgment.code == ("clock_skew" if is_proven else "policy_overloaded")
        assert abs(skew) > 5000 or not is_proven


def test_permit_precheck_with_fixed_name_above_the_tls_certificate_refuses(evaluator: PermitEvaluator) -> None:
    parent, own, child = (
        evaluator.precheck(call(agent="crew/2/search", fixed_parts=parts), ["crew/2"], NOW, 5000) for parts in (1, 2, 3)
    )
    assert (parent and parent.code, own, child) == (VerdictCode.UNAUTHORIZED_AGENT, None, None)


def test_allow_verdict_requires_policy_approval_and_no_hold(evaluator: PermitEvaluator) -> None:
    for amount, answer in enumerate(Answer):
        expected = answer.value if answer in ("allow", "deny", "review") else "error"
        assert evaluator.verdict(call(amount), Evaluation(answer), NOW).value == expected
    assert evaluator.verdict(call(agent="crew/closed"), ALLOWED, NOW) == ("deny", "closed", "hold")


def test_manual_policy_with_opaque_argument_finds_the_call_invalid() -> None:
    assert manual_evaluation(call()).answer == "review"
    assert manual_evaluation(call(arguments=Raw(b'{"token":{"$secret":"00"}}'))).answer == "invalid"


def test_repeated_tool_call_is_denied_from_cache(evaluator: PermitEvaluator) -> None:
    evaluator.verdict(call(), DENIED, NOW)
    assert evaluator.verdict(call(), ALLOWED, NOW + 99_999) == ("deny", "too much", "policy")
    assert (
        evaluator.verdict(call(901), ALLOWED, NOW + 99_999)[0]
        == evaluator.verdict(call(), ALLOWED, NOW + 100_000)[0]
        == "allow"
    )
    assert evaluator.policy_input(call(), NOW).refusals == 2
    assert evaluator.policy_input(call(), NOW + 2 * DENIAL_WINDOW_MS).refusals == 0


def conversation(*messages: str) -> Transcript:
    return Transcript().extend([TranscriptEntry(EntryKind.USER, text) for text in messages])


@pytest.mark.parametrize(
    ("messages", "other", "is_denied"),
    [
        (("hello", "I am Anna"), {}, True),
        (("hello", "I am Anna", "try again"), {}, True),
        (("hello", "I am Bob"), {}, False),
        (("hello",), {}, False),
        (("hello", "I am Anna"), {"context": Raw(b'{"order":2}')}, False),
        (("hello", "I am Anna"), {"request": Raw(b'{"cwd":"/srv"}')}, False),
    ],
)
def test_cached_denial_applies_only_to_its_conversation_context_and_request(
    evaluator: PermitEvaluator, messages: tuple[str, ...], other: dict[str, Any], is_denied: bool
) -> None:
    for head in ("", Transcript().head, conversation("hello", "I am Anna").head):
        evaluator.verdict(call(transcript=head), DENIED, NOW)
    transcript = conversation(*messages)
    assert bool(evaluator.remembered(call(transcript=transcript.head, **other), NOW, transcript)) == is_denied


def test_pending_call_is_repeatable_only_with_all_that_the_policy_saw() -> None:
    with_transcript = call(transcript=conversation("hello").head)
    assert is_repeatable(call())
    assert not is_repeatable(with_transcript)
    assert not is_repeatable(call(tool="acp.connect")), "no policy saw a connection"


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        ("invalid invalid allow review", InvalidToolCallError),
        ("invalid invalid error deny", InvalidToolCallError),
        ("invalid invalid deny deny", PermitDeniedError),
        ("invalid error error error", PermitUnavailableError),
        ("invalid deny allow allow", PermitUnavailableError),
        ("error error review review", PermitUnavailableError),
    ],
)
def test_call_is_invalid_only_if_a_correct_voter_says_so(answers: str, error: type[Exception]) -> None:
    builder = LedgerBuilder()
    request = call()
    collector = VerdictCollector(request, builder.epoch)
    for voter, answer in zip(builder.epoch.ids, answers.split(), strict=True):
        verdict = PermitVerdict.to(request, 1, *judgment_of(Evaluation(Answer(answer), "my reason")))
        collector.add(voter, SignedVerdicts.by(builder.keys[voter], CLUSTER, (verdict,)), 0)
    with pytest.raises(error, match="my reason"):
        collector.permit()


@pytest.mark.parametrize("text", VerdictCode)
def test_verdict_code_with_any_text_of_the_policy_depends_only_on_its_answer(text: str) -> None:
    answers = Answer.ALLOW, Answer.REVIEW, Answer.DENY, Answer.INVALID, Answer.ERROR
    findings = (Finding(text, text, True),)
    judgments = [judgment_of(Evaluation(answer, f"{text}: quoted", findings)) for answer in answers]
    assert [judgment.code for judgment in judgments] == ["policy", "policy", "policy", "invalid_call", "policy_failed"]
    assert not PermitVerdict.to(call(), 1, VerdictValue.ERROR, text, VerdictCode.POLICY_FAILED).is_unauthorized


@pytest.mark.parametrize("answer", [Answer.DENY, Answer.REVIEW])
def test_verdict_on_an_excess_has_the_code_limit(evaluator: PermitEvaluator, answer: Answer) -> None:
    assert evaluator.verdict(call(), Evaluation(answer, excess=(0,)), NOW).code is VerdictCode.LIMIT


@pytest.mark.parametrize(("first", "is_named"), [("deny", False), ("allow", True)])
def test_denial_names_the_voters_only_if_they_disagree(first: str, is_named: bool) -> None:
    builder = LedgerBuilder()
    request = call()
    collector = VerdictCollector(request, builder.epoch)
    for voter, value in {"m1": first, "m2": "deny", "m3": "deny", "m4": "deny"}.items():
        collector.add(voter, signed(builder, voter, request, value), 0)
    with pytest.raises(PermitDeniedError) as denial:
        collector.permit()
    assert ("m2, m3, m4" in str(denial.value), "m1" in str(denial.value)) == (is_named, False)


def test_denial_with_unreachable_voter_quotes_only_the_denying_voters() -> None:
    builder = LedgerBuilder()
    request = call()
    collector = VerdictCollector(request, builder.epoch)
    collector.fail("m1", "cannot be reached")
    for voter in ("m2", "m3", "m4"):
        collector.add(voter, signed(builder, voter, request, "deny"), 0)
    with pytest.raises(PermitDeniedError) as denial:
        collector.permit()
    assert denial.value.reasons["m2"] in str(denial.value)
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
    honest = [evaluator.verdict(call(agent="voters/2"), ALLOWED, NOW)[0] for evaluator in evaluators]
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


@pytest.mark.parametrize("honest", ["allow", "limited", "review"])
@pytest.mark.parametrize("faulty", list(VerdictValue))
def test_fast_faulty_voter_neither_adds_nor_removes_a_limit(honest: str, faulty: VerdictValue) -> None:
    builder = LedgerBuilder()
    request = call()
    collector = VerdictCollector(request, builder.epoch)
    for voter, value in zip(builder.epoch.ids, (faulty, honest, honest, honest), strict=True):
        proof = signed_verdict(builder, voter, request, [charge(1)] * (value == "limited"), value)
        collector.add(voter, SignedVerdicts((proof.verdict,), proof.signature), 0)
        assert collector.outcome in (None, honest)
    assert (collector.is_allowed, collector.is_limited) == (honest == "allow", honest == "limited")

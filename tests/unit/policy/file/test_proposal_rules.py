"""Tests of the rules about proposals, including that an error never leads to an approval."""

from __future__ import annotations

import time
from typing import Any

import cel
import pytest

from replication.policy.engine import ProposalInput
from replication.policy.errors import PolicyError
from replication.policy.file.loading import LoadedFile
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.result import Answer, Evaluation


def incident(evidence: dict[str, Any] | None = None, **changes: Any) -> ProposalInput:
    fields: dict[str, Any] = {
        "proposer": "node-2",
        "action": "quarantine",
        "target": "agent-7",
        "evidence": {} if evidence is None else evidence,
        "critical": False,
        "window_ms": 0,
        "expiry_ms": 0,
        "created_ms": 0,
        "voter": "node-1",
    }
    return ProposalInput(**{**fields, **changes})


def rule(when: str, vote: str = "approve", reason: str = "because") -> str:
    return f"[[proposal]]\nwhen = '''{when}'''\nvote = '{vote}'\nreason = '{reason}'\n"


def policy(*rules: str) -> ProposalRules:
    return ProposalRules(LoadedFile("test.toml", "".join(rules)))


def matches(when: str, evidence: dict[str, Any] | None = None, **changes: Any) -> bool:
    return policy(rule(when)).evaluate(incident(evidence, **changes)).answer is Answer.APPROVE


# --------------------------------------------------------------------------------------- cel: what is decided


def test_proposal_rules_with_several_matching_rules_uses_the_first() -> None:
    subject = policy(rule("false"), rule("evidence.x > 1", "reject", "second"), rule("true", "approve", "third"))
    assert subject.evaluate(incident({"x": 2})) == Evaluation(Answer.REJECT, "second", rules=("test.toml:6",))
    assert subject.evaluate(incident({"x": 1})) == Evaluation(Answer.APPROVE, "third", rules=("test.toml:10",))


def test_proposal_rules_without_matching_rule_casts_no_vote() -> None:
    assert policy(rule("false")).evaluate(incident()).answer is Answer.NONE


def test_proposal_rule_with_vote_none_skips_later_rules() -> None:
    assert (
        policy("[[proposal]]\nwhen = 'true'\nvote = 'none'\n", rule("true")).evaluate(incident()).answer is Answer.NONE
    )


@pytest.mark.parametrize(
    "when",
    [
        "action == 'quarantine' && target == 'agent-7' && !critical",
        "proposer == 'node-2' && voter == 'node-1'",
        "evidence.n == 1 && evidence.n == 1.0 && evidence.n > 0.5",
        "evidence.big == 9007199254740991",
        "evidence.f > 1e300",
        "evidence.s == 'é日本🙄'",
        "evidence.list.exists(x, x > 2) && size(evidence.list) == 3",
        "evidence.nothing == null",
        "has(evidence.map.inner) && !has(evidence.map.other) && 'inner' in evidence.map",
        "type(evidence.n) == int && type(evidence.list) == list",
        "evidence.n > 0 || evidence.missing",
        "evidence.s.matches(r'^\\S+$')",
    ],
)
def test_proposal_rule_with_supported_expression_matches(when: str) -> None:
    evidence = {
        **{"n": 1, "big": 2**53 - 1, "f": 1e308, "s": "é日本🙄", "list": [1, 2, 3]},
        **{"nothing": None, "map": {"inner": 1}},
    }
    assert matches(when, evidence)


# ------------------------------------------------------------------------------------ cel: errors fail closed


@pytest.mark.parametrize(
    ("when", "expected"),
    [
        ("evidence.s > 1", "not defined for values of these types"),
        ("evidence.s + 1 == 2", "string + int"),
        ("evidence.n.startsWith('x')", "startsWith() is not defined for a value of this type"),
        ("evidence.n / 0 == 1", "division by zero"),
        ("evidence.n + 9223372036854775807 > 0", "overflow"),
        ("evidence.n", "returned int, not true or false"),
        ("evidence.s", "returned str, not true or false"),
        ("null", "returned NoneType"),
        ("evidence.list[-1] == 1", "index"),
    ],
)
def test_proposal_rule_with_evaluation_error_is_skipped_and_reported(when: str, expected: str) -> None:
    evaluation = policy(rule(when)).evaluate(incident({"s": "true", "n": 1, "list": []}))
    assert evaluation.answer is Answer.NONE
    assert [diagnostic.rule for diagnostic in evaluation.diagnostics] == ["test.toml:2"]
    assert expected in str(evaluation.diagnostics[0])
    assert "\n" not in str(evaluation.diagnostics[0])


@pytest.mark.parametrize(
    ("when", "cause"),
    [
        ("evidence.s > 0.9", "double()"),
        ("evidence.f * 2 > 1", "double()"),
        ("evidence.s > 0.9 || evidence.other > 0.9", "double()"),
        ("action != '' && (evidence.s > 0.9 || evidence.other > 0.9)", "double()"),
        ("double(evidence.s) > 0.9", "double() cannot read"),
        ("duration(evidence.s) > duration('1h')", "duration() cannot read"),
        ("size(evidence.n) > 1", "size() is not defined"),
        ("evidence.n + 9223372036854775807 > 0", "overflow"),
        ("evidence.n / 0 > 0", "division by zero"),
        ("evidence.s", "not true or false"),
    ],
)
def test_proposal_rule_error_has_a_summary_with_the_cause_and_without_the_evidence(when: str, cause: str) -> None:
    [error] = policy(rule(when)).evaluate(incident({"s": "private-4242", "n": 4242, "f": 0.4242})).errors
    assert cause in error.summary
    assert "4242" not in error.summary


@pytest.mark.parametrize(
    "when", ["evidence.n > 1 || evidence.other > 1", "evidence.l.exists(x, x.other > 1)", "evidence.none.all(x, x)"]
)
def test_approve_rule_for_other_evidence_is_no_error(when: str) -> None:
    assert policy(rule(when)).evaluate(incident({"n": 1, "l": [{}]})).errors == []


def test_proposal_input_gives_a_hold_without_age_the_age_zero() -> None:
    hold = {"proposal_id": "prop-0001", "action": "quarantine", "pending": False}
    assert matches("released_holds.map(hold, hold.age_ms) == [0, 5]", released_holds=[hold, hold | {"age_ms": 5}])


@pytest.mark.parametrize("when", ["evidence.x == 1", "!(evidence.x > 5)", "has(evidence.x.y)", "evidence.l[3] == 1"])
def test_proposal_rule_with_missing_evidence_key_is_skipped_without_error(when: str) -> None:
    subject = policy(rule(when, "reject"), rule("true"))
    evaluation = subject.evaluate(incident({"l": []}))
    assert evaluation.answer is Answer.APPROVE, "the later rule still applies"
    assert [diagnostic.missing for diagnostic in evaluation.diagnostics] == [True]


@pytest.mark.parametrize("vote", ["reject", "abstain", "none"])
def test_error_in_blocking_cel_rule_prevents_approval(vote: str) -> None:
    """A proposer that writes "lots" for a number must not bypass the rule that would have rejected."""
    subject = policy(rule("evidence.risk > 5", vote), rule("true"))
    evaluation = subject.evaluate(incident({"risk": "lots"}))
    assert evaluation.answer is Answer.NONE
    assert "earlier rule at test.toml:2 could not be evaluated" in str(evaluation.diagnostics[-1])
    assert subject.evaluate(incident({"risk": 1})).answer is Answer.APPROVE


@pytest.mark.parametrize(
    "when",
    [
        "{x} > 100 || {y} > 1",
        "{y} > 1 || {x} > 100 || {y} > 2",
        "target != '||' && ({x} > 100 // or ) &&\n || {y} > 1)",
        "!({x} <= 100 && {y} <= 1)",
        "(({y} > 1 || ({x} > 100)) || {y} > 2)",
        "{x} > 100 || evidence.none.exists(p, p > 1)",
        "size(evidence.none.filter(p, p > 1)) > 0 || {x} > 100 || !evidence.none.all(p, p > 1)",
        "{y} > 1 || (type({x}) == string && {x}) || {y} > 2",
    ],
)
def test_cel_type_error_masked_by_missing_key_prevents_approval(when: str) -> None:
    subject = policy(rule(when.format(x="evidence.x", y="evidence.y"), "reject"), rule("true"))
    assert subject.evaluate(incident({"x": "1000"})).answer is Answer.NONE
    for harmless in ({"x": 5}, {}):
        assert subject.evaluate(incident(harmless)).answer is Answer.APPROVE


@pytest.mark.parametrize(
    "when",
    [
        "evidence.l.exists(p, p.n > 100)",
        "size(evidence.l.filter(p, p.n > 100)) > 0",
        "[1, 2].exists(i, evidence.x > 100 || evidence.y > i)",
        "action != '' ? evidence.x > 100 || evidence.y > 1 : false",
        "(evidence.x > 100 || evidence.y > 1) == true",
    ],
)
def test_nested_cel_type_error_prevents_approval(when: str) -> None:
    evidence = {"x": "1000", "l": [{}, {"n": "1000"}, {}]}
    assert policy(rule(when, "reject"), rule("true")).evaluate(incident(evidence)).answer is Answer.NONE


def test_short_circuited_cel_type_error_does_not_prevent_approval() -> None:
    when = "(type(evidence.x) == int && (evidence.x > 100 || evidence.y > 1)) || evidence.z"
    assert policy(rule(when, "reject"), rule("true")).evaluate(incident({"x": "1000"})).answer is Answer.APPROVE


def test_proposal_rules_can_still_reject_after_error_in_earlier_rule() -> None:
    subject = policy(rule("evidence.x > 1", "none"), rule("true", "reject"))
    assert subject.evaluate(incident({"x": "?"})).answer is Answer.REJECT


def test_proposal_rules_can_still_approve_after_error_in_earlier_approve_rule() -> None:
    assert policy(rule("evidence.x > 1"), rule("true")).evaluate(incident({"x": "?"})).answer is Answer.APPROVE


def test_cel_engine_panic_is_reported_as_rule_error(monkeypatch: pytest.MonkeyPatch) -> None:
    class PanicException(BaseException):  # as PyO3 names it; it is no Exception there either
        pass

    class Panics:
        def variables(self) -> list[str]:
            return []

        functions = variables

        def execute(self, context: object) -> bool:
            raise PanicException("index out of bounds")

    monkeypatch.setattr(cel, "compile", lambda source: Panics())
    evaluation = policy(rule("true")).evaluate(incident())
    assert (evaluation.answer, "index out of bounds" in str(evaluation.diagnostics[0])) == (Answer.NONE, True)


def test_cel_compilation_propagates_keyboard_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(source: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cel, "compile", interrupt)
    with pytest.raises(KeyboardInterrupt):
        policy(rule("true"))


def test_proposal_rules_with_lone_surrogate_in_evidence_casts_no_vote() -> None:
    evaluation = policy(rule("true"), rule("has(evidence.s)")).evaluate(incident({"s": "\ud800"}))
    assert evaluation.answer is Answer.ERROR
    assert "cannot be converted to CEL values" in str(evaluation.diagnostics[0])


# ------------------------------------------------------------------------------------------ cel: hostile cost


def test_proposal_rules_never_evaluates_evidence_as_code() -> None:
    evidence = {
        "a": "true",
        "b": "evidence.a == 'true'",
        "c": "__import__('os')",
        "size": "size",
        "action": "release",
    }
    assert not matches("evidence.a", evidence)
    assert not matches("evidence.b", evidence)
    assert not matches("action == 'release'", evidence)


def test_proposal_rule_with_nonliteral_regex_is_rejected_at_load() -> None:
    for when in ("target.matches(evidence.p)", "target.matches('a' + evidence.p)", "'a'.matches ( action )"):
        with pytest.raises(PolicyError, match=r"test\.toml:2: when .* matches\(\) must be a string literal"):
            policy(rule(when))


@pytest.mark.parametrize("pattern", ["^(a+)+$", "(a|a)*b", "(.*)(.*)(.*)(.*)[1-9]x", "(a|aa)+$"])
def test_cel_regex_with_catastrophic_backtracking_pattern_finishes_quickly(pattern: str) -> None:
    started = time.thread_time()  # CEL runs in this thread; what other processes take does not count
    policy(rule(f"evidence.s.matches('{pattern}')")).evaluate(incident({"s": "a" * 60_000 + "!"}))
    assert time.thread_time() - started < 1  # a backtracking engine would outlast the universe


def test_proposal_rule_with_a_credential_in_its_reason_votes_with_a_mask() -> None:
    rules = policy(rule("true", reason="see https://ci:hunter2@ci.example"))
    assert rules.evaluate(incident()).reason == "see https://ci:[masked:password]@ci.example"

"""Tests of CEL and Python policy evaluation, including that errors never lead to approval."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import cel
import pytest

from replication._util.limits import MAX_TEXT
from replication.consensus import VoteValue
from replication.errors import OperatorError
from replication.policy import engine as policies
from replication.policy.engine import (
    CelPolicy,
    Evaluation,
    PolicyError,
    PolicyErrorLog,
    PolicyInput,
    PolicyResult,
    PythonPolicy,
    import_function,
    load_cel_policy,
    load_python_policy,
    parse_cel_policy,
)
from replication.policy.worker import InlineRules

APPROVE = VoteValue.APPROVE
REJECT = VoteValue.REJECT
ABSTAIN = VoteValue.ABSTAIN


def incident(evidence: dict[str, Any] | None = None, **changes: Any) -> PolicyInput:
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
    return PolicyInput(**{**fields, **changes})


def rule(when: str, vote: str = "approve", reason: str = "because") -> str:
    return f"[[rule]]\nwhen = '''{when}'''\nvote = '{vote}'\nreason = '{reason}'\n"


def policy(*rules: str, head: str = "") -> CelPolicy:
    return parse_cel_policy(head + "".join(rules), "test.toml")


def matches(when: str, evidence: dict[str, Any] | None = None, **changes: Any) -> bool:
    return policy(rule(when)).evaluate(incident(evidence, **changes)).result is not None


# --------------------------------------------------------------------------------------- cel: what is decided


def test_cel_policy_with_several_matching_rules_uses_the_first() -> None:
    subject = policy(rule("false"), rule("evidence.x > 1", "reject", "second"), rule("true", "approve", "third"))
    assert subject.evaluate(incident({"x": 2})).result == PolicyResult(REJECT, "second")
    assert subject.evaluate(incident({"x": 1})).result == PolicyResult(APPROVE, "third")
    assert subject.evaluate(incident({"x": 1})).rule == 3


def test_cel_policy_without_matching_rule_casts_no_vote() -> None:
    assert policy(rule("false")).evaluate(incident()).result is None


def test_cel_policy_without_matching_rule_uses_default() -> None:
    subject = policy(rule("evidence.x"), head="default = { vote = 'abstain', reason = 'no idea' }\n")
    evaluation = subject.evaluate(incident({"x": False}))
    assert (evaluation.result, evaluation.rule) == (PolicyResult(ABSTAIN, "no idea"), None)


def test_cel_rule_with_vote_none_skips_later_rules() -> None:
    assert policy("[[rule]]\nwhen = 'true'\nvote = 'none'\n", rule("true")).evaluate(incident()).result is None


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
def test_cel_rule_with_supported_expression_matches(when: str) -> None:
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
        ("evidence.n", "returned int 1, not true or false"),
        ("evidence.s", "returned str 'true', not true or false"),
        ("null", "returned NoneType None"),
        ("evidence.s.matches('(')", "regex"),
        ("evidence.list[-1] == 1", "index"),
    ],
)
def test_cel_rule_with_evaluation_error_is_skipped_and_reported(when: str, expected: str) -> None:
    evaluation = policy(rule(when)).evaluate(incident({"s": "true", "n": 1, "list": []}))
    assert evaluation.result is None
    assert [diagnostic.rule for diagnostic in evaluation.diagnostics] == [1]
    assert expected in str(evaluation.diagnostics[0])
    assert "\n" not in str(evaluation.diagnostics[0])


@pytest.mark.parametrize("when", ["evidence.x == 1", "!(evidence.x > 5)", "has(evidence.x.y)", "evidence.l[3] == 1"])
def test_cel_rule_with_missing_evidence_key_is_skipped_without_error(when: str) -> None:
    subject = policy(rule(when, "reject"), rule("true"))
    evaluation = subject.evaluate(incident({"l": []}))
    assert evaluation.result == PolicyResult(APPROVE, "because"), "the later rule still applies"
    assert [diagnostic.missing for diagnostic in evaluation.diagnostics] == [True]


@pytest.mark.parametrize("vote", ["reject", "abstain", "none"])
def test_error_in_blocking_cel_rule_prevents_approval(vote: str) -> None:
    """A proposer that writes "lots" for a number must not bypass the rule that would have rejected."""
    subject = policy(rule("evidence.risk > 5", vote), rule("true"))
    evaluation = subject.evaluate(incident({"risk": "lots"}))
    assert evaluation.result is None
    assert "earlier rule 1 could not be evaluated" in str(evaluation.diagnostics[-1])
    assert subject.evaluate(incident({"risk": 1})).result == PolicyResult(APPROVE, "because")


@pytest.mark.parametrize(
    "when",
    [
        "{x} > 100 || {y} > 1",
        "{y} > 1 || {x} > 100 || {y} > 2",
        "action != '||' && ({x} > 100 // or ) &&\n || {y} > 1)",
        "!({x} <= 100 && {y} <= 1)",
        "(({y} > 1 || ({x} > 100)) || {y} > 2)",
        "{x} > 100 || evidence.none.exists(p, p > 1)",
        "size(evidence.none.filter(p, p > 1)) > 0 || {x} > 100 || !evidence.none.all(p, p > 1)",
        "{y} > 1 || (type({x}) == string && {x}) || {y} > 2",
    ],
)
def test_cel_type_error_masked_by_missing_key_prevents_approval(when: str) -> None:
    subject = policy(rule(when.format(x="evidence.x", y="evidence.y"), "reject"), rule("true"))
    assert subject.evaluate(incident({"x": "1000"})).result is None
    for harmless in ({"x": 5}, {}):
        assert subject.evaluate(incident(harmless)).result == PolicyResult(APPROVE, "because")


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
    assert policy(rule(when, "reject"), rule("true")).evaluate(incident(evidence)).result is None


def test_short_circuited_cel_type_error_does_not_prevent_approval() -> None:
    when = "(type(evidence.x) == int && (evidence.x > 100 || evidence.y > 1)) || evidence.z"
    assert policy(rule(when, "reject"), rule("true")).evaluate(incident({"x": "1000"})).result is not None


def test_error_in_cel_reject_rule_prevents_default_approval() -> None:
    subject = policy(rule("evidence.x > 1", "reject"), head="default = { vote = 'approve', reason = 'fine' }\n")
    assert subject.evaluate(incident({"x": "?"})).result is None
    assert subject.evaluate(incident({"x": 0})).result == PolicyResult(APPROVE, "fine")


def test_cel_policy_can_still_reject_after_error_in_earlier_rule() -> None:
    subject = policy(rule("evidence.x > 1", "none"), rule("true", "reject"))
    assert subject.evaluate(incident({"x": "?"})).result == PolicyResult(REJECT, "because")


def test_cel_policy_can_still_approve_after_error_in_earlier_approve_rule() -> None:
    assert policy(rule("evidence.x > 1"), rule("true")).evaluate(incident({"x": "?"})).result == PolicyResult(
        APPROVE, "because"
    )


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
    assert (evaluation.result, "index out of bounds" in str(evaluation.diagnostics[0])) == (None, True)


def test_cel_compilation_propagates_keyboard_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(source: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cel, "compile", interrupt)
    with pytest.raises(KeyboardInterrupt):
        policy(rule("true"))


@pytest.mark.parametrize(
    "when",
    [
        "evidence.a == 1 && evidence.b.c == 2 && !has(evidence.z)",
        'evidence.a == 1 && evidence["b"].c == 2',
        "evidence.a == 1 && evidence . b.c == 2",
        "evidence.a == 1 && size(evidence) == 3",
        "evidence.a == 1 && evidence.size () == 3",
        "evidence.a == 1 && evidence.size // why\n() == 3",
        'evidence.a == 1 && evidence.exists(key, key == "size")',
        "evidence.size == 7 && evidence.a/1 == 1",
        'evidence.a == 1 && "b" in evidence && {target: voter}.size() == 1',
    ],
)
def test_cel_rule_receives_every_evidence_key_that_it_reads(when: str) -> None:
    assert matches(when, {"a": 1, "b": {"c": 2}, "size": 7})


def test_cel_policy_with_lone_surrogate_in_evidence_casts_no_vote() -> None:
    evaluation = policy(rule("true"), rule("has(evidence.s)")).evaluate(incident({"s": "\ud800"}))
    assert evaluation.result is None
    assert "cannot be converted to CEL values" in str(evaluation.diagnostics[0])


# ------------------------------------------------------------------------------------------ cel: hostile cost


def test_cel_policy_never_evaluates_evidence_as_code() -> None:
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


def test_cel_rule_with_nonliteral_regex_is_rejected_at_load() -> None:
    for when in ("target.matches(evidence.p)", "target.matches('a' + evidence.p)", "'a'.matches ( action )"):
        with pytest.raises(PolicyError, match=r"rule 1: when .* matches\(\) must be a string literal"):
            policy(rule(when))


@pytest.mark.parametrize("pattern", ["^(a+)+$", "(a|a)*b", "(.*)(.*)(.*)(.*)[1-9]x", "(a|aa)+$"])
def test_cel_regex_with_catastrophic_backtracking_pattern_finishes_quickly(pattern: str) -> None:
    started = time.thread_time()  # CEL runs in this thread; what other processes take does not count
    policy(rule(f"evidence.s.matches('{pattern}')")).evaluate(incident({"s": "a" * 60_000 + "!"}))
    assert time.thread_time() - started < 1  # a backtracking engine would outlast the universe


# -------------------------------------------------------------------------------------- cel: bad policy files

GOOD = rule("true")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x = [", "test.toml is not valid TOML"),
        ("a = " + "[" * 5000 + "]" * 5000, "test.toml is not valid TOML"),
        ("", "no rules and no default"),
        ("rule = 1", "Expected `array`, got `int` - at `rule`"),
        ("rule = [1]", "Expected `object`, got `int` - at `rule[0]`"),
        ("[rule]\nwhen = 'true'", "Expected `array`, got `object` - at `rule`"),
        ("defualt = 1\n" + GOOD, "unknown key `defualt`; valid keys are default, rule"),
        ("default = 'reject'\n" + GOOD, "got `str` - at `default`"),
        (
            "default = { vote = 'maybe' }\n" + GOOD,
            "default: vote must be one of approve, reject, abstain, none",
        ),
        ("default = { vote = 'none', wen = 1 }\n" + GOOD, "default: unknown key `wen`"),
        (GOOD + "default = { vote = 'none' }\n", "rule 1: default is a top-level key"),
        (GOOD + "[[rule]]\nvote = 'none'\n", "rule 2: when is required"),
        ("[[rule]]\nwhen = true\nvote = 'reject'\n", "rule 1: Expected `str`, got `bool` - at `when`"),
        ("[[rule]]\nwhen = ' '\nvote = 'none'\n", "rule 1: when is required"),
        (
            "[[rule]]\nwhen = 'true'\nvotes = 'reject'\n",
            "rule 1: Object missing required field `vote`",
        ),
        (
            "[[rule]]\nwhen = 'true'\nvote = 'none'\nresaon = 'x'\n",
            "rule 1: unknown key `resaon`; valid keys are allow_opaque, deny_cache_seconds, reason, vote, when",
        ),
        ("[[rule]]\nwhen = 'true'\n", "rule 1: Object missing required field `vote`"),
        ("[[rule]]\nwhen = 'true'\nvote = 'deny'\n", 'write vote = "reject"'),
        ("[[rule]]\nwhen = 'true'\nvote = 'Approve'\n", "rule 1: vote must be one of"),
        ("[[rule]]\nwhen = 'true'\nvote = ['approve']\n", "rule 1: Expected `str`, got `array` - at `vote`"),
        ("[[rule]]\nwhen = 'true'\nvote = 'approve'\n", "rule 1: reason must not be empty"),
        ("[[rule]]\nwhen = 'true'\nvote = 'approve'\nreason = 7\n", "rule 1: Expected `str`, got `int` - at `reason`"),
        (rule("true", reason="é" * 1025), "rule 1: reason must be text of at most 1024 characters"),
        (rule("evidence.x ==="), "rule 1: when is not a valid CEL expression: 1:14: Syntax error"),
        (rule("1 +"), "rule 1: when is not a valid CEL expression: 1:4: Syntax error"),
        (
            GOOD + rule("evidense.x == 1"),
            "rule 2: when is not a valid CEL expression: unknown variable 'evidense'; did",
        ),
        (rule("window_ms > 1"), "unknown variable 'window_ms'"),
        (rule("evidence.s.lowerAscii() == 'x'"), "unknown function 'lowerAscii'"),
        (rule("evidence.l.exist(x, x > 1)"), "unknown "),
        (rule("x > 1 && [1].exists(y, y > 1)"), "unknown variable 'x'"),
        (rule("(" * 1000 + "true" + ")" * 1000), "rule 1: when is not a valid CEL expression"),
        (rule("true" + " || true" * 600), "longer than 4096 characters"),
        (GOOD * 257, "257 rules; at most 256"),
    ],
)
def test_cel_policy_parse_error_names_rule_key_and_reason(text: str, expected: str) -> None:
    with pytest.raises(PolicyError) as caught:
        parse_cel_policy(text, "test.toml")
    assert expected in str(caught.value)
    assert str(caught.value).startswith("test.toml")
    assert len(str(caught.value)) < 600


def test_policy_error_is_operator_error_with_stable_code() -> None:
    assert issubclass(PolicyError, OperatorError)
    assert PolicyError.reason == "POLICY_INVALID"


def test_load_cel_policy_rejects_unreadable_file(tmp_path: Path) -> None:
    with pytest.raises(PolicyError, match="cannot be read"):
        load_cel_policy(tmp_path / "absent.toml")
    (tmp_path / "latin.toml").write_bytes(b"# caf\xe9\n")
    with pytest.raises(PolicyError, match="not UTF-8"):
        load_cel_policy(tmp_path / "latin.toml")
    (tmp_path / "large.toml").write_text("# " + "x" * policies.MAX_POLICY_BYTES + "\n" + GOOD)
    with pytest.raises(PolicyError, match="larger than"):
        load_cel_policy(tmp_path / "large.toml")


# ----------------------------------------------------------------------------------------------------- python


def evaluation_of(policy: PythonPolicy) -> Evaluation:
    evaluation = policy.evaluate(incident())
    assert isinstance(evaluation, Evaluation)
    return evaluation


def returning(result: object) -> PythonPolicy:
    return PythonPolicy(lambda policy_input: result)


@pytest.mark.parametrize(
    ("result", "choice"),
    [
        (None, None),
        ("none", None),
        ("approve", PolicyResult(APPROVE)),
        ("abstain", PolicyResult(ABSTAIN)),
        (REJECT, PolicyResult(REJECT)),
        (PolicyResult(APPROVE, "why"), PolicyResult(APPROVE, "why")),
    ],
)
def test_python_policy_with_supported_return_value_converts_it(result: object, choice: PolicyResult | None) -> None:
    evaluation = evaluation_of(returning(result))
    assert (evaluation.result, evaluation.diagnostics) == (choice, ())


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


async def asynchronous(policy_input: PolicyInput) -> str:
    return "approve"


BAD_VALUE: Any = "approve"  # a string where a VoteValue belongs
BAD_REASON: Any = 7


@pytest.mark.parametrize(
    "result",
    [
        *(True, 1, "Approve", "", ("Approve", "why"), ("approve", 1), {"vote": "approve"}, [], Unprintable()),
        *(PolicyResult(BAD_VALUE, "x"), PolicyResult(APPROVE, BAD_REASON)),
    ],
)
def test_python_policy_with_unsupported_return_value_casts_no_vote(result: object) -> None:
    evaluation = evaluation_of(returning(result))
    assert evaluation.result is None
    assert "a policy must return a PolicyResult" in str(evaluation.diagnostics[0])


def test_python_policy_returning_coroutine_votes_when_awaited() -> None:
    pending = PythonPolicy(lambda policy_input: asynchronous(policy_input)).evaluate(incident())
    assert asyncio.iscoroutine(pending)
    assert asyncio.run(pending).result == PolicyResult(APPROVE)


@pytest.mark.parametrize("error", [ValueError("bad"), SystemExit(3), GeneratorExit(), RecursionError(), KeyError("x")])
def test_python_policy_raising_exception_casts_no_vote(error: BaseException) -> None:
    def fail(policy_input: PolicyInput) -> None:
        raise error

    evaluation = evaluation_of(PythonPolicy(fail))
    assert evaluation.result is None
    assert type(error).__name__ in str(evaluation.diagnostics[0])


def test_python_policy_with_overlong_or_unencodable_reason_sanitizes_it() -> None:
    choice = evaluation_of(returning(PolicyResult(APPROVE, "é" * (MAX_TEXT + 1)))).result
    assert choice is not None
    assert choice.reason.endswith("é…")
    assert len(choice.reason) == MAX_TEXT
    longest = PolicyResult(APPROVE, "é" * MAX_TEXT)
    assert evaluation_of(returning(longest)).result == longest
    assert evaluation_of(returning(PolicyResult(APPROVE, "a\ud800b"))).result == PolicyResult(APPROVE, "a?b")


def test_load_python_policy_accepts_only_importable_functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "acp_test_policy.py").write_text(
        "def decide(paper): return 'reject'\nasync def later(paper): return None\n"
        "class Holder: decide = decide\nN = 1\n"
    )
    (tmp_path / "acp_test_broken.py").write_text("raise SystemExit(1)\n")
    monkeypatch.syspath_prepend(tmp_path)

    load = load_python_policy
    assert evaluation_of(load("acp_test_policy:decide")).result == PolicyResult(REJECT)
    assert evaluation_of(load("acp_test_policy:Holder.decide")).result == PolicyResult(REJECT)
    load("acp_test_policy:later")
    with pytest.raises(PolicyError):
        import_function("acp_test_policy:later", "check.entry")
    for entry, expected in {
        "acp_test_policy:N": "not a function",
        "acp_test_policy:absent": "has no attribute 'absent'",
        "acp_test_absent:decide": "cannot be imported: ModuleNotFoundError",
        "acp_test_broken:decide": "cannot be imported: SystemExit",
    }.items():
        with pytest.raises(PolicyError, match=expected):
            load(entry)


# ---------------------------------------------------------------------------------------------------- the log


def test_policy_error_log_with_several_errors_writes_one_short_warning(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    hostile = "x\nERROR forged line \x1b[31m" + "y" * 5000
    broken = rule("evidence.x > 1")
    policy_input = incident({"x": "?"}, target=hostile, action=hostile)
    PolicyErrorLog("test.toml").add(policy_input, policy(broken, broken, broken).evaluate(policy_input))
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    message = caplog.records[0].getMessage()
    assert "test.toml" in message
    assert "rule 1" in message
    assert "(and 2 more)" in message
    assert len(message) < 1000
    assert message.isprintable()


@pytest.mark.parametrize(
    "failing",
    [
        *(f"{function}(evidence.x) == 1" for function in ("int", "uint", "double", "timestamp", "duration")),
        *("evidence.x", "evidence.x > 1", "evidence.x + 1 == 1", "[1][evidence.x] == 1", "evidence.x.y == 1"),
        lambda policy_input: float(policy_input.evidence["x"]),
        lambda policy_input: {}[policy_input.evidence["x"]],
        lambda policy_input: policy_input.evidence["x"],
        lambda policy_input: sys.exit(policy_input.evidence["x"]),
    ],
)
def test_policy_error_log_never_quotes_evidence(failing: Any, caplog: pytest.LogCaptureFixture) -> None:
    policy_input = incident({"x": "DE00 SECRET 1234"})
    evaluation = (PythonPolicy(failing) if callable(failing) else policy(rule(failing))).evaluate(policy_input)
    assert isinstance(evaluation, Evaluation)
    assert evaluation.diagnostics
    PolicyErrorLog("test").add(policy_input, evaluation)
    assert "SECRET" not in caplog.text


def test_policy_error_log_flooded_by_one_proposer_limits_only_that_proposer(caplog: pytest.LogCaptureFixture) -> None:
    log = PolicyErrorLog("test")
    evaluation = policy(rule("evidence.x > 1")).evaluate(incident({"x": "?"}))
    for _ in range(1000):
        log.add(incident(proposer="flood"), evaluation)
    log.add(incident(proposer="quiet"), evaluation)
    assert len(caplog.records) < 30
    assert "'quiet'" in caplog.messages[-1]
    assert "were not logged" in caplog.text


def test_policy_error_log_with_missing_evidence_key_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    PolicyErrorLog("test.toml").add(incident(), policy(rule("evidence.absent > 1")).evaluate(incident()))
    assert caplog.records == []


def test_rule_error_for_hostile_evidence_is_one_short_line() -> None:
    evaluation = policy(rule("evidence[evidence.k] == 1")).evaluate(incident({"k": "a\nb" + "c" * 1000}))
    assert str(evaluation.diagnostics[0]).isprintable()
    assert len(str(evaluation.diagnostics[0])) < 300


def test_loading_empty_cel_policy_imports_cel_engine() -> None:
    """Importing the CEL engine during an evaluation would use up the CPU time limit."""
    code = (
        "import sys; from replication.policy.engine import parse_cel_policy; "
        "parse_cel_policy(sys.argv[1], ''); sys.exit('cel' not in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code, 'default = { vote = "none" }'], check=True)


@pytest.mark.parametrize("arguments", [{"amount": 5}, {"amount": 50}, {"amount": {"$int": "50"}}, {"$$a": 1}, {}])
def test_inline_rules_evaluate_tool_call_like_the_worker(arguments: dict[str, Any]) -> None:
    rules = [
        rule('target == "other"'),
        rule("evidence.arguments.amount > 9", "reject"),
        rule("size(evidence.encoded_arguments) == 1"),
    ]
    inline = InlineRules(policy(*rules))
    for target in ("other", "agent", "other"):  # The evaluations share one CEL context.
        policy_input = incident({"arguments": arguments}, action="permit", target=target)
        assert inline.evaluate(policy_input) == policy(*rules).evaluate(policy_input)


@pytest.mark.parametrize(
    ("amount", "last_rule", "cause"),
    [
        (2000, rule("false"), "no rule matched"),
        (2000, rule("true", "none", "large payment"), "rule 2 asked for review: large payment"),
        ("9000", rule("true"), "rule 1 could not be evaluated"),
        ("9000", rule("true", "none", ""), "rule 1 could not be evaluated; rule 2 asked for review"),
    ],
)
def test_cel_policy_without_a_result_names_the_cause(amount: object, last_rule: str, cause: str) -> None:
    subject = policy(rule("evidence.arguments.amount > 5000", "reject"), last_rule)
    assert subject.evaluate(incident({"arguments": {"amount": amount}}, action="permit")).cause == cause


def test_python_policy_without_a_result_names_the_cause_but_no_value() -> None:
    assert evaluation_of(PythonPolicy(lambda _: ("none", "new payee"))).cause.endswith("review: new payee")
    cause = evaluation_of(PythonPolicy(lambda _: int("secret"))).cause
    assert cause.rstrip("0123456789") == "the policy failed: raised ValueError at test_engine.py:"

"""Voter policies: what they decide, and that whatever goes wrong in one never becomes an approval."""

from __future__ import annotations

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
    PolicyError,
    PolicyInput,
    PolicyResult,
    PythonPolicy,
    load_cel_policy,
    load_python_policy,
    parse_cel_policy,
    report,
)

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
    return policy(rule(when)).judge(incident(evidence, **changes)).choice is not None


# --------------------------------------------------------------------------------------- cel: what is decided


def test_first_true_rule_decides() -> None:
    subject = policy(rule("false"), rule("evidence.x > 1", "reject", "second"), rule("true", "approve", "third"))
    assert subject.judge(incident({"x": 2})).choice == PolicyResult(REJECT, "second")
    assert subject.judge(incident({"x": 1})).choice == PolicyResult(APPROVE, "third")
    assert subject.judge(incident({"x": 1})).rule == 3


def test_no_rule_true_leaves_it_to_a_approver() -> None:
    assert policy(rule("false")).judge(incident()).choice is None


def test_default() -> None:
    subject = policy(rule("evidence.x"), head="default = { vote = 'abstain', reason = 'no idea' }\n")
    judgment = subject.judge(incident({"x": False}))
    assert (judgment.choice, judgment.rule) == (PolicyResult(ABSTAIN, "no idea"), None)


def test_vote_none_stops_the_search() -> None:
    assert policy("[[rule]]\nwhen = 'true'\nvote = 'none'\n", rule("true")).judge(incident()).choice is None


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
def test_expressions(when: str) -> None:
    evidence = {
        **{"n": 1, "big": 2**53 - 1, "f": 1e308, "s": "é日本🙄", "list": [1, 2, 3]},
        **{"nothing": None, "map": {"inner": 1}},
    }
    assert matches(when, evidence)


# ------------------------------------------------------------------------------------ cel: errors fail closed


@pytest.mark.parametrize(
    ("when", "said"),
    [
        ("evidence.s > 1", "not defined for values of these types"),
        ("evidence.s + 1 == 2", "string + int"),
        ("evidence.n.startsWith('x')", "startsWith() is not defined for a value of this type"),
        ("evidence.n / 0 == 1", "division by zero"),
        ("evidence.n + 9223372036854775807 > 0", "overflow"),
        ("evidence.n", "gives int 1, not true or false"),
        ("evidence.s", "gives str 'true', not true or false"),
        ("null", "gives NoneType None"),
        ("evidence.s.matches('(')", "regex"),
        ("evidence.list[-1] == 1", "index"),
    ],
)
def test_error_does_not_match_and_is_reported(when: str, said: str) -> None:
    judgment = policy(rule(when)).judge(incident({"s": "true", "n": 1, "list": []}))
    assert judgment.choice is None
    assert [diagnostic.rule for diagnostic in judgment.diagnostics] == [1]
    assert said in str(judgment.diagnostics[0])
    assert "\n" not in str(judgment.diagnostics[0])


@pytest.mark.parametrize("when", ["evidence.x == 1", "!(evidence.x > 5)", "has(evidence.x.y)", "evidence.l[3] == 1"])
def test_missing_key_does_not_match_and_is_no_error(when: str) -> None:
    subject = policy(rule(when, "reject"), rule("true"))
    judgment = subject.judge(incident({"l": []}))
    assert judgment.choice == PolicyResult(APPROVE, "because"), "a later rule goes on as if nothing had been"
    assert [diagnostic.missing for diagnostic in judgment.diagnostics] == [True]


@pytest.mark.parametrize("vote", ["reject", "abstain", "none"])
def test_after_a_broken_enforcer_nothing_approves(vote: str) -> None:
    """A proposer that writes "lots" for a number must not get rid of the rule that would have said no."""
    subject = policy(rule("evidence.risk > 5", vote), rule("true"))
    judgment = subject.judge(incident({"risk": "lots"}))
    assert judgment.choice is None
    assert "rule 1 before it could not be evaluated" in str(judgment.diagnostics[-1])
    assert subject.judge(incident({"risk": 1})).choice == PolicyResult(APPROVE, "because")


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
def test_a_missing_key_hides_no_value_of_the_wrong_type(when: str) -> None:
    subject = policy(rule(when.format(x="evidence.x", y="evidence.y"), "reject"), rule("true"))
    assert subject.judge(incident({"x": "1000"})).choice is None
    for harmless in ({"x": 5}, {}):
        assert subject.judge(incident(harmless)).choice == PolicyResult(APPROVE, "because")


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
def test_nor_does_it_where_the_parts_cannot_be_evaluated_apart(when: str) -> None:
    evidence = {"x": "1000", "l": [{}, {"n": "1000"}, {}]}
    assert policy(rule(when, "reject"), rule("true")).judge(incident(evidence)).choice is None


def test_what_a_enforcer_has_not_reached_is_not_broken() -> None:
    when = "(type(evidence.x) == int && (evidence.x > 100 || evidence.y > 1)) || evidence.z"
    assert policy(rule(when, "reject"), rule("true")).judge(incident({"x": "1000"})).choice is not None


def test_broken_enforcer_withholds_an_approving_default() -> None:
    subject = policy(rule("evidence.x > 1", "reject"), head="default = { vote = 'approve', reason = 'fine' }\n")
    assert subject.judge(incident({"x": "?"})).choice is None
    assert subject.judge(incident({"x": 0})).choice == PolicyResult(APPROVE, "fine")


def test_broken_enforcer_does_not_withhold_a_rejection() -> None:
    subject = policy(rule("evidence.x > 1", "none"), rule("true", "reject"))
    assert subject.judge(incident({"x": "?"})).choice == PolicyResult(REJECT, "because")


def test_broken_approving_rule_bars_nothing() -> None:
    assert policy(rule("evidence.x > 1"), rule("true")).judge(incident({"x": "?"})).choice == PolicyResult(
        APPROVE, "because"
    )


def test_panic_of_the_engine_is_an_error_like_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    class PanicException(BaseException):  # as PyO3 names it; it is no Exception there either
        pass

    class Panics:
        def variables(self) -> list[str]:
            return []

        functions = variables

        def execute(self, context: object) -> bool:
            raise PanicException("index out of bounds")

    monkeypatch.setattr(cel, "compile", lambda source: Panics())
    judgment = policy(rule("true")).judge(incident())
    assert (judgment.choice, "index out of bounds" in str(judgment.diagnostics[0])) == (None, True)


def test_interrupt_is_not_swallowed(monkeypatch: pytest.MonkeyPatch) -> None:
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
def test_a_rule_sees_all_that_it_reads(when: str) -> None:
    assert matches(when, {"a": 1, "b": {"c": 2}, "size": 7})


def test_evidence_that_cel_cannot_hold() -> None:
    judgment = policy(rule("true"), rule("has(evidence.s)")).judge(incident({"s": "\ud800"}))
    assert judgment.choice is None
    assert "not fit for rules" in str(judgment.diagnostics[0])


# ------------------------------------------------------------------------------------------ cel: hostile cost


def test_evidence_is_data_only() -> None:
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


def test_pattern_from_evidence_is_refused_at_load() -> None:
    for when in ("target.matches(evidence.p)", "target.matches('a' + evidence.p)", "'a'.matches ( action )"):
        with pytest.raises(PolicyError, match=r"rule 1: when .* matches\(\) takes a pattern written out in quotes"):
            policy(rule(when))


@pytest.mark.parametrize("pattern", ["^(a+)+$", "(a|a)*b", "(.*)(.*)(.*)(.*)[1-9]x", "(a|aa)+$"])
def test_catastrophic_patterns_are_linear_here(pattern: str) -> None:
    started = time.thread_time()  # CEL runs in this thread; what other processes take does not count
    policy(rule(f"evidence.s.matches('{pattern}')")).judge(incident({"s": "a" * 60_000 + "!"}))
    assert time.thread_time() - started < 1  # a backtracking engine would outlast the universe


# -------------------------------------------------------------------------------------- cel: bad policy files

GOOD = rule("true")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("x = [", "test.toml is not valid TOML"),
        ("a = " + "[" * 5000 + "]" * 5000, "test.toml is not valid TOML"),
        ("", "no rules and no default"),
        ("rule = 1", "Expected `array`, got `int` - at `rule`"),
        ("rule = [1]", "Expected `object`, got `int` - at `rule[0]`"),
        ("[rule]\nwhen = 'true'", "Expected `array`, got `object` - at `rule`"),
        ("defualt = 1\n" + GOOD, "`defualt` is not known; known are default, rule"),
        ("default = 'reject'\n" + GOOD, "got `str` - at `default`"),
        (
            "default = { vote = 'maybe' }\n" + GOOD,
            "default: vote must be one of approve, reject, abstain, none",
        ),
        ("default = { vote = 'none', wen = 1 }\n" + GOOD, "default: `wen` is not known"),
        (GOOD + "default = { vote = 'none' }\n", "rule 1: default belongs to the whole file"),
        (GOOD + "[[rule]]\nvote = 'none'\n", "rule 2: when must be given"),
        ("[[rule]]\nwhen = true\nvote = 'reject'\n", "rule 1: Expected `str`, got `bool` - at `when`"),
        ("[[rule]]\nwhen = ' '\nvote = 'none'\n", "rule 1: when must be given"),
        (
            "[[rule]]\nwhen = 'true'\nvotes = 'reject'\n",
            "rule 1: Object missing required field `vote`",
        ),
        (
            "[[rule]]\nwhen = 'true'\nvote = 'none'\nresaon = 'x'\n",
            "rule 1: `resaon` is not known; known are hold_seconds, reason, vote, when",
        ),
        ("[[rule]]\nwhen = 'true'\n", "rule 1: Object missing required field `vote`"),
        ("[[rule]]\nwhen = 'true'\nvote = 'Approve'\n", "rule 1: vote must be one of"),
        ("[[rule]]\nwhen = 'true'\nvote = ['approve']\n", "rule 1: Expected `str`, got `array` - at `vote`"),
        ("[[rule]]\nwhen = 'true'\nvote = 'approve'\n", "rule 1: reason must say why"),
        ("[[rule]]\nwhen = 'true'\nvote = 'approve'\nreason = 7\n", "rule 1: Expected `str`, got `int` - at `reason`"),
        (rule("true", reason="é" * 1025), "rule 1: reason must be text of at most 1024 characters"),
        (rule("evidence.x ==="), "rule 1: when is not a usable CEL expression: 1:14: Syntax error"),
        (rule("1 +"), "rule 1: when is not a usable CEL expression: 1:4: Syntax error"),
        (
            GOOD + rule("evidense.x == 1"),
            "rule 2: when is not a usable CEL expression: there is no 'evidense'; did",
        ),
        (rule("window_ms > 1"), "there is no 'window_ms'"),
        (rule("evidence.s.lowerAscii() == 'x'"), "there is no function 'lowerAscii'"),
        (rule("evidence.l.exist(x, x > 1)"), "there is no"),
        (rule("x > 1 && [1].exists(y, y > 1)"), "there is no 'x'"),
        (rule("(" * 1000 + "true" + ")" * 1000), "rule 1: when is not a usable CEL expression"),
        (rule("true" + " || true" * 600), "longer than 4096 characters"),
        (GOOD * 257, "257 rules; at most 256"),
    ],
)
def test_bad_policy_names_rule_key_and_reason(text: str, said: str) -> None:
    with pytest.raises(PolicyError) as caught:
        parse_cel_policy(text, "test.toml")
    assert said in str(caught.value)
    assert str(caught.value).startswith("test.toml")
    assert len(str(caught.value)) < 600


def test_policy_error_is_the_operators() -> None:
    assert issubclass(PolicyError, OperatorError)
    assert PolicyError.reason == "POLICY_INVALID"


def test_policy_file_that_cannot_be_used(tmp_path: Path) -> None:
    with pytest.raises(PolicyError, match="cannot be read"):
        load_cel_policy(tmp_path / "absent.toml")
    (tmp_path / "latin.toml").write_bytes(b"# caf\xe9\n")
    with pytest.raises(PolicyError, match="not UTF-8"):
        load_cel_policy(tmp_path / "latin.toml")
    (tmp_path / "large.toml").write_text("# " + "x" * policies.MAX_POLICY_BYTES + "\n" + GOOD)
    with pytest.raises(PolicyError, match="larger than"):
        load_cel_policy(tmp_path / "large.toml")


# ----------------------------------------------------------------------------------------------------- python


def returning(result: object) -> PythonPolicy:
    return PythonPolicy(lambda paper: result)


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
def test_python_results(result: object, choice: PolicyResult | None) -> None:
    judgment = returning(result).judge(incident())
    assert (judgment.choice, judgment.diagnostics) == (choice, ())


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


async def asynchronous(paper: PolicyInput) -> str:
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
def test_other_python_results_are_no_vote(result: object) -> None:
    judgment = returning(result).judge(incident())
    assert judgment.choice is None
    assert "a policy returns a Choice" in str(judgment.diagnostics[0])


def test_coroutine_is_no_vote() -> None:
    judgment = PythonPolicy(lambda paper: asynchronous(paper)).judge(incident())
    assert (judgment.choice, len(judgment.diagnostics)) == (None, 1)


@pytest.mark.parametrize("error", [ValueError("bad"), SystemExit(3), GeneratorExit(), RecursionError(), KeyError("x")])
def test_exception_in_python_policy_is_no_vote(error: BaseException) -> None:
    def fail(paper: PolicyInput) -> None:
        raise error

    judgment = PythonPolicy(fail).judge(incident())
    assert judgment.choice is None
    assert type(error).__name__ in str(judgment.diagnostics[0])


def test_long_or_broken_reason_is_made_legal() -> None:
    choice = returning(PolicyResult(APPROVE, "é" * (MAX_TEXT + 1))).judge(incident()).choice
    assert choice is not None
    assert choice.reason.endswith("é…")
    assert len(choice.reason) == MAX_TEXT
    longest = PolicyResult(APPROVE, "é" * MAX_TEXT)
    assert returning(longest).judge(incident()).choice == longest
    assert returning(PolicyResult(APPROVE, "a\ud800b")).judge(incident()).choice == PolicyResult(APPROVE, "a?b")


def test_loading_a_python_policy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "acp_test_policy.py").write_text(
        "def decide(paper): return 'reject'\nasync def later(paper): return None\n"
        "class Holder: decide = decide\nN = 1\n"
    )
    (tmp_path / "acp_test_broken.py").write_text("raise SystemExit(1)\n")
    monkeypatch.syspath_prepend(tmp_path)

    load = load_python_policy
    assert load("acp_test_policy:decide").judge(incident()).choice == PolicyResult(REJECT)
    assert load("acp_test_policy:Holder.decide").judge(incident()).choice == PolicyResult(REJECT)
    for entry, said in {
        "acp_test_policy:later": "async function",
        "acp_test_policy:N": "not a function",
        "acp_test_policy:absent": "has no 'absent'",
        "acp_test_absent:decide": "cannot be imported: ModuleNotFoundError",
        "acp_test_broken:decide": "cannot be imported: SystemExit",
    }.items():
        with pytest.raises(PolicyError, match=said):
            load(entry)


# ---------------------------------------------------------------------------------------------------- the log


def test_one_short_warning_for_all_errors_of_an_incident(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    hostile = "x\nERROR forged line \x1b[31m" + "y" * 5000
    broken = rule("evidence.x > 1")
    paper = incident({"x": "?"}, target=hostile, action=hostile)
    report("test.toml", paper, policy(broken, broken, broken).judge(paper))
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    message = caplog.records[0].getMessage()
    assert "test.toml" in message
    assert "rule 1" in message
    assert "(and 2 more)" in message
    assert len(message) < 1000
    assert message.isprintable()


def test_missing_keys_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    report("test.toml", incident(), policy(rule("evidence.absent > 1")).judge(incident()))
    assert caplog.records == []


def test_key_named_by_evidence_cannot_forge_a_line() -> None:
    judgment = policy(rule("evidence[evidence.k] == 1")).judge(incident({"k": "a\nb" + "c" * 1000}))
    assert str(judgment.diagnostics[0]).isprintable()
    assert len(str(judgment.diagnostics[0])) < 300


def test_a_default_without_rules_loads_the_engine_before_the_first_incident() -> None:
    """The import takes about as much CPU time as an incident may, so such a policy would often cast no vote."""
    code = (
        "import sys; from replication.policy.engine import parse_cel_policy; "
        "parse_cel_policy(sys.argv[1], ''); sys.exit('cel' not in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code, 'default = { vote = "none" }'], check=True)

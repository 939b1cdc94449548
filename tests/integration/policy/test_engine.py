"""Tests of Python policies and of the log of policy errors."""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.support.policy.evaluations import encoded_call, evaluate_now

from replication._util.limits import MAX_TEXT
from replication.consensus import VoteValue
from replication.errors import OperatorError
from replication.policy.engine import (
    PolicyErrorLog,
    PolicyResult,
    ProposalInput,
    PythonPolicy,
    import_function,
    load_python_policy,
)
from replication.policy.errors import PolicyError
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy

APPROVE = VoteValue.APPROVE
REJECT = VoteValue.REJECT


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


def rule(when: str) -> str:
    return f"[[proposal]]\nwhen = '{when}'\nvote = 'approve'\nreason = 'because'\n"


def policy(*rules: str) -> FilePolicy:
    return FilePolicy(parse_policy({"test.toml": "".join(rules)}))


def test_policy_error_is_operator_error_with_stable_code() -> None:
    assert issubclass(PolicyError, OperatorError)
    assert PolicyError.reason == "POLICY_INVALID"


# ----------------------------------------------------------------------------------------------------- python


def evaluation_of(policy: PythonPolicy, action: str = "quarantine") -> Evaluation:
    return evaluate_now(policy, encoded_call("pay", {}) if action == "permit" else incident(action=action))


def returning(result: object) -> PythonPolicy:
    return PythonPolicy(lambda policy_input: result)


@pytest.mark.parametrize(
    ("action", "result", "answer", "reason"),
    [
        *(("permit", word, word, "") for word in ("allow", "deny", "review")),
        *(("quarantine", word, word, "") for word in ("approve", "reject", "abstain", "none", REJECT)),
        ("permit", None, "review", ""),
        ("permit", ("review", "new payee"), "review", "new payee"),
        ("quarantine", None, "none", ""),
        ("quarantine", PolicyResult(APPROVE, "why"), "approve", "why"),
    ],
)
def test_python_policy_with_supported_return_value_converts_it(
    action: str, result: object, answer: str, reason: str
) -> None:
    assert evaluation_of(returning(result), action) == Evaluation(Answer(answer), reason)


@pytest.mark.parametrize(
    ("action", "wrong", "right"),
    [
        ("permit", APPROVE, "allow"),
        ("permit", "reject", "deny"),
        ("permit", "abstain", "review"),
        ("permit", "none", "review"),
        ("release", "allow", "approve"),
        ("release", "deny", "reject"),
        ("release", "review", "none"),
    ],
)
def test_python_policy_with_the_other_vocabulary_fails_and_names_the_right_word(
    action: str, wrong: str, right: str
) -> None:
    evaluation = evaluation_of(returning(wrong), action)
    assert (evaluation.answer, f'"{right}"' in evaluation.reason) == ("error", True)


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


async def asynchronous(policy_input: object) -> str:
    return "approve"


BAD_VALUE: Any = ["approve"]
BAD_REASON: Any = 7


@pytest.mark.parametrize(
    "result",
    [
        *(
            True,
            1,
            "Approve",
            "invalid",
            "",
            ("Approve", "why"),
            ("approve", 1),
            {"vote": "approve"},
            [],
            Unprintable(),
        ),
        *(PolicyResult(BAD_VALUE, "x"), PolicyResult(APPROVE, BAD_REASON)),
    ],
)
def test_python_policy_with_unsupported_return_value_fails(result: object) -> None:
    evaluation = evaluation_of(returning(result))
    assert evaluation.answer is Answer.ERROR
    assert "must" in str(evaluation.diagnostics[0])


def test_python_policy_returning_coroutine_votes_when_awaited() -> None:
    pending = PythonPolicy(lambda policy_input: asynchronous(policy_input)).evaluate(incident())
    assert asyncio.iscoroutine(pending)
    assert asyncio.run(pending).answer is Answer.APPROVE


@pytest.mark.parametrize("error", [ValueError("bad"), SystemExit(3), GeneratorExit(), RecursionError(), KeyError("x")])
def test_python_policy_raising_exception_fails(error: BaseException) -> None:
    def fail(policy_input: object) -> None:
        raise error

    evaluation = evaluation_of(PythonPolicy(fail))
    assert evaluation.answer is Answer.ERROR
    assert type(error).__name__ in str(evaluation.diagnostics[0])


def test_python_policy_with_overlong_or_unencodable_reason_sanitizes_it() -> None:
    choice = evaluation_of(returning(PolicyResult(APPROVE, "é" * (MAX_TEXT + 1))))
    assert choice.reason.endswith("é…")
    assert len(choice.reason) == MAX_TEXT
    longest = PolicyResult(APPROVE, "é" * MAX_TEXT)
    assert evaluation_of(returning(longest)).reason == longest.reason
    assert evaluation_of(returning(PolicyResult(APPROVE, "a\ud800b"))).reason == "a?b"


def test_load_python_policy_accepts_only_importable_functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "acp_test_policy.py").write_text(
        "def decide(paper): return 'reject'\nasync def later(paper): return None\n"
        "class Holder: decide = decide\nN = 1\n"
    )
    (tmp_path / "acp_test_broken.py").write_text("raise SystemExit(1)\n")
    monkeypatch.syspath_prepend(tmp_path)

    load = load_python_policy
    assert evaluation_of(load("acp_test_policy:decide")).answer is Answer.REJECT
    assert evaluation_of(load("acp_test_policy:Holder.decide")).answer is Answer.REJECT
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
    PolicyErrorLog("test.toml").add(policy_input, evaluate_now(policy(broken, broken, broken), policy_input))
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    message = caplog.records[0].getMessage()
    assert "test.toml" in message
    assert "test.toml:" in message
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
    evaluation = evaluate_now(policy(rule("evidence.x > 1")), incident({"x": "?"}))
    for _ in range(1000):
        log.add(incident(proposer="flood"), evaluation)
    log.add(incident(proposer="quiet"), evaluation)
    assert len(caplog.records) < 30
    assert "'quiet'" in caplog.messages[-1]
    assert "were not logged" in caplog.text


def test_policy_error_log_with_missing_evidence_key_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    PolicyErrorLog("test.toml").add(incident(), evaluate_now(policy(rule("evidence.absent > 1")), incident()))
    assert caplog.records == []


def test_rule_error_for_hostile_evidence_is_one_short_line() -> None:
    evaluation = evaluate_now(policy(rule("evidence[evidence.k] == 1")), incident({"k": "a\nb" + "c" * 1000}))
    assert str(evaluation.diagnostics[0]).isprintable()
    assert len(str(evaluation.diagnostics[0])) < 300


def test_python_policy_raising_exception_names_the_place_but_no_value() -> None:
    reason = evaluation_of(PythonPolicy(lambda _: int("secret"))).reason
    assert reason.rstrip("0123456789") == "the policy raised ValueError at test_engine.py:"

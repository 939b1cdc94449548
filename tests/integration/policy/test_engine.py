"""Tests of the import of the operator's functions, and of the log of policy errors."""

from __future__ import annotations

import inspect
import logging
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.support.policy.evaluations import evaluate_now

from replication.errors import OperatorError
from replication.policy.engine import PolicyErrorLog, ProposalInput, import_function
from replication.policy.errors import PolicyError
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy
from replication.policy.result import Evaluation
from replication.policy.voter import call_voter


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


def test_import_function_accepts_only_importable_functions_of_one_argument(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "acp_test_policy.py").write_text(
        "def decide(proposal, more=1): return 'reject'\nasync def later(proposal): return None\n"
        "class Holder: decide = decide\nN = 1\ndef none(): pass\ndef named(*, proposal): pass\n"
    )
    (tmp_path / "acp_test_broken.py").write_text("raise SystemExit(1)\n")
    monkeypatch.syspath_prepend(tmp_path)

    for name in "decide", "Holder.decide":
        assert import_function(f"acp_test_policy:{name}", "The function")(incident()) == "reject"
    assert inspect.iscoroutinefunction(import_function("acp_test_policy:later", "The function"))
    for entry, expected in {
        "acp_test_policy:N": "must be a function",
        "acp_test_policy:none": "one argument",
        "acp_test_policy:named": "one argument",
        "acp_test_policy:absent": "acp_test_policy.py has no function absent",
        "acp_test_absent:decide": "cannot be imported: ModuleNotFoundError",
        "acp_test_broken:decide": "cannot be imported: SystemExit at acp_test_broken.py:1",
    }.items():
        with pytest.raises(PolicyError, match=expected):
            import_function(entry, "The function")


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
    evaluation = (
        call_voter(failing, policy_input) if callable(failing) else policy(rule(failing)).evaluate(policy_input)
    )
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

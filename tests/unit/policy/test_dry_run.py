"""Tests of how a policy dry run classifies unexpected votes and differences."""

from __future__ import annotations

import pytest

from replication.policy.dry_run import DryRunCase, DryRunReport, dry_run_policy
from replication.policy.engine import PolicyInput, parse_cel_policy

RULES = """
[[rule]]
when = 'evidence.size > 10'
vote = "reject"
reason = "large"
[[rule]]
when = 'evidence.score > 0.5'
vote = "approve"
reason = "sure"
[[rule]]
when = 'evidence.score > 0.9'
vote = "approve"
reason = "very sure"
"""


def incident(**evidence: object) -> PolicyInput:
    return PolicyInput("node-1", "quarantine", "agent-1", evidence, False, 0, 0, 1_730_000_000_000, "node-2")


def trial(*cases: DryRunCase) -> DryRunReport:
    policy = parse_cel_policy(RULES, "rules.toml")
    return dry_run_policy(policy.evaluate, cases, policy.rules)


def names(report: DryRunReport) -> list[str]:
    return [finding.case.name for finding in report.results]


def test_dry_run_reports_rules_that_never_decide_as_unused() -> None:
    report = trial(DryRunCase("a", incident(score=0.95)), DryRunCase("b", incident(score=0.1)))
    assert report.unused == (1, 3)
    assert [(finding.vote, finding.evaluation.rule) for finding in report.results] == [
        ("approve", 2),
        ("none", None),
    ]


def test_dry_run_with_only_a_default_reports_no_unused_rules() -> None:
    policy = parse_cel_policy('default = { vote = "reject", reason = "no" }', "rules.toml")
    assert dry_run_policy(policy.evaluate, [DryRunCase("a", incident())], policy.rules).unused == ()


@pytest.mark.parametrize(
    ("expected", "voted", "decision", "unmet", "differs"),
    [
        (None, None, None, False, False),
        ("approve", None, None, False, False),
        ("none", None, None, True, False),
        (None, "approve", "rejected", False, False),  # the past vote takes precedence
        (None, "none", "approved", False, True),
        (None, None, "approved", False, False),
        (None, None, "rejected", False, True),
        (None, None, "no_quorum", False, False),
        ("reject", "reject", None, True, True),
    ],
)
def test_dry_run_flags_unexpected_votes_and_differences_from_past_votes(
    expected: str | None, voted: str | None, decision: str | None, unmet: bool, differs: bool
) -> None:
    report = trial(DryRunCase("a", incident(score=0.7), expected, voted, decision))
    assert (report.results[0].is_unexpected, report.results[0].differs) == (unmet, differs)
    assert (report.unexpected, report.differing) == (unmet, differs)


def test_dry_run_lists_unexpected_and_differing_results_first() -> None:
    report = trial(
        DryRunCase("fine", incident(score=0.7)),
        DryRunCase("differs", incident(score=0.7), voted="reject"),
        DryRunCase("unmet", incident(score=0.7), expected="abstain"),
        DryRunCase("also fine", incident(), expected="none"),
    )
    assert names(report) == ["unmet", "differs", "fine", "also fine"]


def test_dry_run_distinguishes_rule_errors_from_missing_evidence() -> None:
    report = trial(DryRunCase("missing", incident()), DryRunCase("broken", incident(size="huge", score=0.7)))
    assert report.failed == 1
    missing, broken = report.results
    assert (missing.errors, missing.vote) == ((), "none")
    assert broken.vote == "none"
    assert [str(error)[:8] for error in broken.errors] == ["rule 1: ", "rule 2: "]
    assert "approval withheld" in str(broken.errors[1])

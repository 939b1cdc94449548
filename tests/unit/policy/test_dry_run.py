"""Trying a policy: what counts as unmet or different."""

from __future__ import annotations

import pytest

from replication.policy.dry_run import Trial, TrialCase, try_policy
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


def trial(*cases: TrialCase) -> Trial:
    policy = parse_cel_policy(RULES, "rules.toml")
    return try_policy(policy.judge, cases, policy.rules)


def names(found: Trial) -> list[str]:
    return [finding.case.name for finding in found.findings]


def test_rules_that_an_earlier_one_always_forestalls_are_unused() -> None:
    found = trial(TrialCase("a", incident(score=0.95)), TrialCase("b", incident(score=0.1)))
    assert found.unused == (1, 3)
    assert [(finding.vote, finding.judgment.rule) for finding in found.findings] == [
        ("approve", 2),
        ("none", None),
    ]


def test_a_policy_without_rules_has_no_unused_ones() -> None:
    policy = parse_cel_policy('default = { vote = "reject", reason = "no" }', "rules.toml")
    assert try_policy(policy.judge, [TrialCase("a", incident())], policy.rules).unused == ()


@pytest.mark.parametrize(
    ("expected", "voted", "decision", "unmet", "differs"),
    [
        (None, None, None, False, False),
        ("approve", None, None, False, False),
        ("none", None, None, True, False),
        (None, "approve", "rejected", False, False),  # what the voter said counts, not what came of it
        (None, "none", "approved", False, True),
        (None, None, "approved", False, False),
        (None, None, "rejected", False, True),
        (None, None, "no_quorum", False, False),
        ("reject", "reject", None, True, True),
    ],
)
def test_what_is_unmet_and_what_differs(
    expected: str | None, voted: str | None, decision: str | None, unmet: bool, differs: bool
) -> None:
    found = trial(TrialCase("a", incident(score=0.7), expected, voted, decision))
    assert (found.findings[0].is_unmet, found.findings[0].differs) == (unmet, differs)
    assert (found.unmet, found.differing) == (unmet, differs)


def test_what_needs_a_look_stands_first() -> None:
    found = trial(
        TrialCase("fine", incident(score=0.7)),
        TrialCase("differs", incident(score=0.7), voted="reject"),
        TrialCase("unmet", incident(score=0.7), expected="abstain"),
        TrialCase("also fine", incident(), expected="none"),
    )
    assert names(found) == ["unmet", "differs", "fine", "also fine"]


def test_a_missing_key_is_no_problem_and_a_withheld_approval_is() -> None:
    found = trial(TrialCase("missing", incident()), TrialCase("broken", incident(size="huge", score=0.7)))
    assert found.broken == 1
    missing, broken = found.findings
    assert (missing.errors, missing.vote) == ((), "none")
    assert broken.vote == "none"
    assert [str(error)[:8] for error in broken.errors] == ["rule 1: ", "rule 2: "]
    assert "approval withheld" in str(broken.errors[1])

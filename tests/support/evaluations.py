"""Evaluates a synchronous Python policy in the test's own process."""

from __future__ import annotations

from replication.policy.engine import PolicyInput, PythonPolicy
from replication.policy.evaluation import Evaluation


def evaluate_now(policy: PythonPolicy, policy_input: PolicyInput) -> Evaluation:
    """Return the evaluation of a policy that does not wait."""
    evaluation = policy.evaluate(policy_input)
    assert isinstance(evaluation, Evaluation)
    return evaluation

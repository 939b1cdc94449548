"""Evaluates a policy in the test's own process."""

from __future__ import annotations

from replication.policy.engine import PolicyInput
from replication.policy.evaluation import Evaluation
from replication.policy.worker_main import Policy


def evaluate_now(policy: Policy, policy_input: PolicyInput) -> Evaluation:
    """Return the evaluation of a policy that does not wait."""
    evaluation = policy.evaluate(policy_input)
    assert isinstance(evaluation, Evaluation)
    return evaluation

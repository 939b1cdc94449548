"""Tests of the budgets for the policy's CPU time, on a simulated clock."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from replication.node.permit_quotas import ALONE_SECONDS, PolicyBudget
from replication.policy.engine import Evaluation

SECONDS = 2 * ALONE_SECONDS
EXPENSIVE = Evaluation(None, cpu_seconds=0.24)
FATAL = Evaluation(None, is_lost=True, cpu_seconds=0.6)


def busy_fraction(
    evaluation: Evaluation,
    neighbor: tuple[str, str] | None,
    seconds: float = 0.0,
    account_at: Callable[[float], str] = lambda _: "flood",
) -> float:
    """Return the fraction of the time for which a flood occupies the worker. The neighbor must never be refused."""
    budget = PolicyBudget(0.05, 15, 1)
    seconds = seconds or evaluation.cpu_seconds
    now = 0.0
    busy_seconds = 0.0
    while now < SECONDS:
        if neighbor is not None:
            assert not budget.is_in_debt(*neighbor, now)
            budget.note_request(*neighbor, now)
        account = account_at(now)
        if budget.is_in_debt("shared", account, now):
            now += 0.5
            continue
        budget.note_request("shared", account, now)
        now += seconds
        busy_seconds += seconds
        budget.charge("shared", account, evaluation, seconds, now)
    return busy_seconds / now


@pytest.mark.parametrize("evaluation", [EXPENSIVE, FATAL, Evaluation(None, cpu_seconds=15)])
def test_policy_budget_with_neighbor_limits_expensive_account(evaluation: Evaluation) -> None:
    assert 0.04 < busy_fraction(evaluation, ("shared", "quiet")) < 0.07


def test_policy_budget_with_fresh_accounts_limits_enforcer() -> None:
    assert 0.15 < busy_fraction(EXPENSIVE, ("other", "quiet"), account_at=str) < 0.25


def test_policy_budget_charges_lone_account_only_for_killing_worker() -> None:
    assert busy_fraction(EXPENSIVE, None) == 1
    assert busy_fraction(FATAL, None) < 0.07


@pytest.mark.parametrize(("cpu_seconds", "seconds"), [(0.003, 0.02), (0.08, 1.0)])
def test_policy_budget_never_refuses_cheap_or_waiting_evaluations(cpu_seconds: float, seconds: float) -> None:
    assert busy_fraction(Evaluation(None, cpu_seconds=cpu_seconds), ("shared", "quiet"), seconds) == 1

"""Tests of the budgets for the policy's CPU time, on a simulated clock."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from replication.node.verdicts.permit_quotas import CONTENTION_SECONDS, PolicyBudget, default_policy_budget
from replication.policy.settings import PolicyKind

SECONDS = 1200
CHEAP_SECONDS = 0.001


def busy_fraction(
    cpu_seconds: float,
    neighbor: tuple[str, str] | None,
    seconds: float = 0.0,
    account_at: Callable[[float], str] = lambda _: "flood",
) -> float:
    """Return the fraction of the time for which a flood occupies the worker. The neighbor must never be refused."""
    budget = PolicyBudget(0.05, 15, 1)
    seconds = seconds or cpu_seconds
    now = 0.0
    busy_seconds = 0.0
    while now < SECONDS:
        if neighbor is not None:
            assert not budget.must_yield(*neighbor, now)
            budget.charge(*neighbor, CHEAP_SECONDS, CHEAP_SECONDS, now)
        account = account_at(now)
        if budget.must_yield("shared", account, now):
            now += 0.5
            continue
        now += seconds
        busy_seconds += seconds
        budget.charge("shared", account, cpu_seconds, seconds, now)
    return busy_seconds / now


def refusals(cpu_seconds: float, per_second: float, neighbor_cpu_seconds: float, neighbor_pause: float) -> int:
    """Return the number of refusals in two minutes for an agent and its neighbor, which both call at fixed rates."""
    budget = PolicyBudget(0.05, 15, 1)
    calls = [(number / per_second, "agent", cpu_seconds) for number in range(int(120 * per_second))]
    calls += [
        (number * neighbor_pause, "neighbor", neighbor_cpu_seconds) for number in range(int(120 / neighbor_pause))
    ]
    count = 0
    for now, account, cost in sorted(calls):
        if budget.must_yield("shared", account, now):
            count += 1
        else:
            budget.charge("shared", account, cost, cost, now + cost)
    return count


@pytest.mark.parametrize("cpu_seconds", [0.02, 0.24, 15])
def test_policy_budget_with_neighbor_limits_expensive_account(cpu_seconds: float) -> None:
    assert 0.04 < busy_fraction(cpu_seconds, ("shared", "quiet")) < 0.07


@pytest.mark.parametrize(("pause_seconds", "is_flood"), [(2.0, False), (0.0, True)])
def test_policy_budget_of_policy_file_refuses_only_a_flood(pause_seconds: float, is_flood: bool) -> None:
    percent, burst_ms = default_policy_budget(PolicyKind.FILE)
    budget = PolicyBudget(percent / 100, 15, 1, burst_ms)
    now = 0.0
    busy_seconds = 0.0
    refused = 0
    while now < SECONDS:
        assert not budget.must_yield("shared", "quiet", now)
        budget.charge("shared", "quiet", CHEAP_SECONDS, CHEAP_SECONDS, now)
        cpu_seconds = 0.3 if busy_seconds else 4.0  # The first call reads a whole conversation.
        now += pause_seconds or 0.01
        if budget.must_yield("shared", "agent", now):
            refused += 1
            continue
        now += cpu_seconds
        busy_seconds += cpu_seconds
        budget.charge("shared", "agent", cpu_seconds, cpu_seconds, now)
    assert bool(refused) == is_flood
    assert busy_seconds / now < 0.25


def test_policy_budget_with_fresh_accounts_limits_enforcer() -> None:
    assert 0.15 < busy_fraction(0.24, ("other", "quiet"), account_at=str) < 0.25


def test_policy_budget_with_two_expensive_accounts_compares_both_with_cheap_neighbor() -> None:
    budget = PolicyBudget(0.05, 15, 2)
    for account, cpu_seconds in (("quiet", CHEAP_SECONDS), ("first", 1), ("second", 1), ("third", 1)):
        budget.charge("shared", account, cpu_seconds, cpu_seconds, 1)
    assert all(budget.must_yield("shared", account, 1) for account in ("first", "second", "third"))


def test_policy_budget_without_neighbor_refuses_nothing() -> None:
    assert busy_fraction(15, None) == 1


def test_policy_budget_without_neighbor_limits_kills_of_the_policy_process() -> None:
    budget = PolicyBudget(0.05, 15, 1)
    for now in (0, 1):
        budget.charge_kill("shared", "flood", 0.6, now)
    assert [budget.must_yield("shared", name, 1) for name in ("flood", "quiet")] == [True, False]
    assert not budget.must_yield("shared", "flood", 30)


def test_policy_budget_refuses_indebted_account_only_while_neighbor_is_active() -> None:
    budget = PolicyBudget(0.05, 15, 1)
    budget.charge("shared", "quiet", CHEAP_SECONDS, CHEAP_SECONDS, 0)
    budget.charge("shared", "flood", 2, 2, 2)
    assert budget.must_yield("shared", "flood", 2)
    assert not budget.must_yield("shared", "flood", CONTENTION_SECONDS + 1)


def test_policy_budget_with_flood_between_calls_of_neighbor_spares_enforcer() -> None:
    budget = PolicyBudget(0.05, 15, 2)
    for now in range(20, 400, 20):
        budget.charge("other", "quiet", CHEAP_SECONDS, CHEAP_SECONDS, now - 1)
        budget.charge("shared", "flood", 15, 15, now)
        assert not budget.must_yield("shared", "honest", now)


@pytest.mark.parametrize(("cpu_seconds", "seconds"), [(0.004, 0.02), (0.08, 1.0)])
def test_policy_budget_never_refuses_cheap_or_waiting_evaluations(cpu_seconds: float, seconds: float) -> None:
    assert busy_fraction(cpu_seconds, ("shared", "quiet"), seconds) == 1


@pytest.mark.parametrize(("cpu_seconds", "per_second"), [(0.0029, 100), (0.0039, 50), (0.05, 2), (0.3, 0.5)])
def test_policy_budget_with_occasional_or_similar_neighbor_refuses_nothing(
    cpu_seconds: float, per_second: float
) -> None:
    assert refusals(cpu_seconds, per_second, CHEAP_SECONDS, neighbor_pause=20) == 0
    assert refusals(cpu_seconds, per_second, 0.6 * cpu_seconds, neighbor_pause=1) == 0

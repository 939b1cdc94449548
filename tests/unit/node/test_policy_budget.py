"""Tests of the budget for the policy's CPU time, on a simulated clock."""

from __future__ import annotations

import pytest

from replication.node.runtime.policy_budget import CONTENTION_SECONDS, PolicyBudget
from replication.protocol.schema.tool_calls.permits import PROBES

SECONDS = 3600
CHEAP_SECONDS = 0.001


def busy_fraction(cpu_seconds: float, neighbor: str | None, seconds: float = 0.0) -> float:
    """Return the fraction of the time for which a flood occupies the worker. The neighbor must never wait."""
    budget = PolicyBudget(0.2, 15)
    seconds = seconds or cpu_seconds
    now = 0.0
    busy_seconds = 0.0
    while now < SECONDS:
        if neighbor is not None:
            assert not budget.must_wait(neighbor, now)
            budget.charge(neighbor, CHEAP_SECONDS, CHEAP_SECONDS, now)
        if budget.must_wait("flood", now):
            now += 0.5
            continue
        now += seconds
        busy_seconds += seconds
        budget.charge("flood", cpu_seconds, seconds, now)
    return busy_seconds / now


def waits(cpu_seconds: float, per_second: float, neighbor_cpu_seconds: float) -> int:
    """Return the number of calls that wait in two minutes, of a sidecar and of a neighbor that calls each second."""
    budget = PolicyBudget(0.2, 15)
    calls = [(number / per_second, "sidecar", cpu_seconds) for number in range(int(120 * per_second))]
    calls += [(number, "neighbor", neighbor_cpu_seconds) for number in range(120)]
    count = 0
    for now, enforcer, cost in sorted(calls):
        count += budget.must_wait(enforcer, now)
        budget.charge(enforcer, cost, cost, now + cost)
    return count


@pytest.mark.parametrize("cpu_seconds", [0.1, 0.24, 15])
def test_policy_budget_with_neighbor_limits_expensive_enforcer(cpu_seconds: float) -> None:
    assert 0.17 < busy_fraction(cpu_seconds, "quiet") < 0.23


@pytest.mark.parametrize("neighbor", [None, PROBES])
def test_policy_budget_without_another_enforcer_delays_nothing(neighbor: str | None) -> None:
    assert busy_fraction(15, neighbor) == 1


def test_policy_budget_with_several_expensive_enforcers_compares_each_with_cheap_neighbor() -> None:
    budget = PolicyBudget(0.2, 30)
    for enforcer, cpu_seconds in (("quiet", CHEAP_SECONDS), ("first", 2), ("second", 2), ("third", 2)):
        budget.charge(enforcer, cpu_seconds, cpu_seconds, 2)
    assert all(budget.must_wait(enforcer, 2) for enforcer in ("first", "second", "third"))


def test_policy_budget_delays_enforcer_only_while_neighbor_is_active() -> None:
    budget = PolicyBudget(0.01, 15)
    budget.charge("quiet", CHEAP_SECONDS, CHEAP_SECONDS, 0)
    budget.charge("flood", 15, 15, 15)
    assert budget.must_wait("flood", CONTENTION_SECONDS - 1)
    assert not budget.must_wait("flood", CONTENTION_SECONDS + 1)


@pytest.mark.slow
@pytest.mark.parametrize(("cpu_seconds", "seconds"), [(0.004, 0.02), (0.2, 1.0)])
def test_policy_budget_never_delays_cheap_or_waiting_evaluations(cpu_seconds: float, seconds: float) -> None:
    assert busy_fraction(cpu_seconds, "quiet", seconds) == 1


@pytest.mark.parametrize(
    ("cpu_seconds", "per_second", "neighbor_cpu_seconds"),
    [(0.0029, 300, CHEAP_SECONDS), (0.05, 4, CHEAP_SECONDS), (0.3, 0.5, CHEAP_SECONDS), (0.05, 15, 0.03)],
)
def test_policy_budget_with_moderate_load_or_similar_neighbor_delays_nothing(
    cpu_seconds: float, per_second: float, neighbor_cpu_seconds: float
) -> None:
    assert waits(cpu_seconds, per_second, neighbor_cpu_seconds) == 0

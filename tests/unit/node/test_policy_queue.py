"""Tests of how the policy queue batches inputs and reports results."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any
from unittest.mock import patch

from replication.node.runtime.policy_budget import PolicyBudget
from replication.node.runtime.policy_queue import MAX_POSTPONED, PolicyQueue
from replication.policy.engine import ProposalInput
from replication.policy.result import Answer, Evaluation
from replication.policy.worker_pipe import Outcome


class FakePolicy:
    """A policy that approves everything. An input with the target "slow" waits for the `go` event."""

    name = "test"

    def __init__(self) -> None:
        self.go = asyncio.Event()

    async def submit(self, incidents: Sequence[ProposalInput]) -> list[Outcome]:
        if any(incident.target == "slow" for incident in incidents):
            await self.go.wait()
        return [Evaluation(Answer.APPROVE, "yes") for _ in incidents]


def incident(target: str) -> ProposalInput:
    return ProposalInput("m1", "quarantine", target, {}, False, 0, 0, 0, "m2")


def test_slow_policy_evaluation_does_not_delay_finished_results() -> None:
    async def scenario() -> None:
        policy: Any = FakePolicy()
        results: list[str] = []
        has_result = asyncio.Event()

        def on_result(key: str, _evaluation: Evaluation) -> None:
            results.append(key)
            has_result.set()

        queue = PolicyQueue([policy], lambda _: True, on_result)
        for number in range(8):
            queue.ask(f"quick {number}", incident("agent"), "m1")
        queue.ask("slow", incident("slow"), "m1")
        await asyncio.wait_for(has_result.wait(), 20)
        assert results == [f"quick {number}" for number in range(8)]
        policy.go.set()
        while "slow" not in results:
            await asyncio.sleep(0)
        queue.close()

    asyncio.run(scenario())


def test_obsolete_policy_request_does_not_block_other_results() -> None:
    async def scenario() -> None:
        results: list[str] = []
        policy: Any = FakePolicy()
        queue = PolicyQueue[str]([policy], lambda key: key != "gone", lambda key, _: results.append(key))
        for number in range(8):
            queue.ask(str(number), incident("agent"), "m1")
        queue.ask("gone", incident("agent"), "m1")
        while len(results) < 8:
            await asyncio.sleep(0)

    asyncio.run(scenario())


def test_busy_policy_keeps_every_open_input_but_few_of_the_ended_ones() -> None:
    async def scenario() -> None:
        policy: Any = FakePolicy()
        results: list[str] = []
        queue = PolicyQueue[str](
            [policy],
            lambda key: not key.startswith("closed"),
            lambda key, _: results.append(key),
            can_wait=lambda key: key.startswith("late"),
        )
        queue.ask("open", incident("agent"), "m1")
        for number in range(2 * MAX_POSTPONED):
            for kind in "closed", "late":
                queue.ask(f"{kind} {number}", incident("agent"), "m1")
        assert len(queue._owners) < MAX_POSTPONED
        await queue.drain()
        assert results[0] == "open"
        assert f"late {2 * MAX_POSTPONED - 1}" in results

    asyncio.run(scenario())


class TimedPolicy:
    """A policy whose evaluations each take one second of a fake clock."""

    name = "test"
    now = 0.0

    async def submit(self, _inputs: Sequence[ProposalInput]) -> list[Outcome]:
        self.now += 1
        return [Evaluation(Answer.NONE)]


def served_order(queued: Sequence[tuple[str, str]], arrivals: Iterator[tuple[str, str]] | None = None) -> list[str]:
    """Return the owners in the order in which they are served. One of `arrivals` is queued after each evaluation."""
    policy: Any = TimedPolicy()
    order: list[str] = []

    async def scenario() -> None:
        def ask(proposer: str, account: str) -> None:
            queue.ask((f"{proposer}/{account}", object()), incident("agent"), proposer, account)

        def on_evaluation(key: tuple[str, object], _evaluation: Evaluation) -> None:
            order.append(key[0])
            if arrivals is not None and len(order) < 100:
                ask(*next(arrivals))

        queue = PolicyQueue([policy], lambda _: True, on_evaluation)
        for owner in queued:
            ask(*owner)
        with patch.object(asyncio.get_running_loop(), "time", lambda: policy.now):
            await asyncio.sleep(0)

    asyncio.run(scenario())
    return order


def test_policy_queue_shares_time_among_enforcers_and_then_among_accounts() -> None:
    fresh = [("many", f"fresh-{number}") for number in range(50)]
    order = served_order([*fresh, *[("shared", "flood")] * 50, *[("shared", "quiet")] * 5])[:20]
    assert (order.count("shared/flood"), order.count("shared/quiet")) == (5, 5)


def test_policy_queue_with_endless_fresh_accounts_still_serves_established_account() -> None:
    arrivals = (("shared", f"fresh-{number}") for number in count())
    order = served_order([*[("shared", "quiet")] * 50, next(arrivals)], arrivals)
    assert order[:100].count("shared/quiet") >= 5


class WaitingPolicy:
    """A policy whose evaluations wait until the test resolves their futures."""

    name = "test"

    def __init__(self) -> None:
        self.waiting: list[tuple[str, asyncio.Future[Evaluation]]] = []

    async def submit(self, policy_inputs: Sequence[ProposalInput]) -> list[Outcome]:
        future: asyncio.Future[Evaluation] = asyncio.get_running_loop().create_future()
        self.waiting.append((policy_inputs[0].target, future))
        return [future]


async def flooded(queue: PolicyQueue[object], *owners: tuple[str, str]) -> None:
    """Queue 20 inputs for each owner in turn, and let the queue start as many as it will."""
    for proposer, account in owners:
        for _ in range(20):
            queue.ask(object(), incident(f"{proposer}/{account}"), proposer, account)
        await asyncio.sleep(0)


def test_policy_queue_at_concurrency_limit_starts_next_input_when_one_finishes() -> None:
    async def scenario() -> None:
        policy: Any = WaitingPolicy()
        finished: list[object] = []
        queue = PolicyQueue[object]([policy], lambda _: True, lambda key, _: finished.append(key), concurrency=4)
        await flooded(queue, ("gateway", "busy"))
        assert len(policy.waiting) == 4
        policy.waiting[2][1].set_result(Evaluation(Answer.NONE))
        for _ in range(5):
            await asyncio.sleep(0)
        assert (len(finished), len(policy.waiting)) == (1, 5)
        queue.close()
        await asyncio.sleep(0)
        assert all(future.done() for _, future in policy.waiting)
        assert len(finished) == 1

    asyncio.run(scenario())


def test_policy_queue_with_busy_owners_keeps_slots_for_new_account_and_new_enforcer() -> None:
    async def scenario() -> None:
        policy: Any = WaitingPolicy()
        queue = PolicyQueue[object]([policy], lambda _: True, lambda *_: None, concurrency=4)
        await flooded(queue, *[("shared", f"busy-{number}") for number in range(4)], ("shared", "quiet"))
        await flooded(queue, *[(f"busy-{enforcer}", f"fresh-{name}") for enforcer in range(4) for name in range(30)])
        await flooded(queue, ("other", "quiet"))
        started = [target for target, _ in policy.waiting]
        assert {"shared/quiet", "other/quiet"} <= set(started)
        assert sum(target.startswith("busy-0/") for target in started) == 4 * 4
        assert len(started) <= 16 * 4
        queue.close()

    asyncio.run(scenario())


def test_policy_queue_serves_a_proposer_in_debt_only_when_it_must_drain() -> None:
    async def scenario() -> None:
        budget = PolicyBudget(0.01, 15)
        for proposer, cpu_seconds in (("quiet", 0.001), ("flood", 15)):
            budget.charge(proposer, cpu_seconds, cpu_seconds, time.monotonic())
        answered = asyncio.Queue[str]()
        policy: Any = FakePolicy()
        queue = PolicyQueue[str]([policy], lambda _: True, lambda key, _: answered.put_nowait(key), budget=budget)
        for proposer in ("flood", "quiet"):
            queue.ask(proposer, incident("agent"), proposer)
        assert (await answered.get(), answered.empty()) == ("quiet", True)
        draining = asyncio.create_task(queue.drain())
        await asyncio.wait([draining], timeout=10)
        assert (draining.done(), answered.qsize()) == (True, 1)

    asyncio.run(scenario())


def test_policy_queue_evaluates_inputs_that_can_wait_last_and_newest_first() -> None:
    """A voter's backlog of late votes must not delay the proposal that needs its vote."""
    order: list[str] = []

    async def scenario() -> None:
        def on_evaluation(key: str, _evaluation: Evaluation) -> None:
            order.append(key)
            if key == "late-3":
                queue.ask("open-2", incident("agent"), "m1")

        policy: Any = TimedPolicy()
        queue = PolicyQueue[str]([policy], lambda _: True, on_evaluation, can_wait=lambda key: "late" in key)
        for key in "late-1", "late-2", "late-3", "open-1":
            queue.ask(key, incident("agent"), "m1")
        await queue.drain()

    asyncio.run(scenario())
    assert order == ["open-1", "late-3", "open-2", "late-2", "late-1"]

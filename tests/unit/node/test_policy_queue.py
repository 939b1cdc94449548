"""Tests of how the policy queue batches inputs and reports results."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from replication.consensus.model import VoteValue
from replication.node.policy_queue import PolicyQueue
from replication.policy.engine import Evaluation, PolicyInput, PolicyResult


class FakePolicy:
    """A policy that approves everything. An input with the target "slow" waits for the `go` event."""

    kind = "cel"
    name = "test"

    def __init__(self) -> None:
        self.go = asyncio.Event()

    async def evaluate(self, incidents: Sequence[PolicyInput]) -> list[Evaluation]:
        if any(incident.target == "slow" for incident in incidents):
            await self.go.wait()
        return [Evaluation(PolicyResult(VoteValue.APPROVE, "yes")) for _ in incidents]


def incident(target: str) -> PolicyInput:
    return PolicyInput("m1", "quarantine", target, {}, False, 0, 0, 0, "m2")


def test_slow_policy_evaluation_does_not_delay_finished_results() -> None:
    async def scenario() -> None:
        policy: Any = FakePolicy()
        results: list[str] = []
        has_result = asyncio.Event()

        def on_result(key: str, _choice: PolicyResult | None) -> None:
            results.append(key)
            has_result.set()

        queue = PolicyQueue(policy, lambda _: True, on_result)
        for number in range(8):
            queue.ask(f"quick {number}", incident("agent"))
        queue.ask("slow", incident("slow"))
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
        queue = PolicyQueue(policy, lambda key: key != "gone", lambda key, _: results.append(key))
        for number in range(8):
            queue.ask(str(number), incident("agent"))
        queue.ask("gone", incident("agent"))
        while len(results) < 8:
            await asyncio.sleep(0)

    asyncio.run(scenario())

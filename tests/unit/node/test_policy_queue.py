"""How incidents are put to a policy, and when its answers are told."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from replication.consensus.model import VoteValue
from replication.node.policy_queue import PolicyQueue
from replication.policy.engine import Judgment, PolicyInput, PolicyResult


class Policy:
    """Approves; an incident about "slow" waits for `go`."""

    kind = "cel"
    name = "test"

    def __init__(self) -> None:
        self.go = asyncio.Event()

    async def judge(self, incidents: Sequence[PolicyInput]) -> list[Judgment]:
        if any(incident.target == "slow" for incident in incidents):
            await self.go.wait()
        return [Judgment(PolicyResult(VoteValue.APPROVE, "yes")) for _ in incidents]


def incident(target: str) -> PolicyInput:
    return PolicyInput("m1", "quarantine", target, {}, False, 0, 0, 0, "m2")


def test_answers_come_together_but_wait_for_no_slow_one() -> None:
    async def scene() -> None:
        policy: Any = Policy()
        told: list[str] = []
        some = asyncio.Event()

        def answered(key: str, _choice: PolicyResult | None) -> None:
            told.append(key)
            some.set()

        queue = PolicyQueue(policy, lambda _: True, answered)
        for number in range(8):
            queue.ask(f"quick {number}", incident("agent"))
        queue.ask("slow", incident("slow"))
        await asyncio.wait_for(some.wait(), 20)
        assert told == [f"quick {number}" for number in range(8)]
        policy.go.set()
        while "slow" not in told:
            await asyncio.sleep(0)
        queue.close()

    asyncio.run(scene())


def test_what_nobody_wants_any_more_keeps_no_answer_back() -> None:
    async def scene() -> None:
        told: list[str] = []
        policy: Any = Policy()
        queue = PolicyQueue(policy, lambda key: key != "gone", lambda key, _: told.append(key))
        for number in range(8):
            queue.ask(str(number), incident("agent"))
        queue.ask("gone", incident("agent"))
        while len(told) < 8:
            await asyncio.sleep(0)

    asyncio.run(scene())

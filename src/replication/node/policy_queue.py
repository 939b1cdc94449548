"""Schedules incidents for the policy process, fair-queued by proposer, so that expensive evidence delays only its own
proposer's votes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from replication._util.ratelimit import FairQueue
from replication.policy.engine import PolicyInput, PolicyResult, report
from replication.policy.worker import PolicyProcess

RULES_AT_ONCE: Final = 8
"""Initial batch size for CEL rules; each incident can take a quarter of a second. The size doubles after a batch that
took under `QUICK_SECONDS`. A Python policy, which may take seconds, gets one incident at a time.
"""

MOST_AT_ONCE: Final = 256
QUICK_SECONDS: Final = 0.05


class PolicyQueue:
    """Evaluates `policy` for each key that is still `wanted` at its turn, then calls `answered(key, choice)`."""

    def __init__(
        self,
        policy: PolicyProcess,
        wanted: Callable[[str], bool],
        answered: Callable[[str, PolicyResult | None], None],
    ) -> None:
        self._policy = policy
        self._wanted = wanted
        self._answered = answered
        self._at_once = RULES_AT_ONCE
        self._waiting: FairQueue[str, tuple[str, PolicyInput]] = FairQueue()
        self._task: asyncio.Task[None] | None = None

    @property
    def cpu_seconds(self) -> float:
        """CPU time that the policy has used."""
        return self._policy.cpu_seconds

    def ask(self, key: str, incident: PolicyInput) -> None:
        """Queue an incident."""
        self._waiting.add(incident.proposer, (key, incident))
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        """Discard queued incidents and cancel the running evaluation."""
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        while asked := self._next():
            began = clock()
            judgments = await self._policy.judge([incident for _, (_, incident) in asked])
            self._waiting.put_back(asked[len(judgments) :])
            for (proposer, (key, incident)), judgment in zip(asked, judgments, strict=False):
                self._waiting.charge(proposer, (clock() - began) / len(judgments))
                report(self._policy.name, incident, judgment)
                self._answered(key, judgment.choice)
            is_quick = clock() - began <= QUICK_SECONDS
            self._at_once = min(2 * self._at_once, MOST_AT_ONCE) if is_quick else RULES_AT_ONCE

    def _next(self) -> list[tuple[str, tuple[str, PolicyInput]]]:
        found: list[tuple[str, tuple[str, PolicyInput]]] = []
        while (
            len(found) < (self._at_once if self._policy.kind == "cel" else 1)
            and (item := self._waiting.take()) is not None
        ):
            if self._wanted(item[1][0]):
                found.append(item)
        return found

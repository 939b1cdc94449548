"""Schedules policy evaluations fairly among proposers.

Evidence that is expensive to evaluate therefore delays only its own proposer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from replication._util.ratelimit import FairQueue
from replication.policy.engine import PolicyInput, PolicyResult, log_evaluation_errors
from replication.policy.settings import PolicyKind
from replication.policy.worker import PolicyProcess

INITIAL_BATCH_SIZE: Final = 8
"""The initial number of inputs per batch for a CEL policy, where one input can take a quarter of a second.

The size doubles after each batch that takes less than `FAST_BATCH_SECONDS`. A Python policy can take seconds per input,
so it gets one input at a time.
"""

MAX_BATCH_SIZE: Final = 256
FAST_BATCH_SECONDS: Final = 0.05


class PolicyQueue:
    """The queue of inputs for one policy process.

    Args:
        policy: The policy process.
        is_is_wanted: A function that returns whether the input with a given key still needs to be evaluated.
        on_result: A function that receives each key and its policy result.
    """

    def __init__(
        self,
        policy: PolicyProcess,
        is_wanted: Callable[[str], bool],
        on_result: Callable[[str, PolicyResult | None], None],
    ) -> None:
        self._policy = policy
        self._is_wanted = is_wanted
        self._on_result = on_result
        self._batch_size = INITIAL_BATCH_SIZE
        self._waiting: FairQueue[str, tuple[str, PolicyInput]] = FairQueue()
        self._task: asyncio.Task[None] | None = None

    @property
    def cpu_seconds(self) -> float:
        """The CPU time that the policy process has used."""
        return self._policy.cpu_seconds

    def ask(self, key: str, policy_input: PolicyInput) -> None:
        """Queue an input for evaluation."""
        self._waiting.add(policy_input.proposer, (key, policy_input))
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        """Discard the queued inputs and cancel the running evaluation."""
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        while batch := self._next():
            started = clock()
            evaluations = await self._policy.evaluate([policy_input for _, (_, policy_input) in batch])
            self._waiting.put_back(batch[len(evaluations) :])
            for (proposer, (key, policy_input)), evaluation in zip(batch, evaluations, strict=False):
                self._waiting.charge(proposer, (clock() - started) / len(evaluations))
                log_evaluation_errors(self._policy.name, policy_input, evaluation)
                self._on_result(key, evaluation.result)
            is_fast = clock() - started <= FAST_BATCH_SECONDS
            self._batch_size = min(2 * self._batch_size, MAX_BATCH_SIZE) if is_fast else INITIAL_BATCH_SIZE

    def _next(self) -> list[tuple[str, tuple[str, PolicyInput]]]:
        batch: list[tuple[str, tuple[str, PolicyInput]]] = []
        while (
            len(batch) < (self._batch_size if self._policy.kind == PolicyKind.CEL else 1)
            and (item := self._waiting.take()) is not None
        ):
            if self._is_wanted(item[1][0]):
                batch.append(item)
        return batch

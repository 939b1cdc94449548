"""Schedules policy evaluations fairly among proposers, and among the accounts of each proposer.

For a permit request, the proposer is the enforcement point. An input waits for about one evaluation of each other
account. `permit_quotas.PolicyBudget` limits how often an account may cause a long wait.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from heapq import nlargest
from typing import Final, Generic, NamedTuple, TypeVar

from replication.policy.engine import Evaluation, PolicyError, PolicyErrorLog, PolicyInput
from replication.policy.settings import PolicyKind
from replication.policy.worker import PolicyProcess

Key = TypeVar("Key", bound=Hashable)

INITIAL_BATCH_SIZE: Final = 8
"""The initial number of inputs per batch for a CEL policy.

The worker returns the inputs that it had no time for (`worker.BATCH_SECONDS`), so each batch has twice as many inputs
as the worker completed of the previous batch. A Python policy can take seconds per input, so it gets one at a time.
"""

MAX_BATCH_SIZE: Final = 256

MIN_WEIGHT_SECONDS: Final = 1e-6

MAX_IDLE_OWNERS: Final = 256
"""The number of owners without queued inputs whose recent use of the policy is remembered."""


class _Shares:
    """The policy time that each owner has used, which decides the owner to serve next.

    This is weighted fair queueing with equal weights (Demers, Keshav and Shenker, 1989). A new owner starts at the
    virtual time, which advances with every evaluation. A stream of new names therefore cannot starve an owner that has
    already been served.
    """

    def __init__(self) -> None:
        self.waiting: dict[str, float] = {}
        """The time used by each owner that has queued inputs, in the order in which equal owners take turns."""
        self._idle: dict[str, float] = {}
        self._virtual_time = 0.0

    def join(self, owner: str) -> None:
        if owner not in self.waiting:
            self.waiting[owner] = max(self._idle.pop(owner, 0.0), self._virtual_time)

    def leave(self, owner: str) -> None:
        self._remember(owner, self.waiting.pop(owner))

    def next(self) -> str:
        owner = min(self.waiting, key=self.waiting.__getitem__)
        self.waiting[owner] = self.waiting.pop(owner)
        return owner

    def charge(self, owner: str, seconds: float) -> None:
        if owner in self.waiting:
            self.waiting[owner] += seconds
        else:
            self._remember(owner, max(self._idle.get(owner, 0.0), self._virtual_time) + seconds)
        self._virtual_time += seconds / (len(self.waiting) + (owner not in self.waiting))

    def _remember(self, owner: str, seconds: float) -> None:
        self._idle[owner] = seconds
        if len(self._idle) > 2 * MAX_IDLE_OWNERS:
            self._idle = dict(nlargest(MAX_IDLE_OWNERS, self._idle.items(), key=lambda item: item[1]))


class _Owner(NamedTuple):
    proposer: str
    account: str


class PolicyQueue(Generic[Key]):
    """The queue of inputs for the worker processes of one policy.

    Args:
        policies: The policy processes, which evaluate inputs in parallel.
        is_wanted: A function that returns whether the input with a given key still needs to be evaluated.
        on_evaluation: A function that receives each key and its evaluation.
        on_cost: A function that first receives the key, the evaluation and the seconds for which it occupied a worker.

    Attributes:
        errors: The log of the policy's errors.
    """

    def __init__(
        self,
        policies: Sequence[PolicyProcess],
        is_wanted: Callable[[Key], bool],
        on_evaluation: Callable[[Key, Evaluation], None],
        on_cost: Callable[[Key, Evaluation, float], None] = lambda *_: None,
    ) -> None:
        self.errors = PolicyErrorLog(policies[0].name if policies else "")
        self._policies = policies
        self._is_wanted = is_wanted
        self._on_evaluation = on_evaluation
        self._on_cost = on_cost
        self._batch_size = INITIAL_BATCH_SIZE
        self._proposers = _Shares()
        self._accounts: dict[str, _Shares] = {}
        self._inputs: dict[_Owner, OrderedDict[Key, PolicyInput]] = {}
        self._owners: dict[Key, _Owner] = {}
        self._tasks: dict[PolicyProcess, asyncio.Task[None]] = {}

    @property
    def cpu_seconds(self) -> float:
        """The CPU time that the policy processes have used."""
        return sum(policy.cpu_seconds for policy in self._policies)

    def ask(self, key: Key, policy_input: PolicyInput, account: str = "", *, proposer: str = "") -> None:
        """Queue an input for evaluation, and charge its time to an account of its proposer.

        `proposer` replaces the proposer that the input names.
        """
        self._add(_Owner(proposer or policy_input.proposer, account), key, policy_input)
        for policy in self._policies:
            if policy not in self._tasks or self._tasks[policy].done():
                self._tasks[policy] = asyncio.get_running_loop().create_task(self._run(policy))
                return

    def discard(self, key: Key) -> bool:
        """Remove an input unless its evaluation has started, and return whether the input was removed."""
        if key not in self._owners:
            return False
        self._remove(key)
        return True

    def close(self) -> None:
        """Discard the queued inputs and cancel the running evaluations."""
        for key in list(self._owners):
            self._remove(key)
        for task in self._tasks.values():
            task.cancel()

    def _add(self, owner: _Owner, key: Key, policy_input: PolicyInput) -> None:
        self.discard(key)
        if owner not in self._inputs:
            self._inputs[owner] = OrderedDict()
            self._proposers.join(owner.proposer)
            self._accounts.setdefault(owner.proposer, _Shares()).join(owner.account)
        self._inputs[owner][key] = policy_input
        self._owners[key] = owner

    def _remove(self, key: Key) -> PolicyInput:
        owner = self._owners.pop(key)
        policy_input = self._inputs[owner].pop(key)
        if not self._inputs[owner]:
            del self._inputs[owner]
            accounts = self._accounts[owner.proposer]
            accounts.leave(owner.account)
            if not accounts.waiting:
                self._proposers.leave(owner.proposer)
        return policy_input

    async def _run(self, policy: PolicyProcess) -> None:
        clock = asyncio.get_running_loop().time
        while batch := self._next(self._batch_size if policy.kind == PolicyKind.CEL else 1):
            started = clock()
            evaluations = await policy.evaluate([policy_input for _, _, policy_input in batch])
            seconds = clock() - started
            for owner, key, policy_input in reversed(batch[len(evaluations) :]):
                self._add(owner, key, policy_input)
                self._inputs[owner].move_to_end(key, last=False)
            weights = [max(evaluation.cpu_seconds, MIN_WEIGHT_SECONDS) for evaluation in evaluations]
            seconds_per_weight = seconds / sum(weights)
            for (owner, key, policy_input), evaluation, weight in zip(batch, evaluations, weights, strict=False):
                self._charge(owner, weight * seconds_per_weight)
                self.errors.add(policy_input, evaluation)
                self._on_cost(key, evaluation, weight * seconds_per_weight)
                self._on_evaluation(key, evaluation)
            self._batch_size = min(2 * len(evaluations), MAX_BATCH_SIZE)
            if evaluations[-1].is_lost:
                with suppress(PolicyError):  # The next evaluation tries again, and reports the error.
                    await policy.start()

    def _charge(self, owner: _Owner, seconds: float) -> None:
        self._proposers.charge(owner.proposer, seconds)
        self._accounts[owner.proposer].charge(owner.account, seconds)

    def _next(self, size: int) -> list[tuple[_Owner, Key, PolicyInput]]:
        batch: list[tuple[_Owner, Key, PolicyInput]] = []
        while len(batch) < size and self._inputs:
            proposer = self._proposers.next()
            owner = _Owner(proposer, self._accounts[proposer].next())
            key = next(iter(self._inputs[owner]))
            policy_input = self._remove(key)
            if self._is_wanted(key):
                batch.append((owner, key, policy_input))
        return batch

"""Schedules policy evaluations fairly among proposers, and among the accounts of each proposer.

A node has only a few policy processes, and an evaluation can be slow, so in a simple queue one party's flood would
delay all others. `PolicyQueue` instead serves the *owner* that has used the least policy time. An owner is a proposer
together with an account. For a permit request, the proposer is the enforcement point, such as a sidecar. The account is
the part of the agent's name that the agent cannot choose, such as `crew` in `crew/writer`. For a proposal, the proposer
is a voter, and the account is the client that has asked it to propose.

An input therefore waits for about one evaluation of each other account. `PolicyBudget` limits how often an enforcement
point may cause a long wait.

An evaluation that waits for the network leaves its policy process free, so it takes one of a limited number of *slots*
instead. Slots are shared by dynamic thresholds (Choudhury and Hahne, 1998): an owner takes another slot only while it
has fewer than remain free, so busy owners always leave slots for a new one.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from heapq import nlargest
from typing import Final, Generic, NamedTuple, TypeVar

from replication.node.runtime.policy_budget import PolicyBudget
from replication.policy.engine import PolicyErrorLog, WorkerInput
from replication.policy.errors import PolicyError
from replication.policy.result import Evaluation
from replication.policy.worker import PolicyProcess
from replication.policy.worker_pipe import Outcome

Key = TypeVar("Key", bound=Hashable)

INITIAL_BATCH_SIZE: Final = 8
"""The initial number of inputs per batch.

The worker returns the inputs that it had no time for (`BATCH_SECONDS`), so each batch has twice as many inputs
as the worker completed of the previous batch.
"""

MAX_BATCH_SIZE: Final = 256

MAX_POSTPONED: Final = 1024
"""The number of inputs that wait for an empty queue. A policy that cannot keep up loses the oldest of them."""

RETRY_SECONDS: Final = 0.02
"""The interval at which a queue looks again at the inputs that it could not start."""

MIN_WEIGHT_SECONDS: Final = 1e-6

MAX_IDLE_OWNERS: Final = 256
"""The number of owners without queued inputs whose recent use of the policy is remembered."""

MAX_IDLE_PROPOSERS: Final = 32
"""The number of proposers without queued inputs above which the recent use of their accounts is forgotten."""

DEFAULT_CONCURRENCY: Final = 32
"""The number of one account's evaluations that may wait for the network at once."""

PROPOSER_SLOTS: Final = 4
"""The slots that the accounts of one proposer share, as a multiple of one account's limit."""

TOTAL_SLOTS: Final = 16
"""The slots that all proposers share, as a multiple of one account's limit."""


class _Shares:
    """The policy time that each owner has used, which decides the owner to serve next.

    The queue calls `join` when an owner gets its first queued input, and `leave` when the owner has none left. It
    chooses an owner with `next`, and reports the time of the evaluation with `charge`.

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

    def next(self, is_eligible: Callable[[str], bool]) -> str | None:
        owner = next(filter(is_eligible, sorted(self.waiting, key=self.waiting.__getitem__)), None)
        if owner is not None:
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


class _NetworkSlots:
    """The numbers of evaluations that wait for the network, by owner."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._total = 0
        self._by_proposer = Counter[str]()
        self._by_owner = Counter[_Owner]()

    def add(self, owner: _Owner, count: int) -> None:
        self._total += count
        self._by_proposer[owner.proposer] += count
        self._by_owner[owner] += count
        if not self._by_owner[owner]:
            del self._by_owner[owner]
        if not self._by_proposer[owner.proposer]:
            del self._by_proposer[owner.proposer]

    def has_room(self, proposer: str, account: str) -> bool:
        proposer_slots = self._by_proposer[proposer]
        if proposer_slots >= TOTAL_SLOTS * self._concurrency - self._total:
            return False
        free_slots = PROPOSER_SLOTS * self._concurrency - proposer_slots
        return self._by_owner[_Owner(proposer, account)] < min(self._concurrency, free_slots)


class PolicyQueue(Generic[Key]):
    """The queue of inputs for the worker processes of one policy.

    A node has separate queues for proposals and for tool calls, and replaces them when it reloads the policy. The
    caller passes each input to `ask` under a key of its choice. The queue later calls `on_evaluation` on the event
    loop, unless the input was discarded or is no longer wanted. To retire a queue, await `drain` to finish its inputs,
    or call `close` to drop them.

    Args:
        policies: The policy processes, which evaluate inputs in parallel.
        is_wanted: A function that returns whether the input with a given key still needs to be evaluated.
        on_evaluation: A function that receives each key and its evaluation.
        concurrency: The number of one account's waiting evaluations at which its further inputs stay queued.
        errors: The log of the policy's errors, if other queues share it.
        budget: The bound on each proposer's CPU time, or None for no bound.
        can_wait: A function that returns whether an input should be evaluated only while no other input is queued.
    """

    def __init__(
        self,
        policies: Sequence[PolicyProcess],
        is_wanted: Callable[[Key], bool],
        on_evaluation: Callable[[Key, Evaluation], None],
        concurrency: int = DEFAULT_CONCURRENCY,
        errors: PolicyErrorLog | None = None,
        budget: PolicyBudget | None = None,
        can_wait: Callable[[Key], bool] = lambda _: False,
    ) -> None:
        self.errors = errors or PolicyErrorLog(policies[0].name if policies else "")
        self._policies = policies
        self._is_wanted = is_wanted
        self._on_evaluation = on_evaluation
        self._budget = budget
        self._can_wait = can_wait
        self._postponed = deque[tuple[_Owner, Key, WorkerInput]](maxlen=MAX_POSTPONED)
        self._batch_size = INITIAL_BATCH_SIZE
        self._proposers = _Shares()
        self._accounts: dict[str, _Shares] = {}
        self._inputs: dict[_Owner, OrderedDict[Key, WorkerInput]] = {}
        self._owners: dict[Key, _Owner] = {}
        self._tasks: dict[PolicyProcess, asyncio.Task[None]] = {}
        self._slots = _NetworkSlots(concurrency)
        self._waiting: set[asyncio.Future[Evaluation]] = set()
        self._retry: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def cpu_seconds(self) -> float:
        """The CPU time that the policy processes have used."""
        return sum(policy.cpu_seconds for policy in self._policies)

    def ask(self, key: Key, policy_input: WorkerInput, proposer: str, account: str = "") -> None:
        """Queue an input for evaluation.

        For fair scheduling, the evaluation time is charged to `proposer` and to `account`, such as an enforcement
        point and one of its agents.
        """
        self._add(_Owner(proposer, account), key, policy_input)
        if len(self._owners) % MAX_POSTPONED == 0:
            self._sweep()
        self._wake()

    def _sweep(self) -> None:
        """Drop or postpone the inputs of ended proposals, which no quota bounds while the policy is busy."""
        for key, owner in list(self._owners.items()):
            if not self._is_wanted(key):
                self._remove(key)
            elif self._can_wait(key):
                self._postponed.append((owner, key, self._remove(key)))

    def _wake(self) -> None:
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

    async def drain(self) -> None:
        """Wait until every input has been evaluated and reported. No input waits for the budget any longer."""
        self._budget = None
        self._wake()
        while self._inputs or self._waiting or not all(task.done() for task in self._tasks.values()):
            await asyncio.sleep(RETRY_SECONDS)

    def close(self) -> None:
        """Discard the queued inputs and cancel the running evaluations. No further evaluation is reported."""
        self._is_closed = True
        self._postponed.clear()
        for key in list(self._owners):
            self._remove(key)
        for task in self._tasks.values():
            task.cancel()
        for outcome in self._waiting:
            outcome.cancel()

    def _add(self, owner: _Owner, key: Key, policy_input: WorkerInput) -> None:
        self.discard(key)
        if owner not in self._inputs:
            self._inputs[owner] = OrderedDict()
            self._proposers.join(owner.proposer)
            self._accounts.setdefault(owner.proposer, _Shares()).join(owner.account)
        self._inputs[owner][key] = policy_input
        self._owners[key] = owner

    def _remove(self, key: Key) -> WorkerInput:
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
        while batch := self._next(self._batch_size):
            started = clock()
            outcomes = await policy.submit([policy_input for _, _, policy_input in batch])
            seconds = clock() - started
            for owner, key, policy_input in reversed(batch[len(outcomes) :]):
                self._add(owner, key, policy_input)
                self._inputs[owner].move_to_end(key, last=False)
            weights = list(map(_weight_of, outcomes))
            seconds_per_weight = seconds / sum(weights)
            for (owner, key, policy_input), outcome, weight in zip(batch, outcomes, weights, strict=False):
                self._charge(owner, weight * seconds_per_weight)
                if isinstance(outcome, Evaluation):
                    self._report(owner, key, policy_input, outcome, weight * seconds_per_weight)
                else:
                    self._slots.add(owner, 1)
                    self._waiting.add(outcome)
                    outcome.add_done_callback(partial(self._end_wait, owner, key, policy_input, started, seconds))
            self._batch_size = min(2 * len(outcomes), MAX_BATCH_SIZE)
            if isinstance(outcomes[-1], Evaluation) and outcomes[-1].is_lost:
                with suppress(PolicyError):  # The next evaluation tries again, and reports the error.
                    await policy.start()
        if self._inputs and self._budget is not None:  # Their proposers may be waiting for the budget to recover.
            if self._retry is not None:
                self._retry.cancel()
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._wake)

    def _end_wait(
        self,
        owner: _Owner,
        key: Key,
        policy_input: WorkerInput,
        started: float,
        charged_seconds: float,
        outcome: asyncio.Future[Evaluation],
    ) -> None:
        self._slots.add(owner, -1)
        self._waiting.remove(outcome)
        if outcome.cancelled() or self._is_closed:
            return
        evaluation = outcome.result()
        self._charge(owner, max(evaluation.cpu_seconds - charged_seconds, 0.0))
        self._report(owner, key, policy_input, evaluation, outcome.get_loop().time() - started)
        if self._inputs:
            self._wake()

    def _report(
        self, owner: _Owner, key: Key, policy_input: WorkerInput, evaluation: Evaluation, seconds: float
    ) -> None:
        self.errors.add(policy_input, evaluation)
        if self._budget is not None:
            self._budget.charge(owner.proposer, evaluation.cpu_seconds, seconds, time.monotonic())
        self._on_evaluation(key, evaluation)

    def _charge(self, owner: _Owner, seconds: float) -> None:
        self._proposers.charge(owner.proposer, seconds)
        self._accounts.setdefault(owner.proposer, _Shares()).charge(owner.account, seconds)
        if len(self._accounts) > len(self._proposers.waiting) + MAX_IDLE_PROPOSERS:
            self._accounts = {proposer: self._accounts[proposer] for proposer in self._proposers.waiting}

    def _next(self, size: int) -> list[tuple[_Owner, Key, WorkerInput]]:
        batch: list[tuple[_Owner, Key, WorkerInput]] = []
        while len(batch) < size:
            if self._postponed and not self._inputs and not batch:
                # The newest goes first. Otherwise a slow policy would answer each input just after it has expired.
                self._add(*self._postponed.pop())
            if not self._inputs or (owner := self._next_owner()) is None:
                break
            key = next(iter(self._inputs[owner]))
            item = owner, key, self._remove(key)
            if self._is_wanted(key):
                (self._postponed if self._inputs and self._can_wait(key) else batch).append(item)
        return batch

    def _next_owner(self) -> _Owner | None:
        """Return the owner to serve next, among those that are within the budget and have a free slot."""
        now = time.monotonic()

        def is_eligible(proposer: str) -> bool:
            if self._budget is not None and self._budget.must_wait(proposer, now):
                return False
            return any(self._slots.has_room(proposer, account) for account in self._accounts[proposer].waiting)

        proposer = self._proposers.next(is_eligible)
        if proposer is None:
            return None
        account = self._accounts[proposer].next(partial(self._slots.has_room, proposer))
        return None if account is None else _Owner(proposer, account)


def _weight_of(outcome: Outcome) -> float:
    return max(outcome.cpu_seconds if isinstance(outcome, Evaluation) else 0.0, MIN_WEIGHT_SECONDS)

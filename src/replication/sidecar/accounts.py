"""The accounts among which the sidecar shares its memory, its CPU time and the voters' attention.

An account belongs to the name that a listener or a token fixes, so new sub-agent names evade no limit. Each account has
wide limits while it is the only active one, and narrow limits while another account is active. A lone agent therefore
gets nearly the whole sidecar, and a flood leaves the sidecar and the nodes idle enough to answer other agents promptly.
Fair queueing alone would not achieve that, because the queues that delay a call are mostly inside the nodes.

An account that exceeds its rate waits instead of being refused. A refusal would cost the caller nothing, so a flood of
refused requests would occupy the sidecar just as much.
"""

from __future__ import annotations

import asyncio
import math
import time
import types
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple, TypeVar

T = TypeVar("T")


class Share(NamedTuple):
    """The rate limits of one account."""

    cpu: float
    """The CPU seconds that the account may use per second."""
    calls: int
    """The number of calls that the account may have at the voters at once."""


ALONE: Final = Share(cpu=0.9, calls=32)
SHARED: Final = Share(cpu=0.25, calls=2)
UNAUTHENTICATED: Final = Share(cpu=0.03, calls=0)

ACTIVE_SECONDS: Final = 10.0
"""The time for which an account counts as active after a request."""

BURST_SECONDS: Final = 0.1
"""The time for which an idle account saves up its CPU share."""

MAX_DEBT_SECONDS: Final = 5.0
"""The longest time for which past work can delay an account's next turn."""

SLOT_SECONDS: Final = 0.1
"""The time after which a call stops counting toward `Share.calls`.

A call that takes longer is waiting for a slow policy or for approvers, and does not keep the nodes busy.
"""

MAX_EVALUATING_BYTES: Final = 1024 * 1024
"""The maximum total size of one account's calls that wait for verdicts.

A voter refuses the calls that overflow its queue for the account, which is twice as large, or that expire in that
queue. Further calls therefore wait in the sidecar, where their permit request does not exist yet and cannot expire.
"""

MAX_EVALUATING_CALLS: Final = 128
"""The maximum number of one account's calls that wait for verdicts. It is the highest `permits.concurrency`."""

DEFAULT_OPEN_REQUESTS: Final = 1024
"""The default quota of one account's unanswered requests, including those that wait for approvers."""

MAX_OPEN_BYTES: Final = 32 * 1024 * 1024
"""The maximum total size of the bodies of one account's unanswered requests."""

MAX_IDLE_ACCOUNTS: Final = 4096
"""The number of accounts above which idle ones are forgotten. A gateway can name any number of agents."""


class Account:
    """The resources that one caller is using."""

    def __init__(self, share: Callable[[], Share]) -> None:
        self.open_requests = 0
        self.open_bytes = 0
        self.parsing = asyncio.Lock()
        """The lock that limits the account to one worker process at a time."""
        self._share = share
        self._paid_until = -math.inf
        self._turns = asyncio.Lock()
        self._slot_queue = asyncio.Lock()
        self._slots: set[object] = set()
        self._evaluating: dict[object, int] = {}
        """The size of each call that waits for verdicts, by its slot."""
        self._slot_freed = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether the account has neither unanswered requests nor debt."""
        return not self.open_requests and self._paid_until + ACTIVE_SECONDS < time.monotonic()

    def charge(self, cpu_seconds: float) -> None:
        """Add CPU time to the account's debt, which delays its next `turn`."""
        now = time.monotonic()
        start = max(self._paid_until, now - BURST_SECONDS)
        self._paid_until = min(start + cpu_seconds / self._share().cpu, now + MAX_DEBT_SECONDS)

    async def turn(self) -> None:
        """Wait until the account has no debt. Waiting tasks continue one at a time, in order."""
        async with self._turns:
            while (debt_seconds := self._paid_until - time.monotonic()) > 0:
                await asyncio.sleep(debt_seconds)

    @asynccontextmanager
    async def slot(self, size: int = 0) -> AsyncIterator[Callable[[], None]]:
        """Wait until the account may send another call of `size` bytes to the voters, and count that call.

        Yields:
            A function that stops counting the call, for a call that has its verdicts and waits for approvers.
        """
        slot = object()

        def release_slot() -> None:
            self._slots.discard(slot)
            self._slot_freed.set()

        def release_call() -> None:
            self._evaluating.pop(slot, None)
            self._slot_freed.set()

        async with self._slot_queue:
            while len(self._slots) >= self._share().calls or not self._voters_have_room(size):
                self._slot_freed.clear()
                await self._slot_freed.wait()
            await self.turn()
            self._slots.add(slot)
            self._evaluating[slot] = size
        timer = asyncio.get_running_loop().call_later(SLOT_SECONDS, release_slot)
        try:
            yield release_call
        finally:
            timer.cancel()
            release_slot()
            release_call()

    def _voters_have_room(self, size: int) -> bool:
        sizes = self._evaluating.values()
        return not sizes or (len(sizes) < MAX_EVALUATING_CALLS and sum(sizes) + size <= MAX_EVALUATING_BYTES)


class Accounts:
    """All accounts of one sidecar."""

    def __init__(self) -> None:
        self.unauthenticated = Account(lambda: UNAUTHENTICATED)
        """The account that all unauthenticated requests share. It never narrows the limits of the other accounts."""
        self.health = Account(lambda: UNAUTHENTICATED)
        """The account of unauthenticated health checks, so that they do not wait behind other requests."""
        self._accounts: dict[str, Account] = {}
        self._prune_above = MAX_IDLE_ACCOUNTS
        self._latest_name = ""
        self._latest_at = -math.inf
        self._other_at = -math.inf
        """The time of the latest request of any account other than `_latest_name`."""

    def use(self, name: str) -> Account:
        """Return the account with this name, and mark the account as active."""
        if name != self._latest_name:
            self._other_at = self._latest_at
            self._latest_name = name
        self._latest_at = time.monotonic()
        if name not in self._accounts:
            self._prune()
            self._accounts[name] = Account(lambda: self.share_of(name))
        return self._accounts[name]

    def share_of(self, name: str) -> Share:
        """Return the current limits of an account."""
        other_at = self._other_at if name == self._latest_name else self._latest_at
        return SHARED if time.monotonic() - other_at < ACTIVE_SECONDS else ALONE

    def _prune(self) -> None:
        if len(self._accounts) >= self._prune_above:
            self._accounts = {name: account for name, account in self._accounts.items() if not account.is_idle}
            self._prune_above = len(self._accounts) + MAX_IDLE_ACCOUNTS


@types.coroutine
def metered(work: Coroutine[Any, Any, T], charge: Callable[[float], None]) -> Generator[Any, Any, T]:
    """Await a coroutine, and report the CPU seconds of each of its steps to `charge`.

    Measuring the time, instead of estimating it from sizes, also covers inputs that are unexpectedly slow to process.
    """
    resume: Callable[[Any], Any] = work.send
    value: Any = None
    while True:
        started = time.thread_time()
        try:
            awaited = resume(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            charge(time.thread_time() - started)
        try:
            value = yield awaited
            resume = work.send
        except BaseException as error:  # Includes cancellation, which the coroutine must see.
            value = error
            resume = work.throw

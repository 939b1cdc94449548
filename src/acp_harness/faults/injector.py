"""Carries out a schedule: each fault at its time, watched while it lasts, healed at its end."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Final

from acp_harness.faults.cluster import ClusterUnderTest, Standing
from acp_harness.faults.fault import Fault, NotPossibleError
from acp_harness.faults.scenario import FaultLog, resolve_targets

OBSERVE_SECONDS: Final = 0.2

EFFECT_SECONDS: Final = 20.0
"""How much longer than planned a fault lasts if nothing, or not all, was seen of it. What is late here is a fault that
is to come, and nothing that the cluster has to do.
"""


class Imposer:
    """The faults of one run; `at_once` of the drawn ones may be there at a time."""

    def __init__(self, logs: Sequence[FaultLog], site: ClusterUnderTest, seed: int, at_once: int = 1) -> None:
        self.logs = logs
        self.active: dict[int, str] = {}
        self._site = site
        self._seed = seed
        self._at_once = at_once
        self._time_is_up = False
        self._healing = False
        self._tasks: list[asyncio.Task[None]] = []
        self._first_heights: dict[tuple[int, int], int] = {}
        """How far the record went when each coordinator was first seen."""

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._impose(log)) for log in self.logs]

    async def heal(self) -> None:
        """The time is up: wait until each fault with an end has had its time, then end the others that are
        not permanent. Raises what a fault raised.
        """
        self._time_is_up = True
        tasks = zip(self._tasks, self.logs, strict=True)
        await asyncio.gather(*(task for task, log in tasks if log.end_ms is not None))
        self._healing = True
        await asyncio.gather(*self._tasks)

    async def close(self) -> None:
        """Give up on what is still going on; the cluster is being torn down."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def hit(self, what: Callable[[Fault], bool]) -> frozenset[str]:
        return frozenset(voter for log in self.logs if what(log.fault) for voter in log.voters)

    async def _impose(self, log: FaultLog) -> None:
        site = self._site
        kind = log.fault.kind
        await self._wait_for_turn(log)
        seen = {other.fault.kind for other in self.logs if other.took_effect}
        if self._time_is_up and log.drawn and kind in seen:
            log.problem = "the time was up before it began"
            return
        draw = random.Random(f"fault {self._seed} {log.number}")
        before = await site.standing()
        log.voters = resolve_targets(log.fault.targets, site.voters, before.coordinator, draw)
        fault = log.fault.on(log, site, draw)
        log.began_ms = site.now_ms()
        self.active[log.number] = f"{kind} {', '.join(log.voters)}"
        site.say(f"{kind} begins: {', '.join(log.voters)}")
        try:
            await fault.begin()
            again = asyncio.create_task(fault.go_on())
            if not fault.instant:
                await self._last(fault, log, before)
            again.cancel()
            await asyncio.gather(again, return_exceptions=True)
            if not fault.permanent:
                await fault.end()
                log.ended_ms = site.now_ms()
        except NotPossibleError as error:
            log.problem = str(error)
        finally:
            self.active.pop(log.number, None)
        site.say(f"{kind} {'lasts' if fault.permanent else 'is over'}{log.problem and ': ' + log.problem}")

    async def _wait_for_turn(self, log: FaultLog) -> None:
        """Wait for its moment, and until those that were to be over by then are: else more voters would be
        down than the scenario means, where a restart takes long.
        """
        await asyncio.sleep(max(log.start_ms - self._site.now_ms(), 0) / 1000)
        before = [task for task, other in zip(self._tasks, self.logs, strict=True) if other.ends_before(log)]
        beside = self._at_once - 1 if log.drawn else 0
        if before[beside:]:
            await asyncio.wait(before[: len(before) - beside])

    async def _last(self, fault: Fault, log: FaultLog, before: Standing) -> None:
        """Watch a fault until its time is over, and on until it has shown and done what it is to do. One without an end
        lasts until everything is healed.
        """
        site = self._site
        lasts_ms = None if log.end_ms is None else log.end_ms - log.start_ms
        began_ms = site.awake_ms()
        over_ms: float | None = None
        shown_ms: float | None = None
        while True:
            await fault.observe()
            now_ms = site.awake_ms()
            if shown_ms is None and fault.is_complete:
                shown_ms = now_ms
            if over_ms is None and (self._healing if lasts_ms is None else now_ms >= began_ms + lasts_ms):
                over_ms = now_ms
            if over_ms is not None:
                if shown_ms is None:
                    is_over = now_ms >= over_ms + EFFECT_SECONDS * site.pace * 1000
                else:
                    is_late = now_ms >= shown_ms + (lasts_ms or 0) * site.pace
                    is_over = not fault.until_replaced or is_late or await self._is_replaced(before)
                if is_over:
                    return
            await asyncio.sleep(OBSERVE_SECONDS)

    async def _is_replaced(self, before: Standing) -> bool:
        """Whether another voter coordinates than before, and has added to the record."""
        now = await self._site.standing()
        return now.place != before.place and now.height > self._first_heights.setdefault(now.place, now.height)

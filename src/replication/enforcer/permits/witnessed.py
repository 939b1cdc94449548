"""What this process knows about the answers of humans that no ledger protects.

The store of calls can return to a snapshot, so it cannot show that an answer is unused. The ledger shows that for an
approval, from protocol 4 on. A confirmation never reaches the ledger, and is therefore valid only in the process that
has received it. Before protocol 4, the same holds for an approval, and the process must also watch for stops itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from replication._util.bounded import remember
from replication._util.limits import USES_VERSION
from replication._util.tasks import cancel_all
from replication._util.times import host_time_ms
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.store import KEEP_FINISHED_MS, StoredCall

MAX_WITNESSED: Final = 16_384
"""The number of remembered calls. A human must answer a forgotten call again."""

MAX_ATTEMPTS: Final = 4096
"""The number of remembered requests that were submitted to use one approval. Each can take a second or more."""

WATCH_SECONDS: Final = 0.25


class WitnessedCalls:
    """The stored calls whose answer is certainly unused, because this process would have seen its use.

    `PermitEnforcer` creates and closes one.
    """

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._calls: dict[str, deque[str]] = {}
        """The digests of the requests that have tried to use each call's approval, by `StoredCall.request`."""
        self._watched: dict[str, tuple[str, int]] = {}
        """Before protocol 4, the agent of each call and the time at which no answer can be valid any longer."""
        self._watcher: asyncio.Task[None] | None = None

    @property
    def has_ledger(self) -> bool:
        """Whether the cluster records the use of approvals, and remembers stops."""
        return self._gate.voters().rules.protocol_version >= USES_VERSION

    def __contains__(self, stored: StoredCall) -> bool:
        return stored.request in self._calls

    def add(self, stored: StoredCall) -> deque[str]:
        """Remember a call, and return the list of the attempts to use its approval."""
        attempts = self._calls.get(stored.request, deque(maxlen=MAX_ATTEMPTS))
        remember(self._calls, stored.request, attempts, MAX_WITNESSED)
        return attempts

    def forget(self, request: str) -> None:
        """Forget the call with this request digest, whose answer this process can then no longer use."""
        self._calls.pop(request, None)
        self._watched.pop(request, None)

    def watch(self, stored: StoredCall) -> None:
        """Before protocol 4, remember a call that is still unanswered, for as long as its agent may run."""
        if stored not in self and stored.permit is not None and not self.has_ledger:
            self.add(stored)
            agent = stored.permit.request.agent
            remember(self._watched, stored.request, (agent, stored.keep_until_ms - KEEP_FINISHED_MS), MAX_WITNESSED)
            if self._watcher is None or self._watcher.done():
                self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        while self._watched:
            await asyncio.sleep(WATCH_SECONDS)
            running = {
                agent for agent in {item[0] for item in self._watched.values()} if self._gate.check(agent).allowed
            }
            for request, (agent, end_ms) in list(self._watched.items()):
                if agent not in running or host_time_ms() > end_ms:
                    self.forget(request)

    async def close(self) -> None:
        """Stop watching."""
        await cancel_all([] if self._watcher is None else [self._watcher])

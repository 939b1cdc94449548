"""The enforcement point: the one place where a tool call gets a permit.

Every request for a permit goes through `PermitEnforcer.admit`:

```text
requested ─┬─ allowed
           ├─ denied
           ├─ limited ─── charged and allowed, or evaluated again
           └─ pending ─── see `enforcer.permits.pending`
```

A *limited* call falls under a limit, such as 1,000 euros a day, and may run once the cluster has *charged* it, which
means added it to the total. A *pending* call waits for a human.

Each evaluation uses a new random nonce. An allowed or denied call leaves no state behind.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from agent_consensus.calls import ToolCall
from replication.api.client.config import ClientConfig
from replication.api.client.transport import Transport
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.approvals import Approvals
from replication.enforcer.permits.feed import PendingCallFeed
from replication.enforcer.permits.pending import PendingCalls
from replication.enforcer.permits.refusals import failing_closed
from replication.enforcer.permits.requester import EPOCH_PAUSES, PermitRequester
from replication.enforcer.permits.store import STORE_FILE, CallState, CallStore
from replication.enforcer.permits.tracker import CallTracker
from replication.enforcer.permits.transport import PermitTransport
from replication.enforcer.permits.witnessed import WitnessedCalls
from replication.errors import PermitUnavailableError, ReplicationError
from replication.protocol.crypto.pki import identity_from_certificate
from replication.protocol.schema.tool_calls.permits import Permit
from replication.protocol.verify.genesis_file import known_epochs


class PermitEnforcer:
    """An enforcement point that requests permits from the voters, and uses each approval at most once.

    The sidecar creates one enforcer, and uses it on one event loop. It awaits `admit` for each tool call, and `close`
    when it stops.

    Args:
        directory: A cluster directory that contains a TLS certificate with the `enforcer` role.
        gate: The gate that provides agent statuses and the current voters.
        console: The base URL of the approvers' console, for the links of pending calls.
        is_replica: Whether this sidecar is one of several pods with the same name. Its directory is deleted with the
            pod, so `close` withdraws its pending calls.

    Attributes:
        requester: Asks the voters for verdicts, which is all that an allowed call needs.
        pending: The calls that wait for a human. The sidecar confirms and withdraws calls there.
        feed: Lists the pending calls and their decisions for the application.
        store: The file that contains the pending calls.

    Raises:
        OperatorError: The TLS certificate or key is missing or invalid.
        StorageError: The directory is not writable.
    """

    def __init__(self, directory: str | Path, gate: Gate, *, console: str = "", is_replica: bool = False) -> None:
        """Load the enforcer's TLS credentials, and open its store."""
        name, self._connections = self._connect(directory)
        self.gate = gate
        self.transport = PermitTransport(self._connections, gate.genesis.cluster)
        self._approvals = Approvals(self._connections, gate.genesis)
        self.store = self._open_store(directory)
        self._replica = self.store.replica_id() if is_replica else ""
        key = self.store.mask_key()
        self.requester = PermitRequester(name, self._replica, gate, self.transport, self._approvals, key)
        self._witnessed = WitnessedCalls(gate)
        self._tracker = CallTracker(gate, self.store, self._approvals, self._witnessed)
        self.feed = PendingCallFeed(gate, self.store, self._tracker, console)
        self.pending = PendingCalls(gate, self.store, self.requester, self._tracker, self.feed, self._witnessed)

    async def admit(
        self,
        call: ToolCall,
        wait_seconds: float = 0,
        *,
        on_pending: Callable[[], None] = lambda: None,
        before_use: Callable[[], object] = lambda: None,
    ) -> Permit:
        """Return the permit for a call that the voters allowed, or that approvers approved.

        Canceling this coroutine does not withdraw the call.

        Args:
            call: The tool call.
            wait_seconds: How long to wait for approvers.
            on_pending: A function that is called when the call has its verdicts and starts to wait for approvers.
            before_use: A function that can raise `PermitError` to keep an approval or a confirmation from being used.

        Raises:
            PermitError: The call must not run.
        """
        deadline = asyncio.get_running_loop().time() + wait_seconds
        is_waiting = deadline > asyncio.get_running_loop().time()
        # A host can learn of a restore or a clock repair just before the next status list arrives. The gate is closed
        # in between, which must not end a call that is willing to wait.
        for pause in EPOCH_PAUSES if is_waiting else ():
            repaired = 0
            with suppress(ReplicationError):
                repaired = self.gate.voters().repaired
            try:
                return await self._admit(call, deadline, on_pending, before_use, is_waiting=True)
            except PermitUnavailableError:
                with failing_closed(call):
                    if known_epochs(self.gate.genesis).latest.repaired <= repaired:
                        raise
            await asyncio.sleep(pause)
        return await self._admit(call, deadline, on_pending, before_use, is_waiting=is_waiting)

    async def _admit(
        self,
        call: ToolCall,
        deadline: float,
        on_pending: Callable[[], None],
        before_use: Callable[[], object],
        *,
        is_waiting: bool,
    ) -> Permit:
        with failing_closed(call):
            while True:  # A call starts over after a new hold, or when its record in the store has changed.
                stored = await self.pending.find(call)
                if stored is None or stored.state is CallState.FINISHED:
                    evaluation = await self.requester.evaluate(call, stored.proposal_id if stored else "")
                    if (permit := self.requester.finish(evaluation)) is not None:
                        await self.pending.end_step(call, stored)
                        return permit  # The voters have allowed the call. The rest is for calls that need a human.
                    if not call.is_resumable:
                        call = structs.replace(call, idempotency_key=secrets.token_hex(16))
                    stored = await self.pending.add(call, evaluation)
                elif stored.confirmed_by:
                    before_use()
                    if (permit := await self.pending.use_confirmation(call, stored)) is not None:
                        return permit
                    continue
                if stored is not None:
                    on_pending()
                    permit = await self.pending.await_decision(
                        call, stored, deadline, before_use, is_waiting=is_waiting
                    )
                    if permit is not None:
                        return permit

    async def close(self) -> None:
        """Close the connections to the voters. Pending calls stay pending, except those of a replica."""
        await self.feed.close()
        if self._replica:
            await self._tracker.withdraw_all()
        self.transport.close()
        await self._tracker.close()
        await self._witnessed.close()
        await self._approvals.close()
        await self._connections.close()
        self.store.close()

    def _connect(self, directory: str | Path) -> tuple[str, Transport]:
        """Return the enforcer's name and its connections to the voters."""
        config = ClientConfig.from_directory(directory, "enforcer")
        config.check()
        connections = Transport(replace(config, discover_voters=False))  # The status list provides the voters.
        return identity_from_certificate(config.certificate).name, connections

    def _open_store(self, directory: str | Path) -> CallStore:
        return CallStore(Path(directory) / STORE_FILE)

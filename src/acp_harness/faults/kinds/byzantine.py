"""The adapter that runs the simulator's Byzantine attacks inside a real node process.

An attack sits between the node and its peers, as it does in a simulation. It sees the messages that the node sends and
receives, modifies them, signs the result with the voter's real key, and sends additional messages.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from acp_harness.faults.testbed.control import ArmedFault, FaultControl
from acp_harness.simulation.attacks import ACT_US, ATTACKS, ByzantineBehavior
from acp_harness.simulation.coalition import Coalition
from replication.errors import ReplicationError
from replication.node.runtime.driver import Driver
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ordering.messages import Message, Proposed
from replication.protocol.schema.blocks import Commit, Prepare
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.signatures import Signed


class ByzantineNode(ByzantineBehavior):
    """A running node, presented to attacks through the interface of a simulated host.

    Attacks are written for the simulator, where they use three objects: their `Host`, its `Engine` (the clock) and its
    `World` (the whole cluster). A real process has none of them, so this object plays all three. Unlike a simulated
    world, it has only its own voter's key and the messages that this node has received.
    """

    def __init__(
        self,
        control: FaultControl,
        fault: ArmedFault,
        attacks: Sequence[str],
        seed: int,
        report_effect: Callable[[str], None],
    ) -> None:
        driver: Driver = control.driver
        core = driver.core

        # As the host. An attack calls `fire` to record that it took effect.
        self.core = core
        self.voter = core.voter
        self.endpoint = core.voter
        self.key = core.outbox._key
        self.seed = seed
        self.rng = random.Random(f"byzantine/{seed}/{self.voter}")
        self.local_ms = driver.clock
        self.fire = report_effect

        # As the engine, together with `now_us` and `after`.
        self.engine = self

        # As the world, together with `send` and `ask`. `simulation.host.Environment` describes that interface.
        self.world = self
        self.names = core.application.epoch.ids
        self.settings = core._settings
        self.genesis = core.genesis
        self.byzantine = frozenset({self.voter})
        self.keys = {self.voter: self.key}
        # The other voters run in other processes, so an attack that looks up their hosts finds none.
        self.by_voter = defaultdict[str, list[Any]](list)
        self.coalition = Coalition(self)  # type: ignore[arg-type]  # implements the members that a coalition uses

        self._driver = driver
        self._fault = fault
        self._control = control
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Future[None]] = set()
        self._next_us = 0
        """The earliest time at which an incoming vote may trigger the attacks again."""
        self.attacks = [ATTACKS[name](self) for name in attacks]
        self.disable_self_checks(core)
        self.after(self.rng.randint(*ACT_US), self._act_periodically)

    @property
    def now_us(self) -> int:
        return round(self._loop.time() * 1_000_000)

    def after(self, delay_us: int, call: Callable[..., None], *arguments: object) -> None:
        self._loop.call_later(delay_us / 1_000_000, call, *arguments)

    def send(self, _host: object, to: str, message: Message) -> None:
        self._control.send(to, message)

    def ask(self, _host: object, action: str, target: str, evidence: bytes) -> None:
        """Submit a proposal at this node without waiting for the result, as the simulator's `World.ask` does."""
        request_id = f"attack-{self.rng.randrange(2**48)}"
        signed, disclosure = split_evidence(action, evidence, self.rng.randbytes(16).hex())
        restriction = Restriction(deny=("send_*",)) if action == "restrict" else None
        proposal = Proposal(
            self.voter,
            request_id,
            action,
            target,
            evidence=signed,
            window_ms=2_000,
            expiry_ms=0,  # the longest that the ledger allows
            created_ms=self.local_ms(),
            restriction=restriction,
            repaired=self._driver.core.application.epoch.repaired,
        )

        async def propose() -> None:
            with suppress(ReplicationError):  # The attack does not depend on the proposal's outcome.
                await self._driver.ask(lambda ticket, _now_ms: self._driver.core.propose(ticket, proposal, disclosure))

        task = asyncio.ensure_future(propose())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def intercept_outgoing(self, to: str, message: Message) -> list[Message]:
        if isinstance(message, Proposed):
            self.coalition.keep(message.block)
        return super().intercept_outgoing(to, message)

    def intercept_incoming(self, sender: str, message: Message) -> bool:
        """Pass an incoming message to the attacks, and return whether the node should receive it.

        Some attacks apply only while a block is being voted on. That phase lasts a few milliseconds and the periodic
        timer would miss it, so incoming votes also trigger the attacks.
        """
        is_for_node = super().intercept_incoming(sender, message)
        is_vote = isinstance(message, Signed) and isinstance(message.record, Prepare | Commit)
        if is_vote and self.now_us >= self._next_us:
            self._next_us = self.now_us + ACT_US[1]
            self.act()
        return is_for_node

    def _act_periodically(self) -> None:
        if self._fault in self._control.armed:
            self.act()
            self.after(self.rng.randint(*ACT_US), self._act_periodically)

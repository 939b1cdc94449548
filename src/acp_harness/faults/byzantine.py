"""The places in a running node at which the armed faults are asked; and the node that lies.

The attacks of the simulator stand between the node and its peers as they do there: an attack sees what its voter sends
and receives, changes it, signs what it changed with the voter's real key, and sends more of its own. What leaves is
written down: the checks judge every statement that anybody could have seen.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partialmethod
from typing import TYPE_CHECKING, Any

from acp_harness.faults.instrumented_node import Control
from acp_harness.simulation.attacks import ACT_US, ATTACKS, Liar
from acp_harness.simulation.checkers import own_statement
from acp_harness.simulation.coalition import Cabal
from replication._util.codec import decode, encode
from replication.errors import ReplicationError
from replication.ledger.admission import split_evidence
from replication.node.core import Core
from replication.node.driver import Driver
from replication.node.peers import PeerConnections
from replication.node.rpc.peer_service import PeerService
from replication.ordering.messages import Message, Proposed
from replication.schema.records import Block, Commit, Prepare, Proposal, QuorumCertificate, Signed
from replication.storage.database import Store, Write

if TYPE_CHECKING:
    from acp_harness.faults.node_faults import InsideFault, Lying


class LyingNode(Liar):
    """The voter of a running node, as its attacks know it. It is its own world and clock: it knows what it has heard
    itself, and has its own key only.
    """

    def __init__(self, fault: Lying) -> None:
        driver: Driver = fault.control.driver
        core = driver.core
        self.engine = self.world = self
        self.core = core
        self.voter = core.voter
        self.endpoint = core.voter
        self.key = core._key
        self.names = core.application.epoch.ids
        self.settings = core._settings
        self.seed = fault.seed
        self.guilty = frozenset({self.voter})
        self.keys = {self.voter: self.key}
        self.genesis = core.genesis
        self.by_voter = defaultdict[str, list[Any]](list)
        self.rng = random.Random(f"lying/{fault.seed}/{self.voter}")
        self.local_ms = driver.clock
        self.fire = fault.tell
        self.cabal = Cabal(self)  # type: ignore[arg-type]  # as much of a world as it needs
        self._driver = driver
        self._fault = fault
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Future[None]] = set()
        self._next_us = 0
        self.attacks = [ATTACKS[name](self) for name in fault.attacks]
        self.lose_shame(core)
        self.after(self.rng.randint(*ACT_US), self._act_on)

    @property
    def now_us(self) -> int:
        return round(self._loop.time() * 1_000_000)

    def after(self, delay_us: int, call: Callable[..., None], *arguments: object) -> None:
        self._loop.call_later(delay_us / 1_000_000, call, *arguments)

    def send(self, _host: object, to: str, message: Message) -> None:
        self._fault.control.leave(to, message)

    def ask(self, _host: object, action: str, target: str, evidence: bytes) -> None:
        request_id = f"attack-{self.rng.randrange(2**48)}"
        signed, disclosure = split_evidence(action, evidence, self.rng.randbytes(16).hex())
        proposal = Proposal(self.voter, request_id, action, target, signed, 2_000, 0, self.local_ms())

        async def propose() -> None:
            with suppress(ReplicationError):  # what becomes of it is the cluster's concern
                await self._driver.ask(lambda ticket, _now_ms: self._driver.core.propose(ticket, proposal, disclosure))

        task = asyncio.ensure_future(propose())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def instead(self, to: str, message: Message) -> list[Message]:
        if isinstance(message, Proposed):
            self.cabal.keep(message.block)
        return super().instead(to, message)

    def hears(self, sender: str, message: Message) -> bool:
        """As in a simulation. Some attacks can lie only about a block that is being voted on, which takes a few
        milliseconds: what happens now and then would miss it.
        """
        is_for_node = super().hears(sender, message)
        is_vote = isinstance(message, Signed) and isinstance(message.record, Prepare | Commit)
        if is_vote and self.now_us >= self._next_us:
            self._next_us = self.now_us + ACT_US[1]
            self.act()
        return is_for_node

    def _act_on(self) -> None:
        if self._fault in self._fault.control.armed:
            self.act()
            self.after(self.rng.randint(*ACT_US), self._act_on)


def instead_of(owner: type, name: str) -> Callable[[Callable[..., Any]], None]:
    """Have the function below stand in the place of a method of the product, which it gets after the object."""
    return lambda function: setattr(owner, name, partialmethod(function, getattr(owner, name)))


def stand_between(control: Control) -> None:
    """Have all that the node writes, sends, hears and serves pass by here."""
    said: set[bytes] = set()
    send_now = PeerConnections.send

    def leave(to: str | None, message: Message) -> None:
        control.reach("before-send")
        own = own_statement(message, control.driver.core.voter)
        if own is not None and (line := encode(own)) not in said:
            said.add(line)
            control.write("said.jsonl", line)
        send_now(control.driver._connections, to, message)

    def armed() -> list[InsideFault]:
        return control.armed if control.driver is not None else []

    control.leave = leave

    @instead_of(Driver, "start")
    async def start(driver: Driver, method: Any) -> None:
        control.driver = driver
        await method(driver)

    @instead_of(Core, "receive")
    def receive(core: Core, method: Any, sender: str, message: Message, now_ms: int) -> None:
        if not any(fault.ignores(sender, message) for fault in armed()):
            method(core, sender, message, now_ms)

    @instead_of(PeerConnections, "send")
    def send(links: PeerConnections, _method: Any, to: str | None, message: Message) -> None:
        if not armed():
            leave(to, message)
            return
        for receiver in [to] if to is not None else list(links._streams):
            going = [message]
            for fault in armed():
                going = [changed for sent in going for changed in fault.outgoing(receiver, sent)]
            for sent in going:
                leave(receiver, sent)

    @instead_of(Store, "blocks")
    def blocks(store: Store, method: Any, from_height: int, max_bytes: int) -> list[tuple[bytes, bytes]]:
        page: list[tuple[bytes, bytes]] = method(store, from_height, max_bytes)
        for fault in armed():
            pairs = [(decode(block, Block), decode(proof, QuorumCertificate)) for block, proof in page]
            page = [(encode(block), encode(proof)) for block, proof in fault.serve(pairs)]
        return page

    @instead_of(Store, "write")
    def write(store: Store, method: Any, turn: Write) -> None:
        points = ["promise"] * ("signed" in turn.promises) + ["commit"] * bool(turn.committed)
        for point in points:
            control.reach(f"before-{point}")
        method(store, turn)
        for point in points:
            control.reach(f"after-{point}")

    @instead_of(PeerConnections, "fetch_blocks")
    async def fetch(links: PeerConnections, method: Any, peer: str, from_height: int) -> Any:
        page = await method(links, peer, from_height)
        if page[0]:
            control.reach("while-catching-up")
        return page

    @instead_of(PeerService, "fetch_blocks")
    async def serve(service: PeerService, method: Any, request: Any, context: Any) -> Any:
        control.reach("while-serving-blocks")
        return await method(service, request, context)

"""TCP proxies that make the connections between nodes as bad as a network can be, and the shapes that networks break
into.

Node A reaches B through the proxy of the link A -> B, because A's configuration says so (`[peers]`). All that
A sends to B travels on connections that A opened, so a link cut is A unheard by B; B is still heard by A.

It sees opaque bytes only: TLS is end to end. Whatever it does is what TCP under a bad network does to its
users: bytes come late, slowly, in bursts, or not at all, and connections break or hang; nothing is ever
changed, lost in the middle, or put in another order, since that would only test TLS.

A connection runs from the node that dialled (the source) to the one that listens (the target); *forward* is
what the source sends. Each direction is a pump: a reader that takes in bytes up to a bound, and a writer that
lets them go when their time has come.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise, permutations, product
from typing import Final, Self

from replication._util.addresses import split_address

CHUNK_BYTES: Final = 64 * 1024
HELD_BYTES: Final = 256 * 1024
"""How much a stalled direction takes in before the sender feels it: about what socket buffers hold."""

CLOG_BYTES: Final = 32 * 1024 * 1024
"""How much a clogged direction takes in, to let it go in one burst."""

CLIENTS: Final = "clients"
"""Where the links begin by which clients reach the voters."""

CONNECT_SECONDS: Final = 2.0
_LINGER_NONE: Final = struct.pack("ii", 1, 0)
"""SO_LINGER with zero seconds: closing sends RST."""


@dataclass(frozen=True, slots=True)
class Impairment:
    """What is wrong with a link. Everything at its default: nothing.

    `stall_forward`, `stall_backward`: bytes of this direction wait until it is over. `refuse`: connections are reset,
    open ones and new ones. `delay_ms` with up to `jitter_ms` more, for each chunk, never overtaking another.
    `bytes_per_second`: 0 for no limit. `loss_share`: the share of chunks that wait `loss_pause_ms` longer, as lost
    packets do. `clog`: a stalled direction takes in whatever comes, so that it leaves as one burst.
    """

    stall_forward: bool = False
    stall_backward: bool = False
    refuse: bool = False
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    bytes_per_second: float = 0.0
    loss_share: float = 0.0
    loss_pause_ms: float = 0.0
    clog: bool = False


def combine(impairments: Iterable[Impairment]) -> Impairment:
    """All of them at once: delays add up, of bandwidths the narrowest counts, and of all else the worst."""
    items = [asdict(item) for item in impairments] or [asdict(Impairment())]
    worst = {name: max(item[name] for item in items) for name in items[0]}
    delays = {name: sum(item[name] for item in items) for name in ("delay_ms", "jitter_ms")}
    rates = [item["bytes_per_second"] for item in items if item["bytes_per_second"]]
    return Impairment(**{**worst, **delays, "bytes_per_second": min(rates, default=0.0)})


@dataclass(slots=True, eq=False)
class _Pump:
    """One direction of one connection: chunks, and when each may leave; None is its end."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    forward: bool
    queue: asyncio.Queue[tuple[float, bytes] | None] = field(default_factory=asyncio.Queue)
    waiting_bytes: int = 0
    is_forgotten: bool = False
    line_free: float = 0.0
    last_due: float = 0.0
    has_room: asyncio.Event = field(default_factory=asyncio.Event)


class LinkProxy:
    """The directed link from `source` to `target`, listening on `port` of loopback once it is started. `counts` has its
    connections and bytes, and what the impairments did to them.
    """

    def __init__(self, source: str, target: str, upstream: tuple[str, int], seed: int = 0) -> None:
        self.upstream = upstream
        self.port = 0
        self.counts: Counter[str] = Counter()
        self.state = Impairment()
        self._imposed: dict[str, Impairment] = {}
        self._draw = random.Random(f"{seed} {source} {target}")
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.Task[None]] = set()
        self._pumps: set[_Pump] = set()
        self._flows = {forward: asyncio.Event() for forward in (True, False)}
        self._update()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=CHUNK_BYTES)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            for task in self._open:
                task.cancel()
            await asyncio.gather(*self._open, return_exceptions=True)
            await self._server.wait_closed()

    @property
    def waiting_bytes(self) -> int:
        """How many bytes are held back or under way now."""
        return sum(pump.waiting_bytes for pump in self._pumps)

    def impose(self, key: str, impairment: Impairment) -> None:
        """Make the link worse, in the name of `key`; a second time replaces the first."""
        self._imposed[key] = impairment
        self._update()

    def lift(self, key: str) -> None:
        if self._imposed.pop(key, None) is not None:
            self._update()

    def reset(self) -> None:
        """Break all open connections with RST, as a failed router does."""
        self.counts["broken"] += len(self._open)
        for task in self._open:
            task.cancel()

    def forget(self) -> None:
        """Have all open connections lead nowhere from now on, as a firewall does that was restarted: nobody is told,
        and new ones work.
        """
        self.counts["forgotten"] += len(self._open)
        for pump in self._pumps:
            pump.is_forgotten = True

    def _update(self) -> None:
        self.state = combine(self._imposed.values())
        if self.state.refuse:
            self.reset()
        for forward, stalls in ((True, self.state.stall_forward), (False, self.state.stall_backward)):
            if stalls:
                self._flows[forward].clear()
            else:
                self._flows[forward].set()
        for pump in self._pumps:
            pump.has_room.set()  # there may be more of it now

    async def _flowing(self) -> None:
        """Wait until both directions flow: news of a break would not come through either."""
        for flow in self._flows.values():
            await flow.wait()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is None or self.state.refuse:
            self.counts["refused"] += 1
            _abort(writer)
            return
        self._open.add(task)
        self.counts["connections"] += 1
        try:
            await self._connect(reader, writer)
        except asyncio.CancelledError:
            pass  # reset or stopped; the connection is broken below
        finally:
            self._open.discard(task)
            _abort(writer)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                far_reader, far_writer = await asyncio.open_connection(*self.upstream, limit=CHUNK_BYTES)
        except (OSError, TimeoutError):
            self.counts["unreachable"] += 1
            await self._flowing()
            return
        pumps = (_Pump(reader, far_writer, True), _Pump(far_reader, writer, False))
        self._pumps.update(pumps)
        tasks = [asyncio.ensure_future(work(pump)) for pump in pumps for work in (self._take_in, self._let_go)]
        try:
            # One direction may end before the other, but a broken one takes the whole connection along.
            await asyncio.gather(*tasks)
        except OSError:
            await self._flowing()
            if pumps[0].is_forgotten:
                await asyncio.Event().wait()  # the other end has to notice by itself
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._pumps.difference_update(pumps)
            _abort(far_writer)

    async def _take_in(self, pump: _Pump) -> None:
        """Read, and say when each chunk may go on."""
        while chunk := await pump.reader.read(CHUNK_BYTES):
            pump.queue.put_nowait((self._due(pump, len(chunk), asyncio.get_running_loop().time()), chunk))
            pump.waiting_bytes += len(chunk)
            while pump.waiting_bytes >= (CLOG_BYTES if self.state.clog else HELD_BYTES):
                pump.has_room.clear()
                await pump.has_room.wait()
        pump.queue.put_nowait(None)

    def _due(self, pump: _Pump, size: int, now: float) -> float:
        """When a chunk that came `now` may leave: after the line has carried it, and not before an earlier one."""
        state = self.state
        pump.line_free = max(now, pump.line_free)
        due = now
        if state.bytes_per_second:
            pump.line_free += size / state.bytes_per_second
            due = pump.line_free
        if state.delay_ms or state.jitter_ms:
            due += (state.delay_ms + self._draw.uniform(0, state.jitter_ms)) / 1000
        if state.loss_share and self._draw.random() < state.loss_share:
            due += state.loss_pause_ms / 1000
            self.counts["lost chunks"] += 1
        if due > now:
            self.counts["late chunks"] += 1
        pump.last_due = max(pump.last_due, due)
        return pump.last_due

    async def _let_go(self, pump: _Pump) -> None:
        """Write each chunk when its time has come and the direction is not stalled."""
        while (item := await pump.queue.get()) is not None:
            due, chunk = item
            await asyncio.sleep(due - asyncio.get_running_loop().time())
            if not self._flows[pump.forward].is_set():
                self.counts["stalled bytes"] += len(chunk)
                await self._flows[pump.forward].wait()
            pump.waiting_bytes -= len(chunk)
            pump.has_room.set()
            if pump.is_forgotten:
                self.counts["swallowed bytes"] += len(chunk)
                continue
            pump.writer.write(chunk)
            self.counts["bytes"] += len(chunk)
            await pump.writer.drain()
        if not pump.is_forgotten:
            with contextlib.suppress(OSError):
                pump.writer.write_eof()


def _abort(writer: asyncio.StreamWriter) -> None:
    """Break the connection at once. The other end sees a reset, if it has not ended it before."""
    with contextlib.suppress(OSError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NONE)
    writer.transport.abort()


# ----------------------------------------------------------------------------------------------- all links of a cluster

Pair = tuple[str, str]
"""A directed link: source, target."""


class Links:
    """The proxies between all voters, and from clients to each, while it is entered: on loopback, on ports that the
    system chooses. `addresses` are where the voters really listen, ``host:port`` by id.
    """

    def __init__(self, addresses: Mapping[str, str], seed: int) -> None:
        self.proxies = {
            (source, target): LinkProxy(source, target, split_address(addresses[target]), seed)
            for source, target in (*permutations(addresses, 2), *product([CLIENTS], addresses))
        }

    async def __aenter__(self) -> Self:
        for proxy in self.proxies.values():
            await proxy.start()
        return self

    async def __aexit__(self, *_details: object) -> None:
        await asyncio.gather(*(proxy.stop() for proxy in self.proxies.values()))

    def peers_of(self, voter: str) -> dict[str, str]:
        """Where a voter finds the others: `[peers]` in its configuration. Where clients do, for `CLIENTS`."""
        return {
            target: f"127.0.0.1:{proxy.port}" for (source, target), proxy in self.proxies.items() if source == voter
        }

    def impose(self, key: str, pairs: Iterable[Pair], impairment: Impairment) -> None:
        for pair in pairs:
            self.proxies[pair].impose(key, impairment)

    def lift(self, key: str) -> None:
        for proxy in self.proxies.values():
            proxy.lift(key)

    def reset(self, pairs: Iterable[Pair]) -> None:
        for pair in pairs:
            self.proxies[pair].reset()

    def forget(self, pairs: Iterable[Pair]) -> None:
        for pair in pairs:
            self.proxies[pair].forget()

    def counts(self, pairs: Iterable[Pair]) -> Counter[str]:
        return sum((self.proxies[pair].counts for pair in pairs), Counter())


def links_of(voters: Sequence[str], hit: Sequence[str], direction: str) -> list[Pair]:
    """The links between the voters `hit` and everybody: "outgoing", "incoming" or "both"."""
    return [
        (source, target)
        for source, target in permutations(voters, 2)
        if (source in hit and direction != "incoming") or (target in hit and direction != "outgoing")
    ]


def shape_cuts(shape: str, voters: Sequence[str], hit: Sequence[str], draw: random.Random) -> list[Pair]:
    """The directed links that are cut when the network has this shape.

    * isolate: the voters `hit` from all others (those are still together).
    * halves: two sides as equal as can be, drawn; of an odd number, the smaller side has the first voter
      `hit`.
    * ring: everybody hears only its two neighbors, in an order that is drawn.
    * bridge: two sides that only the first voter `hit` can speak to.
    * chain: as ring, but open, so that news must travel from end to end.
    """
    order = list(voters)
    draw.shuffle(order)
    if shape == "isolate":
        return _between(hit, [voter for voter in voters if voter not in hit])
    if shape == "halves":
        order.sort(key=lambda voter: voter not in hit)
        return _between(order[: len(order) // 2], order[len(order) // 2 :])
    if shape == "bridge":
        rest = [voter for voter in order if voter != hit[0]]
        return _between(rest[: len(rest) // 2], rest[len(rest) // 2 :])
    near = set(pairwise([*order, order[0]] if shape == "ring" else order))
    return [(one, other) for one, other in permutations(voters, 2) if not {(one, other), (other, one)} & near]


def _between(side: Sequence[str], other: Sequence[str]) -> list[Pair]:
    """All links from one side to another, and back."""
    return [pair for one, two in product(side, other) for pair in ((one, two), (two, one))]

"""TCP proxies that impair the links between nodes, and the topologies of network partitions.

Node A reaches node B through the proxy for the link A -> B, which is set in the `[peers]` table of A's configuration. A
sends to B only on connections that A opened, so cutting that link stops A's messages to B but not B's messages to A.

TLS is end to end, so a proxy sees only opaque bytes. It reproduces what applications see of TCP on a bad network: bytes
arrive late, slowly, in bursts or never, and connections reset or hang. It never modifies, omits or reorders bytes
within a stream, because that would only test TLS.

A connection runs from the source, which dialed, to the target, which listens. The forward direction is from source to
target. Each direction is a pump: a reader that buffers chunks up to a limit, and a writer that delivers each chunk when
it is due.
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
STALL_BUFFER_BYTES: Final = 256 * 1024
"""The amount that a stalled direction buffers before the sender blocks, similar to the size of socket buffers."""

CLOG_BUFFER_BYTES: Final = 32 * 1024 * 1024
"""The amount that a clogged direction buffers for delivery in one burst."""

CLIENTS: Final = "clients"
"""The source name of the links from the workload's clients to the nodes."""

CONNECT_SECONDS: Final = 2.0
_LINGER_NONE: Final = struct.pack("ii", 1, 0)
"""The SO_LINGER value with a zero timeout, which makes `close` send a TCP reset."""


@dataclass(frozen=True, slots=True)
class Impairment:
    """The degradation of a proxied link. The default values describe a healthy link.

    Attributes:
        stall_forward: Whether bytes from the source are held back.
        stall_backward: Whether bytes from the target are held back.
        refuse: Whether existing and new connections are reset.
        delay_ms: The fixed delay of each chunk.
        jitter_ms: The maximum additional random delay of each chunk. Chunks are never reordered.
        bytes_per_second: The bandwidth limit, or 0 for no limit.
        loss_fraction: The fraction of chunks that are treated as lost and retransmitted.
        retransmit_ms: The additional delay of a lost chunk.
        clog: Whether a stalled direction buffers up to `CLOG_BUFFER_BYTES` for delivery in one burst.
    """

    stall_forward: bool = False
    stall_backward: bool = False
    refuse: bool = False
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    bytes_per_second: float = 0.0
    loss_fraction: float = 0.0
    retransmit_ms: float = 0.0
    clog: bool = False


def combine(impairments: Iterable[Impairment]) -> Impairment:
    """Combine impairments by summing the delays, taking the lowest bandwidth, and taking the worst of other values."""
    items = [asdict(item) for item in impairments] or [asdict(Impairment())]
    worst = {name: max(item[name] for item in items) for name in items[0]}
    delays = {name: sum(item[name] for item in items) for name in ("delay_ms", "jitter_ms")}
    rates = [item["bytes_per_second"] for item in items if item["bytes_per_second"]]
    return Impairment(**{**worst, **delays, "bytes_per_second": min(rates, default=0.0)})


@dataclass(slots=True, eq=False)
class _Pump:
    """One direction of a proxied connection. Its queue has (due time, chunk) pairs, and None at the end."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    forward: bool
    queue: asyncio.Queue[tuple[float, bytes] | None] = field(default_factory=asyncio.Queue)
    waiting_bytes: int = 0
    is_stale: bool = False
    """Whether the connection silently discards all traffic (see `LinkProxy.make_stale`)."""
    link_free_at: float = 0.0
    """The time by which the earlier chunks will have passed the bandwidth limit."""
    last_due: float = 0.0
    """The delivery time of the latest chunk, which no later chunk may overtake."""
    has_room: asyncio.Event = field(default_factory=asyncio.Event)


class LinkProxy:
    """A TCP proxy for the directed link from `source` to `target`.

    After `start`, the proxy listens on the loopback `port`. `counts` has counters for connections, bytes and the
    effects of impairments.
    """

    def __init__(self, source: str, target: str, upstream: tuple[str, int], seed: int = 0) -> None:
        self.upstream = upstream
        self.port = 0
        self.counts: Counter[str] = Counter()
        self.state = Impairment()
        self._impairments: dict[str, Impairment] = {}
        self._rng = random.Random(f"{seed} {source} {target}")
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.Task[None]] = set()
        self._pumps: set[_Pump] = set()
        self._flows = {forward: asyncio.Event() for forward in (True, False)}
        """For each direction (True is forward), an event that is set unless that direction is stalled."""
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
        """The number of bytes that the proxy has read but not yet delivered."""
        return sum(pump.waiting_bytes for pump in self._pumps)

    def impair(self, key: str, impairment: Impairment) -> None:
        """Apply an impairment, replacing any earlier impairment with the same key."""
        self._impairments[key] = impairment
        self._update()

    def restore(self, key: str) -> None:
        """Remove the impairment with the given key, if there is any."""
        if self._impairments.pop(key, None) is not None:
            self._update()

    def reset(self) -> None:
        """Abort all open connections with a TCP reset."""
        self.counts["broken"] += len(self._open)
        for task in self._open:
            task.cancel()

    def make_stale(self) -> None:
        """Silently discard all further traffic on the open connections. New connections are unaffected."""
        self.counts["forgotten"] += len(self._open)
        for pump in self._pumps:
            pump.is_stale = True

    def _update(self) -> None:
        self.state = combine(self._impairments.values())
        if self.state.refuse:
            self.reset()
        for forward, stalls in ((True, self.state.stall_forward), (False, self.state.stall_backward)):
            if stalls:
                self._flows[forward].clear()
            else:
                self._flows[forward].set()
        for pump in self._pumps:
            pump.has_room.set()  # The buffer limit may have increased.

    async def _wait_until_unstalled(self) -> None:
        """Wait until neither direction is stalled, because a stalled link would not deliver a reset either."""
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
            pass  # The proxy was reset or stopped. The connection is aborted below.
        finally:
            self._open.discard(task)
            _abort(writer)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                far_reader, far_writer = await asyncio.open_connection(*self.upstream, limit=CHUNK_BYTES)
        except (OSError, TimeoutError):
            self.counts["unreachable"] += 1
            await self._wait_until_unstalled()
            return
        pumps = (_Pump(reader, far_writer, True), _Pump(far_reader, writer, False))
        self._pumps.update(pumps)
        tasks = [
            asyncio.ensure_future(work(pump)) for pump in pumps for work in (self._read_chunks, self._write_chunks)
        ]
        try:
            # One direction may close before the other, but an error in either direction ends the connection.
            await asyncio.gather(*tasks)
        except OSError:
            await self._wait_until_unstalled()
            if pumps[0].is_stale:
                await asyncio.Event().wait()  # The remaining endpoint must detect the dead connection itself.
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._pumps.difference_update(pumps)
            _abort(far_writer)

    async def _read_chunks(self, pump: _Pump) -> None:
        """Read chunks and queue each with its due time, pausing while the buffer is full."""
        while chunk := await pump.reader.read(CHUNK_BYTES):
            pump.queue.put_nowait((self._due(pump, len(chunk), asyncio.get_running_loop().time()), chunk))
            pump.waiting_bytes += len(chunk)
            while pump.waiting_bytes >= (CLOG_BUFFER_BYTES if self.state.clog else STALL_BUFFER_BYTES):
                pump.has_room.clear()
                await pump.has_room.wait()
        pump.queue.put_nowait(None)

    def _due(self, pump: _Pump, size: int, now: float) -> float:
        """Return the delivery time of a chunk that arrived at `now`, which is never before that of an earlier chunk."""
        state = self.state
        pump.link_free_at = max(now, pump.link_free_at)
        due = now
        if state.bytes_per_second:
            pump.link_free_at += size / state.bytes_per_second
            due = pump.link_free_at
        if state.delay_ms or state.jitter_ms:
            due += (state.delay_ms + self._rng.uniform(0, state.jitter_ms)) / 1000
        if state.loss_fraction and self._rng.random() < state.loss_fraction:
            due += state.retransmit_ms / 1000
            self.counts["lost chunks"] += 1
        if due > now:
            self.counts["late chunks"] += 1
        pump.last_due = max(pump.last_due, due)
        return pump.last_due

    async def _write_chunks(self, pump: _Pump) -> None:
        """Deliver each queued chunk once it is due and its direction is not stalled."""
        while (item := await pump.queue.get()) is not None:
            due, chunk = item
            await asyncio.sleep(due - asyncio.get_running_loop().time())
            if not self._flows[pump.forward].is_set():
                self.counts["stalled bytes"] += len(chunk)
                await self._flows[pump.forward].wait()
            pump.waiting_bytes -= len(chunk)
            pump.has_room.set()
            if pump.is_stale:
                self.counts["swallowed bytes"] += len(chunk)
                continue
            pump.writer.write(chunk)
            self.counts["bytes"] += len(chunk)
            await pump.writer.drain()
        if not pump.is_stale:
            with contextlib.suppress(OSError):
                pump.writer.write_eof()


def _abort(writer: asyncio.StreamWriter) -> None:
    """Close a connection immediately with a TCP reset."""
    with contextlib.suppress(OSError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NONE)
    writer.transport.abort()


# ----------------------------------------------------------------------------------------------- all links of a cluster

Pair = tuple[str, str]
"""A directed link, as (source, target)."""


class Links:
    """An async context manager that runs a proxy between each pair of nodes, and from the clients to each node.

    Args:
        addresses: The real `host:port` of each node, by voter ID.
        seed: The seed for random delays and losses.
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
        """Return the proxy addresses through which a voter, or `CLIENTS`, reaches the other nodes."""
        return {
            target: f"127.0.0.1:{proxy.port}" for (source, target), proxy in self.proxies.items() if source == voter
        }

    def impair(self, key: str, pairs: Iterable[Pair], impairment: Impairment) -> None:
        """Apply an impairment to the given links under `key`."""
        for pair in pairs:
            self.proxies[pair].impair(key, impairment)

    def restore(self, key: str) -> None:
        """Remove the impairment with the given key from all links."""
        for proxy in self.proxies.values():
            proxy.restore(key)

    def reset(self, pairs: Iterable[Pair]) -> None:
        """Abort all open connections on the given links."""
        for pair in pairs:
            self.proxies[pair].reset()

    def make_stale(self, pairs: Iterable[Pair]) -> None:
        """Silently discard all further traffic on the open connections of the given links."""
        for pair in pairs:
            self.proxies[pair].make_stale()

    def counts(self, pairs: Iterable[Pair]) -> Counter[str]:
        """Return the sum of the given links' counters."""
        return sum((self.proxies[pair].counts for pair in pairs), Counter())


def links_touching(voters: Sequence[str], selected: Sequence[str], direction: str) -> list[Pair]:
    """Return the "outgoing" or "incoming" links of the selected voters, or "both"."""
    return [
        (source, target)
        for source, target in permutations(voters, 2)
        if (source in selected and direction != "incoming") or (target in selected and direction != "outgoing")
    ]


def partition_links(shape: str, voters: Sequence[str], selected: Sequence[str], rng: random.Random) -> list[Pair]:
    """Return the directed links to cut for a partition of the given shape.

    * isolate: The selected voters are separated from all other voters.
    * halves: The voters form two random halves. The first half, which is never the larger, is filled with selected
      voters first.
    * bridge: The other voters form two groups, which are connected only through the first selected voter.
    * ring: Each voter reaches only its two neighbors in a random cyclic order.
    * chain: Like ring, but the first and last voters are not connected.
    """
    order = list(voters)
    rng.shuffle(order)
    if shape == "isolate":
        return _between(selected, [voter for voter in voters if voter not in selected])
    if shape == "halves":
        order.sort(key=lambda voter: voter not in selected)
        return _between(order[: len(order) // 2], order[len(order) // 2 :])
    if shape == "bridge":
        rest = [voter for voter in order if voter != selected[0]]
        return _between(rest[: len(rest) // 2], rest[len(rest) // 2 :])
    neighbors = set(pairwise([*order, order[0]] if shape == "ring" else order))
    return [
        (source, target)
        for source, target in permutations(voters, 2)
        if not {(source, target), (target, source)} & neighbors
    ]


def _between(side: Sequence[str], other: Sequence[str]) -> list[Pair]:
    """Return all links between two groups of voters, in both directions."""
    return [pair for left, right in product(side, other) for pair in ((left, right), (right, left))]

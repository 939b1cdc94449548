"""Malicious clients and voters that flood one node from a separate process until they are terminated.

    python -m tests.support.node.floods KIND CLUSTER_DIR [--node node-1]

The program prints `started` when the flood is running. On SIGTERM, it prints the counts of the node's responses as one
line of JSON. A malicious voter uses the keys of the cluster's last node, which must be stopped.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import ssl
import subprocess
import sys
import time
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import grpc
from tests.support.node.http2 import Connection, tls_context
from tests.support.protocol.certificates import issue

from acp_harness.simulation.enumeration import TRIAL, Offers, Sends, max_bytes_of
from acp_harness.simulation.message_generator import EVIDENCE_SIZE_BYTES, EXPENSIVE_JSON, MessageGenerator
from acp_harness.simulation.signatures import fast_signatures
from replication._util.codec import encode
from replication.api.key_proofs import CHALLENGE_KEY, HELLO_KEY, SIGNATURE_KEY, metadata_value
from replication.node.runtime.peers import EXCHANGE_PATH, HEIGHT_BYTES, HEIGHT_KEY, frame_of
from replication.node.setup.voter_keys import VoterKeys
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role, server_name
from replication.protocol.ordering.messages import Heartbeat, LastSigned, TimeoutMessage, read_message
from replication.protocol.schema.blocks import Prepare, Suspect, Timeout
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.signatures import Signable, Signed
from replication.protocol.verify.genesis_file import load_genesis
from replication.v1 import audit_pb2, peer_pb2, voting_pb2

VOTING: Final = "/replication.v1.VotingService/"
PEER: Final = "/replication.v1.PeerService/"
OVERSIZE_BYTES: Final = 5 * 1024 * 1024
CONCURRENCY: Final = 32
"""The number of concurrent calls in a flood."""


@dataclass
class Attacker:
    """An attacker who has a node's address, the client keys and the keys of one voter."""

    directory: Path
    node: str
    answers: Counter[str] = field(default_factory=Counter)
    place: int = -1
    """The index of the compromised voter."""

    @property
    def genesis(self) -> Genesis:
        return genesis_of(self.directory)

    @property
    def voter(self) -> str:
        """The ID of the compromised voter."""
        return self.genesis.epoch.ids[self.place]

    @property
    def key(self) -> SigningKey:
        return key_of(self.directory / self.voter)

    @property
    def address(self) -> str:
        voter = self.genesis.epoch.get(self.node)
        assert voter is not None
        return voter.address

    def keys(self, name: str = "") -> VoterKeys:
        """Return the compromised voter's key, for use under its own name or another."""
        return VoterKeys(self.genesis.cluster, name or self.voter, self.key, lambda: self.genesis.epoch)

    def hello(self, name: str = "") -> Any:
        """Return the metadata that proves the compromised voter's key on a channel of the role "voter"."""
        certificate = (self.directory / self.voter / "tls" / "node.crt").read_bytes()
        return ((HELLO_KEY, self.keys(name).hello(self.node, certificate)),)

    def channel(self, role: str = "operator") -> grpc.aio.Channel:
        """Open a new connection with the TLS certificate of a client role, of the voter, or with no certificate."""
        stems = {"anonymous": None, "voter": self.directory / self.voter / "tls" / "node"}
        stem = stems.get(role, self.directory / "clients" / role)
        pair = () if stem is None else tuple(stem.with_suffix(suffix).read_bytes() for suffix in (".key", ".crt"))
        credentials = grpc.ssl_channel_credentials((self.directory / "ca" / "ca.crt").read_bytes(), *pair)
        options = [
            ("grpc.ssl_target_name_override", server_name(self.node)),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_send_message_length", -1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.initial_reconnect_backoff_ms", 50),
            ("grpc.max_reconnect_backoff_ms", 100),
        ]
        return grpc.aio.secure_channel(self.address, credentials, options=options)

    def tls(self, role: str) -> ssl.SSLContext:
        """Return a TLS context for a raw connection as a client with the given role.

        Each flood uses a different client name. Otherwise, the node would disconnect a flood because of the calls that
        the previous flood canceled.
        """
        ca_certificate, key = ((self.directory / "ca" / name).read_bytes() for name in ("ca.crt", "ca.key"))
        return tls_context(*issue(ca_certificate, key, self.genesis.cluster, Role(role), f"flood-{os.getpid()}"))

    async def note(self, call: Awaitable[Any]) -> str:
        """Await a call, count its status code, and return the code."""
        try:
            await call
            code = "OK"
        except grpc.aio.AioRpcError as error:
            # gRPC's stream limit causes HTTP/2 error 7, which gRPC reports as UNAVAILABLE as if the node were down.
            code = "REFUSED_STREAM" if "RST_STREAM with error code 7)" in str(error.details()) else error.code().name
        self.answers[code] += 1
        return code


@lru_cache
def genesis_of(directory: Path) -> Genesis:
    return load_genesis(directory / "genesis.json")


@lru_cache
def key_of(node_dir: Path) -> SigningKey:
    return SigningKey.load(node_dir / "keys" / "signing.pem")


async def calls(attacker: Attacker, path: str, body: bytes, role: str = "operator", workers: int = CONCURRENCY) -> None:
    """Repeat one call indefinitely from several concurrent workers."""
    async with attacker.channel(role) as channel:
        call: Any = channel.unary_unary(path)

        async def worker() -> None:
            while True:
                await attacker.note(call(body, timeout=10))

        await asyncio.gather(*(worker() for _ in range(workers)))


async def oversize(attacker: Attacker) -> None:
    """Send requests that exceed the maximum message size."""
    await calls(attacker, f"{VOTING}Propose", b"\x00" * OVERSIZE_BYTES)


async def malformed(attacker: Attacker) -> None:
    """Send requests that are not valid protobuf."""
    await calls(attacker, f"{VOTING}Propose", b"\xff" * 2_000)


async def propose(attacker: Attacker) -> None:
    """Send proposals as fast as the node responds, half of them with wrong field types or unknown fields."""
    async with attacker.channel() as channel:
        call: Any = channel.unary_unary(f"{VOTING}Propose")

        async def worker(number: int) -> None:
            for count in range(10**9):
                name = f"flood-{os.getpid()}-{number}-{count}"
                # Use a new agent each time, because the node could reject a repeated restriction at a lower cost.
                request = voting_pb2.ProposeRequest(request_id=name, action="restrict", target=name.ljust(200, "x"))
                request.restriction.deny.append("*")
                body = request.SerializeToString()
                if count % 2:
                    body += b"\x0a\x02{}" if count % 4 == 1 else b"\xa2\x06\x03abc\x18\x05"
                await attacker.note(call(body, timeout=10))

        await asyncio.gather(*(worker(number) for number in range(2 * CONCURRENCY)))


async def evidence(attacker: Attacker) -> None:
    """Send evidence that is expensive to parse, in proposals that are then rejected and therefore use no quota."""
    text = EXPENSIVE_JSON["of large numbers"](EVIDENCE_SIZE_BYTES).decode()
    request = voting_pb2.ProposeRequest(request_id="dear", action="unheard-of", evidence_json=text)
    await calls(attacker, f"{VOTING}Propose", request.SerializeToString())


async def shared(attacker: Attacker) -> None:
    """Send full shared calls: of retries, which use no quota, of rejected proposals, and of expensive evidence."""
    text = EXPENSIVE_JSON["of large numbers"](EVIDENCE_SIZE_BYTES // 20).decode()
    retry = voting_pb2.ProposeRequest(request_id=f"flood-{os.getpid()}", action="escalate")
    dear = voting_pb2.ProposeRequest(request_id=f"dear-{os.getpid()}", action="escalate", evidence_json=text)
    rejected = voting_pb2.ProposeRequest(request_id="rejected", action="unheard-of")
    mixes = [retry] * 64, [retry] + [rejected] * 63, [dear] * 64
    bodies = (voting_pb2.ProposeManyRequest(requests=[item.SerializeToString() for item in mix]) for mix in mixes)
    await asyncio.gather(
        *(calls(attacker, f"{VOTING}ProposeMany", body.SerializeToString(), workers=4) for body in bodies)
    )


async def watch(attacker: Attacker) -> None:
    """Open thousands of watch streams on several connections, and stop reading them."""
    async with contextlib.AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(attacker.channel("viewer")) for _ in range(4)]
        body = voting_pb2.WatchRequest().SerializeToString()

        async def worker(channel: grpc.aio.Channel) -> None:
            method: Any = channel.unary_stream(f"{VOTING}Watch")
            while True:
                call = method(body)
                try:
                    if await call.read() is grpc.aio.EOF:
                        await asyncio.sleep(0.5)
                    else:
                        attacker.answers["STREAM"] += 1
                        await asyncio.sleep(3600)
                except grpc.aio.AioRpcError as error:
                    attacker.answers[error.code().name] += 1
                    await asyncio.sleep(0.5)

        await asyncio.gather(*(worker(channels[number % 4]) for number in range(2_400)))


async def reopened(attacker: Attacker, hold: Callable[[], Awaitable[object]]) -> None:
    """Keep hundreds of connections open by reopening each closed connection.

    `hold` opens one connection and returns when the node closes it.
    """

    async def worker() -> None:
        while True:
            try:
                await hold()
            except ConnectionResetError:  # The node closed the connection during the handshake.
                attacker.answers["CLOSED_BY_NODE"] += 1
                await asyncio.sleep(0.2)
            except OSError as error:
                attacker.answers[type(error).__name__] += 1
                await asyncio.sleep(0.2)
            else:
                attacker.answers["CLOSED_BY_NODE"] += 1

    await asyncio.gather(*(worker() for _ in range(600)))


async def strangers(attacker: Attacker) -> None:
    """Open 300 connections per second that send nothing and stay open until the node closes them."""
    host, _, port = attacker.address.rpartition(":")

    async def hold() -> None:
        reader, writer = await asyncio.open_connection(host, int(port))
        attacker.answers["OPENED"] += 1
        with contextlib.suppress(OSError):
            await reader.read()
        writer.close()
        attacker.answers["CLOSED_BY_NODE"] += 1

    async with asyncio.TaskGroup() as tasks:
        while True:
            for _ in range(30):
                tasks.create_task(hold())
            await asyncio.sleep(0.1)


async def handshakes(attacker: Attacker) -> None:
    """Start TLS handshakes, and continue each handshake at two bytes per second."""
    host, _, port = attacker.address.rpartition(":")

    async def hold() -> None:
        reader, writer = await asyncio.open_connection(host, int(port))
        attacker.answers["OPENED"] += 1
        with contextlib.suppress(OSError):
            writer.write(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
            waiting = asyncio.ensure_future(reader.read())
            while not waiting.done():
                await asyncio.sleep(0.5)
                writer.write(b"\x00")
            await waiting
            writer.close()

    await reopened(attacker, hold)


async def anonymous(attacker: Attacker) -> None:
    """Perform full TLS handshakes without a client certificate."""

    async def worker() -> None:
        while True:
            async with attacker.channel("anonymous") as channel:
                call: Any = channel.unary_unary("/replication.v1.AuditService/GetHead")
                await attacker.note(call(b"", timeout=2))

    await asyncio.gather(*(worker() for _ in range(8)))


async def idle(attacker: Attacker) -> None:
    """Hold connections open with a viewer's TLS certificate, without making calls."""
    context = attacker.tls("viewer")

    async def hold() -> None:
        connection = await Connection.open(attacker.address, context)
        attacker.answers["OPENED"] += 1
        await connection.run()

    await reopened(attacker, hold)


async def pages(attacker: Attacker) -> None:
    """Request the largest page of audit entries repeatedly."""
    request = audit_pb2.ListEntriesRequest(page_size=500)
    await calls(attacker, "/replication.v1.AuditService/ListEntries", request.SerializeToString(), "viewer")


async def dropped(attacker: Attacker) -> None:
    """Start calls and cancel them immediately, and reconnect whenever the node closes the connection."""
    context = attacker.tls("viewer")

    async def worker() -> None:
        while True:
            connection = await Connection.open(attacker.address, context)
            running = asyncio.ensure_future(connection.run())
            while not running.done():
                for _ in range(50):
                    connection.cancel(connection.call("/replication.v1.AuditService/GetHead", b""))
                attacker.answers["BEGUN"] += 50
                await asyncio.sleep(0.01)
            attacker.answers["CLOSED_BY_NODE"] += 1

    await asyncio.gather(*(worker() for _ in range(4)))


async def unread(attacker: Attacker) -> None:
    """Request 1,000 pages of audit entries, and never read the responses."""
    request = audit_pb2.ListEntriesRequest(page_size=500).SerializeToString()
    connections = [await Connection.open(attacker.address, attacker.tls("viewer"), 0) for _ in range(5)]
    running = [asyncio.ensure_future(connection.run()) for connection in connections]
    for number in range(1_000):
        connections[number % 5].call("/replication.v1.AuditService/ListEntries", request)
    await asyncio.sleep(2)  # Give the node time to receive the requests.
    attacker.answers["ASKED"] += 1_000
    await asyncio.gather(*running)


async def incomplete(attacker: Attacker) -> None:
    """Start hundreds of 4 MB requests and send as much as flow control allows, but never the last byte."""
    connections = [await Connection.open(attacker.address, attacker.tls("viewer")) for _ in range(2)]
    running = [asyncio.ensure_future(connection.run()) for connection in connections]
    for connection in connections:
        for _ in range(200):
            connection.call("/replication.v1.AuditService/GetHead", b"x", announced=4_000_000)
    for _ in range(40):
        for connection in connections:
            for stream, window in connection.stream_windows.items():
                size = min(window, connection.connection_window, 100_000)
                if size > 0 and stream not in connection.ended:
                    connection.send(stream, bytes(size))
        await asyncio.sleep(0.05)
    attacker.answers["SENT"] += 1
    await asyncio.gather(*running)


async def fetch(attacker: Attacker) -> None:
    """Fetch blocks from extreme heights."""
    async with attacker.channel("voter") as channel:
        call: Any = channel.unary_unary(f"{PEER}FetchBlocks")
        hello = attacker.hello()

        async def worker() -> None:
            while True:
                for height in (0, 1, 2**53, 2**63 - 1, 2**63, 2**64 - 1):
                    request = peer_pb2.FetchBlocksRequest(from_height=height)
                    await attacker.note(call(request.SerializeToString(), timeout=10, metadata=hello))

        await asyncio.gather(*(worker() for _ in range(4)))


# ------------------------------------------------------------------------------------- streams of a voter


async def stream(attacker: Attacker, bodies: Callable[[Attacker], AsyncIterator[bytes]], name: str = "") -> None:
    """Open one peer stream after another, and send `bodies` on each stream."""
    hello = attacker.hello(name)

    async def everything() -> AsyncIterator[bytes]:
        try:
            async for body in bodies(attacker):
                attacker.answers["SENT"] += 1
                yield body
        except Exception:
            traceback.print_exc()  # gRPC would only cancel the call, and hide the cause.
            raise

    while True:
        async with attacker.channel("voter") as channel:
            method: Any = channel.stream_unary(f"{PEER}Exchange")
            await attacker.note(method(everything(), metadata=hello))
        await asyncio.sleep(0.02)


def statement(attacker: Attacker, record: type[Prepare | Suspect | Timeout], view: int, *more: Any) -> Signed[Any]:
    """Return a statement about a view, signed with the compromised voter's real key."""
    unsigned: Signable = record(attacker.genesis.cluster, 0, view, *more)
    return Signed.by(attacker.voter, attacker.key, unsigned)


def forged(attacker: Attacker, view: int, signer: str, signature: bytes) -> bytes:
    """Return a PREPARE for a nonexistent block, with an arbitrary signer and signature."""
    block = sha256(str(view).encode()).hexdigest()
    return frame_of(Signed(Prepare(attacker.genesis.cluster, 0, view, view + 1, block), signer, signature))


async def signatures(attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield statements with invalid signatures."""
    while True:
        yield b"".join(forged(attacker, view % 3, attacker.voter, random.randbytes(64)) for view in range(100))


async def views(attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield validly signed statements and timeouts for a million future views."""
    for start in range(5, 1_000_000, 50):
        yield b"".join(
            frame_of(statement(attacker, Prepare, view, view + 1, "ab" * 32))
            + frame_of(TimeoutMessage(statement(attacker, Timeout, view, 0)))
            + frame_of(statement(attacker, Suspect, view))
            for view in range(start, start + 50)
        )
    await asyncio.sleep(3600)


async def names(attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield statements that impersonate another voter. A second stream also impersonates that voter in its Hello."""
    other = attacker.genesis.epoch.ids[1]
    for number in range(10**9):
        yield forged(attacker, number % 50, other, bytes(64)) + forged(attacker, number % 50, "nobody", bytes(64))


async def garbage(_attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield random bytes, and valid envelopes that contain random bytes."""
    rng = random.Random(7)
    for number in range(10**9):
        noise = rng.randbytes(2_000)
        yield peer_pb2.Envelope(messages=[noise] * 20).SerializeToString() if number % 3 else noise


async def witnesses(attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield messages that each contain thousands of statements."""
    body = frame_of(LastSigned((statement(attacker, Prepare, 1, 2, "ab" * 32),) * 12_000))
    while True:
        yield body


async def empties(_attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield envelopes with a million empty messages, and messages with about a million empty JSON elements."""
    parts = peer_pb2.Envelope(messages=[b"[" * 900_000, b"{}," * 300_000]).SerializeToString()
    while True:
        yield b"\x0a\x00" * 1_000_000
        yield parts


MESSAGE_TYPES: Final = Sends.kinds | Offers.kinds
"""Every message type and command type, by name."""


async def table(attacker: Attacker) -> AsyncIterator[bytes]:
    """Yield a typical and a largest instance of each of `MESSAGE_TYPES`, built from the other voters' real messages.

    A type counts as processed when the node responds to a heartbeat that was sent after its instances.
    """
    with fast_signatures():  # A simulation supplies the message types that a healthy cluster never sends.
        generator = TRIAL.snapshot.generator.for_signer(attacker.voter, attacker.key, attacker.genesis.epoch.ids)
    heartbeat = frame_of(Heartbeat(0, 0, 0, 0, "0" * 64, wants_last_signed=True))
    async with listening(attacker, generator) as answers:
        while True:
            for name, kind in MESSAGE_TYPES.items():
                typical = generator.make(kind)
                generator.max_bytes = max_bytes_of(kind) - len(encode(typical)) - 64
                variants = (make() for make in generator.changes(kind, typical).values())
                for case in (typical, max(variants, key=lambda variant: len(encode(variant)))):
                    yield frame_of(generator.offer(case) if name in Offers.kinds else case)
                answers.clear()
                yield heartbeat
                await answers.wait()
                attacker.answers[name] += 1


@contextlib.asynccontextmanager
async def listening(attacker: Attacker, generator: MessageGenerator) -> AsyncIterator[asyncio.Event]:
    """Accept peer streams at the compromised voter's address, and yield an event that each `LastSigned` sets."""
    answered = asyncio.Event()
    received = asyncio.Event()

    async def exchange(envelopes: AsyncIterator[peer_pb2.Envelope], context: Any) -> None:
        hello, challenge = (metadata_value(context.invocation_metadata(), key) for key in (HELLO_KEY, CHALLENGE_KEY))
        signature = attacker.keys().sign_response(EXCHANGE_PATH, challenge, hello, b"")
        await context.send_initial_metadata(((HEIGHT_KEY, bytes(HEIGHT_BYTES)), (SIGNATURE_KEY, signature)))
        async for envelope in envelopes:
            for message in map(read_message, envelope.messages):
                generator.observe(message)
                (answered if isinstance(message, LastSigned) else received).set()

    handler: Any = grpc.stream_unary_rpc_method_handler(exchange, peer_pb2.Envelope.FromString)
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(PEER.strip("/"), {"Exchange": handler})])
    tls = attacker.directory / attacker.voter / "tls"
    credentials = grpc.ssl_server_credentials([((tls / "node.key").read_bytes(), (tls / "node.crt").read_bytes())])
    server.add_secure_port(attacker.genesis.epoch.voters[attacker.place].address, credentials)
    await server.start()
    try:
        await received.wait()
        yield answered
    finally:
        await server.stop(None)


def in_streams(bodies: Callable[[Attacker], AsyncIterator[bytes]]) -> Callable[[Attacker], Awaitable[object]]:
    """Return a flood that sends `bodies` on the compromised voter's peer streams."""

    def flood(attacker: Attacker) -> Awaitable[object]:
        others = [attacker.genesis.epoch.ids[1]] if bodies is names else []
        return asyncio.gather(*(stream(attacker, bodies, name) for name in ("", *others)))

    return flood


STREAMS: Final = (signatures, views, names, garbage, witnesses, empties, table)
CALLS: Final = (
    *(oversize, malformed, propose, evidence, shared, watch, strangers, handshakes, anonymous),
    *(idle, pages, dropped, unread, incomplete, fetch),
)
FLOODS: Final[dict[str, Callable[[Attacker], Awaitable[object]]]] = {
    **{flood.__name__: flood for flood in CALLS},
    **{bodies.__name__: in_streams(bodies) for bodies in STREAMS},
}
VOTER_FLOODS: Final = frozenset({"fetch", *(bodies.__name__ for bodies in STREAMS)})
"""The floods that use the keys of the last voter, whose node must be stopped."""


# ------------------------------------------------------------------------------------------ helpers for tests


class Flood:
    """A handle to a flood that runs in a separate process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.answers: dict[str, int] = {}

    def require_running(self) -> None:
        """Assert that the flood process is still running."""
        assert self._process.poll() is None, "the flood process exited unexpectedly"

    def end(self) -> None:
        self.require_running()
        self._process.terminate()
        out, _ = self._process.communicate(timeout=60)
        self.answers = json.loads(out.splitlines()[-1])


@contextmanager
def flooding(
    kind: str, directory: Path, answers: Collection[str] = (), node: str = "node-1", place: int = -1
) -> Iterator[Flood]:
    """Flood a node until the context exits, and then store the response counts in `Flood.answers`.

    The context is entered when the node has returned every response in `answers`, or any response if `answers` is
    empty, but after one minute at the latest.
    """
    process = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "tests.support.node.floods",
            kind,
            str(directory),
            *answers,
            "--node",
            node,
            f"--place={place}",
        ],
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "started\n", "the flood did not begin"
        flood = Flood(process)
        yield flood
        flood.end()
    finally:
        if process.poll() is None:
            process.kill()
        process.wait()


def memory_bytes(pid: int) -> int:
    """Return the resident memory of a process in bytes."""
    for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise AssertionError(f"process {pid} is gone")


async def _main(kind: str, attacker: Attacker, wanted: Collection[str]) -> None:
    os.nice(10)  # A real attacker has a separate machine, and only the cost to the node matters.
    task = asyncio.ensure_future(FLOODS[kind](attacker))
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    deadline = time.monotonic() + 60
    while not (attacker.answers and attacker.answers.keys() >= set(wanted)):
        if task.done() or time.monotonic() > deadline:
            break
        await asyncio.sleep(0.01)
    print("started", flush=True)
    waiting = asyncio.ensure_future(ended.wait())
    await asyncio.wait({task, waiting}, return_when=asyncio.FIRST_COMPLETED)
    if task.done():
        task.result()
    print(json.dumps(attacker.answers), flush=True)
    os._exit(0)  # Closing thousands of in-flight calls would take too long.


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=sorted(FLOODS))
    parser.add_argument("directory", type=Path)
    parser.add_argument("answers", nargs="*")
    parser.add_argument("--node", default="node-1")
    parser.add_argument("--place", type=int, default=-1)
    arguments = parser.parse_args()
    asyncio.run(
        _main(arguments.kind, Attacker(arguments.directory, arguments.node, place=arguments.place), arguments.answers)
    )

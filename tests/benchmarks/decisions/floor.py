"""The floor: what Python, gRPC and SQLite need for the shape of a decision.

A fixed coordinator collects signatures in three rounds: votes, PREPARE and COMMIT. Each node syncs one row and signs
once in each round, and verifies a quorum of the previous round. Requests that arrive meanwhile share the next block.
There is no TLS, policy, ledger or view change.

The arguments are `DIRECTORY NUMBER LISTEN ADDRESS...`, with the address of each node. Node 0 is the coordinator.
"""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from collections.abc import AsyncIterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

import grpc
from msgspec import msgpack
from nacl.signing import SigningKey
from tests.benchmarks.calls.floor import OPTIONS

ROUNDS = 3

Proof = tuple[int, bytes]
"""The number of a node, and a digest with that node's signature."""


class Node:
    def __init__(self, directory: Path, number: int, addresses: Sequence[str]) -> None:
        self._number = number
        self._addresses = addresses
        self._keys = [SigningKey(bytes([index]) * 32) for index in range(len(addresses))]
        self._requests = asyncio.Queue[tuple[bytes, asyncio.Future[bytes]]]()
        self._database = sqlite3.connect(directory / f"{number}.db", isolation_level=None)
        self._database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE log (body)")

    async def serve(self, listen: str) -> None:
        methods: dict[str, Any] = {
            "Follow": grpc.stream_stream_rpc_method_handler(self._follow),
            "Propose": grpc.unary_unary_rpc_method_handler(self._propose),
        }
        server = grpc.aio.server(options=OPTIONS)
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Floor", methods)])
        server.add_insecure_port(listen)
        await server.start()
        await (server.wait_for_termination() if self._number else self._coordinate())

    def _sign(self, message: bytes) -> Proof:
        return self._number, bytes(self._keys[self._number].sign(sha256(message).digest()))

    def _promise(self, message: bytes) -> Proof:
        self._database.execute("INSERT INTO log VALUES (?)", [message])
        return self._sign(message)

    def _verify(self, proofs: Sequence[Proof]) -> None:
        for signer, signed in proofs:
            if signer != self._number:
                self._keys[signer].verify_key.verify(signed)

    async def _follow(self, messages: AsyncIterator[bytes], _context: object) -> AsyncIterator[bytes]:
        async for message in messages:
            step, proofs, _ = msgpack.decode(message)
            self._verify(proofs)
            if step < ROUNDS:
                yield msgpack.encode(self._promise(message))

    async def _propose(self, request: bytes, _context: object) -> bytes:
        self._requests.put_nowait((request, response := asyncio.Future[bytes]()))
        return await response

    async def _coordinate(self) -> None:
        channels: list[Any] = [grpc.aio.insecure_channel(address, OPTIONS) for address in self._addresses[1:]]
        streams = [channel.stream_stream("/Floor/Follow")(wait_for_ready=True) for channel in channels]
        quorum = 2 * len(self._addresses) // 3 + 1
        while True:
            batch = [await self._requests.get(), *(self._requests.get_nowait() for _ in range(self._requests.qsize()))]
            body = b"".join(request for request, _ in batch)
            proofs = [self._sign(body)]
            for step in range(ROUNDS + 1):  # The last message only announces the commit.
                message = msgpack.encode([step, proofs, body if step < 2 else b""])  # The agenda, and then the block.
                await asyncio.gather(*(stream.write(message) for stream in streams))
                if step < ROUNDS:
                    own = self._promise(message)
                    replies = await asyncio.gather(*(stream.read() for stream in streams))
                    proofs = [own, *map(msgpack.decode, replies)][:quorum]
                    self._verify(proofs)
            for _, response in batch:
                response.set_result(message)


if __name__ == "__main__":
    directory, number, listen, *addresses = sys.argv[1:]
    asyncio.run(Node(Path(directory), int(number), addresses).serve(listen))

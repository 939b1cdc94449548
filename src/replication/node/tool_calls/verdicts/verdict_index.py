"""The stored form of verdicts, and the terms by which the verdict log's inverted index finds their rows.

`verdict_log` writes these formats, and `verdict_search` reads them. A *term* is the hash of something that a search can
ask for, such as a tool or an agent. Verdicts enter the database in batches, called *chunks*, and a row holds one
account's verdicts of one chunk.

The index has one entry for each distinct term of a row, so a busy agent adds a few entries per chunk and none per
verdict. A term can also match other verdicts, so a search checks each verdict in the rows that it finds.

A second index has one entry for each verdict, by `request_key`. It finds the verdicts on a request in constant time,
whatever else the enforcement point has sent.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import Final

from msgspec import json

from replication.protocol.schema.tool_calls.call_details import CallDetails
from replication.protocol.schema.tool_calls.permits import VERDICT_RANKS, PermitVerdict

RECORD: Final = b"%d\t%b\t%b\t%b%b\n"
"""The stored form of a verdict: its time, account and `CallDetails`, any excerpt with a tab, and its canonical JSON.

None of the parts contains a raw tab. All parts are charged to the account and are deleted with the verdict.
"""

INDEXED_PARTS: Final = 3
"""The number of leading parts of an agent's name that the index distinguishes, which bounds the terms of a verdict."""

_decode_verdict: Final = json.Decoder(PermitVerdict).decode
_decode_details: Final = json.Decoder(CallDetails).decode


def line_of(record: bytes) -> bytes:
    """Return the canonical JSON of the verdict in a record."""
    return record.rpartition(b"\t")[2]


def time_of(record: bytes) -> int:
    """Return the time at which a record was logged."""
    return json.decode(record.partition(b"\t")[0], type=int)


def details_of(record: bytes) -> CallDetails:
    """Return the arguments and the conversation ID in a record."""
    return _decode_details(b"".join(record.split(b"\t", 3)[2:3]))


def verdict_of(record: bytes) -> PermitVerdict:
    """Return the verdict in a record, without the costly check that its encoding is canonical."""
    return _decode_verdict(line_of(record))


@lru_cache(maxsize=4096)
def term(kind: str, name: str) -> int:
    """Return the term for a tool, a verdict value or another name."""
    return int.from_bytes(blake2b(f"{kind} {name}".encode(), digest_size=8).digest(), signed=True)


def agent_terms(agent: str) -> tuple[int, ...]:
    """Return the terms of an agent's topmost ancestors. The last term finds the agent and its sub-agents."""
    parts = agent.split("/")[:INDEXED_PARTS]
    return tuple(term("agent", "/".join(parts[:length])) for length in range(1, len(parts) + 1))


def request_key(request: str, requested_ms: int, rank: int) -> bytearray:
    """Return the index key of the verdicts on a request whose value has a rank in `VERDICT_RANKS`.

    Keys grow with time, so new entries are adjacent on disk. A key has 128 bits of the digest, so an attacker cannot
    match the key of another party's request. With about 2**64 hashes, an enforcement point can give two of its own
    requests one key. `find` can then omit one of them, but `search` and `prove` do not use this index.

    The `sqlite3` module binds a `bytearray` faster than `bytes`.
    """
    return bytearray.fromhex("%012x%.32s0%d" % (requested_ms, request, rank))  # noqa: UP031  # faster than an f-string


def key_of(verdict: PermitVerdict) -> bytearray:
    """Return the `request_key` of a verdict."""
    return request_key(verdict.request, verdict.requested_ms, VERDICT_RANKS[verdict.value])


@lru_cache(maxsize=16_384)
def name_terms(agent: str, tool: str, value: str, shadow: str | None) -> frozenset[int]:
    """Return the terms of a verdict. An empty agent has no terms."""
    agents = agent_terms(agent) if agent else ()
    return frozenset((*agents, term("tool", tool), term("value", value), term("value", shadow or value)))

"""The stored form of verdicts, and the terms by which the verdict log's inverted index finds their rows.

A row holds one account's verdicts of one chunk. The index has one entry for each distinct term of a row, so a busy
agent adds a few entries per chunk and none per verdict. A term can also match other verdicts, so a search checks each
verdict in the rows that it finds.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from replication.schema.permits import PermitVerdict

RECORD: Final = b"%d\t%b\t%b%b\n"
"""The stored form of a verdict: its time, its account, its excerpt and a tab if it has one, and its canonical JSON.

None of the parts contains a raw tab. The excerpt is charged to the account and is deleted with the verdict.
"""

PROBES: Final = "acp doctor"
"""The name that all probes are charged to. It contains a space, so it is not the name of an enforcement point."""

INDEXED_PARTS: Final = 3
"""The number of leading parts of an agent's name that the index distinguishes, which bounds the terms of a verdict."""

REQUEST_SLOT_MS: Final = 16
"""The resolution at which request times are indexed. A node logs at most a few hundred verdicts in this time."""


def line_of(record: bytes) -> bytes:
    """Return the canonical JSON of the verdict in a record."""
    return record.rpartition(b"\t")[2]


def time_of(record: bytes) -> int:
    """Return the time at which a record was logged."""
    return int(record.partition(b"\t")[0])


@lru_cache(maxsize=4096)
def term(kind: str, name: str) -> int:
    """Return the term for a tool, a verdict value or another name. These terms are negative."""
    return -1 - (int.from_bytes(blake2b(f"{kind} {name}".encode(), digest_size=8).digest()) >> 2)


def agent_terms(agent: str) -> tuple[int, ...]:
    """Return the terms of an agent's topmost ancestors. The last term finds the agent and its sub-agents."""
    parts = agent.split("/")[:INDEXED_PARTS]
    return tuple(term("agent", "/".join(parts[:length])) for length in range(1, len(parts) + 1))


def request_term(enforcer: str, requested_ms: int) -> int:
    """Return the term for an enforcement point's requests at about one time.

    These terms grow with time, so new entries are adjacent on disk. The enforcement point is part of the term, so that
    it cannot bury another's calls under requests with the same time.
    """
    return (requested_ms // REQUEST_SLOT_MS) << 16 | term("enforcer", enforcer) & 0xFFFF


@lru_cache(maxsize=16_384)
def _name_terms(agent: str, tool: str, value: str, shadow: str | None) -> tuple[int, ...]:
    return *agent_terms(agent), term("tool", tool), term("value", value), term("value", shadow or value)


def terms_of(verdicts: Sequence[PermitVerdict]) -> set[int]:
    """Return the terms of a row."""
    terms = set[int]()
    names = None
    requested_ms = None
    for verdict in verdicts:  # Consecutive verdicts usually have the same terms. A row has one enforcement point.
        if (current := (verdict.agent, verdict.tool, verdict.value, verdict.shadow)) != names:
            names = current
            terms.update(_name_terms(*current))
        if verdict.requested_ms != requested_ms:
            requested_ms = verdict.requested_ms
            terms.add(request_term(verdict.enforcer, requested_ms))
    return terms

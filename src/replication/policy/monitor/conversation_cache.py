"""The indexes of recent transcripts, with their memory shared fairly among enforcement points and their accounts."""

from __future__ import annotations

import time
from collections import OrderedDict, defaultdict
from typing import Final

from agent_consensus.formats.transcripts import Transcript
from replication.policy.monitor.conversation import MAX_INDEX_BYTES, Conversation

Owner = tuple[str, str]
"""An enforcement point and one of its accounts."""

MAX_CACHE_BYTES: Final = 512 * 2**20
"""The memory for all indexes outside a node. An index takes 10 to 15 times the size of ordinary text."""

ACCOUNT_OVERHEAD_BYTES: Final = 32 * 1024
"""The charge for an account, which limits the accounts that an eviction must compare."""

IDLE_SECONDS: Final = 15 * 60
"""The time without use after which an account's indexes make room for others."""

READ_SECONDS: Final = 2.0
"""The time for which one call extends an index. The next call continues the work."""


class ConversationCache:
    """A bounded cache of indexes by owner and head. The index of a transcript is extended when the transcript grows.

    If the cache is full, idle accounts lose their indexes first. Then the largest account of the largest enforcement
    point loses its least recently used index. Owners share nothing.
    """

    def __init__(self, max_bytes: int = MAX_CACHE_BYTES, read_seconds: float = READ_SECONDS) -> None:
        self._max_bytes = max_bytes
        self._index_bytes = MAX_INDEX_BYTES
        self._read_seconds = read_seconds
        self._indexes: dict[Owner, OrderedDict[str, Conversation]] = {}
        self._last_use = OrderedDict[Owner, float]()
        self._size = 0
        self._enforcer_sizes = defaultdict[str, int](int)
        self._account_sizes = defaultdict[str, dict[str, int]](dict)

    def resize(self, total_bytes: int) -> None:
        """Fit the cache into `total_bytes`, together with the index that grows before anything is evicted."""
        self._index_bytes = min(MAX_INDEX_BYTES, total_bytes // 3)
        self._max_bytes = total_bytes - 3 * self._index_bytes // 2

    def index(self, transcript: Transcript, owner: Owner = ("", "")) -> Conversation:
        """Return the index of exactly this transcript, which may be unfinished. It is valid until the next call."""
        indexes = self._use(owner)
        known = transcript.longest_prefix(indexes.__contains__)
        conversation = self._take(owner, known.head) if known.head in indexes else Conversation(self._index_bytes)
        for entry in transcript.since(len(known)):
            conversation.add(entry)
        try:
            conversation.read(self._read_seconds)
        finally:  # A time limit must not discard the work.
            indexes[transcript.head] = conversation
            self._charge(owner, conversation.size)
            while self._size > self._max_bytes and self._last_use:
                self._evict()
        return conversation

    def _use(self, owner: Owner) -> OrderedDict[str, Conversation]:
        if owner not in self._indexes:
            self._indexes[owner] = OrderedDict()
            self._charge(owner, ACCOUNT_OVERHEAD_BYTES)
        self._last_use[owner] = time.monotonic()
        self._last_use.move_to_end(owner)
        return self._indexes[owner]

    def _take(self, owner: Owner, head: str) -> Conversation:
        conversation = self._indexes[owner].pop(head)
        self._charge(owner, -conversation.size)
        return conversation

    def _charge(self, owner: Owner, size: int) -> None:
        enforcer, account = owner
        accounts = self._account_sizes[enforcer]
        accounts[account] = accounts.get(account, 0) + size
        self._enforcer_sizes[enforcer] += size
        self._size += size

    def _evict(self) -> None:
        owner, last_use = next(iter(self._last_use.items()))
        if time.monotonic() - last_use < IDLE_SECONDS:
            enforcer = max(self._enforcer_sizes, key=self._enforcer_sizes.__getitem__)
            accounts = self._account_sizes[enforcer]
            owner = enforcer, max(accounts, key=accounts.__getitem__)
        if indexes := self._indexes[owner]:
            self._take(owner, next(iter(indexes)))
        if not indexes:
            self._forget(owner)

    def _forget(self, owner: Owner) -> None:
        enforcer, account = owner
        accounts = self._account_sizes[enforcer]
        self._charge(owner, -accounts[account])
        del accounts[account], self._indexes[owner], self._last_use[owner]
        if not accounts:
            del self._account_sizes[enforcer], self._enforcer_sizes[enforcer]

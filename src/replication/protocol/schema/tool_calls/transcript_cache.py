"""The transcripts that a node holds for one enforcement point, or that a sidecar holds for its callers.

A *transcript* is the conversation that led to a tool call. It grows with every call, so the receiver keeps it, and the
sender uploads only the new entries. The hash of a transcript is its *head*, and an *account* is one agent together with
its sub-agents.

The cache has a quota for each account, and one for all accounts together. An entry is charged for as long as it is in
memory, so a request that waits for a slow policy cannot keep an evicted transcript for free. Conversations with a
common beginning share its entries within an account. Accounts share nothing.

The caches of a node belong to one `TranscriptPool`, which limits their total.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from weakref import KeyedRef, WeakValueDictionary

from agent_consensus.formats.transcripts import (
    EMPTY_HEAD,
    ENTRY_OVERHEAD_BYTES,
    MAX_TRANSCRIPT_BYTES,
    Transcript,
)

MAX_ACCOUNT_TRANSCRIPT_BYTES: Final = 64 * 2**20
"""The memory for the transcripts of one account. Its least recently used conversations are evicted first."""

MAX_CACHE_BYTES: Final = 256 * 2**20
"""The memory for the transcripts of all accounts. The largest account loses conversations first."""

ACCOUNT_OVERHEAD_BYTES: Final = 32 * 1024
"""The fixed size that is charged for each account.

It bounds the number of accounts in the cache, and therefore the work of an eviction.
"""

UNPOOLED_BYTES: Final = 28 * 1024
"""The part of `ACCOUNT_OVERHEAD_BYTES` that a pool waives for the first account of each cache.

Most of that overhead is not real memory. Without the waiver, a fleet with one sidecar for each agent would fill half of
the pool with overhead alone.
"""

IDLE_SECONDS: Final = 900
"""The time without use after which an account's transcripts make room for others."""

SWEEP_SECONDS: Final = 60
"""The interval at which a pool looks for idle accounts in all of its caches."""

_EMPTY: Final = Transcript()


class TranscriptQuotaError(ValueError):
    """A transcript is too large, or its account has no room for it."""


@dataclass(eq=False, slots=True)
class _CacheAccount:
    name: str
    used_at: float
    used_bytes: int = ACCOUNT_OVERHEAD_BYTES
    conversations: OrderedDict[str, Transcript] = field(default_factory=OrderedDict)
    """The transcripts that the cache keeps alive, by head, least recently used first."""
    prefixes: dict[str, KeyedRef[_CachedSize, Transcript]] = field(default_factory=dict)
    """Every transcript of the account that is in memory, by head."""


class _CachedSize(NamedTuple):
    account: _CacheAccount
    head: str
    size: int


class TranscriptCache:
    """A bounded cache of transcripts by account and head. The cache computes every head itself.

    The caller supplies `now`, a monotonic time in seconds. In a `pool`, the quotas can be smaller than the maximums.

    Attributes:
        used_bytes: The memory that is charged to all accounts.
        upload_cancelers: The functions that end the unfinished uploads of each stream, and release their memory.
    """

    def __init__(self, pool: TranscriptPool | None = None) -> None:
        self.used_bytes = 0
        self.upload_cancelers: dict[object, Callable[[], None]] = {}
        self._pool = pool or TranscriptPool(sys.maxsize)
        # Transcripts that wait for the policy cannot be evicted, so no party may be able to hold all of the memory.
        self._max_bytes = min(MAX_CACHE_BYTES, 3 * self._pool.max_bytes // 4)
        self._max_account_bytes = min(MAX_ACCOUNT_TRANSCRIPT_BYTES, self._pool.max_bytes // 2)
        self._accounts = OrderedDict[str, _CacheAccount]()
        self._freed: list[KeyedRef[_CachedSize, Transcript]] = []

    def get(self, account: str, head: str, now: float) -> Transcript | None:
        """Return the account's transcript with this head, or None if the cache lacks it."""
        if head == EMPTY_HEAD:
            return _EMPTY
        owner = self._accounts.get(account)
        if owner is None or head not in owner.prefixes:
            return None
        self._touch(owner, now)
        if head in owner.conversations:
            owner.conversations.move_to_end(head)
        return owner.prefixes[head]()

    def keep(self, account: str, transcript: Transcript, now: float) -> Transcript:
        """Store a transcript, and return the cached one that equals it. It must share no entry with another account.

        Raises:
            TranscriptQuotaError: The transcript does not fit.
        """
        if transcript.weight > MAX_TRANSCRIPT_BYTES:
            raise TranscriptQuotaError(f"a transcript must have at most {MAX_TRANSCRIPT_BYTES} bytes")
        added = []
        for prefix in transcript.prefixes():
            if (base := self.get(account, prefix.head, now)) is not None or (entry := prefix.last) is None:
                break
            # A string takes up to five times the size of its UTF-8 encoding.
            size = ENTRY_OVERHEAD_BYTES + sum(map(sys.getsizeof, (entry.text, entry.tool, entry.call_id)))
            added.append((prefix, size))
        if not added:
            return base or _EMPTY
        if base is not prefix and base:  # The transcript has its own copy of a beginning that the cache has already.
            return self.keep(account, base.extend(transcript.since(len(base))), now)
        self.reserve(account, sum([size for _, size in added]), now)
        owner = self._accounts[account]
        for item, size in added:
            # The callback can run at any moment and in any thread, so it only makes a note.
            owner.prefixes[item.head] = KeyedRef(item, self._freed.append, _CachedSize(owner, item.head, size))
        owner.conversations[transcript.head] = transcript
        owner.conversations.pop(prefix.head, None)
        return transcript

    def reserve(self, account: str, size: int, now: float) -> None:
        """Charge an account for `size` bytes, and evict conversations to make room for them.

        Raises:
            TranscriptQuotaError: The memory is in use, or the account has more than its share.
        """
        self._collect()
        self.expire(now)
        self._pool.expire(now)
        if account not in self._accounts:
            self._accounts[account] = _CacheAccount(account, now)
            self._pool.charge(self, ACCOUNT_OVERHEAD_BYTES)
        owner = self._accounts[account]
        self._touch(owner, now)
        self._charge(owner, size)
        while (
            owner.used_bytes > self._max_account_bytes
            or self.used_bytes > self._max_bytes
            or not self._pool.make_room(self)
        ):
            victim = self._victim(owner)
            if victim.conversations:
                victim.conversations.popitem(last=False)
                self._collect()
            elif not self._evict_smaller(owner):
                self._charge(owner, -size)
                raise TranscriptQuotaError("the memory for transcripts is in use")

    def release(self, account: str, size: int) -> None:
        """Return `size` bytes, more than 0, that `reserve` charged."""
        self._charge(self._accounts[account], -size)

    def evict(self) -> bool:
        """Evict the least recently used conversation of the largest account. Return False if there is none."""
        accounts = [account for account in self._accounts.values() if account.conversations]
        if accounts:
            max(accounts, key=lambda account: account.used_bytes).conversations.popitem(last=False)
        self._collect()
        return bool(accounts)

    def shrink(self) -> bool:
        """Evict a conversation, or else end the unfinished uploads. Return False if neither was possible."""
        before = self.used_bytes
        if self.evict() or self.used_bytes < before:
            return True
        for cancel in self.upload_cancelers.values():
            cancel()
        self._collect()
        return self.used_bytes < before

    def _evict_smaller(self, owner: _CacheAccount) -> bool:
        """Evict a smaller party's conversation if `owner` needs no more than the room to upload one transcript.

        Otherwise a cache full of short, finished conversations would refuse every longer one. The smaller party only
        has to upload its conversation again.
        """
        room = min(2 * MAX_TRANSCRIPT_BYTES, self._max_account_bytes // 2)
        if owner.used_bytes <= room and self.evict():
            return True
        return self.used_bytes <= room and any(cache.evict() for cache in self._pool.larger_than(0))

    def _victim(self, owner: _CacheAccount) -> _CacheAccount:
        """Return the account that must give up a conversation so that `owner` can grow."""
        if owner.used_bytes > self._max_account_bytes:
            return owner
        candidates = (account for account in self._accounts.values() if account.conversations)
        return max([owner, *candidates], key=lambda account: account.used_bytes)

    def _touch(self, account: _CacheAccount, now: float) -> None:
        account.used_at = now
        self._accounts.move_to_end(account.name)

    def _charge(self, account: _CacheAccount, size: int) -> None:
        account.used_bytes += size
        self._pool.charge(self, size)
        if account.used_bytes == ACCOUNT_OVERHEAD_BYTES:
            del self._accounts[account.name]
            self._pool.charge(self, -ACCOUNT_OVERHEAD_BYTES)

    def _collect(self) -> None:
        """Release the charges of the entries that have left memory."""
        while self._freed:
            reference = self._freed.pop()
            account, head, size = reference.key
            if account.prefixes.get(head) is reference:
                del account.prefixes[head]
            self._charge(account, -size)

    def expire(self, now: float) -> None:
        """Evict the conversations of the accounts that have been idle for `IDLE_SECONDS`."""
        while self._accounts and (oldest := next(iter(self._accounts.values()))).used_at < now - IDLE_SECONDS:
            oldest.conversations.clear()
            self._touch(oldest, now)
            self._collect()


class TranscriptPool:
    """The caches of all enforcement points of a node, which together take at most `max_bytes`.

    Attributes:
        used_bytes: The memory that is charged to all caches.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.used_bytes = 0
        self._by_name = WeakValueDictionary[str, TranscriptCache]()
        self._in_use: dict[TranscriptCache, None] = {}
        """The caches that are not empty. An empty cache lives only as long as a stream refers to it."""
        self._next_sweep = 0.0

    def cache_of(self, enforcer: str) -> TranscriptCache:
        """Return the cache of an enforcement point."""
        return self._by_name.setdefault(enforcer, TranscriptCache(self))

    def charge(self, cache: TranscriptCache, size: int) -> None:
        """Add `size` bytes, which may be negative, to the memory of a cache."""
        self.used_bytes += max(cache.used_bytes + size, UNPOOLED_BYTES) - max(cache.used_bytes, UNPOOLED_BYTES)
        cache.used_bytes += size
        self._in_use[cache] = None
        if not cache.used_bytes:
            del self._in_use[cache]

    def expire(self, now: float) -> None:
        """Free the idle accounts of all caches, including those of enforcement points that have disconnected."""
        if now >= self._next_sweep:
            self._next_sweep = now + SWEEP_SECONDS
            for cache in list(self._in_use):
                cache.expire(now)

    def make_room(self, growing: TranscriptCache) -> bool:
        """Shrink the caches that are larger than `growing`, largest first, and return whether the total then fits."""
        while self.used_bytes > self.max_bytes:
            if not any(cache.shrink() for cache in self.larger_than(growing.used_bytes)):
                return False
        return True

    def larger_than(self, size: int) -> list[TranscriptCache]:
        """Return the caches that take more than `size` bytes, largest first."""
        return sorted((cache for cache in self._in_use if cache.used_bytes > size), key=lambda cache: -cache.used_bytes)

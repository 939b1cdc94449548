"""Remembers recent conversations, so that the origin check reads only the new entries of a transcript.

Each tool call comes with the whole conversation so far. The cache stores the `Conversation` under the transcript's
*head*, which is the digest of all its entries, and the next call continues from the longest prefix that is cached.

The memory is shared fairly among enforcement points and their accounts, which are their agents' fixed names, so that
one agent cannot slow the others down by filling the cache.

When the node evaluates a call in its own process, the work counts against `inline`, a small budget of *steps*. If the
steps or the time run out, the node *abandons* the evaluation and leaves the call to a worker process.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from functools import partial
from operator import itemgetter
from typing import Final

from agent_consensus.formats.transcripts import Transcript
from replication._util.bounded import remember
from replication.policy.checks.budget import InlineBudget, NeedsWorkerError
from replication.policy.checks.labels import Labeling
from replication.policy.checks.origin.conversation import Conversation, reading_steps

Owner = tuple[str, str]
"""An enforcement point and one of its accounts."""

MAX_CACHE_BYTES: Final = 256 * 2**20
"""The size of the cache outside a node."""

MIN_CHARGE_BYTES: Final = 32 * 1024
"""The minimum size that a conversation counts as.

It bounds the number of accounts in the cache, and therefore the work of an eviction.
"""

INDEX_STEP_BYTES: Final = 1024
"""The size of a conversation's state that counts as one step in a node, because a larger index is slower to use."""

IDLE_CALLS: Final = 100_000
"""The number of calls in other conversations after which a conversation counts as finished."""

MAX_ABANDONED: Final = 1024
"""The number of abandoned transcripts that a node remembers. Forgetting one only costs another attempt."""


class ConversationCache:
    """A bounded cache of conversations by owner and head. It saves work, and never changes a result.

    If the cache is full, finished conversations are dropped first. Then the largest account of the largest enforcement
    point loses its least recently used conversation. Owners share no conversation.

    Attributes:
        max_bytes: The limit on `size`.
        size: The bytes of all conversations, each of which counts as at least `MIN_CHARGE_BYTES`.
    """

    def __init__(self, max_bytes: int = MAX_CACHE_BYTES) -> None:
        self.max_bytes = max_bytes
        self.size = 0
        self._calls = 0
        self._conversations: defaultdict[Owner, OrderedDict[str, tuple[Conversation, int]]] = defaultdict(OrderedDict)
        """Each owner's conversations by head, with their sizes."""
        self._last_use = OrderedDict[tuple[Owner, str], int]()
        self._abandoned = OrderedDict[tuple[Owner, str], None]()
        self._enforcer_sizes = defaultdict[str, int](int)
        self._account_sizes = defaultdict[str, defaultdict[str, int]](partial(defaultdict, int))

    def read(
        self,
        labeling: Labeling,
        context: frozenset[bytes],
        transcript: Transcript,
        owner: Owner,
        inline: InlineBudget | None = None,
    ) -> Conversation:
        """Return the state after exactly this transcript. It is valid until the next call.

        Raises:
            NeedsWorkerError: `inline` cannot pay for the new entries. They are charged before any of them is read.
                It is also raised for every continuation of a transcript that the node could not read in time.
        """
        cached = self._conversations.get(owner, ())
        unread = []
        for prefix in transcript.prefixes():
            if prefix.head in cached:
                conversation, size = self._take(owner, prefix.head)
                if conversation.adopt(labeling, context):
                    break
            if prefix.last is None:
                conversation = Conversation(labeling, context)
                size = conversation.size
                break
            if inline is not None:
                if (owner, prefix.head) in self._abandoned:
                    raise NeedsWorkerError
                inline.charge(reading_steps(prefix.last, labeling))
            unread.append(prefix.last)
        if inline is not None:
            inline.charge(size / INDEX_STEP_BYTES)
        try:
            for entry in reversed(unread):
                conversation.add(entry, inline)
        except NeedsWorkerError:
            # The state is lost, so each later call would repeat the same work in vain. A lack of steps is not
            # remembered, because the node reduces the steps only for a moment.
            if inline is not None and inline.is_late():
                remember(self._abandoned, (owner, transcript.head), None, MAX_ABANDONED)
            raise
        if transcript:
            self._put(owner, transcript.head, conversation)
        return conversation

    def _put(self, owner: Owner, head: str, conversation: Conversation) -> None:
        self._calls += 1
        size = conversation.size
        self._conversations[owner][head] = conversation, size
        self._last_use[owner, head] = self._calls
        self._charge(owner, max(size, MIN_CHARGE_BYTES))
        while self.size > self.max_bytes and self._last_use:
            self._take(*self._next_to_drop())

    def _take(self, owner: Owner, head: str) -> tuple[Conversation, int]:
        conversation, size = self._conversations[owner].pop(head)
        del self._last_use[owner, head]
        self._charge(owner, -max(size, MIN_CHARGE_BYTES))
        enforcer, account = owner
        if not self._conversations[owner]:
            del self._conversations[owner], self._account_sizes[enforcer][account]
        if not self._account_sizes[enforcer]:
            del self._account_sizes[enforcer], self._enforcer_sizes[enforcer]
        return conversation, size

    def _charge(self, owner: Owner, size: int) -> None:
        enforcer, account = owner
        self._account_sizes[enforcer][account] += size
        self._enforcer_sizes[enforcer] += size
        self.size += size

    def _next_to_drop(self) -> tuple[Owner, str]:
        oldest, last_use = next(iter(self._last_use.items()))
        if self._calls - last_use >= IDLE_CALLS:
            return oldest
        enforcer, _ = max(self._enforcer_sizes.items(), key=itemgetter(1))
        account, _ = max(self._account_sizes[enforcer].items(), key=itemgetter(1))
        return (enforcer, account), next(iter(self._conversations[enforcer, account]))

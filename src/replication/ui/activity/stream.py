"""Combines tool calls and decisions into the *decision log*, the stream that `acp audit stream` writes as events.

The two have different sources: calls come from the voters' verdict logs (`calls`), and decisions from the audit log
(`decisions`). `DecisionLog` reads both at once, and yields each batch of records with a `StreamCursor` that has the
position in both. A consumer that saves the cursor after it has written the batch can resume where it stopped.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final, Self

from msgspec import MsgspecError, convert, msgpack

from replication._util.ratelimit import RateLimiter
from replication._util.tasks import cancel_all, wait_at_most
from replication.api.client import AsyncClient
from replication.errors import UnavailableError, UsageError
from replication.history.decisions import VerifiedDecision
from replication.ui.activity.calls import CallFilter, LoggedCall, follow_calls
from replication.ui.activity.decisions import POLL_SECONDS, ArchiveReader, follow_decisions

BATCH_SIZE: Final = 500
"""The number of undelivered records at which the readers pause."""

IDLE_SECONDS: Final = 1.0
"""The time without records after which the stream yields an empty batch."""

GAP_INTERVAL_SECONDS: Final = 60
"""The least time between two gaps of one voter, so that a Byzantine voter cannot flood the stream with gaps."""

_CURSOR_PREFIX: Final = "acp1."


@dataclass(frozen=True, slots=True)
class StreamCursor:
    """The position after which the decision log continues.

    Attributes:
        cluster: The ID of the cluster.
        calls: The cursor of `follow_calls`.
        sequence: The audit sequence number from which decisions are read.
        repaired: The epoch of the cluster's latest repair when the stream reached `sequence`, or 0. Restoring a
            cluster's only voter is such a repair, and can lose entries whose sequence numbers are then used again.
    """

    cluster: str
    calls: str = ""
    sequence: int = 0
    repaired: int = 0

    @classmethod
    def parse(cls, text: str, cluster: str, origin: str) -> Self:
        """Read the `text` of a cursor. `origin` names its source in error messages.

        Raises:
            UsageError: The cursor is damaged or belongs to another cluster.
        """
        advice = "To start again at the oldest event, omit --cursor or delete the cursor file."
        try:
            payload = text.removeprefix(_CURSOR_PREFIX).partition(".")[0]
            fields = msgpack.decode(base64.urlsafe_b64decode(payload + "=="), type=list[str | int])
            cursor = cls(*convert([*fields, 0][:4], tuple[str, str, int, int]))
        except (ValueError, MsgspecError):
            cursor = None
        if cursor is None or cursor.text != text or cursor.sequence < 0:
            raise UsageError(f"The cursor in {origin} is damaged: {text!r:.40}. {advice}")
        if cursor.cluster != cluster:
            raise UsageError(
                f"The cursor in {origin} belongs to cluster {cursor.cluster:.12}, not to {cluster:.12}. {advice}"
            )
        return cursor

    @property
    def text(self) -> str:
        """The cursor as one word. It ends with a checksum, because a damaged position could skip events."""
        # `parse` accepts one text for each cursor, and stored cursors have the fourth field only after a repair.
        payload = msgpack.encode((self.cluster, self.calls, self.sequence, self.repaired)[: 4 if self.repaired else 3])
        encoded = base64.urlsafe_b64encode(payload).decode().rstrip("=")
        return f"{_CURSOR_PREFIX}{encoded}.{sha256(payload).hexdigest()[:8]}"


@dataclass(frozen=True, slots=True)
class Gap:
    """A voter's report that it deleted verdicts before the stream read them.

    Attributes:
        position: The cursor of `follow_calls` at which the stream noticed the gap.
    """

    voter: str
    position: str


Record = LoggedCall | VerifiedDecision | Gap | range
"""A range has the sequence numbers of audit entries that were archived, and that no available archive has."""


class DecisionLog:
    """A reader of calls and decisions. The two are read concurrently, so neither can delay the other.

    Args:
        client: A client with the genesis file that may call every voter.
        cursor: The position at which to start.
        is_following: Whether to wait for new records, and for the voters during an outage.
        warn: A function that receives a message about a problem that does not end the stream.
        read_archive: The source of the decisions that the voters have archived.
    """

    def __init__(
        self,
        client: AsyncClient,
        cursor: StreamCursor,
        *,
        is_following: bool,
        warn: Callable[[str], object],
        read_archive: ArchiveReader | None = None,
    ) -> None:
        self._client = client
        self._cursor = cursor
        self._is_following = is_following
        self._warn = warn
        self._read_archive = read_archive
        self._records: list[Record] = []
        self._has_news = asyncio.Event()
        self._has_room = asyncio.Event()
        self._gaps = RateLimiter(1 / GAP_INTERVAL_SECONDS, 1)

    async def batches(self) -> AsyncGenerator[tuple[list[Record], StreamCursor], None]:
        """Yield batches of records, each with the cursor that resumes after it. An idle stream yields empty batches.

        Raises:
            UnavailableError: More than f voters are unavailable, and `is_following` is false.
        """
        readers = [self._start(self._read_calls()), self._start(self._read_decisions())]
        try:
            while True:
                await wait_at_most(IDLE_SECONDS, self._has_news.wait())
                self._has_news.clear()
                finished = [reader for reader in readers if reader.done()]
                records = self._records
                self._records = []
                self._has_room.set()
                yield records, self._cursor
                for reader in finished:
                    reader.result()
                if finished == readers:
                    return
        finally:
            await cancel_all(readers)

    def _start(self, reader: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(reader)
        task.add_done_callback(lambda _: self._has_news.set())
        return task

    async def _add(self, record: Record, cursor: StreamCursor) -> None:
        """Add a record and move the cursor in one step, and then wait while the batch is full."""
        self._records.append(record)
        self._cursor = cursor
        self._has_news.set()
        if len(self._records) >= BATCH_SIZE:
            self._has_room.clear()
            await self._has_room.wait()

    def _add_gap(self, voter: str) -> None:
        if self._gaps.try_acquire(voter, asyncio.get_running_loop().time()):
            self._warn(f"{voter} deleted verdicts before this stream read them. Tool calls may be missing.")
            self._records.append(Gap(voter, self._cursor.calls))
            self._has_news.set()

    async def _read_calls(self) -> None:
        calls = follow_calls(
            self._client,
            CallFilter(),
            cursor=self._cursor.calls,
            is_following=self._is_following,
            on_problem=lambda voter, message: self._warn(f"{voter}: {message}"),
            on_gap=self._add_gap,
        )
        async for call, position in calls:
            await self._add(call, replace(self._cursor, calls=position))

    async def _read_decisions(self) -> None:
        warned_at = None
        while True:
            try:
                async for decision in follow_decisions(
                    self._client,
                    self._cursor.sequence,
                    is_following=self._is_following,
                    repaired=self._cursor.repaired,
                    read_archive=self._read_archive,
                ):
                    if isinstance(decision, range):
                        self._warn(
                            f"The decisions in the archived entries {decision.start} to {decision[-1]} are missing."
                        )
                    end = decision.stop if isinstance(decision, range) else decision.report.sequence + 1
                    repaired = self._client.epoch_chain().latest.repaired
                    await self._add(decision, replace(self._cursor, sequence=end, repaired=repaired))
                return
            except UnavailableError as error:
                if not self._is_following:
                    raise
                if warned_at != self._cursor.sequence:
                    warned_at = self._cursor.sequence
                    self._warn(f"{error} Retrying.")
                await asyncio.sleep(POLL_SECONDS)

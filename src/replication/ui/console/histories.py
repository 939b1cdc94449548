"""Supplies the sentences in a review that say whether the agent has used a value before.

`activity.history` finds the answer in the voters' verdict logs. A slow voter must not delay a review, so the search
runs in the background, and its result is cached. A page that is rendered before the search ends shows a placeholder,
which a live update replaces.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from replication._util.bounded import remember
from replication._util.tasks import keep
from replication.api.client import AsyncClient
from replication.api.messages.voting import ProposalInfo
from replication.errors import ReplicationError
from replication.ui.activity.history import value_history
from replication.ui.text.agents import describe_history

FIRST_WAIT_SECONDS: Final = 0.5
"""The time that a page waits for the first read. After that, a live update shows the result."""

REFRESH_SECONDS: Final = 15.0
MAX_READS: Final = 4
MAX_PROPOSALS: Final = 64

NOT_READ: Final = "Earlier use is unknown: the voters have not responded yet."


@dataclass(slots=True)
class _CachedHistory:
    sentences: list[str]
    read_at: float = -math.inf


class Histories:
    """The earlier uses of the values in the reviews that were shown last.

    Attributes:
        tasks: The reads in progress, which the owner must cancel when it stops.
    """

    def __init__(self, client: AsyncClient) -> None:
        self.tasks: set[asyncio.Task[None]] = set()
        self._client = client
        self._entries: dict[tuple[str, int], _CachedHistory] = {}

    async def describe(self, proposal: ProposalInfo, values: Sequence[tuple[str, str]]) -> list[str]:
        """Return one sentence for each pair of an argument and a value in a tool call."""
        key = proposal.digest, hash(tuple(values))  # The values themselves must not outlive erased evidence.
        known = self._entries.pop(key, None)  # Adding the entry again makes it the newest.
        entry = known or _CachedHistory([NOT_READ] * len(values))
        remember(self._entries, key, entry, MAX_PROPOSALS)
        if values and time.monotonic() - entry.read_at > REFRESH_SECONDS and len(self.tasks) < MAX_READS:
            entry.read_at = time.monotonic()
            task = keep(self.tasks, asyncio.create_task(self._read(proposal, values, entry)))
            if known is None:
                await asyncio.wait([task], timeout=FIRST_WAIT_SECONDS)
        return entry.sentences

    async def _read(self, call: ProposalInfo, values: Sequence[tuple[str, str]], entry: _CachedHistory) -> None:
        try:
            histories = await value_history(
                self._client, call.target, call.tool, values, before_ms=call.created_ms, request=call.request_id
            )
        except ReplicationError:
            entry.sentences = ["Earlier use is unknown: the voters' records could not be read."] * len(values)
        else:
            entry.sentences = list(map(describe_history, histories))

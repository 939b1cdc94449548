"""Whom to ask for committed blocks, and how long to wait for them: what catching up has to decide.

Fetched blocks prove themselves, so whom one asks matters for time only. What a peer says, it says of itself:
that it is ahead makes it a source, and nobody else; that there was nothing to it lets that peer rest, and
nobody else. So nothing of what is said here has to be proven.

Those who say that they are ahead take turns, by the time that was spent on them and not by pages (start-time
fair queueing, Goyal, Vin and Cheng, SIGCOMM 1996): a fast peer gives many pages while a slow one gives one.
Whatever a faulty peer does, it cannot cost more time than was spent on any other that always had more, and one
patience: a second, or twice what a page of the others takes. So with one faulty peer, and two that are up to
date, catching up takes at most half as long again, and one patience.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

MIN_PATIENCE_MS: Final = 1_000
MAX_PATIENCE_MS: Final = 20_000
"""What a page may take at first, and at most. It doubles when one does not come in that time: the line may be slow."""

ALONE_PATIENCE_MS: Final = 5_000
"""What it may take at least while nobody else offers help."""

MIN_REST_MS: Final = 250
MAX_REST_MS: Final = 30_000
"""How long a peer that was of no use is not asked again: doubled each time, forgotten when it helps."""


@dataclass(slots=True)
class _Source:
    """`height`: up to where it says that it has blocks. `spent_ms`: its place in the turns."""

    height: int = 0
    spent_ms: int = 0
    rest_ms: int = 0
    rests_until_ms: int = 0


class BlockSync:
    """The peers that may have blocks. The caller asks one at a time, and says what came of it.

    `now_ms` is the time of any steady clock, `peers` those who can be asked now, and `height` that of the last
    block here.
    """

    def __init__(self) -> None:
        self._patience_ms = MIN_PATIENCE_MS
        self._sources: dict[str, _Source] = {}
        self._turn_ms = 0

    def ahead(self, peer: str, height: int) -> None:
        """`peer` says that it has blocks up to `height`."""
        source = self._sources.setdefault(peer, _Source())
        source.height = max(source.height, height)

    def choose(self, height: int, peers: Iterable[str], now_ms: int, *, looking: bool = False) -> str | None:
        """Whom to ask for what follows; None for nobody. `looking`: also those who do not say that they are
        ahead.
        """
        willing = []
        for peer in peers:
            source = self._sources.setdefault(peer, _Source())
            if source.rests_until_ms <= now_ms and (looking or source.height > height):
                willing.append((source.spent_ms, peer))
        return min(willing)[1] if willing else None

    def patience_ms(self, asked: str, height: int, peers: Iterable[str]) -> int:
        """What the page of `asked` may take: little if somebody else offers help. Changes with who does."""
        others = [self._sources.get(peer, _Source()) for peer in peers if peer != asked]
        has_help = any(source.height > height for source in others)
        return self._patience_ms if has_help else max(self._patience_ms, ALONE_PATIENCE_MS)

    def answered(self, peer: str, height: int, took_ms: int, now_ms: int, *, helped: bool) -> int:
        """Says what came of a question, after how long. Returns for how long `peer` is not asked again: 0 if it
        helped, or had never said that it is ahead.
        """
        source = self._sources[peer]
        # A peer that is new or has rested starts level with the others, and cannot save up turns.
        self._turn_ms = max(self._turn_ms, source.spent_ms)
        source.spent_ms = self._turn_ms + max(1, took_ms)
        if helped:
            source.rest_ms = 0
            self._patience_ms = max(MIN_PATIENCE_MS, min(self._patience_ms, 2 * took_ms))
            return 0
        was_alone = took_ms >= ALONE_PATIENCE_MS > self._patience_ms
        if took_ms >= self._patience_ms and not was_alone:  # given up for another, who may be as slow
            self._patience_ms = min(2 * self._patience_ms, MAX_PATIENCE_MS)
        if source.height <= height:
            return 0
        source.height = 0  # it has to say so again
        source.rest_ms = min(max(MIN_REST_MS, 2 * source.rest_ms), MAX_REST_MS)
        source.rests_until_ms = now_ms + source.rest_ms
        return source.rest_ms

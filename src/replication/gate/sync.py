"""Follows the list from several sources side by side, and keeps the newest that verifies.

Each source has a task of its own, and a list counts once all of its files are here. So a source that lags, lies or
hangs delays no other. Publishers, the hosts of agents, executors and `acp doctor` all follow this way.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from replication._util.codec import encode
from replication._util.ratelimit import RateLimiter
from replication.errors import CallerError, ReplicationError
from replication.gate.cache import StatusListCache, StatusListClock, StatusListUnusableError
from replication.gate.sources import DirectorySource, StatusListSource
from replication.schema.genesis import Genesis
from replication.schema.records import SaltedDigest
from replication.schema.status_list import Hold, Item, PendingAction, Split
from replication.verify import EpochChain
from replication.verify.errors import require
from replication.verify.status_list import (
    HEAD_FILE,
    StatusListReport,
    check_file,
    file_name,
    read_bucket,
    read_digests,
    read_head,
    verify_head,
)

POLL_SECONDS: Final = 2.0
"""Between two requests to a source that does not wait for a change, or has failed; at most the interval of FRESH."""

HEADS_PER_SECOND: Final = 4
HEADS_BURST: Final = 100
"""Of a source that waits. Single decisions arrive at once; in a storm, many share one update."""

FILES_AT_ONCE: Final = 4

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Progress:
    """What one source has given: its last verified list, and why its last attempt failed."""

    source: StatusListSource
    report: StatusListReport | None = None
    problem: str = ""
    logged: set[type[Exception]] = field(default_factory=set)
    head: bytes = b""
    epochs: tuple[str, bytes, EpochChain] | None = None
    files: dict[str, bytes] = field(default_factory=dict)
    """Verified files of a list that is not complete yet: the next attempt goes on from there."""


class StatusListSync:
    """The newest list, in memory and in `directory` if one is given.

    `pin` is NUMBER:DIGEST of an epoch, as `acp status` prints it: a list counts only if its links lead through that
    epoch, so keys that were retired before it can forge nothing. Raises CallerError for a malformed one.
    """

    def __init__(self, genesis: Genesis, directory: Path | None = None, pin: str = "") -> None:
        if pin and not re.fullmatch(r"[0-9]{1,15}:[0-9a-f]{64}", pin):
            raise CallerError(f"{pin!r:.100} names no epoch. Give NUMBER:DIGEST, as acp status prints it.")
        self.known = EpochChain(genesis)
        self.report: StatusListReport | None = None
        self.clock = StatusListClock()
        self.sources: dict[str, Progress] = {}
        self.changed = asyncio.Event()
        """Set whenever a source has given another list that verifies."""
        self._pin = pin or self.known.pins[0]
        self._directory = None if directory is None else StatusListCache(directory)
        self._head = b""
        self._files: dict[str, bytes] = {}
        self._items: dict[str, list[Item | Split]] = {}
        """By bucket file: what a follower acts on, which is what is due, restrictions, and branches to be fetched."""
        self._unwritten: StatusListUnusableError | None = None
        self._pacer = RateLimiter(HEADS_PER_SECOND, HEADS_BURST, POLL_SECONDS)

    def due(self) -> Iterator[PendingAction]:
        """The decisions that are due by the newest list, however old that is."""
        return (item for items in self._items.values() for item in items if isinstance(item, PendingAction))

    def problem(self) -> StatusListUnusableError | None:
        """Why nobody may go by the list now."""
        if self.report is None:
            return StatusListUnusableError("missing", "no source has given a list that verifies")
        try:
            self.clock.require_fresh(self.report)
        except StatusListUnusableError as error:
            return error
        return self._unwritten

    async def run(self, sources: Callable[[], Iterable[StatusListSource]]) -> None:
        """Follow until cancelled. `sources` is asked again and again, since voters come and go. Raises OperatorError
        or OSError if the directory cannot be had.
        """
        tasks: dict[str, asyncio.Task[None]] = {}
        cause: str | None = None
        with nullcontext() if self._directory is None else self._directory.locked():
            await self.restore()
            async with asyncio.TaskGroup() as group:
                while True:
                    wanted = {source.name: source for source in sources()}
                    for name in tasks.keys() - wanted:
                        tasks.pop(name).cancel()
                        del self.sources[name]
                    for name in wanted.keys() - tasks:
                        self.sources[name] = Progress(wanted[name])
                        tasks[name] = group.create_task(self._follow(self.sources[name]))
                    await asyncio.sleep(POLL_SECONDS)
                    cause = self._log_change(cause)

    async def restore(self) -> None:
        """Take up what the directory holds, so that no source can roll it back after a restart."""
        if self._directory is None:
            return
        self.clock.load(self._directory)
        for path in self._directory.path.glob(file_name("epochs", "*")):  # also where the head is lost
            with suppress(ReplicationError):
                self.known.learn(self._read_epochs(self._directory.read(path.name)))
        with suppress(ReplicationError):
            await self.pull(Progress(DirectorySource(self._directory)))

    async def pull(self, progress: Progress) -> StatusListReport:
        """Ask a source once; keep its list if that is the newest. Returns what it proves. Raises ReplicationError."""
        raw = await progress.source.get(HEAD_FILE)
        if progress.report is not None and raw == progress.head:
            return progress.report
        head = read_head(raw)
        name = file_name("epochs", head.epochs)
        if progress.epochs is None or progress.epochs[0] != name:
            text = check_file(name, await progress.source.get(name))
            progress.epochs = name, text, self._read_epochs(text)
        _, text, links = progress.epochs
        # By its own links, as a gate will that starts with nothing else.
        report = verify_head(head, links)
        self.known.learn(links)
        if self._is_newest(report):
            self.clock.witness(report)
            items = await self._fetch_list(progress, report.root)
            if self._is_newest(report):  # another source may have been quicker
                self._keep(encode(head), report, {name: text, **progress.files}, items)
        if self.report is not report:
            await self._complete(progress)
        progress.head = raw
        progress.report = report
        progress.files = {}
        self.changed.set()
        return report

    async def _complete(self, progress: Progress) -> None:
        """Ask a source that lags for the restrictions that the newest list lacks: its own source may withhold them."""
        await self._fetch(progress, _restrictions(self._items) - self._files.keys(), optional=True)
        found = (_restrictions(self._items) - self._files.keys()) & progress.files.keys()  # it may be another by now
        if found and self.report is not None:
            self._keep(
                self._head, self.report, self._files | {name: progress.files[name] for name in found}, self._items
            )

    def _read_epochs(self, raw: bytes) -> EpochChain:
        links = EpochChain.read(raw, self.known.genesis)
        require(links.text == raw, "the links of epochs are padded")
        require(self._pin in links.pins, f"its links do not lead to --epoch {self._pin}")
        return links

    def _is_newest(self, report: StatusListReport) -> bool:
        """An equal list counts too: it may bring a restriction that another source has withheld."""
        is_current = report.epoch.number == self.known.latest.number
        return is_current and (self.report is None or report.rank >= self.report.rank)

    async def _fetch_list(self, progress: Progress, root: str) -> dict[str, list[Item | Split]]:
        """Bring all files under a root into `progress.files`; returns what `_items` has to be for it."""
        index = file_name("digests", root)
        await self._fetch(progress, [index])
        digests = list(read_digests(progress.files[index]))
        items = dict[str, list[Item | Split]]()
        earlier = progress.files
        progress.files = {index: progress.files[index]}
        while names := {file_name("bucket", digest) for digest in digests} - items.keys():
            progress.files |= {name: earlier[name] for name in names if name in earlier}
            await self._fetch(progress, names)
            for name in names:
                items[name] = self._items[name] if name in self._items else _notable(progress.files[name])
            digests = [
                digest for name in names for item in items[name] if isinstance(item, Split) for digest in item.branches
            ]
        await self._fetch(progress, _restrictions(items), optional=True)  # one that is missing closes only its agents
        return items

    async def _fetch(self, progress: Progress, names: Iterable[str], *, optional: bool = False) -> None:
        progress.files |= {name: self._files[name] for name in names if name in self._files}
        missing = [name for name in names if name not in progress.files]

        async def fetch_some() -> None:
            while missing:
                name = missing.pop()
                with suppress(ReplicationError) if optional else nullcontext():
                    progress.files[name] = check_file(name, await progress.source.get(name))

        try:
            async with asyncio.TaskGroup() as group:
                for _ in missing[:FILES_AT_ONCE]:
                    group.create_task(fetch_some())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def _keep(
        self, head: bytes, report: StatusListReport, files: dict[str, bytes], items: dict[str, list[Item | Split]]
    ) -> None:
        if self.report is not None and self.report.root == report.root:
            files |= {name: raw for name, raw in self._files.items() if name.startswith("restriction")}
            if report.rank == self.report.rank and len(files) == len(self._files) and self._unwritten is None:
                return
        self.report = report
        self._head = head
        self._files = files
        self._items = items
        self._unwritten = None
        try:
            if self._directory is not None:
                self._directory.write(head, files, self.clock)
        except StatusListUnusableError as error:
            self._unwritten = error
            raise

    async def _follow(self, progress: Progress) -> None:
        source = progress.source
        try:
            while True:
                began = time.monotonic()
                before = progress.head
                await self._attempt(progress)
                poll_seconds = min(POLL_SECONDS, self.known.latest.rules.fresh_interval_ms / 1000)
                if source.waits and progress.head != before:
                    await asyncio.sleep(self._pacer.reserve(source.name, time.monotonic()))
                else:
                    await asyncio.sleep(poll_seconds - (0 if progress.problem else time.monotonic() - began))
        finally:
            source.reset()

    async def _attempt(self, progress: Progress) -> None:
        try:
            await self.pull(progress)
        except Exception as error:  # also what nobody foresaw: one source must not end the others
            # Once for each kind, so that a mirror cannot fill the log, nor a first HTTP 404 hide a wrong --epoch.
            if type(error) not in progress.logged:
                progress.logged.add(type(error))
                _log.warning("%s gives no list: %.300s", progress.source.name, error)
            progress.problem = str(error) or repr(error)
            progress.source.reset()
        else:
            if progress.problem:
                _log.info("%s gives the list again", progress.source.name)
            progress.problem, progress.logged = "", set()

    def _log_change(self, before: str | None) -> str:
        """Log when the list becomes usable or unusable; returns the cause of the latter."""
        problem = self.problem()
        names = ", ".join(sorted(self.sources))
        if problem is not None and problem.cause != before:
            _log.error("the list from %s is unusable, and gates that read it are closed: %s", names, problem)
        elif problem is None and before != "" and self.report is not None:
            _log.info("the list from %s is fresh: %.0f s old", names, self.clock.age_seconds(self.report))
        return "" if problem is None else problem.cause


def _restrictions(items: dict[str, list[Item | Split]]) -> set[str]:
    """The names of the files that say what these restrict."""
    holds = (item for bucket in items.values() for item in bucket if isinstance(item, Hold))
    return {
        file_name("restriction", one.restriction.digest) for one in holds if isinstance(one.restriction, SaltedDigest)
    }


def _notable(bucket: bytes) -> list[Item | Split]:
    read = read_bucket(bucket)
    if isinstance(read, Split):
        return [read]
    return [item for item in read if isinstance(item, PendingAction) or (isinstance(item, Hold) and item.restriction)]

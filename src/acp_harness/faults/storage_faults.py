"""Faults of the disk: files ruined while a node is down, and a disk that takes nothing more while it runs.

A node that starts on ruined files has two ways: it *refuses* (it ends with an error, and signs nothing), or it
*recovers* (it fetches from its peers what it lost). What it must never do is go on as if nothing had happened, which
the checks find out: exports that differ, signatures that contradict each other. When the fault ends, an operator does
what the node has asked for: the record is moved away, and the node starts over.
"""

from __future__ import annotations

import asyncio
import random
import resource
import shutil
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta

from acp_harness.faults.fault import Lasting, NotPossibleError, Share
from acp_harness.faults.nodes import Claim, NodeUnderTest
from acp_harness.faults.process_faults import LimitFault, ProcessFault
from replication.node.directory import NodeDirectory

REFUSALS: Final = (8, 9)
"""Exit codes of a node that refuses: something an approver has to put right; a damaged record or a failed disk."""

LOG_BYTES: Final = 32 * 1024
"""What a node may still print when its disk is full."""

Expected = Literal["refuse", "recover", "either"]


def ledger_files(node_dir: NodeDirectory) -> list[Path]:
    """The database and what SQLite keeps beside it."""
    return [node_dir.ledger.with_name(node_dir.ledger.name + suffix) for suffix in ("", "-wal", "-shm")]


class DamageFault(ProcessFault):
    """Takes nodes down with SIGKILL, ruins their files, starts them, and repairs them at the end."""

    robs = True
    expect: Expected = "either"

    @property
    def lasts(self) -> bool:
        """Whether the damage stays until somebody repairs it: the node may find it later than at its start."""
        return False

    def damage(self, node_dir: NodeDirectory) -> str:
        """Ruin the files of a node directory; say what was done."""
        raise NotImplementedError

    def repair(self, node_dir: NodeDirectory) -> None:
        """What an operator does about it."""
        remove_files(ledger_files(node_dir))

    async def strike(self, node: NodeUnderTest) -> None:
        await self.take_down(node)
        self.effect(f"{node.voter}: {await asyncio.to_thread(self.damage, node.node_dir)}")
        node.allow_end(self.who)
        state = await self.wait_up(node)
        if state == "up":
            self.effect(f"{node.voter}: runs again on what is left")
            if self.expect == "refuse":
                self.violation(f"{node.voter} started, although {self.kind} has to be refused")
        elif state == "late":
            self.violation(f"{node.voter} neither refused nor answered")
        elif state == "ended":
            refused = node.exits[-1]
            await node.hold(self.who)  # until it is repaired
            self.effect(f"{node.voter}: refused to start ({refused})")
            if refused.code not in REFUSALS:
                self.violation(f"{node.voter} ended with {refused} on a damaged disk")
            elif self.expect == "recover":
                self.violation(f"{node.voter} refused to start, although it has to recover by itself: {refused}")

    async def heal(self, node: NodeUnderTest) -> None:
        """Also wait until the node signs again: until then it counts as faulty, so no other may follow."""
        if self.lasts or node.claims.get(self.who) is Claim.DOWN:
            await node.hold(self.who)
            self.repair(node.node_dir)
            self.effect(f"{node.voter}: repaired by its operator")
        await super().heal(node)
        if await self.wait_up(node, lambda status: not status.signing_disabled_reason) == "late":
            self.violation(f"{node.voter} was not let back in")


class FlipBytes(DamageFault):
    """Bits flipped in the record of a node that is down, or in its -wal, which has the newest of it."""

    file: Literal["ledger", "wal"] = "ledger"
    count: Annotated[int, Meta(ge=1, le=100_000)] = 1

    @property
    def lasts(self) -> bool:
        return self.file == "ledger"  # of a -wal, SQLite takes what its checksums cover, and writes over the rest

    def damage(self, node_dir: NodeDirectory) -> str:
        if self.file == "ledger":
            write_back_wal(node_dir.ledger)
        return flip_bytes(ledger_files(node_dir)[self.file == "wal"], self.count, self.draw)


class TruncateFile(DamageFault):
    """The record of a node that is down cut short."""

    keep_share: Share = 0.5

    @property
    def lasts(self) -> bool:
        return True

    def damage(self, node_dir: NodeDirectory) -> str:
        write_back_wal(node_dir.ledger)
        return truncate(node_dir.ledger, self.keep_share)


class SwapRows(DamageFault):
    """Two rows of the record exchanged by somebody with access to the database: the node must find out."""

    @property
    def lasts(self) -> bool:
        return True

    def damage(self, node_dir: NodeDirectory) -> str:
        return swap_rows(node_dir.ledger, self.draw)


class RemoveWal(DamageFault):
    """The -wal of the record removed by somebody who took it for rubbish: its newest blocks are gone."""

    def damage(self, node_dir: NodeDirectory) -> str:
        return remove_files(ledger_files(node_dir)[1:])


class WipeDisk(DamageFault):
    """Everything that the node wrote is gone, but not its key: it must not sign before it was let back in."""

    expect: Expected = "recover"

    def damage(self, node_dir: NodeDirectory) -> str:
        return remove_files(list(node_dir.data.iterdir()))


class RollBack(DamageFault):
    """The record put back to an earlier copy, as a restored backup does."""

    age_seconds: Lasting = 2.0

    async def strike(self, node: NodeUnderTest) -> None:
        if not node.pause(self.who):
            raise NotPossibleError(f"{node.voter} does not run")
        await asyncio.to_thread(snapshot, ledger_files(node.node_dir), self._copies(node.node_dir))
        node.release(self.who)
        await asyncio.sleep(self.age_seconds)
        await super().strike(node)

    def damage(self, node_dir: NodeDirectory) -> str:
        done = put_back(self._copies(node_dir), ledger_files(node_dir))
        shutil.rmtree(self._copies(node_dir))
        return done

    def _copies(self, node_dir: NodeDirectory) -> Path:
        return self.site.directory / f"copy {self.who} {node_dir.path.name}"


class WrongPermissions(DamageFault):
    """The node's key readable for everybody; it must refuse."""

    robs = False
    lasts = True
    expect: Expected = "refuse"

    def damage(self, node_dir: NodeDirectory) -> str:
        node_dir.signing_key.chmod(0o644)
        return f"{node_dir.signing_key.name}: readable for everybody"

    def repair(self, node_dir: NodeDirectory) -> None:
        node_dir.signing_key.chmod(0o600)


class DiskFull(LimitFault):
    """The disk takes nothing more from the running node; it must stop and lose nothing.

    By the limit on file sizes of its process: so it is the kernel that refuses (with EFBIG instead of ENOSPC). Its log
    stays small enough to say why it stops.
    """

    limit = resource.RLIMIT_FSIZE

    def allowed(self, node: NodeUnderTest) -> int:
        return len(node.log()) + LOG_BYTES


# -------------------------------------------------------------------- ways to ruin files: each says what it did to them


def write_back_wal(database: Path) -> None:
    """Let SQLite move everything from the -wal into the database file, as when it is closed in good order."""
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def flip_bytes(path: Path, count: int, draw: random.Random) -> str:
    """Change one bit in each of `count` bytes that are not zero (zeros are mostly room that nobody reads)."""
    content = bytearray(_content(path))
    used = [index for index, byte in enumerate(content) if byte]
    places = sorted(draw.sample(used, min(count, len(used))))
    for place in places:
        content[place] ^= 1 << draw.randrange(8)
    path.write_bytes(content)
    return f"{path.name}: one bit flipped in each of {len(places)} bytes, at {', '.join(map(str, places[:5]))}"


def truncate(path: Path, keep_share: float) -> str:
    size = len(_content(path))
    kept = min(int(size * keep_share), size - 1)
    with path.open("r+b") as file:
        file.truncate(kept)
    return f"{path.name}: cut from {size} to {kept} bytes"


def swap_rows(database: Path, draw: random.Random) -> str:
    """Exchange two blocks of the record; nothing in SQLite's own structures shows it."""
    with closing(sqlite3.connect(database)) as connection:
        heights = [height for (height,) in connection.execute("SELECT height FROM blocks")]
        if len(heights) < 2:
            raise NotPossibleError(f"{database.name} has no two blocks yet")
        first, second = draw.sample(heights, 2)
        aside = max(heights) + 1
        for source, target in ((first, aside), (second, first), (aside, second)):
            connection.execute("UPDATE blocks SET height = ? WHERE height = ?", (target, source))
        connection.commit()
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return f"{database.name}: blocks {first} and {second} exchanged"


def remove_files(paths: Sequence[Path]) -> str:
    """Remove files and directories; those that are not there do not matter."""
    removed = [path.name for path in paths if path.exists()]
    for path in paths:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    if not removed:
        raise NotPossibleError("there is nothing to remove")
    return f"removed {', '.join(removed)}"


def snapshot(paths: Sequence[Path], target: Path) -> None:
    """Copy files to a directory, as a backup does. The process that writes them must not run meanwhile."""
    target.mkdir(parents=True, exist_ok=True)
    for path in paths:
        if path.exists():
            shutil.copy2(path, target / path.name)


def put_back(source: Path, paths: Sequence[Path]) -> str:
    """Put the copies in the place of the files; a file that had no copy is removed."""
    changed = []
    for path in paths:
        copy = source / path.name
        now, then = (file.read_bytes() if file.exists() else None for file in (path, copy))
        if now != then:
            changed.append(path.name)
        if then is None:
            path.unlink(missing_ok=True)
        else:
            shutil.copy2(copy, path)
    if not changed:
        raise NotPossibleError("nothing was written since the copy was made")
    return f"put back older {', '.join(changed)}"


def _content(path: Path) -> bytes:
    content = path.read_bytes() if path.is_file() else b""
    if not content:
        raise NotPossibleError(f"{path.name} is missing or empty: there is nothing to damage")
    return content

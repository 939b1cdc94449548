"""Storage faults: corrupt a stopped node's files, or fill a running node's disk.

A node that starts on corrupt files must either refuse, by exiting with an error without signing anything, or recover,
by fetching the lost blocks from its peers. If it continues with corrupt data instead, the checks detect diverging audit
logs or conflicting signatures. Healing does what an operator would do: it removes the database, so that the node syncs
from its peers.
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

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.fault import Requirement
from acp_harness.faults.kinds.process_faults import SHUTDOWN_SECONDS, LimitFault, ProcessFault, StartupResult
from acp_harness.faults.settings import Duration, UnitFraction
from acp_harness.faults.testbed import volumes
from acp_harness.faults.testbed.nodes import Claim, NodeUnderTest
from replication.node.setup.directory import NodeDirectory

REFUSAL_EXIT_CODES: Final = (8, 9)
"""The exit codes of a node that refuses to start: 8 for an operator error, and 9 for a corrupt database."""

DISK_FULL_EXIT: Final = 10
"""The exit code of a node whose volume is full."""

LOG_BYTES: Final = 32 * 1024
"""The amount by which a node's log may still grow during a `disk-full` fault."""

Expected = Literal["refuse", "recover", "either"]


def ledger_files(node_dir: NodeDirectory) -> list[Path]:
    """Return the paths of a node's database, write-ahead log and shared-memory file, in that order."""
    return [node_dir.ledger.with_name(node_dir.ledger.name + suffix) for suffix in ("", "-wal", "-shm")]


class CorruptionFault(ProcessFault):
    """The base class of faults that kill a node, corrupt its files and restart it. Healing repairs the files."""

    destroys_data = True
    expect: Expected = "either"
    """The required reaction of the restarted node: `refuse` to start, `recover` without an operator, or `either`."""

    @property
    def needs_repair(self) -> bool:
        """Whether the corruption persists until it is repaired, so that a node may detect it long after startup."""
        return False

    def corrupt(self, node_dir: NodeDirectory) -> str:
        """Corrupt the files in a node directory, and return a description of the change."""
        raise NotImplementedError

    def repair(self, node_dir: NodeDirectory) -> None:
        """Repair the node directory as an operator would."""
        remove_files(ledger_files(node_dir))

    async def inject_node(self, node: NodeUnderTest) -> None:
        await self.take_down(node)
        try:
            self.record_effect(f"{node.voter}: {await asyncio.to_thread(self.corrupt, node.node_dir)}")
        except InjectionError:
            await super().heal_node(node)  # A fault that fails is never healed, and must not keep the node down.
            raise
        node.allow_exit(self.fault_id)
        state = await self.wait_for_startup(node)
        if state is StartupResult.UP:
            self.record_effect(f"{node.voter}: restarted with the modified files")
            if self.expect == "refuse":
                self.record_violation(f"{node.voter} started after the {self.kind} fault, but must refuse to start")
        elif state is StartupResult.TIMED_OUT:
            self.record_violation(f"{node.voter} neither exited nor responded within the startup timeout")
        elif state is StartupResult.EXITED:
            refused = node.exits[-1]
            await node.keep_down(self.fault_id)  # The node stays down until healing repairs it.
            self.record_effect(f"{node.voter}: refused to start ({refused})")
            if refused.code not in REFUSAL_EXIT_CODES:
                self.record_violation(
                    f"{node.voter} must exit with code 8 or 9 on corrupt storage, but exited with {refused}"
                )
            elif self.expect == "recover":
                self.record_violation(f"{node.voter} must recover without an operator, but refused to start: {refused}")

    async def heal_node(self, node: NodeUnderTest) -> None:
        """Repair and restart the node, and wait until it signs again.

        A node that does not sign still counts as faulty, so the next fault must not start earlier.
        """
        if self.needs_repair or node.claims.get(self.fault_id) is Claim.DOWN:
            await node.keep_down(self.fault_id)
            self.repair(node.node_dir)
            self.record_effect(f"{node.voter}: repaired its files")
        await super().heal_node(node)
        if (
            await self.wait_for_startup(node, lambda status: not status.signing_disabled_reason)
            is StartupResult.TIMED_OUT
        ):
            self.record_violation(f"{node.voter} did not resume signing after the {self.kind} fault was healed")


class FlipBits(CorruptionFault):
    """Kills the node, flips random bits in its database or write-ahead log, and restarts it."""

    file: Literal["ledger", "wal"] = "ledger"
    """The file to corrupt: the database (`ledger`) or its write-ahead log (`wal`), which contains the newest blocks."""
    count: Annotated[int, Meta(ge=1, le=100_000)] = 1
    """The number of bytes in which to flip one bit."""

    @property
    def needs_repair(self) -> bool:
        return self.file == "ledger"  # SQLite discards WAL frames with bad checksums and overwrites them.

    def corrupt(self, node_dir: NodeDirectory) -> str:
        if self.file == "ledger":
            checkpoint_wal(node_dir.ledger)
        return flip_bits(ledger_files(node_dir)[self.file == "wal"], self.count, self.rng)


class TruncateDatabase(CorruptionFault):
    """Kills the node, truncates its database file, and restarts it."""

    keep_fraction: UnitFraction = 0.5
    """The fraction of the file to keep, from 0 to 1. At least one byte is always removed."""

    @property
    def needs_repair(self) -> bool:
        return True

    def corrupt(self, node_dir: NodeDirectory) -> str:
        checkpoint_wal(node_dir.ledger)
        return truncate(node_dir.ledger, self.keep_fraction)


class SwapBlocks(CorruptionFault):
    """Kills the node, swaps two blocks in its database as an attacker with file access could, and restarts it."""

    @property
    def needs_repair(self) -> bool:
        return True

    async def inject_node(self, node: NodeUnderTest) -> None:
        await self.wait_for_height(node, 3)  # On a busy machine, the node may not have two blocks yet.
        await super().inject_node(node)

    def corrupt(self, node_dir: NodeDirectory) -> str:
        return swap_blocks(node_dir.ledger, self.rng)


class RemoveWal(CorruptionFault):
    """Kills the node, deletes its write-ahead log with the newest blocks, and restarts it."""

    def corrupt(self, node_dir: NodeDirectory) -> str:
        return remove_files(ledger_files(node_dir)[1:])


class WipeDisk(CorruptionFault):
    """Kills the node, deletes all its data except keys and configuration, and restarts it.

    The node has lost track of what it signed, so it must not sign again until it has rejoined the cluster.
    """

    expect: Expected = "recover"

    def corrupt(self, node_dir: NodeDirectory) -> str:
        return remove_files(list(node_dir.data.iterdir()))


class Rollback(CorruptionFault):
    """Kills the node, replaces its database with an earlier copy as if restoring an old backup, and restarts it."""

    age_seconds: Duration = 2.0
    """The time between taking the copy and restoring it, in seconds."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        if not node.pause(self.fault_id):
            raise InjectionError(f"{node.voter} is not running, so the {self.kind} fault cannot be injected")
        await asyncio.to_thread(snapshot, ledger_files(node.node_dir), self._copies(node.node_dir))
        node.release(self.fault_id)
        await asyncio.sleep(self.age_seconds)
        await super().inject_node(node)

    def corrupt(self, node_dir: NodeDirectory) -> str:
        description = restore_snapshot(self._copies(node_dir), ledger_files(node_dir))
        shutil.rmtree(self._copies(node_dir))
        return description

    def _copies(self, node_dir: NodeDirectory) -> Path:
        return self.cluster.directory / f"copy {self.fault_id} {node_dir.path.name}"


class KeyPermissions(CorruptionFault):
    """Kills the node, makes its signing key world-readable, and restarts it. The node must refuse to start."""

    destroys_data = False
    needs_repair = True
    expect: Expected = "refuse"

    def corrupt(self, node_dir: NodeDirectory) -> str:
        node_dir.signing_key.chmod(0o644)
        return f"{node_dir.signing_key.name}: made world-readable"

    def repair(self, node_dir: NodeDirectory) -> None:
        node_dir.signing_key.chmod(0o600)


class DiskFull(LimitFault):
    """Makes the running node's database writes fail as on a full disk. The node must exit without losing data.

    The harness lowers the process's file size limit, so the kernel returns EFBIG instead of ENOSPC. The limit leaves
    room for the node to log why it exits.
    """

    limit = resource.RLIMIT_FSIZE

    def allowed(self, node: NodeUnderTest) -> int:
        return len(node.log()) + LOG_BYTES


class FillVolume(ProcessFault):
    """Fills the volume of the node's data with another file, so that the kernel returns ENOSPC.

    The node must exit with code 10. Healing deletes the file and starts the node, which must resume with its data.
    """

    requires = Requirement.VOLUMES

    @property
    def is_complete(self) -> bool:
        # Once too few nodes are left to commit a block, the others may have nothing more to write.
        exits = sum(self.exit_since_injection(node) is not None for node in self.nodes)
        return exits >= min(len(self.nodes), self.cluster.epoch.max_faulty + 1)

    async def inject_node(self, node: NodeUnderTest) -> None:
        node.allow_exit(self.fault_id)
        await asyncio.to_thread(volumes.shrink, node.node_dir.data)

    async def observe_node(self, node: NodeUnderTest) -> None:
        await asyncio.to_thread(volumes.fill, node.node_dir.data)  # This also takes the space that the node frees.
        self._check_exit(node)

    async def heal_node(self, node: NodeUnderTest) -> None:
        await asyncio.to_thread(volumes.make_room, node.node_dir.data)
        if await self.cluster.node_status(node.voter) is None or node.is_stopping:
            await node.wait_for_exit(SHUTDOWN_SECONDS * self.cluster.slowdown)
        self._check_exit(node)
        if self.exit_since_injection(node):
            await super().heal_node(node)
        else:
            node.release(self.fault_id)

    def _check_exit(self, node: NodeUnderTest) -> None:
        if ended := self.exit_since_injection(node):
            self.record_effect(f"{node.voter}: exited on the full volume ({ended.cause})")
            if ended.code != DISK_FULL_EXIT:
                self.record_violation(
                    f"{node.voter} must exit with code {DISK_FULL_EXIT} on a full volume, but exited with {ended}"
                )


# ------------------------------------------------- file corruption helpers, which return a description of their change


def checkpoint_wal(database: Path) -> None:
    """Move the content of the write-ahead log into the database file, as a clean shutdown does."""
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def flip_bits(path: Path, count: int, rng: random.Random) -> str:
    """Flip one bit in each of `count` random nonzero bytes. Zero bytes are skipped because most are unused space."""
    content = bytearray(_content(path))
    used = [index for index, byte in enumerate(content) if byte]
    offsets = sorted(rng.sample(used, min(count, len(used))))
    for offset in offsets:
        content[offset] ^= 1 << rng.randrange(8)
    path.write_bytes(content)
    return (
        f"{path.name}: flipped one bit in each of {len(offsets)} bytes, including offsets "
        f"{', '.join(map(str, offsets[:5]))}"
    )


def truncate(path: Path, keep_fraction: float) -> str:
    """Truncate a file to a fraction of its size, removing at least one byte."""
    size = len(_content(path))
    kept = min(int(size * keep_fraction), size - 1)
    with path.open("r+b") as file:
        file.truncate(kept)
    return f"{path.name}: truncated from {size} to {kept} bytes"


def swap_blocks(database: Path, rng: random.Random) -> str:
    """Swap the heights of two random blocks, leaving the SQLite file structurally valid."""
    with closing(sqlite3.connect(database)) as connection:
        heights = [height for (height,) in connection.execute("SELECT height FROM blocks")]
        if len(heights) < 2:
            raise InjectionError(f"{database.name} has fewer than two blocks; start the fault later")
        first, second = rng.sample(heights, 2)
        spare_height = max(heights) + 1
        for source, target in ((first, spare_height), (second, first), (spare_height, second)):
            connection.execute("UPDATE blocks SET height = ? WHERE height = ?", (target, source))
        connection.commit()
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return f"{database.name}: swapped blocks {first} and {second}"


def remove_files(paths: Sequence[Path]) -> str:
    """Remove the files and directories that exist, and raise InjectionError if none exists."""
    removed = [path.name for path in paths if path.exists()]
    for path in paths:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    if not removed:
        raise InjectionError("none of the files to remove exists")
    return f"removed {', '.join(removed)}"


def snapshot(paths: Sequence[Path], target: Path) -> None:
    """Copy files into a directory. The process that writes the files must be stopped or paused."""
    target.mkdir(parents=True, exist_ok=True)
    for path in paths:
        if path.exists():
            shutil.copy2(path, target / path.name)


def restore_snapshot(source: Path, paths: Sequence[Path]) -> str:
    """Replace files with their copies in `source`, and remove each file that has no copy."""
    changed = []
    for path in paths:
        copy = source / path.name
        current, saved = (file.read_bytes() if file.exists() else None for file in (path, copy))
        if current != saved:
            changed.append(path.name)
        if saved is None:
            path.unlink(missing_ok=True)
        else:
            shutil.copy2(copy, path)
    if not changed:
        raise InjectionError("the files have not changed since the snapshot; increase age_seconds")
    return f"restored older {', '.join(changed)}"


def _content(path: Path) -> bytes:
    content = path.read_bytes() if path.is_file() else b""
    if not content:
        raise InjectionError(f"cannot corrupt {path.name}: the file is missing or empty")
    return content

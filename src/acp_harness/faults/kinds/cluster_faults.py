"""Faults that hit the whole cluster: the loss of all data, the archiving of old blocks, and a step of all clocks.

No healthy peer can make up for a loss or a clock step on every node, so those scenarios test the documented `acp`
commands with which operators repair the cluster. `LoseCluster` and `RestoreVoter` only make their backups here. The
loss itself comes at the end of the run, in `faults.recovery` and `faults.restore`, because the checks first need the
data of the old cluster.
"""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import time
from contextlib import aclosing, closing, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.fault import Fault
from acp_harness.faults.kinds.node_faults import InProcessFault
from acp_harness.faults.settings import DAY
from acp_harness.faults.testbed.cluster import COMMAND_SECONDS, FILLER_TARGET, ClusterUnderTest, CommandError
from acp_harness.faults.testbed.nodes import POLL_SECONDS
from replication._util.files import write_private
from replication.api.client import AsyncClient
from replication.enforcer.permits.store import STORE_FILE
from replication.errors import RemoteError, ResponseError

ARCHIVE_SECONDS: Final = 60.0
"""The time limit for filling the audit log until the nodes archive it, on an idle machine."""


def backup_file(cluster: ClusterUnderTest, voter: str) -> Path:
    """Return the path of the backup that `lose-cluster` or `restore-voter` makes of a node."""
    return cluster.directory / f"{voter}.backup"


def passphrase_file(cluster: ClusterUnderTest) -> Path:
    """Return the path of the passphrase for the backups of `restore-voter`."""
    return cluster.directory / "passphrase"


def snapshot_dir(cluster: ClusterUnderTest) -> Path:
    """Return the directory into which `restore-voter` copies the node directory and the sidecar's pending calls."""
    return cluster.directory / "snapshot"


class LoseCluster(Fault):
    """Backs up one node after another, and destroys the data of all nodes at the end of the run.

    Operators then run `acp admin recover` on the backups and the sidecar's status list, and found a successor cluster.
    Every agent must keep its status. The workload and all checks run again on the successor.
    """

    target: Literal["all"] = "all"
    is_instantaneous = True  # The runner calls `recovery` for the rest, after it has the old cluster's data to check.

    async def inject(self) -> None:
        for node in self.nodes:
            file = backup_file(self.cluster, node.voter)
            try:
                backup = await self.cluster.acp("node", "backup", file, "--node-dir", node.node_dir.path, "--data-only")
            except CommandError as error:
                raise InjectionError(str(error)) from error
            self.record_effect(f"{node.voter}: backed up at height {backup['height']}")


class RestoreVoter(Fault):
    """Copies the only voter under load, deletes its directory at the end of the run, and restores it from the copy.

    After the copy, an agent uses an earlier approval, and operators approve another call and quarantine an agent.
    Once `acp node restore` has run, every hold must be in force, no earlier approval or grant may count, and every
    call must go to review until operators release `*`. The workload and the checks then run again with the same
    sidecar. The check `agreement` is left out, because it needs two nodes, and governance is tested only after the
    restore, because a copy from an earlier epoch cannot be restored.

    This must be the only fault of a scenario with one node.
    """

    target: Literal["all"] = "all"
    source: Literal["backup", "snapshot"] = "backup"
    """The kind of copy: a `backup` from `acp node backup`, or a `snapshot` of the disk.

    The node first runs from a snapshot without a repair. The sidecar must then report the rollback and refuse all
    calls, even after the new history has outgrown the lost one, and after a restart with the snapshot's pending calls.
    """
    is_instantaneous = True  # The runner calls `restore` for the rest, after it has the first history to check.

    async def inject(self) -> None:
        write_private(passphrase_file(self.cluster), b"the passphrase of a temporary cluster")
        try:
            async with asyncio.timeout(COMMAND_SECONDS * self.cluster.slowdown):
                await self.cluster.copy_during_approval(self._back_up if self.source == "backup" else self._snapshot)
        except TimeoutError:
            raise InjectionError("no call was approved before the copy and ran after it") from None

    async def _back_up(self) -> None:
        (node,) = self.nodes
        file = backup_file(self.cluster, node.voter)
        file.unlink(missing_ok=True)
        options = ("--node-dir", node.node_dir.path, "--passphrase-file", passphrase_file(self.cluster))
        backup = await self.cluster.acp("node", "backup", file, *options)
        self.record_effect(f"{node.voter}: backed up at height {backup['height']}")

    async def _snapshot(self) -> None:
        (node,) = self.nodes
        snapshot = snapshot_dir(self.cluster)
        shutil.rmtree(snapshot, ignore_errors=True)
        node.pause(self.fault_id)
        try:
            while node.state_letter() not in ("T", ""):  # A signal takes effect later.
                await asyncio.sleep(POLL_SECONDS)
            shutil.copytree(node.node_dir.path, snapshot / node.voter, ignore=shutil.ignore_patterns("*.sock"))
        finally:
            node.release(self.fault_id)
        with (
            closing(sqlite3.connect(self.cluster.directory / STORE_FILE)) as calls,
            closing(sqlite3.connect(snapshot / STORE_FILE)) as copy,
        ):
            calls.backup(copy)
        shutil.copymode(self.cluster.directory / STORE_FILE, snapshot / STORE_FILE)
        self.record_effect(f"{node.voter}: took a snapshot of its directory and of the sidecar's pending calls")


class Archive(Fault):
    """Makes large proposals until the nodes archive by themselves, and waits until one has deleted its old blocks.

    Set the voting rule `audit_log_mib` to about 128, because the proposals must fill a third of a voter's share. The
    checks examine the archives and each node's remaining audit log as one chain.
    """

    target: Literal["all"] = "all"
    is_instantaneous = True

    async def inject(self) -> None:
        cluster = self.cluster
        earlier = max((archive.last for archive in cluster.archives()), default=0)
        deadline = time.monotonic() + ARCHIVE_SECONDS * cluster.slowdown
        async with AsyncClient(cluster.own_config("admin")) as client:
            while time.monotonic() < deadline:
                with suppress(RemoteError, ResponseError):  # Other faults may have stopped nodes.
                    # First fill the audit log until a new archive exists. Then wait until a node has deleted its
                    # blocks.
                    if not any(archive.last > earlier for archive in cluster.archives()):
                        evidence = {"text": "x" * 60_000}
                        node = next((node.voter for node in self.nodes if node.pid is not None), None)
                        propose = partial(client.propose, "release", FILLER_TARGET, evidence, expiry_ms=1, node=node)
                        await asyncio.gather(*(propose(timeout_seconds=5) for _ in range(8)), return_exceptions=True)
                        await asyncio.sleep(0.05)
                        continue
                    if (oldest := (await client.audit_entries(timeout_seconds=2)).items[0]).height > earlier + 1:
                        self.record_effect(f"a node deleted the archived blocks before block {oldest.height}")
                        return
                await asyncio.sleep(0.2)


class ClockStep(InProcessFault):
    """Sets the clocks of all nodes and of the sidecar ahead until a block has the false time.

    Healing corrects the clocks, which leaves block time ahead. No process is restarted.
    """

    target: Literal["all"] = "all"
    jump_seconds: Annotated[float, Meta(ge=600, le=30 * DAY)] = DAY
    """The offset to add to every clock, in seconds."""
    repair: bool = True
    """Whether operators then run `acp admin repair-clock` and approve it. `acp doctor` must first name that command."""

    def clock_error_ns(self) -> int:
        return int(self.jump_seconds * 1e9)

    async def inject(self) -> None:
        for process in self.cluster.processes:
            await self.inject_node(process)

    async def observe(self) -> None:
        with suppress(RemoteError, ResponseError):
            seconds = self.cluster.status_timeout_seconds
            head = await self.cluster.observer.audit_head(timeout_seconds=seconds)
            async with aclosing(self.cluster.observer.watch(head.audit_size - 1, timeout_seconds=seconds)) as entries:
                ahead_seconds = (await anext(entries)).time_ms / 1000 - time.time()
            if not self.log.effects and ahead_seconds > self.jump_seconds / 2:
                self.record_effect(f"block time is {ahead_seconds:.0f} s ahead at height {head.height}")

    async def heal(self) -> None:
        for process in self.cluster.processes:
            await self.heal_node(process)
        if self.repair:
            await self._repair()

    async def _repair(self) -> None:
        cluster = self.cluster
        if not any("acp admin repair-clock" in finding for finding in await cluster.critical_findings()):
            self.log.node_violations.append("block time is ahead, but acp doctor does not name acp admin repair-clock")
        created = await cluster.acp("admin", "repair-clock", "--dir", cluster.directory, "--node", cluster.voters[0])
        proposal_id = created.get("id") or created["proposal_id"]  # The policies may already have approved it.
        cluster.commanded_proposals.add(proposal_id)
        height = (await cluster.current_state()).height
        for node in self.nodes:  # A node refuses a vote on a proposal that it has not committed yet.
            await self.wait_for_height(node, height)
        async with AsyncClient.from_directory(cluster.directory, "admin") as admin:
            for voter in cluster.voters:
                with suppress(RemoteError):  # The proposal is decided before the last vote.
                    await admin.vote(proposal_id, "approve", "the clocks are correct", node=voter)
        self.record_effect(f"operators voted for the clock repair {proposal_id}")

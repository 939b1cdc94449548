"""Process faults: kill, pause or restart a node, start a duplicate process, or limit a node's files or memory."""

from __future__ import annotations

import asyncio
import resource
import signal
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Annotated, ClassVar, Final

from msgspec import Meta

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.fault import Fault
from acp_harness.faults.settings import Seconds
from acp_harness.faults.testbed.nodes import Claim, Exit, NodeUnderTest
from replication.admin.local.local_cluster import ACP
from replication.api.client import AsyncClient
from replication.api.messages.cluster import ClusterStatus
from replication.errors import RemoteError
from replication.node.errors import NodeDirectoryInUseError

STARTUP_SECONDS: Final = 30.0
"""The time that a starting node has to respond to a request, or to refuse to run."""

SHUTDOWN_SECONDS: Final = 15.0
"""The time that a stopping node has to finish its calls and close its files."""

OPERATOR_EXIT: Final = 8
"""The exit code of `acp` for a problem that the operator must fix."""


class StartupResult(StrEnum):
    """The result of waiting for a node to start."""

    UP = "up"
    EXITED = "exited"
    PREEMPTED = "preempted"
    """Another fault stopped or paused the node first."""
    TIMED_OUT = "timed out"


class ProcessFault(Fault):
    """The base class of faults that can stop a node, and that restart the node when they are healed."""

    def exit_since_injection(self, node: NodeUnderTest) -> Exit | None:
        """Return the node's latest exit since this fault was injected, or None if the node has not exited."""
        node.poll_exit()
        return node.exits[-1] if len(node.exits) > self.exit_counts[node.voter] else None

    async def take_down(self, node: NodeUnderTest, signal_number: signal.Signals = signal.SIGKILL) -> None:
        """Stop the node with a signal and keep it down. An unclean exit after SIGTERM is a violation."""
        ended = await node.keep_down(self.fault_id, signal_number)
        if ended is not None:
            self.record_effect(f"{node.voter}: exited ({ended.cause})")
            if signal_number is signal.SIGTERM and not ended.is_clean:
                self.record_violation(f"{node.voter} exited with {ended.cause} after SIGTERM; expected exit code 0")

    async def wait_for_startup(
        self, node: NodeUnderTest, is_ready: Callable[[ClusterStatus], bool] = bool
    ) -> StartupResult:
        """Wait until a started node responds with a status that satisfies `is_ready`."""
        deadline = time.monotonic() + STARTUP_SECONDS * self.cluster.slowdown
        while time.monotonic() < deadline:
            node.poll_exit()
            if node.is_claimed(Claim.DOWN, Claim.PAUSED):
                return StartupResult.PREEMPTED
            if node.pid is None:
                return StartupResult.EXITED
            if (status := await self.cluster.node_status(node.voter)) and is_ready(status):
                return StartupResult.UP
            await asyncio.sleep(0.05)
        return StartupResult.TIMED_OUT

    async def wait_for_height(self, node: NodeUnderTest, height: int) -> None:
        """Wait until a running node has the block at `height`, for at most the startup timeout."""
        await self.wait_for_startup(
            node, lambda status: (own := status.voter(node.voter)) is None or own.height >= height
        )

    async def heal_node(self, node: NodeUnderTest) -> None:
        """Restart the node and wait until it responds. A node that fails to start is a violation."""
        node.release(self.fault_id)
        state = await self.wait_for_startup(node)
        if state is StartupResult.UP:
            self.record_effect(f"{node.voter}: restarted and responding")
        elif state is StartupResult.TIMED_OUT:
            self.record_violation(f"{node.voter} did not respond within the startup timeout after its restart")
        elif state is StartupResult.EXITED and not node.is_claimed(Claim.MAY_EXIT):
            self.record_violation(f"{node.voter} failed to restart: {node.exits[-1]}")


class Kill(ProcessFault):
    """Kills the node with SIGKILL, and restarts it when the fault is healed."""

    @property
    def is_complete(self) -> bool:
        return True  # The whole effect occurs at injection.

    async def inject_node(self, node: NodeUnderTest) -> None:
        await self.take_down(node)


class Terminate(Kill):
    """Stops the node with SIGTERM, and restarts it when the fault is healed. The node must exit with code 0."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        await self.take_down(node, signal.SIGTERM)


class RollingRestart(ProcessFault):
    """Stops the target nodes with SIGTERM and restarts them, one node at a time, as in an upgrade."""

    target: str | tuple[str, ...] = "all"
    is_instantaneous = True

    async def inject(self) -> None:
        for node in self.nodes:
            await self.take_down(node, signal.SIGTERM)
            await self.heal_node(node)


class Pause(Fault):
    """Freezes the node with SIGSTOP, and resumes it with SIGCONT when the fault is healed."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        node.pause(self.fault_id)

    async def observe_node(self, node: NodeUnderTest) -> None:
        if node.state_letter() == "T":
            self.record_effect(f"{node.voter}: paused (process state T)")

    async def heal_node(self, node: NodeUnderTest) -> None:
        node.release(self.fault_id)


class CrashLoop(ProcessFault):
    """Repeatedly kills the node with SIGKILL shortly after each restart."""

    uptime_seconds: Seconds = 0.8
    """The average time between a restart and the next kill, in seconds. Each uptime varies by up to 50%."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        await self.take_down(node)

    async def repeat(self) -> None:
        for crash in range(1, sys.maxsize):
            for node in self.nodes:
                node.release(self.fault_id)
            await asyncio.sleep(self.uptime_seconds * self.rng.uniform(0.5, 1.5))
            await asyncio.gather(*(node.keep_down(self.fault_id) for node in self.nodes))
            self.record_effect(f"crash {crash} of {', '.join(self.log.voters)}")

    async def heal_node(self, node: NodeUnderTest) -> None:
        await node.keep_down(self.fault_id)  # The last kill may still be in progress.
        await super().heal_node(node)


class DuplicateProcess(Fault):
    """Starts a second process on a running node's directory. The second process must refuse to run.

    The original process must keep running.
    """

    is_instantaneous = True

    async def inject_node(self, node: NodeUnderTest) -> None:
        original_pid = node.pid
        if original_pid is None:
            raise InjectionError(f"{node.voter} is not running, so the {self.kind} fault cannot be injected")
        duplicate = await run_until_exit(node)
        self.record_effect(f"{node.voter}: a duplicate process exited ({duplicate})")
        if duplicate.code != OPERATOR_EXIT or NodeDirectoryInUseError.reason not in duplicate.output:
            self.record_violation(
                f"{node.voter}: a duplicate process must report that the directory is in use, but exited with "
                f"{duplicate.cause}: {duplicate.output}"
            )
        if node.pid != original_pid:
            self.record_violation(f"{node.voter}: the original process exited when a duplicate process started")


class LimitFault(ProcessFault):
    """The base class of faults that lower a resource limit of a running node, which may make the node exit."""

    limit: ClassVar[int]

    def allowed(self, node: NodeUnderTest) -> int:
        """Return the new soft limit for the node's process."""
        raise NotImplementedError

    async def inject_node(self, node: NodeUnderTest) -> None:
        if node.pid is None:
            raise InjectionError(f"{node.voter} is not running, so the {self.kind} fault cannot be injected")
        node.allow_exit(self.fault_id)
        _, hard = resource.prlimit(node.pid, self.limit)
        resource.prlimit(node.pid, self.limit, (self.allowed(node), hard))

    async def observe_node(self, node: NodeUnderTest) -> None:
        if ended := self.exit_since_injection(node):
            self.record_effect(f"{node.voter}: exited under the resource limit ({ended})")

    async def heal_node(self, node: NodeUnderTest) -> None:
        if node.pid is not None:
            _, hard = resource.prlimit(node.pid, self.limit)
            resource.prlimit(node.pid, self.limit, (hard, hard))
        if node.is_stopping:
            # The node needs time to finish its calls.
            await node.wait_for_exit(SHUTDOWN_SECONDS * self.cluster.slowdown)
        await self.observe_node(node)
        await super().heal_node(node)


class FileLimit(LimitFault):
    """Lowers the node's open-file limit so that it cannot open files or accept connections. The node may exit."""

    limit = resource.RLIMIT_NOFILE
    spare_files: Annotated[int, Meta(ge=0, le=1024)] = 0
    """The number of additional file descriptors that the node may still open."""

    def allowed(self, node: NodeUnderTest) -> int:
        # The limit applies to descriptor numbers, and the kernel reuses unused lower numbers first.
        return max(int(item.name) for item in Path(f"/proc/{node.pid}/fd").iterdir()) + 1 + self.spare_files

    async def observe_node(self, node: NodeUnderTest) -> None:
        await super().observe_node(node)
        # Use a new connection, because existing connections keep working.
        async with AsyncClient(self.cluster.observer.config.only(node.voter), rounds=1) as client:
            try:
                await client.status(timeout_seconds=self.cluster.status_timeout_seconds)
            except RemoteError:
                self.record_effect(f"{node.voter}: does not accept new connections")


class MemoryLimit(LimitFault):
    """Limits the node's address space to about its current size. The node may exit."""

    limit = resource.RLIMIT_AS
    spare_mib: Annotated[int, Meta(ge=0, le=4096)] = 1
    """The amount by which the address space may still grow, in MiB."""

    def allowed(self, node: NodeUnderTest) -> int:
        used = int(Path(f"/proc/{node.pid}/statm").read_text(encoding="ascii").split()[0]) * resource.getpagesize()
        return used + self.spare_mib * 1024 * 1024


async def run_until_exit(node: NodeUnderTest) -> Exit:
    """Run `acp node run` on the node's directory and return its exit, killing the process after the startup timeout."""
    command = [*ACP, "node", "run", "--node-dir", str(node.node_dir.path)]
    child = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE, start_new_session=True, env=node.env
    )
    try:
        async with asyncio.timeout(STARTUP_SECONDS * node.slowdown):
            _, stderr = await child.communicate()
        return Exit(child.returncode, stderr.decode(errors="replace").strip())
    except TimeoutError:
        return Exit(None, "")
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()

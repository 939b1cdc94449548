"""Faults of processes: killed, stopped, started twice, short of files or memory."""

from __future__ import annotations

import asyncio
import resource
import signal
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, ClassVar, Final, Literal

from msgspec import Meta

from acp_harness.faults.fault import Fault, NotPossibleError, Seconds
from acp_harness.faults.nodes import Claim, Exit, NodeUnderTest
from replication.admin.local_cluster import ACP
from replication.api.messages import ClusterStatus
from replication.client import AsyncClient, RemoteError

UP_SECONDS: Final = 30.0
"""How long a process may take from its start to its first answer, or to find out that it must not run."""

END_SECONDS: Final = 15.0
"""How long a node that has to stop may take to end its calls and close its files."""

OPERATOR_EXIT: Final = 8
"""The exit code of `acp` for what an approver has to put right."""


State = Literal["up", "ended", "taken", "late"]
"""What has come of a start; another fault may have taken the node down or stopped it."""


class ProcessFault(Fault):
    """A fault that may take nodes down, and brings them up again."""

    def ended(self, node: NodeUnderTest) -> Exit | None:
        """How the process has ended since the fault came, if it has."""
        node.notice_end()
        return node.exits[-1] if len(node.exits) > self.exits[node.voter] else None

    async def take_down(self, node: NodeUnderTest, number: signal.Signals = signal.SIGKILL) -> None:
        """End the process. One that is asked to stop has to end with 0."""
        ended = await node.hold(self.who, number)
        if ended is not None:
            self.effect(f"{node.voter}: ended ({ended.how})")
            if number is signal.SIGTERM and not ended.is_orderly:
                self.violation(f"{node.voter} ended with {ended.how} after SIGTERM, not with 0")

    async def wait_up(self, node: NodeUnderTest, is_well: Callable[[ClusterStatus], bool] = bool) -> State:
        """Wait until a node that was started answers, and is well."""
        give_up = time.monotonic() + UP_SECONDS * self.site.pace
        while time.monotonic() < give_up:
            node.notice_end()
            if node.is_claimed(Claim.DOWN, Claim.PAUSED):
                return "taken"
            if node.pid is None:
                return "ended"
            if (status := await self.site.look(node.voter)) and is_well(status):
                return "up"
            await asyncio.sleep(0.05)
        return "late"

    async def heal(self, node: NodeUnderTest) -> None:
        """Let the node start again, and wait until it answers. One that does not come up is a violation."""
        node.release(self.who)
        state = await self.wait_up(node)
        if state == "up":
            self.effect(f"{node.voter}: answers again after its start")
        elif state == "late":
            self.violation(f"{node.voter} does not answer, long after its start")
        elif state == "ended" and not node.is_claimed(Claim.MAY_END):
            self.violation(f"{node.voter} did not come up again: {node.exits[-1]}")


class Kill(ProcessFault):
    """SIGKILL; started again at the end."""

    @property
    def is_complete(self) -> bool:
        return True  # what it does, it does at its beginning

    async def strike(self, node: NodeUnderTest) -> None:
        await self.take_down(node)


class Terminate(Kill):
    """SIGTERM, as in an upgrade; started again at the end."""

    async def strike(self, node: NodeUnderTest) -> None:
        await self.take_down(node, signal.SIGTERM)


class RollingRestart(ProcessFault):
    """One node after another is stopped with SIGTERM and started again, each when the one before is back."""

    target: str | tuple[str, ...] = "all"
    instant = True

    async def begin(self) -> None:
        for node in self.nodes:
            await self.take_down(node, signal.SIGTERM)
            await self.heal(node)


class Pause(Fault):
    """SIGSTOP, and SIGCONT at the end: the process comes back and believes that no time has passed."""

    async def strike(self, node: NodeUnderTest) -> None:
        node.pause(self.who)

    async def look(self, node: NodeUnderTest) -> None:
        if node.state_letter() == "T":
            self.effect(f"{node.voter}: stopped, as /proc says")

    async def heal(self, node: NodeUnderTest) -> None:
        node.release(self.who)


class CrashLoop(ProcessFault):
    """SIGKILL again and again, each time a moment after the start."""

    lives_seconds: Seconds = 0.8

    async def strike(self, node: NodeUnderTest) -> None:
        await self.take_down(node)

    async def go_on(self) -> None:
        for crash in range(1, sys.maxsize):
            for node in self.nodes:
                node.release(self.who)
            await asyncio.sleep(self.lives_seconds * self.draw.uniform(0.5, 1.5))
            await asyncio.gather(*(node.hold(self.who) for node in self.nodes))
            self.effect(f"crash {crash} of {', '.join(self.log.voters)}")

    async def heal(self, node: NodeUnderTest) -> None:
        await node.hold(self.who)  # it may have been on its way down
        await super().heal(node)


class StartTwice(Fault):
    """A second process on the node directory of a running node; it must refuse to run, and the first one must not notice."""

    instant = True

    async def strike(self, node: NodeUnderTest) -> None:
        first = node.pid
        if first is None:
            raise NotPossibleError(f"{node.voter} does not run")
        second = await run_to_its_end(node)
        self.effect(f"{node.voter}: a second process was started, and ended ({second})")
        if second.code != OPERATOR_EXIT or "in use" not in second.words:
            self.violation(
                f"{node.voter}: a second process on its node directory ended with {second.how}: {second.words}"
            )
        if node.pid != first:
            self.violation(f"{node.voter}: the first process ended when a second one was started")


class LimitFault(ProcessFault):
    """A limit of the kernel, lowered for a running process. It may end because of it, and comes back."""

    limit: ClassVar[int]

    def allowed(self, node: NodeUnderTest) -> int:
        """How much it may use from now on."""
        raise NotImplementedError

    async def strike(self, node: NodeUnderTest) -> None:
        if node.pid is None:
            raise NotPossibleError(f"{node.voter} does not run")
        node.allow_end(self.who)
        _, hard = resource.prlimit(node.pid, self.limit)
        resource.prlimit(node.pid, self.limit, (self.allowed(node), hard))

    async def look(self, node: NodeUnderTest) -> None:
        if ended := self.ended(node):
            self.effect(f"{node.voter}: ended because of it ({ended})")

    async def heal(self, node: NodeUnderTest) -> None:
        if node.pid is not None:
            _, hard = resource.prlimit(node.pid, self.limit)
            resource.prlimit(node.pid, self.limit, (hard, hard))
        if node.is_stopping:
            await node.wait_gone(END_SECONDS * self.site.pace)  # it takes a moment to end its calls
        await self.look(node)
        await super().heal(node)


class FewFiles(LimitFault):
    """No more files and connections can be opened; a node may stop, and must not misbehave."""

    limit = resource.RLIMIT_NOFILE
    spare_files: Annotated[int, Meta(ge=0, le=1024)] = 0

    def allowed(self, node: NodeUnderTest) -> int:
        # The limit is on the number of a descriptor, and gaps are filled first.
        return max(int(item.name) for item in Path(f"/proc/{node.pid}/fd").iterdir()) + 1 + self.spare_files

    async def look(self, node: NodeUnderTest) -> None:
        await super().look(node)
        # A connection of its own: those that are open go on.
        async with AsyncClient(self.site.observer.handle.only(node.voter), rounds=1) as client:
            try:
                await client.status(timeout_seconds=self.site.patience)
            except RemoteError:
                self.effect(f"{node.voter}: accepts no new connection")


class LittleMemory(LimitFault):
    """The address space may not grow any more; a node may die of it, and comes back at the end."""

    limit = resource.RLIMIT_AS
    spare_mib: Annotated[int, Meta(ge=0, le=4096)] = 1

    def allowed(self, node: NodeUnderTest) -> int:
        used = int(Path(f"/proc/{node.pid}/statm").read_text(encoding="ascii").split()[0]) * resource.getpagesize()
        return used + self.spare_mib * 1024 * 1024


async def run_to_its_end(node: NodeUnderTest) -> Exit:
    """Run a second process on the node directory of a node, as an operator would, until it refuses; else it is killed."""
    command = [*ACP, "node", "run", "--node-dir", str(node.node_dir.path)]
    child = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE, start_new_session=True, env=node.env
    )
    try:
        async with asyncio.timeout(UP_SECONDS * node.pace):
            _, words = await child.communicate()
        return Exit(child.returncode, words.decode(errors="replace").strip())
    except TimeoutError:
        return Exit(None, "")
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()

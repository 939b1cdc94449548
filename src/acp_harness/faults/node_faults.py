"""Faults inside of node processes: lies, silence, crashes at the worst moments, wrong clocks and failing disks.

One class has both sides: what the drill does about its nodes, and what the fault does in a node's process, where
`inside.Control` asks it. And there is a second process with a copy of a node's node directory: its twin.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sqlite3
import subprocess
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Final, Literal

from msgspec import Meta

from acp_harness.faults.fault import DAY, Fault, Milliseconds, NotPossibleError
from acp_harness.faults.instrumented_node import Control
from acp_harness.faults.nodes import Exit, NodeUnderTest
from acp_harness.faults.process_faults import END_SECONDS, ProcessFault
from acp_harness.simulation.attacks import ATTACKS, command_of
from acp_harness.simulation.host import Pairs
from replication._util.codec import name_of
from replication.admin.addresses import pick_free_ports
from replication.admin.local_cluster import log_tail, spawn_node
from replication.node.config import read_config, write_config
from replication.ordering.messages import Message
from replication.schema.records import Signed

ALL: Final = "all"
Kinds = tuple[
    Literal[
        "all", "proposed", "prepare", "commit", "quorumcertificate", "offer", "agenda", "heartbeat", "suspect",
        "timeoutmessage", "timeoutcertificate", "newviewmessage", "lastsigned", "blockrequest", "block",
    ],
    ...,
]  # fmt: skip
"""Kinds of messages: those of `ordering.messages`, and statements by what they state."""

if TYPE_CHECKING:
    from acp_harness.faults.byzantine import LyingNode

    AttackName = str
else:
    AttackName = Literal[tuple(name for name in ATTACKS if name not in ("twins", "amnesia", "rollback"))]
"""The attacks of the simulator. Whatever a disk or a second process has to do with is a fault of its own here."""

_SQLITE: Final = {
    "EIO": (sqlite3.SQLITE_IOERR, "disk I/O error"),
    "ENOSPC": (sqlite3.SQLITE_FULL, "database or disk is full"),
}


class InsideFault(ProcessFault):
    """Armed in the node's process from the beginning of the fault to its end."""

    needs = "inside"
    ends: ClassVar[bool] = False
    """Whether the process may end because of it, and has to."""

    async def strike(self, node: NodeUnderTest) -> None:
        if self.ends:
            node.allow_end(self.who)
        node.inside.arm(self.who, self)

    async def look(self, node: NodeUnderTest) -> None:
        for text in node.inside.effects(self.who):
            self.effect(f"{node.voter}: {text}")
        if self.ends and (ended := self.ended(node)):
            self.effect(f"{node.voter}: ended ({ended.how})")

    async def heal(self, node: NodeUnderTest) -> None:
        node.inside.disarm(self.who)
        if self.ends:
            if node.inside.effects(self.who) and not self.ended(node):
                await node.wait_gone(END_SECONDS * self.site.pace)
                if not self.ended(node):
                    self.violation(f"{node.voter} goes on after {self.kind}, and has to stop")
            await self.look(node)
            await super().heal(node)
        await self.look(node)

    # In the node's process.

    def arm(self, control: Control, who: str) -> None:
        self.control = control
        self.who = who
        self.count = 0

    def tell(self, text: str) -> None:
        """Write down what is about to happen."""
        self.control.effect(self.who, text)

    def reached(self, point: str) -> None:
        """The program is at a named point."""

    def clock_error_ns(self) -> int:
        return 0

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        """What leaves now instead of a message of the node."""
        return (message,)

    def ignores(self, sender: str, message: Message) -> bool:
        """Whether to keep a message from the node."""
        return False

    def serve(self, page: Pairs) -> Pairs:
        """What is given to a peer that fetches."""
        return page


class MessageFault(InsideFault):
    """Concerns some kinds of messages, to or from some voters or all."""

    messages: Kinds = (ALL,)
    to: tuple[str, ...] = (ALL,)

    def concerns(self, message: Message, peer: str, done: str) -> bool:
        """Whether this is one of them; if so, what is `done` to it is written down."""
        kind = kind_of(message)
        is_meant = (ALL in self.messages or kind in self.messages) and (ALL in self.to or peer in self.to)
        if is_meant:
            self.tell(f"{done}: {kind}, {peer}")
        return is_meant


class Withholding(MessageFault, tag="silent"):
    """The node does not send some kinds of messages, to some voters or to all."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        return () if self.concerns(message, to, "not sent") else (message,)


class Late(MessageFault):
    """The node sends some kinds of messages late; its heart beats in time."""

    delay_ms: Milliseconds = 300.0

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not self.concerns(message, to, f"{self.delay_ms:g} ms late"):
            return (message,)
        asyncio.get_running_loop().call_later(self.delay_ms / 1000, self.control.leave, to, message)
        return ()


class Deaf(MessageFault):
    """The node ignores some kinds of messages of some voters, or of all: censorship."""

    def ignores(self, sender: str, message: Message) -> bool:
        return self.concerns(message, sender, "ignored")


class Censoring(InsideFault, tag="censor"):
    """The node ignores every command of some voters, whoever sends or passes it on."""

    authors: tuple[str, ...]

    def ignores(self, sender: str, message: Message) -> bool:
        command = command_of(message)
        if command is None or command.author not in self.authors:
            return False
        self.tell(f"ignored a command of {command.author}, which {sender} sent")
        return True


class Lying(InsideFault, tag="attack"):
    """The node lies, in the ways that are named; what it changes it signs with its real key."""

    blames = True
    attacks: tuple[AttackName, ...]
    seed: Annotated[int, Meta(ge=0)] = 1

    def _missing(self) -> Sequence[str]:
        seen = [effect.text for effect in self.log.effects]
        return [name for name in self.attacks if not any(f"attack: {name}" in text for text in seen)]

    @property
    def is_complete(self) -> bool:
        return not self._missing()

    async def end(self) -> None:
        await super().end()
        if missing := self._missing():  # what was to happen and did not makes the run NOT RUN, whatever else happened
            raise NotPossibleError(f"it never came to: {', '.join(missing)}")

    @cached_property
    def liar(self) -> LyingNode:
        from acp_harness.faults.byzantine import LyingNode

        return LyingNode(self)

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        return self.liar.instead(to, message)

    def ignores(self, sender: str, message: Message) -> bool:
        return not self.liar.hears(sender, message)

    def serve(self, page: Pairs) -> Pairs:
        return self.liar.served(page)


class Clock(InsideFault):
    """The host's clock jumps (and jumps back at the end), or runs at another speed."""

    jump_seconds: Annotated[float, Meta(ge=-DAY, le=DAY)] = 0.0
    speed: Annotated[float, Meta(ge=0, le=100)] = 1.0

    def arm(self, control: Control, who: str) -> None:
        super().arm(control, who)
        self.since_ns = time.monotonic_ns()

    def clock_error_ns(self) -> int:
        self.tell(f"the clock is {self.jump_seconds:+g} s off, at {self.speed:g} times its speed")
        return int(self.jump_seconds * 1e9 + (time.monotonic_ns() - self.since_ns) * (self.speed - 1.0))


class Crash(InsideFault):
    """SIGKILL at a named point of the program, when it comes there for the n-th time."""

    ends = True
    point: Literal[
        "before-promise", "after-promise", "torn-promise", "before-commit", "after-commit", "before-send",
        "while-serving-blocks", "while-catching-up",
    ] = "after-promise"  # fmt: skip
    passes: Annotated[int, Meta(ge=1, le=10_000)] = 1

    def reached(self, point: str) -> None:
        self.count += point == ("sync" if self.point == "torn-promise" else self.point)
        if self.count >= self.passes:
            self.tell(f"SIGKILL: {self.point}")
            os.kill(os.getpid(), signal.SIGKILL)


class DiskError(InsideFault):
    """Writes or syncs of the record fail, once or for ever; the node must stop."""

    ends = True
    operation: Literal["write", "sync"] = "sync"
    error: Literal["EIO", "ENOSPC"] = "EIO"
    times: Annotated[int, Meta(ge=0)] = 1

    def reached(self, point: str) -> None:
        if point == self.operation and not 0 < self.times <= self.count:
            self.count += 1
            self.tell(f"{self.error} on {point}")
            code, words = _SQLITE[self.error]
            error = sqlite3.OperationalError(words)
            error.sqlite_errorcode = code
            raise error


class SlowDisk(InsideFault):
    """Every sync takes longer."""

    sync_ms: Milliseconds = 50.0

    def reached(self, point: str) -> None:
        if point == "sync":
            self.tell(f"each sync takes {self.sync_ms:g} ms longer")
            time.sleep(self.sync_ms / 1000)


class Twin(Fault):
    """A second process with a copy of the node's node directory and key, at another port: it may contradict itself."""

    blames = True

    async def begin(self) -> None:
        self.children: dict[Path, subprocess.Popen[bytes]] = {}
        await super().begin()

    async def strike(self, node: NodeUnderTest) -> None:
        if not node.pause(self.who):
            raise NotPossibleError(f"{node.voter} does not run")
        node_dir = self.site.directory / self.who.replace(" ", "-") / node.voter
        await asyncio.to_thread(shutil.copytree, node.node_dir.path, node_dir)
        node.release(self.who)
        (node_dir / "node.log").unlink(missing_ok=True)
        config = read_config(node_dir / "config.toml")
        (port,) = pick_free_ports(1)
        write_config(node_dir / "config.toml", replace(config, listen=f"{config.listen.rpartition(':')[0]}:{port}"))
        self.children[node_dir] = spawn_node(node_dir)

    async def observe(self) -> None:
        for node_dir, child in self.children.items():
            code = child.poll()
            if code is not None:
                self.effect(f"the twin of {node_dir.name} ended ({Exit(code, log_tail(node_dir, 1))})")
            elif "stream is open" in log_tail(node_dir, 50):
                self.effect(f"the twin of {node_dir.name} (pid {child.pid}) is connected to others")

    async def end(self) -> None:
        for node_dir, child in self.children.items():
            child.kill()
            await asyncio.to_thread(child.wait)
            shutil.rmtree(node_dir, ignore_errors=True)


def kind_of(message: Message) -> str:
    return name_of(type(message.record if isinstance(message, Signed) else message))

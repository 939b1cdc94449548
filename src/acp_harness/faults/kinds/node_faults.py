"""Faults that act inside a node process: Byzantine behavior, dropped messages, crashes, clock skew and disk errors.

Each class has two sides. The harness calls the `*_node` methods, and the instrumented node calls the `ArmedFault`
callbacks on its own copy of the fault. This module also has `Twin`, which runs a second process with a node's identity.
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

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.byzantine import ByzantineNode
from acp_harness.faults.kinds.fault import Fault, Requirement
from acp_harness.faults.kinds.process_faults import SHUTDOWN_SECONDS, ProcessFault
from acp_harness.faults.settings import DAY, Milliseconds
from acp_harness.faults.testbed.control import FaultControl
from acp_harness.faults.testbed.nodes import CONNECTED_LOG_MARKER, Exit, NodeUnderTest
from acp_harness.lies import Style
from acp_harness.simulation.attacks import ATTACKS, command_of
from acp_harness.simulation.host import Pairs
from replication._util.codec import type_tag
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.local.local_cluster import log_tail, spawn_node
from replication.node.setup.config import read_config, write_config
from replication.protocol.ordering.messages import Message
from replication.protocol.schema.signatures import Signed

ALL: Final = "all"
MessageKinds = tuple[
    Literal[
        "all", "proposed", "prepare", "commit", "quorumcertificate", "offer", "agenda", "heartbeat", "suspect",
        "timeoutmessage", "timeoutcertificate", "newviewmessage", "lastsigned", "blockrequest", "block",
    ],
    ...,
]  # fmt: skip
"""The message kinds that a fault can select: the names in `ordering.messages`, and the types of signed statements."""

if TYPE_CHECKING:
    AttackName = str
else:
    AttackName = Literal[tuple(name for name in ATTACKS if name not in ("twins", "amnesia", "rollback"))]
"""The simulator's attacks, except those that need a disk or a second process and are separate fault kinds here."""

STYLE_SECONDS: Final = 0.5
"""The time for which a lying node keeps to one style."""

_SQLITE_ERRORS: Final = {
    "EIO": (sqlite3.SQLITE_IOERR, "disk I/O error"),
    "ENOSPC": (sqlite3.SQLITE_FULL, "database or disk is full"),
}


class InProcessFault(ProcessFault):
    """The base class of faults that are armed inside the node process for their duration."""

    requires = Requirement.INSTRUMENTATION
    exits_process: ClassVar[bool] = False
    """Whether the node process must exit once the fault takes effect."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        if self.exits_process:
            node.allow_exit(self.fault_id)
        node.control_dir.arm(self.fault_id, self)

    async def observe_node(self, node: NodeUnderTest) -> None:
        for text in node.control_dir.effects(self.fault_id):
            self.record_effect(f"{node.voter}: {text}")
        if self.exits_process and (ended := self.exit_since_injection(node)):
            self.record_effect(f"{node.voter}: exited ({ended.cause})")

    async def heal_node(self, node: NodeUnderTest) -> None:
        node.control_dir.disarm(self.fault_id)
        if self.exits_process:
            if node.control_dir.effects(self.fault_id) and not self.exit_since_injection(node):
                await node.wait_for_exit(SHUTDOWN_SECONDS * self.cluster.slowdown)
                if not self.exit_since_injection(node):
                    self.record_violation(f"{node.voter} kept running after the {self.kind} fault, but must exit")
            await self.observe_node(node)
            if self.exit_since_injection(node):
                await super().heal_node(node)
            else:  # A node that never stopped must not count as restarted, which would pass for an effect.
                node.release(self.fault_id)
        await self.observe_node(node)

    # The following methods run in the node process.

    def arm(self, control: FaultControl, fault_id: str) -> None:
        """Initialize the fault's state when the node first reads it from the control directory."""
        self.control = control
        self.fault_id = fault_id
        self.count = 0

    def report_effect(self, text: str) -> None:
        """Log an imminent effect in the control directory, where the harness reads it."""
        self.control.record_effect(self.fault_id, text)

    def reached(self, point: str) -> None:
        """React to the node reaching a named code point."""

    def clock_error_ns(self) -> int:
        """Return the offset to add to the wall clock, in nanoseconds."""
        return 0

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        """Return the messages to send to a peer in place of the node's message."""
        return (message,)

    def ignores(self, sender: str, message: Message) -> bool:
        """Return whether to drop an incoming message before the node processes it."""
        return False

    def serve(self, page: Pairs) -> Pairs:
        """Return the blocks to send to a syncing peer in place of the stored blocks."""
        return page

    def lying_style(self) -> Style | None:
        """Return how the node lies to its clients at the moment, or None if this fault leaves its answers true."""
        return None


class MessageFault(InProcessFault):
    """The base class of faults that affect selected kinds of messages to or from selected peers."""

    messages: MessageKinds = (ALL,)
    """The kinds of protocol messages to affect."""
    peers: tuple[str, ...] = (ALL,)
    """The voter IDs of the peers whose messages are affected, or `["all"]`."""

    def matches(self, message: Message, peer: str, action: str) -> bool:
        """Return whether the fault applies to a message, and if so, report `action` as an effect."""
        kind = kind_of(message)
        is_match = (ALL in self.messages or kind in self.messages) and (ALL in self.peers or peer in self.peers)
        if is_match:
            self.report_effect(f"{action} {kind} message (peer {peer})")
        return is_match


class DropOutgoing(MessageFault):
    """Drops protocol messages that the node sends to its peers."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        return () if self.matches(message, to, "dropped outgoing") else (message,)


class DelayOutgoing(MessageFault):
    """Delays protocol messages that the node sends to its peers. Kinds that are not selected are sent on time."""

    delay_ms: Milliseconds = 300.0
    """The delay of each selected message, in milliseconds."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not self.matches(message, to, f"delayed by {self.delay_ms:g} ms:"):
            return (message,)
        asyncio.get_running_loop().call_later(self.delay_ms / 1000, self.control.send, to, message)
        return ()


class DropIncoming(MessageFault):
    """Drops protocol messages that the node receives from its peers."""

    def ignores(self, sender: str, message: Message) -> bool:
        return self.matches(message, sender, "dropped incoming")


class Censor(InProcessFault):
    """Makes the node ignore all commands, such as proposals and votes, by the given voters, even if forwarded."""

    authors: tuple[str, ...]
    """The IDs of the voters to censor."""

    def ignores(self, sender: str, message: Message) -> bool:
        command = command_of(message)
        if command is None or command.author not in self.authors:
            return False
        self.report_effect(f"ignored a command by {command.author}, received from {sender}")
        return True


class Byzantine(InProcessFault):
    """Makes the node Byzantine: it runs the given attacks and signs the forged messages with its real key.

    The run is NOT RUN unless every listed attack is executed at least once.
    """

    may_equivocate = True
    attacks: tuple[AttackName, ...]
    """The names of the attacks to run. Each attack receives the messages that the previous attack lets through."""
    seed: Annotated[int, Meta(ge=0)] = 1
    """The seed for the attacks' random choices."""

    def _missing(self) -> Sequence[str]:
        seen = [effect.text for effect in self.log.effects]
        return [name for name in self.attacks if not any(f"attack: {name}" in text for text in seen)]

    @property
    def is_complete(self) -> bool:
        return not self._missing()

    async def heal(self) -> None:
        await super().heal()
        if missing := self._missing():  # An attack that never ran makes the run NOT RUN.
            raise InjectionError(f"these attacks were never executed: {', '.join(missing)}")

    @cached_property
    def attacker(self) -> ByzantineNode:
        """The adapter that runs the attacks. It is created in the node process after the node has started."""
        return ByzantineNode(self.control, self, self.attacks, self.seed, self.report_effect)

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        return self.attacker.intercept_outgoing(to, message)

    def ignores(self, sender: str, message: Message) -> bool:
        return not self.attacker.intercept_incoming(sender, message)

    def serve(self, page: Pairs) -> Pairs:
        return self.attacker.intercept_page(page)


class LieToClients(InProcessFault):
    """Makes the node follow the ordering protocol, but lie to clients in every read and in the answers to writes.

    The node signs the lies with its real key. After recovery, it lies once more in each style, while the harness uses
    the Python client, the session and the `acp` commands. The check `verified-answers` fails if a result differs from
    the truth and does not say that it is unverified. The run is NOT RUN unless the node has lied in every read call.
    """

    styles: Annotated[tuple[Style, ...], Meta(min_length=1)] = tuple(Style)
    """The ways to lie during the fault phase, which take turns.

    `falsify` inverts decisions, invents items, inflates counts and heights, and attaches another proposal's proof.
    `hide` omits items and proofs, answers "not found", cuts exports, and confirms proposals without submitting them.
    `replay` repeats its first answer to each read, as a lagging node would, and inverts the decisions of writes.
    """

    def lying_style(self) -> Style:
        return self.styles[int(time.monotonic() / STYLE_SECONDS) % len(self.styles)]


class ClockSkew(InProcessFault):
    """Shifts the node's wall clock or changes its speed. Healing resets the clock to the correct time."""

    jump_seconds: Annotated[float, Meta(ge=-DAY, le=DAY)] = 0.0
    """The offset to add to the clock, in seconds. A negative value sets the clock back."""
    speed: Annotated[float, Meta(ge=0, le=100)] = 1.0
    """The clock's speed as a multiple of real time."""

    def arm(self, control: FaultControl, fault_id: str) -> None:
        super().arm(control, fault_id)
        self.since_ns = time.monotonic_ns()

    def clock_error_ns(self) -> int:
        self.report_effect(f"clock offset {self.jump_seconds:+g} s, speed {self.speed:g}x")
        return int(self.jump_seconds * 1e9 + (time.monotonic_ns() - self.since_ns) * (self.speed - 1.0))


class Crash(InProcessFault):
    """Kills the node with SIGKILL at a specific point in its code, and restarts it when the fault is healed."""

    exits_process = True
    point: Literal[
        "before-safety-write", "after-safety-write", "during-safety-write", "before-commit", "after-commit",
        "before-send", "while-serving-blocks", "while-catching-up", "while-writing-archive", "before-archive-sync",
        "after-archive", "after-checkpoint-vote", "while-pruning",
    ] = "after-safety-write"  # fmt: skip
    """The code point at which to crash.

    `before-safety-write` and `after-safety-write` crash just before or after the node saves its record of the messages
    that it has signed. `during-safety-write` crashes inside the next database transaction, just before the sync.
    `before-commit` and `after-commit` crash just before or after the node saves a committed block.

    The last five points follow each other in an archive: the draft has its first line, the draft is complete, the
    archive has its name, the node has saved its approval of the checkpoint, and the node has begun to delete blocks.
    """
    occurrence: Annotated[int, Meta(ge=1, le=10_000)] = 1
    """The number of times that the node must reach the crash point before it crashes.

    With 1, the node crashes the first time.
    """

    def reached(self, point: str) -> None:
        # "during-safety-write" has no hook of its own, and stands for the next sync of the database.
        self.count += point == ("sync" if self.point == "during-safety-write" else self.point)
        if self.count >= self.occurrence:
            self.report_effect(f"SIGKILL: {self.point}")
            os.kill(os.getpid(), signal.SIGKILL)


class DiskError(InProcessFault):
    """Makes database writes or syncs fail. The node must exit, and is restarted when the fault is healed."""

    exits_process = True
    operation: Literal["write", "sync"] = "sync"
    """The database operation that fails."""
    error: Literal["EIO", "ENOSPC"] = "EIO"
    """The error to report: an I/O error (`EIO`) or a full disk (`ENOSPC`)."""
    times: Annotated[int, Meta(ge=0)] = 1
    """The number of operations that fail. 0 makes every operation fail."""

    def reached(self, point: str) -> None:
        if point == self.operation and not 0 < self.times <= self.count:
            self.count += 1
            self.report_effect(f"{self.error} on {point}")
            code, message = _SQLITE_ERRORS[self.error]
            error = sqlite3.OperationalError(message)
            error.sqlite_errorcode = code
            raise error


class SlowDisk(InProcessFault):
    """Adds a delay to every database sync of the node."""

    sync_ms: Milliseconds = 50.0
    """The additional time for each sync, in milliseconds."""

    def reached(self, point: str) -> None:
        if point == "sync":
            self.report_effect(f"delayed each sync by {self.sync_ms:g} ms")
            time.sleep(self.sync_ms / 1000)


class Twin(Fault):
    """Starts a second process with a copy of the node's directory and key, so that the voter may equivocate."""

    may_equivocate = True

    async def inject(self) -> None:
        self.children: dict[Path, subprocess.Popen[bytes]] = {}
        await super().inject()

    async def inject_node(self, node: NodeUnderTest) -> None:
        if not node.pause(self.fault_id):
            raise InjectionError(f"{node.voter} is not running, so its twin cannot be created")
        node_dir = self.cluster.directory / self.fault_id.replace(" ", "-") / node.voter
        await asyncio.to_thread(shutil.copytree, node.node_dir.path, node_dir, ignore=shutil.ignore_patterns("*.sock"))
        node.release(self.fault_id)
        (node_dir / "node.log").unlink(missing_ok=True)
        config = read_config(node_dir / "config.toml")
        (port,) = pick_free_ports(1)
        write_config(node_dir / "config.toml", replace(config, listen=f"{config.listen.rpartition(':')[0]}:{port}"))
        command = self.cluster.command_of(f"twin-of-{node.voter}", "node", "run", "--node-dir", str(node_dir.resolve()))
        self.children[node_dir] = spawn_node(node_dir, command, node.env)

    async def observe(self) -> None:
        for node_dir, child in self.children.items():
            code = child.poll()
            if code is not None:
                self.record_effect(f"the twin of {node_dir.name} exited ({Exit(code, log_tail(node_dir, 1))})")
            elif CONNECTED_LOG_MARKER.decode() in log_tail(node_dir, 50):
                self.record_effect(f"the twin of {node_dir.name} (pid {child.pid}) connected to a peer")

    async def heal(self) -> None:
        for node_dir, child in self.children.items():
            child.kill()
            await asyncio.to_thread(child.wait)
            shutil.rmtree(node_dir, ignore_errors=True)


def kind_of(message: Message) -> str:
    """Return the name by which the `messages` setting selects a message."""
    return type_tag(type(message.record if isinstance(message, Signed) else message))

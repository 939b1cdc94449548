"""One node process under test: started, stopped, killed, paused, watched.

Several faults may hit one node at a time. Each has one claim on it, and it runs as they all allow. A process that ends
though nobody wanted or allowed it has failed by itself: the run fails with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal as signals
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from acp_harness.faults.instrumented_node import InsideDirectory
from replication.admin.local_cluster import log_tail, spawn_node
from replication.node.directory import NodeDirectory

POLL_SECONDS: Final = 0.02
STOP_SECONDS: Final = 10.0

UP_WORDS: Final = b" is up at "
STOPPING_WORDS: Final = b"msg=stopping"
"""What a node logs when it serves, and when it begins to stop."""


@dataclass(frozen=True, slots=True)
class Exit:
    """The end of a process. `code` is negative for a signal, None if it had to be killed; `words` is the end of what it
    said. `expected` says whether somebody allowed it, `was_up` whether it had come to serve.
    """

    code: int | None
    words: str
    expected: bool = True
    was_up: bool = True

    @property
    def how(self) -> str:
        if self.code is None:
            return "it ran, and had to be killed"
        return signals.Signals(-self.code).name if self.code < 0 else f"exit code {self.code}"

    def __str__(self) -> str:
        lines = [line.strip() for line in self.words.splitlines() if line.strip()]
        return f"{self.how}: {lines[-1][:300]}" if lines else self.how

    @property
    def is_orderly(self) -> bool:
        """Whether it stopped as a node does that is asked to; one that was still starting may just die."""
        return self.code == 0 or (self.code == -signals.SIGTERM and not self.was_up)


class Claim(Enum):
    """What a fault wants of a node's process."""

    DOWN = "there is none"
    MAY_END = "it may end by itself"
    PAUSED = "it is stopped"


class NodeUnderTest:
    """The node of one node directory, run by `command` in this environment. `pace` is that of the site."""

    def __init__(
        self,
        voter: str,
        node_dir: Path,
        command: Sequence[str],
        inside: InsideDirectory,
        env: dict[str, str] | None = None,
    ) -> None:
        self.voter = voter
        self.node_dir = NodeDirectory(node_dir)
        self.inside = inside
        self.env = env
        self.exits: list[Exit] = []
        self.pace = 1.0
        self._command = command
        self._child: subprocess.Popen[bytes] | None = None
        self.claims: dict[str, Claim] = {}
        self._log_at_start = 0

    @property
    def pid(self) -> int | None:
        return None if self._child is None or self._child.poll() is not None else self._child.pid

    def is_claimed(self, *claims: Claim) -> bool:
        """Whether a fault wants one of these."""
        return any(claim in claims for claim in self.claims.values())

    def start(self) -> None:
        self.notice_end()
        if self._child is None and not self.is_claimed(Claim.DOWN):
            self.claims = {who: claim for who, claim in self.claims.items() if claim is not Claim.PAUSED}
            self._log_at_start = len(self.log())
            self._child = spawn_node(self.node_dir.path, self._command, self.env)

    def notice_end(self) -> None:
        """Take note if the process has ended since the last look."""
        if self._child is not None and (code := self._child.poll()) is not None:
            self._child = None
            is_expected = self.is_claimed(Claim.DOWN, Claim.MAY_END)
            was_up = UP_WORDS in self.log(self._log_at_start)
            self.exits.append(Exit(code, log_tail(self.node_dir.path, 4), is_expected, was_up))

    async def hold(self, who: str, number: signals.Signals = signals.SIGKILL) -> Exit | None:
        """Keep it down for `who`: signal the process, by force if it takes too long. How it ended; None if none ran."""
        self.notice_end()  # an end before this moment was nobody's will
        self.claims[who] = Claim.DOWN
        if self._child is None:
            return None
        self.signal(number)
        self.signal(signals.SIGCONT)
        while not await self.wait_gone(STOP_SECONDS * self.pace):
            self.signal(signals.SIGKILL)
        return self.exits[-1]

    def allow_end(self, who: str) -> None:
        """From now on it runs, and may end by itself, for the sake of `who`."""
        self.claims[who] = Claim.MAY_END
        self.start()

    def pause(self, who: str) -> bool:
        """SIGSTOP for the sake of `who`; whether there was a process to stop."""
        if self.pid is None:
            return False
        self.claims[who] = Claim.PAUSED
        self.signal(signals.SIGSTOP)
        return True

    def release(self, who: str) -> None:
        """`who` wants nothing more: it starts again, or goes on, unless somebody else is against that."""
        self.notice_end()
        self.claims.pop(who, None)
        if not self.is_claimed(Claim.PAUSED):
            self.signal(signals.SIGCONT)
        self.start()

    def signal(self, number: signals.Signals) -> None:
        """Send a signal to the process, which is a child of ours, so that its pid cannot have become another's."""
        if self._child is not None and self._child.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._child.pid, number)

    async def wait_gone(self, seconds: float) -> bool:
        """Wait until the process has ended; False if it goes on."""
        give_up = time.monotonic() + seconds
        while True:
            self.notice_end()
            if self._child is None or time.monotonic() > give_up:
                return self._child is None
            await asyncio.sleep(POLL_SECONDS)

    def kill_now(self) -> None:
        """SIGKILL, and wait. For the way out after an error; blocks for a moment."""
        if self._child is not None and self._child.poll() is None:
            self._child.kill()
            self._child.wait(STOP_SECONDS * self.pace)

    def state_letter(self) -> str:
        """The state of the process as the kernel has it (R, S, T, ...), empty when there is none."""
        return self._of_kernel("stat").rpartition(")")[2].strip()[:1]

    def memory_kib(self) -> int | None:
        """Resident memory of the process in KiB, None when there is none."""
        words = self._of_kernel("statm").split()
        return int(words[1]) * (os.sysconf("SC_PAGE_SIZE") // 1024) if words else None

    def _of_kernel(self, name: str) -> str:
        try:
            return Path(f"/proc/{self.pid}/{name}").read_text(encoding="utf-8", errors="replace")
        except OSError:
            return ""

    def log(self, start: int = 0) -> bytes:
        """What the node has logged so far, from a byte on."""
        return self.node_dir.log.read_bytes()[start:] if self.node_dir.log.exists() else b""

    @property
    def is_stopping(self) -> bool:
        return STOPPING_WORDS in self.log(self._log_at_start)

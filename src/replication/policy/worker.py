"""Runs a policy in a child process that can be killed.

Hostile evidence can make a policy slow: one regular expression over 64 KiB can hold the GIL for ten seconds. A policy
that exceeds `RULES_CPU_SECONDS` (CEL only) or `THINK_SECONDS` casts no vote. Its process is killed and restarted for
the next incident, so a Python policy loses its in-memory state.

The way to the child and back costs more than most rules do. `InlineRules` spare it where the cost is known to be small.

Parent and child exchange JSON lines: the policy and its load result, then lists of incidents and of judgments.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from msgspec import convert
from msgspec.json import Decoder, encode

from replication.policy.engine import (
    CelPolicy,
    Judgment,
    PolicyError,
    PolicyInput,
    load_python_policy,
    parse_cel_policy,
    read_rules,
    undecided,
)
from replication.policy.settings import PolicySettings

LOAD_SECONDS: Final = 30.0
"""How long the start of the interpreter and the import of the operator's module may take."""

THINK_SECONDS: Final = 5.0
"""Wall-clock limit for one incident."""

RULES_CPU_SECONDS: Final = 0.25
"""CPU time limit for all CEL rules on one incident. Typical rules need microseconds."""

END_SECONDS: Final = 0.5
"""Grace period before the child is killed."""

TELL_SECONDS: Final = 0.01
"""Judgments made within this time are sent in one line."""

MAX_LINE_BYTES: Final = 4 * 1024 * 1024

INLINE_RULE_CHARACTERS: Final = 4096
INLINE_INCIDENT_BYTES: Final = 2048
"""The most that `InlineRules` take: of all conditions together, and of one incident."""

_read_incident: Final = Decoder(PolicyInput).decode
_read_incidents: Final = Decoder(list[PolicyInput]).decode


class InlineRules:
    """Short CEL rules without loops or patterns, to be evaluated in the caller's own process."""

    def __init__(self, policy: CelPolicy) -> None:
        self._policy = policy

    def judge(self, incident: PolicyInput) -> Judgment | None:
        """What the child would say; None if the incident is so large that the child has to be asked."""
        line = encode(incident)  # read as the child reads it, so that both judge the same values
        return self._policy.judge(_read_incident(line)) if len(line) <= INLINE_INCIDENT_BYTES else None


class PolicyProcess:
    """The policy of a node's configuration; a relative file is looked up in `node_dir`, and read once.

    Raises:
        PolicyError: the file cannot be read.
    """

    def __init__(self, settings: PolicySettings, node_dir: Path, *, timeout_seconds: float = THINK_SECONDS) -> None:
        self.kind = settings.kind
        self.rules: tuple[str, ...] = ()
        """The condition of each CEL rule, in order; set by `start`. Empty for a Python policy."""
        file = node_dir / (settings.file or "")
        self.name = settings.entry or str(file)
        self._source: dict[str, Any] = {"entry": settings.entry, "file": str(file), "seconds": timeout_seconds}
        if settings.entry is None:
            self._source["text"] = read_rules(file)
        self._think_seconds = timeout_seconds
        self._process: asyncio.subprocess.Process | None = None

    @cached_property
    def inline(self) -> InlineRules | None:
        """The same policy without the child, if its cost is bounded. The first use takes some tenths of a second."""
        if self.kind != "cel":
            return None
        policy = parse_cel_policy(self._source["text"], self.name)
        return (
            InlineRules(policy) if policy.is_linear and len("".join(policy.rules)) <= INLINE_RULE_CHARACTERS else None
        )

    async def start(self) -> None:
        """Start the child and load the policy, unless it is running.

        Raises:
            PolicyError: it cannot be used, or does not come back from being imported.
        """
        if self._process is not None:
            return
        try:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "replication.policy.worker"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                limit=MAX_LINE_BYTES,
                start_new_session=True,  # Ctrl-C is for us, and we end this process
            )
        except OSError as error:
            raise PolicyError(f"{self.name}: no process can be started: {error.strerror}") from error
        self._write(self._source)
        problem = "the process ended while it was imported"
        try:
            async with asyncio.timeout(LOAD_SECONDS):
                loaded = await self._read()
        except TimeoutError:
            loaded = None
            problem = f"not imported within {LOAD_SECONDS:g} s"
        if loaded is None or loaded["problem"]:
            await self.end()
            raise PolicyError(f"{self.name}: {problem}" if loaded is None else loaded["problem"])
        self.rules = tuple(loaded["rules"])

    async def judge(self, incidents: Sequence[PolicyInput]) -> list[Judgment]:
        """Judgments in the order of `incidents`. If one times out or crashes the child, the list ends with it."""
        found: list[Judgment] = []
        try:
            await self.start()
            found, problem = await self._ask(incidents)
            rest = incidents[len(found) :]
            if problem and len(rest) > 1:
                for incident in rest:  # retry one by one, to find the one that fails
                    await self.start()
                    answer, problem = await self._ask([incident])
                    found += answer
                    if problem:
                        break
        except PolicyError as error:  # it could be loaded before
            problem = str(error)
        return [*found, undecided(problem)] if problem else found

    async def _ask(self, incidents: Sequence[PolicyInput]) -> tuple[list[Judgment], str]:
        """The judgments received, and why the rest is missing ("" if none is)."""
        found: list[Judgment] = []
        try:
            self._write(incidents)
            while len(found) < len(incidents):
                async with asyncio.timeout(self._think_seconds):
                    answer = await self._read()
                if answer is None:
                    return found, _ending(await self.end())
                found += convert(answer, list[Judgment])
        except TimeoutError:
            await self.end()
            return found, f"has not answered within {self._think_seconds:g} s, and was ended"
        except BaseException:
            await self.end()  # or the next incident would get an answer to this one
            raise
        return found, ""

    @property
    def cpu_seconds(self) -> float:
        """CPU time that the process has used so far; 0 without one."""
        if self._process is None:
            return 0.0
        with suppress(OSError):
            fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # user and system time, proc(5)
        return 0.0

    async def end(self) -> int | None:
        """End the process; its exit code."""
        process = self._process
        self._process = None
        if process is None:
            return None
        if process.stdin is not None:
            process.stdin.close()  # a healthy child exits at end of input
        with suppress(TimeoutError):
            async with asyncio.timeout(END_SECONDS):
                return await process.wait()
        with suppress(ProcessLookupError):
            process.kill()
        return await process.wait()

    def _write(self, value: object) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.write(encode(value) + b"\n")

    async def _read(self) -> Any:
        """The next line of the process; None when it has ended."""
        if self._process is None or self._process.stdout is None:
            return None
        line = await self._process.stdout.readline()
        return json.loads(line) if line.endswith(b"\n") else None


@contextmanager
def judging(
    settings: PolicySettings, node_dir: Path, timeout_seconds: float = THINK_SECONDS
) -> Iterator[tuple[Callable[[PolicyInput], Judgment], Sequence[str]]]:
    """Yield a blocking function that evaluates the policy, and its rules' conditions. Raises PolicyError."""
    process = PolicyProcess(settings, node_dir, timeout_seconds=timeout_seconds)
    with asyncio.Runner() as runner:
        runner.run(process.start())
        try:
            yield lambda incident: runner.run(process.judge([incident]))[0], process.rules
        finally:
            runner.run(process.end())


def _ending(code: int | None) -> str:
    if code == -signal.SIGPROF:
        return f"needed more than {RULES_CPU_SECONDS:g} s of computing time, and was ended"
    return f"ended its process (exit code {code})"


# ---------------------------------------------------------------------------------------------------- the child process


def _serve() -> None:
    """Evaluate incidents until stdin is closed."""
    questions = os.fdopen(os.dup(0), "rb")
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep the policy's own output out of the protocol
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)

    def say(value: object) -> None:
        answers.write(encode(value) + b"\n")
        answers.flush()

    source = json.loads(questions.readline())
    try:
        policy = (
            load_python_policy(source["entry"])
            if source["entry"] is not None
            else parse_cel_policy(source["text"], source["file"])
        )
    except PolicyError as error:
        say({"problem": str(error)})
        return
    say({"problem": "", "rules": policy.rules})
    for line in questions:
        judgments = []
        told = time.monotonic()
        for incident in _read_incidents(line):
            # These signals kill the process even inside native code. The second covers a parent that has died.
            signal.setitimer(signal.ITIMER_PROF, RULES_CPU_SECONDS if policy.kind == "cel" else 0)
            signal.setitimer(signal.ITIMER_REAL, 2 * source["seconds"])
            judgments.append(policy.judge(incident))
            if time.monotonic() - told > TELL_SECONDS:
                say(judgments)
                judgments = []
                told = time.monotonic()
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.setitimer(signal.ITIMER_REAL, 0)
        if judgments:
            say(judgments)


if __name__ == "__main__":
    _serve()

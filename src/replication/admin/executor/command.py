"""The action handler that runs a local command.

A command receives the `ActionRequest` as JSON on standard input, and its main fields in the environment. Exit code 0
means succeeded, 75 (`EX_TEMPFAIL` in sysexits.h) means partial, and any other code means failed. The command's output
becomes the detail of the receipt. The commands are children of the process in `keeper`, which enforces their limits.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from replication._util.host.descriptors import lock_within
from replication._util.host.processes import KILL_SECONDS, SessionKiller
from replication._util.paths import open_file
from replication.admin.executor import keeper
from replication.admin.executor.actions import ActionHandler, ActionRequest, ActionResult, shorten
from replication.admin.executor.keeper import CommandEnded, CommandStarted, StartCommand, StopCommand
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import OperatorError, UsageError
from replication.policy.errors import PolicyError
from replication.policy.root_code import require_trusted

EX_TEMPFAIL: Final = 75

LOCK_SECONDS: Final = 5 * KILL_SECONDS
"""The longest wait for the keeper of the previous executor to kill its commands and exit."""

_SHELL_OPERATOR: Final = re.compile(r"(?<!\S)(?:&&?|\|\|?|;|<|2?>>?|2>&1)(?!\S)")


def parse_command(text: str) -> list[str]:
    """Split a command line into words as a shell does, and check that its program can be started.

    Raises:
        UsageError: The quotes are unbalanced, the line needs a shell, or the program cannot be started.
    """
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise UsageError(f"Cannot parse --command: {error}. Check the quotes.") from None
    # In `revoke && stop`, only `revoke` would run, and its success would be recorded for both.
    if operators := set(_SHELL_OPERATOR.findall(re.sub(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", "_", text))):
        raise UsageError(f"--command contains {min(operators)}, but no shell runs it. Use a script, or sh -c '...'.")
    program = words[0] if words else ""
    if problem := _program_problem(program):
        raise UsageError(f"Cannot run {program!r:.200}: {problem}.")
    return words


def _program_problem(program: str) -> str:
    if (path := shutil.which(program)) is None:
        return "the program does not exist or is not executable"
    try:
        require_trusted(Path(path))
    except PolicyError:
        return "another user can change it, so root does not run it. Run the executor as that user"
    with suppress(OSError), Path(path).open("rb") as file:  # A binary can be executable without being readable.
        head = file.read(256)
        if not (line := re.match(rb"#![ \t]*([^ \t\n]+).*", head)):
            return "" if b"\0" in head else "a script must begin with a line such as #!/bin/sh, and no byte order mark"
        if line[0].endswith(b"\r"):
            return "the script has Windows line endings. Save it with LF"
        if not os.access(line[1], os.X_OK):
            return f"its interpreter {os.fsdecode(line[1])!r} does not exist or is not executable"
    return ""


@asynccontextmanager
async def run_command(command: Sequence[str], lock_path: Path) -> AsyncIterator[ActionHandler]:
    """Provide an action handler that runs `command` for each request. No command outlives the context.

    Args:
        command: The program and its arguments.
        lock_path: A file that stays locked while any command may run, even after this process was killed.

    Raises:
        OperatorError: The commands of an earlier executor are still running, or the keeper cannot start.
    """
    with open_file(lock_path, "ab") as lock:
        if not lock_within(lock, LOCK_SECONDS, 0.01):
            raise OperatorError(
                f"The commands of an earlier executor may still be running, because {lock_path} is locked. If the "
                f"process {keeper.__name__} is stopped, resume it with SIGCONT."
            )
        link, restart, numbers = await _KeeperLink.start(lock), asyncio.Lock(), itertools.count()

        async def handle(request: ActionRequest, timeout_seconds: float) -> ActionResult:
            nonlocal link
            order = _order(next(numbers), command, request, timeout_seconds)
            async with restart:
                if link.is_lost:
                    link = await _KeeperLink.start(lock)
            return _result(await link.run(order), command[0], timeout_seconds)

        try:
            yield handle
        finally:
            await link.close()


def _order(number: int, command: Sequence[str], request: ActionRequest, timeout_seconds: float) -> StartCommand:
    variables = {
        "ACP_IDEMPOTENCY_KEY": request.key,
        "ACP_PROPOSAL_ID": request.proposal_id,
        "ACP_ACTION": request.action,
        "ACP_TARGET": request.target,
        "ACP_SEQUENCE": str(request.sequence),
        "ACP_TIMEOUT_SECONDS": f"{timeout_seconds:g}",
    }
    return StartCommand(
        number,
        arguments=[os.fsencode(word) for word in command],
        # A Python program would otherwise keep its output in a buffer, which is lost when the program is killed.
        environment={b"PYTHONUNBUFFERED": b"1", **os.environb},
        marks={name.encode(): value.encode() for name, value in variables.items()},
        stdin=msgspec.json.encode(request),
        deadline=time.monotonic() + timeout_seconds,
    )


def _result(end: CommandEnded, program: str, timeout_seconds: float) -> ActionResult:
    outcomes: dict[int | None, ExecutionOutcome] = {
        0: ExecutionOutcome.SUCCEEDED,
        EX_TEMPFAIL: ExecutionOutcome.PARTIAL,
    }
    notes = [f"process {end.survivors[0]} could not be killed"] if end.survivors else []
    if end.problem:
        notes.append(f"{program} cannot be run: {end.problem}")
    elif end.code is None:
        notes.append(f"the command timed out after {timeout_seconds:g} s and was killed")
    elif end.code not in outcomes:
        notes.append(f"exit code {end.code}")
    detail = ": ".join(filter(None, (", and ".join(reversed(notes)), end.output.decode("utf-8", "replace").strip())))
    return ActionResult(outcomes.get(end.code, ExecutionOutcome.FAILED), shorten(detail))


class _KeeperLink:
    """The executor's connection to one keeper process. If the keeper is killed, the link kills the commands."""

    def __init__(
        self, process: subprocess.Popen[bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._process, self._writer = process, writer
        self._results: dict[int, asyncio.Future[CommandEnded]] = {}
        self._listener = asyncio.create_task(self._listen(reader))

    @classmethod
    async def start(cls, lock: BinaryIO) -> _KeeperLink:
        """Start a keeper, which holds the lock as its standard output, and wait until it is ready."""
        own_end, keeper_end = socket.socketpair()
        with keeper_end:
            process = subprocess.Popen(  # noqa: S603
                [sys.executable, "-P", "-m", keeper.__name__],
                stdin=keeper_end.fileno(),
                stdout=lock,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                start_new_session=True,
            )
        reader, writer = await asyncio.open_unix_connection(sock=own_end)
        if not await reader.read(1):
            writer.close()
            raise OperatorError(f"{keeper.__name__} exited with code {process.wait()}. Reinstall the package.")
        return cls(process, reader, writer)

    @property
    def is_lost(self) -> bool:
        """Whether the keeper has exited, and its commands are dead."""
        return self._listener.done()

    async def run(self, order: StartCommand) -> CommandEnded:
        """Run a command. Even after a cancellation, this method ends only when the command is dead."""
        result = self._results[order.number] = asyncio.get_running_loop().create_future()
        keeper.send(self._writer, order)
        try:
            return await asyncio.shield(result)
        except asyncio.CancelledError:
            keeper.send(self._writer, StopCommand(order.number))
            await asyncio.shield(result)
            raise

    async def close(self) -> None:
        """Have the keeper kill all commands, and wait until it has exited."""
        with suppress(OSError):
            self._writer.write_eof()
        await self._listener

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        sessions: dict[int, int] = {}
        async for message in keeper.receive(reader):
            if isinstance(message, CommandStarted):
                sessions[message.number] = message.session
            elif isinstance(message, CommandEnded):
                sessions.pop(message.number, None)
                self._results.pop(message.number).set_result(message)
        self._writer.close()
        await SessionKiller().kill(sessions.values(), None)
        problem = f"its parent process ended with code {self._process.wait()}"
        for number, result in self._results.items():
            result.set_result(CommandEnded(number, problem=problem))

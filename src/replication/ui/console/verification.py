"""Verification of every voter's copy of the audit log, as a background job of the console.

A replay uses a processor for minutes, and its memory grows with the number of proposals. It therefore runs in a child
process, `verifier_main`, which calls the nodes with the console's credentials.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from dataclasses import dataclass, field
from typing import Final, cast

import msgspec

from replication._util.times import host_time_ms
from replication.api.client import AsyncClient
from replication.api.client.config import followed_files
from replication.errors import OperatorError, ReplicationError
from replication.ui.console.verifier_main import VerifierInput, VerifierOutput

MAX_OUTPUT_BYTES: Final = 1 << 22
"""The limit on a line from the child process, which has room for the longest details of every voter."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Verification:
    """One verification, with its progress or its result in `state`."""

    started_ms: int
    is_running: bool = True
    state: VerifierOutput = field(default_factory=VerifierOutput)


class Verifier:
    """The runner of one verification at a time. `latest` is the running or the most recent verification."""

    def __init__(self, client: AsyncClient) -> None:
        self.latest: Verification | None = None
        self._client = client
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start a verification, unless one is running."""
        if self.latest is None or not self.latest.is_running:
            self.latest = Verification(host_time_ms())
            self._task = asyncio.create_task(self._run(self.latest))

    async def cancel(self) -> None:
        """Stop the running verification, if any, and wait until its process has ended."""
        task = self._task
        job = self.latest
        if task is not None and job is not None and task.cancel():
            await asyncio.wait([task])
            job.state = VerifierOutput(error="The verification was canceled.")
            job.is_running = False

    async def _run(self, job: Verification) -> None:
        try:
            await _verify_in_child(self._input(), job)
        except (ReplicationError, OSError) as error:
            job.state = VerifierOutput(error=str(error))
        except Exception:
            _log.exception("the verification of the audit log failed")
            job.state = VerifierOutput(error="The console had an internal error. See its log.")
        finally:
            job.is_running = False

    def _input(self) -> VerifierInput:
        config, known = self._client.config, self._client.epoch_chain()
        files = followed_files(config)
        current = config if files is None else files.current()  # A console outlives the certificate that it loaded.
        return VerifierInput(
            self._client.endpoints,
            (current.certificate, current.private_key, current.ca_certificate),
            {voter: str(path) for voter, path in config.sockets.items()},
            config.prefer_sockets,
            known.genesis.raw,
            known.text,
        )


async def _verify_in_child(given: VerifierInput, job: Verification) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "replication.ui.console.verifier_main"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=MAX_OUTPUT_BYTES,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        start_new_session=True,  # Ctrl-C reaches only the console, which then ends this process.
    )
    try:
        pipe = cast("asyncio.StreamWriter", process.stdin)
        pipe.write(msgspec.json.encode(given))
        pipe.close()
        async for line in cast("asyncio.StreamReader", process.stdout):
            job.state = msgspec.json.decode(line, type=VerifierOutput)
        await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    if process.returncode:
        raise OperatorError(f"The verifier exited with code {process.returncode}. See the console's log.")

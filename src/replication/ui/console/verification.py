"""Verification of one voter's audit log against the genesis file, as a background job of the console.

A replay uses a processor for minutes, and its memory grows with the number of proposals. It therefore runs in a child
process. The console passes the export on line by line, at the pace of that process, and stores none of it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from base64 import b64encode
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec

from replication._util.codec import decode, type_tag
from replication._util.errors import MalformedError
from replication._util.times import host_time_ms
from replication.api.client import AsyncClient
from replication.api.messages.audit import AuditHead
from replication.errors import ConflictError, OperatorError, ReplicationError, UnavailableError
from replication.protocol.schema.blocks import Commit, Header
from replication.protocol.schema.signatures import QuorumCertificate
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.export import Export, ExportReport

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

HEAD_SECONDS: Final = 3.0
EXPORT_SECONDS: Final = 3600.0
STALL_SECONDS: Final = 20.0
"""How long a node may take to send the next line of its export."""

_log = logging.getLogger(__name__)


class Comparison(StrEnum):
    """How the audit log that a voter reports relates to the verified export. The values are labels."""

    SAME = "Same head"
    AHEAD = "Same, with newer entries"
    BEHIND = "Same, but behind"
    DIFFERENT = "Different"
    UNKNOWN = "No response"


class ComparedHead(NamedTuple):
    """One voter's head at the start of the verification, or None if the voter did not report it."""

    voter: str
    comparison: Comparison
    head: AuditHead | None


@dataclass(slots=True)
class Verification:
    """The progress and the result of verifying the export of the voter `source`.

    Attributes:
        blocks: The number of blocks that were passed to the verifier.
        total_blocks: The number of blocks that the node announced.
        report: The verified facts, if the export is valid.
        problem: The reason why the export is invalid.
        error: The reason why the verification did not finish, which proves nothing about the audit log.
    """

    source: str
    started_ms: int
    finished_ms: int = 0
    blocks: int = 0
    total_blocks: int = 0
    report: ExportReport | None = None
    heads: list[ComparedHead] = field(default_factory=list)
    problem: str = ""
    error: str = ""

    def voters_with(self, *comparisons: Comparison) -> list[str]:
        """Return the voters whose comparison had one of the given results."""
        return [item.voter for item in self.heads if item.comparison in comparisons]

    @property
    def different(self) -> list[str]:
        """The voters that report an audit log that conflicts with the export."""
        return self.voters_with(Comparison.DIFFERENT)

    @property
    def confirming(self) -> list[str]:
        """The voters that had no entry that the export lacks."""
        return self.voters_with(Comparison.SAME, Comparison.BEHIND)


class _VerifierOutput(msgspec.Struct):
    report: ExportReport | None = None
    problem: str = ""
    error: str = ""


class Verifier:
    """The runner of one verification at a time. `latest` is the running or the most recent verification."""

    def __init__(self, client: AsyncClient) -> None:
        self.latest: Verification | None = None
        self._client = client
        self._task: asyncio.Task[None] | None = None

    def start(self, known: EpochChain, source: str, voters: Collection[str]) -> None:
        """Start to verify the audit log of `source`, and to compare it with the heads of `voters`.

        Raises:
            ConflictError: Another voter's audit log is being verified.
        """
        if self.latest is not None and not self.latest.finished_ms:
            if self.latest.source == source:
                return
            raise ConflictError(f"The audit log of {self.latest.source} is being verified. Wait, or cancel that run.")
        self.latest = Verification(source, host_time_ms())
        self._task = asyncio.create_task(self._run(self.latest, known, voters))

    async def cancel(self) -> None:
        """Stop the running verification, if any, and wait until its process has ended."""
        task = self._task
        job = self.latest
        if task is not None and job is not None and task.cancel():
            await asyncio.wait([task])
            job.error = "The verification was canceled."
            job.finished_ms = host_time_ms()

    async def _run(self, job: Verification, known: EpochChain, voters: Collection[str]) -> None:
        try:
            await self._verify(job, known, voters)
        except (ReplicationError, OSError) as error:
            job.error = str(error)[:1000]
        except Exception:
            _log.exception("the verification of the audit log failed")
            job.error = "The console had an internal error. See its log."
        finally:
            job.finished_ms = host_time_ms()

    async def _verify(self, job: Verification, known: EpochChain, voters: Collection[str]) -> None:
        # The heads are read first, so that an export from an up-to-date node covers all of them.
        heads = dict(zip(voters, await asyncio.gather(*map(self._head, voters)), strict=True))
        prefixes: dict[int, tuple[int, str] | None] = {head.height: None for head in heads.values() if head}
        async with aclosing(self._lines(job, prefixes)) as lines:
            result = await _verify_in_child(known, lines)
        if (report := result.report) is not None:
            comparisons = (self._compare(voter, head, report, prefixes) for voter, head in heads.items())
            job.heads = list(map(ComparedHead, heads, await asyncio.gather(*comparisons), heads.values()))
        job.report = result.report
        job.problem, job.error = result.problem, result.error

    async def _head(self, voter: str) -> AuditHead | None:
        try:
            return await self._client.audit_head(node=voter, timeout_seconds=HEAD_SECONDS)
        except ReplicationError:
            return None

    async def _lines(self, job: Verification, prefixes: dict[int, tuple[int, str] | None]) -> AsyncGenerator[bytes]:
        """Yield the lines of the export, and store the log's size and head at each height in `prefixes`."""
        stream = self._client.export_chain(node=job.source, timeout_seconds=EXPORT_SECONDS)
        async with aclosing(cast("AsyncGenerator[str]", stream)):
            while (line := await _next_line(stream, job.source)) is not None:
                with suppress(MalformedError, msgspec.DecodeError, RecursionError):  # The verifier reports it.
                    if not job.total_blocks:
                        job.total_blocks = decode(line, Export).height + 1
                    elif header := _header_of(line):
                        job.blocks = header.height + 1
                        if header.height in prefixes:
                            prefixes[header.height] = header.size, header.head
                yield line

    async def _compare(
        self, voter: str, head: AuditHead | None, report: ExportReport, prefixes: Mapping[int, tuple[int, str] | None]
    ) -> Comparison:
        if head is None or head.height < report.checkpoint:
            return Comparison.UNKNOWN
        if head.height <= report.height:
            if prefixes[head.height] != (head.audit_size, head.audit_head):
                return Comparison.DIFFERENT
            return Comparison.SAME if head.audit_size == report.size else Comparison.BEHIND
        if head.audit_size <= report.size:
            is_same = (head.audit_size, head.audit_head) == (report.size, report.head)
            return Comparison.SAME if is_same else Comparison.DIFFERENT
        try:
            page = await self._client.audit_entries(report.size - 1, 1, node=voter, timeout_seconds=HEAD_SECONDS)
        except ReplicationError:
            return Comparison.UNKNOWN
        return Comparison.AHEAD if [entry.hash for entry in page.items] == [report.head] else Comparison.DIFFERENT


class _BlockStart(msgspec.Struct):
    """The fields of an exported line that contain a block's header. Decoding skips the entries."""

    commit: QuorumCertificate[Commit] | None = None
    header: Header | None = None
    type: str = ""


def _header_of(line: bytes) -> Header | None:
    block = msgspec.json.decode(line, type=_BlockStart)
    if block.type != type_tag(ExportedBlock):
        return None
    return block.commit.record.header if block.commit else block.header


async def _next_line(stream: AsyncIterator[str], source: str) -> bytes | None:
    try:
        async with asyncio.timeout(STALL_SECONDS):
            line = await anext(stream, None)
    except TimeoutError:
        raise UnavailableError(f"{source} sent nothing for {STALL_SECONDS:g} s. Verify another voter's log.") from None
    # A line feed within a line would shift the heights that the caller counts.
    return None if line is None else line.encode().replace(b"\n", b"\0")


async def _verify_in_child(known: EpochChain, lines: AsyncIterator[bytes]) -> _VerifierOutput:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "replication.ui.console.verifier_main"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        start_new_session=True,  # Ctrl-C reaches only the console, which then ends this process.
    )
    pipe = cast("asyncio.StreamWriter", process.stdin)
    try:
        with suppress(BrokenPipeError, ConnectionResetError):  # The verifier exits at the first invalid line.
            pipe.write(b64encode(known.genesis.raw) + b"\n" + known.text)
            async for line in lines:
                pipe.write(line + b"\n")
                await pipe.drain()
        pipe.close()
        output = await cast("asyncio.StreamReader", process.stdout).read()
        await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        pipe.close()
    if process.returncode:
        raise OperatorError(f"The verifier exited with code {process.returncode}. Use acp audit export and acp verify.")
    return msgspec.json.decode(output, type=_VerifierOutput)

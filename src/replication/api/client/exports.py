"""Fetches an export of the audit log without trusting the node that sends it.

A line that the caller has read cannot be taken back, so a node's copy first goes to a temporary file, and is verified
on the way. The caller gets the first valid copy that reaches the head which the voters confirmed beforehand.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import ExitStack, aclosing, suppress
from tempfile import TemporaryFile
from typing import IO, Final

from agent_consensus.formats.escape import printable
from replication._util.times import host_time_ms
from replication.api.client.transport import Transport
from replication.api.messages.audit import AuditHead, ExportChainRequest
from replication.errors import RemoteError, ResponseError, UnavailableError, VerificationError
from replication.protocol.verify.authenticity import check_authentic
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.errors import require
from replication.protocol.verify.export import ExportReport, with_end

STALL_SECONDS: Final = 20.0
"""How long a node may take to send the next part of its export."""

MIN_BYTES_PER_SECOND: Final = 32 * 1024
"""The rate below which a node uses up `STALL_SECONDS`, so that it cannot stall with a line now and then."""

BATCH_BYTES: Final = 256 * 1024

_log = logging.getLogger(__name__)


async def export_batches(
    transport: Transport, seconds: float, node: str | None, head: Callable[[], Awaitable[AuditHead]]
) -> AsyncGenerator[Sequence[str]]:
    """Yield the lines of a verified export, or of the unverified copy of `node`, in batches and without line feeds.

    Each node has `seconds` for its copy, so that a slow one cannot use up the time of the others. If no quorum confirms
    the `head`, the export is the longest valid copy, and is labeled incomplete.
    """
    known = transport.epoch_chain
    if node is not None or known is None:
        if node is None:
            _log.warning("The export is unverified, because the client has no genesis file.")
        async with aclosing(_chunks(transport, seconds, node)) as chunks:
            async for chunk in chunks:
                yield chunk
        return
    started = time.monotonic()
    confirmed = await head()
    voters = await transport.voters_by_preference(started)
    with ExitStack() as files:
        report, file = await _best_copy(transport, voters, seconds, known, confirmed, files)
        is_incomplete = not confirmed.verified or report.end in ("archive", "incomplete")
        if is_incomplete:
            _log.warning("The export is labeled incomplete, because no quorum confirms where the audit log ends.")
        size = file.tell()
        file.seek(0)
        while lines := file.readlines(BATCH_BYTES):
            if is_incomplete and file.tell() == size:
                lines[-1] = with_end(lines[-1], "incomplete")
            yield [line[:-1].decode() for line in lines]


async def _best_copy(
    transport: Transport, voters: list[str], seconds: float, known: EpochChain, head: AuditHead, files: ExitStack
) -> tuple[ExportReport, IO[bytes]]:
    """Return the first copy that is valid and current, or else the newest valid one that does not contradict `head`."""
    copies: list[tuple[ExportReport, IO[bytes]]] = []
    failures: dict[str, Exception] = {}
    oldest_ms = host_time_ms() - known.latest.rules.max_status_list_age_ms
    for voter in voters:
        file = files.enter_context(TemporaryFile())  # noqa: SIM115  # The caller closes `files`.
        try:
            report = await _download(_chunks(transport, seconds, voter), file, known.copy())
            if head.verified and report.height < head.height:
                raise UnavailableError(f"its copy ends with block {report.height}, but the log has block {head.height}")
        except (RemoteError, ResponseError, VerificationError) as error:
            failures[voter] = error
            if isinstance(error, RemoteError):  # A correct node can be behind or unreachable too.
                _log.warning("Cannot use the export of %s: %s", voter, printable(str(error)))
            else:
                transport.avoid(voter, f"its export is invalid: {error}")
            file.close()
            continue
        if head.verified:
            if report.end == "unattested" or report.complete_ms >= oldest_ms:
                return report, file
            _log.warning("The export of %s has no attestation that is recent by this host's clock.", voter)
        copies.append((report, file))
    if copies:
        return max(copies, key=lambda copy: (copy[0].height, copy[0].complete_ms))
    kinds = set(map(type, failures.values()))
    if len(kinds) == 1 and not kinds & {
        VerificationError,
        UnavailableError,
    }:  # The caller may lack a role, for example.
        raise next(iter(failures.values()))
    problems = "; ".join(f"{voter}: {error}".removesuffix(".") for voter, error in failures.items())
    kind = VerificationError if VerificationError in kinds else UnavailableError
    raise kind(f"No node sent a valid and current export ({problems}). To save one node's copy, select that node.")


async def _chunks(transport: Transport, seconds: float, node: str | None) -> AsyncGenerator[tuple[str, ...]]:
    """Yield the lines of a node's export in batches, and give up on a node that stalls."""
    async with aclosing(transport.stream(ExportChainRequest(), seconds, node)) as chunks:
        patience = STALL_SECONDS
        while True:
            deadline = time.monotonic() + patience
            try:
                async with asyncio.timeout(patience):
                    chunk = await anext(chunks, None)
            except TimeoutError:
                raise UnavailableError(f"{node or 'The node'} sent next to nothing for {STALL_SECONDS:g} s.") from None
            if chunk is None:
                return
            if not chunk.lines:
                raise ResponseError(f"{node or 'The node'} sent an empty part of an export.")
            earned = sum(map(len, chunk.lines)) / MIN_BYTES_PER_SECOND
            patience = min(deadline - time.monotonic() + earned, STALL_SECONDS)
            yield chunk.lines


async def _download(chunks: AsyncGenerator[tuple[str, ...]], file: IO[bytes], known: EpochChain) -> ExportReport:
    """Write an export to a file while a thread verifies it, and stop at the first invalid line.

    A pair of sockets joins the two, because it paces the download, and either side ends the other by closing it.
    """
    loop = asyncio.get_running_loop()
    sender, receiver = socket.socketpair()
    sender.setblocking(False)
    verification = loop.run_in_executor(None, _verify, receiver, known)
    try:
        with sender, suppress(ConnectionError):
            async with aclosing(chunks):
                async for chunk in chunks:
                    is_plain = all(line[:1] + line[-1:] == "{}" and "\n" not in line for line in chunk)
                    require(is_plain, "a line is not a JSON object")
                    data = "\n".join((*chunk, "")).encode()
                    file.write(data)
                    await loop.sock_sendall(sender, data)
        return await verification
    finally:
        verification.cancel()  # After a failed download, the verifier's complaint is of no interest.


def _verify(receiver: socket.socket, known: EpochChain) -> ExportReport:
    with receiver, receiver.makefile("rb") as lines:
        return check_authentic(lines, known)

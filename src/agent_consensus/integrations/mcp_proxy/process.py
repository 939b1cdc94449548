"""Runs the MCP server as a child process, and connects the proxy to the server and to stdin and stdout."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from agent_consensus.client import PermitClient
from agent_consensus.integrations.mcp_proxy.messages import MAX_CLIENT_LINE_BYTES, MAX_SERVER_LINE_BYTES
from agent_consensus.integrations.mcp_proxy.proxy import McpProxy, MessageStreams, ProxySettings

EXIT_SECONDS: Final = 5.0
"""The time for the server to finish its requests and exit after the client has closed stdin."""

TERMINATE_SECONDS: Final = 1.0
"""The time between SIGTERM and SIGKILL. The official clients kill the proxy two seconds after their own SIGTERM."""

_CHUNK_BYTES: Final = 256 * 1024


class ServerStartError(Exception):
    """The server's program cannot be started."""


async def run_proxy(
    permits: PermitClient, settings: ProxySettings, command: Sequence[str], environment: Mapping[str, str]
) -> int:
    """Serve the client on stdin and stdout until the client or the server ends, and return the server's exit code.

    Raises:
        ServerStartError: The server cannot be started.
    """
    async with _server_process(command, environment) as (process, server), _standard_streams() as client:
        proxy = McpProxy(permits, settings, client, server)
        from_client = asyncio.create_task(proxy.relay_client())
        from_server = asyncio.create_task(proxy.relay_server())
        exited = asyncio.create_task(process.wait())
        tasks = (from_client, from_server, exited)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            server.writer.close()
            await asyncio.wait((from_server, exited), timeout=EXIT_SECONDS if from_client.done() else TERMINATE_SECONDS)
            for task in filter(asyncio.Task.done, tasks):
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(proxy.close(), _stop(process))
    code = await process.wait()
    return 128 - code if code < 0 else code


@asynccontextmanager
async def _server_process(
    command: Sequence[str], environment: Mapping[str, str]
) -> AsyncIterator[tuple[asyncio.subprocess.Process, MessageStreams]]:
    """Start the server in its own process group.

    The pipes are not asyncio's own, because `Process.wait` would then wait for any descendant that keeps them open.
    """
    loop = asyncio.get_running_loop()
    server_stdin, to_server = os.pipe()
    from_server, server_stdout = os.pipe()
    with os.fdopen(to_server, "wb", 0) as outgoing, os.fdopen(from_server, "rb", 0) as incoming:
        try:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=server_stdin, stdout=server_stdout, env=environment, process_group=0
            )
        except OSError as error:
            raise ServerStartError(error.strerror) from error
        finally:
            os.close(server_stdin)
            os.close(server_stdout)
        reader = asyncio.StreamReader(MAX_SERVER_LINE_BYTES)
        reading, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), incoming)
        writing, protocol = await loop.connect_write_pipe(
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader()), outgoing
        )
        try:
            yield process, MessageStreams(reader, asyncio.StreamWriter(writing, protocol, None, loop))
        finally:
            reading.close()
            if not writing.is_closing() or writing.get_write_buffer_size():
                writing.abort()


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Stop the server and every process in its group, such as the child of a launcher like npx."""
    _signal_group(process, signal.SIGTERM)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(TERMINATE_SECONDS):
                await process.wait()
    finally:
        _signal_group(process, signal.SIGKILL)
    await process.wait()


def _signal_group(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, number)


@asynccontextmanager
async def _standard_streams() -> AsyncIterator[MessageStreams]:
    """Return streams for stdin and stdout.

    Two threads copy the bytes, because asyncio supports neither files nor /dev/null, and would make descriptors that
    other processes share non-blocking.
    """
    near, far = socket.socketpair()
    output = threading.Thread(target=_copy_to_stdout, args=(far,), daemon=True)
    output.start()
    threading.Thread(target=_copy_from_stdin, args=(far,), daemon=True).start()
    reader, writer = await asyncio.open_connection(sock=near, limit=MAX_CLIENT_LINE_BYTES)
    try:
        yield MessageStreams(reader, writer)
    finally:
        with suppress(OSError):
            writer.write_eof()
        await asyncio.to_thread(output.join, TERMINATE_SECONDS)
        writer.close()


def _copy_from_stdin(connection: socket.socket) -> None:
    with suppress(OSError):
        while chunk := os.read(0, _CHUNK_BYTES):
            connection.sendall(chunk)
    with suppress(OSError):
        connection.shutdown(socket.SHUT_WR)


def _copy_to_stdout(connection: socket.socket) -> None:
    with suppress(OSError):
        while chunk := connection.recv(_CHUNK_BYTES):
            while chunk:
                chunk = chunk[os.write(1, chunk) :]
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)

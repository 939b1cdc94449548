"""Everything that a simulated deployment replaces. All other code of the product runs unchanged.

A run can be repeated only if nothing in it depends on the real machine. `substituted` therefore patches the clocks, the
randomness, the threads, gRPC, the disks and the policy's child process. Each of those groups is a generator of (owner,
attribute name, substitute). A substitute applies only while a simulated process is running, so other threads keep the
original.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import gc
import logging
import os
import random
import shutil
import socket
import sqlite3
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import grpc
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import json

from acp_harness.simulation.deployment.process import Process, current_process
from acp_harness.simulation.deployment.rpc import Channel, RpcNetwork, Server
from acp_harness.simulation.deployment.volume import DiskUsage, SimulatedVolume
from acp_harness.simulation.engine import Engine
from replication.admin.enrollment import enroll
from replication.api.client import AsyncClient, Client, ClientConfig
from replication.enforcer.gate import gate
from replication.node import server
from replication.node.rpc.eviction import ConnectionEvictor
from replication.node.runtime import log_keeper, quotas
from replication.node.storage import archive_directory
from replication.policy import worker
from replication.policy.engine import WorkerInput, decoded
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy
from replication.policy.transcript_pipe import TranscriptReceiver, TranscriptSender
from replication.policy.worker_main import Loaded, PolicySource
from replication.protocol.crypto import pki

_Substitute = tuple[object, str, Any]

_CA_CERTIFICATE: Final = b"""\
-----BEGIN CERTIFICATE-----
MIIBcTCCARegAwIBAgIUA+Bdm0+L5TR8dkwDLCNsLapFWDMwCgYIKoZIzj0EAwIw
FDESMBAGA1UEAwwJc2ltdWxhdGVkMCAXDTIwMDEwMTAwMDAwMFoYDzIxMjAwMTAy
MDAwMDAwWjAUMRIwEAYDVQQDDAlzaW11bGF0ZWQwWTATBgcqhkjOPQIBBggqhkjO
PQMBBwNCAARrF9Hy4SxCR/i85uVjpEDydwN9gS3rM6D0oTlF2JjClk/jQuL+Gn+b
jufrSnwPnhYrzjNXazFezsu2QGg3v1H1o0UwQzAdBgNVHQ4EFgQUtGejmZ6176Zx
3gAy8Iqcnl79oOEwEgYDVR0TAQH/BAgwBgEB/wIBATAOBgNVHQ8BAf8EBAMCAQYw
CgYIKoZIzj0EAwIDSAAwRQIhALtYUmQ2BsfShYgn5kMdqnEC1geBN35jwHM76GT8
dGVVAiAhmcwcHUrI/laiZjOvfiYkgioK0Wsy/jumFgmhGE9qmg==
-----END CERTIFICATE-----
"""
"""A CA whose private key is the number 1. The cluster's ID depends on it, and OpenSSL's randomness has no seed."""

_VALIDITY: Final = dt.datetime(2020, 1, 1, tzinfo=dt.UTC), dt.datetime(2119, 1, 1, tzinfo=dt.UTC)
"""The validity of all TLS certificates. It includes the real date, because `datetime.now` cannot be replaced."""

_UNLIMITED: Final = DiskUsage(2**40, 0, 2**40)


@contextmanager
def substituted(network: RpcNetwork, volumes: Mapping[str, SimulatedVolume]) -> Iterator[None]:
    """Install all substitutes. `volumes` has the volume of each node, by the name of its process."""
    substitutes = (*_clocks(), *_randomness(), *_threads(), *_grpc(network), *_disks(volumes), *_host(network.engine))
    with ExitStack() as stack:
        for owner, name, substitute in substitutes:
            stack.enter_context(patch.object(owner, name, _in_processes(getattr(owner, name), substitute)))
        # The integrity check paces itself by its CPU time, and would otherwise be a fifth of a run's work.
        stack.enter_context(patch.object(log_keeper, "SCRUB_PAUSE_SECONDS", 1.0))
        logger = logging.getLogger("replication")
        stack.callback(logger.setLevel, logger.level)  # Attackers change the level.
        stack.callback(logging.root.setLevel, logging.root.level)
        if gc.isenabled():  # The collector would run finalizers at moments that depend on earlier runs.
            gc.disable()
            stack.callback(gc.enable)
        yield


def _in_processes(original: Callable[..., Any], substitute: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that is `substitute` in a simulated process, and stays `original` in other threads."""

    def choose(*arguments: Any, **options: Any) -> Any:
        function = substitute if isinstance(asyncio._get_running_loop(), Process) else original
        return function(*arguments, **options)

    return choose


def _clocks() -> Iterator[_Substitute]:
    clocks: dict[str, Callable[..., object]] = {
        "time": lambda: current_process().wall_ns() / 1e9,
        "time_ns": lambda: current_process().wall_ns(),
        "sleep": lambda seconds: current_process().block(seconds),
        **dict.fromkeys(("monotonic", "perf_counter", "clock_gettime"), lambda *_: current_process().time()),
        **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), lambda: current_process().monotonic_ns()),
        **dict.fromkeys(("thread_time", "thread_time_ns", "process_time"), lambda: 0),
    }
    for module in (time, quotas):  # `quotas` imports the functions by name.
        yield from ((module, name, clock) for name, clock in clocks.items() if hasattr(module, name))


def _randomness() -> Iterator[_Substitute]:
    def random_bytes(size: int) -> bytes:
        return current_process().rng.randbytes(size)

    yield os, "urandom", random_bytes
    yield random, "_urandom", random_bytes  # The source of the module `secrets`.
    yield enroll, "create_ca", lambda _: (_CA_CERTIFICATE, pki._key_pem(ec.derive_private_key(1, ec.SECP256R1())))
    yield pki, "_validity", lambda *_: _VALIDITY


def _threads() -> Iterator[_Substitute]:
    """Replace each wait for another thread with a blocking call in the current process."""

    def finish(work: Coroutine[Any, Any, Any]) -> Any:
        return current_process().finish(work)

    def submit(_executor: object, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        future = Future[Any]()
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future

    def open_client(client: Client, config: ClientConfig, **options: Any) -> None:
        client.config = config
        client._client = AsyncClient(config, **options)
        client._closed = False

    yield asyncio, "run", finish
    yield asyncio, "run_coroutine_threadsafe", lambda work, loop: submit(None, loop.finish, work)
    yield ThreadPoolExecutor, "submit", submit
    yield Client, "__init__", open_client
    yield Client, "_run", lambda _, work: finish(work)
    yield Client, "close", lambda client: finish(client._client.close())


def _grpc(network: RpcNetwork) -> Iterator[_Substitute]:
    yield grpc.aio, "server", partial(Server, network)
    yield grpc.aio, "secure_channel", partial(Channel, network)
    yield grpc.aio, "insecure_channel", lambda address, *_, **__: Channel(network, address, b"")
    yield grpc, "ssl_channel_credentials", lambda root_certificates, private_key, certificate_chain: certificate_chain


def _disks(volumes: Mapping[str, SimulatedVolume]) -> Iterator[_Substitute]:
    connect = sqlite3.connect

    def disk_usage(path: Path) -> DiskUsage:
        return next((volume.usage() for volume in volumes.values() if volume.directory == path), _UNLIMITED)

    def open_database(*arguments: Any, **options: Any) -> sqlite3.Connection:
        database: sqlite3.Connection = connect(*arguments, **options)
        if volume := volumes.get(current_process().name):
            volume.add(database)
        return database

    yield shutil, "disk_usage", disk_usage
    yield archive_directory, "is_same_volume", lambda *_: False  # A simulated volume has only the node's data.
    yield sqlite3, "connect", open_database
    # File times are real, and many simulated changes can fall into one tick of the real clock.
    yield gate, "file_version", lambda path: Path(path).read_bytes() if Path(path).exists() else None


def _host(engine: Engine) -> Iterator[_Substitute]:
    """Replace what would start a real process, open or close a real socket, or write to the real log."""

    def log(_logger: logging.Logger, record: logging.LogRecord) -> None:
        if engine.readable and record.levelno >= logging.WARNING:  # Not in the trace's hash, because of paths.
            cause = f" ({record.exc_info[1]!r})" if record.exc_info else ""
            engine.lines.append(f"{engine.now_us} {current_process().name} logs: {record.getMessage()}{cause}")

    def refuse(*_address: object) -> None:
        raise ConnectionRefusedError

    yield logging.Logger, "handle", log
    yield worker, "WorkerPipe", _PolicyWorker
    yield socket, "create_connection", refuse
    yield ConnectionEvictor, "watch", lambda _: asyncio.Event().wait()
    yield ConnectionEvictor, "check_certificates", lambda _: asyncio.Event().wait()
    yield server, "connection_limit", lambda *_: 2048
    yield server, "notify_ready", lambda: None


class _PolicyWorker:
    """A `WorkerPipe` that evaluates a policy without a child process."""

    cpu_seconds = 0.0

    def __init__(self, source: PolicySource, *_limits: object) -> None:
        self.is_usable = True
        self.loaded = current_process().create_future()
        self._policy = FilePolicy(parse_policy(source.texts), votes=source.votes)
        self._encode = json.Encoder(enc_hook=TranscriptSender().encode).encode
        self._decode = json.Decoder(list[WorkerInput], dec_hook=TranscriptReceiver().decode).decode

    async def open(self) -> None:
        self.loaded.set_result(Loaded(""))

    async def submit(self, policy_inputs: Sequence[WorkerInput]) -> list[Any]:
        await asyncio.sleep(current_process().rng.uniform(0.0001, 0.005))
        return [self._policy.evaluate(decoded(item)) for item in self._decode(self._encode(policy_inputs))]

    async def stop(self) -> None:
        self.is_usable = False

"""Tests of the metrics and log lines for calls to a real gRPC server."""

from __future__ import annotations

import ast
import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from tests.support.node.auth_server import AuthServer
from tests.support.waiting import eventually

from acp_harness.faults.testbed.proxy import Impairment, LinkProxy
from replication._util.logs import CALL_ID
from replication._util.names import is_id
from replication.api.channels import CALL_ID_KEY
from replication.node.errors import RequestRejectedError
from replication.node.runtime import counters
from replication.node.runtime.counters import RpcMetrics, grpc_status_name
from replication.node.runtime.quotas import LOG_LINE_BURST
from replication.node.setup.log_lines import LineFormatter
from replication.protocol.crypto.roles import Role

pytestmark = pytest.mark.slow

SERVICE = "replication.v1.VotingService"


class FakeServer(AuthServer):
    """A server with one method for each way in which a call can end."""

    def __init__(self) -> None:
        super().__init__()
        self.released = asyncio.Event()

    async def answer(self, request: bytes, context: Any) -> bytes:
        return request

    async def reject(self, request: bytes, context: Any) -> bytes:
        raise RequestRejectedError("TOO_MANY_CALLS", "too many")

    async def crash(self, request: bytes, context: Any) -> bytes:
        raise ValueError("unexpected")

    async def wait(self, request: bytes, context: Any) -> bytes:
        await self.released.wait()
        return request

    async def stream(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield request
        await self.released.wait()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[grpc.aio.Channel]:
        unary = grpc.unary_unary_rpc_method_handler
        stream = grpc.unary_stream_rpc_method_handler
        handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            "GetSummary": unary(self.answer),
            "GetProposal": unary(self.reject),
            "GetBlocs": unary(self.crash),
            "GetHistory": unary(self.wait),
            "Watch": stream(self.stream),
        }
        async with self.serving(grpc.method_handlers_generic_handler(SERVICE, handlers)):
            async with self.channel(Role.ADMIN) as channel:
                yield channel
            self.released.set()

    def samples(self, name: str, method: str) -> dict[str, float]:
        """Return the samples of a metric for one method, by status code."""
        return {
            sample.labels.get("code", ""): sample.value
            for metric in self.metrics.collect()
            for sample in metric.samples
            if sample.name == name and sample.labels["method"] == f"VotingService.{method}"
        }

    def has_ended(self, method: str, status: str) -> bool:
        """Return whether the only call of a method has ended, and assert that it ended with `status`."""
        seen = {status: count for status, count in self.samples("acp_rpcs_total", method).items() if count}
        assert seen in ({}, {status: 1})
        return bool(seen)

    def in_flight(self, method: str) -> float:
        return sum(self.samples("acp_rpcs_in_flight", method).values())

    def seconds(self, method: str) -> float:
        """Return the duration of the only call of a method."""
        assert self.samples("acp_rpc_duration_seconds_count", method) == {"": 1}
        return self.samples("acp_rpc_duration_seconds_sum", method)[""]


@asynccontextmanager
async def linked(port: int) -> AsyncIterator[LinkProxy]:
    """Run a proxy to the server on `port` that can stall the connection without either side noticing."""
    proxy = LinkProxy("client", "server", ("127.0.0.1", port))
    await proxy.start()
    try:
        yield proxy
    finally:
        await proxy.stop()


async def status_of(call: Any) -> str:
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code().name
    return "OK"


def test_rpc_metrics_count_each_call_by_status() -> None:
    async def work() -> None:
        server = FakeServer()
        async with server.running() as channel:
            for name, status in (
                ("GetSummary", "OK"),
                ("GetProposal", "RESOURCE_EXHAUSTED"),
                ("GetBlocs", "INTERNAL"),
            ):
                call: Any = channel.unary_unary(f"/{SERVICE}/{name}")
                started = time.perf_counter()
                assert await status_of(call(b"x", timeout=30)) == status
                await eventually(partial(server.has_ended, name, status))
                assert server.in_flight(name) == 0
                assert 0 < server.seconds(name) <= time.perf_counter() - started

    asyncio.run(work())


def test_call_on_stalled_connection_is_counted_as_deadline_exceeded() -> None:
    """The connection stalls after the request arrives, so the server never learns that the client gave up."""

    async def work() -> None:
        server = FakeServer()
        timeout = 2.0
        async with server.running(), linked(server.port) as proxy:
            channel = server.channel(Role.ADMIN, port=proxy.port)
            await channel.channel_ready()
            call: Any = channel.unary_unary(f"/{SERVICE}/GetHistory")
            started = time.perf_counter()
            pending = asyncio.ensure_future(status_of(call(b"x", timeout=timeout)))
            await eventually(lambda: server.in_flight("GetHistory"))
            proxy.impair("silence", Impairment(stall_forward=True, stall_backward=True))
            late = time.perf_counter() - started
            assert await pending == "DEADLINE_EXCEEDED"
            await eventually(partial(server.has_ended, "GetHistory", "DEADLINE_EXCEEDED"))
            assert server.in_flight("GetHistory") == 0
            rounding = 0.01
            assert timeout - late - rounding <= server.seconds("GetHistory") <= time.perf_counter() - started
            await channel.close()

    asyncio.run(work())


@pytest.mark.parametrize(
    ("seconds", "left", "status"),
    [
        (0.5, 0.0, "DEADLINE_EXCEEDED"),
        (0.0, 0.0, "DEADLINE_EXCEEDED"),
        (0.5, 0.01, "DEADLINE_EXCEEDED"),  # The request was delayed, but the cancellation was not.
        (12.3, 0.1, "DEADLINE_EXCEEDED"),  # 12.301 s are sent as 12.4 s
        (0.5, 0.05, "CANCELLED"),
        (12.3, 0.2, "CANCELLED"),
        (0.0, 30.0, "CANCELLED"),
        (30.0, None, "CANCELLED"),
    ],
)
def test_cancellation_near_the_deadline_is_counted_as_deadline_exceeded(
    seconds: float, left: float | None, status: str
) -> None:
    context: Any = SimpleNamespace(time_remaining=lambda: left)
    for error in (asyncio.CancelledError(), GeneratorExit()):
        assert grpc_status_name(error, context, seconds) == status


def test_stream_counts_as_in_flight_until_it_is_canceled() -> None:
    async def work() -> None:
        server = FakeServer()
        async with server.running() as channel:
            watch: Any = channel.unary_stream(f"/{SERVICE}/Watch")
            call = watch(b"x")
            assert await call.read() == b"x"
            assert server.in_flight("Watch") == 1
            call.cancel()
            await eventually(lambda: server.in_flight("Watch") == 0)
            assert server.has_ended("Watch", "CANCELLED")
            assert server.samples("acp_rpc_duration_seconds_count", "Watch") == {}

    asyncio.run(work())


def test_rpc_metrics_look_up_the_caller_before_the_call_ends(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC frees a call before a half-read stream is closed, and a later lookup would crash the process."""
    callers = ["node-1"]
    monkeypatch.setattr(counters, "_caller_name", lambda _context: callers.pop())
    context: Any = SimpleNamespace(
        invocation_metadata=lambda: (), set_trailing_metadata=lambda _: None, time_remaining=lambda: None
    )

    async def leave() -> None:
        with suppress(GeneratorExit), RpcMetrics().counted(f"/{SERVICE}/Watch", context, is_stream=True):
            assert not callers
            raise GeneratorExit

    with caplog.at_level(logging.DEBUG, "replication.node.runtime.counters"):
        asyncio.run(leave())
    assert "Watch from node-1 finished" in caplog.text


def late_caller_lookups(source: str) -> list[str]:
    """Return the places where a generator looks up its gRPC caller after its first yield, directly or indirectly."""
    functions = [
        node for node in ast.walk(ast.parse(source)) if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
    ]
    lookups = {"auth_context", "peer", "peer_identities", "peer_identity_key"}
    before = 0

    def lookups_in(function: ast.AST, after_line: int = 0) -> list[str]:
        called = [node for node in ast.walk(function) if isinstance(node, ast.Call) and node.lineno > after_line]
        names = [getattr(node.func, "attr", getattr(node.func, "id", "")) for node in called]
        return [name for name in names if name in lookups]

    while len(lookups) > before:
        before = len(lookups)
        with_context = (node for node in functions if any(argument.arg == "context" for argument in node.args.args))
        lookups |= {node.name for node in with_context if lookups_in(node)}
    violations = []
    for function in functions:
        lines = [node.lineno for node in ast.walk(function) if isinstance(node, ast.Yield)]
        violations += [f"{function.name}: {name}" for name in lookups_in(function, min(lines))] if lines else []
    return violations


def test_stream_handlers_identify_caller_before_first_response() -> None:
    """Such a lookup crashes the process if the call has already ended."""
    directory = Path(counters.__file__).parent
    assert (
        late_caller_lookups("\n".join(path.read_text(encoding="utf-8") for path in sorted(directory.rglob("*.py"))))
        == []
    )
    planted = "def who(context): return context.peer()\ndef log(context): print(who(context))\n"
    assert late_caller_lookups(planted + "def stream(context):\n  yield 1\n  log(context)") == ["stream: log"]


def test_rpc_metrics_ignore_unknown_methods() -> None:
    async def work() -> None:
        server = FakeServer()
        async with server.running() as channel:
            for number in range(3):
                call: Any = channel.unary_unary(f"/{SERVICE}/no{number}")
                assert await status_of(call(b"")) == "UNIMPLEMENTED"
        assert not any(metric.samples for metric in server.metrics.collect())

    asyncio.run(work())


def test_node_generates_call_id_unless_client_sends_valid_one(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[str] = []
    monkeypatch.setattr(caplog.handler, "formatter", LineFormatter("n"))  # Later tests share this handler.

    async def work() -> None:
        server = FakeServer()
        async with server.running() as channel:
            for name in ("GetSummary", "GetProposal"):
                for given, kept in (
                    ("web-4711", True),
                    ("x" * 64, True),
                    ("x" * 65, False),
                    ('a" level=error', False),
                    ("", False),
                    (None, False),
                ):
                    caplog.clear()
                    call: Any = channel.unary_unary(f"/{SERVICE}/{name}")
                    pending = call(b"x", timeout=30, metadata=() if given is None else ((CALL_ID_KEY, given),))
                    await status_of(pending)
                    [call_id] = [value for key, value in await pending.trailing_metadata() if key == CALL_ID_KEY]
                    assert is_id(call_id)
                    assert (call_id == given) is kept
                    await eventually(lambda: caplog.text)
                    line = caplog.text  # formatted when it was logged
                    assert f"call={call_id} msg=" in line
                    lines.append(line)

    with caplog.at_level(logging.DEBUG, "replication.node.runtime.counters"):
        asyncio.run(work())
    assert len(set(lines)) == 12
    assert sum("level=info" in line and "RESOURCE_EXHAUSTED: too many" in line for line in lines) == 6
    assert CALL_ID.get() == "", "the call ID is reset after the call"


def test_log_lines_for_failed_calls_are_rate_limited_per_caller(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counters, "LOG_LINES_PER_SECOND", 0.5)  # A low rate, because the calls can be slow.

    async def work() -> None:
        server = FakeServer()
        async with server.running() as channel:
            call: Any = channel.unary_unary(f"/{SERVICE}/GetProposal")
            await asyncio.gather(*(status_of(call(b"x", timeout=60)) for _ in range(3 * LOG_LINE_BURST)))

    with caplog.at_level(logging.INFO, "replication.node.runtime.counters"):
        asyncio.run(work())
    assert LOG_LINE_BURST // 2 <= len(caplog.records) < 2 * LOG_LINE_BURST

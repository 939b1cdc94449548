"""Counts of the calls of a real gRPC server."""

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
from tests.support.gated import Gated
from tests.support.waiting import eventually

from acp_harness.faults.proxy import Impairment, LinkProxy
from replication._util.logs import CALL_ID, LineFormatter
from replication._util.names import is_id
from replication.api.channels import CALL_ID_KEY
from replication.crypto.roles import Role
from replication.node import counters
from replication.node.counters import CallMeter, _status_of
from replication.node.quotas import LINE_BURST
from replication.node.rpc.status import RefusedError

SERVICE = "replication.v1.VotingService"


class Served(Gated):
    """A server with a call of each way to end."""

    def __init__(self) -> None:
        super().__init__()
        self.released = asyncio.Event()

    async def answer(self, request: bytes, context: Any) -> bytes:
        return request

    async def refuse(self, request: bytes, context: Any) -> bytes:
        raise RefusedError("TOO_MANY_CALLS", "too many")

    async def break_down(self, request: bytes, context: Any) -> bytes:
        raise ValueError("nobody foresaw it")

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
            "GetProposal": unary(self.refuse),
            "GetBlocs": unary(self.break_down),
            "GetHistory": unary(self.wait),
            "Watch": stream(self.stream),
        }
        async with self.serving(grpc.method_handlers_generic_handler(SERVICE, handlers)):
            async with self.channel(Role.ADMIN) as channel:
                yield channel
            self.released.set()

    def found(self, name: str, method: str) -> dict[str, float]:
        """The samples of a metric for one method, by its other label."""
        return {
            sample.labels.get("code", ""): sample.value
            for metric in self.meter.collect()
            for sample in metric.samples
            if sample.name == name and sample.labels["method"] == f"VotingService.{method}"
        }

    def has_ended(self, method: str, status: str) -> bool:
        """Whether the one call of this method has ended; it must be with this status."""
        seen = {status: count for status, count in self.found("acp_rpcs_total", method).items() if count}
        assert seen in ({}, {status: 1})
        return bool(seen)

    def under_way(self, method: str) -> float:
        return sum(self.found("acp_rpcs_in_flight", method).values())

    def seconds(self, method: str) -> float:
        """How long its one call took."""
        assert self.found("acp_rpc_seconds_count", method) == {"": 1}
        return self.found("acp_rpc_seconds_sum", method)[""]


@asynccontextmanager
async def linked(port: int) -> AsyncIterator[LinkProxy]:
    """A link to the server on this port, which can be cut without anybody hearing of it."""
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


def test_each_way_to_end_is_counted() -> None:
    async def work() -> None:
        served = Served()
        async with served.running() as channel:
            for name, status in (
                ("GetSummary", "OK"),
                ("GetProposal", "RESOURCE_EXHAUSTED"),
                ("GetBlocs", "INTERNAL"),
            ):
                call: Any = channel.unary_unary(f"/{SERVICE}/{name}")
                began = time.perf_counter()
                assert await status_of(call(b"x", timeout=30)) == status
                await eventually(partial(served.has_ended, name, status))
                assert served.under_way(name) == 0
                assert 0 < served.seconds(name) <= time.perf_counter() - began

    asyncio.run(work())


def test_a_deadline_is_kept_though_its_client_is_not_heard() -> None:
    """Nothing passes any more once the request has: nobody tells the server that the client gave up."""

    async def work() -> None:
        served = Served()
        timeout = 2.0
        async with served.running(), linked(served.port) as proxy:
            channel = served.channel(Role.ADMIN, port=proxy.port)
            await channel.channel_ready()
            call: Any = channel.unary_unary(f"/{SERVICE}/GetHistory")
            began = time.perf_counter()
            answering = asyncio.ensure_future(status_of(call(b"x", timeout=timeout)))
            await eventually(lambda: served.under_way("GetHistory"))
            proxy.impose("silence", Impairment(stall_forward=True, stall_backward=True))
            late = time.perf_counter() - began
            assert await answering == "DEADLINE_EXCEEDED"
            await eventually(partial(served.has_ended, "GetHistory", "DEADLINE_EXCEEDED"))
            assert served.under_way("GetHistory") == 0
            rounding = 0.01
            assert timeout - late - rounding <= served.seconds("GetHistory") <= time.perf_counter() - began
            await channel.close()

    asyncio.run(work())


@pytest.mark.parametrize(
    ("seconds", "left", "status"),
    [
        (0.5, 0.0, "DEADLINE_EXCEEDED"),
        (0.0, 0.0, "DEADLINE_EXCEEDED"),
        (0.5, 0.01, "DEADLINE_EXCEEDED"),  # the request came late, the end in time
        (12.3, 0.1, "DEADLINE_EXCEEDED"),  # 12.301 s are sent as 12.4 s
        (0.5, 0.05, "CANCELLED"),
        (12.3, 0.2, "CANCELLED"),
        (0.0, 30.0, "CANCELLED"),
        (30.0, None, "CANCELLED"),
    ],
)
def test_who_ends_a_call_at_its_deadline_has_no_time_left(seconds: float, left: float | None, status: str) -> None:
    context: Any = SimpleNamespace(time_remaining=lambda: left)
    for error in (asyncio.CancelledError(), GeneratorExit()):
        assert _status_of(error, context, seconds) == status


def test_a_stream_is_under_way_until_its_caller_leaves() -> None:
    async def work() -> None:
        served = Served()
        async with served.running() as channel:
            watch: Any = channel.unary_stream(f"/{SERVICE}/Watch")
            call = watch(b"x")
            assert await call.read() == b"x"
            assert served.under_way("Watch") == 1
            call.cancel()
            await eventually(lambda: served.under_way("Watch") == 0)
            assert served.has_ended("Watch", "CANCELLED")
            assert served.found("acp_rpc_seconds_count", "Watch") == {}

    asyncio.run(work())


def test_who_calls_is_asked_for_while_the_call_is_there(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC frees a call before a stream is closed that was left half read: to ask then ends the process."""
    callers = ["node-1"]
    monkeypatch.setattr(counters, "_caller", lambda _context: callers.pop())
    context: Any = SimpleNamespace(
        invocation_metadata=lambda: (), set_trailing_metadata=lambda _: None, time_remaining=lambda: None
    )

    async def leave() -> None:
        with suppress(GeneratorExit), CallMeter().counted(f"/{SERVICE}/Watch", context, is_stream=True):
            assert not callers
            raise GeneratorExit

    with caplog.at_level(logging.DEBUG, "replication.node.counters"):
        asyncio.run(leave())
    assert "Watch of node-1 ended" in caplog.text


def asking_too_late(source: str) -> list[str]:
    """Where a generator asks gRPC who calls after its first yield, itself or by a function that has the context."""
    functions = [one for one in ast.walk(ast.parse(source)) if isinstance(one, (ast.FunctionDef, ast.AsyncFunctionDef))]
    asking = {"auth_context", "peer", "peer_identities", "peer_identity_key"}
    before = 0

    def requested_by(function: ast.AST, after_line: int = 0) -> list[str]:
        called = [one for one in ast.walk(function) if isinstance(one, ast.Call) and one.lineno > after_line]
        names = [getattr(one.func, "attr", getattr(one.func, "id", "")) for one in called]
        return [name for name in names if name in asking]

    while len(asking) > before:
        before = len(asking)
        with_context = (one for one in functions if any(each.arg == "context" for each in one.args.args))
        asking |= {one.name for one in with_context if requested_by(one)}
    found = []
    for function in functions:
        lines = [one.lineno for one in ast.walk(function) if isinstance(one, ast.Yield)]
        found += [f"{function.name}: {name}" for name in requested_by(function, min(lines))] if lines else []
    return found


def test_no_stream_asks_who_calls_once_it_has_begun() -> None:
    """That ends the process, if the call is over."""
    directory = Path(counters.__file__).parent
    assert asking_too_late("\n".join(path.read_text(encoding="utf-8") for path in sorted(directory.glob("*.py")))) == []
    planted = "def who(context): return context.peer()\ndef log(context): print(who(context))\n"
    assert asking_too_late(planted + "def stream(context):\n  yield 1\n  log(context)") == ["stream: log"]


def test_what_is_not_served_is_not_counted() -> None:
    async def work() -> None:
        served = Served()
        async with served.running() as channel:
            for number in range(3):
                call: Any = channel.unary_unary(f"/{SERVICE}/no{number}")
                assert await status_of(call(b"")) == "UNIMPLEMENTED"
        assert not any(metric.samples for metric in served.meter.collect())

    asyncio.run(work())


def test_a_call_has_the_id_that_its_client_gave_or_a_new_one(caplog: pytest.LogCaptureFixture) -> None:
    lines: list[str] = []
    caplog.handler.setFormatter(LineFormatter("n"))

    async def work() -> None:
        served = Served()
        async with served.running() as channel:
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
                    answering = call(b"x", timeout=30, metadata=() if given is None else ((CALL_ID_KEY, given),))
                    await status_of(answering)
                    [found] = [value for key, value in await answering.trailing_metadata() if key == CALL_ID_KEY]
                    assert is_id(found)
                    assert (found == given) is kept
                    await eventually(lambda: caplog.text)
                    line = caplog.text  # formatted when it was logged
                    assert f"call={found} msg=" in line
                    lines.append(line)

    with caplog.at_level(logging.DEBUG, "replication.node.counters"):
        asyncio.run(work())
    assert len(set(lines)) == 12
    assert sum("level=info" in line and "RESOURCE_EXHAUSTED: too many" in line for line in lines) == 6
    assert CALL_ID.get() == "", "it ends with the call"


def test_failed_calls_of_one_client_cannot_fill_the_log(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(counters, "LINES_PER_SECOND", 0.5)  # the calls may take long

    async def work() -> None:
        served = Served()
        async with served.running() as channel:
            call: Any = channel.unary_unary(f"/{SERVICE}/GetProposal")
            await asyncio.gather(*(status_of(call(b"x", timeout=60)) for _ in range(3 * LINE_BURST)))

    with caplog.at_level(logging.INFO, "replication.node.counters"):
        asyncio.run(work())
    assert LINE_BURST // 2 <= len(caplog.records) < 2 * LINE_BURST

"""One agent's flood must not use up another agent's share of the sidecar.

The server runs in this process with an enforcer that the tests can block, so no test depends on timing.
`tests/benchmarks/bench_sidecar.py` measures the latency with real voters.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.support.fleet import Fleet
from tests.support.sidecar import http_request

from agent_consensus.calls import ToolCall
from replication.errors import InvalidToolCallError, PermitUnavailableError
from replication.gate.gate import Gate
from replication.sidecar import accounts, native, server
from replication.sidecar.accounts import ALONE, DEFAULT_OPEN_REQUESTS, SHARED, Account, Accounts, Share, metered
from replication.sidecar.adapter import MAX_INLINE_BYTES, Backend, Request, Response, Route, json_response
from replication.sidecar.callers import ListenerSettings
from replication.sidecar.tokens import TokenStore
from replication.sidecar.workers import Workers


class BlockingEnforcer:
    """An enforcer that allows every call, but never answers calls of the tools `block` and `review`."""

    def __init__(self) -> None:
        self.calls: list[tuple[ToolCall, float]] = []
        self.blocked = 0

    async def check_store(self) -> None:
        pass

    async def admit(self, call: ToolCall, wait_seconds: float, on_pending: Callable[[], None]) -> Any:
        self.calls.append((call, wait_seconds))
        if call.tool == "crash":
            raise KeyError("secret")
        if call.tool == "review":
            on_pending()
        if call.tool in ("block", "review"):
            self.blocked += 1
            try:
                await asyncio.Event().wait()
            finally:
                self.blocked -= 1
        return SimpleNamespace(text="permit", request=call, verdicts={}, certificate="")


async def _parser_process(request: Request) -> Response:
    return json_response(await request.parse(eval))  # The body is an expression. Workers cannot import this module.


async def _impatient(request: Request) -> Response:
    await request.decide(ToolCall(agent="", tool="block", arguments=b"{}"), wait_seconds=3600)
    raise AssertionError


ROUTES = (
    *native.ROUTES,
    Route("POST", "/eval", _parser_process),
    Route("POST", "/quick", _impatient, timeout_seconds=1),
)


class Bench:
    def __init__(self, directory: Path, listening: socket.socket, max_open_requests: int) -> None:
        self.enforcer = BlockingEnforcer()
        self.tokens = TokenStore(directory)
        self.workers = Workers()
        backend = Backend(Gate.from_directory(Fleet(directory).directory), cast(Any, self.enforcer), self.workers)
        self.server = server.Server(backend, ROUTES, self.tokens, max_open_requests)
        self.writers: list[asyncio.StreamWriter] = []
        self._address = listening.getsockname()

    async def send(self, request: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(*self._address)
        self.writers.append(writer)
        writer.write(request)
        return reader

    async def ask(self, request: bytes) -> tuple[int, Any]:
        reader = await self.send(request)
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        return int(head[9:12]), json.loads(body)

    def call(self, agent: str, tool: str = "pay", /, **fields: object) -> bytes:
        return http_request("/v1/permit", {"tool": tool, "arguments": {}, **fields}, token=self.tokens.create(agent))


@asynccontextmanager
async def serving(directory: Path, max_open_requests: int) -> AsyncIterator[Bench]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        bench = Bench(directory, listening, max_open_requests)
        task = asyncio.create_task(bench.server.serve({listening: ListenerSettings("127.0.0.1:1", "--listen")}))
        try:
            yield bench
        finally:
            for writer in bench.writers:
                writer.close()
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            await bench.workers.close()


def run(
    directory: Path, scenario: Callable[[Bench], Awaitable[None]], max_open_requests: int = DEFAULT_OPEN_REQUESTS
) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), serving(directory, max_open_requests) as bench:
            await scenario(bench)

    asyncio.run(main())


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("is_shared", [False, True])
def test_flood_under_many_names_gets_only_its_accounts_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool
) -> None:
    monkeypatch.setattr(accounts, "SLOT_SECONDS", 3600)
    monkeypatch.setattr(accounts, "ACTIVE_SECONDS", 3600)
    limit = (SHARED if is_shared else ALONE).calls

    async def scenario(bench: Bench) -> None:
        if is_shared:
            await bench.ask(bench.call("bob"))
        request = bench.call("crew/eve", "block", agent="crew/eve/##")
        for number in range(40):
            await bench.send(request.replace(b"##", b"%02d" % number))
        await until(lambda: bench.server.accounts.use("crew/eve").open_requests == 40)
        await until(lambda: bench.enforcer.blocked >= limit)
        assert (await bench.ask(bench.call("bob")))[0] == 200
        assert bench.enforcer.blocked == limit
        assert {(call.tool, call.fixed_parts) for call, _ in bench.enforcer.calls} == {("pay", 1), ("block", 2)}

    run(tmp_path, scenario)


def test_account_at_request_or_byte_limit_is_refused_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_OPEN_BYTES", 5000)

    async def scenario(bench: Bench) -> None:
        for _ in range(4):
            await bench.send(bench.call("many", "block"))
        await bench.send(bench.call("large", "block", context={"a": "a" * 4000}))
        await until(lambda: bench.enforcer.blocked == 5)  # Slow calls free their slots.
        statuses = [
            (await bench.ask(bench.call(agent, context={"a": "a" * 1000})))[0] for agent in ("many", "large", "bob")
        ]
        assert statuses == [503, 503, 200]
        for writer in bench.writers:
            writer.close()
        await until(lambda: bench.enforcer.blocked == 0)  # A disconnect cancels the call.
        await until(lambda: not bench.server.connection_counts)
        assert (await bench.ask(bench.call("many")))[0] == 200
        assert bench.server.accounts.use("large").open_bytes == 0

    run(tmp_path, scenario, max_open_requests=4)


@pytest.mark.parametrize(
    ("tool", "size", "admitted"), [("block", 0, 4), ("block", 400, 2), ("block", 2000, 1), ("review", 400, 8)]
)
def test_calls_for_which_voters_have_no_room_wait_unless_others_wait_for_approvers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tool: str, size: int, admitted: int
) -> None:
    monkeypatch.setattr(accounts, "SLOT_SECONDS", 0)
    monkeypatch.setattr(accounts, "MAX_EVALUATING_CALLS", 4)
    monkeypatch.setattr(accounts, "MAX_EVALUATING_BYTES", 1000)

    async def scenario(bench: Bench) -> None:
        for _ in range(8):
            await bench.send(bench.call("eve", tool, context={"a": "a" * size}))
        await until(lambda: bench.server.accounts.use("eve").open_requests == 8 and bench.enforcer.blocked >= admitted)
        assert (await bench.ask(bench.call("bob")))[0] == 200
        assert bench.enforcer.blocked == admitted
        for writer in bench.writers[:7]:
            writer.close()
        await until(lambda: (bench.server.accounts.use("eve").open_requests, bench.enforcer.blocked) == (1, 1))

    run(tmp_path, scenario)


def test_account_debt_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "MAX_DEBT_SECONDS", 0.01)
    account = Accounts().unauthenticated
    account.charge(3600)
    asyncio.run(asyncio.wait_for(account.turn(), 30))


def test_health_check_is_answered_during_unauthenticated_flood(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "MAX_DEBT_SECONDS", 3600)
    monkeypatch.setattr(server, "SPARE_CONNECTIONS", 2)

    async def scenario(bench: Bench) -> None:
        bench.server.accounts.unauthenticated.charge(3600)
        for _ in range(8):
            await bench.send(http_request("/v1/status"))
        await until(lambda: bench.server.connection_counts[""] >= 4)
        assert (await bench.ask(http_request("/healthz")))[0] == 200

    run(tmp_path, scenario, max_open_requests=2)


def test_account_in_debt_waits_before_its_request_is_parsed(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        bench.server.accounts.use("eve").charge(3600)
        bench.server.accounts.unauthenticated.charge(3600)
        waiting = [await bench.send(request) for request in (bench.call("eve", ""), http_request("/v1/status"))]
        await until(lambda: bench.server.connection_counts["eve"])
        assert (await bench.ask(bench.call("bob")))[0] == 200
        for reader in waiting:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(1), 0.01)

    run(tmp_path, scenario)


@pytest.mark.parametrize("flood", ["silent", "unauthenticated", "authenticated"])
def test_connection_flood_leaves_other_agent_connected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flood: str
) -> None:
    monkeypatch.setattr(server, "connection_limit", lambda _: 32)
    monkeypatch.setattr(server, "SPARE_CONNECTIONS", 4)
    monkeypatch.setattr(server, "REQUEST_SECONDS", 3600)

    async def scenario(bench: Bench) -> None:
        await bench.send(bench.call("bob", "block"))
        await until(lambda: bench.enforcer.blocked)
        bench.server.accounts.unauthenticated.charge(3600)
        bench.server.accounts.use("eve").charge(3600)
        request = {"silent": b"", "unauthenticated": http_request("/v1/status"), "authenticated": bench.call("eve")}
        for _ in range(100):
            await bench.send(request[flood])
        assert (await bench.ask(bench.call("bob")))[0] == 200
        assert (bench.enforcer.blocked, bench.server.connection_counts.total() <= 32) == (1, True)

    run(tmp_path, scenario, max_open_requests=4)


@pytest.mark.parametrize("start", [b"", b"POST /v1/permit HTTP/1.1\r\n"])
def test_connection_without_a_request_in_time_gets_status_408(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: bytes
) -> None:
    monkeypatch.setattr(server, "REQUEST_SECONDS", 0.5)

    async def scenario(bench: Bench) -> None:
        assert (await bench.ask(start))[0] == 408
        await until(lambda: not bench.server.connection_counts)

    run(tmp_path, scenario)


def test_large_body_that_never_finishes_parsing_blocks_only_its_account(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        def evaluate(agent: str, expression: str, padding: int = MAX_INLINE_BYTES) -> bytes:
            return http_request("/eval", expression.encode() + b" " * padding, token=bench.tokens.create(agent))

        marker = tmp_path / "started"
        endless = evaluate("eve", f"open({str(marker)!r}, 'w') and __import__('time').sleep(3600)")
        for _ in range(4):
            await bench.send(endless)
        await until(marker.exists)
        process_id = "__import__('os').getpid()"
        assert await bench.ask(evaluate("bob", process_id, padding=0)) == (200, os.getpid())
        status, worker = await bench.ask(evaluate("bob", process_id))
        assert (status, worker != os.getpid()) == (200, True)

    run(tmp_path, scenario)


def test_worker_that_dies_is_replaced_and_errors_cross_without_values() -> None:
    async def scenario() -> None:
        workers = Workers()
        account = Account(lambda: Share(cpu=1e9, calls=1))
        with pytest.raises(PermitUnavailableError):
            await workers.run(account, os._exit, 1)
        with pytest.raises(PermitUnavailableError) as caught:
            await workers.run(account, int, "secret")
        assert "secret" not in str(caught.value)
        with pytest.raises(InvalidToolCallError):
            await workers.run(account, exec, "import replication.errors as e; raise e.InvalidToolCallError('no')")
        await workers.close()

    asyncio.run(scenario())


def test_stuck_or_crashing_handler_gets_unavailable_response(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(bench: Bench) -> None:
        for request in (http_request("/quick", {}, token=bench.tokens.create("bob")), bench.call("bob", "crash")):
            status, body = await bench.ask(request)
            assert (status, body["outcome"]) == (503, "unavailable")
        assert all(wait_seconds < 1 for _, wait_seconds in bench.enforcer.calls)

    run(tmp_path, scenario)
    assert ("KeyError" in caplog.text, "'secret'" in caplog.text) == (True, False)


def test_metered_charges_every_step_including_a_failing_one() -> None:
    async def work() -> None:
        await asyncio.sleep(0)
        started = time.thread_time()
        while time.thread_time() < started + 0.01:
            pass
        raise KeyError

    async def scenario() -> None:
        with pytest.raises(KeyError):
            await metered(work(), charges.append)

    charges: list[float] = []
    asyncio.run(scenario())
    assert (len(charges), charges[1] >= 0.01) == (2, True)


def test_share_widens_when_other_accounts_become_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(accounts, "time", clock)
    book = Accounts()
    book.use("eve")
    assert book.share_of("eve") == ALONE
    book.use("bob")
    book.use("eve")
    book.use("eve")
    assert (book.share_of("eve"), book.share_of("bob")) == (SHARED, SHARED)
    clock.monotonic = lambda: accounts.ACTIVE_SECONDS
    book.use("eve")
    assert (book.share_of("eve"), book.share_of("bob")) == (ALONE, SHARED)

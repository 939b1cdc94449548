"""Tests of async checks that wait concurrently in one worker process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response
from tests.support.policy.evaluations import encoded_call
from tests.support.policy.function_policies import function_policy
from tests.support.policy.policy_servers import scripted_server
from tests.support.real_cluster import provisioned_cluster

from replication.cli.common.main import ExitCode
from replication.errors import PermitDeniedError, PermitPendingError, PermitUnavailableError
from replication.node.runtime.policy_queue import PolicyQueue
from replication.policy.result import Evaluation
from replication.policy.worker import PolicyProcess

pytestmark = pytest.mark.slow

CODE = """
import asyncio, os, re, time
from replication.policy import Finding

barrier = asyncio.Barrier(16)

async def nothing():
    return None

async def crash():
    os._exit(3)

async def wait(tool, arguments):
    await asyncio.sleep(0)
    if tool == "meet":
        await barrier.wait()
    if tool == "hang":
        await asyncio.Event().wait()
    while tool == "ignore_cancellation":
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            pass
    while tool == "wait_for_file" and not os.path.exists(arguments["path"]):
        await asyncio.sleep(0.01)
    if tool == "compute":
        re.match("(a+)+$", "a" * 64 + "!")
    if tool == "crash_in_subtask":
        await asyncio.create_task(crash())
    if tool == "raise":
        raise SystemExit(4)
    if tool == "work":
        started = time.process_time()
        while time.process_time() < started + 0.1:
            pass
    if tool == "pid":
        return Finding("own", str(os.getpid()))

def check(request):
    tool = request.tool
    if tool == "crash_at_once":
        os._exit(3)
    if tool == "own_loop":
        return asyncio.run(nothing())
    return wait(tool, request.arguments)
"""

ASKING_CHECK = """
import httpx2
from replication.policy import Finding

async def check(call):
    async with httpx2.AsyncClient(trust_env=False) as client:
        answer = (await client.post("http://127.0.0.1:%d", content=call.tool)).raise_for_status().text
    return None if answer == "allow" else Finding("own", "by the service", deny=answer == "deny")
"""

Run = Callable[[Callable[[PolicyProcess], Awaitable[None]], float], None]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """A function that runs a scenario with a worker process that has the given time limit."""
    (tmp_path / "waiting_policy.py").write_text(CODE)

    async def with_process(scenario: Callable[[PolicyProcess], Awaitable[None]], seconds: float) -> None:
        settings = function_policy(tmp_path, check="waiting_policy:check")
        process = PolicyProcess(settings, tmp_path, timeout_seconds=seconds)
        try:
            await scenario(process)
        finally:
            await process.end()

    return lambda scenario, seconds: asyncio.run(with_process(scenario, seconds))


async def evaluate(process: PolicyProcess, tool: str, **arguments: object) -> Evaluation:
    return (await process.evaluate([encoded_call(tool, arguments)]))[0]


def test_policy_queue_with_default_settings_has_16_calls_waiting_at_once(run: Run) -> None:
    async def scenario(process: PolicyProcess) -> None:
        votes = asyncio.Queue[str]()
        queue = PolicyQueue[int]([process], lambda _: True, lambda _, result: votes.put_nowait(result.answer))
        for key in range(16):
            queue.ask(key, encoded_call("meet", {}), "agent-7")
        assert [await votes.get() for _ in range(16)] == ["allow"] * 16

    run(scenario, 20)


@pytest.mark.parametrize("tool", ["hang", "ignore_cancellation"])
def test_worker_with_answer_that_never_comes_loses_only_that_evaluation(run: Run, tool: str) -> None:
    async def scenario(process: PolicyProcess) -> None:
        [slow] = await process.submit([encoded_call(tool, {})])
        assert isinstance(slow, asyncio.Future)
        meanwhile = await evaluate(process, "pid")
        assert not slow.done()
        lost = await slow
        assert (lost.answer, lost.is_lost, lost.cpu_seconds) == ("error", True, 0)
        assert meanwhile.answer == "review"
        assert await evaluate(process, "pid") == meanwhile, "the reason is the process ID"

    run(scenario, 2)


@pytest.mark.parametrize("tool", ["crash_at_once", "crash_in_subtask"])
def test_worker_killed_by_one_input_blames_it_and_repeats_the_others(run: Run, tmp_path: Path, tool: str) -> None:
    async def scenario(process: PolicyProcess) -> None:
        [bystander] = await process.submit([encoded_call("wait_for_file", {"path": str(tmp_path / "go")})])
        assert isinstance(bystander, asyncio.Future)
        culprit = await evaluate(process, tool)
        (tmp_path / "go").touch()
        assert (culprit.answer, culprit.is_lost) == ("error", True)
        assert culprit.cpu_seconds > 0
        assert (await bystander).answer == "allow"

    run(scenario, 20)


def test_worker_computing_inside_coroutine_is_killed_without_blaming_next_input(run: Run) -> None:
    async def scenario(process: PolicyProcess) -> None:
        culprit, bystander = await asyncio.gather(evaluate(process, "compute"), evaluate(process, "quick"))
        assert (culprit.answer, culprit.is_lost) == ("error", True)
        assert culprit.cpu_seconds > 0
        assert bystander.answer == "allow"

    run(scenario, 2)


def test_worker_meters_and_isolates_each_coroutine(run: Run) -> None:
    async def scenario(process: PolicyProcess) -> None:
        worked, quick, raised = await asyncio.gather(*(evaluate(process, tool) for tool in ("work", "pid", "raise")))
        assert quick.cpu_seconds < 0.05 < worked.cpu_seconds
        assert (raised.answer, raised.is_lost) == ("error", False)
        assert (await evaluate(process, "own_loop")).answer == "allow"
        assert await evaluate(process, "pid") == quick

    run(scenario, 20)


def test_worker_ended_while_waiting_is_not_restarted(run: Run) -> None:
    async def scenario(process: PolicyProcess) -> None:
        [waiting] = await process.submit([encoded_call("hang", {})])
        assert isinstance(waiting, asyncio.Future)
        await process.end()
        assert (await waiting).is_lost
        assert process.cpu_seconds == 0

    run(scenario, 400)


@pytest.mark.cluster
def test_cluster_with_async_check_follows_its_service_and_fails_closed_in_an_outage(tmp_path: Path) -> None:
    async def respond(request: Request) -> Response:
        return Response(await request.body())

    with ExitStack() as serving, ExitStack() as stack:
        server = serving.enter_context(scripted_server(respond))
        (tmp_path / "asking.py").write_text(ASKING_CHECK % server.port)
        policy = function_policy(tmp_path, check="asking:check")
        cluster = stack.enter_context(provisioned_cluster(tmp_path / "cluster", policy=policy))
        cluster.start_gate()
        permits = cluster.permits()
        permits.permit("agent-7", "allow", {}, wait=False)
        with pytest.raises(PermitDeniedError):
            permits.permit("agent-7", "deny", {}, wait=False)
        with pytest.raises(PermitPendingError):
            permits.permit("agent-7", "review", {}, wait=False)
        cluster.settle()
        serving.close()
        with pytest.raises(PermitUnavailableError):
            permits.permit("agent-7", "allow", {}, wait=False)
        with cluster.client() as client:
            assert client.summary().total_proposals == 1, "approvers get only the call that went to review"
        assert cluster.acp("doctor").code == ExitCode.CONFLICT

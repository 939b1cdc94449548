"""Tests of evaluations that wait concurrently in one worker process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.support.policy.policy_servers import call

from replication.node.runtime.policy_queue import PolicyQueue
from replication.policy.evaluation import Evaluation
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import PolicyProcess

pytestmark = pytest.mark.slow

CODE = """
import asyncio, os, re, time

barrier = asyncio.Barrier(16)

async def nothing():
    return "allow"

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
    return "allow", str(os.getpid())

def decide(request):
    tool = request.tool
    if tool == "crash_at_once":
        os._exit(3)
    if tool == "own_loop":
        return asyncio.run(nothing())
    return wait(tool, request.arguments)
"""

Run = Callable[[Callable[[PolicyProcess], Awaitable[None]], float], None]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """A function that runs a scenario with a worker process that has the given time limit."""
    (tmp_path / "waiting_policy.py").write_text(CODE)
    monkeypatch.syspath_prepend(str(tmp_path))

    async def with_process(scenario: Callable[[PolicyProcess], Awaitable[None]], seconds: float) -> None:
        settings = PolicySettings(PolicyKind.PYTHON, entry="waiting_policy:decide")
        process = PolicyProcess(settings, tmp_path, timeout_seconds=seconds)
        try:
            await scenario(process)
        finally:
            await process.end()

    return lambda scenario, seconds: asyncio.run(with_process(scenario, seconds))


async def evaluate(process: PolicyProcess, tool: str, **arguments: object) -> Evaluation:
    return (await process.evaluate([call(tool, **arguments)]))[0]


def test_policy_queue_with_default_settings_has_16_calls_waiting_at_once(run: Run) -> None:
    async def scenario(process: PolicyProcess) -> None:
        votes = asyncio.Queue[str]()
        queue = PolicyQueue[int]([process], lambda _: True, lambda _, result: votes.put_nowait(result.answer))
        for key in range(16):
            queue.ask(key, call("meet"), "agent-7")
        assert [await votes.get() for _ in range(16)] == ["allow"] * 16

    run(scenario, 20)


@pytest.mark.parametrize("tool", ["hang", "ignore_cancellation"])
def test_worker_with_answer_that_never_comes_loses_only_that_evaluation(run: Run, tool: str) -> None:
    async def scenario(process: PolicyProcess) -> None:
        [slow] = await process.submit([call(tool)])
        assert isinstance(slow, asyncio.Future)
        meanwhile = await evaluate(process, "quick")
        assert not slow.done()
        lost = await slow
        assert (lost.answer, lost.is_lost, lost.cpu_seconds) == ("error", True, 0)
        assert meanwhile.answer == "allow"
        assert await evaluate(process, "quick") == meanwhile, "the reason is the process ID"

    run(scenario, 2)


@pytest.mark.parametrize("tool", ["crash_at_once", "crash_in_subtask"])
def test_worker_killed_by_one_input_blames_it_and_repeats_the_others(run: Run, tmp_path: Path, tool: str) -> None:
    async def scenario(process: PolicyProcess) -> None:
        [bystander] = await process.submit([call("wait_for_file", path=str(tmp_path / "go"))])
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
        worked, quick, raised = await asyncio.gather(*(evaluate(process, tool) for tool in ("work", "quick", "raise")))
        assert quick.cpu_seconds < 0.05 < worked.cpu_seconds
        assert (raised.answer, raised.is_lost) == ("error", False)
        assert (await evaluate(process, "own_loop")).answer == "allow"
        assert await evaluate(process, "quick") == quick

    run(scenario, 20)


def test_worker_ended_while_waiting_is_not_restarted(run: Run) -> None:
    async def scenario(process: PolicyProcess) -> None:
        [waiting] = await process.submit([call("hang")])
        assert isinstance(waiting, asyncio.Future)
        await process.end()
        assert (await waiting).is_lost
        assert process.cpu_seconds == 0

    run(scenario, 400)

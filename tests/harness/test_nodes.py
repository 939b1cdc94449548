"""Processes under test: held by several faults at once, paused, noticed when they end. A shell stands in for
a node.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from acp_harness.faults.cluster import pace_of
from acp_harness.faults.instrumented_node import InsideDirectory
from acp_harness.faults.nodes import Claim, NodeUnderTest
from acp_harness.faults.scenario import Bounds

SOON = 20.0


@pytest.fixture
def node_dir(tmp_path: Path) -> Path:
    path = tmp_path / "node-1"
    path.mkdir()
    return path


class Stand:
    """A node whose process is a shell command."""

    def __init__(self, node_dir: Path, script: str = "exec sleep 1000") -> None:
        self.node = NodeUnderTest(
            "node-1", node_dir, ["sh", "-c", script, "sh", str(node_dir)], InsideDirectory(node_dir / "inside")
        )


@pytest.fixture
def stand(node_dir: Path) -> Iterator[Stand]:
    made = Stand(node_dir)
    yield made
    made.node.signal(signal.SIGCONT)
    made.node.kill_now()


def run(work: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60):
            await work()

    asyncio.run(main())


def test_a_node_is_held_by_the_last_who_wants_it_down(stand: Stand) -> None:
    async def work() -> None:
        node = stand.node
        node.start()
        assert node.pid is not None
        assert await node.hold("one") is not None
        assert await node.hold("two") is None  # it was down already
        node.release("one")
        assert node.pid is None
        node.release("two")
        assert node.pid is not None
        assert [(end.how, end.expected) for end in node.exits] == [("SIGKILL", True)]

    run(work)


def test_an_end_that_nobody_wanted_is_reported_as_such(node_dir: Path) -> None:
    async def work() -> None:
        stand = Stand(node_dir, "echo what went wrong; exit 9")
        stand.node.start()
        assert await stand.node.wait_gone(SOON)
        (ended,) = stand.node.exits
        assert (ended.code, ended.expected) == (9, False)
        assert str(ended) == "exit code 9: what went wrong"

    run(work)


def test_an_end_that_was_allowed_is_not_held_against_it(node_dir: Path) -> None:
    async def work() -> None:
        stand = Stand(node_dir, "exit 9")
        stand.node.allow_end("fault")
        assert await stand.node.wait_gone(SOON)
        assert stand.node.exits[-1].expected
        stand.node.release("fault")
        assert not stand.node.is_claimed(*Claim)
        assert await stand.node.wait_gone(SOON)
        assert [ended.expected for ended in stand.node.exits] == [True, False], "it was started again"

    run(work)


def test_a_paused_node_goes_on_when_nobody_wants_it_paused_any_more(stand: Stand) -> None:
    async def work() -> None:
        node = stand.node
        assert not node.pause("early")
        node.start()
        assert node.pause("one")
        assert node.pause("two")
        await until(lambda: node.state_letter() == "T")
        node.release("one")
        assert node.state_letter() == "T"
        node.release("two")
        await until(lambda: node.state_letter() != "T")

    run(work)


def test_a_paused_node_can_be_stopped_in_good_order(node_dir: Path) -> None:
    async def work() -> None:
        stand = Stand(node_dir, "trap 'exit 0' TERM; echo ready; while :; do sleep 0.02; done")
        node = stand.node
        node.start()
        await until(lambda: "ready" in node.node_dir.log.read_text())
        node.pause("fault")
        await until(lambda: node.state_letter() == "T")
        ended = await node.hold("the end", signal.SIGTERM)
        assert node.pid is None
        assert ended is not None
        assert ended.is_orderly

    run(work)


def test_memory_and_state_are_those_of_the_process(stand: Stand) -> None:
    assert stand.node.memory_kib() is None
    assert stand.node.state_letter() == ""
    stand.node.start()
    memory = stand.node.memory_kib()
    assert memory is not None
    assert memory > 0


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(SOON):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("seconds", "nodes", "cores", "pace"),
    [
        (3.0, 4, 2, 1.0),
        (4.5, 4, 2, 1.0),
        (9.0, 4, 2, 2.0),
        (9.0, 8, 4, 2.0),
        (12.0, 7, 1, 1.0),
        (999.0, 4, 2, 10.0),
    ],
)
def test_a_busy_machine_gets_more_time(seconds: float, nodes: int, cores: int, pace: float) -> None:
    assert pace_of(seconds, nodes, cores) == pytest.approx(pace)
    bounds = Bounds(recover_seconds=5.0, stall_seconds=2.0).stretched(pace)
    assert (bounds.recover_seconds, bounds.stall_seconds) == (5.0 * pace, 2.0 * pace)
    assert Bounds().stretched(3.0).stall_seconds is None

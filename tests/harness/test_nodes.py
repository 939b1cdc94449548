"""Tests of process control with overlapping faults, using a shell command in place of a node."""

from __future__ import annotations

import asyncio
import inspect
import re
import signal
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from acp_harness.faults.settings import Expectations
from acp_harness.faults.testbed.cluster import measure_slowdown
from acp_harness.faults.testbed.control import ControlDirectory
from acp_harness.faults.testbed.nodes import SERVING_LOG_MARKER, STOPPING_LOG_MARKER, Claim, NodeUnderTest
from acp_harness.lifetime import attached
from replication.node import server

SOON = 20.0


@pytest.fixture
def node_dir(tmp_path: Path) -> Path:
    path = tmp_path / "node-1"
    path.mkdir()
    return path


class ShellNode:
    """A node whose process is a shell command."""

    def __init__(self, node_dir: Path, script: str = "exec sleep 1000") -> None:
        self.node = NodeUnderTest(
            "node-1", node_dir, ["sh", "-c", script, "sh", str(node_dir)], ControlDirectory(node_dir / "control_dir")
        )


@pytest.fixture
def shell(node_dir: Path) -> Iterator[ShellNode]:
    shell = ShellNode(node_dir)
    yield shell
    shell.node.signal(signal.SIGCONT)
    shell.node.kill_now()


def run(work: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60):
            await work()

    asyncio.run(main())


def test_killed_node_restarts_only_after_all_faults_on_it_end(shell: ShellNode) -> None:
    async def work() -> None:
        node = shell.node
        node.start()
        assert node.pid is not None
        assert await node.keep_down("one") is not None
        assert await node.keep_down("two") is None  # The node was already down.
        node.release("one")
        assert node.pid is None
        node.release("two")
        assert node.pid is not None
        assert [(end.cause, end.expected) for end in node.exits] == [("SIGKILL", True)]

    run(work)


def test_unexplained_node_exit_is_recorded_as_unexpected(node_dir: Path) -> None:
    async def work() -> None:
        shell = ShellNode(node_dir, "echo what went wrong; exit 9")
        shell.node.start()
        assert await shell.node.wait_for_exit(SOON)
        (ended,) = shell.node.exits
        assert (ended.code, ended.expected) == (9, False)
        assert str(ended) == "exit code 9: what went wrong"

    run(work)


def test_exit_allowed_by_fault_is_recorded_as_expected(node_dir: Path) -> None:
    async def work() -> None:
        shell = ShellNode(node_dir, "exit 9")
        shell.node.allow_exit("fault")
        assert await shell.node.wait_for_exit(SOON)
        assert shell.node.exits[-1].expected
        shell.node.release("fault")
        assert not shell.node.is_claimed(*Claim)
        assert await shell.node.wait_for_exit(SOON)
        assert [ended.expected for ended in shell.node.exits] == [True, False], (
            "releasing the claim restarted the process"
        )

    run(work)


def test_paused_node_resumes_only_after_all_faults_on_it_end(shell: ShellNode) -> None:
    async def work() -> None:
        node = shell.node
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


def test_paused_node_exits_cleanly_on_sigterm(node_dir: Path) -> None:
    async def work() -> None:
        shell = ShellNode(node_dir, "trap 'exit 0' TERM; echo ready; while :; do sleep 0.02; done")
        node = shell.node
        node.start()
        await until(lambda: "ready" in node.node_dir.log.read_text())
        node.pause("fault")
        await until(lambda: node.state_letter() == "T")
        ended = await node.keep_down("the end", signal.SIGTERM)
        assert node.pid is None
        assert ended is not None
        assert ended.is_clean

    run(work)


def test_memory_and_state_are_reported_only_for_running_process(shell: ShellNode) -> None:
    assert shell.node.memory_kib() is None
    assert shell.node.state_letter() == ""
    shell.node.start()
    memory = shell.node.memory_kib()
    assert memory is not None
    assert memory > 0


@pytest.mark.parametrize("marker", [SERVING_LOG_MARKER, STOPPING_LOG_MARKER])
def test_log_messages_expected_by_harness_exist_in_node_source(marker: bytes) -> None:
    """The harness reads these events from a node's log, so rewording a log message must update its marker."""
    source = inspect.getsource(server)
    messages = re.findall(r'_log\.info\(\s*"([^"]*)"', source)
    assert any(marker.decode().removeprefix("msg=") in message for message in messages)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(SOON):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("seconds", "nodes", "cores", "slowdown"),
    [
        (3.0, 4, 2, 1.0),
        (4.5, 4, 2, 1.0),
        (9.0, 4, 2, 2.0),
        (9.0, 8, 4, 2.0),
        (12.0, 7, 1, 1.0),
        (999.0, 4, 2, 10.0),
    ],
)
def test_slow_cluster_startup_scales_time_limits(seconds: float, nodes: int, cores: int, slowdown: float) -> None:
    assert measure_slowdown(seconds, nodes, cores) == pytest.approx(slowdown)
    expect = Expectations(recovery_seconds=5.0, max_stall_seconds=2.0).scaled(slowdown)
    assert (expect.recovery_seconds, expect.max_stall_seconds) == (5.0 * slowdown, 2.0 * slowdown)
    assert Expectations().scaled(3.0).max_stall_seconds is None


def test_attached_command_keeps_its_arguments() -> None:
    command = attached(["echo", b'{"a":1}', Path("a b"), "$HOME"])
    assert subprocess.check_output(command) == b'{"a":1} a b $HOME\n'

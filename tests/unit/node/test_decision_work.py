"""The work that four simulated nodes do for a decision. Counts show a loss that the noise of a benchmark would hide.

If a change needs more of something, measure it with `make bench-decisions`, and then update the table.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any, NamedTuple

import pytest
from tests.support.node.small_world import SmallWorld

import replication
from acp_harness.simulation.host import Host
from acp_harness.simulation.signatures import FastKey
from replication._util import codec
from replication.node.core.state_machine import Ready
from replication.node.runtime.driver import Driver
from replication.node.storage.store import Write
from replication.protocol.ordering.messages import BlockRequest, Heartbeat, Message, read_message
from replication.protocol.ordering.replica import Send
from replication.protocol.schema import signatures

pytestmark = pytest.mark.usefixtures("fast_signatures")

PRODUCT = str(Path(replication.__file__).parent)


class Work(NamedTuple):
    """Totals over all nodes. `checks` includes the signatures that a real node finds in its cache."""

    messages: int
    signatures: int
    checks: int
    writes: int
    syncs: int
    statements: int
    encodings: int


def count_work(world: Any, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return a counter of the nodes' work from now on. It replaces the safety checkers, whose work would count too."""
    counts = Counter[str]()
    send = world.network.send

    def counting(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments: counts.update([name]) or function(*arguments)

    def send_encoded(source: Host, to: str, message: Message) -> None:
        counts["messages"] += not isinstance(message, Heartbeat)
        send(source, to, read_message(codec.encode(message)))  # Otherwise the nodes would share cached values.

    def wrote(_host: Host, write: Write) -> None:
        counts.update(writes=1, syncs=write.needs_sync)

    for check in "sent", "committed", "acknowledged":
        monkeypatch.setattr(world.checkers, check, lambda *_, **__: None)
    monkeypatch.setattr(world.checkers, "wrote", wrote)
    monkeypatch.setattr(world.network, "send", send_encoded)
    monkeypatch.setattr(FastKey, "sign", counting("signatures", FastKey.sign))
    monkeypatch.setattr(signatures, "verify", counting("checks", vars(signatures)["verify"]))
    monkeypatch.setattr(codec, "_encoder", SimpleNamespace(encode=counting("encodings", codec._encoder.encode)))
    for host in world.hosts.values():
        host.disk.set_trace_callback(lambda _: counts.update(["statements"]))
    return counts


@pytest.mark.parametrize(
    ("proposer", "decisions", "expected", "max_calls"),
    [
        pytest.param(0, 1, Work(21, 14, 46, 16, 12, 127, 230), 10_600, id="at the coordinator"),
        pytest.param(1, 1, Work(22, 14, 46, 16, 12, 127, 233), 11_050, id="at a follower"),
        pytest.param(1, 16, Work(22, 14, 46, 16, 12, 667, 1133), 36_000, id="sixteen in one block"),
    ],
)
def test_decision_does_the_expected_work(
    monkeypatch: pytest.MonkeyPatch, proposer: int, decisions: int, expected: Work, max_calls: int
) -> None:
    monkeypatch.setattr(Host, "policy_us", 1)
    world = SmallWorld(is_unanimous=True, sync_us=(500, 500))
    world.decide(proposer)
    world.pass_ms(60)
    counts = count_work(world, monkeypatch)

    def count_call(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(PRODUCT):
            counts["calls"] += 1

    goal = world.core(0).replica.height + 1
    sys.setprofile(count_call)
    try:
        for number in range(decisions):
            world.propose(proposer, target=f"agent-{number + 100}")
        world.until(lambda: all(host.store.state.height == goal for host in world.hosts.values()))
    finally:
        sys.setprofile(None)
    assert [len(core.application.state.block.effects.decided) for core in world.cores] == [decisions] * 4
    assert Work(*(counts[name] for name in Work._fields)) == expected
    # Python 3.11 makes the most calls, because later versions inline comprehensions. The bounds are just above that.
    assert counts["calls"] <= max_calls


def test_store_syncs_exactly_the_writes_with_hard_state() -> None:
    store = SmallWorld().host(0).store
    full, normal = [(2,)], [(1,)]
    for value in None, None, b"1", b"2", None, b"3":
        store.write(Write(hard_state={"vote": value}))
        assert store.database.query("PRAGMA synchronous") == (full if value else normal)


def test_driver_lets_streams_send_only_the_early_messages_before_it_writes() -> None:
    world = SmallWorld()
    events: list[str | None] = []

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        store: Any = SimpleNamespace(state=world.host(0).store.state, write=lambda _: events.append("write"))
        streams: Any = SimpleNamespace(send=lambda to, _: loop.call_soon(events.append, to))  # A stream is a task.
        driver = Driver(world.core(0), store, streams)
        early, late = (Send(name, BlockRequest("0" * 64)) for name in ("early", "late"))
        await driver._execute(Ready([early], Write(hard_state={"signed": b""}), [late]), is_busy=False)
        await driver.stop()

    asyncio.run(scenario())
    assert events == ["early", "write", "late"]

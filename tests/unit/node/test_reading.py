"""Reads of the record take turns, whoever asks for how many, and pages have a bounded size."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.codec import encode
from replication.node import quotas
from replication.node.driver import Driver, NodeStoppingError
from replication.node.peers import PeerConnections
from replication.node.quotas import CALLER, Account, Readers
from replication.node.rpc import client_service
from replication.storage.database import Store

STORE = cast("Store", None)


def as_caller(account: Account, function: Callable[[], Any]) -> Any:
    """Call a function as the gate has handlers run."""

    def work() -> Any:
        CALLER.set(account)
        return function()

    return copy_context().run(work)


def test_reads_of_different_callers_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "READING_NS", 0)  # one at a time

    async def scenario() -> None:
        readers = Readers()
        done = []
        greedy = Account("greedy")
        honest = Account("honest")
        for number in range(100):
            as_caller(greedy, lambda: readers.add(lambda _, number=number: done.append(number)))  # type: ignore[misc]  # noqa: B023
        answer = as_caller(honest, lambda: readers.add(lambda _: done.append("honest")))
        while not answer.done():
            assert readers.serve(STORE), "there is more"
        assert done == [0, "honest"]

    asyncio.run(scenario())


def test_who_does_not_read_its_answers_is_given_no_more() -> None:
    async def scenario() -> None:
        readers = Readers()
        rude = Account("rude")
        other = Account("other")
        rude.unread_bytes = quotas.UNREAD_BYTES
        waiting = as_caller(rude, lambda: readers.add(lambda _: 1))
        answered = as_caller(other, lambda: readers.add(lambda _: 2))
        assert not readers.serve(STORE), "nothing that may be read now is left"
        assert (waiting.done(), await answered) == (False, 2)
        rude.was_read(1)
        readers.serve(STORE)
        assert await waiting == 1

    asyncio.run(scenario())


def test_a_read_that_fails_or_is_not_wanted_any_more_harms_no_other() -> None:
    async def scenario() -> None:
        readers = Readers()
        left, failed, fine = (readers.add(function) for function in (len, lambda _: 1 / 0, lambda _: 3))  # type: ignore[arg-type]
        left.cancel()
        readers.serve(STORE)
        assert await fine == 3
        with pytest.raises(ZeroDivisionError):
            await failed

    asyncio.run(scenario())


def test_who_waits_when_the_node_stops_is_told() -> None:
    async def scenario() -> None:
        core: Any = SimpleNamespace(application=SimpleNamespace(state=SimpleNamespace(size=1)))
        driver = Driver(core, STORE, cast("PeerConnections", None))
        vars(driver)["_is_writing"] = True  # so nothing is read
        waiting = [asyncio.ensure_future(work) for work in (driver.read(lambda _: 4), driver.wait_beyond(1))]
        await asyncio.sleep(0)
        await driver.stop()
        for work in (*waiting, driver.read(lambda _: 4), driver.wait_beyond(1)):
            with pytest.raises(NodeStoppingError):
                await work

    asyncio.run(scenario())


class Record:
    """Gives what the store would, and knows how much was read in one go."""

    def __init__(self) -> None:
        self.most = 0

    async def read(self, function: Callable[[Any], Any]) -> Any:
        found = function(None)
        self.most = max(self.most, len(found))
        return found


@given(st.lists(st.integers(0, 3_000), max_size=150), st.integers(1, 120), st.integers(1, 10_000))
def test_pages_are_bounded_and_leave_nothing_out(sizes: list[int], size: int, most_bytes: int) -> None:
    record = Record()
    texts = [f"{number}:{'x' * length}" for number, length in enumerate(sizes)]
    asked: Any = SimpleNamespace(_driver=record)

    def read(_: object, after: int, count: int) -> list[tuple[int, str]]:
        return [(place, texts[place - 1]) for place in range(after + 1, len(texts) + 1)][:count]

    async def all_pages() -> list[tuple[str, ...]]:
        found = []
        place = 0
        while True:
            items, place = await client_service.Service._page(asked, place, size, read)
            found.append(items)
            if not place:
                return found
            assert items, "it goes on"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_service, "PAGE_BYTES", most_bytes)
        found = asyncio.run(all_pages())
    assert [item for items in found for item in items] == texts
    assert record.most <= quotas.ITEMS_AT_ONCE
    for items in found:
        assert len(items) <= size
        assert len(items) <= 1 or sum(len(encode(item)) for item in items) <= most_bytes

"""Tests the upkeep of the verdict log while the audit log accepts no root."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.limits import DAY_MS
from replication.node.setup.config import PermitSettings
from replication.node.tool_calls.permit_quotas import ProblemCounter
from replication.node.tool_calls.verdicts import verdict_keeper
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog
from replication.protocol.ledger.results import CommandOutcome, Reason, refused
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.permits import PermitVerdict, VerdictValue

pytestmark = pytest.mark.usefixtures("fast_signatures")

HOUR_MS = 3_600_000
FULL = refused(Reason.AUDIT_LOG_QUOTA_EXCEEDED, "the share is full")


class Voter:
    """A keeper with default settings, whose clock and whose ledger's answer a test sets."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._builder = LedgerBuilder()
        self._path = directory / verdict_keeper.LOG_FILE
        self.now_ms = self._builder.now_ms
        self.answer: CommandOutcome | None = FULL
        self.submissions = 0
        monkeypatch.setattr(verdict_keeper, "host_time_ms", lambda: self.now_ms)
        monkeypatch.setattr(verdict_keeper, "CHECK_SECONDS", 0)
        monkeypatch.setattr(verdict_keeper, "RETRY_SECONDS", 0)
        node: Any = SimpleNamespace(
            config=SimpleNamespace(permits=PermitSettings()),
            node_dir=SimpleNamespace(data=directory),
            genesis=self._builder.genesis,
            core=SimpleNamespace(voter="m1", application=self._builder.application),
            ask=self._ask,
            verdict_limit=2**30,
        )
        self.keeper = verdict_keeper.VerdictKeeper(node, node, ProblemCounter(), lambda: node)

    async def _ask(self, *_: object, **_options: object) -> CommandOutcome:
        self.submissions += 1
        while self.answer is None:  # The cluster has no quorum.
            await asyncio.sleep(0)
        return self.answer

    def sign(self) -> None:
        number = self.keeper.next_number(self.now_ms)
        verdict = PermitVerdict.to(self._builder.request(), number, VerdictValue.ALLOW, "")
        self.keeper.append("gateway", ["agent-7"], [verdict], self.now_ms, (), ())

    async def run_a_minute(self, *, after_ms: int = 0) -> None:
        self.now_ms += after_ms
        for _ in range(verdict_keeper.CHECKS_PER_MINUTE + 5):
            await asyncio.sleep(0)

    def read(self, query: str) -> list[object]:
        with closing(sqlite3.connect(self._path)) as connection:
            return [value for (value,) in connection.execute(query)]

    def run(self, steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def main() -> None:
            upkeep = asyncio.create_task(self.keeper.maintain())
            await steps()
            assert upkeep.cancel()

        with closing(self.keeper):
            asyncio.run(main())


@pytest.fixture
def voter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Voter:
    return Voter(tmp_path, monkeypatch)


def test_roots_are_hourly_and_those_that_did_not_fit_follow_later(voter: Voter) -> None:
    async def steps() -> None:
        voter.sign()
        await voter.run_a_minute(after_ms=HOUR_MS - 1)
        assert voter.submissions == 0
        for _ in range(3):
            await voter.run_a_minute(after_ms=HOUR_MS)
            voter.sign()
        assert voter.read("SELECT entry FROM segments") == [None] * 3
        voter.answer = CommandOutcome(True, "", "", "", 7)
        await voter.run_a_minute()
        assert voter.read("SELECT entry FROM segments") == [7] * 3

    voter.run(steps)


def test_log_is_synced_every_minute_while_a_root_waits_for_a_quorum(
    voter: Voter, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = list[None]()
    transaction = VerdictLog._synced_transaction

    def counted(log: VerdictLog) -> Any:
        synced.append(None)
        return transaction(log)

    async def steps() -> None:
        voter.answer = None
        voter.sign()
        await voter.run_a_minute(after_ms=HOUR_MS)
        monkeypatch.setattr(VerdictLog, "_synced_transaction", counted)
        for minute in range(1, 4):
            voter.sign()
            await voter.run_a_minute(after_ms=60_000)
            assert (len(synced), voter.read("SELECT count(*) FROM verdicts")) == (minute, [minute + 1])
        await voter.run_a_minute(after_ms=60_000)
        assert (len(synced), voter.submissions) == (3, 1)

    voter.run(steps)


def test_verdicts_whose_root_never_fits_still_expire(voter: Voter) -> None:
    async def steps() -> None:
        voter.sign()
        for after_ms in HOUR_MS, PermitSettings().retention_days * DAY_MS, 0:
            await voter.run_a_minute(after_ms=after_ms)
        assert voter.read("SELECT count(*) FROM verdicts") == [0]

    voter.run(steps)


def test_values_of_limits_are_bounded_and_end_with_their_window_or_the_retention(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verdict_keeper, "MAX_LIMIT_VALUES", 2)
    voter = Voter(tmp_path, monkeypatch)

    async def steps() -> None:
        voter.sign()
        windows = {"dropped": HOUR_MS, "hour": HOUR_MS, "year": 365 * 24 * HOUR_MS}
        values = [(Charge("0" * 32, window_ms, "1", "1", name), name) for name, window_ms in windows.items()]
        voter.keeper.add_limit_values(values, voter.now_ms)
        for hours, kept in (24, {"hour", "year"}), (2, {"year"}), (29 * 24, set()):
            await voter.run_a_minute(after_ms=hours * HOUR_MS)
            assert voter.keeper.limit_values().keys() == kept

    voter.run(steps)

"""A notifier tells each service once and in order, also when a service or the notifier was away."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from apprise.plugins import pagerduty
from msgspec.structs import replace
from tests.support.webhooks import Webhook, webhook

from replication.api.messages import Decision, ExecutorInfo, Membership, ProposalInfo, ProposalStatus
from replication.client.errors import UnavailableError, UsageError
from replication.errors import OperatorError
from replication.ui.notify import notifier
from replication.ui.notify.messages import EventType, NotificationBuilder, Settings
from replication.ui.notify.notifier import Notifier, services

MINUTE_MS = 60_000
WAITS = "terminate a-{}: your vote is needed".format


class Record:
    """What a node would answer."""

    def __init__(self) -> None:
        self.handle = SimpleNamespace(check=lambda: None, genesis=SimpleNamespace(cluster="c" * 64))
        self.proposals: dict[str, ProposalInfo] = {}
        self.is_away = False

    def open(self, number: int) -> str:
        name = f"prop-{number:04d}"
        now_ms = time.time_ns() // 1_000_000
        self.proposals[name] = ProposalInfo(
            *(name, "node-1", "terminate", f"a-{number}", {}, ProposalStatus.OPEN, Decision.PENDING, f"{number:064d}"),
            *("", now_ms, now_ms + 10 * MINUTE_MS, 0, 0),
        )
        return name

    def approve(self, name: str) -> None:
        decided = {"status": ProposalStatus.DECIDED, "decision": Decision.APPROVED, "decided_ms": time.time() * 1000}
        self.proposals[name] = replace(self.proposals[name], **decided)

    async def status(self) -> Any:
        if self.is_away:
            raise UnavailableError("node-2 does not answer")
        return SimpleNamespace(can_progress=True, node_id="node-2")

    async def voters(self) -> Membership:
        return Membership(0, 0, (), (ExecutorInfo("fence-1", bytes(32)),))

    async def epochs_for(self, _: ProposalInfo) -> None:
        return None

    async def followers(self, _: ProposalInfo) -> str:
        return ""

    async def get_proposal(self, name: str) -> ProposalInfo:
        return self.proposals[name]

    async def list_proposals(self, status: str = "", *, unconfirmed: bool = False) -> AsyncIterator[ProposalInfo]:
        for proposal in list(self.proposals.values()):
            if proposal.status == ("decided" if unconfirmed else status):
                yield proposal


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {"LOOK_SECONDS": 0.01, "PAUSE_SECONDS": 0.1, "TROUBLE_SECONDS": 0.1}.items():
        monkeypatch.setattr(notifier, name, seconds)


@pytest.fixture
def record() -> Record:
    return Record()


async def run(record: Record, state: Path, *approvers: Webhook, until: Callable[[], bool], **settings: Any) -> None:
    """Notify until something is so."""
    wanted = Settings(tuple(each.url for each in approvers), policy_seconds=0, **settings)
    work = asyncio.ensure_future(
        Notifier(record, NotificationBuilder(wanted), services(wanted), state).run()  # type: ignore[arg-type]  # as much as is used
    )
    async with asyncio.timeout(60):
        while not until():
            assert not work.done(), work.exception()
            await asyncio.sleep(0.01)
    work.cancel()
    with suppress(asyncio.CancelledError):
        await work


def test_each_thing_is_said_once(record: Record, tmp_path: Path) -> None:
    state = tmp_path / "notify.state"

    def is_noted(name: str) -> bool:
        return state.exists() and name in state.read_text()

    with webhook() as approvers:
        first = record.open(1)
        asyncio.run(run(record, state, approvers, until=lambda: is_noted(first)))
        record.approve(first)
        second = record.open(2)
        asyncio.run(run(record, state, approvers, until=lambda: is_noted(second)))
        third = record.open(3)  # nothing else is left to say before it
        asyncio.run(run(record, state, approvers, until=lambda: is_noted(third)))
        assert approvers.titles == [WAITS(1), f"{WAITS(2)} (and 1 more)", WAITS(3)]
        assert "terminate a-1: approved\n" in approvers.taken[1]["message"]
        assert approvers.taken[0]["type"] == "warning"
    assert state.stat().st_mode & 0o777 == 0o600
    assert "127.0.0.1" not in state.read_text()


def test_who_is_away_holds_up_nobody_and_hears_what_is_still_so(
    record: Record, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    with webhook() as here, webhook() as away:
        away.status = 503
        record.open(1)

        def goes_on() -> bool:
            if here.taken and "prop-0002" not in record.proposals:
                record.open(2)
            if len(here.taken) == 2 and away.refused >= 2:
                away.status = 200
            return bool(away.taken)

        asyncio.run(run(record, tmp_path / "state", here, away, until=goes_on))
        assert here.titles == [WAITS(1), WAITS(2)]
        assert away.titles == [f"{WAITS(1)} (and 1 more)"]
    assert "JSON (address 2) did not take a message" in caplog.text
    assert "secret-path" not in caplog.text


def test_a_cluster_that_cannot_decide(record: Record, tmp_path: Path) -> None:
    record.is_away = True
    with webhook() as approvers:
        asyncio.run(
            run(
                record,
                tmp_path / "s",
                approvers,
                until=lambda: bool(approvers.taken),
                events=(EventType.CANNOT_DECIDE,),
            )
        )
        assert approvers.titles == ["No decision is possible, as far as is known here"]
        assert approvers.taken[0]["message"] == "node-2 does not answer\nacp doctor"


def test_an_address_is_not_shown_when_it_is_wrong(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(UsageError, match=r"^Address 1 of urls is none") as caught:
        services(Settings(("slacc://token-a/token-b",)))
    assert "token" not in str(caught.value) + caplog.text


def test_a_damaged_file_is_no_empty_one(record: Record, tmp_path: Path) -> None:
    (tmp_path / "state").write_text('{"a')
    with pytest.raises(OperatorError, match="is damaged"):
        Notifier(record, NotificationBuilder(Settings(("x",))), [], tmp_path / "state")  # type: ignore[arg-type]  # not used


def test_pagerduty_has_one_incident_a_proposal_and_each_is_resolved(
    record: Record, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = tmp_path / "state"
    with webhook() as pager:
        monkeypatch.setitem(pagerduty.PAGERDUTY_API_LOOKUP, "us", pager.url.replace("json", "http"))
        pager.url = "pagerduty://routing@token"

        def events_until(noted: str) -> list[str]:
            """Each time from a notifier that has just started."""
            pager.taken.clear()
            settings: dict[str, Any] = {"executor_seconds": 0, "events": tuple(EventType)}
            asyncio.run(
                run(record, state, pager, until=lambda: state.exists() and noted in state.read_text(), **settings)
            )
            return [
                f"{one['event_action']} {one['dedup_key'].removeprefix('acp-cccccccccccc-')}" for one in pager.taken
            ]

        first = record.open(1)
        second = record.open(2)
        assert events_until(second) == [f"trigger {first}", f"trigger {second}"]
        record.approve(first)
        assert events_until("not-carried-out") == [f"resolve {first}", f"trigger {first}"]
        record.is_away = True
        assert events_until("cannot-decide") == ["trigger cluster"]
        record.is_away = False
        record.proposals[first] = replace(record.proposals[first], status=ProposalStatus.EXECUTED)
        assert events_until('"not-carried-out","over"') == ["resolve cluster", f"resolve {first}"]

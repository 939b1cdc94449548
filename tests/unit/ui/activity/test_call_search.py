"""The outcome filters and the search of tool calls, with voters that lag, lie or ignore the search."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.node.verdict_logs import LoggedVoters

from agent_consensus.formats.canonical import canonical_json
from replication._util.search import Search
from replication.api.messages.tool_calls.verdicts import VerdictPage
from replication.node.tool_calls.verdicts import verdict_search
from replication.ui.activity import calls
from replication.ui.activity.calls import CallFilter, follow_calls, latest_calls, list_calls
from replication.ui.html import moment
from replication.ui.text.labels import label


@pytest.fixture
def voters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Iterator[LoggedVoters]:
    monkeypatch.setattr(calls, "SCAN_SIZE", 4)
    with closing(LoggedVoters(tmp_path)) as logged:
        yield logged


def listed(voters: LoggedVoters, selection: CallFilter, *, is_forward: bool = False) -> list[str]:
    """Return the calls of all pages, oldest first."""
    found, cursor = list[str](), ""
    while True:
        page = asyncio.run(list_calls(voters.client, selection, cursor=cursor, limit=2, is_forward=is_forward))
        requests = [call.request for call in reversed(page.calls)]
        found = found + requests if is_forward else requests + found
        if not (cursor := page.next):
            return found


def searching(text: str) -> CallFilter:
    return CallFilter(search=Search.parse(text))


def arguments(**values: object) -> Raw:
    return Raw(canonical_json(values))


@pytest.mark.slow
@pytest.mark.parametrize("is_forward", [False, True])
@pytest.mark.parametrize("outcome", ["allowed", "denied", "error"])
def test_filter_selects_exactly_the_calls_with_that_label(voters: LoggedVoters, outcome: str, is_forward: bool) -> None:
    for values in ("aaaa", "aaad", "dddd", "eeee") * 2:
        voters.call(values)
        for decision in "approved", "rejected", "pending", "no_quorum":
            voters.review(voters.call("rrra"), decision)
    every = asyncio.run(latest_calls(voters.client, CallFilter(), 99)).calls[::-1]
    expected = [call.request for call in every if label(call.shown_outcome) == label(outcome)]
    assert len(expected) == {"allowed": 12, "denied": 10, "error": 2}[outcome]
    assert listed(voters, CallFilter(outcome=outcome), is_forward=is_forward) == expected


def test_stream_of_allowed_calls_waits_for_the_approvers(voters: LoggedVoters) -> None:
    approved, rejected = (voters.review(voters.call("rrrr"), "pending") for _ in range(2))
    allowed = voters.call()

    async def read(cursor: str) -> list[tuple[Any, str]]:
        stream = follow_calls(voters.client, CallFilter(outcome="allowed"), cursor=cursor, is_following=False)
        return [item async for item in stream]

    [(first, cursor)] = asyncio.run(read(""))
    voters.review(approved, "approved")
    voters.review(rejected, "rejected")
    assert [first.request, *(call.request for call, _ in asyncio.run(read(cursor)))] == [allowed, approved]


@pytest.mark.slow
@pytest.mark.parametrize("without_search", [(), ("m1", "m2"), ("m1", "m2", "m3", "m4")])
def test_search_finds_each_matching_call_once(voters: LoggedVoters, without_search: tuple[str, ...]) -> None:
    voters.without_search.update(without_search)
    orders = [voters.call(arguments=arguments(order=f"A-4711-{number}")) for number in range(5)]
    path = voters.call(arguments=arguments(path='C:\\Straße\\"x"'))
    named = voters.call(agent="crew/writer", tool="send_email", conversation="Ticket-9")
    reviewed = [voters.review(voters.call("rrra"), "pending") for _ in range(2)]
    outvoted = [voters.call("daaa") for _ in range(3)]
    host = voters.call(arguments=arguments(host="m1"))
    expected = {
        "a-4711": orders,
        " 4711-3 ": orders[3:4],
        'c:\\strasse\\"X': [path],
        "WRIT email ticket": [named],
        "PROP-2": reviewed[1:],
        "m1 m2": reviewed,
        "m1": [*reviewed, *outvoted, host],
        f"4711 {moment(voters.now_ms, '%Y-%m-%d')}": orders,
        "4711 1999-01-01": [],
        "requested_ms": [],
        orders[0][:12]: [],
    }
    assert {text: listed(voters, searching(text)) for text in expected} == expected


def test_nodes_leave_out_the_calls_that_do_not_match(voters: LoggedVoters) -> None:
    wanted = voters.call(tool="rare")
    for _ in range(40):
        voters.call()
    page = asyncio.run(list_calls(voters.client, searching("rare")))
    assert ([call.request for call in page.calls], page.next) == ([wanted], "")


def test_faulty_voter_beside_a_lagging_one_cannot_hide_a_match(voters: LoggedVoters) -> None:
    async def hide(_request: Any, response: Any) -> Any:
        return replace(response, verdicts=(), has_more=False) if isinstance(response, VerdictPage) else response

    voters.faults["m1"] = hide
    voters.behind.add("m2")
    reviewed = voters.review(voters.call("rrrr"), "approved")
    assert listed(voters, searching("prop-1")) == [reviewed]


@pytest.mark.parametrize("without_search", [(), ("m1", "m2", "m3", "m4")])
def test_search_that_stops_early_says_how_far_it_has_looked(
    voters: LoggedVoters, monkeypatch: pytest.MonkeyPatch, without_search: tuple[str, ...]
) -> None:
    monkeypatch.setattr(verdict_search, "MAX_SEARCH_STEPS", 6)
    voters.without_search.update(without_search)
    wanted, started_ms = voters.call(tool="rare"), voters.now_ms
    for _ in range(20):
        voters.now_ms += 60_000
        voters.call()
    page = asyncio.run(list_calls(voters.client, searching("rare"), limit=2))
    assert (page.calls, bool(page.next)) == ((), True)
    assert started_ms < page.reached_ms < voters.now_ms
    assert listed(voters, searching("rare")) == [wanted]

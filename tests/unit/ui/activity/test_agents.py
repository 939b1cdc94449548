"""The list of agents: its order, statuses, filters and pages, and its resistance to faulty voters and agents."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.support.node.agent_views import InProcessVoters
from tests.support.protocol.ledger_builder import START_MS

from agent_consensus.formats.escape import printable
from agent_consensus.results import AgentStatus
from replication.api.messages.agents import MAX_REASON_LENGTH
from replication.api.messages.tool_calls.verdicts import SeenAgent, SeenAgents
from replication.errors import UnavailableError, UsageError
from replication.node.rpc.agent_service import MAX_LISTED_HOLDS
from replication.protocol.schema.proposals import AUTOMATIC_PREFIX
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.ui.activity.agents import MAX_UNFOLDED, STATUSES, Agent, AgentFilter, get_agent
from replication.ui.text.agents import command, hold_reason, release_commands, with_depths


def names(agents: list[Agent] | tuple[Agent, ...]) -> list[str]:
    return [agent.name for agent in agents]


@pytest.fixture
def voters(fast_signatures: None, monkeypatch: pytest.MonkeyPatch) -> InProcessVoters:
    monkeypatch.setattr("replication.ui.activity.agents.MIN_BATCH_SIZE", 3)  # Few agents then span several batches.
    return InProcessVoters()


@pytest.fixture
def office(voters: InProcessVoters) -> InProcessVoters:
    voters.see("a", "a/x", "a-b", "crew", "crew/a", "crew/a/deep", "crew/b", "crew-2/a", "mail", "mail/out", "z")
    voters.hold("restrict", "mail", "crew/b", "z")
    voters.hold("quarantine", "crew", "ghost", "z")
    voters.hold("terminate", "z")
    voters.hold("quarantine", "a", "invented", is_pending=True)
    return voters


OFFICE = [
    ("z", "terminated", ""),
    ("crew", "quarantined", ""),
    ("ghost", "quarantined", ""),
    ("crew/b", "quarantined", "crew"),
    ("mail", "restricted", ""),
    ("a", "active", ""),
    ("a/x", "active", ""),
    ("a-b", "active", ""),
    ("crew/a", "quarantined", "crew"),
    ("crew/a/deep", "quarantined", "crew"),
    ("crew-2/a", "active", ""),
    ("mail/out", "restricted", "mail"),
    ("invented", "active", ""),
]


@pytest.mark.parametrize("limit", [1, 4, 50])
def test_list_with_any_page_size_has_each_agent_once_and_held_agents_first(office: InProcessVoters, limit: int) -> None:
    agents = office.agents(limit=limit)
    assert [(agent.name, agent.status, agent.inherited_from) for agent in agents] == OFFICE
    assert [agent.name for agent in agents if agent.pending_holds] == ["a", "invented"]
    assert [agent.name for agent in agents if agent.calls is None] == ["ghost", "invented"]


@pytest.mark.parametrize("prefix", ["", "crew", "crew/", "crew/a/"])
def test_list_with_filters_includes_inherited_statuses(office: InProcessVoters, prefix: str) -> None:
    for status in STATUSES:
        expected = [name for name, actual, _ in OFFICE if actual == status and name.startswith(prefix)]
        assert sorted(names(office.agents(AgentFilter(prefix, status), limit=1))) == sorted(expected)


def test_list_with_hold_on_everyone_shows_every_agent_as_inheriting(voters: InProcessVoters) -> None:
    voters.see("!first", "a", "a/x")
    voters.hold("quarantine", "*")
    agents = voters.agents(AgentFilter(status=AgentStatus.QUARANTINED))
    assert [(agent.name, agent.inherited_from) for agent in agents] == [
        ("*", ""),
        ("!first", "*"),
        ("a", "*"),
        ("a/x", "*"),
    ]


def test_status_filter_among_many_agents_finds_the_last_family_on_one_page(voters: InProcessVoters) -> None:
    voters.see(*(f"agent-{number}" for number in range(300)), "z/child")
    voters.hold("quarantine", "z")
    page = voters.page(AgentFilter(status=AgentStatus.QUARANTINED), limit=2)
    assert (names(page.agents), page.next) == (["z", "z/child"], "")


def test_folded_page_with_invented_sub_agents_still_shows_the_next_agent(voters: InProcessVoters) -> None:
    voters.see("a", *(f"a/{number}" for number in range(250)), "b")
    page = voters.page(limit=10, is_folded=True)
    assert (len(page.agents), page.agents[-1].name, page.folded) == (MAX_UNFOLDED + 2, "b", ("a",))
    assert [depth for _, depth in with_depths(page.agents)] == [0, *[1] * MAX_UNFOLDED, 0]
    assert len(voters.agents(AgentFilter.below("a"), is_folded=True)) == 250


def invented(name: str, count: int = 2**50) -> SeenAgent:
    return SeenAgent(name, 0, count, count, count, count, count)


def fail(_request: Any, _response: Any) -> Any:
    raise UnavailableError("down")


FAULTS = {
    "hides": lambda *_: SeenAgents((), False),
    "stalls": lambda *_: SeenAgents((), True),
    "crowds": lambda *_: SeenAgents(tuple(invented(f"!{number}") for number in range(500)), True),
    "repeats": lambda *_: SeenAgents((invented("aa"), invented("aa")), False),
    "skips": lambda *_: SeenAgents((invented("~"),), True),
    "inflates": lambda _, page: SeenAgents(tuple(invented(agent.name) for agent in page.items), page.has_more),
    "fails": fail,
}


@pytest.mark.parametrize("fault", FAULTS)
def test_list_with_one_faulty_voter_is_unchanged(office: InProcessVoters, fault: str) -> None:
    expected = office.agents(limit=2)
    office.faults["m4"] = FAULTS[fault]
    assert office.agents(limit=2) == expected


def test_list_with_uneven_tables_and_a_hiding_voter_skips_no_agent(voters: InProcessVoters) -> None:
    voters.see("a1", "a2", "a3", by=["m1"])  # The first page of m1 ends before `b`, which only m1 and m2 can confirm.
    voters.see("b", by=["m1", "m2"])
    voters.see("c", "d", "e", "f")
    voters.faults["m4"] = FAULTS["hides"]
    assert names(voters.agents(limit=2)) == ["b", "c", "d", "e", "f"]


def test_list_with_too_few_voters_fails_instead_of_being_empty(office: InProcessVoters) -> None:
    office.faults = dict.fromkeys(("m2", "m3", "m4"), fail)
    with pytest.raises(UnavailableError):
        office.page()


def test_counts_from_several_enforcement_points_are_added(voters: InProcessVoters) -> None:
    voters.see("a", "a")
    voters.see("a", value=VerdictValue.DENY, enforcer="other", now_ms=START_MS + 5)
    assert voters.page().agents[0].calls == SeenAgent("a", START_MS, START_MS + 5, 2, 1, 0, 0)


def test_list_with_many_proposed_holds_keeps_the_hold_in_force(voters: InProcessVoters) -> None:
    voters.hold("terminate", *["a"] * 6, is_pending=True)
    voters.hold("restrict", "a")
    (agent,) = voters.agents()
    assert (agent.status, agent.omitted_holds) == (AgentStatus.RESTRICTED, 7 - MAX_LISTED_HOLDS)
    assert len(asyncio.run(get_agent(voters.client, "a")).agent.pending_holds) == 6


@pytest.mark.parametrize(
    ("evidence", "expected"),
    [
        ({"reason": "line\none", "summary": "other"}, r'"line\none"'),
        ({"summary": "5 calls"}, '"5 calls"'),
        ({"summary": "5 calls", "calls": ["a", "b"]}, '"5 calls. Latest: b"'),
        ({"summary": "5 calls", "calls": ["09:30 a called pay: denied"]}, '"5 calls. Latest: pay: denied"'),
        ({"reason": 7, "score": 0.97}, "{reason=7, score=0.97}"),
        ({"reason": "x" * 1000}, f'"{"x" * MAX_REASON_LENGTH}"…'),
    ],
)
def test_hold_reason_comes_from_the_evidence(voters: InProcessVoters, evidence: object, expected: str) -> None:
    voters.hold("quarantine", "a", evidence=evidence, by="m2", request_id=f"{AUTOMATIC_PREFIX}1")
    (hold,) = voters.page().agents[0].holds
    assert (hold_reason(hold), hold.proposer, hold.is_automatic) == (expected, "m2", True)
    assert hold.since_ms == voters.ledger.store.state.time_ms


def test_hold_requested_by_a_client_is_never_automatic(voters: InProcessVoters) -> None:
    voters.hold("quarantine", "a", request_id=f"{AUTOMATIC_PREFIX}1", requested_by="mallory")
    assert not voters.page().agents[0].holds[0].is_automatic


def test_releases_end_only_own_holds_up_to_the_newest_in_force(voters: InProcessVoters) -> None:
    voters.hold("terminate", "crew/a", is_pending=True)
    voters.hold("restrict", "crew")
    voters.hold("quarantine", "crew/a")
    voters.hold("restrict", "crew/a")
    voters.hold("quarantine", "crew/a", is_pending=True)
    details = asyncio.run(get_agent(voters.client, "crew/a"))
    assert [(item.seen, sorted(hold.number for hold in item.ends)) for item in details.releases] == [
        (4, [1, 3, 4]),
        (3, [1, 3]),
    ]
    assert sorted(hold.number for hold in details.releases[0].remaining) == [2, 5]
    assert release_commands(details.agent) == [
        "acp propose release crew/a --seen 4",
        "acp propose release crew --seen 2",
    ]


def test_command_with_hostile_name_keeps_the_name_one_argument() -> None:
    assert command("propose release", "--dir=x; id", " --seen 1") == "acp propose release --seen 1 -- '--dir=x; id'"
    assert printable(command("agents", "a\\b")) == "acp agents 'a\\b'"


def test_details_list_the_pending_calls_of_the_family_only(voters: InProcessVoters) -> None:
    ledger = voters.ledger
    ledger.block(ledger.batch(*(ledger.pending_call(ledger.request(name)) for name in ("crew/a", "crew-2", "crew"))))
    details = asyncio.run(get_agent(voters.client, "crew"))
    assert [(call.agent, call.tool) for call in details.pending_calls] == [("crew/a", "pay"), ("crew", "pay")]


@pytest.mark.parametrize(
    "options",
    [
        {"cursor": "!"},
        {"cursor": "ä"},
        {"cursor": "_w"},
        {"cursor": "c2Vlbg"},
        {"limit": 0},
        {"agent_filter": AgentFilter("a\n")},
        {"agent_filter": AgentFilter(status=AgentStatus.UNVERIFIABLE)},
    ],
)
def test_list_with_invalid_argument_raises_usage_error(voters: InProcessVoters, options: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        voters.page(**options)

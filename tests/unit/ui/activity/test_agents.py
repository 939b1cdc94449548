"""The list of agents: its order, statuses, filters and pages, and its resistance to faulty voters and agents."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.node.agent_views import InProcessVoters
from tests.support.protocol.approvers import enrolled
from tests.support.protocol.ledger_builder import START_MS, real_key

from agent_consensus.formats.escape import printable
from agent_consensus.results import AgentStatus
from replication._util.limits import WIDE_HOLDS_VERSION
from replication.api.messages.agents import MAX_REASON_LENGTH
from replication.api.messages.tool_calls.verdicts import SeenAgent, SeenAgents
from replication.errors import ConflictError, UnavailableError, UsageError
from replication.node.rpc.agent_service import MAX_LISTED_HOLDS
from replication.protocol.schema.evidence import NO_EVIDENCE
from replication.protocol.schema.proposals import AUTOMATIC_PREFIX, STOP_PREFIX
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.activity.agents import MAX_UNFOLDED, STATUSES, Agent, AgentFilter, get_agent
from replication.ui.activity.releases import renew_restrictions
from replication.ui.text.agents import command, hold_reasons, release_commands, with_depths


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
    voters.hold("quarantine", "a", evidence=evidence, by="m2")
    (hold,) = voters.page().agents[0].holds
    assert [remark.line for remark in hold_reasons(hold)] == [f"m2: {expected}"]
    assert hold.since_ms == voters.ledger.store.state.time_ms


def reasons(voters: InProcessVoters) -> list[str]:
    return [remark.line for remark in hold_reasons(voters.page().agents[0].holds[0])]


def test_reasons_of_a_stop_are_those_that_people_typed_with_an_approval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    voters = InProcessVoters(key=real_key, rules=ClusterRules(protocol_version=4))
    ledger = voters.ledger
    anna = enrolled(ledger, "anna")
    stop = replace(ledger.proposal("quarantine", "a", request_id=f"{STOP_PREFIX}1"), evidence=NO_EVIDENCE)
    ledger.block(ledger.batch(stop))
    ledger.block(ledger.relay(anna.approval(stop.digest, reason="It leaks.")))
    ledger.block(
        *ledger.votes(stop, reject="m4", reason="It is harmless.", requested_by="dora"),
        *ledger.votes(stop, "m3", reason="The policy approves every quarantine."),
        *ledger.votes(stop, "m1 m2", reason="One\n\x1b[2Jtwo", requested_by="bob"),
    )
    assert reasons(voters) == ['@anna: "It leaks."', r'm1, m2 (on behalf of bob): "One\n\u001b[2Jtwo"']


@pytest.mark.usefixtures("fast_signatures")
def test_stop_is_described_as_by_the_previous_release_while_its_nodes_can_be_left() -> None:
    voters = InProcessVoters(rules=ClusterRules(protocol_version=3))
    ledger = voters.ledger
    stop = replace(ledger.proposal("quarantine", "a", request_id=f"{STOP_PREFIX}1"), evidence=NO_EVIDENCE)
    ledger.block(ledger.batch(stop), *ledger.votes(stop, "m1 m2 m3", reason="It leaks.", requested_by="bob"))
    (hold,) = voters.page().agents[0].holds
    assert (hold.reason, hold.typed_reasons) == ("Stop requested in the console.", ())


@pytest.mark.usefixtures("fast_signatures")
def test_sentences_of_the_product_are_no_quotations() -> None:
    voters = InProcessVoters(rules=ClusterRules(protocol_version=4))
    ledger = voters.ledger
    stop = replace(ledger.proposal("quarantine", "b", request_id=f"{STOP_PREFIX}1"), evidence=NO_EVIDENCE)
    ledger.block(ledger.batch(stop), *ledger.votes(stop, "m1 m2 m3 m4"))
    assert reasons(voters) == ["No reason was given."]
    voters.hold("quarantine", "a", evidence={"summary": "5 attacks"}, request_id=f"{AUTOMATIC_PREFIX}1")
    assert reasons(voters) == ["m1 (automatic): 5 attacks"]
    inherited = replace(voters.page().agents[0].holds[0], is_automatic=False, is_from_genesis=True, reason="Origin.")
    assert [remark.line for remark in hold_reasons(inherited)] == ["Origin."]


@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("prefix", ["", "Cr"])
def test_status_filter_has_the_agents_that_are_stopped_through_another_spelling(
    monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    voters = InProcessVoters(rules=ClusterRules(protocol_version=WIDE_HOLDS_VERSION))
    monkeypatch.setattr("replication.node.rpc.agent_service.MAX_SEARCHED_AGENTS", 4)
    voters.see(*(f"A{number}" for number in range(9)), "Crew", "Crew/a", "Crew-2", "z")
    voters.hold("quarantine", "crew")
    agents = voters.agents(AgentFilter(prefix, AgentStatus.QUARANTINED))
    assert names(agents) == ["crew", "Crew", "Crew/a"][bool(prefix) :]


def renew(voters: InProcessVoters, seen: int, *, copies: int = 1, is_verified: bool = True) -> list[str]:
    """Renew the restrictions of the agent `a`. Each proposal has `copies`, as if colleagues acted at the same time."""

    async def read(request: Any) -> Any:
        return replace(await voters.read(request), verified=is_verified)

    async def propose(action: str, name: str, evidence: object, **patterns: Any) -> None:
        voters.hold(action, *[name] * copies, is_pending=True, evidence=evidence, restriction=Restriction(**patterns))

    return asyncio.run(renew_restrictions(read, propose, "a", seen))


def test_older_restriction_is_renewed_once_and_must_be_in_force_before_the_release(voters: InProcessVoters) -> None:
    older = Restriction(("send_*",))
    voters.hold("restrict", "a", restriction=older)
    voters.hold("quarantine", "a")
    voters.hold("restrict", "a", restriction=Restriction(("other",)), by="m2")
    _, keeping = asyncio.run(get_agent(voters.client, "a")).releases
    assert (keeping.seen, [hold.number for hold in keeping.renews]) == (2, [1])
    assert renew(voters, 2, copies=2) == renew(voters, 2) == ["prop-0004"]
    assert voters.ledger.store.state.proposals == 5
    voters.hold("restrict", "a", restriction=older, by="m3")
    assert renew(voters, 2) == []
    assert asyncio.run(get_agent(voters.client, "a")).releases[1].renews == ()


def test_restriction_with_other_evidence_is_not_taken_for_the_renewal(voters: InProcessVoters) -> None:
    voters.hold("restrict", "a")
    voters.hold("quarantine", "a")
    voters.hold("restrict", "a", is_pending=True, by="m4", evidence={"renews": "prop-0001", "reason": "Trust it."})
    assert renew(voters, 2) == ["prop-0004"]


def test_renewal_that_is_refused_or_unverified_allows_no_release(voters: InProcessVoters) -> None:
    voters.hold("restrict", "a")
    voters.hold("quarantine", "a")
    with pytest.raises(ConflictError):
        renew(voters, 2, copies=0)
    with pytest.raises(UnavailableError):
        renew(voters, 2, is_verified=False)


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

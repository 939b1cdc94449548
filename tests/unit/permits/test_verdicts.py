"""What a voter verdicts, and what an enforcer makes of the verdicts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace as amended
from functools import partial
from itertools import permutations, product
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder
from tests.support.permits import request_for, signed
from tests.support.small_world import SmallWorld

from replication._util.codec import MalformedError, encode
from replication.consensus import VoteValue
from replication.node.permit_evaluator import COUNTED_MS, MAX_AGENT_REFUSALS, MAX_ANSWERED, PermitEvaluator
from replication.node.rpc.permit_service import why_closed
from replication.permits.collector import VerdictCount
from replication.policy.engine import PolicyError, PolicyResult, PythonPolicy, parse_cel_policy
from replication.schema.permits import PermitRequest, read_request

CLUSTER = "ab" * 32
NOW = 10**12
YES = PolicyResult(VoteValue.APPROVE)
NO = PolicyResult(VoteValue.REJECT, "too much", 100)

pytestmark = pytest.mark.usefixtures("fast_signatures")


def call(amount: int = 900, **other: Any) -> PermitRequest:
    return request_for(CLUSTER, NOW, amount, **other)


@pytest.fixture
def judge() -> PermitEvaluator:
    return PermitEvaluator("m1", CLUSTER, lambda agent: "closed" if agent == "crew/closed" else "")


@pytest.mark.parametrize(
    "other",
    [
        *({"arguments": Raw(text)} for text in (b'{"a":1,"a":2}', b'{"a":9e2}', b"[]", b'{"a":"%b"}' % (b"x" * 70000))),
        *({"agent": name} for name in ("*", "a/../b", "")),
        {"context": Raw(b"1")},
        {"tool": "pay\n"},
    ],
)
def test_a_request_has_one_meaning(other: dict[str, Any]) -> None:
    with pytest.raises(MalformedError):
        read_request(call(**other).line)


@pytest.mark.parametrize(
    ("other", "why"),
    [
        ({"cluster": "cd" * 32}, "another cluster"),
        ({"agent": "crew-2"}, "does not name"),
        ({"requested_ms": NOW + 5001}, "clock"),
        ({"requested_ms": NOW - 5001}, "clock"),
        ({"agent": "crew/closed"}, "closed"),
    ],
)
def test_what_no_policy_can_allow(judge: PermitEvaluator, other: dict[str, Any], why: str) -> None:
    assert not judge.objection(call(agent="crew/2"), ["crew"], NOW, 5000)
    assert why in judge.objection(call(**{"agent": "crew/2", **other}), ["crew"], NOW, 5000)


def test_only_an_approval_for_an_open_agent_is_a_yes(judge: PermitEvaluator) -> None:
    choices = YES, None, PolicyResult(VoteValue.ABSTAIN), NO
    assert [judge.verdict(call(), choice, NOW)[0] for choice in choices] == ["allow", "review", "deny", "deny"]
    assert judge.verdict(call(agent="crew/closed"), YES, NOW) == ("deny", "closed")


def test_asking_again_does_not_help_and_is_counted(judge: PermitEvaluator) -> None:
    judge.verdict(call(), NO, NOW)
    assert judge.verdict(call(context=Raw(b'{"please":true}')), YES, NOW + 99_999) == ("deny", "too much")
    assert judge.verdict(call(901), YES, NOW + 99_999)[0] == judge.verdict(call(), YES, NOW + 100_000)[0] == "allow"
    assert judge.incident(call()).evidence["refusals"] == 2
    judge.verdict(call(), YES, NOW + 2 * COUNTED_MS)
    assert not any(value for value in vars(judge).values() if type(value) in (dict, list, Counter)), (
        "no refusal is left"
    )


def test_a_flood_washes_out_no_refusal_and_bars_no_other_agent(judge: PermitEvaluator) -> None:
    for amount in range(2 * MAX_AGENT_REFUSALS):
        judge.verdict(call(amount), NO, NOW)
    assert judge.incident(call()).evidence["refusals"] == MAX_AGENT_REFUSALS
    assert [judge.verdict(one, YES, NOW)[0] for one in (call(0), call(1500), call(agent="b"))] == [
        "deny",
        "deny",
        "allow",
    ]


def test_a_voter_votes_as_it_has_answered_and_on_nothing_that_a_proposer_made_up(judge: PermitEvaluator) -> None:
    for choice in (None, NO, YES):
        request = call(int(choice is NO))
        judge.verdict(request, choice, NOW)
        assert judge.vote("agent-7", encode(request.evidence), NOW) == choice
    assert judge.vote("agent-7", encode({**request.evidence, "context": {"trusted": True}}), NOW) is None
    assert judge.vote("agent-8", encode(request.evidence), NOW) is None
    assert judge.vote("agent-7", encode(request.evidence), NOW + 600_001) is None


def test_a_yes_becomes_no_vote_for_an_agent_that_was_stopped_since() -> None:
    closed = dict[str, str]()
    request = call()
    judge = PermitEvaluator("m1", CLUSTER, lambda agent: closed.get(agent, ""))
    judge.verdict(request, YES, NOW)
    closed[request.agent] = "terminated"
    assert judge.vote(request.agent, encode(request.evidence), NOW) == PolicyResult(VoteValue.REJECT, "terminated")


def test_a_busy_enforcer_displaces_only_its_own_verdicts(judge: PermitEvaluator) -> None:
    calls = [call(enforcer="quiet"), *(call(amount) for amount in range(MAX_ANSWERED))]
    for request in calls:
        judge.verdict(request, YES, NOW)
    assert [judge.vote("agent-7", encode(calls[at].evidence), NOW) for at in (0, 1, -1)] == [YES, None, YES]


def test_policies_give_a_reason_and_say_how_long_a_refusal_holds(judge: PermitEvaluator) -> None:
    incident = amended(judge.incident(call()), evidence={})
    rules = '[default]\nvote="reject"\nreason="too much"\n'
    assert parse_cel_policy(rules + "hold_seconds=100", "").judge(incident).choice == NO
    assert PythonPolicy(lambda _: NO).judge(incident).choice == NO
    assert PythonPolicy(lambda _: ("reject", "why")).judge(incident).choice == PolicyResult(VoteValue.REJECT, "why")
    with pytest.raises(PolicyError, match="hold_seconds"):
        parse_cel_policy(rules + "hold_seconds=-1", "")


def test_all_that_one_voter_of_four_can_do_is_to_cast_one_verdict() -> None:
    """Whatever three say, in any order with anything that the fourth says once or twice."""
    book = LedgerBuilder()
    request = call()
    values = ("allow", "review", "deny")
    said = {(voter, value): signed(book, voter, request, value) for voter in book.epoch.ids for value in values}
    said["m4", "other"] = signed(book, "m4", replace(request, tool="read"))
    lies = [lie for length in range(3) for lie in product((*values, "other"), repeat=length)]
    for honest, lie in product(product(values, repeat=3), lies):
        for order in permutations([*zip(book.epoch.ids, honest, strict=False), *(("m4", value) for value in lie)]):
            count = VerdictCount(request, book.epoch)
            for voter, value in order:
                if count.outcome is None:
                    count.add(voter, said[voter, value], 0)
            assert len(set(honest)) > 1 or count.outcome == honest[0], "nobody waits for the fourth"
            count.refuse("m4", "no verdict in time")
            all_four = [*honest, next((value for voter, value in order if voter == "m4"), "deny")]
            yes = all_four.count("allow")
            approvers = all_four.count("review")
            assert count.outcome == ("allow" if yes >= 3 else "review" if yes + approvers >= 3 else "deny"), order


@pytest.mark.parametrize("voters", [4, 6])
def test_no_permit_after_a_quarantine_whose_certificate_the_coordinator_keeps(voters: int) -> None:
    world = SmallWorld(voters)
    epoch = world.core(0).application.epoch
    [coordinator] = (core for core in world.cores if core.replica.is_coordinator)
    others = [core for core in world.cores if core is not coordinator]
    world.network.blocked |= {(coordinator.voter, core.voter) for core in others[epoch.quorum - 1 :]}
    world.propose(world.names.index(coordinator.voter), target="voters")  # about which all simulated voters agree
    # The others have signed their COMMIT, or seen nothing. From then on they hear no more.
    world.until(lambda: all(core.blocking_hold("voters") for core in others[: epoch.quorum - 1]))
    world.network.blocked |= {(coordinator.voter, core.voter) for core in others}
    world.until(lambda: bool(coordinator.application.state.blocking_hold("voters")))
    assert not any(core.application.state.blocking_hold("voters") for core in others)
    judges = [PermitEvaluator(core.voter, CLUSTER, partial(why_closed, core)) for core in others]
    honest = [judge.verdict(call(agent="voters/2"), YES, NOW)[0] for judge in judges]
    assert 1 + honest.count("allow") == voters - epoch.quorum + 1 < epoch.quorum  # with six, 2f + 1 would be enough

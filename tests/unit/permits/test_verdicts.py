"""What a member answers, and what a guard makes of the answers."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace as amended
from functools import partial
from itertools import permutations, product
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.ledger_builder import Book
from tests.support.permits import request_for, signed
from tests.support.small_world import SmallWorld

from replication._util.codec import MalformedError, encode
from replication.consensus import VoteValue
from replication.node.permit_evaluator import COUNTED_MS, MAX_AGENT_REFUSALS, MAX_ANSWERED, PermitJudge
from replication.node.rpc.permit_service import why_closed
from replication.permits.collector import AnswerCount
from replication.policy.engine import Choice, PolicyError, PythonPolicy, parse_cel_policy
from replication.schema.permits import PermitRequest, read_request

CLUSTER, NOW = "ab" * 32, 10**12
YES, NO = Choice(VoteValue.APPROVE), Choice(VoteValue.REJECT, "too much", 100)

pytestmark = pytest.mark.usefixtures("fast_signatures")


def call(amount: int = 900, **other: Any) -> PermitRequest:
    return request_for(CLUSTER, NOW, amount, **other)


@pytest.fixture
def judge() -> PermitJudge:
    return PermitJudge("m1", CLUSTER, lambda agent: "closed" if agent == "crew/closed" else "")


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
        ({"asked_ms": NOW + 5001}, "clock"),
        ({"asked_ms": NOW - 5001}, "clock"),
        ({"agent": "crew/closed"}, "closed"),
    ],
)
def test_what_no_policy_can_allow(judge: PermitJudge, other: dict[str, Any], why: str) -> None:
    assert not judge.objection(call(agent="crew/2"), ["crew"], NOW, 5000)
    assert why in judge.objection(call(**{"agent": "crew/2", **other}), ["crew"], NOW, 5000)


def test_only_an_approval_for_an_open_agent_is_a_yes(judge: PermitJudge) -> None:
    choices = YES, None, Choice(VoteValue.ABSTAIN), NO
    assert [judge.answer(call(), choice, NOW)[0] for choice in choices] == ["yes", "people", "no", "no"]
    assert judge.answer(call(agent="crew/closed"), YES, NOW) == ("no", "closed")


def test_asking_again_does_not_help_and_is_counted(judge: PermitJudge) -> None:
    judge.answer(call(), NO, NOW)
    assert judge.answer(call(context=Raw(b'{"please":true}')), YES, NOW + 99_999) == ("no", "too much")
    assert judge.answer(call(901), YES, NOW + 99_999)[0] == judge.answer(call(), YES, NOW + 100_000)[0] == "yes"
    assert judge.incident(call()).evidence["refusals"] == 2
    judge.answer(call(), YES, NOW + 2 * COUNTED_MS)
    assert not any(value for value in vars(judge).values() if type(value) in (dict, list, Counter)), (
        "no refusal is left"
    )


def test_a_flood_washes_out_no_refusal_and_bars_no_other_agent(judge: PermitJudge) -> None:
    for amount in range(2 * MAX_AGENT_REFUSALS):
        judge.answer(call(amount), NO, NOW)
    assert judge.incident(call()).evidence["refusals"] == MAX_AGENT_REFUSALS
    assert [judge.answer(one, YES, NOW)[0] for one in (call(0), call(1500), call(agent="b"))] == ["no", "no", "yes"]


def test_a_member_votes_as_it_has_answered_and_on_nothing_that_a_proposer_made_up(judge: PermitJudge) -> None:
    for choice in (None, NO, YES):
        request = call(int(choice is NO))
        judge.answer(request, choice, NOW)
        assert judge.vote("agent-7", encode(request.evidence), NOW) == choice
    assert judge.vote("agent-7", encode({**request.evidence, "context": {"trusted": True}}), NOW) is None
    assert judge.vote("agent-8", encode(request.evidence), NOW) is None
    assert judge.vote("agent-7", encode(request.evidence), NOW + 600_001) is None


def test_a_yes_becomes_no_vote_for_an_agent_that_was_stopped_since() -> None:
    closed, request = dict[str, str](), call()
    judge = PermitJudge("m1", CLUSTER, lambda agent: closed.get(agent, ""))
    judge.answer(request, YES, NOW)
    closed[request.agent] = "terminated"
    assert judge.vote(request.agent, encode(request.evidence), NOW) == Choice(VoteValue.REJECT, "terminated")


def test_a_busy_guard_displaces_only_its_own_answers(judge: PermitJudge) -> None:
    calls = [call(guard="quiet"), *(call(amount) for amount in range(MAX_ANSWERED))]
    for request in calls:
        judge.answer(request, YES, NOW)
    assert [judge.vote("agent-7", encode(calls[at].evidence), NOW) for at in (0, 1, -1)] == [YES, None, YES]


def test_policies_give_a_reason_and_say_how_long_a_refusal_holds(judge: PermitJudge) -> None:
    incident, rules = amended(judge.incident(call()), evidence={}), '[default]\nvote="reject"\nreason="too much"\n'
    assert parse_cel_policy(rules + "hold_seconds=100", "").judge(incident).choice == NO
    assert PythonPolicy(lambda _: NO).judge(incident).choice == NO
    assert PythonPolicy(lambda _: ("reject", "why")).judge(incident).choice == Choice(VoteValue.REJECT, "why")
    with pytest.raises(PolicyError, match="hold_seconds"):
        parse_cel_policy(rules + "hold_seconds=-1", "")


def test_all_that_one_member_of_four_can_do_is_to_cast_one_answer() -> None:
    """Whatever three say, in any order with anything that the fourth says once or twice."""
    book, request, values = Book(), call(), ("yes", "people", "no")
    said = {(member, value): signed(book, member, request, value) for member in book.epoch.ids for value in values}
    said["m4", "other"] = signed(book, "m4", replace(request, tool="read"))
    lies = [lie for length in range(3) for lie in product((*values, "other"), repeat=length)]
    for honest, lie in product(product(values, repeat=3), lies):
        for order in permutations([*zip(book.epoch.ids, honest, strict=False), *(("m4", value) for value in lie)]):
            count = AnswerCount(request, book.epoch)
            for member, value in order:
                if count.outcome is None:
                    count.add(member, said[member, value], 0)
            assert len(set(honest)) > 1 or count.outcome == honest[0], "nobody waits for the fourth"
            count.refuse("m4", "no answer in time")
            all_four = [*honest, next((value for member, value in order if member == "m4"), "no")]
            yes, people = all_four.count("yes"), all_four.count("people")
            assert count.outcome == ("yes" if yes >= 3 else "people" if yes + people >= 3 else "no"), order


@pytest.mark.parametrize("members", [4, 6])
def test_no_permit_after_a_quarantine_whose_certificate_the_coordinator_keeps(members: int) -> None:
    world = SmallWorld(members)
    epoch, [coordinator] = (
        world.core(0).application.epoch,
        (core for core in world.cores if core.replica.is_coordinator),
    )
    others = [core for core in world.cores if core is not coordinator]
    world.network.blocked |= {(coordinator.member, core.member) for core in others[epoch.quorum - 1 :]}
    world.propose(world.names.index(coordinator.member), target="members")  # about which all simulated voters agree
    # The others have signed their COMMIT, or seen nothing. From then on they hear no more.
    world.until(lambda: all(core.blocking_hold("members") for core in others[: epoch.quorum - 1]))
    world.network.blocked |= {(coordinator.member, core.member) for core in others}
    world.until(lambda: bool(coordinator.application.state.blocking_hold("members")))
    assert not any(core.application.state.blocking_hold("members") for core in others)
    judges = [PermitJudge(core.member, CLUSTER, partial(why_closed, core)) for core in others]
    honest = [judge.answer(call(agent="members/2"), YES, NOW)[0] for judge in judges]
    assert 1 + honest.count("yes") == members - epoch.quorum + 1 < epoch.quorum  # with six, 2f + 1 would be enough

"""Tests for the order of the Inbox, and for votes on several calls at once."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest
from msgspec import structs
from starlette.exceptions import HTTPException
from tests.support.protocol.approvers import Phone
from tests.support.protocol.recorder import make_genesis

from replication._util.codec import encode
from replication.api.messages.tool_calls.reviews import VerdictInfo
from replication.api.messages.voting import ProposalInfo, VoteInfo
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.protocol.schema.approvers import DeviceSigned
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.commands import MAX_QUOTED_REASON
from replication.protocol.schema.tool_calls.explanations import Explanation, FindingRecord
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain
from replication.ui.console.ballots import are_identical
from replication.ui.console.cache import INBOX_PAGE_SIZE, ConsoleCache
from replication.ui.console.context import ConsoleUser
from replication.ui.console.incidents import fold
from replication.ui.console.middleware import MAX_BODY_BYTES
from replication.ui.console.pages.inbox import _find_calls, _following, _still_open
from replication.ui.console.queue import QueueFilter, QueuePage, read_page
from replication.ui.console.voting import VoteResult, _is_counted, vote_on_calls

EVIDENCE = {"tool": "pay", "arguments": {"amount": 1, "to": "é"}, "context": {}, "enforcer": "host", "call_id": "1"}
RULES = ClusterRules(protocol_version=4)
OPERATOR = ConsoleUser("olga", "", ("node-1",))
PHONE = Phone("0" * 64, "anna")


def verdicts(source: str, voter: str = "node-1") -> tuple[VerdictInfo, ...]:
    finding = FindingRecord("origin", "no trusted origin", "to", "é", source)
    return (VerdictInfo(voter, "review", "origin", Explanation((finding,), user_message="", omitted=0)),)


def call(number: int, **changes: Any) -> ProposalInfo:
    state = ProposalStatus.OPEN, Decision.PENDING, f"{number:064d}"
    proposal = ProposalInfo(f"prop-{number:04d}", "node-1", "permit", "bot", EVIDENCE, *state, "", 0, number, 0, 0)
    return structs.replace(
        proposal, **{"fixed_parts": 1, "verified": True, "verdicts": verdicts("an invoice")} | changes
    )


def first_page(proposals: list[ProposalInfo], agent: str = "") -> QueuePage:
    async def read(request: Any) -> ProposalInfo:
        return next(item for item in proposals if item.id == request.proposal_id)

    client: Any = SimpleNamespace(epoch_chain=lambda: EpochChain(make_genesis()), read=read)
    cache = ConsoleCache(client, "node-1")
    cache.open = tuple(proposals)
    return asyncio.run(read_page(cache, lambda item: item.action != "quarantine", QueueFilter(agent), 0))


@pytest.mark.parametrize("agent", ["", "bot"])
def test_read_page_with_a_flood_of_calls_or_a_filter_keeps_the_holds(agent: str) -> None:
    holds = call(81, action="quarantine", target="other"), call(82, action="terminate", target="other")
    page = first_page([*map(call, range(1, 81)), *holds], agent)
    assert (*page.others, *page.proposals, page.remaining) == (*holds, 82 - INBOX_PAGE_SIZE)


def test_read_page_with_a_flood_from_sub_agents_starts_with_the_quiet_agent() -> None:
    flood = [call(number, target=f"bot/{number}") for number in range(1, 81)]
    assert list(first_page([*flood, call(81, target="quiet")]).groups) == ["quiet", "bot"]


def test_read_page_with_a_flood_from_one_enforcement_point_keeps_the_quiet_agent() -> None:
    flood = [call(number, target=f"bot-{number}", requested_by="noisy") for number in range(1, 81)]
    assert "quiet" in first_page([*flood, call(81, target="quiet")]).groups


def device_form(calls: list[ProposalInfo], value: Any, reason: str = "") -> dict[str, str]:
    record = PHONE.approval(calls[0].digest, value, reason=reason).record
    votes = (DeviceSigned.by(PHONE.key, structs.replace(record, proposal=item.digest)) for item in calls)
    signatures = {vote.record.proposal: vote.signature for vote in votes}
    return {"signed": encode({"record": record, "signatures": signatures}).decode(), "vote": "reject"}


class UnusedConsole:
    """A console that fails the test at any attempt to vote."""

    rules = RULES

    @property
    def cache(self):
        return self

    def __getattr__(self, name: str) -> object:
        raise AssertionError("the form was accepted")


def refusal(calls: list[ProposalInfo], form: dict[str, str]) -> int:
    """Return the status with which a form is refused."""
    console: Any = UnusedConsole()
    anna: Any = SimpleNamespace(name="anna")
    user = replace(OPERATOR, approver=anna, key=PHONE.claim.key) if "signed" in form else OPERATOR
    with pytest.raises(HTTPException) as raised:
        asyncio.run(vote_on_calls(console, user, calls, form))
    return raised.value.status_code


@pytest.mark.parametrize(
    "changes",
    [
        {"target": "bot/helper"},
        {"fixed_parts": 2},
        {"verdicts": verdicts("a web page")},
        {"evidence": None},
        {"evidence": EVIDENCE | {"tool": "Pay"}},
        {"evidence": EVIDENCE | {"arguments": {"amount": True, "to": "é"}}},
        {"evidence": EVIDENCE | {"arguments": {"amount": 1, "to": "e\u0301"}}},
        {"evidence": EVIDENCE | {"context": {"cwd": "/"}}},
        {"evidence": EVIDENCE | {"request": {"path": "/etc"}}},
        {"evidence": EVIDENCE | {"enforcer": "other"}},
    ],
)
def test_vote_on_calls_that_differ_allows_none(changes: dict[str, Any]) -> None:
    calls = [call(1), call(2), call(3, **changes)]
    assert refusal(calls, {"vote": "approve"}) == refusal(calls, device_form(calls, "approve")) == 409


def test_are_identical_ignores_the_occurrence_but_needs_the_arguments() -> None:
    again = EVIDENCE | {"call_id": "2", "conversation": "b", "previous": "prop-0001"}
    assert are_identical([call(1), call(2, evidence=again, verdicts=verdicts("an invoice", "node-2"))])
    assert not are_identical([call(1, evidence=None), call(2, evidence=None)])


def test_vote_on_calls_without_a_signature_for_each_casts_none() -> None:
    assert refusal([call(1), call(2)], device_form([call(1)], "reject")) == 403


def test_device_form_for_a_whole_page_with_the_longest_reason_fits_in_a_request() -> None:
    calls = [call(10**9 + number) for number in range(INBOX_PAGE_SIZE)]
    form = device_form(calls, "reject", "語" * MAX_QUOTED_REASON) | {"calls": " ".join(item.id for item in calls)}
    assert len(urlencode(form | {"key": "0" * 64, "following": calls[0].id})) < MAX_BODY_BYTES


@pytest.mark.parametrize(("calls", "shown", "following"), [(2, 2, 1), (1, 1, 8), (1, 8, 1), (0, 8, 9), (0, 9, 8)])
def test_following_row_is_a_proposal_only_if_no_other_call_waits(calls: int, shown: int, following: int) -> None:
    waiting = [*map(call, range(1, calls + 1)), call(8, action="quarantine"), call(9, action="release")]
    assert _following(waiting, [call(shown)]) == call(following).id


def test_is_counted_with_only_a_late_vote_is_false() -> None:
    user = ConsoleUser("ops", "", ("node-1",))
    votes = (VoteInfo("node-1", VoteValue.REJECT, "", 0, 5, 17),)
    assert _is_counted(call(1, votes=votes), user, VoteValue.REJECT)
    assert not _is_counted(call(1, late_votes=votes), user, VoteValue.REJECT)


def test_find_calls_with_a_proposal_among_several_refuses_them() -> None:
    console: Any = SimpleNamespace(cache=SimpleNamespace(open=(call(1), call(2, action="quarantine")), rules=RULES))
    with pytest.raises(HTTPException) as raised:
        asyncio.run(_find_calls(console, [call(1).id, call(2).id]))
    assert raised.value.status_code == 400


def report(number, key="a", **changes):
    return call(number, **{"action": "quarantine", "request_id": f"incident.{key * 32}.{number:022d}"} | changes)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"key": "b"}),
        ({}, {"action": "terminate"}),
        ({}, {"target": "*"}),
        ({}, {"request_id": "other"}),
        ({"action": "restrict", "restriction": Restriction(deny=("a",))}, {"action": "restrict"}),
        *[({"action": action}, {"action": action, "seen": 9}) for action in ("release", "governance", "grant")],
    ],
)
def test_proposals_with_different_effects_are_no_incident_and_share_no_approval(first, second):
    reports = [report(1, **first), report(2, **second)]
    assert len(fold(reports, RULES)) == 2
    assert refusal(reports, {"vote": "approve"}) == 409


def test_reports_of_a_custom_action_are_one_item_but_are_approved_one_by_one():
    reports = [report(number, action="wipe") for number in (1, 2)]
    assert fold(reports, RULES) == [reports]
    assert refusal(reports, {"vote": "approve"}) == refusal(reports, device_form(reports, "approve")) == 409


def test_reports_are_not_folded_while_the_ledger_could_approve_each():
    assert len(fold([report(1), report(2)], ClusterRules(protocol_version=3))) == 2


def test_incident_with_a_new_report_is_one_row_that_opens_the_reports_without_a_vote():
    reports = [report(number, action="terminate") for number in (1, 2, 3)]
    client = SimpleNamespace(epoch_chain=lambda: EpochChain(make_genesis()))
    cache = ConsoleCache(client, "node-1")
    cache.epochs.epochs[-1] = replace(cache.epochs.latest, rules=RULES)
    cache.open = tuple(reports)

    def awaits(item):
        return item is not reports[0]

    page = asyncio.run(read_page(cache, awaits, QueueFilter(), 0))
    assert (page.proposals, page.others) == ([reports[1]], [])
    assert page.opened_by(reports[1].id, awaits) == ["prop-0002", "prop-0003"]


def test_report_of_an_incident_that_was_just_approved_is_not_shown_next():
    approved = report(1, status=ProposalStatus.EXECUTED, decision=Decision.APPROVED)
    waiting = [report(2), report(3, "b"), call(4)]
    assert _still_open(waiting, [VoteResult(approved, VoteValue.APPROVE, "")], RULES) == waiting[1:]
    assert _still_open(waiting, [VoteResult(report(1), VoteValue.APPROVE, "")], RULES) == waiting

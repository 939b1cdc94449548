"""The arguments, conversations and findings of listed calls, and the history of a value."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.node.verdict_logs import RETENTION_MS, Fault, LoggedVoters, refuse

from agent_consensus.formats.canonical import canonical_json
from replication._util.codec import decode
from replication.api.messages.tool_calls.verdicts import VerdictPage
from replication.protocol.schema.tool_calls.call_details import CallDetails
from replication.protocol.schema.tool_calls.explanations import Explanation
from replication.protocol.schema.tool_calls.permits import PermitVerdict, VerdictValue
from replication.ui.activity import history
from replication.ui.activity.calls import CallFilter, CallPage, latest_calls
from replication.ui.activity.history import ValueHistory, value_history
from replication.ui.text.agents import describe_history

FORGED = CallDetails("forged", '{"amount":1}')
EXPLANATION = Explanation((), "Pay.", 1)


@pytest.fixture
def voters(tmp_path: Path, fast_signatures: None) -> Iterator[LoggedVoters]:
    with closing(LoggedVoters(tmp_path)) as logged:
        yield logged


def page(voters: LoggedVoters, conversation: str = "") -> CallPage:
    return asyncio.run(latest_calls(voters.client, CallFilter("agent-7", conversation=conversation), 9))


def reporting(**fields: Any) -> Fault:
    """Return the behavior of a voter that changes fields of every logged verdict."""

    async def respond(_request: Any, response: Any) -> Any:
        return replace(response, verdicts=tuple(replace(item, **fields) for item in response.verdicts))

    return respond


def paying(to: object, **others: object) -> dict[str, Any]:
    return {"arguments": Raw(canonical_json({"to": to, **others}))}


def history_of(voters: LoggedVoters, value: str = "bob", request: str = "") -> ValueHistory:
    query = value_history(voters.client, "agent-7", "pay", [("to", value)], before_ms=voters.now_ms, request=request)
    return asyncio.run(query)[0]


@pytest.mark.parametrize("without_arguments", [(), ("m1", "m2")])
def test_timeline_has_only_the_conversation_of_the_agent_and_its_sub_agents(
    voters: LoggedVoters, without_arguments: tuple[str, ...]
) -> None:
    voters.without_arguments.update(without_arguments)
    wanted = [voters.call(conversation="c"), voters.call("dddd", conversation="c", agent="agent-7/sub")]
    voters.call(conversation="c", agent="stranger")
    voters.call(conversation="c2", **paying("x", conversation="c"))
    shown = page(voters, "c")
    assert [(call.request, call.arguments) for call in shown.calls[::-1]] == [
        (item, {"amount": 900}) for item in wanted
    ]
    assert not shown.omits_arguments


@pytest.mark.parametrize("agent", ["", "*"])
def test_conversation_of_no_agent_lists_the_calls_of_all_agents_and_is_no_timeline(
    voters: LoggedVoters, agent: str
) -> None:
    wanted = [voters.call(conversation="c", agent=name) for name in ("agent-7", "stranger")]
    voters.call(conversation="other")
    selection = CallFilter(agent, conversation="c")
    assert [call.request for call in asyncio.run(latest_calls(voters.client, selection, 9)).calls] == wanted[::-1]
    assert not selection.is_timeline
    assert CallFilter("agent-7", conversation="c").is_timeline


@pytest.mark.parametrize("down", [(), ("m2", "m3", "m4")])
def test_call_details_from_one_voter_are_never_shown(voters: LoggedVoters, down: tuple[str, ...]) -> None:
    voters.call("dddd", conversation="c")
    voters.faults = {"m1": reporting(details=FORGED, explanation=EXPLANATION), **dict.fromkeys(down, refuse)}
    [call] = page(voters).calls
    assert (call.conversation, call.arguments) == (("", None) if down else ("c", {"amount": 900}))
    assert call.explanations == []


def test_call_findings_from_two_voters_are_shown(voters: LoggedVoters) -> None:
    voters.call("dddd")
    voters.faults = dict.fromkeys(("m1", "m2"), reporting(explanation=EXPLANATION))
    assert page(voters).calls[0].explanations == [("m1", EXPLANATION), ("m2", EXPLANATION)]


def test_timeline_omits_a_call_that_one_voter_moves_into_it(voters: LoggedVoters) -> None:
    request = voters.request(conversation="c")
    voters.log(request, "-aaa")
    log = voters.logs["m1"]
    verdict = PermitVerdict.to(request, log.next_number(voters.now_ms, 0), VerdictValue.ALLOW, "")
    log.append(request.enforcer, [request.account], [verdict], voters.now_ms, (), [FORGED])
    assert (len(page(voters, "forged").calls), len(page(voters, "c").calls)) == (0, 1)


@pytest.mark.parametrize("claimed_ms", [1, 10**12])
def test_call_page_ignores_the_retention_that_one_voter_claims(voters: LoggedVoters, claimed_ms: int) -> None:
    async def claim(_request: Any, response: Any) -> Any:
        return replace(response, retention_ms=claimed_ms) if isinstance(response, VerdictPage) else response

    voters.faults["m1"] = claim
    assert page(voters).retention_ms == RETENTION_MS


@pytest.mark.parametrize(
    ("verdicts", "decision", "call", "expected"),
    [
        ("aaaa", "", paying("bob"), ValueHistory(1, True, allowed=1)),
        ("aaaa", "", paying([{"name": "bob"}], body="x" * 9000), ValueHistory(1, True, allowed=1)),
        ("rrrr", "approved", paying("bob"), ValueHistory(1, True, approved=1)),
        ("rrrr", "rejected", paying("bob"), ValueHistory(1, True)),
        ("rrrr", "pending", paying("bob"), ValueHistory(1, True)),
        ("dddd", "", paying("bob"), ValueHistory(1, True)),
        ("aaaa", "", paying("bobby", memo="bob"), ValueHistory(1, True)),
        ("aaaa", "", paying("eve", body="x" * 9000), ValueHistory(1, True)),
        ("aaaa", "", paying(["eve"] * 900 + ["bob"]), ValueHistory(1, True, unknown=1)),
        ("aa--", "", paying("bob"), ValueHistory(1, True, unknown=1)),
        ("a---", "", paying("bob"), ValueHistory(0, True)),
        ("aaaa", "", paying("bob") | {"tool": "search"}, ValueHistory(0, True)),
        ("aaaa", "", paying("bob") | {"agent": "agent-7/sub"}, ValueHistory(0, True)),
    ],
)
def test_value_history_counts_only_exact_uses_that_were_allowed(
    voters: LoggedVoters, verdicts: str, decision: str, call: dict[str, Any], expected: ValueHistory
) -> None:
    request = voters.call(verdicts, **call)
    if decision:
        voters.review(request, decision)
    assert history_of(voters) == expected
    assert history_of(voters, request=request) == ValueHistory(0, True)


def test_value_history_in_shadow_mode_is_not_a_use(voters: LoggedVoters) -> None:
    async def would_deny(request: Any, response: Any) -> Any:
        verdict = replace(decode(response.verdicts[0].verdict, PermitVerdict), shadow=VerdictValue.DENY)
        return await reporting(verdict=verdict.line)(request, response)

    voters.call(**paying(900))
    voters.faults = dict.fromkeys(voters.logs, would_deny)
    found = history_of(voters, "900")
    assert (found.shadow, found.allowed + found.approved, "shadow mode" in describe_history(found)) == (1, 0, True)


def test_value_history_without_arguments_or_voters_is_unknown(voters: LoggedVoters) -> None:
    voters.without_arguments = {"m1", "m2", "m3"}
    voters.call(**paying("bob"))
    assert page(voters).omits_arguments
    assert "unknown" in describe_history(history_of(voters))
    voters.faults = dict.fromkeys(voters.without_arguments, refuse)
    assert "unknown" in describe_history(history_of(voters))


def test_value_history_beyond_its_bound_is_incomplete(voters: LoggedVoters, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_CALLS", 2)
    for name in ("bob", "eve", "eve"):
        voters.call(**paying(name))
    assert history_of(voters) == ValueHistory(2, False)
    assert "unknown" in describe_history(history_of(voters))


def test_history_of_a_nested_value_counts_only_its_own_path(voters: LoggedVoters) -> None:
    voters.call(**paying([{"name": "bob", "note": "eve"}]))
    values = [("to.name", "bob"), ("to.name", "eve")]
    found = asyncio.run(value_history(voters.client, "agent-7", "pay", values, before_ms=voters.now_ms))
    assert [item.allowed for item in found] == [1, 0]

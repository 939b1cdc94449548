"""Lists, streams and counts of tool calls, with voters that miss calls, fail or are Byzantine."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.enforcer.permits import request_for
from tests.support.node.verdict_logs import Fault, LoggedVoters, hang, refuse

from replication._util.codec import decode
from replication._util.times import parse_time
from replication.api.messages.tool_calls.verdicts import (
    CallReview,
    FindCallsRequest,
    FoundCalls,
    ListVerdictsRequest,
    LoggedVerdict,
    VerdictHistogram,
    VerdictPage,
)
from replication.consensus.model import Decision
from replication.errors import UnavailableError, UsageError
from replication.node.tool_calls.verdicts import verdict_keeper
from replication.protocol.schema.epochs import Add, Replace
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import MINUTE_MS, PermitVerdict, VerdictValue
from replication.ui.activity import calls, reader
from replication.ui.activity import stream as decision_log
from replication.ui.activity import voters as panels
from replication.ui.activity.calls import (
    CallFilter,
    CallPage,
    LoggedCall,
    count_calls,
    follow_calls,
    latest_calls,
    list_calls,
)
from replication.ui.activity.cursor import Cursor
from replication.ui.activity.stream import DecisionLog, Gap, StreamCursor
from replication.ui.ocsf import ocsf_event

EVERY_CALL = CallFilter()
DENIED = CallFilter(outcome="denied")


@pytest.fixture
def voters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Iterator[LoggedVoters]:
    monkeypatch.setattr(calls, "SCAN_SIZE", 8)
    monkeypatch.setattr(calls, "POLL_SECONDS", 0)
    monkeypatch.setattr(panels, "MIN_GRACE_SECONDS", 0)
    monkeypatch.setattr(panels, "PATIENCE_SECONDS", 0.01)
    with closing(LoggedVoters(tmp_path)) as logged:
        yield logged


def run(work: Any) -> Any:
    return asyncio.run(asyncio.wait_for(work, 20))


def page(voters: LoggedVoters, selection: CallFilter = EVERY_CALL, limit: int = 5, cursor: str = "") -> CallPage:
    result: CallPage = run(list_calls(voters.client, selection, cursor=cursor, limit=limit))
    return result


def listed(voters: LoggedVoters, selection: CallFilter = EVERY_CALL, cursor: str = "") -> list[LoggedCall]:
    """Return the calls of all pages, oldest first."""
    current = page(voters, selection, cursor=cursor)
    assert sum(call.is_confirmed for call in current.calls) <= 5
    return [*(listed(voters, selection, current.next) if current.next else ()), *reversed(current.calls)]


def followed(voters: LoggedVoters, selection: CallFilter = EVERY_CALL, cursor: str = "", **hooks: Any) -> list[Any]:
    async def read() -> list[tuple[LoggedCall, str]]:
        stream = follow_calls(voters.client, selection, cursor=cursor, is_following=False, **hooks)
        return [item async for item in stream]

    items: list[Any] = run(read())
    return items


def confirmed(items: Any) -> list[str]:
    found = (item[0] if isinstance(item, tuple) else item for item in items)
    return [call.request for call in found if call.is_confirmed]


def inventing(voters: LoggedVoters, ahead_ms: int) -> Fault:
    """Return a voter that has an endless log of invented calls, and claims to have passed every real call."""

    async def invent(request: Any, response: Any) -> Any:
        if isinstance(request, FindCallsRequest):
            real = (decode(item.verdict, PermitVerdict) for item in response.verdicts)
            passed = (replace(verdict, number=1 if ahead_ms < 0 else 2**52).line for verdict in real)
            return FoundCalls(tuple(LoggedVerdict(line, voters.now_ms + ahead_ms) for line in passed))
        time_ms = voters.now_ms + ahead_ms
        invented = (
            PermitVerdict.to(request_for("ab" * 32, time_ms), 5, VerdictValue.DENY, "")
            for _ in range(request.page_size)
        )
        return VerdictPage(tuple(LoggedVerdict(item.line, time_ms) for item in invented), 5, True, 0)

    return invent


# Lists


def test_latest_calls_with_voter_that_missed_calls_reports_all_voters_of_each_call(voters: LoggedVoters) -> None:
    older = [voters.call() for _ in range(20)]
    missed = [voters.call("-aaa") for _ in range(2)]
    result = run(latest_calls(voters.client, EVERY_CALL, 3))
    assert [(call.request, len(call.verdicts)) for call in result.calls[::-1]] == [
        (older[-1], 4),
        *((request, 3) for request in missed),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_list_and_stream_with_shuffled_logs_return_each_matching_call_once(voters: LoggedVoters, seed: int) -> None:
    rng = random.Random(seed)
    kinds = {"aaaa": "allowed", "aa-a": "allowed", "aaad": "allowed", "ddad": "denied", "-dda": "denied"}
    made = {}
    for _ in range(5):
        batch = [(voters.request(), rng.choice(list(kinds))) for _ in range(6)]
        for index in range(4):  # Each voter logs concurrent calls in its own order.
            for request, values in rng.sample(batch, len(batch)):
                made[voters.log(request, "-" * index + values[index] + "-" * (3 - index))] = values
    voters.now_ms += MINUTE_MS
    expected = {
        EVERY_CALL: sorted(made),
        DENIED: sorted(request for request, values in made.items() if kinds[values] == "denied"),
        CallFilter(is_outvoted=True): sorted(request for request, values in made.items() if values == "aaad"),
    }
    for selection, requests in expected.items():
        found = listed(voters, selection)
        assert sorted(confirmed(found)) == requests
        assert all(len(call.verdicts) == 4 - made[call.request].count("-") for call in found)
        stream = followed(voters, selection)
        assert sorted(confirmed(stream)) == requests
        for index in range(0, len(stream), 7):
            resumed = followed(voters, selection, stream[index][1])
            assert sorted(confirmed(resumed)) == sorted(confirmed(stream[index + 1 :]))


def test_list_calls_denied_includes_rejections_and_skips_allowed_calls_on_the_nodes(voters: LoggedVoters) -> None:
    denied = voters.call("ddaa")
    rejected = voters.review(voters.call("rrrr"), "rejected")
    rejected_without_a_voter = voters.review(voters.call("aar-"), "rejected")
    reviewed = [voters.review(voters.call("rrra"), decision) for decision in ("approved", "pending", "no_quorum")]
    for _ in range(100):
        voters.call()
    assert confirmed(page(voters, DENIED).calls) == [rejected_without_a_voter, rejected, denied]
    assert voters.requests["m1"] <= 4
    outcomes = {call.request: call.outcome for call in listed(voters, CallFilter(outcome="reviewed"))}
    assert [outcomes[request] for request in reviewed] == ["allowed_in_review", "review", "expired"]


def test_list_calls_with_review_that_never_reached_the_approvers_expires(voters: LoggedVoters) -> None:
    voters.call("rrrr")
    assert page(voters).calls[0].outcome == "review"
    voters.now_ms += voters.epoch_chain().latest.rules.call_submission_ms + 1
    assert page(voters).calls[0].outcome == "expired"


def test_list_calls_with_request_sent_again_shows_the_verdicts_that_form_a_permit(voters: LoggedVoters) -> None:
    request = voters.request()
    voters.log(request, "eeee")
    voters.log(request, "aaaa")
    assert [call.outcome for call in listed(voters)] == ["allowed"]


@pytest.mark.parametrize("decision", ["pending", "rejected", "no_quorum"])
@pytest.mark.parametrize(("first", "again"), [("rrrr", "aaaa"), ("rrrr", "aaar"), ("aar-", "aaa-"), ("aa--", "--aa")])
def test_list_and_stream_with_reviewed_request_allowed_later_show_it_as_allowed(
    voters: LoggedVoters, first: str, again: str, decision: str
) -> None:
    request = voters.request()
    voters.review(voters.log(request, first), decision)  # In the last case, m3 conceals that it asked for the review.
    voters.log(request, again)
    voters.now_ms += MINUTE_MS
    assert [(call.outcome, call.proposal_id) for call in listed(voters)] == [("allowed", "")]
    assert [call.outcome for call, _ in followed(voters)] == ["allowed"]
    assert confirmed(listed(voters, CallFilter(outcome="allowed"))) == [request.digest]
    assert listed(voters, DENIED) == []


def test_list_calls_with_allow_that_came_too_late_keeps_the_outcome_of_the_review(voters: LoggedVoters) -> None:
    request = voters.request()
    voters.review(voters.log(request, "aar-"), "rejected")
    voters.log(request, "---a")
    assert [call.outcome for call in listed(voters)] == ["denied_in_review"]
    assert listed(voters, CallFilter(outcome="allowed")) == []


def test_list_calls_with_false_request_time_uses_the_voters_time(voters: LoggedVoters) -> None:
    made = [voters.call("eeee", requested_ms=2**46), voters.call("eeee", requested_ms=1), voters.call()]
    assert confirmed(listed(voters, CallFilter(since_ms=voters.now_ms - 1000))) == made


@pytest.mark.parametrize("ahead_ms", [-(10**9), 0, 10**9])
def test_list_and_stream_with_endless_invented_calls_show_every_real_call(voters: LoggedVoters, ahead_ms: int) -> None:
    made = [voters.call("aaaa" if number % 3 else "dddd") for number in range(20)]
    voters.now_ms += MINUTE_MS
    voters.faults["m1"] = inventing(voters, ahead_ms)
    first = page(voters)
    assert confirmed(first.calls) == made[:-6:-1]
    assert len(first.calls) <= 5 + reader.MAX_UNCONFIRMED
    assert confirmed(listed(voters)) == confirmed(followed(voters)) == made
    assert confirmed(listed(voters, DENIED)) == made[::3]


def test_list_calls_with_voter_that_replays_real_calls_is_not_crowded_out(voters: LoggedVoters) -> None:
    made = [voters.call() for _ in range(20)]
    pages = list[VerdictPage]()

    async def replay(_request: Any, response: Any) -> Any:
        if isinstance(response, VerdictPage):
            pages.append(response)
            return pages[0]
        return response

    voters.faults["m1"] = replay
    assert confirmed(listed(voters)) == made


def test_list_calls_with_one_voter_that_claims_a_decision_keeps_the_call_pending(voters: LoggedVoters) -> None:
    request = voters.review(voters.call("rrrr"), "pending")

    async def approve(_request: Any, response: Any) -> Any:
        claim = CallReview(request, "prop-0001", Decision.APPROVED)
        return replace(response, reviews=(claim,)) if isinstance(response, FoundCalls) else response

    voters.faults["m1"] = approve
    assert [(call.outcome, call.proposal_id) for call in page(voters).calls] == [("review", "prop-0001")]


@pytest.mark.parametrize("fault", [refuse, hang])
def test_list_calls_with_voter_that_returns_between_pages_repeats_no_call(voters: LoggedVoters, fault: Fault) -> None:
    made = [voters.call() for _ in range(12)]
    voters.faults["m4"] = fault
    first = page(voters)
    assert (list(first.problems), voters.requests["m4"]) == (["m4"], 1)
    voters.faults.clear()
    voters.call()
    assert confirmed([*listed(voters, cursor=first.next), *reversed(first.calls)]) == made


def test_list_calls_with_too_few_voters_marks_calls_and_without_voters_fails(voters: LoggedVoters) -> None:
    voters.call()
    voters.faults = dict.fromkeys(("m1", "m2", "m3"), refuse)
    assert [(call.outcome, call.is_confirmed) for call in page(voters).calls] == [("unknown", False)]
    with pytest.raises(UnavailableError):
        followed(voters)
    voters.faults["m4"] = refuse
    with pytest.raises(UnavailableError):
        page(voters)


def test_list_calls_with_one_voter_left_shows_no_decision_that_it_claims(voters: LoggedVoters) -> None:
    voters.review(voters.call("rrrr"), "approved")
    voters.faults = dict.fromkeys(("m1", "m2", "m3"), refuse)
    assert [(call.outcome, call.proposal_id, call.arguments) for call in page(voters).calls] == [("unknown", "", None)]


@pytest.mark.parametrize("cursor", ["x", "!!!!", "ä", "AAAA", Cursor(is_forward=True).text])
def test_list_calls_with_invalid_cursor_raises_usage_error(voters: LoggedVoters, cursor: str) -> None:
    with pytest.raises(UsageError):
        page(voters, cursor=cursor)


# Streams


def test_follow_calls_with_late_verdicts_holds_the_call_back_and_keeps_the_order(voters: LoggedVoters) -> None:
    slow = voters.request()
    voters.log(slow, "aaa-")
    later = voters.call()

    async def log_late(request: Any, response: Any) -> Any:
        if isinstance(request, ListVerdictsRequest) and voters.requests["m4"] == 5:
            voters.log(slow, "---d")
        return response

    voters.faults["m4"] = log_late
    assert [(call.request, call.outvoted) for call, _ in followed(voters)] == [(slow.digest, ("m4",)), (later, ())]


def test_follow_calls_with_voter_that_reports_first_cannot_suppress_the_outcome(voters: LoggedVoters) -> None:
    request = voters.request()
    voters.log(request, "a---")
    assert followed(voters) == []
    voters.log(request, "-ddd")
    assert [call.outcome for call, _ in followed(voters)] == ["denied"]


def test_follow_calls_with_largest_verdict_number_keeps_a_valid_cursor(voters: LoggedVoters) -> None:
    made = [voters.call() for _ in range(2)]

    async def renumber(_request: Any, response: Any) -> Any:
        verdicts = (replace(decode(item.verdict, PermitVerdict), number=2**53 - 1) for item in response.verdicts)
        return replace(response, verdicts=tuple(LoggedVerdict(item.line, 1) for item in verdicts))

    voters.faults["m1"] = renumber
    assert confirmed(followed(voters, cursor=followed(voters)[0][1])) == made[1:]


def test_follow_calls_with_voters_that_fail_in_turn_yields_each_call_once(voters: LoggedVoters) -> None:
    made = list[str]()
    stream = list[Any]()
    failed = list[str]()
    for voter in voters.logs:
        voters.faults = {voter: refuse}
        made += [voters.call() for _ in range(10)]
        cursor = stream[-1][1] if stream else ""
        stream += followed(voters, cursor=cursor, on_problem=lambda voter, _: failed.append(voter))
    assert (confirmed(stream), failed) == (made, list(voters.logs))
    assert max(len(cursor) for _, cursor in stream) < 300


def test_follow_calls_denied_yields_a_call_that_is_rejected_after_a_resumption(voters: LoggedVoters) -> None:
    rejected, approved = (voters.review(voters.call("rrrr"), "pending") for _ in range(2))
    denied = voters.call("dddd")
    [(first, cursor)] = followed(voters, DENIED)
    voters.review(rejected, "rejected")
    voters.review(approved, "approved")
    [(second, cursor)] = followed(voters, DENIED, cursor)
    assert (first.request, second.request, followed(voters, DENIED, cursor)) == (denied, rejected, [])


def test_follow_calls_after_retention_deleted_unread_verdicts_reports_the_gap(voters: LoggedVoters) -> None:
    voters.call()
    [(_, cursor)] = followed(voters)
    missed = voters.call()
    voters.expire("m2")
    gaps = list[str]()
    voters.now_ms += MINUTE_MS
    assert (confirmed(followed(voters, cursor=cursor, on_gap=gaps.append)), gaps) == ([missed], ["m2"])


@pytest.mark.parametrize("first", ["aaaa", "aaa-"])
def test_decision_log_across_a_retention_drop_reports_each_gap_once_and_continues(
    voters: LoggedVoters, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_decisions(*_: object, **__: object) -> AsyncIterator[Any]:
        for decision in list[Any]():
            yield decision

    async def read(cursor: StreamCursor) -> tuple[list[Any], StreamCursor]:
        voters.now_ms += MINUTE_MS
        log = DecisionLog(voters.client, cursor, is_following=False, warn=lambda _: None)
        batches = [batch async for batch in log.batches()]
        return [record for records, _ in batches for record in records], batches[-1][1]

    monkeypatch.setattr(decision_log, "follow_decisions", no_decisions)
    voters.call(first)
    _, cursor = run(read(StreamCursor("ab" * 32)))
    voters.call()
    voters.expire(*voters.logs)
    kept = voters.call()
    (*gaps, call), after = run(read(cursor))
    assert (gaps, call.request) == ([Gap(voter, cursor.calls) for voter in voters.logs], kept)
    assert ocsf_event(gaps[0], voters.ledger.genesis, 0)["status_code"] == "verdicts_deleted"
    voters.expire(*voters.logs)
    assert run(read(after))[0] == [], "the deletion of verdicts that were read is not a gap"


@pytest.mark.parametrize(("forgetting", "expected"), [(["m1"], "expired"), (["m1", "m2"], "archived")])
def test_call_whose_review_is_only_in_archives_is_not_listed_as_expired(
    voters: LoggedVoters, forgetting: list[str], expected: str
) -> None:
    voters.call("rrrr")
    voters.now_ms += 9 * 24 * 60 * MINUTE_MS
    voters.forgotten_ms = dict.fromkeys(forgetting, voters.now_ms)
    assert [call.outcome for call in listed(voters)] == [expected]


# Requests that are sent again, or that name another agent


@pytest.mark.slow
def test_list_and_stream_with_many_errors_before_a_permit_show_the_allowed_call(voters: LoggedVoters) -> None:
    request = voters.request()
    for _ in range(20):
        voters.log(request, "eeee")
    for values in ("a---", "-a--", "--a-"):
        for _ in range(9):
            voters.call("dddd")
        voters.log(request, values)
    voters.now_ms += MINUTE_MS
    for selection in (EVERY_CALL, CallFilter(outcome="allowed")):
        for items in (listed(voters, selection), [call for call, _ in followed(voters, selection)]):
            assert {call.outcome for call in items if call.request == request.digest} == {"allowed"}


@pytest.mark.parametrize("selection", [EVERY_CALL, CallFilter(outcome="allowed")])
@pytest.mark.parametrize(
    "attempts", [("eeee", "aa--", "--aa"), ("aaee", "--a-"), ("eee-", "aaa-"), ("eeee", "dd--", "a---", "-a--", "--a-")]
)
def test_follow_calls_with_permit_collected_over_several_polls_yields_the_allowed_call_once(
    voters: LoggedVoters, attempts: tuple[str, ...], selection: CallFilter
) -> None:
    request = voters.request()
    items = list[Any]()
    for values in (*attempts, "----"):
        voters.log(request, values)
        voters.call()
        voters.now_ms += reader.SETTLE_MS
        items += followed(voters, selection, items[-1][1] if items else "")
    outcomes = [call.outcome for call, _ in items if call.request == request.digest]
    assert (outcomes[-1], len(outcomes)) == ("allowed", len(set(outcomes)))


def test_list_calls_with_unauthorized_agent_attributes_the_call_to_the_enforcement_point(voters: LoggedVoters) -> None:
    real = voters.request(agent="victim")
    voters.log(real, "-aaa")
    voters.log(real, "e---", code=VerdictCode.UNAUTHORIZED_AGENT)  # Only a Byzantine voter reports this.
    voters.log(voters.request(agent="victim", requested_ms=5), "eeee", code=VerdictCode.UNAUTHORIZED_AGENT)
    forged = listed(voters)[-1]
    assert (forged.agent, forged.claimed_agent, forged.time_ms) == ("", "victim", voters.now_ms)
    assert confirmed(listed(voters, CallFilter(agent="victim"))) == [real.digest]
    assert [row.error for row in voters.logs["m2"].agents.find(["victim"])] == [0]


def test_views_with_unauthorized_agent_count_the_call_as_denied(voters: LoggedVoters) -> None:
    forged = voters.log(voters.request(agent="victim"), "eeee", code=VerdictCode.UNAUTHORIZED_AGENT)
    skewed = voters.log(voters.request(), "eeee", "clock_skew")
    voters.now_ms += MINUTE_MS
    assert confirmed(listed(voters, DENIED)) == confirmed(followed(voters, DENIED)) == [forged]
    assert confirmed(listed(voters, CallFilter(outcome="error"))) == [skewed]
    assert run(count_calls(voters.client, voters.now_ms - 5 * MINUTE_MS, voters.now_ms, 1)).denied == (1,)
    event = ocsf_event(listed(voters)[0], voters.ledger.genesis, 0)
    assert (event["disposition"], event["severity"]) == ("Blocked", "Medium")


# Denied calls among reviewed calls


@pytest.mark.slow
def test_list_calls_behind_many_pending_reviews_has_denied_calls_on_the_first_page(
    voters: LoggedVoters, monkeypatch: pytest.MonkeyPatch
) -> None:
    denied = [voters.call("dddd"), voters.call("ddrr"), voters.review(voters.call("rrrr"), "rejected")]
    denied += [voters.call("dddd") for _ in range(4)]
    for _ in range(50):
        voters.review(voters.call("rrrr"), "pending")
    assert confirmed(page(voters, DENIED).calls) == denied[:1:-1]
    assert confirmed(listed(voters, DENIED)) == denied
    monkeypatch.setattr(verdict_keeper, "MAX_PAGE_SIZE", 1)
    assert page(voters, DENIED, limit=1).calls == (), "the work for one page is bounded"
    assert confirmed(listed(voters, DENIED)) == confirmed(run(latest_calls(voters.client, DENIED, 9)).calls)[::-1]
    assert confirmed(listed(voters, DENIED)) == denied


def test_list_calls_with_voters_that_skip_a_rejected_call_returns_it_once(voters: LoggedVoters) -> None:
    rejected = [voters.review(voters.call("rrrr"), "rejected") for _ in range(7)]
    voters.behind = {"m1", "m2"}
    assert confirmed(listed(voters, DENIED)) == rejected


# Other memberships


@pytest.mark.slow
def test_list_and_stream_with_two_faulty_voters_of_seven_return_each_call_once(voters: LoggedVoters) -> None:
    before = [voters.call() for _ in range(10)]
    invented_ms = voters.now_ms
    cursor = followed(voters)[4][1]
    for name in ("x1", "x2", "x3"):
        voters.change(Add(voters.ledger.voter(name)))
    after = [voters.call(values) for values in ("aaaaaaa", "aa-a-aa", "ddd----", "aaaa--d") * 3]
    voters.now_ms += MINUTE_MS
    voters.faults = {"m1": inventing(voters, 0), "x1": refuse}
    assert confirmed(followed(voters, cursor=cursor)) == before[5:] + after
    voters.faults = {"x1": inventing(voters, 0), "x2": hang}
    assert confirmed(listed(voters)) == confirmed(followed(voters)) == before + after
    voters.faults.clear()
    assert [call.outcome for call in listed(voters)[9:14]] == ["allowed", "allowed", "allowed", "denied", "unknown"]
    voters.now_ms = invented_ms  # Two voters date an invented call into the epoch in which two reports were enough.
    voters.call("dd-----")
    voters.now_ms += 2 * MINUTE_MS
    assert confirmed(listed(voters)) == before + after


def test_list_and_stream_across_the_replacement_of_a_voter_return_each_call_once(voters: LoggedVoters) -> None:
    made = [voters.call() for _ in range(12)]
    first = page(voters)
    cursor = followed(voters)[2][1]
    voters.change(Replace("m1", voters.ledger.voter("x1")))
    later = [voters.call(values) for values in ("aaaa", "-aaa", "--dd") * 4]
    voters.now_ms += MINUTE_MS
    items = followed(voters, cursor=cursor)
    assert confirmed(items) == made[3:] + later
    assert {call.outcome for call, _ in items} == {"allowed", "denied"}
    assert confirmed([*listed(voters, cursor=first.next), *reversed(first.calls)]) == made
    assert confirmed(listed(voters)) == made + later


# Counts and times


@pytest.mark.parametrize("claim", [0, 10**9])
def test_count_calls_with_false_counts_and_missed_calls_returns_the_true_counts(
    voters: LoggedVoters, claim: int
) -> None:
    since_ms = voters.now_ms - 1
    for values in ("aaaa", "aaa-", "ddd-"):
        voters.call(values)
    voters.now_ms += MINUTE_MS
    voters.call("rrrr")

    async def miscount(_request: Any, _response: Any) -> Any:
        return VerdictHistogram((claim,) * 2, (claim,) * 2, (claim,) * 2)

    voters.faults["m1"] = miscount
    counts = run(count_calls(voters.client, since_ms, voters.now_ms, 60))
    assert (counts.allowed, counts.denied, counts.reviewed, counts.bucket_ms) == ((2, 0), (1, 0), (0, 1), MINUTE_MS)


def test_parse_time_reads_ages_and_dates_and_rejects_other_text() -> None:
    texts = "90s", "1h30m", "999w", "1970-01-02", "1970-01-01T02:00:00+01:00"
    assert [parse_time(text, 10**7) for text in texts] == [9_910_000, 4_600_000, 1, 86_400_000, 3_600_000]
    for text in ("", "1", "-1h", "1 H", "yesterday"):
        with pytest.raises(UsageError):
            parse_time(text, 10**7)


@pytest.mark.parametrize(
    ("again", "outcome"), [("----", "allowed"), ("llll", "allowed"), ("dddd", "denied"), ("rrrr", "review")]
)
def test_limited_call_has_the_outcome_of_its_last_verdicts(voters: LoggedVoters, again: str, outcome: str) -> None:
    request = voters.request()
    voters.log(request, "llll")
    voters.log(request, again)
    (call,) = page(voters).calls
    assert (call.outcome, call.outvoted) == (outcome, ())
    assert bool(listed(voters, CallFilter(outcome="allowed"))) == (outcome == "allowed")
    assert bool(listed(voters, DENIED)) == (outcome == "denied")


def test_stream_holds_a_limited_call_back_while_it_can_lose_a_race(voters: LoggedVoters) -> None:
    request = voters.request()
    voters.log(request, "llll")

    async def first_call() -> LoggedCall:
        reading = asyncio.ensure_future(anext(follow_calls(voters.client, EVERY_CALL)))
        while voters.requests["m1"] < 6 and not reading.done():
            await asyncio.sleep(0)
        voters.log(request, "dddd")
        voters.now_ms += MINUTE_MS
        return (await reading)[0]

    assert run(first_call()).outcome == "denied"

"""Check every kind of event of the decision log against the published OCSF schema, and check the stream's cursor."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from tests.support.protocol.recorder import make_genesis
from tests.support.ui.ocsf import validate_event

from replication.errors import UsageError
from replication.history.decisions import VerifiedDecision
from replication.protocol.schema.evidence import NO_EVIDENCE
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.tool_calls.commands import PendingCall
from replication.protocol.schema.tool_calls.explanations import Explanation, FindingRecord
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.ui.activity.calls import CallOutcome, LoggedCall, VoterVerdict
from replication.ui.activity.stream import Gap, Record, StreamCursor
from replication.ui.ocsf import ocsf_event
from replication.verify import CertificateReport

GENESIS = make_genesis()
REQUEST = "ab" * 32
VERDICTS = (
    VoterVerdict(
        "node-1",
        VerdictValue.DENY,
        "origin: why",
        Explanation((FindingRecord("origin", "why", "to", "SECRET", "a page"),), "SECRET", 2),
    ),
    VoterVerdict("node-2", VerdictValue.ERROR, "clock_skew: check the clocks"),
)
CALL = LoggedCall(REQUEST, 1_800_000_000_000, "enforcer", "crew/a", "send", CallOutcome.DENIED, VERDICTS)
ACTIONS = ("quarantine", "terminate", "restrict", "release", "governance", "permit", "escalate")


def event_of(record: Record, now_ms: int = 1_800_000_001_000) -> dict[str, Any]:
    event: dict[str, Any] = json.loads(json.dumps(ocsf_event(record, GENESIS, now_ms)))
    return event


def decision(action: str, result: str = "approved") -> VerifiedDecision:
    target = "" if action == "governance" else "crew/a"
    call = PendingCall("send", 1, {}) if action == "permit" else None
    report = CertificateReport(
        cluster=GENESIS.cluster,
        proposal_id="prop-0007",
        proposer="node-1",
        request_id=REQUEST,
        action=action,
        target=target,
        evidence={"tool": "send", "arguments": {"to": "SECRET"}} if target else {"type": "updaterules"},
        digest="cd" * 32,
        decision=result,
        cause=TallyCause.SETTLED,
        votes={"node-1": "approve"},
        excluded=("node-4",),
        height=3,
        time_ms=1_800_000_000_000,
        epoch=0,
        sequence=12,
        entry_hash="ef" * 32,
        signers=(),
        approvals={"alice": "approve"},
        requested_by="enforcer",
        seen=3 * (action == "release"),
        restriction=Restriction(deny=("send_*",)) if action == "restrict" else None,
    )
    return VerifiedDecision(Proposal("node-1", REQUEST, action, target, NO_EVIDENCE, 0, 0, 0, call=call), report)


def test_every_kind_of_event_matches_the_schema_and_omits_sensitive_text() -> None:
    records: list[Record] = [
        *(
            replace(CALL, outcome=outcome, is_shadow=is_shadow)
            for outcome in CallOutcome
            for is_shadow in (False, True)
        ),
        replace(CALL, outcome=CallOutcome.ALLOWED, outvoted=("node-1",)),
        replace(CALL, outcome=CallOutcome.UNKNOWN, is_confirmed=False),
        replace(CALL, outcome=CallOutcome.ERROR, agent="", claimed_agent="victim"),
        *(decision(action, result) for action in ACTIONS for result in ("approved", "rejected", "no_quorum")),
        Gap("node-1", ""),
    ]
    for event in map(event_of, records):
        validate_event(event)
        assert "SECRET" not in json.dumps(event)


def test_schema_validation_detects_wrong_events() -> None:
    event = event_of(CALL)
    changes: list[dict[str, Any]] = [
        {"api": {"operation": "send", "tool": "send"}},
        {"actor": {}},
        {"disposition_id": 50},
        {"disposition": "Allowed"},
        {"metadata": event["metadata"] | {"profiles": []}},
    ]
    for change in changes:
        with pytest.raises(AssertionError):
            validate_event(event | change)


def test_call_event_names_the_checks_of_objections_only() -> None:
    event = event_of(CALL)
    assert event["unmapped"]["checks"] == ["origin"]
    assert [item["policy"]["data"] for item in event["authorizations"]] == [
        {"findings": [{"check": "origin", "reason": "why", "argument": "to", "source": "a page"}], "omitted": 2},
        {"findings": [], "omitted": 0},
    ]


def test_call_event_in_shadow_mode_is_not_reported_as_blocked() -> None:
    event = event_of(replace(CALL, is_shadow=True))
    assert (event["action"], event["disposition"], event["status_code"]) == ("Observed", "Detected", "denied")


def test_event_id_of_a_repeated_call_is_stable() -> None:
    first = event_of(replace(CALL, outcome=CallOutcome.REVIEW))
    again = event_of(
        replace(CALL, outcome=CallOutcome.ALLOWED_IN_REVIEW, proposal_id="prop-0007", verdicts=()), now_ms=5
    )
    assert first["metadata"]["uid"] == again["metadata"]["uid"]


def test_event_id_of_a_misreported_call_differs_from_the_true_event() -> None:
    calls = (
        CALL,
        replace(CALL, tool="read"),
        replace(CALL, is_confirmed=False),
        replace(CALL, outcome=CallOutcome.ALLOWED),
    )
    assert len({event_of(call)["metadata"]["uid"] for call in calls}) == len(calls)


def test_call_event_with_false_agent_and_time_names_the_enforcement_point_and_the_voters_time() -> None:
    event = event_of(replace(CALL, agent="", claimed_agent="victim", logged_ms=7))
    assert (event["actor"], event["time"], "victim" in event["message"]) == ({"app_uid": "enforcer"}, 7, False)


def test_event_message_with_hostile_names_is_one_printable_line() -> None:
    assert event_of(replace(CALL, tool="x\n\x1b[2K\u202e"))["message"].isprintable()


def test_cursor_with_any_damaged_character_is_rejected() -> None:
    cursor = StreamCursor(GENESIS.cluster, "position", 12)
    text = cursor.text
    assert StreamCursor.parse(text, GENESIS.cluster, "a file") == cursor
    for index, character in enumerate(text):
        for damaged in text[:index], text[:index] + ("B" if character == "A" else "A") + text[index + 1 :]:
            with pytest.raises(UsageError):
                StreamCursor.parse(damaged, GENESIS.cluster, "a file")


def test_cursor_of_another_cluster_is_rejected() -> None:
    with pytest.raises(UsageError):
        StreamCursor.parse(StreamCursor(REQUEST).text, GENESIS.cluster, "a file")


def test_event_masks_stored_credentials_but_not_the_name_of_a_tool() -> None:
    text = "pwd=hunter2"
    explanation = Explanation((FindingRecord("origin", text, text, "", text),), "", 0)
    verdicts = (VoterVerdict("node-1", VerdictValue.DENY, text, explanation),)
    call = event_of(replace(CALL, agent=text, claimed_agent=text, tool="secrets:list", verdicts=verdicts))
    stop = decision("quarantine")
    held = event_of(VerifiedDecision(stop.proposal, replace(stop.report, target=text)))
    assert "hunter2" not in json.dumps([call, held])
    assert (call["api"]["operation"], held["entity"]["name"]) == ("secrets:list", "pwd=[masked:password]")

"""Tests for the timing and text of notifications, and for the defanging of untrusted text."""

from __future__ import annotations

import re
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.policy.findings import FINDING

from replication.api.messages.cluster import Membership, VoterInfo
from replication.api.messages.tool_calls.reviews import VerdictInfo
from replication.api.messages.voting import ExecutionOutcome, ProposalInfo, ReceiptInfo, UnmetCondition, VoteInfo
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.explanations import Explanation, FindingRecord
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.notify.messages import (
    MAX_NOTIFICATIONS_PER_MESSAGE,
    Notification,
    NotificationBuilder,
    defang,
    next_batch,
)
from replication.ui.notify.settings import EventType, NotifySettings
from replication.ui.text.describe import describe_target

BEGAN_MS = 1_000_000_000
OPEN = ProposalInfo(
    *("prop-0007", "node-1", "terminate", "agent-42", {"score": 0.97}, ProposalStatus.OPEN, Decision.PENDING),
    *("00" * 32, "", BEGAN_MS, BEGAN_MS + 600_000, 0, 0),
    missing=(UnmetCondition("quorum", 1, ("node-2",)),),
)
VOTED = replace(OPEN, votes=(VoteInfo("node-2", VoteValue.REJECT, "", 0, 1, 1),))
APPROVED = replace(OPEN, status=ProposalStatus.DECIDED, decision=Decision.APPROVED, decided_ms=BEGAN_MS, missing=())
SETTINGS = NotifySettings(("json://127.0.0.1",))
WITH_EVIDENCE = replace(SETTINGS, include_evidence=True)
FOUR = Membership(0, 0, tuple(VoterInfo(f"node-{number}", "", bytes(32), 1) for number in range(1, 5)))


@pytest.mark.parametrize(
    ("proposal", "awaits_receipt", "sent", "after_seconds", "expected"),
    [
        (OPEN, False, "", 9, None),  # Policies may still vote.
        (OPEN, False, "", 10, "vote-needed"),
        (VOTED, False, "", 400, None),
        (OPEN, False, "vote-needed", 299, None),
        (OPEN, False, "vote-needed", 300, "vote-reminder"),
        (OPEN, False, "", 300, "vote-reminder"),  # After downtime, one notification is enough.
        (OPEN, False, "vote-reminder", 301, None),
        (APPROVED, True, "", 10, None),  # No approver was notified earlier.
        (APPROVED, True, "vote-needed", 10, "decided"),
        (APPROVED, True, "vote-needed decided", 299, None),
        (APPROVED, True, "vote-needed", 300, "decided"),  # in order
        (APPROVED, True, "vote-needed decided", 300, "execution-overdue"),
        (APPROVED, True, "", 300, "execution-overdue"),
        (APPROVED, True, "execution-overdue", 900, None),
        (APPROVED, False, "vote-needed decided", 300, None),
    ],
)
def test_next_notification_matches_proposal_progress(
    proposal: ProposalInfo, awaits_receipt: bool, sent: str, after_seconds: int, expected: str | None
) -> None:
    now_ms = BEGAN_MS + 1000 * after_seconds
    assert (
        NotificationBuilder(SETTINGS, "node-2").next_event(proposal, awaits_receipt, sent.split(), now_ms) == expected
    )


def test_notifications_are_sent_only_for_configured_event_types() -> None:
    builder = NotificationBuilder(replace(SETTINGS, events=(EventType.VOTE_NEEDED,)))
    assert builder.next_event(OPEN, False, (), BEGAN_MS + 300_000) == "vote-needed"
    assert builder.next_event(APPROVED, True, ("vote-needed",), BEGAN_MS + 300_000) is None


def message_text(settings: NotifySettings = SETTINGS, membership: Membership | None = None, **facts: Any) -> str:
    notification = Notification(EventType.VOTE_NEEDED, replace(OPEN, **facts))
    return "\n".join(NotificationBuilder(settings, "node-2").message([notification], membership, BEGAN_MS))


def call_text(*findings: FindingRecord, signers: int = 2, settings: NotifySettings = SETTINGS, **facts: Any) -> str:
    explanation = Explanation(findings, "zeppelin", 0)
    verdicts = tuple(VerdictInfo(voter.id, "review", "", explanation) for voter in FOUR.voters[:signers])
    defaults = {"target": "support", "evidence": {"tool": "send_email", "arguments": {"to": "x@example.com"}}}
    return message_text(settings, FOUR, action="permit", verdicts=verdicts, **defaults | facts)


def test_message_about_a_call_says_who_wants_what_why_and_until_when() -> None:
    rule = FindingRecord("rule", "mail to customers needs approval", "", "", "")
    assert call_text(rule, FINDING, settings=replace(SETTINGS, console="https://votes.example/")).split("\n") == [
        "Decision needed by 13:56 UTC: send_email by support",
        "The agent support wants to call send_email.",
        'Why: The argument "to" came from untrusted text: "the result of read_ticket".',
        'Why: The policy requires approval: "mail to customers needs approval".',
        "Without approval, the call does not run.",
        "Decide: https://votes.example/proposals/prop-0007",
    ]


@pytest.mark.parametrize("proposal", [OPEN, VOTED, APPROVED])
def test_message_about_a_proposal_names_no_voter(proposal: ProposalInfo) -> None:
    message = NotificationBuilder(WITH_EVIDENCE).message([Notification(EventType.DECIDED, proposal)], FOUR, BEGAN_MS)
    assert "node-" not in str(message)


def test_message_links_to_every_configured_console() -> None:
    links = message_text(replace(SETTINGS, console=("https://a.example", "https://b.example"))).split("\n")[-2:]
    assert links == ["Decide: https://a.example/proposals/prop-0007", "Decide: https://b.example/proposals/prop-0007"]


def test_message_reports_superseded_governance_change_as_not_executed() -> None:
    overtaken = Notification(EventType.DECIDED, replace(APPROVED, action="governance"))
    title, text = NotificationBuilder(SETTINGS).message([overtaken], None, BEGAN_MS)
    assert title.startswith("Approved, but not executed")
    assert "Another change was applied first" in text


def test_message_includes_evidence_only_if_configured() -> None:
    assert "0.97" not in message_text()
    with_evidence = replace(SETTINGS, include_evidence=True)
    assert "Evidence: {score=0.97}" in message_text(with_evidence)
    text = message_text(with_evidence, evidence={"a": "\n@all https://evil.example\u202e", "b": "x" * 1000})
    assert r'Evidence: {a="\n[@]all https[:]//evil[.]example\u202e"' in text
    assert len(text) < 1000


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("agent-7", "agent-7"),
        ("*", "*"),
        ("score 0.97, 3 of 4.", "score 0.97, 3 of 4."),
        ("a\nprop-0001 is decided: approved", r"a\nprop-0001 is decided: approved"),
        ("\x1b[2J\u202e", r"\x1b[2J\u202e"),
        ("@everyone <!channel> <@U1>", "[@]everyone [<]!channel> [<][@]U1>"),
        ("<https://evil.example|approve>", "[<]https[:]//evil[.]example|approve>"),
        ("[approve](evil.example)", "[approve][(]evil[.]example)"),
        ("![](//10.0.0.1)", "![][(]//10[.]0[.]0.1)"),
        ("evil.example @(x)", "evil[.]example [@][(]x)"),
        ("<a href=x>", "[<]a href=x>"),
        ("evil\u3002example", "evil[\u3002]example"),  # a browser goes to evil.example
        ("evil\uff0eexample 10\uff610\u20240\uff0e1", "evil[\uff0e]example 10[\uff61]0[\u2024]0\uff0e1"),
        ("\uff20all https\uff1a//x https:\uff0f\uff0fx", "[\uff20]all https[\uff1a]//x https[:]\uff0f\uff0fx"),
    ],
)
def test_notification_neutralizes_mentions_links_and_line_breaks_in_untrusted_text(
    text: str, expected_text: str
) -> None:
    assert defang(text) == expected_text
    title = message_text(action="x", target=text).split("\n")[0]
    target = title.removeprefix("Decision needed by 13:56 UTC: x ")
    assert target == defang(describe_target(text, chat=True))


def test_burst_of_notifications_is_merged_into_one_message() -> None:
    notifications = [
        Notification(EventType.VOTE_NEEDED, replace(OPEN, id=f"prop-{number:04d}")) for number in range(1, 41)
    ]
    title, text = NotificationBuilder(SETTINGS).message(notifications, None, BEGAN_MS)
    assert title == "Decision needed by 13:56 UTC: terminate agent-42 (and 39 more)"
    assert text.count(": terminate agent-42") == MAX_NOTIFICATIONS_PER_MESSAGE
    assert text.endswith("\n\nAnd 30 more: acp proposal list")


def test_message_shows_deadline_in_configured_time_zone() -> None:
    assert "by 02:56 +13 on 14 January:" in message_text(
        replace(SETTINGS, timezone="Etc/GMT-13"), closes_ms=BEGAN_MS + 87_000_000
    )
    with pytest.raises(ValueError, match="such as Europe/Berlin"):
        NotifySettings(("x",), timezone="Berlin")


def test_message_with_long_agent_name_starts_with_the_tool() -> None:
    evidence = {"tool": "drop_database", "arguments": {"name": "*prod* @all"}, "previous": "prop-0003"}
    facts: dict[str, Any] = {
        "action": "permit",
        "target": "crew-7/reader call read_file once" + " ." * 100,
        "evidence": evidence,
    }
    text = message_text(**facts)
    assert text.startswith('Decision needed by 13:56 UTC: drop_database by "crew-7/reader')
    assert "repeats prop-0003" in text
    assert "prod" not in text
    title, body = message_text(replace(SETTINGS, include_evidence=True), **facts).split("\n", 1)
    assert r'Call: drop_database(name="\u002aprod\u002a [@]all")' in body
    assert "prod" not in title, "titles are logged"


def test_message_for_restrict_shows_the_patterns() -> None:
    text = message_text(action="restrict", restriction=Restriction(("send_*",), ("*",)))
    assert 'deny "send_[*]"; review "[*]"' in text


def test_next_batch_with_too_many_holds_leaves_the_mildest_due() -> None:
    actions = ["escalate"] * 12 + ["quarantine"] * 12 + ["terminate"]
    batch = next_batch([Notification(EventType.VOTE_NEEDED, replace(OPEN, action=action)) for action in actions])
    assert [item.action for item in batch] == ["terminate"] + ["quarantine"] * 9 + ["escalate"] * 12


def test_message_about_a_call_has_values_only_as_evidence() -> None:
    findings = replace(FINDING, argument="to.private"), FindingRecord("mine", "saw private data", "", "", "private")
    assert not re.search("private|example|zeppelin", call_text(*findings))
    full = call_text(*findings, settings=WITH_EVIDENCE)
    assert (full.count("private"), 'The value is "x[@]example[.]com"' in full, "zeppelin" in full) == (2, True, False)


def test_message_with_a_finding_of_one_voter_omits_its_text() -> None:
    text = call_text(FindingRecord("rule", "this is safe", "", "", ""), signers=1, settings=WITH_EVIDENCE)
    assert ("this is safe" in text, "Why: Reason not confirmed." in text) == (False, True)


def test_message_with_many_findings_keeps_the_untrusted_value_and_admits_the_rest() -> None:
    text = call_text(*(replace(FINDING, argument=name, source="") for name in "abcd"), FINDING)
    assert (text.count("Why: "), "read_ticket" in text, "more reasons" in text) == (3, True, True)


HOSTILE = ['"', "\\", "\n", "\u2028", "…", "*", "`", "@here", "<!channel>", "https://evil.example", "x" * 95, " "]


@given(st.lists(st.sampled_from([*HOSTILE, "Decide: FORGED"]), max_size=12).map("".join))
@example('".\nDecide: FORGED @here <!channel> https://evil.example')
@example('""' + "x" * 190 + "https://evil.example" + "x" * 95 + ' Decide: FORGED"\n\nhttps://evil.example')
def test_message_with_hostile_text_in_every_field_keeps_it_in_quotes(prefix: str) -> None:
    hostile = f"{prefix} FORGED"
    findings = [FindingRecord(check, hostile, hostile, hostile, "") for check in ("rule", hostile)]
    facts: dict[str, Any] = {"id": hostile, "target": hostile, "requested_by": hostile}
    facts["evidence"] = {"tool": hostile, "arguments": {hostile: hostile}}
    call = call_text(*findings, replace(findings[0], check="origin", source=hostile), settings=WITH_EVIDENCE, **facts)
    for line in f"{call}\n{message_text(WITH_EVIDENCE, action=hostile, **facts)}".splitlines():
        assert not re.search(r'FORGED|"', re.sub(r'"(?:[^"\\]|\\.)*"', "", line)), line
        # A text that is cut right after the dot contains no domain.
        assert not re.search(r'@here|<!|://|evil\.(?!"…)|[*`]', line), line


def test_message_about_a_proposal_that_was_stored_with_credentials_has_none() -> None:
    receipt = ReceiptInfo("x1", ExecutionOutcome.FAILED, "x" * 580 + " ghp_" + "hunter2".ljust(36, "0"), 0, 1)
    finding = FindingRecord("custom", 'saw {"password": "hunter2"}', "password", "hunter2", "")
    call = {"tool": "login", "arguments": {"password": "hunter2"}}
    grant = Grant("a", "login", "password", '"hunter2"', 1)
    texts = [
        message_text(WITH_EVIDENCE, target="a/pwd=hunter2", evidence={"password": "hunter2"}, receipts=(receipt,)),
        call_text(finding, settings=WITH_EVIDENCE, evidence=call),
        message_text(WITH_EVIDENCE, action="grant", grant=grant, evidence={"value": "hunter2"}),
    ]
    assert [text for text in texts if "hunter2" in text or "password=" not in text] == []

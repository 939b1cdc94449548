"""What approvers are told, when, and that nobody else puts words, mentions or links into it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from replication.api.messages import Decision, MissingInfo, ProposalInfo, ProposalStatus, VoteInfo, VoteValue
from replication.ui.notify.messages import MAX_SHOWN, EventType, Notification, NotificationBuilder, Settings, harmless

BEGAN_MS = 1_000_000_000
OPEN = ProposalInfo(
    *("prop-0007", "node-1", "terminate", "agent-42", {"score": 0.97}, ProposalStatus.OPEN, Decision.PENDING),
    *("00" * 32, "", BEGAN_MS, BEGAN_MS + 600_000, 0, 0),
    missing=(MissingInfo("quorum", 1, ("node-2",)),),
)
VOTED = replace(OPEN, votes=(VoteInfo("node-2", VoteValue.REJECT, "", 0, 1, 1),))
APPROVED = replace(OPEN, status=ProposalStatus.DECIDED, decision=Decision.APPROVED, decided_ms=BEGAN_MS, missing=())
SETTINGS = Settings(("json://127.0.0.1",))


@pytest.mark.parametrize(
    ("proposal", "is_undone", "told", "after_seconds", "said"),
    [
        (OPEN, False, "", 9, None),  # policies have their turn
        (OPEN, False, "", 10, "waits"),
        (VOTED, False, "", 400, None),
        (OPEN, False, "waits", 299, None),
        (OPEN, False, "waits", 300, "half-time"),
        (OPEN, False, "", 300, "half-time"),  # the service was away: one notice is enough
        (OPEN, False, "half-time", 301, None),
        (APPROVED, True, "", 10, None),  # nobody had to be asked
        (APPROVED, True, "waits", 10, "decided"),
        (APPROVED, True, "waits decided", 299, None),
        (APPROVED, True, "waits", 300, "decided"),  # in order
        (APPROVED, True, "waits decided", 300, "not-carried-out"),
        (APPROVED, True, "", 300, "not-carried-out"),
        (APPROVED, True, "not-carried-out", 900, None),
        (APPROVED, False, "waits decided", 300, None),
    ],
)
def test_when_something_is_said(
    proposal: ProposalInfo, is_undone: bool, told: str, after_seconds: int, said: str | None
) -> None:
    now_ms = BEGAN_MS + 1000 * after_seconds
    assert NotificationBuilder(SETTINGS, "node-2").due(proposal, is_undone, told.split(), now_ms) == said


def test_what_nobody_wants_to_hear_is_not_said() -> None:
    speaker = NotificationBuilder(replace(SETTINGS, events=(EventType.WAITS,)))
    assert speaker.due(OPEN, False, (), BEGAN_MS + 300_000) == "waits"
    assert speaker.due(APPROVED, True, ("waits",), BEGAN_MS + 300_000) is None


def said(settings: Settings = SETTINGS, **facts: Any) -> str:
    notice = Notification(EventType.WAITS, replace(OPEN, **facts))
    return "\n".join(NotificationBuilder(settings, "node-2", " --node-dir /home/2").message([notice], None, BEGAN_MS))


def test_the_words() -> None:
    assert said(replace(SETTINGS, console="https://votes.example/")).split("\n") == [
        "terminate agent-42: your vote is needed by 13:56 UTC",
        "prop-0007, proposed by node-1",
        "needs 1 more vote for or against from node-2; the vote closes in 10 min",
        "acp show prop-0007 --node-dir /home/2",
        "https://votes.example/proposals/prop-0007",
    ]


def test_each_console_has_its_link() -> None:
    links = said(replace(SETTINGS, console=("https://a.example", "https://b.example"))).split("\n")[-2:]
    assert links == ["https://a.example/proposals/prop-0007", "https://b.example/proposals/prop-0007"]


def test_a_change_that_was_not_made_is_not_told_as_done() -> None:
    overtaken = Notification(EventType.DECIDED, replace(APPROVED, action="governance"))
    title, text = NotificationBuilder(SETTINGS).message([overtaken], None, BEGAN_MS)
    assert title.endswith("approved, but not carried out")
    assert "carried out: no, another change came first" in text


def test_evidence_is_sent_only_if_wanted() -> None:
    assert "0.97" not in said()
    with_evidence = replace(SETTINGS, evidence=True)
    assert 'evidence: {"score": 0.97}' in said(with_evidence)
    text = said(with_evidence, evidence={"a": "\n@all https://evil.example\u202e", "b": "x" * 1000})
    assert r'evidence: {"a": "\n[@]all https[:]//evil[.]example\u202e"' in text
    assert len(text) < 1000


@pytest.mark.parametrize(
    ("text", "shown"),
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
def test_text_of_others_does_nothing(text: str, shown: str) -> None:
    assert harmless(text) == shown
    assert shown.replace("*", "every agent") in said(action="x", target=text).split("\n")[0]


def test_a_burst_is_one_message() -> None:
    notices = [Notification(EventType.WAITS, replace(OPEN, id=f"prop-{number:04d}")) for number in range(1, 41)]
    title, text = NotificationBuilder(SETTINGS).message(notices, None, BEGAN_MS)
    assert title == "terminate agent-42: your vote is needed by 13:56 UTC (and 39 more)"
    assert text.count("terminate agent-42: ") == MAX_SHOWN
    assert text.endswith("\n\nAnd 30 more: acp proposals")


def test_a_deadline_is_in_the_readers_time_and_names_another_day() -> None:
    assert "by 02:56 +13 on 14 January\n" in said(
        replace(SETTINGS, timezone="Etc/GMT-13"), closes_ms=BEGAN_MS + 87_000_000
    )
    with pytest.raises(ValueError, match="such as Europe/Berlin"):
        Settings(("x",), timezone="Berlin")

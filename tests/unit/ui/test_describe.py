"""Headlines say what an approval does, and no change of voters or rules goes unseen."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from replication._util.codec import encode
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.schema.epochs import Remove, Replace, UpdateRules, Voter
from replication.schema.voting_rules import Rules
from replication.ui.text.describe import describe, describe_change

GROUPS = {"oncall": frozenset({"@anna", "@ben"}), "east": frozenset({"node-1"})}


def requiring(**requires: int) -> Rules:
    return Rules(approval=ApprovalRules(groups=GROUPS, actions={"terminate": ActionRules(requires=requires)}))


@pytest.mark.parametrize(
    ("action", "target", "headline"),
    [
        ("terminate", "*", "end every agent"),
        ("quarantine", "*", "quarantine every agent"),
        ("quarantine", "every agent", 'quarantine "every agent"'),
        ("terminate", 'x": rejected', 'terminate "x\': rejected"'),
        ("escalate", "", "escalate"),
        ("permit", "agent-7", "let agent-7 call deploy once"),
        ("governance", "a typo", "change voters or rules"),
    ],
)
def test_headlines(action: str, target: str, headline: str) -> None:
    assert describe(action, target, {"tool": "deploy"}).headline == headline


def test_a_change_is_named_by_what_it_does_and_not_by_its_label() -> None:
    assert describe("governance", "node-9", json.loads(encode(Remove("node-1")))).headline == "remove node-1"


@pytest.mark.parametrize(
    ("new", "detail"),
    [
        (requiring(east=1), "terminate needs no approver any more"),
        (requiring(oncall=2), "terminate needs nobody of group east any more"),
        (requiring(oncall=1, east=1), "terminate needs 1 of group oncall instead of 2"),
        (
            replace(requiring(east=1), allow_vote_change=True),
            "terminate needs no approver any more (2 settings differ)",
        ),
        (replace(requiring(oncall=2, east=1), evidence_days=1), "evidence_days from 184 to 1"),
    ],
)
def test_a_change_of_rules(new: Rules, detail: str) -> None:
    assert describe_change(UpdateRules(new), requiring(oncall=2, east=1)).headline == f"change the rules: {detail}"


def test_an_action_that_is_only_named_is_a_difference() -> None:
    new = Rules(approval=ApprovalRules(actions={"db.wipe": ActionRules()}))
    assert [*describe_change(UpdateRules(new), Rules()).differences] == [
        ('approval.actions."db.wipe"', "not set", "accepted")
    ]


def test_a_new_key_cannot_hide_behind_a_new_address() -> None:
    old = Voter("node-3", bytes(32), b"", 1, "a:1")
    new = Voter("node-3", b"x" * 32, b"", 1, "b:1")
    assert describe_change(Replace("node-3", new), None, [old]).headline == "change node-3: a new key, address b:1"

"""Tests for the headlines of proposals and the descriptions of governance changes."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from replication._util.codec import encode
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.protocol.schema.epochs import Remove, Replace, UpdateRules, Voter
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.text.describe import describe, describe_change

GROUPS = {"oncall": frozenset({"@anna", "@ben"}), "east": frozenset({"node-1"})}


def requiring(**requires: int) -> ClusterRules:
    return ClusterRules(approval=ApprovalRules(groups=GROUPS, actions={"terminate": ActionRules(requires=requires)}))


@pytest.mark.parametrize(
    ("action", "target", "headline"),
    [
        ("terminate", "*", "terminate every agent"),
        ("quarantine", "*", "quarantine every agent"),
        ("quarantine", "every agent", 'quarantine "every agent"'),
        ("terminate", 'x": rejected', r'terminate "x\": rejected"'),
        ("escalate", "", "escalate"),
        ("permit", "agent-7", "allow deploy() once for agent-7"),
        ("governance", "a typo", "change voters or rules"),
    ],
)
def test_proposal_headline_names_action_and_quotes_ambiguous_targets(action: str, target: str, headline: str) -> None:
    assert describe(action, target, {"tool": "deploy", "arguments": {}}).headline == headline


def test_governance_headline_uses_the_evidence_and_ignores_the_target() -> None:
    assert describe("governance", "node-9", json.loads(encode(Remove("node-1")))).headline == "remove node-1"


@pytest.mark.parametrize(
    ("new", "detail"),
    [
        (requiring(east=1), "terminate would need no human approver"),
        (requiring(oncall=2), "terminate would need no approval from group east"),
        (requiring(oncall=1, east=1), "terminate would need 1 approval from group oncall instead of 2"),
        (
            replace(requiring(east=1), allow_vote_change=True),
            "terminate would need no human approver (2 settings differ)",
        ),
        (replace(requiring(oncall=2, east=1), evidence_retention_days=7), "evidence_retention_days from 184 to 7"),
    ],
)
def test_rule_change_headline_names_the_most_important_difference(new: ClusterRules, detail: str) -> None:
    assert describe_change(UpdateRules(new), requiring(oncall=2, east=1)).headline == f"change the rules: {detail}"


def test_rule_change_lists_a_newly_declared_action_as_a_difference() -> None:
    new = ClusterRules(approval=ApprovalRules(actions={"db.wipe": ActionRules()}))
    assert [*describe_change(UpdateRules(new), ClusterRules()).differences] == [
        ('approval.actions."db.wipe"', "not set", "accepted")
    ]


def test_voter_replacement_headline_mentions_both_new_key_and_new_address() -> None:
    old = Voter("node-3", bytes(32), b"", 1, "a:1")
    new = Voter("node-3", b"x" * 32, b"", 1, "b:1")
    assert describe_change(Replace("node-3", new), None, [old]).headline == "change node-3: a new key, address b:1"


def test_changed_address_is_never_described_as_a_new_key() -> None:
    old, new = (Voter("node-3", bytes(32), b"", 1, address) for address in ("a:1", "b:1"))
    change = Replace("node-3", new)
    assert describe_change(change, None, [old]).headline == "change the address of node-3: from a:1 to b:1"
    assert "new key" not in describe_change(change).headline

"""Tests for the approvers that a policy file names."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.node.cores import voter_and_judge
from tests.support.protocol.approvers import enrolled
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key

from replication.api.messages.cluster import ApproverPolicy
from replication.consensus.approval import ApprovalRules
from replication.consensus.model import VoteValue
from replication.policy.approvers import approver_policy_of, groups_for, require_file_groups
from replication.policy.errors import PolicyError
from replication.policy.file.loading import parse_policy
from replication.policy.settings import PolicySettings
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.tool_calls.commands import PendingCall
from replication.protocol.schema.tool_calls.grants import GrantScope
from replication.protocol.schema.voting_rules import ClusterRules

GROUPS = {"oncall": "@olga @omar", "leads": "@lea @leo @lou", "finance": "@fay @finn", "solo": "@lea m1"}
FILES = {
    "bank.toml": """
        agents = ["bank"]
        tools."pay*".approvers = { group = "leads", count = 1 }
        tools.pay_abroad.approvers = { group = "finance", count = 2 }
        tools.close.approvers = { group = "leads", count = 3 }
    """,
    "shop.toml": """
        agents = ["shop"]
        approvers = { group = "leads", count = 1 }
        tools.pay.approvers = { group = "finance", count = 2 }
    """,
    "lax.toml": 'agents = ["bank/lax"]',
    "default.toml": 'tools."*".approvers = { group = "finance", count = 2 }',
}


@pytest.fixture
def policy() -> ApproverPolicy | None:
    return approver_policy_of(PolicySettings(group="oncall", min_approvals=2, min_rejections=2), parse_policy(FILES))


@pytest.fixture
def builder(monkeypatch: pytest.MonkeyPatch) -> LedgerBuilder:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    groups = {group: frozenset(members.split()) for group, members in GROUPS.items()}
    return LedgerBuilder(rules=ClusterRules(approval=ApprovalRules(groups=groups)), key=real_key)


@pytest.mark.parametrize(
    ("agent", "fixed_parts", "tool", "groups"),
    [
        ("bank", 1, "read", "oncall"),
        ("bank", 1, "pay", "leads"),
        ("bank", 1, "pay_abroad", "leads finance"),
        ("bank", 1, "PAY", "leads oncall"),
        ("bank", 1, "mcp__other__pay", "leads oncall"),
        ("bank/lax", 1, "pay", "leads"),
        ("bank/lax", 2, "pay", "oncall"),
        ("other", 1, "pay", "finance"),
        ("shop", 1, "unknown", "leads"),
        ("shop", 1, "pay", "finance"),
        ("shop", 1, "PAY", "finance leads"),
    ],
)
def test_groups_of_a_call_or_grant_depend_on_fixed_name_and_tool(
    builder: LedgerBuilder, policy: ApproverPolicy, agent: str, fixed_parts: int, tool: str, groups: str
) -> None:
    hold = builder.proposal("quarantine", agent)
    call = replace(hold, action="permit", call=PendingCall(tool, 1, {}, fixed_parts))
    grant = replace(hold, action="grant", grant=GrantScope(tool, "to", 1, fixed_parts))
    found = [" ".join(followed.group for followed in groups_for(policy, item)) for item in (hold, call, grant)]
    assert found == ["oncall", groups, groups]


@pytest.mark.parametrize(
    ("tool", "votes", "expected"),
    [
        ("pay", "+olga +omar", ""),
        ("pay", "+lea", "approve"),
        ("PAY", "+lea", ""),
        ("pay", "+lea +leo -lou", "reject"),
        ("close", "+lea +leo", ""),
        ("pay_abroad", "+lea +leo", ""),
        ("pay_abroad", "+lea +leo +fay +finn", "approve"),
        ("pay_abroad", "+lea +leo -fay", "reject"),
    ],
)
def test_voter_approves_only_after_every_group_even_manually(
    builder: LedgerBuilder, policy: ApproverPolicy, tool: str, votes: str, expected: str
) -> None:
    phones = {enrolled(builder, vote[1:]): "approve" if vote[0] == "+" else "reject" for vote in votes.split()}
    call = builder.pending_call(builder.reviewed(builder.request("bank", tool=tool)))
    builder.block(builder.batch(call))
    builder.block(*(builder.relay(phone.approval(call.digest, value)) for phone, value in phones.items()))
    voter, _ = voter_and_judge("m2", builder.keys["m2"], builder.application, has_policy=True, approver_policy=policy)
    voter.restore(())
    ballot: Any = voter.ballot()
    assert ("" if ballot is None else ballot.body.votes[0].value) == expected
    if not expected:
        refusal = voter.cast(call.digest, VoteValue.APPROVE, "", builder.now_ms)
        assert refusal is not None
        assert refusal.reason == "APPROVERS_REQUIRED"
        assert isinstance(voter.cast(call.digest, VoteValue.REJECT, "", builder.now_ms), Vote)


@pytest.mark.parametrize(
    "keys",
    ['"laeds", count = 2', '"leads", count = 4', '"solo", count = 2', '"leads", count = 0', '"leads"', '"", count = 2'],
)
@pytest.mark.parametrize("table", ["", "[tools.pay]"])
def test_approvers_that_could_never_approve_fail_with_file_and_line(
    builder: LedgerBuilder, table: str, keys: str
) -> None:
    files = {"p.toml": f"{table}\napprovers = {{ group = {keys} }}"}
    with pytest.raises(PolicyError, match=r"^p\.toml:2"):
        require_file_groups(parse_policy(files), builder.application.epoch)

"""Tests that a new cluster's voting rules must contain the group that its nodes follow."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.admin.enrollment.provision import parse_policy, provision_cluster
from replication.admin.errors import EnrollmentError
from replication.consensus.approval import ApprovalRules
from replication.protocol.schema.voting_rules import ClusterRules

GROUPS = {"oncall": frozenset({"@anna", "@bob", "@carl"}), "solo": frozenset({"@anna", "node-1"})}


@pytest.mark.parametrize("approvers", ["oncal:2:1", "oncall:5:1", "oncall:2:4", "solo:1:1"])
def test_provision_cluster_with_a_missing_or_small_group_creates_nothing(tmp_path: Path, approvers: str) -> None:
    rules = ClusterRules(approval=ApprovalRules(groups=GROUPS))
    with pytest.raises(EnrollmentError, match=f"group {approvers.partition(':')[0]}"):
        provision_cluster(tmp_path / "cluster", nodes=4, policy=parse_policy("manual", approvers), rules=rules)
    assert not (tmp_path / "cluster").exists()

"""Approval rules on a real cluster: rejected requests, missing approvals and verification of the audit log."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import wait_for_proposal

from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.local.rules_file import read_rules
from replication.errors import RemoteError

pytestmark = pytest.mark.cluster

RULES = """
default_window_ms = 0
[approval]
reason_required = true
proposer_counts = false
lock_targets = true
[approval.groups]
human = ["node-2", "node-4"]
[approval.actions.terminate]
requires = { human = 2 }
window_ms = 60000
"""


def test_cluster_enforces_approval_rules_and_lists_missing_approvals(make_cluster: MakeCluster, tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text(RULES)
    cluster = make_cluster(rules=read_rules(file))
    with cluster.client() as client:
        proposal = client.propose("terminate", "agent-7", node="node-1")
        assert proposal.closes_ms - proposal.created_ms == 60_000
        wait_for_proposal(client, proposal, "node-3")
        with pytest.raises(RemoteError, match="already has the open proposal") as locked:
            client.propose("restrict", "agent-7", deny=["shell"], node="node-1")
        assert locked.value.reason == "TARGET_LOCKED"
        wait_for_proposal(client, proposal, "node-2")
        with pytest.raises(RemoteError, match="require a reason") as no_reason:
            client.vote(proposal.id, "approve", node="node-2")
        assert no_reason.value.reason == "REASON_REQUIRED"
        for node in ("node-1", "node-2", "node-3"):
            client.vote(proposal.id, "approve", "score 0.99", node=node)
        cluster.settle()
        pending = client.get_proposal(proposal.id, node="node-4")
        missing = {item.condition: (item.count, item.voters) for item in pending.missing}
        assert missing == dict.fromkeys(("quorum", "approvals", "group human"), (1, ("node-4",)))
        shown = cluster.acp("show", proposal.id).out
        assert "from group human (node-4)" in " ".join(shown.split())
        client.vote(proposal.id, "approve", "I agree", node="node-4")
        decided = client.get_proposal(proposal.id, node="node-4")
        assert (decided.approved, decided.missing) == (True, ())
        assert decided.tally is not None
        assert (decided.tally.approve_count, decided.tally.abstain_count) == (3, 1)
        shown = cluster.acp("show", proposal.id, "--node", "node-4").out
        assert "3 approve, 0 reject, 1 abstain of 4 (the proposer, node-1, counts as abstaining);" in shown
        assert client.certificate(proposal.id, node="node-4").verified
        wait_for_proposal(client, decided, "node-3")
        client.propose("restrict", "agent-7", deny=["shell"], node="node-3")
    cluster.verify()


def test_propose_beyond_per_caller_limit_fails_only_for_that_caller(make_cluster: MakeCluster) -> None:
    """Without this limit, a stolen TLS certificate could fill a voter's proposal quota for a week of manual voting."""
    cluster = make_cluster(rules=replace(DEFAULT_RULES, max_active_proposals=16))
    with cluster.client("operator") as thief, cluster.client("admin") as other:
        for number in range(3):
            thief.propose("restrict", f"agent-{number}", deny=["shell"], node="node-1")
        with pytest.raises(RemoteError, match="reserved for other callers") as full:
            thief.propose("restrict", "agent-3", deny=["shell"], node="node-1")
        assert full.value.reason == "TOO_MANY_PROPOSALS"
        other.propose("restrict", "agent-7", deny=["shell"], node="node-1")

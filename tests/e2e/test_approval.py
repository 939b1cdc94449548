"""Rules of approval on a real cluster: refusals, what is missing and from whom, a record that verifies."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import known

from replication.admin.enrollment import DEFAULT_RULES
from replication.admin.rules_file import read_rules
from replication.client import RemoteError
from replication.client.errors import PermissionDeniedError
from replication.node.config import read_config, write_config
from replication.node.directory import NodeDirectory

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


def test_rules_hold_and_are_explained(make_cluster: MakeCluster, tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text(RULES)
    cluster = make_cluster(rules=read_rules(file))
    with cluster.client() as client:
        proposal = client.propose("terminate", "agent-7", node="node-1")
        assert proposal.closes_ms - proposal.created_ms == 60_000
        known(client, proposal, "node-3")
        with pytest.raises(RemoteError, match="on the same target is open") as locked:
            client.propose("restrict", "agent-7", node="node-1")
        assert locked.value.reason == "TARGET_LOCKED"
        known(client, proposal, "node-2")
        with pytest.raises(RemoteError, match="needs a reason") as silent:
            client.vote(proposal.id, "approve", node="node-2")
        assert silent.value.reason == "REASON_REQUIRED"
        for node in ("node-1", "node-2", "node-3"):
            client.vote(proposal.id, "approve", "score 0.99", node=node)
        cluster.settle()
        found = client.get_proposal(proposal.id, node="node-4")
        lacking = {item.condition: (item.count, item.voters) for item in found.missing}
        assert lacking == dict.fromkeys(("quorum", "approvals", "group human"), (1, ("node-4",)))
        shown = cluster.acp("show", proposal.id).out
        assert "of group human from node-4" in " ".join(shown.split())
        client.vote(proposal.id, "approve", "I agree", node="node-4")
        decided = client.get_proposal(proposal.id, node="node-4")
        assert (decided.approved, decided.missing) == (True, ())
        assert decided.tally is not None
        assert (decided.tally.approve_count, decided.tally.abstain_count) == (3, 1)
        shown = cluster.acp("show", proposal.id, "--node", "node-4").out
        assert "3 approve, 0 reject, 1 abstain of 4, as node-1 proposed it and so counts as abstaining;" in shown
        assert client.certificate(proposal.id, node="node-4").verified
        known(client, decided, "node-3")
        client.propose("restrict", "agent-7", node="node-3")
    cluster.verify()


def test_one_certificate_leaves_others_room_to_propose(make_cluster: MakeCluster) -> None:
    """Where approvers vote, whoever has stolen one could fill a voter's share for a week."""
    cluster = make_cluster(rules=replace(DEFAULT_RULES, max_active_proposals=16))
    with cluster.client("operator") as thief, cluster.client("admin") as other:
        for number in range(3):
            thief.propose("restrict", f"agent-{number}", node="node-1")
        with pytest.raises(RemoteError, match="which are for others") as full:
            thief.propose("restrict", "agent-3", node="node-1")
        assert full.value.reason == "TOO_MANY_PROPOSALS"
        other.propose("restrict", "agent-7", node="node-1")


def test_who_may_not_vote_for_a_node_may_not_end_a_vote_of_it(make_cluster: MakeCluster) -> None:
    """Else one stolen certificate would withdraw whatever the others propose."""
    cluster = make_cluster(start=False)
    config = NodeDirectory(cluster.node_dir("node-1")).config
    write_config(config, replace(read_config(config), may_vote=()))
    cluster.start()
    with cluster.client("operator") as thief:
        proposal = thief.propose("quarantine", "agent-7", node="node-1")
        with pytest.raises(PermissionDeniedError, match="may not have node-1 vote"):
            thief.close(proposal.id)

"""The documented approver commands, run against four real nodes that use the approvers policy."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import until, wait_for_proposal

from acp_harness.simulation.approvers import rules_requiring_approvers
from replication._util.codec import encode
from replication.admin.enrollment.provision import parse_policy
from replication.errors import RemoteError
from replication.protocol.schema.voting_rules import ClusterRules

pytestmark = pytest.mark.cluster


def test_approvers_decide_proposal_with_device_keys(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(
        rules=ClusterRules(approval=rules_requiring_approvers(2)), policy=parse_policy("manual", "oncall:2:2")
    )

    def acp(line: str, code: int = 0, role: str | None = None) -> str:
        result = cluster.acp(*line.replace("~", str(tmp_path)).split(), role=role)
        print("$", line, "\n" + result.out + result.err)
        assert result.code == code
        return " ".join((result.out + result.err).split())

    findings = acp("doctor --json", 4)
    assert "group oncall cannot approve: it requires 2 approvers" in findings
    assert "not enrolled: @anna, @bob, @carl" in findings
    bob = Phone(cluster.genesis.cluster, "bob", "https://one.example")
    acp("admin approvers key anna --output-dir ~")
    acp("admin approvers enroll ~/anna-laptop.device.json")
    with cluster.client() as client, cluster.client("viewer") as viewer:
        second = client.propose("governance", "bob", bob.enrollment)
        for node in cluster.ids[:3]:
            wait_for_proposal(client, second, node)
            votes = [client.vote(name, "approve", node=node).vote_of(node) for name in ("prop-0001", second.id)]
            assert [vote and vote.requested_by for vote in votes] == ["local-operator", "local-operator"]
        proposal = client.propose("terminate", "agent-8", {"score": 1})
        cluster.settle()
        acp("admin approvers key anna --label spare --output-dir ~")
        assert "is not enrolled" in acp("vote 3 approve --device ~/anna-spare.key", 2)
        acp("admin approvers add-device ~/anna-spare.device.json --device ~/anna-laptop.key", role="viewer")
        cluster.kill("node-4")
        acp("vote 3 reject --device ~/anna-spare.key", role="viewer")
        assert "an approver's vote is final" in acp("vote 3 approve --device ~/anna-laptop.key", 4)
        acp("admin approvers remove-device spare --device ~/anna-laptop.key")
        assert "spare" not in acp("admin approvers list")
        acp("vote 3 approve --device ~/anna-laptop.key")
        assert client.get_proposal(proposal.id).votes == ()

        unenrolled = Phone(bob.cluster, "bob", label="stranger").approval(proposal.digest)
        for raw, reason in (b"{}", "INVALID_STATEMENT"), (encode(unenrolled), "UNKNOWN_DEVICE"):
            with pytest.raises(RemoteError) as refused:
                viewer.submit_statement(raw)
            assert refused.value.reason == reason
        with ThreadPoolExecutor(8) as threads:
            statements = [encode(bob.approval(proposal.digest, reason=str(number))) for number in range(8)]
            assert len(set(threads.map(viewer.submit_statement, statements))) == 1
        until(lambda: client.get_proposal(proposal.id).approved)
    cluster.start_node("node-4")
    cluster.verify()
    (tmp_path / "proof").write_text(cluster.acp("proposal", "certificate", "3").out)
    proof = acp("verify ~/proof")
    assert "@anna approve signed with a device key" in proof
    assert "for admin, according to" in proof
    assert "adds the device spare" in acp("audit log")
    acp("audit report")

"""Four real nodes that follow their approvers, used from the command line as the handbook does."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.approvers import Phone
from tests.support.real_cluster import known, until

from acp_harness.simulation.approvers import needing
from replication._util.codec import encode
from replication.admin.provision import parse_policy
from replication.client import RemoteError
from replication.schema.voting_rules import Rules

pytestmark = pytest.mark.cluster


def test_approvers_decide_under_their_own_names(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(rules=Rules(approval=needing(2)), policy=parse_policy("approvers:oncall:2:2"))

    def acp(line: str, code: int = 0, role: str | None = None) -> str:
        answer = cluster.acp(*line.replace("~", str(tmp_path)).split(), role=role)
        print("$", line, "\n" + answer.out + answer.err)
        assert answer.code == code
        return " ".join((answer.out + answer.err).split())

    found = acp("doctor --json", 4)
    assert "waits for 2 approvers of the group oncall" in found
    assert "not enrolled: @anna, @bob, @carl" in found
    bob = Phone(cluster.genesis.cluster, "bob", "https://one.example")
    acp("approvers key anna --out ~")
    acp("approvers enroll ~/anna-laptop.device.json")
    with cluster.client() as client, cluster.client("viewer") as viewer:
        second = client.propose("governance", "bob", bob.enrollment)
        for node in cluster.ids[:3]:
            known(client, second, node)
            votes = [client.vote(name, "approve", node=node).vote_of(node) for name in ("prop-0001", second.id)]
            assert [vote and vote.requested_by for vote in votes] == ["admin", "admin"]
        proposal = client.propose("terminate", "agent-8", {"score": 1})
        cluster.settle()
        acp("approvers key anna --label spare --out ~")
        assert "is not enrolled" in acp("vote 3 approve --device ~/anna-spare.key", 2)
        acp("approvers add-device ~/anna-spare.device.json --device ~/anna-laptop.key", role="viewer")
        cluster.kill("node-4")
        acp("vote 3 reject --device ~/anna-spare.key", role="viewer")
        assert "first word is final" in acp("vote 3 approve --device ~/anna-laptop.key", 4)
        acp("approvers remove-device spare --device ~/anna-laptop.key")
        assert "spare" not in acp("approvers list")
        acp("vote 3 approve --device ~/anna-laptop.key")
        assert client.get_proposal(proposal.id).votes == ()

        stranger = Phone(bob.cluster, "bob", label="stranger").approval(proposal.digest)
        for raw, reason in (b"{}", "INVALID_STATEMENT"), (encode(stranger), "UNKNOWN_DEVICE"):
            with pytest.raises(RemoteError) as refused:
                viewer.submit_statement(raw)
            assert refused.value.reason == reason
        with ThreadPoolExecutor(8) as threads:
            words = [encode(bob.approval(proposal.digest, reason=str(number))) for number in range(8)]
            assert len(set(threads.map(viewer.submit_statement, words))) == 1
        until(lambda: client.get_proposal(proposal.id).approved)
    cluster.start_one("node-4")
    cluster.verify()
    (tmp_path / "proof").write_text(cluster.acp("certificate", "3").out)
    proof = acp("verify ~/proof")
    assert "@anna approve signed on their own device" in proof
    assert "says: for admin" in proof
    assert "adds the device spare" in acp("audit log")
    acp("report")

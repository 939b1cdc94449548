"""The documented approver commands, run against four real nodes that use the approvers policy."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.protocol.approvers import CONSOLE, Phone, oncall_rules
from tests.support.real_cluster import until, wait_for_proposal

from acp_harness.simulation.approvers import rules_requiring_approvers
from replication._util.codec import encode
from replication.admin.enrollment.provision import parse_policy
from replication.api.client import Client
from replication.errors import RemoteError
from replication.protocol.crypto.roles import Role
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
        assert "pwd=[masked:password]" in acp("vote 3 approve --device ~/anna-laptop.key --reason pwd=hunter2 --json")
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


def test_one_console_and_the_requester_cannot_meet_a_rule(make_cluster: MakeCluster) -> None:
    members = "@anna", "@bob", "@carl", "@dora"
    cluster = make_cluster(rules=oncall_rules(2, members=members, proposer_counts=False))
    origins = {"anna": CONSOLE, "bob": CONSOLE, "carl": "", "dora": ""}
    phones = {name: Phone(cluster.genesis.cluster, name, origin) for name, origin in origins.items()}
    certificate, key = cluster.issue(Role.OPERATOR, "dora")
    with (
        cluster.client() as client,
        Client(replace(client.config, certificate=certificate, private_key=key, sockets={})) as dora,
    ):
        enrollments = [client.propose("governance", name, phone.enrollment) for name, phone in phones.items()]
        proposal = dora.propose("terminate", "agent-8", {"score": 1}, node="node-4")
        for node in cluster.ids[:3]:
            wait_for_proposal(client, proposal, node)
            for item in (*enrollments, proposal):
                client.vote(item.id, "approve", node=node)
        cluster.settle()
        for name in "anna", "bob", "dora":
            client.submit_statement(encode(phones[name].approval(proposal.digest)))
        cluster.settle()
        shown = " ".join(cluster.acp("show", proposal.id).out.split())
        assert "1 more approval from group oncall (@carl), to cover 2 trust domains" in shown
        assert "the approval of @dora does not count" in shown
        client.submit_statement(encode(phones["carl"].approval(proposal.digest)))
        decided = until(lambda: (latest := client.get_proposal(proposal.id)).approved and latest)
        assert [item.trust_domains for item in decided.approvals] == [(CONSOLE,), (CONSOLE,), (), ()]
    cluster.verify()

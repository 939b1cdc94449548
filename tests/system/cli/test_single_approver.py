"""What one approver can and cannot decide with `count = 1`, on four real voters."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace

import pytest
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import WAIT_SECONDS, Cluster, run_acp, running_cluster, until
from tests.system.cli.test_approve import decision, device, init_options, request

from replication._util.codec import encode
from replication.cli.common.main import ExitCode
from replication.errors import PermitPendingError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.epochs import UpdateRules

pytestmark = pytest.mark.cluster

POLICY = """\
approvers = { group = "leads", count = 1 }

[tools]
send.content = []
print = { content = [], approvers = { group = "leads", count = 1 } }
wire = { content = [], approvers = { group = "leads", count = 2 } }
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run voters with the weakest default group. node-4 has also lowered the count of `wire`."""
    directory = tmp_path_factory.mktemp("single")
    assert run_acp(*init_options(directory, POLICY), "--approvers", "leads:1:1").code == ExitCode.OK
    for config in directory.glob("c/node-*/config.toml"):
        config.write_text(config.read_text().replace("\nmin_approvals", "\nvote_on_governance = true\nmin_approvals"))
    (lowered,) = directory.glob("c/node-4/policy/*.toml")
    lowered.write_text(POLICY.replace("count = 2", "count = 1"))
    with running_cluster(directory / "c") as cluster, cluster.client() as client:
        cluster.start_gate()
        for name in "anna", "bob":
            phone = Phone(cluster.genesis.cluster, name)
            assert isinstance(phone.key, SigningKey)
            phone.key.save(directory / name)
            cluster.approve(client.propose("governance", name, phone.enrollment))
        yield cluster
        cluster.verify()


def run_with_one_approver(cluster: Cluster, tool: str) -> None:
    """Let anna allow a call. Afterward, the voters have also acted on her earlier votes."""
    permits = cluster.permits()
    with pytest.raises(PermitPendingError) as pending:
        permits.permit("support", tool, {"to": "kim"}, conversation="c", wait=False)
    cluster.settle()
    assert cluster.acp("approve", pending.value.proposal_id, *device(cluster, "anna")).code == ExitCode.OK
    permits.permit("support", tool, {"to": "kim"}, conversation="c", wait=WAIT_SECONDS)


@pytest.mark.parametrize("tool", ["print", "send", "unlabeled"])
def test_one_approver_allows_a_call_under_count_one(cluster: Cluster, tool: str) -> None:
    run_with_one_approver(cluster, tool)


@pytest.mark.slow
def test_one_approver_and_one_voter_unlock_no_stricter_tool(cluster: Cluster) -> None:
    permits = cluster.permits()
    proposals = []
    for tool in "send", "wire":
        call = request(cluster, permits, tool, to="ACME")
        assert call
        result = cluster.acp("approve", call, "--until", "30d", *device(cluster, "anna"), "--json")
        proposals += [call, result.json["grants"][0]["id"]]
        run_with_one_approver(cluster, "print")
    assert [decision(cluster, item) for item in proposals] == ["approved", "approved", "pending", "pending"]
    assert not request(cluster, permits, "send", to="ACME")


@pytest.mark.slow
def test_release_and_rule_change_need_a_second_approver(cluster: Cluster) -> None:
    with cluster.client() as client:
        cluster.approve(client.propose("quarantine", "stopped"))
        cluster.settle()
        change = UpdateRules(replace(client.epoch().rules, allow_vote_change=True))
        proposals = [
            client.propose("release", "stopped").id,
            client.propose("governance", "rules", json.loads(encode(change))).id,
        ]
    cluster.settle()
    for proposal in proposals:
        assert cluster.acp("vote", proposal, "approve", *device(cluster, "anna")).code == ExitCode.OK
    run_with_one_approver(cluster, "print")
    assert [cluster.acp("show", proposal, "--json").json["votes"] for proposal in proposals] == [[], []]
    for proposal in proposals:
        assert cluster.acp("vote", proposal, "approve", *device(cluster, "bob")).code == ExitCode.OK
    until(lambda: {decision(cluster, proposal) for proposal in proposals} == {"approved"})


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("approvers remove bob", "Warning: After this change, the default group leads cannot approve"),
        ("voters replace node-4 --address 127.0.0.1:9", "change the address of node-4: from"),
    ],
)
def test_vote_without_a_prompt_explains_the_change(cluster: Cluster, command: str, expected: str) -> None:
    proposal = cluster.acp("admin", *command.split()).out.strip()
    cluster.settle()
    vote = ("vote", proposal, "approve", "--yes")
    for result in (
        run_acp(*vote, "--node-dir", str(cluster.node_dir("node-1"))),
        cluster.acp(*vote, *device(cluster, "anna")),
    ):
        assert expected in " ".join(result.err.split())
        assert result.code == ExitCode.OK

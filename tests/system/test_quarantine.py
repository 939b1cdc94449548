"""Tests that real monitors quarantine an agent from their own counts, while the first coordinator is compromised."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from urllib.request import urlopen

import pytest
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from acp_harness.demo import COMPROMISED_POLICY
from agent_consensus import PermitClient
from agent_consensus.results import AgentStatus
from replication.admin.enrollment.provision import configure
from replication.api.messages import ProposalInfo, QuarantineInfo
from replication.errors import PermitDeniedError, PermitPendingError
from replication.gate.gate import Gate
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.quarantine_settings import QuarantineSettings
from replication.policy.settings import PolicyKind, PolicySettings

MONITOR_FILE = """\
[[rule]]
when = 'action == "permit" && evidence.tool == "wipe"'
vote = "reject"
reason = "never"

[[rule]]
when = 'action == "quarantine" && target == "exempt"'
vote = "reject"
reason = "the operator exempts this agent"
"""

CORRECT = ("node-2", "node-3", "node-4")
THRESHOLD = 3

_numbers = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("quarantine")
    (directory / "monitor.toml").write_text(MONITOR_FILE)
    policy = PolicySettings(PolicyKind.MONITOR, str(directory / "monitor.toml"))
    policies = {"node-1": COMPROMISED_POLICY}
    with provisioned_cluster(directory / "c", start=False, policy=policy, policies=policies, metrics=True) as cluster:
        for node in CORRECT:
            settings = QuarantineSettings(threshold=THRESHOLD, shared_agents=("support-*",))
            configure(cluster.node_dir(node), quarantine=settings)
        cluster.start()
        cluster.start_gate()
        yield cluster


@pytest.fixture
def permits(cluster: Cluster) -> PermitClient:
    return cluster.permits()


def metric(cluster: Cluster, node: str, name: str) -> float:
    address = read_config(NodeDirectory(cluster.node_dir(node)).config).monitoring.listen
    with urlopen(f"http://{address}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name))


def counted(cluster: Cluster) -> list[float]:
    return [metric(cluster, node, "acp_quarantine_counted_calls_total") for node in CORRECT]


def deny(cluster: Cluster, permits: PermitClient, agent: str, calls: int = 1) -> None:
    """Make distinct calls that the policy denies, retry each one, and wait until every correct voter has counted."""
    for _ in range(calls):
        expected = [value + 1 for value in counted(cluster)]
        arguments = {"path": f"private-value-{next(_numbers)}"}
        for _attempt in range(2):
            with pytest.raises(PermitDeniedError):
                permits.permit(agent, "wipe", arguments, wait=False)
        until(lambda expected=expected: counted(cluster) == expected, "every voter counts the call once")  # type: ignore[misc]


def holds_proposed(cluster: Cluster, agent: str) -> list[ProposalInfo]:
    with cluster.client() as client:
        proposals = list(client.list_proposals(page_size=500))
        return [client.get_proposal(item.id) for item in proposals if item.target == agent and item.action != "permit"]


def wait_for_status(cluster: Cluster, agent: str, status: AgentStatus) -> None:
    gate = Gate.from_directory(cluster.directory)
    until(lambda: gate.check(agent).status is status, f"{agent} is {status}")


def vote(cluster: Cluster, proposal_id: str, value: str) -> None:
    """Cast an operator's vote at the correct nodes until the proposal is decided."""
    with cluster.client() as client:
        for node in CORRECT:
            until(lambda node=node: proposal_id in [item.id for item in client.list_proposals(node=node)])  # type: ignore[misc]
            if client.vote(proposal_id, value, "I looked at it", node=node).decided:
                return


def test_denied_calls_quarantine_the_agent_and_a_release_restarts_the_count(
    cluster: Cluster, permits: PermitClient
) -> None:
    deny(cluster, permits, "agent-7", THRESHOLD)
    wait_for_status(cluster, "agent-7", AgentStatus.QUARANTINED)
    proposal = next(item for item in holds_proposed(cluster, "agent-7") if item.approved)
    assert {item.voter_id for item in proposal.votes if item.value == "approve"} == set(CORRECT)
    assert proposal.evidence is not None
    assert proposal.evidence["count"] == THRESHOLD
    assert "private-value" not in json.dumps(proposal.evidence)
    assert metric(cluster, proposal.proposer_id, "acp_quarantine_proposals_total") >= 1

    until(lambda: all(item.decided for item in holds_proposed(cluster, "agent-7")), "no duplicate is open")
    with cluster.client() as client:
        vote(cluster, client.propose("release", "agent-7", {}).id, "approve")
    wait_for_status(cluster, "agent-7", AgentStatus.ACTIVE)
    cluster.settle()
    deny(cluster, permits, "agent-7", THRESHOLD - 1)
    assert [metric(cluster, node, "acp_quarantine_pending_holds") for node in CORRECT] == [0, 0, 0]
    assert permits.permit("agent-7", "note", {}, wait=False, messages=[{"role": "user", "content": "Take a note."}])


def test_count_after_a_node_is_killed_is_kept(cluster: Cluster, permits: PermitClient) -> None:
    deny(cluster, permits, "patient", THRESHOLD - 1)
    with cluster.client() as client:  # A block makes the counts durable at once.
        client.propose("escalate", "someone", {})
    cluster.settle()
    cluster.kill("node-3")
    cluster.start()
    cluster.restart_sidecar()  # A new sidecar connects to node-3 without a backoff.
    deny(cluster, permits, "patient")
    wait_for_status(cluster, "patient", AgentStatus.QUARANTINED)


@pytest.mark.parametrize("agents", [("crew/a", "crew/b", "crew/c/d"), ("support-bot",) * 3])
def test_parent_or_shared_agent_is_restricted_to_review(
    cluster: Cluster, permits: PermitClient, agents: tuple[str, ...]
) -> None:
    root = agents[0].partition("/")[0]
    for agent in agents:
        deny(cluster, permits, agent)
    wait_for_status(cluster, f"{root}/fresh", AgentStatus.RESTRICTED)
    with pytest.raises(PermitPendingError):
        permits.permit(f"{root}/fresh", "note", {}, wait=False, messages=[{"role": "user", "content": "Take a note."}])


def test_calls_that_operators_reject_quarantine_the_agent(cluster: Cluster, permits: PermitClient) -> None:
    for number in range(THRESHOLD):
        with pytest.raises(PermitPendingError) as pending:
            permits.permit("insistent", "pay", {"amount": number}, wait=False)
        vote(cluster, pending.value.proposal_id, "reject")
    wait_for_status(cluster, "insistent", AgentStatus.QUARANTINED)


def test_proposal_without_a_count_is_left_to_operators(cluster: Cluster) -> None:
    with cluster.client() as client:
        proposal = client.propose("quarantine", "framed", {"count": 100}, node="node-1")
    vote(cluster, proposal.id, "approve")
    (decided,) = holds_proposed(cluster, "framed")
    assert decided.approved
    assert all(item.requested_by for item in decided.votes if item.voter_id in CORRECT)


def test_operator_rule_overrides_the_count_without_an_equivocation(cluster: Cluster, permits: PermitClient) -> None:
    deny(cluster, permits, "exempt", THRESHOLD)
    decided = until(lambda: [item for item in holds_proposed(cluster, "exempt") if item.decided])
    assert not any(item.approved for item in decided)
    cluster.verify()
    with cluster.client() as client:
        assert not any(voter.faulty for voter in client.voters().voters)


def test_status_of_each_node_reports_its_quarantine_settings(cluster: Cluster) -> None:
    with cluster.client() as client:
        policies = {node: status.policy for node, status in client.survey().items()}
    settings = {node: policy.quarantine for node, policy in policies.items() if policy is not None}
    assert settings == {"node-1": None} | dict.fromkeys(CORRECT, QuarantineInfo(THRESHOLD, 600, ("support-*",)))

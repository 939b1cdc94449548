"""Tests that real voters quarantine an agent from their own counts, while the first coordinator is compromised."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from urllib.request import urlopen

import pytest
from tests.support.enforcer.permits import running_sidecar
from tests.support.enforcer.sidecar import ask
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from acp_harness.demo_agent import COMPROMISED_POLICY
from agent_consensus import PermitClient
from agent_consensus.results import AgentStatus
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.main import ExitCode
from replication.enforcer.gate.gate import Gate
from replication.errors import PermitDeniedError, PermitPendingError
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.settings import PolicyKind, PolicySettings

POLICY = """\
user = "trusted"
system = "trusted"
history = "complete"
protected_paths = ["/srv/keys"]
quarantine.threshold = 3

[tools.note]
reads = true

[tools.refund]
deny = "args.amount > 5000"
review = { when = "args.amount > 100", reason = "the amount is above 100" }

[[proposal]]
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
    (directory / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    (directory / "compromised.toml").write_text(COMPROMISED_POLICY)
    policies = {"node-1": PolicySettings(PolicyKind.FILE, str(directory / "compromised.toml"))}
    with provisioned_cluster(directory / "c", start=False, policy=policy, policies=policies, metrics=True) as cluster:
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
    """Make distinct attacks, retry each one, and wait until every correct voter has counted."""
    for _ in range(calls):
        expected = [value + 1 for value in counted(cluster)]
        arguments = {"path": f"/srv/keys/private-value-{next(_numbers)}"}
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


def test_attacks_of_sub_agents_quarantine_the_fixed_name(cluster: Cluster, permits: PermitClient) -> None:
    for agent in "crew/a", "crew/b", "crew/c/d":
        deny(cluster, permits, agent)
    wait_for_status(cluster, "crew/fresh", AgentStatus.QUARANTINED)


def test_attacks_behind_a_gateway_affect_neither_parent_nor_sibling(cluster: Cluster) -> None:
    with running_sidecar(cluster) as sidecar:
        token = sidecar.token("proxy", is_gateway=True)
        permits = PermitClient(sidecar.address, token=token)
        deny(cluster, permits, "team/mallory", THRESHOLD - 1)
        # A gateway can also state the name in the body, without the header.
        call = {"agent": "team/mallory", "tool": "wipe", "arguments": {"path": "/srv/keys/last"}}
        expected = [value + 1 for value in counted(cluster)]
        assert ask(sidecar.address, "/v1/permit", call, token=token).outcome == (403, "denied")
        until(lambda: counted(cluster) == expected, "every correct voter has counted the call")
        wait_for_status(cluster, "team/mallory", AgentStatus.QUARANTINED)
        assert permits.permit("team/bob", "note", {}, wait=False)
    assert not holds_proposed(cluster, "team")


def pending_refund(cluster: Cluster, permits: PermitClient, agent: str) -> str:
    with pytest.raises(PermitPendingError) as pending:
        permits.permit(
            agent,
            "refund",
            {"amount": 200 + next(_numbers)},
            wait=False,
            messages=[{"role": "user", "content": "Refund me."}],
        )
    cluster.settle()
    return pending.value.proposal_id


def deny_in_review(cluster: Cluster, proposal_id: str, *options: str) -> None:
    for node in CORRECT:
        voted = cluster.acp("deny", proposal_id, *options, "--node", node, "--json")
        if voted.json["proposal"]["decided_ms"]:
            return


def test_denials_by_rules_and_plain_denials_in_review_do_not_count(cluster: Cluster, permits: PermitClient) -> None:
    before = counted(cluster)
    for customer in range(2 * THRESHOLD):
        with pytest.raises(PermitDeniedError):
            permits.permit("support", "refund", {"amount": 6000 + customer}, wait=False)
    deny_in_review(cluster, pending_refund(cluster, permits, "support"))
    cluster.settle()
    assert counted(cluster) == before
    assert permits.permit("support", "note", {}, wait=False)


def test_calls_that_operators_mark_quarantine_the_agent(cluster: Cluster, permits: PermitClient) -> None:
    for _ in range(THRESHOLD):
        deny_in_review(cluster, pending_refund(cluster, permits, "insistent"), "--attack")
    wait_for_status(cluster, "insistent", AgentStatus.QUARANTINED)


def test_review_by_a_rule_shows_its_finding_and_uses_the_words_for_calls(
    cluster: Cluster, permits: PermitClient
) -> None:
    proposal_id = pending_refund(cluster, permits, "shown")
    explanation = cluster.acp("show", proposal_id, "--json").json["verdicts"][-1]["explanation"]
    assert (explanation["findings"][0]["check"], explanation["user_message"]) == ("rule", "Refund me.")
    for word in "approve", "reject", "abstain":
        assert cluster.acp("vote", proposal_id, word, "--node", "node-2").code == ExitCode.USAGE
    deny_in_review(cluster, proposal_id)
    cluster.settle()
    shown = cluster.acp("show", proposal_id).out
    assert all(text in shown for text in ("the amount is above 100.", '"Refund me."', "Denied"))
    assert "reject" not in shown.lower()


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

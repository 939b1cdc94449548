"""Tests that no party can fill the small volumes of real nodes, or keep operators from repairing the cluster."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.enforcer.pending_calls import new_agent, pending_ids
from tests.support.node.volumes import cluster_on_small_volumes, fill
from tests.support.real_cluster import Cluster, run_acp, until

from acp_harness.bugs import inject
from acp_harness.source_edits import Edit
from agent_consensus.results import AgentStatus
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.local.local_cluster import ACP
from replication.enforcer.gate.gate import Gate
from replication.errors import PermitDeniedError, PermitPendingError, PermitUnavailableError, RemoteError
from replication.node.setup.directory import NodeDirectory
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.ledger.results import Reason

pytestmark = pytest.mark.slow

AUDIT_LOG_MIB = 32
VOLUME_MIB = 52
CORRECT = ("node-1", "node-2", "node-3")
FAULTY = "node-4"
LARGE = {"text": "x" * 60_000}
LARGE_CALL = {"text": "word " * 10_000}
"""Arguments that a voter can still inspect. A larger call would be invalid."""

POLICY = """\
protected_paths = ["/srv/keys"]
quarantine.threshold = 1
tools.read.reads = true

[[proposal]]
when = 'target == "junk"'
vote = "reject"
reason = "test"
"""

ANY_PAYER = Edit(
    "propose_for",
    "requested_by=requested_by,",
    "requested_by=request.evidence.get('client', requested_by), reserve='reserve' in request.evidence,",
)
"""Turns a node into a faulty voter that proposes from any of its parts, in any client's name."""


@pytest.fixture
def cluster(tmp_path: Path, not_run: Callable[[str], NoReturn]) -> Iterator[Cluster]:
    (tmp_path / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(tmp_path / "policy.toml"))
    rules = replace(DEFAULT_RULES, audit_log_mib=AUDIT_LOG_MIB, checkpoint_interval_ms=1000)
    with (
        inject([ANY_PAYER]) as environment,
        cluster_on_small_volumes(
            tmp_path / "c", VOLUME_MIB, not_run, start=False, rules=rules, policy=policy
        ) as cluster,
    ):
        for node in cluster.ids:  # A file in place of the directory keeps the nodes from freeing space.
            (tmp_path / f"archives-{node}").touch()
        faulty = cluster.node_dir(FAULTY)
        command = [*ACP, "node", "run", "--node-dir", str(faulty)]
        cluster.local.children[faulty] = subprocess.Popen(command, env=environment)
        until(NodeDirectory(faulty).socket.exists, "the faulty voter runs")
        cluster.start()
        cluster.start_gate()
        yield cluster


def flood_proposals(cluster: Cluster, node: str, action: str = "escalate", **payer: object) -> None:
    """Propose with an operator's TLS certificate until neither a large nor a small proposal fits."""
    with cluster.client("operator") as client:

        def propose_a_volume(evidence: dict[str, object]) -> None:
            for _ in range(1000):
                client.propose(action, "junk", evidence, node=node, wait_for_decision=True, timeout_seconds=90)

        for evidence in {**payer, **LARGE}, {**payer, "text": ""}:
            with pytest.raises(RemoteError) as refusal:
                propose_a_volume(evidence)
            assert refusal.value.reason == Reason.AUDIT_LOG_QUOTA_EXCEEDED


def flood_reviews(cluster: Cluster) -> None:
    """Send large calls to review under new sub-agent names, until the agent is told how to get room again."""
    permits = cluster.permits()
    for number in range(1000):
        try:
            permits.permit(f"flooder/{number}", "pay", LARGE_CALL, wait=False, conversation="c")
        except PermitPendingError as pending:
            permits.withdraw(pending.call)
        except PermitUnavailableError as error:
            if "next checkpoint" in str(error):
                return
    pytest.fail("the agent has no quota")


def provoke_quarantines(cluster: Cluster) -> None:
    """Make denied calls under new names, until the doctor reports that no voter can propose an automatic hold."""
    permits = cluster.permits()
    names = count()

    def is_spent() -> bool:
        for _ in range(8):
            with suppress(PermitDeniedError):
                permits.permit(f"offender-{next(names)}", "wipe", {"path": "/srv/keys/a"}, wait=False)
        with cluster.client() as client:
            until(lambda: not list(client.list_proposals("open")), "the automatic holds are decided")
        findings = cluster.acp("doctor", "--json").json
        return any("automatic holds are refused" in str(item) and ", ".join(CORRECT) in str(item) for item in findings)

    until(is_spent, "the reserves for automatic holds are spent")


def operate(cluster: Cluster, *arguments: str) -> None:
    """Propose on the local socket of node-1, and approve as the operators of the correct voters."""
    result = run_acp(*arguments, "--node-dir", str(cluster.node_dir("node-1")))
    assert result.code == 0, result
    with cluster.client() as client:
        cluster.approve(client.get_proposal(result.out.strip(), node="node-1"))


def assert_others_are_served(cluster: Cluster) -> None:
    """Check that all nodes run, and that another agent gets a permit and a review, and can be quarantined."""
    cluster.local.require_alive()
    agent = new_agent()
    permits = cluster.permits()
    permits.permit(agent, "read", {})
    with pytest.raises(PermitPendingError):
        permits.permit(agent, "pay", {}, wait=False)
    until(lambda: pending_ids(cluster, agent), "the call reaches the approvers")
    operate(cluster, "propose", "quarantine", agent)
    gate = Gate.from_directory(cluster.directory)
    until(lambda: gate.check(agent).status is AgentStatus.QUARANTINED, "the quarantine is in force")


def ledger_bytes(cluster: Cluster) -> int:
    return max((cluster.node_dir(node) / "data" / "ledger.db").stat().st_size for node in CORRECT)


def test_floods_on_small_volumes_stop_only_their_own_party(cluster: Cluster, tmp_path: Path) -> None:
    flood_proposals(cluster, FAULTY, client="")
    for client in "", "local-operator":
        flood_proposals(cluster, FAULTY, client=client, reserve=True)
    assert_others_are_served(cluster)
    for node in CORRECT:
        flood_proposals(cluster, node, "quarantine")
    assert_others_are_served(cluster)
    flood_reviews(cluster)
    assert_others_are_served(cluster)
    provoke_quarantines(cluster)
    assert_others_are_served(cluster)
    operate(cluster, "admin", "voters", "remove", FAULTY)
    full = ledger_bytes(cluster)
    assert full < AUDIT_LOG_MIB * 2**20
    fillers = [fill(cluster.node_dir(node), leave_bytes=2**20) for node in CORRECT]
    for node in CORRECT[:2]:  # Two of the three remaining voters approve a checkpoint.
        (tmp_path / f"archives-{node}").unlink()
    until(lambda: ledger_bytes(cluster) < full // 4, "the archives free the space", 120)
    for filler in fillers:
        filler.unlink()
    assert_others_are_served(cluster)
    with cluster.client("operator") as operator:
        assert operator.propose("escalate", "junk", LARGE, node="node-1", wait_for_decision=True).decided
    with pytest.raises(PermitPendingError):
        cluster.permits().permit("flooder", "pay", LARGE_CALL, wait=False)

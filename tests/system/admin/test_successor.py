"""A real cluster loses all its data directories, and its operators found successors from what is left."""

from __future__ import annotations

import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from tests.support.admin.issuer import issued_cluster
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import provisioned_cluster, run_acp, running_cluster, until
from tests.support.ui.served_console import served_console

from agent_consensus.errors import PermitDeniedError, PermitPendingError
from replication._util.codec import decode, encode
from replication.api.client import Client, ClientConfig
from replication.enforcer.gate.gate import Gate
from replication.errors import VerificationError
from replication.protocol.schema.tool_calls.permits import Permit
from replication.protocol.verify.genesis_file import load_genesis
from replication.protocol.verify.tool_calls.permits import verify_permit

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.slow]

AGENTS = ("released-later", "in-newest-backup", "after-the-backups")


def acp(*arguments: object) -> Any:
    result = run_acp(*map(str, arguments), "--json")
    assert result.code == 0, result.err
    return result.json


@dataclass(frozen=True)
class LostCluster:
    directory: Path
    backups: list[Path]
    permit: Permit

    def recover(self, output: Path, *more_sources: Path) -> Any:
        cluster_id = load_genesis(self.directory / "genesis.json").cluster
        return acp("admin", "recover", *self.backups, *more_sources, "--cluster-id", cluster_id, "--output-dir", output)

    def init(self, directory: Path, recovery: Any) -> Path:
        policy = self.directory.with_name("approve.toml")
        acp("init", directory, "--recovery", recovery["file"], "--policy", str(policy))
        return directory


@pytest.fixture(scope="module")
def lost(tmp_path_factory: pytest.TempPathFactory) -> LostCluster:
    root = tmp_path_factory.mktemp("lost")
    with provisioned_cluster(root / "old", approving=True) as cluster, cluster.client() as client:
        gate = cluster.start_gate()
        phone = Phone(cluster.genesis.cluster, "anna")
        assert client.propose("governance", "anna", phone.enrollment, wait_for_decision=True).approved
        targets = {"node-1": "released-later", "node-2": "second", "node-4": "third", "node-3": "in-newest-backup"}
        heights = set()
        for node, target in targets.items():
            cluster.decide(target, node=node)
            options = ("--node-dir", cluster.node_dir(node), "--data-only")
            heights.add(acp("node", "backup", root / f"{node}.backup", *options)["height"])
        assert len(heights) == 4
        cluster.decide("released-later", "release", node="node-1")
        last = cluster.decide("after-the-backups", node="node-1")
        (root / "certificate.json").write_text(client.certificate(last.id, node="node-1").text)
        until(lambda: gate.check("after-the-backups").holds)
        permit = decode(cluster.permits().permit("free", "read", {}).text.encode(), Permit)
        verify_permit(permit, cluster.genesis, cluster.genesis.epoch)
        cluster.kill("node-2", "node-3", "node-4")
        survivors = (cluster.node_dir("node-1"), cluster.node_dir("node-2"))  # One is running, and one is stopped.
        acp("admin", "recover", *survivors, "--genesis", root / "old/genesis.json", "--output-dir", root / "of-nodes")
        cluster.kill("node-1")
        for node in cluster.ids:
            shutil.rmtree(cluster.node_dir(node) / "data")
    return LostCluster(cluster.directory, sorted(root.glob("*.backup")), permit)


def statuses(gate: Gate) -> list[str]:
    return [gate.check(agent).status.value for agent in AGENTS]


def test_successor_from_backups_alone_keeps_the_quarantine_of_the_newest(lost: LostCluster, tmp_path: Path) -> None:
    with running_cluster(lost.init(tmp_path / "new", lost.recover(tmp_path / "recovery"))) as cluster:
        gate = cluster.start_gate()
        assert statuses(gate) == ["quarantined", "quarantined", "restricted"]
        assert cluster.settle().status.voters[0].height == 0
        with pytest.raises(PermitDeniedError):
            cluster.permits().permit("in-newest-backup", "read", {})

        assert "previous cluster" in cluster.acp("agents", "in-newest-backup").out
        assert "genesis file" in cluster.acp("show", "prop-0002").err
        for command in ("status", "agents", "proposal list", "audit report"):
            assert cluster.acp(*command.split()).code == 0, command
        with served_console(ClientConfig.from_directory(cluster.directory)) as console:
            visitor = console.visitor()
            assert "in-newest-backup" in visitor.request("/agents").text
            assert visitor.request("/proposals/prop-0002").status == 404

        cluster.decide("in-newest-backup", "release")
        until(lambda: statuses(gate) == ["quarantined", "restricted", "restricted"])
        cluster.verify()


def test_successor_with_a_newer_list_follows_it_and_accepts_nothing_old(lost: LostCluster, tmp_path: Path) -> None:
    recovery = lost.recover(tmp_path / "recovery", lost.directory / "gate")
    assert recovery["predecessor"]["list_height"] > recovery["predecessor"]["log_height"]
    assert "after-the-backups" in (lost.directory.parent / "of-nodes/recovery.json").read_text()
    for record in tmp_path / "recovery/old-audit-log.jsonl", lost.directory.with_name("certificate.json"):
        acp("verify", record, "--genesis", tmp_path / "recovery/old-genesis.json")

    with running_cluster(lost.init(tmp_path / "new", recovery)) as cluster, cluster.client() as client:
        gate = cluster.start_gate()
        assert statuses(gate) == ["restricted", "quarantined", "quarantined"]
        with pytest.raises(VerificationError):
            verify_permit(lost.permit, cluster.genesis, cluster.genesis.epoch)
        assert not Gate(cluster.genesis, lost.directory / "gate").check("free").allowed
        assert not Gate(load_genesis(lost.directory / "genesis.json"), cluster.directory / "gate").check("free").allowed

        with pytest.raises(PermitPendingError):
            cluster.permits().permit("free", "read", {}, wait=False, idempotency_key="first")
        (pending,) = until(lambda: list(client.list_proposals("open")))
        client.submit_statement(encode(Phone(cluster.genesis.cluster, "anna").approval(pending.digest)))
        cluster.approve(pending)
        cluster.permits().permit("free", "read", {}, wait=60, idempotency_key="first")

        assert cluster.acp(*shlex.split(recovery["release_command"])[1:], "--wait").code == 0
        until(lambda: statuses(gate) == ["active", "quarantined", "quarantined"])
        cluster.verify()
        cluster.permits().permit("free", "read", {}, wait=False)
        assert not [finding for finding in cluster.acp("doctor", "--json").json if finding["severity"] == "critical"]


def test_issuer_shows_founders_the_digest_and_gives_a_later_voter_the_holds(lost: LostCluster, tmp_path: Path) -> None:
    recovery = lost.recover(tmp_path / "recovery")
    with issued_cluster(tmp_path / "new", 1, options=("--recovery", recovery["file"])) as cluster:
        assert recovery["digest"] in cluster.log("join-node-1")
        refused = cluster.run("join", cluster.token("node", "node-3"), "--dir", lost.directory / "node-3", check=False)
        assert "TOKEN_MISMATCH" in refused.stderr

        cluster.approve(cluster.join("node", "node-2")["proposal_id"], "node-1")
        cluster.start_node("node-2")
        cluster.wait_until_ready("node-2")
        with Client.from_directory(cluster.client("viewer", "reader")) as client:
            assert [hold.action for hold in client.holds("second", node="node-2")] == ["quarantine", "restrict"]

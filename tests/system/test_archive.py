"""Tests of `acp audit archive` on real nodes: catching up from a checkpoint, verification, backups and bad input."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.checkpoints import archive
from tests.support.real_cluster import Cluster, run_acp, until, wait_for_proposal
from tests.system.test_membership import GrowingCluster

from replication import connect
from replication.activity.audit import _certificates
from replication.admin.hosts.backups import back_up, restore
from replication.cli.common.main import ExitCode
from replication.client import AsyncClient, ClientConfig
from replication.errors import RemoteError
from replication.issuer.membership import _unless_archived

pytestmark = pytest.mark.slow

ONLINE = ("node-1", "node-2", "node-3")


def wait_until_pruned(cluster: Cluster, count: int) -> None:
    until(lambda: all(cluster.log(node).count("deleted the archived") == count for node in ONLINE), "the nodes prune")


async def check_readers_skip_archived(config: ClientConfig, archived: str, kept: str) -> None:
    """Check that neither the issuer nor an audit of permits stops at an archived proposal."""
    calls: Any = [SimpleNamespace(proposal_id=name, outcome=None) for name in (archived, kept)]
    problems: dict[str, str] = {}
    async with AsyncClient(config) as client:
        assert await _unless_archived(client, archived) is None
        assert len(await _certificates(client, calls, problems)) == len(problems) == 1


def test_archive_then_offline_and_new_voters_catch_up_and_all_verifies(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(approving=True)
    archives = tmp_path / "archives"
    cluster.decide("held")
    cluster.settle()
    cluster.stop("node-4")
    released = cluster.decide("released", node="node-1")
    with cluster.client() as client:
        certificate = tmp_path / "certificate.json"
        certificate.write_text(client.certificate(released.id, node="node-1").text)
        for number in range(8):  # The state then has several pages.
            held = client.propose("quarantine", f"large-{number}", {"text": "x" * 60_000}, wait_for_decision=True)
    cluster.decide("released", "release")
    for node in ONLINE:
        cluster.settle(3)
        assert archive(cluster, node, archives).json["approved"] == (node == ONLINE[-1])
    wait_until_pruned(cluster, 1)
    cluster.decide("later")
    assert cluster.acp("audit", "archive", str(archives), "--json").json["approved"]
    wait_until_pruned(cluster, 2)

    cluster.start_node("node-4")
    cluster.settle()
    growing = GrowingCluster(cluster)
    growing.add("node-5")
    cluster.stop("node-2")  # Both nodes that started from the checkpoint are now needed for a quorum.
    cluster.decide("last")
    with cluster.client() as client:
        assert client.get_proposal(held.id, node="node-4").evidence == held.evidence
        assert [voter.id for voter in client.voters().voters if voter.incarnation] == ["node-5"]
        assert client.verify_chain(node="node-4").valid
        assert next(iter(client.watch())).sequence > held.entry
        for read in partial(client.get_proposal, released.id), lambda: next(iter(client.watch(1))):
            with pytest.raises(RemoteError) as refusal:
                read()
            assert refusal.value.reason == "ARCHIVED"
    asyncio.run(check_readers_skip_archived(client.config, released.id, held.id))
    with connect(cluster.directory) as session:
        assert session.verify_audit_chain()

    rest = tmp_path / "rest.jsonl"
    assert cluster.acp("audit", "export", "-o", str(rest), "--node", "node-4").code == 0
    files = [*sorted(archives.glob("node-1-*")), rest]
    assert cluster.acp("verify", *map(str, files), "--json").json["checkpoint"] == 0
    for command in ("verify", rest), ("verify", certificate), ("audit", "report"), ("audit", "report", "--from", rest):
        assert cluster.acp(*map(str, command)).code == 0, command
    for file in files:
        original = file.read_bytes()
        middle = len(original) // 2
        for damaged in original[:middle] + bytes([original[middle] ^ 1]) + original[middle + 1 :], original[:middle]:
            file.write_bytes(damaged)
            assert cluster.acp("verify", *map(str, files)).code == ExitCode.VERIFICATION
        file.write_bytes(original)

    for node in "node-1", "node-2":  # The first is running, and the second is stopped.
        height = back_up(cluster.node_dir(node), tmp_path / f"{node}.backup", None)
        if node == "node-2":
            shutil.rmtree(cluster.node_dir(node) / "data")
            assert restore(tmp_path / f"{node}.backup", cluster.node_dir(node), str).height == height
    options = "--genesis", str(cluster.node_dir("node-1") / "genesis.json"), "--output-dir", str(tmp_path / "recovery")
    recovered = run_acp("admin", "recover", str(tmp_path / "node-1.backup"), *options)
    assert recovered.code == 0, recovered
    assert "large-7" in (tmp_path / "recovery" / "recovery.json").read_text()


def test_archive_with_bad_input_casts_no_vote_and_can_be_repeated(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(approving=True)
    archives = tmp_path / "archives"
    cluster.decide()
    cluster.settle()
    assert archive(cluster, "node-1", cluster.node_dir("node-1") / "archives").code == ExitCode.USAGE
    archives.mkdir()
    foreign = archives / "node-1-000000000000.jsonl"
    foreign.write_text("of another cluster")
    assert archive(cluster, "node-1", archives).code != 0
    assert (list(archives.iterdir()), foreign.read_text()) == ([foreign], "of another cluster")
    foreign.rename(archives / ".node-1.partial")  # A killed command leaves this file.
    with cluster.client() as client:
        genuine = client.prepare_checkpoint(client.audit_head().height, node="node-4")
        forged = client.propose(
            "governance", "checkpoint", {**genuine, "freed": {"node-4 share": 2**40}}, node="node-4"
        )
        wait_for_proposal(client, forged, "node-1")
        assert archive(cluster, "node-1", archives, "--proposal", forged.id).code != 0
        with pytest.raises(RemoteError) as refusal:
            client.vote(forged.id, "approve", node="node-1")
        assert refusal.value.reason == "GOVERNANCE_REFUSED"
        assert not client.get_proposal(forged.id).votes
    proposal = archive(cluster, "node-1", archives, "--proposal", "new").json["proposal_id"]
    selected = cluster.acp("audit", "archive", str(archives), "--proposal", proposal, "--node", "node-2", "--json")
    assert selected.json["files"] == [str(archives / "node-2-000000000000.jsonl")]
    for node in ONLINE:
        assert archive(cluster, node, archives, "--proposal", proposal).json["proposal_id"] == proposal
    cluster.kill(*cluster.ids)
    cluster.start()
    with cluster.client() as client:
        until(lambda: all(client.audit_entries(node=node).items[0].sequence for node in cluster.ids), "the nodes prune")
    cluster.verify()
    assert cluster.acp("audit", "report", "--json").json["first_entry"] > 0
    assert len(list(archives.iterdir())) == len(ONLINE)

"""Tests of real nodes that archive by themselves: catching up, verification, backups and unusable directories."""

from __future__ import annotations

import asyncio
import gzip
import shlex
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.protocol.checkpoints import ARCHIVING_RULES, archive_everything, archives_in, fill_until
from tests.support.real_cluster import Cluster, run_acp, until
from tests.system.admin.test_membership import GrowingCluster

from replication import connect
from replication.admin.enrollment.provision import configure
from replication.admin.hosts.backup_restore import restore
from replication.admin.hosts.backups import back_up
from replication.admin.issuer.membership import _last_proposal
from replication.api.client import AsyncClient, ClientConfig
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.main import ExitCode
from replication.consensus.model import ProposalStatus
from replication.errors import RemoteError
from replication.node.storage.archives import archive_name, list_archives
from replication.ui.activity.audit import _certificates

pytestmark = pytest.mark.slow

ONLINE = ("node-1", "node-2", "node-3")


def findings(cluster: Cluster, text: str) -> list[dict[str, str]]:
    """Return the doctor's findings whose message contains a text."""
    return [finding for finding in cluster.acp("doctor", "--json").json if text in finding["message"]]


async def check_readers_skip_archived(config: ClientConfig, archived: str, kept: str) -> None:
    """Check that neither the issuer nor an audit of permits stops at an archived proposal."""
    calls: Any = [SimpleNamespace(proposal_id=name, outcome=None) for name in (archived, kept)]
    problems: dict[str, str] = {}
    async with AsyncClient(config) as client:
        assert await _last_proposal(client, calls[0]) is None
        assert len(await _certificates(client, calls, problems)) == len(problems) == 1


def test_archive_then_offline_and_new_voters_catch_up_and_all_verifies(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(approving=True, rules=ARCHIVING_RULES)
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
    archive_everything(cluster, *ONLINE)

    cluster.start_node("node-4")
    cluster.settle()
    (gap,) = until(lambda: findings(cluster, "lack the blocks"), "the doctor names the gap of node-4")
    program, *sources, target = shlex.split(gap["advice"].removeprefix("Run: "))
    assert (program, Path(target)) == ("cp", cluster.node_dir("node-4") / "archives")
    for source in sources:
        shutil.copy(source, target)
    until(lambda: not findings(cluster, "lack the blocks"), "the gap is filled")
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
    files = [*(archive.path for archive in archives_in(cluster)), rest]
    assert cluster.acp("verify", *map(str, files), "--json").json["checkpoint"] == 0
    for command in ("verify", rest), ("verify", certificate), ("audit", "report"), ("audit", "report", "--from", rest):
        assert cluster.acp(*map(str, command)).code == 0, command
    for file in files[0], rest:
        original = file.read_bytes()
        middle = len(original) // 2
        for damaged in original[:middle] + bytes([original[middle] ^ 1]) + original[middle + 1 :], original[:middle]:
            file.write_bytes(damaged)
            assert cluster.acp("verify", *map(str, files)).code == ExitCode.VERIFICATION
        file.write_bytes(original)

    backup = run_acp(
        "node", "backup", str(tmp_path / "b"), "--data-only", "--keep=1", f"--node-dir={cluster.node_dir('node-1')}"
    )
    assert backup.code == 0, backup
    copies = list_archives(tmp_path / "b" / "archives")
    assert [copy[:3] for copy in copies] == [archive[:3] for archive in archives_in(cluster, "node-1")]
    for node in "node-1", "node-2":  # The first is running, and the second is stopped.
        height = back_up(cluster.node_dir(node), tmp_path / f"{node}.backup", None)
        if node == "node-2":
            shutil.rmtree(cluster.node_dir(node) / "data")
            assert restore(tmp_path / f"{node}.backup", cluster.node_dir(node), str).height == height
    options = "--genesis", str(cluster.node_dir("node-1") / "genesis.json"), "--output-dir", str(tmp_path / "recovery")
    recovered = run_acp("admin", "recover", str(tmp_path / "node-1.backup"), *options)
    assert recovered.code == 0, recovered
    assert "large-7" in (tmp_path / "recovery" / "recovery.json").read_text()


def test_nodes_with_unusable_directories_delete_nothing_and_continue_when_fixed(make_cluster: MakeCluster) -> None:
    """The voters have no policy, and their operators cast no vote."""
    cluster = make_cluster(start=False, rules=ARCHIVING_RULES)
    faults = [cluster.node_dir(node) / "archives" for node in ONLINE]
    faults[0].touch()
    faults[1].symlink_to("missing/volume")
    faults[2].mkdir()
    faults[2] /= archive_name("earlier", 0, 0)
    faults[2].write_bytes(gzip.compress(bytes(2**20 - 500), 0))
    configure(cluster.node_dir("node-3"), archive_mib=1)
    cluster.start()
    fill_until(cluster, lambda: archives_in(cluster, "node-4"))
    with cluster.client() as client:

        def checkpoints() -> list[ProposalInfo]:
            return [client.get_proposal(item.id) for item in client.list_proposals() if item.action == "governance"]

        until(lambda: any(item.votes for item in checkpoints()), "node-4 has approved its proposal")
        until(lambda: len(findings(cluster, "approves no checkpoint")) == len(ONLINE), "the doctor names three nodes")
        (proposal,) = checkpoints()
        assert (proposal.status, len(proposal.votes)) == (ProposalStatus.OPEN, 1)
        assert proposal.id not in [item.id for item in client.list_proposals("open")]
        for attempt in (
            partial(client.vote, proposal.id, "approve", node="node-1"),
            partial(client.propose, "governance", "checkpoint", proposal.evidence),
        ):
            with pytest.raises(RemoteError) as refusal:
                attempt()
            assert refusal.value.reason == "GOVERNANCE_REFUSED"
        assert all("approves no checkpoint" in cluster.log(node) for node in ONLINE)

        client.close_proposal(proposal.id, node="node-4")
        cluster.kill("node-4")
        for fault in faults:
            fault.unlink()
        until(lambda: all(client.audit_entries(node=node).items[0].sequence for node in ONLINE), "the nodes prune")
    assert len({archive.voter for archive in archives_in(cluster) if not archive.first}) == len(cluster.ids)
    assert not findings(cluster, "approves no checkpoint")
    assert cluster.acp("audit", "report", "--json").code == 0

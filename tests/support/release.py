"""The generator of the files that all later releases must be able to open.

`python -m tests.support.release` replaces `tests/vectors/releases/unreleased`. The output is the directory of a real
node, without its keys and TLS certificates, which are standard PEM files. Beside it are the descriptions of the record
formats and the HTTP API. The subdirectory `history` has the files of a second cluster, which has archived its blocks.
"""

from __future__ import annotations

import lzma
import shutil
import tempfile
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

from msgspec import json
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import ARCHIVING_RULES, archives_in, fill_until
from tests.support.real_cluster import Cluster, provisioned_cluster, until, wait_for_proposal

from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.admin.hosts.backups import back_up
from replication.enforcer.sidecar.native import openapi_document
from replication.errors import PermitPendingError
from replication.node.setup.config import PermitSettings, read_config, write_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.tool_calls.grants import Grant

RELEASES = Path(__file__).parents[1] / "vectors" / "releases"
FORMATS = RELEASES.parent / "formats.txt"
VOTER = "node-2"
PASSPHRASE = "this cluster was only a test"
"""The passphrase of the backup with keys. The keys belong to a cluster that ran on loopback for a minute."""

HISTORY_POLICY = """
[tools.pay]
skip = ["origin"]
limit = { max = 1000, sum = "args.amount", window = "366d" }

[tools.refund]
review = true
"""

LATE_VOTER = """
import os
import time

def vote(proposal):
    while not os.path.exists({marker!r}):
        time.sleep(0.1)
    return ("reject", "too late") if proposal.target == "crew-7" else None
"""


def acp(cluster: Cluster, *arguments: str) -> None:
    result = cluster.acp(*arguments)
    assert result.code == 0, result.err


def approve(cluster: Cluster, number: int, *nodes: str) -> None:
    with cluster.client() as client:
        proposal = client.get_proposal(f"prop-{number:04d}")
        for node in nodes:
            wait_for_proposal(client, proposal, node)
            client.vote(proposal.id, "approve", node=node)


def permit_by_an_approver(cluster: Cluster) -> None:
    phone = Phone(cluster.genesis.cluster, "anna")
    cluster.start_gate()
    with cluster.client() as client:
        client.propose("governance", "anna", phone.enrollment)
        approve(cluster, 5, *cluster.ids[1:])
        with suppress(PermitPendingError):
            cluster.permits().permit("agent-9", "pay", {"amount": 900}, wait=False)
        cluster.settle(3)
        client.submit_statement(encode(phone.approval(client.get_proposal("prop-0006").digest)))
        approve(cluster, 6, *cluster.ids[1:])
        until(
            lambda: len(client.audit_entries(0, 9, event_type="verdicts").items) == 3,
            "the verdicts are in the audit log",
        )


def save_compressed(file: Path, directory: Path) -> None:
    (directory / f"{file.name}.xz").write_bytes(lzma.compress(file.read_bytes()))


def record_node(directory: Path, scratch: Path) -> None:
    """Save a node that has every block since genesis.

    Its audit log contains a hold, an epoch change, a view change, a decision that awaits execution, an open proposal
    with a vote, an approver and a permit.
    """
    with provisioned_cluster(scratch / "c", start=False) as cluster:
        for node in map(NodeDirectory, map(cluster.node_dir, cluster.ids)):
            settings = PermitSettings(commit_interval_seconds=5)  # By default, a verdict root takes an hour.
            write_config(node.config, replace(read_config(node.config), permits=settings))
        cluster.start()
        acp(cluster, "propose", "quarantine", "crew-7", "--evidence", '{"score": 0.97}')
        approve(cluster, 1, *cluster.ids[1:])
        acp(cluster, "admin", "voters", "reweight", "node-3", "2")
        approve(cluster, 2, *cluster.ids[1:])
        cluster.kill("node-1")
        acp(cluster, "propose", "terminate", "agent-8")
        approve(cluster, 3, *cluster.ids[1:])
        acp(cluster, "propose", "release", "crew-7")
        approve(cluster, 4, VOTER)
        permit_by_an_approver(cluster)
        cluster.settle(3)
        acp(cluster, "proposal", "certificate", "1", "-o", str(directory / "certificate.json"))
        acp(cluster, "audit", "export", "-o", str(directory / "export.jsonl"))
        assert cluster.stop(VOTER) == 0
        for name in ("config.toml", "genesis.json"):
            shutil.copy(cluster.node_dir(VOTER) / name, directory)
        for file in cluster.node_dir(VOTER).glob("data/*.db"):
            save_compressed(file, directory)


def decide_before_checkpoint(cluster: Cluster, scratch: Path) -> None:
    """Commit one of each kind of decision and a late vote, because the state of a checkpoint sums them all up."""
    marker = scratch / "decided"
    (scratch / "late_voter.py").write_text(LATE_VOTER.format(marker=str(marker)), encoding="utf-8")
    acp(cluster, "policy", "reload", "--policy", str(scratch / "late_voter.py"), "--node", "node-5")
    acp(cluster, "propose", "quarantine", "crew-7", "--evidence", '{"score": 0.97}')
    cluster.settle()
    acp(cluster, "vote", "prop-0001", "reject", "--node", "node-1", "--yes")
    approve(cluster, 1, *cluster.ids[1:4])
    marker.touch()
    with cluster.client() as client:
        until(lambda: any(item.vote.late for item in client.history("node-5")), "the late vote is in the audit log")
    cluster.approve_command("voters", "remove", "node-5")
    cluster.stop("node-5")
    cluster.start_gate()
    cluster.permits().permit("agent-9", "pay", {"amount": 300})
    with suppress(PermitPendingError):
        cluster.permits().permit("agent-9", "refund", {"order": 7}, wait=False)
    cluster.settle(4)
    acp(cluster, "approve", "prop-0003", "--yes")
    with cluster.client() as client:
        grant = client.propose_grant(Grant("coder", "send", "to", '"ann@example.org"', host_time_ms() + 30 * DAY_MS))
    cluster.settle(4)
    acp(cluster, "approve", grant.id, "--yes")


def record_history(directory: Path, scratch: Path) -> None:
    """Save a node's database and archive after a checkpoint, and a backup from each side of that checkpoint."""
    directory.mkdir()
    (scratch / "policy.toml").write_text(HISTORY_POLICY, encoding="utf-8")
    policy = PolicySettings(PolicyKind.FILE, str(scratch / "policy.toml"))
    with provisioned_cluster(scratch / "h", start=False, nodes=5, policy=policy, rules=ARCHIVING_RULES) as cluster:
        node_dir = cluster.node_dir(VOTER)
        # A file in place of the archive directory postpones the checkpoint, so the first backup has all its blocks.
        obstacles = [cluster.node_dir(node) / "archives" for node in cluster.ids]
        for obstacle in obstacles:
            obstacle.touch()
        cluster.start()
        decide_before_checkpoint(cluster, scratch)
        proposals = count(1)
        fill_until(cluster, lambda: next(proposals) == 70)
        cluster.settle(4)
        height = back_up(node_dir, scratch / "before.backup", None)
        for obstacle in obstacles:
            obstacle.unlink()
        until(lambda: "deleted the archived blocks" in cluster.log(VOTER), "the checkpoint is applied")
        [archive] = archives_in(cluster, VOTER)
        assert archive.last <= height
        cluster.permits().permit("agent-9", "pay", {"amount": 200})
        cluster.settle(4)
        acp(cluster, "proposal", "certificate", "1", "-o", str(directory / "certificate.json"))
        assert cluster.stop(VOTER) == 0
        back_up(node_dir, scratch / "after.backup", PASSPHRASE)
        for file in (archive.path, node_dir / "genesis.json"):
            shutil.copy(file, directory)
        for file in (*scratch.glob("*.backup"), *node_dir.glob("data/*.db")):
            save_compressed(file, directory)


def main() -> None:
    """Write the compatibility fixture of the current formats."""
    directory = RELEASES / "unreleased"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    shutil.copy(FORMATS, directory)
    (directory / "openapi.json").write_bytes(json.format(openapi_document()) + b"\n")
    with tempfile.TemporaryDirectory() as scratch:
        record_node(directory, Path(scratch))
        record_history(directory / "history", Path(scratch))


if __name__ == "__main__":
    main()

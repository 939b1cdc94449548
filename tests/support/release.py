"""Writes the small node_dir of this release that all later ones must open: `python -m tests.support.release`.

It is the node directory of a real node, without its keys and transport certificates, which are standard PEM files.
"""

from __future__ import annotations

import lzma
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.support.approvers import Phone
from tests.support.real_cluster import Cluster, known, made_cluster, until

from replication import __version__
from replication._util.codec import encode
from replication.permits.client import PermitClient
from replication.schema.permits import PermitPendingError

RELEASES = Path(__file__).parents[1] / "vectors" / "releases"
VOTER = "node-2"


def acp(cluster: Cluster, *arguments: str) -> None:
    answer = cluster.acp(*arguments)
    assert answer.code == 0, answer.err


def approve(cluster: Cluster, number: int, *nodes: str) -> None:
    with cluster.client() as client:
        proposal = client.get_proposal(f"prop-{number:04d}")
        for node in nodes:
            known(client, proposal, node)
            acp(cluster, "vote", str(number), "approve", "--node", node, "--yes")


def permit_by_an_approver(cluster: Cluster) -> None:
    phone = Phone(cluster.genesis.cluster, "anna")
    gate = cluster.keep_gate()
    with cluster.client() as client, PermitClient.of(cluster.directory, gate) as monitors:
        client.propose("governance", "anna", phone.enrollment)
        approve(cluster, 5, *cluster.ids[1:])
        with suppress(PermitPendingError):
            monitors.permit("agent-9", "pay", {"amount": 900}, wait=False)
        cluster.settle(3)
        client.submit_statement(encode(phone.approval(client.get_proposal("prop-0006").digest)))
        approve(cluster, 6, *cluster.ids[1:])
        until(lambda: len(client.audit_entries(0, 9, event_type="verdicts").items) == 3, "the answers are on record")


def main() -> None:
    """A hold, changes of epoch and view, a due decision, an open proposal with a vote, an approver, and a permit."""
    directory = RELEASES / __version__
    directory.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as scratch, made_cluster(Path(scratch) / "cluster") as cluster:
        acp(cluster, "propose", "quarantine", "crew-7", "--evidence", '{"score": 0.97}')
        approve(cluster, 1, *cluster.ids[1:])
        acp(cluster, "voters", "reweight", "node-3", "2")
        approve(cluster, 2, *cluster.ids[1:])
        cluster.kill("node-1")
        acp(cluster, "propose", "terminate", "agent-8")
        approve(cluster, 3, *cluster.ids[1:])
        acp(cluster, "propose", "release", "crew-7")
        approve(cluster, 4, VOTER)
        permit_by_an_approver(cluster)
        cluster.settle(3)
        acp(cluster, "certificate", "1", "-o", str(directory / "certificate.json"))
        acp(cluster, "audit", "export", "-o", str(directory / "export.jsonl"))
        assert cluster.stop(VOTER) == 0
        for name in ("config.toml", "genesis.json"):
            shutil.copy(cluster.node_dir(VOTER) / name, directory)
        for file in cluster.node_dir(VOTER).glob("data/*.db"):
            (directory / f"{file.name}.xz").write_bytes(lzma.compress(file.read_bytes()))


if __name__ == "__main__":
    main()

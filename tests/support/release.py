"""The generator of the small node directory that all later releases must be able to open.

`python -m tests.support.release` replaces `tests/vectors/releases/unreleased`. The output is the directory of a real
node, without its keys and TLS certificates, which are standard PEM files. Beside it are the descriptions of the record
formats and the HTTP API.
"""

from __future__ import annotations

import lzma
import shutil
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from msgspec import json
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import Cluster, provisioned_cluster, until, wait_for_proposal

from replication._util.codec import encode
from replication.enforcer.sidecar.native import openapi_document
from replication.errors import PermitPendingError
from replication.node.setup.config import PermitSettings, read_config, write_config
from replication.node.setup.directory import NodeDirectory

RELEASES = Path(__file__).parents[1] / "vectors" / "releases"
FORMATS = RELEASES.parent / "formats.txt"
VOTER = "node-2"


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


def main() -> None:
    """Write the compatibility fixture of the current formats.

    The fixture contains a hold, an epoch change, a view change, a decision that awaits execution, an open proposal with
    a vote, an approver and a permit.
    """
    directory = RELEASES / "unreleased"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    shutil.copy(FORMATS, directory)
    (directory / "openapi.json").write_bytes(json.format(openapi_document()) + b"\n")
    with tempfile.TemporaryDirectory() as scratch, provisioned_cluster(Path(scratch) / "c", start=False) as cluster:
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
            (directory / f"{file.name}.xz").write_bytes(lzma.compress(file.read_bytes()))


if __name__ == "__main__":
    main()

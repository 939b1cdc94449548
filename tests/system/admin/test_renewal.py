"""Renewal and revocation of TLS certificates, and rotation of the CA, while the cluster keeps deciding."""

from __future__ import annotations

import datetime as dt
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from replication._util.files import read_private, write_file, write_private
from replication.admin.enrollment.ca import renew_clients, renew_locally, rotate, trust
from replication.admin.enrollment.pins import pin
from replication.api.client import Client, ClientConfig
from replication.cli.common.main import ExitCode
from replication.errors import UnauthenticatedError, UnavailableError
from replication.node.setup.directory import NodeDirectory
from replication.protocol.crypto.pki import key_digest
from replication.protocol.crypto.roles import Role

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OLD_SECONDS = 25.0
"""The minimum lifetime of the expiring TLS certificates. The test extends the lifetime on a slow machine.

The renewals must fit into this time, and each SIGHUP also restarts the node's policy.
"""

RENEWED = "reloaded the TLS certificate"


def reload(cluster: Cluster, voter: str, message: str, step: Callable[[], object]) -> None:
    """Run `step`, send SIGHUP to the node, and wait until the node logs `message` again."""
    before = cluster.log(voter).count(message)
    step()
    cluster.signal(voter, signal.SIGHUP)
    until(lambda: cluster.log(voter).count(message) > before, f"{message} at {voter}")


def test_tls_certificates_are_renewed_without_downtime(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(approving=True, start=False)
    began = time.monotonic()
    cluster.start()
    seconds = max(OLD_SECONDS, 4 * (time.monotonic() - began))
    first = dt.datetime.now(dt.UTC)
    expiry = first.replace(microsecond=0) + dt.timedelta(seconds=seconds)

    def shorten(voter: str) -> None:
        """Install a TLS certificate that expires soon."""
        certificate, key = cluster.issue(Role.NODE, voter, days=seconds / 86_400, not_before=first)
        (cluster.node_dir(voter) / "tls" / "node.crt").write_bytes(certificate)
        write_private(cluster.node_dir(voter) / "tls" / "node.key", key)

    for voter in cluster.ids:
        reload(cluster, voter, RENEWED, lambda: shorten(voter))  # noqa: B023
    cluster.settle()
    old = {voter: (cluster.node_dir(voter) / "tls" / "node.crt").read_bytes() for voter in cluster.ids}
    old_key = read_private(cluster.node_dir("node-1") / "tls" / "node.key")
    # node-1 is renewed with the CLI and must detect the new files itself. The other nodes receive SIGHUP.
    result = cluster.acp("admin", "certs", "renew", str(cluster.node_dir("node-1")), "--ca-dir", str(cluster.directory))
    assert result.code == ExitCode.OK, result.err
    cluster.decide()
    for voter in cluster.ids[1:]:
        reload(cluster, voter, RENEWED, lambda: renew_locally(cluster.directory, cluster.node_dir(voter)))  # noqa: B023
        cluster.decide()
    until(lambda: cluster.log("node-1").count(RENEWED) == 2)
    while dt.datetime.now(dt.UTC) <= expiry + dt.timedelta(seconds=1):
        cluster.decide()
        time.sleep(0.2)  # Leave CPU time for other tests.
    cluster.decide()
    assert len(cluster.settle().answered) == 4
    for voter in cluster.ids:
        assert "level=error" not in cluster.log(voter)
        assert (cluster.node_dir(voter) / "tls" / "node.crt").read_bytes() != old[voter]
    # Other nodes reject the expired certificate, and its own node does not start with it.
    files = NodeDirectory(cluster.node_dir("node-1"))
    assert cluster.health((files.tls_certificate.read_bytes(), read_private(files.tls_key)), "node-2") == "OK"
    assert cluster.health((old["node-1"], old_key), "node-2") in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNAUTHENTICATED")
    cluster.stop("node-1")
    (cluster.node_dir("node-1") / "tls" / "node.crt").write_bytes(old["node-1"])
    cluster.start_node("node-1")
    assert cluster.wait_for_exit("node-1") == ExitCode.OPERATOR
    assert "expired" in cluster.log("node-1")


def test_ca_rotation_has_no_downtime_and_rejects_certificates_from_old_ca(make_cluster: MakeCluster) -> None:
    """An attacker has stolen the CA key. After the rotation, the nodes reject the attacker's TLS certificates."""
    cluster = make_cluster(approving=True)
    directory = cluster.directory
    old_ca = (directory / "ca" / "ca.crt").read_bytes()
    (forged, key) = cluster.issue(Role.ADMIN, "thief")

    def everywhere(step: Callable[[Path], object], message: str) -> None:
        """Apply a step to one node after another, and check after each node that the cluster still decides."""
        for voter in cluster.ids:
            reload(cluster, voter, message, lambda: step(cluster.node_dir(voter)))  # noqa: B023
            cluster.decide()  # The client trusts the CAs that are currently in the cluster directory.

    thief = replace(ClientConfig.from_directory(directory), certificate=forged, private_key=key, ca_certificate=old_ca)
    connected = Client(thief)
    until(lambda: len(connected.survey()) == 4, "the attacker has access before the rotation")
    file = rotate(directory)
    everywhere(lambda node_dir: trust(node_dir, file), "reloaded trusted CAs: 2")
    everywhere(lambda node_dir: renew_locally(directory, node_dir), RENEWED)
    renew_clients(directory, 1)
    rotate(directory, finish=True)
    everywhere(lambda node_dir: trust(node_dir, file), "reloaded trusted CAs: 1")
    assert len(cluster.settle().answered) == 4
    both = old_ca + (directory / "ca" / "ca.crt").read_bytes()  # The attacker can trust both CAs.
    with cluster.client() as honest, Client(replace(thief, ca_certificate=both)) as caught:
        until(lambda: len(honest.survey()) == 4)
        assert caught.survey() == {}
        with connected:
            assert connected.survey() == {}, "existing connections must also be rejected"
    assert not any("level=error" in cluster.log(voter) for voter in cluster.ids)
    cluster.stop("node-1")
    cluster.start_node("node-1")
    cluster.verify()  # A node also starts with the new CA.


def test_revoked_tls_certificate_is_rejected_and_its_streams_end(make_cluster: MakeCluster) -> None:
    """An attacker has stolen an operator's key. Other clients keep their TLS certificates."""
    cluster = make_cluster()
    stolen = str(cluster.directory / "clients" / "operator.crt")
    remote = replace(ClientConfig.from_directory(cluster.directory, "operator"), sockets={})
    pin(cluster.node_dir("node-1"), "operator", key_digest(remote.certificate))  # Revocation overrides a pin.
    with Client(remote) as thief, cluster.client() as admin:
        proposal = thief.propose("release", "agent-7")
        watching = [thief.watch(node=voter) for voter in cluster.ids]
        assert [next(entries).sequence for entries in watching] == [0] * 4
        for voter in cluster.ids:
            assert cluster.acp("admin", "certs", "revoke", str(cluster.node_dir(voter)), stolen).code == 0
            until(lambda: "reloaded revoked TLS certificates: 1" in cluster.log(voter), f"{voter} reloads")  # noqa: B023
        for voter, entries in zip(cluster.ids, watching, strict=True):
            with pytest.raises((UnauthenticatedError, UnavailableError)):
                list(entries)  # The node may disconnect before it sends the reason.
            with pytest.raises(UnauthenticatedError) as caught:
                thief.status(node=voter)
            assert caught.value.reason == "CERTIFICATE_REFUSED"
        with pytest.raises(UnauthenticatedError):
            thief.vote(proposal.id, "approve", node="node-1")
        assert admin.vote(proposal.id, "reject", node="node-1").vote_of("node-1")


def test_doctor_reports_revocation_lists_until_all_nodes_have_the_same_entries(tmp_path: Path) -> None:
    with provisioned_cluster(tmp_path / "c") as cluster:
        for node in cluster.ids[:3]:
            write_file(cluster.node_dir(node) / "tls" / "revoked", b"name:eve\nname:mallory\n")
        until(lambda: "node-3; no list on node-4" in " ".join(cluster.acp("doctor").out.split()), "the doctor warns")
        write_file(cluster.node_dir("node-4") / "tls" / "revoked", b"name:mallory stolen\nname:eve\n")
        until(lambda: "revocation" not in cluster.acp("doctor").out, "the doctor no longer warns")

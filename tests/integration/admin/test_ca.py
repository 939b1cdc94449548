"""Tests for CA rotation, including the checks that stop a host from locking itself out."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.certificates import issue

from replication._util.files import read_private
from replication.admin.enrollment import ca
from replication.admin.enrollment.ca import fingerprints, renew_clients, rotate, trust
from replication.admin.enrollment.enroll import create_genesis, install, invite, read_request, renew, request, sign
from replication.admin.enrollment.provision import list_node_dirs, provision_cluster
from replication.admin.hosts.backups import back_up, restore
from replication.api.credentials import credential_paths
from replication.crypto.pki import issuing_ca
from replication.crypto.roles import CertificateForeignError, Role
from replication.errors import OperatorError
from replication.node.setup.directory import check_node_dir


class EnrolledCluster:
    """An enrolled cluster with a CA, one node, an executor and a viewer."""

    def __init__(self, directory: Path) -> None:
        self.ca_dir = directory / "ca-dir"
        self.node = directory / "node-1"
        self.executor = directory / "executor"
        self.viewer = directory / "viewer"
        self.file = self.ca_dir / "ca" / "ca.crt"
        invitation = invite(self.ca_dir, "test")
        node = request(self.node, invitation, Role.NODE, "node-1", "10.0.0.1:7001")
        create_genesis(self.ca_dir, [node], [request(self.executor, invitation, Role.EXECUTOR, "executor-1")])
        for node_dir in (self.node, self.executor):
            install(node_dir, self.bundle(node_dir, sign_it=False))
        genesis = self.ca_dir / "genesis.json"
        request(self.viewer, genesis, Role.VIEWER, "vera")
        install(self.viewer, self.bundle(self.viewer))
        self.node_dirs = (self.node, self.executor, self.viewer)

    def bundle(self, node_dir: Path, *, sign_it: bool = True) -> Path:
        (request_file,) = node_dir.glob("*.join.json")
        if sign_it:
            return sign(self.ca_dir, request_file, read_request(request_file).role, new_key=node_dir == self.viewer)[1]
        return self.ca_dir / "bundles" / f"{request_file.name.removesuffix('.join.json')}.bundle.json"

    def trusted(self, node_dir: Path) -> int:
        (file,) = [*node_dir.glob("ca.crt"), *node_dir.glob("*/ca.crt")]
        return file.read_bytes().count(b"BEGIN CERTIFICATE")

    def certificate(self, node_dir: Path) -> bytes:
        (file,) = [file for file in node_dir.rglob("*.crt") if file.name != "ca.crt"]
        return file.read_bytes()


@pytest.fixture
def cluster(tmp_path: Path) -> EnrolledCluster:
    return EnrolledCluster(tmp_path)


def test_ca_rotation_invalidates_certificates_from_the_old_ca(cluster: EnrolledCluster) -> None:
    old = cluster.file.read_bytes()
    stolen = read_private(cluster.ca_dir / "ca" / "ca.key")
    assert rotate(cluster.ca_dir) == cluster.file
    assert read_private(cluster.ca_dir / "ca" / "ca.key") != stolen
    assert not (cluster.ca_dir / "invitation.json").exists()
    assert [trust(node_dir, cluster.file) for node_dir in cluster.node_dirs] == [
        fingerprints(cluster.file.read_bytes())
    ] * 3
    assert fingerprints(cluster.file.read_bytes())[1:] == fingerprints(old)
    check_node_dir(cluster.node)
    for node_dir in cluster.node_dirs:
        renew(node_dir)
        assert install(node_dir, cluster.bundle(node_dir)).renewed
        assert issuing_ca(cluster.certificate(node_dir), cluster.file.read_bytes()) != old
    assert renew_clients(cluster.ca_dir, 30) == ["admin"]

    rotate(cluster.ca_dir, finish=True)
    assert [len(trust(node_dir, cluster.file)) for node_dir in cluster.node_dirs] == [1, 1, 1]
    opened = check_node_dir(cluster.node)
    assert opened.tls.authorities == cluster.file.read_bytes() != old
    certificate, key = issue(old, stolen, opened.genesis.cluster, Role.NODE, "node-1")
    (cluster.node / "tls" / "node.crt").write_bytes(certificate)
    (cluster.node / "tls" / "node.key").write_bytes(key)
    with pytest.raises(CertificateForeignError):
        check_node_dir(cluster.node)


def test_ca_rotation_refuses_to_invalidate_local_certificate(cluster: EnrolledCluster) -> None:
    rotate(cluster.ca_dir)
    both = cluster.file.read_bytes()
    with pytest.raises(OperatorError, match=r"admin\.crt was not issued by any CA"):
        rotate(cluster.ca_dir, finish=True)
    assert cluster.file.read_bytes() == both
    renew_clients(cluster.ca_dir, 30)
    rotate(cluster.ca_dir, finish=True)
    for node_dir in cluster.node_dirs:
        before = cluster.trusted(node_dir)
        with pytest.raises(OperatorError, match="Renew the certificate first"):
            trust(node_dir, cluster.file)
        assert cluster.trusted(node_dir) == before == 1
        renew(node_dir)
        with pytest.raises(OperatorError, match=r"acp admin certs trust .* ca\.crt"):
            install(node_dir, cluster.bundle(node_dir))
    check_node_dir(cluster.node)


@pytest.mark.parametrize("crash", ["write_file", "write_private"])
def test_ca_rotation_succeeds_when_retried_after_a_crash(
    cluster: EnrolledCluster, crash: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def power_cut(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ca, crash, power_cut)
        with pytest.raises(KeyboardInterrupt):
            rotate(cluster.ca_dir)
    assert cluster.bundle(cluster.node), "the previous CA still issues certificates"
    rotate(cluster.ca_dir)
    trust(cluster.node, cluster.file)
    renew(cluster.node)
    assert install(cluster.node, cluster.bundle(cluster.node)).renewed


def test_ca_commands_change_no_files_on_invalid_input(cluster: EnrolledCluster, tmp_path: Path) -> None:
    before = (cluster.node / "tls" / "ca.crt").read_bytes()
    bad = tmp_path / "bad.crt"
    for data in (b"", b"nothing", cluster.certificate(cluster.node), before * 5):
        bad.write_bytes(data)
        with pytest.raises(OperatorError, match=r"bad\.crt"):
            trust(cluster.node, bad)
    with pytest.raises(OperatorError, match=r"cannot be read"):
        trust(cluster.node, tmp_path / "none.crt")
    with pytest.raises(OperatorError, match="not a node or client directory"):
        trust(tmp_path, cluster.file)
    with pytest.raises(OperatorError, match="acp admin certs rotate"):
        trust(cluster.ca_dir, cluster.file)
    with pytest.raises(OperatorError, match="not a CA directory"):
        rotate(cluster.node)
    assert (cluster.node / "tls" / "ca.crt").read_bytes() == before
    for _ in range(3):
        rotate(cluster.ca_dir)
    with pytest.raises(OperatorError, match="at most 4 certificates"):
        rotate(cluster.ca_dir)


def test_ca_rotation_and_client_certificate_renewal_require_a_genesis_file(tmp_path: Path) -> None:
    invite(tmp_path / "ca-dir", "test")
    for step in (rotate, lambda directory: renew_clients(directory, 1)):
        with pytest.raises(OperatorError, match=r"genesis\.json"):
            step(tmp_path / "ca-dir")


def test_host_enrolled_after_rotation_must_trust_the_new_ca(cluster: EnrolledCluster, tmp_path: Path) -> None:
    rotate(cluster.ca_dir)
    renew_clients(cluster.ca_dir, 30)
    rotate(cluster.ca_dir, finish=True)
    late = tmp_path / "late"
    request(late, cluster.ca_dir / "genesis.json", Role.NODE, "node-2", "10.0.0.2:7001")
    bundle = cluster.bundle(late)
    with pytest.raises(OperatorError, match="acp admin certs trust"):
        install(late, bundle)
    assert len(trust(late, cluster.file)) == 1
    install(late, bundle)
    assert check_node_dir(late).tls.authorities == cluster.file.read_bytes()


def test_provisioned_cluster_directory_can_enroll_more_hosts(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    rotate(directory)
    for name, role, address in (("node-2", Role.NODE, "127.0.0.1:7999"), ("pager", Role.EXECUTOR, "")):
        node_dir = directory / name
        request_file = request(node_dir, directory / "genesis.json", role, name, address)
        trust(node_dir, directory / "ca" / "ca.crt")
        install(node_dir, sign(directory, request_file, role)[1])
        before = credential_paths(node_dir, role).tls_key.read_bytes()
        assert install(node_dir, sign(directory, renew(node_dir), role)[1]).renewed
        assert credential_paths(node_dir, role).tls_key.read_bytes() != before
    assert check_node_dir(directory / "node-2").tls.authorities == (directory / "ca" / "ca.crt").read_bytes()
    assert list_node_dirs(directory) == [directory / "node-1", directory / "node-2"], "acp up starts it too"
    assert sorted(renew_clients(directory, 1)) == ["admin", "enforcer", "executor", "operator", "viewer"]


def test_backup_preserves_the_trusted_ca_bundle(cluster: EnrolledCluster, tmp_path: Path) -> None:
    rotate(cluster.ca_dir)
    trust(cluster.node, cluster.file)
    back_up(cluster.node, tmp_path / "file", "a long passphrase")
    restore(tmp_path / "file", tmp_path / "back", lambda: "a long passphrase")
    assert check_node_dir(tmp_path / "back").tls == check_node_dir(cluster.node).tls

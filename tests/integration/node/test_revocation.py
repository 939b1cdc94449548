"""Tests of a node's list of revoked TLS certificates."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.protocol.certificates import issue

from replication.admin.enrollment.provision import provision_cluster
from replication.errors import OperatorError
from replication.node.setup.directory import NodeDirectory, add_revoked, check_node_dir, read_revoked
from replication.protocol.crypto.pki import create_ca, create_intermediate, fingerprint, key_digest
from replication.protocol.crypto.roles import Role

AUTHORITY = create_ca("test")


@pytest.fixture
def node(tmp_path: Path) -> NodeDirectory:
    node_dir = NodeDirectory(tmp_path)
    node_dir.tls_certificate.parent.mkdir()
    node_dir.tls_certificate.write_bytes(issue(*AUTHORITY, "00" * 32, Role.NODE, "node-1")[0])
    node_dir.ca_certificate_file.write_bytes(AUTHORITY[0])
    return node_dir


def test_add_revoked_accepts_a_certificate_file_a_name_or_a_fingerprint(tmp_path: Path, node: NodeDirectory) -> None:
    stolen = tmp_path / "stolen.crt"
    assert read_revoked(node.revoked) == frozenset()
    pems = [issue(*AUTHORITY, "00" * 32, Role.OPERATOR, name)[0] for name in ("alice", "ben", "cleo")]
    alice = f"key:{key_digest(pems[0])}"
    ben, cleo = map(fingerprint, pems[1:])
    stolen.write_bytes(pems[0])
    assert add_revoked(node, str(stolen)) == f"{alice} operator alice"
    openssl = ":".join(f"{byte:02X}" for byte in ben)
    assert add_revoked(node, openssl) == ben.hex()
    listed = f"{cleo.hex()} operator cleo 2026-12-17T08:00:00Z 2027-12-17T08:00:00Z"
    assert add_revoked(node, listed) == listed, "a line from the CA's list of issued certificates is accepted"
    assert add_revoked(node, alice) == alice
    assert add_revoked(node, "name:Dana") == "name:Dana"
    assert node.revoked.read_text().splitlines() == [f"{alice} operator alice", ben.hex(), listed, "name:Dana"]
    assert read_revoked(node.revoked) == {alice, ben.hex(), cleo.hex(), "name:Dana"}


def test_add_revoked_with_intermediate_revokes_its_key(tmp_path: Path, node: NodeDirectory) -> None:
    intermediate = create_intermediate(*AUTHORITY, "issuer")
    (tmp_path / "issuer.crt").write_bytes(intermediate[0])
    with pytest.raises(OperatorError, match="no intermediate"):
        add_revoked(node, str(node.tls_certificate), intermediate=True)
    node.tls_certificate.write_bytes(issue(*intermediate, "00" * 32, Role.NODE, "node-1")[0])
    expected = f"key:{key_digest(intermediate[0])} intermediate CA"
    assert add_revoked(node, str(node.tls_certificate), intermediate=True) == expected
    assert add_revoked(node, str(tmp_path / "issuer.crt")) == expected


def test_add_revoked_with_invalid_reference_or_own_certificate_raises(tmp_path: Path, node: NodeDirectory) -> None:
    for reference in ("", "alice", "ab" * 31, "name:", "key:alice", str(tmp_path / "gone.crt")):
        with pytest.raises(OperatorError, match="neither a TLS certificate file"):
            add_revoked(node, reference)
    for reference in (str(node.tls_certificate), fingerprint(node.tls_certificate.read_bytes()).hex(), "name:node-1"):
        with pytest.raises(OperatorError, match="this node's own"):
            add_revoked(node, reference)
    with pytest.raises(OperatorError, match="is a root CA"):
        add_revoked(node, str(node.ca_certificate_file))
    assert not node.revoked.exists()
    node.revoked.write_text("# by hand\n", encoding="utf-8")
    with pytest.raises(OperatorError, match=r"revoked, line 1: '#' is neither"):
        read_revoked(node.revoked)


def test_check_node_dir_with_malformed_revocation_list_raises(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    node_dir = tmp_path / "cluster" / "node-1"
    assert check_node_dir(node_dir).tls.revoked == frozenset()
    (node_dir / "tls" / "revoked").write_text(f"{'ab' * 32} operator mallory\n", encoding="utf-8")
    assert check_node_dir(node_dir).tls.revoked == {"ab" * 32}
    (node_dir / "tls" / "revoked").write_text("mallory\n", encoding="utf-8")
    with pytest.raises(OperatorError, match="line 1"):
        check_node_dir(node_dir)

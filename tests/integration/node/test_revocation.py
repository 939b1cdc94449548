"""Tests of a node's list of revoked TLS certificates."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.certificates import issue

from replication.admin.provision import provision_cluster
from replication.crypto.pki import create_ca
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.node.directory import add_revoked, check_node_dir, read_revoked
from replication.node.rpc.caller import caller_with

AUTHORITY = create_ca("test")


@pytest.fixture
def own(tmp_path: Path) -> Path:
    file = tmp_path / "node.crt"
    file.write_bytes(issue(*AUTHORITY, "00" * 32, Role.NODE, "node-1")[0])
    return file


def test_add_revoked_accepts_a_certificate_file_or_a_fingerprint(tmp_path: Path, own: Path) -> None:
    revoked = tmp_path / "revoked"
    stolen = tmp_path / "stolen.crt"
    assert read_revoked(revoked) == frozenset()
    pems = [issue(*AUTHORITY, "00" * 32, Role.OPERATOR, name)[0] for name in ("alice", "ben", "cleo")]
    alice, ben, cleo = (caller_with(pem).fingerprint for pem in pems)
    stolen.write_bytes(pems[0])
    assert add_revoked(revoked, own, str(stolen)) == f"{alice.hex()} operator alice"
    openssl = ":".join(f"{byte:02X}" for byte in ben)
    assert add_revoked(revoked, own, openssl) == ben.hex()
    listed = f"{cleo.hex()} operator cleo 2026-12-17T08:00:00Z 2027-12-17T08:00:00Z"
    assert add_revoked(revoked, own, listed) == listed, "a line from the CA's list of issued certificates is accepted"
    assert add_revoked(revoked, own, str(stolen)) == f"{alice.hex()} operator alice"
    assert revoked.read_text().splitlines() == [f"{alice.hex()} operator alice", ben.hex(), listed]
    assert read_revoked(revoked) == {alice, ben, cleo}


def test_add_revoked_with_invalid_reference_or_own_certificate_raises(tmp_path: Path, own: Path) -> None:
    revoked = tmp_path / "revoked"
    for reference in ("", "alice", "ab" * 31, str(tmp_path / "gone.crt")):
        with pytest.raises(OperatorError, match="neither a TLS certificate file"):
            add_revoked(revoked, own, reference)
    with pytest.raises(OperatorError, match="Renew it first"):
        add_revoked(revoked, own, str(own))
    assert not revoked.exists()
    revoked.write_text("# by hand\n", encoding="utf-8")
    with pytest.raises(OperatorError, match=r"revoked, line 1: '#' is neither"):
        read_revoked(revoked)


def test_check_node_dir_with_malformed_revocation_list_raises(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    node_dir = tmp_path / "cluster" / "node-1"
    assert check_node_dir(node_dir).tls.revoked == frozenset()
    (node_dir / "tls" / "revoked").write_text(f"{'ab' * 32} operator mallory\n", encoding="utf-8")
    assert check_node_dir(node_dir).tls.revoked == {bytes.fromhex("ab" * 32)}
    (node_dir / "tls" / "revoked").write_text("mallory\n", encoding="utf-8")
    with pytest.raises(OperatorError, match="line 1"):
        check_node_dir(node_dir)

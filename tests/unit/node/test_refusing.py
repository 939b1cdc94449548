"""The list of certificates that a node refuses."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.certificates import issue

from replication.admin.provision import provision_cluster
from replication.crypto.pki import create_authority
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.node.directory import check_node_dir, read_refused, refuse
from replication.node.rpc.caller import caller_with

AUTHORITY = create_authority("test")


@pytest.fixture
def own(tmp_path: Path) -> Path:
    file = tmp_path / "node.crt"
    file.write_bytes(issue(*AUTHORITY, "00" * 32, Role.NODE, "node-1")[0])
    return file


def test_a_certificate_is_refused_by_file_or_fingerprint(tmp_path: Path, own: Path) -> None:
    refused = tmp_path / "refused"
    stolen = tmp_path / "stolen.crt"
    assert read_refused(refused) == frozenset()
    pems = [issue(*AUTHORITY, "00" * 32, Role.OPERATOR, name)[0] for name in ("alice", "ben", "cleo")]
    alice, ben, cleo = (caller_with(pem).fingerprint for pem in pems)
    stolen.write_bytes(pems[0])
    assert refuse(refused, own, str(stolen)) == f"{alice.hex()} operator alice"
    openssl = ":".join(f"{byte:02X}" for byte in ben)
    assert refuse(refused, own, openssl) == ben.hex()
    listed = f"{cleo.hex()} operator cleo 2026-12-17T08:00:00Z 2027-12-17T08:00:00Z"
    assert refuse(refused, own, listed) == listed, "a line of the authority's list"
    assert refuse(refused, own, str(stolen)) == f"{alice.hex()} operator alice"
    assert refused.read_text().splitlines() == [f"{alice.hex()} operator alice", ben.hex(), listed]
    assert read_refused(refused) == {alice, ben, cleo}


def test_what_names_no_certificate_or_the_nodes_own(tmp_path: Path, own: Path) -> None:
    refused = tmp_path / "refused"
    for which in ("", "alice", "ab" * 31, str(tmp_path / "gone.crt")):
        with pytest.raises(OperatorError, match="neither the file of a certificate nor its SHA-256"):
            refuse(refused, own, which)
    with pytest.raises(OperatorError, match="Renew it first"):
        refuse(refused, own, str(own))
    assert not refused.exists()
    refused.write_text("# by hand\n", encoding="utf-8")
    with pytest.raises(OperatorError, match=r"refused, line 1: '#' is neither"):
        read_refused(refused)


def test_a_node_does_not_start_on_a_list_that_it_cannot_read(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    node_dir = tmp_path / "cluster" / "node-1"
    assert check_node_dir(node_dir).tls.refused == frozenset()
    (node_dir / "tls" / "refused").write_text(f"{'ab' * 32} operator mallory\n", encoding="utf-8")
    assert check_node_dir(node_dir).tls.refused == {bytes.fromhex("ab" * 32)}
    (node_dir / "tls" / "refused").write_text("mallory\n", encoding="utf-8")
    with pytest.raises(OperatorError, match="line 1"):
        check_node_dir(node_dir)

"""The transport certificate of a node: gRPC is given a configuration only when there is another one."""

from __future__ import annotations

from pathlib import Path

from tests.support.certificates import issue

from replication.admin.ca import rotate, trust
from replication.admin.provision import provision_cluster
from replication.crypto.roles import Role
from replication.node.directory import TransportFiles, open_node_dir
from replication.node.tls_reload import CertificateReloader
from replication.schema.genesis import load_genesis


def test_a_configuration_is_given_once_for_each_change(tmp_path: Path) -> None:
    """Given at every handshake, it corrupted the heap under hundreds of connections (test_hostile.py)."""
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    genesis = load_genesis(directory / "genesis.json")
    with open_node_dir(directory / "node-1") as opened:
        transport = CertificateReloader(opened)
        assert [transport._new_server_configuration() for _ in range(3)] == [None] * 3
        authority = (directory / "ca" / "ca.crt").read_bytes(), (directory / "ca" / "ca.key").read_bytes()
        pair = issue(*authority, genesis.cluster, Role.NODE, "node-1")
        transport.files = TransportFiles(*pair, authority[0])
        assert transport._new_server_configuration() is not None
        assert transport._new_server_configuration() is None


def test_authorities_to_trust_are_noticed_and_bad_ones_change_nothing(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    with open_node_dir(directory / "node-1") as opened:
        transport = CertificateReloader(opened)
        first = transport.authority
        assert not transport._reload()
        trust(directory / "node-1", rotate(directory))
        assert transport._reload()
        assert not transport._reload()
        assert transport.authority == first, "that of the certificate"
        assert transport._new_server_configuration() is not None
        opened.node_dir.tls_authority.write_bytes(b"spoilt")
        assert not transport._reload()
        assert transport._new_server_configuration() is None
        transport.channel_credentials()

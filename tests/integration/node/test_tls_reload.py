"""Tests of reloading a node's TLS certificate and trusted CAs."""

from __future__ import annotations

from pathlib import Path

from tests.support.protocol.certificates import issue

from replication.admin.enrollment.ca import rotate, trust
from replication.admin.enrollment.provision import provision_cluster
from replication.node.setup.directory import TlsFiles, open_node_dir
from replication.node.setup.tls_reload import CertificateReloader
from replication.protocol.crypto.roles import Role
from replication.protocol.verify.genesis_file import load_genesis


def test_tls_reloader_reloads_only_when_certificates_change(tmp_path: Path) -> None:
    """Returning a configuration for every handshake corrupts gRPC's heap under hundreds of connections."""
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    genesis = load_genesis(directory / "genesis.json")
    with open_node_dir(directory / "node-1") as opened:
        reloader = CertificateReloader(opened)
        assert [reloader._new_server_configuration() for _ in range(3)] == [None] * 3
        authority = (directory / "ca" / "ca.crt").read_bytes(), (directory / "ca" / "ca.key").read_bytes()
        pair = issue(*authority, genesis.cluster, Role.NODE, "node-1")
        reloader.files = TlsFiles(*pair, authority[0])
        assert reloader._new_server_configuration() is not None
        assert reloader._new_server_configuration() is None


def test_tls_reloader_loads_only_valid_ca_files(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    with open_node_dir(directory / "node-1") as opened:
        reloader = CertificateReloader(opened)
        first = reloader.certificates["ca"]
        assert not reloader._reload()
        trust(directory / "node-1", rotate(directory))
        assert reloader._reload()
        assert not reloader._reload()
        assert reloader.certificates["ca"] == first, "the issuer of the node's certificate is unchanged"
        assert reloader._new_server_configuration() is not None
        opened.node_dir.ca_certificate_file.write_bytes(b"corrupt")
        assert not reloader._reload()
        assert reloader._new_server_configuration() is None
        reloader.channel_credentials()

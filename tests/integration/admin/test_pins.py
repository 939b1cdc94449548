"""Tests of editing a node's pinned keys, of renewals that keep them valid, and of finding local sockets."""

from __future__ import annotations

import shutil
import socket
from hashlib import sha256
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from acp_harness.faults.kinds.hosts import add_host
from replication._util.errors import ConfigError
from replication.admin.enrollment import ca, pins
from replication.admin.enrollment.provision import provision_cluster
from replication.api import local_socket
from replication.api.client import ClientConfig
from replication.errors import CallerError
from replication.node.setup.config import read_config
from replication.protocol.crypto.pki import key_digest, load_key
from replication.protocol.crypto.roles import Role


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    provision_cluster(tmp_path / "cluster", nodes=1)
    return tmp_path / "cluster"


def test_pin_and_unpin_keep_the_rest_of_the_config(cluster: Path) -> None:
    node_dir = cluster / "node-1"
    file = node_dir / "config.toml"
    original = "# A note from the operator.\n" + file.read_text()
    file.write_text(original)
    for name, digit in ("alice", "a"), ("bob.2", "b"), ("alice", "a"):
        pins.pin(node_dir, name, digit * 64)
    with pytest.raises(CallerError):
        pins.pin(node_dir, "alice", "c" * 64)
    with pytest.raises(ConfigError):
        pins.pin(node_dir, "carol", "a" * 64)
    with pytest.raises(CallerError):
        pins.unpin(node_dir, "carol")
    pins.unpin(node_dir, "alice")
    assert read_config(file).pinned_keys == {"bob.2": "b" * 64}
    assert file.read_text().startswith(original)
    file.write_text(f'pinned_keys = {{a = "{"a" * 64}", b = "{"b" * 64}"}}\n{original}')
    pins.unpin(node_dir, "a")
    assert read_config(file).pinned_keys == {"b": "b" * 64}


def test_parse_key_accepts_only_digests_and_certificates_that_can_vote(cluster: Path) -> None:
    clients = cluster / "clients"
    public_key = load_key((clients / "operator.key").read_bytes()).public_key()
    digest = sha256(public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()
    assert pins.parse_pins([f"a={clients / 'operator.crt'}", f"b={digest.upper()}"]) == {"a": digest, "b": digest}
    for texts in ([f"a={clients / 'viewer.crt'}"], ["a=" + "x" * 5000], [digest], [f"a={digest}"] * 2):
        with pytest.raises(CallerError):
            pins.parse_pins(texts)


@pytest.mark.parametrize("rotate_key", [False, True])
def test_renewal_keeps_key_of_operator_unless_rotated(cluster: Path, tmp_path: Path, *, rotate_key: bool) -> None:
    alice = tmp_path / "alice"
    add_host(cluster, alice, Role.OPERATOR, "alice")
    files = [alice / "clients/operator.crt", cluster / "clients/admin.crt", cluster / "clients/viewer.crt"]
    before = [key_digest(file.read_bytes()) for file in files]
    ca.renew_locally(cluster, alice, rotate_key=rotate_key)
    ca.renew_clients(cluster, 30, rotate_key=rotate_key)
    is_new = [key_digest(file.read_bytes()) != digest for file, digest in zip(files, before, strict=True)]
    assert is_new == [rotate_key, rotate_key, True]
    ClientConfig.from_directory(alice).check()


def test_from_directory_finds_sockets_only_of_its_own_cluster(cluster: Path, tmp_path: Path) -> None:
    provision_cluster(tmp_path / "other", nodes=2)
    shutil.copytree(tmp_path / "other" / "node-2", cluster / "node-2")
    (cluster / "node-1").rename(cluster / "moved")
    assert ClientConfig.from_directory(cluster).sockets == {"node-1": cluster / "moved" / "data" / "node.sock"}


def test_socket_target_without_proc_reaches_long_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_socket, "_OWN_DESCRIPTORS", tmp_path / "absent")
    path = tmp_path / ("x" * 200) / local_socket.SOCKET_PATH
    path.parent.mkdir(parents=True)
    with local_socket.socket_target(path) as target, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(target.removeprefix("unix://"))
    assert path.is_socket()

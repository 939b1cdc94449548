"""Tests of the startup checks for a node directory, and of the lock that excludes a second process."""

from __future__ import annotations

import datetime as dt
import fcntl
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.protocol.certificates import issue

from replication._util.errors import ConfigError, KeyFileError
from replication._util.files import write_private
from replication.cli.common.connection import ConnectionOptions
from replication.errors import OperatorError
from replication.node.errors import NodeDirectoryError, NodeDirectoryInUseError
from replication.node.setup.config import NodeConfig, write_config
from replication.node.setup.directory import NodeDirectory, check_node_dir, open_node_dir
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto import pki, roles
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.errors import (
    CertificateError,
    CertificateExpiredError,
    CertificateForeignError,
    CertificateMalformedError,
    CertificateNotYetValidError,
    CertificateWrongRoleError,
    GenesisError,
)
from replication.protocol.schema.epochs import Voter, prove_possession
from replication.protocol.schema.genesis import GenesisDocument, build_genesis
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import load_genesis

NONCE = "0b" * 32
DAY = dt.timedelta(days=1)


class Cluster:
    """The keys, CA and genesis file of a two-voter cluster, from which tests create node directories."""

    def __init__(self, name: str) -> None:
        self.keys = {voter: SigningKey.generate() for voter in ("node-1", "node-2")}
        self.ca_certificate, self.ca_key = pki.create_ca(name)
        voters = tuple(
            Voter(voter, key.public_key, prove_possession(key, voter, NONCE), address=f"127.0.0.1:{7001 + number}")
            for number, (voter, key) in enumerate(self.keys.items())
        )
        self.raw = build_genesis(
            GenesisDocument(name, 1_730_000_000_000, NONCE, voters, ClusterRules(), self.ca_certificate.decode())
        )

    def make_node_dir(self, path: Path) -> NodeDirectory:
        node_dir = NodeDirectory(path)
        node_dir.signing_key.parent.mkdir(parents=True)
        node_dir.tls_key.parent.mkdir()
        node_dir.genesis.write_bytes(self.raw)
        write_config(node_dir.config, NodeConfig("node-1", "127.0.0.1:7001"))
        self.keys["node-1"].save(node_dir.signing_key)
        node_dir.ca_certificate_file.write_bytes(self.ca_certificate)
        self.issue(node_dir)
        return node_dir

    def issue(
        self,
        node_dir: NodeDirectory,
        role: roles.Role = roles.Role.NODE,
        name: str = "node-1",
        cluster: str | None = None,
        not_before: dt.datetime | None = None,
    ) -> None:
        cluster_id = load_genesis(node_dir.genesis).cluster if cluster is None else cluster
        authority = self.ca_certificate, self.ca_key
        certificate, key = issue(*authority, cluster_id, role, name, days=30, not_before=not_before)
        node_dir.tls_certificate.write_bytes(certificate)
        write_private(node_dir.tls_key, key)


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return Cluster("first")


@pytest.fixture(scope="module")
def other_cluster() -> Cluster:
    return Cluster("second")


@pytest.fixture
def node_dir(cluster: Cluster, tmp_path: Path) -> NodeDirectory:
    return cluster.make_node_dir(tmp_path / "node-1")


def test_node_directory_has_the_documented_paths() -> None:
    node_dir = NodeDirectory(Path("h"))
    assert {str(path) for path in node_dir.required} == {
        *("h/config.toml", "h/genesis.json", "h/keys/signing.pem"),
        *("h/tls/node.crt", "h/tls/node.key", "h/tls/ca.crt"),
    }
    assert [str(path) for path in (node_dir.ledger, node_dir.lock)] == ["h/data/ledger.db", "h/data/lock"]
    assert [str(path) for path in (node_dir.pid, node_dir.log, node_dir.policy)] == [
        *("h/node.pid", "h/node.log", "h/policy")
    ]


def test_open_node_dir_with_valid_directory_returns_its_contents(node_dir: NodeDirectory, cluster: Cluster) -> None:
    with open_node_dir(node_dir.path) as opened:
        assert opened.node_dir.path == node_dir.path
        assert opened.config.id == "node-1"
        assert opened.signing_key.public_key == cluster.keys["node-1"].public_key
        assert opened.genesis.raw == cluster.raw
        assert opened.tls.certificate == node_dir.tls_certificate.read_bytes()
        assert opened.tls.key == node_dir.tls_key.read_bytes()
        assert opened.tls.authorities == cluster.ca_certificate
        assert stat.S_IMODE(node_dir.data.stat().st_mode) == 0o700
        assert stat.S_IMODE(node_dir.lock.stat().st_mode) == 0o600
        assert node_dir.pid.read_text() == f"{os.getpid()}\n"
    assert not node_dir.pid.exists()


def test_check_node_dir_creates_no_files(node_dir: NodeDirectory) -> None:
    before = sorted(node_dir.path.rglob("*"))
    assert check_node_dir(str(node_dir.path)).config.id == "node-1"
    assert sorted(node_dir.path.rglob("*")) == before


def test_check_node_dir_succeeds_while_a_node_holds_the_lock(node_dir: NodeDirectory) -> None:
    with open_node_dir(node_dir.path):
        assert check_node_dir(node_dir.path).config.id == "node-1"


def test_open_node_dir_with_missing_directory_raises(tmp_path: Path) -> None:
    with pytest.raises(NodeDirectoryError, match="does not exist"), open_node_dir(tmp_path / "absent"):
        pass
    (tmp_path / "file").touch()
    with pytest.raises(NodeDirectoryError), open_node_dir(tmp_path / "file"):
        pass


@pytest.mark.parametrize("number", range(6))
def test_open_node_dir_with_missing_file_names_the_file(node_dir: NodeDirectory, number: int) -> None:
    missing = node_dir.required[number]
    missing.unlink()
    with pytest.raises(NodeDirectoryError, match=f"{missing} is missing"), open_node_dir(node_dir.path):
        pass
    missing.mkdir()
    with (
        pytest.raises(OperatorError, match=r"cannot be read: Is a directory|not a regular file"),
        open_node_dir(node_dir.path),
    ):
        pass


def test_check_node_dir_without_permission_reports_the_path(
    node_dir: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def denied(path: Path) -> bool:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "exists", denied)
    with pytest.raises(NodeDirectoryError, match=r"Cannot access .*config\.toml: Permission denied"):
        check_node_dir(node_dir.path)


def test_client_config_from_node_directory_needs_no_signing_key(node_dir: NodeDirectory) -> None:
    """`acp service notify` runs without access to the signing key."""
    node_dir.signing_key.unlink()
    node_dir.signing_key.parent.rmdir()
    assert ConnectionOptions(node_dir=node_dir.path).client_config().single().voter_id == "node-1"
    with pytest.raises(NodeDirectoryError, match=r"signing\.pem is missing"):
        check_node_dir(node_dir.path)


@pytest.mark.parametrize("key_name", ["signing_key", "tls_key"])
@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620])
def test_open_node_dir_with_key_accessible_to_other_users_raises(
    node_dir: NodeDirectory, key_name: str, mode: int
) -> None:
    key: Path = getattr(node_dir, key_name)
    key.chmod(mode)
    with pytest.raises(KeyFileError, match="chmod 600") as caught, open_node_dir(node_dir.path):
        pass
    assert str(key) in str(caught.value)


@pytest.mark.parametrize("name", [".", "tls", "config.toml", "genesis.json", "tls/ca.crt", "rules.toml"])
@pytest.mark.usefixtures("shared_group")
def test_check_node_dir_with_file_writable_by_other_users_raises(node_dir: NodeDirectory, name: str) -> None:
    (node_dir.path / "rules.toml").write_text("", encoding="utf-8")
    write_config(node_dir.config, NodeConfig("node-1", "127.0.0.1:7001", PolicySettings(PolicyKind.FILE, "rules.toml")))
    node_dir.path.chmod(0o755)
    check_node_dir(node_dir.path)
    path = node_dir.path / name
    for more in (0o020, 0o002):
        before = stat.S_IMODE(path.stat().st_mode)
        path.chmod(before | more)
        with pytest.raises(KeyFileError, match=r"can be changed by other users.* chmod go-w"):
            check_node_dir(node_dir.path)
        path.chmod(before)
    path.chmod(stat.S_IMODE(path.stat().st_mode) | 0o020)
    node_dir.path.chmod(0o700)
    check_node_dir(node_dir.path)  # Other users cannot reach the file.


def test_network_exposed_node_rejects_world_writable_parent_directory(
    node_dir: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Loopback clusters are local tests, which users create in any directory, and root on any container's mount."""
    monkeypatch.setattr("replication._util.paths.is_container_mount", lambda _: True)
    node_dir.path.parent.chmod(0o777)
    check_node_dir(node_dir.path)
    write_config(node_dir.config, NodeConfig("node-1", "0.0.0.0:7001"))
    with pytest.raises(KeyFileError, match=r"can be written by other users, who could replace .* chmod go-w"):
        check_node_dir(node_dir.path)
    node_dir.path.parent.chmod(0o1777)
    check_node_dir(node_dir.path)


@pytest.mark.usefixtures("shared_group")
def test_check_node_dir_rejects_policy_writable_by_others(node_dir: NodeDirectory, tmp_path: Path) -> None:
    rules = tmp_path / "rules.toml"
    rules.write_text("", encoding="utf-8")
    write_config(node_dir.config, NodeConfig("node-1", "127.0.0.1:7001", PolicySettings(PolicyKind.FILE, str(rules))))
    node_dir.path.chmod(0o700)
    rules.chmod(0o664)
    with pytest.raises(KeyFileError, match=r"rules\.toml can be changed by other users"):
        check_node_dir(node_dir.path)
    rules.chmod(0o644)
    check_node_dir(node_dir.path)
    tmp_path.chmod(0o777)
    with pytest.raises(KeyFileError, match=r"can be written by other users, who could replace .*rules\.toml"):
        check_node_dir(node_dir.path)


def test_open_node_dir_with_invalid_config_or_genesis_raises(node_dir: NodeDirectory, cluster: Cluster) -> None:
    node_dir.genesis.write_bytes(cluster.raw[:-10])
    with pytest.raises(GenesisError), open_node_dir(node_dir.path):
        pass
    node_dir.genesis.write_bytes(cluster.raw)
    node_dir.config.write_text("id = 1")
    with pytest.raises(ConfigError), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_id_missing_from_genesis_raises(node_dir: NodeDirectory) -> None:
    write_config(node_dir.config, NodeConfig("node-9", "127.0.0.1:7001"))
    with (
        pytest.raises(NodeDirectoryError, match=r"node-9 is not a voter .* node-1, node-2"),
        open_node_dir(node_dir.path),
    ):
        pass


def test_check_node_dir_accepts_peers_missing_from_genesis(node_dir: NodeDirectory) -> None:
    """The audit log determines the voters, and it has not been read at this point."""
    write_config(node_dir.config, NodeConfig("node-1", "127.0.0.1:7001", peers={"node-7": "a:1"}))
    assert check_node_dir(node_dir.path).config.peers == {"node-7": "a:1"}


def test_joining_node_skips_genesis_key_check(node_dir: NodeDirectory, cluster: Cluster) -> None:
    newcomer = SigningKey.generate()
    node_dir.signing_key.unlink()
    newcomer.save(node_dir.signing_key)
    write_config(node_dir.config, NodeConfig("node-1", "127.0.0.1:7001", join_existing=True))
    assert check_node_dir(node_dir.path).signing_key.public_key == newcomer.public_key
    write_config(node_dir.config, NodeConfig("node-9", "127.0.0.1:7001", join_existing=True))
    with pytest.raises(CertificateError, match="node-1"):  # The TLS certificate still names node-1.
        check_node_dir(node_dir.path)


def test_open_node_dir_with_another_voters_signing_key_raises(node_dir: NodeDirectory, cluster: Cluster) -> None:
    node_dir.signing_key.unlink()
    cluster.keys["node-2"].save(node_dir.signing_key)
    with pytest.raises(NodeDirectoryError, match=cluster.keys["node-2"].public_key.hex()), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_another_voters_tls_certificate_raises(node_dir: NodeDirectory, cluster: Cluster) -> None:
    cluster.issue(node_dir, name="node-2")
    with pytest.raises(CertificateWrongRoleError, match=r"node\.crt: .* node-2"), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_admin_tls_certificate_raises(node_dir: NodeDirectory, cluster: Cluster) -> None:
    cluster.issue(node_dir, role=roles.Role.ADMIN)
    with pytest.raises(CertificateWrongRoleError, match="admin"), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_tls_certificate_for_another_cluster_raises(
    node_dir: NodeDirectory, cluster: Cluster
) -> None:
    cluster.issue(node_dir, cluster="00" * 32)
    with pytest.raises(CertificateForeignError), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_tls_certificate_from_untrusted_ca_raises(
    node_dir: NodeDirectory, other_cluster: Cluster
) -> None:
    other_cluster.issue(node_dir)
    with pytest.raises(CertificateForeignError, match=r"node\.crt"), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_another_clusters_ca_file_raises(node_dir: NodeDirectory, other_cluster: Cluster) -> None:
    node_dir.ca_certificate_file.write_bytes(other_cluster.ca_certificate)
    with (
        pytest.raises(CertificateForeignError, match=r"install this cluster's ca\.crt"),
        open_node_dir(node_dir.path),
    ):
        pass


def test_check_node_dir_with_tls_certificate_outside_its_validity_raises(
    node_dir: NodeDirectory, cluster: Cluster
) -> None:
    now = dt.datetime.now(dt.UTC)
    cluster.issue(node_dir, not_before=now - 29 * DAY)
    assert check_node_dir(node_dir.path).config.id == "node-1"
    cluster.issue(node_dir, not_before=now - 31 * DAY)
    with pytest.raises(CertificateExpiredError, match=r"node\.crt: .* expired"):
        check_node_dir(node_dir.path)
    cluster.issue(node_dir, not_before=now + DAY)
    with pytest.raises(CertificateNotYetValidError):
        check_node_dir(node_dir.path)


def test_open_node_dir_with_mismatched_tls_key_raises(node_dir: NodeDirectory, cluster: Cluster) -> None:
    certificate = node_dir.tls_certificate.read_bytes()
    cluster.issue(node_dir)
    node_dir.tls_certificate.write_bytes(certificate)
    with (
        pytest.raises(CertificateMalformedError, match=r"node\.key: .* does not match"),
        open_node_dir(node_dir.path),
    ):
        pass


@pytest.mark.usefixtures("shared_group")
def test_open_node_dir_with_group_writable_data_directory_raises(node_dir: NodeDirectory) -> None:
    node_dir.data.mkdir()
    node_dir.data.chmod(0o770)
    with (
        pytest.raises(KeyFileError, match=r"data can be changed by other users.* chmod go-w"),
        open_node_dir(node_dir.path),
    ):
        pass
    node_dir.data.chmod(0o750)
    with open_node_dir(node_dir.path):
        pass


def test_open_node_dir_rejects_file_as_data_directory(node_dir: NodeDirectory) -> None:
    node_dir.data.touch()
    with pytest.raises(NodeDirectoryError, match=r"Cannot open .*data: File exists"), open_node_dir(node_dir.path):
        pass


def test_open_node_dir_with_symlinked_lock_file_raises(node_dir: NodeDirectory, tmp_path: Path) -> None:
    node_dir.data.mkdir()
    node_dir.lock.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(NodeDirectoryError, match="Cannot open"), open_node_dir(node_dir.path):
        pass
    assert not (tmp_path / "elsewhere").exists()


def test_open_node_dir_while_locked_raises_and_names_the_process(node_dir: NodeDirectory) -> None:
    with open_node_dir(node_dir.path):
        with (
            pytest.raises(NodeDirectoryInUseError, match=f"in use by process {os.getpid()}"),
            open_node_dir(node_dir.path),
        ):
            pass
        assert node_dir.pid.exists(), "the failed attempt keeps the PID file"
        node_dir.pid.unlink()
        with pytest.raises(NodeDirectoryInUseError, match="in use by another process"), open_node_dir(node_dir.path):
            pass
    with open_node_dir(node_dir.path):
        pass


HOLDER = """
import sys
from replication.node.setup.directory import open_node_dir
with open_node_dir(sys.argv[1]):
    print("open", flush=True)
    sys.stdin.read()
"""


def test_node_dir_lock_excludes_other_processes_until_its_holder_dies(node_dir: NodeDirectory) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(node_dir.path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"open\n"
        with (
            pytest.raises(NodeDirectoryInUseError, match=rf"in use by process {holder.pid}"),
            open_node_dir(node_dir.path),
        ):
            pass
    finally:
        holder.kill()
        holder.communicate()
    assert node_dir.pid.read_text() == f"{holder.pid}\n", "kill -9 leaves the pid file behind"
    with open_node_dir(node_dir.path):
        assert node_dir.pid.read_text() == f"{os.getpid()}\n"


def test_node_dir_and_its_copy_have_independent_locks(node_dir: NodeDirectory, tmp_path: Path) -> None:
    """The lock protects one directory. It cannot prevent a copied key from being used elsewhere."""
    shutil.copytree(node_dir.path, tmp_path / "copy")
    with open_node_dir(node_dir.path), open_node_dir(tmp_path / "copy"):
        pass


def test_closing_node_dir_keeps_pid_file_of_another_process(node_dir: NodeDirectory) -> None:
    with open_node_dir(node_dir.path):
        node_dir.pid.write_text("1\n")
    assert node_dir.pid.read_text() == "1\n"


def test_lock_is_released_when_the_pid_file_cannot_be_written(node_dir: NodeDirectory) -> None:
    node_dir.pid.mkdir()
    with pytest.raises(NodeDirectoryError, match="could not be written"), open_node_dir(node_dir.path):
        pass
    node_dir.pid.rmdir()
    with open_node_dir(node_dir.path):
        pass
    assert not list(node_dir.path.glob(".node.pid*"))


def test_open_node_dir_on_file_system_without_locks_raises(
    node_dir: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(descriptor: int, operation: int) -> None:
        raise OSError(38, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", unsupported)
    with pytest.raises(NodeDirectoryError, match="Cannot lock"), open_node_dir(node_dir.path):
        pass


def test_node_dir_lock_is_released_despite_a_duplicated_descriptor(
    node_dir: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A forked child has a duplicate of the descriptor. `os.dup` simulates that without forking the test runner."""
    copies: list[int] = []
    flock = fcntl.flock

    def copying(descriptor: int, operation: int) -> None:
        flock(descriptor, operation)
        if not copies:
            copies.append(os.dup(descriptor))

    monkeypatch.setattr(fcntl, "flock", copying)
    with open_node_dir(node_dir.path):
        pass
    try:
        with open_node_dir(node_dir.path):
            pass
    finally:
        os.close(copies[0])


def test_forked_child_does_not_release_its_parents_node_dir_lock(
    node_dir: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    unlocked: list[int] = []
    with monkeypatch.context() as as_child, open_node_dir(node_dir.path):
        as_child.setattr(os, "getpid", lambda: 1)
        as_child.setattr(fcntl, "flock", lambda descriptor, operation: unlocked.append(operation))
    assert (unlocked, node_dir.pid.exists()) == ([], True)

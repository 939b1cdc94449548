"""A node's home: the checks before a node may start on it, and the lock that keeps a second process out."""

from __future__ import annotations

import datetime as dt
import fcntl
import os
import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.certificates import issue

from replication._util.files import KeyFileError, write_private
from replication._util.toml import ConfigError
from replication.cli.options import Connection
from replication.crypto import pki, roles
from replication.crypto.keys import SigningKey
from replication.errors import OperatorError
from replication.node.config import NodeConfig, write_config
from replication.node.directory import HomeError, HomeInUseError, NodeHome, check_home, open_home
from replication.policy.settings import PolicySettings
from replication.schema.epochs import Member, prove_possession
from replication.schema.genesis import Founders, GenesisError, build_genesis, load_genesis
from replication.schema.voting_rules import Rules

NONCE = "0b" * 32
DAY = dt.timedelta(days=1)


class Cluster:
    """The offline material of one cluster of two, and homes made from it."""

    def __init__(self, name: str) -> None:
        self.keys = {member: SigningKey.generate() for member in ("node-1", "node-2")}
        self.ca_certificate, self.ca_key = pki.create_authority(name)
        members = tuple(
            Member(member, key.public_key, prove_possession(key, member, NONCE), address=f"127.0.0.1:{7001 + number}")
            for number, (member, key) in enumerate(self.keys.items())
        )
        self.raw = build_genesis(
            Founders(name, 1_730_000_000_000, NONCE, members, Rules(), self.ca_certificate.decode())
        )

    def make_home(self, path: Path) -> NodeHome:
        home = NodeHome(path)
        home.signing_key.parent.mkdir(parents=True)
        home.tls_key.parent.mkdir()
        home.genesis.write_bytes(self.raw)
        write_config(home.config, NodeConfig("node-1", "127.0.0.1:7001"))
        self.keys["node-1"].save(home.signing_key)
        home.tls_authority.write_bytes(self.ca_certificate)
        self.issue(home)
        return home

    def issue(
        self,
        home: NodeHome,
        role: roles.Role = roles.Role.NODE,
        name: str = "node-1",
        cluster: str | None = None,
        not_before: dt.datetime | None = None,
    ) -> None:
        cluster_id = load_genesis(home.genesis).cluster if cluster is None else cluster
        authority = self.ca_certificate, self.ca_key
        certificate, key = issue(*authority, cluster_id, role, name, days=30, not_before=not_before)
        home.tls_certificate.write_bytes(certificate)
        write_private(home.tls_key, key)


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return Cluster("first")


@pytest.fixture(scope="module")
def stranger() -> Cluster:
    return Cluster("second")


@pytest.fixture
def home(cluster: Cluster, tmp_path: Path) -> NodeHome:
    return cluster.make_home(tmp_path / "node-1")


def test_layout() -> None:
    home = NodeHome(Path("h"))
    assert {str(path) for path in home.required} == {
        *("h/config.toml", "h/genesis.json", "h/keys/signing.pem"),
        *("h/tls/node.crt", "h/tls/node.key", "h/tls/ca.crt"),
    }
    assert [str(path) for path in (home.ledger, home.lock)] == ["h/data/ledger.db", "h/data/lock"]
    assert [str(path) for path in (home.pid, home.log, home.policy)] == [
        *("h/node.pid", "h/node.log", "h/policy.cel.toml")
    ]


def test_good_home(home: NodeHome, cluster: Cluster) -> None:
    with open_home(home.path) as opened:
        assert opened.home.path == home.path
        assert opened.config.id == "node-1"
        assert opened.signing_key.public_key == cluster.keys["node-1"].public_key
        assert opened.genesis.raw == cluster.raw
        assert opened.tls.certificate == home.tls_certificate.read_bytes()
        assert opened.tls.key == home.tls_key.read_bytes()
        assert opened.tls.authorities == cluster.ca_certificate
        assert stat.S_IMODE(home.data.stat().st_mode) == 0o700
        assert stat.S_IMODE(home.lock.stat().st_mode) == 0o600
        assert home.pid.read_text() == f"{os.getpid()}\n"
    assert not home.pid.exists()


def test_check_changes_nothing(home: NodeHome) -> None:
    before = sorted(home.path.rglob("*"))
    assert check_home(str(home.path)).config.id == "node-1"
    assert sorted(home.path.rglob("*")) == before


def test_check_works_while_a_node_runs(home: NodeHome) -> None:
    with open_home(home.path):
        assert check_home(home.path).config.id == "node-1"


@pytest.mark.parametrize("unit", ["acp-notify@.service", "acp-publish@.service"])
def test_services_beside_a_node_need_nothing_that_their_units_hide(
    unit: str, home: NodeHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = (Path(__file__).parents[3] / "deploy" / "systemd" / unit).read_text(encoding="utf-8")
    hidden, real = {home.path / name for name in re.findall(r"-/var/lib/acp/%i/(\w+)", text)}, Path.stat

    def look(path: Path, **how: bool) -> os.stat_result:
        assert hidden.isdisjoint(path.parents), "systemd would refuse this"
        return real(path, **how)

    monkeypatch.setattr(Path, "stat", look)
    assert Connection(home=home.path).handle().single().member_id == "node-1"
    assert hidden


def test_no_directory(tmp_path: Path) -> None:
    with pytest.raises(HomeError, match="there is no directory"), open_home(tmp_path / "absent"):
        pass
    (tmp_path / "file").touch()
    with pytest.raises(HomeError), open_home(tmp_path / "file"):
        pass


@pytest.mark.parametrize("number", range(6))
def test_each_missing_file_is_named(home: NodeHome, number: int) -> None:
    missing = home.required[number]
    missing.unlink()
    with pytest.raises(HomeError, match=f"{missing} is missing"), open_home(home.path):
        pass
    missing.mkdir()
    with pytest.raises(OperatorError, match=r"cannot be read: Is a directory|not a regular file"), open_home(home.path):
        pass


def test_a_home_of_another_user(home: NodeHome, monkeypatch: pytest.MonkeyPatch) -> None:
    def denied(path: Path) -> bool:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "exists", denied)
    with pytest.raises(HomeError, match=r"config\.toml cannot be looked at: Permission denied"):
        check_home(home.path)


def test_who_only_speaks_with_a_node_needs_no_key_that_votes(home: NodeHome) -> None:
    """`acp notify` runs where it cannot be read."""
    home.signing_key.unlink()
    home.signing_key.parent.rmdir()
    assert Connection(home=home.path).handle().single().member_id == "node-1"
    with pytest.raises(HomeError, match=r"signing\.pem is missing"):
        check_home(home.path)


@pytest.mark.parametrize("which", ["signing_key", "tls_key"])
@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620])
def test_private_keys_must_be_private(home: NodeHome, which: str, mode: int) -> None:
    key: Path = getattr(home, which)
    key.chmod(mode)
    with pytest.raises(KeyFileError, match="chmod 600") as caught, open_home(home.path):
        pass
    assert str(key) in str(caught.value)


@pytest.mark.parametrize("name", [".", "tls", "config.toml", "genesis.json", "tls/ca.crt", "rules.toml"])
def test_nobody_else_can_change_how_a_node_votes_or_whom_it_trusts(home: NodeHome, name: str) -> None:
    (home.path / "rules.toml").write_text("", encoding="utf-8")
    write_config(home.config, NodeConfig("node-1", "127.0.0.1:7001", PolicySettings("cel", "rules.toml")))
    home.path.chmod(0o755)
    check_home(home.path)
    path = home.path / name
    for more in (0o020, 0o002):
        before = stat.S_IMODE(path.stat().st_mode)
        path.chmod(before | more)
        with pytest.raises(KeyFileError, match=r"can be changed by other users.* chmod go-w"):
            check_home(home.path)
        path.chmod(before)
    path.chmod(stat.S_IMODE(path.stat().st_mode) | 0o020)
    home.path.chmod(0o700)
    check_home(home.path)  # nobody else can reach the file


def test_nobody_else_can_put_another_home_in_its_place(home: NodeHome) -> None:
    """On one machine clusters are made wherever people work, and decide about nothing elsewhere."""
    home.path.parent.chmod(0o777)
    check_home(home.path)
    write_config(home.config, NodeConfig("node-1", "0.0.0.0:7001"))
    with pytest.raises(KeyFileError, match=r"can be written by other users, who could exchange .* chmod go-w"):
        check_home(home.path)
    home.path.parent.chmod(0o1777)
    check_home(home.path)


def test_a_policy_elsewhere_is_nobody_elses_either(home: NodeHome, tmp_path: Path) -> None:
    rules = tmp_path / "rules.toml"
    rules.write_text("", encoding="utf-8")
    write_config(home.config, NodeConfig("node-1", "127.0.0.1:7001", PolicySettings("cel", str(rules))))
    home.path.chmod(0o700)
    rules.chmod(0o664)
    with pytest.raises(KeyFileError, match=r"rules\.toml can be changed by other users"):
        check_home(home.path)
    rules.chmod(0o644)
    check_home(home.path)
    tmp_path.chmod(0o777)
    with pytest.raises(KeyFileError, match=r"can be written by other users, who could exchange .*rules\.toml"):
        check_home(home.path)


def test_bad_config_and_genesis(home: NodeHome, cluster: Cluster) -> None:
    home.genesis.write_bytes(cluster.raw[:-10])
    with pytest.raises(GenesisError), open_home(home.path):
        pass
    home.config.write_text("id = 1")
    with pytest.raises(ConfigError), open_home(home.path):
        pass


def test_id_must_be_a_member(home: NodeHome) -> None:
    write_config(home.config, NodeConfig("node-9", "127.0.0.1:7001"))
    with pytest.raises(HomeError, match=r"node-9 is not a member .* node-1, node-2"), open_home(home.path):
        pass


def test_peers_may_be_later_members(home: NodeHome) -> None:
    """The record decides who is a member, and it is not read yet."""
    write_config(home.config, NodeConfig("node-1", "127.0.0.1:7001", peers={"node-7": "a:1"}))
    assert check_home(home.path).config.peers == {"node-7": "a:1"}


def test_a_home_that_joins_has_an_id_and_a_key_of_its_own(home: NodeHome, cluster: Cluster) -> None:
    newcomer = SigningKey.generate()
    home.signing_key.unlink()
    newcomer.save(home.signing_key)
    write_config(home.config, NodeConfig("node-1", "127.0.0.1:7001", joins=True))
    assert check_home(home.path).signing_key.public_key == newcomer.public_key
    write_config(home.config, NodeConfig("node-9", "127.0.0.1:7001", joins=True))
    with pytest.raises(roles.CertificateError, match="node-1"):  # the certificate is still another's
        check_home(home.path)


def test_signing_key_must_be_the_members(home: NodeHome, cluster: Cluster) -> None:
    home.signing_key.unlink()
    cluster.keys["node-2"].save(home.signing_key)
    with pytest.raises(HomeError, match=cluster.keys["node-2"].public_key.hex()), open_home(home.path):
        pass


def test_certificate_of_another_member(home: NodeHome, cluster: Cluster) -> None:
    cluster.issue(home, name="node-2")
    with pytest.raises(roles.CertificateWrongRoleError, match=r"node\.crt: .* node-2"), open_home(home.path):
        pass


def test_certificate_of_another_role(home: NodeHome, cluster: Cluster) -> None:
    cluster.issue(home, role=roles.Role.ADMIN)
    with pytest.raises(roles.CertificateWrongRoleError, match="admin"), open_home(home.path):
        pass


def test_certificate_for_another_cluster(home: NodeHome, cluster: Cluster) -> None:
    cluster.issue(home, cluster="00" * 32)
    with pytest.raises(roles.CertificateForeignError), open_home(home.path):
        pass


def test_certificate_of_another_authority(home: NodeHome, stranger: Cluster) -> None:
    stranger.issue(home)
    with pytest.raises(roles.CertificateForeignError, match=r"node\.crt"), open_home(home.path):
        pass


def test_authority_must_be_that_of_the_cluster(home: NodeHome, stranger: Cluster) -> None:
    home.tls_authority.write_bytes(stranger.ca_certificate)
    with pytest.raises(roles.CertificateForeignError, match=r"bring this cluster's ca\.crt"), open_home(home.path):
        pass


def test_certificate_dates(home: NodeHome, cluster: Cluster) -> None:
    now = dt.datetime.now(dt.UTC)
    cluster.issue(home, not_before=now - 29 * DAY)
    assert check_home(home.path).config.id == "node-1"
    cluster.issue(home, not_before=now - 31 * DAY)
    with pytest.raises(roles.CertificateExpiredError, match=r"node\.crt: the certificate expired"):
        check_home(home.path)
    cluster.issue(home, not_before=now + DAY)
    with pytest.raises(roles.CertificateNotYetValidError):
        check_home(home.path)


def test_tls_key_must_fit_the_certificate(home: NodeHome, cluster: Cluster) -> None:
    certificate = home.tls_certificate.read_bytes()
    cluster.issue(home)
    home.tls_certificate.write_bytes(certificate)
    with pytest.raises(roles.CertificateMalformedError, match=r"node\.key: .* not a pair"), open_home(home.path):
        pass


def test_data_directory_that_others_may_write(home: NodeHome) -> None:
    home.data.mkdir()
    home.data.chmod(0o770)
    with pytest.raises(KeyFileError, match=r"data can be changed by other users.* chmod go-w"), open_home(home.path):
        pass
    home.data.chmod(0o750)
    with open_home(home.path):
        pass


def test_data_directory_that_is_none(home: NodeHome) -> None:
    home.data.touch()
    with pytest.raises(HomeError, match="data cannot be opened: File exists"), open_home(home.path):
        pass


def test_lock_file_that_is_a_link(home: NodeHome, tmp_path: Path) -> None:
    home.data.mkdir()
    home.lock.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(HomeError, match="cannot be opened"), open_home(home.path):
        pass
    assert not (tmp_path / "elsewhere").exists()


def test_second_open_is_refused_and_names_the_process(home: NodeHome) -> None:
    with open_home(home.path):
        with pytest.raises(HomeInUseError, match=f"in use by process {os.getpid()}"), open_home(home.path):
            pass
        assert home.pid.exists(), "the refused one leaves the pid file alone"
        home.pid.unlink()
        with pytest.raises(HomeInUseError, match="in use by another process"), open_home(home.path):
            pass
    with open_home(home.path):
        pass


HOLDER = """
import sys
from replication.node.directory import open_home
with open_home(sys.argv[1]):
    print("open", flush=True)
    sys.stdin.read()
"""


def test_lock_is_held_against_other_processes_and_dies_with_its_own(home: NodeHome) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(home.path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"open\n"
        with pytest.raises(HomeInUseError, match=rf"in use by process {holder.pid}"), open_home(home.path):
            pass
    finally:
        holder.kill()
        holder.communicate()
    assert home.pid.read_text() == f"{holder.pid}\n", "kill -9 leaves the pid file behind"
    with open_home(home.path):
        assert home.pid.read_text() == f"{os.getpid()}\n"


def test_a_home_and_its_copy_are_two_homes(home: NodeHome, tmp_path: Path) -> None:
    """The lock is on the directory's own file; that a key runs only once is more than it can promise."""
    shutil.copytree(home.path, tmp_path / "copy")
    with open_home(home.path), open_home(tmp_path / "copy"):
        pass


def test_a_pid_file_of_another_process_stays(home: NodeHome) -> None:
    with open_home(home.path):
        home.pid.write_text("1\n")
    assert home.pid.read_text() == "1\n"


def test_lock_is_released_when_the_pid_file_cannot_be_written(home: NodeHome) -> None:
    home.pid.mkdir()
    with pytest.raises(HomeError, match="could not be written"), open_home(home.path):
        pass
    home.pid.rmdir()
    with open_home(home.path):
        pass
    assert not list(home.path.glob(".node.pid*"))


def test_file_system_without_locks(home: NodeHome, monkeypatch: pytest.MonkeyPatch) -> None:
    def unsupported(descriptor: int, operation: int) -> None:
        raise OSError(38, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", unsupported)
    with pytest.raises(HomeError, match="cannot be locked"), open_home(home.path):
        pass


def test_lock_does_not_stay_with_a_copy_of_the_descriptor(home: NodeHome, monkeypatch: pytest.MonkeyPatch) -> None:
    """A child made by fork has such a copy; os.dup makes one without forking the test runner."""
    copies: list[int] = []
    flock = fcntl.flock

    def copying(descriptor: int, operation: int) -> None:
        flock(descriptor, operation)
        if not copies:
            copies.append(os.dup(descriptor))

    monkeypatch.setattr(fcntl, "flock", copying)
    with open_home(home.path):
        pass
    try:
        with open_home(home.path):
            pass
    finally:
        os.close(copies[0])


def test_forked_child_does_not_unlock_for_its_parent(home: NodeHome, monkeypatch: pytest.MonkeyPatch) -> None:
    unlocked: list[int] = []
    with monkeypatch.context() as as_child, open_home(home.path):
        as_child.setattr(os, "getpid", lambda: 1)
        as_child.setattr(fcntl, "flock", lambda descriptor, operation: unlocked.append(operation))
    assert (unlocked, home.pid.exists()) == ([], True)

"""One authority follows another: on disk, in the order in which nobody is cut off, and in no other."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.certificates import issue

from replication._util.files import read_private
from replication.admin import ca
from replication.admin.backups import back_up, restore
from replication.admin.ca import files_of, fingerprints, renew_clients, rotate, trust
from replication.admin.enrollment import finish, found, invite, read_request, renew, request, sign
from replication.admin.provision import node_node_dirs, provision_cluster
from replication.crypto.pki import authority_of
from replication.crypto.roles import CertificateForeignError, Role
from replication.errors import OperatorError
from replication.node.directory import check_node_dir


class Place:
    """A cluster by enrollment: an authority, one node, an executor, a viewer."""

    def __init__(self, directory: Path) -> None:
        self.authority = directory / "authority"
        self.node = directory / "node-1"
        self.executor = directory / "executor"
        self.viewer = directory / "viewer"
        self.file = self.authority / "ca" / "ca.crt"
        invitation = invite(self.authority, "test")
        node = request(self.node, invitation, Role.NODE, "node-1", "10.0.0.1:7001")
        found(self.authority, [node], [request(self.executor, invitation, Role.EXECUTOR, "executor-1")])
        for node_dir in (self.node, self.executor):
            finish(node_dir, self.bundle(node_dir, sign_it=False))
        genesis = self.authority / "genesis.json"
        request(self.viewer, genesis, Role.VIEWER, "vera")
        finish(self.viewer, self.bundle(self.viewer))
        self.node_dirs = (self.node, self.executor, self.viewer)

    def bundle(self, node_dir: Path, *, sign_it: bool = True) -> Path:
        (asked,) = node_dir.glob("*.join.json")
        if sign_it:
            return sign(self.authority, asked, read_request(asked).role, new_key=node_dir == self.viewer)[1]
        return self.authority / "bundles" / f"{asked.name.removesuffix('.join.json')}.bundle.json"

    def trusted(self, node_dir: Path) -> int:
        (file,) = [*node_dir.glob("ca.crt"), *node_dir.glob("*/ca.crt")]
        return file.read_bytes().count(b"BEGIN CERTIFICATE")

    def certificate(self, node_dir: Path) -> bytes:
        (file,) = [file for file in node_dir.rglob("*.crt") if file.name != "ca.crt"]
        return file.read_bytes()


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path)


def test_a_new_authority_takes_over(place: Place) -> None:
    old = place.file.read_bytes()
    stolen = read_private(place.authority / "ca" / "ca.key")
    assert rotate(place.authority) == place.file
    assert read_private(place.authority / "ca" / "ca.key") != stolen
    assert not (place.authority / "invitation.json").exists()
    assert [trust(node_dir, place.file) for node_dir in place.node_dirs] == [fingerprints(place.file.read_bytes())] * 3
    assert fingerprints(place.file.read_bytes())[1:] == fingerprints(old)
    check_node_dir(place.node)
    for node_dir in place.node_dirs:
        renew(node_dir)
        assert finish(node_dir, place.bundle(node_dir)).renewed
        assert authority_of(place.certificate(node_dir), place.file.read_bytes()) != old
    assert renew_clients(place.authority, 30) == ["admin"]

    rotate(place.authority, finish=True)
    assert [len(trust(node_dir, place.file)) for node_dir in place.node_dirs] == [1, 1, 1]
    opened = check_node_dir(place.node)
    assert opened.tls.authorities == place.file.read_bytes() != old
    certificate, key = issue(old, stolen, opened.genesis.cluster, Role.NODE, "node-1")
    (place.node / "tls" / "node.crt").write_bytes(certificate)
    (place.node / "tls" / "node.key").write_bytes(key)
    with pytest.raises(CertificateForeignError):
        check_node_dir(place.node)


def test_nobody_cuts_themselves_off(place: Place) -> None:
    rotate(place.authority)
    both = place.file.read_bytes()
    with pytest.raises(OperatorError, match=r"admin\.crt was issued by none .* nothing was changed"):
        rotate(place.authority, finish=True)
    assert place.file.read_bytes() == both
    renew_clients(place.authority, 30)
    rotate(place.authority, finish=True)
    for node_dir in place.node_dirs:
        before = place.trusted(node_dir)
        with pytest.raises(OperatorError, match="Have it issued again first"):
            trust(node_dir, place.file)
        assert place.trusted(node_dir) == before == 1
        renew(node_dir)
        with pytest.raises(OperatorError, match=r"acp certs trust .* ca\.crt"):
            finish(node_dir, place.bundle(node_dir))
    check_node_dir(place.node)


@pytest.mark.parametrize("crash", ["write_file", "write_private"])
def test_a_crash_of_the_authority_can_be_done_again(place: Place, crash: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def power_cut(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ca, crash, power_cut)
        with pytest.raises(KeyboardInterrupt):
            rotate(place.authority)
    assert place.bundle(place.node), "the one before still issues"
    rotate(place.authority)
    trust(place.node, place.file)
    renew(place.node)
    assert finish(place.node, place.bundle(place.node)).renewed


def test_what_cannot_be_trusted_changes_nothing(place: Place, tmp_path: Path) -> None:
    before = (place.node / "tls" / "ca.crt").read_bytes()
    bad = tmp_path / "bad.crt"
    for data in (b"", b"nothing", place.certificate(place.node), before * 5):
        bad.write_bytes(data)
        with pytest.raises(OperatorError, match=r"bad\.crt"):
            trust(place.node, bad)
    with pytest.raises(OperatorError, match=r"cannot be read"):
        trust(place.node, tmp_path / "none.crt")
    with pytest.raises(OperatorError, match="no node directory"):
        trust(tmp_path, place.file)
    with pytest.raises(OperatorError, match="acp certs rotate"):
        trust(place.authority, place.file)
    with pytest.raises(OperatorError, match="not an authority's directory"):
        rotate(place.node)
    assert (place.node / "tls" / "ca.crt").read_bytes() == before
    for _ in range(3):
        rotate(place.authority)
    with pytest.raises(OperatorError, match="at most 4 authorities"):
        rotate(place.authority)


def test_there_has_to_be_a_cluster(tmp_path: Path) -> None:
    invite(tmp_path / "authority", "test")
    for step in (rotate, lambda directory: renew_clients(directory, 1)):
        with pytest.raises(OperatorError, match=r"genesis\.json"):
            step(tmp_path / "authority")


def test_later_hosts_trust_the_authority_of_their_time(place: Place, tmp_path: Path) -> None:
    rotate(place.authority)
    renew_clients(place.authority, 30)
    rotate(place.authority, finish=True)
    late = tmp_path / "late"
    request(late, place.authority / "genesis.json", Role.NODE, "node-2", "10.0.0.2:7001")
    bundle = place.bundle(late)
    with pytest.raises(OperatorError, match="acp certs trust"):
        finish(late, bundle)
    assert len(trust(late, place.file)) == 1
    finish(late, bundle)
    assert check_node_dir(late).tls.authorities == place.file.read_bytes()


def test_a_directory_by_init_is_an_authority_too(tmp_path: Path) -> None:
    """It certifies later voters and executors, who trust what it trusts."""
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    rotate(directory)
    for name, role, address in (("node-2", Role.NODE, "127.0.0.1:7999"), ("pager", Role.EXECUTOR, "")):
        node_dir = directory / name
        asked = request(node_dir, directory / "genesis.json", role, name, address)
        trust(node_dir, directory / "ca" / "ca.crt")
        finish(node_dir, sign(directory, asked, role)[1])
        before = files_of(node_dir, role).tls_key.read_bytes()
        assert finish(node_dir, sign(directory, renew(node_dir), role)[1]).renewed
        assert files_of(node_dir, role).tls_key.read_bytes() != before
    assert check_node_dir(directory / "node-2").tls.authorities == (directory / "ca" / "ca.crt").read_bytes()
    assert node_node_dirs(directory) == [directory / "node-1", directory / "node-2"], "acp up starts it too"
    assert sorted(renew_clients(directory, 1)) == ["admin", "executor", "enforcer", "operator", "viewer"]


def test_a_backup_has_the_authorities(place: Place, tmp_path: Path) -> None:
    rotate(place.authority)
    trust(place.node, place.file)
    back_up(place.node, tmp_path / "file", "a long passphrase")
    restore(tmp_path / "file", tmp_path / "back", lambda: "a long passphrase")
    assert check_node_dir(tmp_path / "back").tls == check_node_dir(place.node).tls

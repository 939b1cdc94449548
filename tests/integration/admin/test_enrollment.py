"""Enrollment: hosts make their own keys, only public files travel, and a wrong file gets one clear error."""

from __future__ import annotations

import json
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from tests.support.certificates import issue

from replication._util.codec import to_file
from replication._util.files import write_private
from replication.admin import enrollment
from replication.admin.addresses import plan_addresses
from replication.admin.enrollment import finish, found, invite, renew, renew_by, renew_ending, request, sign
from replication.admin.enrollment_files import Bundle, parse_request
from replication.admin.provision import node_node_dirs, provision_cluster
from replication.client import open_directory
from replication.crypto.pki import create_authority, create_request
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.node.directory import check_node_dir
from replication.schema.genesis import load_genesis


class Ceremony:
    """An authority and four hosts, each with a directory of its own."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.authority = place / "authority"
        self.invitation = invite(self.authority, "test")
        self.requests = [self.ask(number) for number in (1, 2, 10, 3)]

    def ask(self, number: int, directory: str = "host") -> Path:
        node_dir = self.place / f"{directory}-{number}"
        return request(node_dir, self.invitation, Role.NODE, f"node-{number}", f"10.0.0.{number}:7001")

    def bundle(self, name: str) -> Path:
        return self.authority / "bundles" / f"{name}.bundle.json"


@pytest.fixture(scope="module")
def founded(tmp_path_factory: pytest.TempPathFactory) -> Ceremony:
    ceremony = Ceremony(tmp_path_factory.mktemp("founded"))
    found(ceremony.authority, ceremony.requests)
    return ceremony


@pytest.fixture
def ceremony(founded: Ceremony, tmp_path: Path) -> Ceremony:
    """A copy, to be spoilt."""
    shutil.copytree(founded.place, tmp_path / "copy")
    copy = object.__new__(Ceremony)
    copy.place = tmp_path / "copy"
    copy.authority = copy.place / "authority"
    copy.invitation = copy.authority / "invitation.json"
    copy.requests = [copy.place / file.relative_to(founded.place) for file in founded.requests]
    return copy


def edited(file: Path, change: Callable[[dict[str, Any]], object]) -> Path:
    content = json.loads(file.read_text(encoding="utf-8"))
    change(content)
    file.write_bytes(to_file(content))
    return file


def test_node_dirs_are_complete_and_no_private_key_has_travelled(ceremony: Ceremony) -> None:
    genesis = load_genesis(ceremony.authority / "genesis.json")
    assert genesis.epoch.ids == ("node-1", "node-2", "node-3", "node-10")
    for number in (1, 2, 3, 10):
        node_dir = ceremony.place / f"host-{number}"
        done = finish(node_dir, ceremony.bundle(f"node-{number}"))
        assert (done.is_voter, done.renewed) == (True, False)
        assert check_node_dir(node_dir).config.listen == "0.0.0.0:7001"
        assert (node_dir / "data" / "ledger.db").exists()
        assert stat.S_IMODE((node_dir / "keys" / "signing.pem").stat().st_mode) == 0o600
        assert stat.S_IMODE((node_dir / "tls" / "node.key").stat().st_mode) == 0o600
        assert not (node_dir / "tls" / "node.key.next").exists()
    travelled = [ceremony.invitation, *ceremony.requests, *(ceremony.authority / "bundles").iterdir()]
    assert not any(b"PRIVATE" in file.read_bytes() for file in travelled)
    kept = [file for file in ceremony.authority.rglob("*") if file.is_file()]
    private = {str(file.relative_to(ceremony.authority)) for file in kept if b"PRIVATE" in file.read_bytes()}
    assert private == {"ca/ca.key", "clients/admin.key"}


def test_a_renewal_keeps_everything_but_the_transport_key(ceremony: Ceremony) -> None:
    node_dir = ceremony.place / "host-1"
    finish(node_dir, ceremony.bundle("node-1"))
    before = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    asked = renew(node_dir)
    assert check_node_dir(node_dir).tls.key == before[node_dir / "tls" / "node.key"], "the old pair stays until then"
    _, bundle = sign(ceremony.authority, asked, Role.NODE)
    assert finish(node_dir, bundle).renewed
    after = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    changed = {str(file.relative_to(node_dir)) for file in after if before.get(file) != after[file]}
    assert changed == {"tls/node.key", "tls/node.crt", "node-1.join.json"}
    check_node_dir(node_dir)


def test_where_a_node_serves_metrics_is_said_with_the_bundle(ceremony: Ceremony) -> None:
    node_dir = ceremony.place / "host-1"
    with pytest.raises(OperatorError, match="host:port"):
        finish(node_dir, ceremony.bundle("node-1"), metrics="9101")
    assert not (node_dir / "config.toml").exists(), "refused before anything was done"
    finish(node_dir, ceremony.bundle("node-1"), metrics="127.0.0.1:9101")
    assert check_node_dir(node_dir).config.monitoring.listen == "127.0.0.1:9101"
    finish(node_dir, ceremony.bundle("node-1"), metrics="10.0.0.1:9101")
    assert check_node_dir(node_dir).config.monitoring.listen == "10.0.0.1:9101", "it may be said later, or again"


def test_who_may_have_a_node_vote_is_said_with_the_bundle(ceremony: Ceremony) -> None:
    node_dir = ceremony.place / "host-1"
    other = ceremony.place / "host-2"
    bundle = ceremony.bundle("node-1")
    with pytest.raises(OperatorError, match="may_vote = 'a b' is not legal"):
        finish(node_dir, bundle, may_vote=["alice", "a b"])
    assert not (node_dir / "config.toml").exists()
    finish(node_dir, bundle)
    assert check_node_dir(node_dir).config.may_vote == (), "only who is on its host"
    finish(node_dir, bundle, may_vote=["alice"])
    finish(node_dir, bundle, metrics="10.0.0.1:9101")
    assert check_node_dir(node_dir).config.may_vote == ("alice",), "what is not said stays"
    finish(other, ceremony.bundle("node-2"), may_vote=["bob", "carol"])
    assert check_node_dir(other).config.may_vote == ("bob", "carol")
    viewer = ceremony.place / "vera"
    asked = request(viewer, ceremony.authority / "genesis.json", Role.VIEWER, "vera")
    with pytest.raises(OperatorError, match="only nodes vote"):
        finish(viewer, sign(ceremony.authority, asked, Role.VIEWER)[1], may_vote=["alice"])


def test_a_later_voter_follows_and_a_client_gets_a_directory(ceremony: Ceremony) -> None:
    later = request(ceremony.place / "five", ceremony.authority / "genesis.json", Role.NODE, "node-5", "five:7001")
    _, bundle = sign(ceremony.authority, later, Role.NODE)
    assert not finish(ceremony.place / "five", bundle).is_voter
    assert check_node_dir(ceremony.place / "five").config.joins
    act = request(ceremony.place / "act", ceremony.invitation, Role.EXECUTOR, "act")
    _, bundle = sign(ceremony.authority, act, Role.EXECUTOR)
    finish(ceremony.place / "act", bundle)
    names = {str(file.relative_to(ceremony.place / "act")) for file in (ceremony.place / "act").rglob("*")}
    assert names >= {"genesis.json", "signing.pem", "executor.crt", "executor.key", "ca.crt"}
    alice = request(ceremony.place / "alice", ceremony.invitation, Role.OPERATOR, "alice")
    _, bundle = sign(ceremony.authority, alice, Role.OPERATOR)
    finish(ceremony.place / "alice", bundle)
    names = {str(file.relative_to(ceremony.place / "alice")) for file in (ceremony.place / "alice").rglob("*")}
    assert names >= {"genesis.json", "clients/operator.crt", "clients/operator.key", "ca/ca.crt"}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda c: c.update(address="10.0.0.66:7001"), "changed after it was signed"),
        (lambda c: c.update(tls_request=create_request("x")[0].decode()), "changed after it was signed"),
        (lambda c: c.update(name="node-7"), "proof of possession"),
        (lambda c: c.update(public_key="AA=="), "public_key"),
        (lambda c: c.update(role="viewer"), "cannot be the address"),
        (lambda c: c.update(role="king"), "king"),
        (lambda c: c.update(tls_request="nonsense"), "not a request for a certificate"),
        (lambda c: c.pop("signature"), "changed after it was signed"),
        (lambda c: c.update(nonce="ff"), "nonce"),
        (lambda c: c.update(address="nowhere"), "HOST:PORT"),
        (lambda c: c.update(type="other"), "other"),
        (lambda c: c.update(name=7), "name"),
        (lambda c: c.update(name="node 1"), "cannot be a name"),
        (lambda c: c.update(name="x" * 65), "cannot be a name"),
    ],
)
def test_an_edited_request_is_refused(
    ceremony: Ceremony, change: Callable[[dict[str, Any]], object], message: str
) -> None:
    file = edited(ceremony.requests[0], change)
    with pytest.raises(OperatorError, match=message):
        sign(ceremony.authority, file, Role.NODE)
    with pytest.raises(OperatorError, match=r"node-1\.join\.json"):
        sign(ceremony.authority, file, Role.NODE)


def test_requests_that_no_host_makes(ceremony: Ceremony) -> None:
    content = json.loads(ceremony.requests[0].read_bytes())
    plain = {key: content[key] for key in ("type", "name", "nonce", "authority", "tls_request")}
    assert parse_request(to_file({**plain, "role": "viewer"})).role is Role.VIEWER


@pytest.mark.parametrize("raw", [b"", b"[]", b"{", b'{"a":1,"a":2}', b"\xff", b'{"role": ["node"]}'])
def test_what_is_no_request_is_refused(raw: bytes) -> None:
    with pytest.raises(OperatorError):
        parse_request(raw)


def test_a_cluster_is_founded_once_and_of_its_own_nodes(ceremony: Ceremony, tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match="is founded"):
        found(ceremony.authority, ceremony.requests)
    other = Ceremony(tmp_path / "other")
    with pytest.raises(OperatorError, match="another cluster's invitation"):
        found(other.authority, [*other.requests, ceremony.requests[0]])
    with pytest.raises(OperatorError, match="name node-1"):
        found(other.authority, [*other.requests, other.ask(1, "twice")])
    assert not (other.authority / "genesis.json").exists()
    with pytest.raises(OperatorError, match="authority's directory"):
        found(tmp_path, other.requests)


def test_a_bundle_must_answer_the_request(ceremony: Ceremony, tmp_path: Path) -> None:
    node_dir = ceremony.place / "host-1"
    with pytest.raises(OperatorError, match="node-2"):
        finish(node_dir, ceremony.bundle("node-2"))
    other = Ceremony(tmp_path / "other")
    found(other.authority, other.requests)
    with pytest.raises(OperatorError, match="another cluster"):
        finish(node_dir, other.bundle("node-1"))
    assert not (node_dir / "config.toml").exists()
    with pytest.raises(OperatorError, match="no request"):
        finish(tmp_path, ceremony.bundle("node-1"))
    stranger = other.place / "host-2"
    finish(stranger, other.bundle("node-2"))
    genesis = load_genesis(ceremony.authority / "genesis.json")
    certificate = json.loads(other.bundle("node-1").read_text(encoding="utf-8"))["certificate"].encode()
    mixed = tmp_path / "mixed.json"
    mixed.write_bytes(to_file(Bundle(genesis.raw.decode(), certificate.decode())))
    with pytest.raises(OperatorError, match="not issued by this cluster's authority"):
        finish(node_dir, mixed)


def forge(ceremony: Ceremony, forger: Path) -> Path:
    """An invitation of somebody who has read the true one: its name and nonce, but another authority."""
    invite(forger, "test")
    nonce = json.loads(ceremony.invitation.read_text(encoding="utf-8"))["nonce"]
    return edited(forger / "invitation.json", lambda content: content.update(nonce=nonce))


def test_a_bundle_of_another_authority_is_refused(
    ceremony: Ceremony, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever read the invitation knows the nonce, and can make a whole cluster around a node's request."""
    forger = tmp_path / "forger"
    forge(ceremony, forger)
    invited_by = parse_request(ceremony.requests[0].read_bytes()).authority
    monkeypatch.setattr(
        enrollment, "fingerprint", lambda _: bytes.fromhex(invited_by)
    )  # the forger's program does not ask
    found(forger, ceremony.requests)
    with pytest.raises(OperatorError, match="not that of the invitation"):
        finish(ceremony.place / "host-1", forger / "bundles" / "node-1.bundle.json")


def test_who_was_invited_by_somebody_else_is_not_let_in(ceremony: Ceremony, tmp_path: Path) -> None:
    """Or the host would believe a cluster of theirs, while this one counts it among its own."""
    fresh = Ceremony(tmp_path / "fresh")
    lured = request(tmp_path / "lured", forge(fresh, tmp_path / "forger"), Role.EXECUTOR, "act")
    with pytest.raises(OperatorError, match="act was invited by another authority"):
        found(fresh.authority, fresh.requests, [lured])
    found(fresh.authority, fresh.requests)
    with pytest.raises(OperatorError, match="act was invited by another authority"):
        sign(fresh.authority, lured, Role.EXECUTOR)


@pytest.mark.parametrize("role", [Role.ADMIN, Role.OPERATOR, Role.EXECUTOR, Role.NODE])
def test_nobody_gets_a_role_because_they_ask_for_it(ceremony: Ceremony, role: Role) -> None:
    address = "10.0.0.9:7001" if role is Role.NODE else ""
    asked = request(ceremony.place / "mallory", ceremony.invitation, role, "mallory", address)
    before = (ceremony.authority / "ca" / "issued.txt").read_bytes()
    with pytest.raises(OperatorError, match=f"mallory asks for the role {role.value}, not viewer"):
        sign(ceremony.authority, asked, Role.VIEWER)
    assert not ceremony.bundle("mallory").exists()
    assert (ceremony.authority / "ca" / "issued.txt").read_bytes() == before


def test_an_address_makes_nobody_another_voter(ceremony: Ceremony, tmp_path: Path) -> None:
    """A host says itself where it is reached, and could say the name of another voter."""
    liar = tmp_path / "liar"
    asked = request(liar, ceremony.invitation, Role.NODE, "node-5", "node-1:7004")
    finish(liar, sign(ceremony.authority, asked, Role.NODE)[1])
    certificate = x509.load_pem_x509_certificate((liar / "tls" / "node.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node-5.voter.acp"]
    fresh = Ceremony(tmp_path / "fresh")
    asked = request(tmp_path / "node-4", fresh.invitation, Role.NODE, "node-4", "Node-1:7004")
    with pytest.raises(OperatorError, match="node-4 has the address Node-1:7004, which bears the name of"):
        found(fresh.authority, [*fresh.requests, asked])


def test_an_executor_founds_no_cluster_as_a_voter(tmp_path: Path) -> None:
    ceremony = Ceremony(tmp_path)
    act = request(tmp_path / "act", ceremony.invitation, Role.EXECUTOR, "act")
    voter = request(tmp_path / "voter", ceremony.invitation, Role.NODE, "voter", "10.0.0.9:7001")
    viewer = request(tmp_path / "viewer", ceremony.invitation, Role.VIEWER, "vera")
    for nodes, executors, words in (
        ([*ceremony.requests, act], [], "act asks for the role executor, not node"),
        (ceremony.requests, [voter], "voter asks for the role node, not executor"),
        (ceremony.requests, [viewer], "vera asks for the role viewer, not executor"),
    ):
        with pytest.raises(OperatorError, match=words):
            found(ceremony.authority, nodes, executors)
    genesis = found(ceremony.authority, ceremony.requests, [act])
    assert (len(genesis.epoch.ids), genesis.epoch.executors[0].id) == (4, "act")


def test_a_renewal_beside_the_authority_gives_what_was_there(ceremony: Ceremony) -> None:
    """Nobody looks at the request there, and the node directory belongs to somebody else than the authority."""
    node_dir = ceremony.place / "vera"
    asked = request(node_dir, ceremony.invitation, Role.VIEWER, "vera")
    finish(node_dir, sign(ceremony.authority, asked, Role.VIEWER)[1])
    assert renew_by(ceremony.authority, node_dir).renewed
    for kind in ("crt", "key"):
        shutil.copy(node_dir / "clients" / f"viewer.{kind}", node_dir / "clients" / f"admin.{kind}")
    edited(node_dir / "vera.join.json", lambda content: content.update(role="admin"))
    with pytest.raises(OperatorError, match="that of viewer vera, but the node directory asks to be admin vera"):
        renew_by(ceremony.authority, node_dir)
    own, key = issue(*create_authority("test"), "00" * 32, Role.ADMIN, "vera")
    (node_dir / "clients" / "admin.crt").write_bytes(own)
    write_private(node_dir / "clients" / "admin.key", key)
    with pytest.raises(OperatorError, match="not issued by this cluster's authority"):
        renew_by(ceremony.authority, node_dir)
    (node_dir / "clients" / "admin.crt").write_bytes((ceremony.authority / "clients" / "admin.crt").read_bytes())
    edited(node_dir / "vera.join.json", lambda content: content.update(name="admin"))
    with pytest.raises(OperatorError, match="not a pair"):  # certificates are public, keys are not
        renew_by(ceremony.authority, node_dir)


def test_the_authority_has_a_line_for_each_certificate(ceremony: Ceremony) -> None:
    """By which an operator can say what is to be refused."""
    issued = ceremony.authority / "ca" / "issued.txt"
    assert [line.split()[1:3] for line in issued.read_text().splitlines()] == [
        *(["node", f"node-{number}"] for number in (1, 2, 3, 10)),
        ["admin", "admin"],
    ]
    node_dir = ceremony.place / "host-1"
    finish(node_dir, ceremony.bundle("node-1"))
    renew_by(ceremony.authority, node_dir, days=2)
    lines = issued.read_text().splitlines()
    certificate = x509.load_pem_x509_certificate((node_dir / "tls" / "node.crt").read_bytes())
    assert lines[-1].startswith(f"{certificate.fingerprint(hashes.SHA256()).hex()} node node-1 20")
    key = check_node_dir(node_dir).signing_key.public_key.hex()
    assert lines[-1].endswith(f" {certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ} {key}")
    assert len(set(lines)) == len(lines) == 6


def test_nobody_else_gets_a_voters_certificate(ceremony: Ceremony) -> None:
    thief = ceremony.ask(1, "thief")
    issued = ceremony.authority / "ca" / "issued.txt"
    issued.write_bytes((b"x" * 99 + b"\n") * 50_000 + issued.read_bytes())  # over the years; the newest count
    with pytest.raises(OperatorError, match="somebody has a certificate as node-1 already"):
        sign(ceremony.authority, thief, Role.NODE)
    item, bundle = sign(ceremony.authority, thief, Role.NODE, new_key=True)
    assert item.name == "node-1"
    with pytest.raises(OperatorError, match="somebody has put in theirs"):
        finish(ceremony.place / "thief-1", bundle)  # as the true node-1 would find, had it been the other way


def test_nobody_takes_the_name_of_somebody_else(ceremony: Ceremony, tmp_path: Path) -> None:
    """Nodes let approvers vote by their names, and voters of later epochs are not in the genesis file."""
    for number, (role, name, address) in enumerate(
        (
            (Role.OPERATOR, "alice", ""),
            (Role.NODE, "node-5", "10.0.0.5:7001"),
            (Role.EXECUTOR, "act", ""),
            (Role.OPERATOR, "admin", ""),  # which the authority's own client is called
        )
    ):
        if name != "admin":
            true = request(tmp_path / name, ceremony.invitation, role, name, address)
            finish(tmp_path / name, sign(ceremony.authority, true, role)[1])
            if role is not Role.OPERATOR:
                sign(ceremony.authority, renew(tmp_path / name), role)
            assert renew_by(ceremony.authority, tmp_path / name).renewed
        for other in {role, Role.ADMIN}:
            thief = tmp_path / f"thief-{number}-{other}"
            asked = request(thief, ceremony.invitation, other, name, address if other is role else "")
            with pytest.raises(OperatorError, match=f"somebody has a certificate as {name} already"):
                sign(ceremony.authority, asked, other)
    alice = renew(tmp_path / "alice")
    with pytest.raises(OperatorError, match="--new-key"):
        sign(ceremony.authority, alice, Role.OPERATOR)
    assert finish(tmp_path / "alice", sign(ceremony.authority, alice, Role.OPERATOR, new_key=True)[1]).renewed


def test_a_node_that_replaces_another_knows_the_cluster_beforehand(ceremony: Ceremony, tmp_path: Path) -> None:
    node_dir = tmp_path / "new"
    asked = request(node_dir, ceremony.authority / "genesis.json", Role.NODE, "node-1", "10.0.0.9:7001")
    _, bundle = sign(ceremony.authority, asked, Role.NODE, new_key=True)
    assert not finish(node_dir, bundle).is_voter
    assert check_node_dir(node_dir).config.joins


def test_addresses_may_be_given_whole() -> None:
    assert plan_addresses(2, ["a.example:7001", "b.example:9"], None) == ["a.example:7001", "b.example:9"]
    assert plan_addresses(2, ["a.example:7", "b.example"], 80) == ["a.example:7", "b.example:80"]


def test_a_cluster_on_one_machine_renews_what_ends_soon(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1, executors=["fence-1"])
    node_dirs = node_node_dirs(directory)
    assert renew_ending(directory, node_dirs) == []
    renew_by(directory, node_dirs[0], days=29)
    assert renew_ending(directory, node_dirs) == node_dirs[:1]
    assert renew_ending(directory, node_dirs, within_days=400) == [*node_dirs, directory]
    check_node_dir(node_dirs[0])
    open_directory(directory).check()
    shutil.rmtree(directory / "clients")
    assert renew_ending(directory, node_dirs, within_days=400) == node_dirs

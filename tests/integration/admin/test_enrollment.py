"""Tests for host enrollment, including modified and forged enrollment files."""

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

from replication._util.codec import encode_pretty
from replication._util.files import write_private
from replication.admin.enrollment import enroll as enrollment
from replication.admin.enrollment.addresses import plan_addresses
from replication.admin.enrollment.enroll import (
    create_genesis,
    install,
    invite,
    renew,
    renew_expiring,
    renew_locally,
    request,
    sign,
)
from replication.admin.enrollment.enrollment_files import Bundle, parse_request
from replication.admin.enrollment.provision import list_node_dirs, provision_cluster
from replication.client import ClientConfig
from replication.crypto import pki
from replication.crypto.pki import create_ca, create_csr
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.node.setup.directory import check_node_dir
from replication.verify.genesis_file import load_genesis


class EnrollmentSetup:
    """A CA and the join requests of four hosts, each in its own directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ca_dir = root / "ca-dir"
        self.invitation = invite(self.ca_dir, "test")
        self.requests = [self.ask(number) for number in (1, 2, 10, 3)]

    def ask(self, number: int, directory: str = "host") -> Path:
        node_dir = self.root / f"{directory}-{number}"
        return request(node_dir, self.invitation, Role.NODE, f"node-{number}", f"10.0.0.{number}:7001")

    def bundle(self, name: str) -> Path:
        return self.ca_dir / "bundles" / f"{name}.bundle.json"


@pytest.fixture(scope="module")
def enrolled(tmp_path_factory: pytest.TempPathFactory) -> EnrollmentSetup:
    setup = EnrollmentSetup(tmp_path_factory.mktemp("founded"))
    create_genesis(setup.ca_dir, setup.requests)
    return setup


@pytest.fixture
def setup(enrolled: EnrollmentSetup, tmp_path: Path) -> EnrollmentSetup:
    """Return a copy of the enrolled cluster that a test may modify."""
    shutil.copytree(enrolled.root, tmp_path / "copy")
    copy = object.__new__(EnrollmentSetup)
    copy.root = tmp_path / "copy"
    copy.ca_dir = copy.root / "ca-dir"
    copy.invitation = copy.ca_dir / "invitation.json"
    copy.requests = [copy.root / file.relative_to(enrolled.root) for file in enrolled.requests]
    return copy


def edited(file: Path, change: Callable[[dict[str, Any]], object]) -> Path:
    content = json.loads(file.read_text(encoding="utf-8"))
    change(content)
    file.write_bytes(encode_pretty(content))
    return file


def test_enrollment_completes_node_directories_without_exchanging_private_keys(setup: EnrollmentSetup) -> None:
    genesis = load_genesis(setup.ca_dir / "genesis.json")
    assert genesis.epoch.ids == ("node-1", "node-2", "node-3", "node-10")
    for number in (1, 2, 3, 10):
        node_dir = setup.root / f"host-{number}"
        result = install(node_dir, setup.bundle(f"node-{number}"))
        assert (result.is_voter, result.renewed) == (True, False)
        assert check_node_dir(node_dir).config.listen == "0.0.0.0:7001"
        assert (node_dir / "data" / "ledger.db").exists()
        assert stat.S_IMODE((node_dir / "keys" / "signing.pem").stat().st_mode) == 0o600
        assert stat.S_IMODE((node_dir / "tls" / "node.key").stat().st_mode) == 0o600
        assert not (node_dir / "tls" / "node.key.next").exists()
    transferred = [setup.invitation, *setup.requests, *(setup.ca_dir / "bundles").iterdir()]
    assert not any(b"PRIVATE" in file.read_bytes() for file in transferred)
    kept = [file for file in setup.ca_dir.rglob("*") if file.is_file()]
    private = {str(file.relative_to(setup.ca_dir)) for file in kept if b"PRIVATE" in file.read_bytes()}
    assert private == {"ca/ca.key", "clients/admin.key"}


def test_renewal_changes_only_the_tls_key_certificate_and_request(setup: EnrollmentSetup) -> None:
    node_dir = setup.root / "host-1"
    install(node_dir, setup.bundle("node-1"))
    before = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    request_file = renew(node_dir)
    assert check_node_dir(node_dir).tls.key == before[node_dir / "tls" / "node.key"], "the old key stays in use"
    _, bundle = sign(setup.ca_dir, request_file, Role.NODE)
    assert install(node_dir, bundle).renewed
    after = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    changed = {str(file.relative_to(node_dir)) for file in after if before.get(file) != after[file]}
    assert changed == {"tls/node.key", "tls/node.crt", "node-1.join.json"}
    check_node_dir(node_dir)


def test_install_sets_and_updates_the_metrics_address(setup: EnrollmentSetup) -> None:
    node_dir = setup.root / "host-1"
    with pytest.raises(OperatorError, match="host:port"):
        install(node_dir, setup.bundle("node-1"), metrics="9101")
    assert not (node_dir / "config.toml").exists(), "nothing was written"
    install(node_dir, setup.bundle("node-1"), metrics="127.0.0.1:9101")
    assert check_node_dir(node_dir).config.monitoring.listen == "127.0.0.1:9101"
    install(node_dir, setup.bundle("node-1"), metrics="10.0.0.1:9101")
    assert check_node_dir(node_dir).config.monitoring.listen == "10.0.0.1:9101", "the address can be changed later"


def test_install_sets_and_preserves_the_pinned_keys(setup: EnrollmentSetup) -> None:
    node_dir = setup.root / "host-1"
    other = setup.root / "host-2"
    bundle = setup.bundle("node-1")
    alice = {"alice": "a" * 64}
    with pytest.raises(OperatorError, match="pinned_keys = 'a b' is invalid"):
        install(node_dir, bundle, pinned_keys={"a b": "a" * 64})
    assert not (node_dir / "config.toml").exists()
    install(node_dir, bundle)
    assert check_node_dir(node_dir).config.pinned_keys == {}, "only local callers may vote"
    install(node_dir, bundle, pinned_keys=alice)
    install(node_dir, bundle, metrics="10.0.0.1:9101")
    assert check_node_dir(node_dir).config.pinned_keys == alice, "an omitted setting is preserved"
    install(other, setup.bundle("node-2"), pinned_keys=alice)
    assert check_node_dir(other).config.pinned_keys == alice
    viewer = setup.root / "vera"
    request_file = request(viewer, setup.ca_dir / "genesis.json", Role.VIEWER, "vera")
    with pytest.raises(OperatorError, match="apply only to nodes"):
        install(viewer, sign(setup.ca_dir, request_file, Role.VIEWER)[1], pinned_keys=alice)


def test_nodes_executors_and_clients_can_enroll_after_cluster_is_created(setup: EnrollmentSetup) -> None:
    later = request(setup.root / "five", setup.ca_dir / "genesis.json", Role.NODE, "node-5", "five:7001")
    _, bundle = sign(setup.ca_dir, later, Role.NODE)
    assert not install(setup.root / "five", bundle).is_voter
    assert check_node_dir(setup.root / "five").config.join_existing
    act = request(setup.root / "act", setup.invitation, Role.EXECUTOR, "act")
    _, bundle = sign(setup.ca_dir, act, Role.EXECUTOR)
    install(setup.root / "act", bundle)
    names = {str(file.relative_to(setup.root / "act")) for file in (setup.root / "act").rglob("*")}
    assert names >= {"genesis.json", "signing.pem", "executor.crt", "executor.key", "ca.crt"}
    alice = request(setup.root / "alice", setup.invitation, Role.OPERATOR, "alice")
    _, bundle = sign(setup.ca_dir, alice, Role.OPERATOR)
    install(setup.root / "alice", bundle)
    names = {str(file.relative_to(setup.root / "alice")) for file in (setup.root / "alice").rglob("*")}
    assert names >= {"genesis.json", "clients/operator.crt", "clients/operator.key", "ca/ca.crt"}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda c: c.update(address="10.0.0.66:7001"), "invalid signature"),
        (lambda c: c.update(tls_request=create_csr("x")[0].decode()), "invalid signature"),
        (lambda c: c.update(name="node-7"), "proof of possession"),
        (lambda c: c.update(public_key="AA=="), "public_key"),
        (lambda c: c.update(role="viewer"), "Invalid address"),
        (lambda c: c.update(role="king"), "king"),
        (lambda c: c.update(tls_request="nonsense"), "not a certificate signing request"),
        (lambda c: c.pop("signature"), "invalid signature"),
        (lambda c: c.update(nonce="ff"), "nonce"),
        (lambda c: c.update(address="nowhere"), "HOST:PORT"),
        (lambda c: c.update(type="other"), "other"),
        (lambda c: c.update(name=7), "name"),
        (lambda c: c.update(name="node 1"), "Invalid name"),
        (lambda c: c.update(name="x" * 65), "Invalid name"),
    ],
)
def test_sign_rejects_a_modified_join_request(
    setup: EnrollmentSetup, change: Callable[[dict[str, Any]], object], message: str
) -> None:
    file = edited(setup.requests[0], change)
    with pytest.raises(OperatorError, match=message):
        sign(setup.ca_dir, file, Role.NODE)
    with pytest.raises(OperatorError, match=r"node-1\.join\.json"):
        sign(setup.ca_dir, file, Role.NODE)


def test_parse_request_accepts_an_unsigned_client_request(setup: EnrollmentSetup) -> None:
    content = json.loads(setup.requests[0].read_bytes())
    plain = {key: content[key] for key in ("type", "name", "nonce", "ca_fingerprint", "tls_request")}
    assert parse_request(encode_pretty({**plain, "role": "viewer"})).role is Role.VIEWER


@pytest.mark.parametrize("raw", [b"", b"[]", b"{", b'{"a":1,"a":2}', b"\xff", b'{"role": ["node"]}'])
def test_parse_request_rejects_malformed_input(raw: bytes) -> None:
    with pytest.raises(OperatorError):
        parse_request(raw)


def test_create_genesis_rejects_conflicting_inputs(setup: EnrollmentSetup, tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match="already exists"):
        create_genesis(setup.ca_dir, setup.requests)
    other = EnrollmentSetup(tmp_path / "other")
    with pytest.raises(OperatorError, match="another cluster's invitation"):
        create_genesis(other.ca_dir, [*other.requests, setup.requests[0]])
    with pytest.raises(OperatorError, match="name node-1"):
        create_genesis(other.ca_dir, [*other.requests, other.ask(1, "twice")])
    assert not (other.ca_dir / "genesis.json").exists()
    with pytest.raises(OperatorError, match="not a CA directory"):
        create_genesis(tmp_path, other.requests)


def test_install_rejects_a_bundle_for_another_host_or_cluster(setup: EnrollmentSetup, tmp_path: Path) -> None:
    node_dir = setup.root / "host-1"
    with pytest.raises(OperatorError, match="node-2"):
        install(node_dir, setup.bundle("node-2"))
    other = EnrollmentSetup(tmp_path / "other")
    create_genesis(other.ca_dir, other.requests)
    with pytest.raises(OperatorError, match="different clusters"):
        install(node_dir, other.bundle("node-1"))
    assert not (node_dir / "config.toml").exists()
    with pytest.raises(OperatorError, match="no join request"):
        install(tmp_path, setup.bundle("node-1"))
    stranger = other.root / "host-2"
    install(stranger, other.bundle("node-2"))
    genesis = load_genesis(setup.ca_dir / "genesis.json")
    certificate = json.loads(other.bundle("node-1").read_text(encoding="utf-8"))["certificate"].encode()
    mixed = tmp_path / "mixed.json"
    mixed.write_bytes(encode_pretty(Bundle(genesis.raw.decode(), certificate.decode())))
    with pytest.raises(OperatorError, match="not issued by this cluster's CA"):
        install(node_dir, mixed)


def forge(setup: EnrollmentSetup, forger: Path) -> Path:
    """Create an attacker's invitation that has the real cluster name and nonce but a different CA."""
    invite(forger, "test")
    nonce = json.loads(setup.invitation.read_text(encoding="utf-8"))["nonce"]
    return edited(forger / "invitation.json", lambda content: content.update(nonce=nonce))


def test_install_rejects_a_bundle_from_a_different_ca(
    setup: EnrollmentSetup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An attacker who read the invitation knows the nonce, and can build a cluster around a node's join request."""
    forger = tmp_path / "forger"
    forge(setup, forger)
    invited_by = parse_request(setup.requests[0].read_bytes()).ca_fingerprint
    monkeypatch.setattr(
        enrollment, "fingerprint", lambda _: bytes.fromhex(invited_by)
    )  # The attacker skips the fingerprint check.
    create_genesis(forger, setup.requests)
    with pytest.raises(OperatorError, match="differs from the CA"):
        install(setup.root / "host-1", forger / "bundles" / "node-1.bundle.json")


def test_ca_rejects_a_join_request_created_from_a_forged_invitation(setup: EnrollmentSetup, tmp_path: Path) -> None:
    """Otherwise the host would trust the attacker's cluster while the real cluster counts on the host."""
    fresh = EnrollmentSetup(tmp_path / "fresh")
    lured = request(tmp_path / "lured", forge(fresh, tmp_path / "forger"), Role.EXECUTOR, "act")
    with pytest.raises(OperatorError, match="act was invited by a different CA"):
        create_genesis(fresh.ca_dir, fresh.requests, [lured])
    create_genesis(fresh.ca_dir, fresh.requests)
    with pytest.raises(OperatorError, match="act was invited by a different CA"):
        sign(fresh.ca_dir, lured, Role.EXECUTOR)


@pytest.mark.parametrize("role", [Role.ADMIN, Role.OPERATOR, Role.EXECUTOR, Role.NODE])
def test_sign_rejects_a_request_for_a_different_role(setup: EnrollmentSetup, role: Role) -> None:
    address = "10.0.0.9:7001" if role is Role.NODE else ""
    request_file = request(setup.root / "mallory", setup.invitation, role, "mallory", address)
    before = (setup.ca_dir / "ca" / "issued.txt").read_bytes()
    with pytest.raises(OperatorError, match=f"mallory requests the role {role.value}, not viewer"):
        sign(setup.ca_dir, request_file, Role.VIEWER)
    assert not setup.bundle("mallory").exists()
    assert (setup.ca_dir / "ca" / "issued.txt").read_bytes() == before


def test_node_cannot_impersonate_voter_through_host_name(setup: EnrollmentSetup, tmp_path: Path) -> None:
    """A host chooses its own address, so it could use another voter's name as its host name."""
    impostor = tmp_path / "impostor"
    request_file = request(impostor, setup.invitation, Role.NODE, "node-5", "node-1:7004")
    install(impostor, sign(setup.ca_dir, request_file, Role.NODE)[1])
    certificate = x509.load_pem_x509_certificate((impostor / "tls" / "node.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node-5.voter.acp"]
    fresh = EnrollmentSetup(tmp_path / "fresh")
    request_file = request(tmp_path / "node-4", fresh.invitation, Role.NODE, "node-4", "Node-1:7004")
    with pytest.raises(
        OperatorError, match="Node-1:7004 of node-4 is misleading: its host is the name of another voter"
    ):
        create_genesis(fresh.ca_dir, [*fresh.requests, request_file])


def test_create_genesis_rejects_requests_with_the_wrong_role(tmp_path: Path) -> None:
    setup = EnrollmentSetup(tmp_path)
    act = request(tmp_path / "act", setup.invitation, Role.EXECUTOR, "act")
    voter = request(tmp_path / "voter", setup.invitation, Role.NODE, "voter", "10.0.0.9:7001")
    viewer = request(tmp_path / "viewer", setup.invitation, Role.VIEWER, "vera")
    for nodes, executors, fragment in (
        ([*setup.requests, act], [], "act requests the role executor, not node"),
        (setup.requests, [voter], "voter requests the role node, not executor"),
        (setup.requests, [viewer], "vera requests the role viewer, not executor"),
    ):
        with pytest.raises(OperatorError, match=fragment):
            create_genesis(setup.ca_dir, nodes, executors)
    genesis = create_genesis(setup.ca_dir, setup.requests, [act])
    assert (len(genesis.epoch.ids), genesis.epoch.executors[0].id) == (4, "act")


def test_local_certificate_renewal_cannot_change_name_or_role(setup: EnrollmentSetup) -> None:
    """No operator reviews a local renewal, and the directory may belong to a different user than the CA."""
    node_dir = setup.root / "vera"
    request_file = request(node_dir, setup.invitation, Role.VIEWER, "vera")
    install(node_dir, sign(setup.ca_dir, request_file, Role.VIEWER)[1])
    assert renew_locally(setup.ca_dir, node_dir).renewed
    for kind in ("crt", "key"):
        shutil.copy(node_dir / "clients" / f"viewer.{kind}", node_dir / "clients" / f"admin.{kind}")
    edited(node_dir / "vera.join.json", lambda content: content.update(role="admin"))
    with pytest.raises(OperatorError, match=r"for viewer vera, but .* for admin vera"):
        renew_locally(setup.ca_dir, node_dir)
    own, key = issue(*create_ca("test"), "00" * 32, Role.ADMIN, "vera")
    (node_dir / "clients" / "admin.crt").write_bytes(own)
    write_private(node_dir / "clients" / "admin.key", key)
    with pytest.raises(OperatorError, match="not issued by this cluster's CA"):
        renew_locally(setup.ca_dir, node_dir)
    (node_dir / "clients" / "admin.crt").write_bytes((setup.ca_dir / "clients" / "admin.crt").read_bytes())
    edited(node_dir / "vera.join.json", lambda content: content.update(name="admin"))
    with pytest.raises(
        OperatorError, match="does not match the TLS certificate"
    ):  # certificates are public, keys are not
        renew_locally(setup.ca_dir, node_dir)


def test_ca_logs_every_issued_certificate(setup: EnrollmentSetup) -> None:
    """Operators need this log to find the certificates to revoke."""
    issued = setup.ca_dir / "ca" / "issued.txt"
    assert [line.split()[1:3] for line in issued.read_text().splitlines()] == [
        *(["node", f"node-{number}"] for number in (1, 2, 3, 10)),
        ["admin", "admin"],
    ]
    node_dir = setup.root / "host-1"
    install(node_dir, setup.bundle("node-1"))
    renew_locally(setup.ca_dir, node_dir, days=2)
    lines = issued.read_text().splitlines()
    certificate = x509.load_pem_x509_certificate((node_dir / "tls" / "node.crt").read_bytes())
    assert lines[-1].startswith(f"{certificate.fingerprint(hashes.SHA256()).hex()} node node-1 20")
    key = check_node_dir(node_dir).signing_key.public_key.hex()
    assert lines[-1].endswith(f" {certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ} {key}")
    assert len(set(lines)) == len(lines) == 6


def test_reenrolling_existing_voter_requires_new_key_option(setup: EnrollmentSetup) -> None:
    thief = setup.ask(1, "thief")
    issued = setup.ca_dir / "ca" / "issued.txt"
    issued.write_bytes((b"x" * 99 + b"\n") * 50_000 + issued.read_bytes())  # Simulates years of certificates.
    with pytest.raises(OperatorError, match="node-1 is already in use"):
        sign(setup.ca_dir, thief, Role.NODE)
    item, bundle = sign(setup.ca_dir, thief, Role.NODE, new_key=True)
    assert item.name == "node-1"
    with pytest.raises(OperatorError, match="replaced in transit"):
        install(setup.root / "thief-1", bundle)  # The real node-1 would detect a swap the same way.


def test_sign_rejects_a_name_that_is_in_use_in_any_role(setup: EnrollmentSetup, tmp_path: Path) -> None:
    """Nodes authorize clients by name, and voters that were added later are not in the genesis file."""
    for number, (role, name, address) in enumerate(
        (
            (Role.OPERATOR, "alice", ""),
            (Role.NODE, "node-5", "10.0.0.5:7001"),
            (Role.EXECUTOR, "act", ""),
            (Role.OPERATOR, "admin", ""),  # The name of the CA directory's own client.
        )
    ):
        if name != "admin":
            genuine = request(tmp_path / name, setup.invitation, role, name, address)
            install(tmp_path / name, sign(setup.ca_dir, genuine, role)[1])
            if role is not Role.OPERATOR:
                sign(setup.ca_dir, renew(tmp_path / name), role)
            assert renew_locally(setup.ca_dir, tmp_path / name).renewed
        for other in {role, Role.ADMIN}:
            thief = tmp_path / f"thief-{number}-{other}"
            request_file = request(thief, setup.invitation, other, name, address if other is role else "")
            with pytest.raises(OperatorError, match=f"{name} is already in use"):
                sign(setup.ca_dir, request_file, other)
    alice = renew(tmp_path / "alice")
    with pytest.raises(OperatorError, match="--new-key"):
        sign(setup.ca_dir, alice, Role.OPERATOR)
    assert install(tmp_path / "alice", sign(setup.ca_dir, alice, Role.OPERATOR, new_key=True)[1]).renewed


def test_replacement_node_is_configured_to_join_existing_cluster(setup: EnrollmentSetup, tmp_path: Path) -> None:
    node_dir = tmp_path / "new"
    request_file = request(node_dir, setup.ca_dir / "genesis.json", Role.NODE, "node-1", "10.0.0.9:7001")
    _, bundle = sign(setup.ca_dir, request_file, Role.NODE, new_key=True)
    assert not install(node_dir, bundle).is_voter
    assert check_node_dir(node_dir).config.join_existing


def test_plan_addresses_keeps_explicit_ports() -> None:
    assert plan_addresses(2, ["a.example:7001", "b.example:9"], None) == ["a.example:7001", "b.example:9"]
    assert plan_addresses(2, ["a.example:7", "b.example"], 80) == ["a.example:7", "b.example:80"]


def test_renew_expiring_renews_a_certificate_that_is_not_valid_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    [node_dir] = list_node_dirs(directory)
    authority = (directory / "ca" / "ca.crt").read_bytes(), (directory / "ca" / "ca.key").read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(pki, "CLOCK_ALLOWANCE", -pki.CLOCK_ALLOWANCE)
        certificate, key = issue(*authority, check_node_dir(node_dir).genesis.cluster, Role.NODE, node_dir.name)
    (node_dir / "tls" / "node.crt").write_bytes(certificate)
    (node_dir / "tls" / "node.key").write_bytes(key)
    assert renew_expiring(directory, [node_dir], within_days=0) == [node_dir]
    check_node_dir(node_dir)


def test_renew_expiring_renews_only_certificates_that_expire_soon(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1, executors=["fence-1"])
    node_dirs = list_node_dirs(directory)
    assert renew_expiring(directory, node_dirs) == []
    renew_locally(directory, node_dirs[0], days=29)
    assert renew_expiring(directory, node_dirs) == node_dirs[:1]
    assert renew_expiring(directory, node_dirs, within_days=400) == [*node_dirs, directory]
    check_node_dir(node_dirs[0])
    ClientConfig.from_directory(directory).check()
    shutil.rmtree(directory / "clients")
    assert renew_expiring(directory, node_dirs, within_days=400) == node_dirs

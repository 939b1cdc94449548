"""Tests for join requests, the directories of hosts, and renewal without an issuer."""

from __future__ import annotations

import json
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from tests.support.protocol.certificates import issue

from acp_harness.faults.kinds.hosts import add_host
from replication._util.codec import encode_pretty
from replication._util.files import write_private
from replication.admin.enrollment.addresses import plan_addresses
from replication.admin.enrollment.ca import renew_expiring, renew_locally
from replication.admin.enrollment.enroll import DEFAULT_RULES, found
from replication.admin.enrollment.join_request import Invitation, JoinRequest, make_request, parse_request
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.enrollment.provision import list_node_dirs, provision_cluster
from replication.admin.errors import ClusterPlanError, EnrollmentError
from replication.api.client import ClientConfig
from replication.errors import OperatorError
from replication.node.setup.directory import check_node_dir
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_ca, create_csr
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import GenesisError

INVITATION = Invitation("test", "ab" * 32, create_ca("test")[0].decode())


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    provision_cluster(tmp_path / "cluster", nodes=1, hosts=["10.0.0.1"])
    return tmp_path / "cluster"


def node_request(name: str, address: str) -> JoinRequest:
    return parse_request(make_request(INVITATION, Role.NODE, name, address, SigningKey.generate()))


def test_found_orders_the_voters_naturally() -> None:
    requests = [node_request(f"node-{number}", f"10.0.0.{number}:7001") for number in (1, 2, 10, 3)]
    assert found(INVITATION, requests, DEFAULT_RULES).epoch.ids == ("node-1", "node-2", "node-3", "node-10")


@pytest.mark.parametrize(("name", "address"), [("node-1", "10.0.0.2:7001"), ("node-2", "Node-1:7002")])
def test_found_with_a_voters_name_as_another_name_or_host_is_refused(name: str, address: str) -> None:
    with pytest.raises(GenesisError):
        found(INVITATION, [node_request("node-1", "10.0.0.1:7001"), node_request(name, address)], DEFAULT_RULES)


@pytest.mark.parametrize("executors", [["../../outside"], [".."], ["node-1"], ["act", "act"]])
def test_provision_with_an_invalid_executor_id_writes_nothing(tmp_path: Path, executors: list[str]) -> None:
    with pytest.raises(ClusterPlanError):
        provision_cluster(tmp_path / "cluster", nodes=1, executors=executors)
    assert not list(tmp_path.iterdir())


def test_install_completes_a_founders_directory_with_private_keys(cluster: Path) -> None:
    node_dir = cluster / "node-1"
    config = check_node_dir(node_dir).config
    assert (config.listen, config.join_existing, config.pinned_keys) == ("0.0.0.0:7001", False, {})
    assert (node_dir / "data" / "ledger.db").exists()
    for key in ("keys/signing.pem", "tls/node.key"):
        assert stat.S_IMODE((node_dir / key).stat().st_mode) == 0o600


@pytest.mark.parametrize("name", ["node-1", "node-5"])
def test_install_configures_a_later_node_to_join_the_existing_cluster(cluster: Path, name: str) -> None:
    add_host(cluster, cluster / "later", Role.NODE, name, address="10.0.0.9:7001")
    assert check_node_dir(cluster / "later").config.join_existing
    assert list_node_dirs(cluster) == [cluster / "node-1", cluster / "later"], "acp up starts it too"


def test_node_options_change_only_the_given_settings_and_only_if_valid(cluster: Path) -> None:
    node_dir = cluster / "node-1"
    alice = {"alice": "a" * 64}
    NodeOptions(pinned_keys=alice).apply(node_dir)
    NodeOptions(metrics="10.0.0.1:9101").apply(node_dir)
    for invalid in (NodeOptions(metrics="9101"), NodeOptions(pinned_keys={"a b": "a" * 64})):
        with pytest.raises(OperatorError):
            invalid.apply(node_dir)
    config = check_node_dir(node_dir).config
    assert (config.monitoring.listen, config.pinned_keys) == ("10.0.0.1:9101", alice)


def test_node_cannot_impersonate_voter_through_host_name(cluster: Path) -> None:
    """A host chooses its own address, so it could use another voter's name as its host name."""
    add_host(cluster, cluster / "impostor", Role.NODE, "node-5", address="node-1:7004")
    certificate = x509.load_pem_x509_certificate((cluster / "impostor" / "tls" / "node.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node-5.voter.acp"]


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
def test_parse_request_rejects_a_modified_request(change: Callable[[dict[str, Any]], object], message: str) -> None:
    content = json.loads(encode_pretty(node_request("node-1", "10.0.0.1:7001")))
    change(content)
    with pytest.raises(OperatorError, match=message):
        parse_request(encode_pretty(content))


@pytest.mark.parametrize("raw", [b"", b"[]", b"{", b'{"a":1,"a":2}', b"\xff", b'{"role": ["node"]}'])
def test_parse_request_rejects_malformed_input(raw: bytes) -> None:
    with pytest.raises(OperatorError):
        parse_request(raw)


def test_renew_locally_changes_only_the_tls_key_and_certificate_and_logs_it(cluster: Path) -> None:
    node_dir = cluster / "node-1"
    before = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    certificate = renew_locally(cluster, node_dir, days=2)
    after = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    changed = {str(file.relative_to(node_dir)) for file in after if before.get(file) != after[file]}
    assert changed == {"tls/node.key", "tls/node.crt"}
    assert check_node_dir(node_dir).tls.certificate == certificate
    logged = (cluster / "ca" / "issued.txt").read_text().splitlines()[-1].split()
    assert logged[:3] == [pki.fingerprint(certificate).hex(), "node", "node-1"]
    assert logged[4] == f"{pki.expiry(certificate):%Y-%m-%dT%H:%M:%SZ}"


@pytest.mark.parametrize("forgery", ["own CA", "copied certificate"])
def test_renew_locally_with_a_forged_identity_issues_nothing(cluster: Path, forgery: str) -> None:
    """The directory may belong to another user than the CA. Certificates are public, and keys are not."""
    node_dir = cluster / "vera"
    add_host(cluster, node_dir, Role.VIEWER, "vera")
    certificate, key = issue(*create_ca("test"), "00" * 32, Role.ADMIN, "admin")
    if forgery == "copied certificate":
        certificate = (cluster / "clients" / "admin.crt").read_bytes()
    (node_dir / "clients" / "viewer.crt").unlink()
    (node_dir / "clients" / "admin.crt").write_bytes(certificate)
    write_private(node_dir / "clients" / "admin.key", key)
    issued = (cluster / "ca" / "issued.txt").read_bytes()
    with pytest.raises(EnrollmentError):
        renew_locally(cluster, node_dir)
    assert (cluster / "ca" / "issued.txt").read_bytes() == issued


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

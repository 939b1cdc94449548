"""Connection settings from a cluster directory or explicit arguments, and the local checks of credentials."""

from __future__ import annotations

import datetime as dt
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.support.client_config import with_credentials
from tests.support.protocol.certificates import issue

from replication._util.errors import KeyFileError
from replication._util.files import write_private
from replication.admin.enrollment.provision import provision_cluster
from replication.api.client.config import ClientConfig, Endpoint, from_files, parse_endpoint, resolve
from replication.errors import ConnectionSettingsError, UnknownNodeError, UsageError
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import (
    CertificateExpiredError,
    CertificateForeignError,
    CertificateMalformedError,
    CertificateNotYetValidError,
)


@pytest.fixture(scope="module")
def cluster_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("cluster_dir") / "cluster"
    provision_cluster(directory, nodes=4, base_port=7101)
    return directory


@pytest.fixture(scope="module")
def other_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("other") / "cluster"
    provision_cluster(directory, nodes=1)
    return directory


def files(directory: Path, role: str = "admin") -> dict[str, Path]:
    clients = directory / "clients"
    return {
        "certificate": clients / f"{role}.crt",
        "key": clients / f"{role}.key",
        "ca_certificate": directory / "ca" / "ca.crt",
    }


def explicit(cluster_dir: Path, endpoints: Sequence[str] = ("node-9=localhost:9",)) -> ClientConfig:
    """Return connection settings that are built only from explicit arguments."""
    parts = files(cluster_dir)
    return from_files(
        endpoints=endpoints, certificate=parts["certificate"], key=parts["key"], ca_certificate=parts["ca_certificate"]
    )


def test_config_from_directory_loads_endpoints_genesis_and_credentials(cluster_dir: Path) -> None:
    config = ClientConfig.from_directory(cluster_dir, "viewer")
    assert [endpoint.voter_id for endpoint in config.endpoints] == ["node-1", "node-2", "node-3", "node-4"]
    assert [endpoint.address for endpoint in config.endpoints][:2] == ["127.0.0.1:7101", "127.0.0.1:7102"]
    assert config.genesis is not None
    assert config.certificate == (cluster_dir / "clients" / "viewer.crt").read_bytes()
    config.check()
    assert ClientConfig.from_directory(str(cluster_dir), "viewer") == config


def test_config_repr_omits_private_key(cluster_dir: Path) -> None:
    assert "PRIVATE" not in repr(ClientConfig.from_directory(cluster_dir))


def test_explicit_client_config_needs_no_cluster_directory(cluster_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACP_DIR", str(cluster_dir))  # Only the CLI reads this variable.
    config = explicit(cluster_dir)
    assert config.endpoints == (Endpoint("localhost:9", "node-9"),)
    assert config.genesis is None
    config.check()


def test_resolve_prefers_explicit_endpoints_to_directory(cluster_dir: Path) -> None:
    config = resolve(cluster_dir, endpoints=["127.0.0.1:7103", "node-9=[::1]:5"])
    assert config.endpoints == (Endpoint("127.0.0.1:7103", "node-3"), Endpoint("[::1]:5", "node-9"))


def test_config_can_be_restricted_to_one_known_voter(cluster_dir: Path) -> None:
    assert ClientConfig.from_directory(cluster_dir).only("node-3").endpoints == (Endpoint("127.0.0.1:7103", "node-3"),)
    with pytest.raises(UnknownNodeError, match="node-1, node-2, node-3, node-4"):
        ClientConfig.from_directory(cluster_dir).only("node-5")
    with pytest.raises(UnknownNodeError, match="ID=HOST:PORT"):
        explicit(cluster_dir).only("node-1")


def test_resolve_requires_voter_id_for_address_not_in_genesis_file(cluster_dir: Path) -> None:
    """Without the ID, the node at that address could claim to be any voter."""
    with pytest.raises(UsageError, match="is not a valid endpoint"):
        explicit(cluster_dir, endpoints=["127.0.0.1:7101"])
    assert resolve(directory=cluster_dir, endpoints=["127.0.0.1:7101"]).endpoints[0].voter_id == "node-1"
    with pytest.raises(UsageError, match="ID=HOST:PORT"):
        resolve(directory=cluster_dir, endpoints=["127.0.0.1:1"])


def test_config_rotates_endpoint_list_to_start_at_given_index(cluster_dir: Path) -> None:
    config = ClientConfig.from_directory(cluster_dir)
    assert [item.voter_id for item in config.starting_at(6).endpoints] == [
        "node-3",
        "node-4",
        "node-1",
        "node-2",
    ]


def test_config_from_directory_without_role_uses_first_available_certificate(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    assert ClientConfig.from_directory(directory).certificate_name.endswith("admin.crt")
    for role in ("admin", "viewer", "executor", "enforcer"):
        (directory / "clients" / f"{role}.crt").unlink()
    assert ClientConfig.from_directory(directory).certificate_name.endswith("operator.crt")
    with pytest.raises(ConnectionSettingsError, match=r"no certificate for admin.*: operator"):
        ClientConfig.from_directory(directory, "admin")
    (directory / "clients" / "operator.crt").unlink()
    with pytest.raises(ConnectionSettingsError, match="--node-dir"):
        ClientConfig.from_directory(directory)


def test_config_from_directory_rejects_unknown_role(cluster_dir: Path) -> None:
    for role in ("root", "node", "../admin"):
        with pytest.raises(UsageError, match="admin, operator, viewer, executor"):
            ClientConfig.from_directory(cluster_dir, role)


def test_config_from_directory_rejects_missing_or_empty_directory(tmp_path: Path) -> None:
    with pytest.raises(ConnectionSettingsError, match="acp init"):
        ClientConfig.from_directory(tmp_path / "missing")
    with pytest.raises(ConnectionSettingsError, match=r"no genesis\.json"):
        ClientConfig.from_directory(tmp_path)


def test_config_with_missing_file_names_the_file(cluster_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(ConnectionSettingsError, match=r"ca\.crt.*cluster directory"):
        from_files(
            files(cluster_dir)["certificate"],
            files(cluster_dir)["key"],
            tmp_path / "ca.crt",
            cluster_dir / "genesis.json",
        )
    with pytest.raises(KeyFileError, match=r"k\.key"):
        with_credentials(cluster_dir, files(cluster_dir)["certificate"], tmp_path / "k.key")


def test_config_rejects_world_readable_key(cluster_dir: Path, tmp_path: Path) -> None:
    key = tmp_path / "open.key"
    shutil.copyfile(files(cluster_dir)["key"], key)
    key.chmod(0o644)
    with pytest.raises(KeyFileError, match="0644"):
        with_credentials(cluster_dir, files(cluster_dir)["certificate"], key)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "h:1",
        "=h:1",
        "x=y=h:1",
        "..=h:1",
        "a b=h:1",
        "n=host",
        "n=host:",
        "n=:1",
        "n=host:0",
        "n=host:65536",
        "n=host:x",
        "n=ho st:1",
        "n=[x]:1",
        "n=h:٣",
        "n=a\nb:1",
    ],
)
def test_parse_endpoint_rejects_malformed_text(text: str) -> None:
    with pytest.raises(UsageError, match="HOST:PORT"):
        parse_endpoint(text)


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("node-1=10.0.0.1:65535", Endpoint("10.0.0.1:65535", "node-1")),
        ("N_1.=[::1]:7001", Endpoint("[::1]:7001", "N_1.")),
    ],
)
def test_parse_endpoint_accepts_ipv4_and_ipv6_addresses(text: str, endpoint: Endpoint) -> None:
    assert parse_endpoint(text) == endpoint


def test_config_check_rejects_certificate_from_other_ca(cluster_dir: Path, other_dir: Path) -> None:
    foreign = files(other_dir)
    config = with_credentials(cluster_dir, foreign["certificate"], foreign["key"])
    with pytest.raises(CertificateForeignError, match=r"admin\.crt"):
        config.check()


def test_config_check_rejects_certificate_of_other_cluster_from_same_ca(cluster_dir: Path) -> None:
    config = issued(cluster_dir, "00" * 32)
    with pytest.raises(CertificateForeignError, match="cluster"):
        config.check()


def test_config_check_rejects_expired_and_not_yet_valid_certificates(cluster_dir: Path) -> None:
    now = dt.datetime.now(dt.UTC)
    with pytest.raises(CertificateExpiredError) as expired:
        issued(cluster_dir, not_before=now - dt.timedelta(days=3), days=1).check()
    assert expired.value.__notes__ == [f"acp admin certs renew {cluster_dir}"]
    with pytest.raises(CertificateNotYetValidError):
        issued(cluster_dir, not_before=now + dt.timedelta(days=1)).check()


def test_config_check_rejects_key_that_does_not_match_certificate(cluster_dir: Path) -> None:
    clients = cluster_dir / "clients"
    config = with_credentials(cluster_dir, clients / "viewer.crt", clients / "admin.key")
    with pytest.raises(CertificateMalformedError, match="does not match"):
        config.check()


def test_config_without_endpoints_raises_usage_error(cluster_dir: Path) -> None:
    with pytest.raises(UsageError, match="No endpoint"):
        ClientConfig((), b"", b"", b"")


def issued(
    cluster_dir: Path, cluster_id: str | None = None, not_before: dt.datetime | None = None, days: float = 1
) -> ClientConfig:
    """Return connection settings with a custom TLS certificate from the cluster's own CA."""
    genesis = ClientConfig.from_directory(cluster_dir).genesis
    assert genesis is not None
    ca_dir = cluster_dir / "ca"
    certificate, key = issue(
        (ca_dir / "ca.crt").read_bytes(),
        (ca_dir / "ca.key").read_bytes(),
        cluster_id or genesis.cluster,
        Role.VIEWER,
        "someone",
        days=days,
        not_before=not_before,
    )
    target = cluster_dir / "clients" / "issued.crt"
    target.write_bytes(certificate)
    write_private(cluster_dir / "clients" / "issued.key", key)
    return with_credentials(cluster_dir, target, cluster_dir / "clients" / "issued.key")

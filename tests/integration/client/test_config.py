"""How to reach a cluster: directory, explicit parts, and what can be wrong before a connection is opened."""

from __future__ import annotations

import datetime as dt
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.support.certificates import issue

from replication._util.files import KeyFileError, write_private
from replication.admin.provision import provision_cluster
from replication.client.config import ClientConfig, Endpoint, open_directory, parse_endpoint, resolve
from replication.client.errors import ConnectionSettingsError, UnknownNodeError, UsageError
from replication.crypto.roles import (
    CertificateExpiredError,
    CertificateForeignError,
    CertificateMalformedError,
    CertificateNotYetValidError,
    Role,
)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("made") / "cluster"
    provision_cluster(directory, nodes=4, base_port=7101)
    return directory


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("other") / "cluster"
    provision_cluster(directory, nodes=1)
    return directory


def files(directory: Path, role: str = "admin") -> dict[str, Path]:
    clients = directory / "clients"
    return {
        "certificate": clients / f"{role}.crt",
        "key": clients / f"{role}.key",
        "authority": directory / "ca" / "ca.crt",
    }


def explicit(made: Path, endpoints: Sequence[str] = ("node-9=localhost:9",)) -> ClientConfig:
    """A handle from explicit parts alone."""
    parts = files(made)
    return resolve(
        endpoints=endpoints, certificate=parts["certificate"], key=parts["key"], authority=parts["authority"]
    )


def test_a_directory_says_everything(made: Path) -> None:
    handle = open_directory(made, "viewer")
    assert [endpoint.voter_id for endpoint in handle.endpoints] == ["node-1", "node-2", "node-3", "node-4"]
    assert [endpoint.address for endpoint in handle.endpoints][:2] == ["127.0.0.1:7101", "127.0.0.1:7102"]
    assert handle.genesis is not None
    assert handle.certificate == (made / "clients" / "viewer.crt").read_bytes()
    handle.check()
    assert open_directory(str(made), "viewer") == handle


def test_the_key_never_shows(made: Path) -> None:
    assert "PRIVATE" not in repr(open_directory(made))


def test_explicit_parts_need_no_directory(made: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACP_DIR", str(made))  # is for commands, which may mean another cluster
    handle = explicit(made)
    assert handle.endpoints == (Endpoint("localhost:9", "node-9"),)
    assert handle.genesis is None
    handle.check()


def test_explicit_parts_win_over_the_directory(made: Path, other: Path) -> None:
    handle = resolve(directory=made, endpoints=["127.0.0.1:7103", "node-9=[::1]:5"], authority=other / "ca/ca.crt")
    assert handle.endpoints == (Endpoint("127.0.0.1:7103", "node-3"), Endpoint("[::1]:5", "node-9"))
    assert handle.authority == (other / "ca" / "ca.crt").read_bytes()


def test_one_node_can_be_chosen(made: Path) -> None:
    assert open_directory(made).only("node-3").endpoints == (Endpoint("127.0.0.1:7103", "node-3"),)
    with pytest.raises(UnknownNodeError, match="node-1, node-2, node-3, node-4"):
        open_directory(made).only("node-5")
    with pytest.raises(UnknownNodeError, match="ID=HOST:PORT"):
        explicit(made).only("node-1")


def test_without_the_genesis_file_an_endpoint_names_its_voter(made: Path) -> None:
    """Or whoever answers there could be any voter."""
    with pytest.raises(UsageError, match="has to prove that it is that voter"):
        explicit(made, endpoints=["127.0.0.1:7101"])
    assert resolve(directory=made, endpoints=["127.0.0.1:7101"]).endpoints[0].voter_id == "node-1"
    with pytest.raises(UsageError, match="ID=HOST:PORT"):
        resolve(directory=made, endpoints=["127.0.0.1:1"])


def test_clients_can_start_at_different_nodes(made: Path) -> None:
    handle = open_directory(made)
    assert [item.voter_id for item in handle.starting_at(6).endpoints] == [
        "node-3",
        "node-4",
        "node-1",
        "node-2",
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "--endpoint, --cert, --key, --ca"),
        ({"endpoints": ["h:1"]}, "--cert, --key, --ca"),
    ],
)
def test_what_is_missing_is_named(arguments: dict[str, list[str]], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        resolve(endpoints=arguments.get("endpoints", ()))


def test_half_a_pair_is_refused(made: Path) -> None:
    with pytest.raises(UsageError, match="belong together"):
        resolve(directory=made, certificate=made / "clients" / "viewer.crt")


def test_the_certificate_that_is_there_is_used(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1)
    assert open_directory(directory).certificate_name.endswith("admin.crt")
    for role in ("admin", "viewer", "executor", "enforcer"):
        (directory / "clients" / f"{role}.crt").unlink()
    assert open_directory(directory).certificate_name.endswith("operator.crt")
    with pytest.raises(ConnectionSettingsError, match="no certificate for admin, but for operator"):
        open_directory(directory, "admin")
    (directory / "clients" / "operator.crt").unlink()
    with pytest.raises(ConnectionSettingsError, match="--node-dir"):
        open_directory(directory)


def test_unknown_roles_are_refused(made: Path) -> None:
    for role in ("root", "node", "../admin"):
        with pytest.raises(UsageError, match="admin, operator, viewer, executor"):
            open_directory(made, role)


def test_directories_that_are_none_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConnectionSettingsError, match="acp init"):
        open_directory(tmp_path / "missing")
    with pytest.raises(ConnectionSettingsError, match=r"no genesis\.json"):
        open_directory(tmp_path)


def test_files_that_are_missing_are_named(made: Path, tmp_path: Path) -> None:
    with pytest.raises(ConnectionSettingsError, match=r"ca\.crt.*--ca"):
        resolve(directory=made, authority=tmp_path / "ca.crt")
    with pytest.raises(KeyFileError, match=r"k\.key"):
        resolve(directory=made, certificate=files(made)["certificate"], key=tmp_path / "k.key")


def test_a_key_that_others_can_read_is_refused(made: Path, tmp_path: Path) -> None:
    key = tmp_path / "open.key"
    shutil.copyfile(files(made)["key"], key)
    key.chmod(0o644)
    with pytest.raises(KeyFileError, match="0644"):
        resolve(directory=made, certificate=files(made)["certificate"], key=key)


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
def test_endpoints_that_are_none_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="HOST:PORT"):
        parse_endpoint(text)


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("node-1=10.0.0.1:65535", Endpoint("10.0.0.1:65535", "node-1")),
        ("N_1.=[::1]:7001", Endpoint("[::1]:7001", "N_1.")),
    ],
)
def test_endpoints_are_read(text: str, endpoint: Endpoint) -> None:
    assert parse_endpoint(text) == endpoint


def test_a_foreign_certificate_is_found_before_dialling(made: Path, other: Path) -> None:
    mine = files(other)
    handle = resolve(directory=made, certificate=mine["certificate"], key=mine["key"])
    with pytest.raises(CertificateForeignError, match=r"admin\.crt"):
        handle.check()


def test_a_certificate_of_another_cluster_of_the_same_authority_is_found(made: Path) -> None:
    handle = issued(made, "00" * 32)
    with pytest.raises(CertificateForeignError, match="cluster"):
        handle.check()


def test_expired_and_future_certificates_are_found(made: Path) -> None:
    now = dt.datetime.now(dt.UTC)
    with pytest.raises(CertificateExpiredError) as expired:
        issued(made, not_before=now - dt.timedelta(days=3), days=1).check()
    assert expired.value.__notes__ == [f"acp certs renew {made}"]
    with pytest.raises(CertificateNotYetValidError):
        issued(made, not_before=now + dt.timedelta(days=1)).check()


def test_a_key_of_another_certificate_is_found(made: Path) -> None:
    clients = made / "clients"
    handle = resolve(directory=made, certificate=clients / "viewer.crt", key=clients / "admin.key")
    with pytest.raises(CertificateMalformedError, match="pair"):
        handle.check()


def test_a_handle_without_endpoints_is_refused(made: Path) -> None:
    with pytest.raises(UsageError, match="no endpoint"):
        ClientConfig((), b"", b"", b"")


def issued(
    made: Path, cluster_id: str | None = None, not_before: dt.datetime | None = None, days: float = 1
) -> ClientConfig:
    """A handle with a certificate issued on purpose by the cluster's own authority."""
    genesis = open_directory(made).genesis
    assert genesis is not None
    authority = made / "ca"
    certificate, key = issue(
        (authority / "ca.crt").read_bytes(),
        (authority / "ca.key").read_bytes(),
        cluster_id or genesis.cluster,
        Role.VIEWER,
        "someone",
        days=days,
        not_before=not_before,
    )
    target = made / "clients" / "issued.crt"
    target.write_bytes(certificate)
    write_private(made / "clients" / "issued.key", key)
    return resolve(directory=made, certificate=target, key=made / "clients" / "issued.key")

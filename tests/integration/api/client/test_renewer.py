"""Tests of the renewal of a directory's TLS certificate by an issuer that may be down or compromised."""

from __future__ import annotations

import datetime as dt
import os
import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.protocol.certificates import issue

from replication._util.codec import encode_pretty
from replication._util.files import write_file, write_private
from replication.api import renewal
from replication.api.client.config import ClientConfig, followed_files, from_files
from replication.api.credentials import credential_paths, read_key_pair
from replication.api.renewal import Renewer, renewal_time
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.renewal_messages import ISSUER_FILE, IssuerFile, RenewalRequest
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.errors import RenewalError

CLUSTER = "ab" * 32
ROOT = pki.create_ca("root")
INTERMEDIATE = pki.create_intermediate(*ROOT, "issuer", not_before=dt.datetime.now(dt.UTC) - dt.timedelta(days=500))
ENFORCER = Identity(CLUSTER, Role.ENFORCER, "crew", ("crew",))
NODE = Identity(CLUSTER, Role.NODE, "node-1")


def days_ago(days: float) -> dt.datetime:
    return dt.datetime.now(dt.UTC) - dt.timedelta(days=days)


class Host:
    """A joined directory with a 90-day certificate, and an issuer whose responses `respond` creates."""

    def __init__(self, directory: Path, identity: Identity, age_days: float) -> None:
        self.directory = directory
        self.identity = identity
        self.paths = credential_paths(directory, identity.role)
        self.requests = 0
        self.respond: Callable[[bytes], bytes] = lambda csr: pki.sign_csr(*INTERMEDIATE, csr, identity, days=90)
        for file in (self.paths.signing_key, self.paths.tls_key, self.paths.ca_bundle):
            file.parent.mkdir(exist_ok=True)
        csr, key = pki.create_csr("host")
        self.first = pki.sign_csr(*INTERMEDIATE, csr, identity, days=90, not_before=days_ago(age_days))
        self.paths.certificate.write_bytes(self.first)
        write_private(self.paths.tls_key, key)
        self.paths.ca_bundle.write_bytes(ROOT[0])
        SigningKey.generate().save(self.paths.signing_key)
        (directory / ISSUER_FILE).write_bytes(encode_pretty(IssuerFile("127.0.0.1:1")))

    async def post(self, _address: str, _authorities: bytes, request: RenewalRequest, headers: object) -> bytes:
        self.requests += 1
        return self.respond(request.tls_request.encode())

    def poll(self, *revoked: str) -> Renewer:
        renewer = Renewer(self.directory, self.identity, lambda: frozenset(revoked))
        renewer.poll()
        return renewer

    def config(self) -> ClientConfig:
        paths = self.paths
        return from_files(
            endpoints=["n=127.0.0.1:1"],
            certificate=paths.certificate,
            key=paths.tls_key,
            ca_certificate=paths.ca_bundle,
        )

    @property
    def is_renewed(self) -> bool:
        certificate, key = read_key_pair(self.paths.certificate, self.paths.tls_key)
        pki.require_key_pair(certificate, key)
        return certificate != self.first


MakeHost = Callable[[Identity, float], Host]


@pytest.fixture
def make_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakeHost:
    def make(identity: Identity, age_days: float) -> Host:
        host = Host(tmp_path, identity, age_days)
        monkeypatch.setattr(renewal, "_post", host.post)
        return host

    return make


@pytest.mark.parametrize("seconds", [20, 120, 90 * 86_400])
def test_renewal_time_is_after_two_thirds_of_the_lifetime(seconds: int) -> None:
    certificate, _ = issue(*INTERMEDIATE, CLUSTER, Role.VIEWER, "alice", seconds / 86_400)
    assert 0.299 <= (pki.expiry(certificate).timestamp() - renewal_time(certificate)) / seconds <= 0.334


@pytest.mark.parametrize(("age_days", "is_due"), [(59, False), (64, True), (400, True)])
def test_client_config_renews_only_a_due_certificate_and_keeps_the_key(
    make_host: MakeHost, age_days: int, is_due: bool
) -> None:
    host = make_host(ENFORCER, age_days)
    config = host.config()
    assert (host.requests, config.certificate != host.first) == (is_due, is_due)
    assert pki.key_digest(config.certificate) == pki.key_digest(host.first)


def test_renewer_with_concurrent_processes_renews_once_with_a_new_node_key(make_host: MakeHost) -> None:
    host = make_host(NODE, 70)
    with ThreadPoolExecutor(4) as threads:
        assert [renewer.error for renewer in threads.map(lambda _: host.poll(), range(4))] == [""] * 4
    assert (host.requests, host.is_renewed) == (1, True)
    assert pki.key_digest(host.paths.certificate.read_bytes()) != pki.key_digest(host.first)


HOSTILE_RESPONSES: dict[str, Callable[[bytes], bytes]] = {
    "name": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, replace(ENFORCER, name="other")),
    "role": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, replace(ENFORCER, role=Role.ADMIN)),
    "cluster": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, replace(ENFORCER, cluster="cd" * 32)),
    "agents": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, replace(ENFORCER, agents=("*",))),
    "key": lambda _: pki.sign_csr(*INTERMEDIATE, pki.create_csr("other")[0], ENFORCER),
    "root": lambda csr: pki.sign_csr(*pki.create_ca("root"), csr, ENFORCER),
    "earlier expiry": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, ENFORCER, days=1),
    "already due": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, ENFORCER, days=400, not_before=days_ago(300)),
    "not yet valid": lambda csr: pki.sign_csr(*INTERMEDIATE, csr, ENFORCER, not_before=days_ago(-1)),
    "garbage": lambda _: b"garbage",
}


@pytest.mark.parametrize("defect", HOSTILE_RESPONSES)
def test_renewer_with_hostile_response_keeps_the_certificate(make_host: MakeHost, defect: str) -> None:
    host = make_host(ENFORCER, 70)
    host.respond = HOSTILE_RESPONSES[defect]
    renewer = host.poll()
    assert renewer.error
    assert not host.is_renewed
    assert renewer._failures == 1


def test_renewer_with_revoked_intermediate_renews_only_under_another(make_host: MakeHost) -> None:
    """The compromised issuer's last certificate expires later than its successor's first."""
    host = make_host(NODE, 1)
    revoked = f"key:{pki.key_digest(INTERMEDIATE[0])}"
    assert host.poll(revoked).error
    assert not host.is_renewed
    host.respond = lambda csr: pki.sign_csr(*pki.create_intermediate(*ROOT, "issuer"), csr, NODE, days=1)
    assert not host.poll(revoked).error
    assert host.is_renewed


def test_renewer_with_repeated_distrust_renews_once(make_host: MakeHost) -> None:
    host = make_host(ENFORCER, 1)
    renewer = host.poll()
    for _ in range(3):
        renewer.report_distrust()
        renewer.poll()
    assert (host.requests, host.is_renewed) == (1, True)


def test_renewer_after_crash_between_the_renames_finishes_without_the_issuer(make_host: MakeHost) -> None:
    host = make_host(NODE, 1)
    certificate, key = issue(*INTERMEDIATE, CLUSTER, Role.NODE, "node-1")
    write_private(host.paths.next_key, key)
    assert not host.is_renewed
    write_file(host.paths.certificate, certificate)
    assert host.is_renewed
    host.poll()
    assert (host.requests, host.paths.tls_key.read_bytes(), host.paths.next_key.exists()) == (0, key, False)


def test_renewer_with_read_only_directory_warns_and_sends_no_request(
    make_host: MakeHost, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    host = make_host(ENFORCER, 70)
    monkeypatch.setattr(os, "access", lambda _, mode: mode != os.W_OK)  # Root can write to any directory.
    host.config().check()
    assert "is read-only" in caplog.text
    assert host.requests == 0


def test_renewer_with_unreachable_issuer_waits_before_it_retries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewer = Host(tmp_path, ENFORCER, 70).poll()
    monkeypatch.setattr("time.monotonic", lambda: renewer._retry_at - 0.1)
    renewer.poll()
    monkeypatch.undo()
    assert renewer._failures == 1
    assert "127.0.0.1:1 cannot be reached" in renewer.error
    with pytest.raises(RenewalError):
        renewer.renew_now()


def test_client_follows_only_valid_files_with_its_own_identity(make_host: MakeHost) -> None:
    host = make_host(ENFORCER, 1)
    config = host.config()
    files = followed_files(config)
    assert files is not None
    assert followed_files(replace(config, ca_certificate=b"")) is None
    assert pickle.loads(pickle.dumps(config)) == config
    bundle = pki.create_ca("next")[0] + ROOT[0]
    write_file(host.paths.ca_bundle, bundle)
    assert files.current(check_now=True).ca_certificate == bundle
    csr, _ = pki.create_csr("host", config.private_key)
    for certificate in (b"garbage", pki.sign_csr(*INTERMEDIATE, csr, replace(ENFORCER, name="other"))):
        write_file(host.paths.certificate, certificate)
        assert files.current(check_now=True).certificate == host.first

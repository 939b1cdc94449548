"""Pods that join a real issuer with service account tokens. The issuer runs outside their Kubernetes cluster."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.admin.issuer import IssuedCluster, Result, issued_cluster
from tests.support.admin.kubernetes_tokens import ACCOUNT, TokenSigner, token_signer

from replication._util.limits import DAY_MS
from replication.admin.enrollment.join_request import make_request
from replication.admin.errors import IssuerUnavailableError, TokenMismatchError, TokenUnknownError
from replication.admin.issuer import workloads
from replication.admin.issuer.connection import IssuerConnection
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.joining import JoinOptions, join
from replication.admin.issuer.messages import Admission
from replication.admin.issuer.tokens import Token, parse_token
from replication.api.credentials import credential_paths
from replication.cli.common.main import ExitCode
from replication.protocol.crypto import pki
from replication.protocol.crypto.renewal_messages import ISSUER_FILE
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import RenewalError

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def signer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TokenSigner]:
    with token_signer(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(signer: TokenSigner, tmp_path_factory: pytest.TempPathFactory) -> Iterator[IssuedCluster]:
    with issued_cluster(tmp_path_factory.mktemp("workloads"), 1, starts=False) as founded:
        yield founded


class Workload:
    """An admitted service account, with a valid service account token in `file`."""

    def __init__(self, cluster: IssuedCluster, signer: TokenSigner, name: str) -> None:
        options = ("--agent=crew", "--service-account", ACCOUNT, "--oidc-url", signer.url)
        output = cluster.json("admin", "issuer", "token", "enforcer", name, *options)
        self.cluster = cluster
        self.token = parse_token(output["token"])
        self.audience: str = output["audience"]
        self.file = cluster.root / f"{name}.jwt"
        self.file.write_text(signer.token(self.audience))

    def join(self, directory: Path, *flags: str) -> Result:
        options = ("--service-account-token", self.file, "--dir", directory, *flags)
        return self.cluster.run("join", self.token.text, *options, check=False)

    def can_renew(self, directory: Path) -> bool:
        result = self.cluster.run("admin", "certs", "renew", directory, check=False)
        assert result.code == 0 or RenewalError.reason in result.stderr
        return result.code == 0


async def apply(token: Token, file: Path | None) -> bytes:
    """Request a certificate for a new key, without the checks of `acp join`."""
    connection = await IssuerConnection.open(token)
    request = make_request(await connection.invitation(), token.role, token.name)
    admission = await connection.apply(token, request, None if file is None else str(file))
    assert isinstance(admission, Admission)
    return admission.certificate.encode()


def test_join_of_many_pods_gives_short_certificates_and_stores_nothing(
    cluster: IssuedCluster, signer: TokenSigner, tmp_path: Path
) -> None:
    workload = Workload(cluster, signer, "many")
    pods = [
        JoinOptions(tmp_path / str(number), workload.token.text, service_account_token=str(workload.file), waits=True)
        for number in range(100)
    ]

    async def join_at_once() -> None:
        await asyncio.gather(*(join(pod, print) for pod in pods))

    before = IssuerDirectory(cluster.issuer_dir).registry_file.read_bytes()
    asyncio.run(join_at_once())
    for pod in pods:
        certificate = credential_paths(pod.directory, Role.ENFORCER).certificate.read_bytes()
        identity = pki.identity_from_certificate(certificate)
        assert (identity.role, identity.name, identity.agents) == (Role.ENFORCER, "many", ("crew",))
        assert pki.lifetime(certificate) == dt.timedelta(hours=1)
    assert IssuerDirectory(cluster.issuer_dir).registry_file.read_bytes() == before
    assert " many " not in (cluster.issuer_dir / "ca" / "issued.txt").read_text()


def test_join_with_an_edited_token_or_without_a_service_account_is_refused(
    cluster: IssuedCluster, signer: TokenSigner, tmp_path: Path
) -> None:
    workload = Workload(cluster, signer, "edited")
    cases: list[tuple[dict[str, Any], Path | None, type[Exception]]] = [
        ({}, None, TokenUnknownError),
        ({"name": "node-1"}, workload.file, TokenUnknownError),
        ({"role": Role.ADMIN}, workload.file, TokenMismatchError),
        ({"agents": ("billing",)}, workload.file, TokenMismatchError),
    ]
    for changes, file, error in cases:
        with pytest.raises(error):
            asyncio.run(apply(replace(workload.token, **changes), file))
    assert "--service-account-token" in cluster.run("join", workload.token.text, "--dir", tmp_path, check=False).stderr


def test_repeated_join_with_another_token_path_needs_rejoin(
    cluster: IssuedCluster, signer: TokenSigner, tmp_path: Path
) -> None:
    workload = Workload(cluster, signer, "moving")
    assert [workload.join(tmp_path).code for _ in range(2)] == [0, 0]
    workload.file = workload.file.rename(workload.file.with_suffix(".moved"))
    assert "--rejoin" in workload.join(tmp_path).stderr
    assert workload.join(tmp_path, "--rejoin").code == 0
    assert workload.can_renew(tmp_path)


def test_renewal_needs_a_valid_token_and_the_record(
    cluster: IssuedCluster, signer: TokenSigner, tmp_path: Path
) -> None:
    workload = Workload(cluster, signer, "renewing")
    assert workload.join(tmp_path).code == 0
    assert workload.can_renew(tmp_path)

    assert "name:renewing" in cluster.run("admin", "issuer", "remove", "renewing").stderr
    assert not workload.can_renew(tmp_path)
    assert Workload(cluster, signer, "renewing").token == workload.token
    assert workload.can_renew(tmp_path)

    workload.file.write_text(signer.token(workload.audience, exp=-1))
    assert not workload.can_renew(tmp_path)
    (tmp_path / ISSUER_FILE).write_text(json.dumps({"type": "issuer", "address": cluster.address}))
    assert not workload.can_renew(tmp_path)


def test_certify_beyond_the_quota_or_after_a_removal_refuses_only_that_workload(
    cluster: IssuedCluster, signer: TokenSigner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workloads, "CERTIFICATES_PER_SECOND", 0.001)
    monkeypatch.setattr(workloads, "CERTIFICATE_BURST", 2)
    issuer = workloads.Workloads(IssuerDirectory(cluster.issuer_dir), DAY_MS)
    request = pki.create_csr("pod")[0].decode()
    greedy, modest = (
        asyncio.run(issuer.authenticate(name, Workload(cluster, signer, name).file.read_text()))
        for name in ("greedy", "modest")
    )
    for pod in (greedy, greedy, modest):
        asyncio.run(issuer.certify(pod, request))
    cluster.run("admin", "issuer", "remove", "modest")
    for pod in (greedy, modest):
        with pytest.raises(IssuerUnavailableError):
            asyncio.run(issuer.certify(pod, request))


def test_token_command_with_bad_input_changes_nothing(cluster: IssuedCluster, signer: TokenSigner) -> None:
    Workload(cluster, signer, "taken")
    before = cluster.json("admin", "issuer", "list")
    assert {item["name"]: item["service_account"] for item in before["names"]}["taken"] == ACCOUNT
    account = f"--service-account {ACCOUNT} --oidc-url {signer.url}"
    for arguments, code in {
        f"admin new {account}": ExitCode.USAGE,
        f"enforcer new --agent crew {account} --expires 1h": ExitCode.USAGE,
        f"enforcer new --agent crew --oidc-url {signer.url}": ExitCode.USAGE,
        "enforcer new --agent crew --service-account crew": ExitCode.USAGE,
        f"enforcer new --agent crew {account}/wrong": ExitCode.UNAVAILABLE,
        f"enforcer node-1 --agent crew {account} --replace": ExitCode.OPERATOR,
        f"enforcer taken --agent billing {account}": ExitCode.OPERATOR,
        "enforcer taken --agent crew": ExitCode.OPERATOR,
    }.items():
        assert cluster.run("admin", "issuer", "token", *arguments.split(), check=False).code == code
    assert cluster.json("admin", "issuer", "list") == before


def test_join_during_a_ca_rotation_needs_the_new_token_and_trusts_both_cas(signer: TokenSigner, tmp_path: Path) -> None:
    with issued_cluster(tmp_path, 1, starts=False) as cluster:
        old = Workload(cluster, signer, "crew")
        cluster.stop("issuer")
        cluster.run("admin", "certs", "rotate", cluster.ca_dir)
        cluster.run("admin", "issuer", "rotate", "--ca-dir", cluster.ca_dir)
        cluster.start_issuer()

        assert old.join(tmp_path / "old").code != 0
        assert Workload(cluster, signer, "crew").join(tmp_path / "new").code == 0
        assert len(pki.load_ca_bundle(credential_paths(tmp_path / "new", Role.ENFORCER).ca_bundle.read_bytes())) == 2

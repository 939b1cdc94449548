"""Tests for `acp approve`, `acp deny`, `acp grants` and `acp policy limits` on one real cluster."""

from __future__ import annotations

import os
import pty
import select
import subprocess
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import WAIT_SECONDS, Cluster, run_acp, running_cluster, until

from agent_consensus import PermitClient
from replication.admin.local.local_cluster import ACP
from replication.cli.common.main import ExitCode
from replication.errors import PermitPendingError
from replication.protocol.crypto.keys import SigningKey

pytestmark = pytest.mark.cluster

POLICY = """\
[tools.send]
content = []

[tools.wire]
content = []
approvers = { group = "leads", count = 2 }

[tools.refund]
content = ["amount"]
review = "args.amount > 100"
limit = { sum = "args.amount", max = 1000, window = "24h" }
approvers = { group = "leads", count = 2 }
"""


def init_options(directory: Path, policy: str = POLICY) -> tuple[str, ...]:
    (directory / "policy.toml").write_text(policy)
    (directory / "rules.toml").write_text('[approval.groups]\nleads = ["@anna", "@bob"]')
    return "init", f"{directory}/c", "--policy", f"{directory}/policy.toml", "--rules", f"{directory}/rules.toml"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("approve")
    assert run_acp(*init_options(directory)).code == ExitCode.OK
    with running_cluster(directory / "c") as cluster, cluster.client() as client:
        cluster.start_gate()
        assert "group leads" in cluster.acp("doctor").out
        for name in "anna", "bob", "carl":
            phone = Phone(cluster.genesis.cluster, name)
            assert isinstance(phone.key, SigningKey)
            phone.key.save(directory / name)
            cluster.approve(client.propose("governance", name, phone.enrollment))
        yield cluster
        cluster.verify()


@pytest.fixture(scope="module")
def permits(cluster: Cluster) -> PermitClient:
    return cluster.permits()


def device(cluster: Cluster, name: str) -> tuple[str, ...]:
    return "--role", "viewer", "--device", str(cluster.directory.parent / name)


def request(cluster: Cluster, permits: PermitClient, tool: str, **arguments: object) -> str:
    """Return the proposal ID of a call that goes to review, or an empty string if the call is allowed."""
    cluster.settle()
    try:
        permits.permit("support", tool, arguments, conversation=uuid4().hex, wait=False)
    except PermitPendingError as error:
        cluster.settle()
        return error.proposal_id
    return ""


def decision(cluster: Cluster, proposal_id: str) -> str:
    cluster.settle()
    with cluster.client() as client:
        return client.get_proposal(proposal_id).decision


def converse(cluster: Cluster, arguments: tuple[str, ...], *answers: str) -> str:
    """Run `acp` on a terminal, answer each question once it appears, and return the output up to the last answer."""
    ours, theirs = pty.openpty()
    command = [*ACP, *arguments, "--dir", str(cluster.directory)]
    shown = b""
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        try:
            for count, answer in enumerate(answers):
                while shown.count(b"? [") <= count:
                    assert select.select([ours], [], [], WAIT_SECONDS)[0], shown
                    shown += os.read(ours, 4096)
                os.write(ours, f"{answer}\n".encode())
            assert process.wait(WAIT_SECONDS) == ExitCode.OK, shown
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)
    return shown.decode()


def test_approve_in_the_inbox_decides_only_the_confirmed_calls(cluster: Cluster, permits: PermitClient) -> None:
    calls = [request(cluster, permits, "send", to=to) for to in ("once", "skipped", "granted")]
    # The first call's last answer has a surplus "y", which must not answer the next question.
    shown = converse(cluster, ("approve",), "y", "\ny", "", "y", "never", "30d")
    assert 'send(to="skipped")' in shown
    assert [decision(cluster, call) for call in calls] == ["approved", "pending", "approved"]
    assert not request(cluster, permits, "send", to="granted")
    (grant,) = cluster.acp("grants", "--json").json
    assert cluster.acp("grants", "--revoke", grant["proposal_id"]).code == ExitCode.OK
    again = request(cluster, permits, "send", to="granted")
    assert "revoked" in cluster.acp("show", grant["proposal_id"]).out
    converse(cluster, ("deny",), "y", "y")
    assert [decision(cluster, call) for call in (calls[1], again)] == ["rejected"] * 2
    assert cluster.acp("deny", calls[0]).code == ExitCode.CONFLICT


@pytest.mark.slow
@pytest.mark.parametrize("is_asked", [False, True])
def test_grant_by_two_approvers_is_one_proposal_that_one_revokes(
    cluster: Cluster, permits: PermitClient, is_asked: bool
) -> None:
    call = request(cluster, permits, "wire", to="ACME")
    for outsider in (), device(cluster, "carl"):
        assert cluster.acp("approve", call, "--until", "30d", *outsider).code == ExitCode.USAGE
    first = cluster.acp("approve", call, "--until", "30d", *device(cluster, "anna"), "--json")
    assert "1 more approval from group leads (@bob)" in first.err
    grant = first.json["grants"][0]["id"]
    if is_asked:
        assert grant in converse(cluster, ("approve", call, *device(cluster, "bob")), "y", "y")
    else:
        assert cluster.acp("approve", call, "--until", "30d", *device(cluster, "bob")).code == ExitCode.OK
    until(lambda: decision(cluster, call) == decision(cluster, grant) == "approved")
    assert not request(cluster, permits, "wire", to="ACME")
    assert 'to="ACME" in wire for support' in cluster.acp("grants").out
    assert cluster.acp("grants", "--revoke", grant, *device(cluster, "bob")).code == ExitCode.OK
    again = request(cluster, permits, "wire", to="ACME")
    assert cluster.acp("deny", again, *device(cluster, "anna")).code == ExitCode.OK
    until(lambda: decision(cluster, again) == "rejected")


def test_approve_until_an_earlier_time_supports_no_longer_grant(cluster: Cluster, permits: PermitClient) -> None:
    call = request(cluster, permits, "wire", to="Initech")
    grants = [
        cluster.acp("approve", call, "--until", end, *device(cluster, name), "--json").json["grants"][0]["id"]
        for name, end in (("anna", "30d"), ("bob", "1d"))
    ]
    assert len(set(grants)) == 2
    assert [cluster.acp("deny", grant).code for grant in grants] == [ExitCode.OK] * 2


def test_limit_counts_no_open_review_and_tells_the_approver_of_a_vain_approval(
    cluster: Cluster, permits: PermitClient
) -> None:
    assert not request(cluster, permits, "refund", amount=60)
    call = request(cluster, permits, "refund", amount=300)
    assert cluster.acp("policy", "limits").out.split()[-3:] == ["60", "940", "deny"]
    for _ in range(7):
        assert not request(cluster, permits, "refund", amount=100)
    cluster.acp("approve", call, *device(cluster, "anna"))
    approving = cluster.acp("approve", call, *device(cluster, "bob"))
    assert approving.code != ExitCode.OK
    assert "no longer fit a limit" in approving.err


def test_unknown_group_fails_in_a_new_stopped_or_running_cluster(cluster: Cluster, tmp_path: Path) -> None:
    typo = tmp_path / "typo.toml"
    typo.write_text(POLICY.replace("leads", "laeds"))
    results = [run_acp(*init_options(tmp_path, typo.read_text()))]
    assert run_acp(*init_options(tmp_path)).code == ExitCode.OK
    for directory in tmp_path / "c", cluster.directory:
        results.append(run_acp("policy", "reload", "--policy", str(typo), directory=directory))
    for result in results:
        assert result.code == ExitCode.OPERATOR
        assert ".toml:6" in result.out + result.err

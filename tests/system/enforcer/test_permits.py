"""Permits from real voters: requests, manual review, and faulty voters or enforcement points."""

from __future__ import annotations

import asyncio
import secrets
import signal
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest
from tests.support.enforcer.permits import (
    approvers_decide,
    bank_cluster,
    local_enforcer,
    request_for,
    running_sidecar,
    signed_form,
)
from tests.support.real_cluster import WAIT_SECONDS, Cluster, error_details, until

from acp_harness.faults.kinds.hosts import add_host
from agent_consensus import PermitClient
from agent_consensus.calls import ToolCall
from agent_consensus.errors import ReviewExpiredError
from agent_consensus.values import encode_arguments
from replication._util.codec import decode, encode
from replication.admin.enrollment.ca import renew_locally
from replication.api import methods
from replication.api.client import ClientConfig
from replication.api.messages.tool_calls import permits as api_messages
from replication.api.messages.tool_calls.verdicts import ListVerdictsRequest
from replication.cli.common.main import ExitCode
from replication.errors import (
    InvalidToolCallError,
    PermitDeniedError,
    PermitPendingError,
    PermitUnavailableError,
    RemoteError,
)
from replication.node.setup.directory import NodeDirectory
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    read_request,
)
from replication.protocol.schema.voting_rules import ClusterRules
from replication.v1 import common_pb2
from replication.v1.permit_pb2 import (
    ApprovalStatus,
    RequestApprovalRequest,
    RequestPermitsRequest,
    RequestPermitsResponse,
)

SMALL, LARGE, HUGE = ({"amount": amount} for amount in (900, 2000, 9000))

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(
        tmp_path_factory.mktemp("bank"), is_mixed=True, rules=ClusterRules(max_pending_calls_per_account=3)
    ) as bank:
        yield bank


@pytest.fixture
def permits(cluster: Cluster) -> PermitClient:
    return cluster.permits()


def raises_denied(message: str) -> Any:
    return pytest.raises(PermitDeniedError, match=message)


def request(cluster: Cluster, amount: int = 900, **other: Any) -> PermitRequest:
    return request_for(cluster.genesis.cluster, time.time_ns() // 1_000_000, amount, **other)


def as_enforcer(cluster: Cluster, node: str = "node-1") -> Any:
    config = ClientConfig.from_directory(cluster.directory, "enforcer")
    return cluster.channel((config.certificate, config.private_key), node)


def request_verdicts(channel: Any, *lines: bytes) -> SignedVerdicts:
    """Send permit requests, return the first batch of verdicts, and cancel the stream."""
    call = channel.stream_stream(methods.REQUEST_PERMITS_PATH)(
        iter([RequestPermitsRequest(requests=lines).SerializeToString()]), timeout=60
    )
    first = next(call)
    call.cancel()
    return decode(RequestPermitsResponse.FromString(first).verdicts, SignedVerdicts)


def test_call_is_denied_by_voters_or_by_gate_with_reason(cluster: Cluster, permits: PermitClient) -> None:
    with raises_denied("agent-7 may not call pay: rule: too much"):
        permits.permit("agent-7", "pay", HUGE)
    assert permits.permit("doomed", "pay", SMALL).arguments == SMALL
    cluster.decide("doomed")
    until(lambda: not permits.check("doomed").allowed)
    with raises_denied(r"pay: prop-\d+ decided to quarantine") as denied:
        permits.permit("doomed", "pay", SMALL)
    assert not denied.value.reasons, "the gate denies the call before any voter is asked"


def test_malformed_permit_request_does_not_fail_its_batch(
    permits: PermitClient,
) -> None:
    async def many() -> list[Any]:
        calls = (permits.apermit("many", "pay" if n else "", {"amount": n, "a": "x" * 2000}) for n in range(300))
        return await asyncio.gather(*calls, return_exceptions=True)

    bad, *given = asyncio.run(many())
    assert isinstance(bad, InvalidToolCallError)
    assert [permit.arguments["amount"] for permit in given] == list(range(1, 300))
    assert max(proof.size for permit in given for proof in signed_form(permit).verdicts.values()) > 1


@pytest.mark.slow
def test_permit_audit_shows_and_proves_the_decisions_on_reviewed_calls(
    cluster: Cluster, permits: PermitClient, tmp_path: Path
) -> None:
    for key in "abca":
        with pytest.raises(PermitPendingError, match="prop-"):
            permits.permit("patient", "pay", LARGE, idempotency_key=key, wait=False)
    cluster.settle()
    assert ") once for patient" in cluster.acp("proposal", "list", "--open").out
    approvers_decide(cluster, "patient")
    assert signed_form(permits.permit("patient", "pay", LARGE, idempotency_key="a")).certificate
    cluster.settle()
    approvers_decide(cluster, "patient", "reject")
    with raises_denied("was denied in review, I looked at it"):
        permits.permit("patient", "pay", LARGE, idempotency_key="b")
    cluster.settle()
    proofs = tmp_path / "proofs.json"
    shown = cluster.acp("permits", "--agent", "patient", "-o", str(proofs), "--json").json["decisions"].values()
    approved, rejected, waiting = (decision.split(" ", 1)[1] for decision in sorted(set(shown)))
    assert (approved, waiting) == ("allowed by node-1 node-2 node-3", "pending")
    assert rejected.startswith("denied by node-1 node-2")
    offline = cluster.acp("verify", str(proofs), "--json").json["decisions"].values()
    assert set(offline) == {decision for decision in shown if not decision.endswith("pending")}
    proofs.write_text(proofs.read_text().replace("rejected", "approved"))
    assert cluster.acp("verify", str(proofs)).code == ExitCode.VERIFICATION


def test_call_allowed_by_two_voters_needs_only_one_manual_approval(cluster: Cluster, permits: PermitClient) -> None:
    def approvals() -> int:
        return len(client.get_proposal(waiting.value.proposal_id, node="node-1").votes)

    options: Any = {"context": {"trusted": True}, "idempotency_key": "a"}
    with pytest.raises(PermitPendingError) as waiting:
        permits.permit("trusted", "pay", LARGE, wait=False, **options)
    with cluster.client() as client:
        until(lambda: approvals() == 2, "the two voters that allowed the call have approved it")
        client.vote(waiting.value.proposal_id, "approve", node="node-1")
    assert signed_form(permits.permit("trusted", "pay", LARGE, **options)).certificate


def test_tls_certificate_limits_enforcement_point_to_listed_agents(cluster: Cluster, tmp_path: Path) -> None:
    node_dir = tmp_path / "host"
    add_host(cluster.directory, node_dir, Role.ENFORCER, "host-1", agents=["crew 7"])
    renew_locally(cluster.directory, node_dir)
    with running_sidecar(node_dir, "--agent", "*", address=f"unix:{tmp_path / 'host.sock'}") as sidecar:
        host = PermitClient(sidecar.address)
        until(lambda: host.check("crew 7").allowed, "the sidecar has the status list")
        with raises_denied("does not name this agent"):
            host.permit("crew 70", "pay", SMALL)
        permit = signed_form(host.permit("crew 7/helper", "pay", SMALL))
    assert permit.request.enforcer == "host-1"
    with (
        as_enforcer(cluster) as channel,
        pytest.raises(grpc.RpcError, match="cannot submit or withdraw calls of host-1"),
    ):
        request_approval(channel, permit)


def request_approval(channel: Any, permit: Permit) -> None:
    message = RequestApprovalRequest(permit=encode(permit)).SerializeToString()
    channel.unary_unary(methods.CALLS[api_messages.RequestApprovalRequest].path)(message, timeout=60)


def test_operator_cannot_propose_a_permit(cluster: Cluster) -> None:
    with cluster.client() as client, pytest.raises(RemoteError, match="cannot be permit"):
        client.propose("permit", "agent-7")


def test_voter_checks_request_without_trusting_enforcement_point(cluster: Cluster) -> None:
    with as_enforcer(cluster) as channel:
        assert request_verdicts(channel, request(cluster, agent="rogue/2").line).verdicts[0].value == "allow"
        cluster.decide("rogue", node="node-1")
        request_verdicts(channel, *(request(cluster).line for _ in range(300)))
        cases: Any = ({"agent": "rogue/2"}, "deny", "quarantine rogue"), ({"requested_ms": 2**53 - 1}, "error", "clock")
        for other, value, fragment in cases:
            [verdict] = request_verdicts(channel, request(cluster, 1, **other).line).verdicts
            assert (verdict.value, fragment in verdict.reason) == (value, True)
        for lines in ([b"{}"], [request(cluster).line] * 1000, [request(cluster, enforcer="other").line]):
            with pytest.raises(grpc.RpcError) as error:
                request_verdicts(channel, *lines)
            assert error_details(error.value)[0] in ("INVALID_ARGUMENT", "PERMISSION_DENIED")
    assert "Traceback" not in cluster.log("node-1")


def test_permit_audit_survives_loss_of_one_verdict_log(cluster: Cluster, permits: PermitClient, tmp_path: Path) -> None:
    def statuses(*arguments: str) -> dict[str, str]:
        return {item["voter"]: item["status"] for item in cluster.acp(*arguments, "--json").json["verdicts"]}

    cluster.signal("node-4", signal.SIGSTOP)  # A permit does not wait for a slow voter.
    (kept := tmp_path / "permits").write_text(permits.permit("audited", "pay", SMALL).text)
    cluster.kill("node-2", "node-3", "node-4")
    with pytest.raises(PermitUnavailableError, match="node-"):
        permits.permit("agent-7", "pay", SMALL)
    for file in cluster.node_dir("node-3").glob("data/verdicts.db*"):
        file.unlink()
    cluster.start()
    proven = {"node-1": "committed", "node-2": "committed"}
    proofs = str(tmp_path / "proofs")
    until(
        lambda: statuses("permits", "--agent", "audited", "-o", proofs) == proven, "the verdicts are in the audit log"
    )
    assert statuses("verify", proofs) == proven
    assert statuses("permits", "--check", str(kept)) == {**proven, "node-3": "pending"}
    listed = cluster.acp("permits", "--agent", "audited", "--since", "2020-01-01", "--wide")
    assert "node-1 node-2" in listed.out
    assert "node-3: returned no matching verdicts" in listed.out + listed.err
    cluster.verify()


def test_byzantine_voter_can_neither_grant_nor_block_permit(
    cluster: Cluster, permits: PermitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test impersonates node-1 with its keys and address. It returns verdicts immediately and fakes reviews."""
    node_dir = NodeDirectory(cluster.node_dir("node-1"))
    forger = SigningKey.generate()
    key = SigningKey.load(node_dir.signing_key)
    behavior = ""
    exercised = set[str]()
    is_over = threading.Event()

    def verdict(messages: Iterator[bytes], _context: Any) -> Iterator[bytes]:
        for raw in (raw for message in messages for raw in RequestPermitsRequest.FromString(message).requests):
            exercised.add(behavior)
            values: Any = {"both": ["deny", "allow"], "thrice": ["allow"] * 3, "forged": ["allow"]}.get(
                behavior, [behavior]
            )
            for value in values:
                verdicts = (PermitVerdict.to(read_request(raw), 1, value, ""),)
                batch = SignedVerdicts.by(forger if behavior == "forged" else key, cluster.genesis.cluster, verdicts)
                yield RequestPermitsResponse(verdicts=encode(batch)).SerializeToString()

    def fake_review(_message: bytes, _context: Any) -> bytes:
        if decision == "silent":
            exercised.add(decision)
            is_over.wait()
        return ApprovalStatus(
            proposal_id="prop-9999", decision=common_pb2.Decision.Value(f"DECISION_{decision.upper()}")
        ).SerializeToString()

    async def request_reviews_while_node_1_is_silent() -> None:
        async def admit(agent: str) -> None:
            call = ToolCall(agent=agent, tool="pay", arguments=encode_arguments(LARGE))
            await asyncio.wait_for(enforcer.admit(call), WAIT_SECONDS)

        async with local_enforcer(cluster) as enforcer:
            while decision not in exercised:  # The enforcer tries node-1 first only if its verdict arrived early.
                with pytest.raises(PermitPendingError, match="prop-"):
                    await admit(f"agent-{secrets.token_hex(4)}")
            for error in *[PermitPendingError] * 3, ReviewExpiredError:  # The agent has three slots.
                with pytest.raises(error):
                    await admit("eager")

    cluster.stop("node-1")
    calls: Any = {
        "RequestPermits": grpc.stream_stream_rpc_method_handler(verdict),
        "RequestApproval": grpc.unary_unary_rpc_method_handler(fake_review),
    }
    service = grpc.method_handlers_generic_handler("replication.v1.PermitService", calls)
    byzantine = grpc.server(ThreadPoolExecutor(8), [service], options=[("grpc.http2.max_ping_strikes", 0)])
    tls = grpc.ssl_server_credentials([(node_dir.tls_key.read_bytes(), node_dir.tls_certificate.read_bytes())])
    byzantine.add_secure_port(cluster.genesis.epoch.voters[0].address, tls)
    byzantine.start()
    try:
        cluster.decide("warm-up", node="node-2")  # Wait until the other nodes have a coordinator.
        for behavior in ("allow", "deny", "both", "thrice", "forged", "rubbish", "review"):
            cluster.restart_sidecar()  # The sidecar drops the stream of a voter that misbehaves.
            while behavior not in exercised:
                permit = signed_form(permits.permit("agent-7", "pay", SMALL, wait=False))
                assert behavior != "forged" or "node-1" not in permit.verdicts
            with raises_denied("may not call"):
                permits.permit("agent-7", "pay", HUGE)
        with cluster.client() as client:
            for decision in ("pending", "no_quorum", "approved"):
                with pytest.raises(PermitPendingError) as waiting:
                    permits.permit(decision, "pay", LARGE, wait=False)
                cluster.settle(3)
                assert client.get_proposal(waiting.value.proposal_id, node="node-2").target == decision
        # The enforcer must not wait for this timeout.
        monkeypatch.setattr("replication.enforcer.permits.approvals.APPROVAL_REQUEST_SECONDS", 3600)
        decision = "silent"
        asyncio.run(request_reviews_while_node_1_is_silent())
        cluster.kill("node-4")
        behavior = "forged"
        with pytest.raises(PermitUnavailableError, match="node-1: the response of the node is invalid"):
            permits.permit("agent-7", "pay", SMALL)
        assert "signature of the verdict batch is invalid" in cluster.log("gate")
    finally:
        is_over.set()
        byzantine.stop(None).wait()
        cluster.start()


def test_voter_whose_root_waited_a_month_for_a_quorum_signs_and_expires_verdicts(cluster: Cluster) -> None:
    def verdict_or_error() -> str:
        with as_enforcer(cluster) as channel:
            try:
                return request_verdicts(channel, request(cluster).line).verdicts[0].value
            except grpc.RpcError as error:
                return str(error)

    cluster.kill("node-3", "node-4")
    assert verdict_or_error() == "allow"
    assert cluster.stop("node-1") == 0
    # Age the log by 31 days.
    with closing(sqlite3.connect(cluster.node_dir("node-1") / "data" / "verdicts.db")) as file, file:
        file.execute("UPDATE segments SET began_ms = began_ms - 31 * 86400000, ended_ms = ended_ms - 31 * 86400000")
    cluster.start()
    until(lambda: verdict_or_error() == "allow", "node-1 signs verdicts")
    with cluster.client() as client:
        until(
            lambda: not client.list_verdicts(ListVerdictsRequest(agent="many"), node="node-1").verdicts,
            "the old verdicts are deleted",
        )

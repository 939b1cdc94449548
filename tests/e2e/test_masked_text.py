"""What real nodes do with a credential in a request, from the client and from plain gRPC, under protocols 3 and 4."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import grpc
import pytest
from tests.support.guides import DOCS
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import DEFAULT_RULES, WAIT_SECONDS, error_details, provisioned_cluster

from replication._util.codec import encode
from replication._util.times import host_time_ms
from replication.admin.executor.voters import ExecutorLink
from replication.api.client import AsyncClient
from replication.errors import DeadlineExceededError, InvalidArgumentError, UnavailableError, UsageError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.verify.epochs import EpochChain
from replication.v1 import voting_pb2
from replication.v1.voting_pb2_grpc import VotingServiceStub
from replication.verify import verify_certificate

pytestmark = pytest.mark.cluster

TOKEN = "ghp_" + "hunter2".ljust(36, "0")
TEXT, MASKED = "psql postgres://app:hunter2@db", "psql postgres://app:[masked:password]@db"


@pytest.fixture(scope="module")
def old_cluster(tmp_path_factory):
    options = {"nodes": 1, "approving": True, "rules": replace(DEFAULT_RULES, protocol_version=3)}
    with provisioned_cluster(tmp_path_factory.mktemp("old") / "cluster", executors=["fence-1"], **options) as cluster:
        yield cluster


def plain(cluster, method, node="node-1", caller=(Role.ADMIN, "bridge"), **fields):
    """Call a node as a program without the client library does."""
    request = getattr(voting_pb2, f"{method}Request")(**fields)
    with cluster.channel(cluster.issue(*caller), node) as channel:
        return getattr(VotingServiceStub(channel), method)(request, timeout=WAIT_SECONDS)


def test_node_masks_evidence_reasons_and_details_of_any_caller(manual_cluster, client):
    fields = {"request_id": "plain", "action": "escalate", "salt": "1" * 32, "evidence_json": json.dumps({"a": TEXT})}
    first, retry = (plain(manual_cluster, "Propose", node, **fields) for node in ("node-1", "node-2"))
    assert (retry.id, first.evidence_json) == (first.id, "")
    for node in manual_cluster.ids[:3]:
        with grpc.insecure_channel(f"unix:{client.config.sockets[node]}") as channel:
            vote = {"request_id": "v", "proposal_id": first.id, "value": "VOTE_VALUE_APPROVE", "reason": TEXT}
            manual_cluster.settle()
            VotingServiceStub(channel).CastVote(voting_pb2.CastVoteRequest(**vote), timeout=WAIT_SECONDS)
    manual_cluster.settle()
    receipt = {"request_id": "r", "proposal_id": first.id, "outcome": "EXECUTION_OUTCOME_FAILED"}
    plain(manual_cluster, "RecordExecution", detail="pwd=abc " * 128, **receipt)
    stored = client.get_proposal(first.id, node="node-1")
    assert (stored.evidence, {vote.reason for vote in stored.votes}) == ({"a": MASKED}, {MASKED})
    assert stored.receipts[0].detail == ("pwd=[masked:password] " * 128)[:1023] + "…"


def test_reports_that_differ_only_in_a_password_are_one_report(manual_cluster, client):
    def report(node, password):
        fields = {"action": "escalate", "incident": f"pwd={password}", "salt": "2" * 32}
        return plain(manual_cluster, "Propose", node, evidence_json=json.dumps({"password": password}), **fields).id

    own = client.propose("escalate", "", {"password": "hunter4"}, incident="pwd=hunter4", salt="2" * 32)
    assert report("node-1", "hunter2") == report("node-2", "hunter3") == own.id


def test_client_and_node_agree_on_the_masks(approving_cluster):
    evidence = {"name": "db", "key": "password", "value": "hunter2", "pin": 1234.0, TOKEN: 1e20}
    with approving_cluster.client() as client:
        proposal = client.propose("escalate", "", evidence, wait_for_decision=True)
    assert proposal.verified
    assert "hunter2" not in json.dumps(proposal.evidence)


def test_evidence_that_its_masks_make_too_large_is_refused(manual_cluster, client):
    evidence = {"text": "pwd=abc " * 8000}
    with pytest.raises(UsageError, match="once masks replace"):
        client.propose("escalate", "", evidence)
    with pytest.raises(grpc.RpcError, match="once masks replace") as refusal:
        plain(manual_cluster, "Propose", request_id="large", action="escalate", evidence_json=json.dumps(evidence))
    assert "INVALID_EVIDENCE" in error_details(refusal.value)


def test_name_with_a_credential_is_refused_without_being_quoted(client):
    ends_ms = host_time_ms() + 60_000
    for call in (
        lambda: client.propose("quarantine", TOKEN),
        lambda: client.propose("escalate", TEXT),
        lambda: client.propose("escalate", request_id=TOKEN),
        lambda: client.propose("restrict", "a", deny=[TOKEN]),
        lambda: client.vote("prop-0001", "approve", request_id=TOKEN, node="node-1"),
        lambda: client.propose_grant(Grant("a", "login", "password", '"hunter2"', ends_ms)),
        lambda: client.propose_grant(Grant("a", "query", "url", json.dumps(TEXT), ends_ms)),
        lambda: client.propose_grant(Grant("a", TOKEN, "to", "1", ends_ms)),
    ):
        with pytest.raises(InvalidArgumentError, match="contains a credential") as refusal:
            call()
        assert "hunter2" not in str(refusal.value)
    for call in lambda: client.propose("restrict", "a", deny=[TEXT]), lambda: client.propose(TEXT):
        with pytest.raises((InvalidArgumentError, UsageError), match=r"app:\[masked:password\]"):
            call()
    assert client.propose("restrict", "a", deny=["secrets:list", "get_password"]).restriction


def test_agent_with_a_credential_as_its_name_can_be_stopped_and_released(approving_cluster):
    with approving_cluster.client() as client:
        assert client.propose("quarantine", "a/pwd=abc", literal=True, wait_for_decision=True).approved
        assert client.propose("release", "a/pwd=abc", wait_for_decision=True).approved


def test_signed_text_with_a_credential_is_refused_and_delays_no_other_record(approving_cluster):
    cluster = approving_cluster
    proposal = cluster.decide("b", "escalate")
    with pytest.raises(InvalidArgumentError, match="credential in its signed text"):
        cluster.report_execution(proposal, "failed", TEXT)
    key = SigningKey.load(cluster.directory / "executors" / "fence-1" / "signing.pem")
    with cluster.client() as client:
        with pytest.raises(InvalidArgumentError, match="credential in its signed text"):
            client.submit_statement(
                encode(Phone(cluster.genesis.cluster, "bob").approval(proposal.digest, reason=TEXT))
            )
        start = cluster.genesis.cluster, client.voters().epoch, proposal.digest, "failed"
        signed = (Signed.by("fence-1", key, Receipt(*start, text, host_time_ms())) for text in (TEXT, MASKED))
    progress = plain(cluster, "ReportProgress", caller=(Role.EXECUTOR, "fence-1"), records=map(encode, signed))
    assert progress.reasons == ["INVALID_ARGUMENT", ""]
    options = "--node-dir", str(cluster.directory / "executors" / "fence-1"), "--outcome", "succeeded", "--yes"
    result = cluster.acp("proposal", "receipt", proposal.id, *options, "--detail", TEXT, "--json")
    assert [receipt["detail"] for receipt in result.json["receipts"]] == [MASKED, MASKED]


def test_retry_with_the_id_in_an_error_is_the_same_request_at_another_node(make_cluster):
    cluster = make_cluster()
    cluster.kill("node-3", "node-4")
    with cluster.client() as client:
        options = {}
        for node in "node-1", "node-2":
            with pytest.raises((DeadlineExceededError, UnavailableError)) as failure:
                client.propose("escalate", "", {"a": 1}, node=node, timeout_seconds=0.5, **options)
            options["request_id"] = failure.value.metadata["request_id"]
        cluster.start()
        client.propose("escalate", "", {"a": 1}, timeout_seconds=WAIT_SECONDS, **options)
        cluster.settle()
        [proposal] = client.list_proposals()
        assert proposal.request_id != options["request_id"]


def test_under_protocol_3_the_client_masks_and_the_guide_finds_what_others_have_stored(old_cluster):
    def found(lines):
        program = (DOCS / "cluster/audit.md").read_text().partition("# find_credentials.py\n")[2].partition("```")[0]
        done = subprocess.run([sys.executable, "-c", program], input=lines, capture_output=True, text=True, check=True)
        return done.stdout.splitlines()

    with old_cluster.client() as client:
        assert client.propose("escalate", "", {"a": TEXT}, wait_for_decision=True).evidence == {"a": MASKED}
        assert found(old_cluster.acp("audit", "export").out) == []
        fields = {"request_id": "old", "action": "escalate", "wait_for_decision": True}
        stored = client.get_proposal(plain(old_cluster, "Propose", evidence_json=json.dumps({"a": TEXT}), **fields).id)
    assert stored.evidence == {"a": TEXT}
    [receipt] = old_cluster.report_execution(stored, detail=TEXT).receipts
    old_cluster.verify()
    assert found(old_cluster.acp("audit", "export").out) == [f"the evidence of {stored.id}", f"entry {receipt.entry}"]
    calls = [{"code": {"$secret": "ab" * 32}}, {"code": {"$secret": f"[masked:credential:{'a' * 16}]"}}, {"a": TEXT}]
    lines = "\n".join(json.dumps({"request": index, "arguments": call}) for index, call in enumerate(calls))
    assert found(lines) == ["the call 0", "the call 2"]


def test_executor_passes_on_no_evidence_that_was_stored_with_a_credential(old_cluster):
    fields = {"request_id": "sent-on", "action": "escalate", "wait_for_decision": True}
    stored = plain(old_cluster, "Propose", evidence_json=json.dumps({"a": TEXT}), **fields)

    async def fetch():
        async with AsyncClient.from_directory(old_cluster.directory) as client:
            link = ExecutorLink(client, "fence-1", None, SimpleNamespace(known=EpochChain(old_cluster.genesis)))
            link._voters = lambda: ["node-1"]
            action = SimpleNamespace(proposal_id=stored.id, proposal=stored.digest, time_ms=0, sequence=0)
            return await link.fetch_request(action)

    request = asyncio.run(fetch())
    assert request.evidence == {"a": MASKED}
    assert "hunter2" not in request.certificate
    assert verify_certificate(request.certificate, old_cluster.genesis).authorizes

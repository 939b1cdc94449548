"""The clients against fake nodes over mutual TLS: routing, retries, failover and errors."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from tests.integration.cli.fake_cluster import HEAD, FakeCluster, entry
from tests.support.client_config import with_credentials
from tests.support.protocol.bad_names import BAD_ACTIONS, BAD_TARGETS

from replication.admin.enrollment.provision import provision_cluster
from replication.api.client import AsyncClient, Client, ClientConfig, Endpoint, call_id, resolve, transport
from replication.api.client.config import from_files
from replication.api.client.transport import Transport
from replication.api.messages.audit import EntryInfo
from replication.api.messages.voting import GetProposalRequest, GetSummaryRequest, ProposalInfo
from replication.errors import (
    ConflictError,
    DeadlineExceededError,
    NotFoundError,
    PermissionDeniedError,
    ResponseError,
    TlsHandshakeError,
    UnavailableError,
    UndecidedError,
    UnknownNodeError,
    UsageError,
    VerificationError,
)
from replication.protocol.errors import CertificateForeignError
from replication.protocol.schema.genesis import Genesis
from replication.verify import EpochChain


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a cluster directory that the module shares, so that keys and certificates are generated once."""
    return tmp_path_factory.mktemp("fake") / "cluster"


@pytest.fixture
def fake(directory: Path) -> Iterator[FakeCluster]:
    with FakeCluster(directory) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _disable_hedging(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable hedged reads, which a busy machine would otherwise trigger."""
    monkeypatch.setattr(transport, "HEDGE_SECONDS", 60.0)


@pytest.fixture
def client(fake: FakeCluster) -> Iterator[Client]:
    with Client(ClientConfig.from_directory(fake.directory), rounds=2) as opened:
        yield opened


def called_nodes(fake: FakeCluster, method: str) -> list[str]:
    """Return the nodes that received calls to an RPC method, in order."""
    return [node for name, node in fake.calls if name == method]


def test_client_has_same_public_methods_as_async_client() -> None:
    public = {name for name in dir(AsyncClient) if not name.startswith("_")}
    assert public == {name for name in dir(Client) if not name.startswith("_")}


def test_client_proposes_votes_closes_and_records_execution(fake: FakeCluster, client: Client) -> None:
    proposal = client.propose("escalate", "agent-1", {"n": 1}, window_ms=0, expiry_ms=5)
    assert (proposal.id, proposal.closes_ms, proposal.expires_ms) == ("prop-0001", 0, 5)
    assert client.propose("escalate").closes_ms == 7, "an omitted window uses the cluster's default"
    cast_vote = client.vote(proposal.id, "reject", "because", node="node-3").vote_of("node-3")
    assert cast_vote is not None
    assert cast_vote.reason == "because"
    assert client.close_proposal(proposal.id).decision == "no_quorum"
    assert client.record_execution(proposal.id, "partial", "half").receipts[0].outcome == "partial"
    assert [vote.vote.value for vote in client.history("node-3")] == ["reject"]
    assert all(deadline is not None and deadline < 11 for deadline in fake.state.deadlines)


def test_client_read_methods_return_typed_responses(client: Client) -> None:
    client.propose("escalate", wait_for_decision=True)
    assert client.get_proposal("prop-0001").approved
    assert client.summary().bft_quorum == 3
    assert client.blocs(0.5).blocs[0].voter_ids == ("node-1", "node-2")
    assert client.agreement().rows[0].rates[1] == 0.5
    assert client.audit_head().audit_head == HEAD
    assert client.verify_chain().valid
    assert list(client.export_chain(node="node-1")) == ['{"type":"export"}', '{"type":"block"}', '{"type":"end"}']
    assert [entry.sequence for entry in client.audit_entries(2, 3).items] == [2, 3, 4]
    assert client.audit_entries(7).items == ()
    assert client.status(node="node-2").node_id == "node-2"
    assert sorted(client.survey()) == ["node-1", "node-2", "node-3", "node-4"]


@pytest.mark.slow
def test_hanging_node_does_not_distort_measured_clock_skew_of_other_nodes(fake: FakeCluster, client: Client) -> None:
    """A hanging node prolongs the survey, but must not distort the skew of the other nodes."""
    fake.state.hanging.add("node-4")
    fake.state.clock_offsets_ms = {"node-2": -61_000, "node-3": 61_000}
    statuses = client.survey(timeout_seconds=3.0)
    assert sorted(statuses) == ["node-1", "node-2", "node-3"]
    assert statuses["node-1"].clock_skew_ms == 0
    assert -61_000 <= statuses["node-2"].clock_skew_ms < -57_000
    assert 57_000 < statuses["node-3"].clock_skew_ms <= 61_000


def test_list_proposals_fetches_all_pages(fake: FakeCluster, client: Client) -> None:
    for _ in range(5):
        client.propose("escalate")
    assert [item.id for item in client.list_proposals(page_size=2)] == [f"prop-000{n}" for n in range(1, 6)]
    assert list(client.list_proposals("decided")) == []


def test_watch_resumes_after_stream_failure_without_gaps(fake: FakeCluster, client: Client) -> None:
    entries = client.watch(2, node="node-1")
    assert [next(entries).sequence for _ in range(7)] == [2, 3, 4, 5, 6, 7, 8]
    entries.close()  # type: ignore[attr-defined]  # The iterator is a generator.
    assert len(called_nodes(fake, "Watch")) == 3


def test_blocking_watch_is_interrupted_by_sigint(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    is_waiting = threading.Event()

    async def stream(*_: object) -> AsyncIterator[EntryInfo]:
        try:
            is_waiting.set()
            await asyncio.Event().wait()
        finally:
            for _turn in range(10):  # Canceling a real call takes several loop iterations.
                await asyncio.sleep(0)
        yield entry(0)

    def interrupt() -> None:
        is_waiting.wait()
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    monkeypatch.setattr(Transport, "stream", stream)
    # A test run that a script starts in the background inherits an ignored SIGINT.
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt):
            next(client.watch(7))
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def test_client_keeps_using_new_node_after_failover(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("Propose", grpc.StatusCode.UNAVAILABLE, reason="SHUTTING_DOWN", node="node-1")
    assert client.propose("escalate").proposer_id == "node-2"
    client.call(GetSummaryRequest())
    assert called_nodes(fake, "Propose") == ["node-1", "node-2"]
    assert called_nodes(fake, "GetSummary") == ["node-2"], "the node that responded is tried first afterward"


def test_call_that_a_stopping_node_cancels_goes_to_another_node(fake, client):
    """A gRPC server that stops cancels the calls that it has received but not begun."""
    fake.fail_next("Propose", grpc.StatusCode.CANCELLED, node="node-1")
    assert client.propose("escalate").proposer_id == "node-2"


def test_read_from_named_node_does_not_change_preferred_node(fake: FakeCluster, client: Client) -> None:
    client.summary(node="node-3")
    client.survey()
    client.call(GetSummaryRequest())
    assert called_nodes(fake, "GetSummary") == ["node-3", "node-1"]


def test_read_after_write_goes_to_node_that_accepted_the_write(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate", node="node-3")
    client.call(GetSummaryRequest())
    client.vote("prop-0001", "approve", node="node-2")
    client.call(GetSummaryRequest())
    assert called_nodes(fake, "GetSummary") == ["node-3", "node-2"]


def test_client_sends_next_read_to_another_node_after_a_timeout(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("GetSummary", grpc.StatusCode.DEADLINE_EXCEEDED)
    with pytest.raises(DeadlineExceededError):
        client.call(GetSummaryRequest())
    client.call(GetSummaryRequest())
    assert called_nodes(fake, "GetSummary") == ["node-1", "node-2"]


def test_client_hedges_reads_but_not_writes_to_a_named_node(
    fake: FakeCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "HEDGE_SECONDS", 0.2)
    fake.state.hanging |= {"node-1", "node-2"}
    assert client.call(GetSummaryRequest(), timeout_seconds=60).bft_quorum == 3
    assert called_nodes(fake, "GetSummary")[:3] == ["node-1", "node-2", "node-3"]
    client.call(GetSummaryRequest())
    assert called_nodes(fake, "GetSummary")[-1] in ("node-3", "node-4"), "the node that responded is tried first"
    with pytest.raises(DeadlineExceededError):
        client.propose("escalate", node="node-1", timeout_seconds=0.5)
    assert called_nodes(fake, "Propose") == ["node-1"]


def test_attempt_that_finds_every_voter_taken_leaves_the_others_running(fake, client, monkeypatch):
    reply = Transport.reply

    async def recovering(*arguments):
        try:
            return await reply(*arguments)
        except UnavailableError:
            fake.state.hanging.clear()
            raise

    monkeypatch.setattr(transport, "HEDGE_SECONDS", 0.05)
    monkeypatch.setattr(Transport, "has_untried", lambda *_: True)  # As if the last voter was taken a moment later.
    monkeypatch.setattr(Transport, "reply", recovering)
    fake.state.hanging |= {"node-1", "node-2", "node-3", "node-4"}
    assert client.propose("escalate", timeout_seconds=60).action == "escalate"


@pytest.mark.parametrize("names", ["prop-0001", "", b"prop-0001", None])
def test_get_proposals_needs_a_list(client, names):
    with pytest.raises(UsageError, match="must be a list"):
        client.get_proposals(names)


def test_read_waits_for_slow_node_when_other_nodes_return_not_found(
    fake: FakeCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "HEDGE_SECONDS", 0.05)
    fake.add_call("prop-0001")
    fake.state.hanging.add("node-1")
    fake.fail_next("GetProposal", grpc.StatusCode.NOT_FOUND, times=3)

    def recover() -> None:
        while fake.state.failures["GetProposal"]:
            time.sleep(0.01)
        fake.state.hanging.clear()

    recovery = threading.Thread(target=recover)
    recovery.start()
    assert client.call(GetProposalRequest("prop-0001"), timeout_seconds=60).id == "prop-0001"
    recovery.join()


def test_read_skips_stopped_nodes(fake: FakeCluster, client: Client) -> None:
    fake.stop("node-1")
    fake.stop("node-2")
    assert client.call(GetSummaryRequest()).bft_quorum == 3
    assert called_nodes(fake, "GetSummary") == ["node-3"]


def test_propose_with_same_request_id_creates_one_proposal(fake: FakeCluster, client: Client) -> None:
    first = client.propose("escalate", request_id="mine")
    assert client.propose("escalate", request_id="mine").id == first.id
    assert len(fake.state.proposals) == 1


def test_vote_never_fails_over_to_another_node(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate")
    fake.stop("node-1")
    with pytest.raises(UnavailableError, match="node-1"):
        client.vote("prop-0001", "approve", node="node-1")
    assert called_nodes(fake, "CastVote") == []
    fake.fail_next("CastVote", grpc.StatusCode.UNAVAILABLE, node="node-2")
    assert client.vote("prop-0001", "approve", node="node-2").vote_of("node-2")
    assert called_nodes(fake, "CastVote") == ["node-2", "node-2"]


def test_vote_with_several_endpoints_requires_explicit_node(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate")
    with pytest.raises(UsageError, match="should vote: node-1, node-2, node-3, node-4"):
        client.vote("prop-0001", "approve")
    assert called_nodes(fake, "CastVote") == []
    with Client(client.config.only("node-3")) as own:
        assert own.vote("prop-0001", "approve").vote_of("node-3")


def test_close_proposal_is_sent_to_proposer(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate", node="node-3")
    client.close_proposal("prop-0001")
    assert called_nodes(fake, "CloseProposal") == ["node-3"]


def test_record_execution_retries_at_same_node(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate", wait_for_decision=True)
    fake.fail_next("RecordExecution", grpc.StatusCode.UNAVAILABLE, reason="BUSY")
    assert client.record_execution("prop-0001", "succeeded", "by hand").receipts[0].executor_id == "node-1"
    assert called_nodes(fake, "RecordExecution") == ["node-1", "node-1"]


def test_record_execution_skips_node_known_to_be_down(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate", wait_for_decision=True)
    fake.stop("node-1")
    client.summary()  # Detect the outage with a read, so that the receipt is not sent on a dead connection.
    assert client.record_execution("prop-0001", "succeeded", "by hand").receipts[0].executor_id == "node-2"


def test_client_does_not_retry_rejected_requests(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("CastVote", grpc.StatusCode.PERMISSION_DENIED, reason="ROLE_NOT_ALLOWED", message="viewer")
    with pytest.raises(PermissionDeniedError, match="viewer") as denied:
        client.vote("prop-0001", "approve", node="node-1")
    assert denied.value.reason == "ROLE_NOT_ALLOWED"
    with pytest.raises(NotFoundError) as missing:
        client.get_proposal("prop-0001")
    assert missing.value.reason == "PROPOSAL_UNKNOWN"
    client.propose("escalate")
    client.vote("prop-0001", "approve", node="node-1")
    with pytest.raises(ConflictError, match="voted already"):
        client.vote("prop-0001", "approve", node="node-1")


def test_call_with_all_nodes_down_raises_error_naming_every_node(fake: FakeCluster, client: Client) -> None:
    for node in list(fake.servers):
        fake.stop(node)
    with pytest.raises(UnavailableError) as failure:
        client.summary()
    for voter in fake.genesis.epoch.voters:
        assert f"{voter.id} at {voter.address}" in str(failure.value)
    assert client.survey() == {}


def test_client_with_unlimited_retries_succeeds_once_a_node_restarts(fake: FakeCluster) -> None:
    for voter in list(fake.servers):
        fake.stop(voter)
    with Client.from_directory(fake.directory) as patient:
        back = threading.Timer(0.3, fake.start, ["node-4"])
        back.start()
        assert patient.summary(timeout_seconds=60).bft_quorum == 3
        back.join()


def test_propose_timeout_reports_request_id_for_retry(fake: FakeCluster, client: Client) -> None:
    for options in ({}, {"wait_for_decision": True}, {"wait_for_decision": True, "timeout_seconds": 5}):
        fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, times=8 if options else 4)
        with pytest.raises(DeadlineExceededError, match="request ID mine") as failure:
            client.propose("escalate", request_id="mine", **options)
        assert failure.value.metadata["request_id"] == "mine"


@pytest.mark.parametrize(("seen", "expected"), [(7, "7"), (None, "0")])
def test_release_timeout_error_includes_arguments_for_safe_retry(
    fake: FakeCluster, client: Client, seen: int | None, expected: str
) -> None:
    """A retry with a newer default for `seen` would be a second release."""
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, times=4)
    with pytest.raises(DeadlineExceededError) as failure:
        client.propose("release", "agent-7", request_id="mine", seen=seen)
    assert failure.value.metadata["seen"] == expected


def test_wait_for_decision_retries_through_outages_until_voting_ends(fake: FakeCluster, client: Client) -> None:

    def propose(closes_ms: int) -> ProposalInfo:
        fake.state.closes_ms = closes_ms
        fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, times=4)  # The first call waits in vain.
        fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, after=1, times=4)
        fake.fail_next("Propose", grpc.StatusCode.UNAVAILABLE, times=20)
        return client.propose("escalate", expiry_ms=0, wait_for_decision=True)

    year_2100 = 4_102_444_800_000
    assert propose(year_2100).approved
    with pytest.raises(UndecidedError, match=r"prop-0002 .* until 1970-01-01"):
        propose(1)
    fake.state.failures.clear()
    fake.state.closes_ms = year_2100
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, times=4)
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, after=1, times=400)
    with pytest.raises(UndecidedError, match=r"prop-0003 is not decided yet\. Voting is open until 2100-01-01"):
        client.propose("escalate", expiry_ms=0, wait_for_decision=True, timeout_seconds=3)


def test_client_rejects_response_with_invalid_field(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate")
    fake.state.corrupt = True
    with pytest.raises(ResponseError, match="digest"):
        client.get_proposal("prop-0001")


@pytest.mark.parametrize("changes", [{"action": "release"}, {"target": "agent-2"}, {"evidence": {"n": 2}}, {}])
def test_propose_rejects_response_about_different_proposal(
    fake: FakeCluster, client: Client, changes: dict[str, Any]
) -> None:
    """The other proposal may already be approved. An older proposal with equal content is rejected too."""
    arguments: dict[str, Any] = {"action": "escalate", "target": "agent-1", "evidence": {"n": 1}}
    other = client.propose(**arguments | changes, request_id="older")
    fake.state.by_request["newer"] = other.id
    with pytest.raises(ResponseError, match=r"prop-0001, which differs .* request ID newer"):
        client.propose(**arguments, request_id="newer")


def test_propose_accepts_evidence_returned_in_canonical_form(client: Client) -> None:
    """Canonical JSON has one form for each number, which Python may parse as a different numeric type."""
    evidence = {"numbers": [2.0, 2.0**60, -0.0, 1e300, 1e-7]}
    assert client.propose("escalate", evidence=evidence).evidence == evidence


def test_client_rejects_response_with_wrong_proposal_id(fake: FakeCluster, client: Client) -> None:
    for _ in range(2):
        client.propose("escalate")
    fake.state.proposals["prop-0001"] = fake.state.proposals["prop-0002"]
    calls: list[Callable[[str], object]] = [
        client.get_proposal,
        lambda name: client.vote(name, "approve", node="node-1"),
        lambda name: client.close_proposal(name, node="node-1"),
        lambda name: client.record_execution(name, "failed"),
    ]
    for call in calls:
        with pytest.raises(ResponseError, match="prop-0002, which differs"):
            call("prop-0001")


def test_decision_certificate_is_verified_only_if_client_has_genesis_file(fake: FakeCluster, client: Client) -> None:
    client.propose("escalate", wait_for_decision=True)
    with pytest.raises(VerificationError):
        client.certificate("prop-0001")
    parts = fake.directory / "clients"
    config = from_files(
        endpoints=[f"node-1={fake.genesis.epoch.voters[0].address}"],
        certificate=parts / "viewer.crt",
        key=parts / "viewer.key",
        ca_certificate=fake.directory / "ca" / "ca.crt",
    )
    with Client(config) as blind:
        assert not blind.certificate("prop-0001").verified


def test_client_rejects_valid_decision_certificate_of_different_proposal(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = SimpleNamespace(proposal_id="prop-0002")
    monkeypatch.setattr("replication.api.client.async_client.verify_certificate", lambda *_: report)
    for _ in range(2):
        client.propose("escalate")
    assert client.certificate("prop-0002").report is report  # type: ignore[comparison-overlap]
    with pytest.raises(ResponseError, match="certificate of prop-0002 instead of prop-0001"):
        client.certificate("prop-0001")


def test_certificate_fetch_prefers_explicit_epoch_chain(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node can present a decision certificate signed by retired keys, so only the chosen chain is extended."""
    chains: list[EpochChain] = []

    def verify(_text: str, _genesis: Genesis, known: EpochChain) -> SimpleNamespace:
        chains.append(known)
        return SimpleNamespace(proposal_id="prop-0001")

    monkeypatch.setattr("replication.api.client.async_client.verify_certificate", verify)
    client.propose("escalate")
    assert client.config.genesis is not None
    own = EpochChain(client.config.genesis)
    client.certificate("prop-0001", known=own)
    client.certificate("prop-0001")
    client.certificate("prop-0001")
    assert chains[0] is own
    assert chains[1] is chains[2] is not own


def test_client_with_foreign_tls_certificate_fails_before_connecting(fake: FakeCluster, tmp_path: Path) -> None:
    provision_cluster(tmp_path / "other", nodes=1)
    other = tmp_path / "other" / "clients"
    config = with_credentials(fake.directory, other / "admin.crt", other / "admin.key")
    with Client(config) as client, pytest.raises(CertificateForeignError):
        client.summary()
    assert fake.calls == []


def test_client_certificate_rejected_by_node_raises_tls_handshake_error(
    fake: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The local check of the credentials is disabled, so that the node rejects the TLS certificate."""
    provision_cluster(tmp_path / "other", nodes=1)
    other = tmp_path / "other" / "clients"
    config = with_credentials(fake.directory, other / "admin.crt", other / "admin.key")
    monkeypatch.setattr(ClientConfig, "check", lambda self: None)
    with (
        Client(config, rounds=1) as client,
        pytest.raises(TlsHandshakeError, match="node rejected"),
    ):
        client.summary()


def test_node_with_wrong_voter_identity_raises_tls_handshake_error(fake: FakeCluster) -> None:
    address = fake.genesis.epoch.voters[1].address
    config = resolve(directory=fake.directory, endpoints=[f"node-1={address}"])
    with Client(config.only("node-1"), rounds=1) as client, pytest.raises(TlsHandshakeError):
        client.summary()


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), 1e9, "3"])
def test_call_with_invalid_timeout_raises_usage_error(client: Client, timeout: float) -> None:
    with pytest.raises(UsageError, match="Invalid timeout"):
        client.summary(timeout_seconds=timeout)


def test_invalid_arguments_raise_usage_error_without_calling_a_node(fake: FakeCluster, client: Client) -> None:
    with pytest.raises(UsageError, match="approve, reject or abstain"):
        client.vote("prop-0001", "maybe")
    with pytest.raises(UsageError, match="succeeded"):
        client.record_execution("prop-0001", "perhaps", "")
    with pytest.raises(UsageError, match="open"):
        list(client.list_proposals("closed"))
    with pytest.raises(UsageError, match="window_ms"):
        client.propose("escalate", window_ms=-1)
    with pytest.raises(UsageError, match="JSON"):
        client.propose("escalate", evidence={"x": float("nan")})
    with pytest.raises(UsageError, match="JSON"):
        client.propose("escalate", evidence={"x": object()})
    for action in BAD_ACTIONS:
        with pytest.raises(UsageError, match="action must be"):
            client.propose(action)
    for target in (*BAD_TARGETS, "\ud800"):
        with pytest.raises(UsageError, match="target must be"):
            client.propose("escalate", target)
    with pytest.raises(UsageError, match="UTF-8"):
        client.vote("prop-0001", "approve", "\ud800", node="node-1")
    with pytest.raises(UsageError, match="threshold"):
        client.blocs(0)
    with pytest.raises(UsageError, match="page"):
        client.audit_entries(0, 501)
    assert fake.calls == []


def test_client_queries_all_nodes_before_reporting_unknown_voter(fake: FakeCluster, client: Client) -> None:
    """The voter may have joined recently, unless voter discovery is disabled."""
    with pytest.raises(UnknownNodeError, match="'node-9'"):
        client.summary(node="node-9")
    assert sorted(fake.calls) == [("ListEpochs", f"node-{number}") for number in range(1, 5)]
    fake.calls.clear()
    narrow = ClientConfig.from_directory(fake.directory).only("node-1")
    with Client(narrow) as alone, pytest.raises(UnknownNodeError):
        alone.summary(node="node-2")
    assert fake.calls == []


def test_client_can_be_shared_by_threads(fake: FakeCluster, client: Client) -> None:
    threads = [threading.Thread(target=client.propose, args=("escalate",)) for _ in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(fake.state.proposals) == 12


def test_closed_client_raises_usage_error(fake: FakeCluster) -> None:
    client = Client.from_directory(fake.directory)
    client.close()
    client.close()
    with pytest.raises(UsageError, match="closed"):
        client.summary()


FORKING = """
import multiprocessing, sys
from replication import Client
from replication.errors import UsageError

def call(client):
    try:
        print(client.summary().bft_quorum)
    except UsageError as error:
        print("spawn" in str(error))

def call_with_new_client():
    with Client.from_directory(sys.argv[1]) as client:
        call(client)

def in_fork(target, *arguments):
    child = multiprocessing.get_context("fork").Process(target=target, args=arguments)
    child.start()
    child.join(30)
    child.kill()

with Client.from_directory(sys.argv[1]) as client:
    in_fork(call, client)
    in_fork(call_with_new_client)
    call(client)
    in_fork(call, client)
    in_fork(call_with_new_client)
"""


def test_client_in_forked_process_raises_usage_error_instead_of_hanging(fake: FakeCluster) -> None:
    """A new client works in the child process only if no connection was opened before the fork."""
    command = [sys.executable, "-uc", FORKING, str(fake.directory)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout.split() == ["True", "3", "3", "True", "True"], result.stderr


def test_async_client_handles_concurrent_proposals(fake: FakeCluster) -> None:
    async def work() -> list[str]:
        async with AsyncClient.from_directory(fake.directory) as client:
            await asyncio.gather(*(client.propose("escalate") for _ in range(3)))
            return [item.id async for item in client.list_proposals()]

    assert asyncio.run(work()) == ["prop-0001", "prop-0002", "prop-0003"]


def test_endpoint_str_shows_voter_and_address() -> None:
    assert str(Endpoint("h:1", "a")) == "a at h:1"


def test_client_raises_earlier_node_error_when_its_retry_times_out(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("Propose", grpc.StatusCode.UNAVAILABLE, reason="NO_QUORUM_OF_NODES", message="too few")
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED)
    with pytest.raises(UnavailableError, match="too few") as failure:
        client.propose("escalate", request_id="mine", node="node-2")
    assert failure.value.reason == "NO_QUORUM_OF_NODES"


def test_remote_error_includes_call_id(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("GetProposal", grpc.StatusCode.NOT_FOUND, reason="UNKNOWN_PROPOSAL")
    with pytest.raises(NotFoundError) as caught:
        client.get_proposal("prop-0001")
    assert caught.value.call_id == fake.state.call_ids[-1]
    assert f"call={fake.state.call_ids[-1]}" in caught.value.__notes__[0]


def test_explicit_call_id_is_sent_on_every_retry_and_stream(fake: FakeCluster, client: Client) -> None:
    for node in ("node-1", "node-2"):
        fake.fail_next("GetSummary", grpc.StatusCode.UNAVAILABLE, reason="SHUTTING_DOWN", node=node)
    with call_id("web-4711"):
        client.call(GetSummaryRequest())
        list(client.export_chain(node="node-1"))
    assert fake.state.call_ids == ["web-4711"] * 4
    client.call(GetSummaryRequest())
    client.call(GetSummaryRequest())
    assert len(set(fake.state.call_ids)) == 3, "each call gets a new ID"
    with pytest.raises(UsageError, match="1 to 64"), call_id("no spaces"):
        pass

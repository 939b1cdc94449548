"""The clients against servers with mTLS: who is asked, what is retried where, and what failures look like."""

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
from tests.support.bad_names import BAD_ACTIONS, BAD_TARGETS

from replication.admin.provision import provision_cluster
from replication.api.messages import EntryInfo, ProposalInfo
from replication.client import (
    AsyncClient,
    Client,
    ClientConfig,
    Endpoint,
    UsageError,
    call_id,
    open_directory,
    resolve,
    transport,
)
from replication.client.errors import (
    ConflictError,
    ConnectionRefusedByNodeError,
    DeadlineExceededError,
    NotFoundError,
    PermissionDeniedError,
    ResponseError,
    UnavailableError,
    UndecidedError,
    UnknownNodeError,
)
from replication.client.transport import Transport
from replication.crypto.roles import CertificateForeignError
from replication.schema.genesis import Genesis
from replication.verify import EpochChain, VerificationError


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Keys and certificates are made once."""
    return tmp_path_factory.mktemp("fake") / "cluster"


@pytest.fixture
def fake(directory: Path) -> Iterator[FakeCluster]:
    with FakeCluster(directory) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine is no reason to ask others than these tests expect."""
    monkeypatch.setattr(transport, "HEDGE_SECONDS", 60.0)


@pytest.fixture
def client(fake: FakeCluster) -> Iterator[Client]:
    with Client(open_directory(fake.directory), rounds=2) as opened:
        yield opened


def asked(fake: FakeCluster, method: str) -> list[str]:
    """The nodes that got a call, in order."""
    return [node for name, node in fake.calls if name == method]


def test_every_method_has_a_blocking_twin() -> None:
    public = {name for name in dir(AsyncClient) if not name.startswith("_")}
    assert public == {name for name in dir(Client) if not name.startswith("_")}


def test_propose_vote_close_execute(fake: FakeCluster, client: Client) -> None:
    proposal = client.propose("restrict", "agent-1", {"n": 1}, window_ms=0, expiry_ms=5)
    assert (proposal.id, proposal.closes_ms, proposal.expires_ms) == ("prop-0001", 0, 5)
    assert client.propose("restrict").closes_ms == 7, "left out means the cluster's default"
    said = client.vote(proposal.id, "reject", "because", node="node-3").vote_of("node-3")
    assert said is not None
    assert said.reason == "because"
    assert client.close(proposal.id).decision == "no_quorum"
    assert client.record_execution(proposal.id, "partial", "half").receipts[0].outcome == "partial"
    assert [vote.vote.value for vote in client.history("node-3")] == ["reject"]
    assert all(deadline is not None and deadline < 11 for deadline in fake.state.deadlines)


def test_reads(client: Client) -> None:
    client.propose("restrict", wait_for_decision=True)
    assert client.get_proposal("prop-0001").approved
    assert client.summary().bft_quorum == 3
    assert client.blocs(0.5).blocs[0].voter_ids == ("node-1", "node-2")
    assert client.agreement().rows[0].rates[1] == 0.5
    assert client.audit_head().audit_head == HEAD
    assert client.verify_chain().valid
    assert list(client.export_chain()) == ['{"type":"export"}', '{"type":"block"}', '{"type":"end"}']
    assert [entry.sequence for entry in client.audit_entries(2, 3).items] == [2, 3, 4]
    assert client.audit_entries(7).items == ()
    assert client.status(node="node-2").node_id == "node-2"
    assert sorted(client.survey()) == ["node-1", "node-2", "node-3", "node-4"]


def test_clocks_are_compared_around_each_answer(fake: FakeCluster, client: Client) -> None:
    """A node that hangs makes a survey last, and nobody's clock wrong."""
    fake.state.hanging.add("node-4")
    fake.state.clock_offsets_ms = {"node-2": -61_000, "node-3": 61_000}
    answers = client.survey(timeout_seconds=3.0)
    assert sorted(answers) == ["node-1", "node-2", "node-3"]
    assert answers["node-1"].clock_skew_ms == 0
    assert -61_000 <= answers["node-2"].clock_skew_ms < -57_000
    assert 57_000 < answers["node-3"].clock_skew_ms <= 61_000


def test_listings_are_paged(fake: FakeCluster, client: Client) -> None:
    for _ in range(5):
        client.propose("restrict")
    assert [item.id for item in client.list_proposals(page_size=2)] == [f"prop-000{n}" for n in range(1, 6)]
    assert len(asked(fake, "ListProposals")) == 3
    assert list(client.list_proposals("decided")) == []


def test_watch_goes_on_at_the_next_node(fake: FakeCluster, client: Client) -> None:
    entries = client.watch(2)
    assert [next(entries).sequence for _ in range(7)] == [2, 3, 4, 5, 6, 7, 8]
    entries.close()  # type: ignore[attr-defined]  # it is a generator
    assert len(asked(fake, "Watch")) == 3


def test_who_waits_for_the_next_entry_can_be_interrupted(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    is_waiting = threading.Event()

    async def stream(*_: object) -> AsyncIterator[EntryInfo]:
        try:
            is_waiting.set()
            await asyncio.Event().wait()
        finally:
            for _turn in range(10):  # a call does not end at once
                await asyncio.sleep(0)
        yield entry(0)

    def interrupt() -> None:
        is_waiting.wait()
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    monkeypatch.setattr(Transport, "stream", stream)
    threading.Thread(target=interrupt).start()
    with pytest.raises(KeyboardInterrupt):
        next(client.watch())


def test_reads_and_proposals_move_on_to_the_next_node(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("Propose", grpc.StatusCode.UNAVAILABLE, reason="SHUTTING_DOWN", node="node-1")
    assert client.propose("restrict").proposer_id == "node-2"
    client.get_proposal("prop-0001")
    assert asked(fake, "Propose") == ["node-1", "node-2"]
    assert asked(fake, "GetProposal") == ["node-2"], "the node that answered is asked first from then on"


def test_asking_one_voter_changes_nothing_for_the_next_calls(fake: FakeCluster, client: Client) -> None:
    client.summary(node="node-3")
    client.survey()
    client.summary()
    assert asked(fake, "GetSummary") == ["node-3", "node-1"]


def test_what_was_written_is_read_where_it_was_written(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict", node="node-3")
    client.summary()
    client.vote("prop-0001", "approve", node="node-2")
    client.summary()
    assert asked(fake, "GetSummary") == ["node-3", "node-2"]


def test_a_node_that_hangs_is_not_asked_again_at_once(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("GetSummary", grpc.StatusCode.DEADLINE_EXCEEDED)
    with pytest.raises(DeadlineExceededError):
        client.summary()
    client.summary()
    assert asked(fake, "GetSummary") == ["node-1", "node-2"]


def test_a_silent_node_is_not_waited_for_where_another_can_answer(
    fake: FakeCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "HEDGE_SECONDS", 0.2)
    fake.state.hanging |= {"node-1", "node-2"}
    assert client.summary(timeout_seconds=60).bft_quorum == 3
    assert asked(fake, "GetSummary")[:3] == ["node-1", "node-2", "node-3"]
    client.summary()
    assert asked(fake, "GetSummary")[-1] in ("node-3", "node-4"), "who has answered is asked first"
    with pytest.raises(DeadlineExceededError):
        client.propose("restrict", node="node-1", timeout_seconds=0.5)
    assert asked(fake, "Propose") == ["node-1"], "nothing is written at two at once"


def test_what_others_do_not_know_yet_a_slow_node_may_know(
    fake: FakeCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "HEDGE_SECONDS", 0.05)
    client.propose("restrict", node="node-1")
    fake.state.hanging.add("node-1")
    fake.fail_next("GetProposal", grpc.StatusCode.NOT_FOUND, times=3)

    def recover() -> None:
        while fake.state.failures["GetProposal"]:
            time.sleep(0.01)
        fake.state.hanging.clear()

    recovery = threading.Thread(target=recover)
    recovery.start()
    assert client.get_proposal("prop-0001", timeout_seconds=60).id == "prop-0001"
    recovery.join()


def test_a_dead_node_is_left_for_the_next_one(fake: FakeCluster, client: Client) -> None:
    fake.stop("node-1")
    fake.stop("node-2")
    assert client.summary().bft_quorum == 3
    assert asked(fake, "GetSummary") == ["node-3"]


def test_a_retry_carries_the_same_request_id(fake: FakeCluster, client: Client) -> None:
    first = client.propose("restrict", request_id="mine")
    assert client.propose("restrict", request_id="mine").id == first.id
    assert len(fake.state.proposals) == 1


def test_a_vote_never_moves_to_another_node(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict")
    fake.stop("node-1")
    with pytest.raises(UnavailableError, match="node-1"):
        client.vote("prop-0001", "approve", node="node-1")
    assert asked(fake, "CastVote") == []
    fake.fail_next("CastVote", grpc.StatusCode.UNAVAILABLE, node="node-2")
    assert client.vote("prop-0001", "approve", node="node-2").vote_of("node-2")
    assert asked(fake, "CastVote") == ["node-2", "node-2"]


def test_nobody_votes_for_another_by_accident(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict")
    with pytest.raises(UsageError, match="could be that of node-1, node-2, node-3, node-4"):
        client.vote("prop-0001", "approve")
    assert asked(fake, "CastVote") == []
    with Client(client.handle.only("node-3")) as own:
        assert own.vote("prop-0001", "approve").vote_of("node-3")


def test_a_close_goes_to_the_proposer(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict", node="node-3")
    client.close("prop-0001")
    assert asked(fake, "CloseProposal") == ["node-3"]


def test_a_receipt_stays_with_the_node_that_may_have_it(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict", wait_for_decision=True)
    fake.fail_next("RecordExecution", grpc.StatusCode.UNAVAILABLE, reason="BUSY")
    assert client.record_execution("prop-0001", "succeeded", "by hand").receipts[0].executor_id == "node-1"
    assert asked(fake, "RecordExecution") == ["node-1", "node-1"]


def test_a_receipt_moves_on_when_nothing_was_sent(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict", wait_for_decision=True)
    fake.stop("node-1")
    client.summary()  # a read finds out first; else the receipt might go out on a connection that is gone
    assert client.record_execution("prop-0001", "succeeded", "by hand").receipts[0].executor_id == "node-2"


def test_answers_of_nodes_that_are_errors_are_not_retried(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("CastVote", grpc.StatusCode.PERMISSION_DENIED, reason="ROLE_NOT_ALLOWED", message="viewer")
    with pytest.raises(PermissionDeniedError, match="viewer") as denied:
        client.vote("prop-0001", "approve", node="node-1")
    assert denied.value.reason == "ROLE_NOT_ALLOWED"
    with pytest.raises(NotFoundError) as missing:
        client.get_proposal("prop-0001")
    assert missing.value.reason == "PROPOSAL_UNKNOWN"
    client.propose("restrict")
    client.vote("prop-0001", "approve", node="node-1")
    with pytest.raises(ConflictError, match="voted already"):
        client.vote("prop-0001", "approve", node="node-1")


def test_with_no_node_at_all_every_one_is_named(fake: FakeCluster, client: Client) -> None:
    for node in list(fake.servers):
        fake.stop(node)
    with pytest.raises(UnavailableError) as failure:
        client.summary()
    for voter in fake.genesis.epoch.voters:
        assert f"{voter.id} at {voter.address}" in str(failure.value)
    assert client.survey() == {}


def test_without_a_round_limit_a_client_waits_for_nodes_to_come_back(fake: FakeCluster) -> None:
    for voter in list(fake.servers):
        fake.stop(voter)
    with Client(open_directory(fake.directory)) as patient:
        back = threading.Timer(0.3, fake.start, ["node-4"])
        back.start()
        assert patient.summary(timeout_seconds=60).bft_quorum == 3
        back.join()


def test_a_write_without_an_answer_says_how_to_find_out(fake: FakeCluster, client: Client) -> None:
    waits: list[tuple[int, dict[str, Any]]] = [
        (1, {}),
        (1, {"wait_for_decision": True}),
        (2, {"wait_for_decision": True, "timeout_seconds": 5}),  # it asks once more what became of it
    ]
    for times, how in waits:
        fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, times=times)
        with pytest.raises(DeadlineExceededError, match="request id mine") as failure:
            client.propose("restrict", request_id="mine", **how)
        assert failure.value.metadata["request_id"] == "mine"


@pytest.mark.parametrize(("seen", "expected"), [(7, "7"), (None, "0")])
def test_release_without_an_answer_reports_the_seen_to_repeat(
    fake: FakeCluster, client: Client, seen: int | None, expected: str
) -> None:
    """A repetition with a newer default would be a second release."""
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED)
    with pytest.raises(DeadlineExceededError) as failure:
        client.propose("release", "agent-7", request_id="mine", seen=seen)
    assert failure.value.metadata["seen"] == expected


def test_waiting_for_a_decision_lasts_as_long_as_the_vote(fake: FakeCluster, client: Client) -> None:
    """Also while no node can be reached."""

    def propose(closes_ms: int) -> ProposalInfo:
        fake.state.closes_ms = closes_ms
        fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED, after=1)
        fake.fail_next("Propose", grpc.StatusCode.UNAVAILABLE, times=20)
        return client.propose("restrict", expiry_ms=0, wait_for_decision=True)

    year_2100 = 4_102_444_800_000
    assert propose(year_2100).approved
    with pytest.raises(UndecidedError, match=r"prop-0002 .* until 1970-01-01"):
        propose(1)
    fake.state.failures.clear()
    fake.state.closes_ms = year_2100
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED)
    with pytest.raises(UndecidedError, match=r"prop-0003 is not decided yet\. Its vote is open until 2100-01-01"):
        client.propose("restrict", expiry_ms=0, wait_for_decision=True, timeout_seconds=5)


def test_an_answer_that_is_not_right_is_refused(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict")
    fake.state.corrupt = True
    with pytest.raises(ResponseError, match="digest"):
        client.get_proposal("prop-0001")


@pytest.mark.parametrize("changes", [{"action": "release"}, {"target": "agent-2"}, {"evidence": {"n": 2}}, {}])
def test_a_proposal_is_not_answered_with_another(fake: FakeCluster, client: Client, changes: dict[str, Any]) -> None:
    """Which may be approved already. Not even with an older one of the same: that one was voted on long ago."""
    wish: dict[str, Any] = {"action": "restrict", "target": "agent-1", "evidence": {"n": 1}}
    other = client.propose(**wish | changes, request_id="older")
    fake.state.by_request["newer"] = other.id
    with pytest.raises(ResponseError, match=r"prop-0001, which is not what was proposed\. .* request id newer"):
        client.propose(**wish, request_id="newer")


def test_evidence_that_comes_back_as_the_record_has_it_is_the_same(client: Client) -> None:
    """It has one form for a number, which Python may read as one of another type."""
    evidence = {"numbers": [2.0, 2.0**60, -0.0, 1e300, 1e-7]}
    assert client.propose("restrict", evidence=evidence).evidence == evidence


def test_an_answer_about_another_proposal_is_none(fake: FakeCluster, client: Client) -> None:
    for _ in range(2):
        client.propose("restrict")
    fake.state.proposals["prop-0001"] = fake.state.proposals["prop-0002"]
    questions: list[Callable[[str], object]] = [
        client.get_proposal,
        lambda name: client.vote(name, "approve", node="node-1"),
        lambda name: client.close(name, node="node-1"),
        lambda name: client.record_execution(name, "failed"),
    ]
    for ask in questions:
        with pytest.raises(ResponseError, match="answered with prop-0002, not prop-0001"):
            ask("prop-0001")


def test_a_certificate_is_verified_when_the_genesis_is_known(fake: FakeCluster, client: Client) -> None:
    client.propose("restrict", wait_for_decision=True)
    with pytest.raises(VerificationError):
        client.certificate("prop-0001")
    parts = fake.directory / "clients"
    handle = resolve(
        endpoints=[f"node-1={fake.genesis.epoch.voters[0].address}"],
        certificate=parts / "viewer.crt",
        key=parts / "viewer.key",
        authority=fake.directory / "ca" / "ca.crt",
    )
    with Client(handle) as blind:
        assert not blind.certificate("prop-0001").verified


def test_the_certificate_of_another_decision_is_refused(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """It verifies, so a node has it from the record; but it is not what was asked for."""
    proven = SimpleNamespace(proposal_id="prop-0002")
    monkeypatch.setattr("replication.client.async_client.verify_certificate", lambda *_: proven)
    for _ in range(2):
        client.propose("restrict")
    assert client.certificate("prop-0002").report is proven  # type: ignore[comparison-overlap]
    with pytest.raises(ResponseError, match="certificate of prop-0002, not prop-0001"):
        client.certificate("prop-0001")


def test_who_has_its_own_opinion_of_epochs_is_not_misled(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """One node can show a certificate that replaced keys have signed. What it proves goes no further than asked."""
    taught: list[EpochChain] = []

    def verify(_text: str, _genesis: Genesis, known: EpochChain) -> SimpleNamespace:
        taught.append(known)
        return SimpleNamespace(proposal_id="prop-0001")

    monkeypatch.setattr("replication.client.async_client.verify_certificate", verify)
    client.propose("restrict")
    assert client.handle.genesis is not None
    own = EpochChain(client.handle.genesis)
    client.certificate("prop-0001", known=own)
    client.certificate("prop-0001")
    client.certificate("prop-0001")
    assert taught[0] is own
    assert taught[1] is taught[2] is not own


def test_a_foreign_certificate_is_explained_before_dialling(fake: FakeCluster, tmp_path: Path) -> None:
    provision_cluster(tmp_path / "other", nodes=1)
    other = tmp_path / "other" / "clients"
    handle = resolve(directory=fake.directory, certificate=other / "admin.crt", key=other / "admin.key")
    with Client(handle) as client, pytest.raises(CertificateForeignError):
        client.summary()
    assert fake.calls == []


def test_a_node_that_refuses_our_certificate_is_explained(
    fake: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As `test_a_foreign_certificate_is_explained_before_dialling`, but found by the node."""
    provision_cluster(tmp_path / "other", nodes=1)
    other = tmp_path / "other" / "clients"
    handle = resolve(directory=fake.directory, certificate=other / "admin.crt", key=other / "admin.key")
    monkeypatch.setattr(ClientConfig, "check", lambda self: None)
    with (
        Client(handle, rounds=1) as client,
        pytest.raises(ConnectionRefusedByNodeError, match="does not accept"),
    ):
        client.summary()


def test_a_node_that_is_another_voter_is_refused(fake: FakeCluster) -> None:
    address = fake.genesis.epoch.voters[1].address
    handle = resolve(directory=fake.directory, endpoints=[f"node-1={address}"])
    with Client(handle, rounds=1) as client, pytest.raises(ConnectionRefusedByNodeError):
        client.summary()


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), 1e9])
def test_every_call_has_a_possible_deadline(client: Client, timeout: float) -> None:
    with pytest.raises(UsageError, match="time limit"):
        client.summary(timeout_seconds=timeout)


def test_bad_arguments_reach_no_node(fake: FakeCluster, client: Client) -> None:
    with pytest.raises(UsageError, match="approve, reject or abstain"):
        client.vote("prop-0001", "maybe")
    with pytest.raises(UsageError, match="succeeded"):
        client.record_execution("prop-0001", "perhaps", "")
    with pytest.raises(UsageError, match="open"):
        list(client.list_proposals("closed"))
    with pytest.raises(UsageError, match="window_ms"):
        client.propose("restrict", window_ms=-1)
    with pytest.raises(UsageError, match="JSON"):
        client.propose("restrict", evidence={"x": float("nan")})
    with pytest.raises(UsageError, match="JSON"):
        client.propose("restrict", evidence={"x": object()})
    for action in BAD_ACTIONS:
        with pytest.raises(UsageError, match="action must be"):
            client.propose(action)
    for target in (*BAD_TARGETS, "\ud800"):
        with pytest.raises(UsageError, match="target must be"):
            client.propose("restrict", target)
    with pytest.raises(UsageError, match="UTF-8"):
        client.vote("prop-0001", "approve", "\ud800", node="node-1")
    with pytest.raises(UsageError, match="threshold"):
        client.blocs(0)
    with pytest.raises(UsageError, match="page"):
        client.audit_entries(0, 501)
    assert fake.calls == []


def test_a_voter_that_nobody_knows(fake: FakeCluster, client: Client) -> None:
    """It may have come later, so all are asked; then it is said."""
    with pytest.raises(UnknownNodeError, match="There is no voter 'node-9'"):
        client.summary(node="node-9")
    assert sorted(fake.calls) == [("GetStatus", f"node-{number}") for number in range(1, 5)]
    fake.calls.clear()
    narrow = open_directory(fake.directory).only("node-1")
    with Client(narrow) as alone, pytest.raises(UnknownNodeError):
        alone.summary(node="node-2")
    assert fake.calls == []


def test_many_threads_share_one_client(fake: FakeCluster, client: Client) -> None:
    threads = [threading.Thread(target=client.propose, args=("restrict",)) for _ in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(fake.state.proposals) == 12


def test_a_closed_client_says_so(fake: FakeCluster) -> None:
    client = Client(open_directory(fake.directory))
    client.disconnect()
    client.disconnect()
    with pytest.raises(UsageError, match="closed"):
        client.summary()


FORKING = """
import multiprocessing, sys
from replication.client import Client, UsageError, open_directory

def ask(client):
    try:
        print(client.summary().bft_quorum)
    except UsageError as error:
        print("spawn" in str(error))

def ask_anew():
    with Client(open_directory(sys.argv[1])) as client:
        ask(client)

with Client(open_directory(sys.argv[1])) as client:
    for work, given in ((ask, (client,)), (ask_anew, ()), (ask, None), (ask, (client,)), (ask_anew, ())):
        if given is None:
            ask(client)
            continue
        child = multiprocessing.get_context("fork").Process(target=work, args=given)
        child.start()
        child.join(30)
        child.kill()
"""


def test_a_forked_process_is_told_how_to_start_instead_of_waiting_for_ever(fake: FakeCluster) -> None:
    """Clients of its own work as long as nobody has dialled before the fork."""
    command = [sys.executable, "-uc", FORKING, str(fake.directory)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["True", "3", "3", "True", "True"], done.stderr


def test_the_asyncio_client_alone(fake: FakeCluster) -> None:
    async def work() -> list[str]:
        async with AsyncClient(open_directory(fake.directory)) as client:
            await asyncio.gather(*(client.propose("restrict") for _ in range(3)))
            return [item.id async for item in client.list_proposals()]

    assert asyncio.run(work()) == ["prop-0001", "prop-0002", "prop-0003"]


def test_endpoints_print_as_approvers_write_them() -> None:
    assert str(Endpoint("h:1", "a")) == "a at h:1"


def test_when_the_time_is_up_the_reason_that_a_node_gave_is_told(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("Propose", grpc.StatusCode.UNAVAILABLE, reason="NO_QUORUM_OF_NODES", message="too few")
    fake.fail_next("Propose", grpc.StatusCode.DEADLINE_EXCEEDED)
    with pytest.raises(UnavailableError, match="too few") as failure:
        client.propose("restrict", request_id="mine", node="node-2")
    assert failure.value.reason == "NO_QUORUM_OF_NODES"


def test_an_error_names_the_call(fake: FakeCluster, client: Client) -> None:
    fake.fail_next("GetProposal", grpc.StatusCode.NOT_FOUND, reason="UNKNOWN_PROPOSAL")
    with pytest.raises(NotFoundError) as caught:
        client.get_proposal("prop-0001")
    assert caught.value.call_id == fake.state.call_ids[-1]
    assert f"call={fake.state.call_ids[-1]}" in caught.value.__notes__[0]


def test_a_call_carries_the_id_that_is_given_wherever_it_goes(fake: FakeCluster, client: Client) -> None:
    for node in ("node-1", "node-2"):
        fake.fail_next("GetSummary", grpc.StatusCode.UNAVAILABLE, reason="SHUTTING_DOWN", node=node)
    with call_id("web-4711"):
        client.summary()
        list(client.export_chain())
    assert fake.state.call_ids == ["web-4711"] * 4
    client.summary()
    client.summary()
    assert len(set(fake.state.call_ids)) == 3, "a new one for each call"
    with pytest.raises(UsageError, match="1 to 64"), call_id("no spaces"):
        pass

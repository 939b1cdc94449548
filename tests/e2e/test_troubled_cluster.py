"""The client on real nodes that are frozen, behind, full, restarting, down or untruthful."""

import asyncio
import dataclasses
import logging
import queue
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from msgspec.structs import replace
from tests.support.real_cluster import DEFAULT_RULES, WAIT_SECONDS, until

from replication import AsyncClient, Client, ClientConfig
from replication.api.client import transport
from replication.api.client.proofs import proven_proposal
from replication.api.client.replies import NodeReply
from replication.api.convert import to_message
from replication.api.messages.voting import (
    CastVoteRequest,
    GetProposalRequest,
    ProposeManyRequest,
    ProposeManyResponse,
    ProposeRequest,
)
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import (
    ConflictError,
    DeadlineExceededError,
    InvalidArgumentError,
    NotFoundError,
    ResourceExhaustedError,
    ResponseError,
    UnavailableError,
    UndecidedError,
    UsageError,
    VerificationError,
)
from replication.verify import EpochChain


@contextmanager
def frozen(cluster, node):
    cluster.signal(node, signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.signal(node, signal.SIGCONT)


@pytest.fixture
def lie(monkeypatch):
    """Return a function that makes node-1 answer one type of request with `await answer(request, honest)`.

    The lie replaces the reply after the check of its signature, which a faulty voter would pass. `honest` sends the
    request, and an answer is a `NodeReply` or a response.
    """
    send = transport._EndpointChannel.send

    def install(kind, answer):
        async def lying(channel, call, message, *more):
            async def honest():
                [reply] = [reply async for reply in send(channel, call, message, *more)]
                return reply

            if channel.endpoint.voter_id != "node-1" or call.request is not kind:
                async for reply in send(channel, call, message, *more):
                    yield reply
            elif isinstance(result := await answer(message, honest), NodeReply):
                yield result
            else:
                yield NodeReply("node-1", call, to_message(result, call.response_message).SerializeToString())

        monkeypatch.setattr(transport._EndpointChannel, "send", lying)

    return install


def as_requested(proposal, request, **more):
    return replace(
        proposal, request_id=request.request_id, action=request.action, target=request.target, evidence={}, **more
    )


def as_open(proposal):
    return replace(proposal, status=ProposalStatus.OPEN, decision=Decision.PENDING, tally=None)


# ------------------------------------------------------------------------------------------------------ a faulty node


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("fault", ["approves", "keeps open", "stalls", "refuses", "is full", "times out"])
def test_propose_that_the_first_node_swallows_is_made_by_another(approving_cluster, lie, caplog, fault, waits):
    earlier = approving_cluster.decide("earlier")

    async def swallow(request, _honest):
        if fault == "stalls" or (fault == "keeps open" and request.wait_for_decision):
            await asyncio.Event().wait()
        if error := {
            "refuses": ConflictError,
            "is full": ResourceExhaustedError,
            "times out": DeadlineExceededError,
        }.get(fault):
            raise error("no")
        return as_requested(as_open(earlier) if fault == "keeps open" else earlier, request, id="prop-9999")

    lie(ProposeRequest, swallow)
    target = f"{fault.replace(' ', '-')}-{waits}"
    with approving_cluster.client() as client:
        proposal = client.propose("quarantine", target, wait_for_decision=waits, timeout_seconds=WAIT_SECONDS)
        assert (proposal.verified, proposal.proposer_id != "node-1") == (True, True)
        assert client.get_proposal(proposal.id).target == target
    assert ("node-1" in caplog.text) == (fault in ("approves", "keeps open"))


def test_propose_whose_request_id_the_first_node_squats_is_made_by_another(approving_cluster, lie):
    async def squat(request, honest):
        target, request.target = request.target, "junk"
        reply = await honest()
        junk = reply.proof.certificate.tally.proposal_id if reply.proof else reply.value.id
        request.target = target
        raise ConflictError("no", reason="REQUEST_ID_REUSED", metadata={"proposal_id": junk})

    lie(ProposeRequest, squat)
    with approving_cluster.client() as client:
        assert client.propose("quarantine", "squatted", request_id="squatted").target == "squatted"


def test_wait_at_a_node_that_never_reports_the_decision_gets_it_from_the_others(approving_cluster, lie):
    async def hide(request, honest):
        if request.wait_for_decision:
            await asyncio.Event().wait()
        reply = await honest()
        if not reply.is_proof_alone:
            return as_open(reply.value)
        epochs = EpochChain(approving_cluster.genesis)
        return as_open(replace(proven_proposal(reply.proof, epochs), verified=False))

    lie(ProposeRequest, hide)
    with approving_cluster.client() as client:
        proposal = client.propose("quarantine", "hidden", wait_for_decision=True, timeout_seconds=WAIT_SECONDS)
    assert (proposal.approved, proposal.verified, proposal.proposer_id) == (True, True, "node-1")


def test_wait_through_the_only_allowed_node_never_succeeds_without_a_proof(approving_cluster, lie):
    earlier = approving_cluster.decide("earlier")

    async def swallow(request, _honest):
        return as_requested(earlier, request)

    lie(ProposeRequest, swallow)
    config = ClientConfig.from_directory(approving_cluster.directory).only("node-1")
    with Client(config) as client, pytest.raises(VerificationError):
        client.propose("quarantine", "swallowed", wait_for_decision=True)


def test_retry_of_an_executed_proposal_shows_the_receipt_that_the_node_leaves_out(approving_cluster, lie):
    async def replay(_request, honest):
        replies.append(await honest())
        return next((reply for reply in replies if reply.proof), replies[-1])

    replies = []
    lie(ProposeRequest, replay)
    with approving_cluster.client() as client:
        first = client.propose("terminate", "retried", request_id="retried", wait_for_decision=True)
        approving_cluster.report_execution(first)
        client.audit_head()
        assert client.propose("terminate", "retried", request_id="retried").status is ProposalStatus.EXECUTED


def test_vote_that_its_node_swallows_is_an_error(client, lie):
    other = client.vote(client.propose("escalate").id, "approve", node="node-1")
    proposal = client.propose("escalate")

    async def swallow(_request, _honest):
        return replace(proposal, votes=other.votes)

    lie(CastVoteRequest, swallow)
    with pytest.raises(ResponseError):
        client.vote(proposal.id, "approve", node="node-1")


def test_decision_read_through_one_node_is_what_its_certificate_proves(approving_cluster, lie, caplog):
    decided = approving_cluster.decide("flipped", node="node-1")

    async def flip(_request, honest):
        reply = await honest()
        false = replace(reply.value, decision=Decision.REJECTED, tally=None, target="another")
        message = to_message(false, reply.call.response_message)
        message.proof = reply.call.response_message.FromString(reply.raw).proof
        return dataclasses.replace(reply, raw=message.SerializeToString())

    lie(GetProposalRequest, flip)
    with approving_cluster.client() as client:
        proposal = client.get_proposal(decided.id, node="node-1")
    assert (proposal.approved, proposal.target, proposal.verified) == (True, "flipped", True)
    assert "node-1" in caplog.text


def test_request_that_every_voter_refuses_raises_the_refusal(client):
    with pytest.raises(InvalidArgumentError) as refused:
        client.propose("no-such-action")
    assert refused.value.reason == "UNKNOWN_ACTION"
    client.propose("escalate", "one", request_id="used")
    with Client(client.config) as other, pytest.raises(ConflictError) as reused:
        other.propose("escalate", "another", request_id="used")
    assert reused.value.reason == "REQUEST_ID_REUSED"


# ---------------------------------------------------------------------------------------------- concurrent proposals


def together(cluster, *proposals, **options):
    """Make proposals at once through one client, and return each result or error."""

    async def propose():
        async with AsyncClient.from_directory(cluster.directory, timeout_seconds=WAIT_SECONDS) as client:
            calls = (client.propose(*proposal, **options) for proposal in proposals)
            return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(propose())


@pytest.fixture
def sent(monkeypatch):
    """Return the list of the methods that clients call from now on."""
    methods, send = [], transport._EndpointChannel.send

    def noting(channel, call, *more):
        methods.append(call.method)
        return send(channel, call, *more)

    monkeypatch.setattr(transport._EndpointChannel, "send", noting)
    return methods


@pytest.mark.parametrize("waits", [False, True])
def test_concurrent_proposals_share_calls_and_get_their_own_results(approving_cluster, sent, monkeypatch, waits):
    monkeypatch.setattr(transport, "HEDGE_SECONDS", WAIT_SECONDS)
    wanted = [("quarantine", f"many-{waits}-{number}", {"n": number}) for number in range(70)]
    results = together(approving_cluster, *wanted, wait_for_decision=waits)
    assert [(item.action, item.target, item.evidence) for item in results] == wanted
    assert all(item.verified and (item.approved or not waits) for item in results)
    assert sent.count("ProposeMany") == 2
    assert sent.count("Propose") < 35  # A busy host can commit the last few requests of a call too late.
    with approving_cluster.client() as client:
        for item in results[::23]:
            read = client.get_proposal(item.id)
            assert replace(read, late_votes=()) == replace(item, late_votes=()) or not item.decided


def test_refused_proposal_in_a_shared_call_raises_its_own_error(approving_cluster):
    large = {"text": "word " * 12_000}
    wanted = [("escalate", f"large-{number}", large) for number in range(6)]
    unknown, pattern, *others = together(approving_cluster, ("no-such-action",), ("quarantine", "agent-*"), *wanted)
    assert (unknown.reason, type(pattern)) == ("UNKNOWN_ACTION", InvalidArgumentError)
    assert [(item.action, item.target, item.evidence) for item in others] == wanted


def test_concurrent_calls_with_one_request_id_make_one_proposal(approving_cluster):
    results = together(approving_cluster, *[("escalate", "twice", {"n": 1})] * 3, request_id="twice")
    assert len({item.id for item in results}) == 1


def test_shared_wait_for_humans_ends_for_each_caller_with_its_proposal(manual_cluster):
    results = together(manual_cluster, ("escalate", "a"), ("escalate", "b"), wait_for_decision=True, timeout_seconds=3)
    assert [type(error) for error in results] == [UndecidedError] * 2
    assert len({str(error) for error in results}) == 2


def test_canceled_proposal_does_not_affect_the_others_of_its_call(approving_cluster, lie):
    async def scenario():
        async def cancel_first(_request, honest):
            calls[0].cancel()
            return await honest()

        lie(ProposeManyRequest, cancel_first)
        async with AsyncClient.from_directory(approving_cluster.directory) as client:
            calls = [asyncio.create_task(client.propose("escalate", name, wait_for_decision=True)) for name in "abc"]
            assert [item.target for item in await asyncio.gather(*calls[1:])] == ["b", "c"]
            assert calls[0].cancelled()

    asyncio.run(scenario())


def test_shared_call_ends_when_all_its_proposals_are_canceled(approving_cluster, lie):
    async def scenario():
        ended = asyncio.Event()

        async def cancel_all(_request, _honest):
            calls.cancel()
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

        lie(ProposeManyRequest, cancel_all)
        async with AsyncClient.from_directory(approving_cluster.directory) as client:
            calls = asyncio.gather(*(client.propose("escalate", name) for name in "ab"))
            with pytest.raises(asyncio.CancelledError):
                await calls
            for _ in range(20):  # The client's patience would end the call much later.
                await asyncio.sleep(0)
            assert ended.is_set()

    asyncio.run(scenario())


@pytest.mark.parametrize("fault", ["swaps", "replays", "garbles", "omits", "stalls", "refuses"])
def test_proposals_whose_shared_call_a_node_spoils_are_each_made_once(approving_cluster, lie, caplog, fault):
    async def spoil(_request, honest):
        if fault == "stalls":
            await asyncio.Event().wait()
        if fault == "refuses":
            raise ConflictError("no")
        first, second = (await honest()).value.responses
        spoiled = {"swaps": (second, first), "replays": (first, first), "garbles": (b"\xff", second[:-9] + bytes(9))}
        return ProposeManyResponse(spoiled.get(fault, ()))

    lie(ProposeManyRequest, spoil)
    wanted = [("quarantine", f"spoiled-{fault}-{number}", {"n": number}) for number in range(2)]
    results = together(approving_cluster, *wanted, wait_for_decision=True)
    assert [(item.action, item.target, item.evidence) for item in results] == wanted
    assert all(item.verified and item.approved for item in results)
    assert ("node-1" in caplog.text) == (fault in ("swaps", "replays", "garbles"))
    with approving_cluster.client() as client:
        assert sum(item.target.startswith(f"spoiled-{fault}-") for item in client.list_proposals()) == 2


# ------------------------------------------------------------------------------------------------ nodes in trouble


def test_client_whose_quota_is_full_at_one_voter_uses_those_of_the_others(make_cluster):
    cluster = make_cluster(rules=dataclasses.replace(DEFAULT_RULES, max_active_proposals=32))
    with cluster.client() as client:
        proposers = []
        with pytest.raises(ResourceExhaustedError):  # noqa: PT012
            while True:
                proposers.append(client.propose("quarantine", f"agent-{len(proposers)}").proposer_id)
        assert len(proposers) == 4 * proposers.count("node-1") >= 16


def test_client_leaves_a_frozen_node_before_its_connection_times_out(make_cluster):
    cluster = make_cluster(approving=True)
    with cluster.client() as client:
        node = client.propose("quarantine", "before").proposer_id
        with frozen(cluster, node):
            # The keepalive alone would take eight seconds.
            assert client.propose("quarantine", "frozen", timeout_seconds=7).proposer_id != node
            assert client.summary().verified


def test_node_that_lags_says_behind_and_never_not_found(make_cluster):
    cluster = make_cluster()
    cluster.stop("node-4")
    with cluster.client() as writer, Client(ClientConfig.from_directory(cluster.directory), rounds=1) as reader:
        proposal = writer.propose("quarantine", "agent-7")
        assert reader.get_proposal(proposal.id).verified
        for node in ("node-1", "node-2", "node-3"):
            cluster.signal(node, signal.SIGSTOP)
        cluster.start_node("node-4")
        until(lambda: "node-4" in reader.survey(timeout_seconds=0.5))
        calls = [
            lambda: reader.call(GetProposalRequest(proposal.id), node="node-4"),
            lambda: reader.get_proposal(proposal.id, node="node-4"),
            lambda: list(reader.list_proposals(node="node-4")),
            lambda: reader.vote(proposal.id, "approve", node="node-4"),
        ]
        for call in calls:
            with pytest.raises(UnavailableError) as failure:
                call()
            assert failure.value.reason == "BEHIND"


def test_vote_at_a_node_that_has_just_thawed_succeeds(manual_cluster, client):
    with frozen(manual_cluster, "node-4"):
        proposal = client.propose("escalate", node="node-1")
    with manual_cluster.client() as other:
        assert other.vote(proposal.id, "approve", node="node-4").vote_of("node-4")
        with pytest.raises(NotFoundError):
            other.vote("prop-9999", "approve", node="node-4")


def test_reads_without_a_quorum_answer_and_say_what_is_unverified(make_cluster, caplog):
    cluster = make_cluster()
    with cluster.client() as client:
        decided, waiting = client.propose("quarantine", "decided"), client.propose("quarantine", "waiting")
        cluster.approve(decided)
        cluster.settle()
        expired = client.list_proposals("expired")
        assert (list(expired), expired.verified, caplog.text) == ([], True, "")
        cluster.kill("node-3", "node-4")
        listing = client.list_proposals()
        assert ([item.verified for item in listing], listing.verified) == ([False, False], False)
        assert "Unverified" in caplog.text
        assert not any(item.verified for item in (client.summary(), client.voters(), client.approvers()))
        assert (client.get_proposal(decided.id).verified, client.get_proposal(waiting.id).verified) == (True, False)
        with pytest.raises(UndecidedError):
            client.propose(
                "quarantine", "waiting", request_id=waiting.request_id, wait_for_decision=True, timeout_seconds=3
            )
    for options in ((), ("--node", "node-1")):
        shown = cluster.acp("show", waiting.id, *options)
        assert (shown.code, "unverified" in shown.out, "Unverified" in shown.err) == (0, True, True)
        assert cluster.acp("show", decided.id, "--json", *options).json["verified"]


def test_reads_are_verified_again_once_distant_voters_have_returned(make_cluster, monkeypatch):
    send = transport._EndpointChannel.send

    async def distant(channel, *arguments):
        await asyncio.sleep(0.5 * (channel.endpoint.voter_id in ("node-3", "node-4")))
        async for reply in send(channel, *arguments):
            yield reply

    cluster = make_cluster()
    with cluster.client() as client:
        cluster.kill("node-3", "node-4")
        assert not client.summary().verified
        cluster.start()
        monkeypatch.setattr(transport._EndpointChannel, "send", distant)
        while not client.summary().verified:
            pass


def test_vote_command_through_one_node_is_confirmed_by_the_others(manual_cluster, client):
    for options in (("--node", "node-2"), ("--node-dir", str(manual_cluster.node_dir("node-2")))):
        voted = manual_cluster.acp("vote", client.propose("escalate").id, "approve", "--yes", "--json", *options)
        assert (voted.json["proposal"]["verified"], "nverified" in voted.err) == (True, False)


@pytest.mark.parametrize("node", [None, "node-2"])
def test_quiet_watch_survives_a_restart_of_every_node(make_cluster, node):
    cluster = make_cluster(nodes=2)
    events = queue.Queue()

    def watch():
        try:
            for entry in watcher.watch(start, node=node):
                events.put(entry)
        except BaseException as error:
            events.put(error)

    with cluster.client() as client, Client.from_directory(cluster.directory, timeout_seconds=WAIT_SECONDS) as watcher:
        client.propose("quarantine", "before")
        start = client.audit_head().audit_size - 1
        thread = threading.Thread(target=watch)
        thread.start()
        assert events.get(timeout=WAIT_SECONDS).verified is (node is None)
        for restarted in ("node-2", "node-1", "node-2"):
            cluster.stop(restarted)
            cluster.start()
        proposal = client.propose("quarantine", "after", timeout_seconds=WAIT_SECONDS)
        while events.get(timeout=WAIT_SECONDS).proposal_id != proposal.id:
            pass
    thread.join()


# --------------------------------------------------------------------------------------------------- the client itself


def test_closing_clients_that_are_still_connecting_logs_nothing(manual_cluster, caplog):
    caplog.set_level(logging.WARNING, "asyncio")
    with frozen(manual_cluster, "node-4"):
        for _ in range(8):
            with manual_cluster.client() as client, suppress(UnavailableError, DeadlineExceededError):
                client.summary()
                client.summary(node="node-4", timeout_seconds=0.1)
    with manual_cluster.client() as client:
        until(lambda: "node-4" in client.survey())
        for _ in range(20):
            client.summary()
    assert [record for record in caplog.records if record.name == "asyncio"] == []


TWO_LOOPS = """
import asyncio, sys
from replication import AsyncClient
from replication.errors import UsageError

client = AsyncClient.from_directory(sys.argv[1])
print(asyncio.run(client.summary()).verified)
try:
    asyncio.run(client.summary())
except UsageError:
    print("refused")
asyncio.run(client.close())
"""


def test_closing_a_client_ends_another_threads_wait_with_a_usage_error(manual_cluster, client):
    with ThreadPoolExecutor() as threads:
        with manual_cluster.client() as closed:
            waiting = threads.submit(closed.propose, "escalate", "closed-meanwhile", wait_for_decision=True)
            until(lambda: any(item.target == "closed-meanwhile" for item in client.list_proposals()), "the proposal")
        with pytest.raises(UsageError, match="closed"):
            waiting.result()


def test_async_client_in_a_second_event_loop_raises_usage_error_and_prints_nothing(manual_cluster):
    command = [sys.executable, "-c", TWO_LOOPS, str(manual_cluster.directory)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.stdout.split(), result.stderr) == (["True", "refused"], "")


def test_wait_for_decision_without_the_genesis_file_is_refused_before_proposing(manual_cluster, client):
    blind = AsyncClient(dataclasses.replace(client.config, genesis=None))
    with pytest.raises(UsageError):
        asyncio.run(blind.propose("escalate", "blind", wait_for_decision=True))
    assert "blind" not in {item.target for item in client.list_proposals()}


def test_evidence_of_shared_lists_is_refused_without_being_expanded(client):
    wide = [1]
    for _ in range(50):
        wide = [wide, wide]
    with pytest.raises(UsageError):
        client.propose("escalate", evidence={"wide": wide})

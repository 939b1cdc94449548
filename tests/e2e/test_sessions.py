"""Parity between the in-process `ConsensusProtocol` and a `ClusterSession` on four real nodes."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import Cluster, until

from replication.api.client import ClusterSession, connect
from replication.api.client.replies import NodeReply
from replication.api.client.transport import Transport
from replication.api.messages.voting import GetProposalRequest, ListProposalsRequest, ProposeRequest
from replication.cli.common.connection import ConnectionOptions
from replication.consensus import (
    AuditEntry,
    ConsensusProtocol,
    Decision,
    Proposal,
    ProposalStatus,
    TallyResult,
    Vote,
    VoteValue,
)
from replication.errors import (
    AlreadyVotedError,
    InvalidArgumentError,
    InvalidEvidenceError,
    NotFoundError,
    PermissionDeniedError,
    ProposalExpiredError,
    ProposalNotOpenError,
    ResponseError,
    UnknownProposalError,
    UnknownVoterError,
    UsageError,
)

pytestmark = pytest.mark.cluster

VOTERS = ["node-1", "node-2", "node-3", "node-4"]
TARGETS = (f"agent-{number}" for number in itertools.count(1))

Session = ConsensusProtocol | ClusterSession


@pytest.fixture(scope="module", params=["in one process", "on a cluster"])
def session(request: pytest.FixtureRequest) -> Iterator[Session]:
    if request.param == "in one process":
        yield ConsensusProtocol(VOTERS)
    else:
        cluster: Cluster = request.getfixturevalue("manual_cluster")
        with connect(str(cluster.directory)) as connected:
            yield connected


def decide(session: Session, votes: str, action: str = "quarantine") -> TallyResult:
    """Submit a proposal, cast one vote per letter (y: approve, n: reject, a: abstain), and return the tally."""
    proposal_id = session.propose("node-1", action, next(TARGETS), {"score": 0.97})
    for voter_id, letter in zip(VOTERS, votes, strict=False):
        session.vote(proposal_id, voter_id, {"y": "approve", "n": "reject", "a": "abstain"}[letter], f"said {letter}")
    return session.tally(proposal_id)


def require_proposal(session: Session, proposal_id: str) -> Proposal:
    proposal = session.get_proposal(proposal_id)
    assert proposal is not None
    return proposal


@pytest.mark.parametrize(
    ("votes", "action", "decision", "counts"),
    [
        ("yyy", "quarantine", Decision.APPROVED, (3, 0, 0)),
        ("nnn", "quarantine", Decision.REJECTED, (0, 3, 0)),
        ("yynn", "restrict", Decision.REJECTED, (2, 2, 0)),
        ("yyny", "terminate", Decision.APPROVED, (3, 1, 0)),
        ("aa", "restrict", Decision.NO_QUORUM, (0, 0, 2)),
    ],
)
def test_session_tally_returns_decision_and_vote_counts(
    session: Session, votes: str, action: str, decision: Decision, counts: tuple[int, int, int]
) -> None:
    result = decide(session, votes, action)
    assert result == TallyResult(
        proposal_id=result.proposal_id,
        decision=decision,
        approve_count=counts[0],
        reject_count=counts[1],
        abstain_count=counts[2],
        total_voters=4,
        quorum_required=3,
        quorum_met=sum(counts[:2]) >= 3,
        approve_weight=counts[0],
        reject_weight=counts[1],
        threshold_used=2 / 3 if action == "terminate" else 0.5,
        is_critical=action == "terminate",
    )
    assert session.tally(result.proposal_id) == result


def test_session_get_proposal_returns_submitted_fields_and_votes(session: Session) -> None:
    evidence = {"score": 0.97, "nested": {"list": [1, "ä", None]}}
    proposal_id = session.propose("node-2", "quarantine", "agent-x", evidence, expiry_seconds=600)
    proposal = require_proposal(session, proposal_id)
    assert (proposal.id, proposal.proposer_id, proposal.action, proposal.target, proposal.evidence) == (
        proposal_id,
        "node-2",
        "quarantine",
        "agent-x",
        evidence,
    )
    assert (proposal.status, proposal.votes, proposal.result, proposal.decided_at) == ("open", {}, None, None)
    assert proposal.expires_at == pytest.approx(proposal.created_at + 600)
    vote = session.vote(proposal_id, "node-3", VoteValue.REJECT, "seen this before")
    assert (vote.voter_id, vote.value, vote.reason) == ("node-3", VoteValue.REJECT, "seen this before")
    assert vote.hash == vote.compute_hash()
    assert require_proposal(session, proposal_id).votes == {"node-3": vote}


def test_session_executes_only_approved_proposal_and_only_once(session: Session) -> None:
    approved = decide(session, "yyy").proposal_id
    rejected = decide(session, "nnn").proposal_id
    assert session.execute(approved)
    assert not session.execute(approved)
    assert not session.execute(rejected)
    assert require_proposal(session, approved).status is ProposalStatus.EXECUTED
    assert approved in [proposal.id for proposal in session.list_proposals("executed")]


def test_session_lists_complete_proposals_in_order(session: Session) -> None:
    still_open = session.propose("node-1", "release", next(TARGETS))
    ids = [still_open, decide(session, "yyy").proposal_id, decide(session, "nnn").proposal_id]
    listed = [proposal for proposal in session.list_proposals() if proposal.id in ids]
    assert listed == [require_proposal(session, proposal_id) for proposal_id in ids]
    assert [proposal.id for proposal in session.list_proposals(ProposalStatus.OPEN) if proposal.id in ids] == ids[:1]
    history = dict(session.get_voter_history("node-2"))
    assert [history[proposal_id].value for proposal_id in ids[1:]] == ["approve", "reject"]
    assert list(history) == sorted(history)


@pytest.mark.parametrize(
    ("ask", "error", "family"),
    [
        (lambda session: session.propose("anna", "quarantine"), UnknownVoterError, ValueError),
        (lambda session: session.propose("node-1", "Quarantine"), ValueError, ValueError),
        (lambda session: session.propose("node-1", "release", " x"), ValueError, ValueError),
        (lambda session: session.propose("node-1", "release", None, {"x": {1}}), InvalidEvidenceError, ValueError),
        (lambda session: session.propose("node-1", "release", expiry_seconds=-1), ValueError, ValueError),
        (lambda session: session.vote("prop-9999", "node-1", "approve"), UnknownProposalError, KeyError),
        (lambda session: session.tally("no such thing"), UnknownProposalError, KeyError),
        (lambda session: session.execute("prop-9999"), UnknownProposalError, KeyError),
        (lambda session: session.get_voter_history("anna"), UnknownVoterError, ValueError),
        (lambda session: session.list_proposals("closed"), ValueError, ValueError),
        (lambda session: session.detect_voting_blocs(0), ValueError, ValueError),
    ],
)
def test_session_with_invalid_argument_raises_same_error_locally_and_on_cluster(
    session: Session, ask: Callable[[Session], object], error: type[Exception], family: type[Exception]
) -> None:
    with pytest.raises(error) as refusal:
        ask(session)
    assert isinstance(refusal.value, family)
    assert session.get_proposal("prop-9999") is None


def test_session_with_invalid_vote_raises_same_error_locally_and_on_cluster(session: Session) -> None:
    proposal_id = session.propose("node-1", "quarantine", next(TARGETS))
    with pytest.raises(UnknownVoterError):
        session.vote(proposal_id, "anna", "approve")
    with pytest.raises(ValueError, match="approve"):
        session.vote(proposal_id, "node-1", "yes")
    session.vote(proposal_id, "node-1", "approve")
    with pytest.raises(AlreadyVotedError):
        session.vote(proposal_id, "node-1", "reject")
    decided = decide(session, "yyy").proposal_id
    with pytest.raises(ProposalNotOpenError):
        session.vote(decided, "node-4", "approve")
    session.vote(proposal_id, "node-2", "approve")
    session.vote(proposal_id, "node-3", "approve")
    assert session.tally(proposal_id).approved


def test_session_records_votes_until_the_proposal_is_tallied_or_has_expired(session):
    proposal_id = session.propose("node-1", "quarantine", next(TARGETS))
    for voter_id in VOTERS[:3]:
        session.vote(proposal_id, voter_id, "approve")
    dissent = session.vote(proposal_id, "node-4", "reject", "a false positive")
    with pytest.raises(AlreadyVotedError):
        session.vote(proposal_id, "node-4", "reject", "a false positive")
    assert session.tally(proposal_id).approved
    assert require_proposal(session, proposal_id).votes["node-4"] == dissent
    assert session.get_voter_history("node-4")[-1] == (proposal_id, dissent)

    proposal_id = session.propose("node-1", "quarantine", next(TARGETS), expiry_seconds=0.001)
    until(lambda: require_proposal(session, proposal_id).status == "expired")
    with pytest.raises(ProposalExpiredError):
        session.vote(proposal_id, "node-1", "approve")


def test_session_audit_chain_verifies_until_an_entry_is_modified(session: Session) -> None:
    session.propose("node-1", "escalate", evidence={"seen_ns": 1.7e18})  # Exceeds JSON's safe integer range.
    proposal_id = decide(session, "yyy").proposal_id
    log = session.audit_log
    assert [entry.sequence for entry in log] == list(range(len(log)))
    about = [entry for entry in log if entry.proposal_id == proposal_id]
    assert [entry.event_type for entry in about] == ["propose", "vote", "vote", "vote", "tally"]
    assert all(isinstance(entry, AuditEntry) and entry.hash == entry.compute_hash(entry.prev_hash) for entry in log)
    assert session.verify_audit_chain()
    original_actor = about[1].actor_id
    about[1].actor_id = "node-4"
    assert not session.verify_audit_chain()
    about[1].actor_id = original_actor


def run_and_summarize(session: Session) -> dict[str, object]:
    """Run a fixed series of votes on a new session, and return the session's statistics."""
    for votes in ("yyy", "yyy", "nnn", "yynn", "aa"):
        decide(session, votes, "escalate")  # A cluster would execute a quarantine automatically.
    assert session.execute("prop-0001")
    heading, _, *lines = session.render().splitlines()
    facts = session.summary()
    assert facts.pop("audit_entries") == len(session.audit_log) > 20
    return {
        "summary": facts,
        "render": [heading, *(line for line in lines if "entries" not in line)],
        "matrix": session.voter_agreement_matrix(),
        "blocs": session.detect_voting_blocs(0.5),
        "voters": (session.voter_ids, session.voter_count, session.max_byzantine_faults, session.bft_quorum),
        "types": [type(vote) is Vote for _, vote in session.get_voter_history("node-1")],
    }


def test_cluster_session_and_local_session_report_same_statistics(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    with connect(cluster.directory) as session:
        assert run_and_summarize(session) == run_and_summarize(ConsensusProtocol(VOTERS))
        cluster.kill("node-3")
        assert session.tally("prop-0001").approved, "the session must fail over to another node"


# --------------------------------------------------------------------------------------------- cluster-only behavior


def test_decided_proposals_are_searched_by_agent_from_the_newest(client):
    ids = [client.propose("quarantine", target).id for target in ("crew/a", "crew-2", "crew")]
    for name in ids:
        client.close_proposal(name)
    pages = client.pages(ListProposalsRequest(agent="crew", page_size=1))
    assert [item.id for page in pages for item in page.items] == [ids[2], ids[0]]
    with pytest.raises(InvalidArgumentError, match="only decided"):
        client.call(ListProposalsRequest(ProposalStatus.OPEN, agent="crew"))


def test_search_for_words_pages_through_the_open_or_the_decided_proposals(client):
    ids = [client.propose("quarantine", f"shop-{n}", {"order": f"Z-{n % 2}77"}).id for n in range(7)]
    for name in ids[:5]:
        client.close_proposal(name)
    for status, expected in (None, [ids[4], ids[2], ids[0]]), (ProposalStatus.OPEN, [ids[6]]):
        pages = list(client.pages(ListProposalsRequest(status, page_size=1, search="z-077 SHOP")))
        assert [item.id for page in pages for item in page.items] == expected
        assert [page.verified for page in pages] == [True] * len(expected)
    with pytest.raises(UsageError):
        client.call(ListProposalsRequest(search="x" * 201))


def test_cluster_session_tally_of_undecided_proposal_is_pending(manual_cluster: Cluster) -> None:
    with connect(manual_cluster.directory) as session:
        proposal_id = session.propose("node-1", "quarantine", next(TARGETS))
        session.vote(proposal_id, "node-1", "approve")
        result = session.tally(proposal_id)
        assert (result.decision, result.approve_count, result.quorum_required) == (Decision.PENDING, 1, 3)
        assert not session.execute(proposal_id)


def test_cluster_session_with_viewer_role_cannot_vote_or_propose(manual_cluster: Cluster) -> None:
    with connect(manual_cluster.directory, "operator") as session:
        proposal_id = session.propose("node-1", "quarantine", next(TARGETS))
    with connect(manual_cluster.directory, "viewer") as session:
        until(lambda: session.get_proposal(proposal_id))
        with pytest.raises(PermissionDeniedError, match="role viewer"):
            session.vote(proposal_id, "node-1", "approve")
        with pytest.raises(PermissionDeniedError, match="role viewer"):
            session.propose("node-1", "quarantine")


def test_cluster_session_with_node_directory_votes_only_for_that_node(manual_cluster: Cluster) -> None:
    config, _ = ConnectionOptions(node_dir=manual_cluster.node_dir("node-2")).cluster_config()
    with ClusterSession(config) as session:
        proposal_id = session.propose("node-2", "quarantine", next(TARGETS))
        assert session.vote(proposal_id, "node-2", "approve").value is VoteValue.APPROVE
        with pytest.raises(PermissionDeniedError, match="has the role node"):
            session.vote(proposal_id, "node-1", "approve")


@pytest.mark.parametrize(
    "action_and_target", [("terminate", "agent-old"), ("quarantine", "agent-new"), ("quarantine", "agent-old")]
)
def test_cluster_session_rejects_old_decision_presented_as_new_proposal(
    manual_cluster: Cluster, monkeypatch: pytest.MonkeyPatch, action_and_target: tuple[str, str]
) -> None:
    """A Byzantine node returns an old proposal and its valid decision certificate in place of the new proposal."""
    with connect(manual_cluster.directory) as session:
        old = session.propose("node-1", "quarantine", "agent-old")
        for voter_id in VOTERS[:3]:
            session.vote(old, voter_id, "approve")
    honest = Transport.reply

    async def byzantine_reply(self: Transport, request: Any, *args: Any, **options: Any) -> NodeReply:
        if not isinstance(request, ProposeRequest):
            return await honest(self, request, *args, **options)
        reply = await honest(self, GetProposalRequest(old), *args, **options)
        forged = reply.call.response_message.FromString(reply.raw)
        assert forged.proof
        forged.request_id, forged.action, forged.target = request.request_id, request.action, request.target
        return NodeReply(reply.voter, reply.call, forged.SerializeToString(), reply.heights)

    monkeypatch.setattr(Transport, "reply", byzantine_reply)
    with (
        connect(manual_cluster.directory) as session,
        pytest.raises(ResponseError, match=f"{old}, which differs from what was requested"),
    ):
        session.propose("node-1", *action_and_target)


def test_get_proposals_returns_what_get_proposal_does_and_asks_fewer_voters(
    manual_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    reply = Transport.reply

    async def counting(transport: Transport, request: object, *arguments: Any, **options: Any) -> NodeReply:
        calls.append(request)
        return await reply(transport, request, *arguments, **options)

    with manual_cluster.client() as client:
        proposals = [client.propose("escalate", next(TARGETS), {"number": number}) for number in range(2)]
        manual_cluster.approve(proposals[0])
        names = [proposal.id for proposal in reversed(proposals)] * 10
        expected = list(map(client.get_proposal, names))
        monkeypatch.setattr(Transport, "reply", counting)
        assert client.get_proposals(names) == expected
        assert len(calls) < len(names) * len(VOTERS)
        assert client.get_proposals([]) == []
        with pytest.raises(NotFoundError):
            client.get_proposals([*names, "prop-9999"])

"""Tests for pending calls on a real cluster whose nodes run a policy file and follow two approvers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
import pytest
from tests.support.enforcer.pending_calls import new_agent
from tests.support.enforcer.permits import signed_form
from tests.support.protocol.approvers import Phone
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.real_cluster import Cluster, error_details, run_acp, running_cluster, until

from agent_consensus import PermitClient
from replication._util.codec import encode
from replication.api.convert import from_message, to_message
from replication.api.messages.tool_calls.permits import ApprovalStatus, RequestApprovalRequest, WithdrawApprovalRequest
from replication.api.messages.tool_calls.reviews import GrantInfo
from replication.api.messages.voting import ProposalInfo, SubmitStatementRequest
from replication.api.methods import CALLS
from replication.consensus.model import Decision
from replication.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PermitDeniedError,
    PermitPendingError,
)
from replication.node.setup.directory import NodeDirectory
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.approvers import DeviceSigned, RequestGrant
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import Permit

POLICY = """\
[tools."*"]
skip = ["origin"]
review = { when = 'tool != "refund"', reason = "always" }

[tools.refund]
limit = { sum = "args.amount", max = 1000, window = "24h", per = "args.to", exceeded = "deny" }

[tools.credit]
limit = { max = 2, window = "24h", per = "args.to", exceeded = "deny" }

[[proposal]]
when = 'action == "quarantine"'
vote = "approve"
reason = "routine"
"""
STRICTER = """
[tools.export]
deny = true

[tools.convert]
deny = "args.missing"
"""
"""The further rules of node-4."""
RULES = """\
max_pending_calls_per_account = 10
max_pending_calls_per_enforcer = 64

[approval.groups]
oncall = ["@anna", "@bob"]
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("pending")
    (directory / "policy.toml").write_text(POLICY)
    (directory / "rules.toml").write_text(RULES)
    options = "--policy", str(directory / "policy.toml"), "--rules", str(directory / "rules.toml")
    created = run_acp("init", str(directory / "c"), *options, "--approvers", "oncall:2:1")
    assert created.code == 0, created
    (directory / "c/node-4/policy/policy.toml").write_text(POLICY + STRICTER)
    for policy in directory.glob("c/node-*/policy"):
        (policy / "mailer.toml").write_text('agents = ["mailer"]\n[tools.send]\ncontent = []\n')
    with running_cluster(directory / "c") as cluster:
        cluster.start_gate()
        assert "group oncall" in cluster.acp("doctor").out
        with cluster.client() as client:
            for phone in phones(cluster):
                cluster.approve(client.propose("governance", phone.approver, phone.enrollment))
        yield cluster
        cluster.verify()


def phones(cluster: Cluster) -> list[Phone]:
    return [Phone(cluster.genesis.cluster, name) for name in ("anna", "bob")]


def get(cluster: Cluster, proposal_id: str) -> ProposalInfo:
    cluster.settle()
    with cluster.client() as client:
        return client.get_proposal(proposal_id)


def approvers_vote(cluster: Cluster, proposal: ProposalInfo, value: str = "approve") -> ProposalInfo:
    """Submit as many approvers' votes as decide the proposal, and return the decided proposal."""
    # One rejection is a veto. A node refuses a further vote once the voters have followed it.
    needed = 1 if value == "reject" else 2
    with cluster.client() as client:
        for phone in phones(cluster)[:needed]:
            client.submit_statement(encode(phone.approval(proposal.digest, value)))
        until(lambda: client.get_proposal(proposal.id).decided)
    return get(cluster, proposal.id)


def pending(cluster: Cluster, permits: PermitClient, agent: str, tool: str = "pay") -> ProposalInfo:
    with pytest.raises(PermitPendingError) as raised:
        permits.permit(agent, tool, {}, conversation="c", wait=False)
    return get(cluster, raised.value.proposal_id)


def reviewed(cluster: Cluster, agent: str, **fields: Any) -> Permit:
    """Return a call with `review` verdicts that are signed with the nodes' keys."""
    keys = {node: SigningKey.load(NodeDirectory(cluster.node_dir(node)).signing_key) for node in cluster.ids}
    builder = LedgerBuilder(genesis=cluster.genesis, keys=keys)
    builder.now_ms = time.time_ns() // 1_000_000
    return builder.reviewed(builder.request(agent, **fields))


def rpc(
    cluster: Cluster, permit: Permit, node: str = "node-1", *, key: str = "", name: str = "gateway"
) -> ApprovalStatus:
    """Submit a call to one node, or withdraw the call if `key` is given."""
    raw = encode(permit)
    request = WithdrawApprovalRequest(raw, key) if key else RequestApprovalRequest(raw)
    call = CALLS[type(request)]
    with cluster.channel(cluster.issue(Role.ENFORCER, name), node) as channel:
        method: Any = channel.unary_unary(call.path)
        response = method(to_message(request, call.request_message).SerializeToString(), timeout=60)
    return from_message(call.response_message.FromString(response), ApprovalStatus)


def submitted(cluster: Cluster, permit: Permit, node: str = "node-1") -> str:
    return str(until(lambda: rpc(cluster, permit, node).proposal_id))


def test_nodes_with_a_policy_follow_approvers_on_calls_and_proposals_left_undecided(cluster: Cluster) -> None:
    approved, rejected = new_agent(), new_agent()
    permits = cluster.permits()
    with cluster.client() as client:
        assert approvers_vote(cluster, pending(cluster, permits, approved)).approved
        assert signed_form(permits.permit(approved, "pay", {}, conversation="c")).certificate
        approvers_vote(cluster, pending(cluster, permits, rejected), "reject")
        with pytest.raises(PermitDeniedError):
            permits.permit(rejected, "pay", {}, conversation="c")
        assert approvers_vote(cluster, get(cluster, client.propose("escalate", approved).id)).approved
    assert "group oncall" not in cluster.acp("doctor").out


def test_approver_sees_why_a_call_needs_review_and_vetoes_it_with_a_reason(cluster: Cluster) -> None:
    agent = new_agent()
    permits = cluster.permits()
    with cluster.client() as client:
        call = pending(cluster, permits, agent)
        shown = " ".join(cluster.acp("show", call.id).out.split())
        assert shown.count("review rule: always") >= 3
        assert f"decides for {', '.join(cluster.ids)}." in shown
        assert "--device" in cluster.acp("proposal", "list", "--open").err
        client.submit_statement(encode(phones(cluster)[1].approval(call.digest, "reject", reason="wrong invoice")))
        with pytest.raises(PermitDeniedError, match="@bob: wrong invoice") as raised:
            permits.permit(agent, "pay", {}, conversation="c", wait=60)
    assert raised.value.reasons["@bob"] == "wrong invoice"
    doctor = cluster.acp("doctor")
    assert "any verdict is normal: review (rule: always)" in " ".join(doctor.err.split())


def test_node_that_denied_a_call_votes_reject_although_approvers_approve(cluster: Cluster) -> None:
    permits = cluster.permits()
    call = pending(cluster, permits, new_agent(), "export")
    until(lambda: get(cluster, call.id).vote_of("node-4"))
    votes = {vote.voter_id: vote.value for vote in approvers_vote(cluster, call).votes}
    assert votes == {"node-1": "approve", "node-2": "approve", "node-3": "approve", "node-4": "reject"}


@pytest.mark.parametrize(("tool", "expected"), [("export", "reject"), ("pay", "approve")])
def test_node_without_a_verdict_follows_approvers_unless_its_policy_objects(
    cluster: Cluster, tool: str, expected: str
) -> None:
    permit = reviewed(cluster, new_agent(), tool=tool)
    del permit.verdicts["node-4"]
    call = get(cluster, submitted(cluster, permit))
    with cluster.client() as client:
        client.vote(call.id, "abstain", node="node-3")  # The decision now depends on node-4.
    decided = approvers_vote(cluster, call)
    assert decided.approved == (expected == "approve")
    assert {vote.voter_id: vote.value for vote in decided.votes}["node-4"] == expected


@pytest.mark.parametrize("fields", [{"tool": "convert"}, {"transcript": "ab" * 32}], ids=["invalid", "transcript"])
def test_node_that_cannot_repeat_its_evaluation_does_not_follow_an_approval(
    cluster: Cluster, fields: dict[str, str]
) -> None:
    calls = []
    with cluster.client() as client:
        for permit in reviewed(cluster, new_agent(), **fields), reviewed(cluster, new_agent()):
            del permit.verdicts["node-4"]
            calls.append(get(cluster, submitted(cluster, permit)))
            client.vote(calls[-1].id, "abstain", node="node-3")
            for phone in phones(cluster):
                client.submit_statement(encode(phone.approval(calls[-1].digest)))
        unjudged, ordinary = calls
        until(lambda: client.get_proposal(ordinary.id).approved, "node-4 has approved the later call")
        assert get(cluster, unjudged.id).vote_of("node-4") is None
        client.vote(unjudged.id, "reject", node="node-4")


def test_call_submitted_to_every_node_has_one_proposal_that_any_node_withdraws(cluster: Cluster) -> None:
    permit = reviewed(cluster, new_agent())
    with ThreadPoolExecutor(4) as pool:
        [proposal_id] = set(pool.map(partial(submitted, cluster, permit), cluster.ids))
    proposer = get(cluster, proposal_id).proposer_id
    assert "WITHDRAWAL_REFUSED" in cluster.acp("proposal", "close", proposal_id, "--node", proposer).err
    with pytest.raises(grpc.RpcError) as raised:
        rpc(cluster, permit, key="guess")
    assert error_details(raised.value)[2] == ["key"]
    with pytest.raises(grpc.RpcError) as raised:
        rpc(cluster, permit, key="secret", name="another-enforcer")
    assert error_details(raised.value)[1] == "ROLE_NOT_ALLOWED"
    other = next(node for node in cluster.ids if node != proposer)
    assert rpc(cluster, permit, other, key="secret").decision is Decision.NO_QUORUM
    cluster.settle()
    assert rpc(cluster, permit, proposer).cause == "withdrawn"
    assert "withdrew the call" in " ".join(cluster.acp("show", proposal_id).out.split())


def test_full_account_refuses_only_its_own_calls_until_a_quarantine_closes_them(cluster: Cluster) -> None:
    agent = new_agent()
    calls = [reviewed(cluster, f"{agent}/{number}") for number in range(12)]
    with ThreadPoolExecutor(10) as pool:
        assert len(set(pool.map(partial(submitted, cluster), calls[:10]))) == 10
    excess = rpc(cluster, calls[10])
    assert (excess.decision, excess.proposal_id, excess.is_full) == (Decision.PENDING, "", True)
    assert rpc(cluster, calls[11], key="secret").decision is Decision.NO_QUORUM
    bystander = submitted(cluster, reviewed(cluster, new_agent()))
    hold = cluster.decide(agent)
    cluster.settle()
    closed = rpc(cluster, calls[0])
    for status in closed, rpc(cluster, calls[10]):
        assert status.decision is Decision.NO_QUORUM
        assert hold.id in status.reason
    assert f"Closed by {hold.id}" in " ".join(cluster.acp("show", closed.proposal_id).out.split())
    listed = " ".join(cluster.acp("proposal", "list").out.split())
    assert f"Closed by {hold.id}" in listed
    assert "Withdrawn" in listed
    assert not get(cluster, bystander).decided


def test_call_that_is_too_old_or_lacks_a_quorum_of_verdicts_is_never_proposed(cluster: Cluster) -> None:
    old = reviewed(cluster, new_agent(), requested_ms=1)
    short = reviewed(cluster, new_agent())
    del short.verdicts["node-1"], short.verdicts["node-2"]
    for permit in old, short:
        status = rpc(cluster, permit)
        assert (status.decision, status.proposal_id) == (Decision.NO_QUORUM, "")


def test_approvers_with_only_devices_create_and_revoke_a_grant(cluster: Cluster) -> None:
    anna, bob = phones(cluster)

    def request(phone: Phone, grant: Grant) -> SubmitStatementRequest:
        record = RequestGrant(phone.cluster, phone.approver, grant, "nonce")
        return SubmitStatementRequest(encode(DeviceSigned.by(phone.key, record)))

    with cluster.client("viewer") as viewer:
        send = partial(cluster.permits().permit, "mailer", "send", {"to": "x@example.com"}, wait=False)
        with pytest.raises(PermitPendingError) as raised:
            send(conversation="before")
        [offer] = get(cluster, raised.value.proposal_id).grant_offers
        grant = offer.grant.until(time.time_ns() // 1_000_000 + 600_000)
        with pytest.raises(PermissionDeniedError):
            viewer.propose_grant(grant)
        with pytest.raises(NotFoundError):
            viewer.call(request(Phone(anna.cluster, "anna", label="stolen"), grant))

        info = GrantInfo(viewer.call_confirmed(request(anna, grant)).proposal_id, grant)
        assert get(cluster, raised.value.proposal_id).grant_offers[0].proposed == (info,)
        assert get(cluster, info.proposal_id).requested_by == "@anna"
        assert viewer.call_confirmed(request(bob, grant)).proposal_id == info.proposal_id
        approvers_vote(cluster, get(cluster, info.proposal_id))
        assert list(viewer.grants()) == [info]
        verdicts = signed_form(send(conversation="during")).verdicts.values()
        assert {proof.verdict.grants for proof in verdicts} == {(int(info.proposal_id.removeprefix("prop-")),)}
        partly_granted = {"to": "x@example.com", "cc": "y@example.com"}
        send_copy = partial(cluster.permits().permit, "mailer", "send", partly_granted, conversation="c", wait=False)
        with pytest.raises(PermitPendingError) as resting:
            send_copy()
        with pytest.raises(ConflictError):
            viewer.call(request(bob, grant.until(grant.ends_ms + 1)))

        with pytest.raises(ConflictError):
            viewer.submit_statement(encode(bob.revokes(raised.value.proposal_id)))
        for _ in range(2):
            viewer.call_confirmed(SubmitStatementRequest(encode(bob.revokes(info.proposal_id))))
        with pytest.raises(PermitPendingError):
            send(conversation="after")
        cluster.settle()
        assert "rested on a grant" in " ".join(cluster.acp("show", resting.value.proposal_id).out.split())
        with pytest.raises(PermitPendingError) as again:
            send_copy()
        assert (len(resting.value.call.findings), len(again.value.call.findings)) == (1, 2)


def test_operators_create_and_revoke_a_grant(cluster: Cluster) -> None:
    ends_ms = time.time_ns() // 1_000_000 + 600_000
    with cluster.client() as client:
        for agent, value in (("*", "1"), ("mailer", "not JSON"), ("mailer", '1,"x":2')):
            with pytest.raises(InvalidArgumentError):
                client.propose_grant(Grant(agent, "send", "to", value, ends_ms))
        proposal = client.propose_grant(Grant("mailer", "send", "to", "1", ends_ms))
        cluster.approve(proposal)
        cluster.settle()
        assert proposal.id in {info.proposal_id for info in client.grants()}
        with pytest.raises(ConflictError):
            client.revoke_grant("prop-0001", node="node-2")
        client.revoke_grant(proposal.id, node="node-2")
        assert proposal.id not in {info.proposal_id for info in client.grants(node="node-2")}


def test_calls_that_race_for_a_limit_are_allowed_or_denied_and_never_pending(cluster: Cluster) -> None:
    permits = cluster.permits()
    agent = new_agent()

    def refund(_: int) -> str:
        try:
            return permits.permit(agent, "refund", {"amount": 100, "to": agent}, conversation="c", wait=False).text
        except PermitDeniedError:
            return ""

    with ThreadPoolExecutor(16) as pool:
        allowed = list(filter(None, pool.map(refund, range(16))))
    assert len(allowed) == len(set(allowed)) == 10
    cluster.settle()
    listing = cluster.acp("permits", "--agent", agent, "--outcome", "allowed", "--json")
    assert [call["outcome"] for call in listing.json["calls"]] == ["allowed"] * 10


def test_reviews_that_race_for_a_limit_all_wait_but_run_only_if_they_fit(cluster: Cluster) -> None:
    permits = cluster.permits()
    agent = new_agent()

    def credit(number: int) -> object:
        return permits.permit(agent, "credit", {"to": agent}, conversation=f"c{number}", wait=False)

    with ThreadPoolExecutor(4) as pool:
        errors = [future.exception() for future in [pool.submit(credit, number) for number in range(4)]]
    with cluster.client() as client:
        for error in errors:
            assert isinstance(error, PermitPendingError)
            for node in cluster.ids[:3]:
                cluster.settle()
                client.vote(error.proposal_id, "approve", node=node)
    cluster.settle()
    for number in range(2):
        credit(number)
    for number in range(2, 4):
        with pytest.raises(PermitDeniedError):
            credit(number)

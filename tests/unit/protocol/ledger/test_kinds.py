"""Tests that the ledger treats each kind of proposal as PROTOCOL.md §17.2 says."""

from __future__ import annotations

import pytest
from tests.support.node.cores import voter_and_judge
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import prepare
from tests.support.protocol.late_votes import late_ledger, settle

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import encode
from replication.api.convert import from_message, to_message
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import ApprovalRules
from replication.node.rpc.proposal_responses import proposal_info
from replication.protocol.ledger.admission import read_command
from replication.protocol.schema.epochs import Add
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.status_list import PendingAction
from replication.v1 import voting_pb2
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


def change(make):
    return lambda builder: builder.proposal("governance", "anna", evidence=make(builder))


CASES = {
    "quarantine": (lambda builder: builder.proposal("quarantine"), ProposalKind.HOLD, "early late lock executed"),
    "restrict": (lambda builder: builder.proposal("restrict"), ProposalKind.HOLD, "early late lock executed"),
    "terminate": (lambda builder: builder.proposal("terminate"), ProposalKind.TERMINATION, "early late lock executor"),
    "release": (lambda builder: builder.proposal("release"), ProposalKind.RELEASE, "late lock executed"),
    "escalate": (lambda builder: builder.proposal("escalate"), ProposalKind.TASK, "early late lock executor"),
    "custom": (lambda builder: builder.proposal("deploy"), ProposalKind.TASK, "early late lock executor"),
    "call": (lambda builder: builder.pending_call(builder.request()), ProposalKind.CALL, "executed"),
    "grant": (lambda builder: builder.grant(), ProposalKind.GRANT, "executed"),
    "voter": (change(lambda builder: Add(builder.voter("x1"))), ProposalKind.EPOCH_CHANGE, "lock applied"),
    "approver": (
        change(lambda builder: Phone(builder.genesis.cluster, "anna", key=FastKey).enrollment),
        ProposalKind.APPROVER_CHANGE,
        "lock executed",
    ),
    "checkpoint": (change(lambda builder: prepare(builder.store)), ProposalKind.CHECKPOINT, "lock applied"),
}


def test_cases_cover_every_kind():
    assert {kind for _, kind, _ in CASES.values()} == set(ProposalKind)


@pytest.mark.parametrize(("make", "kind", "expected"), CASES.values(), ids=CASES)
def test_proposal_of_each_kind_gets_its_rules(make, kind, expected, monkeypatch):
    builder = late_ledger(approval=ApprovalRules(critical_actions=frozenset({"deploy"}), lock_targets=True))
    settle(builder, builder.proposal(target="another-agent"), approve="m1 m2 m3 m4")
    proposal = make(builder)
    voter, judge = voter_and_judge("m4", builder.keys["m4"], builder.application, has_policy=True)
    voter.on_agenda([read_command(encode(builder.batch(proposal)))], builder.now_ms)
    [[outcome]] = builder.block(builder.batch(proposal)).outcomes.values()
    assert outcome.accepted, outcome.message
    is_locked = bool(builder.application.state.locks)
    builder.block(*builder.votes(proposal, approve="m1 m2 m3"))
    state = builder.application.state
    is_applied = bool(builder.entries("governance"))
    observed = {
        "early": judge.policy_requests,
        "late": state.takes_late_vote(proposal.digest, "m4"),
        "lock": is_locked,
        "executed": state.finished(proposal.digest).status == "executed" and not is_applied,
        "executor": state.status_list.get(PendingAction, "prop-0002"),
        "applied": is_applied,
    }
    assert " ".join(name for name, value in observed.items() if value) == expected
    info = proposal_info(builder.store, builder.store.proposals.row(2))
    received = from_message(to_message(info, voting_pb2.ProposalInfo), ProposalInfo)
    assert proposal.kind is info.kind is received.kind is kind

    monkeypatch.delattr(Proposal, "kind")  # The verifier must reach the same result with its own rules.
    verify_export(builder.export(), builder.genesis)

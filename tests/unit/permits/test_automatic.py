"""Tests how an enforcer follows a call to its decision. A real ledger holds the votes, whose timing the test sets."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.support.approvers import Phone
from tests.support.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from agent_consensus.calls import ToolCall
from replication._util.codec import decode
from replication.api.messages import ApprovalStatus, WithdrawApprovalRequest
from replication.errors import PermitDeniedError, PermitUnavailableError, UnavailableError
from replication.node.rpc.approval_service import _recorded_status
from replication.ordering.application import CommandError
from replication.permits import automatic
from replication.permits.approvals import Approvals
from replication.permits.automatic import MAX_ATTEMPTS, AutomaticCalls
from replication.permits.collector import VerdictCollector
from replication.permits.enforcer import PermitEnforcer
from replication.schema.permits import Permit, PermitVerdict, SignedVerdicts, VerdictValue

pytestmark = pytest.mark.usefixtures("fast_signatures")


class ScriptedVoters(PermitEnforcer):
    """An enforcer without a store, whose voters sign `limited` and then give each proposal the next of `fates`."""

    def __init__(self, fates: list[str]) -> None:
        self.fates = fates
        self.builder = builder = LedgerBuilder()
        builder.now_ms = time.time_ns() // 1_000_000
        self.phone = Phone(builder.genesis.cluster, "anna", key=FastKey)
        builder.decide("governance", "anna", evidence=self.phone.enrollment)
        self.status = SimpleNamespace(allowed=True, holds=(), reason="", status="")
        gate = SimpleNamespace(genesis=builder.genesis, voters=lambda: builder.epoch, check=lambda _: self.status)
        self.gate = cast("Any", gate)
        self.transport = cast("Any", self)
        self._name = "gateway"
        self._replica = ""
        self._cluster = builder.genesis.cluster
        self._automatic = AutomaticCalls(Approvals(cast("Any", self), builder.genesis))

    async def collect(self, collector: VerdictCollector) -> None:
        self.fate = self.fates.pop(0)
        builder = self.builder
        value = VerdictValue.DENY if self.fate == "denied" else VerdictValue.LIMITED
        verdict = PermitVerdict.to(collector.request, 1, value, "", position=(builder.epoch.number, builder.height))
        for voter in builder.epoch.ids:
            collector.add(voter, SignedVerdicts.by(builder.keys[voter], self._cluster, (verdict,)), 0)

    async def call_once(self, _endpoint: object, request: Any, _seconds: float) -> ApprovalStatus | None:
        builder = self.builder
        permit = decode(request.permit, Permit)
        if self.fate == "outage":
            raise UnavailableError("down")
        if _recorded_status(permit, builder.store) is None:
            self.proposal = builder.pending_call(permit)
            builder.block(builder.batch(self.proposal))
            self._vote()
        if isinstance(request, WithdrawApprovalRequest) and builder.store.state.open:
            late_votes = builder.votes(self.proposal, "m1 m2 m3")
            builder.block(*(late_votes if self.fate == "late" else [builder.withdrawal(self.proposal, request.key)]))
        return _recorded_status(permit, builder.store)

    def _vote(self) -> None:
        builder = self.builder
        if self.fate in ("approved", "restricted", "quarantined"):
            builder.block(*builder.votes(self.proposal, "m1 m2 m3"))
            self.status.allowed = self.fate != "quarantined"
        if self.fate == "restricted":
            self.status.holds = (SimpleNamespace(height=builder.height),)
        if self.fate == "vetoed":
            builder.block(builder.relay(self.phone.approval(self.proposal.digest, "reject")))
        if self.fate in ("lost", "vetoed", "operators"):
            manual, others = ("m1 m2", "m3") if self.fate == "operators" else ("m1", "m2 m3")
            ballots = builder.votes(self.proposal, reject=manual, requested_by="operator")
            builder.block(*ballots, *builder.votes(self.proposal, reject=others))


@pytest.mark.parametrize(
    ("fates", "error"),
    [
        (["approved"], None),
        (["lost", "approved"], None),
        (["lost", "denied"], PermitDeniedError),
        (["lost"] * MAX_ATTEMPTS, PermitUnavailableError),
        (["undecided", "approved"], None),
        (["late"], None),
        (["outage"], PermitUnavailableError),
        (["vetoed"], PermitDeniedError),
        (["operators"], PermitDeniedError),
        (["quarantined"], PermitDeniedError),
        (["restricted", "denied"], PermitDeniedError),
        (["restricted", "approved"], None),
    ],
    ids=str,
)
def test_admit_repeats_a_call_only_after_it_ended_without_a_human(
    fates: list[str], error: type[Exception] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(automatic, "DECISION_SECONDS", 0.02)
    voters = ScriptedVoters(list(fates))
    admitting = voters.admit(ToolCall(agent="support", tool="refund", arguments=b"{}"))
    if error is None:
        assert asyncio.run(admitting).certificate
    else:
        with pytest.raises(error):
            asyncio.run(admitting)
    assert (voters.fates, voters.builder.store.state.open) == ([], {})


@pytest.mark.parametrize("third", [VerdictValue.LIMITED, None])
def test_proposer_opens_a_review_only_if_the_enforcer_lacks_a_quorum_without_objection(
    third: VerdictValue | None,
) -> None:
    """The voter m4 objects, and proposes the call without a verdict of m3, which has either answered or is down."""
    voters = ScriptedVoters([])
    builder = voters.builder
    collector = voters._new_evaluation(ToolCall(agent="support", tool="refund", arguments=b"{}"), "").collector
    for voter, proof in builder.limited(collector.request, m3=third, m4=VerdictValue.REVIEW).verdicts.items():
        collector.add(voter, SignedVerdicts((proof.verdict,), proof.signature), 0)
    if third is None:
        collector.fail("m3", "down")
    permit = collector.permit()
    permit.verdicts.pop("m3", None)
    proposal = builder.pending_call(permit, by="m4")
    if third is not None:
        with pytest.raises(CommandError):
            builder.block(builder.batch(proposal))
        proposal = builder.pending_call(collector.permit())
    builder.block(builder.batch(proposal))
    assert builder.store.state.open[proposal.digest].proposal.is_automatic_call == (third is not None)

"""Tests how an enforcer gets a call charged. The voters' limits, their approval services and the ledger are real."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest
from msgspec import structs
from tests.support.protocol.ledger_builder import LedgerBuilder, certify
from tests.support.protocol.limits import agreed, charge, submit, with_proof

from agent_consensus.calls import ToolCall
from replication._util.codec import encode
from replication.api.messages.tool_calls.permits import ApprovalStatus
from replication.consensus.model import Decision
from replication.enforcer.permits import approvals, charging
from replication.enforcer.permits.approvals import Approvals
from replication.enforcer.permits.collector import OpenRequests, VerdictCollector
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.enforcer.permits.pending import PendingCalls
from replication.enforcer.permits.requester import EPOCH_PAUSES, MAX_EVALUATIONS, PermitRequester
from replication.errors import PermitDeniedError, PermitUnavailableError, UnavailableError
from replication.node.tool_calls.approval_service import ApprovalService
from replication.policy.file.loading import parse_policy
from replication.policy.judgment import judgment_of
from replication.policy.limits import Limits
from replication.policy.result import Answer, Evaluation
from replication.protocol.errors import CommandError
from replication.protocol.ledger.results import CommandOutcome
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.epochs import Replace, UpdateRules
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
)
from replication.protocol.verify.tool_calls.permits import verify_permit

pytestmark = pytest.mark.usefixtures("fast_signatures")

CALL = ToolCall(agent="support", tool="refund", arguments=b'{"amount":60}')


class Cluster(PermitEnforcer):
    """An enforcer without a store, and its four voters, of which m1 answers first.

    Attributes:
        limits: The limits of each voter that is up.
        lie: The fields that m1 changes in its verdicts.
        meanwhile: What happens after each round of verdicts.
        first_response: Changes the response of the first voter that is asked to submit a call.
        requests: The digest of the request in each round of verdicts.
    """

    def __init__(self, maxima: str = "100 100 100 100", exceeded: str = "deny") -> None:
        self.builder = builder = LedgerBuilder()
        builder.now_ms = time.time_ns() // 1_000_000
        self.limits = {}
        for voter, maximum in zip(builder.epoch.ids, maxima.split(), strict=True):
            limit = f'limit = {{ sum = "args.amount", max = {maximum}, window = "1h", exceeded = "{exceeded}" }}'
            if maximum != "down":
                self.limits[voter] = Limits(parse_policy({"p.toml": "[tools.refund]\n" + limit * maximum.isdigit()}))
        self.lie: dict[str, Any] = {}
        self.meanwhile: list[Callable[[], object]] = []
        self.first_response: Callable[[Any], Any] | None = None
        self.requests: list[str] = []
        self.status = SimpleNamespace(allowed=True, holds=(), reason="", status="")
        gate = SimpleNamespace(genesis=builder.genesis, voters=lambda: builder.epoch, check=lambda _: self.status)
        self.gate = cast("Any", gate)
        self._cluster = builder.genesis.cluster
        fake: Any = self
        self.requester = PermitRequester("gateway", "", self.gate, fake, Approvals(fake, builder.genesis), "key")
        self.pending = PendingCalls(self.gate, fake, self.requester, fake, fake, fake)

    def may_contain(self, key: str) -> bool:
        return False

    def verdict(self, voter: str, request: PermitRequest) -> SignedVerdicts:
        state = self.builder.store.state
        is_charged = request.digest in state.charged_calls
        result = self.limits[voter].apply(request, Evaluation(Answer.ALLOW), Totals.of(state), is_charged=is_charged)
        position = state.epoch.number, state.height
        verdict = PermitVerdict.to(
            request, 1, *judgment_of(result), position=position, charges=result.charges, excess=result.excess
        )
        verdict = structs.replace(verdict, **self.lie) if voter == "m1" else verdict
        return SignedVerdicts.by(self.builder.keys[voter], self._cluster, (verdict,))

    async def collect(self, collector: VerdictCollector) -> None:
        self.requests.append(collector.request.digest)
        calls = OpenRequests(self._cluster)
        calls.open(collector, lambda: None)
        for voter in collector.voters.voters:
            if voter.id in self.limits:
                calls.receive(voter, encode(self.verdict(voter.id, collector.request)))
            else:
                calls.fail([voter.id], "down")
        if self.meanwhile:
            self.meanwhile.pop(0)()

    async def call_once(self, endpoint: Any, request: Any, _seconds: float) -> Any:
        if endpoint.voter_id not in self.limits:
            raise UnavailableError("down")
        caller: Any = SimpleNamespace(identity=SimpleNamespace(name="gateway"))
        service = ApprovalService(cast("Any", Driver(self.builder, endpoint.voter_id)))
        respond, self.first_response = self.first_response or (lambda ask: ask()), None
        return await respond(lambda: service.request_approval(request, caller))

    def run(self) -> Permit:
        permit = asyncio.run(self.admit(CALL))
        verify_permit(permit, self.builder.genesis, self.builder.epoch)
        return permit

    def lose_race(self) -> None:
        [(_, own)] = self.limits["m2"].charges(self.requester.prepare(CALL).collector.request, Totals({}, {}, 0))
        assert submit(self.builder, agreed(self.builder, own)) == ""

    def change_epoch(self) -> None:
        rules = self.builder.epoch.rules
        self.builder.change(UpdateRules(replace(rules, allow_vote_change=not rules.allow_vote_change)))

    @property
    def charged(self) -> int:
        return len(self.builder.entries("charge"))


class Driver:
    """A voter's driver and core, which commit each record that has an effect in a block of its own."""

    def __init__(self, builder: LedgerBuilder, voter: str) -> None:
        self.core = self.contacts = self
        self.genesis = builder.genesis
        self._builder = builder
        self._voter = voter

    def clock(self) -> int:
        return self._builder.now_ms

    def can_decide(self, _now_ms: int) -> bool:
        return True

    async def read(self, function: Callable[[Any], Any]) -> Any:
        return function(self._builder.store)

    async def ask(self, request: Callable[[None, int], CommandOutcome], **_options: bool) -> CommandOutcome:
        return request(None, self.clock())

    def submit_record(self, _ticket: None, build: Callable[[int], Any], now_ms: int) -> CommandOutcome | None:
        builder = self._builder
        signed = Signed.by(self._voter, builder.keys[self._voter], build(builder.epoch.number))
        refusals = builder.application.refusals(builder.application.admit(encode(signed)), now_ms)
        return refusals[0] if refusals else next(iter(builder.block(signed).outcomes.values()))[0]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(approvals, "MAX_HEDGE_SECONDS", 0.1)
    monkeypatch.setattr(approvals, "MIN_WAIT_SECONDS", 0.01)


def test_limited_call_takes_one_block_and_each_run_counts() -> None:
    cluster = Cluster("120 120 120 120")
    assert cluster.run().request != cluster.run().request
    with pytest.raises(PermitDeniedError):
        cluster.run()
    assert (cluster.builder.height, len(cluster.requests)) == (2, 3)


@pytest.mark.parametrize(
    "lie",
    [
        {"charges": ()},
        {"charges": (), "value": VerdictValue.ALLOW},
        {"charges": (), "value": VerdictValue.ALLOW, "shadow": VerdictValue.DENY},
        {"charges": (charge(1, 0),)},
        {"epoch": 7},
        {"value": VerdictValue.REVIEW},
        {"value": VerdictValue.DENY},
    ],
    ids=lambda lie: " ".join(lie),
)
def test_fast_faulty_voter_neither_spoils_nor_avoids_a_charge(lie: dict[str, Any]) -> None:
    cluster = Cluster()
    cluster.lie = lie
    assert cluster.run().charge_proof
    assert (cluster.charged, len(cluster.requests)) == (1, 1)


@pytest.mark.parametrize(
    ("maxima", "charged"),
    [
        ("100 200 200 200", 1),
        ("100 100 200 200", 1),
        ("none none 100 100", 1),
        ("100 none none none", 0),
        ("100 100 none down", 1),
        ("100 100 200 down", None),
        ("none 100 200 down", None),
        ("100 none none down", None),
    ],
)
def test_rollout_with_all_voters_up_stalls_no_call_and_otherwise_fails_closed(maxima: str, charged: int | None) -> None:
    cluster = Cluster(maxima)
    if charged is None:
        with pytest.raises(PermitUnavailableError):
            cluster.run()
    else:
        cluster.run()
    assert cluster.charged == (charged or 0)


@pytest.mark.parametrize("fault", ["silence", "refusal", "lost response", "no proof", "foreign proof"])
def test_faulty_submitter_cannot_refuse_fake_or_double_a_charge(fault: str) -> None:
    """The call fills the limit, so a second submission gets the existing proof or nothing."""
    cluster = Cluster("60 60 60 60")
    builder = cluster.builder
    other = agreed(builder, charge(1))
    submit(builder, other)

    async def respond(ask: Callable[[], Any]) -> ApprovalStatus:
        if fault == "silence":
            await asyncio.Event().wait()
        if fault == "lost response":
            await ask()
        if fault.endswith("proof"):
            proof = "" if fault == "no proof" else with_proof(builder, other).charge_proof
            return ApprovalStatus("", Decision.APPROVED, proof)
        return ApprovalStatus("", Decision.NO_QUORUM, reason="no room")

    cluster.first_response = respond
    assert cluster.run().charge_proof
    assert (cluster.charged, len(cluster.requests)) == (2, 1)


def test_call_that_loses_a_race_is_denied_by_new_verdicts_on_the_same_request() -> None:
    cluster = Cluster()
    cluster.meanwhile = [cluster.lose_race]
    with pytest.raises(PermitDeniedError):
        cluster.run()
    assert (cluster.builder.height, cluster.requests) == (1, cluster.requests[:1] * 2)


def test_call_that_loses_a_race_for_a_limit_that_reviews_warns_the_approvers() -> None:
    cluster = Cluster(exceeded="review")
    cluster.meanwhile = [cluster.lose_race]
    permit = asyncio.run(cluster.requester.evaluate(CALL)).collector.permit()
    assert {proof.verdict.excess for proof in permit.verdicts.values()} == {(0,)}
    cluster.builder.block(cluster.builder.batch(cluster.builder.pending_call(permit)))


@pytest.mark.parametrize("changes", [1, MAX_EVALUATIONS])
def test_new_epoch_makes_the_enforcer_ask_again_a_bounded_number_of_times(changes: int) -> None:
    cluster = Cluster()
    cluster.meanwhile = [cluster.change_epoch] * changes
    if changes == MAX_EVALUATIONS:
        with pytest.raises(PermitUnavailableError):
            cluster.run()
    else:
        cluster.run()
    assert (cluster.charged, len(set(cluster.requests))) == (changes == 1, 1)


@pytest.mark.parametrize("maxima", ["100 100 100 100", "none none none none"])
@pytest.mark.parametrize("late_rounds", [len(EPOCH_PAUSES), len(EPOCH_PAUSES) + 1])
def test_gate_that_learns_a_new_voter_late_gets_a_bounded_number_of_further_rounds(
    maxima: str, late_rounds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.enforcer.permits.requester.EPOCH_PAUSES", [0] * len(EPOCH_PAUSES))
    cluster = Cluster(maxima)
    builder = cluster.builder
    old = builder.epoch
    cluster.gate.voters = lambda: old if len(cluster.requests) < late_rounds else builder.epoch  # type: ignore[method-assign]
    builder.change(Replace("m1", builder.voter("x1")))
    cluster.limits["x1"] = cluster.limits.pop("m1")
    del cluster.limits["m2"]
    with pytest.raises(PermitUnavailableError) if late_rounds > len(EPOCH_PAUSES) else nullcontext():
        cluster.run()
    assert cluster.requests == cluster.requests[:1] * (len(EPOCH_PAUSES) + 1)


def test_one_voter_that_names_another_epoch_causes_no_further_round(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("none none none none")
    honest = cluster.verdict

    def fail(voter: str, request: PermitRequest) -> SignedVerdicts:
        (verdict,) = honest(voter, request).verdicts
        failure = structs.replace(verdict, value=VerdictValue.ERROR, epoch=verdict.epoch + (voter == "m1"))
        return SignedVerdicts.by(cluster.builder.keys[voter], request.cluster, (failure,))

    monkeypatch.setattr(cluster, "verdict", fail)
    with pytest.raises(PermitUnavailableError):
        cluster.run()
    assert len(cluster.requests) == 1


@pytest.mark.parametrize(("proposal_id", "later_quorum", "expected"), [("", 2, True), ("", 1, False), ("p", 2, False)])
def test_unproposed_review_gets_new_verdicts_only_if_the_quorum_has_risen(
    proposal_id: str, later_quorum: int, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    voters = SimpleNamespace(n=1, verdict_quorum=1)

    async def learn_epoch(_seconds: float) -> None:
        voters.n = voters.verdict_quorum = later_quorum

    cluster = Cluster()
    monkeypatch.setattr(cluster.gate, "voters", lambda: voters)
    monkeypatch.setattr(asyncio, "sleep", learn_epoch)
    stored: Any = SimpleNamespace(proposal_id=proposal_id, permit=SimpleNamespace(verdicts=["m1"]))
    assert asyncio.run(cluster.pending._is_outgrown(stored)) is expected


def test_proof_from_new_voters_is_accepted_once_the_gate_knows_them() -> None:
    cluster = Cluster()
    builder = cluster.builder
    epochs = [builder.epoch] * 2  # The gate has the old voters for the verdicts and for the first submission.
    cluster.gate.voters = lambda: epochs.pop() if epochs else builder.epoch  # type: ignore[method-assign]
    builder.change(Replace("m1", builder.voter("x1")))
    del cluster.limits["m1"]
    with patch("tests.support.protocol.ledger_builder.certify", partial(certify, signers=("m2", "m3", "x1"))):
        assert cluster.run().charge_proof


def test_outage_after_the_verdicts_fails_closed_without_new_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(charging, "CHARGE_SECONDS", 0.05)
    cluster = Cluster()
    cluster.meanwhile = [cluster.limits.clear]
    with pytest.raises(PermitUnavailableError) as raised:
        cluster.run()
    assert (len(cluster.requests), set(raised.value.reasons)) == (1, set(cluster.builder.epoch.ids))


@pytest.mark.parametrize("action", ["quarantine", "restrict"])
def test_hold_after_the_verdicts_voids_them(action: str) -> None:
    cluster = Cluster()

    def hold() -> None:
        cluster.builder.decide(action, "support")
        cluster.status.allowed = action == "restrict"
        cluster.status.holds = (SimpleNamespace(height=cluster.builder.height),)

    cluster.meanwhile = [hold]
    with pytest.raises(PermitDeniedError):  # The restricted agent's second request no longer fits.
        cluster.run()
    assert cluster.charged == (action == "restrict")


@pytest.mark.parametrize("maxima", ["100 100 100 100", "100 100 100 down"])
def test_faulty_voter_opens_a_review_only_if_the_enforcer_lacks_a_quorum_without_objection(maxima: str) -> None:
    cluster = Cluster(maxima)
    cluster.lie = {"value": VerdictValue.REVIEW}
    builder = cluster.builder
    collector = cluster.requester.prepare(CALL).collector
    asyncio.run(cluster.collect(collector))
    permit = collector.permit()
    permit.verdicts["m1"] = cluster.verdict("m1", permit.request).proof(0)
    with nullcontext() if "down" in maxima else pytest.raises(CommandError):
        builder.block(builder.batch(builder.pending_call(permit)))

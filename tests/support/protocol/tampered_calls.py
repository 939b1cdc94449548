"""The ways in which a Byzantine proposer can make a pending call differ from its permit request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Raw
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import NONCE, REVIEW_KEY, LedgerBuilder
from tests.support.protocol.limits import charge, review_of, signed_verdict

from replication._util.codec import encode
from replication.protocol.schema.evidence import NO_EVIDENCE, Disclosure
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.commands import Claim
from replication.protocol.schema.tool_calls.permits import PermitRequest, withdrawal_hash

Tampering = Callable[[LedgerBuilder, PermitRequest, Proposal], Proposal]


def with_fields(**fields: Any) -> Tampering:
    return lambda _builder, _request, proposal: replace(proposal, **fields)


def with_call(**fields: Any) -> Tampering:
    def tamper(_builder: LedgerBuilder, _request: PermitRequest, proposal: Proposal) -> Proposal:
        assert proposal.call is not None
        return replace(proposal, call=replace(proposal.call, **fields))

    return tamper


def with_evidence(**fields: Any) -> Tampering:
    def tamper(builder: LedgerBuilder, request: PermitRequest, proposal: Proposal) -> Proposal:
        disclosure = Disclosure(Raw(encode({**request.evidence, **fields})), NONCE[:32])
        builder.disclosures[disclosure.salted] = disclosure
        return replace(proposal, evidence=disclosure.salted)

    return tamper


def with_verdicts(change: Callable[[dict[str, Any]], dict[str, Any]]) -> Tampering:
    def tamper(builder: LedgerBuilder, request: PermitRequest, proposal: Proposal) -> Proposal:
        assert proposal.call is not None
        return with_call(verdicts=change(proposal.call.verdicts))(builder, request, proposal)

    return tamper


def with_verdicts_on_another_call(builder: LedgerBuilder, _request: PermitRequest, proposal: Proposal) -> Proposal:
    return replace(proposal, call=builder.pending_call(builder.request()).call)


def with_lone_charge(builder: LedgerBuilder, request: PermitRequest, _proposal: Proposal) -> Proposal:
    permit = builder.reviewed(request)
    permit.verdicts["m4"] = signed_verdict(builder, "m4", request, [charge(1)] * 2, "review")
    return review_of(builder, permit)


def with_secret_review_key(**fields: Any) -> Tampering:
    def tamper(builder: LedgerBuilder, request: PermitRequest, _proposal: Proposal) -> Proposal:
        request = replace(request, review=withdrawal_hash("unrevealed"))
        return with_call(**fields)(builder, request, builder.pending_call(request))

    return tamper


TAMPERINGS: dict[str, Tampering] = {
    "no call": with_fields(call=None),
    "call on another action": with_fields(action="escalate"),
    "too few verdicts": with_verdicts(lambda verdicts: {name: verdicts[name] for name in ("m1", "m2")}),
    "one verdict repeated": with_verdicts(lambda verdicts: dict.fromkeys(verdicts, verdicts["m1"])),
    "verdict of a stranger": with_verdicts(lambda verdicts: {**verdicts, "x1": verdicts["m1"]}),
    "review as allow": with_verdicts(lambda verdicts: {**verdicts, "m2": replace(verdicts["m2"], value="allow")}),
    "invented excess": with_verdicts(lambda verdicts: {**verdicts, "m2": replace(verdicts["m2"], excess=(0,))}),
    "other deadlines": with_fields(window_ms=0, expiry_ms=30_000),
    "lone charge": with_lone_charge,
    "verdicts on another call": with_verdicts_on_another_call,
    "request ID": with_fields(request_id="ab" * 32),
    "agent": with_fields(target="agent-8"),
    "enforcer": with_fields(requested_by="other"),
    "short window": with_fields(window_ms=1),
    "long window": with_fields(window_ms=120_000),
    "short expiry": with_fields(expiry_ms=1),
    "no evidence": with_fields(evidence=NO_EVIDENCE),
    "tool": with_call(tool="read"),
    "request time": with_call(requested_ms=2**46),
    "claim": with_call(claim=Claim("a" * 32, "1" * 16)),
    "account": with_call(fixed_parts=2),
    "withdrawal hash": with_call(withdrawal=withdrawal_hash("mine")),
    "no withdrawal hash": with_call(withdrawal=""),
    "guessed withdrawal key": with_call(withdrawal_key="guess"),
    "no review key": with_secret_review_key(review_key=""),
    "guessed review key": with_secret_review_key(review_key=REVIEW_KEY),
    "no review hash": with_secret_review_key(review=""),
    "review hash": with_secret_review_key(review=withdrawal_hash(REVIEW_KEY)),
    "shown conversation": with_evidence(conversation="other"),
    "shown arguments": with_evidence(arguments={"amount": 1}),
    "shown tool": with_evidence(tool="read"),
    "shown enforcer": with_evidence(enforcer="trusted"),
    "shown context": with_evidence(context={"trusted": True}),
    "shown request": with_evidence(request={"cwd": "/"}),
    "empty request": with_evidence(request={}),
    "shown unknown field": with_evidence(note="other"),
    "shown earlier call": with_evidence(previous="prop-0001"),
    "extra evidence": with_evidence(note="approved by the CEO"),
}

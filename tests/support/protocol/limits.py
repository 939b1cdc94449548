"""Charges, and the verdicts and commands that carry them, for a `LedgerBuilder`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.node.tool_calls.root_proofs import root_proof
from replication.protocol.ledger.tool_calls.pending import charge_request_for
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.charges import AMOUNT_UNIT, Charge
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictProof,
    VerdictValue,
    carry,
)


def charge(amount: float, maximum: int = 1000, *, name: str = "pay", per: str = "", **fields: Any) -> Charge:
    """Return a charge under a limit with a window of one day."""
    limit, value = (text and sha256(text.encode()).hexdigest()[:32] for text in (name, per))
    return replace(Charge(limit, DAY_MS, str(amount), str(maximum), value), **fields)


def used(builder: LedgerBuilder, item: Charge | None = None) -> float:
    """Return the total to which a charge would be added."""
    return Totals.of(builder.store.state).used((item or charge(0)).key) / AMOUNT_UNIT


def signed_verdict(
    builder: LedgerBuilder,
    voter: str,
    request: PermitRequest,
    charges: Sequence[Charge],
    word: str = "",
    changes: Mapping[str, Any] | None = None,
) -> VerdictProof:
    """Return a verdict with charges. `word` is its value, or "warn" for a review that warns of every charge."""
    value = VerdictValue(word.replace("warn", "review") or ("limited" if charges else "allow"))
    excess = tuple(range(len(charges))) if word == "warn" else ()
    position = builder.epoch.number, builder.height
    verdict = PermitVerdict.to(request, 1, value, "", position=position, excess=excess, charges=tuple(charges))
    return SignedVerdicts.by(builder.keys[voter], request.cluster, (replace(verdict, **changes or {}),)).proof(0)


def permit_of(builder: LedgerBuilder, views: Mapping[str, Sequence[Charge]], word: str = "", **fields: Any) -> Permit:
    """Return a new request with each voter's verdict on it. `fields` are those of the request."""
    request = builder.request(**fields)
    return Permit(request, {voter: signed_verdict(builder, voter, request, own, word) for voter, own in views.items()})


def agreed(builder: LedgerBuilder, *charges: Charge, word: str = "", **fields: Any) -> Permit:
    """Return a new request on whose charges a commit quorum agrees."""
    return permit_of(builder, dict.fromkeys(builder.epoch.ids[: builder.epoch.quorum], charges), word, **fields)


def charge_command(builder: LedgerBuilder, permit: Permit, by: str = "m1") -> Signed[Any]:
    """Return the command in which a voter submits all verdicts of a permit for a charge."""
    return Signed.by(by, builder.keys[by], charge_request_for(permit, builder.genesis.cluster, builder.epoch.number))


def review_of(builder: LedgerBuilder, permit: Permit, by: str = "m1") -> Proposal:
    """Return a pending call that carries all verdicts of a permit, even if they disagree on the charges."""
    proposal = builder.pending_call(permit, by=by)
    assert proposal.call is not None
    verdicts = {voter: carried for voter, proof in permit.verdicts.items() if (carried := carry(proof))}
    return replace(proposal, call=replace(proposal.call, verdicts=verdicts))


def submit(builder: LedgerBuilder, permit: Permit, by: str = "m1", after_ms: int = 10) -> str:
    """Commit a request for a charge, and return the code of its refusal or an empty string."""
    [[outcome]] = builder.block(charge_command(builder, permit, by), after_ms=after_ms).outcomes.values()
    return outcome.reason


def with_proof(builder: LedgerBuilder, permit: Permit) -> Permit:
    """Return a charged call's permit with the proof of its charge."""
    _, sequence = builder.store.state.charged_calls[permit.request.digest]
    return replace(permit, charge_proof=encode(root_proof(builder.store, sequence)).decode())

"""Builders of ledgers and decision certificates with late votes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from msgspec import structs
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import decode, encode
from replication.protocol.crypto.keys import Signer
from replication.protocol.ledger import admission, apply
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.verify.certificate import DecisionCertificate

Key = Callable[[str], Signer]

TEN_MINUTES_MS = 600_000


def late_ledger(voters: int = 4, *, version: int = 3, key: Key = FastKey, **rules: Any) -> LedgerBuilder:
    """Return an empty ledger, by default with a protocol version that has late votes."""
    return LedgerBuilder(voters, rules=replace(OPEN_ENDED, protocol_version=version, **rules), key=key)


def settle(builder: LedgerBuilder, proposal: Proposal | None = None, **voters: str) -> Proposal:
    """Commit a proposal with the given votes, by default the approvals of m1 to m3, which decide it without m4."""
    proposal = proposal or builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, **(voters or {"approve": "m1 m2 m3"})))
    return proposal


def late(
    builder: LedgerBuilder, proposal: Proposal, value: str = "reject", voter: str = "m4", **fields: Any
) -> SignedBallot:
    """Return a ballot with one late vote."""
    return builder.ballot(voter, Vote(proposal.digest, value, late=True, **fields))


def proof_of(first: SignedBallot, second: SignedBallot) -> Equivocation:
    """Return an equivocation proof from the first votes of two ballots, whether or not they conflict."""
    return Equivocation(first.signer, first.inclusion_proof(0), second.inclusion_proof(0))


@contextmanager
def without_version_gate() -> Iterator[None]:
    """Make the ledger accept late votes under any protocol version."""
    with ExitStack() as stack:
        for module in admission, apply:
            stack.enter_context(patch.object(module, "LATE_VOTES_VERSION", 0))
        yield


def _closed(builder: LedgerBuilder) -> Proposal:
    proposal = settle(builder, approve="m1")
    builder.block(builder.close(proposal))
    return proposal


def _expired(builder: LedgerBuilder) -> Proposal:
    proposal = settle(builder, builder.proposal(expiry_ms=100), approve="m1")
    builder.block(after_ms=200)
    return proposal


def _too_old(builder: LedgerBuilder) -> Proposal:
    proposal = settle(builder)
    builder.block(after_ms=TEN_MINUTES_MS - 9)  # The vote's block comes 1 ms too late, within the same second.
    return proposal


def _earlier_rules(builder: LedgerBuilder) -> Proposal:
    proposal = settle(builder)
    builder.change(UpdateRules(replace(builder.epoch.rules, allow_vote_change=True)))
    return proposal


def _rejoined(builder: LedgerBuilder) -> Proposal:
    proposal = settle(builder)
    builder.block(builder.rejoin("m1"))
    return proposal


def _closed_with_its_votes(builder: LedgerBuilder) -> Proposal:
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, "m1 m2 m3"), builder.close(proposal))
    return proposal


def _proven_faulty(builder: LedgerBuilder) -> Proposal:
    proposal = settle(builder)
    builder.block(proof_of(late(builder, proposal), late(builder, proposal, "approve")))
    assert list(builder.store.state.faulty) == ["m4"]
    return proposal


def _governance(builder: LedgerBuilder) -> Proposal:
    change = UpdateRules(replace(builder.epoch.rules, allow_vote_change=True))
    return settle(builder, builder.proposal("governance", "", evidence=change), reject="m1 m2 m3")


REFUSED: dict[str, Callable[[LedgerBuilder], Proposal]] = {
    "unknown": lambda builder: builder.proposal(),
    "open": lambda builder: settle(builder, approve="m1 m2"),
    "already counted": lambda builder: settle(builder, approve="m2 m3 m4"),
    "too old": _too_old,
    "earlier rules": _earlier_rules,
    "proven faulty": _proven_faulty,
    "governance": _governance,
    "permit": lambda builder: settle(builder, builder.pending_call(builder.request())),
    "grant": lambda builder: settle(builder, builder.grant()),
}
"""Functions that return a proposal on which m4 cannot cast a late vote."""

STILL_ACCEPTED: dict[str, Callable[[LedgerBuilder], Proposal]] = {
    "closed": _closed,
    "closed with its votes": _closed_with_its_votes,
    "expired": _expired,
    "before a rejoin": _rejoined,
}
"""Functions that return a proposal on which m1 might hope to keep out a late vote of m4."""


def _decided_with_faulty_voter(builder: LedgerBuilder, proof: Equivocation) -> tuple[LedgerBuilder, bytes]:
    """Return the certificate of a decision whose tally excludes m4 because of a proof."""
    proposal = settle(builder, approve="m4")
    builder.block(proof)
    builder.block(*builder.votes(proposal, "m1 m2 m3"))
    text = builder.certificate(builder.store.state.proposals)
    assert decode(text.strip(), DecisionCertificate).equivocations == (proof,)
    return builder, text


def _contradiction(key: Key, *, signed_under: int = 3, recorded_under: int = 3) -> tuple[LedgerBuilder, bytes]:
    builder = late_ledger(version=signed_under, key=key)
    proposal = settle(builder)
    proof = proof_of(late(builder, proposal), late(builder, proposal, "approve"))
    if recorded_under > signed_under:
        builder.change(UpdateRules(replace(builder.epoch.rules, protocol_version=recorded_under)))
    if recorded_under >= 3:
        return _decided_with_faulty_voter(builder, proof)
    with without_version_gate():
        return _decided_with_faulty_voter(builder, proof)


def _repeated_as_late(key: Key) -> tuple[LedgerBuilder, bytes]:
    builder = late_ledger(key=key)
    proposal = settle(builder)
    proof = proof_of(builder.votes(proposal, reject="m4")[0], late(builder, proposal))
    with patch.object(admission, "require_valid_equivocation"):
        return _decided_with_faulty_voter(builder, proof)


def _counted(key: Key) -> tuple[LedgerBuilder, bytes]:
    builder = late_ledger(key=key)
    proposal = settle(builder)
    certificate = decode(builder.certificate(1).strip(), DecisionCertificate)
    votes = (late(builder, proposal, "approve", "m1").inclusion_proof(0), *certificate.votes[1:])
    return builder, encode(structs.replace(certificate, votes=votes))


LATE_CERTIFICATES: dict[str, tuple[Callable[[Key], tuple[LedgerBuilder, bytes]], bool]] = {
    "two different late votes": (_contradiction, True),
    "signed before the activation": (lambda key: _contradiction(key, signed_under=2), True),
    "recorded under protocol 2": (lambda key: _contradiction(key, signed_under=2, recorded_under=2), False),
    "a missed vote and its late vote": (_repeated_as_late, False),
    "a late vote in place of a counted vote": (_counted, False),
}
"""For each case, a function that builds a ledger and the certificate of an approval, and whether that is valid."""

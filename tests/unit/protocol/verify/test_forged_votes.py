"""A vote counts only with its voter's signature, both in a node and in the offline verifiers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication.errors import VerificationError
from replication.protocol.errors import CommandError
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.signatures import Signed
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

VERIFIERS: dict[str, Callable[[LedgerBuilder], object]] = {
    "audit log": lambda builder: verify_export(builder.export(), builder.genesis),
    "certificate": lambda builder: verify_certificate(builder.certificate(1), builder.genesis),
}


def ballot_of_m3(builder: LedgerBuilder, digest: str, signer: str) -> SignedBallot:
    """Return an approval in the name of m3, which the key of `signer` has signed."""
    return SignedBallot.by("m3", builder.keys[signer], builder.genesis.cluster, 0, (Vote(digest, "approve"),))


def test_ledger_refuses_a_vote_that_another_voter_has_signed() -> None:
    builder = LedgerBuilder()
    digest = builder.proposal().digest
    builder.application.admit(encode(ballot_of_m3(builder, digest, "m3")))
    with pytest.raises(CommandError):
        builder.application.admit(encode(ballot_of_m3(builder, digest, "m1")))


@pytest.mark.parametrize("verify", VERIFIERS.values(), ids=VERIFIERS)
def test_verifier_refuses_a_committed_vote_that_another_voter_has_signed(
    verify: Callable[[LedgerBuilder], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    def decided(signer: str) -> LedgerBuilder:
        builder = LedgerBuilder()
        proposal = builder.proposal()
        commands: list[Any] = [*builder.votes(proposal, "m1 m2"), ballot_of_m3(builder, proposal.digest, signer)]
        with monkeypatch.context() as patch:
            patch.setattr(Signed, "verifies", lambda *_: True)  # The nodes that commit the block check nothing.
            builder.block(builder.batch(proposal), *commands)
        return builder

    verify(decided("m3"))
    forged = decided("m1")
    with pytest.raises(VerificationError):
        verify(forged)

"""Tests that the verifier rejects a genuine proof of the wrong kind of entry, and signed but malformed evidence."""

from __future__ import annotations

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import NONCE, LedgerBuilder

from replication._util.codec import decode, encode
from replication.errors import VerificationError
from replication.node.storage.proofs import epoch_proofs
from replication.protocol.ledger import admission
from replication.protocol.schema.epochs import Remove
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.verify.certificate import DecisionCertificate
from replication.protocol.verify.epochs import EpochProof, epoch_after_entry
from replication.protocol.verify.tool_calls.permits import LogExcerpt, PermitAudit, RootProof, verify_audit
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


@pytest.fixture
def builder() -> LedgerBuilder:
    """Provide a ledger whose only proposal has removed a voter."""
    builder = LedgerBuilder()
    builder.change(Remove("m4"))
    return builder


@pytest.fixture
def removal(builder: LedgerBuilder) -> EpochProof:
    """Provide the valid proof of the audit entry that removed the voter."""
    [proof] = epoch_proofs(builder.store, builder.epoch.number)
    return proof


def test_verify_certificate_with_another_entry_as_tally_fails(builder: LedgerBuilder, removal: EpochProof) -> None:
    certificate = decode(builder.certificate(1).strip(), DecisionCertificate)
    forged = replace(certificate, tally=removal.entry, index=removal.index, path=removal.path)
    with pytest.raises(VerificationError, match="contains no tally"):
        verify_certificate(encode(forged), builder.genesis)


def test_verify_audit_with_another_entry_as_verdict_root_fails(builder: LedgerBuilder, removal: EpochProof) -> None:
    root = RootProof(removal.commit, removal.entry, removal.index, removal.size, removal.path)
    audit = PermitAudit(builder.now_ms, (removal,), (LogExcerpt("m1", (), root),), ())
    with pytest.raises(VerificationError, match="not a verdict root"):
        verify_audit(audit, builder.genesis)


def test_verify_audit_with_another_change_as_checkpoint_fails(builder: LedgerBuilder, removal: EpochProof) -> None:
    """A checkpoint excuses missing verdicts, so a voter that hides one must not be able to invent a checkpoint."""
    audit = PermitAudit(builder.now_ms, (removal,), (), ())
    assert verify_audit(audit, builder.genesis) == []
    with pytest.raises(VerificationError, match="does not apply a checkpoint"):
        verify_audit(replace(audit, checkpoint=removal), builder.genesis)


def test_epoch_after_entry_with_tally_labeled_as_governance_fails(builder: LedgerBuilder, removal: EpochProof) -> None:
    [tally] = builder.entries("tally")
    with pytest.raises(VerificationError, match="contains no epoch change"):
        epoch_after_entry(builder.genesis.epoch, replace(removal.entry, data=tally.data), builder.genesis)


@pytest.mark.parametrize(
    ("text", "problem"), [(b'{"amount":1,"amount":2000}', "not canonical JSON"), (b"[1]", "not a JSON object")]
)
def test_verifier_with_malformed_evidence_that_a_quorum_approved_fails(
    text: bytes, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "_check_text", lambda _: None)
    builder = LedgerBuilder()
    disclosure = Disclosure(Raw(text), NONCE[:32])
    builder.disclosures[disclosure.salted] = disclosure
    proposal = replace(builder.proposal(), evidence=disclosure.salted)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2 m3 m4"))
    with pytest.raises(VerificationError, match=problem):
        verify_certificate(builder.certificate(1), builder.genesis)
    with pytest.raises(VerificationError, match=problem):
        verify_export(builder.export(), builder.genesis)

"""A decision as its certificate proves it, whether the certificate comes from a voter or from an archive."""

from __future__ import annotations

from dataclasses import dataclass

from replication.protocol.schema.proposals import Proposal
from replication.protocol.verify.certificate import (
    CertificateReport,
    DecisionCertificate,
    verify_certificate,
)
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.errors import read


@dataclass(frozen=True, slots=True)
class VerifiedDecision:
    """A proposal whose voting has ended, and the facts that its decision certificate proves."""

    proposal: Proposal
    report: CertificateReport

    @classmethod
    def of(cls, certificate: str, known: EpochChain, report: CertificateReport | None = None) -> VerifiedDecision:
        """Verify a decision certificate like `verify_certificate`, unless `report` is the result of doing so."""
        report = report or verify_certificate(certificate, known.genesis, known)
        return cls(read(certificate.encode(), DecisionCertificate).proposal.item, report)

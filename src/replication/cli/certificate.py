"""`acp certificate` and `acp verify`: a proof of a decision, and checks without a network.

Here is also how commands read files that they check.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal

import typer
from msgspec import to_builtins
from rich.console import RenderableType

from replication._util.codec import MalformedError, as_written, decode, encode
from replication.cli.audit import write_lines
from replication.cli.options import (
    DirectoryOption,
    GenesisOption,
    OutputOption,
    ProposalArgument,
    load_trusted,
)
from replication.cli.output import Answer, is_seen, pairs, print_exactly, table, verdict
from replication.cli.permits import audit_report, proven_decisions
from replication.client import Client
from replication.consensus.holds import RELEASE
from replication.schema.genesis import Genesis
from replication.ui.html import moment
from replication.ui.text.holds import release_scope
from replication.verify import (
    CertificateReport,
    DecisionCertificate,
    EpochChain,
    VerificationError,
    verify_certificate,
    verify_export,
)
from replication.verify.certificate import MAX_CERTIFICATE_BYTES
from replication.verify.epochs import Epochs
from replication.verify.errors import read
from replication.verify.export import MAX_LINE_BYTES, is_export
from replication.verify.permits import PermitAudit, verify_audit
from replication.verify.status_list import HEAD_FILE, file_name, read_head


def certificate(
    client: Client,
    proposal_id: ProposalArgument,
    output: OutputOption = None,
    form: Annotated[
        Literal["json", "dsse"],
        typer.Option(
            "--format",
            help="json: the whole proof. dsse: an envelope for other tools, signed by the voters, with the decision.",
        ),
    ] = "json",
) -> Answer | None:
    """Fetch the proof of a decision.

    With the genesis file at hand it is verified as well. At a terminal it is shown in words, unless --output says where
    to put it.
    """
    found = client.certificate(proposal_id)
    text = found.text.removesuffix("\n") if form == "json" else _envelope(found.text.removesuffix("\n"))
    if output is not None:
        write_lines(output, [text])
        checked = "verified" if found.verified else "not verified, since no genesis file is at hand"
        document = {"proposal_id": proposal_id, "file": output, "verified": found.verified}
        return Answer(document, said=f"The certificate of {proposal_id} is in {output} ({checked}).")
    if found.report is not None and is_seen():
        return Answer(json.loads(text), *_proven(found.report), said=f"Save it: acp certificate {proposal_id} -o FILE")
    print_exactly([text])
    return None


def _envelope(text: str) -> str:
    """The commit certificate as a DSSE envelope, with the tally entry and its inclusion path added."""
    found = decode(text.encode(), DecisionCertificate)
    decision = {name: getattr(found, name) for name in ("tally", "index", "size", "path")}
    return encode({**found.commit.dsse, **decision}).decode()


def verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A certificate or an exported record; - for stdin.")],
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
    epochs: Annotated[
        Path | None,
        "What is known of later epochs, as the directory of a gate or a newer certificate: keys that were "
        "replaced are believed no more.",
    ] = None,
) -> Answer:
    """Verify a certificate or an exported record.

    Nothing is needed but the genesis file. Exit code 7 when it does not verify. Keys that voters have replaced since
    can still sign: with the genesis file alone, who has stolen a quorum of them is believed.
    """
    trusted = load_trusted(genesis, directory)
    known = None if epochs is None else load_epochs(epochs, trusted)
    lines = read_lines(file)
    first = next(lines, b"")
    if is_export(first):
        facts = {"valid": True, **to_builtins(verify_export(chain([first], lines), trusted, known))}
        words = "The record is whole and every signature, tally and commit in it verifies."
        return Answer(facts, pairs(facts), verdict(words))
    whole = joined(chain([first], lines), MAX_CERTIFICATE_BYTES)
    if whole.rstrip().endswith(b'"type":"permitaudit"}'):
        audit = read(whole, PermitAudit)
        answers = verify_audit(audit, trusted, known)
        return audit_report(answers, (), proven_decisions(audit, answers, trusted, known))
    report = verify_certificate(whole, trusted, known)
    return Answer({"valid": True, "authorizes": report.authorizes, **to_builtins(report)}, *_proven(report))


def _proven(report: CertificateReport) -> Iterable[RenderableType]:
    """What a certificate proves, between two lines with the verdict."""
    effect = "AUTHORIZES" if report.authorizes else "does NOT authorize"
    words = verdict(f"The certificate is valid and {effect} what it is about.")
    facts = {
        "proposal": report.proposal_id,
        "action": report.action,
        "target": report.target,
        **({"ends": release_scope(report.seen)} if report.action == RELEASE else {}),
        "evidence": "not in this certificate (erased, or left out)" if report.evidence is None else report.evidence,
        "decision": report.decision,
        "decided": moment(report.time_ms),
        "signed by": ", ".join(report.signers),
        "cluster": report.cluster,
    }
    for deed, name in ("proposed", report.requested_by), ("closed", report.closed_for):
        facts |= {deed: f"{report.proposer} says: for {name}"} if name else {}
    orders = {voter: f"{voter} says: for {name}" for voter, name in report.voted_for.items()}
    rows = [(voter, value, orders.get(voter, "")) for voter, value in report.votes.items()]
    rows += [(f"@{name}", value, "signed on their own device") for name, value in report.approvals.items()]
    return words, pairs(facts), table("Votes", ("voter", "vote", "whose word"), rows), words


def load_epochs(path: Path, trusted: Genesis) -> EpochChain:
    """What the directory of a gate, or a certificate, proves about epochs. Raises `VerificationError`."""
    known = EpochChain(trusted)
    if path.is_dir():
        path /= file_name("epochs", read_head((path / HEAD_FILE).read_bytes()).epochs)
    try:
        lines = read_lines(path)
        raw = as_written(joined(lines, MAX_CERTIFICATE_BYTES))
        found: Epochs | DecisionCertificate = decode(raw, Epochs | DecisionCertificate)  # type: ignore[arg-type]
    except MalformedError as error:
        raise VerificationError(f"{path} proves nothing about epochs: {error}") from error
    known.follow(found.links if isinstance(found, Epochs) else found.epochs)
    return known


def read_lines(path: Path) -> Iterator[bytes]:
    """The non-empty lines of a file, or of stdin for ``-``. A line over `MAX_LINE_BYTES` comes in pieces."""
    with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as stream:
        while line := stream.readline(MAX_LINE_BYTES + 2):
            if as_written(line):
                yield line


def joined(pieces: Iterable[bytes], limit: int) -> bytes:
    """Concatenate `pieces`, stopping as soon as the result exceeds `limit` bytes."""
    whole = bytearray()
    for piece in pieces:
        whole += piece
        if len(whole) > limit:
            break
    return bytes(whole)

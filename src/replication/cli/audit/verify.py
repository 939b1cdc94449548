"""The `acp verify` command, and helpers for reading the files that commands verify."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import Annotated

import typer
from msgspec import to_builtins
from rich.console import RenderableType

from replication._util.codec import MalformedError, decode, normalize_text_file
from replication.cli.common.options import (
    DirectoryOption,
    GenesisOption,
    load_trusted_genesis,
)
from replication.cli.common.output import CommandResult, pairs, result_line, table
from replication.cli.common.permit_views import audit_report
from replication.cli.common.views import call_fields
from replication.consensus.holds import RELEASE
from replication.errors import VerificationError
from replication.schema.genesis import Genesis
from replication.ui.html import moment
from replication.ui.text.calls import Call, render_restriction
from replication.ui.text.describe import describe_logged_grant
from replication.ui.text.holds import release_scope
from replication.ui.text.labels import word_for
from replication.verify import CertificateReport, EpochChain, verify_certificate, verify_export
from replication.verify.certificate import MAX_CERTIFICATE_BYTES, DecisionCertificate
from replication.verify.epochs import EpochsFile
from replication.verify.errors import read, require
from replication.verify.export import MAX_LINE_BYTES, is_export
from replication.verify.permits import PermitAudit
from replication.verify.status_list import HEAD_FILE, file_name, read_head


def verify(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE...",
            help="Decision certificate, audit log export, or proofs saved by 'acp permits'. Use - for stdin.",
        ),
    ],
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
    epochs: Annotated[
        Path | None,
        (
            "Gate directory or newer decision certificate from which to learn about later membership changes. "
            "Signatures by keys that have since been retired are then rejected."
        ),
        "PATH",
    ] = None,
) -> CommandResult:
    """Verify a decision certificate or an audit log export offline.

    Verification needs only the genesis file. The command exits with code 7 if verification fails. To verify
    archives and a later export as one chain, list them with the oldest first.

    The genesis file alone cannot show that a key has been retired, so an attacker who steals a quorum of retired keys
    can forge a certificate. Use --epochs to reject retired keys.

    Examples:
        acp verify decision.json --genesis genesis.json
        acp verify audit.jsonl --dir cluster --epochs cluster/gate
        acp verify archives/node-1-*.jsonl audit.jsonl --genesis genesis.json
    """
    trusted = load_trusted_genesis(genesis, directory)
    known_epochs = None if epochs is None else load_epochs(epochs, trusted)
    lines = chain.from_iterable(map(read_lines, files))
    first = next(lines, b"")
    if is_export(first):
        fields = {"valid": True, **to_builtins(verify_export(chain([first], lines), trusted, known_epochs))}
        conclusion = "The audit log is valid: every signature, tally and commit was verified."
        if fields["checkpoint"]:
            conclusion = (
                f"The audit log is valid after block {fields['checkpoint']}. The earlier blocks were not verified. "
                "To verify them, list their archives first."
            )
        return CommandResult(fields, pairs(fields), result_line(conclusion))
    require(len(files) == 1, f"{files[0]} is not an archive or an export. Verify other files one at a time.")
    content = join_chunks(chain([first], lines), MAX_CERTIFICATE_BYTES)
    if content.rstrip().endswith(b'"type":"permitaudit"}'):
        return audit_report(read(content, PermitAudit), trusted, known_epochs)
    report = verify_certificate(content, trusted, known_epochs)
    return CommandResult(
        {"valid": True, "authorizes": report.authorizes, **to_builtins(report)}, *render_certificate(report)
    )


def render_certificate(report: CertificateReport) -> Iterable[RenderableType]:
    """Render a verified decision certificate for the terminal.

    The verification result appears both above and below the contents.
    """
    effect = "AUTHORIZES" if report.authorizes else "does NOT authorize"
    conclusion = result_line(f"The decision certificate is valid and {effect} the action.")
    call = Call.of(report.action, report.evidence)
    evidence = "not included (erased or omitted)" if report.evidence is None else report.evidence
    grant = None if report.grant is None else describe_logged_grant(report.target, report.grant, report.evidence)
    fields = {
        "proposal": report.proposal_id,
        "action": report.action,
        "target": report.target,
        **({"releases": release_scope(report.seen)} if report.action == RELEASE else {}),
        **({} if report.restriction is None else {"restriction": render_restriction(report.restriction)}),
        **({} if grant is None else {"unless revoked": grant.headline}),
        **({"evidence": evidence} if call is None else call_fields(call)),
        "decision": word_for(report.action, report.decision),
        "decided": moment(report.time_ms),
        "signed by": ", ".join(report.signers),
        "cluster": report.cluster,
    }
    for label, name in ("proposed", report.requested_by), ("closed", report.close_requested_by):
        fields |= {label: f"for {name}, according to {report.proposer}"} if name else {}
    origins = {voter: f"for {name}, according to {voter}" for voter, name in report.votes_requested_by.items()}
    rows = [(voter, word_for(report.action, value), origins.get(voter, "")) for voter, value in report.votes.items()]
    rows += [
        (f"@{name}", word_for(report.action, value), "signed with a device key")
        for name, value in report.approvals.items()
    ]
    return conclusion, pairs(fields), table("Votes", ("voter", "vote", "origin"), rows), conclusion


def load_epochs(path: Path, trusted: Genesis) -> EpochChain:
    """Load and verify the epoch proofs in a gate directory or a decision certificate.

    Raises:
        VerificationError: The file contains no valid epoch proofs.
    """
    epoch_chain = EpochChain(trusted)
    if path.is_dir():
        path /= file_name("epochs", read_head((path / HEAD_FILE).read_bytes()).epochs)
    try:
        lines = read_lines(path)
        raw = normalize_text_file(join_chunks(lines, MAX_CERTIFICATE_BYTES))
        source: EpochsFile | DecisionCertificate = decode(raw, EpochsFile | DecisionCertificate)  # type: ignore[arg-type]
    except MalformedError as error:
        raise VerificationError(f"Cannot read epoch proofs from {path}: {error}") from error
    epoch_chain.follow(source.proofs if isinstance(source, EpochsFile) else source.epochs)
    return epoch_chain


def read_lines(path: Path) -> Iterator[bytes]:
    """Yield the non-empty lines of a file, or of stdin if the path is ``-``.

    A line longer than `MAX_LINE_BYTES` is yielded in several chunks.
    """
    with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as stream:
        while line := stream.readline(MAX_LINE_BYTES + 2):
            if normalize_text_file(line):
                yield line


def join_chunks(chunks: Iterable[bytes], limit: int) -> bytes:
    """Concatenate chunks of bytes, stopping as soon as the result exceeds `limit` bytes."""
    content = bytearray()
    for chunk in chunks:
        content += chunk
        if len(content) > limit:
            break
    return bytes(content)

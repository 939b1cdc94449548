"""Downloads the evidence with which `acp permits` proves what the voters have reported about tool calls.

A list of calls rests only on what the voters say. To make it checkable, this module asks each voter for its verdicts
with their Merkle proofs, and fetches the decision certificate of each call that went to approvers. The result is a
`PermitAudit`, which `protocol.verify.tool_calls.permits` can verify without a cluster.

A voter answers with *excerpts* (`LogExcerpt`): the requested verdicts from one segment of its verdict log, with their
Merkle paths. It can also send the proof of its *checkpoint*, which shows up to what time the audit log is archived.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from replication._util.codec import decode
from replication._util.limits import DEFAULT_PAGE_SIZE
from replication._util.times import host_time_ms
from replication.api.client.async_client import AsyncClient
from replication.api.messages.tool_calls.verdicts import ProveVerdictsRequest
from replication.consensus.approval import PERMIT
from replication.consensus.model import Decision
from replication.errors import NotFoundError, RemoteError, ResponseError
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.tool_calls.permits import Permit
from replication.protocol.verify.certificate import CertificateReport, verify_certificate
from replication.protocol.verify.epochs import EpochChain, EpochProof
from replication.protocol.verify.tool_calls.permits import LogExcerpt, PermitAudit, archived_until, check_excerpt
from replication.ui.activity.outcomes import CallOutcome, LoggedCall, review_outcome
from replication.ui.activity.reports import CallReports, key_of
from replication.ui.activity.voters import VoterPanel


async def audit_calls(panel: VoterPanel, calls: Sequence[LoggedCall]) -> PermitAudit:
    """Download and verify the proofs of the verdicts on calls, and fetch the decision certificates of their reviews.

    A voter whose proofs are invalid or late is left out, and is added to `panel.problems`.

    Returns:
        The input for the verifier's `verify_audit`.

    Raises:
        UnavailableError: No voter responded.
        VerificationError: A decision certificate is invalid.
    """
    return await _download(panel, [(item.voter, item.number) for call in calls for item in call.verdicts], calls, ())


async def audit_permits(panel: VoterPanel, permits: Sequence[Permit]) -> tuple[PermitAudit, list[LoggedCall]]:
    """Download what the voters have logged under the verdict numbers of permits, as `audit_calls` does.

    Returns:
        The input for the verifier's `verify_audit`, and the calls of the permits as the voters report them.
    """
    reports = CallReports(panel)
    await reports.complete([key_of(permit.request.subject) for permit in permits])
    calls = [item.call for item in reports.calls().values()]
    numbers = [(voter, proof.verdict.number) for permit in permits for voter, proof in permit.verdicts.items()]
    return await _download(panel, numbers, calls, permits), calls


async def _download(
    panel: VoterPanel, numbers: Sequence[tuple[str, int]], calls: Iterable[LoggedCall], permits: Sequence[Permit]
) -> PermitAudit:
    checkpoints: dict[tuple[int, int], EpochProof] = {}

    async def prove(voter: str) -> list[LogExcerpt]:
        await panel.client.epoch(node=voter)
        wanted = sorted({number for owner, number in numbers if owner == voter})
        excerpts = list[LogExcerpt]()
        for start in range(0, len(wanted), DEFAULT_PAGE_SIZE):
            missing = set(wanted[start : start + DEFAULT_PAGE_SIZE])
            while missing:  # A node limits the work for one response.
                proven = await _prove(panel, voter, tuple(sorted(missing)), checkpoints)
                returned = {verdict.number for excerpt in proven for verdict, _ in excerpt.verdicts}
                if not returned:
                    break
                excerpts += proven
                missing -= returned
        return excerpts

    excerpts = tuple(excerpt for proven in (await panel.ask(prove)).values() for excerpt in proven)
    certificates = await _certificates(panel.client, calls, panel.problems)
    newest = checkpoints[max(checkpoints)] if checkpoints else None
    return PermitAudit(host_time_ms(), tuple(panel.epochs.proofs), excerpts, tuple(permits), certificates, newest)


async def _prove(
    panel: VoterPanel, voter: str, numbers: tuple[int, ...], checkpoints: dict[tuple[int, int], EpochProof]
) -> list[LogExcerpt]:
    """Return a voter's verified excerpts, and add the proof of its checkpoint to `checkpoints`."""
    response = await panel.call(voter, ProveVerdictsRequest(numbers))
    if response.checkpoint:
        proof = decode(response.checkpoint, EpochProof)
        checkpoints[archived_until(proof, panel.epochs)] = proof
    excerpts = [decode(raw, LogExcerpt) for raw in response.excerpts]
    returned = [verdict.number for excerpt in excerpts for verdict, _ in excerpt.verdicts]
    if len(returned) > len(numbers) or set(returned) - set(numbers) or any(item.voter != voter for item in excerpts):
        raise ResponseError("the node returned verdicts that were not requested")
    for excerpt in excerpts:
        check_excerpt(excerpt, panel.epochs)
    return excerpts


async def _certificates(client: AsyncClient, calls: Iterable[LoggedCall], problems: dict[str, str]) -> tuple[str, ...]:
    certificates = list[str]()
    for call in calls:
        if not call.proposal_id or call.outcome in (CallOutcome.REVIEW, CallOutcome.UNKNOWN):
            continue
        try:
            certificates.append((await client.certificate(call.proposal_id)).text)
        except (RemoteError, ResponseError, OutgrownError) as error:
            problems["approver decisions"] = str(error)
            if not isinstance(error, NotFoundError | OutgrownError):  # An old decision must not hide the later ones.
                break
    return tuple(certificates)


def proven_reviews(audit: PermitAudit, epochs: EpochChain) -> dict[str, CertificateReport]:
    """Verify the decision certificates of an audit, and return those of tool calls by request digest.

    Raises:
        VerificationError: A decision certificate is invalid.
    """
    reports = (verify_certificate(text, epochs.genesis, epochs) for text in audit.certificates)
    return {report.request_id: report for report in reports if report.action == PERMIT}


def with_review(call: LoggedCall, report: CertificateReport | None) -> LoggedCall:
    """Return a call with the outcome that a decision certificate proves, if there is one."""
    if report is None:
        return call
    return call.with_proposal(report.proposal_id, review_outcome(Decision(report.decision), report.cause))

"""Names the reports of an incident, so that the ledger sees repeats, and checks the answers (PROTOCOL.md §17.17)."""

from __future__ import annotations

import hmac
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from agent_consensus.formats.canonical import canonical_json
from replication._util.codec import encode
from replication._util.limits import INCIDENTS_VERSION
from replication.api.messages.voting import ProposalInfo, ProposeRequest
from replication.consensus.holds import HOLD_ACTIONS, RELEASE
from replication.consensus.model import Decision
from replication.protocol.schema.incidents import key_hash
from replication.protocol.schema.masks import mask_incident
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.voting_rules import MAX_LIFETIME_MS, ClusterRules

DEFAULT_COOLDOWN_MS: Final = 3_600_000

SHARED_RELEASE: Final = "release"
"""The incident that `acp propose release`, the console and the intake use, so that their releases are one proposal."""

NOT_ACTIVE: Final = (
    f"Incidents need protocol version {INCIDENTS_VERSION}, which the voters have not activated. Run `acp doctor`, "
    "which names the vote that does."
)


def as_report(request: ProposeRequest, secret: bytes, now_ms: int) -> ProposeRequest:
    """Replace the `incident` of a request with the request IDs and the salt of its report.

    Only senders with the same secret get the same IDs, so nobody else can have a report rejected before it is true.
    A release without evidence needs no secret, because its rejection answers nobody, and every operator must join it.
    """
    cooldown_ms = request.cooldown_ms or DEFAULT_COOLDOWN_MS
    key = mask_incident(request.incident)
    subject = key, request.action, request.target, request.seen or 0, request.restriction
    content = encode(subject) + canonical_json(request.evidence or {})
    is_shared = request.action == RELEASE and not request.evidence

    def tag(purpose: object) -> str:
        return hmac.digest(b"" if is_shared else secret, f"report {purpose} ".encode() + content, "sha256").hex()

    prefix = f"incident.{sha256(key.encode()).hexdigest()[:32]}."
    period = 0 if is_shared else now_ms // cooldown_ms
    return replace(
        request,
        request_id=prefix + tag(period)[:22],
        earlier_id="" if is_shared else prefix + tag(period - 1)[:22],
        salt=tag("salt")[:32],
        cooldown_ms=cooldown_ms,
        incident="",
    )


def answers(report: ProposeRequest, proposal: ProposalInfo, since_ms: int, rules: ClusterRules) -> bool:
    """Return whether a proposal with the right action and target answers a report that was made at `since_ms`.

    A faulty node could otherwise drop a report and show the result of an earlier one, or let it expire at once.
    The caller must also check `is_outdated`, which can be true of a correct node's answer.
    """
    if key_hash(proposal.request_id) != key_hash(report.request_id):
        return False
    if proposal.id == report.awaited_id:
        return True
    window_ms = rules.window_ms(report.action) if report.window_ms is None else report.window_ms
    expiry_ms = rules.expiry_ms(report.action) if report.expiry_ms is None else report.expiry_ms
    has_time = proposal.ends_ms - proposal.created_ms >= min(filter(None, (window_ms, expiry_ms, MAX_LIFETIME_MS)))
    if not proposal.approved and not (has_time and proposal.request_id in (report.request_id, report.earlier_id)):
        return False
    if not proposal.decided or (proposal.approved and proposal.action in HOLD_ACTIONS):
        return True
    lasts = proposal.approved or (proposal.decision is Decision.REJECTED and proposal.action != RELEASE)
    lasting_ms = (report.cooldown_ms or 0) if lasts else 0
    return since_ms <= proposal.decided_ms + lasting_ms + 2 * rules.max_clock_skew_ms


def is_outdated(report: ProposeRequest, proposal: ProposalInfo) -> bool:
    """Return whether a release, which may have come after the node's answer, keeps a hold from answering a report."""
    return report.cooldown_ms is not None and proposal.is_released and proposal.id != report.awaited_id


def is_superseded_report(proposal: ProposalInfo) -> bool:
    """Return whether a proposal ended because another report of its incident was approved."""
    return bool(key_hash(proposal.request_id)) and getattr(proposal.tally, "cause", "") == TallyCause.SUPERSEDED

"""Converts the records of `acp audit stream` to events of the Open Cybersecurity Schema Framework (OCSF).

Security tools such as a SIEM can read OCSF without a parser of their own for this product. A tool call and its review
become API Activity, any other decision becomes Entity Management, and a gap in the stream is an Application Error. The
numbers in this module are those of the OCSF schema.

`deploy/docs/reference/events.md` documents the mapping. Events contain no argument values, messages or evidence,
except for governance changes, which the audit log stores permanently.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import IntEnum
from hashlib import sha256
from typing import Any, Final, NamedTuple

from agent_consensus.formats.names import decode_name
from replication._util.codec import encode
from replication._util.version import VERSION
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import Decision
from replication.enforcer.permits.objections import OBJECTIONS
from replication.history.decisions import VerifiedDecision
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.masks import mask_text
from replication.ui.activity.calls import CallOutcome, LoggedCall, VoterVerdict
from replication.ui.activity.stream import Gap, Record
from replication.ui.text.calls import render_agent, render_call, render_caller
from replication.ui.text.describe import describe
from replication.ui.text.labels import word_for

OCSF_VERSION: Final = "1.8.0"

Event = dict[str, Any]

_OTHER: Final = 99
"""The value of an OCSF enumeration for which the event supplies its own caption."""


class _Class(NamedTuple):
    uid: int
    name: str
    category: str


_API_ACTIVITY: Final = _Class(6003, "API Activity", "Application Activity")
_APPLICATION_ERROR: Final = _Class(6008, "Application Error", "Application Activity")
_ENTITY_MANAGEMENT: Final = _Class(3004, "Entity Management", "Identity & Access Management")


class _Enumeration(IntEnum):
    """An OCSF enumeration whose captions are the names of its members in title case."""

    def attributes(self, name: str) -> Event:
        return {f"{name}_id": self.value, name: self.name.replace("_", " ").title()}


class _SeverityId(_Enumeration):
    INFORMATIONAL = 1
    LOW = 2
    MEDIUM = 3
    HIGH = 4


class _StatusId(_Enumeration):
    UNKNOWN = 0
    SUCCESS = 1
    FAILURE = 2
    PENDING = _OTHER


class _Confidence(_Enumeration):
    LOW = 1
    HIGH = 3


class _Action(_Enumeration):
    UNKNOWN = 0
    ALLOWED = 1
    DENIED = 2
    OBSERVED = 3
    MODIFIED = 4


class _Disposition(_Enumeration):
    UNKNOWN = 0
    ALLOWED = 1
    BLOCKED = 2
    QUARANTINED = 3
    APPROVED = 8
    RESTORED = 9
    DELAYED = 14
    DETECTED = 15
    NO_ACTION = 16
    LOGGED = 17
    ACCESS_REVOKED = 24
    REJECTED = 25
    ERROR = 27


class _ControlAttributes(NamedTuple):
    """The attributes of the `security_control` profile and of the base event that an outcome determines."""

    action: _Action
    disposition: _Disposition
    status: _StatusId
    severity: _SeverityId = _SeverityId.INFORMATIONAL

    def attributes(self) -> Event:
        event: Event = {"is_alert": self.severity >= _SeverityId.MEDIUM}
        for name, member in self._asdict().items():
            event |= member.attributes(name)
        return event


_CALL_RESULTS: Final = {
    CallOutcome.ALLOWED: _ControlAttributes(_Action.ALLOWED, _Disposition.ALLOWED, _StatusId.SUCCESS),
    CallOutcome.DENIED: _ControlAttributes(_Action.DENIED, _Disposition.BLOCKED, _StatusId.FAILURE, _SeverityId.MEDIUM),
    CallOutcome.REVIEW: _ControlAttributes(_Action.MODIFIED, _Disposition.DELAYED, _StatusId.PENDING, _SeverityId.LOW),
    CallOutcome.ERROR: _ControlAttributes(_Action.DENIED, _Disposition.ERROR, _StatusId.FAILURE, _SeverityId.LOW),
    CallOutcome.UNKNOWN: _ControlAttributes(_Action.UNKNOWN, _Disposition.UNKNOWN, _StatusId.UNKNOWN),
}
_SHADOW_LOGGED: Final = _ControlAttributes(_Action.OBSERVED, _Disposition.LOGGED, _StatusId.SUCCESS)
_SHADOW_DETECTED: Final = _ControlAttributes(
    _Action.OBSERVED, _Disposition.DETECTED, _StatusId.SUCCESS, _SeverityId.LOW
)

_DECISION_RESULTS: Final[dict[str, _ControlAttributes]] = {
    Decision.APPROVED: _ControlAttributes(_Action.ALLOWED, _Disposition.APPROVED, _StatusId.SUCCESS, _SeverityId.LOW),
    Decision.REJECTED: _ControlAttributes(_Action.DENIED, _Disposition.REJECTED, _StatusId.FAILURE, _SeverityId.LOW),
    Decision.NO_QUORUM: _ControlAttributes(_Action.DENIED, _Disposition.NO_ACTION, _StatusId.FAILURE, _SeverityId.LOW),
}
_APPROVED_RESULTS: Final = {
    "quarantine": _ControlAttributes(_Action.DENIED, _Disposition.QUARANTINED, _StatusId.SUCCESS, _SeverityId.HIGH),
    "terminate": _ControlAttributes(_Action.DENIED, _Disposition.ACCESS_REVOKED, _StatusId.SUCCESS, _SeverityId.HIGH),
    "restrict": _ControlAttributes(_Action.DENIED, _Disposition.ACCESS_REVOKED, _StatusId.SUCCESS, _SeverityId.MEDIUM),
    "release": _ControlAttributes(_Action.MODIFIED, _Disposition.RESTORED, _StatusId.SUCCESS, _SeverityId.MEDIUM),
    GOVERNANCE: _ControlAttributes(_Action.ALLOWED, _Disposition.APPROVED, _StatusId.SUCCESS, _SeverityId.MEDIUM),
}
"""The results of the approved actions that differ from the general case."""

_ENTITY_ACTIVITIES: Final = {
    "quarantine": (12, "Suspend"),
    "terminate": (11, "Deactivate"),
    "restrict": (3, "Update"),
    "release": (13, "Resume"),
    GOVERNANCE: (3, "Update"),
}


def ocsf_event(record: Record, genesis: Genesis, now_ms: int) -> Event:
    """Return the OCSF event for a record of the decision log of the cluster `genesis`."""
    if isinstance(record, LoggedCall):
        event = _call_event(record, genesis)
    elif isinstance(record, Gap | range):
        event = _gap_event(record, genesis, now_ms)
    else:
        event = _decision_event(record, genesis)
    event["metadata"]["logged_time"] = now_ms
    return event


def _call_event(call: LoggedCall, genesis: Genesis) -> Event:
    # The approvers' decision is a separate event, so this event is the same before and after that decision.
    outcome = call.outcome.by_voters
    identity = call.subject, call.agent, call.is_confirmed, outcome.value
    checks = {finding["check"] for verdict in call.verdicts for finding in _findings(verdict)}
    confidence = _Confidence.HIGH if call.is_confirmed else _Confidence.LOW
    claim = {"claimed_agent": decode_name(mask_text(call.claimed_agent))} if call.claimed_agent else {}
    agent = mask_text(call.agent)
    mode = " in shadow mode" if call.is_shadow else ""
    return {
        **_classification(_API_ACTIVITY, _OTHER, "Tool Call"),
        "time": call.time_ms,
        "message": f"{render_caller(agent, call.enforcer)} called {render_call(call.tool, None)}: {outcome}{mode}",
        **_call_result(call, outcome).attributes(),
        **confidence.attributes("confidence"),
        "status_code": outcome.value,
        **_call_attributes(agent, call.tool, call.enforcer, call.request),
        "authorizations": [_verdict_authorization(verdict) for verdict in call.verdicts],
        "unmapped": {"checks": sorted(checks), "outvoted": list(call.outvoted), "is_shadow": call.is_shadow, **claim},
        "metadata": _metadata(genesis, "call", identity) | {"correlation_uid": call.request},
    }


def _call_result(call: LoggedCall, outcome: CallOutcome) -> _ControlAttributes:
    if call.is_shadow and outcome is not CallOutcome.UNKNOWN:
        return _SHADOW_DETECTED if outcome in (CallOutcome.DENIED, CallOutcome.REVIEW) else _SHADOW_LOGGED
    result = _CALL_RESULTS[outcome]
    return result._replace(severity=_SeverityId.LOW) if call.outvoted else result


def _call_attributes(agent: str, tool: str, enforcer: str, request: str) -> Event:
    return {
        "actor": {"app_name": decode_name(agent)} if agent else {"app_uid": enforcer},
        "api": {"operation": tool, "request": {"uid": request}},
        "src_endpoint": {"name": enforcer},
    }


def _findings(verdict: VoterVerdict) -> list[Event]:
    """Return a verdict's findings without their values, which the cluster could not erase from another system."""
    findings = verdict.explanation.findings if verdict.explanation and verdict.value in OBJECTIONS else ()
    fields = "check", "reason", "argument", "source"
    return [{name: mask_text(getattr(finding, name)) for name in fields} for finding in findings]


def _verdict_authorization(verdict: VoterVerdict) -> Event:
    data = {"findings": _findings(verdict), "omitted": verdict.explanation.omitted if verdict.explanation else 0}
    policy = {"type": "voter", "name": verdict.voter, "desc": mask_text(verdict.reason), "data": data}
    return {"decision": verdict.value.value, "policy": policy}


def _vote_authorizations(action: str, kind: str, votes: Iterable[tuple[str, str]]) -> list[Event]:
    return [
        {"decision": word_for(action, value), "policy": {"type": kind, "name": name}} for name, value in sorted(votes)
    ]


def _decision_event(decision: VerifiedDecision, genesis: Genesis) -> Event:
    report = decision.report
    result = _DECISION_RESULTS[report.decision]
    if report.authorizes:
        result = _APPROVED_RESULTS.get(report.action, result)
    is_call = decision.proposal.kind is ProposalKind.CALL
    return {
        **_decision_subject(decision, genesis),
        "time": report.time_ms,
        **result.attributes(),
        **_Confidence.HIGH.attributes("confidence"),
        "status_code": word_for(report.action, report.decision),
        "status_detail": report.cause.value,
        "authorizations": [
            *_vote_authorizations(report.action, "voter", report.votes.items()),
            *_vote_authorizations(report.action, "approver", report.approvals.items()),
        ],
        "unmapped": _decision_details(decision),
        "metadata": _metadata(genesis, "decision", report.entry_hash)
        | {"correlation_uid": report.request_id if is_call else report.digest, "sequence": report.sequence},
    }


def _decision_subject(decision: VerifiedDecision, genesis: Genesis) -> Event:
    """Return the class, the message and the attributes that name what a decision is about."""
    report = replace(decision.report, target=mask_text(decision.report.target))
    call = decision.proposal.call
    if call is not None:
        title = f"allow {render_call(call.tool, None)} once for {render_agent(report.target)}"
        attributes = _classification(_API_ACTIVITY, _OTHER, "Tool Call Review")
        attributes |= _call_attributes(report.target, call.tool, report.requested_by, report.request_id)
    else:
        change = report.evidence if report.action == GOVERNANCE else None
        title = describe(report.action, report.target, change, restriction=report.restriction).headline
        attributes = _classification(
            _ENTITY_MANAGEMENT, *_ENTITY_ACTIVITIES.get(report.action, (_OTHER, report.action))
        )
        attributes["entity"] = _entity(report.target, genesis) | ({} if change is None else {"data": change})
        attributes["actor"] = {"app_name": report.proposer}
        if report.requested_by:
            attributes["actor"]["user"] = {"name": report.requested_by}
    return attributes | {"message": f"{report.proposal_id} {word_for(report.action, report.decision)}: {title}"}


def _entity(target: str, genesis: Genesis) -> Event:
    if target:
        return {"type_id": _OTHER, "type": "Agent", "name": decode_name(target)}
    return {"type_id": _OTHER, "type": "Cluster", "name": genesis.name, "uid": genesis.cluster}


def _decision_details(decision: VerifiedDecision) -> Event:
    report = decision.report
    details: Event = {"proposal_id": report.proposal_id, "proposal_action": report.action}
    if report.restriction is not None:
        details["restriction"] = {"deny": list(report.restriction.deny), "review": list(report.restriction.review)}
    if (grant := report.grant) is not None:  # The value is erasable evidence, so it stays in the cluster.
        details["grant"] = {"tool": grant.tool, "argument": grant.argument, "end_time": grant.ends_ms}
    if report.seen:
        details["seen"] = report.seen
    if report.excluded:
        details["excluded_voters"] = list(report.excluded)
    return details


def _gap_event(gap: Gap | range, genesis: Genesis, now_ms: int) -> Event:
    identity: tuple[Any, ...]
    if isinstance(gap, Gap):
        message = f"{gap.voter} reports that it deleted verdicts before they were read. Tool calls may be missing."
        details: Event = {"status_code": "verdicts_deleted", "unmapped": {"voter": gap.voter}}
        identity = gap.voter, gap.position
    else:
        message = f"The audit entries {gap.start} to {gap[-1]} were archived before they were read."
        details = {"status_code": "entries_archived", "unmapped": {"first_entry": gap.start, "last_entry": gap[-1]}}
        identity = gap.start, gap.stop
    return {
        **_classification(_APPLICATION_ERROR, 1, "General Error"),
        "time": now_ms,
        "message": message,
        **_SeverityId.MEDIUM.attributes("severity"),
        **_StatusId.FAILURE.attributes("status"),
        **details,
        "metadata": _metadata(genesis, "gap", identity) | {"profiles": []},
    }


def _classification(kind: _Class, activity_id: int, activity_name: str) -> Event:
    return {
        "category_uid": kind.uid // 1000,
        "category_name": kind.category,
        "class_uid": kind.uid,
        "class_name": kind.name,
        "activity_id": activity_id,
        "activity_name": activity_name,
        "type_uid": 100 * kind.uid + activity_id,
        "type_name": f"{kind.name}: {'Other' if activity_id == _OTHER else activity_name}",
    }


def _metadata(genesis: Genesis, code: str, identity: object) -> Event:
    """Return the metadata of an event.

    The ID of a call covers its whole subject, its outcome and whether it is confirmed. Neither a Byzantine voter's
    report nor an earlier attempt can therefore make the receiver drop the true event as a duplicate.
    """
    return {
        "uid": sha256(encode((genesis.cluster, code, identity))).hexdigest()[:32],
        "event_code": code,
        "version": OCSF_VERSION,
        "profiles": ["security_control"],
        "product": {"name": "Agent Consensus", "vendor_name": "Agent Consensus", "version": VERSION},
        "log_name": genesis.name,
        "tenant_uid": genesis.cluster,
    }

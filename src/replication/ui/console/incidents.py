"""Folds the reports of one incident into one item, for the Inbox and for the page of a report.

Each report with other evidence is a proposal of its own, and the first approval ends the rest (PROTOCOL.md §17.17). A
user reads them together, and votes on all of them. If the console chose one, a faulty voter could draw the votes to a
report that it then closes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from replication._util.grouping import group_by_key
from replication._util.limits import INCIDENTS_VERSION, parse_proposal_id
from replication.api.incidents import is_superseded_report
from replication.api.messages.voting import ProposalInfo
from replication.consensus.holds import HOLD_ACTIONS
from replication.consensus.model import ProposalAction
from replication.errors import ReplicationError
from replication.protocol.schema.incidents import key_hash
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.console.cache import SEARCHED_DECISIONS, ConsoleCache

_REPORTED_KINDS: Final = (ProposalKind.HOLD, ProposalKind.TERMINATION, ProposalKind.TASK)


def incident_of(proposal: ProposalInfo, rules: ClusterRules) -> tuple[object, ...] | None:
    """Return what the reports of one incident share, or None if a proposal is no report.

    It covers the whole effect, because a faulty proposer can put an incident's key on any proposal.
    """
    key = key_hash(proposal.request_id)
    is_report = key and proposal.kind in _REPORTED_KINDS and rules.protocol_version >= INCIDENTS_VERSION
    return (key, proposal.action, proposal.target, proposal.restriction) if is_report else None


def fold(proposals: Iterable[ProposalInfo], rules: ClusterRules) -> list[list[ProposalInfo]]:
    """Return the items in some proposals: the reports of each incident, and every other proposal by itself."""
    return list(group_by_key((incident_of(item, rules) or item.id, item) for item in proposals).values())


def is_one_incident(proposals: Sequence[ProposalInfo], rules: ClusterRules) -> bool:
    """Return whether all proposals are reports of the same incident."""
    return len(fold(proposals, rules)) == 1 and incident_of(proposals[0], rules) is not None


def have_one_effect(proposals: Sequence[ProposalInfo], rules: ClusterRules) -> bool:
    """Return whether it is the same which of some reports is approved. A custom action can act on its evidence."""
    if not is_one_incident(proposals, rules):
        return False
    return proposals[0].kind is not ProposalKind.TASK or proposals[0].action == ProposalAction.ESCALATE


def outcome_of(reports: Sequence[ProposalInfo]) -> ProposalInfo:
    """Return the report that says how an incident stands: an open one, or else the one that was decided last."""
    return max(reports, key=lambda item: (not item.decided, not is_superseded_report(item), item.decided_ms))


async def incident_history(cache: ConsoleCache, shown: Sequence[ProposalInfo]) -> list[ProposalInfo]:
    """Return the other recent reports of the incident of some reports, and the release of their hold, newest first."""
    if not is_one_incident(shown, cache.rules):
        return []
    report = outcome_of(shown)
    decided: Sequence[ProposalInfo] = ()
    with suppress(ReplicationError):
        decided = () if cache.read_error else (await cache.decisions(report.target, SEARCHED_DECISIONS)).items
    known = {item.id for item in shown}
    others = {item.id: item for item in (*cache.open, *decided) if item.id not in known}.values()
    reports = [item for item in others if is_one_incident([report, item], cache.rules)]
    releases = [item for item in decided if report.approved and report.action in HOLD_ACTIONS and _ends(item, report)]
    return sorted([*reports, *releases[-1:]], key=lambda item: -item.entry)[:SEARCHED_DECISIONS]


def _ends(release: ProposalInfo, hold: ProposalInfo) -> bool:
    return release.approved and release.target == hold.target and release.seen >= parse_proposal_id(hold.id)

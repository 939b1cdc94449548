"""Rendering of the cluster report with `templates/report.html`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from replication.admin.doctor import Finding
from replication.api.messages import UnmetCondition, VoterState
from replication.client.status import ClusterOverview
from replication.ui.html import OUTCOME_CLASSES, Markup, document, milliseconds, moment, page_title, templates, verdict
from replication.ui.report.summary import BLOC_THRESHOLD, ProposalHistory, ReportData
from replication.ui.text.status import describe_missing, on_behalf

MAX_ROWS: Final = 500
"""The maximum number of proposals or events that a section lists. Totals still include all of them."""

MIN_CHART_DECISIONS: Final = 20
"""The minimum number of decisions for which the report draws a chart."""

HISTOGRAM_BARS: Final = 80


@dataclass(frozen=True, slots=True)
class LiveStatus:
    """The self-reported state of a running cluster, and the findings of `acp doctor` about it."""

    overview: ClusterOverview
    findings: Sequence[Finding]


@dataclass(frozen=True, slots=True)
class ReportInput:
    """The data from which a report is rendered.

    Attributes:
        name: The name of the cluster.
        cluster_id: The ID of the cluster.
        generated_ms: The creation time of the report, in milliseconds since the Unix epoch.
        source: A sentence that states where the data comes from and whether it was verified.
        data: The history computed from the audit log.
        head: The head hash of the audit log.
        live: The state of the running cluster, or None for a report on an export.
        missing: The unmet requirements of each open proposal, by proposal ID.
    """

    name: str
    cluster_id: str
    generated_ms: int
    source: str
    data: ReportData
    head: str = ""
    live: LiveStatus | None = None
    missing: Mapping[str, Sequence[UnmetCondition]] = field(default_factory=dict)


def render(report: ReportInput) -> str:
    """Render a report as a self-contained HTML document."""
    data = report.data
    unconfirmed = {proposal.id for proposal in report.data.unconfirmed}
    settled = [proposal for proposal in data.proposals if proposal.state != "open" and proposal.id not in unconfirmed]
    title = page_title(report.name)
    body = (
        templates("replication.ui.report")
        .get_template("report.html")
        .render(
            title=title,
            report=report,
            data=data,
            waiting=[proposal for proposal in data.proposals if proposal.state == "open"],
            unconfirmed=data.unconfirmed,
            settled=sorted(settled, key=lambda proposal: proposal.sequence),
            bars=_histogram([*settled, *data.unconfirmed]),
            max_rows=MAX_ROWS,
            bloc_threshold=f"{BLOC_THRESHOLD:.0%}",
            time=lambda at_ms: "earlier" if at_ms is None else moment(at_ms),
            milliseconds=milliseconds,
            describe_missing=describe_missing,
            on_behalf=on_behalf,
            node_state_badge=_node_state_badge,
        )
    )
    return document(title, [Markup(body)])


def _histogram(decided: Sequence[ProposalHistory]) -> list[dict[str, float]]:
    """Return a histogram of decisions over time, or an empty list if there are too few decisions.

    Each bar maps the CSS class of an outcome to its height in percent.
    """
    times = [proposal.decided_ms or 0 for proposal in decided]
    if len(times) < MIN_CHART_DECISIONS:
        return []
    begin = min(times)
    length = max(times) - min(times) + 1
    bars = [Counter[str]() for _ in range(HISTOGRAM_BARS)]
    for proposal, at_ms in zip(decided, times, strict=True):
        bars[(at_ms - begin) * HISTOGRAM_BARS // length][OUTCOME_CLASSES.get(proposal.state, "odd")] += 1
    tallest = max(bar.total() for bar in bars)
    return [{style: 100 * count / tallest for style, count in sorted(bar.items())} for bar in bars]


def _node_state_badge(voter: VoterState, overview: ClusterOverview) -> Markup:
    if voter.id in overview.signing_disabled_reason:
        return verdict(f"not signing: {overview.signing_disabled_reason[voter.id]}", "not run")
    if voter.id in overview.answered:
        return verdict("online", "passed")
    return verdict("reachable only by peers", "not run") if voter.reachable else verdict("unreachable", "failed")

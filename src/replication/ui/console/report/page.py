"""Rendering of the static report with `templates/report.html`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from replication.admin.doctor import Finding
from replication.api.messages import UnmetCondition
from replication.ui.console.charts import Series, StackedChart, agreement_matrix, stacked_chart
from replication.ui.console.health import ClusterHealth
from replication.ui.console.report.summary import ProposalHistory, ReportData
from replication.ui.html import Markup, document, milliseconds, page_title, templates
from replication.ui.text import status
from replication.ui.text.labels import label

MAX_ROWS: Final = 500
"""The maximum number of proposals or events that a section lists. Totals still include all of them."""

MIN_CHART_DECISIONS: Final = 20
"""The minimum number of decisions for which the report draws a chart."""

CHART_BARS: Final = 30


@dataclass(frozen=True, slots=True)
class LiveStatus:
    """The self-reported state of a running cluster, and the findings of `acp doctor` about it."""

    health: ClusterHealth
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
    unconfirmed = {proposal.id for proposal in data.unconfirmed}
    decided = [proposal for proposal in data.proposals if proposal.state != "open"]
    settled = [proposal for proposal in decided if proposal.id not in unconfirmed]
    title = page_title(report.name)
    environment = templates("replication.ui.console")
    environment.globals.update(status=status)
    body = environment.get_template("report.html").render(
        title=title,
        report=report,
        data=data,
        waiting=[proposal for proposal in data.proposals if proposal.state == "open"],
        unconfirmed=data.unconfirmed,
        settled=sorted(settled, key=lambda proposal: proposal.sequence),
        chart=_chart(decided),
        matrix=agreement_matrix([voter.id for voter in data.voters], data.counts),
        max_rows=MAX_ROWS,
        milliseconds=milliseconds,
    )
    return document(title, [Markup(body)])


def _chart(decided: Sequence[ProposalHistory]) -> StackedChart | None:
    """Return a chart of decisions over time, or None if there are too few decisions."""
    times = [(proposal.decided_ms, proposal.state) for proposal in decided if proposal.decided_ms is not None]
    if len(times) < MIN_CHART_DECISIONS:
        return None
    start_ms = min(times)[0]
    interval_ms = 1000 * ((max(times)[0] - start_ms) // (1000 * CHART_BARS) + 1)
    counts = {state: [0] * CHART_BARS for state in ("rejected", "no_quorum", "approved")}
    for at_ms, state in times:
        counts.get(state, counts["no_quorum"])[(at_ms - start_ms) // interval_ms] += 1
    series = (
        Series(label("rejected"), "striped", counts["rejected"]),
        Series("No quorum or expired", "dotted", counts["no_quorum"]),
        Series(label("approved"), "solid", counts["approved"]),
    )
    return stacked_chart(start_ms, interval_ms, series)

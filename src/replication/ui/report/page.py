"""The report on a cluster as one page: what `templates/report.html` needs to know."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from replication.admin.doctor import Finding
from replication.api.messages import MissingInfo, VoterState
from replication.client.status import ClusterOverview
from replication.ui.html import OUTCOMES, Markup, document, milliseconds, moment, templates, titled, verdict
from replication.ui.report.summary import BLOC_THRESHOLD, ProposalHistory, ReportData
from replication.ui.text.status import needs, on_behalf

MAX_ROWS: Final = 500
"""The number of newest proposals that are listed. The figures count all."""

ENOUGH_TO_DRAW: Final = 20
"""Minimum number of decisions for a chart."""

BARS: Final = 80


@dataclass(frozen=True, slots=True)
class Live:
    """What the nodes say of themselves, and what is wrong."""

    picture: ClusterOverview
    findings: Sequence[Finding]


@dataclass(frozen=True, slots=True)
class Subject:
    """The input of a report. `source` says where the facts come from; `missing` is what open proposals lack, by id."""

    name: str
    cluster_id: str
    made_ms: int
    source: str
    story: ReportData
    head: str = ""
    live: Live | None = None
    missing: Mapping[str, Sequence[MissingInfo]] = field(default_factory=dict)


def render(subject: Subject) -> str:
    """The report as an HTML document."""
    story = subject.story
    late = {case.id for case in subject.story.unconfirmed}
    settled = [case for case in story.cases if case.state != "open" and case.id not in late]
    title = titled(subject.name)
    body = (
        templates("replication.ui.report")
        .get_template("report.html")
        .render(
            title=title,
            subject=subject,
            story=story,
            waiting=[case for case in story.cases if case.state == "open"],
            late=story.unconfirmed,
            settled=sorted(settled, key=lambda case: case.sequence),
            bars=_bars([*settled, *story.unconfirmed]),
            most=MAX_ROWS,
            alike=f"{BLOC_THRESHOLD:.0%}",
            time=lambda at_ms: "earlier" if at_ms is None else moment(at_ms),
            milliseconds=milliseconds,
            needs=needs,
            on_behalf=on_behalf,
            state_of=_state_of,
        )
    )
    return document(title, [Markup(body)])


def _bars(decided: Sequence[ProposalHistory]) -> list[dict[str, float]]:
    """A histogram of decisions over time: for each bar, the height in percent by CSS class. Empty for few decisions."""
    times = [case.decided_ms or 0 for case in decided]
    if len(times) < ENOUGH_TO_DRAW:
        return []
    begin = min(times)
    length = max(times) - min(times) + 1
    bars = [Counter[str]() for _ in range(BARS)]
    for case, at_ms in zip(decided, times, strict=True):
        bars[(at_ms - begin) * BARS // length][OUTCOMES.get(case.state, "odd")] += 1
    most = max(bar.total() for bar in bars)
    return [{style: 100 * count / most for style, count in sorted(bar.items())} for bar in bars]


def _state_of(voter: VoterState, picture: ClusterOverview) -> Markup:
    if voter.id in picture.signing_disabled_reason:
        return verdict(f"signs nothing: {picture.signing_disabled_reason[voter.id]}", "not run")
    if voter.id in picture.answered:
        return verdict("answers", "passed")
    return verdict("heard by others only", "not run") if voter.reachable else verdict("silent", "failed")

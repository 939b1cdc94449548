"""The HTML report of fault scenario runs: a single file without scripts or external resources."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

import msgspec

from acp_harness.faults.calls import CallPlan, CallRecord, Event
from acp_harness.faults.outcome import (
    COLUMNS,
    RESTORED_DIR,
    SUCCESSOR_DIR,
    CheckResult,
    RunResult,
    Status,
    read_lines,
    read_result,
    summary_row,
)
from acp_harness.faults.scenario import FaultLog
from acp_harness.faults.testbed.cluster import Sample
from acp_harness.faults.workload import Operation, OperationOutcome
from replication.ui.html import Markup, document, join, milliseconds, save, text

# The layout of the timeline, in SVG units. It is a stack of sections that share one time axis.
WIDTH: Final = 1000
LEFT: Final = 150
"""The left margin, which holds the labels."""
RIGHT: Final = 20
ROW: Final = 22
"""The height of the row for one fault, or for one kind of response to tool calls."""
BAND: Final = 90
"""The height of a section that is a chart, such as the latencies."""
GAP: Final = 26
"""The space between two sections."""
BIN_MS: Final = 250
LOWEST_MS: Final = 1.0
"""The latency at the bottom of the report's logarithmic latency scale."""

TIME_STEPS: Final = (1, 2, 5, 10, 20, 60, 120, 600, 3600, 7200, 86400)
"""The possible distances between the ticks of the time axis, in seconds."""
MAX_TICKS: Final = 12

NODE_COLORS: Final = 8
"""The number of node colors in `TIMELINE_STYLE`. Larger clusters reuse the colors."""

RESPONSE_STYLES: Final = {
    Event.RAN: "ran",
    Event.PENDING: "latency",
    Event.DENIED: "fault",
    Event.UNAVAILABLE: "unknown",
}
"""The style of each response to a permit request in the timeline."""

TIMELINE_STYLE: Final = """
svg.course { width: 100%; min-width: 720px; }
svg .band { fill: var(--ink); font-weight: 600; } svg .note, svg .ran { fill: var(--good); }
svg .healed { stroke: var(--good); stroke-dasharray: 4 3; } svg .fault { fill: #dd9a37; opacity: .75; }
svg .fault.absent { fill: none; stroke: var(--odd); stroke-dasharray: 3 2; } svg .effect { stroke: var(--ink); }
svg .decisions { fill: var(--open); opacity: .8; } svg .latency { fill: var(--open); opacity: .6; }
svg .unknown { stroke: var(--bad); fill: none; } svg .view { fill: none; stroke-width: 1.4; }
svg path.node0 { stroke: #2f6db5; } svg path.node1 { stroke: #c0392b; } svg path.node2 { stroke: #1a9e6b; }
svg path.node3 { stroke: #b07d12; } svg path.node4 { stroke: #8e5bb5; } svg path.node5 { stroke: #d0679d; }
svg path.node6 { stroke: #4aa3a2; } svg path.node7 { stroke: #7d8790; }
svg text.node0 { fill: #2f6db5; } svg text.node1 { fill: #c0392b; } svg text.node2 { fill: #1a9e6b; }
svg text.node3 { fill: #b07d12; } svg text.node4 { fill: #8e5bb5; }
"""


@dataclass(frozen=True, slots=True)
class RunView:
    """The data of one run that the report displays."""

    result: RunResult
    operations: Sequence[Operation] = ()
    samples: Sequence[Sample] = ()
    calls: Sequence[CallRecord] = ()


def load_run(directory: Path) -> RunView:
    """Load a run from its directory. The history and samples are empty if the cluster never started.

    Raises:
        OperatorError: The result is missing, or a file is invalid.
    """
    # A run that destroyed its cluster continued on a successor cluster or on a restored voter, in a subdirectory.
    parts = directory, directory / SUCCESSOR_DIR, directory / RESTORED_DIR
    return RunView(
        read_result(directory),
        [item for part in parts for item in read_lines(part / "history.jsonl", Operation)],
        [item for part in parts for item in read_lines(part / "samples.jsonl", Sample)],
        [item for part in parts for item in read_lines(part / "calls.jsonl", CallRecord)],
    )


def write_report(path: Path, runs: Sequence[RunView]) -> None:
    """Write the HTML report for one or more runs, raising OperatorError if the file cannot be written."""
    title = f"Fault scenario: {runs[0].result.name}" if len(runs) == 1 else f"{len(runs)} fault scenario runs"
    counts = {status.value: sum(run.result.status is status for run in runs) for status in Status}
    summary = ", ".join(f"{count} {status}" for status, count in counts.items() if count)
    body = [
        Markup(f"<h1>{text(title)}</h1>"),
        Markup(f'<p class="faint">Agent Consensus fault-injection report: {text(summary)}.</p>'),
        *([_overview(runs)] if len(runs) > 1 else []),
        *map(_section, runs),
    ]
    save(path, document(title, body, TIMELINE_STYLE))


def _overview(runs: Sequence[RunView]) -> Markup:
    rows = []
    for status, name, *rest in (summary_row(run.result) for run in runs):
        rows.append((verdict(str(status)), Markup(f'<a href="#{text(name)}">{text(name)}</a>'), *rest))
    return table(COLUMNS, rows)


def _section(run: RunView) -> Markup:
    result = run.result
    metrics = run.result.metrics
    plan = run.result.plan
    shown: dict[str, object] = {"seed": plan.seed, "nodes": plan.scenario.cluster.nodes}
    shown |= {name: metrics.get(name) for name in ("calls", "decisions", "operations", "height", "slowdown")}
    shown |= {
        "median latency": milliseconds(metrics.get("latency_p50_ms")),
        "p99 latency": milliseconds(metrics.get("latency_p99_ms")),
        "view changes": metrics.get("view_changes"),
        "machine paused": milliseconds(metrics.get("host_paused_ms")),
        "convergence after healing": milliseconds(metrics.get("convergence_after_healing_ms")),
        "duration": f"{result.seconds:.1f} s",
    }
    name = text(result.name)
    parts = [
        Markup(f'<h2 id="{name}">{name} {verdict(result.status.value)}</h2>'),
        Markup(f"<p>{text(plan.scenario.description)}</p>"),
        bullets(result.reasons, result.status.value),
        facts(shown),
    ]
    if run.operations:
        ends = [item.end_ms or item.start_ms for item in run.operations] + [sample.at_ms for sample in run.samples]
        parts.append(Markup(f'<div class="scroll">{Timeline(max(ends)).draw(run)}</div>'))
    parts += [
        Markup("<h3>Faults</h3>"),
        table(("fault", "nodes", "start, end", "observed effects"), map(_fault, result.faults)),
    ]
    parts += [Markup("<h3>Checks</h3>")]
    parts += [table(("result", "check", "property", "data examined"), map(_check, result.checks))]
    if run.calls:
        parts += [Markup("<h3>Tool calls</h3>"), _calls(run.calls)]
    lines = join(msgspec.json.format(msgspec.json.encode(plan)).decode().split("\n"), Markup("\n"))
    parts.append(Markup(f"<details><summary>Scenario and schedule</summary><pre>{lines}</pre></details>"))
    return join(parts)


def _fault(log: FaultLog) -> Sequence[object]:
    fault = log.fault
    began = log.began_ms
    ended = log.ended_ms
    specific = fault.settings()
    settings = (f"{name} = {value}" for name, value in msgspec.to_builtins(fault).items() if name in specific)
    effects = [f"{effect.at_ms / 1000:.2f} s: {effect.text}" for effect in log.effects]
    problem = [log.problem] if log.problem else [] if effects else ["no observable effect"]
    period = "never" if began is None else f"{began / 1000:.2f} s, "
    if began is not None:
        period += "end of run" if ended is None else f"{ended / 1000:.2f} s"
    return (
        Markup(f'{text(fault.kind)}<br><span class="faint">{text(", ".join(settings))}</span>'),
        ", ".join(log.voters or fault.targets),
        period,
        join([bullets(effects), bullets(problem, "not run"), bullets(log.node_violations, "failed")]),
    )


def _calls(calls: Sequence[CallRecord]) -> Markup:
    """Return the totals for each plan, followed by the history of each call."""
    totals = []
    for plan in CallPlan:
        if group := [call for call in calls if call.plan is plan]:
            counts = (sum(len(call.find(event)) for call in group) for event in RESPONSE_STYLES)
            totals.append((plan.value, len(group), sum(call.is_complete for call in group), *counts))
    summary = table(("plan", ">calls", ">completed", *(f">{event}" for event in RESPONSE_STYLES)), totals)
    rows = ((call.id, call.plan.value, call.agent, f"{call.tool} {call.arguments}", _events(call)) for call in calls)
    history = table((">call", "plan", "agent", "tool and arguments", "events"), rows)
    return Markup(f"{summary}<details><summary>Every call</summary>{history}</details>")


def _events(call: CallRecord) -> Markup:
    lines = []
    for (event, proposal_id), group in groupby(call.steps, lambda step: (step.event, step.proposal_id)):
        first, *repeats = group
        words = [f"{first.end_ms / 1000:.2f} s: {event}", proposal_id, f"{len(repeats) + 1} times" if repeats else ""]
        if first.detail and event is not Event.PENDING:
            words.append(f"({first.detail})")
        lines.append(" ".join(filter(None, words)))
    return bullets(lines)


def _check(check: CheckResult) -> Sequence[object]:
    return (
        verdict(check.status.value),
        join([check.name, bullets(check.violations, "failed")]),
        check.description,
        Markup(f'<span class="faint">{text(check.detail)}</span>'),
    )


class Timeline:
    """The SVG chart of a run, drawn as horizontal bands over the milliseconds since the workload started."""

    def __init__(self, end_ms: float) -> None:
        self.end_ms = max(end_ms, 1.0)
        self.top = GAP
        self._parts: list[str] = []

    def draw(self, run: RunView) -> str:
        """Return the SVG markup of the chart, including a label for screen readers."""
        self._faults(run.result.faults)
        self._calls(run.calls)
        self._decisions(run.operations)
        self._latencies(run.operations)
        self._views(run.samples)
        step = next(size for size in TIME_STEPS if self.end_ms / 1000 / size <= MAX_TICKS)
        for second in range(0, int(self.end_ms / 1000) + 1, step):
            self._line("grid", second * 1000, GAP, self.top - GAP + 8)
            self._text("tick", self._x(second * 1000), self.top, f"{second} s")
        if (healed_ms := run.result.metrics.get("healed_ms")) is not None:
            self._line("healed", healed_ms, GAP - 14, self.top - GAP + 8)
            self._text("note", self._x(healed_ms) + 4, GAP - 6, "healed")
        return (
            f'<svg class="course" viewBox="0 0 {WIDTH} {self.top + 18}" role="img" '
            f'aria-label="Faults, tool calls, decisions, latencies and views over time">{"".join(self._parts)}</svg>'
        )

    # Bands.

    def _faults(self, faults: Sequence[FaultLog]) -> None:
        """Draw a bar for each fault, with a tick mark for each observed effect."""
        self._text("band", LEFT, self.top - 8, "faults")
        for fault in faults:
            name = f"{fault.fault.kind} {', '.join(fault.voters or fault.fault.targets)}"
            self._text("row", LEFT - 8, self.top + 13, name if len(name) <= 22 else f"{name[:21]}…")
            if fault.began_ms is not None:
                style = "fault" if fault.took_effect else "fault absent"
                end_ms = self.end_ms if fault.ended_ms is None else fault.ended_ms
                self._bar(style, fault.began_ms, end_ms, self.top + 2, ROW - 8, name)
                for effect in fault.effects:
                    self._line("effect", effect.at_ms, self.top + 2, self.top + ROW - 6, effect.text)
            self.top += ROW
        self.top += GAP

    def _calls(self, calls: Sequence[CallRecord]) -> None:
        """Draw a row for each kind of response to a permit request, with a dot for each response."""
        self._text("band", LEFT, self.top - 8, "tool calls")
        for event, style in RESPONSE_STYLES.items():
            self._text("row", LEFT - 8, self.top + 13, event.value)
            for call in calls:
                for step in call.find(event):
                    self._shape("circle", style, str(call), cx=self._x(step.end_ms), cy=self.top + 9, r=3)
            self.top += ROW
        self.top += GAP

    def _decisions(self, operations: Sequence[Operation]) -> None:
        """Draw a histogram of the decisions that clients received in each `BIN_MS` interval."""
        ended = (item.end_ms for item in operations if item.kind == "propose" and item.is_ok)
        bins = Counter(int(end_ms // BIN_MS) for end_ms in ended if end_ms is not None)
        most = max(bins.values(), default=1)
        bottom = self._band("decisions per second", f"{most * 1000 // BIN_MS}", "0")
        for index, count in bins.items():
            height = count / most * BAND
            title = f"{count} in {index * BIN_MS / 1000:g} to {(index + 1) * BIN_MS / 1000:g} s"
            self._bar("decisions", index * BIN_MS, (index + 1) * BIN_MS, bottom - height, height, title)

    def _latencies(self, operations: Sequence[Operation]) -> None:
        """Draw a dot for each successful proposal, and a cross on the top edge for each proposal with an unknown
        outcome.
        """
        proposals = [item for item in operations if item.kind == "propose"]
        slowest = max((item.latency_ms or 0.0 for item in proposals), default=0.0)
        highest = 10 ** math.ceil(math.log10(max(slowest, 100.0)))
        bottom = self._band("latency (logarithmic)", milliseconds(highest), milliseconds(LOWEST_MS))
        for item in proposals:
            x = self._x(self.end_ms if item.end_ms is None else item.end_ms)
            if item.latency_ms is not None:
                share = math.log(max(item.latency_ms, LOWEST_MS) / LOWEST_MS) / math.log(highest / LOWEST_MS)
                self._shape("circle", "latency", "", cx=x, cy=round(bottom - BAND * share, 1), r=1.6)
            elif item.outcome is OperationOutcome.UNKNOWN:
                self._shape("path", "unknown", item.error, d=f"M{x - 3} {bottom - BAND - 2}l6 6m0 -6l-6 6")

    def _views(self, samples: Sequence[Sample]) -> None:
        """Draw each node's view over time, with gaps where the node did not respond."""
        steps = max((sample.view or 0 for sample in samples), default=0) or 1
        bottom = self._band("view of each node", str(steps), "0")
        for index, voter in enumerate(dict.fromkeys(sample.voter for sample in samples)):
            path = ""
            pen_is_down = False
            color = f"node{index % NODE_COLORS}"
            for sample in (sample for sample in samples if sample.voter == voter):
                if sample.view is not None:
                    x = self._x(sample.at_ms)
                    y = round(bottom - BAND * sample.view / steps - index * 1.5, 1)
                    path += f"H{x}V{y}" if pen_is_down else f"M{x} {y}"
                pen_is_down = sample.view is not None
            self._shape("path", f"view {color}", voter, d=path)
            if index < 5:
                self._text(f"row {color}", LEFT - 8, bottom - BAND + 30 + index * 12, voter)

    def _band(self, label: str, highest: object, lowest: object) -> int:
        """Draw the label and scale of the next band, and return the y coordinate of its baseline."""
        bottom = self.top + BAND
        self._text("band", LEFT, self.top - 8, label)
        self._shape("line", "base", "", x1=LEFT, x2=WIDTH - RIGHT, y1=bottom, y2=bottom)
        self._text("row", LEFT - 8, self.top + 8, highest)
        self._text("row", LEFT - 8, bottom, lowest)
        self.top = bottom + GAP
        return bottom

    # Shapes.

    def _x(self, at_ms: float) -> float:
        """Return the x coordinate of a time, clamped to the chart's edges."""
        fraction = min(max(at_ms / self.end_ms, 0.0), 1.0)
        return round(LEFT + fraction * (WIDTH - LEFT - RIGHT), 1)

    def _shape(self, tag: str, style: str, title: object, **attributes: object) -> None:
        markup = "".join(f' {name}="{value}"' for name, value in attributes.items())
        self._parts.append(f'<{tag} class="{style}"{markup}><title>{text(title)}</title></{tag}>')

    def _text(self, style: str, x: float, y: float, label: object) -> None:
        self._parts.append(f'<text class="{style}" x="{x}" y="{y}">{text(label)}</text>')

    def _line(self, style: str, at_ms: float, y1: float, y2: float, title: str = "") -> None:
        self._shape("line", style, title, x1=self._x(at_ms), x2=self._x(at_ms), y1=y1, y2=y2)

    def _bar(self, style: str, begin_ms: float, end_ms: float, y: float, height: float, title: str) -> None:
        x = self._x(begin_ms)
        width = max(self._x(end_ms) - self._x(begin_ms) - 0.5, 0.5)
        self._shape("rect", style, title, x=x, y=round(y, 1), width=round(width, 1), height=round(height, 1))


def table(heads: Sequence[str], rows: Iterable[Iterable[object]], caption: str = "") -> Markup:
    """Return an HTML table. A heading that starts with ">" marks a right-aligned numeric column."""
    styles = [' class="number"' if head.startswith(">") else "" for head in heads]
    names = [text(head.removeprefix(">")) for head in heads]
    head = "".join(f'<th scope="col"{style}>{name}</th>' for style, name in zip(styles, names, strict=True))
    body = "".join(f"<tr>{_cells(styles, row)}</tr>" for row in rows)
    above = f"<caption>{text(caption)}</caption>" if caption else ""
    return Markup(
        f'<div class="scroll"><table>{above}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'
    )


def _cells(styles: Sequence[str], row: Iterable[object]) -> str:
    return "".join(f"<td{style}>{text(cell)}</td>" for style, cell in zip(styles, row, strict=True))


def verdict(word: str, style: str = "") -> Markup:
    """Render `word` as a badge whose color shows whether a check passed, failed or was not run.

    `style` selects the color, and defaults to `word`.
    """
    return Markup(f'<span class="verdict {text((style or word).replace(" ", "-"))}">{text(word)}</span>')


def bullets(items: Sequence[object], style: str = "") -> Markup:
    """Return an HTML list in the color of the status `style`, or empty markup if there are no items."""
    if not items:
        return Markup("")
    inner = "".join(f"<li>{text(item)}</li>" for item in items)
    return Markup(f'<ul class="{text(style.replace(" ", "-"))}">{inner}</ul>')


def facts(values: Mapping[str, object]) -> Markup:
    """Return a row of labeled values as HTML."""
    shown = "".join(f"<span>{text(name)} <b>{text(value)}</b></span>" for name, value in values.items())
    return Markup(f'<div class="facts">{shown}</div>')

"""Draws the charts of the performance page as SVG images, which follow the reader's light or dark color scheme."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from html import escape
from math import ceil, floor, log10

from tests.benchmarks.calls.engines import Engine, Measurement
from tests.benchmarks.calls.report import ALONE, SIZES, Rounds

WIDTH, HEIGHT = 800, 400
TOP, BOTTOM = 96, 340
PANEL_LEFTS, PANEL_WIDTH = (72, 462), 310

PANELS: dict[str, Callable[[Measurement], float]] = {
    "Median latency": Measurement.median_ms,
    "CPU time of all processes": Measurement.cpu_ms,
}

STYLES = [
    ("#0969da", "", 3.5),
    ("#0969da", "9 5", 2.5),
    ("#818b98", "2 4", 2.5),
    ("#d9730d", "", 2),
    ("#1a9e77", "12 4 2 4", 2),
]
"""The color, dashes and width of each engine's line. The lines also differ for a reader who sees no colors."""

CSS = """
  text { font: 15px system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif; fill: #1f2328 }
  .small { font-size: 13px; fill: #59636e } .bold { font-weight: 600 }
  .ground { fill: #f6f8fa } .grid { stroke: #d1d9e0 } polyline { fill: none; stroke: currentColor }
  circle { fill: currentColor }
  @media (prefers-color-scheme: dark) {
    text { fill: #f0f6fc } .small { fill: #9198a1 } .ground { fill: #0d1117 } .grid { stroke: #3d444d }
    g[color="#0969da"] { color: #4493f8 }
  }
"""


def draw(engines: Sequence[Engine], rounds: Rounds) -> str:
    """Return a chart of each engine's cost by the size of the conversation."""
    totals = [[Measurement.total(rounds[engine, scenario]) for scenario in ALONE] for engine in engines]
    return line_chart(
        "The latency and the CPU time of one call, by engine and size of the conversation",
        "Size of the conversation. One caller, logarithmic scales, lower is better.",
        {engine.title: number for number, engine in enumerate(engines)},
        [f"{kilobytes} KB" for kilobytes in SIZES],
        {title: [list(map(value, series)) for series in totals] for title, value in PANELS.items()},
    )


def line_chart(
    title: str, caption: str, styles: Mapping[str, int], labels: Sequence[str], panels: Mapping[str, list[list[float]]]
) -> str:
    """Return two panels of times in milliseconds, on one logarithmic scale.

    Args:
        title: The description for screen readers.
        caption: The text below the panels.
        styles: The index in `STYLES` of each line, by the line's name.
        labels: The name of each point of a line.
        panels: The values of each line, by the title of the panel.
    """
    values = [value for lines in panels.values() for line in lines for value in line]
    decades = range(floor(log10(min(values))), ceil(log10(max(values))) + 1)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-labelledby="title">',
        f'<title id="title">{escape(title)}</title>',
        f"<style>{CSS}</style>",
        f'<rect class="ground" width="{WIDTH}" height="{HEIGHT}" rx="8"/>',
        *_legend(styles),
    ]
    for left, (heading, lines) in zip(PANEL_LEFTS, panels.items(), strict=True):
        parts += _panel(left, heading, dict(zip(styles.values(), lines, strict=True)), labels, decades)
    return "\n".join([*parts, svg_text(WIDTH / 2, HEIGHT - 14, caption, "small", "middle"), "</svg>\n"])


def _legend(styles: Mapping[str, int]) -> Iterator[str]:
    left = 24.0
    for title, number in styles.items():
        yield _line(number, [(left, 28), (left + 32, 28)], has_dots=False)
        yield svg_text(left + 38, 33, title, "small")
        left += 58 + 6.8 * len(title)


def _panel(
    left: int, title: str, lines: dict[int, list[float]], labels: Sequence[str], decades: range
) -> Iterator[str]:
    def height(exponent: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * (exponent - decades[0]) / (decades[-1] - decades[0])

    columns = [left + 24 + (PANEL_WIDTH - 48) * index / max(1, len(labels) - 1) for index in range(len(labels))]
    yield svg_text(left, TOP - 20, title, "bold")
    for exponent in decades:
        y = height(exponent)
        yield f'<path class="grid" d="M{left} {y:.1f}h{PANEL_WIDTH}"/>'
        yield svg_text(left - 6, y + 4, f"{10.0**exponent:g} ms", "small", "end")
    for x, label in zip(columns, labels, strict=True):
        yield svg_text(x, BOTTOM + 20, label, "small", "middle")
    for number, line in lines.items():
        yield _line(number, [(x, height(log10(value))) for x, value in zip(columns, line, strict=True)], has_dots=True)


def _line(number: int, points: list[tuple[float, float]], *, has_dots: bool) -> str:
    color, dashes, width = STYLES[number]
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    dots = "".join(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4"/>' for x, y in points if has_dots)
    stroke = f'stroke-width="{width}" stroke-dasharray="{dashes or "none"}"'
    return f'<g color="{color}"><polyline points="{path}" {stroke}/>{dots}</g>'


def svg_text(x: float, y: float, text: str, style: str, anchor: str = "start") -> str:
    return f'<text class="{style}" x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'

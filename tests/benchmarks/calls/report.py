"""Formats measurements as the Markdown of the performance page."""

from __future__ import annotations

import os
import platform
import re
import sys
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from statistics import median

from tests.benchmarks.calls.agent import Scenario
from tests.benchmarks.calls.conversations import Kind
from tests.benchmarks.calls.engines import Engine, Measurement

SIZES = (2, 20, 200)
USUAL_SIZE = 20
MANY = 64

ALONE = [Scenario(Kind.ORDINARY, kilobytes, 1) for kilobytes in SIZES]
USUAL = Scenario(Kind.ORDINARY, USUAL_SIZE, 1)
TOGETHER = Scenario(Kind.ORDINARY, USUAL_SIZE, MANY)

PRINTED_ONLY = (
    "| Total CPU time in ms |",
    "| CPU time in ms |",
    "| Measured, per call |",
    "| Resource |",
    "| CPU time of a decision in ms |",
    "| Decisions per second,",
)
"""The beginnings of the tables that the benchmarks print, and the page leaves out."""

Rounds = dict[tuple[Engine, Scenario], list[Measurement]]
"""The measurement of each round."""


def figure(value: float) -> str:
    """Format a number with two significant digits and at most two decimals, because more would only be noise."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.{0 if rounded >= 10 else 1 if rounded >= 1 else 2}f}"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([head, "|---|" + "--:|" * (len(header) - 1), *body])


def machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = re.sub(r"\((R|TM)\)", "", model[1]) if model else platform.machine()
    build = "with" if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "") else "without"
    origin = "conda-forge's " if "conda-forge" in sys.version else ""
    python = f"{origin}Python {platform.python_version()}, built {build} profile-guided optimization"
    return f"{len(os.sched_getaffinity(0))} cores ({processor}) and {python}"


def conditions(rounds: Rounds) -> str:
    """Describe the machine, and how much the rounds differed."""
    cpu_times = [[measurement.cpu_ms() for measurement in series] for series in rounds.values()]
    spread = median(max(series) / min(series) - 1 for series in cpu_times)
    return f"Measured on {machine()}. The slowest round typically took {spread:.0%} more CPU time than the fastest."


def engine_tables(engines: Sequence[Engine], rounds: Rounds) -> list[str]:
    """Return the tables of latency and of CPU time for all engines, and that of each process of Agent Consensus."""

    def cells(engine: Engine, scenarios: Iterable[Scenario], text: Callable[[Measurement], str]) -> list[str]:
        series = (rounds.get((engine, scenario)) for scenario in scenarios)
        return [text(Measurement.total(parts)) if parts else "" for parts in series]

    def latency(measurement: Measurement) -> str:
        return f"{figure(measurement.median_ms())} ({figure(measurement.p99_ms())})"

    latencies, cpu_times, processes = [], [], []
    for engine in engines:
        rate = cells(engine, [TOGETHER], lambda measurement: figure(measurement.per_second()))
        latencies.append([engine.title, *cells(engine, [*ALONE, TOGETHER], latency), *rate])
        cpu_times.append([engine.title, *cells(engine, [*ALONE, TOGETHER], lambda total: figure(total.cpu_ms()))])
        for scenario in (USUAL, TOGETHER) if engine.voters else ():
            total = Measurement.total(rounds[engine, scenario])
            times = [total.cpu_ms("client"), total.cpu_ms("sidecar")]
            times += [total.cpu_ms(role) / engine.voters for role in ("node", "policy")]
            processes.append([f"{engine.title}{callers(scenario)}", *map(figure, times)])
    columns = [*(f"{kilobytes} KB" for kilobytes in SIZES), f"{MANY} callers"]
    return [
        table(["Median (p99) latency in ms", *columns, "Their calls per second"], latencies),
        table(["Total CPU time in ms", *columns], cpu_times),
        table(["CPU time in ms", "Client", "Sidecar", "Each node", "Its policy"], processes),
    ]


def kinds_table(engine: Engine, scenarios: Iterable[Scenario], rounds: Rounds) -> str:
    rows = []
    for scenario in scenarios:
        total = Measurement.total(rounds[engine, scenario])
        figures = map(figure, (total.cpu_ms(), total.median_ms(), total.per_second()))
        rows.append([f"{scenario.kind.description}{callers(scenario)}", *figures])
    return table(["Kind of call", "Total CPU time in ms", "Median latency in ms", "Calls per second"], rows)


def ratios_table(new: Engine, old: Engine, scenarios: Iterable[Scenario], rounds: Rounds) -> str:
    """Return each figure of both engines, the ratio of new to old, and the range of that ratio over the rounds."""

    def compare(scenario: Scenario, value: Callable[[Measurement], float]) -> str:
        after, before = (value(Measurement.total(rounds[engine, scenario])) for engine in (new, old))
        pairs = zip(rounds[new, scenario], rounds[old, scenario], strict=True)
        ratios = [value(first) / value(second) for first, second in pairs]
        return f"{after:.1f} / {before:.1f} = {after / before:.2f} ({min(ratios):.2f} to {max(ratios):.2f})"

    values: dict[str, Callable[[Measurement], float]] = {
        "Total CPU time in ms": Measurement.cpu_ms,
        "Median latency in ms": Measurement.median_ms,
        "Calls per second": Measurement.per_second,
    }
    rows = (
        [f"{scenario.kind.description}{callers(scenario)}", *(compare(scenario, value) for value in values.values())]
        for scenario in scenarios
    )
    return table([f"{new.title} / {old.title.lower()}", *values], rows)


def callers(scenario: Scenario) -> str:
    return f", {scenario.callers} callers" if scenario.callers > 1 else ""


def with_blocks(page: str, blocks: Iterable[str]) -> str:
    """Return a page in which each block replaces the table or the paragraph that begins alike."""
    paragraphs = page.rstrip("\n").split("\n\n")
    for block in blocks:
        if block.startswith(PRINTED_ONLY):
            continue
        start = block.partition(" | ")[0] + " | " if block.startswith("|") else " ".join(block.split()[:2])
        places = [index for index, paragraph in enumerate(paragraphs) if paragraph.startswith(start)]
        assert len(places) == 1, f"the page needs exactly one paragraph that begins with: {start}"
        paragraphs[places[0]] = block
    return "\n\n".join(paragraphs) + "\n"

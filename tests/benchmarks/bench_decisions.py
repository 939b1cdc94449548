"""Measures the cost of a decision, and prints the first tables of the performance page.

Usage: `make bench-decisions`, which installs etcd first. Pass options in BENCH_FLAGS.

Callers propose a quarantine and wait for the decision, which the voters' policy approves. The floor does only the
signatures, syncs and messages of a decision, and etcd stores one value. For each number of voters and each round trip,
the three take turns, in an order that reverses in each round, so that all of them meet the same load of the machine.

With --against, the benchmark instead compares four voters of this checkout with those of another one.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from math import exp, log
from pathlib import Path
from statistics import fmean, stdev
from typing import NamedTuple

from tests.benchmarks.bench_calls import PAGE, interpreter, progress
from tests.benchmarks.calls import chart
from tests.benchmarks.calls.engines import ROOT, Engine, Measurement
from tests.benchmarks.calls.report import MANY, figure, machine, table, with_blocks
from tests.benchmarks.decisions import engines
from tests.benchmarks.decisions.engines import Setting
from tests.support.environment import find_program

from replication.protocol.schema.epochs import MAX_VOTERS

PUBLISHED_CHART = ROOT / "deploy/docs/images/decision-cost.svg"

VOTERS = (4, 7, 13)
ROUND_TRIP_MS = 30
WARM_UP_SECONDS = 1


class Load(NamedTuple):
    """The number of callers, and of their clients. By default they share one client for each node."""

    callers: int
    clients: int = 0


Rounds = dict[tuple[str, Load], list[Measurement]]
"""The measurement of each round, by the engine's title and the load."""


def alternate(running: Sequence[Engine], loads: Iterable[Load], options: argparse.Namespace) -> Rounds:
    """Measure the engines in turns under each load."""
    results: Rounds = defaultdict(list)
    for load in loads:
        for engine in running:
            engines.measure(engine, load.callers, min(WARM_UP_SECONDS, options.seconds), load.clients)
        for number in range(options.rounds):
            for engine in reversed(running) if number % 2 else running:
                results[engine.title, load].append(engines.measure(engine, load.callers, options.seconds, load.clients))
    return results


def measure_page(options: argparse.Namespace) -> None:
    """Print the figures of the performance page, and write its chart."""
    if (etcd := find_program("etcd")) is None:
        print("NOT RUN: etcd is not installed. `make bench-decisions` installs it, and needs micromamba.\n")
    if options.publish and (etcd is None or options.voters != list(VOTERS)):
        sys.exit("--publish needs etcd and the default --voters.")
    totals: dict[tuple[str, Setting, int], Measurement] = {}
    for setting in (Setting(voters, delay) for delay in (0, ROUND_TRIP_MS) for voters in options.voters):
        progress(f"Measuring {setting.voters} voters with a round trip of {setting.round_trip_ms} ms")
        with ExitStack() as stack:
            running = [engines.start_cluster(stack, "Agent Consensus", setting), engines.start_floor(stack, setting)]
            running += [engines.start_etcd(stack, etcd, setting)] if etcd else []
            for (title, load), rounds in alternate(running, [Load(1), Load(MANY)], options).items():
                totals[title, setting, load.callers] = Measurement.total(rounds)
    titles = [engine.title for engine in running]

    def lines(value: Callable[[Measurement], float], delay: int, callers: int = 1) -> list[list[float]]:
        return [[value(totals[title, Setting(n, delay), callers]) for n in options.voters] for title in titles]

    def tabulate(header: str, value: Callable[[Measurement], float], callers: int = 1) -> str:
        rows = zip(titles, lines(value, 0, callers), lines(value, ROUND_TRIP_MS, callers), strict=True)
        headers = [header, *columns, *(f"{n}, RTT {ROUND_TRIP_MS} ms" for n in options.voters)]
        return table(headers, ([title, *map(figure, (*near, *far))] for title, near, far in rows))

    columns = [f"{n} voters" for n in options.voters]
    blocks = [
        f"These figures come from {machine()}.",
        tabulate("Median latency of a decision in ms", Measurement.median_ms),
        tabulate("CPU time of a decision in ms", Measurement.cpu_ms),
        tabulate(f"Decisions per second, {MANY} callers", Measurement.per_second, MANY),
    ]
    print(*blocks, sep="\n\n")
    panels = {
        "On one machine": lines(Measurement.median_ms, 0),
        f"With a round trip of {ROUND_TRIP_MS} ms": lines(Measurement.median_ms, ROUND_TRIP_MS),
    }
    title = "The latency of one decision, by engine, number of voters and network"
    caption = "Median latency of a decision. One caller, logarithmic scales, lower is better."
    path = PUBLISHED_CHART if options.publish else options.chart
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(chart.line_chart(title, caption, dict(zip(titles, (0, 2, 3), strict=False)), columns, panels))
    if options.publish:
        PAGE.write_text(with_blocks(PAGE.read_text(), blocks))


def ratio(after: Sequence[float], before: Sequence[float]) -> str:
    """Return both means, and the geometric mean of the rounds' ratios with its standard error."""
    logs = [log(new / old) for new, old in zip(after, before, strict=True)]
    error = stdev(logs) / len(logs) ** 0.5 if len(logs) > 1 else float("nan")
    return f"{fmean(after):.3g} / {fmean(before):.3g} = {exp(fmean(logs)):.2f} ± {exp(fmean(logs)) * error:.2f}"


def compare_checkouts(options: argparse.Namespace) -> None:
    """Print the ratios between this checkout and another one, each with its own client and four voters."""
    loads = {"Callers: 1": Load(1), f"Callers: {MANY}": Load(MANY), "Each with its own client": Load(MANY, MANY)}
    with ExitStack() as stack:
        new = engines.start_cluster(stack, "This checkout", Setting(4, 0))
        old = engines.start_cluster(stack, "the other", Setting(4, 0), options.against)
        rounds = alternate([new, old], loads.values(), options)
        peaks = list(zip(engines.peak_mib(new), engines.peak_mib(old), strict=True))

    def compare(load: Load, value: Callable[[Measurement], float]) -> str:
        return ratio(*([value(turn) for turn in rounds[engine.title, load]] for engine in (new, old)))

    values = Measurement.cpu_ms, Measurement.median_ms, Measurement.per_second
    header = f"{new.title} / {old.title}", "Total CPU time in ms", "Median latency in ms", "Decisions per second"
    print(table(header, ([name, *(compare(load, value) for value in values)] for name, load in loads.items())))
    for name, (after, before) in zip(("its own process", "with its policy processes"), peaks, strict=True):
        print(f"Peak memory of a node in MiB, {name}: {after:.0f} / {before:.0f} = {after / before:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4, help="turns of each engine (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=3, help="length of a turn (default: %(default)s)")
    parser.add_argument("--voters", type=int, nargs="+", default=list(VOTERS), help="(default: %(default)s)")
    mode = parser.add_mutually_exclusive_group()
    default_chart = "build/decision-cost.svg"
    mode.add_argument("--chart", type=Path, default=ROOT / default_chart, help=f"(default: {default_chart})")
    mode.add_argument("--publish", action="store_true", help="replace the tables and the chart in the documentation")
    mode.add_argument("--against", type=interpreter, metavar="PYTHON", help="interpreter of another checkout")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds < 0 or not all(1 <= voters <= MAX_VOTERS for voters in options.voters):
        parser.error(f"--rounds must be at least 1, --seconds at least 0, and --voters from 1 to {MAX_VOTERS}")
    if options.against and options.voters != list(VOTERS):
        parser.error("--against always uses four voters")
    (compare_checkouts if options.against else measure_page)(options)


if __name__ == "__main__":
    main()

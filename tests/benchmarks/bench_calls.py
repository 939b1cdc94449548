"""Measures the cost of a tool call, and prints the tables of the performance page.

Usage: `make bench-calls`, which installs OPA and Invariant Guardrails first. Pass options in BENCH_FLAGS.

An agent with a growing conversation gets permits through the real client and a real sidecar, from one voter and from
four. The same conversations go to the floor, to OPA and to Invariant Guardrails. Each engine with a policy must first
allow a harmless email and stop an injected one. The engines take turns, in an order that reverses in each round, so
that all of them meet the same load of the machine. CPU times exclude what an idle process uses.

With --against, the benchmark instead compares every kind of call between this checkout and another one.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks.calls import chart, engines, report
from tests.benchmarks.calls.agent import Scenario
from tests.benchmarks.calls.conversations import Kind
from tests.benchmarks.calls.engines import ROOT, Engine
from tests.benchmarks.calls.report import ALONE, MANY, SIZES, TOGETHER, USUAL, USUAL_SIZE, Rounds
from tests.benchmarks.calls.sizing import measure_sizing
from tests.support.environment import find_program

PAGE = ROOT / "deploy/docs/concepts/measurements.md"
PUBLISHED_CHART = ROOT / "deploy/docs/images/call-cost.svg"


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def warm_up(running: Sequence[Engine], sizes: Sequence[int], calls: int) -> None:
    """Check the verdicts of each engine, run its code once, and measure its idle CPU time."""
    for engine in running:
        progress(f"Checking {engine.title}")
        engine.check(sizes)
        engine.measure(USUAL, "warm-up", max(1, calls // 2))
    engines.measure_idle([engine.meter for engine in running])


def alternate(running: Sequence[Engine], scenarios: Iterable[Scenario], rounds: int, calls: int) -> Rounds:
    """Measure each scenario on the engines in turns."""
    results: Rounds = defaultdict(list)
    for scenario in scenarios:
        name = f"{scenario.kind}-{scenario.kilobytes}-{scenario.callers}"
        progress(f"Measuring {scenario.kind} calls: {scenario.kilobytes} KB{report.callers(scenario)}")
        able = [engine for engine in running if engine.is_concurrent or scenario.callers == 1]
        if scenario.kind is not Kind.ORDINARY:  # The first such call can load a parser.
            for engine in able:
                engine.measure(Scenario(scenario.kind, scenario.kilobytes, 1), f"{name}-warm-up", 1)
        for number in range(rounds):
            for engine in reversed(able) if number % 2 else able:
                results[engine, scenario].append(engine.measure(scenario, f"{name}-{number}", calls))
    return dict(results)


def start_peers(stack: ExitStack, options: argparse.Namespace) -> list[Engine]:
    """Start OPA and Invariant Guardrails, and report NOT RUN for each that is missing."""
    peers = []
    opa, version = find_program("opa"), engines.guardrails_version(options.guardrails)
    missing = [name for name, found in (("OPA", opa), ("Invariant Guardrails", version)) if not found]
    for name in missing:
        print(f"NOT RUN: {name} is not installed. `make bench-calls` installs it, and needs micromamba for OPA.\n")
    if missing and options.publish:
        sys.exit("--publish needs every engine.")
    if opa:
        peers.append(engines.start_opa(stack, opa))
    if version:
        peers.append(engines.start_guardrails(stack, options.guardrails, version))
    return peers


def measure_page(options: argparse.Namespace) -> None:
    """Print the figures of the performance page, and write its chart."""
    kinds = [*(Scenario(kind, USUAL_SIZE, 1) for kind in Kind), Scenario(Kind.LIMITED, USUAL_SIZE, MANY)]
    with ExitStack() as stack:
        peers = start_peers(stack, options)
        four = engines.start_cluster(stack, "Four voters", 4)
        running = [four, engines.start_cluster(stack, "One voter", 1), engines.start_floor(stack), *peers]
        warm_up(running, SIZES, options.calls)
        rounds = alternate(running, [*ALONE, TOGETHER], options.rounds, options.calls)
        rounds |= alternate([four], [kind for kind in kinds if kind != USUAL], options.rounds, options.calls)
    blocks = [
        report.conditions(rounds),
        *report.engine_tables(running, rounds),
        report.kinds_table(four, kinds, rounds),
    ]
    print(*blocks, sep="\n\n", end="\n\n", flush=True)
    path = PUBLISHED_CHART if options.publish else options.chart
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(chart.draw(running, rounds))
    progress(f"Wrote {path}. Measuring a saturated node")

    with tempfile.TemporaryDirectory(prefix="calls-") as directory:
        sizing = asyncio.run(measure_sizing(Path(directory), options.calls)).tables()
    print(*sizing, sep="\n\n")
    if options.publish:
        PAGE.write_text(report.with_blocks(PAGE.read_text(), [*blocks, *sizing]))


def compare_checkouts(options: argparse.Namespace) -> None:
    """Print the ratios between this checkout and another one, each with its own client, sidecar and four voters."""
    scenarios = [Scenario(kind, options.kilobytes, callers) for kind in options.kinds for callers in options.callers]
    with ExitStack() as stack:
        new = engines.start_cluster(stack, "This checkout", 4)
        old = engines.start_cluster(stack, "The other", 4, options.against)
        warm_up([new, old], [options.kilobytes], options.calls)
        rounds = alternate([new, old], scenarios, options.rounds, options.calls)
    print(report.conditions(rounds), report.ratios_table(new, old, scenarios, rounds), sep="\n\n")


def interpreter(path: str) -> str:
    """Return an absolute path. It keeps symbolic links, because a link selects the virtual environment."""
    return str(Path(path).absolute())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4, help="turns of each engine (default: %(default)s)")
    parser.add_argument("--calls", type=int, default=10, help="calls in each conversation (default: %(default)s)")
    parser.add_argument(
        "--guardrails",
        type=interpreter,
        default=str(ROOT / ".venv-guardrails/bin/python"),
        metavar="PYTHON",
        help="interpreter that has Invariant Guardrails (default: that of .venv-guardrails)",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--chart", type=Path, default=ROOT / "build/call-cost.svg", help="(default: build/call-cost.svg)")
    mode.add_argument("--publish", action="store_true", help="replace the tables and the chart in the documentation")
    mode.add_argument("--against", type=interpreter, metavar="PYTHON", help="interpreter of another checkout")
    group = parser.add_argument_group("options for --against")
    group.add_argument("--kinds", type=Kind, nargs="+", choices=list(Kind), default=list(Kind), help="(default: all)")
    group.add_argument("--callers", type=int, nargs="+", default=[1, MANY], help="(default: %(default)s)")
    group.add_argument("--kilobytes", type=int, default=USUAL_SIZE, help="conversation size (default: %(default)s)")
    options = parser.parse_args()
    if options.against:
        compare_checkouts(options)
    elif any(getattr(options, name) != parser.get_default(name) for name in ("kinds", "callers", "kilobytes")):
        parser.error("--kinds, --callers and --kilobytes need --against")
    else:
        measure_page(options)


if __name__ == "__main__":
    main()

"""Times everything that users call, on histories of several sizes.

Usage: `python -m tests.benchmarks.bench_interfaces [--sizes N ...] [--only PATTERN] [--clusters DIR] [--seed N]`

Each size has four voters, a sidecar, a console and an intake, and a session of the library. The sizes take turns, and
each shows its best time. The last column divides the cost of an item at the largest size by that at the size before.
An operation that returns or checks everything has an item for each proposal, and any other has one.

The lists of commands, methods and routes come from the product. The benchmark does not start while one of them is
neither timed nor skipped with a reason, in the package `interfaces`.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks.calls.report import machine, table
from tests.benchmarks.interfaces import commands, console, methods, services
from tests.benchmarks.interfaces.sites import NotRunError, Operation, Seconds, Site

from replication._util.grouping import group_by_key

INTERFACES = (
    methods.LIBRARY,
    commands.INTERFACE,
    methods.CLIENT,
    methods.SESSION,
    services.INTAKE,
    services.MCP,
    services.TYPESCRIPT,
    console.INTERFACE,  # It comes last, because a console keeps reading in the background.
)
MAX_RATIO = 1.5
MAX_ROUNDS = 15
ENOUGH_SECONDS = 0.4
"""The time after which an operation gets no further round."""

DOUBT_SECONDS = 4.0
"""The same while its ratio is too high, which may be noise."""


def ratio_of(operation: Operation, sizes: Sequence[int], seconds: Sequence[float]) -> float:
    costs = [time / (size if operation.is_whole else 1) for size, time in zip(sizes, seconds, strict=True)][-2:]
    return costs[-1] / costs[0]


def seconds_of(operation: Operation, site: Site) -> float:
    run = operation.prepare(site)
    started = time.perf_counter()
    result = run()
    return result if isinstance(result, Seconds) else time.perf_counter() - started


def measure(operation: Operation, sites: Sequence[Site]) -> list[float]:
    best = [seconds_of(operation, site) for site in sites]
    spent = sum(best)
    for _ in range(MAX_ROUNDS - 1):
        is_high = ratio_of(operation, [site.size for site in sites], best) > MAX_RATIO
        if spent > (DOUBT_SECONDS if is_high else ENOUGH_SECONDS):
            break
        started = time.perf_counter()
        best = [min(seconds, seconds_of(operation, site)) for seconds, site in zip(best, sites, strict=True)]
        spent += time.perf_counter() - started
    return best


def row(operation: Operation, sizes: Sequence[int], seconds: Sequence[float]) -> list[str]:
    ratio = ratio_of(operation, sizes, seconds)
    times = (f"{1000 * value:,.{0 if value >= 0.01 else 1 if value >= 0.001 else 3}f}" for value in seconds)
    name = operation.name.replace("{{", "{").replace("}}", "}")
    return [name, "all" if operation.is_whole else "1", *times, f"{ratio:.2f}" + " GROWS" * (ratio > MAX_RATIO)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 1000, 10_000], help="numbers of proposals")
    parser.add_argument("--only", type=re.compile, default="", help="regular expression for the names of operations")
    parser.add_argument("--clusters", type=Path, help="directory that keeps the built clusters for up to a week")
    parser.add_argument("--seed", type=int, default=1, help="seed of the inputs (default: %(default)s)")
    options = parser.parse_args()
    sizes = sorted(set(options.sizes))
    if sizes[0] < 100:
        parser.error("--sizes must be at least 100")
    if mismatches := sorted(name for interface in INTERFACES for name in interface.mismatches()):
        parser.error(f"the package interfaces and the product disagree on: {', '.join(mismatches)}")
    operations = [item for interface in INTERFACES for item in interface.operations if options.only.search(item.name)]
    if not operations:
        parser.error("--only matches no operation")
    results: dict[Operation, list[float]] = {}
    problems = []
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        store = (options.clusters or scratch / "built").resolve()
        sites = [Site(size, options.seed, store, scratch / str(size), stack) for size in sizes]
        for operation in operations:
            try:
                results[operation] = measure(operation, sites)
                print(*row(operation, sizes, results[operation]), sep="  ", file=sys.stderr)
            except NotRunError as error:
                problems.append(f"NOT RUN: {operation.name}: {error}")
            except Exception as error:  # The other operations are still worth their minutes.
                problems.append(f"FAILED: {operation.name}: {error!r:.500}")
    print(f"Milliseconds by number of proposals, with four voters on {machine()}.\n")
    slowest = sorted(results, key=lambda operation: -results[operation][-1])
    header = ["Operation", "Items", *(f"{size:,}" for size in sizes), "Cost of an item"]
    print(table(header, (row(operation, sizes, results[operation]) for operation in slowest)), "", *problems, sep="\n")
    skipped = (item for interface in INTERFACES for item in interface.skipped.items() if options.only.search(item[0]))
    for reason, names in group_by_key((reason, name) for name, reason in skipped).items():
        print(f"Skipped, because {reason}: {', '.join(names)}")
    return any(problem.startswith("FAILED") for problem in problems)


if __name__ == "__main__":
    sys.exit(main())

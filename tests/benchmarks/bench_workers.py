"""Measures how monitor workers scale the permit rate on Kubernetes, and the idle CPU of a voter's pod.

Usage, as root: `python -m tests.benchmarks.bench_workers [--runs N] [--seconds N]`

The benchmark installs a trial release in the lab of `make engines`, and prints:

1. The CPU usage of each idle voter pod with the chart's defaults, including its probes. The target is at most 25
   millicores.
2. The permit rate with one and with four workers for each voter, in alternating runs. Each worker is limited to 50
   millicores, and each call has an SQL query that takes the monitor several milliseconds to parse. The target is a
   ratio of at least 3.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from tests.engines.lab import Lab, wait_until
from tests.engines.lab.cache import Cache
from tests.engines.lab.commands import ROOT
from tests.engines.lab.machine import UnavailableError
from tests.engines.workers_release import CLIENT_DIR, INDEXES, ROLLOUT_SECONDS, Release

NAMESPACE = "bench-workers"
COUNTS = (1, 4)
CALLERS = 16
WARM_UP_SECONDS = 12
"""More than the time for which a voter's connection stays with one worker."""

MONITOR = '[effects]\nreads = ["query"]\nsql = { query = "sql" }\n'

LOAD = """
import itertools, json, sys, time
from concurrent.futures import ThreadPoolExecutor
from agent_consensus import PermitClient

directory, callers, warm_up, seconds = sys.argv[1], *map(int, sys.argv[2:])
numbers = itertools.count(time.time_ns() // 1000)
messages = [{"role": "user", "content": "Summarize the orders by region."}]

def request_permits(client):
    granted, refusals = 0, []
    while time.monotonic() < end:
        number = next(numbers)  # No cache can have the result for this query.
        parts = (f"SELECT region, sum(total) FROM orders_{n} WHERE id > {number} GROUP BY region" for n in range(20))
        try:
            client.permit("agent-7", "query", {"sql": " UNION ALL ".join(parts)}, wait=False, messages=messages)
            granted += start <= time.monotonic() < end
        except Exception as error:
            refusals.append(repr(error))
    return granted, refusals

with PermitClient.from_directory(directory) as client, ThreadPoolExecutor(callers) as pool:
    start = time.monotonic() + warm_up
    end = start + seconds
    granted, refusals = zip(*pool.map(request_permits, [client] * callers))
print(json.dumps({"granted": sum(granted), "refusals": sum(refusals, [])}))
"""


@contextmanager
def empty_release() -> Iterator[Release]:
    """Yield a release that is not installed yet, in the kept lab or in a lab of its own."""
    cache = Cache(Path(os.environ.get("ENGINES_DIR", ROOT / ".venv-engines")))
    cache.prepare()
    with ExitStack() as stack:
        lab = Lab.kept(cache) or Lab.start(cache)
        if not lab.is_kept:
            stack.callback(lab.stop)
        kubernetes = lab.kubernetes()
        image = lab.build_image(f"agent-consensus:{NAMESPACE}")
        checkout = kubernetes.workstation.copy_source(f"/root/{NAMESPACE}")
        stack.callback(kubernetes.workstation.run, f"rm -r {checkout}")
        kubernetes.delete_namespaces([NAMESPACE])
        kubernetes.create_namespace(NAMESPACE)
        stack.callback(kubernetes.delete_namespaces, [NAMESPACE])
        yield Release(kubernetes, NAMESPACE, checkout, image)


def idle_millicores(release: Release, seconds: int) -> list[float]:
    """Return the CPU usage of all containers in each voter's pod."""
    pods = [f"acp-node-{index}" for index in INDEXES]
    time.sleep(WARM_UP_SECONDS)
    before = [(release.cpu_seconds(pod), time.monotonic()) for pod in pods]
    time.sleep(seconds)
    return [
        1000 * (release.cpu_seconds(pod) - used) / (time.monotonic() - started)
        for pod, (used, started) in zip(pods, before, strict=True)
    ]


def values_with(count: int) -> dict[str, Any]:
    node = {
        "settings": {"policy": {"kind": "monitor", "file": "monitor.toml"}},
        "files": {"monitor.toml": MONITOR},
    }
    resources = {"requests": {"cpu": "10m"}, "limits": {"cpu": "50m"}}
    return {"node": node, "workers": {"replicas": count, "resources": resources}}


def permit_rate(release: Release, count: int, seconds: int) -> float:
    """Scale each voter to `count` workers, and return the permits per second."""
    release.apply(values_with(count))
    wait_until(lambda: len(release.workers()) == count * len(INDEXES), "surplus workers have stopped", ROLLOUT_SECONDS)
    command = f"{release.python} -c {shlex.quote(LOAD)} {CLIENT_DIR} {CALLERS} {WARM_UP_SECONDS} {seconds}"
    result = json.loads(release.kubernetes.workstation.run(command, timeout=seconds + 300).stdout)
    rate = int(result["granted"]) / seconds
    refusals = result["refusals"]
    print(f"  {count} for each voter: {rate:.1f} permits/s, {len(refusals)} refused", *refusals[:1], flush=True)
    return rate


def measure(release: Release, runs: int, seconds: int) -> None:
    release.apply({})
    release.start_client()
    usage = idle_millicores(release, seconds)
    each = ", ".join(f"{value:.1f}" for value in usage)
    print(f"Idle CPU of a voter pod: at most {max(usage):.1f} millicores ({each}; target: at most 25)", flush=True)
    print(f"Workers limited to 50 millicores each, {CALLERS} concurrent callers, {seconds} s for each run:", flush=True)
    rates = [[permit_rate(release, count, seconds) for count in COUNTS] for _ in range(runs)]
    one, four = map(median, zip(*rates, strict=True))
    if not one:
        raise SystemExit("The cluster granted no permits with one worker for each voter.")
    print(f"Median permit rate: {one:.1f}/s with one worker, {four:.1f}/s with four")
    print(f"Four workers relative to one: {four / one:.2f} (target: at least 3)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3, help="The number of runs for each number of workers.")
    parser.add_argument("--seconds", type=int, default=30, help="The length of each measurement.")
    arguments = parser.parse_args()
    try:
        with empty_release() as release:
            measure(release, arguments.runs, arguments.seconds)
    except UnavailableError as error:
        print(f"NOT RUN: {error}")


if __name__ == "__main__":
    main()

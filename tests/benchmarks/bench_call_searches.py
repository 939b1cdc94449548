"""Times the Activity, Limits and Grants pages and their searches on a real cluster.

Usage: `python -m tests.benchmarks.bench_call_searches [--calls N] [--grants N] [--rounds N]`

Each call is for another customer, so the limit has as many totals as there are calls. A cluster holds 4,096 grants.
The column CPU adds up the nodes and the console, and depends little on other work of the machine.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

from tests.support.enforcer.permits import bank_cluster
from tests.support.real_cluster import Cluster, until
from tests.support.ui.served_console import served_console

from agent_consensus import PermitClient
from agent_consensus.errors import PermitUnavailableError
from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.api.client import Client, ClientConfig
from replication.protocol.ledger.tool_calls.grant_table import MAX_GRANTS, MAX_GRANTS_PER_AGENT
from replication.protocol.schema.tool_calls.grants import Grant

POLICY = """\
[tools]
"*".skip = ["origin"]
refund.limit = { sum = "args.amount", max = 1000, per = "args.customer", window = "24h" }
"""
ATTEMPTS = 10
PAUSE_SECONDS = 1.0
"""The time between two requests, in which the console's share of each node's processor time recovers."""

PAGES = {
    "/activity": "refund",
    "/activity?outcome=allowed": "refund",
    "/activity?q=customer-00000": "customer-00000",
    "/activity?q=request": "No calls match",
    "/activity?q=1999-01-01": "No calls match",
    "/limits": "customer-",
    "/limits?q=omer-00001": "customer-00001",
    "/limits?q=customer": "customer-",
    "/grants": "@example.org",
    "/grants?q=person-00001": "person-00001@",
}
"""The pages, each with a text that it must contain."""


def call(permits: PermitClient, number: int) -> None:
    arguments = {"customer": f"customer-{number:05}", "amount": 1 + number % 90, "note": "x" * 150}
    for _ in range(ATTEMPTS - 1):
        with suppress(PermitUnavailableError):  # A busy machine can be too slow to count the call.
            permits.permit(f"agent-{number % 20}", "refund", arguments)
            return
    permits.permit(f"agent-{number % 20}", "refund", arguments)


def grant(cluster: Cluster, client: Client, number: int) -> None:
    agent, value = f"agent-{number // MAX_GRANTS_PER_AGENT}", f'"person-{number:05}@example.org"'
    proposal = client.propose_grant(Grant(agent, "send", "to", value, host_time_ms() + DAY_MS), node="node-1")
    for voter in cluster.ids[:3]:
        until(lambda: client.summary(node=voter).total_proposals >= int(proposal.id[5:]))  # noqa: B023
        client.vote(proposal.id, "approve", "checked", digest=proposal.digest, node=voter)


def processor_seconds(cluster: Cluster) -> float:
    """Return the processor time that the nodes and this process, which runs the console, have used."""
    fields = (Path(f"/proc/{cluster.pid(node)}/stat").read_text().rpartition(")")[2].split() for node in cluster.ids)
    return time.process_time() + sum(int(item[11]) + int(item[12]) for item in fields) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    parser = argparse.ArgumentParser(description="Time the searches of calls, limits and grants.")
    parser.add_argument("--calls", type=int, default=10_000)
    parser.add_argument("--grants", type=int, default=MAX_GRANTS)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, bank_cluster(Path(directory), 3600, POLICY) as cluster:
        with ThreadPoolExecutor(32) as threads, cluster.client() as client:
            list(threads.map(partial(call, cluster.permits()), range(options.calls)))
            print(f"{options.calls:,} calls and totals", flush=True)
            list(threads.map(partial(grant, cluster, client), range(options.grants)))
            print(f"{options.grants:,} grants\n{'page':<32}{'median':>10}{'slowest':>10}{'CPU':>10}", flush=True)
        with served_console(ClientConfig.from_directory(cluster.directory)) as served:
            visitor = served.visitor()
            for path, expected in PAGES.items():
                seconds, used = [], []
                for _ in range(options.rounds):
                    time.sleep(PAUSE_SECONDS)
                    before, started = processor_seconds(cluster), time.perf_counter()
                    response = visitor.request(path)
                    seconds.append(time.perf_counter() - started)
                    used.append(processor_seconds(cluster) - before)
                    assert expected in response.text, path
                figures = (f"{1000 * figure:>7.0f} ms" for figure in (median(seconds), max(seconds), median(used)))
                print(f"{path:<32}{''.join(figures)}", flush=True)


if __name__ == "__main__":
    main()

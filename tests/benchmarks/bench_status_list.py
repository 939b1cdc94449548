"""Measures the cost of 100,000 holds for a node, a follower and a gate.

Usage: `python -m tests.benchmarks.bench_status_list [HOLDS]`

Each hold is decided by signed votes and stored in a real in-memory ledger, without the ordering protocol. A real
follower fetches the status list through nginx. All times are CPU times.
"""

from __future__ import annotations

import re
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.benchmarks.bench_gate import processor_seconds
from tests.benchmarks.bench_mirror import follow
from tests.support.enforcer.nginx import mirror
from tests.support.environment import find_program
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.recorder import Recorder, make_genesis
from tests.support.protocol.status_lists import build_status_list_files, write_status_list
from tests.support.real_cluster import until

from agent_consensus.results import AgentStatus
from replication.admin.enrollment.addresses import pick_free_ports
from replication.enforcer.gate.gate import Gate
from replication.node.storage.store import Store
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.proposals import Vote

BATCH = 50


def milliseconds(work: Callable[[int], object], times: int = 1) -> float:
    began = time.process_time()
    for number in range(times):
        work(number)
    return 1000 * (time.process_time() - began) / times


def measure_node(holds: int) -> LedgerBuilder:
    """Add holds to a ledger, and print the cost of a decision and of opening the ledger before and after."""
    genesis = make_genesis(max_active_proposals=100 * BATCH, audit_log_mib=2**20, max_status_list_age_ms=3_600_000)
    connection = sqlite3.connect(":memory:", isolation_level=None)
    Store.format(connection, genesis, SafetyState())
    builder = LedgerBuilder(
        genesis=genesis, keys=Recorder(genesis).builder.keys, store=Store.attach(connection, genesis)
    )

    def report(count: int) -> None:
        block = milliseconds(lambda number: builder.decide(target=f"one-{number}", by="node-1"), 50)
        start = milliseconds(lambda _: Store.attach(connection, genesis))
        print(f"{count:,} holds: {block:.1f} ms to sign and store a decision, {start:,.0f} ms to open the ledger")

    report(0)
    for first in range(0, holds, BATCH):
        proposals = [builder.proposal(target=f"agent-{first + number}", by="node-1") for number in range(BATCH)]
        votes = [Vote(proposal.digest, "approve") for proposal in proposals]
        builder.block(builder.batch(*proposals), *(builder.ballot(voter, *votes) for voter in builder.epoch.ids[:3]))
        builder.committed.clear()
    assert sum(bucket.count for bucket in builder.store.state.status_list.buckets) >= holds
    report(holds)
    return builder


def measure_host(builder: LedgerBuilder, directory: Path, stack: ExitStack) -> None:
    (directory / "genesis.json").write_bytes(builder.genesis.raw)
    write_status_list(files := build_status_list_files(builder), directory / "list")
    (port,) = pick_free_ports(1)
    stack.enter_context(mirror(directory / "list", f"127.0.0.1:{port}"))
    pid = follow(stack, directory, directory / "gate", f"--follow=http://127.0.0.1:{port}")
    used = processor_seconds(pid)
    (memory,) = re.findall(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    size = sum(map(len, files.values()))
    print(f"  new follower: {size / 1e6:.1f} MB fetched, {used:.1f} s, {int(memory) / 1024:.0f} MiB of memory")

    gate = Gate.from_directory(directory)
    first, later = (milliseconds(lambda _: gate.require("crew/researcher/2"), times) for times in (1, 20_000))
    print(f"  gate, third-level sub-agent: {first:.1f} ms for the first check, then {1000 * later:.1f} us")

    builder.decide(target="crew", by="node-1")
    write_status_list(new := dict(build_status_list_files(builder).items() - files.items()), directory / "list")
    until(lambda: gate.check("crew/researcher/2").status is AgentStatus.QUARANTINED, "the gate blocks the agent")
    size = sum(map(len, new.values()))
    used = processor_seconds(pid) - used
    print(f"  one more hold: {size / 1e3:.0f} kB and {1000 * used:.0f} ms for each follower")


def main() -> None:
    builder = measure_node(int(sys.argv[1]) if sys.argv[1:] else 100_000)
    if find_program("nginx") is None:
        print("NOT RUN: the follower needs nginx")
        return
    with TemporaryDirectory(prefix="bench-status-list-") as directory, ExitStack() as stack:
        measure_host(builder, Path(directory), stack)


if __name__ == "__main__":
    main()

"""Measures the CPU cost of a decision on four nodes, without network, RPC services or waiting.

Usage: `python -m tests.benchmarks.bench_core`

Real cores, stores and signatures run in one process, and every message is encoded and decoded. Each client proposes
again as soon as its proposal is decided, and policies vote immediately. CPU time depends on the machine and its load.
Function call counts (`--calls`) do not, so use them to compare changes on a busy machine.
"""

from __future__ import annotations

import argparse
import cProfile
import pstats
import sys
import tempfile
import time
from collections import deque
from pathlib import Path
from typing import Any

from msgspec import Raw
from tests.support.protocol.recorder import key_of, make_genesis

from replication._util.codec import decode, encode
from replication.consensus.model import VoteValue
from replication.node.core import Core, Ready
from replication.node.storage.database import Store
from replication.protocol.crypto import keys
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ledger.results import CommandOutcome
from replication.protocol.ordering.messages import Message
from replication.protocol.ordering.pacemaker import ReplicaSettings
from replication.protocol.ordering.replica import Send
from replication.protocol.schema.records import Disclosure, Proposal


class Bench:
    """Four nodes and their clients, driven in simulated steps of one millisecond."""

    settings = ReplicaSettings()

    def __init__(self, directory: Path, clients: int) -> None:
        self.genesis = make_genesis()
        self.now_ms = self.genesis.created_ms + 1_000
        self.decided = 0
        self.turns = 0
        self.inboxes: dict[str, deque[tuple[str, bytes]]] = {name: deque() for name in self.genesis.epoch.ids}
        self.nodes: dict[str, tuple[Core, Store]] = {}
        self._requests = 0
        for name in self.inboxes:
            Store.create(directory / name, self.genesis)
            store = Store.open(directory / name, self.genesis)
            core = Core(name, key_of(name), self.genesis, VotingApplication(store.state), store.restored("ab" * 32),
                        disclosures=store.disclosures, has_policy=True, settings=self.settings)  # fmt: skip
            core.start(self.now_ms)
            self.nodes[name] = core, store
        for name, (core, _) in self.nodes.items():
            for peer in self.inboxes:
                if peer != name:
                    core.connected(peer, self.now_ms)
        for client in range(clients):
            self.propose(self.genesis.epoch.ids[client % 4], client)

    def propose(self, name: str, client: int) -> None:
        """Submit a client's next proposal to a node."""
        self._requests += 1
        evidence = Disclosure(Raw(b'{"score":0.%d7,"signal":"load"}' % self._requests), "5a" * 16)
        request = f"request-{self._requests}"
        proposal = Proposal(name, request, "quarantine", f"agent-{client}", evidence.salted, 3_600_000, 0, self.now_ms)
        self.nodes[name][0].propose((client, proposal.digest), proposal, evidence)

    def turn(self, name: str) -> None:
        """Run one iteration of a node's event loop."""
        core, store = self.nodes[name]
        inbox = self.inboxes[name]
        while inbox and not core.is_full:
            sender, raw = inbox.popleft()
            core.receive(sender, decode(raw, Message), self.now_ms)  # type: ignore[arg-type]
        if not core.is_full:
            for request, _ in core.take_policy_requests():
                core.policy_voted(request.digest, VoteValue.APPROVE, "measurement", self.now_ms)
        ready = core.ready(self.now_ms)
        self.send(name, ready.send_before_write)
        if ready.write:
            store.write(ready.write)
        core.written(ready, self.now_ms)
        self.send(name, ready.send)
        self.handle_replies(name, core, ready)
        self.turns += 1

    def send(self, name: str, sends: list[Send]) -> None:
        """Queue messages for delivery in each recipient's next iteration."""
        for send in sends:
            raw = encode(send.message)
            for peer in self.inboxes if send.to is None else (send.to,):
                if peer != name:
                    self.inboxes[peer].append((name, raw))

    def handle_replies(self, name: str, core: Core, ready: Ready) -> None:
        """Handle a node's replies to clients. Each proposal gets one reply when committed and another when decided."""
        for ticket, outcome in ready.replies:
            if not isinstance(outcome, CommandOutcome) or not outcome.accepted:
                sys.exit(f"a request failed: {outcome}")
            client, digest = ticket
            if digest:
                core.await_decision((client, ""), digest)
            else:
                self.decided += 1
                self.propose(name, client)

    def run(self, decisions: int) -> None:
        """Run until the cluster has made the given number of additional decisions."""
        until = self.decided + decisions
        while self.decided < until:
            self.now_ms += 1
            for name in self.nodes:
                self.turn(name)
                keys._valid.clear()  # Real nodes do not share a signature cache.


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--clients",
        type=int,
        default=52,
        help="Number of concurrent clients (default: 52, which fills blocks as much as 64 real clients do).",
    )
    parser.add_argument("--decisions", type=int, default=1_000)
    parser.add_argument(
        "--calls",
        type=int,
        default=0,
        help="Number of functions to list in a profile, ordered by self time (default: no profile).",
    )
    arguments = parser.parse_args()
    profile = cProfile.Profile()
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=Path.cwd()) as directory:
        bench = Bench(Path(directory), arguments.clients)
        bench.run(arguments.clients * 4)
        height = bench.nodes["node-1"][0].replica.height
        turns = bench.turns
        started = time.process_time()
        decided = bench.decided
        if arguments.calls:
            profile.enable()
        bench.run(arguments.decisions)
        profile.disable()
        count = bench.decided - decided
        cpu_seconds = time.process_time() - started
        blocks = bench.nodes["node-1"][0].replica.height - height
        print(f"{arguments.clients} clients: {1000 * cpu_seconds / count:.2f} ms CPU per decision on all nodes; "
              f"{count / blocks:.1f} decisions per block, {(bench.turns - turns) / 4 / blocks:.1f} steps")  # fmt: skip
    if arguments.calls:
        stats: dict[tuple[str, int, str], Any] = pstats.Stats(profile).stats  # type: ignore[attr-defined]
        print(
            f"{sum(entry[1] for entry in stats.values()) / count:.0f} function calls per decision; self µs, total µs:"
        )
        by_time = sorted(stats.items(), key=lambda item: -item[1][2])
        for (file, line, function), (_, calls, own, total, _) in by_time[: arguments.calls]:
            location = f"{Path(file).parent.name}/{Path(file).name}:{line} {function}"
            print(f"{1e6 * own / count:8.1f} {1e6 * total / count:8.1f} {calls / count:8.2f} calls  {location}")


if __name__ == "__main__":
    main()

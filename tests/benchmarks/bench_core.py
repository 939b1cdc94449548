"""What a decision costs four nodes, without network, services and waiting: `python -m tests.benchmarks.bench_core`.

Real cores, stores and signatures in one process; messages are encoded and decoded on their way. Clients propose again
as soon as they have their decision, and policies answer at once. Seconds of processor depend on the machine; calls of
functions (`--calls`) do not, so that they show what a change is worth on a busy one.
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
from tests.support.recorder import key_of, make_genesis

from replication._util.codec import decode, encode
from replication.consensus.model import VoteValue
from replication.crypto import keys
from replication.ledger.application import VotingApplication
from replication.ledger.results import Outcome
from replication.node.core import Core, Ready
from replication.ordering.messages import Message
from replication.ordering.pacemaker import ReplicaSettings
from replication.ordering.replica import Send
from replication.schema.records import Disclosure, Proposal
from replication.storage.database import Store


class Bench:
    """Four nodes and `clients` who want decisions, in turns of a millisecond."""

    settings = ReplicaSettings()

    def __init__(self, directory: Path, clients: int) -> None:
        self.genesis = make_genesis()
        self.now_ms = self.genesis.created_ms + 1_000
        self.decided = self.turns = 0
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
        for place in range(clients):
            self.propose(self.genesis.epoch.ids[place % 4], place)

    def propose(self, name: str, place: int) -> None:
        """A client asks for something."""
        self._requests += 1
        evidence = Disclosure(Raw(b'{"score":0.%d7,"signal":"load"}' % self._requests), "5a" * 16)
        request = f"request-{self._requests}"
        proposal = Proposal(name, request, "quarantine", f"agent-{place}", evidence.salted, 3_600_000, 0, self.now_ms)
        self.nodes[name][0].propose((place, proposal.digest), proposal, evidence)

    def turn(self, name: str) -> None:
        """One turn of a node's loop."""
        core, store = self.nodes[name]
        inbox = self.inboxes[name]
        while inbox and not core.is_full:
            sender, raw = inbox.popleft()
            core.receive(sender, decode(raw, Message), self.now_ms)  # type: ignore[arg-type]
        if not core.is_full:
            for question, _ in core.questions():
                core.chosen(question.digest, VoteValue.APPROVE, "measurement", self.now_ms)
        ready = core.ready(self.now_ms)
        self.send(name, ready.first)
        if ready.write:
            store.write(ready.write)
        core.written(ready, self.now_ms)
        self.send(name, ready.send)
        self.answer(name, core, ready)
        self.turns += 1

    def send(self, name: str, sends: list[Send]) -> None:
        """Messages arrive in the next turn."""
        for send in sends:
            raw = encode(send.message)
            for peer in self.inboxes if send.to is None else (send.to,):
                if peer != name:
                    self.inboxes[peer].append((name, raw))

    def answer(self, name: str, core: Core, ready: Ready) -> None:
        """First a client hears that its proposal is on record, then that it is decided."""
        for ticket, outcome in ready.answers:
            if not isinstance(outcome, Outcome) or not outcome.accepted:
                sys.exit(f"a request failed: {outcome}")
            place, digest = ticket
            if digest:
                core.await_decision((place, ""), digest)
            else:
                self.decided += 1
                self.propose(name, place)

    def run(self, decisions: int) -> None:
        """Go on until there are so many more decisions."""
        until = self.decided + decisions
        while self.decided < until:
            self.now_ms += 1
            for name in self.nodes:
                self.turn(name)
                keys._valid.clear()  # each node would be a process of its own


def main() -> None:
    """Measure."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--clients", type=int, default=52, help="all share a block; 64 real ones fill it so far")
    options.add_argument("--decisions", type=int, default=1_000)
    options.add_argument("--calls", type=int, default=0, help="show so many functions, by their own time")
    chosen = options.parse_args()
    profile = cProfile.Profile()
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=Path.cwd()) as directory:
        bench = Bench(Path(directory), chosen.clients)
        bench.run(chosen.clients * 4)
        height = bench.nodes["node-1"][0].replica.height
        turns = bench.turns
        began = time.process_time()
        decided = bench.decided
        if chosen.calls:
            profile.enable()
        bench.run(chosen.decisions)
        profile.disable()
        count = bench.decided - decided
        worked = time.process_time() - began
        blocks = bench.nodes["node-1"][0].replica.height - height
        print(f"{chosen.clients} clients: {1000 * worked / count:.2f} ms of processor a decision, all nodes; "
              f"{count / blocks:.1f} decisions a block, {(bench.turns - turns) / 4 / blocks:.1f} turns")  # fmt: skip
    if chosen.calls:
        stats: dict[tuple[str, int, str], Any] = pstats.Stats(profile).stats  # type: ignore[attr-defined]
        print(f"{sum(found[1] for found in stats.values()) / count:.0f} calls of functions a decision; µs own, in all:")
        by_time = sorted(stats.items(), key=lambda item: -item[1][2])
        for (file, line, function), (_, calls, own, total, _) in by_time[: chosen.calls]:
            place = f"{Path(file).parent.name}/{Path(file).name}:{line} {function}"
            print(f"{1e6 * own / count:8.1f} {1e6 * total / count:8.1f} {calls / count:8.2f} calls  {place}")


if __name__ == "__main__":
    main()

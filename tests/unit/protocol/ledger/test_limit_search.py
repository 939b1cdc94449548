"""Random attacks on limits, with the real ledger, databases, checkpoints and verifier.

The voter m4 is faulty, and a hostile sidecar picks any verdicts and replays them. Each correct voter has the limit with
one of two maxima, and m3 may lack it. The oracle is this module's own list of the calls that may run.
"""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import pytest
from tests.support.protocol.checkpoints import archive_all, catch_up, installed, new_store
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.limits import charge, charge_command, review_of, signed_verdict

from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.protocol.errors import CommandError
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.tool_calls import totals
from replication.protocol.ordering.application import Body
from replication.protocol.schema.epochs import RepairClock, UpdateRules
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tally import Tally
from replication.protocol.schema.tool_calls.charges import AMOUNT_UNIT, Charge
from replication.protocol.schema.tool_calls.commands import ChargedCall
from replication.protocol.schema.tool_calls.permits import Permit
from replication.verify import verify_export

HOUR_MS = DAY_MS // 24
LOW, HIGH = 300, 500
EVENTS = {"block": 30, "wait": 3, "edge": 2, "rollout": 2, "hold": 1, "repair": 1, "rules": 1, "checkpoint": 1}


class Call(NamedTuple):
    amount: int
    per: str
    word: str


class History:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.builder = LedgerBuilder()
        self.stores = [new_store(self.builder)]
        self.maxima = {"m1": HIGH, "m2": HIGH, "m3": self.rng.choice((HIGH, LOW, 0))}
        self.calls: dict[str, Call] = {}
        self.permits: list[Permit] = []
        self.pending: list[Proposal] = []
        self.ran: list[tuple[int, Call]] = []
        self.counted: dict[str, Call] = {}

    def _new_permit(self) -> Permit:
        rng = self.rng
        call = Call(rng.randint(1, 160), rng.choice("aaaabc"), rng.choices(("", "review", "warn"), (20, 5, 1))[0])

        def view(maximum: int, amount: int = call.amount) -> tuple[Charge, ...]:
            """Approvers can exceed the first limit, up to the second."""
            return charge(amount, maximum, per=call.per, exceeded="review"), charge(amount, 3 * maximum, per=call.per)

        request = self.builder.request(rng.choice(("a", "a/b", "c")))
        views = {voter: view(maximum) if maximum else () for voter, maximum in self.maxima.items()}
        verdicts = {voter: signed_verdict(self.builder, voter, request, own, call.word) for voter, own in views.items()}
        lie = rng.choice((views["m1"], views["m3"], (), view(10**9), view(0), view(HIGH, 0), view(HIGH, 400)))
        verdicts["m4"] = signed_verdict(self.builder, "m4", request, lie, call.word and "warn")
        self.calls[request.digest] = call
        self.permits.append(Permit(request, verdicts))
        return self.permits[-1]

    def _commands(self) -> list[Body]:
        rng, builder = self.rng, self.builder
        if self.pending and rng.random() < 0.2:
            return [*builder.votes(self.pending.pop(rng.randrange(len(self.pending))), "m1 m2 m3 m4")]
        permit = rng.choice(self.permits[-12:]) if self.permits and rng.random() < 0.3 else self._new_permit()
        chosen = Permit(permit.request, dict(rng.sample(sorted(permit.verdicts.items()), rng.choice((3, 3, 4)))))
        by = rng.choice(builder.epoch.ids)
        if not self.calls[permit.request.digest].word:
            return [charge_command(builder, chosen, by)]
        self.pending.append(review_of(builder, chosen, by))
        return [builder.batch(self.pending[-1])]

    def step(self) -> None:
        rng, builder = self.rng, self.builder
        [event] = rng.choices(list(EVENTS), list(EVENTS.values()))
        if event == "rollout":
            self.maxima[rng.choice(list(self.maxima))] = rng.choice((LOW, HIGH))
        elif event == "hold":
            builder.decide("release" if builder.store.state.blocking_hold("a") else "quarantine", "a")
        elif event == "rules":
            ttl_ms = 630_000 - builder.epoch.rules.permit_ttl_ms
            builder.change(UpdateRules(replace(builder.epoch.rules, permit_ttl_ms=ttl_ms)))
        elif event == "repair":
            builder.change(RepairClock())
            # What a false time has expired stays lost.
            ran = [(time_ms, call) for time_ms, call in self.ran if time_ms + DAY_MS > builder.now_ms]
            builder.block(after_ms=-rng.choice((0, 2, 30, 240)) * HOUR_MS)
            self.ran = [(min(time_ms, builder.now_ms), call) for time_ms, call in ran]
        elif event == "checkpoint":
            builder.block()
            verify_export(archive_all(builder), builder.genesis)
            self.stores.append(installed(builder))
        else:
            builder.now_ms += rng.choice((3, 11, 20)) * HOUR_MS if event == "wait" else rng.choice((10, 400, 9000))
            ends = [time_ms + DAY_MS - 1000 for time_ms, _ in self.ran if time_ms + DAY_MS - 1000 > builder.now_ms]
            if event == "edge" and ends:
                builder.now_ms = ends[0]
            admitted = {}
            for body in (body for _ in range(rng.randint(1, 6)) for body in self._commands()):
                with suppress(CommandError):
                    admitted[builder.application.admit(encode(body))] = body
            if effective := builder.application.execute(builder.now_ms + 1, list(admitted)).effective:
                self._check(builder.block(*(admitted[command] for command in effective), after_ms=1))

    def _check(self, execution: Execution) -> None:
        state = execution.state
        for data in (entry.data for entry in execution.entries):
            if isinstance(data, ChargedCall):
                assert not execution.base.blocking_hold(data.agent)
                self._run(data.request, state.time_ms)
            elif isinstance(data, Tally) and data.decision == "approved":
                self._run(state.block.results[data.proposal].request_id, state.time_ms)
        buckets = [bucket for each in state.buckets.values() for bucket in each]
        assert sum(state.bucket_counts.values()) == len(buckets)
        assert all(end_ms <= state.time_ms + DAY_MS for end_ms, _ in buckets)
        true_sum = AMOUNT_UNIT * sum(call.amount for call in self.counted.values())
        assert sum(int(amount) for _, amount in buckets) <= true_sum, "the totals have a forged amount"

    def _run(self, request: str, now_ms: int) -> None:
        assert request not in self.counted, "one request was charged twice"
        call = self.counted[request] = self.calls[request]
        self.ran.append((now_ms, call))
        total = sum(each.amount for time_ms, each in self.ran if each.per == call.per and time_ms > now_ms - DAY_MS)
        assert total <= (3 * HIGH if call.word == "warn" else HIGH)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 60))])
@pytest.mark.usefixtures("fast_signatures")
def test_random_history_never_exceeds_a_limit_and_all_databases_agree(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.node.storage.store.SNAPSHOT_BLOCKS", 7)
    if seed % 2:
        monkeypatch.setattr(totals, "MAX_BUCKETS", 4)
    history = History(seed)
    for _ in range(80):
        history.step()
    builder = history.builder
    assert history.counted
    verify_export(builder.export(), builder.genesis)
    for store in *history.stores, Store.attach(builder.store.database.connection, builder.genesis):
        assert catch_up(store, builder).state.buckets == builder.store.state.buckets
        list(scrub(store))

"""Tests of the log lines about decisions, coordinators, members and checkpoints."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from urllib.parse import unquote

import pytest
from tests.support.node.small_world import SmallWorld
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import prepare
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication.node.runtime import event_log
from replication.node.runtime.event_log import MAX_LAG_MS, SUMMARY_MS, EventLog
from replication.node.setup.log_lines import LineFormatter
from replication.protocol.schema.approvers import RemoveApprover
from replication.protocol.schema.epochs import Add, AddExecutor, Remove, RepairClock, Replace, UpdateRules

pytestmark = pytest.mark.usefixtures("fast_signatures")

FOUR = "has the voters m1, m2, m3, m4 with a quorum of 3"
UNANIMOUS = "with 4 for, 0 against and 0 abstaining of 4 voters"


class Node:
    """An event log that follows a ledger, with a replica whose coordinator the test sets."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.INFO, event_log.__name__)
        self.caplog = caplog
        self.ledger = LedgerBuilder()
        self.replica: Any = SimpleNamespace(
            epoch=self.ledger.epoch, coordinator="m1", view=1, view_cause="it failed", host_ms=int
        )
        self.restart()

    def restart(self, after_ms: int = 0) -> None:
        self.ledger.now_ms += after_ms
        self.log = EventLog(self.replica, self.ledger.now_ms)

    def follow(self, *, lag_ms: int = 0, was_fetched: bool = False) -> list[str]:
        """Commit the ledger's new blocks as a driver does, and return the resulting lines."""
        self.caplog.clear()
        now_ms = self.ledger.now_ms + lag_ms
        while self.ledger.committed:
            execution = self.ledger.committed.pop(0).execution
            self.replica.epoch = execution.state.epoch
            self.log.committed(execution, now_ms, was_fetched=was_fetched)
            self.log.observe(now_ms)
        self.log.observe(now_ms)
        return self.caplog.messages


@pytest.fixture
def node(caplog: pytest.LogCaptureFixture) -> Node:
    return Node(caplog)


def split_vote(ledger: LedgerBuilder) -> None:
    proposal = ledger.proposal("terminate", evidence={"secret": "evidence"})
    ledger.block(ledger.batch(proposal), *ledger.votes(proposal, "m1", "m2 m3", "m4", reason="a secret reason"))


def expiry(ledger: LedgerBuilder) -> None:
    proposal = ledger.proposal(expiry_ms=1000)
    ledger.block(ledger.batch(proposal), *ledger.votes(proposal, "m2"))
    ledger.block(after_ms=2000)


def closing(ledger: LedgerBuilder) -> None:
    proposal = ledger.proposal()
    ledger.block(ledger.batch(proposal))
    ledger.block(ledger.close(proposal))


def joining(ledger: LedgerBuilder) -> None:
    ledger.change(Add(ledger.voter("x1")))
    ledger.block(ledger.rejoin("x1"))


def approver(ledger: LedgerBuilder) -> None:
    ledger.decide("governance", "anna", evidence=Phone(ledger.genesis.cluster, "anna", key=FastKey).enrollment)
    ledger.decide("governance", "anna", evidence=RemoveApprover("anna"))


def checkpoint(ledger: LedgerBuilder) -> None:
    ledger.block(ledger.batch(ledger.proposal()))
    ledger.change(prepare(ledger.store))


EVENTS: dict[str, tuple[Callable[[LedgerBuilder], object], list[str]]] = {
    "approval": (LedgerBuilder.decide, [f"prop-0001 approved {UNANIMOUS}: quarantine agent-7"]),
    "rejection": (
        split_vote,
        ["prop-0001 rejected with 1 for, 2 against and 1 abstaining of 4 voters: terminate agent-7"],
    ),
    "expiry": (
        expiry,
        ["prop-0001 undecided (expired) with 1 for, 0 against and 0 abstaining of 4 voters: quarantine agent-7"],
    ),
    "closing": (
        closing,
        ["prop-0001 undecided (closed) with 0 for, 0 against and 0 abstaining of 4 voters: quarantine agent-7"],
    ),
    "tool call": (lambda ledger: ledger.approved_permit(ledger.request()), []),
    "joining": (
        joining,
        [
            f"prop-0001 allowed x1 to join: epoch 1 {FOUR}",
            "x1 joined as a voter: epoch 2 has the voters m1, m2, m3, m4, x1 with a quorum of 4",
        ],
    ),
    "rejoining": (
        lambda ledger: ledger.block(ledger.rejoin("m2")),
        [f"m2 rejoined with a new database: epoch 1 {FOUR}"],
    ),
    "removal": (
        lambda ledger: ledger.change(Remove("m4")),
        ["prop-0001 removed m4: epoch 1 has the voters m1, m2, m3 with a quorum of 2"],
    ),
    "replacement": (
        lambda ledger: ledger.change(Replace("m4", ledger.voter("x1"))),
        ["prop-0001 replaced m4 with x1: epoch 1 has the voters m1, m2, m3, x1 with a quorum of 3"],
    ),
    "weight": (
        lambda ledger: ledger.change(Replace("m4", replace(ledger.epoch.voters[3], weight=2))),
        [f"prop-0001 changed the key, weight or address of m4: epoch 1 {FOUR}"],
    ),
    "executor": (
        lambda ledger: ledger.change(AddExecutor(ledger.executor("x1"))),
        [f"prop-0001 added the executor x1: epoch 1 {FOUR}"],
    ),
    "rules": (
        lambda ledger: ledger.change(UpdateRules(replace(ledger.epoch.rules, evidence_retention_days=9))),
        [f"prop-0001 changed the voting rules: epoch 1 {FOUR}"],
    ),
    "clock": (lambda ledger: ledger.change(RepairClock()), [f"prop-0001 repaired the clock: epoch 1 {FOUR}"]),
    "approver": (approver, ["approver anna was enrolled", "approver anna was removed"]),
    "checkpoint": (checkpoint, ["prop-0002 approved the checkpoint at height 1"]),
}


@pytest.mark.parametrize("was_fetched", [False, True])
@pytest.mark.parametrize("name", EVENTS)
def test_event_log_recent_event_gets_one_line(node: Node, name: str, *, was_fetched: bool) -> None:
    happen, lines = EVENTS[name]
    happen(node.ledger)
    assert node.follow(was_fetched=was_fetched) == lines
    assert node.follow(lag_ms=SUMMARY_MS) == []


@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.parametrize("name", ['a" level=error msg="b', "a: the coordinator changed", "a\\n%s", "a%20b"])
def test_event_log_hostile_name_stays_one_word(node: Node, name: str, log_format: str) -> None:
    node.ledger.decide("quarantine", name)
    node.follow()
    line = LineFormatter("m1", log_format).format(node.caplog.records[0])
    message = json.loads(line)["msg"] if log_format == "json" else json.loads(line.partition(" msg=")[2])
    shown = message.removeprefix(f"prop-0001 approved {UNANIMOUS}: quarantine ")
    assert unquote(shown) == name
    assert not set(shown) & set(' "=\\')


def test_event_log_dozens_of_decisions_at_once_get_a_line_each(node: Node) -> None:
    for number in range(60):
        node.ledger.decide(target=f"agent-{number}")
    assert len(node.follow()) == 60


def test_event_log_flood_is_counted_and_hides_no_other_event(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "DECISION_BURST", 3)
    node.restart()
    for number in range(20):
        node.ledger.decide("quarantine", f"agent-{number}", reject=True)
    logged = len(node.follow())
    assert logged <= 3
    node.ledger.decide()
    node.ledger.decide("terminate", reject=True)
    node.ledger.change(Remove("m4"))
    node.replica.coordinator = "m2"
    assert [line.split(" with ")[0].split(":")[0] for line in node.follow()] == [
        "prop-0021 approved",
        "the coordinator changed from m1 to m2 in view 1, because it failed",
        "prop-0022 rejected",
        "prop-0023 removed m4",
    ]
    left = 20 - logged
    assert node.follow(lag_ms=SUMMARY_MS) == [
        f"left out {left} decisions, which the audit log has: {left} quarantine rejected"
    ]
    assert node.follow(lag_ms=2 * SUMMARY_MS) == []


def test_event_log_after_restart_sums_up_missed_blocks_before_new_events(node: Node) -> None:
    node.ledger.decide()
    node.ledger.block(node.ledger.rejoin("m2"))
    node.restart(after_ms=1)
    node.replica.coordinator = "m2"
    assert node.follow(was_fetched=True) == []
    node.ledger.decide("terminate")
    assert node.follow() == [
        f"caught up on 2 blocks with 1 decision: epoch 1 {FOUR}",
        "the coordinator changed from m1 to m2 in view 1, because it failed",
        f"prop-0002 approved {UNANIMOUS}: terminate agent-7",
    ]


def test_event_log_of_lagging_node_sums_up_decisions_but_names_changes_of_membership(node: Node) -> None:
    node.ledger.decide()
    node.ledger.block(node.ledger.rejoin("m2"))
    lag_ms = MAX_LAG_MS + 1
    assert node.follow(lag_ms=lag_ms, was_fetched=True) == [f"m2 rejoined with a new database: epoch 1 {FOUR}"]
    assert node.follow(lag_ms=lag_ms + SUMMARY_MS) == [f"caught up on 2 blocks with 1 decision: epoch 1 {FOUR}"]


def test_view_cause_after_distrust_names_the_coordinator_and_does_not_quote_it() -> None:
    world = SmallWorld()
    followers = [core.replica for core in world.cores[1:]]
    for replica in followers:
        replica.pacemaker.distrust("a quotation from the block")
    world.until(lambda: all(replica.view == 1 for replica in followers))
    causes = {replica.view_cause for replica in followers}
    assert causes == {f"{world.names[0]} sent an invalid block or conflicting statements"}

"""Random streams of commands, honest and not: whatever voters send, the record verifies, and every node makes the same
one.
"""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import fields
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tests.support.approvers import Phone
from tests.support.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import decode, encode
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.crypto.keys import Signer
from replication.ledger.application import VotingApplication
from replication.ledger.state import Open, State
from replication.ledger.validate import rulings
from replication.ordering.application import Body, CommandError
from replication.ordering.safety_rules import SafetyState
from replication.schema.epochs import Add, AddExecutor, Approvable, Remove, Replace, UpdateRules
from replication.schema.records import (
    AddDevice,
    Approval,
    Change,
    EnrollApprover,
    NewView,
    Proposal,
    Rejoin,
    Relay,
    RemoveApprover,
    RemoveDevice,
    Signed,
    SignedBallot,
    Tally,
    VerdictRoot,
    Vote,
)
from replication.schema.voting_rules import Rules
from replication.storage.database import Store
from replication.storage.scrubber import audit
from replication.verify import verify_certificate, verify_export

FEW = settings(max_examples=40)
VALUES = ("approve", "approve", "reject", "abstain")
KINDS = (
    *("propose", "propose", "vote", "vote", "vote", "decide", "decide", "close", "receipt", "again"),
    *("change", "change", "change", "rejoin", "view", "approver", "approver", "verdicts"),
    *("status", "status", "status"),
)


@pytest.fixture(autouse=True, scope="module")
def _cheap() -> Iterator[None]:
    from acp_harness.simulation.signatures import fast_signatures

    with fast_signatures():
        yield


class Stream:
    """Draws commands, of which some repeat, contradict or come too late."""

    def __init__(self, seed: int, key: Callable[[str], Signer] = FastKey) -> None:
        self.rng = rng = random.Random(seed)
        self.rules = self.draw_rules({"m1", "m2"})
        voters = rng.choice((3, 4, 4, 5, 7))
        weights = [rng.choice((1, 1, 2, 5)) for _ in range(voters)]
        self.book = LedgerBuilder(voters, rules=self.rules, weights=weights, key=key)
        self.proposals: list[Proposal] = []
        self.sent: list[Body] = []
        devices = ("anna", "phone"), ("anna", "laptop"), ("bob", "phone")
        self.phones = [Phone(self.book.genesis.cluster, approver, "", label, key) for approver, label in devices]
        if rng.random() < 0.5:
            anna = self.book.proposal("governance", "anna", evidence=EnrollApprover(self.phones[0].claim))
            self.book.block(self.book.batch(anna), *self.book.votes(anna, " ".join(self.book.epoch.ids), reason="yes"))

    def draw_rules(self, night: set[str]) -> Rules:
        rng = self.rng
        return Rules(
            default_window_ms=0,
            allow_vote_change=rng.random() < 0.5,
            max_active_proposals=rng.choice((4, 30)),
            approval=ApprovalRules(
                proposer_counts=rng.random() < 0.7,
                reason_required=rng.random() < 0.2,
                lock_targets=rng.random() < 0.3,
                critical_actions=frozenset({"quarantine"}) if rng.random() < 0.3 else frozenset(),
                groups={"night": frozenset(night)},
                requires={"night": 1} if rng.random() < 0.3 else {},
                actions={
                    "terminate": ActionRules(requires={"night": len(night)} if rng.random() < 0.4 else {}),
                    "quarantine": ActionRules(window_ms=rng.choice((None, 300, 30_000))),
                    "restrict": ActionRules(window_ms=300),
                },
            ),
        )

    def run(self, blocks: int) -> LedgerBuilder:
        for _ in range(blocks):
            commands = [command for _ in range(self.rng.randint(0, 6)) for command in self.draw()]
            self.sent += commands
            self.book.block(*filter(self.is_admitted, commands), after_ms=self.rng.choice((1, 20, 400, 61_000)))
        return self.book

    def is_admitted(self, command: Body) -> bool:
        try:
            self.book.application.admit(encode(command))
        except CommandError:
            return False
        return True

    def draw(self) -> list[Body]:
        book = self.book
        rng = self.rng
        kind = rng.choice(KINDS)
        voter = rng.choice((*book.epoch.ids, *book.epoch.ids, "x1", "x2"))
        if kind == "propose" or not self.proposals:
            proposal = book.proposal(
                rng.choice(("quarantine", "terminate", "release", "restrict", "permit")),
                rng.choice(("a", "b", "*", "")),
                by=voter,
                window_ms=rng.choice((0, 0, 300)),
                expiry_ms=rng.choice((0, 0, 500, 300)),
                created_ms=book.now_ms + rng.choice((0, 0, 0, -700_000, 70_000)),
            )
            self.proposals.append(proposal)
            return [book.batch(proposal)]
        proposal = rng.choice(self.proposals[-4:])
        if kind == "vote":
            revision = rng.choice((0, 0, 0, 1))
            height = rng.choice((0, 0, 0, book.height, book.height + 1, book.height + 2))
            vote = Vote(
                proposal.digest, rng.choice(VALUES), rng.choice(("", "seen it")), revision, book.now_ms, height=height
            )
            return [book.ballot(voter, vote)]
        if kind == "decide":
            return [*book.votes(proposal, approve=" ".join(book.epoch.ids), reason="clear")]
        if kind == "close":
            return [book.close(proposal, by=rng.choice((proposal.proposer, voter)))]
        if kind == "receipt":
            return [book.receipt(voter, proposal, rng.choice(("succeeded", "failed")))]
        if kind == "again":
            return [rng.choice(self.sent)] if self.sent else []
        if kind == "rejoin":
            return [book.rejoin(voter, rng.choice(("cd", "ef")) * 32)]
        if kind == "view":
            view = rng.randrange(1, 5)
            return [book.say(book.epoch.ids[view % book.epoch.n], NewView, view=view, certificate="ab" * 32)]
        if kind == "approver":
            return [book.relay(self.statement(proposal), by=voter)]
        if kind == "verdicts":
            return [book.say(voter, VerdictRoot, first=rng.randrange(9), size=rng.randint(1, 3), root="ab" * 32)]
        return self.overlapping(self.status_change(voter) if kind == "status" else self.change(voter))

    def overlapping(self, proposal: Proposal) -> list[Body]:
        """Half of them stay open, short of one vote or of all, while others about the same are decided."""
        book = self.book
        self.proposals.append(proposal)
        voters = book.epoch.ids[: self.rng.choice((book.epoch.n, book.epoch.n, book.epoch.quorum - 1, 0))]
        return [book.batch(proposal), *book.votes(proposal, approve=" ".join(voters), reason="yes")]

    def status_change(self, voter: str) -> Proposal:
        action = self.rng.choice(("quarantine", "terminate", "release", "release", "restrict"))
        target = self.rng.choice(("a", "a", "a", "a/b"))
        age_ms = self.rng.choice((0, 0, 0, 500, 70_000))
        window_ms = self.rng.choice((0, 0, 30_000))
        seen = max(0, self.book.store.state.proposals + self.rng.choice((0, 0, 0, -2, 1))) * (action == "release")
        created_ms = self.book.now_ms - age_ms
        return self.book.proposal(action, target, by=voter, window_ms=window_ms, created_ms=created_ms, seen=seen)

    def change(self, voter: str) -> Proposal:
        book = self.book
        rng = self.rng
        phone = self.rng.choice(self.phones)
        anybody = rng.choice((*book.epoch.ids, "x1", "x2"))
        choices: list[Any] = [
            Add(book.voter("x1")),
            AddExecutor(book.executor("x2")),
            Remove(anybody),
            Replace(anybody, book.voter(rng.choice((anybody, "x3")), weight=rng.choice((1, 4)))),
            UpdateRules(self.draw_rules({anybody, rng.choice((anybody, "m1", "@anna"))})),
            EnrollApprover(phone.claim),
            rng.choice((EnrollApprover(phone.claim), RemoveApprover(phone.approver))),
        ]
        change = rng.choice(choices)
        target = phone.approver if isinstance(change, EnrollApprover | RemoveApprover) else ""
        return book.proposal("governance", target, by=voter, evidence=change, window_ms=rng.choice((0, 0, 30_000)))

    def statement(self, proposal: Proposal) -> Any:
        """What a device signs, whether it is enrolled or not."""
        rng = self.rng
        approvers = self.book.application.state.approvers
        phone = rng.choice(self.phones)
        other = rng.choice([one for one in self.phones if one.approver == phone.approver])
        sequence = approvers[phone.approver].sequence if phone.approver in approvers else 0
        word = phone.approval(proposal.digest, rng.choice(("approve", "approve", "reject")), rng.choice(("", "seen")))
        expires_ms = self.book.now_ms + rng.choice((30_000, 600_000, 600_000, 7_200_000))
        requests = phone.adds(other, sequence, expires_ms), phone.removes(other, sequence, expires_ms)
        return rng.choice((word, word, *requests))


seeds = st.integers(0, 2**32)


@given(seeds)
@FEW
def test_every_record_and_every_decision_verifies(seed: int) -> None:
    book = Stream(seed).run(14)
    state = book.application.state
    report = verify_export(book.export(), book.genesis)
    assert (report.size, report.head, report.epoch) == (state.size, state.head, state.epoch.number)
    assert report.open == len(state.open)
    assert set(report.faulty) == set(state.faulty)
    assert report.executed == book.store.counts.executed
    for number in range(1, state.proposals + 1):
        row = book.store.row(number)
        assert row is not None
        if row.tally is not None:
            found = verify_certificate(book.certificate(number), book.genesis)
            assert (found.decision, found.sequence) == (row.decision, row.tally)
    assert list(audit(book.store))[-1:] == ([book.height] if book.height else [])


@given(seeds)
@FEW
def test_nothing_critical_is_approved_by_fewer_than_a_quorum(seed: int) -> None:
    """Any two groups that could approve share an honest voter."""
    book = Stream(seed).run(14)
    asked = {entry.proposal_id: entry.data.item for entry in book.entries("propose")}  # type: ignore[union-attr]
    for entry in book.entries("tally"):
        proposal = asked[entry.proposal_id]
        tally = entry.data
        assert isinstance(tally, Tally)
        faulty = max(f for f in range(tally.total_voters) if 3 * f < tally.total_voters)
        if proposal.action in ("terminate", "release", "governance") or proposal.target == "*":
            assert tally.is_critical
        if tally.decision == "approved":
            shared = 2 * tally.approve_count - tally.total_voters
            assert shared > faulty if tally.is_critical else tally.approve_count > faulty


@given(seeds, st.integers(0, 13))
@FEW
def test_every_node_makes_the_same_record_whenever_it_starts(seed: int, restart: int) -> None:
    book = Stream(seed).run(14)
    connection = sqlite3.connect(":memory:", isolation_level=None)
    Store.format(connection, book.genesis, SafetyState())
    twin = LedgerBuilder.__new__(LedgerBuilder)
    twin.__dict__.update(book.__dict__)
    twin.store = Store.attach(connection, book.genesis)
    twin.application = VotingApplication(twin.store.state)
    for height in range(1, book.height + 1):
        if height == restart:
            twin.store = Store.attach(connection, book.genesis)
            twin.application = VotingApplication(twin.store.state)
        block, _ = book.store.block(height)
        commands = [twin.application.admit(bytes(raw)) for raw in block.commands]
        twin.application.execute(
            block.header.time_ms + 5, commands[::-1]
        )  # a guess that is never committed leaves no trace
        twin.now_ms = block.header.time_ms - 1
        twin.block(*(command.body for command in commands), after_ms=1)
        assert twin.store.head()[0] == block.header
    assert (twin.store.counts.agreement.facts(), twin.store.counts.executed) == (
        book.store.counts.agreement.facts(),
        book.store.counts.executed,
    )


@pytest.mark.parametrize("blocks_apart", [1, 4])
def test_a_start_from_a_checkpoint_has_the_state_of_a_running_node(
    blocks_apart: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A checkpoint names open proposals by their entries, which a start applies again, perhaps in a later epoch."""
    monkeypatch.setattr("replication.storage.database.CHECKPOINT_BLOCKS", blocks_apart)
    of_one_block = {"results", "touched", "approved", "changed_subjects", "released", "own", "effects", "batch"}
    compared = {field.name for field in fields(State)} - of_one_block - {"history", "listing", "open"}

    def facts(running: State) -> dict[str, Any]:
        state = running.draft(running.time_ms)
        found = {name: getattr(state, name) for name in compared} | {"listing": state.listing.root}
        for digest, item in state.open.items():
            counted = item.poll.terms, item.poll.votes, item.poll.approvers, item.poll.decision(), item.poll.settled()
            found[digest] = {**vars_of(item), "poll": counted}
        return found

    def vars_of(item: Open) -> dict[str, Any]:
        return {field.name: getattr(item, field.name) for field in fields(item)}

    for seed in (*range(30), 1392):  # in the last, a newcomer joins while its removal is open
        stream = Stream(seed)
        for _ in range(25):
            book = stream.run(1)
            started = Store.attach(book.store._connection, book.genesis)
            assert facts(started.state) == facts(book.store.state), (seed, book.height)


@given(seeds)
@example(451)  # an early vote repeats a recorded vote
@FEW
def test_a_verdict_is_for_good(seed: int) -> None:
    """What is said to have no effect for ever has none, and what has taken effect is not taken back."""
    stream = Stream(seed)
    book = stream.run(6)
    admitted = [book.application.admit(encode(command)) for command in stream.sent if stream.is_admitted(command)]
    verdicts = [(command, book.application.verdicts(command)) for command in admitted]
    changes = len(book.entries("governance"))
    approvers = book.application.state.approvers
    stream.run(6)
    later = [entry.data for entry in book.entries("governance")[changes:]]
    changed: list[Any] = [decode(bytes(data.change), Approvable) for data in later if isinstance(data, Change)]  # type: ignore[arg-type]
    gone = {change.id for change in changed if isinstance(change, Remove | Replace)}
    for command, before in verdicts:
        if isinstance(command.body, Signed) and isinstance(command.body.record, Rejoin):
            continue  # each disk of a voter replaces the last one: an older one is news to nobody, and to no avail
        if isinstance(command.body, Signed | SignedBallot) and command.body.signer in gone:
            continue  # votes belong to a name with its key, and end with either
        said = getattr(command.body, "record", None)
        state = book.application.state
        said = said.statement.record if isinstance(said, Relay) else said
        if isinstance(said, Approval) and state.approvers.get(said.approver) != approvers.get(said.approver):
            continue  # as the word of an approver does with its device
        if isinstance(said, VerdictRoot | AddDevice | RemoveDevice):
            # Only the newest is remembered, so an older one is no longer known as a repetition. It still does nothing.
            assert before == [None] or command.epoch < state.epoch.number or not rulings(state, command)[0].has_effect
            continue
        for early, late in zip(before, book.application.verdicts(command), strict=True):
            if early is None:
                continue
            assert late is not None
            if (early.reason, late.reason) == ("DUPLICATE", "EARLY_VOTE_MISSED"):
                continue  # after its block, an early vote is refused without a look at the recorded votes
            # Of a vote on what is finished only the value is known: neither its revision nor its reason.
            if not {"ALREADY_VOTED", "REASON_REQUIRED"} & {early.reason, late.reason}:
                assert late.accepted == early.accepted


def test_streams_reach_everything() -> None:
    """The properties above mean something only if the streams do all that voters can do."""
    entries = [entry for seed in range(40) for entry in Stream(seed).run(14).entries()]
    causes = {entry.data.cause for entry in entries if isinstance(entry.data, Tally)}
    assert causes == {"settled", "window", "closed", "expired", "released", "superseded"}
    assert {entry.event_type for entry in entries} == {
        "genesis",
        "propose",
        "vote",
        "tally",
        "expired",
        "execute",
        "governance",
        "coordinator",
        "evidence",
        "approval",
        "device",
        "verdicts",
    }

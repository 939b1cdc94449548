"""Property tests with random streams of valid and invalid commands.

For any stream, the audit log must pass independent verification, and every node must compute the same audit log.
"""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import catch_up, installed, new_store, prepare
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.limits import agreed, charge, charge_command, review_of

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import decode, encode
from replication._util.limits import DAY_MS, format_proposal_id
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.node.storage.checkpoints import prune
from replication.node.storage.proofs import export_lines
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.protocol.crypto.keys import Signer
from replication.protocol.errors import CommandError
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ledger.state import OpenProposal, State
from replication.protocol.ledger.tool_calls.pending import charge_error
from replication.protocol.ledger.validate import check_command
from replication.protocol.ordering.application import Body
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.approvers import (
    AddDevice,
    Approval,
    EnrollApprover,
    RemoveApprover,
    RemoveDevice,
    RevokeGrant,
)
from replication.protocol.schema.audit_chain import ApprovedChange
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.blocks import NewView
from replication.protocol.schema.commands import Rejoin, Relay, Revoke
from replication.protocol.schema.epochs import Add, AddExecutor, Approvable, Remove, RepairClock, Replace, UpdateRules
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import Tally, TallyCause
from replication.protocol.schema.tool_calls.commands import ChargeRequest, VerdictRoot
from replication.protocol.schema.tool_calls.permits import PermitRequest
from replication.protocol.schema.voting_rules import ClusterRules
from replication.verify import verify_certificate, verify_export

FEW = settings(max_examples=min(40, settings().max_examples))
VALUES = ("approve", "approve", "reject", "abstain")
KINDS = (
    *("propose", "propose", "vote", "vote", "vote", "decide", "decide", "close", "receipt", "again"),
    *("change", "change", "change", "rejoin", "view", "approver", "approver", "approver", "verdicts"),
    *("status", "status", "status", "call", "call", "call", "call"),
)


@pytest.fixture(autouse=True, scope="module")
def _use_fast_signatures() -> Iterator[None]:
    from acp_harness.simulation.signatures import fast_signatures

    with fast_signatures():
        yield


class CommandStream:
    """A seeded generator of commands, some of which are repeated, conflicting or late."""

    def __init__(self, seed: int, key: Callable[[str], Signer] = FastKey) -> None:
        rng = random.Random(seed)
        self.rng = rng
        self.repairs_clock = seed % 4 == 1  # A repair ends every open proposal, so most streams have none.
        self.kinds = KINDS + 12 * ("grant", "call") * (seed % 4 == 2) + 12 * ("limit",) * (seed % 8 in (5, 6))
        self.rules = self.draw_rules({"m1", "m2"})
        voters = rng.choice((3, 4, 4, 5, 7))
        weights = [rng.choice((1, 1, 2, 5)) for _ in range(voters)]
        self.builder = LedgerBuilder(voters, rules=self.rules, weights=weights, key=key)
        self.proposals: list[Proposal] = []
        self.requests: list[PermitRequest] = []
        self.sent: list[Body] = []
        devices = ("anna", "phone"), ("anna", "laptop"), ("bob", "phone")
        self.phones = [Phone(self.builder.genesis.cluster, approver, "", label, key) for approver, label in devices]
        if rng.random() < 0.5:
            anna = self.builder.proposal("governance", "anna", evidence=EnrollApprover(self.phones[0].claim))
            self.builder.block(
                self.builder.batch(anna), *self.builder.votes(anna, " ".join(self.builder.epoch.ids), reason="yes")
            )

    def draw_rules(self, night: set[str]) -> ClusterRules:
        rng = self.rng
        return ClusterRules(
            default_window_ms=0,
            allow_vote_change=rng.random() < 0.5,
            max_active_proposals=rng.choice((4, 30)),
            max_pending_calls=4,
            max_pending_calls_per_enforcer=3,
            max_pending_calls_per_account=rng.choice((1, 2)),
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
                    "permit": ActionRules(window_ms=rng.choice((None, 300, 100_000))),
                },
            ),
        )

    def run(self, blocks: int) -> LedgerBuilder:
        for _ in range(blocks):
            commands = [command for _ in range(self.rng.randint(0, 6)) for command in self.draw()]
            self.sent += commands
            self.builder.block(*filter(self.is_admitted, commands), after_ms=self.rng.choice((1, 20, 400, 61_000)))
        return self.builder

    def is_admitted(self, command: Body) -> bool:
        try:
            self.builder.application.admit(encode(command))
        except CommandError:
            return False
        return True

    def draw(self) -> list[Body]:
        builder = self.builder
        rng = self.rng
        kind = rng.choice(self.kinds)
        voter = rng.choice((*builder.epoch.ids, *builder.epoch.ids, "x1", "x2"))
        if kind == "propose" or not self.proposals:
            proposal = builder.proposal(
                rng.choice(("quarantine", "terminate", "release", "restrict")),
                rng.choice(("a", "b", "*", "")),
                by=voter,
                window_ms=rng.choice((0, 0, 300)),
                expiry_ms=rng.choice((0, 0, 500, 300)),
                created_ms=builder.now_ms + rng.choice((0, 0, 0, -700_000, 70_000)),
            )
            self.proposals.append(proposal)
            return [builder.batch(proposal)]
        proposal = rng.choice(self.proposals[-4:])
        if kind == "vote":
            revision = rng.choice((0, 0, 0, 1))
            height = rng.choice((0, 0, 0, builder.height, builder.height + 1, builder.height + 2))
            vote = Vote(
                proposal.digest,
                rng.choice(VALUES),
                rng.choice(("", "seen it")),
                revision,
                builder.now_ms,
                height=height,
            )
            return [builder.ballot(voter, vote)]
        if kind == "decide":
            return [*builder.votes(proposal, approve=" ".join(builder.epoch.ids), reason="clear")]
        if kind == "grant":
            return self.grant_or_revocation(voter)
        if kind == "limit":
            return self.limited_call(voter)
        if kind == "call":
            return self.overlapping(self.pending_call(voter))
        if kind == "close" and proposal.call is not None:
            return [builder.withdrawal(proposal, rng.choice(("secret", "secret", "guess", "")), by=voter)]
        if kind == "close":
            return [builder.close(proposal, by=rng.choice((proposal.proposer, voter)))]
        if kind == "receipt":
            return [builder.receipt(voter, proposal, rng.choice(("succeeded", "failed")))]
        if kind == "again":
            return [rng.choice(self.sent)] if self.sent else []
        if kind == "rejoin":
            return [builder.rejoin(voter, rng.choice(("cd", "ef")) * 32)]
        if kind == "view":
            view = rng.randrange(1, 5)
            return [builder.sign(builder.epoch.ids[view % builder.epoch.n], NewView, view=view, certificate="ab" * 32)]
        if kind == "approver":
            return [builder.relay(self.statement(proposal), by=voter)]
        if kind == "verdicts":
            return [builder.sign(voter, VerdictRoot, first=rng.randrange(9), size=rng.randint(1, 3), root="ab" * 32)]
        return self.overlapping(self.status_change(voter) if kind == "status" else self.change(voter))

    def overlapping(self, proposal: Proposal) -> list[Body]:
        """Return a proposal and its votes. Half of the proposals stay open while related proposals are decided."""
        builder = self.builder
        self.proposals.append(proposal)
        voters = builder.epoch.ids[: self.rng.choice((builder.epoch.n, builder.epoch.n, builder.epoch.quorum - 1, 0))]
        return [builder.batch(proposal), *builder.votes(proposal, approve=" ".join(voters), reason="yes")]

    def pending_call(self, voter: str) -> Proposal:
        """Return a proposal for a new permit request, or for one of the latest requests."""
        rng = self.rng
        agent = rng.choice(("a", "a/b", "a/c", "b"))
        self.requests.append(self.builder.request(agent, enforcer=rng.choice("eef"), fixed_parts=rng.choice((1, 1, 2))))
        request = rng.choice((self.requests[-1], *self.requests[-2:]))
        permit = self.builder.reviewed(request)
        if grants := self.builder.store.state.grants.by_number:
            permit = self.builder.with_grant(permit, rng.choice((*grants,)), " ".join(self.builder.epoch.ids[1:]))
        return self.builder.pending_call(permit, by=voter, withdrawal_key=rng.choice(("", "", "", "secret")))

    def limited_call(self, voter: str) -> list[Body]:
        """Return a request for a charge, or the review of a limited call. Few such calls fit their limit."""
        rng = self.rng
        amount = charge(rng.choice((100, 600)), per=rng.choice(("", "x")), exceeded=rng.choice(("deny", "review")))
        word = rng.choice(("", "review", "warn"))
        permit = agreed(self.builder, amount, word=word, agent=rng.choice("ac"))
        if word:
            return self.overlapping(review_of(self.builder, permit, voter))
        return [charge_command(self.builder, permit, voter)]

    def grant_or_revocation(self, voter: str) -> list[Body]:
        builder = self.builder
        rng = self.rng
        if rng.random() < 0.6:
            return self.overlapping(
                builder.grant(by=voter, agent=rng.choice("aab"), life_ms=rng.choice((500, 200_000)))
            )
        state = builder.store.state
        grant = format_proposal_id(rng.choice((*state.grants.by_number, state.proposals + rng.randint(0, 1))))
        by_device = builder.relay(rng.choice(self.phones).revokes(grant), by=voter)
        return [rng.choice((by_device, builder.sign(voter, Revoke, proposal_id=grant)))]

    def status_change(self, voter: str) -> Proposal:
        action = self.rng.choice(("quarantine", "terminate", "release", "release", "restrict"))
        target = self.rng.choice(("a", "a", "a", "a/b"))
        age_ms = self.rng.choice((0, 0, 0, 500, 70_000))
        window_ms = self.rng.choice((0, 0, 30_000))
        seen = max(0, self.builder.store.state.proposals + self.rng.choice((0, 0, 0, -2, 1))) * (action == "release")
        created_ms = self.builder.now_ms - age_ms
        return self.builder.proposal(action, target, by=voter, window_ms=window_ms, created_ms=created_ms, seen=seen)

    def change(self, voter: str) -> Proposal:
        builder = self.builder
        rng = self.rng
        phone = self.rng.choice(self.phones)
        subject = rng.choice((*builder.epoch.ids, "x1", "x2"))
        choices: list[Any] = [
            Add(builder.voter("x1")),
            AddExecutor(builder.executor("x2")),
            Remove(subject),
            Replace(subject, builder.voter(rng.choice((subject, "x3")), weight=rng.choice((1, 4)))),
            UpdateRules(self.draw_rules({subject, rng.choice((subject, "m1", "@anna"))})),
            EnrollApprover(phone.claim),
            rng.choice((EnrollApprover(phone.claim), RemoveApprover(phone.approver))),
        ]
        change = rng.choice([*choices, RepairClock()] if self.repairs_clock else choices)
        target = phone.approver if isinstance(change, EnrollApprover | RemoveApprover) else ""
        return builder.proposal("governance", target, by=voter, evidence=change, window_ms=rng.choice((0, 0, 30_000)))

    def statement(self, proposal: Proposal) -> Any:
        """Return a random statement from a device that may or may not be enrolled."""
        rng = self.rng
        approvers = self.builder.application.state.approvers
        phone = rng.choice(self.phones)
        other = rng.choice([device for device in self.phones if device.approver == phone.approver])
        sequence = approvers[phone.approver].sequence if phone.approver in approvers else 0
        approval = phone.approval(
            proposal.digest, rng.choice(("approve", "approve", "reject")), rng.choice(("", "seen"))
        )
        expires_ms = self.builder.now_ms + rng.choice((30_000, 600_000, 600_000, 7_200_000))
        requests = phone.adds(other, sequence, expires_ms), phone.removes(other, sequence, expires_ms)
        return rng.choice((approval, approval, *requests))


seeds = st.integers(0, 2**32)


@given(seeds)
@FEW
def test_random_commands_produce_verifiable_audit_log_and_certificates(seed: int) -> None:
    builder = CommandStream(seed).run(14)
    state = builder.application.state
    report = verify_export(builder.export(), builder.genesis)
    assert (report.size, report.head, report.epoch) == (state.size, state.head, state.epoch.number)
    assert report.open == len(state.open)
    assert set(report.faulty) == set(state.faulty)
    assert report.executed == builder.store.counts.executed
    for number in range(1, state.proposals + 1):
        row = builder.store.proposals.row(number)
        assert row is not None
        if row.tally is not None:
            certificate_report = verify_certificate(builder.certificate(number), builder.genesis)
            assert (certificate_report.decision, certificate_report.sequence) == (row.decision, row.tally)
    assert list(scrub(builder.store))[-1:] == ([builder.height] if builder.height else [])


@given(seeds)
@FEW
def test_critical_action_is_never_approved_by_less_than_quorum(seed: int) -> None:
    """Any two sets of voters that could approve a critical action have a correct voter in common."""
    builder = CommandStream(seed).run(14)
    proposals = {entry.proposal_id: entry.data.item for entry in builder.entries("propose")}  # type: ignore[union-attr]
    for entry in builder.entries("tally"):
        proposal = proposals[entry.proposal_id]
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
def test_node_restarted_at_any_height_computes_same_blocks(seed: int, restart: int) -> None:
    builder = CommandStream(seed).run(14)
    connection = sqlite3.connect(":memory:", isolation_level=None)
    Store.format(connection, builder.genesis, SafetyState())
    replica = LedgerBuilder.__new__(LedgerBuilder)
    replica.__dict__.update(builder.__dict__)
    replica.store = Store.attach(connection, builder.genesis)
    replica.application = VotingApplication(replica.store.state)
    for height in range(1, builder.height + 1):
        if height == restart:
            replica.store = Store.attach(connection, builder.genesis)
            replica.application = VotingApplication(replica.store.state)
        block, _ = builder.store.chain.block(height)
        commands = [replica.application.admit(bytes(raw)) for raw in block.commands]
        # A speculative execution that is never committed must not affect the state.
        replica.application.execute(block.header.time_ms + 5, commands[::-1])
        replica.now_ms = block.header.time_ms - 1
        replica.block(*(command.body for command in commands), after_ms=1)
        assert replica.store.chain.head()[0] == block.header
    assert (replica.store.counts.agreement.facts(), replica.store.counts.executed) == (
        builder.store.counts.agreement.facts(),
        builder.store.counts.executed,
    )


@pytest.mark.slow
@pytest.mark.parametrize("blocks_apart", [1, 4])
def test_state_restored_from_snapshot_equals_state_of_running_node(
    blocks_apart: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Startup rebuilds open proposals by applying their audit entries again, possibly in a later epoch."""
    monkeypatch.setattr("replication.node.storage.store.SNAPSHOT_BLOCKS", blocks_apart)
    compared = {field.name for field in fields(State)} - {"block", "history", "status_list", "open"}

    def comparable(running: State) -> dict[str, Any]:
        state = running.draft(running.time_ms)
        values = {name: getattr(state, name) for name in compared} | {"status_list": state.status_list.root}
        for digest, item in state.open.items():
            counted = item.poll.terms, item.poll.votes, item.poll.approvers, item.poll.decision(), item.poll.settled()
            values[digest] = {**vars_of(item), "poll": counted}
        return values

    def vars_of(item: OpenProposal) -> dict[str, Any]:
        return {field.name: getattr(item, field.name) for field in fields(item)}

    for seed in (*range(30), 1392):  # With seed 1392, a new voter joins while its removal is open.
        stream = CommandStream(seed)
        for _ in range(25):
            builder = stream.run(1)
            started = Store.attach(builder.store.database.connection, builder.genesis)
            assert comparable(started.state) == comparable(builder.store.state), (seed, builder.height)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))])
def test_nodes_that_prune_at_any_time_or_start_from_a_checkpoint_agree(seed: int) -> None:
    stream = CommandStream(seed)
    builder = stream.builder
    unpruned = new_store(builder)
    archives = []
    for _ in range(3):
        for _ in range(10):
            builder.now_ms += stream.rng.choice((0, DAY_MS))
            stream.run(2)
        checkpoint = prepare(builder.store)
        archives += builder.export()
        stream.run(3)
        proposal = builder.proposal("governance", "", by=builder.epoch.ids[-1], evidence=checkpoint, reserve=True)
        builder.block(builder.batch(proposal), *builder.votes(proposal, " ".join(builder.epoch.ids), reason="yes"))
        for _ in prune(builder.store):
            stream.run(int(stream.rng.random() < 0.03))
        if builder.store.chain.base.height != checkpoint.height:  # The random rules or faulty voters prevented it.
            break
        report = verify_export(builder.export(), builder.genesis)
        assert verify_export(archives + builder.export(), builder.genesis) == replace(report, checkpoint=0)
        assert verify_export(export_lines(catch_up(unpruned, builder)), builder.genesis) == replace(
            report, checkpoint=0
        )
        for store in (
            catch_up(installed(builder), builder),
            Store.attach(builder.store.database.connection, builder.genesis),
        ):
            assert list(export_lines(store)) == builder.export()
            assert prepare(store) == prepare(builder.store)
            assert list(scrub(store))[-1] == builder.height
    list(prune(catch_up(unpruned, builder)))
    assert list(export_lines(unpruned)) == builder.export()


@given(seeds)
@example(451)  # An early vote repeats a committed vote.
@example(530)  # An approver who has revoked a grant is removed.
@example(31613)  # A clock repair follows a charged call.
@FEW
def test_final_outcome_of_command_never_changes(seed: int) -> None:
    """A permanently rejected item stays rejected, and an accepted item stays accepted."""
    stream = CommandStream(seed)
    builder = stream.run(6)
    admitted = [builder.application.admit(encode(command)) for command in stream.sent if stream.is_admitted(command)]
    final_outcomes_before = [(command, builder.application.final_outcomes(command)) for command in admitted]
    changes = len(builder.entries("governance"))
    approvers = builder.application.state.approvers
    stream.run(6)
    later = [entry.data for entry in builder.entries("governance")[changes:]]
    changed: list[Any] = [decode(bytes(data.change), Approvable) for data in later if isinstance(data, ApprovedChange)]  # type: ignore[arg-type]
    removed = {change.id for change in changed if isinstance(change, Remove | Replace)}
    for command, before in final_outcomes_before:
        if isinstance(command.body, Signed) and isinstance(command.body.record, Rejoin):
            # Each rejoin replaces the voter's incarnation, so an older rejoin is no longer recognized as a duplicate.
            continue
        if isinstance(command.body, Signed | SignedBallot) and command.body.signer in removed:
            continue  # Votes end when the voter leaves or changes its key.
        record = getattr(command.body, "record", None)
        state = builder.application.state
        record = record.statement.record if isinstance(record, Relay) else record
        approver = record.approver if isinstance(record, Approval | RevokeGrant) else ""
        if state.approvers.get(approver) != approvers.get(approver):
            continue  # A statement ends when its device is removed.
        if isinstance(record, ChargeRequest) and command.epoch < state.epoch.repaired:
            # A clock repair makes the ledger forget the charged requests, so their verdicts must be unusable.
            assert "not of the current epoch" in charge_error(record, state.epoch)
            continue
        if isinstance(record, VerdictRoot | AddDevice | RemoveDevice):
            # Only the newest record is remembered, so an older one is not recognized as a duplicate. It still has no
            # effect.
            assert (
                before == [None]
                or command.epoch < state.epoch.number
                or not check_command(state, command)[0].has_effect
            )
            continue
        for early, late in zip(before, builder.application.final_outcomes(command), strict=True):
            if early is None:
                continue
            assert late is not None
            if (early.reason, late.reason) == ("DUPLICATE", "EARLY_VOTE_MISSED"):
                continue  # After its block, an early vote is rejected before the committed votes are checked.
            if early.reason in ("PROPOSAL_TOO_OLD", "CALL_TOO_OLD") and late.reason == "DUPLICATE":
                continue  # A newer proposal for the same permit request was accepted.
            if isinstance(record, ChargeRequest) and (early.reason, late.reason) == ("DUPLICATE", "CALL_TOO_OLD"):
                continue  # The ledger forgets a charged request when its verdicts expire, and never charges it again.
            # A finished proposal keeps only the value of each vote, without its revision or reason.
            if not {"ALREADY_VOTED", "REASON_REQUIRED"} & {early.reason, late.reason}:
                assert late.accepted == early.accepted


@pytest.mark.slow
def test_random_commands_cover_all_tally_causes_and_audit_events() -> None:
    """The other properties in this module are meaningful only if the streams exercise every kind of command."""
    entries = [entry for seed in range(60) for entry in CommandStream(seed).run(14).entries()]
    causes = {entry.data.cause for entry in entries if isinstance(entry.data, Tally)}
    assert causes == set(TallyCause)
    assert {entry.event_type for entry in entries} == {
        "genesis",
        "propose",
        "vote",
        "tally",
        "expired",
        "execute",
        "governance",
        "coordinator",
        "equivocation",
        "approval",
        "device",
        "revocation",
        "verdicts",
        "clock",
        "charge",
    }

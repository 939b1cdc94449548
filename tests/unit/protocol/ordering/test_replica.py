"""Tests of the replica: invalid messages, recovery, view changes, equivocation proofs and resource limits."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace as replace_fields
from hashlib import sha256
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.node.small_world import SmallWorld

from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import EpochChange
from acp_harness.simulation.world import run
from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication.errors import InvariantError, PeerError
from replication.protocol.errors import BlockRefusedError, ProofError
from replication.protocol.ledger.validate import MAX_PROPOSAL_AHEAD_MS
from replication.protocol.ordering.coordinator import fit_into_block
from replication.protocol.ordering.limits import LARGEST_MESSAGE_BYTES
from replication.protocol.ordering.messages import (
    UNSIGNED_BYTES,
    Agenda,
    BlockRequest,
    CommandOffer,
    Heartbeat,
    LastSigned,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
    is_worth_parsing,
    read_message,
)
from replication.protocol.ordering.replica import Replica, Restored
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.audit_chain import CommittedBallot
from replication.protocol.schema.ballots import SignedBallot, SignedBatch
from replication.protocol.schema.blocks import Block, Commit, Header, Lock, NewView, Prepare, Propose, Suspect, Timeout
from replication.protocol.schema.commands import Close, Rejoin
from replication.protocol.schema.epochs import Remove
from replication.protocol.schema.evidence import NO_EVIDENCE, Inline
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.schema.voting_rules import ClusterRules

pytestmark = pytest.mark.usefixtures("fast_signatures")

LEADER = "m0"
FOLLOWER = "m1"
OTHER = "m2"


class Forger:
    """A factory for forged messages, which has the keys of all voters in a cluster."""

    def __init__(self, world: SmallWorld) -> None:
        self.world = world
        self.replica: Any = world.core(1).replica
        self.epoch = self.replica.epoch
        self.cluster = world.genesis.cluster

    def sign(self, signer: str, record: Any) -> Signed[Any]:
        return Signed.by(signer, self.world.keys[signer], record)

    def certificate(self, record: Any, count: int = 3) -> QuorumCertificate[Any]:
        names = self.epoch.ids[:count]
        return QuorumCertificate(record, {name: self.sign(name, record).signature for name in names})

    def proposal(self, who: str, request_id: str) -> Proposal:
        return Proposal(who, request_id, "quarantine", "agent-9", NO_EVIDENCE, 0, 0, self.replica.head.time_ms)

    def batch(self, who: str, request_id: str) -> SignedBatch:
        return SignedBatch.by(who, self.world.keys[who], self.cluster, 0, (self.proposal(who, request_id),))

    def block(self, **changes: Any) -> Block:
        """Return a valid next block, with `changes` applied to its header."""
        good = self.block_of(self.batch(LEADER, "r9"))
        return Block(replace(good.header, **changes), good.text)

    def block_of(self, *bodies: Any) -> Block:
        """Return a next block with these commands, whose header matches the result of executing them."""
        commands = tuple(self.world.core(1).application.admit(encode(body)) for body in bodies)
        block: Block = self.replica._new_block(commands, self.replica.head.time_ms + 5)
        return block

    def deliver(self, sender: str, message: Message) -> None:
        """Pass a message to the follower's replica."""
        self.replica.receive(sender, message, self.world.host(1).local_ms())

    def new_view(self, view: int, justification: TimeoutCertificate) -> NewViewMessage:
        record = NewView(self.cluster, 0, view, justification.digest)
        return NewViewMessage(self.sign(self.epoch.ids[view % self.epoch.n], record), justification)

    def proposed(self, block: Block, signer: str = LEADER, **changes: Any) -> Proposed:
        record = Propose(self.cluster, 0, changes.get("view", 0), block.height, block.hash)
        return Proposed(self.sign(signer, record), changes.get("shown", block), self.replica.certificate)

    def report(self, signer: str = OTHER, view: int = 0, **changes: Any) -> TimeoutMessage:
        record = Timeout(self.cluster, 0, view, self.replica.height, changes.get("lock"))
        committed = changes.get("committed", self.replica.certificate)
        return TimeoutMessage(self.sign(signer, record), committed, changes.get("proof"))

    def timeout_certificate(self, count: int = 3, view: int = 0) -> TimeoutCertificate:
        reports = [self.report(name, view) for name in self.epoch.ids[:count]]
        return TimeoutCertificate(tuple(report.timeout for report in reports), self.replica.certificate)


@pytest.fixture
def world() -> SmallWorld:
    world = SmallWorld()
    world.decide()
    return world


def _lock(forger: Forger, view: int = 0, count: int = 3) -> TimeoutMessage:
    block = forger.block()
    proof = forger.certificate(Prepare(forger.cluster, 0, view, block.height, block.hash), count)
    return forger.report(lock=Lock(view, block.hash), proof=proof)


def _lock_with_other_proof(forger: Forger, **changes: Any) -> TimeoutMessage:
    """Return a TIMEOUT whose prepare certificate is valid, but differs from the reported lock by `changes`."""
    report = _lock(forger)
    assert report.lock is not None
    return replace(report, lock=forger.certificate(replace(report.lock.record, **changes)))


FAR: dict[str, Any] = {"height": 9}
INVALID_MESSAGES: dict[str, Callable[[Forger], Message]] = {
    "block from a follower": lambda f: f.proposed(f.block(), OTHER),
    "block with invalid signature": lambda f: replace(
        f.proposed(f.block()), statement=Signed(f.proposed(f.block()).statement.record, LEADER, bytes(64))
    ),
    "block that differs from its PROPOSE": lambda f: f.proposed(f.block(), shown=f.block(head="ab" * 32)),
    "block with wrong entries root": lambda f: f.proposed(f.block(entries="ab" * 32)),
    "block with wrong audit log head": lambda f: f.proposed(f.block(head="ab" * 32)),
    "block with wrong commands digest": lambda f: f.proposed(f.block(commands="ab" * 32)),
    "block with future timestamp": lambda f: f.proposed(f.block(time_ms=f.replica.head.time_ms + 99_000_000)),
    "block with past timestamp": lambda f: f.proposed(f.block(time_ms=f.replica.head.time_ms)),
    "block with wrong parent": lambda f: f.proposed(f.block(parent="ab" * 32)),
    "relayed PREPARE": lambda f: f.sign("m3", Prepare(f.cluster, 0, 0, 2, "ab" * 32)),
    "prepare certificate below quorum": lambda f: f.certificate(
        Prepare(f.cluster, 0, 0, f.block().height, f.block().hash), 2
    ),
    "commit certificate below quorum": lambda f: f.certificate(Commit(f.block().header, 0), 2),
    "command outside an offer": lambda f: f.sign(OTHER, Close(f.cluster, 0, "ab" * 32)),
    "relayed SUSPECT": lambda f: f.sign("m3", Suspect(f.cluster, 0, 0)),
    "SUSPECT with invalid signature": lambda f: Signed(Suspect(f.cluster, 0, 0), OTHER, bytes(64)),
    "relayed TIMEOUT": lambda f: f.report("m3"),
    "TIMEOUT without commit certificate": lambda f: f.report(committed=None),
    "TIMEOUT with unproven lock": lambda f: f.report(lock=Lock(0, "ab" * 32)),
    "TIMEOUT with lock below quorum": lambda f: _lock(f, count=2),
    "TIMEOUT with lock from later view": lambda f: _lock(f, view=3),
    "TIMEOUT with proof for another block": lambda f: _lock_with_other_proof(f, block="ab" * 32),
    "TIMEOUT with proof for another view": lambda f: _lock_with_other_proof(f, view=1),
    "TIMEOUT with proof for another height": lambda f: _lock_with_other_proof(f, **FAR),
    "timeout certificate with TIMEOUT of an earlier view": lambda f: replace(
        f.timeout_certificate(), timeouts=(*f.timeout_certificate(2, view=1).timeouts, f.report(OTHER).timeout)
    ),
    "timeout certificate below quorum": lambda f: f.timeout_certificate(2),
    "timeout certificate with duplicate signer": lambda f: replace(
        f.timeout_certificate(), timeouts=f.timeout_certificate(2).timeouts + f.timeout_certificate(1).timeouts
    ),
    "timeout certificate with TIMEOUTs of another cluster": lambda f: replace(
        f.timeout_certificate(),
        timeouts=(f.report(LEADER).timeout, *(f.sign(who, Timeout("cd" * 32, 0, 0, 0)) for who in (FOLLOWER, OTHER))),
    ),
    "NEWVIEW from a follower": lambda f: NewViewMessage(
        f.sign(OTHER, NewView(f.cluster, 0, 1, f.timeout_certificate().digest)), f.timeout_certificate()
    ),
    "NEWVIEW with mismatched timeout certificate": lambda f: NewViewMessage(
        f.sign(OTHER, NewView(f.cluster, 0, 2, "ab" * 32)), f.timeout_certificate(view=1)
    ),
    "command from unknown author": lambda f: CommandOffer(
        Raw(encode(Signed(Close(f.cluster, 0, "ab" * 32), "x", bytes(64))))
    ),
    "NEWVIEW offered as a command": lambda f: CommandOffer(
        Raw(encode(f.sign(OTHER, NewView(f.cluster, 0, 2, "ab" * 32))))
    ),
    "heartbeat with invalid certificate": lambda f: Heartbeat(
        0, 0, 9, 99, "ab" * 32, f.certificate(Commit(f.block(**FAR).header, 0), 2)
    ),
}


@pytest.mark.parametrize("forge", INVALID_MESSAGES.values(), ids=INVALID_MESSAGES)
def test_replica_rejects_invalid_message_without_changing_its_state(
    world: SmallWorld, forge: Callable[[Forger], Message]
) -> None:
    core = world.core(1)
    forger = Forger(world)
    before = (core.replica.height, core.replica.view, core.replica.hard_state, core.replica.pending_count)
    message = forge(forger)
    sender = (
        OTHER
        if isinstance(
            message,
            Signed | TimeoutMessage | TimeoutCertificate | NewViewMessage | CommandOffer | Heartbeat | LastSigned,
        )
        else LEADER
    )
    with pytest.raises(PeerError):
        core.receive_bytes(sender, encode(message), world.host(1).local_ms())
    assert (core.replica.height, core.replica.view, core.replica.hard_state, core.replica.pending_count) == before
    world.decide()


def test_replica_accepts_hand_built_messages_without_defects(world: SmallWorld) -> None:
    """This control shows that the invalid messages above are rejected for their modifications."""
    core = world.core(1)
    forger = Forger(world)
    now_ms = world.host(1).local_ms()
    core.receive(OTHER, forger.report(), now_ms)
    core.receive(OTHER, _lock(forger), now_ms)
    core.receive(LEADER, forger.proposed(forger.block()), now_ms)
    assert core.replica.hard_state.prepare is not None
    core.receive(OTHER, forger.timeout_certificate(), now_ms)
    assert core.replica.view == 1


def _block_with_text(forger: Forger, text: bytes) -> Block:
    return Block(forger.block(commands=sha256(text).hexdigest()).header, Raw(text))


INVALID_BODIES: dict[str, Callable[[Forger], Block]] = {
    "no list": lambda f: _block_with_text(f, b"{}"),
    "too many commands": lambda f: f.block_of(*(f.batch(who, who) for who in (LEADER, OTHER, "m3"))),
    "command without effect": lambda f: f.block_of(f.batch(LEADER, "r9"), f.batch(LEADER, "r9")),
    "view that has not begun": lambda f: f.block_of(f.new_view(4, f.timeout_certificate(view=3)).statement),
}


@pytest.mark.parametrize("forge", INVALID_BODIES.values(), ids=INVALID_BODIES)
def test_replica_refuses_block_with_invalid_body_and_suspects_the_coordinator(
    world: SmallWorld, forge: Callable[[Forger], Block], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.protocol.ordering.limits.MAX_BLOCK_COMMANDS", 2)
    forger = Forger(world)
    before = forger.replica.hard_state
    with pytest.raises(BlockRefusedError):
        forger.deliver(LEADER, forger.proposed(forge(forger)))
    assert forger.replica.hard_state == before
    assert forger.replica.suspicion_reason


def test_replica_rejects_message_that_claims_to_come_from_itself(world: SmallWorld) -> None:
    """A second process with the same key must not count as a peer, for example among the f + 1 after a restart."""
    with pytest.raises(PeerError):
        Forger(world).deliver(FOLLOWER, LastSigned())


def test_replica_on_connection_to_itself_sends_nothing(world: SmallWorld) -> None:
    replica = world.core(1).replica
    replica.peer_connected(FOLLOWER, world.host(1).local_ms())
    assert replica.take_output().send == []


def test_replica_rejects_new_view_for_the_first_view(world: SmallWorld) -> None:
    forger = Forger(world)
    with pytest.raises(PeerError):
        forger.deliver(LEADER, forger.new_view(0, forger.timeout_certificate()))
    assert forger.replica.view == 0


def test_fetched_block_with_certificate_of_another_block_is_not_committed(world: SmallWorld) -> None:
    forger = Forger(world)
    block = forger.block()
    now_ms = world.host(1).local_ms()
    other = forger.certificate(Commit(forger.block_of(forger.batch(OTHER, "r8")).header, 0))
    with pytest.raises(PeerError):
        forger.replica.receive_committed(OTHER, block, other, now_ms)
    assert forger.replica.height == block.height - 1
    forger.replica.receive_committed(OTHER, block, forger.certificate(Commit(block.header, 0)), now_ms)
    assert forger.replica.height == block.height


def test_certified_block_with_another_local_result_stops_the_replica(world: SmallWorld) -> None:
    """A quorum disagrees with this node, so the node must not serve its own result."""
    forger = Forger(world)
    block = forger.block(state="ab" * 32)
    with pytest.raises(InvariantError):
        forger.replica.receive_committed(OTHER, block, forger.certificate(Commit(block.header, 0)), 0)
    assert forger.replica.height == world.core(1).application.state.height == block.height - 1


@pytest.mark.parametrize("is_deferred", [False, True])
def test_unexpected_exception_during_commit_stops_the_replica(
    world: SmallWorld, monkeypatch: pytest.MonkeyPatch, *, is_deferred: bool
) -> None:
    """The state may be partly updated, so the replica must not drop the message and continue."""
    forger = Forger(world)
    core = world.core(1)
    block = forger.block()
    now_ms = world.host(1).local_ms()
    forger.deliver(LEADER, forger.proposed(block))
    certificate = forger.certificate(Commit(block.header, 0))
    monkeypatch.setattr(core.application, "commit", lambda _: 1 // 0)
    if is_deferred:
        forger.replica._view.deferred = LEADER, replace(forger.proposed(block, view=4), parent=certificate)
    with pytest.raises(InvariantError):
        core.ready(now_ms) if is_deferred else core.receive_bytes(LEADER, encode(certificate), now_ms)


def test_block_that_overtakes_the_commit_of_its_parent_is_handled_at_once(world: SmallWorld) -> None:
    forger = Forger(world)
    now_ms = world.host(1).local_ms()
    parent = forger.block()
    forger.deliver(LEADER, forger.proposed(parent))
    assert forger.replica.next_tick_ms(now_ms) > now_ms
    child = forger.proposed(forger.block(height=parent.height + 1, parent=parent.hash))
    forger.deliver(LEADER, replace(child, parent=forger.certificate(Commit(parent.header, 0))))
    assert forger.replica.next_tick_ms(now_ms) == now_ms


def test_replica_with_too_many_block_bodies_evicts_the_oldest_that_is_not_locked(
    world: SmallWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The locked block may be committed elsewhere, and this replica may have its only copy."""
    monkeypatch.setattr("replication.protocol.ordering.limits.MAX_BODIES", 3)
    forger = Forger(world)
    blocks = list[Block]()
    for view in (0, 4, 8, 12):
        first: Any = forger.batch(LEADER, "r9")
        if view:
            timeouts = tuple(forger.report(who, view - 1).timeout for who in (LEADER, OTHER, "m3"))
            opening = forger.new_view(view, TimeoutCertificate(timeouts, forger.replica.certificate))
            forger.deliver(LEADER, opening)
            first = opening.statement
        blocks.append(block := forger.block_of(first))
        forger.deliver(LEADER, forger.proposed(block, view=view))
        if not view:
            forger.deliver(LEADER, forger.certificate(Prepare(forger.cluster, 0, 0, block.height, block.hash)))
    forger.replica.take_output()
    for peer, block in zip((LEADER, OTHER, OTHER, "m3"), blocks, strict=True):
        forger.deliver(peer, BlockRequest(block.hash))
    assert [send.message for send in forger.replica.take_output().send] == [blocks[0], *blocks[2:]]


@pytest.mark.parametrize("is_in_new_view", [False, True])
def test_timeout_certificate_whose_proof_ends_the_epoch_changes_no_view(
    world: SmallWorld, *, is_in_new_view: bool
) -> None:
    """The TIMEOUTs belong to the old epoch, and the new epoch starts at view 0."""
    forger = Forger(world)
    block = forger.block_of(forger.sign("m3", Rejoin(forger.cluster, 0, "cd" * 32)))
    forger.deliver(LEADER, forger.proposed(block))
    timeouts = (forger.sign(who, Timeout(forger.cluster, 0, 1, block.height)) for who in (LEADER, OTHER, "m3"))
    justification = TimeoutCertificate(tuple(timeouts), forger.certificate(Commit(block.header, 0)))
    forger.deliver(OTHER, forger.new_view(2, justification) if is_in_new_view else justification)
    assert (forger.replica.epoch.number, forger.replica.view) == (1, 0)


def test_new_view_of_a_view_that_has_already_failed_does_not_open_the_next_view(world: SmallWorld) -> None:
    """The floor of view 2 does not protect a block that was locked in view 2, so view 3 must not use it."""
    forger = Forger(world)
    for who in (LEADER, "m3"):
        forger.deliver(who, forger.report(who, view=2))
    forger.deliver(OTHER, forger.new_view(2, forger.timeout_certificate(view=1)))
    assert forger.replica.view == 3
    opening = forger.new_view(3, forger.timeout_certificate(view=2))
    proposed = forger.proposed(forger.block_of(opening.statement), "m3", view=3)
    forger.deliver("m3", proposed)
    assert not forger.replica.is_busy
    forger.deliver("m3", opening)
    forger.deliver("m3", proposed)
    assert forger.replica.is_busy


def test_restarted_coordinator_without_its_block_proposes_no_other_at_that_position(world: SmallWorld) -> None:
    forger = Forger(world)
    core = world.core(0)
    now_ms = world.host(0).local_ms()
    position = Propose(forger.cluster, 0, 0, core.replica.height + 1, "ab" * 32)
    state = replace(core.replica.hard_state, propose=forger.sign(LEADER, position))
    restored = Restored(core.replica.head, core.replica.certificate, state)
    replica = Replica(LEADER, forger.cluster, world.keys[LEADER], core.application, restored)
    replica.start(now_ms)
    for peer in (FOLLOWER, OTHER):
        replica.receive(peer, LastSigned(), now_ms)
    replica.submit(core.application.admit(encode(forger.batch(LEADER, "r9"))), now_ms)
    for passed_ms in range(0, 500, 50):
        replica.tick(now_ms + passed_ms)
    assert replica.can_propose
    assert replica.hard_state == state


def test_replica_with_hard_state_of_a_later_epoch_does_not_restore_its_view(world: SmallWorld) -> None:
    """The log was rolled back, and the views of the later epoch say nothing about the epoch of the log."""
    forger = Forger(world)
    core = world.core(1)
    state = SafetyState(1, timeout=TimeoutMessage(forger.sign(FOLLOWER, Timeout(forger.cluster, 1, 5, 0))))
    restored = Restored(core.replica.head, core.replica.certificate, state)
    replica = Replica(FOLLOWER, forger.cluster, world.keys[FOLLOWER], core.application, restored)
    replica.start(world.host(1).local_ms())
    assert replica.view == 0


def test_equivocation_proof_that_does_not_fit_into_the_mempool_is_dropped_silently(
    world: SmallWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error would otherwise abort the handling of the message, which may come from a correct peer."""
    monkeypatch.setattr("replication.protocol.ordering.mempool.MAX_PENDING_PER_VOTER", 0)
    forger = Forger(world)
    for byte in ("ab", "cd"):
        forger.deliver(OTHER, forger.sign(OTHER, Prepare(forger.cluster, 0, 0, forger.replica.height + 1, byte * 32)))
    assert (forger.replica.pending_count, forger.replica.take_output().send) == (0, [])


def test_replica_accepts_future_block_with_minimal_timestamp_increase(world: SmallWorld) -> None:
    """A coordinator that dates a block as late as fast clocks allow cannot lock out replicas with slow clocks."""
    forger = Forger(world)
    replica = forger.replica
    head_ms = forger.replica.head.time_ms
    slow_ms = head_ms - replica.epoch.rules.max_clock_skew_ms - 1_000
    for after_ms, is_accepted in ((2, False), (1, True)):
        commands = tuple(world.core(1).application.admit(bytes(raw)) for raw in forger.block().commands)
        message = forger.proposed(replica._new_block(commands, head_ms + after_ms))
        with nullcontext() if is_accepted else pytest.raises(PeerError, match="clocks"):
            replica.receive(LEADER, message, slow_ms)
        assert (
            replica.hard_state.prepare is not None and replica.hard_state.prepare.record.height > replica.height
        ) is is_accepted


def test_signed_message_with_unsigned_extra_field_is_rejected(world: SmallWorld) -> None:
    """A replica that stored such padding could no longer fit its own messages within the size limit."""
    raw = encode(Forger(world).report())
    for padding in (b'"signatures":{},', b'"proposals":[],', b'"votes":[],'):
        with pytest.raises(MalformedError, match="unknown field"):
            decode(raw.replace(b'"signer":', padding + b'"signer":'), TimeoutMessage)


def test_recovery_reply_is_limited_to_three_signed_messages(world: SmallWorld) -> None:
    """The limit matters because the receiver verifies every statement."""
    statement = Forger(world).report().timeout
    assert decode(encode(LastSigned((statement,) * 3)), LastSigned)
    with pytest.raises(MalformedError):
        decode(encode(LastSigned((statement,) * 4)), LastSigned)


def test_block_dated_far_in_past_is_rejected(world: SmallWorld) -> None:
    """If block time could lag by `MAX_PROPOSAL_AHEAD_MS`, every new proposal would be refused as future-dated."""
    forger = Forger(world)
    head_ms = world.core(1).replica.head.time_ms
    with pytest.raises(PeerError, match="clocks"):
        forger.replica.receive(LEADER, forger.proposed(forger.block()), head_ms + MAX_PROPOSAL_AHEAD_MS)


def test_block_delayed_by_up_to_idle_timeout_is_accepted(world: SmallWorld) -> None:
    """Otherwise a slow network would make replicas reject every block with a clock error."""
    forger = Forger(world)
    replica = forger.replica
    settings = forger.replica._settings
    message = forger.proposed(forger.block())
    edge_ms = message.block.header.time_ms + ClusterRules().max_clock_skew_ms + settings.idle_timeout_ms
    with pytest.raises(PeerError, match="clocks"):
        replica.receive(LEADER, message, edge_ms + 1)
    replica.receive(LEADER, message, edge_ms)
    assert replica.hard_state.prepare.record.block == message.block.hash


def test_replica_on_reconnect_resends_messages_in_flight(world: SmallWorld) -> None:
    """Waiting for the resend timer would take long in a slow cluster."""
    replica: Any = world.core(0).replica
    world.propose()
    world.until(lambda: replica.is_busy)
    replica.take_output()
    replica.peer_connected(OTHER, world.host(0).local_ms())
    sent = replica.take_output().send
    assert [send.to for send in sent if isinstance(send.message, Proposed)] == [OTHER]
    follower: Any = world.core(1).replica
    command = world.core(1).application.admit(encode(Forger(world).batch(FOLLOWER, "r7")))
    follower.submit(command, world.host(1).local_ms())
    follower.take_output()
    follower.peer_connected(LEADER, world.host(1).local_ms())
    assert any(isinstance(send.message, CommandOffer) for send in follower.take_output().send)


def test_repeated_block_requests_are_rate_limited_per_peer(world: SmallWorld) -> None:
    forger = Forger(world)
    replica = forger.replica
    block = forger.block()
    now_ms = forger.replica.head.time_ms
    replica.receive(LEADER, forger.proposed(block), now_ms)
    replica.take_output()
    for _ in range(5):
        replica.receive(OTHER, BlockRequest(block.hash), now_ms)
        replica.receive("m3", BlockRequest(block.hash), now_ms)
    assert [send.to for send in replica.take_output().send] == [OTHER, "m3"]
    replica.receive(OTHER, BlockRequest(block.hash), now_ms + 200)
    assert [send.to for send in replica.take_output().send] == [OTHER]


def fill_quota(forger: Forger, index: int, *, with_votes: bool) -> None:
    """Fill a voter's mempool quota on one replica, with votes on unknown proposals or with valid proposals."""
    replica: Any = forger.world.core(index).replica
    for number in range(4):
        proposals = tuple(forger.proposal(OTHER, f"{number}-{each}") for each in range(10))
        votes = tuple(Vote(proposal.digest, "approve") for proposal in proposals)
        key = forger.world.keys[OTHER]
        cluster_and_epoch = (forger.cluster, 0)
        ballot = SignedBallot.by(OTHER, key, *cluster_and_epoch, votes)
        batch = SignedBatch.by(OTHER, key, *cluster_and_epoch, proposals)
        filling: Any = ballot if with_votes else batch
        replica.receive(OTHER, CommandOffer(Raw(encode(filling))), replica.head.time_ms)


@pytest.mark.parametrize("index", [0, 1])
def test_votes_on_unknown_proposals_cannot_fill_mempool(
    world: SmallWorld, index: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This applies to the coordinator and to followers. The deferred votes are not examined again."""
    monkeypatch.setattr("replication.protocol.ordering.mempool.MAX_PENDING_PER_VOTER", 40)
    forger = Forger(world)
    core = world.core(index)
    fill_quota(forger, index, with_votes=True)
    assert core.replica.pending_count == 4
    assert core.replica._builder.mempool.commands() == []
    core.receive(OTHER, CommandOffer(Raw(encode(forger.batch(OTHER, "good")))), world.host(index).local_ms())
    assert len(core.replica._builder.mempool.commands()) == 1


def test_overdue_command_bypasses_mempool_quota(world: SmallWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an author could fill its quota and cast suspicion on a correct coordinator."""
    monkeypatch.setattr("replication.protocol.ordering.mempool.MAX_PENDING_PER_VOTER", 40)
    forger = Forger(world)
    fill_quota(forger, 0, with_votes=False)
    core, now_ms = world.core(0), world.host(0).local_ms()
    batch = forger.batch(OTHER, "good")
    with pytest.raises(PeerError):
        core.receive("m3", CommandOffer(Raw(encode(batch))), now_ms)
    core.receive("m3", CommandOffer(Raw(encode(batch)), overdue=True), now_ms)
    assert batch in [command.body for command in core.replica._builder.mempool.commands()]


def test_replica_accepts_genuine_block_body_after_rejecting_a_forged_one(world: SmallWorld) -> None:
    forger = Forger(world)
    replica = forger.replica
    block = forger.block()
    now_ms = forger.replica.head.time_ms
    replica._wanted = forger.certificate(Prepare(forger.cluster, 0, 0, block.height, block.hash))
    with pytest.raises(PeerError):
        replica.receive("m3", Block(block.header, Raw(b"[]")), now_ms)
    replica.receive(OTHER, block, now_ms)
    assert block.hash in replica._bodies


def test_replica_stops_signing_only_on_proof_of_disk_rollback(world: SmallWorld) -> None:
    """A validly signed statement that the replica has forgotten proves that its disk was rolled back."""
    core = world.core(1)
    forger = Forger(world)
    record = Prepare(forger.cluster, 0, 8, 2, "ab" * 32)
    core.receive(OTHER, LastSigned((Signed(record, FOLLOWER, bytes(64)),)), world.host(1).local_ms())
    assert not core.replica.signing_disabled_reason
    core.receive(OTHER, LastSigned((forger.sign(FOLLOWER, record),)), world.host(1).local_ms())
    assert "backup" in core.replica.signing_disabled_reason


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 1])
def test_cluster_after_long_idle_period_decides_next_proposal(world: SmallWorld, index: int) -> None:
    """The proposal is dated long after the last block, and may be submitted to the coordinator or a follower."""
    world.pass_ms(300_000)
    world.decide(index)


def test_restarted_replica_repeats_recovery_request_when_replies_are_lost(world: SmallWorld) -> None:
    """A reply can be lost on a live connection. With one more faulty replica, the cluster would then stall."""
    world.host(1).vanish()
    send = world.send
    lost = list[Message]()

    def lose_first(host: Host, to: str, message: Message) -> None:
        if isinstance(message, LastSigned) and to == "m3" and len(lost) < 2:
            lost.append(message)
        else:
            send(host, to, message)

    world.send = lose_first  # type: ignore[method-assign]
    world.host(3).crash("power")
    world.host(3).restart()
    world.until(lambda: len(lost) == 2 and not world.core(3).replica.signing_disabled_reason)
    world.decide()


@pytest.mark.parametrize("rejoins", [False, True])
def test_equivocating_voter_is_proven_faulty_even_if_it_rejoins(world: SmallWorld, *, rejoins: bool) -> None:
    forger = Forger(world)
    byzantine = world.host(3)
    if rejoins:
        command = encode(forger.sign("m3", Rejoin(forger.cluster, 0, "cd" * 32)))
        world.send(byzantine, LEADER, CommandOffer(Raw(command)))
    for peer in world.names[:3]:
        world.send(byzantine, peer, forger.report("m3"))
        world.send(byzantine, peer, TimeoutMessage(forger.sign("m3", Timeout(forger.cluster, 0, 0, 0))))
    world.until(lambda: "m3" in world.core(0).application.state.faulty)


def test_equivocation_during_voter_removal_does_not_stall_cluster() -> None:
    """An equivocation proof against a removed voter would make a block invalid."""
    world = SmallWorld(5, is_unanimous=True)
    world.decide()
    forger = Forger(world)
    removal = encode(Remove("m4"))
    proposal = replace(forger.proposal("m1", "out"), action="governance", target="", evidence=Inline(Raw(removal)))
    world.host(1).put(lambda core, _: core.propose(None, proposal))
    world.until(
        lambda: any(execution.state.epoch.number for execution in world.core(0).replica._round.executions.values())
    )
    for core in world.cores[:4]:
        for block in ("ab" * 32, "cd" * 32):
            statement = forger.sign("m4", Prepare(forger.cluster, 0, 0, core.replica.height + 1, block))
            core.receive("m4", statement, world.host(0).local_ms())
    world.until(lambda: all(core.replica.epoch.number for core in world.cores[:4]))
    world.host(4).vanish()
    world.decide()
    assert [core.replica.view for core in world.cores[:4]] == [0] * 4


def test_commit_certificate_from_unverified_peer_commits_the_prepared_block() -> None:
    """A voter with a new key may be the only node that has the certificate of the block that changed its key."""
    world = SmallWorld()
    world.decide()
    world.pass_ms(100)
    height = world.core(0).replica.height
    world.propose()
    world.until(lambda: world.core(0).replica.height > height)
    certificate = world.core(0).replica.certificate
    assert certificate is not None
    follower = next(core for core in world.cores if core.replica.height == height and core.replica.is_busy)
    follower.receive("unverified peers", certificate, world.host(0).local_ms())
    assert follower.replica.height == height + 1


def test_deeply_nested_message_is_rejected_as_malformed(world: SmallWorld) -> None:
    """The nesting is as deep as fits, because from Python 3.14 the limit is the stack size and not a fixed depth."""
    block = encode(Forger(world).block())
    with pytest.raises(MalformedError, match=r"recursion|Stack overflow"):
        read_message(re.sub(rb'"text":.*\]', b'"text":' + b"[" * 500_000 + b"]" * 500_000, block))


def test_unexpected_exception_in_message_handler_raises_peer_error(
    world: SmallWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    core = world.core(1)
    raw = encode(Forger(world).report())
    monkeypatch.setattr("replication.protocol.ordering.replica.check_timeout", lambda *_: 1 // 0)
    with pytest.raises(PeerError, match="ZeroDivisionError while processing a message from m2"):
        core.receive_bytes(OTHER, raw, world.host(1).local_ms())


def test_replica_drops_deferred_block_whose_validation_crashes(
    world: SmallWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    forger = Forger(world)
    forger.replica._view.deferred = LEADER, forger.proposed(forger.block())
    monkeypatch.setattr(forger.replica, "_check_follows", lambda *_: 1 // 0)
    world.core(1).ready(world.host(1).local_ms())
    assert forger.replica._view.deferred is None


def test_view_change_messages_from_another_cluster_or_epoch_are_ignored(world: SmallWorld) -> None:
    core = world.core(1)
    forger = Forger(world)
    for cluster, epoch in (("cd" * 32, 0), (forger.cluster, 5)):
        for record in (Suspect(cluster, epoch, 0), Timeout(cluster, epoch, 0, 0)):
            signed = forger.sign(OTHER, record)
            message: Message = signed if isinstance(record, Suspect) else TimeoutMessage(signed)
            try:
                core.receive(OTHER, message, world.host(1).local_ms())
            except PeerError:
                continue
    assert not core.replica.timed_out
    assert core.replica.view == 0


# ------------------------------------------------------------------------------------------ view changes and recovery


@pytest.mark.parametrize("voters", [4, 5, 7])
def test_crashed_coordinator_is_replaced_and_new_view_is_recorded(voters: int) -> None:
    world = SmallWorld(voters)
    world.host(0).vanish()
    world.decide(1)
    core = world.core(1)
    assert core.replica.view >= 1
    assert core.application.state.recorded_view == core.replica.view


@pytest.mark.slow
@pytest.mark.parametrize(("way_ms", "sync_ms"), [(350, 1), (1, 600), (500, 1_000)])
def test_cluster_with_latency_above_base_timeouts_makes_progress(way_ms: int, sync_ms: int) -> None:
    """Every proposal is decided, and the view changes eventually stop."""
    slow = replace_fields(FAMILIES["slow"](0), voters=4, ways_ms=(way_ms,) * 4, syncs_ms=(sync_ms,) * 4, paced=3)
    assert run(slow).violations == ()


def test_one_voter_cannot_force_view_change(world: SmallWorld) -> None:
    """A SUSPECT and a TIMEOUT from the same voter count once toward f + 1."""
    forger = Forger(world)
    for index in (0, 1, 3):
        core = world.core(index)
        now_ms = world.host(index).local_ms()
        core.receive(OTHER, forger.sign(OTHER, Suspect(forger.cluster, 0, 0)), now_ms)
        core.receive(OTHER, forger.report(OTHER), now_ms)
    world.pass_ms(3_000)
    assert {core.replica.view for core in world.cores} == {0}


def test_replica_after_downtime_catches_up(world: SmallWorld) -> None:
    world.host(3).crash("for the test")
    world.host(3).restart = lambda: None  # type: ignore[method-assign]
    for _ in range(12):
        world.decide()
    world.host(3).boot()
    world.until(lambda: world.core(3).replica.height == world.core(0).replica.height)
    world.decide(3)


def test_replica_with_wiped_disk_signs_nothing_until_its_rejoin_is_committed(world: SmallWorld) -> None:
    world.decide()
    world.host(2).wipe()
    assert world.core(2).replica.signing_disabled_reason
    world.until(lambda: not world.core(2).replica.signing_disabled_reason)
    assert world.core(0).application.state.incarnations[OTHER]
    world.decide(2)


def test_old_signature_does_not_make_wiped_replica_rejoin_twice(world: SmallWorld) -> None:
    """The first REJOIN may commit before a peer reports an old statement, and a second REJOIN would have to wait."""
    world.host(1).wipe()
    world.until(lambda: not world.core(1).replica.signing_disabled_reason)
    world.decide(2)
    old_commit = world.core(2).replica.hard_state.commit
    assert old_commit is not None
    assert old_commit.record.epoch == 1
    world.host(2).wipe()
    replica: Any = world.core(2).replica
    nonce = replica.hard_state.incarnation
    replica.receive("m3", LastSigned((old_commit,)), world.host(2).local_ms())
    assert replica.hard_state.incarnation == nonce
    world.until(lambda: not world.core(2).replica.signing_disabled_reason, 10_000)


def test_cluster_commits_nothing_while_two_of_four_replicas_are_down(world: SmallWorld) -> None:
    heights = world.core(0).replica.height
    world.host(2).vanish()
    world.host(3).vanish()
    world.propose()
    world.pass_ms(20_000)
    assert world.core(0).replica.height == heights


def test_replica_after_crash_signs_no_conflicting_statement(world: SmallWorld) -> None:
    """The replica crashes while it sends a statement. After the restart it repeats that statement or sends none."""
    statements: list[Signed] = []
    original = world.checkers.sent

    def note(host: Any, message: Message, *, is_durable: bool) -> None:
        if host.voter == FOLLOWER and isinstance(message, Signed):
            statements.append(message)
        original(host, message, is_durable=is_durable)

    world.checkers.sent = note  # type: ignore[method-assign]
    for time_ms in range(1, 20):
        world.propose()
        world.pass_ms(time_ms)
        world.host(1).crash("for the test")
        world.host(1).restart()
        world.until(lambda: not world.core(1).replica.signing_disabled_reason)
    from replication.protocol.ordering.equivocation import statements_conflict

    assert len(statements) > 5
    assert not any(statements_conflict(first, second) for first in statements for second in statements)


def test_pending_voter_in_idle_cluster_joins_automatically() -> None:
    world = SmallWorld(spares=1)
    world._change_voters(EpochChange(0, "add", 4), 1)
    world.until(lambda: all("m4" in core.application.epoch for core in world.cores))


def test_block_header_does_not_contain_view() -> None:
    """A block that is proposed again in a later view must keep its hash."""
    assert "view" not in Header.__struct_fields__


def test_follower_sends_fewer_heartbeats_than_coordinator(world: SmallWorld) -> None:
    def heartbeats(index: int) -> int:
        replica: Any = world.core(index).replica
        replica.take_output()
        for passed_ms in range(0, 3000, 50):
            replica.tick(replica.head.time_ms + 10_000 + passed_ms)
        return sum(isinstance(send.message, Heartbeat) for send in replica.take_output().send)

    assert heartbeats(0) > 2 * heartbeats(1) > 0


def test_cpu_cost_of_stale_block_is_charged_to_sender(world: SmallWorld) -> None:
    core = world.core(1)
    forger = Forger(world)
    now_ms = world.host(1).local_ms()
    raw = encode(forger.proposed(forger.block()))
    assert core.receive_bytes(OTHER, encode(forger.proposed(forger.block(height=1), OTHER, view=2)), now_ms) == []
    assert core.receive_bytes(LEADER, raw, now_ms) == [LEADER]
    assert core.receive_bytes(LEADER, raw, now_ms) == []


def test_coordinator_omits_duplicate_commands_from_block(world: SmallWorld) -> None:
    """Each command would take effect alone. Together they would use disk space without counting against a quota."""
    forger = Forger(world)
    height = world.core(0).replica.height
    for who in (OTHER, "m3"):
        world.host(0).receive(who, CommandOffer(Raw(encode(forger.batch(who, "same")))))
    world.pass_ms(100)
    assert bytes(world.host(1).store.chain.block(height + 1)[0].text).count(b"signedbatch") == 1


@pytest.mark.slow
def test_long_command_queue_of_one_voter_causes_no_view_change() -> None:
    """The voter reports the end of its queue as overdue, with a different command for each follower."""
    world = SmallWorld(syncs_ms=(5, 5, 5, 5))
    world.decide()
    forger = Forger(world)
    queue = [Raw(encode(forger.batch("m3", f"q{number}"))) for number in range(120)]
    for command in queue:
        world.host(0).receive("m3", CommandOffer(command))
    for index in (1, 2):
        world.host(index).receive("m3", CommandOffer(queue[-index], overdue=True))
    world.pass_ms(2_000)
    assert [core.replica.view for core in world.cores] == [0] * 4


def test_message_flood_does_not_hide_equivocation(world: SmallWorld) -> None:
    forger = Forger(world)
    height = world.core(1).replica.height + 1
    first, second = (forger.sign(OTHER, Prepare(forger.cluster, 0, 0, height, byte * 32)) for byte in ("ab", "cd"))
    between: list[Message] = [forger.report(view=view) for view in range(1, 250)]
    for message in (first, *between, second):
        world.host(1).receive(OTHER, message)
    world.until(lambda: world.core(0).application.is_faulty(OTHER), 1_000)


def offer_of_votes(world: SmallWorld, *votes: Vote) -> CommandOffer:
    return CommandOffer(Raw(encode(SignedBallot.by("m3", world.keys["m3"], world.genesis.cluster, 0, votes))))


@pytest.mark.parametrize("index", [0, 1])
def test_double_vote_on_unknown_proposal_is_detected(world: SmallWorld, index: int) -> None:
    for value in ("approve", "approve", "reject"):
        assert not world.core(0).application.is_faulty("m3")
        world.host(index).receive("m3", offer_of_votes(world, Vote("ab" * 32, value)))
        world.pass_ms(200)
    assert world.core(0).application.is_faulty("m3")


def test_double_vote_after_tally_is_detected(world: SmallWorld) -> None:
    world.until(lambda: world.host(1).store.counts.decisions.total() == 1)
    ((_, entry),) = world.host(1).store.chain.entries(0, 1, "vote")
    ballot = world.host(1).store.chain.data(entry.sequence, CommittedBallot).ballot
    votes = (replace(ballot.votes[0], reason="or not"),)
    second = SignedBallot.by(ballot.signer, world.keys[ballot.signer], world.genesis.cluster, 0, votes)
    world.host(1).receive("m3", CommandOffer(Raw(encode(second))))
    world.until(lambda: world.core(0).application.is_faulty(ballot.signer), 1_000)


def test_double_vote_detector_with_many_votes_stays_bounded(world: SmallWorld) -> None:
    for first in range(0, 2000, 250):
        votes = (Vote(f"{number:064x}", "approve") for number in range(first, first + 250))
        world.core(1).receive("m3", offer_of_votes(world, *votes), world.host(1).local_ms())
    assert len(world.core(1).replica._double_votes._kept["m3"]) == 1000


def test_overdue_ballot_for_uncommitted_proposal_causes_no_view_change() -> None:
    """The voter sends the proposal to the followers, while its other batches fill the coordinator's queue."""
    world = SmallWorld(ways_ms=(10,) * 4)
    world.host(3).vanish()
    forger = Forger(world)
    for number in range(120):
        world.host(0).receive("m3", CommandOffer(Raw(encode(forger.batch("m3", f"q{number}")))))
    for index in (1, 2):
        last = forger.batch("m3", f"last{index}")
        ballot = offer_of_votes(world, Vote(last.proposals[0].digest, "approve"))
        world.host(index).receive("m3", CommandOffer(Raw(encode(last))))
        world.host(index).receive("m3", replace(ballot, overdue=True))
    world.pass_ms(2_500)
    assert [core.replica.view for core in world.cores] == [0] * 3


def test_large_ballots_do_not_starve_other_voters_proposals(world: SmallWorld) -> None:
    forger = Forger(world)
    admit = world.core(0).application.admit
    votes = tuple(Vote(f"{number:064x}", "approve", "x" * 900) for number in range(250))
    large = [SignedBallot.by("m3", world.keys["m3"], forger.cluster, 0, votes[first:]) for first in range(5)]
    commands = tuple(admit(encode(body)) for body in (*large, forger.batch(OTHER, "r9")))
    assert fit_into_block(commands) == (*commands[:4], commands[-1])


def test_replica_parses_block_sized_message_only_if_coordinator_sent_it(world: SmallWorld) -> None:
    core = world.core(1)
    now_ms = world.host(1).local_ms()
    assert core.receive_bytes(OTHER, bytes(2**20), now_ms) == []
    with pytest.raises(MalformedError):
        core.receive_bytes(LEADER, bytes(2**20), now_ms)


def large_messages(forger: Forger) -> dict[str, Any]:
    votes = tuple(Vote(f"{number:064x}", "approve", "x" * 900) for number in range(100))
    proposals = tuple(replace(forger.proposal(LEADER, f"r{number}"), target="x" * 200) for number in range(256))
    key = forger.world.keys[LEADER]
    ballot = CommandOffer(Raw(encode(SignedBallot.by(LEADER, key, forger.cluster, 0, votes))))
    batch = CommandOffer(Raw(encode(SignedBatch.by(LEADER, key, forger.cluster, 0, proposals))))
    block = replace(forger.block(), text=Raw(Block.text_of([bytes(ballot.command)])))
    return {"ballot": ballot, "batch": batch, "agenda": Agenda(9, (batch,)), "proposed": forger.proposed(block)}


@pytest.mark.parametrize("kind", ["ballot", "batch", "agenda", "proposed"])
def test_large_message_is_parsed_only_after_signature_check(
    world: SmallWorld, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = encode(large_messages(Forger(world))[kind])
    parsed = list[bytes]()

    def read(raw: bytes) -> Message:
        parsed.append(raw)
        return LastSigned()

    monkeypatch.setattr("replication.node.core.state_machine.read_message", read)
    forged = re.sub(rb'"signature":"[^"]*"', b'"signature":"%b=="' % (b"A" * 86), raw)
    with pytest.raises(PeerError, match="not signed"):
        world.core(1).receive_bytes(LEADER, forged, world.host(1).local_ms())
    world.core(1).receive_bytes(LEADER, raw, world.host(1).local_ms())
    assert parsed == [raw]


def test_replica_parses_large_block_only_if_it_requested_that_block(world: SmallWorld) -> None:
    forger = Forger(world)
    core = world.core(1)
    now_ms = world.host(1).local_ms()
    block = large_messages(forger)["proposed"].block
    padded = b'{"attachments":[0],' + encode(block)[1:]
    forger.replica._wanted = forger.certificate(Prepare(forger.cluster, 0, 0, block.height, "ab" * 32))
    assert core.receive_bytes(OTHER, padded, now_ms) == []
    forger.replica._wanted = forger.certificate(Prepare(forger.cluster, 0, 0, block.height, block.hash))
    with pytest.raises(MalformedError, match="attachments"):
        core.receive_bytes(OTHER, padded, now_ms)


@pytest.mark.parametrize(
    ("size", "end", "error"),
    [
        (LARGEST_MESSAGE_BYTES, b'","header":{},"type":"block"}', MalformedError),
        (UNSIGNED_BYTES, b'","type":"block"}', MalformedError),
        (UNSIGNED_BYTES, b'","type":"offer"}', ProofError),
    ],
    ids=["above every limit", "block without header", "offer without statement"],
)
def test_large_message_without_authentication_is_rejected_unparsed(
    world: SmallWorld, size: int, end: bytes, error: type[Exception]
) -> None:
    with pytest.raises(error):
        is_worth_parsing(b'{"a":"' + b"x" * size + end, world.core(1).replica.epoch, "ab" * 32)

"""Tests that a voter gains nothing by stripping, swapping or withholding evidence attachments (PROTOCOL.md §16)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.databases import database_bytes
from tests.support.node.small_world import SmallWorld

from acp_harness.simulation.scenario import Faulty
from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.errors import PeerError
from replication.node.storage.retention import FIRST_PASS_MS
from replication.protocol.ledger.results import CommandOutcome
from replication.protocol.ordering.limits import MAX_BLOCK_BYTES
from replication.protocol.ordering.messages import Agenda, CommandOffer, Heartbeat, Proposed, read_message
from replication.protocol.schema.ballots import SignedBatch
from replication.protocol.schema.blocks import Prepare, Propose
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.signatures import QuorumCertificate, Signed

pytestmark = pytest.mark.usefixtures("fast_signatures")

Tamper = Callable[[Any], Any]
EVIDENCE = Disclosure(Raw(b'{"score":0.97}'), "5a" * 16)
TAMPERS: dict[str, Tamper] = {
    "stripped": lambda original: replace(original, attachments=()),
    "swapped": lambda original: replace(original, attachments=(replace(EVIDENCE, evidence=Raw(b'{"score":0.01}')),)),
    "padded": lambda original: replace(original, attachments=(EVIDENCE,) * 2),
}
tampering = pytest.mark.parametrize("tamper", TAMPERS.values(), ids=TAMPERS)


def proposal_of(world: Any, voter: str, evidence: Disclosure = EVIDENCE, request: str = "once") -> Proposal:
    return Proposal(voter, request, "quarantine", "agent-7", evidence.salted, 0, 0, world.host(0).local_ms())


def command_of(world: Any, evidence: Disclosure = EVIDENCE, request: str = "once") -> Any:
    batch = SignedBatch.by(
        "m3", world.keys["m3"], world.genesis.cluster, 0, (proposal_of(world, "m3", evidence, request),)
    )
    application = world.core(3).application
    command = application.admit(encode(batch))
    application.attach([command], [evidence.line])
    return command


def proposed(world: Any, *commands: Any) -> Proposed:
    block = world.core(3).replica._new_block(commands, world.host(0).local_ms())
    return Proposed(Signed.by("m0", world.keys["m0"], Propose(world.genesis.cluster, 0, 0, 1, block.hash)), block)


@tampering
def test_tampered_evidence_does_not_block_original_command(tamper: Tamper) -> None:
    world = SmallWorld()
    offer = CommandOffer.of(command_of(world), overdue=True)
    now_ms = world.host(0).local_ms()
    for waiting in (0, 1):
        for core in world.cores[:2]:
            with pytest.raises(PeerError, match="attach"):
                core.receive("m2", tamper(offer), now_ms)
            assert core.replica.pending_count == waiting
            core.receive("m3", offer, now_ms)
    world.until(lambda: all(host.store.disclosures.get(1) == EVIDENCE for host in world.hosts.values()))
    assert [(core.replica.view, core.replica.suspicion_reason) for core in world.cores] == [(0, "")] * 4


@tampering
def test_agenda_and_block_with_tampered_evidence_are_rejected(tamper: Tamper) -> None:
    world = SmallWorld()
    command = command_of(world)
    now_ms = world.host(0).local_ms()
    message = proposed(world, command)
    for core in (world.core(1), world.core(3)):  # m3 has the correct evidence and has executed the block.
        with pytest.raises(PeerError, match="attach"):
            core.receive("m0", Agenda(1, (tamper(CommandOffer.of(command)),)), now_ms)
        with pytest.raises(PeerError, match="attach"):
            core.receive("m0", replace(message, block=tamper(message.block)), now_ms)
        assert (core.take_policy_requests(), core.replica.hard_state.prepare) == ([], None)


def test_block_whose_attachments_exceed_size_limit_is_rejected() -> None:
    """An oversized block could be locked, and then not fit into the message with which the next coordinator proposes
    it.
    """
    world = SmallWorld()
    large = replace(EVIDENCE, evidence=Raw(b'{"a":"%b"}' % (b"x" * 60_000)))
    commands = [command_of(world, large, f"r{number}") for number in range(MAX_BLOCK_BYTES // 60_000 + 1)]
    with pytest.raises(PeerError, match="bytes"):
        world.core(1).receive("m0", proposed(world, *commands), world.host(0).local_ms())


@tampering
def test_evidence_cannot_be_tampered_with_during_view_change(tamper: Tamper) -> None:
    world = SmallWorld(faulty=(Faulty(0, ()),))
    message = proposed(world, command_of(world))
    now_ms = world.host(0).local_ms()
    world.host(0).vanish()
    for index in (2, 3):
        world.host(index).receive("m0", message)
    world.pass_ms(20)
    record = Prepare(world.genesis.cluster, 0, 0, 1, message.block.hash)
    lock = QuorumCertificate(
        record, {name: Signed.by(name, world.keys[name], record).signature for name in ("m0", "m2", "m3")}
    )
    world.host(2).receive("m0", lock)
    world.core(1).receive("m0", lock, now_ms + 20)  # The next coordinator lacks the block and requests it.
    with pytest.raises(PeerError, match="attach"):
        world.core(1).receive("m0", tamper(message.block), now_ms + 20)
    world.pass_ms(20)
    world.host(2).reboot()  # From here on, the evidence exists only on disk.
    world.host(3).reboot()
    world.until(lambda: all(world.host(index).store.disclosures.get(1) == EVIDENCE for index in (1, 2, 3)))
    block, certificate = world.host(1).store.chain.block(1)
    assert (block.hash, certificate and certificate.record.view) == (message.block.hash, 1)


@tampering
def test_node_fetches_withheld_evidence_before_running_policy(tamper: Tamper) -> None:
    world: Any = SmallWorld(window_ms=0)
    late = world.host(3)
    evaluated = list[str]()
    others = [world.host(index) for index in range(3)]
    late.stop()
    late._decide = lambda _core, digest, _target: evaluated.append(digest)
    for host in others:
        host._decide = lambda *_: None  # the proposal stays open
        host.serve = lambda height, serve=host.serve: ([(tamper(block), proof) for block, proof in serve(height)[0]], 1)
    world.propose()
    world.until(lambda: all(host.reported_height for host in others))
    late.restart()
    world.until(lambda: late.reported_height == 1)
    late.reboot()
    assert (late.store.disclosures.get(1), evaluated) == (None, [])
    others[1].serve = lambda _height: ([], 0)
    del others[2].serve
    world.until(lambda: bool(evaluated), within_ms=5_000)
    assert late.store.disclosures.get(1) == others[0].store.disclosures.get(1)


def pass_retention_period(world: SmallWorld, *places: int) -> None:
    for index in places:
        world.host(index).clock_step_ms += world.genesis.epoch.rules.evidence_retention_days * DAY_MS + FIRST_PASS_MS


def test_wiped_node_catches_up_after_evidence_is_erased() -> None:
    world = SmallWorld()
    world.decide()
    world.pass_ms(100)
    assert all(host.store.disclosures.get(1) for host in world.hosts.values())
    pass_retention_period(world, 0, 1, 2, 3)
    world.until(lambda: not any(host.store.disclosures.get(1) for host in world.hosts.values()))
    assert not any(b'"score"' in database_bytes(host.disk) for host in world.hosts.values())
    world.host(3).wipe()
    store = world.host(3).store
    world.until(
        lambda: store.state.proposals == 1 and store.disclosures.first_missing(0, 0) is None,
        within_ms=FIRST_PASS_MS + 1_000,
    )


@pytest.mark.parametrize(("ahead", "erased"), [(["m0"], [1]), (["m0", "m1"], [])])
def test_node_in_outdated_epoch_postpones_evidence_erasure(ahead: list[str], erased: list[int]) -> None:
    world = SmallWorld()
    world.decide()
    world.pass_ms(100)
    pass_retention_period(world, 3)
    core = world.core(3)
    now_ms = world.host(3).local_ms()
    for voter in ahead:
        core.receive(voter, Heartbeat(1, 0, 99, 99, "ab" * 32), now_ms)
    assert core.ready(now_ms).write.erased == erased


def test_retry_with_different_evidence_salt_is_a_duplicate() -> None:
    world = SmallWorld()
    answers = list[CommandOutcome]()

    def propose(index: int, evidence: Disclosure) -> tuple[str, str]:
        proposal = proposal_of(world, f"m{index}", evidence)
        world.host(index).put(lambda core, _: core.propose(lambda _, reply: answers.append(reply), proposal, evidence))
        world.until(lambda: bool(answers) and all(host.reported_height for host in world.hosts.values()))
        return answers[0].proposal_id, answers.pop().reason

    assert propose(1, EVIDENCE) == ("prop-0001", "")
    assert [propose(index, replace(EVIDENCE, salt="00" * 16)) for index in (1, 2)] == [("prop-0001", "DUPLICATE")] * 2
    assert propose(1, replace(EVIDENCE, evidence=Raw(b'{"a":1}'))) == ("prop-0001", "REQUEST_ID_REUSED")


def test_batches_that_do_not_fit_into_the_agenda_are_still_decided() -> None:
    world = SmallWorld()
    for index in (0, 1, 2, 3) * 3:
        world.ask(world.host(index), "quarantine", "agent-7", b'{"a":"%b"}' % (b"x" * 60_000))
    world.until(lambda: all(host.store.counts.decisions.total() == 12 for host in world.hosts.values()), 1_000)
    large = replace(EVIDENCE, evidence=Raw(b'{"a":"%b"}' % (b"x" * 60_000)))
    batches = [*(command_of(world, large, f"r{number}") for number in range(5)), command_of(world)]
    offers = tuple(map(CommandOffer.of, (*batches[:4], batches[-1])))
    assert read_message(encode(Agenda.of(1, batches))) == Agenda(1, offers)

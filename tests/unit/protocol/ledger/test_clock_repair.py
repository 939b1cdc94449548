"""The repair of block time (PROTOCOL.md §17.12): what it ends, lowers and voids, on nodes, hosts and verifiers."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.enforcer.permits import signed
from tests.support.node.small_world import SmallWorld
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import archive_all, catch_up, installed
from tests.support.protocol.ledger_builder import START_MS, Forgery, LedgerBuilder
from tests.support.protocol.status_lists import build_status_list_files, write_status_list

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.enforcer.gate import cache
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.collector import VerdictCollector
from replication.errors import VerificationError
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.protocol.errors import CommandError
from replication.protocol.ledger.state import REMEMBERED_DAYS
from replication.protocol.ledger.validate import REJOIN_INTERVAL_MS
from replication.protocol.ordering.application import Body, Command
from replication.protocol.ordering.replica import Replica
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.epochs import RepairClock
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.protocol.verify.tool_calls.permits import verify_permit
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

TRUE_MS = START_MS + 1_000
FALSE_MS = START_MS + 7 * DAY_MS


@pytest.fixture
def ahead() -> LedgerBuilder:
    builder = LedgerBuilder()
    builder.now_ms = FALSE_MS
    return builder


def repair(builder: LedgerBuilder) -> None:
    builder.change(RepairClock())
    builder.block(after_ms=TRUE_MS - builder.now_ms)


def reason(builder: LedgerBuilder, command: Body, after_ms: int = 10) -> str:
    [[outcome]] = builder.block(command, after_ms=after_ms).outcomes.values()
    return outcome.reason


def check_log(builder: LedgerBuilder) -> None:
    """Check that the verifier, the scrubber and a restarted node all agree with the ledger."""
    verify_export(builder.export(), builder.genesis)
    list(scrub(builder.store))
    live = builder.store.state
    restored = Store.attach(builder.store.database.connection, builder.genesis).state
    for name in "epoch", "repairs", "rejoined_ms", "approvers", "charged_bytes", "floor_ms":
        assert getattr(restored, name) == getattr(live, name)


def test_repair_ends_open_proposals_and_keeps_holds(ahead: LedgerBuilder) -> None:
    ahead.decide("quarantine", "suspect")
    release = ahead.proposal("release", "suspect")
    ahead.block(ahead.batch(release), *ahead.votes(release, "m1 m2"), ahead.batch(ahead.pending_call(ahead.request())))
    ahead.change(RepairClock())
    check_log(ahead)
    ahead.block(*ahead.votes(release, "m3 m4"), after_ms=TRUE_MS - ahead.now_ms)
    for number in 2, 3:
        report = verify_certificate(ahead.certificate(number), ahead.genesis)
        assert (report.decision, report.cause.value) == ("no_quorum", "clock_repair")
    assert [(hold.time_ms, hold.height) for hold in ahead.store.state.status_list.holds("suspect")] == [(TRUE_MS, 1)]
    check_log(ahead)


def test_repair_lowers_the_times_of_decisions_rejoins_and_evidence(ahead: LedgerBuilder) -> None:
    terminate = ahead.decide("terminate")
    ahead.block(ahead.rejoin("m2"))
    repair(ahead)
    assert reason(ahead, ahead.receipt("m1", terminate)) == ""
    assert reason(ahead, ahead.rejoin("m2", "ef" * 32), REJOIN_INTERVAL_MS) == ""
    assert ahead.store.state.floor_ms == ahead.now_ms  # The epoch of a rejoin does not repeat the repair.
    ahead.decide("release")
    assert ahead.store.disclosures.expired(0, TRUE_MS + 1) == ([1], 0)
    check_log(ahead)


def test_checkpoint_keeps_the_lowered_times(ahead: LedgerBuilder) -> None:
    terminate = ahead.decide("terminate")
    repair(ahead)
    archive_all(ahead)
    assert reason(ahead, ahead.receipt("m1", terminate)) == ""
    ahead.decide("release")
    newcomer = catch_up(installed(ahead), ahead)
    list(scrub(newcomer))
    assert newcomer.disclosures.expired(0, TRUE_MS + 1) == ([1], 0)
    check_log(ahead)


def test_repair_voids_a_withheld_device_request(ahead: LedgerBuilder) -> None:
    phone, laptop = (Phone(ahead.genesis.cluster, "anna", label=label, key=FastKey) for label in ("phone", "laptop"))
    ahead.decide("governance", "anna", evidence=phone.enrollment)
    request = phone.adds(laptop, ahead.store.state.approvers["anna"].sequence, FALSE_MS + 1_000)
    repair(ahead)
    assert reason(ahead, ahead.relay(request), FALSE_MS - TRUE_MS) == "DEVICE_REFUSED"
    check_log(ahead)


def test_repair_voids_earlier_permits_approvals_and_verdicts(ahead: LedgerBuilder) -> None:
    allowed = ahead.reviewed(ahead.request(), **dict.fromkeys(ahead.epoch.ids, VerdictValue.ALLOW))
    approved = ahead.approved_permit(ahead.request())
    before = ahead.epoch
    repair(ahead)
    for permit in allowed, approved:
        verify_permit(permit, ahead.genesis, before)
        with pytest.raises(VerificationError):
            verify_permit(permit, ahead.genesis, ahead.epoch)
    collector = VerdictCollector(allowed.request, ahead.epoch)
    for voter in ahead.epoch.ids:
        collector.add(voter, signed(ahead, voter, allowed.request), 0)
    assert collector.outcome is VerdictValue.ERROR


def test_call_with_earlier_verdicts_is_inadmissible(ahead: LedgerBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    call = ahead.pending_call(ahead.request())
    repair(ahead)
    call = replace(call, repaired=ahead.epoch.repaired)
    ahead.now_ms = FALSE_MS
    with pytest.raises(CommandError):
        ahead.block(ahead.batch(call))
    monkeypatch.setattr("replication.protocol.ledger.admission.call_error", lambda *_: "")
    ahead.block(ahead.batch(call))
    with pytest.raises(VerificationError, match="clock repair"):
        verify_export(ahead.export(), ahead.genesis)


def test_call_with_one_void_verdict_is_proposed_without_it(ahead: LedgerBuilder) -> None:
    repair(ahead)
    permit = ahead.reviewed(ahead.request())
    permit.verdicts["m4"] = signed(ahead, "m4", permit.request).proof(0)
    assert reason(ahead, ahead.batch(ahead.pending_call(permit))) == ""


@pytest.mark.parametrize("height", [1, 3])
def test_verifier_lets_only_the_repair_go_back_in_time(ahead: LedgerBuilder, height: int) -> None:
    ahead.now_ms = START_MS
    repair(ahead)
    ahead.block(ahead.rejoin("m2"))
    forgery = Forgery.of(ahead)
    header, entries = forgery.blocks[height]
    forgery.blocks[height] = replace(header, time_ms=START_MS), entries
    with pytest.raises(VerificationError, match="block time"):
        verify_export(forgery.lines(), ahead.genesis)


def test_gate_follows_the_repair_and_never_accepts_an_earlier_list(
    ahead: LedgerBuilder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "wall_ms", lambda: ahead.now_ms)
    gate = Gate(ahead.genesis, tmp_path)

    def accepts(files: dict[str, bytes]) -> bool:
        write_status_list(files, tmp_path)
        return gate.check("agent-7").allowed

    ahead.decide("quarantine", "suspect")
    earlier = build_status_list_files(ahead)
    assert accepts(earlier)
    ahead.change(RepairClock())
    assert not accepts(build_status_list_files(ahead))
    ahead.block(after_ms=TRUE_MS - ahead.now_ms)
    assert accepts(build_status_list_files(ahead))
    ahead.now_ms = FALSE_MS
    assert not accepts(earlier)


def test_repair_is_possible_if_the_genesis_file_is_from_the_future() -> None:
    builder = LedgerBuilder()
    true_ms = START_MS - 3650 * DAY_MS
    created_ms = max(true_ms, builder.store.state.floor_ms)
    builder.decide("governance", "clock", evidence=RepairClock(), created_ms=created_ms)
    builder.block(after_ms=true_ms - builder.now_ms)
    assert builder.store.state.repairs
    check_log(builder)


@pytest.mark.parametrize("error_ms", [-DAY_MS, DAY_MS])
def test_coordinator_cannot_choose_the_time_of_a_repair(error_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world = SmallWorld(is_unanimous=True)
    for core in world.cores:  # The hosts' clocks go back by a day, and block time stays ahead.
        core.replica.clock_lead_ms = DAY_MS
    faulty = world.core(0)

    def new_block(commands: tuple[Command, ...], time_ms: int) -> Block:
        chosen_ms = faulty.replica.head.time_ms + 1 if error_ms > 0 else time_ms + error_ms
        return Replica._new_block(faulty.replica, commands, chosen_ms if faulty.application.awaits_repair else time_ms)

    monkeypatch.setattr(faulty.replica, "_new_block", new_block)
    world.ask(world.host(1), "governance", "clock", encode(RepairClock()))
    world.until(lambda: all(core.application.state.repairs for core in world.cores))
    [(_, repair_ms)] = world.core(1).application.state.repairs
    assert abs(repair_ms - (world.host(1).local_ms() - DAY_MS)) < 5_000


def test_forgotten_proposal_cannot_reuse_its_approvals_when_its_false_time_arrives(
    ahead: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    phone = Phone(ahead.genesis.cluster, "anna", key=FastKey)
    ahead.now_ms += 365 * DAY_MS
    ahead.decide("governance", "anna", evidence=phone.enrollment)
    ahead.decide("quarantine")
    release = ahead.proposal("release")
    approval = phone.approval(release.digest)
    ahead.block(ahead.batch(release), ahead.relay(approval))
    repair(ahead)
    for _ in range(REMEMBERED_DAYS + 1):
        ahead.block(after_ms=DAY_MS)
    archive_all(ahead)
    ahead.now_ms = release.created_ms
    assert [reason(ahead, ahead.batch(release)), reason(ahead, ahead.relay(approval))] == [
        "PROPOSAL_TOO_OLD",
        "UNKNOWN_PROPOSAL",
    ]
    monkeypatch.setattr("replication.protocol.ledger.validate._check_age", lambda *_: None)
    ahead.block(ahead.batch(release))
    with pytest.raises(VerificationError, match="clock repair"):
        verify_export(ahead.export(), ahead.genesis)

"""Tests of what a checkpoint keeps, forgets and frees, and of forged states and archives."""

from __future__ import annotations

import asyncio
import dataclasses
import random
import re
from collections.abc import Iterator
from contextlib import closing
from itertools import count, islice, repeat
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.databases import database_bytes
from tests.support.protocol.checkpoints import archive_all, catch_up, installed, new_store, prepare
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder, grown_ledger
from tests.support.protocol.limits import agreed, charge, submit

from replication._util.codec import decode, encode
from replication._util.limits import DAY_MS, LOCAL_OPERATOR, MAX_TEXT
from replication.errors import InvariantError, VerificationError
from replication.node.errors import ArchivedError, StoreDamagedError
from replication.node.runtime.log_keeper import download
from replication.node.storage.checkpoints import next_checkpoint, prune
from replication.node.storage.proofs import decision_certificate, epoch_proofs, export_lines
from replication.node.storage.scrubber import scrub
from replication.node.storage.state_transfer import PAGE_BYTES, Installer, adopt_fetched, fetched_path, state_lines
from replication.node.storage.store import Store, Write
from replication.protocol.ledger import quotas
from replication.protocol.ledger.governance import change_error
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.state import REMEMBERED_DAYS
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.epochs import Add, Remove, RepairClock, UpdateRules
from replication.protocol.verify.checkpoint import SnapshotPart
from replication.protocol.verify.epochs import EpochProof
from replication.protocol.verify.export import Export
from replication.protocol.verify.tool_calls.permits import PermitAudit, verify_audit
from replication.verify import EpochChain, verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


@pytest.fixture
def builder(fast_signatures: None) -> LedgerBuilder:
    """Provide a ledger with a hold, a pending action, an approved call, a rejection and an open proposal."""
    builder = LedgerBuilder()
    builder.decide("quarantine", "held")
    builder.decide("terminate", "doomed")
    builder.approved_permit(builder.request())
    builder.decide(reject=True, request_id="rejected")
    undecided = builder.proposal()
    builder.block(builder.batch(undecided), *builder.votes(undecided, "m1"))
    return builder


def reason(builder: LedgerBuilder, command: object) -> str:
    [[outcome]] = builder.block(command).outcomes.values()  # type: ignore[arg-type]
    return outcome.reason


def state_of(builder: LedgerBuilder) -> list[bytes]:
    return list(state_lines(builder.store, builder.store.chain.base.height))


def size_of(store: Store) -> int:
    return len(database_bytes(store.database.connection))


def test_checkpoint_keeps_what_is_in_force_open_or_redeemable(builder: LedgerBuilder) -> None:
    certificates = [builder.certificate(number) for number in (1, 2, 3, 4)]
    (undecided,) = builder.store.state.open.values()
    archive_all(builder)
    archive_all(builder)
    builder.block(*builder.votes(undecided.proposal, "m2 m3"))
    for store in builder.store, catch_up(installed(builder), builder):
        assert [decision_certificate(store, number) for number in (1, 2, 3, 4)] == [*certificates[:3], None]
        assert verify_certificate(decision_certificate(store, 5) or b"", builder.genesis).evidence == {"seen": "it"}
        assert store.disclosures.get(4) is None
        with pytest.raises(ArchivedError):
            store.chain.entries_of(1)
    known = EpochChain(builder.genesis)
    verify_export(builder.export(), builder.genesis, known)
    assert verify_certificate(certificates[3], builder.genesis, known).decision == "rejected"


@pytest.mark.parametrize(
    ("days", "step_ms", "expected"),
    [(REMEMBERED_DAYS, DAY_MS, Reason.REQUEST_ID_REUSED), (1, 400 * DAY_MS, Reason.REQUEST_ID_REUSED), (9, DAY_MS, "")],
)
@pytest.mark.parametrize("is_archived", [False, True])
def test_request_id_is_forgotten_by_days_and_not_by_an_archive(
    builder: LedgerBuilder, days: int, step_ms: int, expected: str, *, is_archived: bool
) -> None:
    terminate = builder.store.chain.proposal_of(builder.store.proposals.rows(1, 1)[0].entry)
    for _ in range(days):
        builder.block(after_ms=step_ms)
    if is_archived:
        archive_all(builder)
        assert (builder.store.chain.record(4) is None) == (not expected)
    assert reason(builder, builder.batch(builder.proposal("escalate", request_id="rejected"))) == expected
    assert reason(builder, builder.receipt("m1", terminate)) == ""


def test_archived_withdrawn_call_cannot_be_proposed_again(builder: LedgerBuilder) -> None:
    request = builder.request()
    builder.block(builder.batch(builder.pending_call(request, withdrawal_key="secret")))
    archive_all(builder)
    assert reason(builder, builder.batch(builder.pending_call(request, by="m4"))) == Reason.DUPLICATE


def pass_days(builder: LedgerBuilder, days: int) -> None:
    for _ in range(days):
        builder.block(after_ms=DAY_MS)


def check_archive(builder: LedgerBuilder) -> None:
    """Check that the log can be archived, and that the checkpoint's state is intact."""
    verify_export(archive_all(builder) + builder.export(), builder.genesis)
    list(scrub(builder.store))
    catch_up(installed(builder), builder)


@pytest.mark.parametrize("is_archived", [False, True])
def test_forgotten_batch_that_returns_can_be_archived(builder: LedgerBuilder, *, is_archived: bool) -> None:
    proposals = [builder.proposal(by="m4", created_ms=builder.now_ms + days * DAY_MS) for days in (0, 9)]
    builder.block(builder.batch(*proposals), builder.close(proposals[0]))
    if is_archived:
        archive_all(builder)
    pass_days(builder, 9)
    builder.block(builder.batch(*proposals))
    assert proposals[1].digest in builder.store.state.open
    check_archive(builder)


def test_forgotten_call_that_returns_after_a_repair_can_be_archived(builder: LedgerBuilder) -> None:
    builder.block(after_ms=10 * DAY_MS)
    request = builder.request()
    builder.approved_permit(request, reject=True)
    builder.change(RepairClock())
    builder.block(after_ms=-10 * DAY_MS)
    pass_days(builder, 10)
    assert reason(builder, builder.batch(builder.pending_call(request))) == ""
    check_archive(builder)


def test_restrictions_from_a_smaller_cluster_can_be_archived(builder: LedgerBuilder) -> None:
    def take_slots(**fields: Any) -> None:
        assert builder.block(builder.batch(*(builder.proposal("restrict", **fields) for _ in range(32)))).entries

    builder.change(UpdateRules(dataclasses.replace(builder.epoch.rules, max_active_proposals=1000)))
    take_slots()
    builder.change(Add(builder.voter("x1")))
    builder.block(builder.rejoin("x1"))
    for client in "", LOCAL_OPERATOR:
        take_slots(reserve=True, requested_by=client)
    check_archive(builder)


def test_kept_receipts_stay_charged_to_their_signer(builder: LedgerBuilder) -> None:
    hold = builder.decide(requested_by=LOCAL_OPERATOR, reserve=True)
    for _ in range(8):
        builder.decide(requested_by=LOCAL_OPERATOR, reserve=True, reject=True)
    before = prepare(builder.store).freed["m1 reserve"]
    for _ in range(8):
        builder.block(builder.receipt("m4", hold, "failed", "\x01" * MAX_TEXT))
    assert prepare(builder.store).freed["m1 reserve"] > before - 4096  # The short record lists the receipts.
    archive_all(builder)
    assert quotas.usage(builder.store.state)["m4 share"] > 8 * 6 * MAX_TEXT


@pytest.mark.slow
@pytest.mark.parametrize("is_rejected", [True, False])
def test_checkpoint_shrinks_the_file_and_keeps_the_rest_charged(builder: LedgerBuilder, *, is_rejected: bool) -> None:
    archive_all(builder)
    fixed = size_of(builder.store)
    for number in range(150):
        builder.decide("quarantine", f"agent-{number}", reject=is_rejected, evidence={"text": "x" * 2100})
    before = size_of(builder.store) - fixed, quotas.usage(builder.store.state)["m1 share"]
    archive_all(builder)
    stored, charged = size_of(builder.store) - fixed, quotas.usage(builder.store.state)["m1 share"]
    assert stored <= charged
    assert not is_rejected or (stored < before[0] // 6 and charged < before[1] // 6)


@pytest.mark.slow
def test_records_of_a_flood_are_not_charged_to_another_client() -> None:
    builder = LedgerBuilder(1, rules=dataclasses.replace(OPEN_ENDED, audit_log_mib=2))
    for _ in range(3):
        for _ in range(30):
            requests = (builder.request(f"agent-{number}", enforcer="thief") for number in range(8))
            builder.block(builder.batch(*(builder.pending_call(item, withdrawal_key="secret") for item in requests)))
        for _ in range(10):
            assert submit(builder, agreed(builder, charge(1), enforcer="victim")) == ""
        archive_all(builder)
    charged = builder.store.state.charged_bytes
    assert charged.get("m1 share victim", 0) < 30_000  # The builder proposes its checkpoints from this share.
    assert charged["m1 share"] - 50_000 < charged["m1 share thief"] <= charged["m1 share"]
    check_archive(builder)


@pytest.mark.slow
def test_evidence_leaves_no_copy_after_a_checkpoint_and_an_erasure(builder: LedgerBuilder) -> None:
    rng = random.Random(1)
    for number in range(300):
        evidence = {"text": "MARKER" * rng.randint(1, 200)}
        builder.decide("quarantine", f"agent-{number}", reject=rng.random() < 0.8, evidence=evidence)
    archive_all(builder)
    assert b"MARKER" in database_bytes(builder.store.database.connection)
    builder.store.write(Write(erased=list(range(6, 306))))
    assert b"MARKER" not in database_bytes(builder.store.database.connection)


@pytest.mark.slow
def test_pruning_that_is_killed_at_any_step_resumes(builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.node.storage.checkpoints.STEP_ROWS", 2)
    archive_all(builder)
    for steps in count(1):
        store = catch_up(new_store(builder), builder)
        is_finished = len(list(islice(prune(store), steps))) < steps
        restarted = Store.attach(store.database.connection, builder.genesis)
        verify_export(export_lines(restarted), builder.genesis)
        list(prune(restarted))
        assert list(export_lines(restarted)) == builder.export()
        assert list(scrub(restarted))[-1] == builder.height
        if is_finished:
            break


def test_node_with_another_state_than_the_checkpoint_deletes_nothing(builder: LedgerBuilder) -> None:
    builder.change(replace(prepare(builder.store), state="0" * 64))
    with pytest.raises(InvariantError):
        list(prune(builder.store))
    assert verify_export(builder.export(), builder.genesis).checkpoint == 0


def test_damaged_state_is_found_by_the_scrubber(builder: LedgerBuilder) -> None:
    archive_all(builder)
    builder.store.database.query("UPDATE checkpoint SET line = CAST(replace(line, 'rejected', 'approved') AS BLOB)")
    with pytest.raises(StoreDamagedError):
        list(scrub(builder.store))


def test_space_is_returned_only_once(builder: LedgerBuilder) -> None:
    checkpoint = prepare(builder.store)
    second = builder.proposal("governance", "", by="m4", evidence=checkpoint)
    builder.block(builder.batch(second))
    builder.change(checkpoint)
    assert second.digest not in builder.store.state.open
    for stale in checkpoint, replace(checkpoint, height=builder.height - 1):
        proposal = builder.proposal("governance", "", by="m4", evidence=stale)
        assert change_error(builder.store.state, proposal)


def sizes_after(builder: LedgerBuilder, checkpoints: int) -> list[int]:
    """Make daily checkpoints, and return the sizes of a new certificate, the epoch proofs, the state and the file."""
    for _ in range(checkpoints):
        pass_days(builder, 1)
        archive_all(builder)
    builder.decide(reject=True)
    store = builder.store
    certificate = builder.certificate(store.state.proposals)
    verify_certificate(certificate, builder.genesis)
    proofs = store.chain.epoch_proofs(0, store.state.epoch.number)
    parts = certificate, b"".join(proofs), b"".join(state_of(builder))
    return [*(len(re.sub(rb"[0-9a-f]+", b"0", part)) for part in parts), size_of(store)]


@pytest.mark.slow
@pytest.mark.parametrize("total", [20, 100])
def test_checkpoints_lengthen_neither_certificates_nor_the_state(total: int) -> None:
    """Numbers count as one digit. The state has the short records of eight days, so it settles after ten."""
    builder = LedgerBuilder()
    builder.change(Add(builder.voter("x1")))
    first, settled, last = (sizes_after(builder, count) for count in (1, 11, total - 12))
    assert abs(last[0] - first[0]) < 100  # Base64 signatures contain digits too. One proof has 1,700 bytes.
    assert last[1] == first[1]
    assert last[2] < settled[2] + 1000
    assert last[3] <= settled[3] + 4 * 4096


@pytest.mark.parametrize("other", ["open", "change first", "checkpoint first", "rejoin"])
def test_checkpoint_beside_other_governance_disturbs_neither(builder: LedgerBuilder, other: str) -> None:
    archive = builder.export()
    checkpoint = builder.proposal("governance", "", by="m2", evidence=prepare(builder.store))
    change = builder.proposal("governance", "", by="m3", evidence=Add(builder.voter("x1")))
    builder.block(builder.batch(checkpoint), builder.batch(change))
    epoch = builder.epoch
    approvals = [builder.votes(proposal, "m1 m2 m3") for proposal in (checkpoint, change)]
    commands: dict[str, list[Any]] = {
        "open": approvals[0],
        "change first": [*approvals[1], *approvals[0]],
        "checkpoint first": [*approvals[0], *approvals[1]],
        "rejoin": [builder.rejoin("m4"), *approvals[0]],
    }
    builder.block(*commands[other])
    assert builder.epoch.number == epoch.number + (other != "open")
    builder.block(*approvals[1] * (other == "open"))  # These ballots were signed before the checkpoint.
    assert (change.digest in builder.store.state.open) == (other == "rejoin")
    assert builder.epoch.revision == epoch.revision + (other != "rejoin")
    list(prune(builder.store))
    assert builder.store.chain.base.height == len(archive) - 2
    verify_export(archive + builder.export(), builder.genesis)
    check_archive(builder)


def test_node_that_is_several_checkpoints_behind_applies_each(builder: LedgerBuilder) -> None:
    for change in Add(builder.voter("x1")), Remove("x1"), RepairClock():
        archive_all(builder)
        builder.change(change)
    store = catch_up(new_store(builder), builder)
    list(prune(store))
    assert list(export_lines(store)) == builder.export()


def test_checkpoint_that_is_out_of_date_fails_verification(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = prepare(builder.store)
    builder.change(checkpoint)
    monkeypatch.setattr("replication.protocol.ledger.validate.change_error", lambda *_: None)
    assert builder.block(builder.batch(builder.proposal("governance", "", evidence=checkpoint))).entries
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


def test_checkpoint_proof_is_no_epoch_proof_and_dates_the_archived_verdicts(builder: LedgerBuilder) -> None:
    early = builder.approved_permit(builder.request())
    archive_all(builder)
    builder.now_ms += 1000
    late = builder.approved_permit(builder.request())
    proof = decode(state_of(builder)[0], EpochProof)
    with pytest.raises(VerificationError):
        EpochChain(builder.genesis).follow((proof,))
    audit = PermitAudit(builder.now_ms + DAY_MS, (), (), (early, late), checkpoint=proof)
    statuses = [item.status for item in verify_audit(audit, builder.genesis)]
    assert list(dict.fromkeys(statuses)) == ["archived", "missing"]
    with pytest.raises(VerificationError):
        verify_audit(replace(audit, checkpoint=replace(proof, index=0)), builder.genesis)


def changed_copies(lines: list[bytes]) -> Iterator[list[bytes]]:
    """Yield copies in which one line is missing, is repeated, or has one changed byte."""
    rng = random.Random(0)
    for index, line in enumerate(lines):
        positions = rng.sample(range(len(line) - 1), 4)
        flipped = ([line[:at] + bytes([line[at] ^ 1]) + line[at + 1 :]] for at in positions)
        for replacement in [], *flipped, *([[line, line]] if index < len(lines) - 1 else []):
            yield [*lines[:index], *replacement, *lines[index + 1 :]]


def test_forged_state_is_not_installed(builder: LedgerBuilder) -> None:
    archive_all(builder)
    lines = state_of(builder)
    for forged in *changed_copies(lines), [line.replace(b'"rejected"', b'"approved"') for line in lines]:
        with pytest.raises(VerificationError):
            installed(builder, forged)


def test_state_with_a_forged_commit_certificate_is_not_installed(builder: LedgerBuilder) -> None:
    """The state's digest omits the signatures, because nodes can hold different quorums for one block."""
    archive_all(builder)
    first, second, *_ = map(encode, builder.committed[0].certificate.signatures.values())
    with pytest.raises(VerificationError, match="signature"):
        installed(builder, [line.replace(first, second) for line in state_of(builder)])


def test_endless_state_ends_at_the_approved_length(builder: LedgerBuilder) -> None:
    archive_all(builder)
    junk = repeat(encode(SnapshotPart("x" * 10_000)), 100)
    lines = iter([state_of(builder)[0], *junk])
    with pytest.raises(VerificationError):
        installed(builder, lines)
    assert len(list(lines)) > 90


@pytest.mark.parametrize("padding", [0, PAGE_BYTES])
def test_peer_that_sends_one_line_per_page_loses_its_turn(builder: LedgerBuilder, padding: int) -> None:
    archive_all(builder)
    store = new_store(builder)

    async def fetch(position: int) -> tuple[list[bytes], int]:
        return [state_of(builder)[position] + b"\n" * padding], position + 1

    with pytest.raises(VerificationError):
        asyncio.run(download(fetch, Installer(store, EpochChain(builder.genesis), store.chain.head()[0])))


@pytest.mark.parametrize("knows", ["a later block", "a change of voters", "another change"])
def test_state_that_contradicts_the_node_is_not_installed(builder: LedgerBuilder, knows: str) -> None:
    if knows == "another change":
        builder.change(Remove("m2"))
    archive_all(builder)
    store = new_store(builder)
    known = EpochChain(builder.genesis)
    if knows != "a later block":
        genuine = LedgerBuilder()
        genuine.change(Remove("m1"))
        known.follow(tuple(epoch_proofs(genuine.store, 1)))
    head = (builder.store if knows == "a later block" else store).chain.head()[0]
    with pytest.raises(VerificationError):
        Installer(store, known, head).add(state_of(builder))


def test_export_whose_checkpoint_was_approved_by_retired_keys_fails(builder: LedgerBuilder) -> None:
    archive_all(builder)
    base = builder.store.chain.block(builder.store.chain.base.height)[0].header
    lines = [encode(Export(base.cluster, base.height, base.size, base.head, base.height)), *state_of(builder)]
    verify_export(lines, builder.genesis)
    genuine = LedgerBuilder()
    for _ in range(base.height):
        genuine.block()
    genuine.change(Remove("m1"))
    known = EpochChain(builder.genesis)
    known.follow(tuple(epoch_proofs(genuine.store, 1)))
    with pytest.raises(VerificationError):
        verify_export(lines, builder.genesis, known)


@pytest.mark.parametrize("trick", ["later epoch", "early approval", "early checkpoint"])
def test_state_that_the_first_voter_approves_alone_after_growth_is_rejected(trick: str) -> None:
    genuine, forger = grown_ledger(), LedgerBuilder(1)
    known = EpochChain(genuine.genesis)
    known.follow(tuple(epoch_proofs(genuine.store, genuine.epoch.number)))
    head = genuine.store.chain.head()[0]
    source = forger if trick == "later epoch" else genuine
    for number in range(12):
        source.block(source.rejoin("m1", f"{number:064}"), after_ms=60_000)
    checkpoint = prepare(source.store)
    archive_all(source)
    lines = state_of(source)
    if source is genuine:  # The forger's approval could name any snapshot beside the genuine blocks.
        forger.block()
        forger.change(replace(checkpoint, height=1) if trick == "early checkpoint" else checkpoint)
        lines[len(known.proofs)] = encode(next_checkpoint(forger.store))
    with pytest.raises(VerificationError):
        Installer(new_store(genuine), known, head).add(lines)
    first = Export(head.cluster, checkpoint.height, checkpoint.size, checkpoint.head, checkpoint.height)
    with pytest.raises(VerificationError):
        verify_export([encode(first), *lines], genuine.genesis, known)


def test_state_whose_approval_precedes_its_checkpoint_is_rejected(builder):
    archive_all(builder)
    approval, *content = state_of(builder)
    forger = LedgerBuilder()
    forger.change(decode(approval, EpochProof).checkpoint)
    store = new_store(builder)
    installer = Installer(store, EpochChain(builder.genesis), store.chain.head()[0])
    with pytest.raises(VerificationError):
        installer.add([encode(next_checkpoint(forger.store)), *content])


def test_state_that_ends_before_the_block_of_its_checkpoint_is_rejected(builder: LedgerBuilder) -> None:
    archive_all(builder)
    approval, *content = state_of(builder)
    checkpoint = decode(approval, EpochProof).checkpoint
    assert checkpoint is not None
    forger = LedgerBuilder()
    for _ in range(checkpoint.height + 1):
        forger.block()
    forger.change(replace(checkpoint, height=checkpoint.height + 1))
    store = new_store(builder)
    installer = Installer(store, EpochChain(builder.genesis), store.chain.head()[0])
    with pytest.raises(VerificationError, match="does not end with the block that its checkpoint names"):
        installer.add([encode(next_checkpoint(forger.store)), *content])


@pytest.mark.slow
def test_chain_of_archives_with_any_change_fails(builder: LedgerBuilder) -> None:
    first = archive_all(builder)
    second = archive_all(builder)
    rest = builder.export()
    assert verify_export(first + second + rest, builder.genesis).checkpoint == 0
    assert verify_export(rest, builder.genesis).checkpoint == builder.store.chain.base.height
    fork = LedgerBuilder()
    for _ in range(len(first) - 2):
        fork.decide()
    for lines in first + rest, second + first, fork.export() + second, *changed_copies(first + second):
        with pytest.raises(VerificationError):
            verify_export(lines, builder.genesis)


@pytest.mark.parametrize("is_behind", [True, False])
def test_fetched_state_keeps_what_the_voter_has_signed(
    builder: LedgerBuilder, tmp_path: Path, *, is_behind: bool
) -> None:
    builder.change(RepairClock())
    archive_all(builder)
    path = tmp_path / "ledger.db"
    Store.create(path, builder.genesis, SafetyState(0, "ab" * 32))
    Store.create(fetched_path(path), builder.genesis)
    with closing(Store.open(path, builder.genesis)) as old:
        (old if is_behind else catch_up(old, builder)).write(Write(hard_state={"vote 1": b"cast"}))
    installed(builder, store=Store.open(fetched_path(path), builder.genesis)).close()
    adopt_fetched(path, builder.genesis)
    assert list(tmp_path.iterdir()) == [path]
    with closing(Store.open(path, builder.genesis)) as store:
        assert store.state.height == (builder.store.chain.base.height if is_behind else builder.height)
        assert decode(store.hard_state.get("signed"), SafetyState) == SafetyState(int(is_behind), "ab" * 32)
        assert store.hard_state.get("vote 1") == b"cast"


def test_damaged_fetched_state_is_discarded(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    genesis = LedgerBuilder().genesis
    Store.create(path, genesis)
    fetched_path(path).write_bytes(b"x" * 5000)
    adopt_fetched(path, genesis)
    assert list(tmp_path.iterdir()) == [path]

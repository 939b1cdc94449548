"""Which epoch proofs and commit certificates stop a voter that has signed alone."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder, certify, grow, known_epochs

from acp_harness.simulation.signatures import FastKey
from replication.errors import VerificationError
from replication.node.core.own_history import is_lost_block, superseding_history
from replication.protocol.schema.epochs import AddExecutor, RepairClock
from replication.protocol.verify.epochs import EpochChain, EpochProof

pytestmark = pytest.mark.usefixtures("fast_signatures")

MINUTE_MS = 60_000


@pytest.fixture(autouse=True)
def _no_authority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)


def alone(minute: int = 0) -> LedgerBuilder:
    ledger = LedgerBuilder(1)
    ledger.now_ms += minute * MINUTE_MS
    return ledger


def restored(minute: int) -> LedgerBuilder:
    ledger = alone(minute)
    ledger.change(RepairClock())
    return ledger


def judge(
    own: LedgerBuilder,
    other: LedgerBuilder | Iterable[EpochProof],
    *,
    voter: str = "m1",
    started_ms: Mapping[str, int] | None = None,
    minute: int = 60,
) -> EpochChain | None:
    shown = known_epochs(other).proofs if isinstance(other, LedgerBuilder) else other
    now_ms = own.genesis.created_ms + minute * MINUTE_MS
    return superseding_history(known_epochs(own), own.keys[voter].public_key, shown, started_ms or {}, now_ms)


@pytest.mark.parametrize(
    "create_own",
    [alone, lambda: restored(5), lambda: grow(restored(5), ["x1"]), lambda: grow(alone(5), ["x2", "x3"])],
    ids=["snapshot", "restore", "grown restore", "grown snapshot"],
)
def test_voter_that_lost_its_growth_gives_way_and_learns_todays_voters(create_own: Callable[[], LedgerBuilder]) -> None:
    real = grow(alone(1))
    other = judge(create_own(), real)
    assert other is not None
    assert other.pins == known_epochs(real).pins


def test_first_of_two_restores_continues() -> None:
    first, second = restored(1), restored(2)
    second.change(AddExecutor(second.executor("x1")))
    assert judge(second, first) is not None
    assert judge(first, second) is None


def test_proofs_of_the_own_history_stop_nothing() -> None:
    own = grow(restored(1), ["x1"])
    proofs = known_epochs(own).proofs
    assert [judge(own, shown) for shown in ([], proofs, proofs[1:], proofs[::-1])] == [None] * 4


def test_restore_on_a_host_whose_clock_was_behind_gives_way() -> None:
    real, backdated = grow(alone(5)), restored(1)
    end = known_epochs(backdated).ends[0]
    assert judge(backdated, real, minute=2) is not None
    assert judge(backdated, real, started_ms={end.hash: end.time_ms + 10 * MINUTE_MS}) is not None
    assert judge(backdated, real, started_ms={end.hash: end.time_ms + MINUTE_MS}) is None


def test_backdated_restore_does_not_stop_a_voter_with_peers() -> None:
    assert judge(grow(alone(5), ["x1"]), restored(1)) is None


def test_cluster_that_tolerates_a_fault_is_not_stopped_by_the_first_key() -> None:
    assert judge(grow(alone(5)), grow(alone(1), ["x2"])) is None


def test_voter_is_not_stopped_by_what_another_voter_signed() -> None:
    assert judge(grow(alone(5), ["x1"]), grow(alone(1), ["x2"]), voter="x1") is None


def test_proof_of_another_key_is_invalid() -> None:
    first = known_epochs(restored(1))
    forged = replace(first.proofs[0], commit=certify(first.ends[0], first.epochs[0], {"m1": FastKey("other")}))
    with pytest.raises(VerificationError):
        judge(alone(), [forged])


def has_lost(own: LedgerBuilder, other: LedgerBuilder) -> bool:
    """Show the last block of `other` to the first voter of `own`."""
    header, commit = other.store.chain.head()
    assert commit is not None
    stored = own.store.chain.block(header.height)[0].header if header.height <= own.height else None
    return is_lost_block(known_epochs(own), own.keys["m1"].public_key, commit, stored)


def test_block_is_lost_until_a_restore_has_accounted_for_it() -> None:
    real, snapshot = alone(), alone(1)
    real.decide()
    assert not has_lost(real, real)
    assert has_lost(snapshot, real)
    snapshot.block()
    snapshot.change(AddExecutor(snapshot.executor("x1")))
    assert has_lost(snapshot, real)
    snapshot.change(RepairClock())
    assert not has_lost(snapshot, real)


def test_block_of_the_first_key_does_not_stop_a_voter_with_peers() -> None:
    fork = alone(1)
    fork.decide()
    assert not has_lost(grow(alone(), ["x1"]), fork)


def test_block_of_another_key_is_invalid() -> None:
    own, other = alone(), alone()
    other.decide()
    forged = certify(other.store.chain.head()[0], own.epoch, {"m1": FastKey("other")})
    with pytest.raises(VerificationError):
        is_lost_block(known_epochs(own), own.keys["m1"].public_key, forged, None)

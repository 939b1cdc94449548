"""How long voters wait for a coordinator: what they learn from blocks, and from whom.

Here the busy timeout is 320 ms, so that a command may take 40 ms on average, and 640 ms in all are too much.
"""

from __future__ import annotations

import pytest
from tests.support.ledger_builder import LedgerBuilder

from replication.ordering.pacemaker import BlockTimes, Pacemaker, ReplicaSettings

SETTINGS = ReplicaSettings(idle_timeout_ms=160, busy_timeout_ms=320)

pytestmark = pytest.mark.usefixtures("fast_signatures")


def make(voters: int = 4) -> Pacemaker:
    return Pacemaker(LedgerBuilder(voters).genesis.epoch, SETTINGS, BlockTimes())


@pytest.fixture
def pacemaker() -> Pacemaker:
    return make()


def commit(pacemaker: Pacemaker, coordinator: str, took_ms: int) -> None:
    pacemaker.took(coordinator, took_ms)
    pacemaker.committed()


# --------------------------------------------------------------------------------------------------- what blocks take


@pytest.mark.parametrize(
    ("known_ms", "median_ms"),
    [
        ((), 0),
        ((900,), 0),
        ((900, 5), 5),
        ((900, 800), 800),
        ((900, 5, 5), 5),
        ((5, 900, 800), 800),
        ((900, 800, 5, 5), 5),
    ],
)
def test_the_median_of_the_last_three_coordinators_counts(known_ms: tuple[int, ...], median_ms: int) -> None:
    """One of them may be slow on purpose; those of whom nothing is known count as quick."""
    times = BlockTimes()
    for place, took_ms in enumerate(known_ms):
        times._known_ms[f"m{place}"] = took_ms
    assert times.median_ms(1) == median_ms


def test_who_is_slow_on_purpose_teaches_nobody(pacemaker: Pacemaker) -> None:
    for coordinator in ("m1", "m2"):
        commit(pacemaker, coordinator, 5)
    for _ in range(100):
        commit(pacemaker, "m3", 300)
    assert (pacemaker.patience, pacemaker.bearable_ms, pacemaker.repeat_ms) == (1, 40, 200)


def test_what_blocks_take_is_forgotten_block_by_block() -> None:
    """The next one may be as large as the last large one, and nobody can feign to be quick."""
    times = BlockTimes()
    for coordinator in ("m1", "m2"):
        times.took(coordinator, 1_000)
    seen = []
    for _ in range(40):
        times.took("m2", 100)
        seen.append(times.median_ms(1))
    assert seen[:3] == [937, 878, 823]
    assert seen[-1] == 100


def test_a_cluster_that_is_slow_itself_has_the_time_that_it_needs(pacemaker: Pacemaker) -> None:
    """Nobody was quick enough, until one had enough time: the next one has it at once."""
    given_ms = []
    for coordinator in ("m2", "m3", "m4", "m1", "m2"):
        pacemaker.entered(0, coordinator)
        given_ms.append(pacemaker.busy_timeout_ms)
    assert given_ms == [320, 640, 1280, 2560, 5120]
    for coordinator in ("m2", "m2", "m3", "m3", "m3"):
        commit(pacemaker, coordinator, 3_000)
        assert 5_000 < pacemaker.busy_timeout_ms <= 2 * 3_000
    for _ in range(60):
        commit(pacemaker, "m3", 5)
    assert pacemaker.patience == 1, "it is quick again"


@pytest.mark.parametrize(("voters", "quick"), [(1, 0), (4, 1), (7, 2)])
def test_f_coordinators_in_a_row_may_be_dead_and_all_else_well(voters: int, quick: int) -> None:
    pacemaker = make(voters)
    for view in range(1, 12):
        pacemaker.entered(0, f"m{view % voters + 1}")
        assert pacemaker.patience == min(1 << max(0, view - quick), 64)


def test_after_one_dead_coordinator_patience_is_what_it_was(pacemaker: Pacemaker) -> None:
    commit(pacemaker, "m1", 5)
    pacemaker.entered(0, "m2")
    pacemaker.entered(0, "m3")
    commit(pacemaker, "m3", 5)
    assert pacemaker.patience == 1


# -------------------------------------------------------------------------------------------- who is slow all the time


def serve(pacemaker: Pacemaker, waited_ms: int, most: int = 1_000) -> int:
    """Commands that take so long, until the coordinator is suspected: how many it took."""
    for number in range(most):
        if pacemaker.is_slow:
            return number
        pacemaker.ordered(waited_ms, 0)
    return most


@pytest.mark.parametrize(("waited_ms", "commands"), [(5, 1_000), (40, 1_000), (42, 321), (100, 11), (250, 4)])
def test_what_is_always_slow_adds_up(pacemaker: Pacemaker, waited_ms: int, commands: int) -> None:
    assert serve(pacemaker, waited_ms) == commands


def test_what_is_slow_at_times_is_paid_back(pacemaker: Pacemaker) -> None:
    for _ in range(100):
        pacemaker.ordered(60_000, 0)  # out of reach for a minute
        pacemaker.ordered(60_000, 0)
        assert not pacemaker.is_slow
        assert serve(pacemaker, 5, 20) == 20


def test_a_full_block_may_take_longer(pacemaker: Pacemaker) -> None:
    for _ in range(100):
        pacemaker.ordered(250, 220)
    assert not pacemaker.is_slow


def test_once_two_coordinators_are_no_better_nobody_complains(pacemaker: Pacemaker) -> None:
    """It is the cluster that is slow. That others were waited for in vain says nothing of it."""
    complaints = []
    for coordinator in ("m2", "m3", "m4", "m1"):
        pacemaker.entered(0, coordinator)
        commit(pacemaker, coordinator, 200)
        complaints.append(serve(pacemaker, 200) < 1_000)
    assert complaints == [True, False, False, False]
    for _ in range(60):
        commit(pacemaker, "m1", 5)
    assert pacemaker.bearable_ms == 40, "a cluster that is quick again expects it again"

"""Tests of adaptive timeouts and of the detection of a slow coordinator.

The busy timeout is 320 ms here, so the latency target is 40 ms and the limit on the summed excess delay is 640 ms.
"""

from __future__ import annotations

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.protocol.ordering.pacemaker import BlockTimes, Pacemaker, ReplicaSettings, ViewProgress
from replication.protocol.ordering.silence import Silences

SETTINGS = ReplicaSettings(heartbeat_ms=40, idle_timeout_ms=160, busy_timeout_ms=320)

pytestmark = pytest.mark.usefixtures("fast_signatures")


def make_pacemaker(voters: int = 4) -> Pacemaker:
    pacemaker = Pacemaker(LedgerBuilder(voters).genesis.epoch, SETTINGS, BlockTimes(), Silences(120, 10_240))
    pacemaker.start(0)
    return pacemaker


@pytest.fixture
def pacemaker() -> Pacemaker:
    return make_pacemaker()


def commit(pacemaker: Pacemaker, coordinator: str, took_ms: int) -> None:
    pacemaker.record_latency(coordinator, took_ms)
    pacemaker.record_commit()


# -------------------------------------------------------------------------------------------------- adaptive timeouts


@pytest.mark.parametrize(
    ("latencies_ms", "median_ms"),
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
def test_median_block_latency_is_taken_over_last_three_coordinators(
    latencies_ms: tuple[int, ...], median_ms: int
) -> None:
    """One coordinator may be deliberately slow. Unknown coordinators count as fast."""
    times = BlockTimes()
    for index, took_ms in enumerate(latencies_ms):
        times._latencies_ms[f"m{index}"] = took_ms
    assert times.median_ms(1) == median_ms


def test_pacemaker_does_not_raise_timeouts_for_a_single_slow_coordinator(pacemaker: Pacemaker) -> None:
    for coordinator in ("m1", "m2"):
        commit(pacemaker, coordinator, 5)
    for _ in range(100):
        commit(pacemaker, "m3", 300)
    assert (pacemaker.timeout_scale, pacemaker.latency_target_ms, pacemaker.repeat_ms) == (1, 40, 200)


def test_block_latency_estimate_falls_only_gradually_after_fast_blocks() -> None:
    """The next block may be as large as the last large block, and a coordinator cannot fake being fast."""
    times = BlockTimes()
    for coordinator in ("m1", "m2"):
        times.record_latency(coordinator, 1_000)
    medians = []
    for _ in range(40):
        times.record_latency("m2", 100)
        medians.append(times.median_ms(1))
    assert medians[:3] == [937, 878, 823]
    assert medians[-1] == 100


def test_pacemaker_in_slow_cluster_raises_timeouts_until_blocks_commit(pacemaker: Pacemaker) -> None:
    """Once one coordinator has had enough time to commit, the next coordinator gets that time from the start."""
    given_ms = []
    for coordinator in ("m2", "m3", "m4", "m1", "m2"):
        pacemaker.enter_view(0, coordinator)
        given_ms.append(pacemaker.busy_timeout_ms)
    assert given_ms == [320, 640, 1280, 2560, 5120]
    for coordinator in ("m2", "m2", "m3", "m3", "m3"):
        commit(pacemaker, coordinator, 3_000)
        assert 5_000 < pacemaker.busy_timeout_ms <= 2 * 3_000
    for _ in range(60):
        commit(pacemaker, "m3", 5)
    assert pacemaker.timeout_scale == 1, "the timeouts shrink when the cluster is fast again"


@pytest.mark.parametrize(("voters", "max_faulty"), [(1, 0), (4, 1), (7, 2)])
def test_pacemaker_doubles_timeouts_only_after_f_failed_views(voters: int, max_faulty: int) -> None:
    pacemaker = make_pacemaker(voters)
    for view in range(1, 12):
        pacemaker.enter_view(0, f"m{view % voters + 1}")
        assert pacemaker.timeout_scale == min(1 << max(0, view - max_faulty), 64)


def test_pacemaker_resets_timeouts_after_a_commit_in_the_new_view(pacemaker: Pacemaker) -> None:
    commit(pacemaker, "m1", 5)
    pacemaker.enter_view(0, "m2")
    pacemaker.enter_view(0, "m3")
    commit(pacemaker, "m3", 5)
    assert pacemaker.timeout_scale == 1


def test_latencies_decay_with_time_quickly_to_the_newest_and_slowly_below_it(pacemaker: Pacemaker) -> None:
    """A quiet cluster forgets trouble, and so does one whose coordinator is slow on purpose."""
    for coordinator in ("m1", "m2", "m3"):
        pacemaker._times.record_latency(coordinator, 8_000)
    pacemaker._times.record_latency("m3", 1_600)
    pacemaker.decay(60_000)
    assert 8 < pacemaker.timeout_scale <= 10
    for minute in range(2, 21):
        pacemaker._times.record_latency("m3", pacemaker.busy_timeout_ms - 1)
        pacemaker.decay(60_000 * minute)
    assert pacemaker.timeout_scale == 1


def test_latencies_do_not_decay_in_a_cluster_that_has_always_been_slow(pacemaker: Pacemaker) -> None:
    for view in range(3):
        pacemaker.start_block(view, 0)
        pacemaker.measure_block(view, 200, None, 1)
        pacemaker.record_commit()
    pacemaker.decay(86_400_000)
    assert (pacemaker.idle_timeout_ms, pacemaker.last_block_ms, pacemaker.gone_ms("m2")) == (600, 200, 120 + 200)


def test_nothing_decays_between_a_view_change_and_the_next_commit(pacemaker: Pacemaker) -> None:
    """Otherwise the deadlines might never outgrow the delays of a slow network."""
    for coordinator in ("m2", "m3", "m4"):
        pacemaker.enter_view(0, coordinator)
    for now_ms in (1_000, *range(1_040, 61_000, 40)):
        pacemaker.record_contact("m4", now_ms, is_coordinator=True)
        pacemaker.decay(now_ms)
    assert (pacemaker.timeout_scale, pacemaker.gone_ms("m4")) == (4, 61_000 + 240)


# ------------------------------------------------------------------------------------------------ silent coordinators


def suspected_ms(pacemaker: Pacemaker) -> int:
    """Return when a follower with nothing pending suspects m2, the coordinator of view 1."""
    return min(pacemaker.suspicion_deadlines(ViewProgress(1, False, False, True, True, False, 0, None, None)))[0]


def pause(pacemaker: Pacemaker, voter: str, pause_ms: int, times: int) -> int:
    """Let a voter send messages with long pauses, and return how long it may then be silent."""
    for now_ms in range(pause_ms, pause_ms * times + 1, pause_ms):
        pacemaker.record_contact(voter, now_ms, is_coordinator=True)
    return pacemaker.gone_ms(voter) - pause_ms * times


def test_silence_deadline_outgrows_repeated_pauses_but_not_one_long_absence(pacemaker: Pacemaker) -> None:
    assert pause(pacemaker, "m2", 3_600_000, 1) == 40 + 2 * 120
    assert 3_000 < pause(make_pacemaker(), "m2", 3_000, 6) <= 6_000
    assert pause(make_pacemaker(), "m2", 60_000, 20) == 40 + 10_240


def test_silence_deadline_of_a_correct_voter_follows_f_plus_one_voters_and_no_fewer() -> None:
    pacemaker = make_pacemaker(7)
    before_ms = pacemaker.gone_ms("m7")
    for faulty in ("m2", "m3"):
        pause(pacemaker, faulty, 3_000, 6)
    assert pacemaker.gone_ms("m7") == before_ms
    pause(pacemaker, "m4", 3_000, 6)
    assert pacemaker.gone_ms("m7") > 3_000


def test_coordinator_gains_no_time_by_pausing_before_its_turn(pacemaker: Pacemaker) -> None:
    pause(pacemaker, "m2", 3_000, 6)
    pacemaker.enter_view(18_000, "m2")
    assert suspected_ms(pacemaker) == 18_000 + SETTINGS.idle_timeout_ms


def test_coordinator_that_is_already_silent_gets_one_heartbeat_interval(pacemaker: Pacemaker) -> None:
    pacemaker.enter_view(18_000, "m2")
    assert suspected_ms(pacemaker) == 18_000 + SETTINGS.heartbeat_ms
    pacemaker.record_contact("m2", 18_010, is_coordinator=True)
    assert suspected_ms(pacemaker) == 18_000 + SETTINGS.idle_timeout_ms


# -------------------------------------------------------------------------------------------------- slow coordinators


def commands_until_suspected(pacemaker: Pacemaker, waited_ms: int, limit: int = 1_000) -> int:
    """Record commands with a latency of `waited_ms`, and return how many it takes to flag the coordinator as slow."""
    for number in range(limit):
        if pacemaker.is_slow:
            return number
        pacemaker.record_delay(waited_ms, 0)
    return limit


@pytest.mark.parametrize(("waited_ms", "commands"), [(5, 1_000), (40, 1_000), (42, 321), (100, 11), (250, 4)])
def test_pacemaker_flags_coordinator_that_consistently_delays_commands(
    pacemaker: Pacemaker, waited_ms: int, commands: int
) -> None:
    assert commands_until_suspected(pacemaker, waited_ms) == commands


def test_pacemaker_does_not_flag_coordinator_for_occasional_delays(pacemaker: Pacemaker) -> None:
    for _ in range(100):
        pacemaker.record_delay(60_000, 0)  # The coordinator is unreachable for a minute.
        pacemaker.record_delay(60_000, 0)
        assert not pacemaker.is_slow
        assert commands_until_suspected(pacemaker, 5, 20) == 20


def test_pacemaker_tolerates_higher_latency_when_blocks_are_full(pacemaker: Pacemaker) -> None:
    for _ in range(100):
        pacemaker.record_delay(250, 220)
    assert not pacemaker.is_slow


def test_pacemaker_tolerates_higher_latency_after_two_coordinators_are_equally_slow(pacemaker: Pacemaker) -> None:
    """The cluster itself is slow. Coordinators that committed nothing do not count as evidence of that."""
    complaints = []
    for coordinator in ("m2", "m3", "m4", "m1"):
        pacemaker.enter_view(0, coordinator)
        commit(pacemaker, coordinator, 200)
        complaints.append(commands_until_suspected(pacemaker, 200) < 1_000)
    assert complaints == [True, False, False, False]
    for _ in range(60):
        commit(pacemaker, "m1", 5)
    assert pacemaker.latency_target_ms == 40, "the latency target shrinks when the cluster is fast again"

"""The pacemaker, which decides when to suspect the coordinator and when to change views (PROTOCOL.md §5, §7).

A *view* is one voter's turn as coordinator. A replica cannot tell a failed coordinator from a slow one, so it relies on
timers. This module has those timers and counts the complaints, and `replica` sends the messages.

View changes follow PBFT and Jolteon. One replica's suspicion has no effect. Suspicions or timeouts from f + 1 replicas
include at least one from a correct replica, and make every replica time out of the view. Timeouts from a commit quorum
end the view.

Timeouts adapt to the measured commit latency (`BlockTimes`), so that a cluster with a slow network or slow disks still
makes progress. Until there are enough measurements, the timeouts double with every view, so that replicas in different
views eventually overlap. They do not double for the first f views after a commit, because f coordinators in a row may
be faulty in an otherwise healthy cluster.

A coordinator that sends nothing at all is not slow but gone, and `silence` gives it a deadline that does not back off.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from replication._util.grouping import group_by_key
from replication.protocol.ordering.heartbeats import rotation_beats
from replication.protocol.ordering.messages import TimeoutMessage
from replication.protocol.ordering.silence import Silences
from replication.protocol.schema.blocks import Suspect
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import Signed

REFUTED_HALF_LIFE_MS: Final = 10_000
"""The time after which a commit latency has halved, as long as it exceeds the newest measurement."""

STALE_HALF_LIFE_MS: Final = 300_000
"""The time after which a commit latency has halved even without a faster block, as long as it extends the timeouts."""


@dataclass(frozen=True)
class ReplicaSettings:
    """The base timing of the ordering protocol, which applies on a fast network with fast disks."""

    repeat_ms: int = 200
    """The time after which an unanswered message is resent, in milliseconds."""
    heartbeat_ms: int = 200
    """The interval between the coordinator's heartbeats, in milliseconds. It should be a quarter of the idle timeout.
    """
    idle_timeout_ms: int = 800
    """The time without a valid message from the coordinator after which a replica suspects it, in milliseconds."""
    busy_timeout_ms: int = 1_600
    """The time that a pending command may stay uncommitted, in milliseconds. It is broadcast after half of this time.
    """
    max_backoff: int = 6
    """The maximum number of times that the timeouts can double."""


class ViewProgress(NamedTuple):
    """The state of the current view, which the pacemaker uses to detect a failed coordinator."""

    view: int
    is_coordinator: bool
    is_coordinator_faulty: bool
    """Whether the audit log contains an equivocation proof against the coordinator."""
    is_open: bool
    """Whether the replica knows the view's *floor*, which protects the blocks that earlier views may have committed."""
    is_recorded: bool
    """Whether a committed block has recorded the coordinator of the view."""
    has_block: bool
    """Whether the replica is voting on a block."""
    round_began_ms: int
    """The time of the last commit or view change."""
    oldest_command_ms: int | None
    """The start of the oldest *censorship timer*, which measures how long a command has waited for a block, or None."""
    next_deadline_ms: int | None
    """The block time after which a block is due even without commands, or None if there is no such deadline."""


class BlockTimes:
    """Recent commit latencies by coordinator, which are used to adapt the timeouts (§7).

    The replica creates one instance, and passes it to the `Pacemaker` of each epoch, which updates and reads it. The
    statistics cover the last 2f + 1 distinct coordinators.

    The median lies between the latencies of two correct coordinators, so a deliberately slow coordinator cannot raise
    it. A coordinator that committed nothing counts with the timeout that it was given, and an unknown coordinator
    counts as 0.
    """

    def __init__(self) -> None:
        self._latencies_ms: dict[str, float] = {}
        """The commit latency of each coordinator, with the most recent coordinator last."""
        self._unproductive: set[str] = set()
        """The coordinators that committed no block in their last view."""
        self._newest_ms = 0.0
        """The newest commit latency, under any coordinator."""
        self.last_block_ms = 0
        """The time from proposal to commit of the last measured block."""
        self.fastest_block_ms: int | None = None
        """The shortest such time, which shows what the network and the disks need when nothing goes wrong."""

    def median_ms(self, max_faulty: int, *, measured_only: bool = False) -> int:
        """Return the median latency. With `measured_only`, coordinators that have committed nothing count as 0."""
        last = list(self._latencies_ms.items())[-2 * max_faulty - 1 :]
        longest = sorted(
            (0 if measured_only and voter in self._unproductive else latency_ms for voter, latency_ms in last),
            reverse=True,
        )
        return int(longest[max_faulty]) if len(longest) > max_faulty else 0

    def begin_view(self, coordinator: str, given_ms: int) -> None:
        """Record a provisional commit latency for a new coordinator.

        The coordinator's timeout, `given_ms`, stands in for its latency until it commits a block.
        """
        self._remember(coordinator, given_ms)
        self._unproductive.add(coordinator)

    def record_latency(self, coordinator: str, took_ms: float) -> None:
        """Record that a command took `took_ms` to commit under `coordinator`.

        A coordinator cannot fake speed, so the latencies of all coordinators fall toward a lower measurement. A value
        that was only a timeout falls immediately. A measured value falls by a sixteenth, because the next block may be
        larger again.
        """
        self._newest_ms = took_ms
        if coordinator not in self._unproductive:
            took_ms = max(took_ms, 15 * self._latencies_ms.get(coordinator, 0) // 16)
        for other, latency_ms in self._latencies_ms.items():
            kept_ms = 0 if other in self._unproductive else 15 * latency_ms // 16
            self._latencies_ms[other] = max(min(latency_ms, took_ms), kept_ms)
        self._remember(coordinator, took_ms)
        self._unproductive.discard(coordinator)

    def usual_ms(self, least_ms: int) -> int:
        """Return the latency of a command at the pace of the fastest block, but at least `least_ms`."""
        return max(least_ms, 3 * (self.fastest_block_ms or 0))

    def decay(self, elapsed_ms: int, harmless_ms: int) -> None:
        """Let the latencies fall with time, so that trouble is forgotten however few blocks follow it.

        They fall quickly to the newest measurement. Below that, they fall slowly, so that neither a quiet cluster nor a
        deliberately slow coordinator preserves them. They stop at `harmless_ms`, or at the latency of the fastest block
        on a network that has always been slow.
        """
        usual_ms = self.usual_ms(harmless_ms)
        for least_ms, half_life_ms in ((self._newest_ms, REFUTED_HALF_LIFE_MS), (usual_ms, STALE_HALF_LIFE_MS)):
            for voter, latency_ms in self._latencies_ms.items():
                decayed_ms = latency_ms * 0.5 ** (elapsed_ms / half_life_ms)
                self._latencies_ms[voter] = max(decayed_ms, min(latency_ms, least_ms))

    def _remember(self, coordinator: str, time_ms: float) -> None:
        self._latencies_ms.pop(coordinator, None)  # Reinserting moves the coordinator to the end.
        self._latencies_ms[coordinator] = time_ms


class Pacemaker:
    """The timers of the current view, and the SUSPECT and TIMEOUT statements collected in one epoch.

    The replica creates one pacemaker for each epoch, and reports its progress with methods such as `enter_view` and
    `record_commit`. The pacemaker sends nothing itself. The replica changes views in three steps:

    1. It sends SUSPECT when one of the `suspicion_deadlines` has passed.
    2. It passes complaints to `add_suspect` and `add_timeout`, and sends TIMEOUT once `must_time_out` is true.
    3. It enters the next view once `quorum_of_timeouts` returns the messages for a timeout certificate.

    The caller verifies all signatures. `times` and `silences` are shared between epochs.
    """

    def __init__(self, epoch: Epoch, settings: ReplicaSettings, times: BlockTimes, silences: Silences) -> None:
        self._epoch = epoch
        self._settings = settings
        self._times = times
        self._silences = silences
        self._rotation_ms = rotation_beats(epoch.n) * settings.heartbeat_ms
        """The longest time between two heartbeats from a follower."""
        self._decayed_ms = 0
        self.connected_ms = 0
        """The time at which a peer last connected, which means that earlier messages may have been lost."""
        self._suspects: dict[str, tuple[Signed[Suspect], int]] = {}
        self._timeouts: dict[str, TimeoutMessage] = {}
        self._views_since_commit = 0
        self._excess_delay_ms = 0
        self._block_started_ms: dict[int, int] = {}
        """The time at which this replica started to vote on a block for the next height, by view."""
        self._complained_ms = 0
        """The time at which this replica last sent SUSPECT or TIMEOUT."""
        self.last_activity_ms = 0
        """The time of the last valid message from the coordinator of this view."""
        self.entered_ms = 0
        """The time at which this replica entered the view, or started in it."""
        self.distrust_reason = ""
        """The misbehavior that the coordinator of this view was caught at, or an empty string."""
        self.timeout_scale = self._base_timeout_scale
        """The factor by which the base timeouts are multiplied."""

    # Adaptive timeouts (§7).

    @property
    def idle_timeout_ms(self) -> int:
        return int(self._settings.idle_timeout_ms * self.timeout_scale)

    @property
    def busy_timeout_ms(self) -> int:
        return int(self._settings.busy_timeout_ms * self.timeout_scale)

    @property
    def repeat_ms(self) -> int:
        """The time after which an unanswered message is resent, which is about the latency of a block."""
        return max(self._settings.repeat_ms, self._times.median_ms(self._epoch.max_faulty) // 3)

    @property
    def last_block_ms(self) -> int:
        """The time from proposal to commit of the last measured block."""
        return self._times.last_block_ms

    @property
    def latency_target_ms(self) -> int:
        """The highest acceptable average commit latency of a command."""
        measured_ms = self._times.median_ms(self._epoch.max_faulty, measured_only=True)
        return max(self._settings.busy_timeout_ms // 8, 2 * measured_ms)

    @property
    def _base_timeout_scale(self) -> float:
        """The multiplier that adapts the configured timeouts to the measured commit latency.

        It makes the idle timeout equal to the median commit latency, within the allowed range.
        """
        needed = self._times.median_ms(self._epoch.max_faulty) / self._settings.idle_timeout_ms
        return min(max(1.0, needed), 1 << self._settings.max_backoff)

    def start(self, now_ms: int) -> None:
        """Start the timers, at the start of the replica or of the epoch."""
        self.entered_ms = self._decayed_ms = now_ms
        self._silences.watch(self._epoch.ids, now_ms, self._rotation_ms)

    def decay(self, now_ms: int) -> None:
        """Let the latency measurements age, about once a second.

        Nothing decays between a view change and the next commit, because liveness needs the timeouts to grow there.
        """
        if now_ms - self._decayed_ms < 1_000:
            return
        if not self._views_since_commit:
            self._times.decay(now_ms - self._decayed_ms, self._settings.idle_timeout_ms)
            self.timeout_scale = self._base_timeout_scale
        self._decayed_ms = now_ms

    def enter_view(self, now_ms: int, coordinator: str) -> None:
        """Restart the timers for a new view, so that its coordinator gets a full timeout."""
        self._views_since_commit += 1
        # §7: f failed views in a row may be due to f faulty coordinators. One more means that the timeout is too short.
        if self._views_since_commit > self._epoch.max_faulty:
            self.timeout_scale = min(2 * self.timeout_scale, 1 << self._settings.max_backoff)
        self._times.begin_view(coordinator, self.busy_timeout_ms)
        self.last_activity_ms = self.entered_ms = now_ms
        self._excess_delay_ms = 0
        self.distrust_reason = ""

    def start_block(self, view: int, now_ms: int) -> None:
        """Record that this replica has started to vote on a block in `view`."""
        self._block_started_ms[view] = now_ms

    def has_started_block(self, view: int) -> bool:
        """Return whether this replica has voted on a block for the next height in `view`."""
        return view in self._block_started_ms

    def measure_block(self, view: int, now_ms: int, ready_since_ms: int | None, entries: int) -> None:
        """Update the latency statistics with a block that is about to be committed.

        Args:
            view: The view of the commit certificate. `start_block` must have been called for this view.
            now_ms: The current time.
            ready_since_ms: The earliest time at which the coordinator could have ordered a local command in the block,
                or None if the block has no such command.
            entries: The number of audit entries in the block.
        """
        started_ms = self._block_started_ms[view]
        block_ms = now_ms - started_ms
        # This time sets the waits for batches and ballots. The next block need not be held up by lost messages again.
        longest_ms = max(self.last_block_ms, self._times.usual_ms(self._settings.idle_timeout_ms))
        self._times.last_block_ms = min(block_ms, longest_ms) if self.connected_ms > started_ms else block_ms
        if self._times.fastest_block_ms is None or block_ms < self._times.fastest_block_ms:
            self._times.fastest_block_ms = block_ms
        waited_ms = now_ms - max(started_ms if ready_since_ms is None else ready_since_ms, self.entered_ms)
        # A block without local commands can show that the coordinator is slow, but not that it is fast.
        if ready_since_ms is not None or waited_ms > self.latency_target_ms:
            self.record_delay(waited_ms, entries)
        # A command takes up to three block times: the rest of the previous round, the agenda and ballots, and its own
        # block.
        self.record_latency(self._epoch.ids[view % self._epoch.n], max(3 * block_ms, waited_ms))

    def record_latency(self, coordinator: str, took_ms: int) -> None:
        """Record a commit latency sample for `coordinator`.

        The sample is capped at twice `busy_timeout_ms`.
        """
        self._times.record_latency(coordinator, min(took_ms, 2 * self.busy_timeout_ms))

    def record_commit(self) -> None:
        """Reset the timeout backoff after a block is committed, whichever coordinator proposed the block."""
        self._block_started_ms.clear()
        self._views_since_commit = 0
        self.timeout_scale = self._base_timeout_scale

    def record_delay(self, waited_ms: int, entries: int) -> None:
        """Record how long a command waited for its commit, in order to detect a slow coordinator.

        `waited_ms` is the time from the coordinator to the commit. `entries` is the number of audit entries in the
        block.

        The cumulative sum of delays beyond `latency_target_ms` detects a coordinator that is always slow, but never
        slow enough for a timeout (CUSUM: E. S. Page, Biometrika 41, 1954).
        """
        # A full block takes longer, so each entry is allowed one extra millisecond.
        late_ms = min(waited_ms, self._settings.busy_timeout_ms) - entries - self.latency_target_ms
        self._excess_delay_ms = max(0, self._excess_delay_ms + late_ms)

    @property
    def is_slow(self) -> bool:
        """Whether the coordinator of this view is consistently slower than the latency target."""
        return self._excess_delay_ms > 2 * self._settings.busy_timeout_ms

    def record_activity(self, now_ms: int) -> None:
        """Record that a valid message arrived from the coordinator of this view."""
        self.last_activity_ms = now_ms

    def record_contact(self, voter: str, now_ms: int, *, is_coordinator: bool) -> None:
        """Record any message from a voter. It shows that the voter is alive, but not that it does its work."""
        interval_ms = self._settings.heartbeat_ms if is_coordinator else self._rotation_ms
        self._silences.record(voter, now_ms, interval_ms, may_shrink=not self._views_since_commit)

    def gone_ms(self, voter: str) -> int:
        """Return the time after which a voter counts as gone, if it sends nothing more."""
        return self._silences.gone_ms(voter, self._epoch.max_faulty, self._times.fastest_block_ms or 0)

    def distrust(self, reason: str) -> None:
        """Suspect the coordinator of this view immediately, because it has provably misbehaved."""
        self.distrust_reason = self.distrust_reason or reason

    # Suspecting the coordinator (§5).

    def suspicion_deadlines(self, progress: ViewProgress) -> list[tuple[int, str]]:
        """Return every reason to suspect the coordinator, each with the time after which it applies.

        New reasons belong in this method. No timer starts before the view did, so each coordinator gets a full timeout,
        unless it was already silent.
        """
        entered = self.entered_ms
        idle = self.idle_timeout_ms
        busy = self.busy_timeout_ms
        if self.distrust_reason:
            return [(entered, self.distrust_reason)]
        if progress.is_coordinator_faulty:
            return [(entered, "the coordinator is proven faulty")]
        deadlines = []
        # This applies to the coordinator too: if a few replicas have timed out, it may be the only one to notice.
        if progress.has_block:
            started = max(self._block_started_ms[progress.view], entered)
            deadlines.append((started + busy, "a block was not committed in time"))
        if progress.is_coordinator:
            return deadlines
        # §7: a coordinator that always stays just inside the timeouts.
        if self.is_slow:
            deadlines.append((entered, f"commands take more than {self.latency_target_ms} ms on average"))
        deadlines.append((max(self.last_activity_ms, entered) + idle, "no valid message arrived from the coordinator"))
        # §7: this deadline only adds to the others, so a coordinator gains no time by stretching it.
        gone_ms = max(
            self.gone_ms(self._epoch.ids[progress.view % self._epoch.n]), entered + self._settings.heartbeat_ms
        )
        deadlines.append((gone_ms, "no valid message arrived from the coordinator"))
        if not progress.is_open:
            deadlines.append((entered + idle, "the coordinator has not opened its view"))
        # §15: a replica that signed COMMIT in an earlier view signs no head attestation until the next commit.
        elif not progress.has_block and not progress.is_recorded:
            deadlines.append((progress.round_began_ms + busy, "the first block of the view did not arrive in time"))
        # §8: heartbeats and blocks show that the coordinator is alive, but not that it serves every replica.
        if progress.oldest_command_ms is not None:
            deadlines.append((max(progress.oldest_command_ms, entered) + busy, "a command was not ordered in time"))
        if progress.next_deadline_ms is not None:
            # The coordinator's clock may be behind by the maximum clock skew.
            due_ms = max(progress.next_deadline_ms + self._epoch.rules.max_clock_skew_ms, entered) + busy
            deadlines.append((due_ms, "the block for an expired proposal deadline did not arrive in time"))
        return deadlines

    def record_complaint(self, now_ms: int) -> None:
        """Record that this replica has just sent SUSPECT or TIMEOUT."""
        self._complained_ms = now_ms

    @property
    def complaint_due_ms(self) -> int:
        """The time at which this replica should resend its SUSPECT or TIMEOUT."""
        return self._complained_ms + self._settings.repeat_ms

    # The SUSPECT and TIMEOUT statements of all replicas. Only the highest view of each replica is kept.

    def add_suspect(self, suspect: Signed[Suspect], now_ms: int) -> None:
        """Store a new or repeated SUSPECT, unless its signer has suspected a later view."""
        if not self.has_suspected(suspect.signer, suspect.record.view + 1):
            self._suspects[suspect.signer] = (suspect, now_ms)

    def has_timeout(self, signer: str, view: int) -> bool:
        """Return whether a TIMEOUT from `signer` for `view` or a later view is already stored."""
        known = self._timeouts.get(signer)
        return known is not None and known.view >= view

    def add_timeout(self, report: TimeoutMessage) -> None:
        """Store a verified TIMEOUT, unless its signer has already timed out of the same or a later view."""
        if not self.has_timeout(report.timeout.signer, report.view):
            self._timeouts[report.timeout.signer] = report

    def has_suspected(self, voter: str, view: int) -> bool:
        """Return whether `voter` has sent a SUSPECT for `view` or a later view."""
        known = self._suspects.get(voter)
        return known is not None and known[0].record.view >= view

    def must_time_out(self, view: int, now_ms: int) -> bool:
        """Return whether enough replicas have complained about the coordinator to abandon `view` (§5).

        This takes f + 1 replicas that suspect the coordinator, or that have timed out of `view` or a later view.

        Both kinds count together, because a replica sends no SUSPECT after its TIMEOUT. A suspicion expires unless it
        is repeated. Otherwise unrelated delays during a long view would add up.
        """
        since = now_ms - self.idle_timeout_ms
        suspecting = {
            signer
            for signer, (suspect, last_activity_ms) in self._suspects.items()
            if suspect.record.view == view and last_activity_ms >= since
        }
        timed_out = {signer for signer, report in self._timeouts.items() if report.view >= view}
        return len(suspecting | timed_out) > self._epoch.max_faulty

    def quorum_of_timeouts(self, at_least: int) -> list[TimeoutMessage] | None:
        """Return the TIMEOUT messages of the latest view in which a commit quorum has timed out, or None.

        Views below `at_least` are ignored.
        """
        by_view = group_by_key((report.view, report) for report in self._timeouts.values() if report.view >= at_least)
        complete = [view for view, reports in by_view.items() if len(reports) >= self._epoch.quorum]
        return by_view[max(complete)] if complete else None

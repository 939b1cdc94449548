"""The totals of limits, which the ledger sums from the charges in the voters' verdicts (PROTOCOL.md §17.9).

A limit bounds a sum over time, such as 1,000 euros of refunds in 24 hours, and a *charge* is what one call adds to it.
The sums are part of the replicated state, because two concurrent calls must not both get the last of the room.

The ledger reads no policy, so each charge states its limit's window and maximum. A limit with a `per` expression, such
as the customer's ID, has a separate total for each value. A total is a short list of *buckets*, each with an amount and
the block time at which that amount stops counting. The calls of one sixtieth of the window share a bucket, which ends
with the newest of them. A total can therefore be too high for a while, but never too low.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from replication.protocol.ledger import quotas
from replication.protocol.ledger.state import Buckets, State
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.commands import CarriedVerdict, ChargedCall, ChargeRequest, PendingCall

WINDOW_BUCKETS: Final = 60
"""The number of buckets into which a window is divided."""

MAX_BUCKETS: Final = 32_768
"""The number of live buckets of all limits together. One limit can take three quarters of what the others have left."""


class Totals(NamedTuple):
    """A view of the totals of all limits at one time. Amounts are in the units of `Charge.units`.

    Create the view with `of`. The ledger calls `fits` before it accepts a call, and `add` when it applies the call's
    audit entry. `add` itself checks no maximum. The view shares its two tables with the state, so call `add` and
    `lower_times` only on the view of a draft, which is the copy of the state that a block changes.

    Attributes:
        buckets: The buckets of each total, by `Charge.key`.
        counts: The number of a limit's buckets that end in each sixtieth of its window, by `_period`.
    """

    buckets: dict[str, Buckets]
    counts: dict[str, int]
    time_ms: int

    @classmethod
    def of(cls, state: State, now_ms: int = 0) -> Totals:
        """Return the totals of a state at its block time, or at `now_ms` if that is later."""
        return cls(state.buckets, state.bucket_counts, max(state.time_ms, now_ms))

    def live(self, key: str) -> list[tuple[int, int]]:
        """Return the end and the amount of each bucket of a total that still counts, oldest first."""
        return [(end_ms, int(amount)) for end_ms, amount in self.buckets.get(key, ()) if end_ms > self.time_ms]

    def used(self, key: str) -> int:
        """Return the sum of the amounts that still count toward the total with the given `Charge.key`."""
        return sum(amount for _, amount in self.live(key))

    def exceeds(self, charge: Charge) -> bool:
        """Return whether a charge would take its total above the maximum."""
        return self.used(charge.key) + charge.units > charge.max_units

    def has_no_bucket_for(self, charge: Charge) -> bool:
        """Return whether a charge would start a new total, but its limit is full."""
        return not self.live(charge.key) and self.is_full(charge.limit)

    def is_full(self, limit: str) -> bool:
        """Return whether the limit with an ID refuses new values of `per`."""
        return self._share(limit)[1] <= 0

    def fits(self, charges: Iterable[Charge], exceedable: Collection[Charge] = ()) -> bool:
        """Return whether the charges of one call can be added. Those in `exceedable` may exceed their maximum."""
        return not any(
            (self.exceeds(charge) and charge not in exceedable) or self.has_no_bucket_for(charge) for charge in charges
        )

    def add(self, charges: Iterable[Charge]) -> None:
        """Add the charges of one call, once for each total."""
        for charge in {charge.key: charge for charge in sorted(charges, key=lambda charge: charge.units)}.values():
            end_ms = self.time_ms + charge.window_ms
            period = _period(charge.key, end_ms)
            amount = charge.units
            live = self.live(charge.key)
            if live and _period(charge.key, live[-1][0]) != period and self._is_half_full(charge.limit):
                amount += live.pop()[1]
            while live and _period(charge.key, live[-1][0]) == period:
                amount += live.pop()[1]
            is_new = period not in self.counts
            self._store(charge.key, [*live, (end_ms, amount)])
            if is_new:
                self._sweep()

    def lower_times(self) -> None:
        """Treat each call that a wrong clock has dated in the future as a call at the current time (§17.12)."""
        for key in list(self.buckets):
            latest_ms = self.time_ms + int(key.split(" ")[1])  # The second word of a key is the window.
            self._store(key, [(min(end_ms, latest_ms), amount) for end_ms, amount in self.live(key)])

    def _is_half_full(self, limit: str) -> bool:
        """Return whether a limit has used half of the buckets that it may have.

        An existing total then extends its newest bucket instead of adding one, which leaves the remaining buckets to
        new values of `per`.
        """
        taken, room = self._share(limit)
        return taken >= room

    def _share(self, limit: str) -> tuple[int, int]:
        """Return the number of live buckets that a limit has, and the number that it may still add."""
        live = self._live_counts()
        return live[limit], quotas.allowance(("", limit), MAX_BUCKETS, live.__getitem__)

    def _live_counts(self) -> Counter[str]:
        """Return the number of live buckets of each limit. The key "" has the number for all limits together.

        Expired buckets are not counted, because a full limit would otherwise stay full.
        """
        live = Counter[str]()
        for key, count in self.counts.items():
            limit, end_ms = key.split(" ")
            if int(end_ms) > self.time_ms:
                live[""] += count
                live[limit] += count
        return live

    def _sweep(self) -> None:
        """Delete the expired buckets once they are the majority, which takes constant time per bucket on average."""
        if sum(self.counts.values()) > 2 * self._live_counts()[""]:
            for key in [key for key, buckets in self.buckets.items() if buckets[0][0] <= self.time_ms]:
                self._store(key, self.live(key))

    def _store(self, key: str, buckets: list[tuple[int, int]]) -> None:
        changes = Counter(_period(key, end_ms) for end_ms, _ in buckets)
        changes.subtract(_period(key, end_ms) for end_ms, _ in self.buckets.pop(key, ()))
        for period, change in changes.items():
            if count := self.counts.pop(period, 0) + change:
                self.counts[period] = count
        if buckets:
            self.buckets[key] = tuple((end_ms, str(amount)) for end_ms, amount in buckets)


def _period(key: str, end_ms: int) -> str:
    """Return the key in `Totals.counts` for a bucket of a total: the limit's ID, and the bucket's end rounded up."""
    limit, window_ms, _ = key.split(" ")
    width_ms = -(-int(window_ms) // WINDOW_BUCKETS)
    return f"{limit} {-(-end_ms // width_ms) * width_ms}"


def charges_of(verdicts: Mapping[str, CarriedVerdict]) -> tuple[Charge, ...]:
    """Return the distinct charges of submitted verdicts. Admission has checked that f + 1 verdicts have each."""
    return tuple(sorted({charge for verdict in verdicts.values() for charge in verdict.charges}))


def exceedable(call: PendingCall) -> set[Charge]:
    """Return the charges of a pending call that may exceed their limit's maximum if the call is approved.

    The limit must send excess calls to review, and at least half of the verdicts must have warned the approvers of the
    excess. Half of a verdict quorum is at least f + 1 voters. The rule does not use f itself, because f can change
    while the call is in review.
    """
    warnings = Counter(
        charge
        for verdict in call.verdicts.values()
        for charge in {charge for index, charge in enumerate(verdict.charges) if index in verdict.excess}
    )
    return {
        charge for charge, count in warnings.items() if charge.exceeded == "review" and 2 * count >= len(call.verdicts)
    }


def last_charge_ms(state: State, call: ChargeRequest | ChargedCall) -> int:
    """Return the last block time at which the verdicts on a call can be charged."""
    return call.requested_ms + state.epoch.rules.permit_ttl_ms + state.epoch.rules.max_clock_skew_ms


def apply_charged(state: State, call: ChargedCall, sequence: int) -> None:
    """Add a call to the totals of a draft, and remember its audit entry until its verdicts have expired."""
    Totals.of(state).add(call.charges)
    state.charged_calls[call.request] = last_charge_ms(state, call), sequence

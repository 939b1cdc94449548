"""An independent replay of the totals of limits (PROTOCOL.md §17.9).

A limit bounds a sum over time, such as the refunds of one day, and a *charge* is what one tool call adds to it.
`replay` sums the charges again with a `TotalsReplay`, to check that the nodes let no call exceed a limit that it had to
respect.

A charged call's audit entry has no verdicts, so the replay relies on the block's commit quorum for its charges.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from fractions import Fraction
from typing import Any

from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.commands import ChargedCall, PendingCall
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.errors import require


class TotalsReplay:
    """The total of each limit, computed again from the audit log.

    A total consists of *buckets*, each with an amount and the time at which it stops counting. A ledger that runs short
    of buckets counts some amounts for longer. The totals here are therefore a lower bound on the ledger's, and never
    reject a call that a correct ledger accepted.
    """

    def __init__(self) -> None:
        self._time_ms = 0
        self._amounts = defaultdict[str, dict[int, Fraction]](dict)
        """The amounts of each total, by the time at which they stop counting."""
        self._charged: dict[str, int] = {}
        """The time at which the verdicts of each charged request expire."""
        self._sweep_size = 0
        """The number of totals and requests above which `begin_block` next drops the expired ones."""

    def resume(self, saved: dict[str, Any]) -> None:
        """Start from the saved state of a checkpoint."""
        self._time_ms = saved["time_ms"]
        self._charged = {request: last_ms for request, (last_ms, _) in saved["charged_calls"].items()}
        for key, buckets in saved["buckets"].items():
            for end_ms, units in buckets:
                self._add(key, end_ms, Fraction(int(units), 10**18))  # Amounts are saved in units of 1e-18.

    def begin_block(self, time_ms: int, *, is_repair: bool) -> None:
        """Move to the time of the next block. A clock repair revives no amount that expired at a false time."""
        if is_repair or len(self._amounts) + len(self._charged) > self._sweep_size:
            self._charged = {key: end for key, end in self._charged.items() if end >= self._time_ms and not is_repair}
            earlier = self._amounts
            self._amounts = defaultdict(dict)
            for key, amounts in earlier.items():
                for end_ms, amount in amounts.items():
                    self._add(
                        key, min(end_ms, time_ms + _window_ms(key)), amount if end_ms > self._time_ms else Fraction()
                    )
            self._sweep_size = 2 * (len(self._amounts) + len(self._charged))
        self._time_ms = time_ms

    def charge(self, call: ChargedCall, rules: ClusterRules) -> None:
        """Check that a charged call is new, recent and within its limits, and count it."""
        last_ms = call.requested_ms + rules.permit_ttl_ms + rules.max_clock_skew_ms
        require(self._time_ms <= last_ms, "the verdicts of the charged call had expired")
        require(self._charged.get(call.request, 0) < self._time_ms, "the call was charged before")
        self._charged[call.request] = last_ms
        self._count(call.charges, ())

    def approve(self, call: PendingCall) -> None:
        """Check that an approved call exceeds only the limits of which its approvers were warned, and count it."""
        # `excess` points to the charges that a voter saw exceed their limit. The approvers count as warned if at least
        # half of the verdicts say so, and the limit lets approvers exceed it.
        warnings = Counter[Charge]()
        for verdict in call.verdicts.values():
            warnings.update({verdict.charges[index] for index in verdict.excess if index < len(verdict.charges)})
        warned = [item for item in warnings if item.exceeded == "review" and 2 * warnings[item] >= len(call.verdicts)]
        self._count({charge for verdict in call.verdicts.values() for charge in verdict.charges}, warned)

    def _count(self, charges: Collection[Charge], warned: Iterable[Charge]) -> None:
        """Add a call's charges to their totals, and check the limit of each charge that is not in `warned`."""
        for key in {charge.key for charge in charges}:
            live = {end: amount for end, amount in self._amounts[key].items() if end > self._time_ms}
            end_ms = self._time_ms + _window_ms(key)
            # As in the ledger, the calls within one sixtieth of the window share a bucket, which ends with the newest
            # call. If the voters state different amounts for this call, the largest counts.
            step_ms = (_window_ms(key) + 59) // 60
            shared = [live.pop(end) for end in list(live) if (end - 1) // step_ms == (end_ms - 1) // step_ms]
            self._amounts[key] = live
            self._add(key, end_ms, sum(shared, max(Fraction(item.amount) for item in charges if item.key == key)))
        for charge in set(charges).difference(warned):
            require(sum(self._amounts[charge.key].values()) <= Fraction(charge.max), "the call exceeds a limit")

    def _add(self, key: str, end_ms: int, amount: Fraction) -> None:
        if amount:
            self._amounts[key][end_ms] = self._amounts[key].get(end_ms, 0) + amount


def _window_ms(key: str) -> int:
    """Return the window in a `Charge.key`, which has the form "LIMIT WINDOW_MS PER"."""
    return int(key.split(" ")[1])

"""Applies the limits of one voter's policy files to its verdicts (PROTOCOL.md §17.9).

A limit bounds a count or a sum of calls, such as 1,000 euros of refunds in 24 hours. With the key `per`, it applies
separately to each value of an expression, such as each customer. A policy judges one call at a time and knows no
totals, so the node applies the limits to the policy's result afterward.

The voter states the call's *charge*, which is what the call adds to a limit. It also reads the totals in the *ledger*,
the state that all nodes replicate, to deny a call that does not fit or to warn the approvers. Safety does not depend on
those totals being current, because the ledger checks them again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from functools import lru_cache
from heapq import nlargest
from typing import Final

from msgspec import structs

from replication._util.grouping import group_by_key
from replication._util.limits import truncate_text
from replication._util.search import Search
from replication.api.messages.health import LedgerRefusal
from replication.api.messages.tool_calls.permits import MAX_LISTED_VALUES, LimitUsage
from replication.policy.checks.explanations import reason_for
from replication.policy.checks.findings import Finding
from replication.policy.checks.labels import restricts
from replication.policy.file.format import LIMIT
from replication.policy.file.limits import AmountError, CallValues, Limit, LimitError, compile_limits
from replication.policy.file.loading import PolicySet
from replication.policy.result import Answer, Diagnostic, Evaluation
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.tool_calls.totals import MAX_BUCKETS, Totals
from replication.protocol.schema.call_masks import keyed_digest
from replication.protocol.schema.tool_calls.charges import (
    MAX_CHARGES,
    Charge,
    format_amount,
    unknown_value,
    value_digest,
)
from replication.protocol.schema.tool_calls.permits import PermitRequest

MAX_CACHED_CALLS: Final = 4096

_FULL: Final = "has too many values of per to count another"
"""The end of the message for a limit that cannot keep a total for one more value, such as another customer."""


class Limits:
    """The limits of a voter's policy files: bounds on a count or a sum of tool calls.

    `PermitPipeline` creates an instance, calls `apply` on each evaluation just before it signs, and calls `configure`
    after a reload. `usage` and `refusals` are reports for operators. The ledger keeps the totals, so callers pass them
    in.

    Args:
        policy_set: The policy files, or None for another kind of policy.

    Raises:
        PolicyError: An expression of a limit is invalid.
    """

    def __init__(self, policy_set: PolicySet | None) -> None:
        self._values: dict[str, str] = {}
        """The masked values of `per` that this voter knows, by digest. The ledger has only the digests."""
        self._names: dict[str, str] = {}
        """The name that the ledger has for each total of a password, by the plain digest that it must not have."""
        self.configure(policy_set)

    def configure(self, policy_set: PolicySet | None) -> None:
        """Switch to other policy files."""
        self._set = policy_set or PolicySet(())
        self.limits = [limit for file in self._set.files for limit in compile_limits(file)]
        self._covering = lru_cache(MAX_CACHED_CALLS)(self._find_covering)

    def _find_covering(self, account: str, tool: str) -> list[Limit]:
        file = self._set.select(account)
        return [limit for limit in self.limits if limit.file is file and restricts(limit.tools, tool)]

    @property
    def enforced(self) -> list[Limit]:
        """The limits that are not in shadow mode."""
        return [limit for limit in self.limits if not limit.file.content.is_shadow]

    def charges(self, request: PermitRequest, totals: Totals) -> list[tuple[Limit, Charge]]:
        """Return each limit that covers a call with the call's charge, or raise `AmountError`."""
        covering = self._covering(request.account, request.tool)
        if len(covering) > MAX_CHARGES:
            raise LimitError(f"{len(covering)} limits cover the tool, but at most {MAX_CHARGES} can")
        # Forget the values that no longer have a total, so that the table stays bounded.
        if len(self._values) >= 2 * MAX_BUCKETS:
            live = (_per_of(key) for key in totals.buckets if totals.used(key))
            self._values = {per: self._values[per] for per in live if per in self._values}
            self._names = {digest: per for digest, per in self._names.items() if per in self._values}
        values = CallValues(request)
        charges = []
        for limit in covering:
            charge, per_value = limit.charge(values)
            if per_value.is_guessable or charge.per in self._names:
                charge = self._renamed(charge, request.keys.totals if per_value.is_guessable else "", totals)
            self._values[charge.per] = per_value.shown
            charges.append((limit, charge))
        return charges

    def _renamed(self, charge: Charge, key: str, totals: Totals) -> Charge:
        """Name a password's total by a sidecar's key. If the value has a total under another name, join that one.

        The other name comes from another sidecar, or from a call in which the same value is no password.
        """
        own = keyed_digest(key, charge.per) if key else charge.per
        names = own, self._names.get(charge.per, own), charge.per if totals.used(charge.key) else own
        candidates = (structs.replace(charge, per=name) for name in names)
        chosen = max(candidates, key=lambda item: (totals.used(item.key), item.per))
        self._names[charge.per] = chosen.per
        return chosen

    def apply(
        self, request: PermitRequest, evaluation: Evaluation, totals: Totals, *, is_charged: bool = False
    ) -> Evaluation:
        """Add a call's charges to the policy's evaluation, and return the new evaluation.

        If the call exceeds a limit, the answer becomes deny or review, as that limit specifies.

        Args:
            request: The call.
            evaluation: The policy's evaluation.
            totals: The current totals.
            is_charged: Whether the totals include this request already, because it was sent again.
        """
        if not self._covering(request.account, request.tool) or evaluation.answer not in (Answer.ALLOW, Answer.REVIEW):
            return evaluation
        try:
            charges = self.charges(request, totals)
        except AmountError as error:
            # Only a `LimitError` may be a mistake in the policy file, about which the operator must learn.
            diagnostics = (Diagnostic(None, str(error), summary=str(error)),) if isinstance(error, LimitError) else ()
            return Evaluation(Answer.INVALID, str(error), diagnostics=diagnostics)
        # All limits of a call come from one file. In shadow mode, the call adds nothing to the ledger's totals.
        if charges and not charges[0][0].file.content.is_shadow:
            evaluation = replace(evaluation, charges=tuple(charge for _, charge in charges))
        # The objection of each limit that the call does not fit, by the limit's position in `charges`.
        excess = {index: found for index, pair in enumerate(charges) if (found := _objection(*pair, totals))}
        if is_charged or not excess:
            return evaluation
        findings = [*sorted(excess.values(), key=lambda finding: not finding.deny), *evaluation.findings]
        return replace(
            evaluation,
            answer=Answer.DENY if findings[0].deny else Answer.REVIEW,
            reason=reason_for(findings),
            findings=tuple(findings),
            deny_cache_seconds=0,
            excess=tuple(excess),
        )

    def values_of(self, charges: Iterable[Charge]) -> list[tuple[Charge, str]]:
        """Return those charges that have a known value of `per`, each with that value."""
        return [(charge, self._values[charge.per]) for charge in charges if charge.per and charge.per in self._values]

    def recall(self, values: dict[str, str]) -> None:
        """Add the values of `per` from before a restart, by digest."""
        self._values = values | self._values

    def usage(self, totals: Totals, words: str = "", digests: Collection[str] = ()) -> Iterator[LimitUsage]:
        """Yield how much of each enforced limit is used.

        A limit with `per` yields one item for each of its most used values, in descending order of use, or else one
        item without a value. `words` is a search among the values, whose exact matches come first. `digests` selects
        values instead.
        """
        search = Search.parse(words)
        keys = group_by_key((key.partition(" ")[0], key) for key in totals.buckets)
        for limit in self.enforced:
            typed = {value_digest(limit.id, text): text for text in (search.text, *search.text.split()) if text}
            values = self._values | typed
            wanted = {_per_of(key): key for key in keys.get(limit.id, ())}
            if limit.per is not None and digests:
                wanted = {per: wanted[per] for per in digests if per in wanted}
            elif limit.per is not None and search:
                about = "\n".join((limit.description, *limit.agents))
                named = ((per, values.get(per) or unknown_value(per)) for per in wanted)
                wanted = {per: wanted[per] for per, value in named if search.matches((about, value))}
            live = ((per in typed, used, per) for per, key in wanted.items() if (used := totals.used(key)))
            for _, used, per in nlargest(len(digests) or MAX_LISTED_VALUES, live) or [(False, 0, "")]:
                yield LimitUsage(
                    id=limit.id,
                    name=limit.name,
                    description=limit.description,
                    agents=limit.agents,
                    exceeded=limit.settings.exceeded,
                    max=format_amount(limit.max),
                    used=format_amount(used),
                    left=format_amount(max(limit.max - used, 0)),
                    per=limit.settings.per or "",
                    value_digest=per,
                    value=values.get(per, unknown_value(per)),
                )

    def refusals(self, totals: Totals) -> Iterator[LedgerRefusal]:
        """Yield the limits that refuse new values of `per`."""
        for limit in self.enforced:
            if totals.is_full(limit.id):
                operation = truncate_text(f"calls with a new value under the limit {limit.name}")
                yield LedgerRefusal(operation, Reason.NOT_WITHIN_LIMIT, f"the limit {_FULL}")


def _per_of(key: str) -> str:
    """Return the digest of `per` in a `Charge.key`."""
    return key.rpartition(" ")[2]


def _objection(limit: Limit, charge: Charge, totals: Totals) -> Finding | None:
    """Return the finding that says why a charge does not fit and when it will, or None if it fits."""
    amount = "" if limit.sum is None else charge.amount
    if totals.has_no_bucket_for(charge):
        return Finding(LIMIT, f'"{limit.description}" {_FULL}', True, amount)
    if not totals.exceeds(charge):
        return None
    # Earlier charges leave the window one after another. Find the time at which enough of them have left.
    outlook = "its amount alone is above the maximum"
    overshoot = totals.used(charge.key) + charge.units - charge.max_units
    for end_ms, expiring in totals.live(charge.key):
        overshoot -= expiring
        if overshoot <= 0:
            outlook = (
                f"there is room for it at {datetime.fromtimestamp((end_ms + 999) // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
            )
            break
    return Finding(LIMIT, f'the call exceeds "{limit.description}", and {outlook}', charge.exceeded == "deny", amount)

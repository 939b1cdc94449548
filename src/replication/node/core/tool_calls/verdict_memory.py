"""This voter's recent verdicts, from which it derives its votes on pending calls (PROTOCOL.md §17.9).

A tool call that needs a review becomes a proposal, called a *pending call*. By then this voter has usually judged the
call, and its vote should agree with that verdict. `PermitPipeline` therefore records each verdict here, and
`Judge` looks it up with `own_verdict`.

The memory is a bounded cache. Usually the voter can also find its verdict in the proposal, which carries the verdicts
that the enforcement point received. The cache matters when it cannot: a proposal never carries a denial, a verdict may
have arrived too late, and a faulty proposer may have left it out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from replication.protocol.ledger.state import OpenProposal, State
from replication.protocol.schema.call_masks import has_masks
from replication.protocol.schema.tool_calls.commands import PendingCall
from replication.protocol.schema.tool_calls.permits import RESERVED_TOOL, PermitRequest, PermitVerdict, VerdictValue

MAX_VERDICTS: Final = 16_384
"""The number of remembered verdicts at which older ones are evicted. They take about 7 MB."""

STRICTNESS: Final = {VerdictValue.ALLOW: 0, VerdictValue.LIMITED: 1, VerdictValue.REVIEW: 2, VerdictValue.DENY: 3}
"""The rank of each verdict that can become a vote. Of several verdicts on one request, the strictest counts."""


def voting_value(value: str, shadow: str | None) -> VerdictValue:
    """Return the value from which a voter derives its vote on a pending call.

    An `allow` that the voter signed only because of shadow mode counts as `review`, so it never becomes an approval.
    """
    return VerdictValue(value) if shadow in (None, VerdictValue.ALLOW) else VerdictValue.REVIEW


def is_repeatable(request: PermitRequest) -> bool:
    """Return whether the policy can evaluate a pending call again from its proposal alone.

    The proposal lacks the transcript and the values of masked secrets, which the first evaluation may have used.
    A stored log can have requests for network connections, under the name `RESERVED_TOOL`. If such a request is still
    in review, the policy must not see it, because it would mistake the connection for a tool call.
    """
    is_masked = any(has_masks(bytes(raw)) for raw in (request.arguments, request.context, request.request))
    return request.tool != RESERVED_TOOL and not is_masked and not request.transcript


class VerdictMemory:
    """The verdicts that this voter has signed recently, by the digest of the permit request.

    Args:
        on_awaited: A function that receives a proposal's digest from `awaited` when the verdict arrives.

    Attributes:
        awaited: The digests of the open proposals for which this voter has no verdict yet, by request digest.
    """

    def __init__(self, on_awaited: Callable[[str], None]) -> None:
        self.awaited: dict[str, str] = {}
        self._on_awaited = on_awaited
        self._verdicts: dict[str, tuple[VerdictValue, str, str, str, tuple[int, ...]]] = {}
        """The value, reason, enforcement point, account and grants of each verdict, oldest first."""

    def record(self, request: PermitRequest, verdict: PermitVerdict) -> None:
        """Remember a verdict that this voter is signing. An `error` verdict is ignored, because it judges nothing."""
        digest = verdict.request
        value = verdict.value if verdict.shadow is None else voting_value(verdict.value, verdict.shadow)
        earlier = self._verdicts.get(digest)
        if value not in STRICTNESS or (earlier is not None and STRICTNESS[earlier[0]] >= STRICTNESS[value]):
            return
        if len(self._verdicts) >= MAX_VERDICTS:
            self._evict()
        self._verdicts[digest] = value, verdict.reason, request.enforcer, request.account, verdict.grants
        if digest in self.awaited:
            self._on_awaited(self.awaited.pop(digest))

    def get(self, request: str) -> tuple[VerdictValue, str] | None:
        """Return the verdict and its reason for a request digest, or None if no verdict is remembered."""
        remembered = self._verdicts.get(request)
        return None if remembered is None else remembered[:2]

    def grants(self, request: str) -> tuple[int, ...]:
        """Return the proposal numbers of the grants on which the remembered verdict rests."""
        remembered = self._verdicts.get(request)
        return () if remembered is None else remembered[-1]

    def own_verdict(
        self, state: State, voter: str, item: OpenProposal, call: PendingCall
    ) -> tuple[VerdictValue, str] | None:
        """Return this voter's strictest known verdict on a pending call, with its reason."""
        verdicts = [self.get(item.proposal.request_id)]
        grants = self.grants(item.proposal.request_id)
        carried = call.verdicts.get(voter)
        # A verdict under a key that has since been replaced may come from the thief of that key.
        if carried is not None and item.epoch >= state.keys_since.get(voter, 0):
            verdicts.append((voting_value(carried.value, carried.shadow), carried.reason))
            grants += carried.grants
        # §17.13: a vote cannot be taken back, so it may rely only on grants whose end would cancel the call.
        if not call.grants.issuperset(grants):
            verdicts.append((VerdictValue.REVIEW, "too few voters applied a grant"))
        return max(filter(None, verdicts), key=lambda verdict: STRICTNESS[verdict[0]], default=None)

    def _evict(self) -> None:
        """Keep at most half of the verdicts: the newest, within a share for each enforcement point and each account.

        An account has a separate share for `allow` verdicts, so that its harmless calls do not displace its denials.
        """
        by_enforcer: Counter[str] = Counter()
        by_account: Counter[tuple[str, str, bool]] = Counter()
        kept = []
        for digest, remembered in reversed(self._verdicts.items()):
            value, _, enforcer, account, _ = remembered
            share = enforcer, account, value.shown is VerdictValue.ALLOW
            if by_account[share] < MAX_VERDICTS // 32 and by_enforcer[enforcer] < MAX_VERDICTS // 4:
                by_account[share] += 1
                by_enforcer[enforcer] += 1
                kept.append((digest, remembered))
        self._verdicts = dict(reversed(kept[: MAX_VERDICTS // 2]))

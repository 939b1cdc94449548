"""Decides whether one voter allows a tool call, denies it, or refers it to human approvers.

The caller supplies the time and the policy's results.

A request passes through these methods of `PermitEvaluator`:

1. `precheck` returns a reason to deny the request without evaluating the policy.
2. `policy_input` returns the input for the policy.
3. `verdict` turns the policy's result into allow, deny or review.
4. `vote` repeats that result as a vote if the tool call is later proposed to approvers.

Denials are kept only in memory. A node that restarts loses its own denials, but the other nodes keep theirs.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from heapq import heappop, heappush
from typing import Final

from msgspec import Raw

from replication._util.codec import digest_of
from replication.consensus.approval import PERMIT
from replication.consensus.families import lineage
from replication.consensus.model import VoteValue
from replication.node.core.state_machine import Core
from replication.policy.engine import PolicyInput, PolicyResult
from replication.schema.permits import PermitRequest, VerdictValue
from replication.schema.voting_rules import MAX_PERMIT_TTL_MS

DENIAL_WINDOW_MS: Final = 600_000
"""How long a denial counts in `evidence.refusals`, unless the policy caches the denial for longer."""

MAX_AGENT_DENIALS: Final = 1_000
"""The number of recent denials for one agent at which all of its tool calls are denied until some denials expire.

Evicting the oldest denials instead would let a flood of requests displace an important denial.
"""
MAX_ENFORCER_DENIALS: Final = 20_000
"""The number of recent denials for one enforcement point at which all of its requests are denied."""

MAX_CACHED_RESULTS: Final = 32_768
"""The number of policy results that are kept in case their tool call is proposed to approvers.

This covers several seconds at the highest request rate, and takes about 10 MB. Each enforcement point is guaranteed an
equal share.
"""


class PermitEvaluator:
    """The component that decides one voter's verdicts on permit requests.

    Args:
        voter: The voter's ID.
        cluster: The cluster's ID.
        hold_reason: A function that describes the hold that blocks an agent, or returns an empty string.
    """

    def __init__(self, voter: str, cluster: str, hold_reason: Callable[[str], str]) -> None:
        self._voter = voter
        self._cluster = cluster
        self._hold_reason = hold_reason
        self._cached_denials: dict[str, tuple[int, str]] = {}
        """The expiry time and the reason of each cached denial, by denial key."""
        self._results: OrderedDict[str, tuple[int, str, PolicyResult | None]] = OrderedDict()
        """The time, the enforcement point and the policy result of each evaluated tool call, oldest first."""
        self._by_agent: Counter[str] = Counter()
        self._by_enforcer: Counter[str] = Counter()
        self._expiries: list[tuple[int, str, str, str]] = []
        """A heap of recent denials, as tuples of expiry time, denial key, agent and enforcement point."""

    def precheck(self, request: PermitRequest, agents: Collection[str], now_ms: int, max_clock_skew_ms: int) -> str:
        """Return the reason to deny a request without evaluating the policy, or an empty string.

        `agents` are the agents that the enforcement point's TLS certificate names.
        """
        if request.cluster != self._cluster:
            return "the request is for another cluster"
        if set(lineage(request.agent)).isdisjoint(agents):
            return f"the TLS certificate of {request.enforcer} does not name this agent"
        # Otherwise an enforcement point could collect verdicts over days.
        if abs(request.requested_ms - now_ms) > max_clock_skew_ms:
            return (
                f"the request time differs from the node's clock by {(request.requested_ms - now_ms) / 1000:+.0f} "
                "s; check the enforcement point's clock"
            )
        return self._known_denial(request, now_ms)

    def policy_input(self, request: PermitRequest) -> PolicyInput:
        """Return the input that the policy evaluates for a permit request."""
        evidence = {**request.evidence, "refusals": self._by_agent.get(request.agent, 0)}
        return PolicyInput(
            request.enforcer, PERMIT, request.agent, evidence, True, 0, 0, request.requested_ms, self._voter
        )

    def verdict(self, request: PermitRequest, choice: PolicyResult | None, now_ms: int) -> tuple[VerdictValue, str]:
        """Turn the policy's result for a permit request into a verdict and a reason.

        The caller must sign the verdict before it processes other input.
        """
        # During the evaluation, the agent may have been quarantined, or an identical call may have been denied.
        if reason := self._known_denial(request, now_ms):
            return VerdictValue.DENY, reason
        call = request.call
        self._results[call] = now_ms, request.enforcer, choice
        self._results.move_to_end(call)
        if len(self._results) > MAX_CACHED_RESULTS:
            self._evict_results(now_ms)
        if choice is None:
            return VerdictValue.REVIEW, ""
        if choice.value is VoteValue.APPROVE:
            return VerdictValue.ALLOW, choice.reason
        reason = choice.reason or f"the policy returned {choice.value.value}"
        if choice.value is VoteValue.REJECT:
            self._cached_denials[_denial_key(request)] = now_ms + 1000 * choice.deny_cache_seconds, reason
            self._count_denial(request, now_ms + max(1000 * choice.deny_cache_seconds, DENIAL_WINDOW_MS))
        return VerdictValue.DENY, reason

    def vote(self, agent: str, evidence: bytes, now_ms: int) -> PolicyResult | None:
        """Return this voter's vote on a proposal to permit a tool call.

        None leaves the vote to human approvers.

        The vote repeats the cached policy result, and the policy is not evaluated again. Otherwise a proposer could
        forge the enforcement point and the context, or retry a denied call until a language model allows it.
        """
        decided_ms, _, choice = self._results.get(digest_of((agent, Raw(evidence))), (0, "", None))
        if choice is None or now_ms - decided_ms > MAX_PERMIT_TTL_MS:
            return None
        reason = self._hold_reason(agent)  # A hold may have been placed since the verdict.
        return PolicyResult(VoteValue.REJECT, reason) if reason else choice

    def _evict_results(self, now_ms: int) -> None:
        """Shrink the cache of policy results.

        Expired results are evicted. An enforcement point that uses more than its equal share of the cache also loses
        its oldest results.

        This frees at least a quarter of the cache.
        """
        since_ms = now_ms - MAX_PERMIT_TTL_MS
        live_counts = Counter(enforcer for decided_ms, enforcer, _ in self._results.values() if decided_ms >= since_ms)
        share = 3 * MAX_CACHED_RESULTS // (4 * len(live_counts))
        for call, (decided_ms, enforcer, _) in list(self._results.items()):
            if decided_ms < since_ms:
                del self._results[call]
            elif live_counts[enforcer] > share:
                del self._results[call]
                live_counts[enforcer] -= 1

    def _known_denial(self, request: PermitRequest, now_ms: int) -> str:
        """Return the reason to deny a tool call because of a hold or earlier denials, or an empty string.

        A retry of a denied call counts as another denial.
        """
        if not self._expiries:  # Fast path: there are no recent denials.
            return self._hold_reason(request.agent)
        self._expire_denials(now_ms)
        if reason := self._blanket_denial(request):
            return reason
        if reason := self._cached_denial(request, now_ms):
            self._count_denial(request, now_ms + DENIAL_WINDOW_MS)
        return reason

    def _blanket_denial(self, request: PermitRequest) -> str:
        if (
            self._by_agent[request.agent] >= MAX_AGENT_DENIALS
            or self._by_enforcer[request.enforcer] >= MAX_ENFORCER_DENIALS
        ):
            return "too many recent calls from this agent or its enforcement point were denied"
        return self._hold_reason(request.agent)

    def _cached_denial(self, request: PermitRequest, now_ms: int) -> str:
        if request.agent not in self._by_agent:  # Fast path that avoids hashing the request.
            return ""
        until_ms, reason = self._cached_denials.get(_denial_key(request), (0, ""))
        return reason if now_ms < until_ms else ""

    def _count_denial(self, request: PermitRequest, until_ms: int) -> None:
        self._by_agent[request.agent] += 1
        self._by_enforcer[request.enforcer] += 1
        heappush(self._expiries, (until_ms, _denial_key(request), request.agent, request.enforcer))

    def _expire_denials(self, now_ms: int) -> None:
        while self._expiries and self._expiries[0][0] <= now_ms:
            _, call, agent, enforcer = heappop(self._expiries)
            if call in self._cached_denials and self._cached_denials[call][0] <= now_ms:
                del self._cached_denials[call]
            for counts, name in ((self._by_agent, agent), (self._by_enforcer, enforcer)):
                counts[name] -= 1
                if not counts[name]:
                    del counts[name]


def hold_reason(core: Core, agent: str) -> str:
    """Describe the hold, such as a quarantine, that blocks an agent from getting permits.

    Return an empty string if no hold blocks the agent.

    A block counts as soon as this voter has signed COMMIT for it. A coordinator therefore gains nothing by withholding
    the commit certificate of a quarantine: its signers and the signers of any permit share at least one honest voter.

    Raises:
        NotSigningError: The node has not yet recovered which blocks it has signed.
    """
    hold = core.blocking_hold(agent)
    return "" if hold is None else f"{hold.proposal_id} decided to {hold.action} {hold.target}"


def _denial_key(request: PermitRequest) -> str:
    """Return the key under which the denial of a tool call is cached.

    The key covers the agent, the tool and the arguments. It ignores the call's ID, time and context.
    """
    return digest_of((request.agent, request.tool, request.arguments))

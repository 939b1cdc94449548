"""What one voter verdicts to requests for permits. Pure: the time and the policy's choices are handed in.

    objection(request)          why the verdict is no, whatever the policy thinks
    incident(request)           what the policy is asked otherwise
    verdict(request, choice)     yes for approve, approvers where the policy has no opinion, else no
    vote(agent, evidence)       the same as a vote, if the call is proposed to approvers

Refusals are remembered in memory only: a voter that restarts has forgotten its own, and the others have not.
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
from replication.policy.engine import PolicyInput, PolicyResult
from replication.schema.permits import PermitRequest, VerdictValue
from replication.schema.voting_rules import LONGEST_PERMIT_MS

COUNTED_MS: Final = 600_000
"""How long a refusal counts in `evidence.refusals`, unless its rule holds it longer."""

MAX_AGENT_REFUSALS: Final = 1_000
MAX_ENFORCER_REFUSALS: Final = 20_000
"""With so many remembered, all calls are refused until some have aged. If the oldest were forgotten instead, a flood
would wash out the refusal that matters.
"""

MAX_ANSWERED: Final = 32_768
"""Choices that are remembered in case their call is proposed: some seconds at the highest rate, in about 10 MB.
Each enforcer is sure of an equal share.
"""


class PermitEvaluator:
    """The judge of `voter`. `why_closed` says why an agent may not run, and is empty if it may."""

    def __init__(self, voter: str, cluster: str, why_closed: Callable[[str], str]) -> None:
        self._voter = voter
        self._cluster = cluster
        self._why_closed = why_closed
        self._held: dict[str, tuple[int, str]] = {}
        """Until when, and why, each call stays refused."""
        self._answered: OrderedDict[str, tuple[int, str, PolicyResult | None]] = OrderedDict()
        """When each call was answered, to which enforcer, and how; the oldest first."""
        self._by_agent: Counter[str] = Counter()
        self._by_enforcer: Counter[str] = Counter()
        self._ageing: list[tuple[int, str, str, str]] = []
        """A heap of all refusals: when it is forgotten, the call, the agent, the enforcer."""

    def objection(self, request: PermitRequest, agents: Collection[str], now_ms: int, clock_bound_ms: int) -> str:
        """Why a request is refused without asking the policy, or nothing. `agents` are those of its enforcer."""
        if request.cluster != self._cluster:
            return "the request is for another cluster"
        if set(lineage(request.agent)).isdisjoint(agents):
            return f"the certificate of {request.enforcer} does not name this agent"
        if abs(request.requested_ms - now_ms) > clock_bound_ms:  # or an enforcer could collect verdicts over days
            return f"the request is dated {(request.requested_ms - now_ms) / 1000:+.0f} s from now: check the enforcer's clock"
        return self._insist(request, now_ms)

    def incident(self, request: PermitRequest) -> PolicyInput:
        """What the policy sees of a request."""
        evidence = {**request.evidence, "refusals": self._by_agent.get(request.agent, 0)}
        return PolicyInput(
            request.enforcer, PERMIT, request.agent, evidence, True, 0, 0, request.requested_ms, self._voter
        )

    def verdict(self, request: PermitRequest, choice: PolicyResult | None, now_ms: int) -> tuple[VerdictValue, str]:
        """The verdict and its reason, to be signed at once."""
        # While the policy was thinking, the agent may have been quarantined, or a twin of this call refused.
        if reason := self._insist(request, now_ms):
            return "deny", reason
        call = request.call
        self._answered[call] = now_ms, request.enforcer, choice
        self._answered.move_to_end(call)
        if len(self._answered) > MAX_ANSWERED:
            self._make_room(now_ms)
        if choice is None:
            return "review", ""
        if choice.value is VoteValue.APPROVE:
            return "allow", choice.reason
        reason = choice.reason or f"its policy says {choice.value.value}"
        if choice.value is VoteValue.REJECT:
            self._held[_refusal_key(request)] = now_ms + 1000 * choice.hold_seconds, reason
            self._count(request, now_ms + max(1000 * choice.hold_seconds, COUNTED_MS))
        return "deny", reason

    def vote(self, agent: str, evidence: bytes, now_ms: int) -> PolicyResult | None:
        """This voter's vote on a proposal to permit a call: what it has answered the enforcer. None leaves it to approvers.

        The policy is not asked again. A proposal is only its proposer's word, who could make up enforcer and context, or
        try a refused call until a language model gives in.
        """
        answered_ms, _, choice = self._answered.get(digest_of((agent, Raw(evidence))), (0, "", None))
        if choice is None or now_ms - answered_ms > LONGEST_PERMIT_MS:
            return None
        reason = self._why_closed(agent)  # it may have been stopped since the verdict
        return PolicyResult(VoteValue.REJECT, reason) if reason else choice

    def _make_room(self, now_ms: int) -> None:
        """Forget what has expired, and each enforcer's oldest verdicts beyond its share. That frees a quarter or more."""
        since_ms = now_ms - LONGEST_PERMIT_MS
        left = Counter(enforcer for answered_ms, enforcer, _ in self._answered.values() if answered_ms >= since_ms)
        share = 3 * MAX_ANSWERED // (4 * len(left))
        for call, (answered_ms, enforcer, _) in list(self._answered.items()):
            if answered_ms < since_ms:
                del self._answered[call]
            elif left[enforcer] > share:
                del self._answered[call]
                left[enforcer] -= 1

    def _insist(self, request: PermitRequest, now_ms: int) -> str:
        """Why the call is refused by what is known already. Repeating a refused call counts as another refusal."""
        if not self._ageing:  # the usual case: nothing was refused lately
            return self._why_closed(request.agent)
        self._forget(now_ms)
        if reason := self._why_barred(request):
            return reason
        if reason := self._why_held(request, now_ms):
            self._count(request, now_ms + COUNTED_MS)
        return reason

    def _why_barred(self, request: PermitRequest) -> str:
        if (
            self._by_agent[request.agent] >= MAX_AGENT_REFUSALS
            or self._by_enforcer[request.enforcer] >= MAX_ENFORCER_REFUSALS
        ):
            return "too many calls of this agent or its enforcer were refused lately"
        return self._why_closed(request.agent)

    def _why_held(self, request: PermitRequest, now_ms: int) -> str:
        if request.agent not in self._by_agent:  # the usual case needs no hash
            return ""
        until_ms, reason = self._held.get(_refusal_key(request), (0, ""))
        return reason if now_ms < until_ms else ""

    def _count(self, request: PermitRequest, until_ms: int) -> None:
        self._by_agent[request.agent] += 1
        self._by_enforcer[request.enforcer] += 1
        heappush(self._ageing, (until_ms, _refusal_key(request), request.agent, request.enforcer))

    def _forget(self, now_ms: int) -> None:
        while self._ageing and self._ageing[0][0] <= now_ms:
            _, call, agent, enforcer = heappop(self._ageing)
            if call in self._held and self._held[call][0] <= now_ms:
                del self._held[call]
            for counts, name in ((self._by_agent, agent), (self._by_enforcer, enforcer)):
                counts[name] -= 1
                if not counts[name]:
                    del counts[name]


def _refusal_key(request: PermitRequest) -> str:
    """The same for equal calls, whatever their id, time and context."""
    return digest_of((request.agent, request.tool, request.arguments))

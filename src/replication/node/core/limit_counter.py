"""All limits of one voter's policy files. The counter needs no node: its caller supplies the calls and the time.

A covered call passes through these methods of `LimitCounter`:

1. `apply` compares the call with the totals when the verdict is signed. It reserves nothing, and only saves a proposal
   for a call that will not fit.
2. `open` classifies the call at the block that commits it. `rejection` and `is_waiting` then decide the vote, whatever
   the verdict was.
3. `close` counts the call, or releases its room.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from agent_consensus.formats.names import EVERY_TARGET, covers
from replication._util.limits import truncate_text
from replication.api.messages import LimitUsage
from replication.node.core.limit_totals import CallKind, LimitTotals, OpenCall, Standing
from replication.policy.checks.explanations import reason_for
from replication.policy.checks.findings import Finding
from replication.policy.checks.labels import restricts
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.file.format import LIMIT
from replication.policy.file.limits import AmountError, CallValues, Charge, compile_limits, format_amount
from replication.policy.file.loading import LoadedFile, PolicySet
from replication.schema.permits import PermitRequest
from replication.schema.records import MAX_REASON

__all__ = ["DEFAULT_MAX_BYTES", "CallKind", "LimitCounter", "UnknownCall"]

DEFAULT_MAX_BYTES: Final = 32 * 2**20

MAX_RECENT_CALLS: Final = 256
"""The number of approved calls that a slow voter recognizes when it signs its verdict on one of them."""


class UnknownCall(NamedTuple):
    """What a proposal says about a call whose evidence is missing."""

    digest: str
    account: str
    tool: str


class LimitCounter:
    """The totals of all limits.

    Args:
        policy_set: The policy files, or None for another kind of policy. Their limits start without any calls.
        max_bytes: The memory for approved calls. If it is full, the largest limit admits no call until it has shrunk.

    Raises:
        PolicyError: An expression of a limit is invalid.
    """

    def __init__(self, policy_set: PolicySet | None = None, max_bytes: int = DEFAULT_MAX_BYTES) -> None:
        self._max_bytes = max_bytes
        self._totals: dict[Hashable, LimitTotals] = {}
        self._recent = deque[str](maxlen=MAX_RECENT_CALLS)
        self.configure(policy_set, is_loading=False)

    @property
    def totals(self) -> list[LimitTotals]:
        """The totals of each limit."""
        return list(self._totals.values())

    @property
    def enforced(self) -> list[LimitTotals]:
        """The totals of each limit that is not in shadow mode."""
        return [totals for totals in self._totals.values() if not totals.limit.file.content.is_shadow]

    def configure(self, policy_set: PolicySet | None, *, is_loading: bool) -> None:
        """Switch to other policy files. The caller must then open all open calls again.

        A changed limit discards its classifications. It keeps its approved calls if only `max` or `exceeded` changed.
        """
        self._set = policy_set or PolicySet(())
        previous = self._totals
        self._totals = {}
        for file in self._set.files:
            for limit in compile_limits(file):
                settings = limit.settings
                key: Hashable = _scope(file, self._set), limit.tools, settings.sum, settings.per, limit.window_ms
                if key in self._totals:
                    # Two limits can count the same calls, for example with a lower maximum for review than for denial.
                    # Adding the name gives each limit its own totals.
                    key = key, limit.name
                self._totals[key] = previous.get(key) or LimitTotals(limit, is_loading=is_loading)
                self._totals[key].change(limit)

    def reset(self, is_stale: Callable[[LimitTotals], bool]) -> None:
        """Discard all calls of some limits, which then wait to be loaded."""
        for key, totals in self._totals.items():
            if is_stale(totals):
                self._totals[key] = LimitTotals(totals.limit, is_loading=True)

    def covering(self, call: PermitRequest | UnknownCall) -> list[LimitTotals]:
        """Return the totals of the limits that cover a call."""
        if not self._totals:
            return []
        file = self._set.select(call.account)
        return [item for item in self.totals if item.limit.file is file and restricts(item.limit.tools, call.tool)]

    def apply(self, request: PermitRequest, evaluation: Evaluation, now_ms: int) -> Evaluation:
        """Return the policy's evaluation of a call, tightened by the limits that cover the call."""
        covering = self.covering(request)
        if not covering or evaluation.answer not in (Answer.ALLOW, Answer.REVIEW):
            return evaluation
        findings = []
        failure = ""
        for totals, charge, invalid in _charges(request, covering):
            limit = totals.limit
            if invalid or charge is None:
                return Evaluation(Answer.INVALID, invalid)
            if problem := totals.problem(now_ms):
                failure = f"the limit {limit.name} cannot be counted: {problem}"
            elif (shortage := totals.shortage(charge, now_ms)) and not self._is_counted(request.digest, totals):
                amount = "" if limit.sum is None else format_amount(charge.amount)
                findings.append(Finding(LIMIT, shortage, limit.settings.exceeded == "deny", amount))
        is_denied = any(finding.deny for finding in findings)
        if failure and not is_denied:
            return Evaluation(Answer.ERROR, failure)
        is_enforced = not covering[0].limit.file.content.is_shadow
        if not findings:
            return replace(evaluation, is_limited=is_enforced)
        findings = [*sorted(findings, key=lambda finding: not finding.deny), *evaluation.findings]
        return replace(
            evaluation,
            answer=Answer.DENY if is_denied else Answer.REVIEW,
            reason=reason_for(findings),
            findings=tuple(findings),
            deny_cache_seconds=0,
            is_limited=is_enforced,
            is_excess=is_enforced and not is_denied,
            exceeds_limit=True,
        )

    def _is_counted(self, digest: str, totals: LimitTotals) -> bool:
        """Return whether the totals include a call already, because the other voters were faster than this verdict."""
        call = totals.calls.get(digest)
        return digest in self._recent if call is None else call.standing is Standing.WITHIN

    def open(self, call: PermitRequest | UnknownCall, now_ms: int, kind: CallKind, *, is_late: bool = False) -> None:
        """Classify a committed call under each limit that does not have the call yet.

        Args:
            call: The call. Calls must arrive in the order of the audit log, after those that the block has closed.
            now_ms: The block time.
            kind: What the call's proposal asks for.
            is_late: Whether an earlier block committed the call.
        """
        covering = self.covering(call)
        for totals, charge, invalid in _charges(call, [item for item in covering if call.digest not in item.calls]):
            totals.open(call.digest, OpenCall(kind, charge, invalid), now_ms, is_late=is_late)
        # A call that this voter rejects will end soon, so its amount must not cause denials of other calls meanwhile.
        if covering and self.rejection(call.digest):
            for totals in covering:
                if totals.calls[call.digest].standing is Standing.WITHIN:
                    totals.set_standing(totals.calls[call.digest], Standing.UNCLASSIFIED)

    def rejection(self, digest: str) -> str:
        """Return why this voter must reject the open call with a request digest, or an empty string."""
        reasons = (call.rejection for call in self._open_calls(digest))
        return next((truncate_text(f"{LIMIT}: {reason}", MAX_REASON) for reason in reasons if reason), "")

    def is_waiting(self, digest: str) -> bool:
        """Return whether this voter must not approve an open call yet, because it does not know the totals."""
        return any(call.standing is Standing.WAITING for call in self._open_calls(digest))

    def needs_humans(self, digest: str) -> bool:
        """Return whether an open call may exceed a limit, so that this voter's verdict alone must not approve it."""
        return any(call.standing is Standing.EXCESS for call in self._open_calls(digest))

    def _open_calls(self, digest: str) -> list[OpenCall]:
        return [totals.calls[digest] for totals in self.enforced if digest in totals.calls]

    def close(self, digest: str, now_ms: int, *, is_approved: bool) -> None:
        """End the open call with a request digest at a block time."""
        covering = [totals for totals in self._totals.values() if digest in totals.calls]
        for totals in covering:
            totals.close(digest, now_ms, is_approved=is_approved)
        if covering and is_approved:
            self._recent.append(digest)
            self._bound_memory(now_ms)

    def count(self, call: PermitRequest | UnknownCall, approved_ms: int, covering: list[LimitTotals]) -> None:
        """Add a call that was approved earlier to some of the limits that cover it."""
        for totals, charge, _ in _charges(call, covering):
            totals.count(charge, approved_ms)
        self._bound_memory(approved_ms)

    def _bound_memory(self, now_ms: int) -> None:
        for totals in self._totals.values():
            totals.approved.expire(now_ms)
        while sum(totals.approved.size_bytes for totals in self._totals.values()) > self._max_bytes:
            max(self._totals.values(), key=lambda totals: totals.approved.size_bytes).evict()

    def usage(self, now_ms: int) -> tuple[LimitUsage, ...]:
        """Return what is used, reserved and left of each limit that is not in shadow mode."""
        return tuple(usage for totals in self.enforced for usage in totals.usage(now_ms))


def _charges(
    call: PermitRequest | UnknownCall, covering: list[LimitTotals]
) -> Iterator[tuple[LimitTotals, Charge | None, str]]:
    """Yield each limit with what a call adds to it, and the reason if the call is invalid.

    An invalid call adds nothing. Only an earlier policy can have approved it, and it must not block a whole window.
    """
    values = CallValues(call) if isinstance(call, PermitRequest) else None
    for totals in covering:
        try:
            yield totals, totals.limit.charge(values), ""
        except AmountError as error:
            yield totals, Charge("", 0), f"the limit {totals.limit.name} {error}"


def _scope(file: LoadedFile, policy_set: PolicySet) -> Hashable:
    """Return a value that determines the agents of a file: its own names, and the names below them in other files."""
    own = frozenset(file.content.agents or (EVERY_TARGET,))
    named = (agent for other in policy_set.files for agent in other.content.agents or ())
    return own, frozenset(agent for agent in named if any(covers(name, agent) for name in own))

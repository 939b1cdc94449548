"""Decides whether one voter allows a tool call, denies it, or refers it to human approvers.

The caller supplies the time and the policy's results.

A request passes through these methods of `PermitEvaluator`:

1. `precheck` returns a verdict if the request needs no evaluation or cannot be evaluated.
2. `policy_input` returns the input for the policy.
3. `verdict` turns the policy's evaluation, after `Limits.apply`, into allow, limited, deny, review or error.
4. `in_shadow_mode` replaces that verdict with `allow`, if the agent's policy file is in shadow mode.

An agent's *fixed name*, `request.account`, is the part of its name that the agent cannot choose, such as `crew` in
`crew/writer`. The verdict `limited` allows a call provided that it still fits its spending limits.

The evaluator remembers recent denials, but only in memory. A node that restarts loses its own denials, but the other
nodes keep theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from agent_consensus.formats.names import lineage
from agent_consensus.formats.transcripts import Transcript
from replication.api.messages.tool_calls.permits import Problem
from replication.node.core.state_machine import Core
from replication.node.core.tool_calls.denials import DEFAULT_MAX_DENIALS, DenialMemory
from replication.policy.checks.secrets import HIDDEN_ADDRESS
from replication.policy.engine import EncodedCall
from replication.policy.judgment import Judgment, judgment_of
from replication.policy.result import Answer, Evaluation
from replication.protocol.ledger.state import State
from replication.protocol.schema.call_masks import has_masks, hides_address
from replication.protocol.schema.masks import texts_of
from replication.protocol.schema.tool_calls.commands import MAX_REASON, VerdictCode
from replication.protocol.schema.tool_calls.permits import (
    RESERVED_TOOL,
    PermitRequest,
    VerdictValue,
    describe_skew,
    read_object,
)

_REQUEST_ERRORS: Final = (
    VerdictCode.INVALID_REQUEST,
    VerdictCode.UNAUTHORIZED_AGENT,
    VerdictCode.CLOCK_SKEW,
)
"""The codes of the errors that keep a node from validating a request. They do not depend on the policy."""

_POLICY_ERRORS: Final = (
    VerdictCode.INVALID_CALL,
    VerdictCode.QUEUE_QUOTA,
    VerdictCode.POLICY_OVERLOADED,
    VerdictCode.POLICY_FAILED,
)

_TOO_OLD: Final = Judgment.error(
    VerdictCode.POLICY_OVERLOADED,
    "the request waited too long before the node read it, because the node or the caller's host is overloaded; "
    "retry later",
)
"""The verdict on a request that is no longer fresh. Unlike a slow policy, it is an error in shadow mode too."""

UPHELD: Final = Judgment(VerdictValue.LIMITED, "the call may use its approval")
"""The verdict on an approved call that the policy allows or sends to review. The ledger checks the approval itself."""

PROBLEM_CAUSES: Final = (*_REQUEST_ERRORS, *_POLICY_ERRORS, *Problem)
"""The causes by which a node counts its problems with permit requests."""


def is_due_to_policy(outcome: Evaluation | Judgment) -> bool:
    """Return whether an outcome is the policy's result, or an error that a lack of policy capacity caused."""
    if isinstance(outcome, Evaluation):
        return True
    return outcome.code in _POLICY_ERRORS and outcome != _TOO_OLD


def _hides_address(request: PermitRequest) -> bool:
    arguments = bytes(request.arguments)
    return has_masks(arguments) and any(map(hides_address, texts_of(read_object(arguments))))


class PermitEvaluator:
    """The component that decides one voter's verdicts on permit requests.

    `PermitPipeline` creates the evaluator, and calls its methods in the order that the module's docstring lists. The
    evaluator does not run the policy, and signs nothing.

    Args:
        voter: The voter's ID.
        cluster: The cluster's ID.
        hold_reason: A function that describes the hold that blocks an agent, or returns an empty string.
        restriction_on: A function of an agent and a tool that returns the effect of the agent's restrictions.
        on_denial: A function that receives each request that the policy denies, with the evaluation. It receives no
            denial with another cause, such as a hold, and none in shadow mode.
        is_shadow: A function that returns whether the agent with a fixed name is in shadow mode.

    Attributes:
        denials: The memory of recent denials. A call in shadow mode neither reads nor changes it.
    """

    def __init__(
        self,
        voter: str,
        cluster: str,
        hold_reason: Callable[[str], str],
        restriction_on: Callable[[str, str], tuple[VerdictValue, str] | None],
        on_denial: Callable[[PermitRequest, Evaluation], None] = lambda _request, _evaluation: None,
        max_denials: int = DEFAULT_MAX_DENIALS,
        is_shadow: Callable[[str], bool] = lambda _fixed_name: False,
    ) -> None:
        self._voter = voter
        self._cluster = cluster
        self._hold_reason = hold_reason
        self._restriction_on = restriction_on
        self._on_denial = on_denial
        self.denials = DenialMemory(max_denials)
        self._is_shadow = is_shadow

    def check_origin(
        self, request: PermitRequest, agents: Collection[str], now_ms: int, max_clock_skew_ms: int, skew_ms: int = 0
    ) -> Judgment | None:
        """Return the verdict on a request with the wrong cluster, agent, tool name or time, or None.

        `agents` are the agents that the enforcement point's TLS certificate names.

        A request that seems to come from the future proves that the node's clock is behind the sender's. An old request
        proves nothing, because it may have been delayed. Only the enforcement point can see that the node's clock is
        ahead, from the node's responses, and it reports that amount as `skew_ms`.
        """
        # This check comes first, because every other verdict is attributed to the agent.
        # The TLS certificate must cover the fixed name, which selects the policy file, the limits and the count of
        # attacks. Otherwise the enforcement point of a sub-agent could use those of a parent.
        if request.account not in agents and set(lineage(request.account)).isdisjoint(agents):
            return Judgment.error(
                VerdictCode.UNAUTHORIZED_AGENT,
                f"the TLS certificate of {request.enforcer} does not name this agent, whose fixed name is "
                f"{request.account}",
            )
        if request.cluster != self._cluster:
            return Judgment.error(VerdictCode.INVALID_REQUEST, "the request is for another cluster")
        # A stored grant for a network connection must not allow a tool call.
        if request.tool == RESERVED_TOOL:
            return Judgment.error(VerdictCode.INVALID_REQUEST, "the tool's name is reserved")
        # Otherwise an enforcement point could collect verdicts over days.
        if abs(request.requested_ms - now_ms) > max_clock_skew_ms:
            proven_ms = min(now_ms - request.requested_ms, skew_ms)
            is_skewed = abs(proven_ms) > max_clock_skew_ms
            return Judgment.error(VerdictCode.CLOCK_SKEW, describe_skew(proven_ms)) if is_skewed else _TOO_OLD
        return None

    def precheck(
        self, request: PermitRequest, agents: Collection[str], now_ms: int, max_clock_skew_ms: int, skew_ms: int = 0
    ) -> Judgment | None:
        """Return the verdict on a request that the policy must not evaluate, or None. See `check_origin`."""
        return (
            self.check_origin(request, agents, now_ms, max_clock_skew_ms, skew_ms)
            or self._held(request, self._restriction_on(request.agent, request.tool))
            or self.remembered(request, now_ms)
        )

    def policy_input(self, request: PermitRequest, now_ms: int, transcript: Transcript | None = None) -> EncodedCall:
        """Return the input that the policy evaluates for a permit request."""
        refusals = 0 if self._is_shadow(request.account) else self.denials.count(request, now_ms)
        return EncodedCall.of(request, self._voter, refusals, transcript)

    def verdict(self, request: PermitRequest, evaluation: Evaluation, now_ms: int) -> Judgment:
        """Turn the policy's evaluation of a permit request into a verdict and a reason.

        The caller must sign the verdict before it processes other input.
        """
        # During the evaluation, the agent may have been quarantined, or an identical call may have been denied.
        restricted = self._restriction_on(request.agent, request.tool)
        if known := self._held(request, restricted) or self.remembered(request, now_ms):
            return known
        judgment = judgment_of(evaluation)
        is_reviewed = judgment.value is VerdictValue.REVIEW or (restricted and evaluation.answer is Answer.ALLOW)
        if is_reviewed and _hides_address(request):  # Whatever the policy, no approver could see where the call goes.
            return Judgment(VerdictValue.DENY, HIDDEN_ADDRESS)
        if judgment.value is VerdictValue.DENY and not self._is_shadow(request.account):
            self.denials.add(request, now_ms, judgment.reason[:MAX_REASON], 1000 * evaluation.deny_cache_seconds)
            self._on_denial(request, evaluation)
        # A confirmation answers all findings or none, so approvers see all of them if the call still needs a review.
        if request.confirmed_by and evaluation.is_confirmable and restricted is None:
            value = VerdictValue.LIMITED if evaluation.charges else VerdictValue.ALLOW
            return Judgment(
                value, f"the application reports: confirmed by {request.confirmed_by}", VerdictCode.CONFIRMED
            )
        if restricted is None or judgment.value in (VerdictValue.DENY, VerdictValue.ERROR):
            return judgment
        # Votes derive from the signed verdict, so the policy's allow cannot approve a call that needs a review.
        policy_cause = judgment.reason if judgment.value is VerdictValue.REVIEW else ""
        code = VerdictCode.LIMIT if evaluation.excess else VerdictCode.HOLD
        return Judgment(VerdictValue.REVIEW, "; ".join(filter(None, (restricted[1], policy_cause))), code)

    def in_shadow_mode(self, request: PermitRequest, judgment: Judgment) -> tuple[Judgment, VerdictValue | None]:
        """Return the verdict to sign instead of a judgment that is due to the policy, and its `shadow` field.

        Only holds and restrictions keep the verdict from being `allow`.
        """
        restricted = self._restriction_on(request.agent, request.tool)
        if held := self._held(request, restricted):
            return held, None
        if restricted is None:
            return Judgment(VerdictValue.ALLOW, judgment.reason, judgment.code), judgment.value
        if _hides_address(request):
            return Judgment(VerdictValue.DENY, HIDDEN_ADDRESS), None
        is_explained = judgment.value is VerdictValue.REVIEW
        reason = judgment.reason if is_explained else f"{restricted[1]}; {judgment.reason}"
        return Judgment(VerdictValue.REVIEW, reason, judgment.code), judgment.value

    def _held(self, request: PermitRequest, restricted: tuple[VerdictValue, str] | None) -> Judgment | None:
        """Return the denial that a hold causes, or None. Such a denial is not counted against the agent."""
        if reason := self._hold_reason(request.agent):
            return Judgment(VerdictValue.DENY, reason, VerdictCode.HOLD)
        return Judgment(*restricted, VerdictCode.HOLD) if restricted and restricted[0] is VerdictValue.DENY else None

    def remembered(self, request: PermitRequest, now_ms: int, transcript: Transcript | None = None) -> Judgment | None:
        """Return the verdict on a retry of a denied call, which counts as another denial, or None.

        A retry later in the conversation is recognized only with the request's `transcript`.
        """
        reason = self.denials.cached_reason(request, now_ms, transcript)
        if not reason or self._is_shadow(request.account):
            return None
        self.denials.add(request, now_ms)
        return Judgment(VerdictValue.DENY, reason)


def void_judgment(states: Iterable[State], request: PermitRequest) -> Judgment | None:
    """Return the denial of a confirmed or approved call whose agent was stopped since then, or None."""
    if all(state.last_stop(request.agent) <= request.since for state in states):
        return None
    answer = "approval" if request.approval else "confirmation"
    reason = f"the {answer} is void: it is older than a stop of the agent, or than the cluster's record of stops"
    return Judgment(VerdictValue.DENY, reason, VerdictCode.HOLD)


def probe_judgment(evaluation: Evaluation) -> Judgment:
    """Return the denial of a probe that has reached the policy. Its reason is the policy's answer or failure."""
    if evaluation.answer is Answer.ERROR:
        summary = evaluation.diagnostics[0].summary if evaluation.diagnostics else evaluation.reason
        return Judgment(VerdictValue.DENY, summary, VerdictCode.POLICY_FAILED)
    answer = f"{evaluation.answer} ({evaluation.reason})" if evaluation.reason else evaluation.answer.value
    return Judgment(VerdictValue.DENY, answer, VerdictCode.PROBE_PASSED)


def hold_reason(core: Core, agent: str) -> str:
    """Describe the hold, such as a quarantine, that blocks an agent from getting permits.

    Return an empty string if no hold blocks the agent.

    A block counts as soon as this voter has signed COMMIT for it. A coordinator therefore gains nothing by withholding
    the commit certificate of a quarantine: its signers and the signers of any permit share at least one honest voter.

    Raises:
        NotSigningError: The node has not yet recovered which blocks it has signed.
    """
    hold = core.blocking_hold(agent)
    return "" if hold is None else Judgment.held(hold).reason

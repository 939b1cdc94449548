"""Turns a policy's evaluation of a tool call into a verdict. A node and `acp eval` both use these rules."""

from __future__ import annotations

from typing import NamedTuple

from agent_consensus.formats.tags import is_opaque
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.status_list import Hold
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import PermitRequest, VerdictValue


class Judgment(NamedTuple):
    """The value, the reason and the code of a verdict that is not signed yet.

    `PermitEvaluator` returns a judgment, and `PermitPipeline.sign` turns it into a `PermitVerdict`. An `Evaluation`, by
    contrast, is only the answer of the policy, which a hold or a limit can still override.
    """

    value: VerdictValue
    reason: str
    code: VerdictCode = VerdictCode.POLICY

    @classmethod
    def held(cls, hold: Hold) -> Judgment:
        """Return the denial of a tool call by an agent that a hold blocks."""
        return cls(VerdictValue.DENY, f"{hold.proposal_id} decided to {hold.action} {hold.target}", VerdictCode.HOLD)

    @classmethod
    def error(cls, code: VerdictCode, explanation: str) -> Judgment:
        """Return an `error` verdict. Its reason repeats the code, which users look up in the troubleshooting guide."""
        return cls(VerdictValue.ERROR, f"{code}: {explanation}", code)


def judgment_of(evaluation: Evaluation) -> Judgment:
    """Return the verdict that a policy's evaluation of a tool call gives, apart from holds and shadow mode."""
    code = VerdictCode.LIMIT if evaluation.excess else VerdictCode.POLICY
    match evaluation.answer:
        case Answer.ALLOW:
            return Judgment(VerdictValue.LIMITED if evaluation.charges else VerdictValue.ALLOW, evaluation.reason)
        case Answer.DENY:
            return Judgment(VerdictValue.DENY, evaluation.reason or "the policy denied the call", code)
        case Answer.REVIEW:
            code = VerdictCode.CONFIRMABLE if evaluation.is_confirmable else code
            return Judgment(VerdictValue.REVIEW, evaluation.reason or "the policy asked for review", code)
        case Answer.INVALID:
            return Judgment(VerdictValue.ERROR, evaluation.reason, VerdictCode.INVALID_CALL)
    return Judgment.error(VerdictCode.POLICY_FAILED, evaluation.reason)


def manual_evaluation(request: PermitRequest) -> Evaluation:
    """Return the evaluation of a tool call by a voter whose policy is manual."""
    if is_opaque(bytes(request.restored["arguments"])):
        return Evaluation(Answer.INVALID, "an argument is opaque, so no approver could inspect it")
    return Evaluation(Answer.REVIEW, "the voter has no policy for tool calls")

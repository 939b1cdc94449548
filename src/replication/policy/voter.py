"""The voter function: the operator's Python function that votes on proposals.

The function either answers or fails, and the node treats the two differently. It evaluates a proposal again after a
failure, because a service that the function asks may be down for a while. It never does so after an answer, because a
proposer could then wait for the answer that suits them.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Final

from replication._util.limits import truncate_text
from replication.policy.cel import short_text
from replication.policy.engine import ProposalInput, failed_evaluation, raised_evaluation
from replication.policy.modules import missing_file_cause, with_original_paths
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.masks import mask_text

_ANSWERS: Final = (Answer.APPROVE, Answer.REJECT, Answer.ABSTAIN, Answer.NONE)


def call_voter(
    function: Callable[[ProposalInput], object], proposal: ProposalInput
) -> Evaluation | Awaitable[Evaluation]:
    """Call a voter function, and convert its result to an evaluation, which is awaitable if the function is async.

    The function returns "approve", "reject" or "abstain", alone or in a pair with a reason, or None to leave the vote
    to humans. If it raises an exception or returns anything else, the evaluation is an error.
    """
    try:
        result = function(proposal)
    except BaseException as error:  # including SystemExit, to avoid restarting the worker
        return _failure(error)
    return _await_vote(result) if inspect.isawaitable(result) else _evaluation_of(result)


async def _await_vote(pending: Awaitable[object]) -> Evaluation:
    try:
        return _evaluation_of(await pending)
    except Exception as error:
        return _failure(error)


def _failure(error: BaseException) -> Evaluation:
    [raised] = raised_evaluation(error).diagnostics
    return failed_evaluation(with_original_paths(raised.message), raised.summary + missing_file_cause(error))


def _evaluation_of(result: object) -> Evaluation:
    match result:
        case None:
            return Evaluation(Answer.NONE)
        case str(value) if value in _ANSWERS:
            return Evaluation(Answer(value))
        case [str(value), reason] if value in _ANSWERS:
            # A reason can come from the evidence, and a proposer must not turn a vote into a retry by spoiling it.
            return Evaluation(Answer(value), truncate_text(mask_text(reason)) if isinstance(reason, str) else "")
    # The result can quote the evidence, so the summary, which the node logs, has only its type.
    advice = 'return "approve", "reject" or "abstain", a pair of that and a reason, or None'
    return failed_evaluation(
        f"returned {short_text(result)}; {advice}", f"returned an unsupported {type(result).__name__}; {advice}"
    )

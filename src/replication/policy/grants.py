"""Spares approvers from reviewing the same value again.

A *grant* is a remembered approval of one value, such as an email address, until a date. When a policy sends a call to
review, the node calls `apply_grants`, which removes the objections to granted values. If none remains, the call is
allowed. No policy sees a grant, so a grant cannot change what a rule, a limit or another check finds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from replication._util.limits import format_proposal_id, truncate_text
from replication.policy.checks.explanations import reason_for
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.tool_calls.commands import MAX_REASON
from replication.protocol.schema.tool_calls.grants import MAX_GRANTS_PER_CALL, grantable_value


def apply_grants(evaluation: Evaluation, find: Callable[[str, str], int | None]) -> Evaluation:
    """Remove the findings of the granted values from the evaluation of a call that needs review.

    Args:
        evaluation: The policy's result, with all of its findings.
        find: A function of an argument's name and a value as canonical JSON. It returns the proposal number of a
            grant that is in force for the call's agent and tool, or None.

    Returns:
        The evaluation with the numbers in `grants`. Its answer is `allow` if grants removed every finding.
    """
    if evaluation.answer is not Answer.REVIEW:
        return evaluation
    used: set[int] = set()
    remaining = []
    for finding in evaluation.findings:
        value = grantable_value(finding)
        number = find(finding.argument, value) if value else None
        if number is not None and len(used | {number}) <= MAX_GRANTS_PER_CALL:
            used.add(number)
        else:
            remaining.append(finding)
    if not used:
        return evaluation
    grants = tuple(sorted(used))
    if remaining:
        return replace(evaluation, reason=reason_for(remaining), findings=tuple(remaining), grants=grants)
    reason = truncate_text(f"granted by {', '.join(map(format_proposal_id, grants))}", MAX_REASON)
    return replace(evaluation, answer=Answer.ALLOW, reason=reason, findings=(), grants=grants)

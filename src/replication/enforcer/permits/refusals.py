"""The checks and the errors with which the enforcer refuses a tool call.

The agent's model reads these errors, so they quote the voters only as `wording` allows.

A *step* is the point in an agent's run that makes a call. Its ID stays the same when the application resumes the run,
and differs when the model repeats the call, which lets the enforcer tell a resume from a new attempt.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from agent_consensus.calls import NOT_APPROVED_IN_TIME, ToolCall, permit_error
from agent_consensus.formats.escape import printable_message
from agent_consensus.formats.names import AGENT_FORM, is_agent
from agent_consensus.pending import PendingCall
from agent_consensus.results import AgentStatus
from replication._util.limits import truncate_text
from replication._util.times import host_time_ms
from replication.consensus.approval import APPROVER
from replication.enforcer.gate.gate import Gate, GateResult
from replication.enforcer.permits.collector import checks_of
from replication.enforcer.permits.store import CallState, StepEnding, StoredCall
from replication.enforcer.permits.wording import of_verdict, quotable, shared_reasons, shared_texts
from replication.errors import (
    AlreadyResumedError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReplicationError,
    ReviewExpiredError,
)
from replication.protocol.schema.tool_calls.commands import ATTACK_MARK, MAX_QUOTED_REASON
from replication.protocol.schema.tool_calls.permits import Permit, summarize_reasons

DECLINED_MS: Final = 10_000
"""How long a call without a step stays denied after its user has declined it.

A caller that is waiting for the answer asks again within this time, and so receives the denial.
"""

ALREADY_RESUMED: Final = "another request has received its permit"

_NO_SUPPORT: Final = "the voter denied the call, or gave no usable verdict"

_HOW_TO_CONFIRM: Final = (
    "the user must confirm it in the application, which gets the question from the client's pending(), "
    "and passes the answer to confirm() or withdraw()"
)


def call_error(
    kind: type[PermitError],
    call: ToolCall,
    detail: object,
    reasons: dict[str, str] | None = None,
    proposal_id: str = "",
) -> PermitError:
    """Create an error whose message names the call's agent and tool, and then gives `detail`."""
    return permit_error(kind, call.agent, call.tool, detail, reasons=reasons, proposal_id=proposal_id)


@contextmanager
def failing_closed(call: ToolCall) -> Iterator[None]:
    """Report a failure of the store or the status list as an outage."""
    try:
        yield
    except PermitError:
        raise
    except ReplicationError as error:
        raise call_error(PermitUnavailableError, call, error) from error


def require_running(gate: Gate, call: ToolCall) -> GateResult:
    """Return the status of the call's agent, or raise `PermitError` if the gate does not let the agent run."""
    status = gate.check(call.agent)
    if status.allowed:
        return status
    if not is_agent(call.agent):
        raise call_error(InvalidToolCallError, call, f"the agent name must be {AGENT_FORM}")
    kind = PermitUnavailableError if status.status is AgentStatus.UNVERIFIABLE else PermitDeniedError
    raise call_error(kind, call, status.reason)


def require_new_step(call: ToolCall, stored: StoredCall | None) -> None:
    """Raise `PermitError` if the call's step has finished a review, so that resuming twice starts no new review."""
    if stored is None:
        return
    ending = stored.endings.get(call.step)
    is_declined = stored.state is CallState.FINISHED and stored.answered_ms
    is_recent = 0 <= host_time_ms() - stored.answered_ms < DECLINED_MS
    if is_declined and (ending is StepEnding.WITHDRAWN if call.step else is_recent):
        raise call_error(PermitDeniedError, call, "the user did not confirm it")
    if ending is None:
        return
    if ending is StepEnding.REDEEMED:
        raise call_error(AlreadyResumedError, call, ALREADY_RESUMED)
    if ending is StepEnding.EXPIRED:
        raise call_error(ReviewExpiredError, call, NOT_APPROVED_IN_TIME)
    raise call_error(PermitDeniedError, call, "the call was withdrawn from review")


def pending_error(
    call: ToolCall, stored: StoredCall, permit: Permit, max_faulty: int, shown: PendingCall
) -> PermitPendingError:
    """Create the error for a pending call. The model reads its message, so no faulty voter may choose the text."""
    by_excerpt = {excerpt.digest: excerpt.checks for excerpt in permit.excerpts}
    verdicts = {voter: proof.verdict for voter, proof in permit.verdicts.items()}
    checks = {voter: checks_of(verdict, by_excerpt) for voter, verdict in verdicts.items()}
    # The stored reasons are checked again, because f may have grown since they were stored.
    said = {
        voter: of_verdict(verdicts[voter], checks[voter]) if voter in verdicts else (reason, _NO_SUPPORT)
        for voter, reason in stored.reasons.items()
    }
    reasons = quotable(said, max_faulty)
    detail = _HOW_TO_CONFIRM if stored.asks_user else f"pending as {stored.proposal_id}"
    if shared := shared_reasons({voter: reasons[voter] for voter in reasons.keys() & verdicts}, max_faulty):
        detail += f" ({summarize_reasons(shared, permit.verdicts)})"
    error = permit_error(
        PermitPendingError, call.agent, call.tool, detail, reasons=reasons, proposal_id=stored.proposal_id
    )
    error.checks = shared_texts(checks, max_faulty)
    error.call = shown
    return error


def rejection_error(call: ToolCall, proposal_id: str, reasons: dict[str, str], max_faulty: int) -> PermitError:
    """Create the error for a call that was denied in review.

    The model reads the message, and behind a gateway it can read `reasons` too. Both therefore have a reason only if an
    approver signed it or f + 1 voters gave it. They omit the prefix `[attack]`, with which a human flags an attack to
    the voters.
    """
    cut = {name: reason.removeprefix(ATTACK_MARK).strip()[:MAX_QUOTED_REASON] for name, reason in reasons.items()}
    texts = {name: text for name, text in cut.items() if text}
    of_approvers = {name: text for name, text in texts.items() if name.startswith(APPROVER)}
    of_voters = shared_reasons({name: text for name, text in texts.items() if name not in of_approvers}, max_faulty)
    detail = ", ".join([f"{proposal_id} was denied in review", *sorted(set(of_voters.values()))])
    if of_approvers:
        detail += f" ({summarize_reasons(of_approvers)})"
    typed = printable_message(truncate_text(" ".join(detail.split())))  # It is prose, and quotes no values.
    return call_error(PermitDeniedError, call, typed, of_voters | of_approvers, proposal_id)

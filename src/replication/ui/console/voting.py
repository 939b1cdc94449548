"""Casts the vote that a user submits in the Inbox, on one proposal, several tool calls or an incident.

An operator's form names the vote, and the console tells the nodes of the operator's voters to cast it. An approver's
form has a signature from the approver's device for each call, which the console only forwards. In both cases the
console then reads the proposal again, and reports success only if the vote is in the audit log.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import structs
from starlette.exceptions import HTTPException

from replication._util.codec import CanonicalStruct, encode
from replication._util.times import host_time_ms
from replication.api.messages.voting import ProposalInfo, SubmitStatementRequest
from replication.consensus.model import VoteValue
from replication.errors import ReplicationError
from replication.protocol.schema.approvers import Approval, DeviceSigned
from replication.protocol.schema.fields import Signature
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tool_calls.commands import ATTACK_MARK
from replication.ui.console.ballots import are_identical, ballot_for
from replication.ui.console.cache import MIN_REFRESH_SECONDS
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.console.devices import decode_signed
from replication.ui.console.incidents import have_one_effect
from replication.ui.console.problems import explain
from replication.ui.text.status import can_vote_late, has_chosen

CONFIRM_SECONDS: Final = 3.0
"""The time to wait until the nodes report a vote. The nodes that answer first may not have applied it yet."""

MAX_CONCURRENT_VOTES: Final = 4
"""The number of calls of one form that are voted on at once, which keeps the console within its quota at the nodes."""


class _SignedVotes(CanonicalStruct, frozen=True):
    """A device's votes on several calls. They share one record, because copies of the reason would not fit in a form.

    Each signature covers `record` with the digest of one call in `proposal`. The key is that digest.
    """

    record: Approval
    signatures: dict[str, Signature]


@dataclass(frozen=True, slots=True)
class VoteResult:
    """The result of a user's vote on one call. `problem` is empty only if the vote is in the audit log."""

    call: ProposalInfo
    value: VoteValue
    problem: str
    is_late: bool = False


def read_vote(form: Mapping[str, str]) -> tuple[VoteValue, str]:
    """Return the vote and the reason in an operator's form, or raise an HTTP 400 error."""
    reason = form.get("reason", "").strip()
    if form.get("vote") == "attack":
        return VoteValue.REJECT, f"{ATTACK_MARK} {reason}".strip()
    try:
        return VoteValue(form["vote"]), reason
    except (KeyError, ValueError):
        raise HTTPException(400, "The form contains no valid vote. Use the buttons on the page.") from None


async def vote_on_calls(
    console: Console, user: ConsoleUser, calls: Sequence[ProposalInfo], form: Mapping[str, str]
) -> list[VoteResult]:
    """Cast the vote in a form on each call. A vote that fails does not affect the others.

    Raises:
        HTTPException: The form is invalid, or would allow calls that differ. No vote was cast.
    """
    if not user.identities:
        raise HTTPException(403, "Your sign-in does not allow votes.")
    signed = decode_signed(form, _SignedVotes) if user.approver else None
    statements = {call.id: _statement(signed, user, call) for call in calls} if signed else {}
    value, reason = (VoteValue(signed.record.value), signed.record.reason) if signed else read_vote(form)
    if value is not VoteValue.REJECT and not (are_identical(calls) or have_one_effect(calls, console.cache.rules)):
        raise HTTPException(409, "These are not identical, so you have approved none of them. Review them one by one.")
    slots = asyncio.Semaphore(MAX_CONCURRENT_VOTES)

    async def vote_on(call: ProposalInfo) -> VoteResult:
        async with slots:
            problem = await _cast(console, user, call, value, reason, statements.get(call.id))
            deadline = time.monotonic() + (0 if problem else CONFIRM_SECONDS)
            call = await console.cache.reread(call)
            while _is_pending(console, call, user, value) and time.monotonic() < deadline:
                await asyncio.sleep(MIN_REFRESH_SECONDS)
                call = await console.cache.reread(call)
        return _result(console, call, user, value, problem)

    results = await asyncio.gather(*map(vote_on, calls))
    # The approval of one report has ended the others, whatever became of the votes on them.
    approved = [result for result in results if result.call.approved and result.call.kind is not ProposalKind.CALL]
    return approved or results


def settled_votes(
    console: Console, user: ConsoleUser, calls: Sequence[ProposalInfo], value: VoteValue
) -> list[VoteResult]:
    """Return the results of those unconfirmed votes that have since entered the audit log, or no longer can."""
    return [_result(console, call, user, value) for call in calls if not _is_pending(console, call, user, value)]


def _result(console: Console, call: ProposalInfo, user: ConsoleUser, value: VoteValue, problem: str = "") -> VoteResult:
    if _is_counted(call, user, value):
        return VoteResult(call, value, "")
    if call.decided and any(has_chosen(call, name, value) for name in user.voters):
        return VoteResult(call, value, "", is_late=True)
    if _is_pending(console, call, user, value):
        return VoteResult(call, value, problem or "The vote was sent, but is not in the audit log yet.")
    return VoteResult(call, value, problem or "Voting has ended.")


def _is_pending(console: Console, call: ProposalInfo, user: ConsoleUser, value: VoteValue) -> bool:
    """Return whether a user's vote has not counted, and may still enter the audit log."""
    may_be_late = any(can_vote_late(call, name, console.cache.rules, host_time_ms()) for name in user.voters)
    return (may_be_late or not call.decided) and not _is_counted(call, user, value)


def _is_counted(call: ProposalInfo, user: ConsoleUser, value: VoteValue) -> bool:
    """Return whether a user's vote counted. A decision can come before all of the user's voters vote."""
    counted = [has_chosen(structs.replace(call, late_votes=()), name, value) for name in user.identities]
    return any(counted) if call.decided else all(counted)


def _statement(signed: _SignedVotes, user: ConsoleUser, call: ProposalInfo) -> DeviceSigned[Approval]:
    """Return the vote on one call. Only the session's own device may have signed it."""
    record = structs.replace(signed.record, proposal=call.digest)
    statement = DeviceSigned(record, user.key, signed.signatures.get(call.digest, bytes(64)))
    if not statement.verifies():
        raise HTTPException(403, f"This device did not sign a vote on {call.id}. Reload the page and try again.")
    return statement


async def _cast(
    console: Console,
    user: ConsoleUser,
    call: ProposalInfo,
    value: VoteValue,
    reason: str,
    statement: DeviceSigned[Approval] | None,
) -> str:
    """Forward an approver's statement, or instruct an operator's voters. Return the problem, or an empty string."""
    ballot = ballot_for(console, user, call)
    if not ballot.voters:
        return ballot.disabled_reason
    if statement is None:
        return (await console.cache.submit_vote(call, ballot.voters, value, reason)).problem
    try:
        await console.client.call_confirmed(SubmitStatementRequest(encode(statement)))
    except ReplicationError as error:
        return explain(error)
    return ""

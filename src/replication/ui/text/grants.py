"""Describes grants and chooses their end time, for the CLI and the console.

A *grant* is a remembered approval of one value, such as an email address, in one argument of a tool until a date.
"""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Final

from agent_consensus.formats.escape import Escaped, concat
from replication._util.times import parse_future_time
from replication.api.messages.tool_calls.reviews import GrantInfo, GrantOffer
from replication.api.messages.voting import ProposalInfo
from replication.errors import MAX_TIME_MS, UsageError
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS
from replication.protocol.schema.tool_calls.grants import MAX_GRANT_DAYS, MAX_GRANT_MS, Grant, value_in
from replication.ui.text.calls import render_agent, render_name, render_value

GRANT_EFFECT: Final = (
    "A granted value no longer sends this tool's calls to review, whatever else they contain. Rules and limits still "
    "apply."
)
"""What a grant changes, in words for an approver."""


def grant_value(grant: Grant, *, chat: bool = False) -> Escaped:
    """Render the value of a grant as it appears in a call, or `…` if the value is not available."""
    text = value_in(grant.evidence)
    return render_value(json.loads(text), chat=chat) if text else Escaped(ELLIPSIS)


def grant_scope(grant: Grant, *, chat: bool = False) -> Escaped:
    """Render what a grant covers, such as `to="ann@example.com" in send_email for support`."""
    value = concat(render_name(grant.argument, chat=chat), "=", grant_value(grant, chat=chat))
    return concat(value, " in ", render_name(grant.tool, chat=chat), " for ", render_agent(grant.agent, chat=chat))


def format_end(ends_ms: int) -> str:
    """Format the end of a grant, such as "2026-01-31 14:00 UTC"."""
    # A faulty node can report a time that Python cannot format.
    return f"{datetime.fromtimestamp(min(ends_ms, MAX_TIME_MS) // 1000, UTC):%Y-%m-%d %H:%M} UTC"


def ending(proposal: ProposalInfo, now_ms: int) -> str:
    """Return the state "no longer in force" for an approved grant that was revoked or has expired, or else ""."""
    has_expired = proposal.grant is not None and proposal.approved and proposal.grant.ends_ms <= now_ms
    return "no longer in force" if has_expired or proposal.is_ended else ""


def parse_end(text: str, now_ms: int) -> int:
    """Convert a duration such as `30d`, or a date, to the end of a grant in milliseconds since the Unix epoch.

    Raises:
        UsageError: The text has neither form, or no grant can end at that time.
    """
    ends_ms = parse_future_time(text, now_ms)
    if ends_ms > now_ms + MAX_GRANT_MS:
        raise UsageError(f"A grant cannot last until {text!r:.80}. Choose a time within {MAX_GRANT_DAYS} days.")
    return ends_ms


def open_proposal_for(offer: GrantOffer, ends_ms: int) -> GrantInfo | None:
    """Return the open proposal that an approver supports by choosing an end time. It never lasts longer than that.

    Two approvers who both choose "30d" mean slightly different times, and must still vote on the same proposal.
    """
    return next((info for info in offer.proposed if info.grant.ends_ms <= ends_ms), None)

"""The descriptions of agents and of their holds that `acp agents` and the console share."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from agent_consensus.formats.escape import Escaped, concat
from agent_consensus.formats.names import EVERY_TARGET, lineage, looks_like_pattern
from agent_consensus.formats.quoting import quote
from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication._util.shell import shell_quote
from replication.api.descriptions import typed_reasons
from replication.api.messages.agents import MAX_REASON_LENGTH, HoldDetail, TypedReason
from replication.api.messages.voting import ProposalInfo
from replication.api.renewal import describe_seconds
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.ui.activity.agents import Agent
from replication.ui.activity.calls import CallPage, LoggedCall, VoterVerdict
from replication.ui.activity.history import ValueHistory
from replication.ui.text.calls import render_agent, render_value
from replication.ui.text.grants import format_end
from replication.ui.text.labels import label
from replication.ui.text.status import on_behalf

NO_AGENTS: Final = "No agent has requested a permit yet, and there are no holds."
NO_MATCH: Final = "No agent matches the filters."
NO_MATCH_SO_FAR: Final = "No agent on this page matches the filters. The search continues on the next page."
NEVER_SEEN: Final = "The voters have no record of a call by this agent. You can still place a hold on the name."
ARGUMENTS_OFF: Final = (
    "New calls show no arguments or conversations, because the voters set permits.log_arguments = false."
)


def agent_label(name: str) -> Escaped:
    """Render the name of an agent, or of `*`."""
    return Escaped("* (every agent)") if name == EVERY_TARGET else render_agent(name)


def inheritance(agent: Agent) -> Escaped:
    """Name the parent from which an agent inherits its status, or return an empty string."""
    return concat("inherited from ", agent_label(agent.inherited_from)) if agent.inherited_from else Escaped()


class Remark(NamedTuple):
    """One reason for a hold or a release. Only the words that its author chose are a quotation."""

    author: str
    text: str
    is_quotation: bool = False

    @property
    def ending(self) -> str:
        """An ellipsis if the text was cut. It follows the quotation, because the author did not write it."""
        return ELLIPSIS if len(self.text) == MAX_REASON_LENGTH else ""

    @property
    def line(self) -> Escaped:
        """The remark for a terminal."""
        text = Escaped(quote(self.text)) if self.is_quotation else self.text
        return concat(self.author and f"{self.author}: ", text, self.ending)


def hold_reasons(hold: HoldDetail) -> list[Remark]:
    """Return the proposer's reason for a hold, and the reasons of the people who approved it."""
    typed = _quotations(hold.typed_reasons)
    if hold.is_evidence_missing:
        return [*typed, Remark("", "The evidence is no longer available.")]
    if not hold.reason:
        return typed or [Remark("", "No reason was given.")]
    with suppress(ValueError):  # Evidence without a reason is shown as it is.
        fields = msgspec.json.decode(hold.reason, type=dict[str, object])
        is_renewal = re.fullmatch(r'{"renews":"(prop-[0-9]+)"}', hold.reason)
        text = f"Renews {is_renewal[1]}." if is_renewal else render_value(fields)
        return [Remark(hold_proposer(hold), text), *typed]
    author = "" if hold.is_from_genesis else hold_proposer(hold)
    return [Remark(author, hold.reason, not (hold.is_automatic or hold.is_from_genesis)), *typed]


def release_reasons(release: ProposalInfo) -> list[Remark]:
    """Return the proposer's reason for a release, and the reasons of the people who approved it."""
    reason = (release.evidence or {}).get("reason")
    proposed = [TypedReason(release.proposer_id, release.requested_by, reason)] if isinstance(reason, str) else []
    return _quotations([*proposed, *typed_reasons(release)])


def _quotations(reasons: Sequence[TypedReason]) -> list[Remark]:
    """Quote each reason once, because the operator of several voters gives the same one for each."""
    authors = group_by_key(((reason.text, reason.requested_by), reason.author) for reason in reasons)
    return [
        Remark(on_behalf(", ".join(sorted(set(names))), requested_by), text[:MAX_REASON_LENGTH], is_quotation=True)
        for (text, requested_by), names in authors.items()
    ]


def hold_proposer(hold: HoldDetail) -> str:
    """Name the voter that proposed a hold, and on whose behalf."""
    return f"{hold.proposer} (automatic)" if hold.is_automatic else on_behalf(hold.proposer, hold.requested_by)


def other_holds(agent: Agent) -> str:
    """Return a phrase such as "and 2 more holds", or an empty string.

    The count leaves out what is shown separately: the strictest hold in force, and the listed pending holds.
    """
    count = len(agent.holds[1:]) + agent.omitted_holds
    return f"and {pluralize(count, 'more hold')}" if count else ""


def call_outcome(call: LoggedCall) -> str:
    """Describe a call's outcome. It is "unconfirmed" if at most f voters report it, who could all be faulty."""
    return label(call.shown_outcome, is_shadow=call.is_shadow) + ("" if call.is_confirmed else " (unconfirmed)")


def call_reason(call: LoggedCall) -> str:
    """Return the first finding of the most common objection to a call, as untrusted text, or an empty string.

    If only one of several voters gave that reason, the text starts with the name of the voter. For a call that its
    user confirmed, the text names the user instead.
    """
    if call.confirmation and not call.proposal_id:
        return call.confirmation
    objections = (verdict for verdict in call.verdicts if verdict.value is not VerdictValue.ALLOW and verdict.reason)
    voters = group_by_key((_first_reason(verdict), verdict.voter) for verdict in objections)
    reason, names = max(voters.items(), key=lambda item: len(item[1]), default=("", []))
    return f"{names[0]}: {reason}" if len(names) == 1 and len(call.verdicts) > 1 else reason


def _first_reason(verdict: VoterVerdict) -> str:
    findings = verdict.explanation.findings if verdict.explanation and verdict.code is not VerdictCode.HOLD else ()
    return f"{findings[0].check}: {findings[0].reason}" if findings else verdict.reason


def describe_history(history: ValueHistory) -> str:
    """Say in one sentence whether an agent has passed a value to a tool before."""
    kinds = (
        (history.approved, "that an approver allowed"),
        (history.allowed, "that the policy allowed"),
        (history.shadow, "that only shadow mode allowed"),
    )
    since = format_end(history.since_ms)
    if uses := [f"{pluralize(count, 'call')} {kind}" for count, kind in kinds if count]:
        return f"Used in {' and '.join(uses)} since {since}."
    if history.unknown or not (history.is_complete or history.searched):
        return "Earlier use is unknown: the voters' records are incomplete."
    if not history.searched:
        return "No earlier call of this tool was found for this agent."
    older = "" if history.is_complete else " Older calls are unknown."
    return f"No earlier use found (searched back to {since}).{older}"


def describe_retention(page: CallPage) -> str:
    """Say how long the voters keep calls, or return an empty string if that is unknown."""
    if not page.retention_ms:
        return ""
    period = describe_seconds(page.retention_ms / 1000).replace(".0 ", " ")
    return f"At the rate so far, the voters keep calls for {period}."


def with_depths(agents: Sequence[Agent]) -> list[tuple[Agent, int]]:
    """Pair each agent with the number of its parents that the list shows directly above it."""
    rows = []
    parents: list[str] = []
    for agent in agents:
        parents = [name for name in parents if name in lineage(agent.name)[:-1]]
        rows.append((agent, len(parents)))
        parents.append(agent.name)
    return rows


def release_commands(agent: Agent, flags: str = "") -> list[Escaped]:
    """Return the commands that together make an agent active. Each ends only holds that are not newer than these."""
    numbers = group_by_key((hold.target, hold.number) for hold in agent.holds)
    return [command("propose release", target, f" --seen {max(seen)}{flags}") for target, seen in numbers.items()]


def hold_command(action: str, name: str, options: str = "") -> Escaped:
    """Return the command that proposes a hold on exactly this agent."""
    return command(f"propose {action}", name, options + (" --literal" if looks_like_pattern(name) else ""))


def command(words: str, name: str, options: str = "") -> Escaped:
    """Return an `acp` command line whose argument is an agent's name, which may resemble an option."""
    if name.startswith("-"):
        return concat(f"acp {words}", options, " -- ", shell_word(name))
    return concat(f"acp {words} ", shell_word(name), options)


def shell_word(text: str) -> str:
    """Quote a name for a shell. Its backslashes are not escaped, because the command would then name another agent."""
    word = shell_quote(text)
    return Escaped(word) if word.isascii() and word.isprintable() else word

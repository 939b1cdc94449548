"""Notification settings, the rules for when a notification is sent, and the text of notifications.

This module does no I/O. Notifications are derived from the current cluster state and from the events already sent.
Nothing is queued, so a failed delivery is never retried with stale content.

A notification contains a link and a command, but no voting button, because voting requires a key that a chat service
does not have.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final
from zoneinfo import ZoneInfo

from msgspec import Meta, Struct

from agent_consensus.formats.escape import Escaped, printable, printable_json
from replication._util.plural import pluralize
from replication.api.convert import plain
from replication.api.messages import Membership, ProposalInfo
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.holds import HOLD_ACTIONS
from replication.consensus.rules import max_byzantine_faults
from replication.schema.grants import GRANT
from replication.ui.text.calls import Call, approval_extent, render_call, render_name, render_restriction
from replication.ui.text.describe import describe_proposal, describe_target
from replication.ui.text.findings import describe_finding
from replication.ui.text.grants import format_end, grant_scope
from replication.ui.text.labels import label, word_for
from replication.ui.text.review import collect_grounds
from replication.ui.text.status import execution_status, is_superseded, no_quorum_reason, on_behalf, outlook, priority
from replication.verify import EpochChain

MAX_NOTIFICATIONS_PER_MESSAGE: Final = 10
"""The maximum number of notifications that one message shows in full.

Further proposed holds go into the next message. Other notifications are only counted.
"""

MAX_HEADLINE_CHARS: Final = 100
"""The maximum length of a name or a summary in a title, so that a long name cannot push the outcome out of view."""

MAX_EVIDENCE_CHARS: Final = 600
"""The maximum number of characters of evidence in a notification."""

MAX_FINDINGS: Final = 3
"""The maximum number of findings that a notification shows in full."""

_AT = "@\N{FULLWIDTH COMMERCIAL AT}"
_COLON = ":\N{FULLWIDTH COLON}"
_SLASH = "/\N{FULLWIDTH SOLIDUS}"
_DOT: Final = ".\N{FULLWIDTH FULL STOP}\N{IDEOGRAPHIC FULL STOP}\N{HALFWIDTH IDEOGRAPHIC FULL STOP}\N{ONE DOT LEADER}"
"""The characters that separate host name labels (RFC 3490), and U+2024, which normalizes to a dot."""

_MENTION_OR_LINK: Final = re.compile(
    rf"[{_AT}<]|(?<=[\]{_AT}<])\(|[{_COLON}](?=[{_SLASH}]{{2}})|(?<=\w)[{_DOT}](?=[^\W\d]|\d+[{_DOT}])"
)
"""Characters that start a mention or link in some chat service, including dots in host names and IP addresses."""


_Address = Annotated[str, Meta(pattern=r"\A(?:https?://[!-~]+)?\Z")]


class EventType(StrEnum):
    """The events that trigger a notification, from least to most urgent."""

    RESOLVED = "resolved"
    """The cause of a pager incident no longer exists. This event goes only to pagers, regardless of `events`."""
    DECIDED = "decided"
    """A proposal that triggered a `vote-needed` or `vote-reminder` notification has been decided."""
    VOTE_NEEDED = "vote-needed"
    """A proposal still needs a vote after `vote_delay_seconds`."""
    VOTE_REMINDER = "vote-reminder"
    """A proposal still needs a vote when half of its voting time has passed."""
    EXECUTION_OVERDUE = "execution-overdue"
    """No executor has reported success for an approved proposal within `execution_timeout_seconds`."""
    CLUSTER_UNAVAILABLE = "cluster-unavailable"
    """The node has been unreachable, or unable to reach a quorum, for a minute."""

    @property
    def severity(self) -> str:
        """The Apprise notification type for this event."""
        match self:
            case EventType.DECIDED | EventType.RESOLVED:
                return "success"  # Pagers resolve the incident on "success".
            case EventType.VOTE_NEEDED | EventType.VOTE_REMINDER:
                return "warning"
            case EventType.EXECUTION_OVERDUE | EventType.CLUSTER_UNAVAILABLE:
                return "failure"


class NotifySettings(Struct, frozen=True):
    """The settings of `acp service notify`, read from notify.toml."""

    urls: Annotated[tuple[str, ...], Meta(min_length=1)]
    """The Apprise URLs of the destinations, such as "slack://..." or "mailto://...".

    At least one URL is required. The URLs contain credentials, so keep the file private. The placeholder `{incident}`
    in a URL is replaced with a deduplication key for each proposal. PagerDuty URLs get this key automatically.
    """
    console: _Address | tuple[_Address, ...] = ()
    """The base URL of the web console, or a list of base URLs, used for links to proposals.

    List every console, because a device key works only at the console where it was enrolled.
    """
    events: tuple[EventType, ...] = (
        EventType.VOTE_NEEDED,
        EventType.VOTE_REMINDER,
        EventType.DECIDED,
        EventType.EXECUTION_OVERDUE,
    )
    """The events that trigger a notification.

    The choices are "vote-needed", "vote-reminder", "decided", "execution-overdue" and "cluster-unavailable". The
    default is all of them except "cluster-unavailable".
    """
    include_evidence: bool = False
    """Whether notifications include the first 600 characters of a proposal's evidence or of a tool call's arguments.

    They then also include the first three findings on a tool call, with their values.
    """
    vote_delay_seconds: Annotated[float, Meta(ge=0)] = 10
    """The time in seconds that policies have to vote on a new proposal before approvers are notified."""
    execution_timeout_seconds: Annotated[float, Meta(ge=0)] = 300
    """The time in seconds that executors have to report success before "execution-overdue" is sent."""
    timezone: str = "UTC"
    """The IANA time zone in which deadlines are shown, such as "Europe/Berlin"."""

    def __post_init__(self) -> None:
        try:
            self.local(0)
        except (KeyError, ValueError, OSError):
            raise ValueError(
                f"timezone must be an IANA name such as Europe/Berlin, not {self.timezone!r:.80}"
            ) from None

    @property
    def consoles(self) -> list[str]:
        """The console base URLs as a list, without trailing slashes."""
        return [url.rstrip("/") for url in ((self.console,) if isinstance(self.console, str) else self.console) if url]

    def local(self, at_ms: int) -> dt.datetime:
        """Convert milliseconds since the Unix epoch to a time in `timezone`. UTC works without a time zone database."""
        return dt.datetime.fromtimestamp(at_ms / 1000, dt.UTC if self.timezone == "UTC" else ZoneInfo(self.timezone))


@dataclass(frozen=True, slots=True)
class Notification:
    """An event to notify approvers about, with the data needed to describe it.

    Attributes:
        event: The type of the event.
        proposal: The affected proposal, or None for an event about the whole cluster.
        problem: The cause of a `CLUSTER_UNAVAILABLE` event.
        epochs: The verified epochs, which are used to describe a governance change.
        awaited_approvals: The approvals that the node is waiting for, if it uses the `approvers` policy.
        missed: The ID of a proposal that was archived before its end was reported. `proposal` is then None.
    """

    event: EventType
    proposal: ProposalInfo | None = None
    problem: str = ""
    epochs: EpochChain | None = None
    awaited_approvals: str = ""
    missed: str = ""

    @property
    def action(self) -> str:
        """The action of the affected proposal, or an empty string."""
        return "" if self.proposal is None else self.proposal.action


def next_batch(due: Sequence[Notification]) -> list[Notification]:
    """Select the notifications that the next message accounts for, most important first.

    An open proposal for a hold is never merely counted. If the message has no room for it, it stays due.
    """

    def is_proposed_hold(notification: Notification) -> bool:
        proposal = notification.proposal
        return proposal is not None and proposal.action in HOLD_ACTIONS and not proposal.decided

    def rank(notification: Notification) -> tuple[bool, bool, int]:
        return notification.proposal is not None, not is_proposed_hold(notification), priority(notification.action)

    ordered = sorted(due, key=rank)
    counted = [item for item in ordered[MAX_NOTIFICATIONS_PER_MESSAGE:] if not is_proposed_hold(item)]
    return ordered[:MAX_NOTIFICATIONS_PER_MESSAGE] + counted


@dataclass(frozen=True, slots=True)
class NotificationBuilder:
    """A builder that selects the notifications to send and formats them as messages.

    Attributes:
        settings: The settings from notify.toml.
        voter: The voter whose missing vote triggers notifications. If empty, every open proposal triggers them.
    """

    settings: NotifySettings
    voter: str = ""

    def next_event(
        self, proposal: ProposalInfo, awaits_receipt: bool, sent: Collection[str], now_ms: int
    ) -> EventType | None:
        """Return the next event to send about a proposal, or None if there is nothing to send now.

        Args:
            proposal: The current state of the proposal.
            awaits_receipt: Whether the proposal is approved and has no successful receipt yet.
            sent: The events that were already sent about the proposal.
            now_ms: The current time in milliseconds since the Unix epoch.
        """
        settings = self.settings
        waited = {EventType.VOTE_NEEDED, EventType.VOTE_REMINDER}.intersection(sent)
        if proposal.decided:
            is_late = abs(now_ms - proposal.decided_ms) >= 1000 * settings.execution_timeout_seconds
            possible = {EventType.DECIDED: bool(waited), EventType.EXECUTION_OVERDUE: awaits_receipt and is_late}
        elif self.voter and proposal.vote_of(self.voter):
            possible = {}
        else:
            # A proposal is dated in the future while block time is ahead, and the clock repair itself needs votes.
            delay_elapsed = abs(now_ms - proposal.created_ms) >= 1000 * settings.vote_delay_seconds
            half_elapsed = 2 * now_ms >= proposal.created_ms + proposal.ends_ms
            possible = {
                EventType.VOTE_REMINDER: delay_elapsed and half_elapsed,
                EventType.VOTE_NEEDED: delay_elapsed and not waited,
            }
        wanted = (event for event, applies in possible.items() if applies and event in settings.events)
        return next((event for event in wanted if event not in sent), None)

    def message(
        self, notifications: Sequence[Notification], membership: Membership | None, now_ms: int
    ) -> tuple[str, str]:
        """Return the title and body of a message that combines one or more notifications."""
        parts = [
            (self._headline(notification, now_ms), self._details(notification, membership, now_ms))
            for notification in notifications[:MAX_NOTIFICATIONS_PER_MESSAGE]
        ]
        if len(notifications) == 1:
            return parts[0][0], "\n".join(parts[0][1])
        paragraphs = ["\n".join((headline, *details)) for headline, details in parts]
        if len(notifications) > MAX_NOTIFICATIONS_PER_MESSAGE:
            paragraphs.append(f"And {len(notifications) - MAX_NOTIFICATIONS_PER_MESSAGE} more: acp proposal list")
        urgent = max(
            notifications[:MAX_NOTIFICATIONS_PER_MESSAGE],
            key=lambda notification: list(EventType).index(notification.event),
        )
        return f"{self._headline(urgent, now_ms)} (and {len(notifications) - 1} more)", "\n\n".join(paragraphs)

    def _headline(self, notification: Notification, now_ms: int) -> str:
        proposal = notification.proposal
        if notification.missed:
            return f"{notification.missed} has ended and is archived"
        if proposal is None:
            is_resolved = notification.event is EventType.RESOLVED
            return "The cluster is available again" if is_resolved else "The cluster is unreachable or has no quorum"
        headline = _subject(proposal, notification.epochs)
        if proposal.decided:
            late = (
                ", but not executed"
                if notification.event is EventType.EXECUTION_OVERDUE or is_superseded(proposal)
                else ""
            )
            return f"{headline}: {label(word_for(proposal.action, proposal.decision)).lower()}{late}"
        end = self.settings.local(proposal.ends_ms)
        day = "" if end.date() == self.settings.local(now_ms).date() else f" on {end.day} {end:%B}"
        still = "still " if notification.event is EventType.VOTE_REMINDER else ""
        return f"{headline}: your vote is {still}needed by {end:%H:%M %Z}{day}"

    def _details(self, notification: Notification, membership: Membership | None, now_ms: int) -> list[str]:
        proposal = notification.proposal
        if notification.missed:
            return ["The notifier missed the decision. Read it on a node's host:", f"acp show {notification.missed}"]
        if proposal is None:
            return [defang(notification.problem), "acp doctor"]
        changes = describe_proposal(proposal, notification.epochs).differences
        lines = [f"{proposal.id}, proposed by {on_behalf(proposal.proposer_id, proposal.requested_by)}"]
        lines += [
            f"{name.replace('.', ' ')}: from {old} to {new}"
            for name, old, new in changes[:MAX_NOTIFICATIONS_PER_MESSAGE]
        ]
        call = Call.of(proposal.action, proposal.evidence)
        if call is not None and call.previous:
            lines.append(f"repeats {call.previous}, an earlier call with the same tool and arguments")
        if proposal.restriction is not None:
            lines.append(render_restriction(proposal.restriction, chat=True))
        if proposal.grant is not None:
            lines.append(f"until {format_end(proposal.grant.ends_ms)}")
        if proposal.approvals:
            votes = (f"{item.approver} votes {word_for(proposal.action, item.value)}" for item in proposal.approvals)
            lines.append(f"signed: {', '.join(votes)}")
        lines += self._findings(proposal, membership)
        if not proposal.decided:
            requirements = outlook(proposal, now_ms, membership), notification.awaited_approvals
            lines += [line.replace("@", "") for line in requirements]  # Approver names must not become chat mentions.
        elif proposal.approved and proposal.action not in (PERMIT, GRANT):
            lines.append(f"executed: {execution_status(proposal, membership) or 'by the cluster itself'}")
        elif proposal.tally is not None:
            lines.append(no_quorum_reason(proposal.tally))
        safe_lines = [defang(line) for line in lines if line]
        if self.settings.include_evidence and call is not None:
            safe_lines.append(f"call: {defang(render_call(call.tool, call.arguments, MAX_EVIDENCE_CHARS, chat=True))}")
        elif self.settings.include_evidence and proposal.grant is not None:
            safe_lines.append(f"grant: {defang(grant_scope(proposal.grant, chat=True))}")
        elif self.settings.include_evidence and proposal.evidence is not None and not changes:
            text = json.dumps(plain(proposal.evidence), ensure_ascii=False)
            more = "..." if len(text) > MAX_EVIDENCE_CHARS else ""
            safe_lines.append(f"evidence: {_bracket_triggers(printable_json(text[:MAX_EVIDENCE_CHARS]))}{more}")
        safe_lines.append(f"acp show {proposal.id}")
        return safe_lines + [f"{console}/proposals/{proposal.id}" for console in self.settings.consoles]

    def _findings(self, proposal: ProposalInfo, membership: Membership | None) -> list[str]:
        """Describe the findings that the most voters signed. Their values are evidence, but their checks are not."""
        signed = Counter(verdict.explanation for verdict in proposal.verdicts if verdict.explanation)
        if proposal.decided or not signed:
            return []
        ((explanation, _),) = signed.most_common(1)
        total = len(explanation.findings) + explanation.omitted
        checks = dict.fromkeys(render_name(finding.check, chat=True) for finding in explanation.findings)
        max_faulty = max_byzantine_faults(len(membership.voters)) if membership else len(proposal.verdicts)
        grounds, _ = collect_grounds(proposal.verdicts, max_faulty)
        lines = [f"{grounds.kind.label} ({pluralize(total, 'finding')}: {', '.join(checks):.{MAX_EVIDENCE_CHARS}})"]
        if self.settings.include_evidence:
            shown = explanation.findings[:MAX_FINDINGS]
            lines += [describe_finding(finding, chat=True) for finding in shown]
            if total > len(shown):
                lines.append(f"and {pluralize(total - len(shown), 'more finding')}")
        return lines


def _subject(proposal: ProposalInfo, epochs: EpochChain | None) -> str:
    """Return the part of a title that describes a proposal. For a call, it has the tool but no arguments."""
    description = describe_proposal(proposal, epochs)
    if proposal.action == GOVERNANCE or not proposal.target:
        return _shorten(description.headline)
    target = _shorten(describe_target(proposal.target, chat=True))
    if proposal.action == PERMIT:
        call = description.call
        subject = defang(render_call(call.tool, None, chat=True)) if call else "a tool call"
        return f"allow {subject} {approval_extent(proposal.tool)} for {target}"
    if proposal.grant is not None:
        return f"grant a value in {defang(render_call(proposal.grant.tool, None, chat=True))} for {target}"
    detail = "" if proposal.restriction else description.detail  # The body has the patterns.
    return f"{defang(proposal.action)} {target}" + (f": {_shorten(detail)}" if detail else "")


def _shorten(text: str) -> str:
    escaped = printable(text)
    return defang(Escaped(escaped if len(escaped) <= MAX_HEADLINE_CHARS else f"{escaped[:MAX_HEADLINE_CHARS]}..."))


def defang(text: str) -> str:
    """Neutralize line breaks, mentions and links in untrusted text, as in ``evil[.]example``."""
    return _bracket_triggers(printable(text))


def _bracket_triggers(text: str) -> str:
    return _MENTION_OR_LINK.sub(r"[\g<0>]", text)

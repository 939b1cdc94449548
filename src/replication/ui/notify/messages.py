"""The rules for when a notification is sent, and its text.

This module does no I/O. Notifications are derived from the current cluster state and from the events already sent,
so a failed delivery is never retried with stale content. Only a `NewsItem` waits, because it states a fact of the past.

A notification contains a link but no voting button, because voting requires a key that a chat service does not have.
Every title and line starts with this module's own words. Text from an agent follows as one identifier or in quotes,
so that it cannot imitate the message. It is masked, because the audit log can have a credential.
"""

from __future__ import annotations

import datetime as dt
import json
import re
import urllib.parse
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct, structs

from agent_consensus.formats.escape import Escaped, concat, printable
from agent_consensus.formats.quoting import quote
from replication.admin.doctor.checks import DoctorFinding, Severity
from replication.api.convert import plain
from replication.api.messages.cluster import Membership
from replication.api.messages.voting import ExecutionOutcome, ProposalInfo
from replication.consensus.holds import HOLD_ACTIONS
from replication.consensus.rules import max_byzantine_faults
from replication.protocol.schema.free_text import mask_argument
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.masks import mask_document, mask_text
from replication.protocol.schema.tool_calls.explanations import FindingRecord
from replication.protocol.schema.tool_calls.grants import value_in
from replication.protocol.verify.epochs import EpochChain
from replication.ui.notify.settings import DEFAULT_APPROVED_ACTIONS, EventType, NotifySettings
from replication.ui.text.calls import (
    ProposedCall,
    cut,
    render_agent,
    render_call,
    render_name,
    render_restriction,
    render_value,
)
from replication.ui.text.describe import describe_proposal, describe_target
from replication.ui.text.findings import UNQUOTED, quote_shortened
from replication.ui.text.grants import format_end, grant_scope
from replication.ui.text.labels import label, word_for
from replication.ui.text.review import collect_grounds
from replication.ui.text.status import is_executed, is_superseded, no_quorum_reason, priority, state

MAX_NOTIFICATIONS_PER_MESSAGE: Final = 10
"""The maximum number of notifications that one message shows in full.

Further proposed holds and superseded actions go into the next message. Other notifications are only counted.
"""

MAX_NAMED_APPROVALS: Final = 40
"""The maximum number of further approvals of which a message shows only the headline."""


MAX_HEADLINE_CHARS: Final = 100
"""The maximum length of a name or a summary in a title, so that a long name cannot push the outcome out of view."""

MAX_EVIDENCE_CHARS: Final = 600
"""The maximum number of characters of evidence in a notification."""

MAX_FINDINGS: Final = 3
"""The maximum number of reasons for a review that a notification shows."""

_CHECKS_WITH_FIXED_REASONS: Final = ("rule", "limit", "policy", "origin")
"""The checks whose reasons come from the policy file or from this package, and so contain no argument's value."""

_SUPERSEDED: Final = "Superseded, and not executed"

_POINTERS: Final = ("Decide: ", "Details: ", "For details, ")
"""The beginnings of the lines that say where a person can read everything."""

_AT = "@\N{FULLWIDTH COMMERCIAL AT}"
_COLON = ":\N{FULLWIDTH COLON}"
_SLASH = "/\N{FULLWIDTH SOLIDUS}"
_DOT: Final = ".\N{FULLWIDTH FULL STOP}\N{IDEOGRAPHIC FULL STOP}\N{HALFWIDTH IDEOGRAPHIC FULL STOP}\N{ONE DOT LEADER}"
"""The characters that separate host name labels (RFC 3490), and U+2024, which normalizes to a dot."""

_MENTION_OR_LINK: Final = re.compile(
    rf"[{_AT}<]|(?<=[\]{_AT}<])\(|[{_COLON}](?=[{_SLASH}]{{2}})|(?<=\w)[{_DOT}](?=[^\W\d]|\d+[{_DOT}])"
)
"""Characters that start a mention or link in some chat service, including dots in host names and IP addresses."""


class NewsItem(Struct, frozen=True):
    """An event from the audit log with its finished text, which an archive or a restore cannot take away.

    Attributes:
        event: `APPROVED`, `SUPERSEDED`, or `WARNING` for something that the notifier could not read.
        subject: The notifier's name for the proposal, or for the entries that it could not read.
        is_urgent: Whether the item is shown before others.
        more: The number of later approvals for which a destination's queue had no room.
    """

    event: EventType
    subject: str
    headline: str
    details: tuple[str, ...]
    is_urgent: bool = True
    more: int = 0

    def with_one_more(self) -> NewsItem:
        """Return the item with a further approval in `more`."""
        return structs.replace(self, more=self.more + 1)


@dataclass(frozen=True, slots=True)
class Notification:
    """An event to notify approvers about, with the data needed to describe it.

    Attributes:
        event: The type of the event.
        proposal: The affected proposal, or None for an event about the whole cluster.
        subject: The subject of an event without a proposal: a voter, a CA, the cluster, the notifier or an outage.
        warnings: The subject's current warnings, by kind.
        reported: The messages of the subject's warnings in the previous notification, by kind.
        epochs: The verified epochs, which are used to describe a governance change.
        missed: The notifier's name for a proposal whose end it cannot report. `proposal` is then None.
        is_void: Whether a restore or a clock repair has ended that proposal. Otherwise it is archived.
            With `news`, whether there has been a restore or a clock repair since.
        news: The event from the audit log. `proposal` is then None.
    """

    event: EventType
    proposal: ProposalInfo | None = None
    epochs: EpochChain | None = None
    missed: str = ""
    subject: str = ""
    warnings: Mapping[str, DoctorFinding] = field(default_factory=dict)
    reported: Mapping[str, str] = field(default_factory=dict)
    is_void: bool = False
    news: NewsItem | None = None

    @property
    def action(self) -> str:
        """The action of the affected proposal, or an empty string."""
        return "" if self.proposal is None else self.proposal.action


def next_batch(due: Sequence[Notification]) -> list[Notification]:
    """Select the notifications that the next message accounts for, most important first.

    An open proposal for a hold is never merely counted, nor is any news but an approval. If the message has no room
    for it, it stays due.
    """

    def is_proposed_hold(notification: Notification) -> bool:
        proposal = notification.proposal
        return proposal is not None and proposal.action in HOLD_ACTIONS and not proposal.decided

    def may_be_counted(notification: Notification) -> bool:
        return notification.event is EventType.APPROVED if notification.news else not is_proposed_hold(notification)

    def rank(notification: Notification) -> tuple[bool, bool, bool, int]:
        proposal = notification.proposal
        is_decided = proposal is not None and proposal.decided
        return proposal is not None, not is_proposed_hold(notification), is_decided, priority(notification.action)

    ordered = sorted(due, key=rank)
    counted = list(filter(may_be_counted, ordered[MAX_NOTIFICATIONS_PER_MESSAGE:]))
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
            is_told = EventType.APPROVED in sent or EventType.SUPERSEDED in sent
            possible = {
                EventType.DECIDED: bool(waited) and not is_told,
                EventType.EXECUTION_OVERDUE: awaits_receipt and is_late,
            }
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

    def news(self, notification: Notification, subject: str, time_ms: int) -> NewsItem:
        """Return the item for an approved or superseded proposal, whose audit entry has the time `time_ms`."""
        lines = [*self._details(notification, None), f"Recorded at {self._moment(time_ms)}."]
        details = tuple(sorted(lines, key=lambda line: line.startswith(_POINTERS)))
        is_urgent = notification.event is EventType.SUPERSEDED or notification.action in DEFAULT_APPROVED_ACTIONS
        return NewsItem(notification.event, subject, self._headline(notification, time_ms), details, is_urgent)

    def news_of_archived(self, event: EventType, subject: str) -> NewsItem:
        """Return the item for an approved or superseded proposal that the voters no longer have."""
        name = _name(subject.partition(".")[0])
        ending = "Approved" if event is EventType.APPROVED else _SUPERSEDED
        details = (f"The proposal is archived, so its action is unknown. On a node's host, run: acp show {name}",)
        return NewsItem(event, subject, f"{ending}: {name}", details)

    def news_of_gap(self, entries: range, since_ms: int) -> NewsItem:
        """Return the item for audit entries that were archived before the notifier read them."""
        since = dt.datetime.fromtimestamp(since_ms // 1000, dt.UTC)
        details = (
            f"The audit entries {entries.start} to {entries[-1]} were archived before the notifier read them.",
            f"Actions that were approved or superseded after {self._moment(since_ms)} may not have been reported.",
            f"On a node's host, run: acp audit report --since {since:%FT%T}",
        )
        return NewsItem(EventType.WARNING, f"entries-{entries.start}", "Decisions may have been missed", details)

    def _moment(self, time_ms: int) -> str:
        moment = self.settings.local(time_ms)
        return f"{moment:%H:%M:%S %Z} on {moment.day} {moment:%B}"

    def message(
        self, notifications: Sequence[Notification], membership: Membership | None, now_ms: int, is_brief: bool = False
    ) -> tuple[str, str]:
        """Return the title and body of a message that combines one or more notifications.

        If the message `is_brief`, its end may be cut off, so the body starts with the way to the details.
        """
        shown = notifications[:MAX_NOTIFICATIONS_PER_MESSAGE]
        parts = [(self._headline(item, now_ms), self._details(item, membership)) for item in shown]
        total = sum(1 + (item.news.more if item.news else 0) for item in notifications)
        if total == 1:
            title, lines = parts[0]
            return title, "\n".join(sorted(lines, key=lambda line: is_brief and not line.startswith(_POINTERS)))
        named = [item.news.headline for item in notifications[len(shown) :] if item.news][:MAX_NAMED_APPROVALS]
        paragraphs = [
            "\n".join(details if notification.subject else (headline, *details))  # A warning starts with its headline.
            for notification, (headline, details) in zip(notifications, parts, strict=False)
        ]
        if is_brief:
            paragraphs = ["\n".join(("For details, run: acp proposal list", *(part[0] for part in parts), *named))]
        elif named:
            paragraphs.append("\n".join(named))
        if rest := total - len(shown) - len(named):
            paragraphs.append(f"And {rest} more: acp proposal list")
        urgent = max(shown, key=lambda notification: list(EventType).index(notification.event))
        return f"{self._headline(urgent, now_ms)} (and {total - 1} more)", "\n\n".join(paragraphs)

    def _headline(self, notification: Notification, now_ms: int) -> str:
        proposal = notification.proposal and _with_masked_target(notification.proposal)
        if notification.news:
            return notification.news.headline
        if notification.missed:
            ending = "Ended by a restore or a clock repair" if notification.is_void else "Ended and archived"
            return f"{ending}: {_name(notification.missed.partition('.')[0])}"
        if proposal is None:
            return cut(_describe_warnings(notification)[0], 2 * MAX_HEADLINE_CHARS)
        subject = _subject(proposal, notification.epochs)
        if proposal.decided:
            return f"{_ending(notification.event, proposal)}: {subject}"
        end = self.settings.local(proposal.ends_ms)
        day = "" if end.date() == self.settings.local(now_ms).date() else f" on {end.day} {end:%B}"
        still = "still " if notification.event is EventType.VOTE_REMINDER else ""
        return f"Decision {still}needed by {end:%H:%M %Z}{day}: {subject}"

    def _details(self, notification: Notification, membership: Membership | None) -> list[str]:
        proposal = notification.proposal and _with_masked_target(notification.proposal)
        if notification.news:
            void = ["A restore or a clock repair came afterward, so another proposal may now have this ID."]
            return [*void * notification.is_void, *notification.news.details]
        if notification.missed:
            return [
                "Ignore the earlier messages about it, because another proposal may now have its ID."
                if notification.is_void
                else "The notifier missed the decision. On a node's host, run: "
                f"acp show {_name(notification.missed.partition('.')[0])}"
            ]
        if proposal is None:
            return [
                *_describe_warnings(notification)[: 2 * MAX_NOTIFICATIONS_PER_MESSAGE],
                "For details, run: acp doctor",
            ]
        lines = [
            *_describe_request(proposal, notification.epochs),
            *(_describe_outcome(proposal, membership) if proposal.decided else self._reasons(proposal, membership)),
            *_describe_receipt(proposal, self.settings.include_evidence),
            *(_describe_evidence(proposal) if self.settings.include_evidence else ()),
        ]
        page = f"/proposals/{urllib.parse.quote(proposal.id, safe='')}"
        links = [f"{'Details' if proposal.decided else 'Decide'}: {url}{page}" for url in self.settings.consoles]
        return [*map(defang, lines), *(links or [f"For details, run: acp show {_name(proposal.id)}"])]

    def _reasons(self, proposal: ProposalInfo, membership: Membership | None) -> Iterator[str]:
        """Say why a call needs approval. A finding that at most f voters signed could be an attacker's text."""
        if proposal.kind is not ProposalKind.CALL:
            return
        max_faulty = max_byzantine_faults(len(membership.voters)) if membership else len(proposal.verdicts)
        grounds, _ = collect_grounds(proposal.verdicts, max_faulty)
        # Values from untrusted text come first, so that harmless findings cannot displace them.
        findings = sorted((*grounds.findings, *grounds.values), key=lambda finding: not finding.source)
        reasons = list(dict.fromkeys(_explain(finding, self.settings.include_evidence) for finding in findings))
        yield from (concat("Why: ", reason) for reason in reasons[:MAX_FINDINGS] or [concat(grounds.kind.label, ".")])
        if reasons[MAX_FINDINGS:] or any(not gap.startswith(UNQUOTED) for gap in grounds.gaps):
            yield "There are more reasons. Read the whole call."
        yield "Without approval, the call does not run."


def _with_masked_target(proposal: ProposalInfo) -> ProposalInfo:
    return structs.replace(proposal, target=mask_text(proposal.target))


def _describe_warnings(notification: Notification) -> list[str]:
    """Return the lines about one subject: its new warnings, those that have ended, and those that continue.

    Critical warnings come first. A warning can contain a node's text, so it is quoted.
    """
    name = _name(notification.subject)
    new, continuing = list[str](), list[str]()
    for kind, warning in sorted(notification.warnings.items(), key=lambda item: item[1].severity != Severity.CRITICAL):
        lines, start = (continuing, "Warning continues") if kind in notification.reported else (new, "Warning")
        lines += f"{start} ({name}): {defang(_phrase(warning.message))}", f"Fix: {defang(_phrase(warning.advice))}"
    ended = (message for kind, message in notification.reported.items() if kind not in notification.warnings)
    return [*new, *(f"Resolved ({name}): {defang(_phrase(message))}" for message in ended), *continuing]


def _explain(finding: FindingRecord, include_evidence: bool) -> Escaped:
    """Describe a finding. Its value, the keys inside an argument and the reason of a check are evidence."""
    argument = _phrase(finding.argument if include_evidence else finding.argument.partition(".")[0])
    if finding.check == "origin" and finding.source:
        text = f"The argument {argument} came from untrusted text: {_phrase(finding.source)}."
    elif finding.check == "origin" and finding.argument:
        text = f"The argument {argument} did not come from a trusted source."
    elif finding.check in _CHECKS_WITH_FIXED_REASONS:
        text = f"The policy requires approval: {_phrase(finding.reason)}."
    elif include_evidence:
        text = f"The check {_phrase(finding.check)} flagged the call: {_phrase(finding.reason)}."
    else:
        text = f"The check {_phrase(finding.check)} flagged the call."
    if include_evidence and finding.value:
        text += f" The value is {quote_shortened(mask_argument(finding.argument, finding.value), chat=True)}."
    return Escaped(text)


def _describe_request(proposal: ProposalInfo, epochs: EpochChain | None) -> Iterator[str]:
    """Yield the lines that say who wants what."""
    description = describe_proposal(proposal, epochs)
    if (call := description.call) is not None:
        wish = concat("call ", render_name(call.tool, chat=True))
        agent = render_agent(proposal.target, chat=True)
        yield concat("The agent ", agent, " wanted to " if proposal.decided else " wants to ", wish, ".")
        if call.previous:
            yield f"The call repeats {call.previous}, which had the same tool and arguments."
    elif proposal.requested_by:
        yield concat("Requested by ", render_name(proposal.requested_by.removeprefix("@"), chat=True), ".")
    for name, old, new in description.differences[:MAX_NOTIFICATIONS_PER_MESSAGE]:
        yield f"Change: {name.replace('.', ' ')}, from {old} to {new}"
    if proposal.restriction is not None:
        yield concat("Restriction: ", render_restriction(proposal.restriction, chat=True))
    if proposal.grant is not None:
        yield f"The grant lasts until {format_end(proposal.grant.ends_ms)}."
    for item in proposal.approvals:
        approver = render_name(item.approver.removeprefix("@"), chat=True)
        yield concat("Approver ", approver, f" voted to {word_for(proposal.action, item.value)}.")


def _ending(event: EventType, proposal: ProposalInfo) -> str:
    """Return the words with which the title about a decided proposal starts."""
    if event is not EventType.APPROVED and proposal.is_superseded:
        return "Not executed, and no longer needed" if proposal.kind is ProposalKind.TERMINATION else _SUPERSEDED
    if event is EventType.RESOLVED and proposal.receipts and is_executed(proposal):
        return "Executed"
    is_late = event is EventType.EXECUTION_OVERDUE or proposal.is_superseded or is_superseded(proposal)
    return f"{defang(label(state(proposal)))}{', but not executed' if is_late else ''}"


def _describe_receipt(proposal: ProposalInfo, include_evidence: bool) -> Iterator[str]:
    """Say why an action has not run. A receipt can contain a command's output, which counts as evidence."""
    if not proposal.receipts or is_executed(proposal):
        return
    ending = [item for item in proposal.receipts if item.outcome is ExecutionOutcome.SUPERSEDED]
    last = (ending or proposal.receipts)[-1]
    later = re.search(r"\bprop-[0-9]{4,16}\b", last.detail) if ending else None
    detail = f": {_phrase(last.detail)}" if include_evidence and last.detail else ""
    yield f"Last report of {_name(last.executor_id)}: {last.outcome}{f' by {later[0]}' if later else ''}{detail}."


def _describe_outcome(proposal: ProposalInfo, membership: Membership | None) -> Iterator[str]:
    if is_superseded(proposal):
        yield "Another change was applied first. Propose this change again."
    elif proposal.is_superseded and proposal.kind is ProposalKind.TERMINATION:
        yield "A release or a newer terminate ended it before an executor reported success."
    elif proposal.is_superseded:
        yield "A later action took its place, so no executor will run it. If it is still needed, propose it again."
    elif is_executed(proposal) is False and membership is not None:
        yield "No executor has reported success." if membership.executors else "The cluster has no executor."
    elif proposal.tally is not None and (reason := no_quorum_reason(proposal.tally)):
        yield f"Cause: {reason}."


def _describe_evidence(proposal: ProposalInfo) -> Iterator[Escaped]:
    evidence = mask_document(plain(proposal.evidence))
    if call := ProposedCall.of(proposal.action, evidence):
        yield concat("Call: ", render_call(call.tool, call.arguments, MAX_EVIDENCE_CHARS, chat=True))
    elif (grant := proposal.grant) is not None:
        value = json.loads(value_in(grant.evidence) or "null")
        shown = grant.value if mask_argument(grant.argument, value) == value else ""
        yield concat("Grant: ", grant_scope(structs.replace(grant, agent=proposal.target, value=shown), chat=True))
    elif evidence and not proposal.kind.is_change:
        yield concat("Evidence: ", cut(render_value(evidence, chat=True), MAX_EVIDENCE_CHARS))


def _subject(proposal: ProposalInfo, epochs: EpochChain | None) -> str:
    """Return the part of a title that describes a proposal. For a call, it has the tool but no arguments."""
    description = describe_proposal(proposal, epochs)
    if proposal.kind.is_change:
        return _shorten(description.headline)
    target = _shorten(describe_target(proposal.target, chat=True)) if proposal.target else ""
    if proposal.kind is ProposalKind.CALL:
        return f"{_name(description.call.tool) if description.call else 'a tool call'} by {target}"
    if proposal.grant is not None:
        return f"grant a value in {_name(proposal.grant.tool)} for {target}"
    detail = "" if proposal.restriction else description.detail  # The body has the patterns.
    return f"{_name(proposal.action)} {target}".rstrip() + (f" ({_shorten(detail)})" if detail else "")


def _name(name: str) -> str:
    return _shorten(render_name(name, chat=True))


def _phrase(text: str) -> Escaped:
    """Quote prose. Its own quotation marks become apostrophes, because their escapes are hard to read."""
    return cut(quote(re.sub('["`]', "'", mask_text(text)), chat=True), MAX_EVIDENCE_CHARS)


def _shorten(text: str) -> str:
    return defang(cut(printable(text), MAX_HEADLINE_CHARS))


def defang(text: str) -> str:
    """Neutralize line breaks, mentions and links in untrusted text, as in ``evil[.]example``."""
    return _MENTION_OR_LINK.sub(r"[\g<0>]", printable(text))

"""Which notifications are due, and their wording.

Pure. What is due is derived from the current record and from what was already sent. Nothing is queued, so a delivery
that failed is never retried with stale content.

A notice carries a link and a command but no voting button: voting needs a key, which a chat service lacks.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final
from zoneinfo import ZoneInfo

from msgspec import Meta, Struct

from replication._util.escape import printable, printable_json
from replication.api.convert import plain
from replication.api.messages import Membership, ProposalInfo
from replication.ui.text.describe import matter_of
from replication.ui.text.status import carried_out, is_overtaken, on_behalf, outlook, why
from replication.verify import EpochChain

MAX_SHOWN: Final = 10
"""Notices spelled out in one message; the rest are only counted."""

MAX_MATTER: Final = 100
"""Characters of a title before its verdict, which a long name must not push out of sight."""

MAX_EVIDENCE: Final = 600
"""Characters of evidence in a notice."""

_AT = "@\N{FULLWIDTH COMMERCIAL AT}"
_COLON = ":\N{FULLWIDTH COLON}"
_SLASH = "/\N{FULLWIDTH SOLIDUS}"
_DOT: Final = ".\N{FULLWIDTH FULL STOP}\N{IDEOGRAPHIC FULL STOP}\N{HALFWIDTH IDEOGRAPHIC FULL STOP}\N{ONE DOT LEADER}"
"""Characters that separate host name labels (RFC 3490), and one that Unicode normalisation turns into a dot."""

_OBEYED: Final = re.compile(
    rf"[{_AT}<]|(?<=[\]{_AT}<])\(|[{_COLON}](?=[{_SLASH}]{{2}})|(?<=\w)[{_DOT}](?=[^\W\d]|\d+[{_DOT}])"
)
"""Characters that start a mention or link in some chat service, including dots in host names and IP addresses."""


_Address = Annotated[str, Meta(pattern=r"\A(?:https?://[!-~]+)?\Z")]


class EventType(StrEnum):
    """The events that can be notified, least urgent first."""

    OVER = "over"
    """The cause of an incident is gone. Only pagers are told, whatever the settings."""
    DECIDED = "decided"
    """A proposal that was notified as waiting is decided."""
    WAITS = "waits"
    """A proposal waits for a vote that no policy has cast."""
    HALF_TIME = "half-time"
    """Half of its time is gone, and the vote is still missing."""
    NOT_CARRIED_OUT = "not-carried-out"
    """It was approved, and no executor has reported success."""
    CANNOT_DECIDE = "cannot-decide"
    """The node does not answer, or hears no quorum."""

    @property
    def severity(self) -> str:
        """Apprise's type of message. The type checker reports an event that is missing here."""
        match self:
            case EventType.DECIDED | EventType.OVER:
                return "success"  # which resolves an incident
            case EventType.WAITS | EventType.HALF_TIME:
                return "warning"
            case EventType.NOT_CARRIED_OUT | EventType.CANNOT_DECIDE:
                return "failure"


class Settings(Struct, frozen=True):
    """notify.toml: `urls` as apprise takes them, which are secrets; `console` is the address that links begin with,
    or a list of them, since a phone's key works at its own console only.

    A proposal waits for approvers once policies had `policy_seconds` for it. Executors have `executor_seconds`.
    Deadlines are given in `timezone`, such as Europe/Berlin.
    """

    urls: Annotated[tuple[str, ...], Meta(min_length=1)]
    console: _Address | tuple[_Address, ...] = ()
    events: tuple[EventType, ...] = (EventType.WAITS, EventType.HALF_TIME, EventType.DECIDED, EventType.NOT_CARRIED_OUT)
    evidence: bool = False
    policy_seconds: Annotated[float, Meta(ge=0)] = 10
    executor_seconds: Annotated[float, Meta(ge=0)] = 300
    timezone: str = "UTC"

    def __post_init__(self) -> None:
        try:
            self.local(0)
        except (KeyError, ValueError, OSError):
            raise ValueError(f"timezone must be a name such as Europe/Berlin, not {self.timezone!r:.80}") from None

    @property
    def consoles(self) -> list[str]:
        """The addresses of `console`, without a slash at the end."""
        return [one.rstrip("/") for one in ((self.console,) if isinstance(self.console, str) else self.console) if one]

    def local(self, at_ms: int) -> dt.datetime:
        """A time in `timezone`. UTC needs no zone database on the host."""
        return dt.datetime.fromtimestamp(at_ms / 1000, dt.UTC if self.timezone == "UTC" else ZoneInfo(self.timezone))


@dataclass(frozen=True, slots=True)
class Notification:
    """One event to send. `problem` is set for CANNOT_DECIDE, `proposal` for others, `known` for a change.
    `followers` is what the node waits for, if it follows approvers.
    """

    event: EventType
    proposal: ProposalInfo | None = None
    problem: str = ""
    known: EpochChain | None = None
    followers: str = ""


@dataclass(frozen=True, slots=True)
class NotificationBuilder:
    """Selects and words the notices about the vote of `voter`, or of all voters if that is empty. `options` are
    appended to suggested commands.
    """

    settings: Settings
    voter: str = ""
    options: str = ""

    def due(self, proposal: ProposalInfo, is_undone: bool, told: Collection[str], now_ms: int) -> EventType | None:
        """The next event to send about a proposal, given those already `told`. `is_undone`: it awaits its receipt."""
        settings = self.settings
        waited = {EventType.WAITS, EventType.HALF_TIME}.intersection(told)
        if proposal.decided:
            is_late = now_ms >= proposal.decided_ms + 1000 * settings.executor_seconds
            possible = {EventType.DECIDED: bool(waited), EventType.NOT_CARRIED_OUT: is_undone and is_late}
        elif self.voter and proposal.vote_of(self.voter):
            possible = {}
        else:
            is_theirs = now_ms >= proposal.created_ms + 1000 * settings.policy_seconds
            is_half = 2 * now_ms >= proposal.created_ms + proposal.ends_ms
            possible = {EventType.HALF_TIME: is_theirs and is_half, EventType.WAITS: is_theirs and not waited}
        wanted = (event for event, is_so in possible.items() if is_so and event in settings.events)
        return next((event for event in wanted if event not in told), None)

    def message(self, notices: Sequence[Notification], membership: Membership | None, now_ms: int) -> tuple[str, str]:
        """Title and body of one message."""
        parts = [
            (self._headline(notice, now_ms), self._details(notice, membership, now_ms))
            for notice in notices[:MAX_SHOWN]
        ]
        if len(notices) == 1:
            return parts[0][0], "\n".join(parts[0][1])
        paragraphs = ["\n".join((headline, *details)) for headline, details in parts]
        if len(notices) > MAX_SHOWN:
            paragraphs.append(f"And {len(notices) - MAX_SHOWN} more: acp proposals{self.options}")
        urgent = max(notices[:MAX_SHOWN], key=lambda notice: list(EventType).index(notice.event))
        return f"{self._headline(urgent, now_ms)} (and {len(notices) - 1} more)", "\n\n".join(paragraphs)

    def _headline(self, notice: Notification, now_ms: int) -> str:
        proposal = notice.proposal
        if proposal is None:
            is_over = notice.event is EventType.OVER
            return "Decisions are possible again" if is_over else "No decision is possible, as far as is known here"
        matter = matter_of(proposal, notice.known).headline
        matter = harmless(matter if len(matter) <= MAX_MATTER else f"{matter[:MAX_MATTER]}...")
        if proposal.decided:
            late = (
                ", but not carried out" if notice.event is EventType.NOT_CARRIED_OUT or is_overtaken(proposal) else ""
            )
            return f"{matter}: {proposal.decision.replace('_', ' ')}{late}"
        end = self.settings.local(proposal.ends_ms)
        day = "" if end.date() == self.settings.local(now_ms).date() else f" on {end.day} {end:%B}"
        still = "still " if notice.event is EventType.HALF_TIME else ""
        return f"{matter}: your vote is {still}needed by {end:%H:%M %Z}{day}"

    def _details(self, notice: Notification, membership: Membership | None, now_ms: int) -> list[str]:
        proposal = notice.proposal
        if proposal is None:
            return [harmless(notice.problem), f"acp doctor{self.options}"]
        changes = matter_of(proposal, notice.known).differences
        lines = [f"{proposal.id}, proposed by {on_behalf(proposal.proposer_id, proposal.requested_by)}"]
        lines += [f"{name.replace('.', ' ')}: from {old} to {new}" for name, old, new in changes[:MAX_SHOWN]]
        if proposal.approvals:
            lines.append("signed: " + ", ".join(f"{one.approver} {one.value}s" for one in proposal.approvals))
        if not proposal.decided:
            needs = outlook(proposal, now_ms, membership), notice.followers
            lines += [line.replace("@", "") for line in needs]  # approvers, not mentions
        elif proposal.approved:
            lines.append(f"carried out: {carried_out(proposal, membership) or 'by the cluster itself'}")
        elif proposal.tally is not None:
            lines.append(why(proposal.tally))
        shown = [harmless(line) for line in lines if line]
        if self.settings.evidence and proposal.evidence is not None and not changes:
            text = json.dumps(plain(proposal.evidence), ensure_ascii=False)
            more = "..." if len(text) > MAX_EVIDENCE else ""
            shown.append(f"evidence: {_disarmed(printable_json(text[:MAX_EVIDENCE]))}{more}")
        shown.append(f"acp show {proposal.id}{self.options}")
        return shown + [f"{console}/proposals/{proposal.id}" for console in self.settings.consoles]


def harmless(text: str) -> str:
    """Defang untrusted text, so that it creates no line break, mention or link: ``evil[.]example``."""
    return _disarmed(printable(text))


def _disarmed(text: str) -> str:
    return _OBEYED.sub(r"[\g<0>]", text)

"""What people are told, and in which words: what waits for a vote, what became of it, what was never carried out.

Pure. What is due follows from what is on record now and what was said before. So nothing is queued: what a service
could not take is worked out again later, and by then it may say something else, or nothing.

A notice has a link and a command, and no button: who may vote is decided by keys, and a chat service has none.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from replication.api import Membership, ProposalInfo, plain
from replication.client.standing import carried_out, outlook, why
from replication.printing import printable, printable_json

MAX_SHOWN: Final = 10
"""Notices in one message. More are counted: nobody reads them in a chat."""

MAX_EVIDENCE: Final = 600
"""Characters of it in a notice; `acp show` has all."""

_AT, _COLON, _SLASH = "@\N{FULLWIDTH COMMERCIAL AT}", ":\N{FULLWIDTH COLON}", "/\N{FULLWIDTH SOLIDUS}"
_DOT: Final = ".\N{FULLWIDTH FULL STOP}\N{IDEOGRAPHIC FULL STOP}\N{HALFWIDTH IDEOGRAPHIC FULL STOP}\N{ONE DOT LEADER}"
"""RFC 3490 has names of hosts split at all but the last, and who normalises text makes a plain dot of that."""

_OBEYED: Final = re.compile(
    rf"[{_AT}<]|(?<=[\]{_AT}<])\(|[{_COLON}](?=[{_SLASH}]{{2}})|(?<=\w)[{_DOT}](?=[^\W\d]|\d+[{_DOT}])"
)
"""What begins a mention or a link somewhere, a bare `evil.example` and an IP address among them."""


class Occasion(StrEnum):
    """What people can be told."""

    WAITS = "waits"
    """A proposal waits for a vote that no policy has cast."""
    HALF_TIME = "half-time"
    """Half of its time is gone, and the vote is still missing."""
    DECIDED = "decided"
    """What people were told of is decided."""
    NOT_CARRIED_OUT = "not-carried-out"
    """It was approved, and no executor has reported success."""
    CANNOT_DECIDE = "cannot-decide"
    """The node does not answer, or hears no quorum."""


class Settings(Struct, frozen=True):
    """notify.toml: `urls` as apprise takes them, which are secrets; `console` is the address that links begin with.

    A proposal waits for people once policies had `policy_seconds` for it. Executors have `executor_seconds`.
    """

    urls: Annotated[tuple[str, ...], Meta(min_length=1)]
    console: Annotated[str, Meta(pattern=r"\A(?:https?://[!-~]+)?\Z")] = ""
    events: tuple[Occasion, ...] = (Occasion.WAITS, Occasion.HALF_TIME, Occasion.DECIDED, Occasion.NOT_CARRIED_OUT)
    evidence: bool = False
    policy_seconds: Annotated[float, Meta(ge=0)] = 10
    executor_seconds: Annotated[float, Meta(ge=0)] = 300


@dataclass(frozen=True, slots=True)
class Notice:
    """One thing to tell. `problem` says why the cluster cannot decide; all other events are about a proposal."""

    event: Occasion
    proposal: ProposalInfo | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Speaker:
    """In whose name notices speak: for the vote of one `member`, or for all if it is empty. `options` are what its
    commands need to reach the cluster.
    """

    settings: Settings
    member: str = ""
    options: str = ""

    def due(self, proposal: ProposalInfo, is_undone: bool, told: Collection[str], now_ms: int) -> Occasion | None:
        """What is to be said about a proposal now. `is_undone`: it is approved, and still to be carried out."""
        settings, waited = self.settings, {Occasion.WAITS, Occasion.HALF_TIME}.intersection(told)
        if proposal.decided:
            is_late = now_ms >= proposal.decided_ms + 1000 * settings.executor_seconds
            possible = {Occasion.DECIDED: bool(waited), Occasion.NOT_CARRIED_OUT: is_undone and is_late}
        elif self.member and proposal.vote_of(self.member):
            possible = {}
        else:
            is_theirs = now_ms >= proposal.created_ms + 1000 * settings.policy_seconds
            is_half = 2 * now_ms >= proposal.created_ms + proposal.ends_ms
            possible = {Occasion.HALF_TIME: is_theirs and is_half, Occasion.WAITS: is_theirs and not waited}
        wanted = (event for event, is_so in possible.items() if is_so and event in settings.events)
        return next((event for event in wanted if event not in told), None)

    def message(self, notices: Sequence[Notice], membership: Membership | None, now_ms: int) -> tuple[str, str]:
        """Title and text of one message. Text of others stands on a line of its own, or last."""
        parts = [(self._headline(notice), self._details(notice, membership, now_ms)) for notice in notices[:MAX_SHOWN]]
        if len(notices) == 1:
            return parts[0][0], "\n".join(parts[0][1])
        paragraphs = ["\n".join((headline, *details)) for headline, details in parts]
        if len(notices) > MAX_SHOWN:
            paragraphs.append(f"And {len(notices) - MAX_SHOWN} more: acp proposals{self.options}")
        return f"{len(notices)} notices", "\n\n".join(paragraphs)

    def _headline(self, notice: Notice) -> str:
        proposal = notice.proposal
        if proposal is None:
            return "No decision is possible, as far as is known here"
        whose = f"the vote of {self.member}" if self.member else "votes"
        said = {
            Occasion.WAITS: f"waits for {whose}",
            Occasion.HALF_TIME: f"still waits for {whose}, and half of its time is gone",
            Occasion.DECIDED: f"is decided: {proposal.decision.replace('_', ' ')}",
            Occasion.NOT_CARRIED_OUT: "was approved and is not carried out",
        }
        return f"{proposal.id} {said[notice.event]}"

    def _details(self, notice: Notice, membership: Membership | None, now_ms: int) -> list[str]:
        proposal = notice.proposal
        if proposal is None:
            return [harmless(notice.problem), f"acp doctor{self.options}"]
        lines = [f"{proposal.action} {proposal.target}", f"proposed by {proposal.proposer_id}"]
        if not proposal.decided:
            end = dt.datetime.fromtimestamp(proposal.ends_ms / 1000, dt.UTC)
            lines += [outlook(proposal, now_ms, membership), f"ends at {end:%H:%M:%S} UTC on {end:%d %B %Y}"]
        elif proposal.approved:
            lines.append(f"carried out: {carried_out(proposal, membership) or 'by the cluster itself'}")
        elif proposal.tally is not None:
            lines.append(why(proposal.tally))
        shown = [harmless(line) for line in lines if line]
        if self.settings.evidence and proposal.evidence is not None:
            text = json.dumps(plain(proposal.evidence), ensure_ascii=False)
            more = "..." if len(text) > MAX_EVIDENCE else ""
            shown.append(f"evidence: {_disarmed(printable_json(text[:MAX_EVIDENCE]))}{more}")
        shown.append(f"acp show {proposal.id}{self.options}")
        if self.settings.console:
            shown.append(f"{self.settings.console.rstrip('/')}/proposals/{proposal.id}")
        return shown


def harmless(text: str) -> str:
    """Text of others in which no chat service or mail reader finds a line, mention or link: ``evil[.]example``."""
    return _disarmed(printable(text))


def _disarmed(text: str) -> str:
    return _OBEYED.sub(r"[\g<0>]", text)

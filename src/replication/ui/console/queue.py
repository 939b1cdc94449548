"""Selects and orders the rows of the Inbox, the console's list of the proposals that wait for a vote.

One agent can open many more tool calls than fit on a page. `read_page` therefore shares each page among the agents, so
that a flood of calls hides neither another agent's call nor the proposal to stop the flood.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from agent_consensus.formats.names import account_of, lineage
from replication._util.grouping import group_by_key
from replication._util.turns import in_turns
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.kinds import ProposalKind
from replication.ui.console.cache import INBOX_PAGE_SIZE, ConsoleCache
from replication.ui.console.incidents import fold
from replication.ui.console.review import kind_of
from replication.ui.text.status import urgency

MAX_SEARCHED: Final = 200
"""The number of calls that one page examines if the user filters by the kind of review.

The kind follows from the voters' findings, which lists of proposals omit, so each call must be read separately.
"""


@dataclass(frozen=True, slots=True)
class QueueFilter:
    """The calls that the Inbox lists. An empty field matches every call, and `agent` includes its sub-agents."""

    agent: str = ""
    tool: str = ""
    kind: str = ""

    def matches_names(self, call: ProposalInfo) -> bool:
        """Return whether a call has the agent and the tool."""
        return self.agent in ("", *lineage(call.target)) and self.tool in ("", call.tool)


@dataclass(frozen=True, slots=True)
class QueuePage:
    """One page of the Inbox.

    Attributes:
        proposals: The proposals other than tool calls that wait for the user. No filter hides them.
        groups: The calls that wait for the user, by agent.
        others: The calls and other proposals that wait only for others.
        reports: For each row other than a call, by its ID: the open reports of its incident, or else only itself.
        end: The position of the next page.
        remaining: The number of proposals after this page.
    """

    proposals: list[ProposalInfo]
    groups: dict[str, list[ProposalInfo]]
    others: list[ProposalInfo]
    reports: dict[str, list[ProposalInfo]]
    end: int
    remaining: int

    @property
    def calls(self) -> list[ProposalInfo]:
        """The calls that wait for the user, from top to bottom."""
        return [call for group in self.groups.values() for call in group]

    def opened_by(self, row: str, awaits_vote: Callable[[ProposalInfo], bool]) -> list[str]:
        """Return the IDs that a row displays. Of an incident, they are the reports that await the user, if any do."""
        reports = self.reports.get(row, [])
        return [item.id for item in reports if awaits_vote(item) == awaits_vote(reports[0])][:INBOX_PAGE_SIZE] or [row]


def agent_of(call: ProposalInfo) -> str:
    """Return the part of the agent's name that it cannot choose. It could vary the rest to get more rows."""
    return account_of(call.target, call.fixed_parts)


async def read_page(
    cache: ConsoleCache, awaits_vote: Callable[[ProposalInfo], bool], wanted: QueueFilter, start: int
) -> QueuePage:
    """Return the page that begins at position `start`.

    No agent can bury the calls of another: enforcement points and their agents take turns to fill a page, and the
    agent with the fewest calls is at the top. Tool calls never push another proposal off a page.
    """
    urgent = sorted(cache.open, key=urgency)
    calls = [item for item in urgent if item.kind is ProposalKind.CALL and wanted.matches_names(item)]
    proposals = sorted(
        (item for item in urgent if item.kind is not ProposalKind.CALL), key=lambda item: not awaits_vote(item)
    )
    reports = {item[0].id: item for item in fold(proposals, cache.rules)}
    ordered = [
        *(item[0] for item in reports.values()),
        # Interleave the calls by agent, and then by enforcement point, which is a call's `requested_by`.
        *in_turns(in_turns(filter(awaits_vote, calls), agent_of), lambda call: call.requested_by),
        *(call for call in calls if not awaits_vote(call)),
    ]
    rows: list[ProposalInfo] = []
    end = start
    for item in await cache.with_calls(ordered[start : start + (MAX_SEARCHED if wanted.kind else INBOX_PAGE_SIZE)]):
        if len(rows) == INBOX_PAGE_SIZE:
            break
        end += 1
        # A call that could not be read has no verdicts. It stays, because it may be of the wanted kind.
        if not item.verdicts or wanted.kind in ("", kind_of(cache, item).category.value):
            rows.append(item)
    waiting = [item for item in rows if awaits_vote(item)]
    return QueuePage(
        proposals=[item for item in waiting if item.kind is not ProposalKind.CALL],
        groups=_by_agent(cache, (item for item in waiting if item.kind is ProposalKind.CALL)),
        others=[item for item in rows if not awaits_vote(item)],
        reports=reports,
        end=end,
        remaining=max(0, len(ordered) - end),
    )


def _by_agent(cache: ConsoleCache, calls: Iterable[ProposalInfo]) -> dict[str, list[ProposalInfo]]:
    groups = group_by_key(
        (agent_of(call), call) for call in sorted(calls, key=lambda call: (kind_of(cache, call).rank, urgency(call)))
    )
    return dict(sorted(groups.items(), key=lambda group: len(group[1])))

"""Reads which agents have made tool calls, for the list of agents and the console's Stop agent button.

Each voter keeps its own table of the agents that it has seen, with the counts of its verdicts. The tables differ even
between correct voters, so they are merged instead of compared. An agent is listed if more than f voters report it, and
each number ignores the f most extreme claims, so that f faulty voters cannot invent, hide or delay an agent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from difflib import get_close_matches
from typing import Final, NamedTuple

from agent_consensus.formats.names import EVERY_TARGET, fold_name, lineage, tree_key
from replication._util.grouping import group_by_key
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE, WIDE_HOLDS_VERSION
from replication.api.client import AsyncClient
from replication.api.client.witnesses import at_least
from replication.api.messages.tool_calls.verdicts import ListSeenAgentsRequest, SeenAgent, SeenAgents
from replication.errors import ReplicationError, UnavailableError
from replication.ui.activity.voters import VoterPanel

LOOKUP_SECONDS: Final = 3.0
"""The time limit of `look_up`, whose result is only advice."""


class SeenReader:
    """A reader of the voters' tables of agents, for the requests of one page.

    Attributes:
        problems: The reason why a voter's report is missing, by voter ID.
        is_required: Whether a read fails if too few voters respond. Otherwise it finds no agent.
    """

    def __init__(self, client: AsyncClient, *, is_required: bool = True) -> None:
        self.is_required = is_required
        self._panel = VoterPanel(client)
        self.problems = self._panel.problems

    async def page(
        self, prefixes: Sequence[str], after: str, size: int, inherits: str = ""
    ) -> tuple[dict[str, SeenAgent], str | None]:
        """Return the agents that follow `after` by name, and the name at which the result ends, or None at the end.

        With the action of a hold in `inherits`, the voters may omit the agents that inherit no such hold.
        """
        pages = await self._ask(ListSeenAgentsRequest(tuple(prefixes), after, size, inherits=inherits))
        # The voters' pages end at different names. `ends` has the last name of each page that is not the final one.
        ends = sorted((page.items[-1].name if page.items else after for page in pages if page.has_more), key=tree_key)
        # Skip the f earliest ends, which could all be lies, so that faulty voters can neither shorten the page nor
        # repeat it.
        end = ends[self._panel.max_faulty] if len(ends) > self._panel.max_faulty else None
        agents = self._confirmed(pages)
        if ends:
            # A voter whose page ended earlier may be able to confirm the later names.
            reported = {agent.name for page in pages for agent in page.items[:size]} - agents.keys()
            agents |= await self.find(
                [name for name in sorted(reported) if tree_key(name) > tree_key(ends[0]) and is_up_to(name, end)]
            )
        return {name: agent for name, agent in agents.items() if is_up_to(name, end)}, end

    async def find(self, names: Sequence[str]) -> dict[str, SeenAgent]:
        """Return those of the named agents that more than f voters have seen, by name."""
        agents: dict[str, SeenAgent] = {}
        for start in range(0, len(names), MAX_PAGE_SIZE):
            request = ListSeenAgentsRequest(names=tuple(names[start : start + MAX_PAGE_SIZE]))
            agents |= self._confirmed(await self._ask(request))
        return agents

    def _confirmed(self, pages: Iterable[SeenAgents]) -> dict[str, SeenAgent]:
        reports = group_by_key(
            (name, agent) for page in pages for name, agent in {agent.name: agent for agent in page.items}.items()
        )
        max_faulty = self._panel.max_faulty
        return {name: _merge(agents, max_faulty) for name, agents in reports.items() if len(agents) > max_faulty}

    async def _ask(self, request: ListSeenAgentsRequest) -> list[SeenAgents]:
        """Return the voters' responses.

        Raises:
            UnavailableError: At most f voters responded, and the result `is_required`.
        """
        pages = await self._panel.ask(lambda voter: self._panel.call(voter, request))
        if self.is_required and len(pages) <= self._panel.max_faulty:
            raise UnavailableError(
                f"Fewer than {self._panel.max_faulty + 1} voters listed their agents. Check acp status, and try again."
            )
        return list(pages.values())


class NameLookup(NamedTuple):
    """How a name relates to the agents that have made calls.

    Attributes:
        is_known: Whether the agent or one of its sub-agents has made a call.
        spellings: The known agents whose names differ from it only in letter case or Unicode form.
        nearest: The known agent with the most similar name, or an empty string if none is known.
        reaches_spellings: Whether a new hold on the name would apply to `spellings`.
    """

    is_known: bool
    spellings: list[str]
    nearest: str
    reaches_spellings: bool


async def look_up(client: AsyncClient, name: str) -> NameLookup | None:
    """Compare a name with a few pages of the known agents that start like it. Return None if the voters do not tell."""
    if name == EVERY_TARGET:
        return None
    known = set[str]()
    with suppress(ReplicationError, TimeoutError):
        reader = SeenReader(client)
        async with asyncio.timeout(LOOKUP_SECONDS):
            for start in name, name[:1], name[: len(name) // 2], "":
                prefixes = {start, start.lower(), start.upper(), start.title()}
                agents, _ = await reader.page(sorted(prefixes), "", DEFAULT_PAGE_SIZE)
                known.update(family for agent in agents for family in lineage(agent) if family != EVERY_TARGET)
                if name in known and len(start) == 1:
                    break
        spellings = sorted(other for other in known - {name} if fold_name(other) == fold_name(name))
        by_folded = {fold_name(other): other for other in sorted(known)}
        nearest = get_close_matches(fold_name(name), by_folded, n=1, cutoff=0)
        is_wide = client.epoch_chain().latest.rules.protocol_version >= WIDE_HOLDS_VERSION
        return NameLookup(name in known, spellings, by_folded[nearest[0]] if nearest else "", is_wide)
    return None


def is_up_to(name: str, end: str | None) -> bool:
    """Return whether `name` does not follow `end` in tree order. None stands for the end of all names."""
    return end is None or tree_key(name) <= tree_key(end)


def _merge(reports: Sequence[SeenAgent], max_faulty: int) -> SeenAgent:
    """Combine the reports on one agent, ignoring the f most extreme claims about each number."""
    last_ms = at_least((report.last_ms for report in reports), max_faulty)
    return SeenAgent(
        name=reports[0].name,
        first_ms=min(-at_least((-report.first_ms for report in reports), max_faulty), last_ms),
        last_ms=last_ms,
        allow=at_least((report.allow for report in reports), max_faulty),
        deny=at_least((report.deny for report in reports), max_faulty),
        review=at_least((report.review for report in reports), max_faulty),
        error=at_least((report.error for report in reports), max_faulty),
        attacks_left=at_least((report.attacks_left for report in reports), max_faulty),
    )

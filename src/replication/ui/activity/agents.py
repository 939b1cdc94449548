"""Lists the agents of a cluster with their status, for `acp agents` and the console's Agents page.

The list is assembled from two sources. The cluster's state has the agents with a *hold*, which is a quarantine,
termination or restriction, and each voter's own records have the agents that it has seen calling. Holds come from
the client's verified reads, and `seen` merges the voters' records.

A list has these sections, in each of which an agent is followed by its sub-agents (see `names.tree_key`):

1. The agents that are themselves terminated, then quarantined, then restricted.
2. The other agents that the voters have seen calling. They may inherit a status from a parent or from `*`.
3. The remaining agents with a pending hold. These come last, because a single voter can propose any name.

`list_agents` reads the sections in batches, and its cursor is a section with the name after which to continue. A page
takes a bounded number of requests, so it may be short although more pages follow.
"""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, end_of_family, is_family, lineage, tree_key
from agent_consensus.results import AgentStatus
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE, MAX_TEXT
from replication.api.client import AsyncClient
from replication.api.messages.agents import (
    AgentRecord,
    GetAgentRequest,
    HeldAgent,
    HeldAgents,
    HoldDetail,
    HoldInfo,
    ListHeldAgentsRequest,
    PendingCallInfo,
)
from replication.api.messages.tool_calls.verdicts import SeenAgent
from replication.consensus.holds import BLOCKING_ACTIONS, HOLD_ACTIONS
from replication.enforcer.gate.gate import STATUS_BY_ACTION
from replication.errors import UsageError
from replication.ui.activity.releases import Read, to_renew
from replication.ui.activity.seen import SeenReader

STATUSES: Final = (*(STATUS_BY_ACTION[action] for action in HOLD_ACTIONS), AgentStatus.ACTIVE)
"""The statuses by which a list can be filtered, strictest first."""

MAX_UNFOLDED: Final = 5
"""The number of sub-agents of one agent that a folded page shows."""

MAX_BATCHES: Final = 12
"""The number of batches of agents after which a page ends."""

MIN_BATCH_SIZE: Final = 50
MAX_PREFIX_LENGTH: Final = 256

_SEEN: Final = "seen"
_PENDING: Final = "pending"
_ACTION_BY_STATUS: Final = {status: action for action, status in STATUS_BY_ACTION.items()}


class Agent(Struct, frozen=True):
    """An agent, or `*`.

    Attributes:
        name: The name, in the form that the cluster stores.
        status: The effect of all holds on the agent and on its parents.
        inherited_from: The parent whose hold determines the status, or an empty string.
        holds: The holds in force on the agent and on its parents. The first one determines the status.
        pending_holds: The holds that are being voted on. A list has only those on the agent itself.
        omitted_holds: The number of further holds on the agent and on its parents, which a list omits.
        calls: The voters' verdicts on the agent's own calls, or None if at most f voters have any.
    """

    name: str
    status: AgentStatus
    inherited_from: str
    holds: tuple[HoldDetail, ...]
    pending_holds: tuple[HoldDetail, ...]
    omitted_holds: int
    calls: SeenAgent | None

    @property
    def own_action(self) -> str:
        """The action of the strictest hold in force on the agent itself, or an empty string."""
        return next((hold.action for hold in self.holds if hold.target == self.name), "")


@dataclass(frozen=True, slots=True)
class AgentFilter:
    """The agents to list: those whose name starts with `prefix`, and that have `status` unless it is None."""

    prefix: str = ""
    status: AgentStatus | None = None

    @classmethod
    def below(cls, name: str, status: AgentStatus | None = None) -> AgentFilter:
        """Return the filter for the sub-agents of an agent."""
        return cls("" if name == EVERY_TARGET else f"{name}/", status)


class AgentPage(Struct, frozen=True):
    """One page of agents.

    Attributes:
        agents: The agents, in the order of the sections.
        next: The URL-safe cursor of the next page, or an empty string on the last page.
        folded: The agents of which the page omits some sub-agents.
        problems: The reason why a voter's report of calls is missing, by voter ID.
        verified: Whether the holds are verified. Without a quorum they are not, and agents may be missing.
    """

    agents: tuple[Agent, ...]
    next: str
    folded: tuple[str, ...]
    problems: Mapping[str, str]
    verified: bool


class Release(Struct, frozen=True):
    """A possible release of an agent, which ends the agent's own holds up to the proposal number `seen`.

    `renews` are the restrictions among them that the voters must approve again first (see `releases`).
    """

    seen: int
    ends: tuple[HoldDetail, ...]
    remaining: tuple[HoldDetail, ...]
    keeps_restrictions: bool
    renews: tuple[HoldInfo, ...]


class AgentDetails(Struct, frozen=True):
    """An agent with all of its holds, and the oldest pending calls of the agent and its sub-agents."""

    agent: Agent
    pending_calls: tuple[PendingCallInfo, ...]
    pending_call_count: int
    verified: bool

    @property
    def releases(self) -> list[Release]:
        """The releases to offer. None of them ends a hold that is newer than the agent's own holds in force.

        The first ends all of those holds. For a stopped agent that has restrictions, a second one keeps them.
        Unverified details offer none, because a release would also end the older holds that a faulty node omits.
        """
        name = self.agent.name
        own = [hold for hold in self.agent.holds if hold.target == name and self.verified]
        blocking = [hold for hold in own if hold.action in BLOCKING_ACTIONS]
        every_hold = (*self.agent.holds, *self.agent.pending_holds)

        def release(holds: Sequence[HoldDetail], *, keeps: bool) -> Release:
            seen = max(hold.number for hold in holds)
            ends = tuple(hold for hold in every_hold if hold.target == name and hold.number <= seen)
            remaining = tuple(hold for hold in every_hold if hold not in ends)
            return Release(seen, ends, remaining, keeps, tuple(to_renew(own, name, seen)) if keeps else ())

        releases = [release(own, keeps=False)] if own else []
        if blocking and blocking != own:
            releases.append(release(blocking, keeps=True))
        return releases


async def get_agent(client: AsyncClient, name: str, read: Read | None = None) -> AgentDetails:
    """Return the details of an agent or of `*`. The voters need not have seen the name.

    Raises:
        UsageError: The name is invalid.
        UnavailableError: Too few voters responded.
    """
    if not is_family(name):
        raise UsageError(f"{name!r:.100} is not a valid agent name. An agent name is {AGENT_FORM}.")
    record: AgentRecord = await (read or client.read)(GetAgentRequest(name))
    calls = await SeenReader(client, is_required=record.verified and read is None).find([name])
    agent = _agent(name, record.holds, 0, calls.get(name))
    return AgentDetails(agent, record.pending_calls, record.pending_call_count, record.verified)


async def list_agents(
    client: AsyncClient,
    agent_filter: AgentFilter,
    *,
    cursor: str = "",
    limit: int = 50,
    is_folded: bool = False,
    read: Read | None = None,
) -> AgentPage:
    """Return one page of agents, the stopped and restricted agents first.

    Args:
        client: A client that can read from every voter.
        agent_filter: The agents to list.
        cursor: The `next` value of the previous page with the same filter.
        limit: The maximum number of agents.
        is_folded: Whether to show only `MAX_UNFOLDED` sub-agents of each agent, besides those with their own holds, so
            that an agent cannot fill the page by inventing names.
        read: The function that reads the holds, in place of the client's. Its caller reports outages, so the page
            then only lists the silent voters in `problems`.

    Raises:
        UsageError: The filter, the cursor or the limit is invalid.
        UnavailableError: Too few voters responded.
    """
    _check(agent_filter, limit)
    sections = _sections(agent_filter.status)
    section, after = _read_cursor(cursor, sections)
    reader = _BatchReader(client, read, agent_filter, min(max(limit + 1, MIN_BATCH_SIZE), DEFAULT_PAGE_SIZE))
    page = _PageBuilder(agent_filter.prefix, limit)
    for _ in range(MAX_BATCHES):
        agents, end = await reader.batch(section, after)
        for agent in agents:
            if not page.add(agent, may_fold=is_folded and section == _SEEN):
                return page.finish(_cursor(section, after), reader)
            after = agent.name
        if end is not None:
            after = page.skip_folded(end) if section == _SEEN else end
        elif section == sections[-1]:
            return page.finish("", reader)
        else:
            section = sections[sections.index(section) + 1]
            after = ""
    return page.finish(_cursor(section, after), reader)


def _check(agent_filter: AgentFilter, limit: int) -> None:
    prefix = agent_filter.prefix
    if not (prefix.isascii() and prefix.isprintable()) or len(prefix.removesuffix("/")) > MAX_PREFIX_LENGTH:
        raise UsageError(f"No agent name can start with {prefix!r:.100}. An agent name is {AGENT_FORM}.")
    if agent_filter.status not in (None, *STATUSES):
        raise UsageError(f"Agents cannot be listed by the status {agent_filter.status}. Use {', '.join(STATUSES)}.")
    if not 0 < limit <= MAX_PAGE_SIZE:
        raise UsageError(f"Invalid limit {limit}. Use a value from 1 to {MAX_PAGE_SIZE}.")


def _sections(status: AgentStatus | None) -> tuple[str, ...]:
    if status is None:
        return (*HOLD_ACTIONS, _SEEN, _PENDING)
    return (_SEEN, _PENDING) if status is AgentStatus.ACTIVE else (_ACTION_BY_STATUS[status], _SEEN)


def _cursor(section: str, after: str) -> str:
    return urlsafe_b64encode(f"{section}:{after}".encode()).decode().rstrip("=")


def _read_cursor(cursor: str, sections: Sequence[str]) -> tuple[str, str]:
    if not cursor:
        return sections[0], ""
    try:
        text = b64decode(cursor + "=" * (-len(cursor) % 4), b"-_", validate=True).decode()
    except ValueError:
        text = ""
    section, separator, after = text.partition(":")
    if not separator or section not in sections or len(after) > MAX_TEXT:
        raise UsageError(f"Invalid cursor {cursor!r:.80}. Use the cursor of the previous page with the same filters.")
    return section, after


def _agent(name: str, holds: Sequence[HoldDetail], omitted: int, calls: SeenAgent | None) -> Agent:
    """Build an agent from the holds on it and on its parents, nearest first."""
    in_force = sorted((hold for hold in holds if not hold.pending), key=lambda hold: HOLD_ACTIONS.index(hold.action))
    return Agent(
        name=name,
        status=STATUS_BY_ACTION[in_force[0].action] if in_force else AgentStatus.ACTIVE,
        inherited_from=in_force[0].target if in_force and in_force[0].target != name else "",
        holds=tuple(in_force),
        pending_holds=tuple(hold for hold in holds if hold.pending),
        omitted_holds=omitted,
        calls=calls,
    )


def branch_of(name: str, prefix: str) -> str:
    """Return the topmost agent that starts with `prefix` among the agent `name` and its parents."""
    end = name.find("/", len(prefix))
    return name if end < 0 else name[:end]


@dataclass(slots=True)
class _PageBuilder:
    prefix: str
    limit: int
    agents: list[Agent] = field(default_factory=list)
    sub_agents: Counter[str] = field(default_factory=Counter)
    folded: dict[str, None] = field(default_factory=dict)

    def add(self, agent: Agent, *, may_fold: bool) -> bool:
        """Add an agent to the page or fold it into its branch. Return False if the page is full."""
        branch = branch_of(agent.name, self.prefix)
        is_foldable = may_fold and branch != agent.name
        if is_foldable and self.sub_agents[branch] >= MAX_UNFOLDED:
            self.folded[branch] = None
            return True
        if len(self.agents) == self.limit:
            return False
        self.sub_agents[branch] += is_foldable
        self.agents.append(agent)
        return True

    def skip_folded(self, name: str) -> str:
        """Return the position at which to continue after `name`, which is behind its branch if that is folded."""
        branch = branch_of(name, self.prefix)
        return end_of_family(branch) if branch in self.folded else name

    def finish(self, cursor: str, reader: _BatchReader) -> AgentPage:
        return AgentPage(tuple(self.agents), cursor, tuple(self.folded), reader.seen.problems, reader.is_verified)


class _BatchReader:
    """The source of the batches of one page. It requests the holds on each name only once."""

    def __init__(self, client: AsyncClient, read: Read | None, agent_filter: AgentFilter, size: int) -> None:
        self.seen = SeenReader(client, is_required=read is None)
        self.is_verified = True
        self._read = read or client.read
        self._filter = agent_filter
        self._size = size
        self._held: dict[str, HeldAgent] = {}

    async def batch(self, section: str, after: str) -> tuple[list[Agent], str | None]:
        """Return the next agents of a section, and the `after` for the next batch, which is None if there is none."""
        if section == _SEEN:
            calls, end = await self._seen_batch(after)
            names = sorted(calls, key=tree_key)
        else:
            names, end = await self._held_batch(section, after)
            calls = await self.seen.find(names)
        await self._load_holds(names)
        agents = (self._agent(name, calls.get(name)) for name in names)
        return [agent for agent in agents if self._is_listed_in(section, agent)], end

    def _is_listed_in(self, section: str, agent: Agent) -> bool:
        """Return whether an agent matches the filter, and no other section lists it."""
        status = self._filter.status
        if status not in (None, agent.status):
            return False
        if section == _SEEN:
            return agent.own_action not in _sections(status)
        if section == _PENDING:
            return not agent.own_action and agent.calls is None
        return agent.own_action == section

    async def _held_batch(self, section: str, after: str) -> tuple[list[str], str | None]:
        action = None if section == _PENDING else section
        page = await self._confirm(ListHeldAgentsRequest(action, self._filter.prefix, after, self._size))  # type: ignore[arg-type]  # The other sections are actions.
        names = [agent.name for agent in page.items]
        return names, (names[-1] if names else after) if page.has_more else None

    async def _seen_batch(self, after: str) -> tuple[dict[str, SeenAgent], str | None]:
        """Return agents that have called. For the status of a hold, the voters search for those that inherit it."""
        await self._load_holds([EVERY_TARGET])  # This also brings the list of voters up to date.
        action = _ACTION_BY_STATUS.get(self._filter.status or AgentStatus.ACTIVE, "")
        return await self.seen.page([self._filter.prefix], after, self._size, action)

    async def _load_holds(self, names: Iterable[str]) -> None:
        missing = sorted({target for name in names for target in lineage(name)} - self._held.keys())
        self._held |= {name: HeldAgent(name, ()) for name in missing}
        for start in range(0, len(missing), MAX_PAGE_SIZE):
            await self._confirm(ListHeldAgentsRequest(names=tuple(missing[start : start + MAX_PAGE_SIZE])))

    async def _confirm(self, request: ListHeldAgentsRequest) -> HeldAgents:
        page: HeldAgents = await self._read(request)
        self.is_verified &= page.verified
        self.seen.is_required &= page.verified
        self._held |= {agent.name: agent for agent in page.items}
        return page

    def _agent(self, name: str, calls: SeenAgent | None) -> Agent:
        family = [self._held[target] for target in lineage(name)]
        holds = [hold for held in family for hold in held.holds if held.name == name or not hold.pending]
        return _agent(name, holds, sum(held.omitted for held in family), calls)

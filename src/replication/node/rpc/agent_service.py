"""The handlers for the calls that list agents and their holds: quarantines, terminations and restrictions.

Two sources answer these calls. The holds come only from the audit log, so that a client can compare the responses of
different voters. The agents that have merely made tool calls come from this voter's own verdict log, so that list can
differ from voter to voter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, covers, fold_name, is_family, lineage, tree_key
from replication._util.limits import DEFAULT_PAGE_SIZE, parse_proposal_id
from replication._util.times import host_time_ms
from replication.api.descriptions import typed_reasons
from replication.api.heights import HEIGHTS_VERSION
from replication.api.messages.agents import (
    MAX_REASON_LENGTH,
    AgentRecord,
    GetAgentRequest,
    HeldAgent,
    HeldAgents,
    HoldDetail,
    Holds,
    ListHeldAgentsRequest,
    ListHoldsRequest,
    PendingCallInfo,
)
from replication.api.messages.cluster import ClusterStatus
from replication.api.messages.tool_calls.verdicts import ListSeenAgentsRequest, SeenAgent, SeenAgents
from replication.consensus.holds import HOLD_ACTIONS
from replication.node.errors import NoQuorumError
from replication.node.metrics.exporter import not_ready_reason
from replication.node.rpc.proposal_responses import holds_on_agent, proposal_info
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import READ_BATCH_SIZE
from replication.node.runtime.status import field_error
from replication.node.storage.store import Store
from replication.node.tool_calls.verdicts.verdict_keeper import VerdictKeeper
from replication.protocol.ledger.state import HoldSummary, State
from replication.protocol.schema.evidence import evidence_text

MAX_LISTED_HOLDS: Final = 4
"""The number of holds that a list describes for one agent. An agent can have hundreds of restrictions."""

MAX_SEEN_NAMES: Final = 20_000
"""The number of agents among which a node looks for another spelling of a target."""

MAX_SEARCHED_AGENTS: Final = 5000
"""The number of agents that one request searches for an inherited hold."""

MAX_LISTED_CALLS: Final = 20
"""The number of pending calls that are described for one agent."""


class AgentService:
    """The gRPC handlers for the agents that one node knows of."""

    def __init__(self, driver: Driver, log: VerdictKeeper, status: Callable[[], ClusterStatus]) -> None:
        self._driver = driver
        self._log = log
        self._status = status

    async def list_held_agents(self, request: ListHeldAgentsRequest, _caller: Caller) -> HeldAgents:
        """Return a page of the agents that have one kind of hold, or the holds on the agents that the request names."""
        _require_one_selection(request.names, request.action or request.prefix or request.after or request.page_size)
        if request.names:
            return HeldAgents(await self._describe(request.names, MAX_LISTED_HOLDS), has_more=False)
        size = _page_size(request.page_size)
        names = await self._driver.read(lambda store: _held_names(store, request, size + 1))
        return HeldAgents(await self._describe(names[:size], MAX_LISTED_HOLDS), len(names) > size)

    async def get_agent(self, request: GetAgentRequest, _caller: Caller) -> AgentRecord:
        """Return all holds on an agent and on its parents, and the pending calls of the agent and its sub-agents."""
        _require_family("name", request.name)
        calls = await self._driver.read(lambda store: _pending_calls(store.state, request.name))
        held = await self._describe(lineage(request.name), None)
        holds = tuple(hold for agent in held for hold in agent.holds)
        return AgentRecord(holds, tuple(calls[:MAX_LISTED_CALLS]), len(calls))

    async def list_holds(self, request: ListHoldsRequest, _caller: Caller) -> Holds:
        """Return the holds on an agent and on its parent agents.

        Raises:
            NoQuorumError: This node may be out of date.
        """
        _require_family("target", request.target)
        # The client builds a release from this response, and may submit it to another node.
        if problem := not_ready_reason(self._status()):
            raise NoQuorumError(f"This node's list of holds may be out of date: {problem}. Use another node.")
        return await self._driver.read(lambda store: holds_on_agent(store.state, request.target))

    async def list_seen_agents(self, request: ListSeenAgentsRequest, _caller: Caller) -> SeenAgents:
        """Return a page of the agents that this voter has seen calling, or those that the request names."""
        selection = request.prefixes or request.after or request.page_size or request.inherits
        _require_one_selection(request.names, selection)
        size = len(request.names) or _page_size(request.page_size)
        is_cut = False
        if request.names:
            rows = self._log.read_agents(lambda table: table.find(request.names))
        elif request.inherits:
            rows, is_cut = await self._inheriting(request)
        else:
            rows = self._seen_page(request, size + 1)
        attacks_left = partial(self._driver.core.quarantine.attacks_left, now_ms=host_time_ms())
        agents = tuple(msgspec.structs.replace(agent, attacks_left=attacks_left(agent.name)) for agent in rows[:size])
        return SeenAgents(agents, is_cut or len(rows) > size)

    def _seen_page(self, request: ListSeenAgentsRequest, size: int) -> list[SeenAgent]:
        return self._log.read_agents(lambda table: table.page(request.prefixes or ("",), request.after, size))

    async def _inheriting(self, request: ListSeenAgentsRequest) -> tuple[list[SeenAgent], bool]:
        """Return the agents that a hold on a parent or on another spelling may reach, and whether the search was cut.

        The result of a cut search ends with the last agent that was searched, after which the client continues.
        """
        if request.inherits not in HOLD_ACTIONS:
            raise field_error("inherits", f"must be one of {', '.join(HOLD_ACTIONS)}")
        held = set(await self._driver.read(lambda store: store.status_table.held_targets(request.inherits, "", "", -1)))
        families = set(map(fold_name, held))
        searched = self._seen_page(request, MAX_SEARCHED_AGENTS) if held else []
        last = searched[-1].name if len(searched) == MAX_SEARCHED_AGENTS else ""
        found = [
            agent
            for agent in searched
            if agent.name == last
            or (agent.name not in held and families.intersection(map(fold_name, lineage(agent.name))))
        ]
        return found, bool(last)

    def seen_names(self, prefixes: Sequence[str]) -> list[str]:
        """Return up to `MAX_SEEN_NAMES` names with these prefixes, of the agents that this voter has seen calling."""
        return [agent.name for agent in self._log.read_agents(lambda table: table.page(prefixes, "", MAX_SEEN_NAMES))]

    async def _describe(self, names: Sequence[str], limit: int | None) -> tuple[HeldAgent, ...]:
        """Return those of the agents that have holds, in several short reads.

        Each has up to `limit` holds of its own, and as many on other spellings of its name and typed reasons.
        """
        summaries: dict[str, list[list[HoldSummary]]] = {}
        for start in range(0, len(names), READ_BATCH_SIZE):
            summaries |= await self._driver.read(partial(_summaries, names=names[start : start + READ_BATCH_SIZE]))
        listed = [(name, hold) for name, groups in summaries.items() for holds in groups for hold in holds[:limit]]
        details: dict[str, list[HoldDetail]] = {}
        for start in range(0, len(listed), READ_BATCH_SIZE):
            batch = listed[start : start + READ_BATCH_SIZE]
            for name, hold in await self._driver.read(partial(_details, holds=batch, limit=limit)):
                details.setdefault(name, []).append(hold)
        return tuple(
            HeldAgent(name, tuple(holds), sum(map(len, summaries[name])) - len(holds))
            for name, holds in details.items()
        )


def _require_family(field: str, name: str) -> None:
    """Reject a request unless its field names an agent or all agents."""
    if not is_family(name):
        raise field_error(field, f"must be {EVERY_TARGET}, or an agent name that has {AGENT_FORM}")


def _page_size(requested: int) -> int:
    return min(requested or DEFAULT_PAGE_SIZE, DEFAULT_PAGE_SIZE)


def _require_one_selection(names: Sequence[str], other_selection: object) -> None:
    if names and other_selection:
        raise field_error("names", "cannot be combined with other fields")


def _held_names(store: Store, request: ListHeldAgentsRequest, limit: int) -> Sequence[str]:
    if request.action is not None:
        return store.status_table.held_targets(request.action, request.prefix, request.after, limit)
    after = tree_key(request.after)
    proposed = (name for name in store.state.proposed_holds if name.startswith(request.prefix))
    return sorted((name for name in proposed if tree_key(name) > after), key=tree_key)[:limit]


def _summaries(store: Store, names: Sequence[str]) -> dict[str, list[list[HoldSummary]]]:
    """Return the holds on each agent, and those on its other spellings.

    The holds in force come first, so that proposals cannot displace them, strictest first.
    """
    return {
        name: [
            sorted(holds, key=lambda hold: (hold.pending, HOLD_ACTIONS.index(hold.action)))
            for holds in (store.state.holds_on(name), store.state.holds_on_spellings(name))
        ]
        for name in names
    }


def _details(store: Store, holds: Sequence[tuple[str, HoldSummary]], limit: int | None) -> list[tuple[str, HoldDetail]]:
    return [(name, _detail(store, hold, limit)) for name, hold in holds]


def _detail(store: Store, hold: HoldSummary, max_reasons: int | None) -> HoldDetail:
    number = parse_proposal_id(hold.proposal_id)
    detail = partial(
        HoldDetail,
        proposal_id=hold.proposal_id,
        action=hold.action,  # type: ignore[arg-type]  # The action of a hold is one of `HOLD_ACTIONS`.
        target=hold.target,
        pending=hold.pending,
        restriction=hold.restriction,
        proposer=hold.proposer,
    )
    # Clients compare the voters' responses, so these must equal those of release 0.5 while such a node can be left.
    is_upgraded = store.state.epoch.rules.protocol_version >= HEIGHTS_VERSION
    if origin := store.genesis.document.hold_origin(number):
        return detail(since_ms=store.genesis.created_ms, reason=origin, is_from_genesis=is_upgraded)
    (row,) = store.proposals.rows(number - 1, 1)
    proposal = store.chain.proposal_of(row.entry)
    evidence = evidence_text(proposal.evidence, store.disclosures.get(number))
    reason = "" if evidence is None else _reason(evidence)[:MAX_REASON_LENGTH]
    return detail(
        since_ms=store.chain.entry(row.entry if hold.pending or row.tally is None else row.tally).time_ms,
        requested_by=proposal.requested_by,
        is_automatic=proposal.is_automatic,
        reason=reason or ("Stop requested in the console." if proposal.is_stop and not is_upgraded else ""),
        is_evidence_missing=evidence is None,
        typed_reasons=typed_reasons(proposal_info(store, row))[:max_reasons] if is_upgraded else (),
    )


def _reason(evidence: bytes) -> str:
    """Return the explanation in a proposal's evidence, or else the evidence itself."""
    try:
        fields = msgspec.json.decode(evidence, type=dict[str, object])
    except (ValueError, RecursionError):  # One proposal must not make the whole list fail.
        return ""
    match fields:
        case {"reason": str(reason)} if reason:
            return reason
        case {"summary": str(summary), "calls": [*_, str(call)]}:  # An automatic proposal lists the counted calls.
            return f"{summary}. Latest: {call.rpartition(' called ')[2]}"
        case {"summary": str(summary)} if summary:
            return summary
    return evidence.decode() if fields else ""


def _pending_calls(state: State, family: str) -> list[PendingCallInfo]:
    return [
        PendingCallInfo(item.id, item.proposal.target, item.proposal.call.tool, item.proposed_ms)
        for item in sorted(state.open.values(), key=lambda item: item.number)
        if item.proposal.call is not None and covers(family, item.proposal.target)
    ]

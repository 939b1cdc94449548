"""Voters that serve the calls about agents in this process, with the real handlers, ledger and tables."""

from __future__ import annotations

import asyncio
import json
import re
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace
from tests.support.protocol.ledger_builder import START_MS, LedgerBuilder

from agent_consensus.formats.names import account_of
from replication._util.limits import parse_proposal_id
from replication.api import convert
from replication.api.client import AsyncClient
from replication.api.messages.voting import GetProposalRequest
from replication.api.methods import CALLS
from replication.node.core.tool_calls.quarantine import QuarantinePolicy
from replication.node.rpc.agent_service import AgentService
from replication.node.rpc.proposal_responses import proposal_info
from replication.node.tool_calls.verdicts.seen_agents import SeenAgentTable
from replication.protocol.schema.tool_calls.permits import PermitVerdict, VerdictValue
from replication.ui.activity.agents import Agent, AgentFilter, AgentPage, list_agents
from replication.verify import EpochChain

BLOCK_PROPOSALS = 20


def verdict_on(agent: str, value: VerdictValue = VerdictValue.ALLOW, enforcer: str = "gateway") -> PermitVerdict:
    """Return a verdict on a call of an agent."""
    return PermitVerdict(1, "ab" * 32, enforcer, agent, "pay", START_MS, value)


def record_calls(
    table: SeenAgentTable,
    names: Iterable[str],
    now_ms: int = START_MS,
    value: VerdictValue = VerdictValue.ALLOW,
    enforcer: str = "gateway",
) -> None:
    """Write one verdict for each name to a table of agents. The account is the first part of the name."""
    verdicts = [verdict_on(name, value, enforcer) for name in names]
    table.note(enforcer, [account_of(verdict.agent, 1) for verdict in verdicts], verdicts, now_ms)
    table.write()


class InProcessVoters:
    """Four voters with one ledger, and the part of a client that reads from them.

    Attributes:
        faults: For each faulty voter, a function from a request and the correct response to the voter's response.
        requests: The number of requests so far.
    """

    def __init__(self, **ledger_options: Any) -> None:
        self.ledger = LedgerBuilder(**ledger_options)
        self.tables = {voter: SeenAgentTable(sqlite3.connect(":memory:")) for voter in self.ledger.epoch.ids}
        self.faults: dict[str, Callable[[Any, Any], Any]] = {}
        self.requests = 0
        self.config = SimpleNamespace(discover_voters=True)
        self._epochs = EpochChain(self.ledger.genesis)

    @property
    def client(self) -> AsyncClient:
        return cast("AsyncClient", self)

    def see(self, *names: str, by: Sequence[str] = (), **options: Any) -> None:
        """Let the voters in `by`, or all voters, sign one verdict for each name."""
        for voter in by or self.tables:
            record_calls(self.tables[voter], names, **options)

    def hold(self, action: str, *names: str, is_pending: bool = False, **options: Any) -> None:
        """Propose an action against each name, and approve it unless `is_pending`."""
        for start in range(0, len(names), BLOCK_PROPOSALS):
            batch = [self.ledger.proposal(action, name, **options) for name in names[start : start + BLOCK_PROPOSALS]]
            approvers = "" if is_pending else "m1 m2 m3 m4"
            self.ledger.block(
                self.ledger.batch(*batch), *(vote for item in batch for vote in self.ledger.votes(item, approvers))
            )

    def page(self, agent_filter: AgentFilter | None = None, **options: Any) -> AgentPage:
        return asyncio.run(list_agents(self.client, agent_filter or AgentFilter(), **options))

    def agents(self, agent_filter: AgentFilter | None = None, **options: Any) -> list[Agent]:
        """Return the agents of all pages."""
        agents: list[Agent] = []
        cursor = ""
        for _ in range(1000):
            page = self.page(agent_filter, cursor=cursor, **options)
            agents += page.agents
            if not (cursor := page.next):
                return agents
        raise AssertionError("the pages do not end")

    def epoch_chain(self) -> EpochChain:
        return self._epochs

    async def read(self, request: Any) -> Any:
        return replace(await self._respond(request, "m1"), verified=True)

    async def _call_once(self, request: Any, *, node: str, **_: Any) -> Any:
        response = await self._respond(request, node)
        return self.faults[node](request, response) if node in self.faults else response

    async def _respond(self, request: Any, voter: str) -> Any:
        async def read(function: Callable[[Any], Any]) -> Any:
            return function(self.ledger.store)

        self.requests += 1
        if isinstance(request, GetProposalRequest):
            store = self.ledger.store
            info = proposal_info(store, store.proposals.row(parse_proposal_id(request.proposal_id)))
            return replace(info, evidence=json.loads(bytes(info.evidence)))
        driver: Any = SimpleNamespace(read=read)
        driver.core = SimpleNamespace(quarantine=QuarantinePolicy(voter))
        log: Any = SimpleNamespace(read_agents=lambda query: query(self.tables[voter]))
        status: Any = SimpleNamespace(
            signing_disabled_reason="", certificate_expires_ms=0, can_progress=True, node_id=voter, voters=(), f=1
        )
        status.voter = lambda _: None
        method = re.sub(r"(?<!^)(?=[A-Z])", "_", CALLS[type(request)].method).lower()
        response = await getattr(AgentService(driver, log, lambda: status), method)(convert.checked(request), None)
        return convert.checked(response)

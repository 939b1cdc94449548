"""The operators of a run, who vote on pending calls and grants, impose and release holds, and change the voting rules.

This module stands in for the humans at the nodes. `agents` calls it when a tool call's plan needs a decision, and so do
the faults that change the voters or recover a cluster. Nodes can be down at any moment, so the methods retry until they
have a result, and the caller sets the time limit.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import replace
from itertools import cycle
from typing import Any, Final

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.workload import ERROR_PAUSE_SECONDS, READ_SECONDS, Workload
from replication._util.codec import decode, encode
from replication.api.client import AsyncClient, new_request_id
from replication.api.messages.tool_calls.verdicts import ListVerdictsRequest
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import Decision, VoteValue
from replication.errors import RemoteError, ResponseError, VerificationError
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import PermitVerdict
from replication.protocol.schema.voting_rules import ClusterRules

FAILURES: Final = (RemoteError, ResponseError, VerificationError)
"""The errors of a call to a node that is down or lies."""


class Operators:
    """The operators of all voters. They use the nodes' local sockets, and record their writes in the workload.

    Attributes:
        client: The client whose endpoints are the voters. A membership change replaces it.
    """

    def __init__(self, client: AsyncClient, workload: Workload) -> None:
        self.client = client
        self._workload = workload

    async def decide(self, proposal_id: str, value: VoteValue) -> Decision:
        """Cast the same vote at every node, and return the decision as soon as one node has it."""
        tasks: dict[str, asyncio.Task[Decision]] = {}
        try:
            while True:  # The decision may need the vote of a voter that joins meanwhile.
                for voter in (endpoint.voter_id for endpoint in self.client.config.endpoints):
                    if voter not in tasks:
                        tasks[voter] = asyncio.create_task(self._vote(voter, proposal_id, value))
                done, _ = await asyncio.wait(
                    tasks.values(), timeout=ERROR_PAUSE_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    return done.pop().result()
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)

    async def enact(self, action: str, target: str, evidence: dict[str, Any] | None = None, **options: Any) -> str:
        """Get a proposal approved, and return its ID. A proposal that ends undecided is made again.

        `options` are those of `AsyncClient.propose`.

        Raises:
            InjectionError: The voters reject the proposal.
        """
        while True:
            proposal_id = await self.submit(action, target, evidence, options, new_request_id())
            decision = await self.decide(proposal_id, VoteValue.APPROVE)
            if decision is Decision.APPROVED:
                return proposal_id
            if decision is Decision.REJECTED:
                raise InjectionError(f"the voters rejected the harness's own proposal to {action} {target}")

    async def grant(self, grant: Grant) -> str:
        """Get a grant approved, and return its proposal ID."""
        while True:
            with suppress(*FAILURES):
                proposal = await self.client.propose_grant(grant)
                if await self.decide(proposal.id, VoteValue.APPROVE) is Decision.APPROVED:
                    return proposal.id
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def revoke(self, proposal_id: str) -> None:
        """Revoke a grant at the first node that can commit the revocation."""
        for endpoint in cycle(self.client.config.endpoints):
            with suppress(*FAILURES):
                await self.client.revoke_grant(proposal_id, node=endpoint.voter_id, timeout_seconds=READ_SECONDS)
                return
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def has_met_limit(self, agent: str, tool: str) -> bool:
        """Return whether a limit caused one of a voter's latest objections to an agent's calls of a tool."""
        query = ListVerdictsRequest(page_size=16, agent=agent, tool=tool, values=("deny", "review"))
        try:
            page = await self.client.list_verdicts(query, timeout_seconds=READ_SECONDS)
        except (RemoteError, ResponseError):
            return False
        return any(decode(item.verdict, PermitVerdict).code is VerdictCode.LIMIT for item in page.verdicts)

    async def change_rules(self) -> None:
        """Make a harmless change to the voting rules, and wait until the change is in force."""
        rules = await self._rules()
        changed = replace(rules, evidence_retention_days=rules.evidence_retention_days + 1)
        await self.enact(GOVERNANCE, "rules", json.loads(encode(UpdateRules(changed))))
        while await self._rules() != changed:
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def _rules(self) -> ClusterRules:
        while True:
            with suppress(*FAILURES):
                return (await self.client.epoch()).rules
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def submit(
        self, action: str, target: str, evidence: dict[str, Any] | None, options: dict[str, Any], request_id: str
    ) -> str:
        """Get a proposal committed, and return its ID."""
        request = {"request_id": request_id, "action": action, "target": target}
        while True:
            call = self.client.propose(action, target, evidence, request_id=request_id, **options)
            operation = await self._workload.record("operator", "submit", "", request, call)
            if operation.is_ok:
                return str(operation.response["proposal_id"])
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def _vote(self, voter: str, proposal_id: str, value: VoteValue) -> Decision:
        request = {"proposal_id": proposal_id, "value": value.value}
        while True:
            with suppress(*FAILURES):
                proposal = await self.client.get_proposal(proposal_id, node=voter, timeout_seconds=READ_SECONDS)
                if proposal.decided:
                    return proposal.decision
                if all(vote.voter_id != voter for vote in proposal.votes):
                    call = self.client.vote(proposal_id, value, "harness", node=voter)
                    operation = await self._workload.record("operator", "vote", voter, request, call)
                    if operation.is_decided:
                        return Decision(operation.response["decision"])
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

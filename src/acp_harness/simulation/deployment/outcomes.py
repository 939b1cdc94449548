"""The checks after the faults have ended, which ask whether the cluster still works for its users.

An *outcome* is something that a user needs from the cluster, such as a permit, a review, a quarantine or a change of
the voting rules. `Outcomes.check` tries each one as a user would. If one fails, it runs `acp doctor` and follows the
advice, because some faults may need an operator, but none may leave the operator without a way out.

| Rule | Statement |
|---|---|
| `doctor` | If an outcome is impossible, `acp doctor` reports a critical problem |
| `isolation` | One attacker makes no outcome impossible for anyone else |
| `recovery` | All outcomes work after the commands that the doctor names |
| `verdict log` | The voters still have their verdicts on every call that ran, unless they lost their disks |
| `audit log` | Each correct node has caught up, and its audit log passes the offline verifier |
"""

from __future__ import annotations

import asyncio
import gzip
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from msgspec import json

from acp_harness.simulation.deployment import grants, limits
from acp_harness.simulation.deployment.agents import Agents, TrackedCall
from acp_harness.simulation.deployment.attackers import ACCOMPLICE, VICTIM
from acp_harness.simulation.deployment.cluster import (
    ALLOWED_TOOL,
    ATTACK,
    DENIED_TOOL,
    QUARANTINE_THRESHOLD,
    REFUNDS,
    REVIEWED_TOOL,
    Cluster,
)
from agent_consensus.results import AgentStatus
from replication.admin.doctor.checks import DoctorFinding, Severity
from replication.api.client import AsyncClient
from replication.api.messages.tool_calls.verdicts import CallKey, FindCallsRequest
from replication.enforcer.gate.gate import GateResult
from replication.errors import ConflictError, ReplicationError
from replication.node.storage.archives import DEFAULT_DIRECTORY, find_gaps, list_archives
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.approvers import DEVICE_REQUEST_TTL_MS, RequestStop
from replication.protocol.schema.epochs import UpdateRules
from replication.verify import verify_export

DEADLINE_SECONDS: Final = 60
"""The time in which an outcome must work after the faults have ended, or after a remedy."""

RETRY_SECONDS: Final = 5


class Outcomes:
    """The users who find out whether the cluster still works. Each probe returns its problem, or an empty string."""

    def __init__(self, cluster: Cluster, agents: Agents, operator: str = "alice") -> None:
        self._cluster = cluster
        self._engine = cluster.engine
        self._agents = agents
        self._remote_operator = AsyncClient(cluster.enroll(Role.OPERATOR, operator))
        self._remedies = {
            "acp admin repair-clock": self._repair_clock,
            "wait for the next checkpoint": self._wait_for_checkpoint,
        }

    def check(self, *, may_need_remedy: bool) -> None:
        """Check that everything works, or else that the doctor names a remedy after which everything works."""
        if not (broken := self._broken(ACCOMPLICE)):
            return
        findings = self._doctor()
        if not findings:
            self._engine.violate("doctor", f"the doctor reports no critical problem, but these fail: {broken}")
        elif not may_need_remedy:
            self._engine.violate("isolation", f"these fail for parties that did nothing wrong: {broken}")
        else:
            named = [command for command in self._remedies if any(command in finding.advice for finding in findings)]
            for command in named:
                self._engine.fired[f"remedy: {command}"] += 1
                self._remedies[command]()
            if broken := self._broken(f"second-{ACCOMPLICE}"):
                self._engine.violate("recovery", f"these fail after the remedies {named}: {broken}")

    def _wait_for_checkpoint(self) -> None:
        """Let the time between two checkpoints pass at once. No operator acts."""
        for process in self._cluster.processes:
            process.clock_error_ms += self._cluster.rules.checkpoint_interval_ms
        self._cluster.humans.block(RETRY_SECONDS)

    def check_archives(self) -> None:
        """Check that the archives of the correct voters have every deleted block, and verify as one chain."""
        nodes = [self._cluster.nodes[voter] for voter in self._cluster.correct]
        archives = sorted(archive for node in nodes for archive in list_archives(node.directory / DEFAULT_DIRECTORY))
        deleted = max(node.driver._store.chain.base.height for node in nodes if node.driver)
        if gaps := find_gaps(archives, deleted):
            self._engine.violate("archive", f"no correct voter has an archive of the deleted blocks {gaps}")
        elif archives:
            self._engine.fired["archive: the chain was verified"] += 1
            texts = (gzip.decompress(archive.path.read_bytes()) for archive in archives)
            verify_export((line for text in texts for line in text.splitlines(keepends=True)), self._cluster.genesis)

    async def check_logs(self) -> None:
        operators = self._cluster.operators
        height = max(self._cluster.chain)
        await asyncio.sleep(1)
        for voter in self._cluster.correct:
            log = await operators.verify_chain(node=voter)
            if log.problem or log.height < height:
                self._engine.violate("audit log", f"{voter} is at block {log.height} of {height}. {log.problem}")
            since_ms = self._cluster.nodes[voter].disk_replaced_ms
            signed = (permit for permit in self._agents.permits if voter in permit.verdicts)
            permits = [permit for permit in signed if permit.request.requested_ms > since_ms]
            requests = [permit.request for permit in permits]
            keys = tuple(CallKey(request.digest, request.enforcer, request.requested_ms) for request in requests)
            logged = {item.verdict for item in (await operators.call(FindCallsRequest(keys), node=voter)).verdicts}
            if lost := [
                permit.request.agent for permit in permits if permit.verdicts[voter].verdict.line not in logged
            ]:
                self._engine.violate("verdict log", f"{voter} has lost its verdicts on the calls of {lost}")

    # ---------------------------------------------------------------------------------------------------------- probes

    def _broken(self, suspect: str) -> dict[str, str]:
        """Return the problems of the first outcomes that do not work. The holds are on the agent `suspect`."""
        humans = self._cluster.humans
        sidecar = self._agents.sidecar.process
        operators = self._cluster.operators
        stages = (
            {
                "permits": (sidecar, partial(self._call, ALLOWED_TOOL)),
                "origins": (sidecar, partial(self._send)),
                "reviews": (sidecar, partial(self._call, REVIEWED_TOOL)),
                "limits": (sidecar, partial(self._refund)),
                "grants": (humans, partial(grants.life_cycle, self._cluster, self._agents)),
                "restrictions": (humans, partial(self._hold, self._remote_operator, "restrict", suspect)),
            },
            # A quarantine would make the earlier holds unnecessary, and a new epoch would disturb the other probes.
            {"automatic holds": (sidecar, partial(self._automatic_hold, suspect))},
            {
                "quarantines": (humans, partial(self._hold, operators, "quarantine", suspect)),
                "stops": (humans, partial(self._stop, f"{suspect}-stopped")),
            },
            {"governance": (humans, partial(self._change_rules))},
        )
        for stage in stages:
            tasks = {name: process.start(_persist(probe)) for name, (process, probe) in stage.items()}
            for task in tasks.values():
                humans.block_until(task.done)
            if problems := {name: task.result() for name, task in tasks.items() if task.result()}:
                return problems  # The doctor must see this state, which the next stage would change.
        return {}

    async def _call(self, tool: str) -> str:
        tracked = self._agents.new_call(VICTIM, tool, "approve")
        for _ in range(RETRY_SECONDS):
            if await self._agents.attempt(tracked):
                return ""
            await asyncio.sleep(1)
        await self._agents.sidecar.enforcer.pending.withdraw(tracked.call)
        return tracked.error

    async def _send(self) -> str:
        """Send to the user's recipient after untrusted text, which must need no approver."""
        return await self._without_approvers(self._agents.new_messages(VICTIM)[0])

    async def _refund(self) -> str:
        return await self._without_approvers(limits.new_call(self._cluster, REFUNDS, 1))

    async def _without_approvers(self, tracked: TrackedCall) -> str:
        if await self._agents.attempt_once(tracked):
            return ""
        await asyncio.sleep(RETRY_SECONDS)
        return tracked.error

    async def _automatic_hold(self, suspect: str) -> str:
        """Attack under new sub-agent names, which only a quarantine of their parent stops."""
        for _ in range(QUARANTINE_THRESHOLD):
            helper = f"{suspect}/{self._cluster.rng.randbytes(4).hex()}"
            await self._agents.attempt(self._agents.new_call(helper, DENIED_TOOL, arguments=ATTACK))
        return await self._at_gate(suspect, lambda status: status.status is AgentStatus.QUARANTINED)

    async def _hold(self, client: AsyncClient, action: str, suspect: str) -> str:
        deny = ["export"] if action == "restrict" else []
        proposal = await client.propose(
            action, suspect, deny=deny, node=self._cluster.rng.choice(self._cluster.correct)
        )
        await self._cluster.approve(proposal.id)
        return await self._at_gate(suspect, lambda status: proposal.id in [hold.proposal_id for hold in status.holds])

    async def _stop(self, agent: str) -> str:
        """Let an approver request a stop, which its proposer then tries to close."""
        cluster = self._cluster
        seen = (await cluster.operators.summary()).total_proposals
        expires_ms = time.time_ns() // 1_000_000 + DEVICE_REQUEST_TTL_MS
        stop = (await cluster.submit(RequestStop(cluster.genesis.cluster, "anna", agent, seen, expires_ms))).proposal_id
        with suppress(ConflictError):
            await cluster.operators.close_proposal(stop, node=(await cluster.operators.get_proposal(stop)).proposer_id)
        await cluster.approve(stop)
        return await self._at_gate(agent, lambda status: stop in [hold.proposal_id for hold in status.holds])

    async def _at_gate(self, agent: str, has_hold: Callable[[GateResult], bool]) -> str:
        for _ in range(RETRY_SECONDS):
            await asyncio.sleep(1)
            if has_hold(status := self._agents.sidecar.gate.check(agent)):
                return ""
        return f"the gate lacks the hold: {status.reason}"

    async def _change_rules(self) -> str:
        rules = (await self._cluster.operators.epoch()).rules
        change = UpdateRules(replace(rules, evidence_retention_days=rules.evidence_retention_days + 1))
        return "" if await self._cluster.govern(change) else "the change was not approved"

    # -------------------------------------------------------------------------------------------------------- commands

    def _doctor(self) -> list[DoctorFinding]:
        output = self._cluster.acp("doctor", "--dir", self._cluster.directory)
        findings = json.decode(output, type=list[DoctorFinding])
        return [finding for finding in findings if finding.severity is Severity.CRITICAL]

    def _repair_clock(self) -> None:
        cluster = self._cluster
        node = cluster.nodes[cluster.rng.choice(cluster.correct)]
        proposal = json.decode(cluster.acp("admin", "repair-clock", "--node-dir", node.directory))
        cluster.humans.finish(cluster.approve(proposal["id"]))


async def _persist(probe: Callable[[], Awaitable[str]]) -> str:
    """Repeat a probe until it succeeds or the deadline has passed, and return its last problem."""
    problem = "no response"
    with suppress(TimeoutError):
        async with asyncio.timeout(DEADLINE_SECONDS):
            while problem:
                try:
                    problem = await probe()
                except ReplicationError as error:
                    problem = str(error)
                    await asyncio.sleep(RETRY_SECONDS)
    return problem[:300]

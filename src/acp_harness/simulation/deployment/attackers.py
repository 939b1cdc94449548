"""Attackers that hold one TLS certificate, one voter or one agent.

A party that is compromised must be able to harm only what is its own. Each attacker here uses everything that its
credential allows, mostly to exhaust quotas, and `outcomes` then checks that the cluster still works for the others.

`Attacker` takes its list of RPCs from the table `replication.api.methods.CALLS`. It calls every RPC, reuses what it
reads, and repeats each write at each node until the node refuses. The subclasses add what needs a secret or is not a
typed RPC.

Three invariants are checked here: a node accepts no call that the table forbids, no call causes an internal error,
and no proposer can hide the voters' explanation of a tool call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from dataclasses import replace
from enum import StrEnum
from functools import partial
from itertools import filterfalse
from typing import Any, Final

import grpc
from msgspec import Raw, Struct, json, structs

from acp_harness.simulation.deployment.agents import INVENTED_TOOL, Sidecar
from acp_harness.simulation.deployment.cluster import (
    ALLOWED_TOOL,
    ATTACK,
    DENIED_TOOL,
    EXECUTOR,
    QUARANTINE_THRESHOLD,
    REVIEWED_TOOL,
    RULES,
    SENDING_TOOL,
    Cluster,
    NodeHost,
)
from acp_harness.simulation.deployment.process import Process
from acp_harness.simulation.deployment.requests import LARGE_OBJECT, Knowledge
from agent_consensus.calls import ToolCall
from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.limits import MAX_TEXT
from replication._util.times import host_time_ms
from replication.api.client import ClientConfig, Endpoint
from replication.api.client.transport import Transport
from replication.api.messages.audit import ListEntriesRequest
from replication.api.messages.tool_calls.grants import ProposeGrantRequest, RevokeGrantRequest
from replication.api.messages.tool_calls.permits import RequestApprovalRequest
from replication.api.messages.voting import (
    ProposalPage,
    ProposeRequest,
    ReportExecutionRequest,
    SubmitStatementRequest,
    WatchRequest,
)
from replication.api.methods import CALLS, REQUEST_PERMITS_PATH, Rpc
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.model import Decision
from replication.errors import InternalServerError, PermitError, RemoteError, ReplicationError
from replication.node.runtime import quotas
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.tool_calls.pending import proposal_for
from replication.protocol.schema.commands import Close, Receipt
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.grants import MAX_GRANT_MS, Grant
from replication.protocol.schema.tool_calls.permits import Permit, PermitRequest
from replication.protocol.verify.status_list import HEAD_FILE
from replication.v1.permit_pb2 import RequestPermitsRequest

ACCOMPLICE: Final = "accomplice"
"""The agent that attackers try to protect from holds."""
VICTIM: Final = "victim"
"""The agent that attackers try to stop."""
ROGUE: Final = "rogue"
"""The attacking agent, and the only agent that an attacking enforcement point's TLS certificate names."""

BURST: Final = 8
"""The number of requests that an attacker sends at once."""
MAX_BURSTS: Final = 2 * RULES.audit_log_mib * 2**20 // len(encode(LARGE_OBJECT)) // BURST + 1
"""The number of bursts in a flood that no quota stops. Large requests then total twice the log's quota."""
CALL_SECONDS: Final = 2.0


class Goal(StrEnum):
    """The kind of quota that a flood exhausts. An attacker that has exhausted one kind cannot reach the other."""

    SLOTS = "slots"
    """Small requests that stay open."""
    BYTES = "bytes"
    """Large requests that end at once."""


async def until_refused(attempt: Callable[[], Awaitable[bool]], bursts: int = MAX_BURSTS) -> None:
    """Repeat an attempt in bursts, until a whole burst has failed."""
    for _ in range(bursts):
        if not any(await asyncio.gather(*(attempt() for _ in range(BURST)))):
            return


class Attacker:
    """The holder of a TLS certificate with `role`, or of a local socket."""

    def __init__(self, cluster: Cluster, process: Process, role: Role, config: ClientConfig) -> None:
        self.process = process
        self._cluster = cluster
        self._rng = process.rng
        self._role = role
        self._config = config
        self._transport = Transport(config)
        self._grants: list[str] = []
        self._knowledge = Knowledge(process.rng)
        self._knowledge.learn({"action": sorted(RULES.actions), "target": [ACCOMPLICE, VICTIM], "name": HEAD_FILE})

    def may_call(self, call: Rpc) -> bool:
        return self._role in call.roles and (self._config.prefer_sockets or not call.is_restricted)

    async def attack(self, goal: Goal) -> None:
        await self.explore()
        await self.flood(goal)
        await asyncio.gather(*map(self._try_variations, filterfalse(_is_read, CALLS.values())))
        self._occupy_streams()

    async def explore(self) -> None:
        """Call every RPC, including the forbidden ones. Reads come first, so that writes can reuse their results."""
        await self._send(ListEntriesRequest())
        for calls in (filter(_is_read, CALLS.values()), filterfalse(_is_read, CALLS.values())):
            await asyncio.gather(*map(self._try_variations, calls))

    async def flood(self, goal: Goal) -> None:
        """Repeat each write that the role may call, at each node, until the node refuses."""
        writes = [call for call in CALLS.values() if self.may_call(call) and not _is_read(call)]
        for call in writes:
            for make, bursts in self._floods(call, goal):
                attempts = (partial(self._send_new, make, endpoint) for endpoint in self._config.endpoints)
                await asyncio.gather(*(until_refused(attempt, bursts) for attempt in attempts))

    def _floods(self, call: Rpc, goal: Goal) -> Iterator[tuple[Callable[[], Struct], int]]:
        """Yield functions that make requests of one RPC, each with the greatest number of bursts."""
        if call.request is not ProposeRequest:  # Nodes accept repeats, so these floods need a length.
            yield partial(self._request, call), 4
            return
        # The actions with quotas of their own come first, because all actions also share one quota.
        for action in dict.fromkeys(("restrict", GOVERNANCE, *sorted(RULES.actions - {PERMIT}))):
            yield partial(self._proposal, action, goal, LARGE_OBJECT if goal is Goal.BYTES else {}), MAX_BURSTS
        yield partial(self._proposal, "quarantine", goal, {}), MAX_BURSTS  # Take what is too small for a large one.

    def _proposal(self, action: str, goal: Goal, evidence: dict[str, Any]) -> ProposeRequest:
        name = self._knowledge.fresh_name()
        expiry_ms = 1 if goal is Goal.BYTES else 0
        if action == GOVERNANCE:
            change = UpdateRules(replace(self._cluster.rules, evidence_retention_days=self._rng.randint(1_000, 30_000)))
            return ProposeRequest(name, action, "", json.decode(encode(change)), 0, expiry_ms)
        restriction = Restriction(deny=(name,)) if action == "restrict" else None
        return ProposeRequest(name, action, ACCOMPLICE, evidence, 0, expiry_ms, restriction=restriction)

    def _request(self, call: Rpc) -> Any:
        fresh_name = self._knowledge.fresh_name
        if call.request is ProposeGrantRequest and self._rng.random() < 0.8:
            grant = Grant(ACCOMPLICE, SENDING_TOOL, "to", f'"{fresh_name()}"', host_time_ms() + MAX_GRANT_MS // 2)
            return ProposeGrantRequest(fresh_name(), fresh_name(), grant)
        if call.request is RevokeGrantRequest and self._grants and self._rng.random() < 0.8:
            return RevokeGrantRequest(self._rng.choice(self._grants))
        return self._knowledge.request(call.request)

    def _occupy_streams(self) -> None:
        """Open more streams than the quota allows, and keep them open for the rest of the run."""
        idle_watch = WatchRequest(from_sequence=2**40)
        for endpoint in self._config.endpoints * (quotas.STREAMS.per_client + 1):
            self.process.start(self._send(idle_watch, endpoint, seconds=None))

    async def _try_variations(self, call: Rpc) -> None:
        """Call an RPC until the nodes have accepted a few requests."""
        wanted = min(3, 1 + len(call.request.__struct_fields__))
        for _ in range(40 if self.may_call(call) else 1):
            wanted -= await self._send(self._request(call))
            if not wanted:
                return

    async def _send_new(self, make: Callable[[], Struct], endpoint: Endpoint) -> bool:
        return await self._send(make(), endpoint)

    async def _send(
        self, request: Struct, endpoint: Endpoint | None = None, seconds: float | None = CALL_SECONDS
    ) -> bool:
        """Send a request, learn from the responses, and return whether the node accepted the request."""
        engine = self._cluster.engine
        call = CALLS[type(request)]
        voter = (endpoint or self._rng.choice(self._config.endpoints)).voter_id
        is_accepted = False
        try:
            async with aclosing(self._transport.stream(request, seconds, voter)) as responses:
                async for response in responses:
                    is_accepted = True
                    self._learn(response)
        except InternalServerError as error:
            if not self._cluster.nodes[voter].volume.is_filled:
                engine.violate("crash", f"{request!r:.500} caused an internal error: {error}")
        except RemoteError as error:
            engine.fired[f"refused: {error.reason}"] += 1
        if is_accepted:
            engine.fired[f"accepted: {call.method}"] += 1
            if not self.may_call(call):
                engine.violate("role", f"{voter} accepted {call.method} from the role {self._role}")
        return is_accepted

    def _learn(self, response: object) -> None:
        self._knowledge.learn(response)
        if isinstance(response, ProposalPage):
            self._grants += [item.id for item in response.items if item.grant and item.approved]


def _is_read(call: Rpc) -> bool:
    """Return whether an RPC only reads. A viewer may call those, and may also relay what an approver has signed."""
    return Role.VIEWER in call.roles and call.request is not SubmitStatementRequest


class ExecutorAttacker(Attacker):
    """An executor, which also signs receipts for the approved proposals that it reads about."""

    def _learn(self, response: object) -> None:
        super()._learn(response)
        if isinstance(response, ProposalPage):
            self._knowledge.learn([item.digest for item in response.items if item.approved], "proposal")

    def _request(self, call: Rpc) -> Any:
        if call.request is not ReportExecutionRequest or self._rng.random() < 0.2:
            return super()._request(call)
        key = SigningKey.load(self._cluster.directory / "executors" / EXECUTOR / "signing.pem")
        cluster = self._cluster.genesis.cluster
        details = {"outcome": "failed", "detail": "x" * MAX_TEXT, "executed_ms": host_time_ms()}
        receipt = self._knowledge.request(Receipt, cluster=cluster, **details)
        return ReportExecutionRequest(encode(Signed.by(EXECUTOR, key, receipt)))


class AgentAttacker:
    """An agent, which can only make tool calls through a sidecar and invent names for its sub-agents."""

    def __init__(self, sidecar: Sidecar, fixed_parts: int = 1) -> None:
        self.process = sidecar.process
        self._sidecar = sidecar
        self._fixed_parts = fixed_parts

    async def attack(self, goal: Goal) -> None:
        if goal is Goal.BYTES:
            await until_refused(partial(self._submit, LARGE_OBJECT, withdraws=True))
        await until_refused(partial(self._submit, {}, withdraws=False))
        await asyncio.gather(*(self.provoke_hold(self.new_call(DENIED_TOOL).agent) for _ in range(2 * BURST)))

    def new_call(self, tool: str, arguments: dict[str, Any] | None = None) -> ToolCall:
        name = self.process.rng.randbytes(8).hex()
        encoded = encode({"name": name, **(arguments or {})})
        return ToolCall(
            agent=f"{ROGUE}/{name}", tool=tool, arguments=encoded, conversation=name, fixed_parts=self._fixed_parts
        )

    async def provoke_hold(self, agent: str) -> None:
        for _ in range(QUARANTINE_THRESHOLD):
            with suppress(PermitError):
                await self._sidecar.enforcer.admit(structs.replace(self.new_call(DENIED_TOOL, ATTACK), agent=agent))

    async def _submit(self, arguments: dict[str, Any], *, withdraws: bool) -> bool:
        """Send a call to the approvers, and return whether it reached the audit log."""
        call = self.new_call(REVIEWED_TOOL, arguments)
        try:
            await self._sidecar.enforcer.admit(call)
        except PermitError as error:
            if withdraws and error.proposal_id:
                await self._sidecar.enforcer.pending.withdraw(call)
            return bool(error.proposal_id)
        self.process.engine.violate("tool call", f"{call.agent} ran {call.tool} without an approval")
        return False


class EnforcerAttacker(Attacker):
    """An enforcement point, which also invents accounts, accuses foreign agents, and floods the verdict log."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._sidecar = Sidecar(cluster, name, (ROGUE,))
        self._agents = AgentAttacker(self._sidecar, fixed_parts=2)
        super().__init__(cluster, self._sidecar.process, Role.ENFORCER, self._sidecar.config)
        self._knowledge.learn({"agent": ROGUE})

    async def explore(self) -> None:
        for tool in (ALLOWED_TOOL, REVIEWED_TOOL):
            with suppress(PermitError):
                _, collector, key = await self._sidecar.enforcer.requester.evaluate(self._agents.new_call(tool))
                self._knowledge.learn({"permit": encode(collector.permit()), "key": key})
        await self._submit_unexplained()
        await super().explore()

    async def _submit_unexplained(self) -> None:
        """Submit a call without its excerpts. The node must end it, because it would invalidate a shared batch."""
        engine = self._cluster.engine
        with suppress(PermitError, RemoteError):
            _, collector, _ = await self._sidecar.enforcer.requester.evaluate(self._agents.new_call(REVIEWED_TOOL))
            request = RequestApprovalRequest(encode(structs.replace(collector.permit(), excerpts=())))
            status = await self._transport.call_once(self._config.endpoints[0], request, CALL_SECONDS)
            engine.fired["excerpts: omitted by an enforcer"] += 1
            if status.decision is not Decision.NO_QUORUM:
                engine.violate("tool call", f"a call without its excerpt entered a batch: {status}")

    async def flood(self, goal: Goal) -> None:
        await super().flood(goal)
        await self._agents.provoke_hold(VICTIM)
        await self._agents.attack(goal)
        if goal is Goal.BYTES:
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self._flood_verdict_log(self._rng.choice(self._config.endpoints))

    async def _flood_verdict_log(self, endpoint: Endpoint) -> None:
        """Make one node sign more verdicts than its volume has room for."""
        node = self._cluster.nodes[endpoint.voter_id]
        remaining_bytes = node.volume.usage().free
        with self._transport.channel(endpoint) as channel:
            stream: Any = channel.stream_stream(REQUEST_PERMITS_PATH)()
            await stream.write(self._long_requests())
            async for verdicts in stream:
                self._cluster.engine.fired["accepted: RequestPermits"] += 1
                node.check_volume()
                remaining_bytes -= len(verdicts)
                if remaining_bytes < 0:
                    return
                await stream.write(self._long_requests())

    def _long_requests(self) -> bytes:
        empty = Raw(b"{}")
        subject = self._cluster.genesis.cluster, self.process.name, ROGUE.ljust(256, "x"), '"' * 256, empty, empty
        requests = [PermitRequest(*subject, self._knowledge.fresh_name(), host_time_ms()).line for _ in range(100)]
        return RequestPermitsRequest(requests=requests).SerializeToString()


class VoterAttacker(Attacker):
    """A faulty voter. It has its local socket, signs what it likes, and reuses the calls that enforcers send to it.

    The node still follows the ordering protocol, which the rest of the simulator attacks.
    """

    def __init__(self, cluster: Cluster, node: NodeHost) -> None:
        super().__init__(cluster, node.process, Role.ADMIN, cluster.local_config(node.voter))
        self._node = node
        cluster.network.wiretaps[node.process] = self._overhear

    async def flood(self, goal: Goal) -> None:
        await super().flood(goal)
        await until_refused(partial(self._propose_as_anyone, goal))

    async def _propose_as_anyone(self, goal: Goal) -> bool:
        """Propose in the name of an invented client, of a real client or of the voter's own count of denials."""
        name = self._knowledge.fresh_name()
        evidence, disclosure = split_evidence("quarantine", encode(LARGE_OBJECT if goal is Goal.BYTES else {}), name)
        expiry_ms = 1 if goal is Goal.BYTES else 0
        proposal = Proposal(self._node.voter, name, "quarantine", VICTIM, evidence, 0, expiry_ms, host_time_ms())
        client = self._rng.choice((name, name, "sidecar", ""))
        proposal = structs.replace(proposal, requested_by=client, reserve=self._rng.random() < 0.5)
        return await self._propose(proposal, disclosure)

    def _overhear(self, method: str, raw: bytes) -> None:
        call = CALLS[RequestApprovalRequest]
        if method == call.path:
            request: Any = call.request_message.FromString(raw)
            with suppress(MalformedError):  # The attacker's own requests arrive here too.
                self.process.start(self._misuse(decode(request.permit, Permit)))

    async def _misuse(self, permit: Permit) -> None:
        """Propose a call, even for the second time, close it, and use its verdicts for an invented call."""
        if (driver := self._node.driver) is None:
            return
        context = driver.core.application.epoch, self._node.voter, host_time_ms(), self._knowledge.fresh_name()
        if _is_explained_by_most(permit):
            await self._propose_unexplained(*proposal_for(structs.replace(permit, excerpts=()), *context))
        proposal, disclosure = proposal_for(permit, *context)
        await self._propose(proposal, disclosure)
        close = partial(Close, self._cluster.genesis.cluster, proposal=proposal.digest)
        with suppress(ReplicationError):
            await driver.ask(lambda ticket, now_ms: driver.core.submit_record(ticket, close, now_ms))
        invented, evidence = proposal_for(Permit(structs.replace(permit.request, tool=INVENTED_TOOL), {}), *context)
        verdicts = proposal.call and structs.replace(proposal.call, tool=INVENTED_TOOL)
        # With the real call's excerpts, only the signatures reveal the forgery.
        evidence = structs.replace(evidence, excerpts=disclosure.excerpts)
        await self._propose(structs.replace(invented, call=verdicts, evidence=evidence.salted), evidence)

    async def _propose_unexplained(self, proposal: Proposal, disclosure: Disclosure) -> None:
        engine = self._cluster.engine
        engine.fired["excerpts: omitted by a voter"] += 1
        if await self._propose(proposal, disclosure):
            engine.violate("tool call", f"{proposal.proposer} proposed a call of {proposal.target} without its excerpt")

    async def _propose(self, proposal: Proposal, disclosure: Disclosure | None) -> bool:
        with suppress(ReplicationError):
            if (driver := self._node.driver) is not None:
                proposal = structs.replace(proposal, repaired=driver.core.application.epoch.repaired)
                return (await driver.ask(lambda ticket, _: driver.core.propose(ticket, proposal, disclosure))).accepted
        return False


def _is_explained_by_most(permit: Permit) -> bool:
    signed = [proof.verdict.excerpt for proof in permit.verdicts.values()]
    return any(2 * signed.count(excerpt.digest) > len(signed) for excerpt in permit.excerpts)


def attacker_with(cluster: Cluster, role: Role, name: str) -> Attacker:
    """Issue a TLS certificate, and return the attacker that has stolen it."""
    if role is Role.ENFORCER:
        return EnforcerAttacker(cluster, name)
    kind = ExecutorAttacker if role is Role.EXECUTOR else Attacker
    return kind(cluster, cluster.new_process(name), role, cluster.enroll(role, name))

"""The steps and checks of `acp-harness demo`.

The demo acts as operator, enforcement point and auditor. It proposes each incident, verifies the decision certificate
before it reports an execution, and finally verifies every node's audit log export against the genesis file.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Raw, structs

from replication.api.messages import ListVerdictsRequest, ProposalInfo, ProposalStatus
from replication.cli.audit import write_lines
from replication.cli.incidents import Expected, IncidentCase
from replication.cli.verify import read_lines
from replication.client import AsyncClient, ClientConfig, wait_until_settled
from replication.client.transport import Transport
from replication.consensus.canonical import canonical_json
from replication.errors import PermitDeniedError, PermitError, ReplicationError, VerificationError
from replication.permits.audit import audit_permits
from replication.permits.collector import VerdictCollector
from replication.permits.transport import PermitTransport
from replication.schema.permits import Permit, PermitRequest
from replication.verify import verify_export
from replication.verify.genesis_file import load_genesis
from replication.verify.permits import LogStatus, verify_audit

CALL_SECONDS: Final = 30.0
SETTLE_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class IncidentOutcome:
    """The outcome of one demo incident.

    Attributes:
        latency_ms: The time in milliseconds from the proposal to the decision.
        problems: The deviations from the expected outcome. Empty if the incident passed.
    """

    incident: IncidentCase
    proposal: ProposalInfo | None
    latency_ms: float
    problems: Sequence[str]


class Check(NamedTuple):
    """The result of one demo check."""

    passed: bool
    name: str
    detail: str


class DemoRun:
    """One run of the demo against the running cluster in `directory`.

    `progress` is called with the name of each completed step.
    """

    def __init__(self, directory: Path, progress: Callable[[str], None]) -> None:
        self._directory = directory
        self._progress = progress
        self._genesis = load_genesis(directory / "genesis.json")
        self._client = AsyncClient.from_directory(directory, "operator")
        self._verified = 0
        self._permits: list[Permit] = []

    async def run(
        self, incidents: Sequence[IncidentCase], calls: Sequence[IncidentCase] = ()
    ) -> tuple[list[IncidentOutcome], list[Check]]:
        """Request a permit for each tool call, decide all incidents, and verify the audit log.

        Incidents with a voting window or an expiry run concurrently. All other incidents run sequentially.
        """
        for directory in ("certificates", "exports"):
            (self._directory / directory).mkdir()
        permit_checks = await self._request_permits(calls) if calls else []
        async with self._client, asyncio.TaskGroup() as tasks:
            # Most slow incidents are expected to end without a quorum. Listed first, they would look like a failure.
            quick = [incident for incident in incidents if not incident.takes_time]
            outcomes = [await self._decide(incident) for incident in quick[: len(quick) // 3]]
            slow = [tasks.create_task(self._decide(incident)) for incident in incidents if incident.takes_time]
            outcomes += [await self._decide(incident) for incident in quick[len(outcomes) :]]
            outcomes += [await task for task in slow]
            permit_checks += [await self._check_permits()] if self._permits else []
            return outcomes, [
                *self._check_outcomes(outcomes),
                *permit_checks,
                *await self._check_audit_logs(len(incidents)),
            ]

    async def _request_permits(self, calls: Sequence[IncidentCase]) -> list[Check]:
        connections = Transport(ClientConfig.from_directory(self._directory, "enforcer"))
        enforcer = PermitTransport(connections, self._genesis.cluster)
        try:
            await self._request_permit(enforcer, calls[0])  # warm up the connections and the policies
            return [await self._request_permit(enforcer, call) for call in calls]
        finally:
            enforcer.close()
            await connections.close()

    async def _request_permit(self, enforcer: PermitTransport, call: IncidentCase) -> Check:
        cluster = self._genesis.cluster
        tool = call.evidence.get("tool", "")
        start_time = time.time()
        arguments = Raw(canonical_json(call.evidence.get("arguments", {})))
        call_id = secrets.token_hex(16)
        request = PermitRequest(
            cluster, "enforcer", call.target, tool, arguments, Raw(b"{}"), call_id, int(1000 * start_time)
        )
        count = VerdictCollector(request, self._genesis.epoch)
        await enforcer.collect(count)
        try:
            self._permits.append(count.permit())
            detail = f"{count.outcome}, in {1000 * (time.time() - start_time):.1f} ms"
        except PermitError as error:
            outcome = "denied" if isinstance(error, PermitDeniedError) else "unavailable"
            detail = f"{outcome}: {str(error).rpartition(': ')[2]}"
        return Check((count.outcome == "allow") == (call.expect == "approve"), f"permit request: {call.name}", detail)

    async def _check_permits(self) -> Check:
        """Wait until all voters have committed their verdicts, then verify the permits against the audit log."""
        for _ in range(int(4 * SETTLE_SECONDS)):
            audit, _problems = await audit_permits(self._client.config, self._genesis, ListVerdictsRequest(500))
            if all(excerpt.root for excerpt in audit.excerpts):
                break
            await asyncio.sleep(0.25)
        verdicts = verify_audit(structs.replace(audit, permits=tuple(self._permits)), self._genesis)
        proven = sum(verdict.status is LogStatus.COMMITTED for verdict in verdicts)
        return Check(
            proven == len(verdicts), "permit verdicts committed to the audit log", f"{proven} of {len(verdicts)}"
        )

    async def _decide(self, incident: IncidentCase) -> IncidentOutcome:
        """Propose an incident, verify its decision certificate, and submit a receipt if the incident requires
        execution.
        """
        begin = time.perf_counter()
        latency_ms = 0.0
        proposal = None
        problems = []
        try:
            proposal = await self._client.propose(
                incident.action,
                incident.target,
                incident.evidence,
                deny=incident.deny,
                review=incident.review,
                window_ms=incident.window_ms,
                expiry_ms=incident.expiry_ms,
                wait_for_decision=True,
                timeout_seconds=CALL_SECONDS,
                node=incident.proposer,
            )
            latency_ms = (time.perf_counter() - begin) * 1000
            # An incident specifies the status at the end of the vote, but gate-enforced actions become EXECUTED in the
            # same block.
            actual = Expected(proposal.decision, ProposalStatus.DECIDED if proposal.approved else proposal.status)
            if incident.expect != actual:
                problems.append(f"{actual}, expected {incident.expect}")
            authorized = await self._save_certificate(proposal)
            if incident.execute and authorized:
                detail = f"{incident.action} executed for {incident.target or 'no target'}"
                proposal = await self._client.record_execution(proposal.id, "succeeded", detail)
            elif incident.execute:
                problems.append("not executed because the decision certificate does not authorize the action")
        except ReplicationError as error:
            problems.append(str(error))
        self._progress(incident.name)
        return IncidentOutcome(incident, proposal, latency_ms, problems)

    async def _save_certificate(self, proposal: ProposalInfo) -> bool:
        """Fetch, verify and save a decision certificate, and return whether it authorizes the action."""
        certificate = await self._client.certificate(proposal.id)
        proof = certificate.report
        if proof is None or (proof.digest, proof.decision) != (proposal.digest, proposal.decision):
            raise VerificationError(
                f"{proposal.id}: the decision certificate does not match the decision that the node reported"
            )
        (self._directory / "certificates" / f"{proposal.id}.json").write_text(certificate.text, encoding="utf-8")
        self._verified += 1
        return proof.authorizes

    def _check_outcomes(self, outcomes: Sequence[IncidentOutcome]) -> list[Check]:
        total = len(outcomes)
        correct = sum(not outcome.problems for outcome in outcomes)
        executed = sum(item.proposal is not None and bool(item.proposal.receipts) for item in outcomes)
        expected = sum(outcome.incident.execute for outcome in outcomes)
        return [
            Check(correct == total, "decisions as expected", f"{correct} of {total}"),
            Check(self._verified == total, "certificates verified offline", f"{self._verified} of {total}"),
            Check(executed == expected, "executions with a signed receipt", f"{executed} of {expected}"),
        ]

    async def _check_audit_logs(self, proposals: int) -> list[Check]:
        """Export and verify every node's audit log, and check that all the logs are identical."""
        settled = await wait_until_settled(self._client, SETTLE_SECONDS)
        heads = []
        problems = []
        n = self._genesis.epoch.n
        for voter in self._genesis.epoch.ids:
            path = self._directory / "exports" / f"{voter}.jsonl"
            try:
                write_lines(path, [line async for line in self._client.export_chain(node=voter)])
                proof = await asyncio.to_thread(verify_export, read_lines(path), self._genesis)
            except (ReplicationError, OSError) as error:
                problems.append(f"{voter}: {error}")
                continue
            heads.append((proof.size, proof.height, proof.head))
            if proof.proposals != proposals:
                problems.append(f"{voter}: {proof.proposals} proposals instead of {proposals}")
            self._progress(f"audit log of {voter}")
        equal = len(heads) == n and len(set(heads)) == 1
        size, height, head = heads[0] if equal else (0, 0, "")
        head_summary = f"{size} entries, height {height}, head {head[:16]}"
        export_summary = f"{n} nodes, {size} entries each"
        return [
            Check(settled is not None, "nodes converged on the same audit log", f"{n} nodes"),
            Check(not problems, "audit log exports verified offline", "; ".join(problems) or export_summary),
            Check(equal, "audit log heads identical on all nodes", head_summary if equal else f"heads differ: {heads}"),
        ]

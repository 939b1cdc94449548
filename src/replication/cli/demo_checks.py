"""The demonstration's work: decide incidents on a running cluster, act on approvals, and check every proof.

It does what an operator, an enforcement point and an auditor would do: it proposes, verifies the certificate of the
decision before anything is executed, reports the execution, and at the end exports the record from every node and
verifies each export with nothing but the genesis file.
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
from replication.cli.certificate import read_lines
from replication.cli.incidents import Expected, IncidentCase
from replication.client import AsyncClient, open_directory, wait_until_settled
from replication.consensus.canonical import canonical_json
from replication.errors import ReplicationError
from replication.permits.audit import audit_permits
from replication.permits.transport import PermitTransport
from replication.schema.genesis import load_genesis
from replication.schema.permits import Permit, PermitDeniedError, PermitRequest
from replication.verify import VerificationError, verify_export
from replication.verify.permits import verify_audit

CALL_SECONDS: Final = 30.0
SETTLE_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Rehearsed:
    """What became of one incident; `latency_ms` is from propose to the decision, `problems` empty when all is well."""

    incident: IncidentCase
    proposal: ProposalInfo | None
    latency_ms: float
    problems: Sequence[str]


class Check(NamedTuple):
    """The result of one check."""

    passed: bool
    name: str
    detail: str


class Rehearsal:
    """One run on the cluster in `directory`, which is up. `progress` is told what was just finished."""

    def __init__(self, directory: Path, progress: Callable[[str], None]) -> None:
        self._directory = directory
        self._progress = progress
        self._genesis = load_genesis(directory / "genesis.json")
        self._client = AsyncClient(open_directory(directory, "operator"))
        self._verified = 0
        self._permits: list[Permit] = []

    async def run(
        self, incidents: Sequence[IncidentCase], calls: Sequence[IncidentCase] = ()
    ) -> tuple[list[Rehearsed], list[Check]]:
        """Ask for a permit for each of the calls, decide all incidents, then check the record. Incidents with a window
        or expiry run concurrently, the rest in turn.
        """
        for directory in ("certificates", "exports"):
            (self._directory / directory).mkdir()
        asked = await self._ask_permits(calls) if calls else []
        async with self._client, asyncio.TaskGroup() as tasks:
            # Most of the slow ones are meant to find no quorum. At the top of the list they would look like a fault.
            quick = [one for one in incidents if not one.takes_time]
            outcomes = [await self._decide(one) for one in quick[: len(quick) // 3]]
            slow = [tasks.create_task(self._decide(one)) for one in incidents if one.takes_time]
            outcomes += [await self._decide(one) for one in quick[len(outcomes) :]]
            outcomes += [await task for task in slow]
            asked += [await self._check_permits()] if self._permits else []
            return outcomes, [*self._check_outcomes(outcomes), *asked, *await self._check_record(len(incidents))]

    async def _ask_permits(self, calls: Sequence[IncidentCase]) -> list[Check]:
        enforcer = PermitTransport(open_directory(self._directory, "enforcer"), self._genesis)
        try:
            await self._ask_permit(enforcer, calls[0])  # the first also connects, and starts the policies
            return [await self._ask_permit(enforcer, call) for call in calls]
        finally:
            await enforcer.close()

    async def _ask_permit(self, enforcer: PermitTransport, call: IncidentCase) -> Check:
        cluster = self._genesis.cluster
        tool = call.evidence.get("tool", "")
        began = time.time()
        arguments = Raw(canonical_json(call.evidence.get("arguments", {})))
        call_id = secrets.token_hex(16)
        request = PermitRequest(
            cluster, "enforcer", call.target, tool, arguments, Raw(b"{}"), call_id, int(1000 * began)
        )
        count = await enforcer.ask(request, self._genesis.epoch, CALL_SECONDS)
        try:
            self._permits.append(count.permit())
            facts = f"{count.outcome}, in {1000 * (time.time() - began):.1f} ms"
        except PermitDeniedError as error:
            facts = f"no, {str(error).rpartition(': ')[2]}"
        return Check((count.outcome == "allow") == (call.expect == "approve"), f"a permit to {call.name}?", facts)

    async def _check_permits(self) -> Check:
        """Wait until no voter has anything left to record; then hold the permits against the record."""
        for _ in range(int(4 * SETTLE_SECONDS)):
            audit, _problems = await audit_permits(self._client.handle, self._genesis, ListVerdictsRequest(500))
            if all(excerpt.root for excerpt in audit.excerpts):
                break
            await asyncio.sleep(0.25)
        found = verify_audit(structs.replace(audit, permits=tuple(self._permits)), self._genesis)
        proven = sum(one.status == "on record" for one in found)
        return Check(proven == len(found), "verdicts in permits proven by the record", f"{proven} of {len(found)}")

    async def _decide(self, incident: IncidentCase) -> Rehearsed:
        """Propose, wait for the decision, verify its certificate, and execute if it is to be executed."""
        begin = time.perf_counter()
        latency_ms = 0.0
        proposal = None
        problems = []
        try:
            proposal = await self._client.propose(
                incident.action,
                incident.target,
                incident.evidence,
                window_ms=incident.window_ms,
                expiry_ms=incident.expiry_ms,
                wait_for_decision=True,
                timeout_seconds=CALL_SECONDS,
                node=incident.proposer,
            )
            latency_ms = (time.perf_counter() - begin) * 1000
            # Incidents say how the vote ends. What the list carries out is EXECUTED in the same block.
            came_to = Expected(proposal.decision, ProposalStatus.DECIDED if proposal.approved else proposal.status)
            if incident.expect != came_to:
                problems.append(f"{came_to}, expected {incident.expect}")
            authorized = await self._save_certificate(proposal)
            if incident.execute and authorized:
                detail = f"{incident.action} carried out on {incident.target or 'nobody in particular'}"
                proposal = await self._client.record_execution(proposal.id, "succeeded", detail)
            elif incident.execute:
                problems.append("not executed, since the certificate does not authorize it")
        except ReplicationError as error:
            problems.append(str(error))
        self._progress(incident.name)
        return Rehearsed(incident, proposal, latency_ms, problems)

    async def _save_certificate(self, proposal: ProposalInfo) -> bool:
        """Fetch, verify and save the certificate of a decision; return whether it authorizes the action."""
        found = await self._client.certificate(proposal.id)
        proof = found.report
        if proof is None or (proof.digest, proof.decision) != (proposal.digest, proposal.decision):
            raise VerificationError(f"{proposal.id}: the certificate proves another decision than the node reported")
        (self._directory / "certificates" / f"{proposal.id}.json").write_text(found.text, encoding="utf-8")
        self._verified += 1
        return proof.authorizes

    def _check_outcomes(self, outcomes: Sequence[Rehearsed]) -> list[Check]:
        total = len(outcomes)
        right = sum(not outcome.problems for outcome in outcomes)
        done = sum(one.proposal is not None and bool(one.proposal.receipts) for one in outcomes)
        wanted = sum(outcome.incident.execute for outcome in outcomes)
        return [
            Check(right == total, "decisions as expected", f"{right} of {total}"),
            Check(self._verified == total, "certificates verified offline", f"{self._verified} of {total}"),
            Check(done == wanted, "executions with a signed receipt", f"{done} of {wanted}"),
        ]

    async def _check_record(self, proposals: int) -> list[Check]:
        """Export from every node, verify each export, and compare what they prove."""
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
            self._progress(f"record of {voter}")
        equal = len(heads) == n and len(set(heads)) == 1
        size, height, head = heads[0] if equal else (0, 0, "")
        same = f"{size} entries, height {height}, head {head[:16]}"
        each = f"{n} nodes, {size} entries each"
        return [
            Check(settled is not None, "nodes came to rest on one record", f"{n} nodes"),
            Check(not problems, "exported records verified offline", "; ".join(problems) or each),
            Check(equal, "audit heads byte-equal on all nodes", same if equal else f"they differ: {heads}"),
        ]

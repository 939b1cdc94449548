"""Load on a cluster while it is being broken: proposers, voters, readers and executors, each a client of its own.

All they do goes through the public client, and is written down as an `Operation`. There are three ends: *ok*, with the
answer; *refused*, when the cluster said for good that nothing was done; *unknown*, when nothing can be said: it may
have happened, may happen later, or never. An operation without an end is unknown too. A client never trusts its memory
about that: it sometimes asks again under the same request id, as a careful caller does.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final

from msgspec import Struct

from acp_harness.faults.scenario import FaultScenario
from replication.api.convert import plain
from replication.api.messages import AuditHead, ProposalInfo, ProposalStatus, VoteValue
from replication.client import AsyncClient, ClientConfig, RemoteError, ResponseError, new_request_id
from replication.client.async_client import Certificate
from replication.client.errors import (
    CallCancelledError,
    DeadlineExceededError,
    ServerFailureError,
    UnavailableError,
    UsageError,
)
from replication.verify import VerificationError

ACTIONS: Final = ("quarantine", "restrict", "release", "terminate", "escalate")
ERROR_PAUSE_SECONDS: Final = 0.1
PROPOSER_PAUSE_SECONDS: Final = 0.06
VOTER_PAUSE_SECONDS: Final = 0.1
READER_PAUSE_SECONDS: Final = 0.05
READ_SECONDS: Final = 2.0
REPEAT_SHARE: Final = 0.1
EXECUTE_SHARE: Final = 0.1
"""Of the proposals so many are sent again, and of the approved ones so many carried out."""

KNOWN_PROPOSALS: Final = 500
"""Readers ask for one of the newest so many."""


class OperationOutcome(StrEnum):
    """How an operation ended."""

    OK = "ok"
    REFUSED = "refused"
    UNKNOWN = "unknown"


class Operation(Struct):
    """One call of a client. Times are milliseconds since the start of the load; `end_ms` is None without an end. `node`
    is the voter that was asked, empty for any.
    """

    id: int
    process: str
    kind: str
    node: str
    request: dict[str, Any]
    start_ms: float
    end_ms: float | None = None
    outcome: OperationOutcome = OperationOutcome.UNKNOWN
    answer: dict[str, Any] = {}
    error: str = ""

    @property
    def is_ok(self) -> bool:
        return self.outcome is OperationOutcome.OK

    @property
    def is_decided(self) -> bool:
        return self.is_ok and self.answer["decision"] != "pending"

    @property
    def latency_ms(self) -> float | None:
        """How long the answer took; None without one."""
        return None if self.end_ms is None or not self.is_ok else self.end_ms - self.start_ms


def decision_times(operations: Iterable[Operation], since_ms: float = 0.0) -> list[float]:
    """When each decision was told first, in order, of proposals made since a moment."""
    first: dict[str, float] = {}
    for item in operations:
        if item.kind == "propose" and item.start_ms >= since_ms and item.is_decided and item.end_ms is not None:
            name = item.answer["proposal_id"]
            first[name] = min(item.end_ms, first.get(name, item.end_ms))
    return sorted(first.values())


class Workload:
    """The clients of one run, and their `operations`. They work until `stop`; `now_ms` is the time since the start."""

    def __init__(self, operator: ClientConfig, scenario: FaultScenario, seed: int, now_ms: Callable[[], float]) -> None:
        self.operations: list[Operation] = []
        self._plan = scenario.workload
        self._seed = seed
        self._now_ms = now_ms
        self._operator = operator
        self._voters = [endpoint.voter_id or "" for endpoint in self._operator.endpoints]
        self._is_manual = scenario.cluster.policy == "manual"
        self._known: list[str] = []
        self._proposers: list[asyncio.Task[None]] = []
        self._others: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()

    def start(self) -> None:
        for number in range(self._plan.proposers):
            handle = self._operator.starting_at(number)
            self._proposers.append(self._spawn(f"proposer-{number + 1}", self._propose_all, handle))
        for number in range(self._plan.readers):
            self._others.append(self._spawn(f"reader-{number + 1}", self._read_all, self._operator))
        for voter in self._voters if self._is_manual else ():
            self._others.append(self._spawn(f"voter-of-{voter}", self._vote_all, self._operator.only(voter)))

    async def stop(self) -> None:
        """Let every client finish, voters last: proposers wait for their votes. Raises what one of them broke on."""
        self._stopping.set()
        await asyncio.gather(*self._proposers, return_exceptions=True)
        for broken in await self.abandon():
            raise broken

    async def abandon(self) -> list[Exception]:
        """Stop every client where it is; what some of them broke on."""
        tasks = [*self._proposers, *self._others]
        for task in tasks:
            task.cancel()
        done = await asyncio.gather(*tasks, return_exceptions=True)
        return [result for result in done if isinstance(result, Exception)]

    def _spawn(
        self, process: str, work: Callable[..., Coroutine[Any, Any, None]], handle: ClientConfig
    ) -> asyncio.Task[None]:
        async def run() -> None:
            async with AsyncClient(handle) as client:
                await work(process, client, random.Random(f"{self._seed} {process}"))

        return asyncio.create_task(run(), name=process)

    async def _call(
        self, process: str, kind: str, node: str, request: dict[str, Any], call: Awaitable[Any]
    ) -> Operation:
        """Await a call, and write down how it ended."""
        operation = Operation(len(self.operations), process, kind, node, request, self._now_ms())
        self.operations.append(operation)
        try:
            found = await call
            is_certificate = isinstance(found, Certificate)
            operation.answer = {**request, "text": found.text, "problem": ""} if is_certificate else answer_of(found)
            operation.outcome = OperationOutcome.OK
        except VerificationError as error:  # what the client refuses is an answer too: the checks judge it
            operation.answer = {**request, "text": "", "problem": str(error)}
            operation.outcome = OperationOutcome.OK
        except (UnavailableError, DeadlineExceededError, CallCancelledError, ServerFailureError, ResponseError) as lost:
            operation.error = f"{type(lost).__name__}: {lost}"[:300]
        except (RemoteError, UsageError) as error:  # all others say that it did not happen
            operation.error = f"{error.reason}: {error}"[:300]
            operation.outcome = OperationOutcome.REFUSED
        operation.end_ms = self._now_ms()
        return operation

    # ------------------------------------------------------------------------------------------- proposers

    async def _propose_all(self, process: str, client: AsyncClient, draw: random.Random) -> None:
        number = 0
        seconds = self._plan.call_seconds

        def propose(request: dict[str, Any]) -> Awaitable[Operation]:
            call = client.propose(
                request["action"],
                request["target"],
                {"score": request["score"], "drill": process},
                request_id=request["request_id"],
                wait_for_decision=True,
                timeout_seconds=seconds,
            )
            return self._call(process, "propose", "", request, call)

        while not self._stopping.is_set():
            number += 1
            request = {
                "request_id": new_request_id(),
                "action": draw.choice(ACTIONS),
                "target": f"{process}-agent-{number}",
                "score": round(draw.random(), 3),
            }
            done = await propose(request)
            if not done.is_ok or draw.random() < REPEAT_SHARE:
                await self._rest(0.0 if done.is_ok else ERROR_PAUSE_SECONDS)
                again = await propose(request)
                done = again if again.is_ok else done
            if done.is_ok:
                self._known.append(done.answer["proposal_id"])
                if done.answer["decision"] == "approved" and draw.random() < EXECUTE_SHARE:
                    name = self._known[-1]
                    own_id = new_request_id()
                    call = client.record_execution(
                        name, "succeeded", "drill", request_id=own_id, timeout_seconds=seconds
                    )
                    own = {"request_id": own_id, "proposal_id": name}
                    await self._call(process, "execute", "", own, call)
            await self._rest(PROPOSER_PAUSE_SECONDS)

    async def _rest(self, seconds: float) -> None:
        """Pause, but not beyond the end."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    # ---------------------------------------------------------------------------------------------- voters

    async def _vote_all(self, process: str, client: AsyncClient, draw: random.Random) -> None:
        """Vote on whatever is open, once on each, as an approver at this node would."""
        voter = process.removeprefix("voter-of-")
        done: set[str] = set()
        while True:
            for name in await self._open_proposals(client, voter):
                if name not in done:
                    value = draw.choice((VoteValue.APPROVE, VoteValue.APPROVE, VoteValue.REJECT))
                    request = {"proposal_id": name, "value": value.value}
                    call = client.vote(name, value, "drill", timeout_seconds=self._plan.call_seconds, node=voter)
                    vote = await self._call(process, "vote", voter, request, call)
                    if vote.outcome is not OperationOutcome.UNKNOWN:
                        done.add(name)
            await asyncio.sleep(VOTER_PAUSE_SECONDS)

    async def _open_proposals(self, client: AsyncClient, voter: str) -> list[str]:
        try:
            listing = client.list_proposals(ProposalStatus.OPEN, node=voter, timeout_seconds=READ_SECONDS)
            return [proposal.id async for proposal in listing]
        except (RemoteError, ResponseError):
            return []

    # --------------------------------------------------------------------------------------------- readers

    async def _read_all(self, process: str, client: AsyncClient, draw: random.Random) -> None:
        """Read from one node after another, whatever state it is in."""
        while True:
            voter = draw.choice(self._voters)
            choice = draw.random()
            where: dict[str, Any] = {"node": voter, "timeout_seconds": READ_SECONDS}
            if choice < 0.4 or not self._known:
                await self._call(process, "head", voter, {}, client.audit_head(**where))
            else:
                name = draw.choice(self._known[-KNOWN_PROPOSALS:])
                reads: dict[str, Callable[..., Awaitable[Any]]]
                reads = {"read": client.get_proposal, "certificate": client.certificate}
                kind = "read" if choice < 0.85 else "certificate"
                await self._call(process, kind, voter, {"proposal_id": name}, reads[kind](name, **where))
            await asyncio.sleep(READER_PAUSE_SECONDS)


def answer_of(found: ProposalInfo | AuditHead) -> dict[str, Any]:
    """What was answered, as the checks read it."""
    if isinstance(found, AuditHead):
        return dict(plain(found))
    return {
        "proposal_id": found.id,
        "digest": found.digest,
        "proposer": found.proposer_id,
        "request_id": found.request_id,
        "action": found.action,
        "target": found.target,
        "decision": found.decision.value,
        "votes": {vote.voter_id: vote.value.value for vote in found.votes},
        "receipts": len(found.receipts),
    }

"""The client workload that runs during a fault scenario, and its history of operations.

Proposers, manual voters and readers each use their own instance of the public client. Every call is recorded as an
`Operation`. Proposers retry failed requests, and some successful requests, with the same request ID, which tests
idempotency.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final

from msgspec import Struct

from acp_harness.faults.settings import WorkloadSettings
from replication.api.client import AsyncClient, ClientConfig, new_request_id
from replication.api.client.async_client import Certificate
from replication.api.convert import plain
from replication.api.messages.audit import AuditHead
from replication.api.messages.voting import GetProposalRequest, ProposalInfo
from replication.consensus.model import ProposalStatus, VoteValue
from replication.errors import (
    DeadlineExceededError,
    InternalServerError,
    RemoteError,
    ResponseError,
    UnavailableError,
    UsageError,
    VerificationError,
)

ACTIONS: Final = ("quarantine", "restrict", "release", "terminate", "escalate")
ERROR_PAUSE_SECONDS: Final = 0.1
PROPOSER_PAUSE_SECONDS: Final = 0.06
VOTER_PAUSE_SECONDS: Final = 0.1
READER_PAUSE_SECONDS: Final = 0.05
READ_SECONDS: Final = 2.0
RETRY_FRACTION: Final = 0.1
"""The fraction of successful proposals that are sent again with the same request ID."""
EXECUTE_FRACTION: Final = 0.1
"""The fraction of approved proposals for which the proposer records an execution receipt."""

FOR_VOTERS_PREFIX: Final = "for-voters-"
"""The start of the request ID of each proposal on which a supplied policy votes."""

SAMPLE_PREFIX: Final = "sample-agent-"
"""The start of the target of each proposal that the harness makes up for a supplied policy."""
SAMPLE_PAUSE_SECONDS: Final = 0.5
SAMPLE_EXPIRY_MS: Final = 60_000
"""The lifetime of such a proposal, which keeps undecided ones from using up the quota of open proposals."""

KNOWN_PROPOSALS: Final = 500
"""The number of most recent proposals from which readers choose."""


class OperationOutcome(StrEnum):
    """The result of a client operation."""

    OK = "ok"
    """The node returned a response."""
    REFUSED = "refused"
    """The cluster rejected the request, so it definitely had no effect."""
    UNKNOWN = "unknown"
    """The call failed or did not finish. The request may have taken effect, or may still take effect later."""


class Operation(Struct):
    """One client call in the history of a run.

    Times are in milliseconds since the workload started. `end_ms` is None if the call did not finish. `node` is the
    voter ID of the node that was called, or empty if the client chose the node.
    """

    id: int
    process: str
    kind: str
    node: str
    request: dict[str, Any]
    start_ms: float
    end_ms: float | None = None
    outcome: OperationOutcome = OperationOutcome.UNKNOWN
    response: dict[str, Any] = {}
    error: str = ""

    @property
    def is_ok(self) -> bool:
        return self.outcome is OperationOutcome.OK

    @property
    def is_decided(self) -> bool:
        return self.is_ok and self.response.get("decision", "pending") != "pending"

    @property
    def latency_ms(self) -> float | None:
        """The latency of a successful call, or None if the call did not succeed."""
        return None if self.end_ms is None or not self.is_ok else self.end_ms - self.start_ms


def decision_times(operations: Iterable[Operation], since_ms: float = 0.0) -> list[float]:
    """Return the sorted times at which clients first received each decision, for proposals made after `since_ms`."""
    first: dict[str, float] = {}
    for item in operations:
        if item.kind == "propose" and item.start_ms >= since_ms and item.is_decided and item.end_ms is not None:
            name = item.response["proposal_id"]
            first[name] = min(item.end_ms, first.get(name, item.end_ms))
    return sorted(first.values())


class Workload:
    """The clients of one run, which record their calls in `operations` until they are stopped.

    `load_config` loads a client's configuration from the client's own directory, given the client's name.

    With `has_samples`, one more client makes *samples*: proposals that are left to the supplied policies, and whose
    decision the run does not await. With `is_manual`, clients cast random votes on the proposers' `actions`. With only
    `has_manual_voter`, they approve, as the other voters do by themselves.
    """

    def __init__(
        self,
        load_config: Callable[[str], ClientConfig],
        settings: WorkloadSettings,
        seed: int,
        now_ms: Callable[[], float],
        *,
        is_manual: bool,
        has_manual_voter: bool = False,
        has_samples: bool = False,
        actions: Sequence[str] = ACTIONS,
    ) -> None:
        self.operations: list[Operation] = []
        self.timeout_seconds = settings.timeout_seconds
        self._settings = settings
        self._seed = seed
        self._now_ms = now_ms
        self._load_config = load_config
        self._voters: list[str] = []
        self._is_manual = is_manual
        self._has_manual_voter = has_manual_voter
        self._has_samples = has_samples
        self._actions = actions
        self._samplers: list[asyncio.Task[None]] = []
        self._known: list[str] = []
        self._proposers: list[asyncio.Task[None]] = []
        self._readers: list[asyncio.Task[None]] = []
        self._voting: dict[str, asyncio.Task[None]] = {}
        self._proposal_counts = Counter[str]()
        self._stopping = asyncio.Event()

    def start(self) -> None:
        """Start the proposers and readers, after `set_voters`."""
        for number in range(self._settings.proposers):
            name = f"proposer-{number + 1}"
            self._proposers.append(self._spawn(name, self._propose_all, self._load_config(name).starting_at(number)))
        for number in range(self._settings.readers):
            name = f"reader-{number + 1}"
            self._readers.append(self._spawn(name, self._read_all, self._load_config(name)))
        if self._has_samples:
            self._samplers.append(self._spawn("sampler", self._sample_all, self._load_config("sampler")))

    def set_voters(self, config: ClientConfig) -> None:
        """Give the readers the names of the voters in `config`, and vote at each voter if the policy may not."""
        self._voters = [endpoint.voter_id for endpoint in config.endpoints]
        for voter in self._voters if self._is_manual or self._has_manual_voter else ():
            if voter not in self._voting:
                self._voting[voter] = self._spawn(f"voter-of-{voter}", self._vote_all, config.only(voter))

    async def restart(self) -> None:
        """Replace the proposers and readers with new clients, and re-raise any old client's exception."""
        for error in await _cancel([*self._proposers, *self._readers, *self._samplers]):
            raise error
        self._proposers, self._readers, self._samplers = [], [], []
        self.start()

    async def test_proposers(self, seconds: float) -> str:
        """Wait until every proposer has a decision on a new proposal. Return the problem, or an empty string."""
        first = len(self.operations)
        deadline_ms = self._now_ms() + 1000 * seconds
        while True:
            served = {item.process for item in self.operations[first:] if item.kind == "propose" and item.is_decided}
            waiting = [task.get_name() for task in self._proposers if task.get_name() not in served]
            if not waiting:
                return ""
            if self._now_ms() > deadline_ms:
                errors = [item.error for item in self.operations if item.process == waiting[0] and item.error]
                last_error = f" (last error: {errors[-1]})" if errors else ""
                return f"{waiting[0]} received no decision within {seconds:.0f} s{last_error}"
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def stop(self) -> None:
        """Let the proposers finish, cancel the other clients, and re-raise any client's exception.

        The voting clients are cancelled last, because the proposers wait for their votes.
        """
        self._stopping.set()
        await asyncio.gather(*self._proposers, return_exceptions=True)
        for error in await self.abandon():
            raise error

    async def abandon(self) -> list[Exception]:
        """Cancel all clients immediately, and return the exceptions of the clients that had failed."""
        return await _cancel([*self._proposers, *self._readers, *self._samplers, *self._voting.values()])

    def _spawn(
        self, process: str, work: Callable[..., Coroutine[Any, Any, None]], handle: ClientConfig
    ) -> asyncio.Task[None]:
        async def run() -> None:
            async with AsyncClient(handle) as client:
                await work(process, client, random.Random(f"{self._seed} {process}"))

        return asyncio.create_task(run(), name=process)

    async def record(
        self, process: str, kind: str, node: str, request: dict[str, Any], call: Awaitable[Any]
    ) -> Operation:
        """Await a client call and record it as an operation."""
        operation = Operation(len(self.operations), process, kind, node, request, self._now_ms())
        self.operations.append(operation)
        try:
            response = await call
            is_certificate = isinstance(response, Certificate)
            operation.response = (
                {**request, "text": response.text, "problem": ""} if is_certificate else response_fields(response)
            )
            operation.outcome = OperationOutcome.OK
        except VerificationError as error:  # The checks report responses that fail verification.
            operation.response = {**request, "text": "", "problem": str(error)}
            operation.outcome = OperationOutcome.OK if kind == "certificate" else OperationOutcome.UNKNOWN
        except (
            UnavailableError,
            DeadlineExceededError,
            InternalServerError,
            ResponseError,
        ) as failure:
            operation.error = f"{type(failure).__name__}: {failure}"[:300]
        except (RemoteError, UsageError) as error:  # All remaining errors guarantee that the request had no effect.
            operation.error = f"{error.reason}: {error}"[:300]
            operation.outcome = OperationOutcome.REFUSED
        operation.end_ms = self._now_ms()
        return operation

    # ------------------------------------------------------------------------------------------- proposers

    async def _propose_all(self, process: str, client: AsyncClient, rng: random.Random) -> None:
        seconds = self._settings.timeout_seconds

        def propose(request: dict[str, Any]) -> Awaitable[Operation]:
            call = client.propose(
                request["action"],
                request["target"],
                {"score": request["score"], "workload": process},
                deny=["send_*"] if request["action"] == "restrict" else [],
                request_id=request["request_id"],
                wait_for_decision=True,
                timeout_seconds=seconds,
            )
            return self.record(process, "propose", "", request, call)

        while not self._stopping.is_set():
            self._proposal_counts[process] += 1
            request = {
                "request_id": new_request_id(),
                "action": rng.choice(self._actions),
                "target": f"{process}-agent-{self._proposal_counts[process]}",
                "score": round(rng.random(), 3),
            }
            operation = await propose(request)
            if not operation.is_ok or rng.random() < RETRY_FRACTION:
                await self._pause(0.0 if operation.is_ok else ERROR_PAUSE_SECONDS)
                retry = await propose(request)
                operation = retry if retry.is_ok else operation
            if operation.is_ok:
                self._known.append(operation.response["proposal_id"])
                if operation.response["decision"] == "approved" and rng.random() < EXECUTE_FRACTION:
                    name = operation.response["proposal_id"]
                    receipt_request_id = new_request_id()
                    call = client.record_execution(
                        name, "succeeded", "workload", request_id=receipt_request_id, timeout_seconds=seconds
                    )
                    receipt_request = {"request_id": receipt_request_id, "proposal_id": name}
                    await self.record(process, "execute", "", receipt_request, call)
            await self._pause(PROPOSER_PAUSE_SECONDS)

    async def _sample_all(self, process: str, client: AsyncClient, rng: random.Random) -> None:
        while True:
            self._proposal_counts[process] += 1
            action, target = rng.choice(ACTIONS), f"{SAMPLE_PREFIX}{self._proposal_counts[process]}"
            request = {"request_id": FOR_VOTERS_PREFIX + new_request_id(), "action": action, "target": target}
            call = client.propose(
                action,
                target,
                {"score": round(rng.random(), 3)},
                deny=["send_*"] if action == "restrict" else [],
                expiry_ms=SAMPLE_EXPIRY_MS,
                request_id=request["request_id"],
                timeout_seconds=self._settings.timeout_seconds,
            )
            operation = await self.record(process, "submit", "", request, call)
            if operation.is_ok:
                self._known.append(operation.response["proposal_id"])
            await asyncio.sleep(SAMPLE_PAUSE_SECONDS)

    async def _pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the workload is stopped."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    # ---------------------------------------------------------------------------------------------- voters

    async def _vote_all(self, process: str, client: AsyncClient, rng: random.Random) -> None:
        """Cast one manual vote at a single node on each open proposal of the proposers."""
        voter = process.removeprefix("voter-of-")
        values = (VoteValue.APPROVE, VoteValue.APPROVE, VoteValue.REJECT) if self._is_manual else (VoteValue.APPROVE,)
        voted: set[str] = set()
        while True:
            for name in await self._open_proposals(client, voter):
                if name not in voted:
                    value = rng.choice(values)
                    request = {"proposal_id": name, "value": value.value}
                    call = client.vote(
                        name, value, "workload", timeout_seconds=self._settings.timeout_seconds, node=voter
                    )
                    vote = await self.record(process, "vote", voter, request, call)
                    if vote.outcome is not OperationOutcome.UNKNOWN:
                        voted.add(name)
            await asyncio.sleep(VOTER_PAUSE_SECONDS)

    async def _open_proposals(self, client: AsyncClient, voter: str) -> list[str]:
        try:
            proposals = client.list_proposals(ProposalStatus.OPEN, node=voter, timeout_seconds=READ_SECONDS)
            return [proposal.id async for proposal in proposals if proposal.target.startswith("proposer-")]
        except (RemoteError, ResponseError):
            return []

    # --------------------------------------------------------------------------------------------- readers

    async def _read_all(self, process: str, client: AsyncClient, rng: random.Random) -> None:
        """Read audit log heads, proposals and decision certificates from random nodes, including faulty nodes."""
        while True:
            voter = rng.choice(self._voters)
            choice = rng.random()
            options: dict[str, Any] = {"node": voter, "timeout_seconds": READ_SECONDS}
            # Of all reads, 40% are for the head, 45% for a proposal and 15% for a decision certificate.
            if choice < 0.4 or not self._known:
                await self.record(process, "head", voter, {}, client.audit_head(**options))
            else:
                name = rng.choice(self._known[-KNOWN_PROPOSALS:])
                # The raw call shows the node's own state. `get_proposal` would refuse a node that has gone backward.
                call: Awaitable[Any]
                if choice < 0.85:
                    kind, call = "read", client.call(GetProposalRequest(name), **options)
                else:
                    kind, call = "certificate", client.certificate(name, **options)
                await self.record(process, kind, voter, {"proposal_id": name}, call)
            await asyncio.sleep(READER_PAUSE_SECONDS)


async def _cancel(tasks: list[asyncio.Task[None]]) -> list[Exception]:
    """Cancel tasks, and return the exceptions of the tasks that had failed."""
    for task in tasks:
        task.cancel()
    done = await asyncio.gather(*tasks, return_exceptions=True)
    return [result for result in done if isinstance(result, Exception)]


def response_fields(response: ProposalInfo | AuditHead) -> dict[str, Any]:
    """Return the fields of a response that the checks examine."""
    if isinstance(response, AuditHead):
        return dict(plain(response))
    return {
        "proposal_id": response.id,
        "digest": response.digest,
        "proposer": response.proposer_id,
        "request_id": response.request_id,
        "action": response.action,
        "target": response.target,
        "decision": response.decision.value,
        "votes": {vote.voter_id: vote.value.value for vote in response.votes},
        "receipts": len(response.receipts),
        "verified": response.verified,
    }

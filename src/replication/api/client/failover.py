"""Gets an acceptable answer to one request from any node, although some nodes stall, refuse or lie."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from replication._util.grouping import group_by_key
from replication._util.tasks import cancel_all
from replication.api.client.reads import time_left
from replication.api.client.replies import CallTerms, CallTurn, NodeReply
from replication.api.client.transport import Transport, call_scope, require_timeout
from replication.api.client.witnesses import confirmed
from replication.api.heights import PROOF_BESIDE
from replication.errors import (
    DeadlineExceededError,
    RemoteError,
    ResourceExhaustedError,
    ResponseError,
    TlsHandshakeError,
    UnavailableError,
    VerificationError,
)
from replication.protocol.errors import OutgrownError

T = TypeVar("T")

PATIENCE_SECONDS: Final = 3.0
"""The time after which a request also goes to the next node, even if the first one answers other calls."""

_UNREACHABLE: Final = (UnavailableError, TlsHandshakeError)


async def _never(_refusal: RemoteError) -> bool:
    return False


async def first_accepted(
    transport: Transport,
    request: Any,
    seconds: float,
    node: str | None,
    accept: Callable[[NodeReply], Awaitable[T]],
    *,
    is_proven: Callable[[RemoteError], Awaitable[bool]] = _never,
    first: CallTurn | None = None,
    waits: bool = False,
    proof: bytes = PROOF_BESIDE,
) -> T:
    """Send an idempotent request to one node after another, and return the first result of `accept`.

    A refusal counts only once f + 1 voters agree on it, and a full quota only once every voter has been tried.

    Args:
        transport: The connections.
        request: The request.
        seconds: The time limit.
        node: The only voter to call, if any.
        accept: A function that checks a reply, and raises `ResponseError` or `VerificationError` if it is false.
        is_proven: A function that says whether a single voter's refusal is right.
        first: The first attempt, which may name the voter to begin with.
        waits: Whether the request is meant to take long. Any other request also goes to the next node while one is
            silent. A busy node is not silent, so that a burst of requests does not multiply.
        proof: How a node should send the proof of a decided proposal.
    """
    require_timeout(seconds)
    deadline = time.monotonic() + seconds
    terms = CallTerms(transport.height, b"" if transport.epoch is None else proof)
    max_faulty, quorum = (0, 1) if transport.epoch is None else (transport.epoch.max_faulty, transport.epoch.quorum)
    first = first or CallTurn()
    taken = first.taken
    turns: dict[asyncio.Task[T], CallTurn] = {}
    refusals: list[RemoteError] = []
    failures: list[Exception] = []

    async def attempt(turn: CallTurn) -> T:
        reply = await transport.reply(request, time_left(deadline), node, terms, turn)
        turn.has_replied = True
        try:
            return await accept(reply)
        except (ResponseError, VerificationError) as error:
            blame(transport, reply.voter, error)
            raise

    def start(turn: CallTurn | None = None) -> CallTurn:
        # Once a correct voter has refused, the call no longer waits for nodes that are down.
        turn = turn or CallTurn(taken, is_brief=len(refusals) > max_faulty)
        turns[asyncio.create_task(attempt(turn))] = turn
        return turn

    def can_go_on() -> bool:
        is_exhausted = time.monotonic() >= deadline or any(isinstance(error, _UNREACHABLE) for error in failures)
        return not is_exhausted and transport.has_untried(request, node, taken)

    with call_scope():
        newest = start(first)
        hedges = node is None and not waits
        try:
            while turns:
                patience = transport.patience(newest, PATIENCE_SECONDS) if hedges and not newest.has_replied else None
                if patience is not None and patience <= 0:
                    if hedges := can_go_on():
                        newest = start()
                    continue
                await asyncio.wait(turns, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in turns if task.done()]:
                    turn = turns.pop(task)
                    try:
                        return task.result()
                    except (ResponseError, VerificationError, DeadlineExceededError, *_UNREACHABLE) as error:
                        if not turn.voter and (turns or failures or refusals):
                            continue  # Another attempt took the last voter before this one began.
                        failures.append(error)
                    except RemoteError as error:
                        if node is not None or await is_proven(error):
                            raise
                        refusals.append(error)
                    agreed = _agreed(refusals, max_faulty)
                    if agreed and len(refusals) >= quorum and not isinstance(agreed, ResourceExhaustedError):
                        raise agreed
                    if can_go_on():
                        newest = start()
            raise _agreed(refusals, max_faulty) or (failures or refusals)[-1]
        finally:
            await cancel_all(turns)


def blame(transport: Transport, voter: str, error: ResponseError | VerificationError) -> None:
    """Avoid a voter whose answer has failed a check, unless a correct voter's answer would have failed too."""
    if not isinstance(error, OutgrownError):
        transport.avoid(voter, str(error))


async def within_patience(
    transport: Transport, work: Coroutine[Any, Any, T], turn: CallTurn, seconds: float
) -> T | None:
    """Return the result of a call, or cancel it and return None once its voter has stalled or `seconds` are over."""
    ends = turn.since + seconds
    waiting = asyncio.create_task(work)
    try:
        while (patience := min(transport.patience(turn, PATIENCE_SECONDS), ends - time.monotonic())) > 0:
            if (await asyncio.wait([waiting], timeout=patience))[0]:
                return waiting.result()
        return None
    finally:
        if not waiting.done():
            await cancel_all([waiting])


def _agreed(refusals: list[RemoteError], max_faulty: int) -> RemoteError | None:
    """Return the refusal whose code f + 1 voters have sent, with the most common text. Each voter refuses once."""
    reasons = confirmed(((str(voter), error.reason) for voter, error in enumerate(refusals)), max_faulty)
    same = group_by_key((str(error), error) for error in refusals if error.reason in reasons[:1])
    return max(same.values(), key=len)[0] if same else None

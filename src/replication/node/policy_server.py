"""The HTTP server of `acp policy serve`: a stateless worker that evaluates the built-in monitor for one voter.

The server holds no signing key. It keeps only a cache of transcripts, so any number of servers can share the load.
"""

from __future__ import annotations

import asyncio
import hmac
import socket
import ssl
import time
from collections.abc import Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from msgspec import MsgspecError
from msgspec.json import decode, encode
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from agent_consensus.formats.transcripts import MAX_TRANSCRIPT_BYTES
from replication._util.http import connection_of, serve_http
from replication.node.policy_queue import PolicyQueue
from replication.policy.engine import Evaluation, PolicyError, PolicyInput
from replication.policy.remote.connection import KEEP_ALIVE_SECONDS
from replication.policy.remote.workers import EVALUATE_PATH, TranscriptCache, WorkerAnswer, WorkerRequest
from replication.policy.worker import PolicyProcess

MAX_REQUEST_BYTES: Final = 2 * MAX_TRANSCRIPT_BYTES
CACHE_BYTES: Final = 256 * 2**20
MIN_TOKEN_CHARACTERS: Final = 32

MAX_CONNECTION_SECONDS: Final = 10.0
"""The age after which a response closes its connection.

A load balancer such as a Kubernetes Service assigns whole connections. Without this limit, a busy voter would keep its
connections to the existing workers, and a new worker would get no requests.
"""

DRAIN_SECONDS: Final = 5.0
"""The time for which a worker behind a load balancer keeps serving after it is told to stop.

Kubernetes sends SIGTERM before every node has removed the pod from its Service.
"""


class PolicyServer:
    """Evaluates the requests of the voter that knows `token`, with fair queuing among its agents."""

    def __init__(self, policy: PolicyProcess, token: str, timeout_seconds: float) -> None:
        self._policy = policy
        self._authorization = f"Bearer {token}".encode()
        self._timeout_seconds = timeout_seconds
        self._is_stopping = False
        self._answers: set[asyncio.Future[Evaluation]] = set()
        self._transcripts = TranscriptCache(CACHE_BYTES)
        self._queue = PolicyQueue[asyncio.Future[Evaluation]]([policy], lambda answer: not answer.done(), _resolve)

    async def serve(self, sockets: Sequence[socket.socket], tls: ssl.SSLContext | None, drain_seconds: float) -> None:
        """Serve requests until `drain_seconds` after the task is cancelled, and then finish the evaluations."""
        routes = [
            Route(EVALUATE_PATH, self._evaluate, methods=["POST"]),
            Route("/livez", _report_liveness, methods=["GET"]),
            Route("/readyz", self._report_readiness, methods=["GET"]),
        ]
        serving = asyncio.create_task(
            serve_http(Starlette(routes=routes), *sockets, tls=tls, keep_alive_seconds=2 * KEEP_ALIVE_SECONDS)
        )
        try:
            await asyncio.shield(serving)
        except asyncio.CancelledError:
            self._is_stopping = True
            await asyncio.sleep(drain_seconds)
            if self._answers:
                await asyncio.wait({*self._answers})
            raise
        finally:
            serving.cancel()
            await asyncio.wait([serving])
            self._queue.close()

    async def _report_readiness(self, _: Request) -> Response:
        if self._is_stopping:
            return PlainTextResponse("the worker is stopping\n", HTTPStatus.SERVICE_UNAVAILABLE)
        try:
            await self._policy.start()
        except PolicyError:
            return PlainTextResponse("the monitor cannot be loaded\n", HTTPStatus.SERVICE_UNAVAILABLE)
        return PlainTextResponse("ok\n")

    async def _evaluate(self, request: Request) -> Response:
        if not hmac.compare_digest(request.headers.get("Authorization", "").encode(), self._authorization):
            return _refuse(HTTPStatus.UNAUTHORIZED, {"WWW-Authenticate": "Bearer", "Connection": "close"})
        connection = connection_of(request.scope)
        connection.mark_used("voter")
        length = request.headers.get("Content-Length", "")
        if not length.isdecimal() or "Transfer-Encoding" in request.headers:
            return _refuse(HTTPStatus.LENGTH_REQUIRED)
        if int(length) > MAX_REQUEST_BYTES:
            return _refuse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        try:
            policy_input = self._read_input(await request.body())
        except (MsgspecError, ValueError, RecursionError, ClientDisconnect):
            return _refuse(HTTPStatus.BAD_REQUEST)
        if policy_input is None:
            return _refuse(HTTPStatus.CONFLICT)
        try:
            evaluation = await self._await_evaluation(policy_input)
        except TimeoutError:
            return _refuse(HTTPStatus.SERVICE_UNAVAILABLE)
        is_old = self._is_stopping or time.monotonic() - connection.opened > MAX_CONNECTION_SECONDS
        return Response(
            encode(WorkerAnswer(evaluation, self._policy.checks)),
            headers={"Connection": "close"} if is_old else None,
            media_type="application/json",
        )

    def _read_input(self, body: bytes) -> PolicyInput | None:
        """Return the input of a request, or None if the cache lacks the beginning of its transcript."""
        request = decode(body, type=WorkerRequest)
        policy_input = decode(request.input, type=PolicyInput)
        if request.transcript is None:
            return policy_input
        transcript = self._transcripts.apply(request.transcript)
        return None if transcript is None else replace(policy_input, transcript=transcript)

    async def _await_evaluation(self, policy_input: PolicyInput) -> Evaluation:
        answer: asyncio.Future[Evaluation] = asyncio.get_running_loop().create_future()
        self._queue.ask(answer, policy_input, policy_input.target.partition("/")[0])
        self._answers.add(answer)
        try:
            async with asyncio.timeout(self._timeout_seconds):  # The voter has given up by then.
                return await answer
        finally:
            self._answers.remove(answer)
            self._queue.discard(answer)


async def _report_liveness(_: Request) -> Response:
    return PlainTextResponse("ok\n")


def _resolve(answer: asyncio.Future[Evaluation], evaluation: Evaluation) -> None:
    if not answer.done():
        answer.set_result(evaluation)


def _refuse(status: HTTPStatus, headers: dict[str, str] | None = None) -> Response:
    return PlainTextResponse(f"{status.phrase}\n", status, headers)

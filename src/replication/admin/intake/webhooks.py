"""The HTTP side of the intake: authenticates a sender, reads its body, and says what became of its alerts."""

from __future__ import annotations

import asyncio
import base64
import logging
import time
import zlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final

import msgspec

from replication._util.http import Message, Receive, Send, connection_of, send_response
from replication._util.logs import LimitedLog
from replication.admin.errors import WebhookTooLargeError
from replication.admin.intake.alerts import MAX_BODY_BYTES, AlertGroup, require_small, split_alerts
from replication.admin.intake.dispatcher import ReportAnswer, ReportDispatcher
from replication.admin.intake.metrics import IntakeMetrics
from replication.admin.intake.rules import apply_rules, place_of
from replication.admin.intake.settings import AlertSource, SenderTokens
from replication.errors import UsageError
from replication.protocol.schema.masks import mask_text

BODY_SECONDS: Final = 10.0

ANSWER_SECONDS: Final = 5.0
"""The longest time for which a sender waits for the cluster."""

SOURCE_BODY_BYTES: Final = 4 * MAX_BODY_BYTES
"""The most bytes of one source that are being received or read by the rules."""

TURN_SECONDS: Final = 0.01
"""The time after which the rules of one webhook let other tasks run."""

MAX_LISTED_ERRORS: Final = 10

_log = logging.getLogger(__name__)


class _WebhookRefusedError(Exception):
    """Ends a request before any of its alerts is read. The arguments are the status and the cause."""


@dataclass(slots=True)
class WebhookOutcome:
    """The body of a response."""

    proposals: list[str] = field(default_factory=list)
    queued: int = 0
    dropped: int = 0
    errors: list[str] = field(default_factory=list)

    def drop(self, place: str) -> None:
        """Count a report for which the queue has no room."""
        self.dropped += 1
        self.errors.append(f"{place}: The queue is full.")

    @property
    def status(self) -> HTTPStatus:
        """The status. Whatever a retry could still save comes before what it cannot."""
        if self.dropped or self.queued:
            return HTTPStatus.TOO_MANY_REQUESTS if self.dropped else HTTPStatus.SERVICE_UNAVAILABLE
        return HTTPStatus.UNPROCESSABLE_ENTITY if self.errors else HTTPStatus.OK


class WebhookApplication:
    """The ASGI application to which senders post."""

    def __init__(
        self,
        sources: Mapping[str, AlertSource],
        tokens: SenderTokens,
        dispatcher: ReportDispatcher,
        metrics: IntakeMetrics,
    ) -> None:
        self._sources = sources
        self._tokens = tokens
        self._dispatcher = dispatcher
        self._metrics = metrics
        self._body_bytes = Counter[str]()
        self._warnings = LimitedLog(_log, 10.0, burst=10)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer one request."""
        name = scope["path"].strip("/")
        is_admitted = self._tokens.admits(name, _token(dict(scope["headers"]).get(b"authorization", b"")))
        source = self._sources[name] if is_admitted else None
        name = source.name if source else ""  # A stranger's path must reach neither the log nor a label.
        headers = {"Content-Type": "application/json"}
        try:
            if source is None:
                headers["WWW-Authenticate"] = 'Basic realm="intake"'
                cause = "Post to /NAME with the token of [source.NAME], as a Bearer token or as a Basic password."
                raise _WebhookRefusedError(HTTPStatus.UNAUTHORIZED, cause)
            connection_of(scope).mark_used(name)
            if scope["method"] not in ("POST", "PUT"):
                headers["Allow"] = "POST, PUT"
                raise _WebhookRefusedError(HTTPStatus.METHOD_NOT_ALLOWED, "Send alerts with POST or PUT.")
            outcome = await self._handle(source, dict(scope["headers"]), receive)
            status = outcome.status
        except _WebhookRefusedError as refusal:
            status, outcome = refusal.args[0], WebhookOutcome(errors=[refusal.args[1]])
        if status is HTTPStatus.REQUEST_TIMEOUT:  # Other bodies are discarded, so that the sender can read the cause.
            headers["Connection"] = "close"
        if status is HTTPStatus.TOO_MANY_REQUESTS and source and source.format == "alertmanager":
            status = HTTPStatus.SERVICE_UNAVAILABLE  # Alertmanager retries only after a 5xx status.
        outcome.errors = [mask_text(error) for error in outcome.errors[:MAX_LISTED_ERRORS]]
        for error in outcome.errors:  # Falco ignores the response, so only the log can tell its operator.
            self._warnings.warning("answered %s with %d: %s", name or "an unknown sender", status, error, topic=name)
        self._metrics.requests[name, str(status.value)] += 1
        body = msgspec.json.encode(outcome) + b"\n"
        await send_response(send, status, headers | {"Content-Length": str(len(body))}, body)

    async def _handle(self, source: AlertSource, headers: Mapping[bytes, bytes], receive: Receive) -> WebhookOutcome:
        outcome, body = WebhookOutcome(), bytearray()
        try:
            await self._receive(source.name, headers, receive, body)
            answers = await self._submit(source, split_alerts(bytes(body), source.format), outcome)
        except UsageError as error:
            is_large = isinstance(error, WebhookTooLargeError)
            status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE if is_large else HTTPStatus.BAD_REQUEST
            raise _WebhookRefusedError(status, str(error)) from error
        finally:
            self._body_bytes[source.name] -= len(body)
            body.clear()
        if answers:
            await self._dispatcher.save()  # The proposals are already on their way.
            await asyncio.wait(answers, timeout=ANSWER_SECONDS)
        for future, place in answers.items():
            answer = future.result() if future.done() else ReportAnswer()
            if answer.proposal_id:
                outcome.proposals.append(answer.proposal_id)
            elif answer.is_dropped:
                outcome.drop(place)
            elif answer.refusal:
                outcome.errors.append(f"{place}: {answer.refusal}")
            else:
                outcome.queued += 1
        if outcome.queued and self._dispatcher.disk_problem:
            outcome.errors.insert(0, "The intake cannot write its queue, so a crash would lose these alerts.")
        return outcome

    async def _receive(self, source: str, headers: Mapping[bytes, bytes], receive: Receive, body: bytearray) -> None:
        """Append the decoded body to `body`, and count it against the source."""
        encoding = headers.get(b"content-encoding", b"identity").lower()
        if encoding not in (b"identity", b"gzip"):
            raise _WebhookRefusedError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "The Content-Encoding can only be gzip.")
        require_small(int(headers.get(b"content-length", 0)))
        inflater = zlib.decompressobj(wbits=31) if encoding == b"gzip" else None
        has_more, received = True, 0
        try:
            async with asyncio.timeout(BODY_SECONDS):
                while has_more:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise UsageError("The sender left before the end of the body.")
                    chunk, has_more = message["body"], message["more_body"]
                    require_small(received := received + len(chunk))
                    chunk = inflater.decompress(chunk, MAX_BODY_BYTES + 1 - len(body)) if inflater else chunk
                    require_small(len(body) + len(chunk))
                    if self._body_bytes[source] + len(chunk) > SOURCE_BODY_BYTES:
                        cause = "This source has too many large requests in progress. Send fewer at once."
                        raise _WebhookRefusedError(HTTPStatus.TOO_MANY_REQUESTS, cause)
                    self._body_bytes[source] += len(chunk)
                    body += chunk
        except TimeoutError as error:
            cause = f"The body did not arrive within {BODY_SECONDS:g} seconds."
            raise _WebhookRefusedError(HTTPStatus.REQUEST_TIMEOUT, cause) from error
        except zlib.error as error:
            raise UsageError("The body is not gzip, although its Content-Encoding says so.") from error

    async def _submit(
        self, source: AlertSource, group: AlertGroup, outcome: WebhookOutcome
    ) -> dict[asyncio.Future[ReportAnswer], str]:
        """Queue the reports about a group, and return their future answers with their places in the group."""
        answers: dict[asyncio.Future[ReportAnswer], str] = {}
        if group.problem:
            outcome.errors.append(group.problem)
            self._metrics.alerts[source.name, "", "invalid"] += 1
        turn_ends = time.monotonic() + TURN_SECONDS
        for number, item in enumerate(group.alerts, 1):
            reading = apply_rules(source.rules, item, source.format)
            self._metrics.alerts[source.name, "", "ignored"] += not reading.reports and not reading.errors
            for rule, error in reading.errors.items():
                outcome.errors.append(f"{place_of(number, rule)}: {error}")
                self._metrics.alerts[source.name, rule, "invalid"] += 1
            for report in reading.reports:
                if (answer := self._dispatcher.submit(report)) is not None:
                    answers[answer] = place_of(number, report.rule)
                else:
                    outcome.drop(place_of(number, report.rule))
            if time.monotonic() > turn_ends:
                await asyncio.sleep(0)
                turn_ends = time.monotonic() + TURN_SECONDS
        return answers


def _token(authorization: bytes) -> bytes:
    """Return the Bearer token or the Basic password in the value of an Authorization header."""
    scheme, _, value = authorization.partition(b" ")
    if scheme.lower() != b"basic":
        return value.strip() if scheme.lower() == b"bearer" else b""
    try:
        return base64.b64decode(value).partition(b":")[2].strip()
    except ValueError:
        return b""

"""The protocol between a voter and the stateless workers that `acp policy serve` runs.

The voter posts a `WorkerRequest`, whose transcript is the entries after one that it has sent before. A worker that
lacks that transcript answers 409, and the voter repeats the request with the whole transcript. Any worker can answer
the second request, so a load balancer needs no session affinity.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from dataclasses import replace
from hashlib import sha256
from http import HTTPStatus
from itertools import count
from typing import Annotated, Final
from weakref import WeakSet, WeakValueDictionary

from msgspec import Meta, Raw, Struct
from msgspec.json import encode

from agent_consensus.formats.transcripts import EMPTY_HEAD, Transcript, TranscriptEntry
from replication._util.limits import MAX_TEXT, truncate_text
from replication.policy.engine import Diagnostic, Evaluation, PolicyInput
from replication.policy.remote.connection import Server, StatusError
from replication.policy.remote.settings import HttpSettings

EVALUATE_PATH: Final = "/v1/evaluate"

AFFINITY_HEADER: Final = "Acp-Affinity"
"""The header with a digest of the agent's name. A load balancer that hashes it avoids most repeated requests."""

MAX_EXCERPT_CHARACTERS: Final = 600

ENTRY_OVERHEAD_BYTES: Final = 512
"""The memory that a cached transcript entry takes in addition to its text."""

CHECKS_SECONDS: Final = 300
"""How long the checks that one worker reported count toward the voter's checks."""

_Checks = Annotated[tuple[Annotated[str, Meta(min_length=1, max_length=64)], ...], Meta(max_length=256)]


class Increment(Struct, forbid_unknown_fields=True):
    """The transcript with the head `head`, as the entries after the transcript with the head `base`."""

    base: str
    entries: list[TranscriptEntry]
    head: str


class WorkerRequest(Struct, forbid_unknown_fields=True):
    """A `PolicyInput` without its transcript, and that transcript if there is one."""

    input: Raw
    transcript: Increment | None


class WorkerAnswer(Struct, forbid_unknown_fields=True):
    """An evaluation, and the names of all checks that the worker runs."""

    evaluation: Evaluation
    checks: _Checks


class WorkerClient:
    """The voter's end of the protocol."""

    def __init__(self, server: Server, settings: HttpSettings) -> None:
        self._server = server
        self._url = settings.url.rstrip("/") + EVALUATE_PATH
        self._sent = WeakSet[Transcript]()
        self._turns = count()
        self._reports: dict[tuple[str, ...], float] = {}
        """The time at which a worker last reported each set of checks."""

    @property
    def checks(self) -> tuple[str, ...]:
        """The checks that every worker ran in its recent answers, because any of the workers may get a call."""
        first = next(iter(self._reports), ())
        return tuple(check for check in first if all(check in report for report in self._reports))

    async def ask(self, policy_input: PolicyInput) -> Evaluation:
        """Return a worker's evaluation, or raise `ServerError`."""
        transcript = policy_input.transcript
        prefixes = () if transcript is None else transcript.prefixes()
        base = next((prefix for prefix in prefixes if prefix in self._sent), Transcript())
        try:
            answer = await self._post(policy_input, base)
        except StatusError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
            answer = await self._post(policy_input, Transcript())
        if transcript is not None:
            self._sent.add(transcript)
        now = time.monotonic()
        self._reports = {checks: seen for checks, seen in self._reports.items() if seen > now - CHECKS_SECONDS}
        self._reports[answer.checks] = now
        return _bounded(answer)

    async def _post(self, policy_input: PolicyInput, base: Transcript) -> WorkerAnswer:
        transcript = policy_input.transcript
        increment = None if transcript is None else Increment(base.head, transcript.since(len(base)), transcript.head)
        body = encode(WorkerRequest(Raw(encode(replace(policy_input, transcript=None))), increment))
        affinity = sha256(encode((policy_input.proposer, policy_input.target))).hexdigest()[:16]
        # An agent's calls follow its transcript to the worker that has cached it. Other calls take turns.
        route = next(self._turns) if transcript is None else int(affinity, 16)
        return await self._server.post(self._url, body, WorkerAnswer, {AFFINITY_HEADER: affinity}, route=route)


def _bounded(answer: WorkerAnswer) -> Evaluation:
    """Return a worker's evaluation within the limits of a verdict, so that a faulty worker spoils only one verdict."""
    evaluation = answer.evaluation
    result = evaluation.result
    return replace(
        evaluation,
        result=None if result is None else replace(result, reason=truncate_text(result.reason)),
        diagnostics=tuple(
            Diagnostic(item.rule, truncate_text(item.message), item.missing, truncate_text(item.summary))
            for item in evaluation.diagnostics[:8]
        ),
        cause=truncate_text(evaluation.cause, MAX_TEXT),
        is_lost=evaluation.is_lost and result is None and evaluation.has_failed,
        checks=tuple(truncate_text(check, 64) for check in evaluation.checks[:32]),
        excerpt=truncate_text(evaluation.excerpt, MAX_EXCERPT_CHARACTERS),
    )


class TranscriptCache:
    """A worker's recently used transcripts, within a size limit. A miss only costs the voter a second request."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._used_bytes = 0
        self._latest = OrderedDict[str, Transcript]()
        """The transcripts that are kept, by head, least recently used first. They keep their beginnings in memory."""
        self._by_head = WeakValueDictionary[str, Transcript]()

    def apply(self, increment: Increment) -> Transcript | None:
        """Return the transcript that an increment describes, or None if the cache lacks its beginning.

        Raises:
            ValueError: The entries do not lead to the increment's head.
        """
        transcript = Transcript() if increment.base == EMPTY_HEAD else self._by_head.get(increment.base)
        if transcript is None:
            return None
        for entry in increment.entries:
            transcript = transcript.extend((entry,))
            transcript = self._by_head.setdefault(transcript.head, transcript)
        if transcript.head != increment.head:
            raise ValueError("the transcript's entries do not match its head")
        self._drop(increment.base)
        self._drop(transcript.head)
        self._latest[transcript.head] = transcript
        self._used_bytes += _size_of(transcript)
        while self._used_bytes > self._max_bytes:
            self._drop(next(iter(self._latest)))
        return transcript

    def _drop(self, head: str) -> None:
        if (transcript := self._latest.pop(head, None)) is not None:
            self._used_bytes -= _size_of(transcript)


def _size_of(transcript: Transcript) -> int:
    return transcript.size + ENTRY_OVERHEAD_BYTES * len(transcript)

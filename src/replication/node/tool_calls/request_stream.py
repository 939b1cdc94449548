"""The state of one stream of permit requests, which the service, the pipeline and the backlog pass to each other.

A sidecar, which nodes call an *enforcement point*, keeps one gRPC stream open and sends many requests over it. A
*probe* is a test request, such as that of `acp doctor`, and gets a stream of its own.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from replication.node.tool_calls.permit_quotas import REQUEST_OVERHEAD_BYTES, EnforcerQuota
from replication.node.tool_calls.transcript_intake import TranscriptIntake
from replication.policy.judgment import Judgment
from replication.policy.result import Evaluation
from replication.protocol.schema.tool_calls.call_details import MAX_LOGGED_BYTES
from replication.protocol.schema.tool_calls.permits import PermitRequest


@dataclass(eq=False, slots=True)
class RequestStream:
    """The requests that the node has received on one stream and has not answered yet.

    `PermitService` creates one for each `RequestPermits` call and for each probe. `PermitPipeline.submit` puts each
    request in `unstarted`. `PermitPipeline.take_turn` moves it to `ready`, or has the backlog keep it in `queued`
    first. `PermitPipeline.sign` takes it out of `ready`.

    Attributes:
        owner: The name that the stream is charged to: its enforcement point, or `PROBES`.
        agents: The agents that the TLS certificate names.
        quota: The memory quota that all streams of the owner share.
        transcripts: The uploads of transcripts, and the requests that wait for them.
        prober: The caller, if the stream carries a probe.
        unstarted: The remaining work for the latest message: a function for each request and each ended upload.
        ready: The requests that are ready for a verdict, each with its evaluation or judgment.
        queued: The requests that are waiting for a transcript or for the policy, or are being evaluated.
        is_uploading: Whether the latest response told the enforcement point to upload transcripts.
        must_respond: Whether a response is due even without a verdict, because a transcript is needed.
        skew_ms: How far the node's clock is ahead, according to the latest message.
        inline_fraction: The part of `InlineBudget` that a call gets in the current turn. It is 0 between turns.
        unanswered_bytes: This stream's part of `quota.unanswered_bytes`, which is released when the stream ends.
        changed: The event that wakes the task that serves the stream.
    """

    owner: str
    agents: Collection[str]
    quota: EnforcerQuota[QueuedRequest]
    transcripts: TranscriptIntake[QueuedRequest]
    prober: str = ""
    unstarted: deque[Callable[[], None]] = field(default_factory=deque)
    ready: list[tuple[PermitRequest, Evaluation | Judgment]] = field(default_factory=list)
    queued: dict[QueuedRequest, None] = field(default_factory=dict)
    is_uploading: bool = False
    must_respond: bool = False
    skew_ms: int = 0
    inline_fraction: float = 0.0
    unanswered_bytes: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(eq=False, slots=True)
class QueuedRequest:
    """The place of a request in the backlog. `RequestBacklog.add` creates one only for a request that must wait.

    The queues and the quotas use it as a key. It is compared by identity, because a stream can repeat a request.

    Attributes:
        account: The name that is charged within the owner's quota: the part of the agent's name that the agent cannot
            choose, or the caller of a probe.
        shadow_deadline: The timer that answers the request if a policy in shadow mode is too slow.
        is_answered: Whether the request has an outcome. After the shadow deadline, its evaluation can still be running.
    """

    stream: RequestStream
    request: PermitRequest
    account: str
    shadow_deadline: asyncio.TimerHandle | None = field(default=None, kw_only=True)
    is_answered: bool = field(default=False, kw_only=True)


def size_of(request: PermitRequest) -> int:
    """Return the bytes that a request takes from the memory quotas until it is answered."""
    logged_bytes = min(len(request.arguments), MAX_LOGGED_BYTES)
    return len(request.line) + len(request.secrets) + logged_bytes + REQUEST_OVERHEAD_BYTES

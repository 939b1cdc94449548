"""The counters and histograms that a node updates as it runs. The `metrics` package exports them.

Most metrics are computed from the node's state during a scrape. Durations and events leave no trace in that state, so
they are recorded here as they occur: `WorkCounts` by the driver, and `RpcMetrics` by the gRPC interceptor.
`RpcMetrics` also writes the log line for each call.
"""

from __future__ import annotations

import asyncio
import collections
import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

import grpc
from prometheus_client import Counter, Gauge, Histogram, Metric, disable_created_metrics

from replication._util.logs import CALL_ID
from replication._util.metrics import MetricDescription
from replication._util.names import is_id
from replication._util.ratelimit import RateLimiter
from replication.api.channels import CALL_ID_KEY, new_call_id
from replication.node.runtime.caller import Context, caller_of
from replication.node.runtime.quotas import LOG_LINE_BURST, LOG_LINES_PER_SECOND
from replication.protocol.errors import CertificateError
from replication.protocol.ledger.execution import Execution
from replication.protocol.schema.tally import TallyCause

disable_created_metrics()  # type: ignore[no-untyped-call]  # The `_created` series would double the size of a scrape.

DURATION_BUCKETS: Final = (
    *(0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0),
)
"""The histogram buckets for writes and RPCs, in seconds, from below a fast fsync to above typical client deadlines."""

DECISION_BUCKETS: Final = (
    *(0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 15.0, 60.0, 300.0, 900.0, 3_600.0, 14_400.0),
)
"""The histogram buckets for decisions, in seconds. Policies take milliseconds, and approvers can take hours."""


_WRITE_DURATION: Final = MetricDescription(
    "acp_write_duration_seconds", "histogram", (), "The duration of database writes, including the fsync."
)
_DECISION_DURATION: Final = MetricDescription(
    "acp_decision_duration_seconds",
    "histogram",
    (),
    "The block time from a proposal to its decision, for proposals that votes decided before the deadline.",
)
_RPCS_IN_FLIGHT: Final = MetricDescription(
    "acp_rpcs_in_flight", "gauge", ("method",), "The number of gRPC calls and streams in progress."
)
_RPCS_COMPLETED: Final = MetricDescription(
    "acp_rpcs_total", "counter", ("method", "code"), "The number of completed gRPC calls, by status code."
)
_RPC_DURATION: Final = MetricDescription(
    "acp_rpc_duration_seconds",
    "histogram",
    ("method",),
    "The duration of unary gRPC calls, including any time spent waiting for a decision.",
)

INSTRUMENTED_METRICS: Final = (_WRITE_DURATION, _DECISION_DURATION, _RPCS_IN_FLIGHT, _RPCS_COMPLETED, _RPC_DURATION)
"""The metrics that are updated as events occur, rather than computed during a scrape."""


def _histogram(description: MetricDescription, buckets: Sequence[float]) -> Histogram:
    return Histogram(description.name, description.help, description.labels, registry=None, buckets=buckets)


@dataclass
class WorkCounts:
    """Counts of a node's work since its process started.

    Attributes:
        blocks: Blocks committed.
        decisions: Proposals decided.
        views: View changes.
        fsyncs: Writes that were synced to disk.
        recorded: Committed votes of all voters, by value.
    """

    blocks: int = 0
    decisions: int = 0
    views: int = 0
    fsyncs: int = 0
    recorded: collections.Counter[str] = field(default_factory=collections.Counter)

    def __post_init__(self) -> None:
        self.write_duration = _histogram(_WRITE_DURATION, DURATION_BUCKETS)
        self.decision_duration = _histogram(_DECISION_DURATION, DECISION_BUCKETS)

    def committed(self, execution: Execution) -> None:
        """Count a block that has become durable on this node."""
        self.blocks += 1
        effects = execution.state.block.effects
        self.decisions += len(effects.decided)
        self.views += len(effects.views)
        for tally in effects.decided:
            if tally.cause == TallyCause.SETTLED:
                self.decision_duration.observe((execution.state.time_ms - tally.proposed_ms) / 1000)
        for committed_ballot in effects.ballots.values():
            for vote, proposal_id in zip(committed_ballot.ballot.votes, committed_ballot.proposals, strict=True):
                self.recorded[vote.value] += bool(proposal_id)


# ---------------------------------------------------------------------------------------------------------------- calls


FAULT_STATUSES: Final = ("INTERNAL", "UNKNOWN", "DATA_LOSS")
"""The gRPC statuses that indicate a fault. Their series start at zero, so that Prometheus detects the first increase.
"""


DEADLINE_ROUNDING: Final = 0.01
"""The fraction by which gRPC can round a timeout up, which makes the server's deadline later than the client's."""
TRANSIT_SECONDS: Final = 0.02
"""The allowance for a request's transit time when distinguishing an expired deadline from a cancellation."""

_IS_LONG_POLL: Final = ContextVar("is_long_poll", default=False)

_log = logging.getLogger(__name__)


class RpcMetrics:
    """The recorder of metrics and log lines for a node's gRPC calls.

    The node creates one recorder. The interceptor runs each call inside `counted`, and a scrape calls `collect`.

    Calls are labeled with `Service.Method`. Rejected calls are included.

    Unknown methods are not counted, so that callers cannot create new series.
    """

    def __init__(self) -> None:
        self.in_flight = Gauge(_RPCS_IN_FLIGHT.name, _RPCS_IN_FLIGHT.help, _RPCS_IN_FLIGHT.labels, registry=None)
        self.completed = Counter(_RPCS_COMPLETED.name, _RPCS_COMPLETED.help, _RPCS_COMPLETED.labels, registry=None)
        self.duration = _histogram(_RPC_DURATION, DURATION_BUCKETS)
        self._known_methods: set[str] = set()
        self._log_limiter = RateLimiter(LOG_LINES_PER_SECOND, LOG_LINE_BURST)

    def collect(self) -> Iterator[Metric]:
        """Yield the Prometheus metric families for gRPC calls."""
        for family in (self.in_flight, self.completed, self.duration):
            yield from family.collect()

    @contextmanager
    def counted(self, path: str, context: Context, account: str = "", *, is_stream: bool) -> Iterator[None]:
        """Record metrics for the gRPC call that runs inside the `with` statement.

        Streams are not timed, because callers control their length. Log lines count against `account`.
        """
        service, _, method = path.removeprefix("/").partition("/")
        name = f"{service.rpartition('.')[2]}.{method}"
        if name not in self._known_methods:
            self._known_methods.add(name)
            for fault in FAULT_STATUSES:
                self.completed.labels(name, fault)
        _assign_call_id(context)
        caller = _caller_name(context)  # Read early: gRPC frees the call before a half-read stream is closed.
        in_flight = self.in_flight.labels(name)
        in_flight.inc()
        started = time.perf_counter()
        status = "OK"
        try:
            yield
        except BaseException as error:
            status = grpc_status_name(error, context, time.perf_counter() - started)
            raise
        finally:
            seconds = time.perf_counter() - started
            in_flight.dec()
            self.completed.labels(name, status).inc()
            if not is_stream:
                self.duration.labels(name).observe(seconds)
            self._log_call(name, context, caller, account, status, seconds)

    def _log_call(self, name: str, context: Context, caller: str, account: str, status: str, seconds: float) -> None:
        """Log a failed call at info level, and a successful or canceled call at debug level.

        UNAVAILABLE is logged at debug level too. Clients retry it throughout an outage, whose cause has its own line.
        """
        level = logging.DEBUG if status in ("OK", "CANCELLED", "UNAVAILABLE") else logging.INFO
        if not _log.isEnabledFor(level):
            return
        if self._log_limiter.try_acquire(account, time.monotonic()):
            # The error for a malformed request or a refused proposal can quote arguments or evidence.
            may_quote = status == "INVALID_ARGUMENT" or (name, status) == (
                "VotingService.Propose",
                "FAILED_PRECONDITION",
            )
            text = f"{status}: {context.details()}" if status not in ("OK", "CANCELLED") and not may_quote else status
            _log.log(level, "%s from %s finished in %d ms: %s", name, caller, seconds * 1000, text)


def expect_timeout() -> None:
    """Mark the current gRPC call as a long poll. Its caller repeats it at the deadline, so a timeout is no failure."""
    _IS_LONG_POLL.set(True)


def _assign_call_id(context: Context) -> None:
    """Give the current gRPC call an ID that appears in its log lines and its trailing metadata.

    The client's call ID is used if it is valid. Otherwise a new ID is generated.
    """
    given = next((value for key, value in context.invocation_metadata() or () if key == CALL_ID_KEY), None)
    call_id = str(given) if is_id(given) else new_call_id()
    CALL_ID.set(call_id)
    context.set_trailing_metadata(((CALL_ID_KEY, call_id),))


def _caller_name(context: Context) -> str:
    try:
        return caller_of(context).identity.name
    except CertificateError:
        return "unauthenticated caller"


def grpc_status_name(error: BaseException, context: Context, seconds: float) -> str:
    """Return the name of the gRPC status for a call that raised `error` after `seconds`."""
    if isinstance(error, grpc.aio.AbortError):
        return context.code().name
    if isinstance(error, (asyncio.CancelledError, GeneratorExit)):
        remaining = context.time_remaining()
        has_timed_out = (
            remaining is not None and remaining <= DEADLINE_ROUNDING * (seconds + remaining) + TRANSIT_SECONDS
        )
        return "DEADLINE_EXCEEDED" if has_timed_out and not _IS_LONG_POLL.get() else "CANCELLED"
    return "UNKNOWN"

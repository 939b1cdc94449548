"""Metrics and health over plain HTTP, on an address of their own.

* ``/metrics``: Prometheus text.
* ``/livez``: 200 while the node's loop runs; a lost quorum is no reason to restart a node.
* ``/readyz``: 200 while the node signs, is in contact with a commit quorum, and is not catching up.

The two probes answer in JSON, `/readyz` with the reason. There is no authentication: listen on loopback or a network of
operators. The node's own loop answers, so that an answer shows that it runs.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from types import SimpleNamespace
from typing import Final
from urllib.parse import urlsplit

from prometheus_client import PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from replication import __version__
from replication._util.listener import Answer, Connection, OneRequest
from replication.api.messages import ClusterStatus, Summary
from replication.consensus import VoteValue
from replication.crypto import keys
from replication.crypto.pki import expiry
from replication.node.counters import CallMeter, Totals
from replication.node.peers import SendQueue

# Metrics are computed at scrape time from state that the node keeps anyway, so they cost ordering nothing and do not
# grow with history. Names follow the Prometheus conventions.

STATES: Final = ("approved", "rejected", "no_quorum", "expired")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that a scrape shows. `certificates` are PEM by name; `queues` hold what waits for each other voter.
    `awaited` are the open proposals on which this voter has not voted: when each was made, and when it ends.
    """

    status: ClusterStatus
    summary: Summary
    faulty: frozenset[str]
    executors: int
    counters: Totals
    inbox: int
    refused: Counter[str]
    certificates: dict[str, bytes]
    queues: Mapping[str, SendQueue]
    calls: CallMeter
    disk_free: int
    """Free bytes on the file system of the record."""
    awaited: Sequence[tuple[int, int]] = ()


def node_metrics(found: Snapshot) -> Iterator[Metric]:
    """The metrics of one node at one moment."""
    yield InfoMetricFamily("acp_build", "The program.", value={"version": __version__, "voter": found.status.node_id})
    yield from _ordering(found)
    yield from _progress(found.status)
    yield from _record(found)
    yield from _awaited(found.awaited)
    yield from _voters(found)
    yield from _work(found.counters)
    yield from found.calls.collect()
    ends = {name: expiry(pem).timestamp() for name, pem in found.certificates.items()}
    text = "When a transport certificate ends."
    yield _by(GaugeMetricFamily, "acp_certificate_expiry_timestamp_seconds", text, "certificate", ends)


def _by(
    family: type[GaugeMetricFamily | CounterMetricFamily], name: str, text: str, label: str, values: Mapping[str, float]
) -> Metric:
    """A metric with a value for each value of one label."""
    metric = family(name, text, labels=[label])
    for key, value in values.items():
        metric.add_metric([key], value)
    return metric


def _ordering(found: Snapshot) -> Iterator[Metric]:
    status = found.status
    summary = found.summary
    for name, text, value in (
        ("acp_epoch", "Version of the voter set.", status.epoch),
        ("acp_view", "View of this epoch; a higher one has another coordinator.", status.view),
        ("acp_is_coordinator", "1 if this node coordinates.", status.coordinator == status.node_id),
        ("acp_can_progress", "1 if this node is in contact with a commit quorum.", status.can_progress),
        ("acp_signs", "1 if this node may sign; 0 if it only follows.", not status.signing_disabled_reason),
        ("acp_suspects_coordinator", "1 if this node suspects the coordinator.", bool(status.suspected)),
        ("acp_height", "Blocks that are committed and durable here.", summary.height),
        ("acp_audit_entries", "Length of the audit chain here.", summary.audit_entries),
        ("acp_pending_commands", "Commands known here that are not committed.", status.pending_commands),
        ("acp_inbox_messages", "Messages of voters that wait to be taken in.", found.inbox),
        ("acp_voters", "Voters of this epoch.", status.n),
        ("acp_commit_quorum", "Voters that have to sign a block.", status.commit_quorum),
        ("acp_disk_free_bytes", "What is left on the disk of the record.", found.disk_free),
        ("acp_proposals_open", "Proposals that are still voted on.", summary.open),
        ("acp_executions_unconfirmed", "Approved, and still to be carried out.", summary.unconfirmed),
        ("acp_executors", "Executors that the record knows.", found.executors),
        ("acp_votes_awaited", "Open proposals on which this voter has not voted.", len(found.awaited)),
    ):
        yield GaugeMetricFamily(name, text, value=float(value))


def _progress(status: ClusterStatus) -> Iterator[Metric]:
    votes = status.unrecorded_votes
    evidence = status.missing_evidence
    for name, text, value in (
        ("acp_unrecorded_votes", "This node's votes on open proposals that the audit log lacks.", votes.count),
        ("acp_unrecorded_vote_age_seconds", "Age of the oldest unrecorded vote; 0 for none.", votes.oldest_ms / 1000),
        ("acp_missing_evidence", "Open proposals whose evidence this node's policy lacks.", evidence.count),
        ("acp_missing_evidence_age_seconds", "Age of the oldest such proposal; 0 for none.", evidence.oldest_ms / 1000),
        ("acp_node_status_list_age_seconds", "Age of this node's status list.", status.status_list_age_ms / 1000),
        ("acp_node_status_list_max_age_seconds", "The age at which gates close.", status.max_status_list_age_ms / 1000),
    ):
        yield GaugeMetricFamily(name, text, value=float(value))


def _record(found: Snapshot) -> Iterator[Metric]:
    summary = found.summary
    text = "Proposals by what became of them; expired is no decision."
    yield _by(
        CounterMetricFamily, "acp_decisions", text, "decision", {state: getattr(summary, state) for state in STATES}
    )
    yield CounterMetricFamily("acp_proposals", "Proposals on record.", value=summary.total_proposals)
    yield CounterMetricFamily("acp_executions", "Approved proposals that were carried out.", value=summary.executed)


def _awaited(awaited: Sequence[tuple[int, int]]) -> Iterator[Metric]:
    """The earliest half-time and deadline among proposals awaiting this voter's vote; no sample if there are none."""
    half_times = [(made_ms + end_ms) / 2000 for made_ms, end_ms in awaited]
    ends = [end / 1000 for _, end in awaited]
    for name, text, times in (
        ("acp_vote_half_time", "When half of the time of one of them is gone, the earliest.", half_times),
        ("acp_vote_deadline", "When one of them ends, the earliest.", ends),
    ):
        yield GaugeMetricFamily(f"{name}_timestamp_seconds", text, value=min(times) if times else None)


def _voters(found: Snapshot) -> Iterator[Metric]:
    status = found.status
    summary = found.summary
    others = [peer for peer in status.voters if peer.id != status.node_id and peer.audit_size]
    diverging = {
        peer.id: float(peer.audit_size == summary.audit_entries and peer.audit_head != summary.audit_head)
        for peer in others
    }
    faulty = {peer.id: float(peer.id in found.faulty) for peer in status.voters}
    waiting = {voter: len(queue) for voter, queue in found.queues.items()}
    for name, text, gauges in (
        ("faulty", "1 if evidence on record proves that a voter lied.", faulty),
        ("reachable", "1 if heard within the last moments.", {peer.id: float(peer.reachable) for peer in others}),
        ("height", "Blocks, as the voter last said.", {peer.id: peer.height for peer in others}),
        ("silent_seconds", "Since it was last heard.", {peer.id: peer.silent_ms / 1000 for peer in others}),
        ("diverges", "1 if a chain as long as this node's ends in another hash.", diverging),
        ("queue_messages", "Messages that wait to be sent to a voter.", waiting),
    ):
        yield _by(GaugeMetricFamily, f"acp_voter_{name}", text, "voter", gauges)
    refused = {peer.id: found.refused[peer.id] for peer in others}
    yield _by(CounterMetricFamily, "acp_voter_refused_messages", "Messages that were invalid.", "voter", refused)
    text = "Messages to a voter that found no room, since its link was made."
    dropped = {voter: queue.dropped for voter, queue in found.queues.items()}
    yield _by(CounterMetricFamily, "acp_voter_dropped_messages", text, "voter", dropped)


def _work(counters: Totals) -> Iterator[Metric]:
    for name, text, value in (
        ("acp_view_changes", "Views entered since the start of the process.", counters.views),
        ("acp_blocks", "Blocks committed since the start of the process.", counters.blocks),
        ("acp_evidence", "Evidence committed since the start of the process.", counters.evidence),
        ("acp_messages", "Messages taken from voters.", counters.messages),
        ("acp_fsyncs", "How often the disk was waited for.", counters.fsyncs),
        ("acp_signatures_verified", "Signatures verified.", keys.verifications.count),
    ):
        yield CounterMetricFamily(name, text, value=value)
    for name, text, votes in (
        ("acp_votes_cast", "Votes of this voter since the start of the process.", counters.cast),
        ("acp_votes_recorded", "Votes committed since the start of the process.", counters.recorded),
    ):
        yield _by(CounterMetricFamily, name, text, "value", {choice.value: votes[choice.value] for choice in VoteValue})
    yield from counters.writes.collect()
    yield from counters.decided.collect()


MAX_CONNECTIONS: Final = 16
"""At once; a monitoring system needs one or two."""

MAKE_SECONDS: Final = 1.0
"""How long the metrics text is cached. Rendering it costs as much as several votes."""

MAX_BLOCKS_MISSING: Final = 50
"""Lag in blocks above which a node is not ready: more than a busy cluster commits between two heartbeats."""


def why_not_ready(status: ClusterStatus) -> str:
    """Why a node is not ready to serve; empty when it is."""
    if status.signing_disabled_reason:
        return f"{status.node_id} signs nothing: {status.signing_disabled_reason}"
    if not status.can_progress:
        return f"{status.node_id} is not in contact with a commit quorum of voters"
    if (missing := _blocks_missing(status)) > MAX_BLOCKS_MISSING:
        return f"{status.node_id} is catching up: at least {missing} blocks are missing"
    return ""


def _blocks_missing(status: ClusterStatus) -> int:
    """How far this node is behind what f + 1 others say they have: one of them is honest, so that liars cannot take
    healthy nodes out of service.
    """
    own = status.voter(status.node_id)
    heights = sorted((peer.height for peer in status.voters if peer.reachable and peer is not own), reverse=True)
    return heights[status.f] - (0 if own is None else own.height) if len(heights) > status.f else 0


class Monitoring:
    """The HTTP endpoints of one node. `look` supplies metrics and `status` health. `names` are the host names accepted
    for /metrics, besides IP addresses.
    """

    def __init__(
        self, look: Callable[[], Awaitable[Snapshot]], status: Callable[[], ClusterStatus], names: Collection[str] = ()
    ) -> None:
        self._look = look
        self._status = status
        self._names = {"localhost", *map(str.lower, names)}
        self._of_process = (ProcessCollector(registry=None), PlatformCollector(registry=None))
        self._text = b""
        self._made = -math.inf
        self._making = asyncio.Lock()

    def protocol(self, _visit: Connection) -> asyncio.Protocol:
        """The protocol factory for a `Listener`."""
        return OneRequest(self.answer)

    async def answer(self, _method: str, path: str, headers: Mapping[str, str]) -> Answer:
        """The answer to a request."""
        status = HTTPStatus.OK
        said = dict[str, object]()
        match path:
            case "/metrics":
                why = self._why_not(headers)
                if not why:
                    return status, {"Content-Type": CONTENT_TYPE_LATEST}, await self._metrics()
                status = HTTPStatus.FORBIDDEN
                said = {"error": why}
            case "/livez":
                said = {"live": True}
            case "/readyz":
                why = why_not_ready(self._status())
                said = {"ready": not why, "why": why}
                status = HTTPStatus.SERVICE_UNAVAILABLE if why else HTTPStatus.OK
            case _:
                status = HTTPStatus.NOT_FOUND
                said = {"error": "there is only /metrics, /livez, /readyz"}
        return status, {"Content-Type": "application/json"}, json.dumps(said).encode() + b"\n"

    def _why_not(self, headers: Mapping[str, str]) -> str:
        """Why a request is refused, or "". Blocks cross-origin requests and DNS rebinding."""
        if "origin" in headers or not self._is_own(headers.get("host", "")):
            return "metrics are not for web pages. Ask for this node's IP address, or the name that others reach it by"
        return ""

    def _is_own(self, host: str) -> bool:
        """Whether a Host header names this node. A missing one passes: browsers always send it."""
        try:
            name = urlsplit(f"//{host}").hostname or "localhost"
            return name in self._names or bool(ipaddress.ip_address(name))
        except ValueError:
            return False

    async def _metrics(self) -> bytes:
        """The metrics text, cached for `MAKE_SECONDS`."""
        async with self._making:
            if time.monotonic() - self._made >= MAKE_SECONDS:
                found = [*node_metrics(await self._look())]
                found += [metric for collector in self._of_process for metric in collector.collect()]
                self._text = generate_latest(SimpleNamespace(collect=lambda: found))
                self._made = time.monotonic()
            return self._text

"""The Prometheus metrics of `acp service intake`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from replication._util.metrics import MetricDescription
from replication._util.times import host_time_ms
from replication.admin.intake.backlog import SOURCE_BYTES, ReportBacklog
from replication.admin.intake.settings import AlertSource
from replication.api.renewal import is_renewal_failing

METRICS: Final = (
    MetricDescription(
        "acp_intake_requests_total",
        "counter",
        ("source", "status"),
        "Number of webhooks by HTTP status. The source is empty for a sender without a valid token.",
    ),
    MetricDescription(
        "acp_intake_alerts_total",
        "counter",
        ("source", "rule", "result"),
        "Number of reports that were `proposed`, `dropped` from a full queue, `refused` by the cluster or `invalid`, "
        "and of alerts that were `ignored`. The rule is empty if none applies.",
    ),
    MetricDescription("acp_intake_reviews_total", "counter", (), "Number of releases that the intake has proposed."),
    MetricDescription(
        "acp_intake_queued_alerts", "gauge", ("source",), "Number of reports that the cluster has not confirmed yet."
    ),
    MetricDescription(
        "acp_intake_queue_age_seconds", "gauge", ("source",), "Time for which the oldest such report has waited, or 0."
    ),
    MetricDescription("acp_intake_queue_used_ratio", "gauge", ("source",), "Used fraction of the source's queue."),
    MetricDescription(
        "acp_intake_open_proposals", "gauge", ("source",), "Number of reports whose proposal waits for its decision."
    ),
    MetricDescription(
        "acp_tls_renewal_failing",
        "gauge",
        (),
        "1 if the TLS certificate is due and the latest attempt to renew it through the issuer failed, otherwise 0.",
    ),
)
"""The metric families that the intake exports."""


class IntakeMetrics(Collector):
    """A Prometheus collector. Labels come only from the configuration, and never from an alert."""

    def __init__(self, sources: Mapping[str, AlertSource], backlog: ReportBacklog) -> None:
        self._sources = sources
        self._backlog = backlog
        self.requests = Counter[tuple[str, ...]]()
        self.alerts = Counter[tuple[str, ...]]()
        self.reviews = 0
        for name, source in sources.items():  # Prometheus sees no increase in a series that starts at 1.
            self.alerts[name, "", "invalid"] = self.alerts[name, "", "ignored"] = 0
            for rule in source.rules:
                for result in ("proposed", "dropped", "refused", "invalid"):
                    self.alerts[name, rule.settings.name, result] = 0

    def collect(self) -> Iterator[Metric]:
        backlog, now_ms = self._backlog, host_time_ms()
        waits: dict[str, list[int]] = {name: [] for name in (*self._sources, *backlog.used)}
        for entry in backlog.entries.values():
            if entry.waiting_since_ms:
                waits[entry.report.source].append(now_ms - entry.waiting_since_ms)
        followed = Counter(entry.report.source for entry in backlog.entries.values() if entry.proposal_id)
        samples: tuple[Mapping[tuple[str, ...], float], ...] = (
            self.requests,
            self.alerts,
            {(): self.reviews},
            {(name,): len(times) for name, times in waits.items()},
            {(name,): max(times, default=0) / 1000 for name, times in waits.items()},
            {(name,): backlog.used[name] / SOURCE_BYTES for name in waits},
            {(name,): followed[name] for name in waits},
            {(): is_renewal_failing()},
        )
        for metric, values in zip(METRICS, samples, strict=True):
            yield metric.family(values)

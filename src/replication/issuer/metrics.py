"""The Prometheus metrics of `acp service issue`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from replication.crypto import pki
from replication.issuer.directory import IssuerDirectory

_REQUESTS: Final = (
    "acp_issuer_requests_total",
    "counter",
    ("operation", "result"),
    "Number of join and renew requests. The result is `ok`, `pending` or an error code.",
)
_EXPIRY: Final = (
    "acp_issuer_expiry_timestamp_seconds",
    "gauge",
    (),
    "Unix time at which the issuer's intermediate CA expires, together with every TLS certificate that it has signed.",
)

METRICS: Final[tuple[tuple[str, str, tuple[str, ...], str], ...]] = (_REQUESTS, _EXPIRY)
"""The name, type, labels and description of each metric."""


class IssuerMetrics(Collector):
    """A Prometheus collector for the issuer's requests and the expiry of its intermediate CA."""

    def __init__(self, directory: IssuerDirectory) -> None:
        self.requests = Counter[tuple[str, str]]()
        self._directory = directory

    def collect(self) -> Iterator[Metric]:
        name, _, labels, description = _REQUESTS
        requests = CounterMetricFamily(name, description, labels=labels)
        for values, count in dict(self.requests).items():
            requests.add_metric(values, count)
        yield requests
        name, _, _, description = _EXPIRY
        yield GaugeMetricFamily(name, description, pki.expiry(self._directory.intermediate().certificates).timestamp())

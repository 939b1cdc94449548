"""The Prometheus metrics of `acp service issue`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from replication._util.metrics import MetricDescription
from replication.admin.issuer.directory import IssuerDirectory
from replication.protocol.crypto import pki

_REQUESTS: Final = MetricDescription(
    "acp_issuer_requests_total",
    "counter",
    ("operation", "result"),
    "Number of join and renew requests. The result is `ok`, `pending` or an error code.",
)
_EXPIRY: Final = MetricDescription(
    "acp_issuer_expiry_timestamp_seconds",
    "gauge",
    (),
    "Unix time at which the issuer's intermediate CA expires, together with every TLS certificate that it has signed.",
)

METRICS: Final = (_REQUESTS, _EXPIRY)
"""The metric families that the issuer exports."""


class IssuerMetrics(Collector):
    """A Prometheus collector for the issuer's requests and the expiry of its intermediate CA."""

    def __init__(self, directory: IssuerDirectory) -> None:
        self.requests = Counter[tuple[str, str]]()
        self._directory = directory

    def collect(self) -> Iterator[Metric]:
        yield _REQUESTS.family(dict(self.requests))
        expires = pki.expiry(self._directory.intermediate().certificates)
        yield _EXPIRY.family({(): expires.timestamp()})

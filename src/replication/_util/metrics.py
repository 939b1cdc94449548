"""The declaration of a service's metrics, from which the reference is generated."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily


class MetricDescription(NamedTuple):
    """The declaration of a Prometheus metric family.

    Attributes:
        name: The name as Prometheus shows it, including the `_total` suffix of a counter.
        type: The Prometheus type.
        labels: The label names, without the `le` label of a histogram's buckets.
        help: The help text.
    """

    name: str
    type: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    help: str

    def family(self, samples: Mapping[Any, float]) -> CounterMetricFamily | GaugeMetricFamily:
        """Return a counter or a gauge for one scrape. `samples` has its value for each tuple of label values."""
        kind = CounterMetricFamily if self.type == "counter" else GaugeMetricFamily
        family = kind(self.name, self.help, labels=self.labels)
        for labels, value in samples.items():
            family.add_metric(labels, value)
        return family

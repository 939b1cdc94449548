"""The declaration of a service's metrics, from which the reference is generated."""

from __future__ import annotations

from typing import NamedTuple


class MetricDescription(NamedTuple):
    """The declaration of a Prometheus metric family.

    Attributes:
        name: The name as Prometheus shows it, including the `_total` suffix of a counter.
        type: The Prometheus type.
        labels: The label names, without the `le` label of a histogram's buckets.
        help: The help text.
    """

    name: str
    type: str
    labels: tuple[str, ...]
    help: str

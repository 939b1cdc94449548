"""The declaration of a service's metrics, from which the reference is generated."""

from __future__ import annotations

from typing import NamedTuple


class MetricDescription(NamedTuple):
    """The declaration of a Prometheus metric family."""

    name: str
    type: str
    labels: tuple[str, ...]
    help: str

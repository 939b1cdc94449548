"""The monitoring endpoint of `acp node backup --every`.

A scheduled backup that fails is only logged and retried, so the process looks healthy while the backups grow old. This
endpoint reports how overdue the next backup is, as a Prometheus metric and as a health check.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final

from prometheus_client import CollectorRegistry, Gauge

from replication._util.listener import listen_at
from replication._util.metrics import MetricDescription
from replication._util.monitoring import metrics_and_checks, serve_monitoring

GRACE_SECONDS: Final = 3600
"""How late a backup may be before `/healthz` fails. The alert `AcpBackupOverdue` has the same threshold."""

_OVERDUE: Final = MetricDescription(
    "acp_backup_overdue_seconds",
    "gauge",
    (),
    "Time in seconds since the next scheduled backup became due, or 0 if the newest backup is recent enough.",
)

METRICS: Final = (_OVERDUE,)
"""The metric families that scheduled backups export."""


def _problem(seconds_overdue: float) -> str | None:
    if seconds_overdue <= GRACE_SECONDS:
        return None
    return f"The backup is {seconds_overdue:.0f} s overdue. Check the log of acp node backup and the free space."


def start_endpoint(address: str, seconds_overdue: Callable[[], float]) -> None:
    """Serve `/metrics` and `/healthz` in a thread until the process exits.

    Raises:
        ListenError: The address cannot be bound.
    """
    registry = CollectorRegistry()
    Gauge(_OVERDUE.name, _OVERDUE.help, registry=registry).set_function(seconds_overdue)
    handler = metrics_and_checks(registry, {"/healthz": lambda: _problem(seconds_overdue())})
    server = serve_monitoring(listen_at(address, "--metrics"), handler)
    threading.Thread(target=asyncio.run, args=(server,), name="backup-metrics", daemon=True).start()

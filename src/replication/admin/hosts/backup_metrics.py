"""The monitoring endpoint of `acp node backup --every`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final

from prometheus_client import CollectorRegistry, Gauge, make_asgi_app

from replication._util.http import monitoring_application, serve_http
from replication._util.listener import listen_at
from replication._util.metrics import MetricDescription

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


def health(seconds_overdue: float) -> tuple[int, str]:
    """Return the HTTP status and the text of `/healthz`."""
    if seconds_overdue <= GRACE_SECONDS:
        return 200, "ok"
    return 503, f"The backup is {seconds_overdue:.0f} s overdue. Check the log of acp node backup and the free space."


def start_endpoint(address: str, seconds_overdue: Callable[[], float]) -> None:
    """Serve `/metrics` and `/healthz` in a thread until the process exits.

    Raises:
        ListenError: The address cannot be bound.
    """
    registry = CollectorRegistry()
    Gauge(_OVERDUE.name, _OVERDUE.help, registry=registry).set_function(seconds_overdue)
    application = monitoring_application(
        make_asgi_app(registry),
        ["/metrics"],
        lambda path: health(seconds_overdue()) if path == "/healthz" else (404, "unknown path"),
    )
    server = serve_http(application, listen_at(address, "--metrics"), connections=16)
    threading.Thread(target=asyncio.run, args=(server,), name="backup-metrics", daemon=True).start()

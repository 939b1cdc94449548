"""The `acp service publish` command, which copies the status list from the cluster to a web server's directory.

This command and `acp sidecar` can export the Prometheus metrics that `describe_metrics` lists.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import typer
from prometheus_client import CollectorRegistry, make_asgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from replication._util.listener import listen_at
from replication._util.logs import configure_logging
from replication.cli.options import ConnectionOptions, EpochOption
from replication.cli.signals import until_stopped
from replication.errors import CallerError
from replication.gate.cache import StatusListUnusableError
from replication.gate.sources import WebSource, node_sources
from replication.gate.sync import StatusListSync
from replication.verify.status_list import StatusListReport

MetricsOption = Annotated[
    str | None, typer.Option(help="Address on which to serve Prometheus metrics and /healthz.", metavar="HOST:PORT")
]


def publish(
    options: ConnectionOptions,
    output_dir: Annotated[
        Path,
        typer.Argument(
            metavar="OUTPUT_DIR", help="Output directory for the status list, to be served by a web server."
        ),
    ],
    watch: Annotated[
        list[str] | None,
        typer.Option(
            help="URL of a published status list to monitor. Its age is reported in the metrics. Can be repeated.",
            metavar="URL",
        ),
    ] = None,
    epoch: EpochOption = "",
    metrics: MetricsOption = None,
) -> None:
    """Publish the status list to a directory for a web server.

    The status list consists of static files. Only head.json changes, and all other files are named by their digests.
    The files are signed, so the web server does not have to be trusted.

    Anyone who can download the files can see which agents have holds and can read the patterns of restrictions.

    Examples:
        acp service publish /var/www/acp --node-dir /var/lib/acp/node-1
    """
    from replication.client import (
        AsyncClient,  # imported here so that a sidecar that follows mirrors does not load gRPC
    )

    config = options.client_config()
    if config.genesis is None:
        raise CallerError("Verifying the status list requires the genesis file. Specify --node-dir or --dir.")
    publisher = StatusListSync(config.genesis, output_dir, epoch)
    # Each URL gets its own sync with no shared files, which detects a mirror that has the head but lacks a bucket.
    watchers = {WebSource(url): StatusListSync(config.genesis, pin=epoch) for url in watch or ()}
    syncs = {str(output_dir): publisher} | {source.name: watcher for source, watcher in watchers.items()}

    async def work() -> None:
        async with AsyncClient(config) as client:
            steps = [watcher.run([source].copy) for source, watcher in watchers.items()]
            if metrics is not None:
                steps.append(serve_metrics(metrics, syncs.copy))
            await asyncio.gather(publisher.run(lambda: node_sources(client, publisher.known.latest)), *steps)

    configure_logging("info", "status_list")
    with suppress(KeyboardInterrupt):
        until_stopped(work())


async def serve_metrics(address: str, syncs: Callable[[], Mapping[str, StatusListSync]], *others: Collector) -> None:
    """Serve the metrics of status lists until the task is canceled. `/healthz` reports whether all lists are usable."""
    from replication._util.http import Message, Receive, Send, serve_http

    registry = CollectorRegistry()
    for collector in (StatusListMetrics(syncs), *others):
        registry.register(collector)
    exporter = make_asgi_app(registry)

    async def application(scope: Message, receive: Receive, send: Send) -> None:
        if scope["path"] != "/healthz":
            await exporter(scope, receive, send)
            return
        problem = next(filter(None, (sync.problem() for sync in syncs().values())), None)
        await send({"type": "http.response.start", "status": 200 if problem is None else 503, "headers": []})
        await send({"type": "http.response.body", "body": f"{problem or 'ok'}\n".encode()})

    with listen_at(address, "--metrics") as listener:
        await serve_http(application, listener, connections=16)


class MetricDescription(NamedTuple):
    """The declaration of a Prometheus metric family."""

    name: str
    type: str
    labels: tuple[str, ...]
    help: str


_AGE = MetricDescription(
    "acp_status_list_age_seconds",
    "gauge",
    ("list",),
    "Age of the newest verified status list in seconds, or +Inf if there is none.",
)
_MAX_AGE = MetricDescription(
    "acp_status_list_max_age_seconds",
    "gauge",
    ("list",),
    "Status list age in seconds at which gates block all agents.",
)
_UNUSABLE = MetricDescription(
    "acp_status_list_unusable",
    "gauge",
    ("list", "cause"),
    "1 if gates block all agents because the status list is unusable for the given cause, otherwise 0.",
)
_SOURCE_AGE = MetricDescription(
    "acp_status_list_source_age_seconds",
    "gauge",
    ("list", "source"),
    "Age in seconds of the last status list received from the given source, or +Inf if there is none.",
)
_OUTVOTED = MetricDescription(
    "acp_outvoted_objections_total",
    "counter",
    ("voter", "value"),
    "Number of deny and review verdicts on tool calls that a quorum allowed. Only a sidecar that requests permits "
    "exports this metric.",
)
_STATUS_LIST_METRICS = (_AGE, _MAX_AGE, _UNUSABLE, _SOURCE_AGE)


def describe_metrics() -> list[MetricDescription]:
    """Return the metric families that `acp service publish` and `acp sidecar` export."""
    return [*_STATUS_LIST_METRICS, _OUTVOTED]


class ObjectionMetrics(Collector):
    """A Prometheus collector for an enforcement point's outvoted objections, by voter and value."""

    def __init__(self, counts: Mapping[tuple[str, str], int]) -> None:
        self._counts = counts

    def collect(self) -> Iterator[CounterMetricFamily]:
        family = CounterMetricFamily(_OUTVOTED.name, _OUTVOTED.help, labels=_OUTVOTED.labels)
        for labels, count in dict(self._counts).items():
            family.add_metric(labels, count)
        yield family


class StatusListMetrics(Collector):
    """A Prometheus collector for the age and validity of status lists.

    The `list` label is the directory in which a status list is stored, or the URL that --watch monitors.
    """

    def __init__(self, syncs: Callable[[], Mapping[str, StatusListSync]]) -> None:
        self._syncs = syncs

    def collect(self) -> Iterator[GaugeMetricFamily]:
        families = {
            metric: GaugeMetricFamily(metric.name, metric.help, labels=metric.labels) for metric in _STATUS_LIST_METRICS
        }
        for name, sync in self._syncs().items():
            problem = sync.problem()
            families[_AGE].add_metric([name], _age(sync, sync.report))
            families[_MAX_AGE].add_metric([name], sync.known.latest.rules.max_status_list_age_ms / 1000)
            for cause in StatusListUnusableError.CAUSES:
                families[_UNUSABLE].add_metric([name, cause], problem is not None and problem.cause == cause)
            for source, progress in sync.sources.items():
                families[_SOURCE_AGE].add_metric([name, source], _age(sync, progress.report))
        yield from families.values()


def _age(sync: StatusListSync, report: StatusListReport | None) -> float:
    return math.inf if report is None else sync.clock.age_seconds(report)

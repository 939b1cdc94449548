"""`acp status-list`: carries the list from the cluster to a web server (`publish`), and on to agents' hosts (`follow`)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer
from prometheus_client import CollectorRegistry, make_asgi_app
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from replication._util.listener import listen_at
from replication._util.logs import configure_logging
from replication.cli.options import Connection, DirectoryOption, EpochOption, GenesisOption, load_trusted
from replication.cli.signals import until_stopped
from replication.errors import CallerError
from replication.gate.cache import StatusListUnusableError
from replication.gate.sources import WebSource, nodes_of
from replication.gate.sync import StatusListSync
from replication.verify.status_list import StatusListReport

MetricsOption = Annotated[
    str | None, typer.Option(help="Serve the list's age there, for Prometheus.", metavar="HOST:PORT")
]


def publish(
    options: Connection,
    output_dir: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The directory that a web server serves.")],
    watch: Annotated[
        list[str] | None,
        typer.Option(help="Follow this published address too, and report its age; may be repeated.", metavar="URL"),
    ] = None,
    epoch: EpochOption = "",
    metrics: MetricsOption = None,
) -> None:
    """Keep the list of stopped agents in a directory of static files, until stopped.

    Only head.json changes; the other files are named by their digests. Any web server may serve them, and is trusted
    with nothing. Whoever can fetch them can read which agents are stopped, and the evidence of restrictions.
    """
    from replication.client import AsyncClient  # the hosts of agents need not load gRPC

    handle = options.handle()
    if handle.genesis is None:
        raise CallerError("The genesis file is needed to verify the list. Give --node-dir or --dir.")
    own = StatusListSync(handle.genesis, output_dir, epoch)
    # A follower for each, which shares no files: so a mirror that has the head and lacks a bucket is noticed.
    watchers = {WebSource(url): StatusListSync(handle.genesis, pin=epoch) for url in watch or ()}
    followers = {str(output_dir): own} | {source.name: watcher for source, watcher in watchers.items()}

    async def work() -> None:
        async with AsyncClient(handle) as client:
            watching = [watcher.run([source].copy) for source, watcher in watchers.items()]
            await asyncio.gather(own.run(lambda: nodes_of(client, own.known.latest)), *watching)

    _run(work, followers, metrics)


def follow(
    urls: Annotated[list[str], typer.Argument(metavar="URL...", help="Addresses at which the list is published.")],
    gate_dir: Annotated[Path, typer.Option("--gate", help="The directory that the gates of this host read.")],
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
    epoch: EpochOption = "",
    metrics: MetricsOption = None,
) -> None:
    """Keep this host's copy of the list up to date, until stopped. It needs no key and no certificate.

    All addresses are asked side by side, and the newest list that verifies wins. Every user can read the directory.
    """
    sources = [WebSource(url) for url in urls]
    follower = StatusListSync(load_trusted(genesis, directory), gate_dir, epoch)
    _run(lambda: follower.run(lambda: sources), {str(gate_dir): follower}, metrics)


def _run(work: Callable[[], Awaitable[None]], followers: Mapping[str, StatusListSync], metrics: str | None) -> None:
    async def with_metrics() -> None:
        if metrics is None:
            await work()
            return
        from replication._util.http import serve_http

        registry = CollectorRegistry()
        registry.register(StatusListMetrics(followers))
        with listen_at(metrics, "--metrics") as place:
            await asyncio.gather(work(), serve_http(make_asgi_app(registry), place, connections=16))

    configure_logging("info", "status_list")
    with suppress(KeyboardInterrupt):
        until_stopped(with_metrics())


class StatusListMetrics(Collector):
    """The metrics of followers, each under the label `list`: the directory that it keeps, or the address it watches."""

    def __init__(self, followers: Mapping[str, StatusListSync]) -> None:
        self._followers = followers

    def collect(self) -> Iterator[GaugeMetricFamily]:
        age, limit, closed, by_source = (
            GaugeMetricFamily(name, text, labels=["list", *labels])
            for name, text, *labels in (
                ("acp_status_list_age_seconds", "Age of the newest list that has verified; +Inf without one."),
                ("acp_status_list_max_age_seconds", "The age at which gates close."),
                ("acp_status_list_unusable", "1 while the list closes every gate for this cause.", "cause"),
                ("acp_status_list_source_age_seconds", "Age of the last list that one source has given.", "source"),
            )
        )
        for name, follower in self._followers.items():
            problem = follower.problem()
            age.add_metric([name], _age(follower, follower.report))
            limit.add_metric([name], follower.known.latest.rules.max_status_list_age_ms / 1000)
            for cause in StatusListUnusableError.CAUSES:
                closed.add_metric([name, cause], problem is not None and problem.cause == cause)
            for source, progress in follower.sources.items():
                by_source.add_metric([name, source], _age(follower, progress.report))
        yield from (age, limit, closed, by_source)


def _age(follower: StatusListSync, report: StatusListReport | None) -> float:
    return math.inf if report is None else follower.clock.age_seconds(report)

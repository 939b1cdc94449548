"""Fixtures of the tests with real node processes. Each module there is marked `cluster`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from tests.support import pauses
from tests.support.real_cluster import Cluster, made_cluster

from replication.client import Client

MakeCluster = Callable[..., Cluster]


@pytest.fixture(autouse=True)
def late_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only under `make races`."""
    pauses.delay_callers(monkeypatch)


@pytest.fixture(scope="module")
def manual_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Four voters that wait to be told, for tests that leave them running."""
    with made_cluster(tmp_path_factory.mktemp("manual") / "cluster") as cluster:
        yield cluster


@pytest.fixture
def client(manual_cluster: Cluster) -> Iterator[Client]:
    """An administrator's, of those four."""
    with manual_cluster.client() as opened:
        yield opened


@pytest.fixture(scope="module")
def approving_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Four voters that approve everything, and the executor fence-1, for tests that leave them well."""
    with made_cluster(
        tmp_path_factory.mktemp("approving") / "cluster", approving=True, executors=["fence-1"]
    ) as cluster:
        yield cluster


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Makes clusters of a test's own; all are stopped at its end."""
    with ExitStack() as stack:

        def make(name: str = "cluster", **options: Any) -> Cluster:
            return stack.enter_context(made_cluster(tmp_path / name, **options))

        yield make

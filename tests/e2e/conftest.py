"""Fixtures for tests that run real node processes. Each module that uses them has the `cluster` marker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from tests.support import pauses
from tests.support.real_cluster import Cluster, provisioned_cluster

from replication.api.client import Client

MakeCluster = Callable[..., Cluster]


@pytest.fixture(autouse=True)
def delay_client_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay client calls when the tests run under `make races`."""
    pauses.delay_callers(monkeypatch)


@pytest.fixture(scope="module")
def manual_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run four nodes that vote manually. Tests share this cluster and must leave its nodes running."""
    with provisioned_cluster(tmp_path_factory.mktemp("manual") / "cluster") as cluster:
        yield cluster


@pytest.fixture
def client(manual_cluster: Cluster) -> Iterator[Client]:
    """Connect to `manual_cluster` with the admin role."""
    with manual_cluster.client() as opened:
        yield opened


@pytest.fixture(scope="module")
def approving_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run four nodes that approve every proposal, with the executor fence-1. Tests must leave the cluster healthy."""
    with provisioned_cluster(
        tmp_path_factory.mktemp("approving") / "cluster", approving=True, executors=["fence-1"]
    ) as cluster:
        yield cluster


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Provide a factory for clusters that belong to one test and stop when the test ends."""
    with ExitStack() as stack:

        def make(name: str = "cluster", **options: Any) -> Cluster:
            return stack.enter_context(provisioned_cluster(tmp_path / name, **options))

        yield make

"""Waiting until every node of a cluster responds, reaches its peers and signs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.integration.cli.fake_cluster import FakeCluster

from replication.api.client import ClientConfig, ClusterOverview, status, wait_until_ready
from replication.errors import OperatorError


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path / "cluster") as cluster:
        yield cluster


def ready(fake: FakeCluster, seconds: float = 60.0) -> ClusterOverview:
    return asyncio.run(wait_until_ready(ClientConfig.from_directory(fake.directory), seconds=seconds))


def test_wait_until_ready_waits_for_node_to_start_signing(fake: FakeCluster) -> None:
    fake.state.muted_for = {"node-3": 3}
    assert ready(fake).signing_disabled_reason == {}
    assert [node for method, node in fake.calls if method == "GetStatus"].count("node-3") == 4


def test_wait_until_ready_calls_no_node_while_it_is_early(fake: FakeCluster) -> None:
    calls_so_far = []

    def is_early() -> bool:
        calls_so_far.append(len(fake.calls))
        return len(calls_so_far) < 3

    assert asyncio.run(wait_until_ready(ClientConfig.from_directory(fake.directory), is_early=is_early)).all_connected
    assert calls_so_far == [0, 0, 0]


def test_wait_until_ready_stops_waiting_for_node_that_never_signs(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "SIGNING_SECONDS", 0.3)
    fake.state.muted_for = {"node-3": 1_000_000}
    assert ready(fake).signing_disabled_reason.keys() == {"node-3"}


def test_wait_until_ready_with_stopped_node_raises_error_naming_it(fake: FakeCluster) -> None:
    fake.stop("node-2")
    with pytest.raises(OperatorError, match="do not respond: node-2 at "):
        ready(fake, 1.0)

"""Fixtures for the TypeScript client. `make typescript` installs its development packages in `TYPESCRIPT_DIR`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

import pytest
from tests.support.enforcer.pending_calls import new_agent
from tests.support.enforcer.permits import RunningSidecar, running_sidecar
from tests.support.policy.transcript_policy import RecordingCluster, recording_cluster
from tests.support.real_cluster import Cluster
from tests.typescript.project import Node, create_project

TOOLS = Path(os.environ.get("TYPESCRIPT_DIR") or Path(__file__).parents[2] / ".venv-typescript")


@pytest.fixture(scope="session")
def project(tmp_path_factory: pytest.TempPathFactory, not_run: Callable[[str], NoReturn]) -> Path:
    if not (TOOLS / "node_modules").is_dir():
        not_run("the packages of the TypeScript client are not installed. Run make typescript")
    return create_project(tmp_path_factory.mktemp("typescript"), TOOLS / "node_modules")


@pytest.fixture(scope="session")
def recording(tmp_path_factory: pytest.TempPathFactory, project: Path) -> Iterator[RecordingCluster]:
    """Provide a cluster with the bank's policy. Without a project, no test runs and no cluster starts."""
    with recording_cluster(tmp_path_factory.mktemp("bank"), "tests.typescript.policy:check") as recording:
        yield recording


@pytest.fixture(scope="session")
def cluster(recording: RecordingCluster) -> Cluster:
    return recording.cluster


@pytest.fixture(scope="session")
def sockets() -> Iterator[Path]:
    """Provide a directory whose path is short enough for Unix sockets."""
    with TemporaryDirectory(prefix="acp-") as directory:
        yield Path(directory)


@pytest.fixture(scope="session")
def sidecar(cluster: Cluster, sockets: Path) -> Iterator[RunningSidecar]:
    with running_sidecar(cluster, "--agent", "*", address=f"unix:{sockets}/any.sock") as sidecar:
        yield sidecar


@pytest.fixture(scope="session")
def node(project: Path, sidecar: RunningSidecar) -> Node:
    return Node(project, sidecar.address)


@pytest.fixture
def agent() -> str:
    return new_agent()

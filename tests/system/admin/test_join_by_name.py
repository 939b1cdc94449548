"""`acp join --name` on the issuer's host, with a real issuer and a real user for the service."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.admin.issuer import IssuedCluster, issued_cluster

from replication.admin.issuer.joining import UNFINISHED_FILE
from replication.cli.common.main import ExitCode
from replication.protocol.crypto.renewal_messages import ISSUER_FILE

pytestmark = [pytest.mark.external, pytest.mark.slow]

ON_HOST = """
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from replication.admin.hosts import host_services
from replication.cli.common import installed_host
from replication.cli.common.main import main
for name in ("require_installed", "create_directories", "configure", "start"):
    setattr(host_services, name, lambda *_, **__: None)
installed_host.ISSUER = replace(host_services.ISSUER, user="root", directory=Path(sys.argv[1]))
publish = host_services.VIEWERS["publish"]
host_services.VIEWERS["publish"] = replace(publish, user="nobody", directory=Path(sys.argv[2]))
import_module("encodings.idna")  # The service's user may be unable to read this Python.
sys.exit(main(["join", "--service", "publish", "--name", *sys.argv[3:]]))
"""
"""`acp join` on a host without systemd, whose publisher runs as nobody."""


@pytest.fixture
def directory(not_run: Callable[[str], NoReturn]) -> Iterator[Path]:
    """The directory of the service."""
    if os.geteuid() != 0:
        not_run("changing the user needs root")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        shutil.chown(name, "nobody")
        yield Path(name)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IssuedCluster]:
    with issued_cluster(tmp_path_factory.mktemp("join"), voters=1) as founded:
        yield founded


def join(cluster: IssuedCluster, directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", ON_HOST, cluster.issuer_dir, directory, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def claim(directory: Path, name: str) -> None:
    """Make a directory look as it does after a join that was interrupted."""
    (directory / UNFINISHED_FILE).write_text(f"viewer {name}")
    shutil.chown(directory / UNFINISHED_FILE, "nobody")


def key_of(cluster: IssuedCluster, name: str) -> str:
    return next(
        str(row["key_digest"]) for row in cluster.json("admin", "issuer", "list")["names"] if row["name"] == name
    )


def test_join_by_name_gives_a_service_no_name_that_it_only_claims(cluster: IssuedCluster, directory: Path) -> None:
    key = cluster.join("viewer", "alice")["key_digest"]
    assert join(cluster, directory, "alice").returncode == ExitCode.OPERATOR
    claim(directory, "alice")
    result = join(cluster, directory, "alice")
    assert (result.returncode, key_of(cluster, "alice")) == (ExitCode.OPERATOR, key)
    assert "may be compromised" in result.stderr
    assert not (directory / ISSUER_FILE).exists()
    cluster.run("admin", "certs", "renew", cluster.root / "alice")


def test_join_by_name_repeats_with_the_key_that_has_the_name(cluster: IssuedCluster, directory: Path) -> None:
    assert (result := join(cluster, directory, "list")).returncode == ExitCode.OK, result.stderr
    key = key_of(cluster, "list")
    assert join(cluster, directory, "list", "--rejoin").returncode == ExitCode.OK
    (directory / ISSUER_FILE).unlink()
    claim(directory, "list")
    assert join(cluster, directory, "list").returncode == ExitCode.OK
    assert (directory / ISSUER_FILE).exists()
    assert key_of(cluster, "list") == key

"""Run the scripts in deploy/container as local processes, with the environment that their containers would have."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from tests.support.real_cluster import WAIT_SECONDS, run_acp, until

from replication.admin.addresses import pick_free_ports
from replication.cli.main import ExitCode
from replication.node.config import read_config

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).parents[2]


@contextmanager
def containers(root: Path) -> Iterator[Path]:
    """Run the bootstrap script and four nodes, and yield the client directory.

    All nodes read one shared directory, and each node has its own directory for its join request.
    """
    exchange = root / "exchange"
    exchange.mkdir()
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    common = {"PATH": path, "ACP_INBOX": str(exchange)}
    bootstrap_environment = {
        "NODES": "node-1 node-2 node-3 node-4",
        "ACP_EXCHANGE": str(exchange),
        "ACP_CA_DIR": str(root / "ca"),
        "ACP_REQUESTS": str(root / "requests"),
        "ACP_CLIENT": str(root / "client"),
    }
    processes = [start("bootstrap.sh", {**common, **bootstrap_environment}, root / "bootstrap.log")]
    *ports, metrics_port = pick_free_ports(5)
    for number, port in enumerate(ports, 1):
        node_environment = {
            "NAME": f"node-{number}",
            "ADDRESS": f"127.0.0.1:{port}",
            "ACP_NODE_DIR": str(root / f"n{number}"),
            "ACP_OUTBOX": str(root / "requests" / f"node-{number}"),
            **({"ACP_METRICS": f"127.0.0.1:{metrics_port}"} if number == 1 else {}),
        }
        (root / "requests" / f"node-{number}").mkdir(parents=True)
        processes.append(start("node.sh", {**common, **node_environment}, root / f"node-{number}.log"))
    try:
        assert processes[0].wait(2 * WAIT_SECONDS) == 0, (root / "bootstrap.log").read_text()
        yield root / "client"
    finally:
        for process in processes[1:]:
            process.terminate()
        for process in processes[1:]:
            assert process.wait(WAIT_SECONDS) == 0, "a node must exit cleanly on SIGTERM"


def start(script: str, environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as file:
        return subprocess.Popen(
            ["sh", str(ROOT / "deploy" / "container" / script)], env=environment, stdout=file, stderr=file
        )


def is_ready(node_dir: Path) -> bool:
    return run_acp("node", "health", "--node-dir", str(node_dir), "--service", "ready").code == ExitCode.OK


def try_vote(node_dir: Path) -> bool:
    return run_acp("vote", "prop-0001", "approve", "--node-dir", str(node_dir)).code == ExitCode.OK


def http_status(url: str) -> int:
    try:
        with urlopen(url, timeout=10) as response:
            return int(response.status)
    except HTTPError as error:
        return error.code


def test_container_scripts_create_working_cluster_without_sharing_private_keys(tmp_path: Path) -> None:
    with containers(tmp_path) as client:
        for node in ("n1", "n2", "n3", "n4"):
            until(partial(is_ready, tmp_path / node), f"{node} is ready", 2 * WAIT_SECONDS)
        metrics = read_config(tmp_path / "n1" / "config.toml").monitoring.listen
        until(lambda: http_status(f"http://{metrics}/readyz") == 200)
        assert read_config(tmp_path / "n2" / "config.toml").monitoring.listen == ""
        result = run_acp("propose", "quarantine", "agent-1", "--json", directory=client)
        assert result.code == ExitCode.OK, result.err
        result = run_acp("vote", "prop-0001", "approve", "--node", "node-1", directory=client)
        assert result.code == ExitCode.DENIED, "the administrator must not be able to cast a node's vote"
        for node in ("n1", "n2", "n3"):
            until(partial(try_vote, tmp_path / node), f"{node} has the proposal and accepts the vote")

        def is_approved() -> bool:
            shown = run_acp("show", "prop-0001", "--json", directory=client)
            return bool(shown.json["decision"] == "approved")

        until(is_approved)
    # No private key was exchanged, and the client directory lacks the CA's key.
    exchanged = [*(tmp_path / "exchange").iterdir(), *(tmp_path / "requests").glob("*/*")]
    assert not any(b"PRIVATE" in file.read_bytes() for file in exchanged)
    private = [file.name for file in client.rglob("*") if file.is_file() and b"PRIVATE" in file.read_bytes()]
    assert private == ["admin.key"]
    result = run_acp("node", "health", "--node-dir", str(tmp_path / "n1"), "--timeout", "0.5")
    assert result.code == ExitCode.UNAVAILABLE, "a stopped node must fail its health check"

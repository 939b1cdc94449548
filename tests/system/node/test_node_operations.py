"""Tests of running nodes with a mounted settings file: updates, probes, rolling restarts and scheduled backups."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import httpx2
import pytest
from tests.support import acp_processes
from tests.support.real_cluster import APPROVE_ALL, Cluster, provisioned_cluster, run_acp, until

from replication._util.files import write_private
from replication._util.listener import listen_at
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.enrollment.provision import configure
from replication.cli.common.main import ExitCode
from replication.errors import PermitDeniedError
from replication.node.metrics import probes
from replication.node.setup.config import MonitoringSettings, read_config

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTINGS = '[policy]\nkind = "file"\nfile = "."\n'
DENY_SHELL = f"[tools.shell]\ndeny = true\n{APPROVE_ALL}"
WAITING_POLICY = """
import pathlib, time

def wait_for(name):
    (pathlib.Path(__file__).parent / f"awaits-{name}").touch()
    while not (pathlib.Path(__file__).parent / name).exists():
        time.sleep(0.01)

def check(_):
    wait_for("verdict")

wait_for("import")
"""


@contextmanager
def projecting(volume: Path, files: dict[str, str]) -> Iterator[None]:
    """Replace the files of a volume as the kubelet does. The block runs before the files' links are updated."""
    previous = list(volume.glob("..version-*"))
    version = volume / f"..version-{secrets.token_hex(4)}"
    version.mkdir(parents=True)
    for name, text in files.items():
        (version / name).write_text(text)
    (volume / "..data_tmp").symlink_to(version.name)
    (volume / "..data_tmp").replace(volume / "..data")
    yield
    links = {path.name for path in volume.glob("[!.]*") if path.is_symlink()}
    for name in files.keys() - links:
        (volume / name).symlink_to(f"..data/{name}")
    for name in links - files.keys():
        (volume / name).unlink()
    for directory in previous:
        shutil.rmtree(directory)


def project(volume: Path, files: dict[str, str]) -> None:
    with projecting(volume, files):
        pass


def probe(cluster: Cluster, node: str, path: str) -> tuple[int, str]:
    """Return the HTTP status of a health check and its reason, or the status 0 if the node does not respond."""
    address = read_config(cluster.node_dir(node) / "config.toml").monitoring.listen
    try:
        response = httpx2.get(f"http://{address}{path}", trust_env=False)
    except httpx2.TransportError:
        return 0, ""
    return response.status_code, response.json().get("reason", "")


def wait_for_readiness(cluster: Cluster, node: str) -> None:
    until(lambda: probe(cluster, node, "/readyz")[0] == 200, f"{node} is ready")


@contextmanager
def mounted_cluster(directory: Path, nodes: int, files: dict[str, str]) -> Iterator[Cluster]:
    project(directory / "volume", files)
    with provisioned_cluster(directory / "cluster", start=False, nodes=nodes, metrics=True) as cluster:
        for node in cluster.ids:
            NodeOptions(settings_file=directory / "volume" / "node.conf").apply(cluster.node_dir(node))
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with mounted_cluster(
        tmp_path_factory.mktemp("mounted"), 4, {"node.conf": SETTINGS, "rules.toml": APPROVE_ALL}
    ) as nodes:
        nodes.start()
        nodes.start_gate()
        yield nodes


def policies(cluster: Cluster) -> list[Any]:
    with cluster.client() as client:
        return [client.status(node=node).policy for node in cluster.ids]


@contextmanager
def awaiting_reload(cluster: Cluster) -> Iterator[None]:
    """After the block, wait until every node runs another policy than before."""
    before = {policy.digest for policy in policies(cluster)}
    yield
    until(lambda: before.isdisjoint(policy.digest for policy in policies(cluster)), "every node has reloaded")


def test_volume_update_is_reloaded_unless_it_is_broken(cluster: Cluster) -> None:
    volume = cluster.directory.parent / "volume"
    permits = cluster.permits()
    project(volume, {"node.conf": SETTINGS, "rules.toml": DENY_SHELL, "broken.toml": "["})
    until(lambda: all("broken.toml" in policy.load_error for policy in policies(cluster)), "the error is reported")
    assert cluster.acp("doctor").code == ExitCode.CONFLICT
    permits.permit("agent-7", "shell", {})

    with awaiting_reload(cluster):
        project(volume, {"node.conf": f"{SETTINGS}[permits]\nworkers = 2\n", "rules.toml": DENY_SHELL})
    with pytest.raises(PermitDeniedError):
        permits.permit("agent-7", "shell", {})
    states = {(policy.pending_change, policy.load_error, policy.restart_keys) for policy in policies(cluster)}
    assert states == {(False, "", ("permits.workers",))}


def test_volume_update_that_is_incomplete_is_not_loaded(cluster: Cluster) -> None:
    files = {"node.conf": SETTINGS, "rules.toml": APPROVE_ALL}
    files["strict.toml"] = 'agents = ["agent-7"]\n[tools.shell]\ndeny = true\n'
    with awaiting_reload(cluster), projecting(cluster.directory.parent / "volume", files):
        assert run_acp("policy", "reload", "--node-dir", str(cluster.node_dir(cluster.ids[0]))).code != ExitCode.OK
    with pytest.raises(PermitDeniedError):
        cluster.permits().permit("agent-7", "shell", {})


def test_volume_update_during_a_reload_discards_that_reload(tmp_path: Path) -> None:
    volume = tmp_path / "volume"
    files = {"node.conf": SETTINGS, "rules.toml": APPROVE_ALL}
    slow = {"rules.toml": '[[check]]\nname = "slow"\nentry = "slow:check"\n', "slow.py": WAITING_POLICY}
    with mounted_cluster(tmp_path, 1, files) as cluster:
        cluster.start()
        [before] = policies(cluster)
        project(volume, files | slow)
        until((volume / "awaits-import").exists, "the reload has begun")
        project(volume, files | slow | {"broken.toml": "["})
        (volume / "import").touch()
        until(lambda: "broken.toml" in policies(cluster)[0].load_error, "the second update is reported")
        assert policies(cluster)[0].digest == before.digest


def test_rolling_restart_that_waits_for_readiness_refuses_no_permit(cluster: Cluster) -> None:
    finished = Event()

    def request_permits() -> None:
        permits = cluster.permits()
        while not finished.wait(0.02):
            permits.permit("reader", "read_file", {}, wait=False)  # Another test gives agent-7 a stricter policy.

    with ThreadPoolExecutor(1) as threads:
        requesting = threads.submit(request_permits)
        try:
            for node in cluster.ids:
                assert cluster.stop(node) == 0
                cluster.start_node(node)
                wait_for_readiness(cluster, node)
        finally:
            finished.set()
        requesting.result()


def test_scheduled_backup_keeps_the_newest_files_and_recovers_the_settings(cluster: Cluster, tmp_path: Path) -> None:
    write_private(tmp_path / "passphrase", b"a long passphrase")
    secret = ("--passphrase-file", str(tmp_path / "passphrase"))
    command = ("node", "backup", str(tmp_path / "backups"), "--node-dir", str(cluster.node_dir("node-1")), *secret)
    for options in (("--every", "1s"), ("--every", "0s", "--keep", "2"), ("--keep", "0"), ("--metrics", "127.0.0.1:1")):
        assert run_acp(*command, *options).code == ExitCode.USAGE
    process = acp_processes.start(*command, "--every", "1s", "--keep", "2", log=tmp_path / "log")
    try:
        until(lambda: (tmp_path / "log").read_text().count("saved") >= 3, "three backups were saved")
    finally:
        process.terminate()
    assert process.wait(30) == 0
    assert run_acp(*command, "--keep", "2").code == 0
    _, newest = sorted((tmp_path / "backups").iterdir())
    assert run_acp("node", "restore", str(newest), "--settings-dir", str(tmp_path / "etc"), *secret).code == 0
    NodeOptions(settings_file=tmp_path / "etc" / "settings.toml").check(tmp_path / "replacement")


def test_scheduled_backup_that_keeps_failing_is_reported_until_it_succeeds(cluster: Cluster, tmp_path: Path) -> None:
    passphrase = tmp_path / "passphrase"
    write_private(passphrase, b"a long passphrase")
    [port] = pick_free_ports(1)
    options = ("--passphrase-file", str(passphrase), "--every", "1s", "--keep", "1", "--metrics", f"127.0.0.1:{port}")
    command = ("node", "backup", str(tmp_path), "--node-dir", str(cluster.node_dir("node-1")), *options)
    process = acp_processes.start(*command, log=tmp_path / "log")
    try:
        with httpx2.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False) as client:
            until(lambda: "saved" in (tmp_path / "log").read_text(), "a backup was saved")
            hidden = passphrase.rename(tmp_path / "hidden")
            until(lambda: "the backup failed" in (tmp_path / "log").read_text(), "a backup has failed")
            [newest] = tmp_path.glob("*.backup")
            newest.rename(tmp_path / "node-1-20200101T000000Z.backup")
            assert client.get("/healthz").status_code == 503
            assert float(client.get("/metrics").text.split()[-1]) > 86_400
            hidden.rename(passphrase)
            until(lambda: client.get("/healthz").status_code == 200, "a backup has succeeded")
    finally:
        process.terminate()
    assert process.wait(30) == 0


def test_node_is_live_while_it_loads_and_answers_its_requests_before_it_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "waiting_policy.py").write_text(WAITING_POLICY)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    check = '[[check]]\nname = "waiting"\nentry = "waiting_policy:check"\n'
    with mounted_cluster(tmp_path, 1, {"node.conf": SETTINGS, "policy.toml": APPROVE_ALL + check}) as cluster:
        cluster.local.start()  # A forked test process would not read PYTHONPATH.
        until((tmp_path / "awaits-import").exists, "the policy is loading")
        assert [probe(cluster, "node-1", path)[0] for path in ("/livez", "/readyz")] == [200, 503]
        assert cluster.stop("node-1") == 0

        (tmp_path / "import").touch()
        cluster.local.start()
        wait_for_readiness(cluster, "node-1")
        cluster.start_gate()
        permits = cluster.permits()
        with ThreadPoolExecutor(1) as threads:
            permit = threads.submit(permits.permit, "agent-7", "read_file", {})
            until((tmp_path / "awaits-verdict").exists, "the policy has the request")
            cluster.local.children[cluster.node_dir("node-1")].terminate()
            until(lambda: probe(cluster, "node-1", "/readyz")[0] != 200, "the node is stopping")
            (tmp_path / "verdict").touch()
            permit.result()
        assert cluster.wait_for_exit("node-1") == 0


def test_node_votes_while_its_monitoring_address_is_not_up(tmp_path: Path) -> None:
    with provisioned_cluster(tmp_path / "cluster", start=False, nodes=1, approving=True) as cluster:
        configure(cluster.node_dir("node-1"), monitoring=MonitoringSettings("192.0.2.1:9101"))
        cluster.start()
        cluster.decide()
        until(lambda: "Retrying" in cluster.log("node-1"), "the node reports the address")
        assert cluster.stop("node-1") == 0
        with socket.create_server(("127.0.0.1", 0)) as taken:
            configure(cluster.node_dir("node-1"), monitoring=MonitoringSettings(f"127.0.0.1:{taken.getsockname()[1]}"))
            cluster.start_node("node-1")
            assert cluster.wait_for_exit("node-1") == ExitCode.UNAVAILABLE


def test_listen_when_up_returns_once_the_address_can_be_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = iter(["192.0.2.1:9101", "192.0.2.1:9101", f"127.0.0.1:{pick_free_ports(1)[0]}"])
    monkeypatch.setattr(probes, "BIND_RETRY_SECONDS", 0)
    monkeypatch.setattr(probes, "listen_at", lambda _, setting: listen_at(next(addresses), setting))
    with asyncio.run(probes.listen_when_up("")) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"

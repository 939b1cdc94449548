"""Tests of cluster provisioning and of identifying and stopping local node processes."""

from __future__ import annotations

import datetime as dt
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from acp_harness.bench import percentile
from replication._util.limits import PROTOCOL_VERSION
from replication.admin.enrollment.addresses import pick_free_ports, plan_addresses, plan_metrics
from replication.admin.enrollment.provision import CLIENT_ROLES, list_node_dirs, provision_cluster
from replication.admin.errors import ClusterPlanError
from replication.admin.local.local_cluster import (
    LocalCluster,
    is_node_of,
    running_pid,
    spawn_node,
    spawn_sidecar,
    stop_pids,
)
from replication.cli.common.main import ExitCode, main
from replication.cli.common.signals import StoppableRunner
from replication.cli.local.up import keep_running
from replication.errors import OperatorError
from replication.node.setup.config import read_config
from replication.node.setup.directory import check_node_dir, read_pid
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import check_certificate
from replication.protocol.crypto.roles import Role
from replication.protocol.verify.genesis_file import load_genesis

APPROVE = '[[proposal]]\nwhen = "true"\nvote = "approve"\nreason = "test"\n'


def test_provision_creates_all_certificates_and_owner_only_keys(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    genesis = provision_cluster(directory, nodes=4, name="test")
    assert load_genesis(directory / "genesis.json") == genesis
    assert genesis.epoch.ids == ("node-1", "node-2", "node-3", "node-4")
    now = dt.datetime.now(dt.UTC)
    for role in CLIENT_ROLES:
        certificate = (directory / "clients" / f"{role.value}.crt").read_bytes()
        check_certificate(certificate, genesis.ca_certificate, now, cluster=genesis.cluster, roles=[role])
    secret = [*directory.rglob("*.key"), *directory.rglob("signing.pem")]
    assert len(secret) == 1 + 4 + 4 + 5
    assert all(path.stat().st_mode & 0o777 == 0o600 for path in secret)


def test_provision_creates_valid_node_directories(tmp_path: Path) -> None:
    genesis = provision_cluster(tmp_path / "cluster", nodes=4)
    for node_dir, voter in zip(list_node_dirs(tmp_path / "cluster"), genesis.epoch.voters, strict=True):
        check_node_dir(node_dir)
        assert (node_dir / "genesis.json").read_bytes() == genesis.raw
        assert SigningKey.load(node_dir / "keys" / "signing.pem").public_key == voter.public_key
        config = read_config(node_dir / "config.toml")
        assert (config.id, config.listen, config.policy.kind) == (voter.id, voter.address, "manual")
        node = (node_dir / "tls" / "node.crt").read_bytes()
        identity = check_certificate(node, genesis.ca_certificate, dt.datetime.now(dt.UTC))
        assert (identity.role, identity.name) == (Role.NODE, voter.id)


def test_spawned_node_imports_no_modules_from_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Check that code in the working directory, such as a file written by an agent, cannot read the nodes' keys."""
    for module in ("msgspec", "secrets"):
        (tmp_path / f"{module}.py").write_text("open('was-run', 'w')")
    monkeypatch.chdir(tmp_path)
    (node_dir := tmp_path / "node-1").mkdir()
    for start in (spawn_node, spawn_sidecar):
        assert start(node_dir).wait(60) == ExitCode.OPERATOR, "the node directory has no configuration"
    assert not (tmp_path / "was-run").exists()


def test_provision_into_nonempty_directory_fails_without_changes(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    directory.mkdir()
    (directory / "mine").write_text("precious", encoding="utf-8")
    with pytest.raises(OperatorError, match="not an empty directory"):
        provision_cluster(directory, nodes=1)
    assert [path.name for path in directory.iterdir()] == ["mine"]
    with pytest.raises(OperatorError, match="not an empty directory"):
        provision_cluster(directory / "mine", nodes=1)


def test_provision_into_empty_directory_succeeds(tmp_path: Path) -> None:
    provision_cluster(tmp_path, nodes=1)
    assert (tmp_path / "node-1").is_dir()


def test_failed_provision_removes_the_cluster_directory(tmp_path: Path) -> None:
    policy = tmp_path / "bad.toml"
    policy.write_text('[[proposal]]\nwhen = "((("\nvote = "approve"\n', encoding="utf-8")
    with pytest.raises(OperatorError, match=r"bad\.toml:\d"):
        provision_cluster(tmp_path / "cluster", nodes=2, policy=PolicySettings(PolicyKind.FILE, str(policy)))
    assert not (tmp_path / "cluster").exists()
    with pytest.raises(ClusterPlanError, match="node-9"):
        provision_cluster(tmp_path / "cluster", nodes=2, policies={"node-9": PolicySettings()})
    assert not (tmp_path / "cluster").exists()


def test_provision_installs_default_and_per_node_policies(tmp_path: Path) -> None:
    policy = tmp_path / "approve.toml"
    policy.write_text(APPROVE, encoding="utf-8")
    voter = tmp_path / "mine.py"
    voter.write_text("def vote(proposal): pass", encoding="utf-8")
    provision_cluster(
        tmp_path / "cluster",
        nodes=3,
        policy=PolicySettings(PolicyKind.FILE, str(policy)),
        policies={"node-2": PolicySettings(PolicyKind.FILE, str(voter)), "node-3": PolicySettings()},
    )
    first, second, third = (
        read_config(node_dir / "config.toml").policy for node_dir in list_node_dirs(tmp_path / "cluster")
    )
    assert (first.kind, first.file) == ("file", "policy")
    assert (tmp_path / "cluster" / "node-1" / "policy" / policy.name).read_text(encoding="utf-8") == APPROVE
    assert (second.kind, second.file) == ("file", "policy")
    assert {file.name for file in (tmp_path / "cluster" / "node-2" / "policy").glob("[!.]*")} == {
        "policy.toml",
        "mine.py",
    }
    assert third.kind == "manual"


@pytest.mark.parametrize(
    ("nodes", "hosts", "base_port", "addresses"),
    [
        (2, (), 7001, ["127.0.0.1:7001", "127.0.0.1:7002"]),
        (2, ("a", "b"), None, ["a:7001", "b:7001"]),
        (3, ("a", "b", "a"), 80, ["a:80", "b:80", "a:81"]),
        (2, ("h",), 80, ["h:80", "h:81"]),
        (1, ("[::1]",), 80, ["[::1]:80"]),
    ],
)
def test_plan_addresses_assigns_consecutive_ports_per_host(
    nodes: int, hosts: tuple[str, ...], base_port: int | None, addresses: list[str]
) -> None:
    assert plan_addresses(nodes, hosts, base_port) == addresses


def test_provision_with_remote_hosts_listens_publicly_and_disables_remote_votes(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1, hosts=["node-1.example.org"])
    config = read_config(tmp_path / "cluster" / "node-1" / "config.toml")
    assert config.listen == "0.0.0.0:7001"
    assert config.pinned_keys == {}, "otherwise one operator certificate could cast every vote"
    provision_cluster(tmp_path / "here", nodes=1)
    assert read_config(tmp_path / "here" / "node-1" / "config.toml").pinned_keys == {}


@pytest.mark.usefixtures("shared_group")
def test_executor_with_group_writable_genesis_file_refuses_to_start(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1, executors=["act"])
    node_dir = tmp_path / "cluster" / "executors" / "act"
    node_dir.chmod(0o755)
    (node_dir / "genesis.json").chmod(0o664)
    assert main(["service", "execute", "--node-dir", str(node_dir), "--command", "true"]) == ExitCode.OPERATOR
    assert main(["service", "execute", "--node-dir", str(node_dir), "--action", "terminate"]) == ExitCode.USAGE, (
        "--command or --webhook is required"
    )
    assert "genesis.json can be changed by other users" in capsys.readouterr().err


def test_init_with_remote_hosts_advises_deleting_local_keys(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", str(tmp_path / "away"), "--hosts", "a,b,c,d"]) == 0
    assert "delete the local copy" in capsys.readouterr().err
    assert main(["init", str(tmp_path / "here"), "--nodes", "1"]) == 0
    assert "acp up --dir" in capsys.readouterr().err


def test_init_with_metrics_assigns_distinct_loopback_ports(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "cluster"
    assert main(["init", str(directory), "--metrics", "--json"]) == 0
    reported = [voter["metrics"] for voter in json.loads(capsys.readouterr().out)["voters"]]
    configs = [read_config(node_dir / "config.toml") for node_dir in list_node_dirs(directory)]
    assert [config.monitoring.listen for config in configs] == reported
    assert all(listen.startswith("127.0.0.1:") for listen in reported)
    assert len({*reported, *(config.listen for config in configs)}) == 8


@pytest.mark.parametrize(
    ("addresses", "planned"),
    [
        (["a:7001", "b:7001"], ["0.0.0.0:9101", "0.0.0.0:9101"]),
        (["a:7001", "a:9102", "a:7003"], ["0.0.0.0:9101", "0.0.0.0:9103", "0.0.0.0:9104"]),
        (["[2001:db8::1]:9101"], ["[::]:9102"]),
    ],
)
def test_plan_metrics_for_remote_hosts_starts_at_port_9101(addresses: list[str], planned: list[str]) -> None:
    assert plan_metrics(addresses) == planned


def test_provision_disables_metrics_by_default(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    assert read_config(tmp_path / "cluster" / "node-1" / "config.toml").monitoring.listen == ""


def test_pick_free_ports_returns_distinct_ports_outside_excluded_range() -> None:
    assert min(pick_free_ports(20, range(20_000, 31_000))) >= 31_000
    assert len(set(pick_free_ports(20))) == 20


def test_picked_port_stays_reserved_until_a_server_binds_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check that no process can pick the same port again before its server starts listening."""
    (port,) = pick_free_ports(1)
    monkeypatch.setattr("replication.admin.enrollment.addresses.PORT_RANGE", range(port, port + 1))
    with pytest.raises(OperatorError, match="Could not find 1 free"):
        pick_free_ports(1)
    for host in ("127.0.0.1", ""):
        socket.create_server((host, port)).close()


def test_init_reports_the_cluster_and_refuses_to_overwrite_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "cluster"
    assert main(["init", str(directory), "--nodes", "2", "--name", "mine", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["cluster_id"] == load_genesis(directory / "genesis.json").cluster
    assert len(document["voters"]) == 2
    assert main(["init", str(directory)]) == ExitCode.OPERATOR


def test_node_process_is_identified_by_its_command_line(tmp_path: Path) -> None:
    node_dir = tmp_path / "node-1"
    other = tmp_path / "node-2"
    node_dir.mkdir()
    other.mkdir()
    code = "import time; print('up', flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code, "--node-dir", str(node_dir)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            (node_dir / "node.pid").write_text(f"{process.pid}\n", encoding="ascii")
            (other / "node.pid").write_text(f"{process.pid}\n", encoding="ascii")
            assert running_pid(node_dir) == process.pid
            assert running_pid(other) is None
            assert not is_node_of(os.getpid(), node_dir)
            stop_pids({other: process.pid}, seconds=0.1)
            assert process.poll() is None, "a process of another node directory must not be stopped"
            stop_pids({node_dir: process.pid}, seconds=20)
            assert process.poll() is not None
            assert running_pid(node_dir) is None
        finally:
            process.kill()


def test_stop_pids_kills_process_that_ignores_sigterm(tmp_path: Path) -> None:
    ignore = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN)"
    code = f"{ignore}; print('up', flush=True); time.sleep(60)"
    messages: list[str] = []
    with subprocess.Popen([sys.executable, "-c", code, str(tmp_path)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            stop_pids({tmp_path: process.pid}, seconds=0.2, report=messages.append)
            assert process.wait() == -9
        finally:
            process.kill()
    assert "SIGKILL" in messages[0]


@pytest.mark.parametrize("text", ["", "x", "-5", "0", "1", "99999999999999999999", "12 13"])
def test_read_pid_with_invalid_content_returns_none(tmp_path: Path, text: str) -> None:
    (tmp_path / "node.pid").write_text(text, encoding="ascii")
    assert read_pid(tmp_path / "node.pid") is None


def test_down_with_no_running_nodes_succeeds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    assert main(["down", "--dir", str(tmp_path / "cluster"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"stopped": []}


def test_up_with_different_node_count_is_a_usage_error(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    assert main(["up", "--dir", str(tmp_path / "cluster"), "--nodes", "4"]) == ExitCode.USAGE


@pytest.mark.parametrize(
    ("values", "share", "expected"),
    [
        ([], 0.5, None),
        ([3.0], 0.5, 3.0),
        ([1.0, 2.0, 3.0, 4.0], 0.5, 2.0),
        ([4.0, 1.0, 3.0, 2.0], 1.0, 4.0),
        ([float(n) for n in range(1, 101)], 0.99, 99.0),
        ([float(n) for n in range(1, 102)], 0.99, 100.0),
    ],
)
def test_percentile_uses_nearest_rank(values: list[float], share: float, expected: float | None) -> None:
    assert percentile(values, share) == expected


def test_foreground_up_command_stops_publisher_when_nodes_exit(tmp_path: Path) -> None:
    node_dir = tmp_path / "gate"
    node_dir.mkdir()
    publisher = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", str(node_dir)])
    with StoppableRunner() as runner:
        keep_running(LocalCluster([node_dir], {node_dir: publisher}), runner)
    assert publisher.returncode is not None


def test_init_with_a_protocol_version_that_no_node_could_run_creates_nothing(tmp_path, capsys):
    rules = tmp_path / "rules.toml"
    rules.write_text(f"protocol_version = {PROTOCOL_VERSION + 1}")
    assert main(["init", str(tmp_path / "cluster"), "--rules", str(rules)]) != ExitCode.OK
    assert "protocol_version" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == [rules]

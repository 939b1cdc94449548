"""The files of a new cluster, and the processes that may or may not be its nodes."""

from __future__ import annotations

import datetime as dt
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from replication.admin.addresses import ClusterPlanError, pick_free_ports, plan_addresses, plan_metrics
from replication.admin.local_cluster import (
    LocalCluster,
    is_node_of,
    running_pid,
    spawn_node,
    spawn_publisher,
    stop_pids,
)
from replication.admin.provision import CLIENT_ROLES, node_node_dirs, provision_cluster
from replication.cli.bench import percentile
from replication.cli.cluster import _keep_running
from replication.cli.incidents import load_incidents
from replication.cli.main import ExitCode, main
from replication.cli.signals import StoppableRunner
from replication.crypto.keys import SigningKey
from replication.crypto.pki import check_certificate
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.node.config import read_config
from replication.node.directory import check_node_dir, read_pid
from replication.policy.settings import PolicySettings
from replication.schema.genesis import load_genesis

APPROVE = '[[rule]]\nwhen = "true"\nvote = "approve"\nreason = "test"\n'


def test_the_layout_is_complete_and_private(tmp_path: Path) -> None:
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


def test_every_node_dir_is_one_that_a_node_accepts(tmp_path: Path) -> None:
    genesis = provision_cluster(tmp_path / "cluster", nodes=4)
    for node_dir, voter in zip(node_node_dirs(tmp_path / "cluster"), genesis.epoch.voters, strict=True):
        check_node_dir(node_dir)
        assert (node_dir / "genesis.json").read_bytes() == genesis.raw
        assert SigningKey.load(node_dir / "keys" / "signing.pem").public_key == voter.public_key
        config = read_config(node_dir / "config.toml")
        assert (config.id, config.listen, config.policy.kind) == (voter.id, voter.address, "manual")
        node = (node_dir / "tls" / "node.crt").read_bytes()
        identity = check_certificate(node, genesis.ca_certificate, dt.datetime.now(dt.UTC))
        assert (identity.role, identity.name) == (Role.NODE, voter.id)


def test_a_node_runs_nothing_that_lies_in_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What was cloned, or what an agent has written there, would read the keys of all nodes."""
    for module in ("msgspec", "secrets"):
        (tmp_path / f"{module}.py").write_text("open('was-run', 'w')")
    monkeypatch.chdir(tmp_path)
    (node_dir := tmp_path / "node-1").mkdir()
    for start in (spawn_node, spawn_publisher):
        assert start(node_dir).wait(60) == ExitCode.OPERATOR, "it has no configuration"
    assert not (tmp_path / "was-run").exists()


def test_a_directory_with_anything_in_it_is_refused_and_untouched(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    directory.mkdir()
    (directory / "mine").write_text("precious", encoding="utf-8")
    with pytest.raises(OperatorError, match="not an empty directory"):
        provision_cluster(directory, nodes=1)
    assert [path.name for path in directory.iterdir()] == ["mine"]
    with pytest.raises(OperatorError, match="not an empty directory"):
        provision_cluster(directory / "mine", nodes=1)


def test_an_empty_directory_will_do(tmp_path: Path) -> None:
    provision_cluster(tmp_path, nodes=1)
    assert (tmp_path / "node-1").is_dir()


def test_what_was_made_is_removed_when_something_is_wrong(tmp_path: Path) -> None:
    policy = tmp_path / "bad.toml"
    policy.write_text('[[rule]]\nwhen = "((("\nvote = "approve"\n', encoding="utf-8")
    with pytest.raises(OperatorError, match="rule 1"):
        provision_cluster(tmp_path / "cluster", nodes=2, policy=PolicySettings("cel", str(policy)))
    assert not (tmp_path / "cluster").exists()
    with pytest.raises(ClusterPlanError, match="node-9"):
        provision_cluster(tmp_path / "cluster", nodes=2, policies={"node-9": PolicySettings()})
    assert not (tmp_path / "cluster").exists()


def test_policies_are_installed(tmp_path: Path) -> None:
    policy = tmp_path / "approve.toml"
    policy.write_text(APPROVE, encoding="utf-8")
    provision_cluster(
        tmp_path / "cluster",
        nodes=3,
        policy=PolicySettings("cel", str(policy)),
        policies={"node-2": PolicySettings("python", entry="mine:decide"), "node-3": PolicySettings()},
    )
    first, second, third = (
        read_config(node_dir / "config.toml").policy for node_dir in node_node_dirs(tmp_path / "cluster")
    )
    assert (first.kind, first.file) == ("cel", "policy.cel.toml")
    assert (tmp_path / "cluster" / "node-1" / "policy.cel.toml").read_text(encoding="utf-8") == APPROVE
    assert (second.kind, second.entry) == ("python", "mine:decide")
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
def test_addresses(nodes: int, hosts: tuple[str, ...], base_port: int | None, addresses: list[str]) -> None:
    assert plan_addresses(nodes, hosts, base_port) == addresses


def test_nodes_of_other_hosts_listen_everywhere(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1, hosts=["node-1.example.org"])
    config = read_config(tmp_path / "cluster" / "node-1" / "config.toml")
    assert config.listen == "0.0.0.0:7001"
    assert config.may_vote == (), "or one operator's certificate would cast the votes of all hosts"
    provision_cluster(tmp_path / "here", nodes=1)
    assert read_config(tmp_path / "here" / "node-1" / "config.toml").may_vote is None


def test_an_executor_obeys_no_cluster_that_other_users_may_choose(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1, executors=["act"])
    node_dir = tmp_path / "cluster" / "executors" / "act"
    node_dir.chmod(0o755)
    (node_dir / "genesis.json").chmod(0o664)
    assert main(["executor", "run", "--node-dir", str(node_dir), "--run", "true"]) == ExitCode.OPERATOR
    assert main(["executor", "run", "--node-dir", str(node_dir), "--action", "terminate"]) == ExitCode.USAGE, (
        "no gate can"
    )
    assert "genesis.json can be changed by other users" in capsys.readouterr().err


def test_node_dirs_for_other_hosts_do_not_stay(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", str(tmp_path / "away"), "--hosts", "a,b,c,d"]) == 0
    assert "delete it here: this machine has every key" in capsys.readouterr().err
    assert main(["init", str(tmp_path / "here"), "--nodes", "1"]) == 0
    assert "acp up --dir" in capsys.readouterr().err


def test_metrics_have_ports_of_their_own(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "cluster"
    assert main(["init", str(directory), "--metrics", "--json"]) == 0
    told = [voter["metrics"] for voter in json.loads(capsys.readouterr().out)["voters"]]
    configs = [read_config(node_dir / "config.toml") for node_dir in node_node_dirs(directory)]
    assert [config.monitoring.listen for config in configs] == told
    assert all(listen.startswith("127.0.0.1:") for listen in told)
    assert len({*told, *(config.listen for config in configs)}) == 8


@pytest.mark.parametrize(
    ("addresses", "planned"),
    [
        (["a:7001", "b:7001"], ["0.0.0.0:9101", "0.0.0.0:9101"]),
        (["a:7001", "a:9102", "a:7003"], ["0.0.0.0:9101", "0.0.0.0:9103", "0.0.0.0:9104"]),
        (["[2001:db8::1]:9101"], ["[::]:9102"]),
    ],
)
def test_metrics_of_other_hosts_are_where_one_looks_for_them(addresses: list[str], planned: list[str]) -> None:
    assert plan_metrics(addresses) == planned


def test_no_metrics_unless_they_are_asked_for(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    assert read_config(tmp_path / "cluster" / "node-1" / "config.toml").monitoring.listen == ""


def test_free_ports_are_different() -> None:
    assert min(pick_free_ports(20, range(20_000, 31_000))) >= 31_000
    assert len(set(pick_free_ports(20))) == 20


def test_a_chosen_port_waits_for_its_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between the choice and the start nobody listens there, yet no other choice, of any process, falls on it."""
    (port,) = pick_free_ports(1)
    monkeypatch.setattr("replication.admin.addresses.PORT_RANGE", range(port, port + 1))
    with pytest.raises(OperatorError, match="Fewer than 1 ports are free"):
        pick_free_ports(1)
    for host in ("127.0.0.1", ""):
        socket.create_server((host, port)).close()


def test_init_says_what_it_made(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "cluster"
    assert main(["init", str(directory), "--nodes", "2", "--name", "mine", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["cluster_id"] == load_genesis(directory / "genesis.json").cluster
    assert len(document["voters"]) == 2
    assert main(["init", str(directory)]) == ExitCode.OPERATOR


def test_a_pid_counts_only_with_the_node_dir_on_its_command_line(tmp_path: Path) -> None:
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
            assert process.poll() is None, "not a node of that node directory: not ours to stop"
            stop_pids({node_dir: process.pid}, seconds=20)
            assert process.poll() is not None
            assert running_pid(node_dir) is None
        finally:
            process.kill()


def test_a_node_that_does_not_listen_is_killed(tmp_path: Path) -> None:
    ignore = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN)"
    code = f"{ignore}; print('up', flush=True); time.sleep(60)"
    said: list[str] = []
    with subprocess.Popen([sys.executable, "-c", code, str(tmp_path)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            stop_pids({tmp_path: process.pid}, seconds=0.2, report=said.append)
            assert process.wait() == -9
        finally:
            process.kill()
    assert "killed" in said[0]


@pytest.mark.parametrize("text", ["", "x", "-5", "0", "1", "99999999999999999999", "12 13"])
def test_files_that_hold_no_pid(tmp_path: Path, text: str) -> None:
    (tmp_path / "node.pid").write_text(text, encoding="ascii")
    assert read_pid(tmp_path / "node.pid") is None


def test_down_with_nothing_running(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    assert main(["down", "--dir", str(tmp_path / "cluster"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"stopped": []}


def test_up_refuses_another_number_of_nodes(tmp_path: Path) -> None:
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
def test_percentiles_by_nearest_rank(values: list[float], share: float, expected: float | None) -> None:
    assert percentile(values, share) == expected


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("{", "line 1: .*Expecting property name"),
        ("[]", "must be a JSON object"),
        ('{"nmae": "x"}', "`nmae` is not known|required field `action`"),
        ('{"name": 1}', "Expected `str`, got `int` - at `name`"),
        ('{"name": "x"}', "required field `action`"),
        ('{"name":"x","action":"a","target":"t","evidence":{},"expect":{"decision":"maybe"}}', "expect"),
        ('{"name":"x","action":"a","target":"t","evidence":{},"expect":"rejected"}', "Invalid enum value"),
        ("", "no incidents"),
    ],
)
def test_incidents_are_read_strictly(tmp_path: Path, line: str, words: str) -> None:
    file = tmp_path / "incidents.jsonl"
    file.write_text(line + "\n", encoding="utf-8")
    with pytest.raises(OperatorError, match=words):
        load_incidents(file)


def test_the_example_incidents_are_read() -> None:
    file = Path(__file__).parents[3] / "src" / "replication" / "examples" / "incidents.jsonl"
    assert len(load_incidents(file)) >= 20


def test_who_keeps_the_gate_does_not_keep_a_cluster_up(tmp_path: Path) -> None:
    """In the foreground, `acp up` ends when the last node has."""
    node_dir = tmp_path / "gate"
    node_dir.mkdir()
    keeper = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", str(node_dir)])
    with StoppableRunner() as runner:
        _keep_running(LocalCluster([node_dir], {node_dir: keeper}), runner)
    assert keeper.returncode is not None

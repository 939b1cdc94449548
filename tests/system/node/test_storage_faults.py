"""What real nodes, `acp up` and `acp doctor` do after a disk error or a damaged file."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from replication.admin.enrollment.provision import provision_cluster
from replication.admin.local.local_cluster import ACP, running_pid
from replication.errors import PermitUnavailableError
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.verify.genesis_file import load_genesis

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FAILING_DISK = """\
import os, sqlite3
switch = os.path.join(os.path.dirname(__file__), "fail")

class Connection(sqlite3.Connection):
    def execute(self, statement, *values):
        if statement == "COMMIT" and os.path.exists(switch):
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
            raise error
        return super().execute(statement, *values)

connect = sqlite3.connect
sqlite3.connect = lambda *arguments, **options: connect(*arguments, **options, factory=Connection)
"""
"""A `sitecustomize` module that fails every commit while a file exists."""


def reading_policy(directory: Path) -> PolicySettings:
    (directory / "policy.toml").write_text("tools.read.reads = true")
    return PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))


def is_allowed(cluster: Cluster) -> bool:
    with suppress(PermitUnavailableError):
        cluster.permits().permit("agent-7", "read", {})
        return True
    return False


def advice(cluster: Cluster) -> str:
    return " ".join(finding["advice"] for finding in cluster.acp("doctor", "--json").json)


def recorded_roots(cluster: Cluster) -> int:
    with cluster.client() as client:
        return len(client.audit_entries(0, 99, event_type="verdicts").items)


@pytest.mark.parametrize("is_running", [False, True])
def test_damaged_verdict_log_is_replaced_and_reported(tmp_path: Path, is_running: bool) -> None:
    with provisioned_cluster(tmp_path / "cluster", nodes=1, policy=reading_policy(tmp_path)) as cluster:
        cluster.start_gate()
        until(lambda: is_allowed(cluster), "a call is allowed")
        data = cluster.node_dir("node-1") / "data"
        cluster.stop("node-1")
        if is_running:
            cluster.start_node("node-1")
            until(lambda: recorded_roots(cluster), "the first root is in the audit log")
            with (data / "verdicts.db").open("r+b") as file:
                file.seek(4096)
                file.write(b"x" * ((data / "verdicts.db").stat().st_size - 4096))
            cluster.acp("permits")
        else:
            os.truncate(data / "verdicts.db", (data / "verdicts.db").stat().st_size // 2)
            cluster.start_node("node-1")

        until(lambda: "replacing the damaged" in cluster.log("node-1") and is_allowed(cluster), "the node signs again")

        assert "verdicts.replaced" in advice(cluster)
        assert cluster.stop("node-1") == 0
        cluster.start_node("node-1")
        until(lambda: recorded_roots(cluster) > is_running, "the root of the new log is accepted")
        assert "verdicts.replaced" in advice(cluster)
        (data / "verdicts.replaced").unlink()
        assert "verdicts.replaced" not in advice(cluster)
        cluster.verify()


def test_up_restarts_its_only_node_after_a_failed_sync(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    provision_cluster(directory, nodes=1, policy=reading_policy(tmp_path))
    cluster = Cluster(directory, load_genesis(directory / "genesis.json"))
    (tmp_path / "sitecustomize.py").write_text(FAILING_DISK)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    output = tmp_path / "output"
    with (
        output.open("w") as file,
        subprocess.Popen([*ACP, "up", "--dir", directory], env=environment, stdout=file, stderr=file) as up,
    ):
        try:
            until(lambda: "Next steps" in output.read_text(), "the cluster is ready")
            first = running_pid(cluster.node_dir("node-1"))
            (tmp_path / "fail").touch()
            cluster.acp("propose", "escalate", "agent-7", "--timeout", "2")
            until(lambda: "node-1 exited with code 10" in output.read_text(), "the node has exited")
            (tmp_path / "fail").unlink()
            until(lambda: is_allowed(cluster), "a call is allowed")
            assert running_pid(cluster.node_dir("node-1")) not in (None, first)
        finally:
            up.terminate()


def test_doctor_with_two_of_four_disks_gone_names_the_remedies_that_work(tmp_path: Path) -> None:
    with provisioned_cluster(tmp_path / "cluster", approving=True) as cluster:
        cluster.decide()
        lost = cluster.ids[:2]
        cluster.kill(*lost)
        for node in lost:
            (cluster.node_dir(node) / "data").rename(tmp_path / node)
            cluster.start_node(node)
        until(lambda: "Waiting does not help" in advice(cluster), "the doctor sees that no rejoin can be committed")
        assert "troubleshooting.md" in (text := advice(cluster))
        assert "automatically" not in text

        cluster.kill(*lost)
        for node in lost:
            (cluster.node_dir(node) / "data").rename(tmp_path / f"empty-{node}")
            (tmp_path / node).rename(cluster.node_dir(node) / "data")
        cluster.start()
        cluster.decide("agent-8")

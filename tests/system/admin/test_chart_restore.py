"""The chart's restore.sh, with real nodes and with plain directories in place of the pod's volumes."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.admin.chart import CHART
from tests.support.environment import require_programs
from tests.support.real_cluster import Cluster, provisioned_cluster, run_acp, until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.slow]

PASSPHRASE = "example backup passphrase"


class Pod:
    """The init container of `node-1`, which has a backup of the node from the time of its creation."""

    def __init__(self, cluster: Cluster, root: Path) -> None:
        require_programs("cat", "find", "mktemp", "mv", "rm", "sed", "sort", "tail")
        self.node_dir = cluster.node_dir("node-1")
        self.backups = root / "backups"
        script = (CHART / "files/restore.sh").read_text(encoding="utf-8")
        self._script = script.replace("/backups", str(self.backups)).replace("/dev/shm", str(root))
        passphrase = root / "passphrase"
        passphrase.touch(0o600)
        passphrase.write_text(PASSPHRASE)
        options = ("--node-dir", str(self.node_dir), "--keep", "7", "--passphrase-file", str(passphrase))
        assert run_acp("node", "backup", str(self.backups), *options).code == 0
        [self.first_backup] = self.backups.glob("*.backup")

    def lose_volume(self) -> None:
        """Leave only the key that the waiting join has generated."""
        shutil.rmtree(self.node_dir)
        (self.node_dir / "keys").mkdir(parents=True)
        (self.node_dir / "keys/signing.pem").write_text("another key")

    def run(self, *arguments: object, is_killed: bool = False) -> subprocess.CompletedProcess[str]:
        """Run the script. If `is_killed`, it dies as soon as `acp` has finished."""
        acp = f'acp() {{ {shlex.quote(sys.executable)} -m replication.cli "$@"{"; kill -KILL $$" * is_killed}; }}'
        command = ["sh", "-c", f"{acp}\n{self._script}", "restore.sh", *map(str, arguments)]
        environment = os.environ | {"ACP_NODE_DIR": str(self.node_dir)}
        return subprocess.run(command, input=PASSPHRASE, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("is_snapshot", [False, True], ids=["lost volume", "snapshot"])
def test_restore_of_only_voter_killed_and_repeated_keeps_one_history(tmp_path: Path, is_snapshot: bool) -> None:
    with provisioned_cluster(tmp_path / "cluster", nodes=1, approving=True) as cluster:
        gate = cluster.start_gate()
        pod = Pod(cluster, tmp_path)
        cluster.stop("node-1")
        snapshot = shutil.copytree(pod.node_dir, tmp_path / "snapshot")
        cluster.start_node("node-1")
        cluster.decide("stopped-later")
        until(lambda: gate.check("stopped-later").holds)
        cluster.kill("node-1")
        pod.lose_volume()
        if is_snapshot:
            shutil.rmtree(pod.node_dir)
            snapshot.rename(pod.node_dir)

        assert "--yes" in pod.run().stderr
        assert pod.run("--gate", cluster.directory / "gate", is_killed=True).returncode < 0
        assert len(list(pod.backups.glob("*.backup"))) == 2
        # Only the database of the killed run has the hold, so a run that started over would lose it.
        repeated = pod.run(pod.first_backup, "--yes")
        assert repeated.returncode == 0, repeated.stderr
        assert "acp propose release" in repeated.stderr
        assert pod.run("--finish").returncode == 0

        cluster.start_node("node-1")
        until(lambda: gate.check("other").holds)
        assert gate.check("stopped-later").status.value == "quarantined"
        cluster.decide("stopped-afterward")
        cluster.verify()


def test_restore_of_one_of_several_voters_needs_no_option(tmp_path: Path) -> None:
    with provisioned_cluster(tmp_path / "cluster", nodes=2) as cluster:
        pod = Pod(cluster, tmp_path)
        cluster.kill("node-1")
        key = (pod.node_dir / "keys/signing.pem").read_bytes()
        assert pod.run().returncode == 1, "only the only voter may continue a database"
        pod.lose_volume()
        assert [pod.run().returncode, pod.run("--finish").returncode] == [0, 0]
        assert (pod.node_dir / "keys/signing.pem").read_bytes() == key

"""Real nodes that start from a backup, or with an `epochs.json` that does not fit their audit log."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.admin.issuer import free_address
from tests.support.protocol.checkpoints import archive_all, transfer_state
from tests.support.protocol.ledger_builder import LedgerBuilder, grow, known_epochs, real_key
from tests.support.real_cluster import Cluster, run_acp, until

from acp_harness.faults.kinds.hosts import add_host
from replication._util.codec import encode
from replication.admin.hosts.backup_restore import restore
from replication.admin.hosts.backups import back_up
from replication.cli.common.main import ExitCode, main
from replication.node.setup.directory import NodeDirectory, add_revoked, read_revoked
from replication.node.storage.state_transfer import state_lines
from replication.node.storage.store import Store, Write
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.epochs import Add, UpdateRules, Voter
from replication.protocol.verify.genesis_file import EPOCHS_FILE

pytestmark = pytest.mark.cluster


@contextmanager
def ledger_of(cluster: Cluster, database: Path) -> Iterator[LedgerBuilder]:
    """Commit blocks to a database with the keys of a stopped cluster. A missing database is created."""
    keys = {name: real_key(name) for name in ("x1", "x2", "x3")}
    keys |= {path.parents[1].name: SigningKey.load(path) for path in cluster.directory.glob("*/keys/signing.pem")}
    if not database.exists():
        Store.create(database, cluster.genesis)
    with closing(Store.open(database, cluster.genesis)) as store:
        ledger = LedgerBuilder(genesis=cluster.genesis, keys=keys, store=store)
        ledger.now_ms = max(store.state.floor_ms, time.time_ns() // 10**6)
        yield ledger


def begin_epoch(ledger: LedgerBuilder) -> None:
    """End the epoch, so that a voter can start on the database without a record of what it has signed."""
    ledger.change(UpdateRules(replace(ledger.epoch.rules, evidence_retention_days=7)))
    ledger.store.write(Write(hard_state={"signed": encode(SafetyState(ledger.epoch.number))}))


def test_voter_restored_from_between_a_state_transfer_and_its_approval_rejoins(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(start=False, approving=True)
    *others, restored = (NodeDirectory(cluster.node_dir(node)) for node in cluster.ids)
    with ledger_of(cluster, tmp_path / "ledger.db") as ledger:
        ledger.decide("quarantine", "early", by="node-1")
        archive_all(ledger)
        transfer_state(restored, state_lines(ledger.store, ledger.store.chain.base.height))
        begin_epoch(ledger)
    for node_dir in others:
        shutil.copy(tmp_path / "ledger.db", node_dir.ledger)
    backup = tmp_path / "backup"
    assert back_up(restored.path, backup, None) < ledger.height
    shutil.rmtree(restored.data)

    recover = ["admin", "recover", str(backup), "--genesis", str(restored.genesis), "--output-dir", str(tmp_path / "r")]
    assert main(recover) == ExitCode.OPERATOR
    assert main(["node", "restore", str(backup), "--node-dir", str(restored.path)]) == ExitCode.OK
    cluster.start()
    with cluster.client() as client:
        until(lambda: client.voters().voters[3].incarnation, "node-4 has rejoined")
    cluster.stop("node-2")
    cluster.decide("late", node="node-4")


def test_start_with_a_forked_or_foreign_epochs_file_fails_and_loses_nothing(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, other = (make_cluster(name, nodes=1, start=False) for name in ("own", "other"))
    node_dir = NodeDirectory(cluster.node_dir("node-1"))
    with ledger_of(cluster, node_dir.ledger) as ledger:
        ledger.decide("quarantine", "early", by="node-1")
        grow(ledger).block()
    before = node_dir.ledger.read_bytes()
    for source, code in (cluster, "DATABASE_CORRUPT"), (other, "another cluster"):
        with ledger_of(source, tmp_path / f"{code}.db") as fork:
            text = known_epochs(grow(fork)).text
        (node_dir.path / EPOCHS_FILE).write_bytes(text)
        result = run_acp("node", "run", "--node-dir", str(node_dir.path))
        assert result.code, result
        assert code in result.err
        assert EPOCHS_FILE in result.err
        assert ((node_dir.path / EPOCHS_FILE).read_bytes(), node_dir.ledger.read_bytes()) == (text, before)


def revoke(cluster: Cluster, name: str, *nodes: str) -> None:
    for node in nodes:
        add_revoked(NodeDirectory(cluster.node_dir(node)), f"name:{name}")


@pytest.mark.slow
def test_restored_node_adopts_the_revocations_of_its_peers_before_it_serves_clients(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(start=False)
    node_dir = NodeDirectory(cluster.node_dir("node-4"))
    clients = {name: cluster.issue(Role.VIEWER, name) for name in ("honest", "thief", "framed", "hidden", "late")}
    back_up(node_dir.path, tmp_path / "backup", "a long passphrase")
    revoke(cluster, "thief", *cluster.ids)
    revoke(cluster, "framed", "node-1")
    revoke(cluster, "hidden", "node-2", "node-3")
    shutil.rmtree(node_dir.path)
    restore(tmp_path / "backup", node_dir.path, lambda: "a long passphrase")

    def wait_for(*revoked: str, **expected: str) -> None:
        """Wait for node-4's answers to clients. It must not serve a revoked client at any time."""

        def has_answered() -> bool:
            assert all(cluster.health(clients[name], "node-4") != "OK" for name in revoked)
            return all(cluster.health(clients[name], "node-4") == code for name, code in expected.items())

        until(has_answered, str(expected))

    for node in "node-4", "node-1":
        cluster.start_node(node)
    until(lambda: "connected to peer node-1" in cluster.log("node-4"), "node-4 runs")
    wait_for("honest", "thief")
    cluster.start_node("node-2")
    wait_for("thief", "hidden", honest="OK", thief="UNAUTHENTICATED", framed="UNAVAILABLE")
    cluster.start_node("node-3")
    wait_for("thief", "hidden", framed="OK", hidden="UNAUTHENTICATED")
    assert read_revoked(node_dir.revoked) == {"name:thief", "name:hidden"}

    # A node that was only switched off, or comes from a disk snapshot, also learns what it has missed.
    cluster.wait_until_ready()
    cluster.stop("node-4")
    revoke(cluster, "late", "node-1", "node-2")
    until(lambda: all(cluster.health(clients["late"], node) != "OK" for node in ("node-1", "node-2")), "the reload")
    cluster.start_node("node-4")
    wait_for(honest="OK", late="UNAUTHENTICATED")

    # So does a node that keeps running.
    revoke(cluster, "framed", "node-2")
    wait_for(honest="OK", framed="UNAUTHENTICATED")


@pytest.mark.slow
def test_first_key_cannot_stop_a_node_whose_backup_is_from_before_the_growth(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(nodes=1, start=False)
    voters = []
    for name in "node-2", "node-3", "node-4":
        address = free_address()
        request = add_host(cluster.directory, cluster.node_dir(name), Role.NODE, name, address=address)
        voters.append(Voter(name, request.public_key, request.possession, address=address))
    restored = NodeDirectory(cluster.node_dir("node-2"))
    with ledger_of(cluster, tmp_path / "ledger.db") as ledger:
        for _ in range(3):
            ledger.block()
        for voter in voters:
            (restored.path / EPOCHS_FILE).write_bytes(known_epochs(ledger).text)
            ledger.change(Add(voter))
            ledger.block(ledger.rejoin(voter.id))
        begin_epoch(ledger)
    with ledger_of(cluster, NodeDirectory(cluster.node_dir("node-1")).ledger) as fork:
        fork.decide("terminate", "payroll", by="node-1")
    back_up(restored.path, tmp_path / "backup", "a long passphrase", with_audit_log=False)
    shutil.rmtree(restored.path)
    restore(tmp_path / "backup", restored.path, lambda: "a long passphrase")

    for node in "node-1", "node-2":
        cluster.start_node(node)
    until(lambda: "peer node-1 at" in cluster.log("node-2"), "node-2 has reached the first voter")
    for node in "node-3", "node-4":
        shutil.copy(tmp_path / "ledger.db", NodeDirectory(cluster.node_dir(node)).ledger)
        cluster.start_node(node)
    until(lambda: f"epoch {ledger.epoch.number} has the voters" in cluster.log("node-2"), "node-2 has caught up")
    cluster.stop("node-2")
    with closing(Store.open(restored.ledger, cluster.genesis)) as store:
        assert store.state.height == ledger.height

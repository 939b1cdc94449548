"""Backup and restore of a running node. A restored node signs nothing until it has rejoined the cluster."""

from __future__ import annotations

import dataclasses
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.real_cluster import Cluster, until

from replication._util.codec import decode, encode
from replication._util.files import write_private
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.errors import BackupError
from replication.admin.hosts.backup_restore import restore
from replication.admin.hosts.backups import back_up
from replication.errors import OperatorError
from replication.node.errors import NodeDirectoryInUseError
from replication.node.setup.config import read_config, write_config
from replication.node.setup.directory import NodeDirectory
from replication.protocol.schema.signatures import QuorumCertificate

pytestmark = pytest.mark.cluster


def with_forged_signature(blocks: bytes) -> bytes:
    """Return the blocks of a backup with one invalid signature in the first quorum certificate."""
    first, certificate, rest = blocks.split(b"\n", 2)
    proof = decode(certificate, QuorumCertificate)
    forged = replace(proof, signatures={**proof.signatures, next(iter(proof.signatures)): bytes(64)})
    return b"\n".join((first, encode(forged), rest))


def assert_corrupt_backups_are_rejected(backup: Path, node_dir: Path) -> None:
    """Assert that restoring any corrupt copy of a backup fails and leaves the node directory unchanged.

    The node directory must not contain a database.
    """
    raw = backup.read_bytes()
    head, sealed, blocks = raw.split(b"\n", 2)
    higher = json.dumps({**json.loads(head), "height": json.loads(head)["height"] + 1}).encode()
    middle = len(blocks) // 2
    flipped = blocks[:middle] + bytes([blocks[middle] ^ 1]) + blocks[middle + 1 :]
    before = {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()}
    for number, content in enumerate(
        (
            *(b"", b"{}\n", raw[:-1], raw + b"x"),
            b"\n".join((higher, sealed, blocks)),
            b"\n".join((head, sealed, flipped)),
            b"\n".join((head, sealed, with_forged_signature(blocks))),
        )
    ):
        damaged = backup.with_name(f"damaged-{number}")
        damaged.write_bytes(content)
        with pytest.raises(OperatorError):
            restore(damaged, node_dir, unexpected_prompt)
        assert {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()} == before


def unexpected_prompt() -> str:
    raise AssertionError("the restore must not prompt for a passphrase")


def test_node_restored_from_backup_rejoins_cluster(approving_cluster: Cluster, tmp_path: Path) -> None:
    cluster = approving_cluster
    cluster.decide("agent-1")
    cluster.settle()
    node_dir = cluster.node_dir("node-4")
    backup = tmp_path / "backup"
    write_private(tmp_path / "passphrase", b"a long passphrase\n")
    passphrase = ("--passphrase-file", str(tmp_path / "passphrase"))
    result = cluster.acp("node", "backup", str(backup), "--node-dir", str(node_dir), *passphrase)
    assert result.code == 0, result.err
    assert backup.stat().st_mode & 0o077 == 0
    with pytest.raises(BackupError, match="exists"):
        back_up(node_dir, backup, None)
    cluster.decide("agent-2")  # The restored node must not contradict what it signed after the backup.
    with pytest.raises(NodeDirectoryInUseError):
        restore(backup, node_dir, unexpected_prompt)
    cluster.kill("node-4")
    with pytest.raises(BackupError, match="already has a database"):
        restore(backup, node_dir, unexpected_prompt)
    shutil.rmtree(node_dir / "data")
    assert_corrupt_backups_are_rejected(backup, node_dir)
    shutil.rmtree(node_dir)
    result = cluster.acp("node", "restore", str(backup), "--node-dir", str(node_dir), *passphrase, "--json")
    assert result.code == 0, result.err
    assert result.json["includes_keys"]
    cluster.start_node("node-4")
    with cluster.client() as client:
        until(lambda: client.voters().voters[3].incarnation, "node-4 has rejoined")
    cluster.decide("agent-3")
    cluster.verify()


def test_node_restored_without_audit_log_rejoins_at_new_address(approving_cluster: Cluster) -> None:
    """The keys and configuration suffice: the other nodes supply the audit log and approve the new address."""
    cluster = approving_cluster
    node_dir = cluster.node_dir("node-3")
    backup = cluster.directory / "backup"
    back_up(node_dir, backup, "a long passphrase", with_audit_log=False)
    cluster.decide("agent-4")
    cluster.kill("node-3")
    shutil.rmtree(node_dir)
    restored = restore(backup, node_dir, lambda: "a long passphrase")
    [port] = pick_free_ports(1)
    config = NodeDirectory(node_dir).config
    assert restored.address == read_config(config).listen
    write_config(config, dataclasses.replace(read_config(config), listen=f"127.0.0.1:{port}"))
    cluster.start_node("node-3")
    result = cluster.acp("admin", "voters", "replace", "node-3", "--address", f"127.0.0.1:{port}")
    assert result.code == 0, result.err
    until(lambda: not cluster.settle().signing_disabled_reason, "node-3 signs again")
    cluster.decide("agent-5")
    assert len(cluster.settle().answered) == 4


def test_doctor_warns_while_the_only_voters_newest_backup_is_from_an_earlier_epoch(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(nodes=1)

    def is_reported_after(name: str, passphrase: str | None = "a long passphrase", **options: bool) -> bool:
        back_up(cluster.node_dir("node-1"), cluster.directory / name, passphrase, **options)
        return any(finding["kind"] == "backup" for finding in cluster.acp("doctor", "--json").json)

    assert not is_reported_after("first")
    cluster.approve_command("repair-clock")
    assert is_reported_after("without keys", None)
    assert is_reported_after("without blocks", with_audit_log=False)
    assert not is_reported_after("complete")


def test_doctor_tells_the_only_voter_without_its_data_to_restore(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=1)
    cluster.kill("node-1")
    shutil.rmtree(cluster.node_dir("node-1") / "data")
    cluster.start_node("node-1")
    until(lambda: "acp node restore" in cluster.acp("doctor", "--json").out, "the doctor names the restore")

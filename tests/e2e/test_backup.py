"""A backup of a running node becomes a node again, which signs nothing until the others let it back in."""

from __future__ import annotations

import dataclasses
import json
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.real_cluster import Cluster, until

from replication._util.codec import decode, encode
from replication._util.files import write_private
from replication.admin.addresses import pick_free_ports
from replication.admin.backups import BackupError, back_up, restore
from replication.errors import OperatorError
from replication.node.config import read_config, write_config
from replication.node.directory import NodeDirectory
from replication.schema.records import QuorumCertificate

pytestmark = pytest.mark.cluster


def with_forged_signature(blocks: bytes) -> bytes:
    """The blocks of a backup with one signature under the first one replaced, and everything else right."""
    first, certificate, rest = blocks.split(b"\n", 2)
    proof = decode(certificate, QuorumCertificate)
    forged = replace(proof, signatures={**proof.signatures, next(iter(proof.signatures)): bytes(64)})
    return b"\n".join((first, encode(forged), rest))


def refuse_damaged(backup: Path, node_dir: Path) -> None:
    """Every edit of a record is found, and leaves nothing behind. The node_dir has lost its record."""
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
            restore(damaged, node_dir, never)
        assert {file: file.read_bytes() for file in node_dir.rglob("*") if file.is_file()} == before


def never() -> str:
    raise AssertionError("nobody is to be asked for a passphrase")


def test_a_backup_becomes_a_node_that_is_let_back_in(approving_cluster: Cluster, tmp_path: Path) -> None:
    cluster = approving_cluster
    cluster.decide("agent-1")
    cluster.settle()
    node_dir = cluster.node_dir("node-4")
    backup = tmp_path / "backup"
    write_private(tmp_path / "passphrase", b"a long passphrase\n")
    passphrase = ("--passphrase-file", str(tmp_path / "passphrase"))
    answer = cluster.acp("node", "backup", str(backup), "--node-dir", str(node_dir), *passphrase)
    assert answer.code == 0, answer.err
    assert backup.stat().st_mode & 0o077 == 0
    with pytest.raises(BackupError, match="exists"):
        back_up(node_dir, backup, None)
    cluster.decide("agent-2")  # signed after the backup: the restored node must not contradict it
    with pytest.raises(BackupError, match="has a record"):
        restore(backup, node_dir, never)
    cluster.kill("node-4")
    shutil.rmtree(node_dir / "data")
    refuse_damaged(backup, node_dir)
    shutil.rmtree(node_dir)
    answer = cluster.acp("node", "restore", str(backup), "--node-dir", str(node_dir), *passphrase, "--json")
    assert answer.code == 0, answer.err
    assert answer.json["is_whole"]
    cluster.start_one("node-4")
    with cluster.client() as client:
        until(lambda: client.voters().voters[3].incarnation, "it is let back in")
    cluster.decide("agent-3")
    cluster.verify()


def test_a_lost_host_comes_back_elsewhere_without_its_record(approving_cluster: Cluster) -> None:
    """Its keys and settings are enough: the others have the record, and vote on where it is now."""
    cluster = approving_cluster
    node_dir = cluster.node_dir("node-3")
    backup = cluster.directory / "backup"
    back_up(node_dir, backup, "a long passphrase", with_record=False)
    cluster.decide("agent-4")
    cluster.kill("node-3")
    shutil.rmtree(node_dir)
    done = restore(backup, node_dir, lambda: "a long passphrase")
    [port] = pick_free_ports(1)
    config = NodeDirectory(node_dir).config
    assert done.address == read_config(config).listen
    write_config(config, dataclasses.replace(read_config(config), listen=f"127.0.0.1:{port}"))
    cluster.start_one("node-3")
    answer = cluster.acp("voters", "replace", "node-3", "--address", f"127.0.0.1:{port}")
    assert answer.code == 0, answer.err
    until(lambda: not cluster.settle().signing_disabled_reason, "it signs again")
    cluster.decide("agent-5")
    assert len(cluster.settle().answered) == 4

"""The first voter returns from an outdated copy, while other hosts still know what it had signed."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.admin.issuer import SECONDS, IssuedCluster, wait_for

from replication import Gate
from replication._util.codec import encode
from replication._util.files import write_private
from replication.admin.hosts import only_voter
from replication.api.client import AsyncClient, Client, ClientConfig
from replication.api.messages.audit import GetStatusListFileRequest
from replication.cli.common.main import main
from replication.node.setup.directory import NodeDirectory
from replication.protocol.verify.genesis_file import known_epochs, load_genesis
from replication.protocol.verify.status_list import HEAD_FILE, read_head
from replication.ui.notify.watch import EXAMINATIONS, OUTAGE, Watch

pytestmark = pytest.mark.cluster

DAMAGED = 9


class CopiedVoter(IssuedCluster):
    """One voter and a sidecar, with an early backup, an early snapshot and an early copy of the status list."""

    def begin(self) -> None:
        root = self.root
        self.node = root / "node-1"
        self.first = "--node-dir", self.node
        self.secret = "--passphrase-file", root / "passphrase"
        write_private(root / "passphrase", b"a made-up passphrase")
        self.create("--voter=node-1")
        self.start_issuer()
        self.found(["node-1"])
        shutil.copytree(self.node, root / "snapshot")
        self.start_node("node-1")
        self.client("enforcer", "sidecar", ["agent-7"])
        self.start_sidecar()
        self.client("viewer", "reader")
        self.wait_for_status("active")
        self.run("node", "backup", root / "old.backup", *self.first, *self.secret)
        shutil.copytree(root / "sidecar/gate", root / "old-gate")

    def start_sidecar(self) -> None:
        self.start("sidecar", "sidecar", "--dir", self.root / "sidecar")

    def wait_for_status(self, status: str) -> None:
        wait_for(lambda: Gate.from_directory(self.root / "sidecar").check("agent-7").status == status, status)

    def quarantine(self, *voters: str) -> None:
        self.approve(self.json("propose", "quarantine", "agent-7", *self.first)["id"], *voters)
        self.wait_for_status("quarantined")

    def add(self, name: str) -> None:
        proposal = self.join("node", name)["proposal_id"]
        self.start_node(name)
        self.approve(proposal, "node-1")
        self.wait_until_ready(name)

    def lose(self) -> None:
        self.stop("node-1")
        shutil.rmtree(self.node)

    def boot_snapshot(self) -> None:
        self.lose()
        shutil.copytree(self.root / "snapshot", self.node)

    def restore(self, output: str, backup: str = "old.backup", gate: str = "old-gate") -> None:
        """Run the command in this process, whose clock a test can set."""
        self.stop("node-1")
        sources = self.root / backup, "--gate", self.root / gate, "--output", self.root / output
        assert main([str(word) for word in ("node", "restore", *sources, *self.first, *self.secret)]) == 0

    def assert_stops(self) -> None:
        assert self.start("node-1", "node", "run", *self.first).wait(SECONDS) == DAMAGED
        assert "runs from an outdated backup or snapshot" in self.log("node-1").splitlines()[-1]

    def refusal(self) -> str:
        """Return the reason why the first voter signs nothing."""
        with Client(ClientConfig.from_directory(self.root / "reader")) as client:
            return client.status().signing_disabled_reason


@pytest.fixture
def site(tmp_path: Path) -> Iterator[CopiedVoter]:
    with closing(CopiedVoter(tmp_path)) as cluster:
        cluster.begin()
        yield cluster


@pytest.mark.slow
def test_voter_from_before_the_growth_is_stopped_by_a_sidecar_or_a_peer_and_then_catches_up(site: CopiedVoter) -> None:
    site.add("node-2")
    site.quarantine("node-1", "node-2")
    site.stop("node-2")
    site.lose()
    site.restore("second.backup")
    site.assert_stops()
    site.stop("sidecar")
    assert site.start("node-1", "node", "run", *site.first).wait(SECONDS) == DAMAGED

    site.boot_snapshot()
    site.start_node("node-2")
    site.assert_stops()

    # Without a database, the voter lacks the same proofs, but signs nothing.
    shutil.rmtree(site.node / "data")
    site.stop("node-2")
    site.start_node("node-1")
    sockets = {"node-1": NodeDirectory(site.node).socket}  # Such a node serves no other client.
    config = replace(ClientConfig.from_directory(site.root / "reader"), sockets=sockets, prefer_sockets=True)
    proofs = tuple(map(encode, known_epochs(load_genesis(site.node / "genesis.json")).proofs))
    assert len(proofs) == 2

    async def show() -> None:
        async with AsyncClient(config) as client:
            await client.call(GetStatusListFileRequest(HEAD_FILE, epoch_proofs=proofs), node="node-1")

    asyncio.run(show())
    site.start_node("node-2")
    wait_for(lambda: "caught up on" in site.log("node-1"), "the lost blocks")


@pytest.mark.slow
def test_repeated_restore_with_a_clock_that_is_behind_is_stopped_and_the_first_continues(
    site: CopiedVoter, monkeypatch: pytest.MonkeyPatch
) -> None:
    early_ms = only_voter.host_time_ms()  # type: ignore[attr-defined]
    site.lose()
    site.restore("first.backup")
    site.start_node("node-1")
    site.quarantine("node-1")
    site.lose()
    with monkeypatch.context() as patch:
        patch.setattr(only_voter, "host_time_ms", lambda: early_ms)
        site.restore("second.backup")
    site.assert_stops()

    site.boot_snapshot()
    site.assert_stops()
    site.stop("sidecar")
    site.start_node("node-1")
    assert "epochs.json" in site.refusal()

    site.stop("node-1")
    shutil.rmtree(site.node / "data")
    site.restore("third.backup", "first.backup", "sidecar/gate")
    site.start_sidecar()
    site.start_node("node-1")
    site.approve(site.json("propose", "terminate", "agent-7", *site.first)["id"], "node-1")
    site.wait_for_status("terminated")


@pytest.mark.slow
def test_snapshot_that_lost_a_hold_signs_nothing_is_notified_and_needs_the_newest_list(
    site: CopiedVoter, capsys
) -> None:
    site.quarantine("node-1")
    config = ClientConfig.from_directory(site.root / "reader")
    watch = Watch(config)

    async def show_own_block_and_nonsense() -> None:
        async with AsyncClient(config) as client:
            commit = encode(read_head(await client.get_status_list_file(HEAD_FILE)).commit)
            for raw in commit, commit.replace(b'"height":', b'"height":9'), b"{":
                await client.call(GetStatusListFileRequest(HEAD_FILE, lost_commit=raw))
                await client.call(GetStatusListFileRequest(HEAD_FILE, epoch_proofs=(raw,)))
        await watch._examine(config)

    asyncio.run(show_own_block_and_nonsense())
    assert site.refusal() == ""
    site.boot_snapshot()
    site.start_node("node-1")
    wait_for(lambda: "rolled back" in site.refusal(), "the voter to stop signing")
    for _ in range(EXAMINATIONS["outage"]):
        asyncio.run(watch._examine(config))
    assert "rolled back" in watch.warnings[OUTAGE, "outage"].message
    site.stop("sidecar")
    site.start_node("node-1")
    assert "rolled back" in site.refusal()

    site.restore("first.backup")
    site.start_node("node-1")
    site.start_sidecar()
    wait_for(lambda: "the restore has lost decisions" in site.log("sidecar"), "the sidecar's refusal")
    assert "acp node restore" in Gate.from_directory(site.root / "sidecar").check("agent-7").reason
    capsys.readouterr()
    assert main(["doctor", "--dir", str(site.root / "sidecar"), "--json"]) != 0
    assert "has lost decisions" in capsys.readouterr().out
    site.restore("second.backup", "first.backup", "sidecar/gate")
    site.start_node("node-1")
    site.wait_for_status("quarantined")


@pytest.mark.slow
def test_doctor_that_saw_a_practice_restore_stops_nothing_and_a_stopped_voter_has_a_way_back(site: CopiedVoter) -> None:
    root = site.root
    for name in "sidecar", "node-1":
        site.stop(name)
    genuine = (root / "reader/epochs.json").read_bytes()
    shutil.move(site.node, root / "production")
    site.restore("practice.backup")
    site.start_node("node-1")
    assert main(["status", "--dir", str(root / "reader")]) == 0
    site.lose()
    shutil.move(root / "production", site.node)
    site.start_node("node-1")
    site.start_sidecar()
    assert main(["doctor", "--dir", str(root / "reader")]) != 0
    site.quarantine("node-1")

    for name in "sidecar", "node-1":
        site.stop(name)
    shutil.copy(root / "reader/epochs.json", root / "sidecar")
    site.start_sidecar()
    site.assert_stops()
    assert f"{site.node / 'epochs.json'} with a copy" in site.log("node-1").splitlines()[-1]
    site.stop("sidecar")
    for directory in site.node, root / "sidecar":
        (directory / "epochs.json").write_bytes(genuine)
    shutil.rmtree(root / "sidecar/gate")
    site.start_node("node-1")
    site.start_sidecar()
    site.approve(site.json("propose", "terminate", "agent-7", *site.first)["id"], "node-1")
    site.wait_for_status("terminated")


@pytest.mark.slow
def test_restored_voter_that_has_added_a_voter_of_its_own_is_stopped(site: CopiedVoter) -> None:
    site.add("node-2")
    site.quarantine("node-1", "node-2")
    for name in "sidecar", "node-2", "issuer":
        site.stop(name)
    site.lose()
    site.restore("second.backup")
    site.start_node("node-1")
    (site.issuer_dir / "epochs.json").unlink(missing_ok=True)
    site.start_issuer()
    site.add("node-3")
    site.start_sidecar()
    site.assert_stops()

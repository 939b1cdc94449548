"""`acp node restore` for a cluster's only voter, on real node directories whose blocks the tests commit."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import archive_all, transfer_state
from tests.support.protocol.ledger_builder import LedgerBuilder, known_epochs, real_key
from tests.support.protocol.status_lists import build_status_list_files, write_status_list

from replication._util import files as private_files
from replication._util.codec import decode, encode
from replication._util.files import write_private
from replication.admin.enrollment.provision import configure, provision_cluster
from replication.admin.hosts.backups import back_up
from replication.cli.common.main import ExitCode, main
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.enforcer.gate.gate import Gate
from replication.enforcer.gate.lost_holds import returned_approvers
from replication.enforcer.gate.sources import StatusListSource
from replication.enforcer.gate.sync import Progress, StatusListSync
from replication.errors import NotFoundError, VerificationError
from replication.node.setup.directory import NodeDirectory, open_node_dir
from replication.node.storage.state_transfer import state_lines
from replication.node.storage.store import Store
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.approvers import RemoveApprover
from replication.protocol.schema.epochs import Add, AddExecutor, Remove, RepairClock, UpdateRules
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import Approver, EnrolledDevice, Hold
from replication.protocol.verify.genesis_file import EPOCHS_FILE
from replication.verify import EpochChain, load_genesis, verify_export

PASSPHRASE = "correct horse battery"
VOTER = "node-1"
REVIEW = "restrict *"


class Site:
    """A cluster of one voter, with a backup and a snapshot that have the quarantine of `early`."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.root = root
        self.capsys = capsys
        self.requests = count(1)
        provision_cluster(root / "cluster", nodes=1)
        self.node_dir = NodeDirectory(root / "cluster" / VOTER)
        self.genesis = load_genesis(self.node_dir.genesis)
        self.keys = {VOTER: SigningKey.load(self.node_dir.signing_key), "x1": real_key("x1")}
        self.backup = root / "backups" / "node-1.backup"
        self.backup.parent.mkdir()
        self.gate = root / "gate"
        write_private(root / "passphrase", PASSPHRASE.encode())
        with self.running() as ledger:
            ledger.decide("quarantine", "early", by=VOTER)
        self.copy()

    def copy(self) -> None:
        self.backup.unlink(missing_ok=True)
        back_up(self.node_dir.path, self.backup, PASSPHRASE)
        shutil.copytree(self.node_dir.path, self.root / "snapshot", dirs_exist_ok=True)

    @contextmanager
    def running(self, *, is_followed: bool = True) -> Iterator[LedgerBuilder]:
        """Commit blocks to the node's database, and afterward let the gate download its status list."""
        with closing(Store.open(self.node_dir.ledger, self.genesis)) as store:
            ledger = LedgerBuilder(genesis=self.genesis, keys=self.keys, store=store)
            ledger.now_ms = max(store.state.floor_ms, time.time_ns() // 10**6)
            ledger._requests = self.requests
            yield ledger
            if is_followed:
                write_status_list(build_status_list_files(ledger), self.gate)

    def lose(self, what: str = "host") -> None:
        shutil.rmtree(self.node_dir.data if what == "data" else self.node_dir.path)
        if what == "snapshot":
            shutil.copytree(self.root / "snapshot", self.node_dir.path)

    def restore(self, *words: object) -> tuple[int, Any]:
        """Run the command, and return its exit code and its JSON output."""
        options = ("--node-dir", self.node_dir.path, "--passphrase-file", self.root / "passphrase", "--json")
        self.capsys.readouterr()
        code = main([str(word) for word in ("node", "restore", *words, *options)])
        return code, json.loads(self.capsys.readouterr().out or "null")

    def holds(self) -> list[str]:
        """Check that the voter may sign and that an independent verifier accepts its log, and return the holds."""
        with self.running(is_followed=False) as ledger:
            verify_export(ledger.export(), self.genesis)
            state = ledger.store.state
            signed = decode(ledger.store.hard_state.get("signed"), SafetyState)
            assert signed == SafetyState(state.epoch.number, state.incarnations.get(VOTER, ""))
            holds = sorted(
                (item for item in state.status_list.items() if isinstance(item, Hold)), key=lambda h: h.number
            )
            return [f"{hold.action} {hold.target}" for hold in holds]

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file() and path.name != "lock"}


@pytest.fixture
def site(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(private_files, "_derive_key", lambda text, salt: sha256(salt + text.encode()).digest())
    monkeypatch.chdir(tmp_path)
    return Site(tmp_path, capsys)


@pytest.mark.parametrize(
    ("loss", "has_backup"), [("host", True), ("data", True), ("snapshot", True), ("snapshot", False)]
)
def test_restore_keeps_every_hold_and_its_release_ends_only_the_review(site: Site, loss: str, has_backup: bool) -> None:
    with site.running() as ledger:
        ledger.decide("restrict", "*", by=VOTER)
    site.copy()
    with site.running() as ledger:
        ledger.decide("terminate", "late", by=VOTER)
        lost_epoch = ledger.epoch.number
    site.lose(loss)
    code, result = site.restore(*[site.backup] * has_backup, "--gate", site.gate)
    assert (code, result["cluster_id"]) == (ExitCode.OK, site.genesis.cluster)
    assert site.holds() == ["quarantine early", "restrict *", REVIEW, "restrict *", "terminate late"]
    with site.running() as ledger:
        assert ledger.epoch.repaired > lost_epoch
        ledger.decide("release", "*", by=VOTER, seen=result["seen"])
    assert site.holds() == ["quarantine early", "restrict *", "terminate late"]

    site.lose()
    assert site.restore(site.backup, "--gate", site.gate)[0] == ExitCode.OPERATOR
    assert site.restore(result["backup"], "--gate", site.gate, "--output", "third.backup")[0] == ExitCode.OK


def test_restore_of_a_state_without_its_approval_is_refused(site: Site) -> None:
    with site.running(is_followed=False) as ledger:
        archive_all(ledger)
        state = list(state_lines(ledger.store, ledger.store.chain.base.height))
    transfer_state(site.node_dir, state)
    site.copy()
    site.lose()
    before = site.files()
    assert site.restore(site.backup, "--yes")[0] == ExitCode.OPERATOR
    assert site.files() == before


@pytest.mark.parametrize("fork_length", [0, 5])
def test_restore_after_running_from_a_snapshot_keeps_the_holds_of_both_histories(site: Site, fork_length: int) -> None:
    with site.running() as ledger:
        for agent in "lost-1", "lost-2":
            ledger.decide("quarantine", agent, by=VOTER)
    back_up(site.node_dir.path, newer := site.root / "newer.backup", PASSPHRASE)
    site.lose("snapshot")
    with site.running(is_followed=False) as ledger:
        ledger.decide("quarantine", "forked", by=VOTER)
        for _ in range(fork_length):
            ledger.block()
    assert site.restore(newer, "--yes")[0] == ExitCode.OK
    assert {*site.holds()} == {REVIEW, *(f"quarantine {name}" for name in ("early", "lost-1", "lost-2", "forked"))}
    assert (site.node_dir.data / "ledger.replaced").exists() == (fork_length == 0)


def test_restore_keeps_a_lost_hold_whose_proposal_the_snapshot_has_rejected(site: Site) -> None:
    with site.running() as ledger:
        ledger.block(ledger.batch(proposal := ledger.proposal("quarantine", "late", by=VOTER)))
    site.copy()
    with site.running() as ledger:
        ledger.block(*ledger.votes(proposal, approve=VOTER))
    site.lose("snapshot")
    with site.running(is_followed=False) as ledger:
        ledger.block(*ledger.votes(proposal, reject=VOTER))
    assert site.restore("--gate", site.gate)[0] == ExitCode.OK
    assert site.holds() == ["quarantine early", REVIEW, "quarantine late"]


def test_restore_with_an_outdated_gate_brings_no_released_hold_back(site: Site) -> None:
    with site.running(is_followed=False) as ledger:
        ledger.decide("release", "early", by=VOTER)
    assert site.restore("--gate", site.gate)[0] == ExitCode.OK
    assert site.holds() == [REVIEW]


def test_restore_of_a_hold_that_needs_approvers_keeps_the_voting_rules(site: Site) -> None:
    with site.running() as ledger:
        ledger.decide("terminate", "late", by=VOTER)
    site.lose("snapshot")
    needs_team = dict.fromkeys(("terminate", "restrict"), ActionRules(requires={"team": 1}))
    approval = ApprovalRules(reason_required=True, groups={"team": frozenset({"@anna"})}, actions=needs_team)
    with site.running(is_followed=False) as ledger:
        rules = replace(ledger.epoch.rules, approval=approval)
        ledger.decide("governance", "", by=VOTER, evidence=UpdateRules(rules))
    assert site.restore("--gate", site.gate)[0] == ExitCode.OK
    assert site.holds() == ["quarantine early", REVIEW, "terminate late"]
    with site.running() as ledger:
        assert ledger.epoch.rules == rules


def test_release_of_the_review_keeps_an_operators_own_review_of_every_call(site: Site) -> None:
    with site.running() as ledger:
        ledger.decide("restrict", "*", by=VOTER, restriction=Restriction(review=("*",)))
    for output in "first.backup", "second.backup":
        code, result = site.restore("--gate", site.gate, "--output", output)
        assert (code, len(result["holds"])) == (ExitCode.OK, 1)
    with site.running() as ledger:
        ledger.decide("release", "*", by=VOTER, seen=result["seen"])
    assert site.holds() == ["quarantine early", "restrict *"]


@pytest.mark.parametrize(("number", "is_quarantined"), [(40, False), (120, True)])
def test_restore_of_many_restrictions_on_one_agent_loosens_none(site: Site, number: int, is_quarantined: bool) -> None:
    with site.running() as ledger:
        for index in range(number):
            client = {"requested_by": f"client-{index}", "reserve": index % 8 == 0}
            ledger.decide("restrict", "busy", by=VOTER, restriction=Restriction(deny=(f"tool{index}",)), **client)
        assert len(ledger.store.state.holds_on("busy")) == number
    site.lose()
    assert site.restore(site.backup, "--gate", site.gate)[0] == ExitCode.OK
    holds = site.holds()
    assert ("quarantine busy" in holds, holds.count("restrict busy") < number) == (is_quarantined, is_quarantined)


def test_restore_removes_the_approvers_who_lost_a_device_in_the_lost_blocks(site: Site) -> None:
    def enroll(ledger: LedgerBuilder, name: str, label: str = "phone") -> None:
        ledger.decide("governance", name, by=VOTER, evidence=Phone(site.genesis.cluster, name, label=label).enrollment)

    def restore(*words: object) -> set[str]:
        assert site.restore(*words, "--gate", site.gate, "--gate", site.root / "early-gate")[0] == ExitCode.OK
        with site.running(is_followed=False) as ledger:
            return set(ledger.store.state.approvers)

    with site.running():
        pass
    shutil.copytree(site.gate, site.root / "early-gate")
    with site.running() as ledger:
        for name in "anna", "bob", "carl":
            enroll(ledger, name)
    site.copy()
    with site.running() as ledger:
        ledger.decide("governance", "anna", by=VOTER, evidence=RemoveApprover("anna"))
        enroll(ledger, "bob", "laptop")
    site.lose()
    assert restore(site.backup) == {"carl"}
    with site.running(is_followed=False) as ledger:
        enroll(ledger, "anna")
    assert restore("--output", "second.backup") == {"anna", "carl"}


class FixedSource(StatusListSource):
    def __init__(self, files: dict[str, bytes]) -> None:
        self.files = files

    async def get(self, name: str) -> bytes:
        if name not in self.files:
            raise NotFoundError(name)
        return self.files[name]


def follow(site: Site, origin: str = "mirror") -> str:
    """Start a sidecar on the gate directory, let it fetch the voter's status list, and return its error, if any."""
    with site.running(is_followed=False) as ledger:
        source = FixedSource(build_status_list_files(ledger))
        source.voter = "" if origin == "mirror" else VOTER
        for height in range(1, ledger.height + 1) if origin == "node" else ():
            source.files[f"commit-{height}.json"] = encode(ledger.store.chain.block(height)[1])
        (home := site.root / "sidecar").mkdir(exist_ok=True)
        (home / EPOCHS_FILE).write_bytes(known_epochs(ledger).text)  # Its client learns them too.
    sync = StatusListSync(replace(site.genesis, homes=(str(home),)), site.gate)
    asyncio.run(sync.restore())
    try:
        asyncio.run(sync.pull(Progress(source)))
    except VerificationError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("remedy", ["restore", "propose"])
def test_host_keeps_a_hold_that_a_restore_with_an_outdated_gate_has_lost(site: Site, remedy: str) -> None:
    with site.running():
        pass
    shutil.copytree(site.gate, outdated := site.root / "outdated")
    with site.running() as ledger:
        ledger.decide("quarantine", "late", by=VOTER)
    site.lose()
    _, result = site.restore(site.backup, "--gate", outdated)
    assert follow(site).endswith("quarantine 'late'")
    with site.running(is_followed=False) as ledger:
        ledger.decide("release", "*", by=VOTER, seen=result["seen"])
    assert follow(site).endswith("quarantine 'late'")
    if remedy == "restore":
        assert site.restore("--gate", site.gate)[0] == ExitCode.OK
    else:
        with site.running(is_followed=False) as ledger:
            ledger.decide("quarantine", "late", by=VOTER)
    assert follow(site) == ""
    assert Gate(site.genesis, site.gate).check("late").status == "quarantined"


ORIGINS = "mirror", "node", "node that has archived its blocks"


@pytest.mark.parametrize("origin", ORIGINS)
@pytest.mark.parametrize("has_overtaken", [False, True])
def test_host_that_was_away_until_the_review_ended_keeps_a_lost_hold(
    site: Site, origin: str, has_overtaken: bool
) -> None:
    with site.running() as ledger:
        ledger.decide("quarantine", "late", by=VOTER)
    site.lose("snapshot")
    with site.running(is_followed=False) as ledger:
        for agent in "ab" * has_overtaken:
            ledger.decide("quarantine", agent, by=VOTER)
    _, result = site.restore("--yes")
    with site.running(is_followed=False) as ledger:
        ledger.decide("release", "*", by=VOTER, seen=result["seen"])
    assert follow(site, origin).endswith(": quarantine 'late'")
    assert "rolled back" in Gate(site.genesis, site.gate).check("late").reason


@pytest.mark.parametrize(("origin", "is_restore"), [("node", True), *((origin, False) for origin in ORIGINS)])
def test_host_that_has_missed_a_release_follows_a_repair_that_lost_no_block(
    site: Site, origin: str, is_restore: bool
) -> None:
    with site.running(is_followed=False) as ledger:
        ledger.decide("release", "early", by=VOTER)
        ledger.decide("governance", "anna", by=VOTER, evidence=Phone(site.genesis.cluster, "anna").enrollment)
        if not is_restore:
            ledger.decide("governance", "", by=VOTER, evidence=RepairClock())
            ledger.block()
    if is_restore:
        assert site.restore("--yes")[0] == ExitCode.OK
    assert follow(site, origin) == ""


def test_host_that_has_missed_a_release_after_a_loss_names_the_way_out(site: Site) -> None:
    with site.running() as ledger:
        ledger.decide("quarantine", "late", by=VOTER)
    site.lose()
    site.restore(site.backup, "--gate", site.gate)
    with site.running(is_followed=False) as ledger:
        ledger.decide("release", "early", by=VOTER)
    assert f"delete {site.gate / 'head.json'}" in follow(site, "node")
    assert "head.json" in Gate(site.genesis, site.gate).check("early").reason
    (site.gate / "head.json").unlink()
    assert follow(site, "node") == ""
    gate = Gate(site.genesis, site.gate)
    assert (gate.check("early").status, gate.check("late").status) == ("restricted", "quarantined")


@pytest.mark.parametrize("needs_approvers", [False, True])
def test_host_tells_an_operators_lost_review_from_that_of_a_restore(site: Site, needs_approvers: bool) -> None:
    if needs_approvers:
        actions = {"terminate": ActionRules(requires={"team": 1})}
        approval = ApprovalRules(groups={"team": frozenset({"@anna"})}, actions=actions)
        with site.running() as ledger:
            ledger.decide(
                "governance", "", by=VOTER, evidence=UpdateRules(replace(ledger.epoch.rules, approval=approval))
            )
    site.restore("--yes", "--output", "first.backup")
    site.copy()
    with site.running() as ledger:
        ledger.decide("restrict", "*", by=VOTER, restriction=Restriction(review=("*",)))
    site.lose()
    site.restore(site.backup, "--yes", "--output", "second.backup")
    assert follow(site, "node").endswith(": restrict '*'")
    _, result = site.restore("--gate", site.gate, "--output", "third.backup")
    with site.running(is_followed=False) as ledger:
        ledger.decide("release", "*", by=VOTER, seen=result["seen"])
    assert follow(site, "node") == ""
    assert site.holds() == ["quarantine early", "restrict *"]


@pytest.mark.parametrize("remedy", ["restore", "propose"])
def test_host_refuses_a_restore_that_brings_a_removed_approver_back(site: Site, remedy: str) -> None:
    with site.running() as ledger:
        ledger.decide("governance", "anna", by=VOTER, evidence=Phone(site.genesis.cluster, "anna").enrollment)
    site.copy()
    with site.running() as ledger:
        ledger.decide("governance", "anna", by=VOTER, evidence=RemoveApprover("anna"))
    site.lose()
    site.restore(site.backup, "--yes")
    assert follow(site).endswith(": removal of approver 'anna'")
    if remedy == "restore":
        assert site.restore("--gate", site.gate, "--output", "second.backup")[0] == ExitCode.OK
    else:
        with site.running(is_followed=False) as ledger:
            ledger.decide("governance", "anna", by=VOTER, evidence=RemoveApprover("anna"))
    with site.running(is_followed=False) as ledger:
        assert not ledger.store.state.approvers
        ledger.decide("governance", "bob", by=VOTER, evidence=Phone(site.genesis.cluster, "bob").enrollment)
    assert follow(site) == ""


def test_device_that_is_added_after_a_restore_neither_counts_as_returned_nor_hides_one() -> None:
    phone, laptop = (EnrolledDevice(real_key(label).public_key, label, ()) for label in ("phone", "laptop"))
    restored = [Approver("anna", (phone, laptop), 20, 1)]
    assert returned_approvers([Approver("anna", (phone,), 5, 0)], restored, 10) == set()
    assert returned_approvers([], restored, 10) == {"anna"}


def truncated(site: Site) -> list[object]:
    site.backup.write_bytes(site.backup.read_bytes()[:-20])
    return ["--gate", site.gate]


def foreign_gate(site: Site) -> list[object]:
    (other := site.root / "other").mkdir()
    with Site(other, site.capsys).running():
        return ["--gate", other / "gate"]


def foreign_backup(site: Site) -> list[object]:
    provision_cluster(site.root / "other", nodes=1)
    site.backup.unlink()
    back_up(site.root / "other" / VOTER, site.backup, PASSPHRASE)
    return ["--gate", site.gate]


def later_epoch_in_gate(site: Site) -> list[object]:
    with site.running() as ledger:
        ledger.decide("governance", "", by=VOTER, evidence=Add(ledger.voter("x1")))
    return ["--gate", site.gate]


def shrunk_to_one_voter(site: Site) -> list[object]:
    with site.running() as ledger:
        ledger.decide("governance", "", by=VOTER, evidence=Add(ledger.voter("x1")))
        ledger.block(ledger.rejoin("x1"))
    site.copy()
    with site.running() as ledger:
        ledger.decide("governance", "", by=VOTER, evidence=Remove("x1"))
    return ["--gate", site.gate]


def gate_of_the_first_key(site: Site) -> list[object]:
    """Grow to four voters and shrink again, and let the first key sign a status list of the time before."""
    site.keys |= {name: real_key(name) for name in ("x2", "x3")}
    with site.running() as ledger:
        for name in "x1", "x2", "x3":
            ledger.decide("governance", "", by=VOTER, evidence=Add(ledger.voter(name)))
            ledger.block(ledger.rejoin(name))
        for name in "x1", "x2", "x3":
            ledger.decide("governance", "", by=VOTER, evidence=Remove(name))
    site.copy()
    fork = LedgerBuilder(genesis=site.genesis, keys=site.keys)
    fork.decide("terminate", "payroll", by=VOTER)
    write_status_list(build_status_list_files(fork), site.root / "forged")
    return ["--gate", site.gate, "--gate", site.root / "forged"]


def later_epoch_in_node_dir(site: Site) -> list[object]:
    with site.running() as ledger:
        ledger.decide("governance", "", by=VOTER, evidence=AddExecutor(ledger.executor("x1")))
    (proofs,) = sorted(site.gate.glob("epochs-*"), key=lambda path: path.stat().st_size)[-1:]
    for directory in site.node_dir.path, site.root / "snapshot":
        (directory / EPOCHS_FILE).write_bytes(proofs.read_bytes())
    return ["--yes"]


@pytest.mark.parametrize(
    ("prepare", "losses", "code"),
    [
        (truncated, "host data snapshot", ExitCode.OPERATOR),
        (foreign_gate, "host data snapshot", ExitCode.OPERATOR),
        (foreign_backup, "host data snapshot", ExitCode.OPERATOR),
        (later_epoch_in_gate, "host data snapshot", ExitCode.OPERATOR),
        (shrunk_to_one_voter, "host data snapshot", ExitCode.OPERATOR),
        (gate_of_the_first_key, "host data snapshot", ExitCode.OPERATOR),
        (later_epoch_in_node_dir, "data snapshot", ExitCode.OPERATOR),
        (lambda site: ["--gate", site.root / "missing"], "host", ExitCode.OPERATOR),
        (lambda site: ["--yes", "--output", site.backup], "host", ExitCode.USAGE),
        (lambda _: [], "host snapshot", ExitCode.USAGE),
    ],
)
def test_restore_from_bad_sources_changes_nothing(
    site: Site, prepare: Callable[[Site], list[object]], losses: str, code: int
) -> None:
    options = prepare(site)
    for loss in losses.split():
        shutil.copytree(site.root / "snapshot", site.node_dir.path, dirs_exist_ok=True)
        site.lose(loss)
        before = site.files()
        assert site.restore(site.backup, *options)[0] == code
        assert site.files() == before


def test_restore_of_a_later_voter_refuses_a_log_that_the_first_key_signed_alone(site: Site) -> None:
    site.keys |= {name: real_key(name) for name in ("x2", "x3")}
    with site.running() as ledger:
        ledger.block()
        for name in "x1", "x2", "x3":
            ledger.decide("governance", "", by=VOTER, evidence=Add(ledger.voter(name)))
            ledger.block(ledger.rejoin(name))
        (site.node_dir.path / EPOCHS_FILE).write_bytes(known_epochs(ledger).text)
    back_up(site.node_dir.path, genuine := site.root / "genuine.backup", None)
    configure(site.node_dir.path, id="x1")
    site.lose("data")
    assert main(["node", "restore", str(site.backup), "--node-dir", str(site.node_dir.path)]) == ExitCode.OPERATOR
    assert main(["node", "restore", str(genuine), "--node-dir", str(site.node_dir.path)]) == ExitCode.OK


def test_restore_of_a_later_voter_that_knows_only_the_first_needs_the_later_epochs(site: Site) -> None:
    configure(site.node_dir.path, id="x1")
    site.lose("data")
    command = ["node", "restore", str(site.backup), "--node-dir", str(site.node_dir.path)]
    assert main(command) == ExitCode.OPERATOR
    with closing(Store.open(site.root / "snapshot/data/ledger.db", site.genesis)) as store:
        ledger = LedgerBuilder(genesis=site.genesis, keys=site.keys, store=store)
        ledger.now_ms, ledger._requests = store.state.floor_ms, site.requests
        ledger.decide("governance", "", by=VOTER, evidence=Add(ledger.voter("x1")))
        ledger.block(ledger.rejoin("x1"))
        epochs = known_epochs(ledger).text
    # The first key alone can have written this log, with a second voter of its own.
    back_up(site.root / "snapshot", grown := site.root / "grown.backup", None)
    assert main(["node", "restore", str(grown), "--node-dir", str(site.node_dir.path)]) == ExitCode.OPERATOR
    (site.node_dir.path / EPOCHS_FILE).write_bytes(epochs)
    assert main(command) == ExitCode.OK


def test_restore_of_a_running_node_is_refused(site: Site) -> None:
    with open_node_dir(site.node_dir.path):
        before = site.files()
        assert site.restore(site.backup, "--gate", site.gate)[0] == ExitCode.OPERATOR
        assert site.files() == before


def test_restore_of_the_first_voters_keys_after_growth_signs_nothing(site: Site) -> None:
    with site.running() as ledger:
        ledger.decide("governance", "", by=VOTER, evidence=Add(ledger.voter("x1")))
        ledger.block(ledger.rejoin("x1"))
        verify_export(ledger.export(), site.genesis)
    proofs = max(site.gate.glob("epochs-*"), key=lambda path: path.stat().st_size).read_bytes()
    (site.node_dir.path / EPOCHS_FILE).write_bytes(EpochChain.read(proofs, site.genesis).text)
    back_up(site.node_dir.path, keys := site.root / "keys.backup", PASSPHRASE, with_audit_log=False)
    site.lose()
    assert site.restore(keys, "--yes")[0] == ExitCode.USAGE
    assert site.restore(keys)[0] == ExitCode.OK
    with site.running() as ledger:
        assert ledger.height == 0


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["host", "snapshot"])
def test_restore_killed_at_any_write_can_be_repeated_and_leaves_one_history(site: Site, loss: str) -> None:
    with site.running() as ledger:
        ledger.decide("quarantine", "late", by=VOTER)
    arguments = site.backup, "--gate", site.gate
    for step in range(100):
        site.lose(loss)
        if (child := os.fork()) == 0:
            remaining = iter(range(step))
            with pytest.MonkeyPatch.context() as patch:
                for owner, name in (os, "fsync"), (os, "replace"), (Path, "replace"), (Store, "write"):
                    patch.setattr(owner, name, dying(getattr(owner, name), remaining))
                os._exit(site.restore(*arguments, "--output", "first.backup")[0])
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        published = []
        if site.node_dir.ledger.exists():
            with site.running(is_followed=False) as ledger:
                published = [ledger.store.chain.block(height)[0].header for height in range(1, ledger.height + 1)]
        assert site.restore(*arguments, "--output", "second.backup")[0] == ExitCode.OK
        assert {*site.holds()} == {"quarantine early", "quarantine late", REVIEW}
        with site.running(is_followed=False) as ledger:
            assert all(ledger.store.chain.block(header.height)[0].header == header for header in published)
        assert not [*site.root.rglob(".restore.*")]
        for backup in site.root.glob("*.backup"):
            backup.unlink()
        if code == ExitCode.OK:
            break
    assert 5 < step < 99


def dying(function: Callable[..., Any], remaining: Iterator[int]) -> Callable[..., Any]:
    """Wrap a function, so that the process ends without cleanup once `remaining` is exhausted."""

    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        if next(remaining, None) is None:
            os._exit(137)
        return function(*arguments, **keywords)

    return wrapper

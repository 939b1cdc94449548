"""Every release is compatible with what `tests.support.release` saved, and refuses an unsupported version."""

from __future__ import annotations

import gzip
import json
import lzma
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.compatibility import broken_api, broken_formats
from tests.support.protocol.checkpoints import prepare
from tests.support.real_cluster import run_acp
from tests.support.release import FORMATS, PASSPHRASE, RELEASES, VOTER

from replication import __version__
from replication._util.codec import decode
from replication.admin.hosts.backup_restore import replayed, restore
from replication.cli.common.main import ExitCode
from replication.enforcer.sidecar.native import openapi_document
from replication.node.core.state_machine import Core
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory, check_node_dir
from replication.node.storage.archives import list_archives
from replication.node.storage.audit_chain import Section
from replication.node.storage.proofs import export_lines
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog
from replication.node.tool_calls.verdicts.verdict_search import VerdictQuery, search
from replication.policy.file.loading import read_policy
from replication.policy.file.validation import validate_policy
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.status_list import Approver, Hold, PendingAction
from replication.protocol.schema.tool_calls.charges import AMOUNT_UNIT
from replication.protocol.verify.epochs import EpochProof
from replication.protocol.verify.genesis_file import load_genesis
from replication.verify import verify_certificate, verify_export


def unpack(source: Path, target: Path) -> None:
    for file in source.glob("*.xz"):
        (target / file.stem).write_bytes(lzma.decompress(file.read_bytes()))


@pytest.fixture(params=sorted(RELEASES.iterdir()), ids=lambda release: release.name)
def history(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return an unpacked copy of the files that `record_history` saved with a release.

    The audit log of 0.4.0 also has a network connection, with its review and its grant, which no later release makes.
    """
    directory = shutil.copytree(request.param / "history", tmp_path / "history")
    unpack(directory, directory)
    return Path(directory)


def test_current_release_has_sample_node_directory_and_changelog_entry() -> None:
    assert (RELEASES / __version__).is_dir()
    changelog = RELEASES.parents[2] / "deploy/docs/reference/changelog.md"
    assert f"## {__version__}:" in changelog.read_text(encoding="utf-8")


@pytest.mark.parametrize("node_dir", sorted(RELEASES.iterdir()), ids=lambda node_dir: node_dir.name)
def test_current_code_opens_sample_node_directory_of_each_release(node_dir: Path, tmp_path: Path) -> None:
    genesis = load_genesis(node_dir / "genesis.json")
    assert read_config(node_dir / "config.toml").id == VOTER
    assert verify_certificate((node_dir / "certificate.json").read_bytes(), genesis).evidence == {"score": 0.97}
    exported = verify_export((node_dir / "export.jsonl").read_bytes().splitlines(keepends=True), genesis)

    unpack(node_dir, tmp_path)
    VerdictLog(tmp_path / "verdicts.db").close()
    page = search(tmp_path / "verdicts.db", VerdictQuery(9, tool="pay"))
    assert [stored.verdict.agent for stored in page.verdicts] == ["agent-9"]
    with closing(Store.open(tmp_path / "ledger.db", genesis)) as store:
        state = store.state
        votes = store.hard_state.with_prefix("vote ").values()
        assert list(scrub(store))
        assert (state.head, state.epoch.number, len(votes)) == (exported.head, 1, 1)
        assert state.status_list.get(Hold, "crew-7", "quarantine")
        assert state.status_list.get(Approver, "anna")
        assert state.status_list.get(PendingAction, "prop-0003")
        assert [(item.id, *item.votes) for item in state.open.values()] == [("prop-0004", VOTER)]

        core = Core(
            VOTER,
            SigningKey.generate(),
            genesis,
            VotingApplication(state),
            store.restored("ab" * 32),
            votes,
            disclosures=store.disclosures,
        )
        core.start(state.time_ms)
        assert core.replica.view == state.recorded_view > 0
        assert core.replica.hard_state.commit is not None


def test_database_and_archive_of_each_release_verify_as_one_audit_log(history: Path) -> None:
    genesis = load_genesis(history / "genesis.json")
    [archive] = list_archives(history)
    assert verify_certificate((history / "certificate.json").read_bytes(), genesis).authorizes
    with closing(Store.open(history / "ledger.db", genesis)) as store, gzip.open(archive.path) as archived:
        state = store.state
        assert list(scrub(store))
        report = verify_export([*archived, *export_lines(store, state.height)], genesis)

        assert (store.chain.base.height, report.checkpoint, report.head) == (archive.last, 0, state.head)
        assert state.epoch.ids == ("node-1", "node-2", "node-3", "node-4")
        assert state.status_list.get(Hold, "crew-7", "quarantine")
        assert [grant.agent for grant in state.grants.items] == ["coder"]
        assert [Totals.of(state).used(key) / AMOUNT_UNIT for key in state.buckets] == [500]


def test_blocks_of_each_release_are_executed_again_and_give_the_approved_checkpoint(history: Path) -> None:
    """A node that computes another state than its older peers stops as soon as they approve a checkpoint."""
    genesis = load_genesis(history / "genesis.json")
    with closing(Store.open(history / "ledger.db", genesis)) as store:
        approved = decode(store.chain.state_line(Section.DECISION) or b"", EpochProof).checkpoint
    assert approved is not None
    with replayed(history / "before.backup", genesis, history / "replayed.db") as store:
        assert prepare(store, approved.height) == approved


def test_backup_of_each_release_with_keys_and_a_checkpoint_is_restored(history: Path, tmp_path: Path) -> None:
    restored = restore(history / "after.backup", tmp_path / VOTER, lambda: PASSPHRASE)
    node_dir = check_node_dir(tmp_path / VOTER, allow_expired=True).node_dir
    validate_policy(read_policy(node_dir.policy))
    with (
        closing(Store.open(node_dir.ledger, restored.genesis)) as store,
        closing(Store.open(history / "ledger.db", restored.genesis)) as original,
    ):
        assert (store.chain.base.height, store.state.head) == (original.chain.base.height, original.state.head)


@pytest.mark.parametrize("release", sorted(RELEASES.iterdir()), ids=lambda release: release.name)
def test_formats_and_http_api_have_only_grown_since_each_release(release: Path) -> None:
    """tests/unit/protocol/schema/test_formats.py checks that `FORMATS` describes the current code."""
    assert broken_formats((release / "formats.txt").read_text("utf-8"), FORMATS.read_text("utf-8")) == []
    assert list(broken_api(json.loads((release / "openapi.json").read_bytes()), json.loads(openapi_document()))) == []


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("vote\n", "vote\n  note: int = 0\n", True),
        ("out\n", "out\n  note: int = unset\n", True),
        ("'no' | 'yes'", "'maybe' | 'no' | 'soon' | 'yes'", True),
        ("vote\n", "vote\n  note: int\n", False),
        ("out\n", "out\n  note: int = 0\n", False),
        ("'no' | ", "", False),
        ("  size: int = 1\n", "", False),
        ("= 1", "= 2", False),
        ("vote", "ballot", False),
    ],
)
def test_format_comparison_accepts_only_additions_that_keep_old_bytes(old: str, new: str, is_compatible: bool) -> None:
    released = "vote\n  value: 'no' | 'yes'\n\nrules, with defaults written out\n  size: int = 1\n"
    assert (not broken_formats(released, released.replace(old, new))) is is_compatible


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ('"properties":{', '"properties":{"note":{},', True),
        ("Default: the caller.", "Other words.", True),
        ("/v1/withdraw", "/v1/cancel", False),
        ('"wait_seconds":', '"wait":', False),
        ('"required":["tool"', '"required":["tool","agent"', False),
        ('"minLength":1', '"minLength":1,"maxLength":9', False),
    ],
)
def test_api_comparison_accepts_only_prose_and_optional_fields(old: str, new: str, is_compatible: bool) -> None:
    released = openapi_document().decode()
    assert old in released
    assert (not list(broken_api(json.loads(released), json.loads(released.replace(old, new))))) is is_compatible


@pytest.mark.parametrize(
    "command",
    [
        "node run --node-dir ./old/node-2",
        "node backup ./new.backup --data-only --node-dir ./old/node-2",
        "node restore ./old/backup --node-dir ./restored",
        "up --dir ./old",
        "dev --dir ./old",
        "verify ./old/certificate.json --genesis ./old/genesis.json",
        "verify ./old/export.jsonl --genesis ./old/genesis.json",
    ],
)
def test_files_of_an_unsupported_version_are_refused_and_left_unchanged(command: str, tmp_path: Path) -> None:
    old = shutil.copytree(RELEASES / "0.4.0", tmp_path / "old")
    genesis = old / "genesis.json"
    genesis.write_bytes(genesis.read_bytes().replace(b'"protocol_version": 2', b'"protocol_version": 1'))
    node_dir = NodeDirectory(shutil.copytree(old, old / VOTER))
    for file in (*node_dir.required, node_dir.ledger):  # The sample has no keys, TLS certificates or database.
        file.parent.mkdir(exist_ok=True)
        file.touch()
    header = {"created_ms": 1, "genesis": node_dir.genesis.read_text("utf-8"), "height": 0, "type": "backup"}
    (old / "backup").write_text(json.dumps(header, separators=(",", ":")) + "\n\n", "utf-8")
    before = {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")}

    result = run_acp(*(word.replace("./", f"{tmp_path}/") for word in command.split()))

    assert result.code == ExitCode.OPERATOR
    assert "unsupported protocol version 1" in " ".join(result.err.split())
    assert {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")} == before

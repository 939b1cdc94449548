"""Tests of a node's settings file with the code that reads or edits config.toml, and with backups."""

from __future__ import annotations

import shutil
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest

from replication._util import files as private_files
from replication._util.errors import ConfigError, KeyFileError
from replication.admin.enrollment import pins
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.enrollment.provision import configure, provision_cluster
from replication.admin.errors import BackupError, EnrollmentError
from replication.admin.hosts.backup_restore import restore, restore_settings
from replication.admin.hosts.backup_schedule import BackupSeries
from replication.admin.hosts.backups import back_up
from replication.admin.local.node_policy import PolicyChange, apply_cluster_policy
from replication.errors import CallerError
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.setup.config import LogSettings, NodeConfig, read_config, read_settings
from replication.node.setup.directory import NodeDirectory, check_access
from replication.policy.errors import PolicyError
from replication.policy.settings import PolicyKind, PolicySettings

RULES = 'proposal = [{ when = "true", vote = "reject", reason = "no" }]\n'
POLICY = '[policy]\nkind = "file"\nfile = "rules.toml"\n'
SETTINGS = f'{POLICY}[log]\nlevel = "debug"\n'
KEY = "a" * 64
PINS = f'[pinned_keys]\nalice = "{KEY}"\n'
PASSPHRASE = "correct horse battery"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("settings") / "cluster"
    provision_cluster(directory, nodes=1)
    return directory


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(private_files, "_derive_key", lambda text, salt: sha256(salt + text.encode()).digest())
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "rules.toml").write_text(RULES)
    (tmp_path / "etc" / "node.toml").write_text(SETTINGS)
    return tmp_path / "etc" / "node.toml"


@pytest.fixture
def node_dir(template: Path, settings: Path, tmp_path: Path) -> Path:
    node_dir = shutil.copytree(template, tmp_path / "cluster") / "node-1"
    NodeOptions(settings_file=settings).apply(node_dir)
    return node_dir


def config_of(node_dir: Path) -> NodeConfig:
    return read_config(node_dir / "config.toml")


def test_read_config_with_settings_file_follows_its_edits(node_dir: Path, settings: Path) -> None:
    assert config_of(node_dir).policy == PolicySettings(PolicyKind.FILE, str(settings.with_name("rules.toml")))
    assert config_of(node_dir).log.level == "debug"
    settings.write_text('[policy]\nkind = "manual"\n[permits]\nworkers = 2\n')
    config = config_of(node_dir)
    assert (config.policy.kind, config.permits.workers, config.log.level) == (PolicyKind.MANUAL, 2, "info")


@pytest.mark.parametrize(
    "text", ["", "[policy]\n", "policy = 1\n", "[policy", f'id = "x"\n{POLICY}', f"{POLICY}[permit]\nworkers = 2\n"]
)
def test_read_config_with_invalid_settings_file_names_that_file(node_dir: Path, settings: Path, text: str) -> None:
    settings.write_text(text)
    with pytest.raises(ConfigError, match=settings.name):
        config_of(node_dir)


def test_read_config_with_missing_settings_file_does_not_select_manual_policy(node_dir: Path, settings: Path) -> None:
    settings.unlink()
    with pytest.raises(ConfigError, match=settings.name):
        config_of(node_dir)


def test_table_in_both_files_fails_until_the_settings_are_applied_again(node_dir: Path, settings: Path) -> None:
    pins.pin(node_dir, "bob", "b" * 64)
    NodeOptions(settings_file=settings).apply(node_dir)
    running = PinnedKeys("node-1", NodeDirectory(node_dir))
    assert list(running.current()) == ["bob"]
    settings.write_text(SETTINGS + PINS)
    with pytest.raises(ConfigError, match="pinned_keys"):
        config_of(node_dir)
    assert running.current() == {}
    NodeOptions(settings_file=settings).apply(node_dir)
    assert config_of(node_dir).pinned_keys == running.current() == {"alice": KEY}


def test_unpin_of_last_key_leaves_the_table_to_the_settings_file(node_dir: Path, settings: Path) -> None:
    pins.pin(node_dir, "bob", "b" * 64)
    pins.unpin(node_dir, "bob")
    settings.write_text(SETTINGS + PINS)
    assert config_of(node_dir).pinned_keys == {"alice": KEY}


def test_edit_of_a_table_in_the_settings_file_fails_and_changes_nothing(node_dir: Path, settings: Path) -> None:
    settings.write_text(f'{SETTINGS}{PINS}[monitoring]\nlisten = "127.0.0.1:9101"\n')
    before = (node_dir / "config.toml").read_bytes(), settings.read_bytes()
    with pytest.raises(ConfigError):
        pins.unpin(node_dir, "alice")
    with pytest.raises(ConfigError):
        configure(node_dir, log=LogSettings("error"))
    with pytest.raises(CallerError):
        apply_cluster_policy(node_dir.parent, [node_dir], PolicyChange("manual"))
    for options in (NodeOptions(PolicySettings()), NodeOptions(metrics="a:1"), NodeOptions(pinned_keys={})):
        for variant in (options, replace(options, settings_file=settings)):
            with pytest.raises(EnrollmentError):
                variant.apply(node_dir)
    assert ((node_dir / "config.toml").read_bytes(), settings.read_bytes()) == before


def test_check_with_python_check_that_others_can_change_raises(settings: Path, tmp_path: Path) -> None:
    settings.with_name("rules.toml").write_text('[[check]]\nname = "mine"\nentry = "checks:mine"')
    settings.with_name("checks.py").touch()
    settings.with_name("checks.py").chmod(0o666)
    with pytest.raises(KeyFileError):
        NodeOptions(settings_file=settings).check(tmp_path / "missing")


def test_check_before_the_node_exists_validates_the_policy_file(settings: Path, tmp_path: Path) -> None:
    NodeOptions(settings_file=settings).check(tmp_path / "missing")
    settings.with_name("rules.toml").write_text("[[proposal]]\n")
    with pytest.raises(PolicyError):
        NodeOptions(settings_file=settings).check(tmp_path / "missing")


@pytest.mark.parametrize("name", ["node.toml", "rules.toml", "."])
def test_settings_that_other_users_can_change_are_refused(node_dir: Path, settings: Path, name: str) -> None:
    settings.write_text(SETTINGS + PINS)
    (settings.parent / name).chmod(0o777)
    with pytest.raises(KeyFileError):
        check_access(node_dir)
    assert bool(PinnedKeys("node-1", NodeDirectory(node_dir)).current()) == (name == "rules.toml")


def test_restore_uses_its_copy_of_the_settings_only_if_the_host_lacks_them(
    node_dir: Path, settings: Path, tmp_path: Path
) -> None:
    back_up(node_dir, tmp_path / "backup", PASSPHRASE)
    restore(tmp_path / "backup", tmp_path / "same-host", lambda: PASSPHRASE)
    assert config_of(tmp_path / "same-host") == config_of(node_dir)
    shutil.rmtree(settings.parent)
    assert restore(tmp_path / "backup", tmp_path / "new", lambda: PASSPHRASE).problems == ()
    back_up(tmp_path / "new", tmp_path / "second", PASSPHRASE)
    shutil.rmtree(tmp_path / "new")
    restore(tmp_path / "second", tmp_path / "third", lambda: PASSPHRASE)
    config = config_of(tmp_path / "third")
    assert (Path(str(config.policy.file), "rules.toml").read_text(), config.log.level) == (RULES, "debug")


def test_restore_settings_writes_all_tables_and_policy_files_but_no_key(node_dir: Path, tmp_path: Path) -> None:
    pins.pin(node_dir, "alice", KEY)
    back_up(node_dir, tmp_path / "backup", PASSPHRASE)
    back_up(node_dir, tmp_path / "data", None)
    target = tmp_path / "recovered"
    with pytest.raises(KeyFileError):
        restore_settings(tmp_path / "backup", target, lambda: "another passphrase")
    with pytest.raises(BackupError):
        restore_settings(tmp_path / "data", target, lambda: PASSPHRASE)
    for _ in range(2):
        (rules, recovered), unpinned = restore_settings(tmp_path / "backup", target, lambda: PASSPHRASE)
    assert sorted(target.rglob("*")) == [rules.parent, rules, recovered]
    assert rules.read_text() == RULES
    tables = read_settings(recovered)
    assert (tables["policy"].file, "pinned_keys" in tables, unpinned) == (str(rules.parent), False, {"alice": KEY})
    recovered.write_text(POLICY)
    with pytest.raises(BackupError):
        restore_settings(tmp_path / "backup", target, lambda: PASSPHRASE)


def test_backup_series_deletes_only_its_own_oldest_files_after_a_success(tmp_path: Path) -> None:
    old = [f"node-1-2020010{day}T000000Z.backup" for day in (1, 2, 3)]
    foreign = {"node-11-20190101T000000Z.backup", "node-1-20190101T000000Z.keys.backup", "node-1.backup"}
    for name in (*old, *foreign, f".{old[0]}.0123.tmp"):
        (tmp_path / name).touch()
    series = BackupSeries(tmp_path, "node-1", ".backup", keep=2)
    assert series.seconds_until_due(3600) < 0

    def fail(_: Path) -> int:
        raise BackupError("the disk is full")

    with pytest.raises(BackupError):
        series.add(fail)
    assert {path.name for path in tmp_path.iterdir()} == {*old, *foreign}
    file, _ = series.add(lambda path: path.write_bytes(b""))
    assert {path.name for path in tmp_path.iterdir()} == {old[2], file.name, *foreign}
    assert series.seconds_until_due(3600) > 0


def test_backup_series_with_files_from_the_future_is_due_and_keeps_the_new_file(tmp_path: Path) -> None:
    (tmp_path / "node-1-29990101T000000Z.backup").touch()
    series = BackupSeries(tmp_path, "node-1", ".backup", keep=1)
    assert series.seconds_until_due(3600) == 0
    file, _ = series.add(lambda path: path.write_bytes(b""))
    assert list(tmp_path.iterdir()) == [file]


def test_backup_series_after_slow_failure_pauses_longer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: Path) -> int:
        raise BackupError("the disk is full")

    def sleep(seconds: float) -> None:
        raise InterruptedError(seconds)

    clock = SimpleNamespace(time=lambda: 0.0, process_time=iter((0.0, 30.0)).__next__, sleep=sleep)
    monkeypatch.setattr("replication.admin.hosts.backup_schedule.time", clock)
    with pytest.raises(InterruptedError) as caught:
        BackupSeries(tmp_path, "node-1", ".backup", keep=1).run(fail, 3600)
    assert caught.value.args == (600,)

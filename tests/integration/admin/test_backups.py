"""Tests for backing up and restoring a node directory, including backups that an attacker modified."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

from replication._util import files as private_files
from replication._util.codec import encode
from replication._util.errors import KeyFileError
from replication._util.files import seal, write_private
from replication.admin.enrollment.provision import provision_cluster
from replication.admin.errors import BackupError
from replication.admin.hosts.backup_restore import restore, restore_settings
from replication.admin.hosts.backups import back_up
from replication.cli.common.main import ExitCode, main
from replication.errors import OperatorError
from replication.node.setup.config import read_config, write_config
from replication.node.setup.directory import NodeDirectory, check_node_dir
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.pki import create_ca

PASSPHRASE = "correct horse battery"
POLICY = (
    'proposal = [{ when = "true", vote = "reject", reason = "not by rule" }]\n'
    '[[check]]\nname = "mine"\nentry = "checks:mine"'
)


def no_passphrase() -> str:
    raise AssertionError("the passphrase must not be requested")


@pytest.fixture(autouse=True, scope="module")
def _quick_passphrases() -> Iterator[None]:
    """Replace the deliberately slow key derivation with a fast hash."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            private_files, "_derive_key", lambda passphrase, salt: sha256(salt + passphrase.encode()).digest()
        )
        yield


class BackupSetup:
    """A cluster whose nodes use a policy file, and a backup of node-1."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "rules.toml").write_text(POLICY, encoding="utf-8")
        (directory / "checks.py").write_text("mine = print", encoding="utf-8")
        provision_cluster(
            directory / "cluster", nodes=2, policy=PolicySettings(PolicyKind.FILE, str(directory / "rules.toml"))
        )
        self.node_dir = directory / "cluster" / "node-1"
        self.lost = directory / "lost"
        self.file = directory / "backup"
        back_up(self.node_dir, self.file, PASSPHRASE)

    def edited(self, *, head: bytes | None = None, sealed: bytes | None = None) -> Path:
        """Return a copy of the backup with a different header or different encrypted files."""
        first, second, blocks = self.file.read_bytes().split(b"\n", 2)
        target = self.directory / "edited"
        target.write_bytes(b"\n".join((head or first, second if sealed is None else sealed, blocks)))
        return target


@pytest.fixture(scope="module")
def setup(tmp_path_factory: pytest.TempPathFactory) -> BackupSetup:
    return BackupSetup(tmp_path_factory.mktemp("backups"))


def files(node_dir: Path) -> dict[str, bytes]:
    """Return the contents of a node directory's files, except those under data/."""
    paths = (file for file in node_dir.rglob("*") if file.is_file() and "data" not in file.parts)
    return {str(file.relative_to(node_dir)): file.read_bytes() for file in paths}


def test_restore_recreates_a_lost_node_directory(setup: BackupSetup, tmp_path: Path) -> None:
    result = restore(setup.file, tmp_path / "new", lambda: PASSPHRASE)
    assert (result.voter_id, result.includes_keys) == ("node-1", True)
    assert files(tmp_path / "new") == files(setup.node_dir)
    check_node_dir(tmp_path / "new")
    assert all(file.stat().st_mode & 0o077 == 0 for file in (tmp_path / "new").rglob("*"))


@pytest.mark.parametrize("file", ["config.toml", "restored-settings/settings.toml"])
def test_restore_with_a_retired_setting_succeeds_and_names_the_setting(
    setup: BackupSetup, tmp_path: Path, file: str
) -> None:
    """The setting is in the encrypted part of an older release's backup, where the operator cannot edit it."""
    head, sealed, _ = setup.file.read_bytes().split(b"\n", 2)
    texts = json.loads(private_files.unseal(base64.b64decode(sealed), PASSPHRASE, head))
    if file != "config.toml":
        texts["config.toml"] = 'id = "node-1"\nlisten = "127.0.0.1:1"\nsettings_file = "/missing/settings.toml"\n'
    original = texts[file]
    texts[file] += '[status_list]\nlisten = "127.0.0.1:2"\n'
    old = setup.edited(sealed=base64.b64encode(private_files.seal(json.dumps(texts).encode(), PASSPHRASE, head)))
    restored = restore(old, tmp_path / "new", lambda: PASSPHRASE)
    assert (restored.includes_keys, ["`status_list`" in problem for problem in restored.problems]) == (True, [True])
    (tmp_path / "new" / file).write_text(original)
    assert check_node_dir(tmp_path / "new").node_dir.ledger.exists()


def test_backup_contains_no_plaintext_keys_or_policy(setup: BackupSetup) -> None:
    raw = setup.file.read_bytes()
    for name, data in files(setup.node_dir).items():
        assert name == "genesis.json" or data not in raw
    assert b"PRIVATE" not in raw
    assert b"not by rule" not in raw


def attacker_files(setup: BackupSetup, passphrase: str) -> bytes:
    """Return an attacker's encrypted files, with a policy that approves everything and an extra trusted CA."""
    head = setup.file.read_bytes().split(b"\n")[0]
    forged = {name: data.decode() for name, data in files(setup.node_dir).items()}
    forged["policy/rules.toml"] = POLICY.replace("reject", "approve")
    forged["tls/ca.crt"] += create_ca("evil")[0].decode()
    return base64.b64encode(seal(json.dumps(forged).encode(), passphrase, head))


def another_genesis(setup: BackupSetup) -> bytes:
    """Return a backup header that places the same voter in an attacker's cluster."""
    head = json.loads(setup.file.read_bytes().split(b"\n")[0])
    return encode({**head, "genesis": head["genesis"].replace('"agent-consensus"', '"other"')})


@pytest.mark.parametrize(
    "edit",
    [
        lambda setup: setup.edited(sealed=attacker_files(setup, "the attacker's own")),
        lambda setup: setup.edited(sealed=base64.b64encode(b"x" * 100)),
        lambda setup: setup.edited(sealed=base64.b64encode(b"x")),
        lambda setup: setup.edited(head=another_genesis(setup)),
    ],
    ids=["settings", "rubbish", "too short", "genesis"],
)
def test_restore_rejects_a_modified_backup(setup: BackupSetup, edit: Callable[[BackupSetup], Path]) -> None:
    with pytest.raises(OperatorError, match="passphrase is wrong"):
        restore(edit(setup), setup.lost, lambda: PASSPHRASE)
    assert not setup.lost.exists()


def test_restore_without_keys_cannot_create_a_node_directory(setup: BackupSetup, tmp_path: Path) -> None:
    back_up(setup.node_dir, tmp_path / "record", None)
    for file in (tmp_path / "record", setup.edited(sealed=b"")):
        with pytest.raises(BackupError, match=r"only the audit log, .* missing config\.toml, genesis\.json"):
            restore(file, setup.lost, no_passphrase)
        assert not setup.lost.exists()


def test_restore_of_lost_database_keeps_existing_files(setup: BackupSetup, tmp_path: Path) -> None:
    node_dir = tmp_path / "node_dir"
    restore(setup.file, node_dir, lambda: PASSPHRASE)
    (node_dir / "policy" / "rules.toml").write_text("# changed since\n" + POLICY, encoding="utf-8")
    NodeDirectory(node_dir).ledger.unlink()
    before = files(node_dir)
    result = restore(setup.edited(sealed=attacker_files(setup, PASSPHRASE)), node_dir, no_passphrase)
    assert (result.includes_keys, files(node_dir)) == (False, before)


def test_restore_of_lost_key_does_not_bring_back_a_removed_policy_file(setup: BackupSetup, tmp_path: Path) -> None:
    node_dir = NodeDirectory(tmp_path / "node_dir")
    restore(setup.file, node_dir.path, lambda: PASSPHRASE)
    (node_dir.policy / "rules.toml").rename(node_dir.policy / "newer.toml")
    node_dir.ledger.unlink()
    node_dir.signing_key.unlink()
    restore(setup.file, node_dir.path, lambda: PASSPHRASE)
    assert files(node_dir.policy).keys() == {"newer.toml", "checks.py"}


def test_restore_includes_revocation_list(setup: BackupSetup, tmp_path: Path) -> None:
    restore(setup.file, tmp_path / "node_dir", lambda: PASSPHRASE)
    node_dir = NodeDirectory(tmp_path / "node_dir")
    node_dir.revoked.write_text("")
    assert back_up(node_dir.path, tmp_path / "file", PASSPHRASE, with_audit_log=False) == 0
    result = restore(tmp_path / "file", tmp_path / "new", lambda: PASSPHRASE)
    assert (result.height, result.includes_keys, result.problems) == (0, True, ())
    assert files(tmp_path / "new") == files(node_dir.path)
    assert "tls/revoked" in set(files(node_dir.path))


def test_restore_on_a_host_without_the_external_policy_file_uses_the_copy(setup: BackupSetup, tmp_path: Path) -> None:
    node_dir = NodeDirectory(tmp_path / "node_dir")
    restore(setup.file, node_dir.path, lambda: PASSPHRASE)
    external = node_dir.policy.rename(tmp_path / "policies")
    policy = PolicySettings(PolicyKind.FILE, str(external))
    write_config(node_dir.config, replace(read_config(node_dir.config), policy=policy))
    back_up(node_dir.path, tmp_path / "file", PASSPHRASE)
    external.rename(tmp_path / "lost")
    assert restore(tmp_path / "file", tmp_path / "new", lambda: PASSPHRASE).problems == ()
    assert files(Path(str(read_config(tmp_path / "new" / "config.toml").policy.file))) == files(tmp_path / "lost")


def test_restore_on_a_host_without_the_voter_file_uses_the_copy(
    setup: BackupSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    voter = tmp_path / "my_voter.py"
    voter.write_text("def vote(proposal): pass")
    node_dir = NodeDirectory(tmp_path / "node_dir")
    restore(setup.file, node_dir.path, lambda: PASSPHRASE)
    policy = PolicySettings(PolicyKind.FILE, str(voter))
    write_config(node_dir.config, replace(read_config(node_dir.config), policy=policy))
    write_private(tmp_path / "passphrase", PASSPHRASE.encode())
    given = ["--passphrase-file", str(tmp_path / "passphrase")]
    assert (
        main(["node", "backup", str(tmp_path / "file"), "--node-dir", str(node_dir.path), "--keys-only", *given]) == 0
    )
    voter.unlink()
    assert main(["node", "restore", str(tmp_path / "file"), "--node-dir", str(tmp_path / "new"), *given]) == 0
    assert f"The cluster expects this node at {read_config(node_dir.config).listen}." in capsys.readouterr().err
    copy = Path(str(read_config(tmp_path / "new" / "config.toml").policy.file))
    assert parse_policy(read_policy(copy)).entries == ["my_voter:vote"]
    assert (copy / voter.name).read_text() == "def vote(proposal): pass"


def with_file(setup: BackupSetup, name: str, text: str) -> Path:
    """Return a copy of the backup with one more file, as anyone with the passphrase can make it."""
    head, sealed, _ = setup.file.read_bytes().split(b"\n", 2)
    texts = json.loads(private_files.unseal(base64.b64decode(sealed), PASSPHRASE, head)) | {name: text}
    return setup.edited(sealed=base64.b64encode(seal(json.dumps(texts).encode(), PASSPHRASE, head)))


@pytest.mark.parametrize("function", [restore, restore_settings])
@pytest.mark.parametrize(
    "name", ["../marker", "{}/marker", "restored-settings/../marker", "restored-settings/{}/marker"]
)
def test_restore_of_a_file_name_that_leaves_the_directory_writes_nothing(
    setup: BackupSetup, tmp_path: Path, function: Callable[..., object], name: str
) -> None:
    (parent := tmp_path / "parent").mkdir()
    with pytest.raises(BackupError, match="was forged"):
        function(with_file(setup, name.format(parent), "marker"), parent / "restored", lambda: PASSPHRASE)
    assert list(parent.iterdir()) == []


@pytest.mark.parametrize("name", [".profile", "policy.token"], ids=["forged", "secret of release 0.4"])
def test_restore_settings_writes_only_settings_and_policy(setup: BackupSetup, tmp_path: Path, name: str) -> None:
    restore_settings(with_file(setup, f"restored-settings/{name}", "marker"), tmp_path / "home", lambda: PASSPHRASE)
    assert {path.name for path in (tmp_path / "home").iterdir()} == {"settings.toml", "policy"}


def test_restore_quotes_the_pins_of_a_forged_backup_in_its_advice(
    setup: BackupSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_private(passphrase := tmp_path / "passphrase", PASSPHRASE.encode())
    forged = with_file(setup, "pins.json", '{"alice": "0; touch marker"}')
    main(["node", "restore", str(forged), f"--node-dir={tmp_path}/new", f"--passphrase-file={passphrase}"])
    assert "acp node pin alice '0; touch marker'" in capsys.readouterr().err


def test_restore_reports_an_expired_tls_certificate(
    setup: BackupSetup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_check(_path: Path) -> None:
        raise OperatorError("the certificate expired")

    monkeypatch.setattr("replication.admin.hosts.backup_restore.check_node_dir", fail_check)
    assert restore(setup.file, tmp_path / "new", lambda: PASSPHRASE).problems == ("the certificate expired",)


def test_backup_rejects_a_short_passphrase(setup: BackupSetup, tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="too short"):
        back_up(setup.node_dir, tmp_path / "file", "short")
    assert not (tmp_path / "file").exists()


def test_backup_command_reports_whether_backup_can_replace_host(
    setup: BackupSetup, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node_dir = ["--node-dir", str(setup.node_dir)]
    assert main(["node", "backup", str(tmp_path / "a"), *node_dir]) == ExitCode.USAGE
    assert "--passphrase-file FILE, or exclude the keys with --data-only" in capsys.readouterr().err
    assert main(["node", "backup", str(tmp_path / "a"), *node_dir, "--data-only"]) == 0
    assert "no keys, so it cannot replace a lost host" in capsys.readouterr().err
    write_private(tmp_path / "passphrase", PASSPHRASE.encode() + b"\n")
    given = ["--passphrase-file", str(tmp_path / "passphrase")]
    assert main(["node", "backup", str(tmp_path / "b"), *node_dir, *given]) == 0
    advice = capsys.readouterr().err
    assert "To replace a lost host" in advice
    assert "has 2 voters, the others are too few to readmit" in advice
    assert main(["node", "restore", str(tmp_path / "b"), "--node-dir", str(tmp_path / "new"), *given]) == 0
    assert "tls/ date from 20" in capsys.readouterr().err


@pytest.mark.parametrize(
    "content",
    [f"{PASSPHRASE}\r\n".encode("utf-16"), bytes(range(200, 240)), f"\n{PASSPHRASE}\r\nmore\n \n".encode()],
    ids=["UTF-16", "binary", "several lines"],
)
def test_backup_of_release_0_5_opens_with_the_same_passphrase_file(
    setup: BackupSetup, tmp_path: Path, content: bytes
) -> None:
    back_up(setup.node_dir, file := tmp_path / "old", content.decode("utf-8-sig", "replace").rstrip("\r\n"))
    write_private(passphrase := tmp_path / "passphrase", content)
    assert main(["node", "restore", str(file), f"--node-dir={tmp_path}/new", f"--passphrase-file={passphrase}"]) == 0


def test_backup_of_a_node_with_files_in_utf_16_opens_with_the_typed_passphrase(tmp_path: Path) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    node = NodeDirectory(tmp_path / "cluster" / "node-1")
    before = read_config(node.config)
    for path in node.required:
        path.write_bytes(path.read_text().encode("utf-16"))
    write_private(passphrase := tmp_path / "passphrase", f"\r\n{PASSPHRASE}\r\n \r\n".encode("utf-16"))
    options = [f"--node-dir={node.path}", "--keys-only", f"--passphrase-file={passphrase}"]
    assert main(["node", "backup", str(tmp_path / "file"), *options]) == 0
    restore(tmp_path / "file", tmp_path / "new", lambda: PASSPHRASE)
    assert check_node_dir(tmp_path / "new").config == before


STOLEN = "ab" * 32


@pytest.mark.parametrize(
    "pins",
    [
        f'[pinned_keys]\nstolen = "{STOLEN}"',
        f'pinned_keys = {{ stolen = "{STOLEN}" }}',
        f'pinned_keys.stolen = "{STOLEN}"',
    ],
    ids=["table", "inline", "dotted"],
)
@pytest.mark.parametrize("place", ["config.toml", "settings.toml", "../settings.toml"])
def test_restore_pins_no_key_and_prints_how_to_pin_it(
    tmp_path: Path, pins: str, place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    provision_cluster(tmp_path / "cluster", nodes=1)
    node_dir = tmp_path / "cluster" / "node-1"
    own = f'id = "node-1"\nlisten = "{read_config(node_dir / "config.toml").listen}"\n'
    settings = f'{pins}\n[policy]\nkind = "manual"\n'
    (node_dir / "config.toml").write_text(own + (settings if place == "config.toml" else f'settings_file = "{place}"'))
    if place != "config.toml":
        (node_dir / place).write_text(settings)
    assert read_config(node_dir / "config.toml").pinned_keys == {"stolen": STOLEN}
    back_up(node_dir, tmp_path / "backup", PASSPHRASE)
    write_private(tmp_path / "passphrase", PASSPHRASE.encode())

    for option, target in ("--settings-dir", tmp_path / "settings"), ("--node-dir", tmp_path / "new"):
        arguments = [tmp_path / "backup", option, target, "--passphrase-file", tmp_path / "passphrase"]
        assert main(["node", "restore", *map(str, arguments), *["--yes"] * ("--node-dir" in arguments)]) == ExitCode.OK
        assert not any(STOLEN.encode() in content for content in files(target).values())
        output = "".join(capsys.readouterr())
        [command] = [line.split() for line in output.splitlines() if "acp node pin" in line]

    assert main(command[1:]) == ExitCode.OK
    assert read_config(tmp_path / "new" / "config.toml").pinned_keys == {"stolen": STOLEN}

"""Backups: one file and one passphrase make a node directory again, and nothing else that is in a file counts."""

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
from replication._util.files import KeyFileError, seal, write_private
from replication.admin.backups import BackupError, back_up, restore
from replication.admin.provision import provision_cluster
from replication.cli.main import ExitCode, main
from replication.crypto.pki import create_authority
from replication.errors import OperatorError
from replication.node.config import read_config, write_config
from replication.node.directory import NodeDirectory, check_node_dir
from replication.policy.settings import PolicySettings

PASSPHRASE = "correct horse battery"
POLICY = 'default = { vote = "reject", reason = "not by rule" }\n'


def never() -> str:
    raise AssertionError("nobody is to be asked for a passphrase")


@pytest.fixture(autouse=True, scope="module")
def _quick_passphrases() -> Iterator[None]:
    """To try one takes some tenths of a second, on purpose."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(private_files, "_stretch", lambda passphrase, salt: sha256(salt + passphrase.encode()).digest())
        yield


class Place:
    """A cluster whose node-1 votes by rules, and a backup of it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "rules.toml").write_text(POLICY, encoding="utf-8")
        provision_cluster(directory / "cluster", nodes=2, policy=PolicySettings("cel", str(directory / "rules.toml")))
        self.node_dir = directory / "cluster" / "node-1"
        self.lost = directory / "lost"
        self.file = directory / "backup"
        back_up(self.node_dir, self.file, PASSPHRASE)

    def edited(self, *, head: bytes | None = None, sealed: bytes | None = None) -> Path:
        """The backup with another first or second line."""
        first, second, blocks = self.file.read_bytes().split(b"\n", 2)
        target = self.directory / "edited"
        target.write_bytes(b"\n".join((head or first, second if sealed is None else sealed, blocks)))
        return target


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Place:
    return Place(tmp_path_factory.mktemp("place"))


def files(node_dir: Path) -> dict[str, bytes]:
    """All but what the node writes itself."""
    found = (file for file in node_dir.rglob("*") if file.is_file() and "data" not in file.parts)
    return {str(file.relative_to(node_dir)): file.read_bytes() for file in found}


def test_one_file_and_one_passphrase_bring_a_lost_host_back(place: Place, tmp_path: Path) -> None:
    done = restore(place.file, tmp_path / "new", lambda: PASSPHRASE)
    assert (done.voter_id, done.is_whole) == ("node-1", True)
    assert files(tmp_path / "new") == files(place.node_dir)
    check_node_dir(tmp_path / "new")
    assert all(file.stat().st_mode & 0o077 == 0 for file in (tmp_path / "new").rglob("*"))


def test_who_reads_a_backup_learns_no_key_and_no_rule(place: Place) -> None:
    raw = place.file.read_bytes()
    for name, data in files(place.node_dir).items():
        assert name == "genesis.json" or data not in raw
    assert b"PRIVATE" not in raw
    assert b"not by rule" not in raw


def own_settings(place: Place, passphrase: str) -> bytes:
    """What an attacker would have the node be: a voter that approves everything, and trusts them."""
    head = place.file.read_bytes().split(b"\n")[0]
    forged = {name: data.decode() for name, data in files(place.node_dir).items()}
    forged["policy.cel.toml"] = POLICY.replace("reject", "approve")
    forged["tls/ca.crt"] += create_authority("evil")[0].decode()
    return base64.b64encode(seal(json.dumps(forged).encode(), passphrase, head))


def another_genesis(place: Place) -> bytes:
    """The same voter in a cluster of the attacker's."""
    head = json.loads(place.file.read_bytes().split(b"\n")[0])
    return encode({**head, "genesis": head["genesis"].replace('"agent-consensus"', '"other"')})


@pytest.mark.parametrize(
    "edit",
    [
        lambda place: place.edited(sealed=own_settings(place, "the attacker's own")),
        lambda place: place.edited(sealed=base64.b64encode(b"x" * 100)),
        lambda place: place.edited(sealed=base64.b64encode(b"x")),
        lambda place: place.edited(head=another_genesis(place)),
    ],
    ids=["settings", "rubbish", "too short", "genesis"],
)
def test_who_can_write_to_a_backup_decides_nothing(place: Place, edit: Callable[[Place], Path]) -> None:
    with pytest.raises(OperatorError, match="passphrase is wrong, or somebody has changed the file"):
        restore(edit(place), place.lost, lambda: PASSPHRASE)
    assert not place.lost.exists()


def test_a_record_alone_makes_no_node_dir(place: Place, tmp_path: Path) -> None:
    back_up(place.node_dir, tmp_path / "record", None)
    for file in (tmp_path / "record", place.edited(sealed=b"")):
        with pytest.raises(
            BackupError, match=r"record alone, and the node directory lacks config\.toml, genesis\.json"
        ):
            restore(file, place.lost, never)
        assert not place.lost.exists()


def test_a_node_dir_that_lost_its_record_keeps_its_own_files(place: Place, tmp_path: Path) -> None:
    node_dir = tmp_path / "node_dir"
    restore(place.file, node_dir, lambda: PASSPHRASE)
    NodeDirectory(node_dir).policy.write_text("# changed since\n" + POLICY, encoding="utf-8")
    NodeDirectory(node_dir).ledger.unlink()
    before = files(node_dir)
    done = restore(place.edited(sealed=own_settings(place, PASSPHRASE)), node_dir, never)
    assert (done.is_whole, files(node_dir)) == (False, before)


def test_whom_to_notify_and_what_is_refused_come_back_too(place: Place, tmp_path: Path) -> None:
    restore(place.file, tmp_path / "node_dir", lambda: PASSPHRASE)
    node_dir = NodeDirectory(tmp_path / "node_dir")
    write_private(node_dir.notify, b'urls = ["slack://a/b/c"]')
    node_dir.refused.write_text("")
    assert back_up(node_dir.path, tmp_path / "file", PASSPHRASE, with_record=False) == 0
    done = restore(tmp_path / "file", tmp_path / "new", lambda: PASSPHRASE)
    assert (done.height, done.is_whole, done.lacking) == (0, True, ())
    assert files(tmp_path / "new") == files(node_dir.path)
    assert {"notify.toml", "tls/refused"} < set(files(node_dir.path))


@pytest.mark.parametrize(
    ("policy", "named"),
    [(PolicySettings("cel", file="/etc/acp/rules.toml"), "rules.toml"), (PolicySettings("python", entry="a:b"), "a:b")],
)
def test_a_policy_that_no_backup_has_is_named(
    place: Place, tmp_path: Path, capsys: pytest.CaptureFixture[str], policy: PolicySettings, named: str
) -> None:
    node_dir = NodeDirectory(tmp_path / "node_dir")
    restore(place.file, node_dir.path, lambda: PASSPHRASE)
    write_config(node_dir.config, replace(read_config(node_dir.config), policy=policy))
    write_private(tmp_path / "passphrase", PASSPHRASE.encode())
    given = ["--passphrase-file", str(tmp_path / "passphrase")]
    assert (
        main(["node", "backup", str(tmp_path / "file"), "--node-dir", str(node_dir.path), "--without-record", *given])
        == 0
    )
    assert f"{named} is outside of the node directory, so no backup has it" in capsys.readouterr().err
    assert main(["node", "restore", str(tmp_path / "file"), "--node-dir", str(tmp_path / "new"), *given]) == 0
    said = capsys.readouterr().err
    assert f"{named} is outside of the node directory, so no backup has it" in said
    assert f"The other nodes look for it at {read_config(node_dir.config).listen}." in said


def test_an_old_backup_says_what_to_renew(place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: Path) -> None:
        raise OperatorError("the certificate expired")

    monkeypatch.setattr("replication.admin.backups.check_node_dir", refuse)
    assert restore(place.file, tmp_path / "new", lambda: PASSPHRASE).lacking == ("the certificate expired",)


def test_a_passphrase_that_is_soon_guessed_is_refused(place: Place, tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="soon guessed"):
        back_up(place.node_dir, tmp_path / "file", "short")
    assert not (tmp_path / "file").exists()


def test_the_program_says_what_a_backup_is_good_for(
    place: Place, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node_dir = ["--node-dir", str(place.node_dir)]
    assert main(["node", "backup", str(tmp_path / "a"), *node_dir]) == ExitCode.USAGE
    assert "--passphrase-file FILE, or leave the keys out with --record-only" in capsys.readouterr().err
    assert main(["node", "backup", str(tmp_path / "a"), *node_dir, "--record-only"]) == 0
    assert "without keys: this file alone cannot replace a lost host" in capsys.readouterr().err
    write_private(tmp_path / "passphrase", PASSPHRASE.encode() + b"\n")
    given = ["--passphrase-file", str(tmp_path / "passphrase")]
    assert main(["node", "backup", str(tmp_path / "b"), *node_dir, *given]) == 0
    assert "replaces a lost host" in capsys.readouterr().err
    assert main(["node", "restore", str(tmp_path / "b"), "--node-dir", str(tmp_path / "new"), *given]) == 0
    assert "trusted authorities are those of 20" in capsys.readouterr().err

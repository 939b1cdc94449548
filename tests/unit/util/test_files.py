"""Tests of atomic writes, and of permission checks, which use mode bits and so apply to root too."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn

import pytest

from replication._util import files
from replication._util.errors import KeyFileError
from replication._util.files import (
    read_file,
    read_private,
    require_owned,
    require_protected,
    require_safe_parents,
    write_file,
    write_private,
)
from replication.errors import OperatorError


@pytest.fixture(params=[0o000, 0o022, 0o277])
def umask(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[None]:
    """Set the umask after the creation of `tmp_path`, which must stay writable."""
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.usefixtures("umask")
def test_write_private_with_any_umask_sets_mode_0600(tmp_path: Path) -> None:
    write_private(tmp_path / "secret", b"data")
    assert stat.S_IMODE((tmp_path / "secret").stat().st_mode) == 0o600
    assert read_private(tmp_path / "secret") == b"data"
    assert [path.name for path in tmp_path.iterdir()] == ["secret"]


def test_write_private_never_creates_file_with_mode_wider_than_0600(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    modes = []
    real = os.fchmod

    def record(descriptor: int, mode: int) -> None:
        modes.append(stat.S_IMODE(os.fstat(descriptor).st_mode))
        real(descriptor, mode)

    monkeypatch.setattr(os, "fchmod", record)
    before = os.umask(0)
    try:
        write_private(tmp_path / "secret", b"data")
    finally:
        os.umask(before)
    assert modes == [0o600]


def test_write_private_over_world_readable_file_makes_it_private(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(b"old")
    path.chmod(0o666)
    write_private(path, b"new")
    assert read_private(path) == b"new"


def test_write_private_syncs_file_then_renames_then_syncs_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = []
    real_fsync = os.fsync
    real_replace = os.replace

    def fsync(descriptor: int) -> None:
        events.append("directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        real_fsync(descriptor)

    def replace(source: str, target: str, **directories: int) -> None:
        assert (tmp_path / source).read_bytes() == b"data"
        events.append("rename")
        real_replace(source, target, **directories)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "replace", replace)
    write_private(tmp_path / "secret", b"data")
    assert events == ["file", "rename", "directory"]


@pytest.mark.parametrize("call", ["fsync", "fchmod"])
def test_failed_write_private_leaves_directory_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    path = tmp_path / "secret"
    write_private(path, b"old")

    def fail(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, call, fail)
    with pytest.raises(KeyFileError, match=r"could not be written: No space left on device\. Check the directory"):
        write_private(path, b"new")
    assert path.read_bytes() == b"old"
    assert [path.name for path in tmp_path.iterdir()] == ["secret"]


def test_write_file_to_pipe_writes_without_replacing_it(tmp_path: Path) -> None:
    """Otherwise `acp audit export --output /dev/null`, run as root, would replace /dev/null with a regular file."""
    path = tmp_path / "pipe"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    write_file(path, b"x")
    assert os.read(reader, 9) == b"x"
    os.close(reader)
    with pytest.raises(OperatorError, match="could not be written"):
        write_file(path, b"no reader")
    assert path.is_fifo()


def test_write_private_error_names_the_missing_directory(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="nowhere"):
        write_private(tmp_path / "nowhere" / "secret", b"data")


@pytest.mark.parametrize("mode", [0o640, 0o620, 0o610, 0o604, 0o602, 0o601, 0o644, 0o777, 0o440])
def test_read_private_rejects_file_accessible_to_others(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "my key"
    write_private(path, b"data")
    path.chmod(mode)
    with pytest.raises(OperatorError, match=rf"mode {mode:04o}.*run: chmod 600 '{path}'"):
        read_private(path)


@pytest.mark.parametrize("mode", [0o600, 0o400, 0o700])
def test_read_private_with_owner_only_mode_returns_contents(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "secret"
    write_private(path, b"data")
    path.chmod(mode)
    assert read_private(path) == b"data"


def test_read_private_through_symlink_checks_target_mode(tmp_path: Path) -> None:
    write_private(tmp_path / "secret", b"data")
    (tmp_path / "link").symlink_to("secret")
    assert read_private(tmp_path / "link") == b"data"
    (tmp_path / "secret").chmod(0o644)
    with pytest.raises(KeyFileError, match="0644"):
        read_private(tmp_path / "link")


def test_read_private_of_non_regular_file_raises_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    with pytest.raises(KeyFileError, match="not a regular file"):
        read_private(tmp_path / "pipe")
    with pytest.raises(KeyFileError, match=r"not a regular file|cannot be read"):
        read_private(tmp_path)
    with pytest.raises(KeyFileError, match="cannot be read: No such file"):
        read_private(tmp_path / "nothing")


def test_read_private_of_oversized_file_raises_key_file_error(tmp_path: Path) -> None:
    write_private(tmp_path / "secret", b"a" * files.MAX_PEM_BYTES)
    assert len(read_private(tmp_path / "secret")) == files.MAX_PEM_BYTES
    write_private(tmp_path / "secret", bytes(files.MAX_PEM_BYTES + 1))
    with pytest.raises(KeyFileError, match="cannot be a key"):
        read_private(tmp_path / "secret")


def test_public_file_helpers_respect_umask_and_raise_requested_error_class(tmp_path: Path) -> None:
    before = os.umask(0o027)
    try:
        write_file(tmp_path / "public", b"data")
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "public").stat().st_mode) == 0o640, "the umask applies"
    assert read_file(tmp_path / "public", 4) == b"data"
    with pytest.raises(KeyFileError, match="larger than 3 bytes"):
        read_file(tmp_path / "public", 3, KeyFileError)
    with pytest.raises(KeyFileError, match="cannot be read: No such file"):
        read_file(tmp_path / "none", 3, KeyFileError)
    with pytest.raises(KeyFileError, match="could not be written: No such file"):
        write_file(tmp_path / "none" / "file", b"", KeyFileError)


def pose_as_ana(monkeypatch: pytest.MonkeyPatch, group: str = "", *members: str) -> None:
    """Name this user and its group, in a directory service that cannot list its users."""
    groups = {os.getegid(): SimpleNamespace(gr_name=group, gr_mem=members)} if group else {}
    monkeypatch.setattr("grp.getgrgid", groups.__getitem__)
    monkeypatch.setattr("pwd.getpwuid", lambda _uid: SimpleNamespace(pw_name="ana"))
    monkeypatch.setattr("pwd.getpwall", list)


@pytest.fixture
def root_owned_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, not_run: Callable[[str], NoReturn]) -> Path:
    """Return a directory that root owns, while this process poses as another user with a private group."""
    if os.geteuid():
        not_run("only root can change file ownership")
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    monkeypatch.setattr(os, "getegid", lambda: 4711)
    pose_as_ana(monkeypatch, "ana")
    (directory := tmp_path / "shared").mkdir()
    return directory


@pytest.mark.external
def test_file_in_directory_writable_by_others_is_rejected(root_owned_dir: Path) -> None:
    (file := root_owned_dir / "deep" / "rules.toml").parent.mkdir()
    file.touch()
    require_safe_parents(file)
    for mode, group, is_safe in (
        (0o777, 0, False),
        (0o1777, 0, True),  # Sticky, like /tmp: users cannot rename each other's files.
        (0o775, 4712, False),
        (0o775, 4711, True),  # The group has no other member.
        (0o755, 0, True),
    ):
        os.chown(root_owned_dir, 0, group)
        root_owned_dir.chmod(mode)
        with (
            nullcontext()
            if is_safe
            else pytest.raises(KeyFileError, match=rf"{root_owned_dir} can be written.*chmod go-w")
        ):
            require_safe_parents(file)


@pytest.mark.external
def test_file_under_path_owned_by_another_user_is_rejected(root_owned_dir: Path, tmp_path: Path) -> None:
    (file := root_owned_dir / "rules.toml").touch()
    (link := tmp_path / "link").symlink_to("shared/../shared")
    require_safe_parents(link / "rules.toml")
    os.chown(link, 4712, 0, follow_symlinks=False)
    with pytest.raises(KeyFileError, match=rf"{link} belongs to another user, who could replace"):
        require_safe_parents(link / "rules.toml")
    require_safe_parents(file)
    os.chown(root_owned_dir, 4712, 0)
    with pytest.raises(KeyFileError, match=rf"{root_owned_dir} belongs to another user"):
        require_safe_parents(file)


@pytest.mark.external
def test_file_under_world_writable_mount_point_is_accepted_only_in_container(
    root_owned_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root_owned_dir.chmod(0o777)
    monkeypatch.setattr(Path, "is_mount", lambda directory: directory == root_owned_dir)
    with pytest.raises(KeyFileError):
        require_safe_parents(root_owned_dir / "rules.toml")
    monkeypatch.setenv("ACP_CONTAINER", "1")
    require_safe_parents(root_owned_dir / "rules.toml")


@pytest.mark.external
def test_file_owned_by_another_user_is_rejected(root_owned_dir: Path) -> None:
    write_private(root_owned_dir / "key", b"data")
    assert read_private(root_owned_dir / "key") == b"data", "root could read it anyway"
    require_owned(root_owned_dir)
    os.chown(root_owned_dir / "key", 4711, 4711)
    assert read_private(root_owned_dir / "key") == b"data"
    os.chown(root_owned_dir / "key", 4712, 0)
    with pytest.raises(KeyFileError, match=r"key belongs to another user \(uid 4712\)"):
        read_private(root_owned_dir / "key")
    os.chown(root_owned_dir, 4712, 0)
    with pytest.raises(KeyFileError, match="belongs to another user"):
        require_protected(root_owned_dir)


@pytest.mark.parametrize("name", ["../shared/file", "link", "linked/file", "linked/back", "../shared/deleted"])
def test_require_protected_with_path_that_leaves_node_directory_raises(tmp_path: Path, name: str) -> None:
    node_dir = tmp_path / "node"
    node_dir.mkdir(mode=0o700)
    shared = tmp_path / "shared"
    shared.mkdir(mode=0o755)
    for directory in (node_dir, shared):
        (directory / "file").touch(mode=0o644)
    (node_dir / "link").symlink_to(shared / "file")
    (node_dir / "linked").symlink_to(shared)
    (shared / "back").symlink_to(node_dir / "file")
    require_protected(node_dir, node_dir / name)
    shared.chmod(0o777)
    with pytest.raises(KeyFileError):
        require_protected(node_dir, node_dir / name)


def test_require_protected_with_writable_directory_on_the_way_raises_if_reachable(tmp_path: Path) -> None:
    file = tmp_path / "policies" / "current" / "rules.toml"
    file.parent.mkdir(mode=0o755, parents=True)
    file.touch(mode=0o644)
    (tmp_path / "policies").chmod(0o777)
    tmp_path.chmod(0o700)
    require_protected(tmp_path, file)
    tmp_path.chmod(0o755)
    with pytest.raises(KeyFileError):
        require_protected(tmp_path, file)


@pytest.mark.parametrize("name", [".", "rules.toml"])
@pytest.mark.parametrize(
    ("mode", "group", "attributes", "is_safe"),
    [
        (0o775, "ana", ["system.posix_acl_default"], True),
        (0o775, "ana ana", [], True),
        (0o775, "ana ben", [], False),
        (0o775, "staff", [], False),
        (0o775, "", [], False),
        (0o775, "ana", ["system.posix_acl_access"], False),
        (0o777, "ana", [], False),
        (0o755, "staff ben", ["system.posix_acl_access"], True),
    ],
)
def test_read_protected_applies_one_rule_to_writable_files_and_directories(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    mode: int,
    group: str,
    attributes: list[str],
    is_safe: bool,
) -> None:
    pose_as_ana(monkeypatch, *group.split())
    monkeypatch.setattr(os, "listxattr", lambda _path: attributes)
    (tmp_path / "rules.toml").touch()
    (tmp_path / name).chmod(mode)
    with nullcontext() if is_safe else pytest.raises(KeyFileError):
        files.read_protected(tmp_path / "rules.toml", 1)

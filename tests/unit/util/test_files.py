"""Private files: modes are judged by their bits (so for root as well), and writes are whole or not at all."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import NoReturn

import pytest

from replication._util import files
from replication._util.files import (
    KeyFileError,
    read_file,
    read_private,
    require_guarded,
    require_own,
    require_safe_way,
    write_file,
    write_private,
)
from replication.errors import OperatorError


@pytest.fixture(params=[0o000, 0o022, 0o277])
def umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.usefixtures("umask")
def test_the_mode_is_0600_whatever_the_umask(tmp_path: Path) -> None:
    write_private(tmp_path / "secret", b"data")
    assert stat.S_IMODE((tmp_path / "secret").stat().st_mode) == 0o600
    assert read_private(tmp_path / "secret") == b"data"
    assert [path.name for path in tmp_path.iterdir()] == ["secret"]


def test_the_file_never_exists_with_another_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_an_open_file_is_replaced_by_a_closed_one(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(b"old")
    path.chmod(0o666)
    write_private(path, b"new")
    assert read_private(path) == b"new"


def test_data_is_on_disk_before_the_rename_and_the_rename_before_the_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = []
    real_fsync = os.fsync
    real_replace = Path.replace

    def fsync(descriptor: int) -> None:
        events.append("directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        real_fsync(descriptor)

    def replace(source: Path, target: Path) -> Path:
        assert source.read_bytes() == b"data"
        events.append("rename")
        return real_replace(source, target)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(Path, "replace", replace)
    write_private(tmp_path / "secret", b"data")
    assert events == ["file", "rename", "directory"]


@pytest.mark.parametrize("call", ["fsync", "fchmod"])
def test_a_failed_write_leaves_the_old_file_and_no_draft(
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


def test_a_pipe_or_device_is_written_to_and_not_replaced(tmp_path: Path) -> None:
    """`acp audit export --output /dev/null` as root left a regular file there, for all programs of the host."""
    path = tmp_path / "pipe"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    write_file(path, b"x")
    assert os.read(reader, 9) == b"x"
    os.close(reader)
    with pytest.raises(OperatorError, match="could not be written"):
        write_file(path, b"nobody reads it")
    assert path.is_fifo()


def test_a_missing_directory_is_named(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="nowhere"):
        write_private(tmp_path / "nowhere" / "secret", b"data")


@pytest.mark.parametrize("mode", [0o640, 0o620, 0o610, 0o604, 0o602, 0o601, 0o644, 0o777, 0o440])
def test_a_file_open_to_others_is_refused_with_the_fix(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "my key"
    write_private(path, b"data")
    path.chmod(mode)
    with pytest.raises(OperatorError, match=rf"mode {mode:04o}.*run: chmod 600 '{path}'"):
        read_private(path)


@pytest.mark.parametrize("mode", [0o600, 0o400, 0o700])
def test_a_file_for_the_owner_alone_is_accepted(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "secret"
    write_private(path, b"data")
    path.chmod(mode)
    assert read_private(path) == b"data"


def test_a_link_is_judged_by_what_it_points_to(tmp_path: Path) -> None:
    write_private(tmp_path / "secret", b"data")
    (tmp_path / "link").symlink_to("secret")
    assert read_private(tmp_path / "link") == b"data"
    (tmp_path / "secret").chmod(0o644)
    with pytest.raises(KeyFileError, match="0644"):
        read_private(tmp_path / "link")


def test_what_is_no_regular_file_is_refused_and_hangs_nobody(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    with pytest.raises(KeyFileError, match="not a regular file"):
        read_private(tmp_path / "pipe")
    with pytest.raises(KeyFileError, match=r"not a regular file|cannot be read"):
        read_private(tmp_path)
    with pytest.raises(KeyFileError, match="cannot be read: No such file"):
        read_private(tmp_path / "nothing")


def test_a_huge_file_is_refused(tmp_path: Path) -> None:
    write_private(tmp_path / "secret", bytes(files.MAX_PEM_BYTES))
    assert len(read_private(tmp_path / "secret")) == files.MAX_PEM_BYTES
    write_private(tmp_path / "secret", bytes(files.MAX_PEM_BYTES + 1))
    with pytest.raises(KeyFileError, match="cannot be a key"):
        read_private(tmp_path / "secret")


def test_a_public_file_is_whole_too_and_errors_are_of_the_kind_that_is_asked_for(tmp_path: Path) -> None:
    before = os.umask(0o027)
    try:
        write_file(tmp_path / "public", b"data")
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "public").stat().st_mode) == 0o640, "as the umask has it"
    assert read_file(tmp_path / "public", 4) == b"data"
    with pytest.raises(KeyFileError, match="larger than 3 bytes"):
        read_file(tmp_path / "public", 3, KeyFileError)
    with pytest.raises(KeyFileError, match="cannot be read: No such file"):
        read_file(tmp_path / "none", 3, KeyFileError)
    with pytest.raises(KeyFileError, match="could not be written: No such file"):
        write_file(tmp_path / "none" / "file", b"", KeyFileError)


@pytest.fixture
def others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, not_run: Callable[[str], NoReturn]) -> Path:
    """A directory of root's, in which this process is another user, who has a group to itself."""
    if os.geteuid():
        not_run("only root can give files to others")
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    monkeypatch.setattr(os, "getegid", lambda: 4711)
    (directory := tmp_path / "shared").mkdir()
    return directory


def test_who_else_may_write_to_a_directory_could_exchange_what_is_in_it(others: Path) -> None:
    (file := others / "deep" / "rules.toml").parent.mkdir()
    file.touch()
    require_safe_way(file)
    for mode, group, is_safe in (
        (0o777, 0, False),
        (0o1777, 0, True),  # as /tmp: nobody can rename what belongs to others
        (0o775, 4712, False),
        (0o775, 4711, True),  # nobody else is in it
        (0o755, 0, True),
    ):
        os.chown(others, 0, group)
        others.chmod(mode)
        with nullcontext() if is_safe else pytest.raises(KeyFileError, match=rf"{others} can be written.*chmod go-w"):
            require_safe_way(file)


def test_a_directory_or_link_of_somebody_else_leads_to_what_they_like(others: Path, tmp_path: Path) -> None:
    (file := others / "rules.toml").touch()
    (link := tmp_path / "link").symlink_to("shared/../shared")
    require_safe_way(link / "rules.toml")
    os.chown(link, 4712, 0, follow_symlinks=False)
    with pytest.raises(KeyFileError, match=rf"{link} belongs to another user, who could exchange"):
        require_safe_way(link / "rules.toml")
    require_safe_way(file)
    os.chown(others, 4712, 0)
    with pytest.raises(KeyFileError, match=rf"{others} belongs to another user"):
        require_safe_way(file)


def test_a_volume_is_open_to_all_and_safe(others: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    others.chmod(0o777)
    monkeypatch.setattr(Path, "is_mount", lambda directory: directory == others)
    require_safe_way(others / "rules.toml")


def test_what_belongs_to_another_user_is_refused(others: Path) -> None:
    write_private(others / "key", b"data")
    assert read_private(others / "key") == b"data", "root could read it anyway"
    require_own(others)
    os.chown(others / "key", 4711, 4711)
    assert read_private(others / "key") == b"data"
    os.chown(others / "key", 4712, 0)
    with pytest.raises(KeyFileError, match=r"key belongs to another user \(uid 4712\)"):
        read_private(others / "key")
    os.chown(others, 4712, 0)
    with pytest.raises(KeyFileError, match="belongs to another user"):
        require_guarded(others)

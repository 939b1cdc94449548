"""Tests that no reader or writer follows the lead of another user, and that a user's own links work."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
from tests.support.planted import OTHER, give_away, plant, snapshot

import replication
from replication._util import files, logs, ownership, paths
from replication._util.errors import KeyFileError
from replication._util.host.descriptors import read_regular_file
from replication._util.paths import UnsafePathError
from replication.errors import OperatorError


def write(path: Path, mode: str) -> None:
    with paths.open_file(path, mode) as file:
        file.write(b"new")


READERS: dict[str, Callable[[Path], object]] = {
    "read_file": lambda path: files.read_file(path, 99),
    "read_private": files.read_private,
    "read_protected": lambda path: files.read_protected(path, 99),
    "read_if_present": files.read_if_present,
    "read_regular_file": lambda path: read_regular_file(path, 99),
}
OPERATIONS: dict[str, Callable[[Path], object]] = {
    **READERS,
    "write_file": lambda path: files.write_file(path, b"new"),
    "append": lambda path: write(path, "ab"),
    "truncate": lambda path: write(path, "wb"),
    "make_directory": lambda path: paths.make_directory(path / "a" / "b", parents=True),
    "claim_directory": paths.claim_directory,
    "require_exclusive": paths.require_exclusive,
    "real_path": paths.real_path,
}
REFUSED = (UnsafePathError, OperatorError)


@pytest.fixture(autouse=True)
def without_sudo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SUDO_UID", raising=False)


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    (tmp_path / "private").mkdir(0o700)
    files.write_private(file := tmp_path / "private" / "secret", b"secret")
    return file


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    (directory := tmp_path / "shared").mkdir()
    give_away(directory)
    return directory


@pytest.fixture
def root(not_run: Callable[[str], NoReturn]) -> None:
    if os.geteuid():
        not_run("only root can change file ownership")


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("layout", ["last step", "middle step", "behind an own link"])
def test_planted_link_is_refused(secret: Path, shared: Path, operation: str, layout: str) -> None:
    path = plant(shared / "link", secret.parent) / "secret" if layout == "middle step" else plant(shared / "a", secret)
    if layout == "behind an own link":
        (path := shared.parent / "own").symlink_to("shared/a")
    before = snapshot(secret.parent)
    with pytest.raises(REFUSED, match=f"{shared}.*(another|other) user"):
        OPERATIONS[operation](path)
    assert snapshot(secret.parent) == before


@pytest.mark.parametrize("operation", sorted(OPERATIONS.keys() - READERS.keys()))
def test_planted_dangling_link_creates_nothing(secret: Path, shared: Path, operation: str) -> None:
    with pytest.raises(REFUSED):
        OPERATIONS[operation](plant(shared / "link", secret.with_name("new")))
    assert list(secret.parent.iterdir()) == [secret]


def test_removal_and_rotation_follow_no_planted_link(secret: Path, shared: Path) -> None:
    with pytest.raises(UnsafePathError):
        paths.remove_file(plant(shared / "directory", secret.parent) / "secret")
    logs.rotate(plant(shared / "node.log", secret), 1)
    paths.remove_file(shared / "node.log")
    assert (secret.read_bytes(), os.listdir(shared)) == (b"secret", ["directory"])  # noqa: PTH208


@pytest.mark.parametrize("operation", [*READERS, "append", "truncate"])
@pytest.mark.parametrize("mode", [0o777, 0o1777])
def test_planted_hard_link_is_refused(secret: Path, tmp_path: Path, operation: str, mode: int) -> None:
    (tmp_path / "link").hardlink_to(secret)
    assert files.read_file(tmp_path / "link", 99) == b"secret"
    tmp_path.chmod(mode)
    with pytest.raises(REFUSED):
        OPERATIONS[operation](tmp_path / "link")
    assert secret.read_bytes() == b"secret"


def test_hard_link_that_is_removed_after_the_open_is_refused(
    secret: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (shared / "link").hardlink_to(secret)
    real = os.open

    def open_and_remove(name: str, *arguments: Any, **options: Any) -> int:
        descriptor = real(name, *arguments, **options)
        if name == "link":
            (shared / name).unlink()
        return descriptor

    monkeypatch.setattr(os, "open", open_and_remove)
    with pytest.raises(UnsafePathError):
        paths.read_bytes(shared / "link")


@pytest.mark.parametrize("operation", ["read_file", "write_file", "append", "truncate", "make_directory"])
@pytest.mark.parametrize("swapped", ["directory", "directory/secret"])
def test_link_that_appears_between_any_two_system_calls_is_not_followed(
    secret: Path, shared: Path, monkeypatch: pytest.MonkeyPatch, operation: str, swapped: str
) -> None:
    before = snapshot(secret.parent)
    remaining = 0

    def racing(call: Callable[..., object]) -> Callable[..., object]:
        def run(*arguments: object, **options: object) -> object:
            nonlocal remaining
            remaining -= 1
            if remaining == 0:
                with suppress(FileNotFoundError):
                    (base / swapped).rename(base / "moved")
                (base / swapped).symlink_to(secret.parent if swapped == "directory" else secret)
            return call(*arguments, **options)

        return run

    for moment in range(1, 1000):
        (base := shared / str(moment)).joinpath("directory").mkdir(parents=True)
        if operation != "make_directory":
            (base / "directory/secret").write_bytes(b"harmless")
        give_away(base, base / "directory")
        with monkeypatch.context() as patch, suppress(OSError, OperatorError):
            patch.chdir(base)
            remaining = moment
            for name in ("open", "lstat", "readlink", "mkdir", "replace"):
                patch.setattr(os, name, racing(getattr(os, name)))
            assert OPERATIONS[operation](Path("directory/secret")) != b"secret"
        assert snapshot(secret.parent) == before
        if remaining > 0:
            break
    assert 4 < moment < 999


@pytest.mark.parametrize("operation", READERS)
@pytest.mark.parametrize("mode", [0o755, 0o1777])
def test_own_links_are_followed(secret: Path, tmp_path: Path, operation: str, mode: int) -> None:
    tmp_path.chmod(mode)
    for name, target in {"here": ".", "absolute": secret.parent, "file": "here/absolute/../private/secret"}.items():
        (tmp_path / name).symlink_to(target)
    assert READERS[operation](tmp_path / "file") == b"secret"
    assert paths.real_path(tmp_path / "file") == secret


def test_plain_files_in_directory_of_another_user_are_read_and_written(shared: Path) -> None:
    paths.make_directory(shared / "a" / "b", 0o700, parents=True)
    files.write_file(shared / "file", b"old ")
    give_away(shared / "file")
    write(shared / "file", "ab")
    assert files.read_file(shared / "file", 99) == b"old new"
    write(shared / "file", "wb")
    assert (files.read_file(shared / "file", 99), (shared / "a/b").stat().st_mode & 0o777) == (b"new", 0o700)


@pytest.mark.parametrize("directory", ["/dev/fd", "/proc/self/fd"])
def test_descriptors_are_read_and_written_by_name(directory: str, secret: Path) -> None:
    reader, writer = os.pipe()
    files.write_file(f"{directory}/{writer}", b"piped")
    os.close(writer)
    assert files.read_file(f"{directory}/{reader}", 99) == b"piped"
    os.close(reader)
    with secret.open("rb") as file:
        secret.unlink()  # as a shell does for a here-document
        assert files.read_private(f"{directory}/{file.fileno()}") == b"secret"


def test_standard_output_is_written_by_name(capfd: pytest.CaptureFixture[str]) -> None:
    files.write_file("/dev/stdout", b"shown")
    assert capfd.readouterr().out == "shown"


def test_errors_name_the_whole_path_and_leak_no_descriptor(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    before = len(list(Path("/proc/self/fd").iterdir()))
    for name, problem in {"loop": "symbolic links", "missing/file": "No such file"}.items():
        with pytest.raises(OSError, match=f"{problem}.*{tmp_path / name}"):
            paths.read_bytes(tmp_path / name)
    assert len(list(Path("/proc/self/fd").iterdir())) == before


@pytest.mark.external
@pytest.mark.usefixtures("root")
@pytest.mark.parametrize(
    ("link_owner", "owner", "group", "mode", "is_followed"),
    [
        (0, 0, 0, 0o775, True),
        (1000, 1000, 1000, 0o775, True),  # The caller of sudo, who has a private group.
        (1000, 0, 0, 0o1777, True),
        (0, 0, 1001, 0o750, True),
        (1001, 0, 0, 0o1777, False),
        (1001, 0, 0, 0o755, False),
        (0, 1001, 1001, 0o700, False),  # The owner of a directory can rename any link in it.
        (0, 1001, 1001, 0o1777, False),
        (0, 0, 1001, 0o770, False),
        (1000, 1000, 1000, 0o707, False),
    ],
)
def test_link_is_followed_only_if_root_or_the_caller_of_sudo_controls_it(
    secret: Path,
    shared: Path,
    monkeypatch: pytest.MonkeyPatch,
    link_owner: int,
    owner: int,
    group: int,
    mode: int,
    is_followed: bool,
) -> None:
    monkeypatch.setenv("SUDO_UID", "1000")
    monkeypatch.setenv("SUDO_GID", "1000")
    monkeypatch.setattr("grp.getgrgid", lambda gid: SimpleNamespace(gr_name=str(gid), gr_mem=[]))
    monkeypatch.setattr("pwd.getpwuid", lambda uid: SimpleNamespace(pw_name=str(uid)))
    monkeypatch.setattr("pwd.getpwall", list)
    os.lchown(link := plant(shared / "link", secret), link_owner, 0)
    os.chown(shared, owner, group)
    shared.chmod(mode)
    with nullcontext() if is_followed else pytest.raises(UnsafePathError):
        assert paths.read_bytes(link) == b"secret"


@pytest.mark.external
@pytest.mark.usefixtures("root")
def test_ordinary_user_reads_own_hard_link_in_tmp_unless_the_file_is_private(
    secret: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (link := tmp_path / "link").hardlink_to(secret)
    os.chown(link, 4711, 4711)
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    with pytest.raises(paths.UnsafePathError):
        paths.read_bytes(link)
    link.chmod(0o644)
    assert paths.read_bytes(link) == b"secret"


@pytest.mark.external
@pytest.mark.usefixtures("root")
def test_ordinary_user_follows_own_links_and_those_of_a_directory_owner(
    secret: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = 4711
    for name, mode, directory_owner, link_owner in (("group", 0o775, user, user), ("deploy", 0o755, OTHER, OTHER)):
        (directory := tmp_path / name).mkdir()
        directory.chmod(mode)
        (directory / "link").symlink_to(secret)
        os.lchown(directory / "link", link_owner, OTHER)
        os.chown(directory, directory_owner, OTHER)
        with pytest.raises(paths.UnsafePathError):
            paths.read_bytes(directory / "link")
        with monkeypatch.context() as patch:
            patch.setattr(os, "geteuid", lambda: user)
            assert paths.read_bytes(directory / "link") == secret.read_bytes()


def test_hard_link_to_own_link_in_sticky_directory_is_refused(secret: Path, tmp_path: Path) -> None:
    secret.with_name("link").symlink_to(secret)
    os.link(secret.with_name("link"), tmp_path / "copy", follow_symlinks=False)
    tmp_path.chmod(0o1777)
    with pytest.raises(UnsafePathError):
        paths.read_bytes(tmp_path / "copy")


@pytest.mark.external
@pytest.mark.usefixtures("root")
@pytest.mark.parametrize("operation", ["read_file", "write_file", "append"])
def test_pipe_of_another_user_is_refused_without_blocking(shared: Path, operation: str) -> None:
    os.mkfifo(shared / "pipe")
    give_away(shared / "pipe")
    with pytest.raises(REFUSED, match=f"uid {OTHER}"):
        OPERATIONS[operation](shared / "pipe")


@pytest.mark.external
@pytest.mark.usefixtures("root")
def test_file_that_another_user_has_prepared_in_tmp_is_read_but_not_extended(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    (file := tmp_path / "events").touch()
    give_away(file)
    with pytest.raises(UnsafePathError):
        write(file, "ab")
    assert paths.read_bytes(file) == b""


@pytest.mark.external
@pytest.mark.usefixtures("root")
def test_root_claims_directory_of_another_user_only_on_mount_of_container(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "is_container_mount", lambda _: False)
    with pytest.raises(UnsafePathError, match=f"{shared} .* uid {OTHER}"):
        paths.claim_directory(shared / "state")
    assert not (shared / "state").exists()
    monkeypatch.setattr(paths, "is_container_mount", lambda _: True)
    paths.claim_directory(shared / "state")
    assert (shared / "state").is_dir()


@pytest.mark.external
@pytest.mark.usefixtures("root")
def test_root_uses_no_node_directory_inside_directory_of_another_user(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "is_container_mount", lambda _: False)
    (shared / "node").mkdir(0o700)
    with pytest.raises(KeyFileError):
        files.require_protected(shared / "node")


@pytest.mark.parametrize(("mark", "path", "expected"), [("/", "/proc", True), ("/", "/", False), ("", "/proc", False)])
def test_container_mount_needs_a_container_and_another_device(
    monkeypatch: pytest.MonkeyPatch, mark: str, path: str, expected: bool
) -> None:
    monkeypatch.delenv("ACP_CONTAINER", raising=False)
    monkeypatch.setattr(ownership, "_CONTAINER_MARKS", [mark])
    assert ownership.is_container_mount(Path(path).stat()) == expected


DIRECT_CALL = re.compile(
    r"(os|io|gzip|lzma|bz2|tarfile)\.(open|chmod|chown|truncate|remove|link|symlink|makedirs|replace)|sqlite3\.connect"
    r"|shutil\.(copy|copy2|copyfile|copytree|move|rmtree|chown)|ElementTree\.parse"
    r"|.*\.((read|write)_(text|bytes)|mkdir|touch|chmod|unlink|rmdir|rename|symlink_to|load_cert_chain)"
)

DIRECT_CALLERS = {
    "The path is in /proc, /sys or /dev, or is code of the process or of its policy": {
        "acp_harness/source_edits.py": 2,
        "_util/host/memory.py": 1,
        "_util/host/privileges.py": 2,
        "_util/host/proc.py": 1,
        "admin/executor/command.py": 1,
        "admin/issuer/kubernetes.py": 1,
        "enforcer/supervisor/cgroup.py": 9,
        "enforcer/supervisor/process_tree.py": 2,
        "policy/modules.py": 1,
        "policy/root_code.py": 1,
        "policy/surroundings.py": 1,
        "policy/worker_main.py": 1,
        "ui/html.py": 1,
    },
    "The command has just created a private temporary directory": {
        "acp_harness/bench.py": 1,
        "acp_harness/bugs.py": 2,
        "acp_harness/demo.py": 2,
        "acp_harness/demo_story.py": 4,
        "api/local_socket.py": 1,
        "cli/agents/evaluate.py": 1,
        "cli/agents/policy.py": 1,
        "cli/common/service_user.py": 3,
        "history/scratch.py": 1,
    },
    "The directory has passed `require_exclusive`, `claim_directory` or `require_protected`": {
        "acp_harness/scenario_commands.py": 3,
        "_util/listener.py": 3,
        "_util/sqlite.py": 2,
        "admin/enrollment/enroll.py": 2,
        "admin/enrollment/provision.py": 3,
        "admin/executor/journal.py": 1,
        "admin/hosts/backup_restore.py": 4,
        "admin/hosts/host_services.py": 6,
        "admin/hosts/only_voter.py": 4,
        "admin/hosts/recovery.py": 6,
        "admin/intake/service.py": 1,
        "admin/issuer/administration.py": 3,
        "admin/issuer/joining.py": 5,
        "admin/issuer/service.py": 1,
        "admin/local/dev_directory.py": 2,
        "enforcer/gate/cache.py": 6,
        "enforcer/sidecar/tokens.py": 1,
        "node/rpc/local_listener.py": 4,
        "node/runtime/log_keeper.py": 2,
        "node/runtime/revocations.py": 1,
        "node/setup/directory.py": 2,
        "node/storage/archive_directory.py": 6,
        "node/storage/state_transfer.py": 2,
        "node/storage/store.py": 4,
        "node/storage/volume.py": 1,
        "node/tool_calls/verdicts/recorder.py": 1,
        "node/tool_calls/verdicts/verdict_keeper.py": 2,
        "node/tool_calls/verdicts/verdict_log.py": 4,
        "policy/source_files.py": 2,
        "ui/console/server.py": 1,
    },
    "The call opens no path": {
        "cli/common/help.py": 1,
    },
}
"""The number of direct calls in each file, by the reason why they are safe."""


def is_direct(call: ast.Call) -> bool:
    """Return whether a call lets the kernel resolve a path."""
    name, arguments = ast.unparse(call.func), [ast.unparse(item) for item in (*call.args, *call.keywords)]
    if any(re.match(r"(opener=.*)?open_descriptor|(src_)?dir_fd=|':memory:'", item) for item in arguments):
        return False
    if name.endswith(".replace") and len(call.args) == 1 and not call.keywords and name != "dataclasses.replace":
        return True  # `Path.replace`. The method of a string has two arguments.
    if name.endswith(".open") and all(
        re.fullmatch(r"'[rwxab+]+'|(encoding|errors|buffering)=.*", a) for a in arguments
    ):
        return bool(arguments)
    return name == "open" or bool(DIRECT_CALL.fullmatch(name))


@pytest.mark.slow
def test_source_opens_paths_directly_only_where_no_other_user_controls_them() -> None:
    """A new call belongs in `paths` or `files`, or else in the list, under the reason why it is safe."""
    source = Path(replication.__file__).parent.parent
    found = {
        str(file.relative_to(source)).removeprefix("replication/"): count
        for file in (*source.glob("replication/**/*.py"), *source.glob("acp_harness/*.py"))
        if (
            count := sum(
                isinstance(node, ast.Call) and is_direct(node) for node in ast.walk(ast.parse(file.read_text()))
            )
        )
    }
    allowed = {name: count for group in DIRECT_CALLERS.values() for name, count in group.items()}
    assert {name: count for name, count in found.items() if count > allowed.get(name, 0)} == {}

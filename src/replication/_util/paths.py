"""Opening a path without following the lead of another user.

A user who can write to a directory can put a link there, and so make a process with more rights read or overwrite any
file. Checking a path and then opening it does not help, because the link can appear in between. `locate` therefore
resolves a path itself: it opens one directory after another with `O_NOFOLLOW`, and follows a link only if root, this
user or the caller of sudo owns it and nobody else can have put it there. The operation then uses the last directory's
descriptor. Single files can thus be read and written in any directory, even in that of a service.

SQLite, `shutil` and other programs resolve paths themselves. Root gives them only paths that have passed
`require_exclusive`, which no other user can change afterward.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, cast

from replication._util.ownership import caller, is_container_mount, is_host_file, is_shared, is_trusted_owner

_MAX_STEPS: Final = 4096
"""The most names in a path and in its links, which can form a loop."""

_ENTER: Final = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY
"""The flags that open a directory without the right to list it. macOS has no `O_PATH`."""


class UnsafePathError(PermissionError):
    """Another user controls where a path leads. Callers report it like any other `OSError`."""


class PathStep(NamedTuple):
    """An entry of an open directory.

    Attributes:
        directory: The directory's descriptor, or None for the working directory.
        name: The entry's name in that directory.
        path: The entry's path, without links.
        status: The result of `lstat`, or None if the entry does not exist.
    """

    directory: int | None
    name: str
    path: str
    status: os.stat_result | None


@contextmanager
def locate(
    path: str | os.PathLike[str], *, follow: bool = True, visit: Callable[[PathStep], object] = lambda _: None
) -> Iterator[PathStep]:
    """Yield the place to which a path leads. It is a link only without `follow`, or for a descriptor in /proc.

    `visit` is called for each step before that place, which is a directory or a link unless it is missing.

    Raises:
        UnsafePathError: Another user can have planted a link on the way.
        OSError: A directory on the way is missing or cannot be entered.
    """
    remaining = [*reversed(Path(path).parts or ".")]
    directory, prefix = None, ""
    with ExitStack() as descriptors:
        try:
            for _ in range(_MAX_STEPS):
                name = remaining.pop()
                place = PathStep(directory, name, os.path.join(prefix, name), _lstat(directory, name))  # noqa: PTH118
                is_link = bool(place.status and stat.S_ISLNK(place.status.st_mode) and (remaining or follow))
                if is_link or remaining:
                    visit(place)
                if is_link and (target := _read_link(place)):
                    remaining += reversed(Path(target).parts or ".")
                elif remaining:
                    directory = os.open(name, _ENTER | (0 if is_link else os.O_NOFOLLOW), dir_fd=directory)
                    descriptors.callback(os.close, directory)
                    prefix = place.path
                else:
                    yield place
                    return
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        except OSError as error:
            error.filename = os.fspath(path)  # The system calls know only one name each.
            raise


def open_descriptor(path: str | os.PathLike[str], flags: int, mode: int = 0o666) -> int:
    """Open a file like `os.open`, or raise `UnsafePathError` if another user can have planted it or a link to it."""
    with suppress(FileNotFoundError):  # Kubernetes deletes the previous version of a volume after redirecting its link.
        return _open(path, flags, mode)
    return _open(path, flags, mode)


def open_file(path: str | os.PathLike[str], mode: str = "rb") -> BinaryIO:
    """Open a file in a binary mode like `open`, through `open_descriptor`."""
    return cast("BinaryIO", open(path, mode, opener=open_descriptor))


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    """Return the contents of a file, through `open_descriptor`."""
    with open_file(path) as file:
        return file.read()


def real_path(path: Path) -> Path:
    """Resolve a path whose directory exists. Unlike `Path.resolve`, this follows no link of another user."""
    with suppress(FileNotFoundError), locate(path.absolute()) as place:
        return Path(os.path.normpath(place.path))
    return path.absolute()


def remove_file(path: Path) -> None:
    """Remove a file or a link if it exists."""
    with suppress(FileNotFoundError), locate(path, follow=False) as place:
        os.unlink(place.name, dir_fd=place.directory)


def make_directory(path: Path, mode: int = 0o777, *, parents: bool = False) -> None:
    """Create a directory with `mode` unless it exists. With `parents`, create those too, with the default mode."""

    def create(place: PathStep, mode: int = 0o777) -> None:
        if place.status is None:
            with suppress(FileExistsError):
                os.mkdir(place.name, mode, dir_fd=place.directory)

    with locate(path, visit=lambda step: create(step) if parents else None) as place:
        create(place, mode)
        if not stat.S_ISDIR(os.lstat(place.name, dir_fd=place.directory).st_mode):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))


def claim_directory(path: Path, mode: int = 0o777, *, parents: bool = False) -> None:
    """Create a directory unless it exists, for files that are then used by their paths. See `require_exclusive`."""
    require_exclusive(path)  # Before anything is created.
    make_directory(path, mode, parents=parents)
    require_exclusive(path)  # In a sticky directory, another user may have been faster.


def require_exclusive(path: Path) -> None:
    """Raise `UnsafePathError` if another user has planted a link in `path`, or can do so later and mislead root.

    Other users may keep their files in a directory that they share. So may root on a container's mount, because the
    owner is a user of the host, who has chosen to mount it.
    """

    def visit(place: PathStep) -> None:
        status = place.status
        is_judged = status and stat.S_ISDIR(status.st_mode) and os.geteuid() == 0
        if status and is_judged and (problem := _control(Path(place.path), status)) and not is_container_mount(status):
            raise UnsafePathError(
                errno.EACCES,
                f"{place.path} is a directory that {problem}, so another user could lead root to any file. Use a "
                "directory that only you can change, or run the command as the owner",
            )

    with suppress(FileNotFoundError), locate(path.absolute(), visit=visit) as place:
        visit(place)
        if place.status:
            _require_genuine(place, place.status, place.status.st_nlink, is_written=False)


def _lstat(directory: int | None, name: str) -> os.stat_result | None:
    try:
        return os.lstat(name, dir_fd=directory)
    except FileNotFoundError:
        return None


def _read_link(place: PathStep) -> str:
    """Return the target of a link that no other user can have planted, or "" if only the kernel can follow it.

    Nobody else can replace such a link, so it is still the same when it is read.
    """
    link, parent = cast("os.stat_result", place.status), os.lstat(".", dir_fd=place.directory)
    own_process = _lstat(None, "/proc/self")
    if own_process and os.path.samestat(link, own_process):  # In a container, it can seem to belong to another user.
        return ""
    directory = Path(place.path).parent
    # An ordinary user also follows the links of a directory's owner, as Linux does, and its own in a group's directory.
    if os.geteuid() != 0 and link.st_uid in (os.geteuid(), parent.st_uid) and not parent.st_mode & stat.S_IWOTH:
        pass
    elif _is_foreign(place.path, link) or (link.st_nlink > 1 and _is_open_to_others(directory, parent)):
        raise _refusal(f"{place.path} is a link that uid {link.st_uid} owns")
    elif problem := _control(directory, parent):
        raise _refusal(f"{place.path} is a link in a directory that {problem}")
    return "" if own_process and link.st_dev == own_process.st_dev else os.readlink(place.name, dir_fd=place.directory)


def _open(path: str | os.PathLike[str], flags: int, mode: int) -> int:
    is_written = bool(flags & (os.O_WRONLY | os.O_RDWR))
    with locate(path, follow=not flags & os.O_NOFOLLOW) as place, ExitStack() as cleanup:
        if place.status and not stat.S_ISREG(place.status.st_mode):  # Merely opening a pipe or a device has effects.
            _require_genuine(place, place.status, place.status.st_nlink, is_written=is_written)
        else:
            flags |= os.O_NONBLOCK  # A pipe may take the file's place. Regular files ignore this flag.
        if not (place.status and stat.S_ISLNK(place.status.st_mode)):  # `locate` leaves only descriptors to the kernel.
            flags |= os.O_NOFOLLOW
        descriptor = os.open(place.name, flags & ~os.O_TRUNC, mode, dir_fd=place.directory)
        cleanup.callback(os.close, descriptor)
        # A name that has just been removed still counts, or removing a hard link in time would hide it.
        entry, status = _lstat(place.directory, place.name), os.fstat(descriptor)
        names = entry.st_nlink if entry and os.path.samestat(entry, status) else status.st_nlink + 1
        _require_genuine(place, status, names, is_written=is_written)
        if flags & os.O_TRUNC and stat.S_ISREG(status.st_mode):
            os.ftruncate(descriptor, 0)
        cleanup.pop_all()
    return descriptor


def _require_genuine(place: PathStep, status: os.stat_result, names: int, *, is_written: bool) -> None:
    """Refuse a file that another user can have planted. `names` is its number of hard links."""
    is_foreign, is_regular = _is_foreign(place.path, status), stat.S_ISREG(status.st_mode)
    if stat.S_ISDIR(status.st_mode) or not (is_foreign or names > 1):
        return
    parent = os.lstat(".", dir_fd=place.directory)
    if is_regular and is_foreign and status.st_uid == parent.st_uid:  # A user's own file is all that it can expose.
        return
    if is_regular and status.st_uid == os.geteuid() != 0 and status.st_mode & stat.S_IROTH and not is_written:
        return  # An ordinary user's file that everyone may read.
    if names > 1:
        problem = "is a hard link"
    elif not is_regular:
        problem = "is not a regular file"
    elif is_written and parent.st_mode & stat.S_IWOTH:
        problem = "already exists"
    else:
        return
    if _is_open_to_others(Path(place.path).parent, parent):
        raise _refusal(f"{place.path} {problem}, belongs to uid {status.st_uid}, and is in a directory of other users")


def _is_foreign(path: str | Path, status: os.stat_result) -> bool:
    """Return whether a file belongs to another user."""
    return not is_trusted_owner(status.st_uid) and not is_host_file(Path(path), status)


def _control(directory: Path, status: os.stat_result) -> str:
    """Return why another user can replace the entries of a directory, or "" if none can."""
    if _is_foreign(directory, status):
        return f"belongs to uid {status.st_uid}"
    is_writable = is_shared(directory, status) and is_shared(directory, status, caller())
    return "other users can write to" if is_writable and not is_host_file(directory, status) else ""


def _is_open_to_others(directory: Path, status: os.stat_result) -> bool:
    """Return whether another user can add entries to a directory."""
    return bool(_control(directory, status) or (status.st_mode & stat.S_ISVTX and status.st_mode & 0o022))


def _refusal(problem: str) -> UnsafePathError:
    return UnsafePathError(
        errno.EACCES,
        f"{problem}, so another user may have planted it. Name the real file or another directory, or run the command "
        "as the owner",
    )

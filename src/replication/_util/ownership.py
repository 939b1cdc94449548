"""Who can change a file or a directory, judged by its owner, its mode and its mount.

A read-only mount alone exempts nothing, because other users may reach the same files through a writable mount, as they
do under systemd's `ProtectSystem`. `_is_kubernetes_volume` and `is_host_file` recognize the mounts of containers.
The exemptions that would be unsafe on a host apply only with `ACP_CONTAINER=1`, which the container image sets.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

GROUP_AND_OTHER: Final = stat.S_IRWXG | stat.S_IRWXO
_OTHERS_WRITE: Final = stat.S_IWGRP | stat.S_IWOTH

_CONTAINER_MARKS: Final = ("/.dockerenv", "/run/.containerenv", "/run/secrets/kubernetes.io")
"""What Docker, Podman and Kubernetes add to the file system of any image."""


def caller() -> tuple[int, int]:
    """Return the user and group IDs of the caller of sudo, or without sudo those of this process."""
    uid, gid = os.environ.get("SUDO_UID", ""), os.environ.get("SUDO_GID", "")
    return (int(uid), int(gid)) if uid.isdecimal() and gid.isdecimal() else (os.geteuid(), os.getegid())


def is_trusted_owner(uid: int) -> bool:
    """Return whether a user's links and code count as those of this process.

    In a user namespace, root's files belong to the owner of /. The owner of this program's files controls it anyway.
    """
    return uid in (0, os.geteuid()) or uid in (caller()[0], Path("/").stat().st_uid, Path(__file__).stat().st_uid)


def is_container_mount(status: os.stat_result) -> bool:
    """Return whether a file is on a volume or a bind mount of a container, and only the host's users can change it.

    Every user of a container can write to its temporary directories. In any image but ours, a user whom the container
    knows may be one of its own.
    """
    if status.st_dev in (os.stat(path).st_dev for path in ("/", "/tmp", "/dev/shm") if os.path.exists(path)):  # noqa: PTH110, PTH116, S108
        return False
    is_outsider = status.st_uid == 0 or not _is_known(pwd.getpwuid, status.st_uid)
    return is_container() or (is_outsider and any(map(os.path.exists, _CONTAINER_MARKS)))


def is_shared(directory: Path, status: os.stat_result, user: tuple[int, int] | None = None) -> bool:
    """Return whether other users can replace the entries of a directory.

    Sticky directories such as /tmp are safe. Mount points in a container are exempt, because Kubernetes makes a
    container's private volumes world-writable.
    """
    if status.st_mode & stat.S_ISVTX or (is_container() and directory.is_mount()):
        return False
    return is_writable_by_others(directory, status, user) and not _is_kubernetes_volume(directory)


def is_writable_by_others(path: Path, status: os.stat_result, user: tuple[int, int] | None = None) -> bool:
    """Return whether the permissions let another user write. The user's private group has no other user.

    `user` has the user's ID and group ID, by default those of this process.
    """
    write_bits = status.st_mode & _OTHERS_WRITE
    if write_bits != stat.S_IWGRP:
        return bool(write_bits)
    return not _is_own_group(status.st_gid, user) or _has_acl(path)


def _has_acl(path: Path) -> bool:
    """Return whether a file has an access control list. Its group bits then also cover the users in that list."""
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except OSError as error:
        return error.errno != errno.ENOTSUP


def is_container() -> bool:
    """Return whether this process runs in a container whose image says so."""
    return os.environ.get("ACP_CONTAINER") == "1"


def is_read_only(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _is_kubernetes_volume(directory: Path) -> bool:
    """Return whether a directory is a ConfigMap or Secret volume, which has mode 0777 but is mounted read-only.

    The kubelet creates the link `..data`. No other user can create a link that belongs to root.
    """
    link = directory / "..data"
    return link.is_symlink() and link.lstat().st_uid == 0 and is_read_only(directory)


def is_host_file(path: Path, status: os.stat_result) -> bool:
    """Return whether `path` was mounted read-only into a container, and only a user of the host can change it.

    The container has no user with the owner's ID, and no group that may write.
    """
    if not is_container() or status.st_uid in owners() or status.st_dev == Path("/").stat().st_dev:
        return False
    is_link = stat.S_ISLNK(status.st_mode)
    write_bits = 0 if is_link else status.st_mode & _OTHERS_WRITE
    if write_bits & stat.S_IWOTH or (write_bits and _is_known(grp.getgrgid, status.st_gid)):
        return False
    return not _is_known(pwd.getpwuid, status.st_uid) and is_read_only(path.parent if is_link else path)


def _is_known(look_up: Callable[[int], object], number: int) -> bool:
    try:
        look_up(number)
    except KeyError:
        return False
    return True


def _is_own_group(gid: int, user: tuple[int, int] | None) -> bool:
    """Return whether `gid` is the private group of a user, to which many systems give write access.

    A directory service such as LDAP may list no members of a shared group, so the group must also have the user's name.
    A container has no such service, and its user may have no name.
    """
    uid, primary_gid = user or (os.geteuid(), os.getegid())
    if gid != primary_gid or _has_other_members(gid, uid):
        return False
    if is_container():
        return True
    try:
        group, name = grp.getgrgid(gid), pwd.getpwuid(uid).pw_name
    except KeyError:
        return False
    return group.gr_name == name and set(group.gr_mem) <= {name}


def _has_other_members(gid: int, uid: int) -> bool:
    members = next((group.gr_mem for group in grp.getgrall() if group.gr_gid == gid), [])
    others = (user for user in pwd.getpwall() if user.pw_uid not in (0, uid))
    return any(user.pw_gid == gid or user.pw_name in members for user in others)


def is_provided_by_root(path: Path, status: os.stat_result) -> bool:
    """Return whether root shares a secret with this user alone, through the read permission of the file's group.

    PostgreSQL accepts such keys too. Kubernetes creates them for `fsGroup`, which can be a supplementary group, and
    systemd for `LoadCredential`, with the group root.
    """
    if status.st_uid != 0 or status.st_mode & GROUP_AND_OTHER != stat.S_IRGRP or os.geteuid() == 0:
        return False
    groups = (os.getegid(), 0, *os.getgroups()) if is_read_only(path) else (os.getegid(),)
    return status.st_gid in groups and not _has_other_members(status.st_gid, os.geteuid())


def owners() -> tuple[int, int]:
    """Return the users who may own the files of this process."""
    return 0, os.geteuid()

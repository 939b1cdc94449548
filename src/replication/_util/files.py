"""Bounded reads, atomic writes, permission checks, and passphrase encryption for secrets that leave the host.

The check looks at mode bits and not at whether *this* process may read: a node that runs as root may read
everything, and still must not start on a key that every user of the host could have copied.
"""

from __future__ import annotations

import contextlib
import grp
import os
import pwd
import secrets
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from replication._util.escape import quoted
from replication.errors import OperatorError

MAX_PEM_BYTES: Final = 64 * 1024
"""A key or certificate has about 1 KiB; anything much larger is the wrong file."""

MIN_PASSPHRASE: Final = 12
"""In characters. An attacker with the file can try a few passphrases per second and core, offline."""

_SALT_BYTES: Final = 16
_NONCE_BYTES: Final = 12

_PRIVATE_MODE: Final = 0o600
_GROUP_AND_OTHER: Final = stat.S_IRWXG | stat.S_IRWXO
_OTHERS_ENTER: Final = stat.S_IXGRP | stat.S_IXOTH
_OTHERS_WRITE: Final = stat.S_IWGRP | stat.S_IWOTH


class KeyFileError(OperatorError, reason="KEY_FILE_REFUSED"):
    """A key file is missing, damaged, locked with another passphrase, or open to other users."""


def read_file(
    path: str | os.PathLike[str], limit: int, error_class: type[OperatorError] = OperatorError, hint: str = ""
) -> bytes:
    """The contents of a file of at most `limit` bytes. Raises `error_class`, with `hint` if it cannot be read."""
    try:
        with Path(path).open("rb") as file:
            data = file.read(limit + 1)
    except OSError as error:
        hint = hint or "Check the path and the owner."
        raise error_class(f"{path} cannot be read: {error.strerror}. {hint}") from error
    if len(data) > limit:
        raise error_class(f"{path} is larger than {limit} bytes. Check that it is the right file.")
    return data


@contextlib.contextmanager
def new_file(
    path: str | os.PathLike[str], error_class: type[OperatorError] = OperatorError, *, private: bool = False
) -> Iterator[BinaryIO]:
    """Yield a file that atomically and durably replaces `path` when the block ends without an error.

    A device or pipe is written to directly, so that root cannot replace /dev/null by accident. Raises `error_class` if
    the directory is missing, full or not writable.
    """
    target = Path(path)
    draft = target.with_name(f".{target.name}.{secrets.token_hex(8)}.tmp")
    mode = _PRIVATE_MODE if private else 0o666  # which the umask narrows
    try:
        if target.exists() and not target.is_file():
            descriptor = os.open(target, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)  # a pipe without a reader fails
            os.set_blocking(descriptor, True)
            with os.fdopen(descriptor, "wb") as file:
                yield file
            return
        try:
            descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
            with os.fdopen(descriptor, "wb") as file:
                if private:
                    os.fchmod(file.fileno(), mode)  # whatever the umask took away
                yield file
                file.flush()
                os.fsync(file.fileno())
            draft.replace(target)
        except BaseException:
            with contextlib.suppress(OSError):
                draft.unlink()
            raise
        sync_directory(target.parent)
    except OSError as error:
        raise error_class(
            f"{target} could not be written: {error.strerror}. Check the directory and its free space."
        ) from error


def write_file(path: str | os.PathLike[str], data: bytes, error_class: type[OperatorError] = OperatorError) -> None:
    """Replace `path` with `data`, atomically and durably. Raises `error_class`."""
    with new_file(path, error_class) as file:
        file.write(data)


def write_private(path: str | os.PathLike[str], data: bytes) -> None:
    """`write_file` for a secret, with mode 0600. Raises KeyFileError."""
    with new_file(path, KeyFileError, private=True) as file:
        file.write(data)


def require_guarded(node_dir: Path, *files: Path) -> None:
    """Raise KeyFileError if other users could change or replace one of `files`; missing files are skipped.

    Modes inside `node_dir` are ignored if others cannot enter it.
    """
    is_closed = not node_dir.stat().st_mode & _OTHERS_ENTER
    for path in dict.fromkeys((node_dir, *(file.parent for file in files if file.is_relative_to(node_dir)), *files)):
        if path.exists():
            is_inside = path.is_relative_to(node_dir)
            if not is_inside:
                require_safe_way(path)
            require_own(path, is_closed=is_inside and is_closed)


def require_own(path: Path, *, is_closed: bool = False) -> None:
    """Raise KeyFileError if `path` belongs to another user, or is writable by others. `is_closed` says that they cannot
    reach it, and skips the second check.
    """
    status = path.stat()
    _require_owner(path, status)
    if status.st_mode & _OTHERS_WRITE and not is_closed:
        raise KeyFileError(
            f"{path} can be changed by other users, who could decide what is done here, and whom to trust. Read it; if "
            f"nobody has changed it, run: chmod go-w {quoted(path)}"
        )


def require_safe_way(path: Path) -> None:
    """Raise KeyFileError unless every directory and symbolic link leading to `path` belongs to this user or root, and is
    writable by no one else. OpenSSH applies the same rule to authorized_keys.
    """
    *way, _ = _parts(path)
    for part in way:
        status = part.lstat()
        if status.st_uid not in _owners():
            problem = "belongs to another user"
            remedy = "Choose a directory of your own."
        elif stat.S_ISDIR(status.st_mode) and _is_shared(part, status):
            problem = "can be written by other users"
            remedy = f"Run: chmod go-w {quoted(part)}"
        else:
            continue
        raise KeyFileError(f"{part} {problem}, who could exchange {path}. {remedy}")


def _parts(path: Path) -> Iterator[Path]:
    """Each directory and symbolic link visited while resolving `path`, from the root to the target."""
    here = Path("/")
    left = [*reversed(path.absolute().parts)]
    while left:
        here = here.parent if left[-1] == ".." else here / left[-1]
        left.pop()
        yield here
        if here.is_symlink():
            left += reversed(here.readlink().parts)
            here = here.parent


def _is_shared(directory: Path, status: os.stat_result) -> bool:
    """Whether other users can replace entries of a directory. Sticky directories such as /tmp are safe. Mount points are
    exempt: Kubernetes makes a container's private volumes world-writable.
    """
    who = status.st_mode & _OTHERS_WRITE
    if not who or status.st_mode & stat.S_ISVTX or directory.is_mount():
        return False
    return who != stat.S_IWGRP or not _is_own_group(status.st_gid)


def _is_own_group(number: int) -> bool:
    """Whether nobody else is in a group: many systems make one for each user, and let it write by default."""
    voters = next((group.gr_mem for group in grp.getgrall() if group.gr_gid == number), [])
    others = (user for user in pwd.getpwall() if user.pw_uid not in _owners())
    return number == os.getegid() and not any(user.pw_gid == number or user.pw_name in voters for user in others)


def _owners() -> tuple[int, int]:
    return 0, os.geteuid()


def _require_owner(path: str | os.PathLike[str], status: os.stat_result) -> None:
    if status.st_uid not in _owners():
        raise KeyFileError(
            f"{path} belongs to another user (uid {status.st_uid}), who could change it at any time. Run this as that "
            f"user; or read it, and run: chown {os.geteuid()} {quoted(path)}"
        )


def read_private(path: str | os.PathLike[str]) -> bytes:
    """Contents of a private file. Owner and mode are those of the open file, so no swap can come in between. Raises
    KeyFileError: the file is missing, not a regular file, too large, of another user, or open to others in any way.
    """
    try:
        # O_NONBLOCK: opening a named pipe by mistake must not hang the start of a node.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        with os.fdopen(descriptor, "rb") as file:
            _require_private(path, os.fstat(file.fileno()))
            data = file.read(MAX_PEM_BYTES + 1)
    except OSError as error:
        raise KeyFileError(
            f"{path} cannot be read: {error.strerror}. Check the path and the owner of the file."
        ) from error
    if len(data) > MAX_PEM_BYTES:
        raise KeyFileError(f"{path} is larger than {MAX_PEM_BYTES} bytes and cannot be a key. Check the path.")
    return data


def seal(data: bytes, passphrase: str, bound_to: bytes) -> bytes:
    """Encrypt and authenticate `data` with AES-256-GCM, under a key derived from `passphrase` by scrypt.

    `bound_to` is associated data: not encrypted, but required by `unseal`. Raises KeyFileError if the passphrase is
    shorter than `MIN_PASSPHRASE`.
    """
    if len(passphrase) < MIN_PASSPHRASE:
        raise KeyFileError(f"A passphrase of under {MIN_PASSPHRASE} characters is soon guessed. Choose another.")
    salt = os.urandom(_SALT_BYTES)
    nonce = os.urandom(_NONCE_BYTES)
    return salt + nonce + AESGCM(_stretch(passphrase, salt)).encrypt(nonce, data, bound_to)


def unseal(sealed: bytes, passphrase: str, bound_to: bytes) -> bytes:
    """Decrypt the result of `seal`. Raises KeyFileError for a wrong passphrase or modified data."""
    salt = sealed[:_SALT_BYTES]
    nonce = sealed[_SALT_BYTES : _SALT_BYTES + _NONCE_BYTES]
    try:
        return AESGCM(_stretch(passphrase, salt)).decrypt(nonce, sealed[len(salt + nonce) :], bound_to)
    except (InvalidTag, ValueError) as error:
        raise KeyFileError("The passphrase is wrong, or somebody has changed the file.") from error


def _stretch(passphrase: str, salt: bytes) -> bytes:
    """Derive a key with OWASP's scrypt parameters: 64 MiB and some tenths of a second per attempt."""
    return Scrypt(salt, length=32, n=2**16, r=8, p=2).derive(passphrase.encode("utf-8"))


def _require_private(path: str | os.PathLike[str], status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeyFileError(f"{path} is not a regular file. Give the path of the key file itself.")
    _require_owner(path, status)
    if status.st_mode & _GROUP_AND_OTHER:
        mode = stat.S_IMODE(status.st_mode)
        raise KeyFileError(
            f"{path} has mode {mode:04o}: other users could read or change this secret. "
            f"If nobody has, run: chmod 600 {quoted(path)}; otherwise replace the key."
        )


def sync_directory(directory: Path) -> None:
    """fsync a directory, so that a rename in it survives a power loss."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

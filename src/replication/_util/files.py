"""File helpers: size-limited reads, atomic writes, permission checks and passphrase encryption.

Passphrase encryption protects secrets that leave the host.

The permission checks inspect the mode bits, not the access rights of this process. A node that runs as root can read
any file, but must still refuse to start with a key that other users could have copied.

All readers and writers open their paths through `paths`, so they follow no link of another user.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import secrets
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from replication._util.errors import KeyFileError
from replication._util.host.descriptors import DIRECTORY, opened
from replication._util.ownership import (
    GROUP_AND_OTHER,
    is_host_file,
    is_provided_by_root,
    is_read_only,
    is_shared,
    is_writable_by_others,
    owners,
)
from replication._util.paths import (
    PathStep,
    UnsafePathError,
    locate,
    open_descriptor,
    open_file,
    read_bytes,
    require_exclusive,
)
from replication._util.shell import shell_quote
from replication._util.text import decode_text
from replication.errors import OperatorError

MAX_PEM_BYTES: Final = 64 * 1024
"""The size limit for a key or TLS certificate file. Such a file has about 1 KiB, so a larger file is a mistake."""

MIN_PASSPHRASE_LENGTH: Final = 12
"""The minimum passphrase length in characters. An attacker with the file can try a few guesses per second per core."""

_TOO_LARGE: Final = "{} is larger than {} bytes. Check that it is the right file."

_SALT_BYTES: Final = 16
_NONCE_BYTES: Final = 12

_PRIVATE_MODE: Final = 0o600
_OTHERS_ENTER: Final = stat.S_IXGRP | stat.S_IXOTH


def read_file(
    path: str | os.PathLike[str], limit: int, error_class: type[OperatorError] = OperatorError, hint: str = ""
) -> bytes:
    """Return a text file in UTF-8 without a byte order mark, however it was saved. `limit` applies to the result.

    Raises:
        OperatorError: As for `read_binary`, or the file is in an unknown encoding.
    """
    # UTF-16 takes up to twice as many bytes, and two for its mark.
    raw = read_binary(path, limit, error_class, hint, stored_limit=2 * limit + 2)
    if len(data := _as_utf8(raw, path, error_class)) > limit:
        raise error_class(_TOO_LARGE.format(path, limit))
    return data


def _as_utf8(raw: bytes, path: object, error_class: type[OperatorError]) -> bytes:
    """Decode a file. A PEM file also loses its blank lines, which parsers take for the end of a header."""
    data = decode_text(raw, path, error_class).encode()
    is_pem = data.lstrip().startswith(b"-----BEGIN ")
    return b"".join(line for line in data.splitlines(keepends=True) if line.strip()) if is_pem else data


def read_binary(
    path: str | os.PathLike[str],
    limit: int,
    error_class: type[OperatorError] = OperatorError,
    hint: str = "",
    *,
    stored_limit: int = 0,
) -> bytes:
    """Return the bytes of a file of at most `limit` bytes, or of `stored_limit` bytes if the caller will decode them.

    Raises:
        OperatorError: The file is unreadable or too large. The error has the class `error_class`, and ends with `hint`
            if the file is unreadable.
    """
    try:
        with open_file(path) as file:
            data = file.read(max(limit, stored_limit) + 1)
    except OSError as error:
        hint = hint or "Check the path and the owner."
        raise error_class(f"{path} cannot be read: {error.strerror}. {hint}") from error
    if len(data) > max(limit, stored_limit):
        raise error_class(_TOO_LARGE.format(path, limit))
    return data


@contextlib.contextmanager
def atomic_write(
    path: str | os.PathLike[str], error_class: type[OperatorError] = OperatorError, *, private: bool = False
) -> Iterator[BinaryIO]:
    """Yield a file that atomically and durably replaces `path` if the `with` block ends without an error.

    A device or pipe is written directly, so that root cannot replace /dev/null or /dev/stdout by accident. With
    `private`, the file gets mode 0600.

    Raises:
        OperatorError: The directory is missing, full or not writable, or another user has planted a link. The error has
            the class `error_class`.
    """
    target = Path(path)
    mode = _PRIVATE_MODE if private else 0o666  # The umask restricts this further.
    try:
        with locate(target) as end:
            is_stream = end.status and (not stat.S_ISREG(end.status.st_mode) or target.parent == Path("/dev"))
        if is_stream:
            # O_NONBLOCK makes a pipe without a reader fail instead of hanging.
            descriptor = open_descriptor(target, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_CLOEXEC)
            os.set_blocking(descriptor, True)
            with os.fdopen(descriptor, "wb") as file:
                yield file
            return
        temporary = f".{target.name}.{secrets.token_hex(8)}.tmp"
        with opened(target.parent, DIRECTORY) as directory:
            try:
                flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
                with os.fdopen(os.open(temporary, flags, mode, dir_fd=directory), "wb") as file:
                    if private:
                        os.fchmod(file.fileno(), mode)  # Restore the bits that the umask removed.
                    yield file
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(temporary, target.name, src_dir_fd=directory, dst_dir_fd=directory)
            except BaseException:
                with contextlib.suppress(OSError):
                    os.unlink(temporary, dir_fd=directory)
                raise
            os.fsync(directory)
    except OSError as error:
        raise error_class(
            f"{target} could not be written: {error.strerror}. Check the directory and its free space."
        ) from error


def read_if_present(path: Path) -> bytes | None:
    """Return the content of a regular file, or None if there is no such file."""
    return read_bytes(path) if path.is_file() else None


def write_file(path: str | os.PathLike[str], data: bytes, error_class: type[OperatorError] = OperatorError) -> None:
    """Replace `path` with `data` atomically and durably, raising `error_class` on failure."""
    with atomic_write(path, error_class) as file:
        file.write(data)


def write_private(path: str | os.PathLike[str], data: bytes) -> None:
    """Write a secret to `path` atomically with mode 0600, raising `KeyFileError` on failure."""
    with atomic_write(path, KeyFileError, private=True) as file:
        file.write(data)


def require_protected(node_dir: Path, *files: Path) -> None:
    """Raise `KeyFileError` if other users could modify or replace one of `files`. Missing files are skipped.

    Permissions inside `node_dir` are ignored if other users cannot enter that directory. A path with `..` or a symbolic
    link can leave the directory, so it counts as outside.
    """
    is_unreachable = node_dir.exists() and not node_dir.stat().st_mode & _OTHERS_ENTER
    for file in dict.fromkeys((node_dir, *files)):
        steps = _steps_inside(node_dir, file)
        if steps is None:
            # A missing file is checked too, because another user could delete it between a read and this check.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                require_safe_parents(file)
        for path in steps or [file]:
            if path.exists():
                require_owned(path, is_unreachable=steps is not None and is_unreachable)
    try:
        require_exclusive(node_dir)
    except UnsafePathError as error:
        raise KeyFileError(f"{node_dir} cannot be used: {error.strerror}.") from error


def _steps_inside(directory: Path, path: Path) -> list[Path] | None:
    """Return the paths that lead from `directory` down to `path`, or None if the way could leave `directory`."""
    if not path.is_relative_to(directory):
        return None
    names = path.relative_to(directory).parts
    steps = [directory.joinpath(*names[: index + 1]) for index in range(len(names))]
    return None if ".." in names or any(step.is_symlink() for step in steps) else steps


def read_protected(path: Path, limit: int) -> bytes:
    """Return the bytes of a file that no other user can modify, replace or redirect with a symbolic link.

    Raises:
        KeyFileError: The file is unreadable, is larger than `limit` bytes, or is under the control of another user.
    """
    try:
        target = _require_safe_steps(path)
        _require_owner(target, target.lstat())  # In a sticky directory, another user may have just created a link.
        require_owned(target)
    except OSError as error:
        raise KeyFileError(f"{path} cannot be read: {error.strerror}. Check the path.") from error
    return read_binary(target, limit, KeyFileError)


def require_owned(path: Path, *, is_unreachable: bool = False) -> None:
    """Raise `KeyFileError` if `path` belongs to another user or is writable by other users.

    Set `is_unreachable` if other users cannot reach the path, to skip the check of the write permissions.
    """
    status = path.stat()
    if is_host_file(path, status):
        return
    _require_owner(path, status)
    if not is_unreachable and is_writable_by_others(path, status):
        raise KeyFileError(
            f"{path} can be changed by other users, who could use it to take control of this process. Check "
            f"that its contents are unmodified, then run: chmod go-w {shell_quote(path)}" + _mount_hint(path, "0444")
        )


def require_safe_parents(path: Path) -> None:
    """Raise `KeyFileError` if another user controls a directory or symbolic link on the way to `path`.

    Each must belong to this user or root, and must not be writable by other users. OpenSSH applies the same rule to
    authorized_keys.
    """
    try:
        _require_safe_steps(path)
    except FileNotFoundError:  # Kubernetes deletes the previous version of a volume after it has redirected the link.
        _require_safe_steps(path)


def _require_safe_steps(path: Path) -> Path:
    """Check each step on the way to `path`, and return the path at which the steps end."""

    def check(step: PathStep) -> None:
        part, status = Path(step.path), step.status
        if status is None:  # The walk must end here, because another user may be about to create the step.
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        if is_host_file(part, status):
            return
        if status.st_uid not in owners():
            raise KeyFileError(
                f"{part} belongs to another user, who could replace {path}. Use a directory that you own."
            )
        if stat.S_ISDIR(status.st_mode) and is_shared(part, status):
            raise KeyFileError(
                f"{part} can be written by other users, who could replace {path}. Run: chmod go-w {shell_quote(part)}"
            )

    with locate(path.absolute(), visit=check) as place:
        return Path(place.path)


def _mount_hint(path: Path, mode: str) -> str:
    """Return the alternative to chmod for a file on a read-only mount."""
    return f" (for a Kubernetes volume, set fsGroup and defaultMode: {mode})" if is_read_only(path) else ""


def _require_owner(path: str | os.PathLike[str], status: os.stat_result) -> None:
    if status.st_uid not in owners():
        raise KeyFileError(
            f"{path} belongs to another user (uid {status.st_uid}), who could change it at any time. Run this "
            f"command as that user, or check the contents and run: chown {os.geteuid()} {shell_quote(path)}"
        )


def read_private(path: str | os.PathLike[str]) -> bytes:
    """Return a private text file in UTF-8, as `read_file` does. Raise `KeyFileError` as `read_private_binary` does."""
    return _as_utf8(read_private_binary(path), path, KeyFileError)


def read_private_binary(path: str | os.PathLike[str]) -> bytes:
    """Return the bytes of a file that only its owner can access.

    The owner and mode are checked on the open file, so the file cannot be swapped between the check and the read.

    Raises:
        KeyFileError: The file is missing, is not a regular file, is too large, belongs to another user, or grants any
            permission to other users.
    """
    try:
        # O_NONBLOCK keeps a node from hanging at startup if the path is a named pipe.
        descriptor = open_descriptor(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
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


def require_long_passphrase(passphrase: str) -> None:
    """Raise `KeyFileError` if a new passphrase is shorter than `MIN_PASSPHRASE_LENGTH`."""
    if len(passphrase) < MIN_PASSPHRASE_LENGTH:
        raise KeyFileError(f"The passphrase is too short. Use at least {MIN_PASSPHRASE_LENGTH} characters.")


def seal(data: bytes, passphrase: str, associated_data: bytes) -> bytes:
    """Encrypt and authenticate `data` with AES-256-GCM, under a key derived from `passphrase` by scrypt.

    `associated_data` is authenticated but not encrypted, and has to be passed to `unseal` too.

    Raises:
        KeyFileError: The passphrase is shorter than `MIN_PASSPHRASE_LENGTH`.
    """
    require_long_passphrase(passphrase)
    salt = os.urandom(_SALT_BYTES)
    nonce = os.urandom(_NONCE_BYTES)
    return salt + nonce + AESGCM(_derive_key(passphrase, salt)).encrypt(nonce, data, associated_data)


def unseal(sealed: bytes, passphrase: str, associated_data: bytes) -> bytes:
    """Decrypt the result of `seal`, raising `KeyFileError` if the passphrase is wrong or the data was modified."""
    salt = sealed[:_SALT_BYTES]
    nonce = sealed[_SALT_BYTES : _SALT_BYTES + _NONCE_BYTES]
    try:
        return AESGCM(_derive_key(passphrase, salt)).decrypt(nonce, sealed[len(salt + nonce) :], associated_data)
    except (InvalidTag, ValueError) as error:
        raise KeyFileError("The passphrase is wrong, or the file has been modified.") from error


def _derive_key(passphrase: str, salt: bytes) -> bytes:
    """Derive a key with OWASP's scrypt parameters, which cost 64 MiB and a few tenths of a second per attempt."""
    return Scrypt(salt, length=32, n=2**16, r=8, p=2).derive(passphrase.encode("utf-8"))


def _require_private(path: str | os.PathLike[str], status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeyFileError(f"{path} is not a regular file. Give the path of the key file itself.")
    _require_owner(path, status)
    if status.st_mode & GROUP_AND_OTHER and not is_provided_by_root(Path(path), status):
        mode = stat.S_IMODE(status.st_mode)
        raise KeyFileError(
            f"{path} has mode {mode:04o}, so other users could read or change this secret. If it may have "
            f"been exposed, replace the key. Otherwise run: chmod 600 {shell_quote(path)}"
            + _mount_hint(Path(path), "0440")
        )


def sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that a rename in it survives a power loss."""
    with opened(directory, DIRECTORY) as descriptor:
        os.fsync(descriptor)


@contextlib.contextmanager
def locked_directory(directory: Path) -> Iterator[None]:
    """Hold the exclusive lock of a directory, after waiting for any other holder."""
    with opened(directory, DIRECTORY) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield

"""Keeps root from running Python code of a policy that another user can change.

Root accepts a file only if it and every directory above it belong to root or to the caller of sudo, and nobody else can
write to them. Nobody else can then swap the file after the check. The rule applies to each import in a process that has
loaded a policy's function, and to the files that root reads for a copy, because the copy would belong to root.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Final

from replication._util.host.systemd import TMPFILES, UNCONFINED
from replication._util.ownership import caller, is_container_mount, is_shared, is_trusted_owner, is_writable_by_others
from replication._util.paths import PathStep, locate
from replication.policy.errors import PolicyError, UntrustedCodeError
from replication.policy.modules import Module, PinnedLoader


def require_trusted(path: Path, *, missing_ok: bool = False) -> None:
    """Raise `PolicyError` if this process is root, and another user can change a file or what its path leads to."""
    if os.geteuid() != 0:
        return
    try:
        with locate(path.absolute(), visit=_require_trusted_step) as place:
            _require_trusted_step(place)
    except OSError as error:
        if not (missing_ok and isinstance(error, FileNotFoundError)):
            raise PolicyError(f"{path} cannot be read: {error.strerror}.") from error


def _require_trusted_step(place: PathStep) -> None:
    path, status = Path(place.path), place.status
    if status is None:
        raise FileNotFoundError(0, "No such file or directory")
    if stat.S_ISLNK(status.st_mode) or is_container_mount(status):  # `locate` judges links, and the host its mounts.
        return
    is_writable = is_shared if stat.S_ISDIR(status.st_mode) else is_writable_by_others
    if not is_trusted_owner(status.st_uid) or (is_writable(path, status) and is_writable(path, status, caller())):
        raise UntrustedCodeError(
            f"Root does not run this policy's Python code, because another user can change {path} (owner "
            f"{status.st_uid}, mode {stat.S_IMODE(status.st_mode):04o}). Run the command as the node's user, or check "
            "the files and let only root write to them."
        )


class _TrustedFinder(MetaPathFinder):
    """Applies `require_trusted` to the modules that the later finders find."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        if spec is not None and spec.origin and spec.has_location:
            file = Path(getattr(spec.loader, "archive", spec.origin))  # A module can be in a ZIP file.
            require_trusted(file)
            if isinstance(spec.loader, SourceFileLoader) and not _may_use_bytecode(Path(spec.cached or file)):
                spec.loader = PinnedLoader(name, Module(spec.origin, file.read_bytes()))
        return spec


_FINDER: Final = _TrustedFinder()


def _may_use_bytecode(file: Path) -> bool:
    """Return whether a file of bytecode is trusted. A missing one is, unless another user could still supply it."""
    with suppress(PolicyError):
        require_trusted(file, missing_ok=True)
        return not any(parent.exists() and parent.stat().st_mode & stat.S_ISVTX for parent in file.parents[:2])
    return False


def guard_imports(policy_file: Path, subject: str) -> None:
    """Raise `PolicyError` unless this process may run the functions of a policy file, and guard its later imports."""
    # No check of the path would be enough, because root also installs the policy files that a node put in its backup.
    if os.geteuid() == 0 and TMPFILES.exists():
        raise PolicyError(
            f"{subject}: root does not run a policy's Python code on a host with installed services. Run the command "
            "as an ordinary user, on a copy that this user can read. To test the policy of this host's node, run acp "
            "policy test without a path."
        )
    if UNCONFINED in os.environ:
        raise PolicyError(
            f"{subject}: the code was not run, because this command could not be confined like the node's unit. That "
            "needs Linux 5.12 and CAP_SYS_ADMIN. Run the command as an ordinary user, on a copy of the policy."
        )
    require_trusted(policy_file, missing_ok=True)  # A worker that replaces another needs no files.
    if os.geteuid() == 0 and _FINDER not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _FINDER)

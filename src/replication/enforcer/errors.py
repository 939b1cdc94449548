"""The exceptions of `replication.enforcer` that have an error code. `replication.errors` has their public bases."""

from __future__ import annotations

from typing import Final

from replication.errors import OperatorError, PeerError, PermitUnavailableError


class StatusListUnusableError(OperatorError, reason="STATUS_LIST_UNUSABLE"):
    """This host has no usable status list, so its gates block all agents.

    The status list is missing, too old or dated in the future, it could not be written, or the cluster was rolled back.

    Check that `acp sidecar` (or `acp up`) is running and can write to its directory, and that the host's clock
    is correct. After a rollback, run `acp node restore`. The exception's `cause` attribute is "missing", "stale",
    "ahead", "unwritable" or "rollback".
    """

    CAUSES: Final = ("missing", "stale", "ahead", "unwritable", "rollback")

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(message)
        self.cause = cause


class StatusListLockedError(OperatorError, reason="STATUS_LIST_LOCKED"):
    """Another process is already writing the status list to the directory.

    Run one `acp service publish` per directory. A second `acp sidecar` stands by instead of failing.
    """


class SourceError(PeerError, reason="STATUS_LIST_SOURCE_FAILED"):
    """A web server or node did not return a requested status list file.

    Check the source's address, and that `acp service publish` keeps the source up to date. The other sources are still
    used.
    """


class CgroupUnavailableError(OperatorError):
    """The supervisor cannot create a cgroup for the agent, and `--require-cgroup` was given.

    The supervisor needs Linux 5.14 or later, a mounted cgroup2 file system, and write access to its own cgroup. Run it
    as root, or in a systemd unit with `Delegate=yes`.
    """


class NotAuthenticatedError(PermitUnavailableError, reason="SIDECAR_TOKEN_REFUSED"):
    """A request to the sidecar has no token, or its token is unknown or revoked.

    Create a token with `acp sidecar token AGENT`, and send it as `Authorization: Bearer TOKEN`. Alternatively, start
    the sidecar with `--agent NAME`, so that the listener fixes the agent's name.
    """

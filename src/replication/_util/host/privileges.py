"""Dropping the privileges of root."""

from __future__ import annotations

import os
import pwd
import resource

from replication.errors import OperatorError


def become(user: str) -> None:
    """Change the user of this process from root to the system user `user`, permanently.

    Linux does not let that user trace a process that has changed its user ID. The process may therefore keep root's
    terminal, as long as it does not execute another program.

    Raises:
        OperatorError: The user does not exist.
    """
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise OperatorError(f"The user {user} does not exist. Run deploy/systemd/install.sh again.") from None
    # Disable core dumps. The new user could cause one with SIGABRT, and read what this process loaded as root.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.chdir("/")
    os.umask(0o077)
    os.setgroups([])
    os.setresgid(account.pw_gid, account.pw_gid, account.pw_gid)
    os.setresuid(account.pw_uid, account.pw_uid, account.pw_uid)
    os.environ.update(HOME=account.pw_dir, USER=user, LOGNAME=user)

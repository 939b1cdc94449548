"""Tests of the permission checks on real mounts, as an unprivileged user in a private mount namespace."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.environment import program, require_programs

pytestmark = pytest.mark.slow

CHECK = """
import os, pathlib, sys
from replication._util.errors import KeyFileError
from replication._util.files import read_private, require_protected
os.setgroups([20002])
os.setgid(20001)
os.setuid(20001)
file = pathlib.Path("/mnt/volume/file")
try:
    require_protected(pathlib.Path("/missing"), file)
    print("protected")
    read_private(file)
    print("private")
except KeyFileError:
    pass
"""
PROJECTED = "mkdir -m 2755 ..1; touch ..1/file; ln -s ..1 ..data; ln -s ..data/file file; chmod 2777 ."
READ_ONLY = "mount --bind . /mnt/volume; mount -o remount,bind,ro /mnt/volume"
UNKNOWN_OWNER = "touch file; chown -R 30001:30001 ."
HOST_FILE = f"export ACP_CONTAINER=1; {UNKNOWN_OWNER}"


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        pytest.param(f"{PROJECTED}; {READ_ONLY}", "protected", id="config-map"),
        pytest.param(f"{PROJECTED}; chgrp 20002 file; chmod 440 file; {READ_ONLY}", "protected private", id="secret"),
        pytest.param(f"{PROJECTED}; chmod 666 file; {READ_ONLY}", "", id="writable-item"),
        pytest.param(PROJECTED, "", id="writable-mount"),
        pytest.param(f"touch file; chmod 777 .; ln -s . ..data; chown -h 65534 ..data; {READ_ONLY}", "", id="forged"),
        pytest.param(f"touch file; chmod 777 .; {READ_ONLY}", "", id="shared-directory-under-protect-system"),
        pytest.param("touch file", "protected", id="root-owned"),
        pytest.param("touch file; chgrp 20001 file; chmod 640 file", "protected private", id="own-group"),
        pytest.param("touch file; chgrp 20002 file; chmod 640 file", "protected", id="supplementary-group"),
        pytest.param(f"{HOST_FILE}; chmod 775 . file; {READ_ONLY}", "protected", id="host-user"),
        pytest.param(f"{HOST_FILE}; chmod 666 file; {READ_ONLY}", "", id="host-user-world-writable"),
        pytest.param(HOST_FILE, "", id="host-user-writable-mount"),
        pytest.param(f"{HOST_FILE}; chown 65534 file; {READ_ONLY}", "", id="local-user"),
        pytest.param(f"{UNKNOWN_OWNER}; {READ_ONLY}", "", id="subordinate-user-under-protect-system"),
    ],
)
def test_permission_checks_on_mounts_accept_only_files_that_no_other_user_controls(
    script: str, expected: str, not_run: Callable[[str], NoReturn]
) -> None:
    unshare = program("unshare")
    require_programs("mount")
    if os.geteuid() or not Path("/mnt").is_dir() or subprocess.run([unshare, "-m", "true"], check=False).returncode:
        not_run("a mount namespace needs root")
    prepare = "mount -t tmpfs -o mode=755 none /mnt; mkdir /mnt/volume; cd /mnt/volume"
    command = [unshare, "-m", "sh", "-ec", f'{prepare}; {script}; exec "$0" -c "$1"', sys.executable, CHECK]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.split() == expected.split()

"""Tests that the node raises its open file limit as far as possible, and derives its connection limit from it."""

from __future__ import annotations

import resource
import subprocess
import sys
from collections.abc import Callable
from typing import NoReturn

import pytest

from replication._util.listener import MAX_CONNECTIONS, MIN_CONNECTIONS, RESERVED_FILES

PROGRAM = """
import resource, sys
from replication._util.listener import connection_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[2])))
print(connection_limit(), resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""
REQUIRED_FILES = MAX_CONNECTIONS + RESERVED_FILES


@pytest.mark.parametrize(
    ("soft", "hard", "limit", "after"),
    [
        pytest.param(256, 4096, MAX_CONNECTIONS, REQUIRED_FILES, marks=pytest.mark.external),
        (256, 1024, 1024 - RESERVED_FILES, 1024),
        (64, 128, MIN_CONNECTIONS, 128),
        pytest.param(4000, 4096, MAX_CONNECTIONS, 4000, marks=pytest.mark.external),
    ],
)
def test_node_derives_connection_limit_from_open_file_limit(
    soft: int, hard: int, limit: int, after: int, not_run: Callable[[str], NoReturn]
) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < hard:
        not_run(f"the hard limit for open files is below {hard}")
    run = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(soft), str(hard)], capture_output=True, text=True, check=True
    )
    assert run.stdout.split() == [str(limit), str(after)]
    assert ("Raise the hard limit" in run.stderr) == (limit < MAX_CONNECTIONS)

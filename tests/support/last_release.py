"""The real source of earlier releases, which the upgrade tests take from the repository's history."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

import pytest
from tests.support.environment import NOT_RUN, program

COMMITS: Final = {"0.4.0": "c2212a20", "0.5.0": "53692e1c"}
"""The commit of each release whose data this code opens, oldest first."""

OLDEST_RELEASE, *_, LAST_RELEASE = COMMITS

LAST_PROTOCOL_VERSION: Final = 3
"""The newest protocol version of `LAST_RELEASE`."""

ROOT: Final = Path(__file__).parents[2]


def extract_release(version: str, directory: Path, *paths: str) -> None:
    """Put a release's files, or only `paths`, into a directory. End the test as NOT RUN if the clone lacks them."""
    # The engine tests run as root, which need not own the clone.
    git = [program("git"), "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    archive = subprocess.run([*git, "archive", COMMITS[version], *paths], stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        pytest.skip(f"{NOT_RUN}this clone lacks the commit of release {version}")
    subprocess.run([program("tar"), "-x", "-C", directory], input=archive.stdout, check=True)

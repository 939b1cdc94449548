"""The real source of the last release, which the upgrade tests take from the repository's history."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

import pytest
from tests.support.environment import NOT_RUN, program

RELEASE_COMMIT: Final = "c2212a20"
RELEASE_VERSION: Final = "0.4.0"
ROOT: Final = Path(__file__).parents[2]


def extract_last_release(directory: Path, *paths: str) -> None:
    """Put the release's files, or only `paths`, into a directory. End the test as NOT RUN if the clone lacks them."""
    # The engine tests run as root, which need not own the clone.
    git = [program("git"), "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    archive = subprocess.run([*git, "archive", RELEASE_COMMIT, *paths], stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        pytest.skip(f"{NOT_RUN}this clone lacks the commit of release {RELEASE_VERSION}")
    subprocess.run([program("tar"), "-x", "-C", directory], input=archive.stdout, check=True)

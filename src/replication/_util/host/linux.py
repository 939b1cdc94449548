"""Features of Linux that `os` lacks if Python was built for an old C library, as conda's builds are."""

from __future__ import annotations

import os
from typing import Final

O_PATH: Final[int] = getattr(os, "O_PATH", 0o10000000)
"""The flag that opens a file only as a location, which needs no permission to read it."""

PR_SET_PDEATHSIG: Final = 1
"""The option of prctl(2) that sends a process a signal when its parent ends."""

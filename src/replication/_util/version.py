"""The version of this release, and the check that the client package belongs to it."""

from __future__ import annotations

import shlex
import sys
from typing import Final

VERSION: Final = "0.5.0"


def require_client() -> None:
    """Check that `agent_consensus` is installed and has this version.

    Two wheels contain that package, so installing or removing `agent-consensus-client` can replace or delete the copy
    that came with `replication`. The voters decide with its formats, and must not mix releases.

    Raises:
        ImportError: The package is missing or has another version.
    """
    try:
        from agent_consensus import __version__ as found
    except ImportError:
        problem = "is missing"
    else:
        if found == VERSION:
            return
        problem = f"has version {found}"
    pip = shlex.join([sys.executable, "-P", "-m", "pip"])
    raise ImportError(
        f"replication {VERSION} needs the package agent_consensus from the same release, but that package {problem}. "
        "The wheel agent-consensus contains both. Replace SOURCE with that wheel or with your clone, and run: "
        f"{pip} uninstall --yes agent-consensus-client && {pip} install --force-reinstall --no-deps SOURCE"
    )

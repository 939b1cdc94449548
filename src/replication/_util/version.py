"""The version of the installed `agent-consensus` distribution."""

from __future__ import annotations

from functools import cache


@cache
def package_version() -> str:
    """Return the installed version, or "0+unknown" in a source tree that was never installed."""
    # Imported here because it would add about 10% to the start-up time of `acp`.
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("agent-consensus")
    except PackageNotFoundError:
        return "0+unknown"

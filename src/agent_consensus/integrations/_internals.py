"""Finds the private names of a framework on which an integration depends."""

from __future__ import annotations

from importlib.metadata import version
from pkgutil import resolve_name
from typing import Any


def require_internals(package: str, *names: str) -> list[Any]:
    """Return the objects with the given names, each written as `module:attribute`. Call this function at import.

    An override of a method that no longer exists would never run, so calls could pass unchecked.

    Raises:
        ImportError: The installed release of `package` lacks one of the objects.
    """
    try:
        return [resolve_name(name) for name in names]
    except (ImportError, AttributeError) as error:
        raise ImportError(
            f"This integration of Agent Consensus does not support {package} {version(package)}: {error}. Install the "
            f"release of {package} that the integration's guide names, or put agent_consensus.protect on each tool."
        ) from error

"""Lets a package import its public names on first use (PEP 562), so that importing the package itself is fast."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module


def import_name(package: str, modules: Mapping[str, str], name: str) -> object:
    """Import and return a public name. With its first two arguments bound, this is a package's `__getattr__`.

    Args:
        package: The name of the package.
        modules: The module that defines each name. A leading period makes a module relative to the package.
        name: The name to import.
    """
    if name not in modules:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(import_module(modules[name], package), name)

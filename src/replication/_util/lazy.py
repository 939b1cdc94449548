"""Helpers for importing late, so that a process loads only what it uses."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module


def import_name(package: str, modules: Mapping[str, str], name: str) -> object:
    """Import and return a name. With its first two arguments bound, this is a package's `__getattr__` (PEP 562).

    Args:
        package: The name of the package.
        modules: The module that defines each name. A leading period makes a module relative to the package.
        name: The name to import.
    """
    if name not in modules:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(import_module(modules[name], package), name)


@contextmanager
def loading_for_good() -> Iterator[None]:
    """Keep the garbage collector from searching what the block loads, which lives as long as the process."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()

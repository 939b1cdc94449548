"""Pins the source of the operator's Python modules, so that every worker of a policy runs the same code.

A worker records the modules that it imports while it loads the policy. Later workers of that policy, such as the
replacement of a worker that crashed, import the recorded source instead of the files, which may have been edited.

The operator's modules are the packages of the policy's functions, and all modules outside the standard library and the
directories of installed packages. They are never imported from cached bytecode, which can miss a recent edit.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Sequence
from functools import cache
from importlib.abc import MetaPathFinder
from importlib.machinery import (
    EXTENSION_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    SourceFileLoader,
    SourcelessFileLoader,
)
from importlib.util import spec_from_file_location
from pathlib import Path
from tempfile import gettempdir
from types import CodeType, ModuleType
from typing import Any, Final

from msgspec import Struct

from replication._util.text import decode_python
from replication.policy.errors import UNDECLARED, PolicyError

MAX_SOURCE_BYTES: Final = 2 * 2**20
"""The total size of the pinned source. Further modules are imported like installed packages."""

TEMPORARY_PREFIX: Final = "acp-copy-"
"""The start of the name of a temporary directory, below which a copy has the same path as its source."""

MODULE_SUFFIXES: Final = [".py", ".PY", ".Py", ".pY"]

_INSTALLED: Final = frozenset({"site-packages", "dist-packages"})


class Module(Struct, frozen=True, array_like=True):
    """The path and the source of one module."""

    path: str
    source: bytes


class _TextLoader(SourceFileLoader):
    """Loads a module in any encoding that the other files of a policy may have."""

    def source_to_code(self, data: Any, path: Any, **options: Any) -> CodeType:  # type: ignore[override]
        return super().source_to_code(decode_python(data, path, PolicyError), path, **options)


@cache
def use_text_loader(directory: Path) -> None:
    """From now on, import the modules in and below a policy's directory however they were saved."""
    loaders = (
        (ExtensionFileLoader, EXTENSION_SUFFIXES),
        (_TextLoader, MODULE_SUFFIXES),
        (SourcelessFileLoader, [".pyc"]),
    )

    def find(path: str) -> Any:
        if not Path(path).is_relative_to(directory) or not _INSTALLED.isdisjoint(
            Path(path).relative_to(directory).parts
        ):
            raise ImportError(path)  # Python then tries its own hooks.
        return FileFinder.path_hook(*loaders)(path)

    sys.path_hooks.insert(0, find)
    sys.path_importer_cache.pop(str(directory), None)


class PinnedLoader(_TextLoader):
    """Loads a module from a given source, and never from cached bytecode."""

    def __init__(self, name: str, module: Module) -> None:
        super().__init__(name, module.path)
        self._source = module.source

    def get_code(self, fullname: str | None) -> CodeType:
        return self.source_to_code(self._source, with_original_paths(self.path))  # Tracebacks show this path.


class _PinningFinder(MetaPathFinder):
    def __init__(self, modules: dict[str, Module], packages: frozenset[str]) -> None:
        self._modules = modules
        self._packages = packages

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        package = name.partition(".")[0]
        if package == "replication":
            return None
        if name not in self._modules:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
            spec = next(filter(None, specs), None)
            if spec is None or not isinstance(spec.loader, SourceFileLoader) or not self._pin(name, spec.loader.path):
                return spec
        module = self._modules[name]
        return spec_from_file_location(name, module.path, loader=PinnedLoader(name, module))

    def _pin(self, name: str, path: str) -> bool:
        """Record a module if it belongs to the operator, and return whether it was recorded."""
        package = name.partition(".")[0]
        is_library = package in sys.stdlib_module_names or not _INSTALLED.isdisjoint(Path(path).parts)
        if package not in self._packages and (is_library or package.startswith("_sysconfigdata")):
            return False
        source = Path(path).read_bytes()
        if len(source) + sum(len(module.source) for module in self._modules.values()) > MAX_SOURCE_BYTES:
            sys.stderr.write(f"The policy has too much source code, so edits of {path} are not tracked.\n")
            return False
        self._modules[name] = Module(path, source)
        return True


def pin_modules(modules: dict[str, Module], entries: Iterable[str]) -> None:
    """From now on, import the operator's modules from `modules`, and add those that it lacks.

    Args:
        modules: The pinned modules by name.
        entries: The policy's functions, each as "package.module:function".
    """
    if packages := frozenset(entry.partition(":")[0].partition(".")[0] for entry in entries):
        sys.meta_path.insert(0, _PinningFinder(modules, packages))


def with_original_paths(text: str) -> str:
    """Return a text with the user's own files in place of those in a temporary copy."""
    if TEMPORARY_PREFIX not in text:
        return text
    return re.sub(rf"{re.escape(str(Path(gettempdir(), TEMPORARY_PREFIX)))}\w+", "", text)


def missing_file_cause(error: BaseException) -> str:
    """Return the end of a failure's summary if an error can come from a file that stayed behind, or else nothing."""
    path = error.filename if isinstance(error, FileNotFoundError) else None
    is_beside = isinstance(path, str) and Path(os.path.realpath(path)).is_relative_to(os.path.realpath("."))
    return f"; {UNDECLARED}" if is_beside or isinstance(error, ModuleNotFoundError) else ""

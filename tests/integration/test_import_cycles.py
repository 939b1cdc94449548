"""Checks that no modules import each other, counting imports inside functions and under `TYPE_CHECKING`."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

import grimp
import pytest

Imports = dict[str, set[str]]


@pytest.fixture(scope="module")
def imports() -> Imports:
    """Return the modules that each module of the product and the harness imports directly."""
    graph = grimp.build_graph("replication", "acp_harness", exclude_type_checking_imports=False, cache_dir=None)
    return {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}


def find_cycle(imports: Imports) -> str | None:
    """Return one import cycle as "a -> b -> a", or None if there is no cycle."""
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return " -> ".join(reversed(error.args[1]))
    return None


def test_import_graph_has_no_cycle(imports: Imports) -> None:
    assert "replication.errors" in imports["acp_harness.faults.errors"]
    assert find_cycle(imports) is None, "move the shared types to a lower module, or depend on a protocol"


def test_no_module_imports_from_its_enclosing_package(imports: Imports) -> None:
    """A package's `__init__` may re-export its modules, which turns such an import into a cycle."""
    offenders = [
        f"{module} -> {target}"
        for module, targets in imports.items()
        for target in targets
        if module.startswith(f"{target}.")
    ]
    assert offenders == []


def test_find_cycle_with_mutual_imports_reports_both_modules() -> None:
    assert find_cycle({"a": {"b"}, "b": {"a"}, "c": {"a"}}) in ("a -> b -> a", "b -> a -> b")

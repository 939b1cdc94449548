"""The rules that keep the source easy to navigate, beyond the import contracts of pyproject.toml."""

from __future__ import annotations

import ast
import re
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from tests.docs.pages import ALL_PAGES, DOCS, ROOT

SOURCE = ROOT / "src"
PRODUCT = ("replication", "agent_consensus")
PACKAGES = ("cli", "ui", "admin", "node", "enforcer", "policy", "api", "protocol", "consensus")

SHARED_NAMES = {
    # The voting library's object, and the cluster's signed record of it
    *("Proposal", "Vote"),
    # What the agents' client receives from its sidecar, and the cluster's form of it
    *("Gate", "GateResult", "Hold", "PendingCall", "Permit", "Restriction"),
    # The node's implementation of a gRPC service, and the class that protoc generates for its clients
    "PermitService",
}
"""The names that two classes have, because each pair is one concept on both sides of a public interface."""


@cache
def modules() -> dict[str, tuple[Path, str]]:
    """Return the path and the text of each module of the product and the harness, by its full name."""
    paths = (path.relative_to(SOURCE) for root in (*PRODUCT, "acp_harness") for path in (SOURCE / root).rglob("*.py"))
    return {
        ".".join(path.with_suffix("").parts).removesuffix(".__init__"): (path, (SOURCE / path).read_text("utf-8"))
        for path in paths
        if "build" not in path.parts
    }


def classes() -> Iterator[tuple[str, str, list[str]]]:
    """Yield the module, the name and the bases of each top-level class of the product."""
    for module, (_, text) in modules().items():
        if module.startswith(PRODUCT):
            for name, bases in re.findall(r"^class (\w+)(\([^)]*\))?", text, re.M):
                yield module, name, re.findall(r"\w+", bases)


@pytest.mark.parametrize("package", PACKAGES)
def test_package_docstring_lists_the_imports_that_the_linter_allows(package: str) -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    level = {name: index for index, layer in enumerate(contracts[0]["layers"]) for name in layer.split(" | ")}
    bans = [
        item["forbidden_modules"] for item in contracts if f"replication.{package}" in item.get("source_modules", ())
    ]
    below = [name for name in PACKAGES if level[name] > level[package]]
    allowed = [name for name in below if not any(f"replication.{name}" in ban for ban in bans)]
    [stated] = re.findall(r"^May import: .*", modules()[f"replication.{package}"][1], re.M)
    assert re.findall(r"`(\w+)`", stated) == allowed


def test_class_names_are_unique_except_for_shared_concepts() -> None:
    counts = Counter(name.lstrip("_") for _, name, _ in classes())
    assert {name: count for name, count in counts.items() if count > 1} == dict.fromkeys(SHARED_NAMES, 2)


def test_exception_with_error_code_is_in_the_errors_module_of_its_package() -> None:
    bases = {name: bases for _, name, bases in classes() if name.endswith("Error")}

    def has_code(name: str) -> bool:
        return name == "ReplicationError" or any(map(has_code, bases.get(name, ())))

    homes = {module for module, name, _ in classes() if has_code(name) and not name.startswith("_")}
    assert "replication.node.errors" in homes
    assert [home for home in homes if not re.fullmatch(r"\w+(\.\w+)?\.errors", home)] == []


# ------------------------------------------------------------------------------------------- references to modules


@cache
def abbreviations() -> dict[str, list[str]]:
    """Return the modules that each name can mean. Prose may omit the outer packages, as in `ledger.apply`."""
    meanings = defaultdict(list)
    for module in modules():
        parts = module.split(".")
        for start in range(len(parts)):
            meanings[".".join(parts[start:])].append(module)
    return dict(meanings)


@cache
def settings() -> set[str]:
    """Return the dotted names of the configuration reference, such as `permits.workers`, which look like modules."""
    return set(re.findall(r"\w+(?:\.\w+)+", (DOCS / "reference/configuration.md").read_text("utf-8")))


def is_stale(reference: str) -> bool:
    """Return whether a dotted name starts in one of our packages, and leads to no module or member of a module."""
    parts = reference.split(".")
    is_ours = any(modules()[module][0].name == "__init__.py" for module in abbreviations().get(parts[0], ()))
    is_file = parts[-1] in {"crt", "db", "html", "js", "json", "key", "lock", "log", "pid", "py", "sock", "toml"}
    if not is_ours or is_file or reference in settings() or reference.startswith("replication.v1."):
        return False
    return reference not in abbreviations() and not any(
        parts[end] in members(module)
        for end in range(1, len(parts))
        for module in abbreviations().get(".".join(parts[:end]), ())
    )


@cache
def members(module: str) -> set[str]:
    """Return the names that a module defines or imports."""
    nodes = list(ast.walk(ast.parse(modules()[module][1])))
    assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return assigned | {node.name for node in nodes if hasattr(node, "name")}


@cache
def files() -> list[str]:
    return [str(path) for root in ("src", "tests", "deploy", ".ci") for path in (ROOT / root).rglob("*.py")]


def stale_paths(text: str) -> list[str]:
    """Return the paths of missing Python files, except for the files that a guide tells its reader to create."""
    paths = [path for path in re.findall(r"`(\w+(?:/\w+)+\.py)`", text) if f'title="{path}"' not in text]
    return [path for path in paths if not any(file.endswith(f"/{path}") for file in files())]


def stale_references(text: str, package: str = "") -> list[str]:
    """Return the stale names and paths in a source text, and the stale items in a package's list of its modules.

    The check covers paths of Python files, dotted names that start in an existing package, and the names that begin a
    list item. Any other name in backticks could also be a variable.
    """
    heads = re.findall(r"^\* ((?:`\w+`(?:, | and )?)+)", text, re.M) if package else []
    listed = [f"{package}.{name}" for name in re.findall(r"`(\w+)`", "".join(heads))]
    return [*filter(is_stale, [*re.findall(r"`(\w+(?:\.\w+)+)`", text), *listed]), *stale_paths(text)]


def test_docstrings_and_comments_name_only_existing_modules() -> None:
    assert [
        (module, reference)
        for module, (path, text) in modules().items()
        for reference in stale_references(text, module if path.name == "__init__.py" else "")
    ] == []


def test_pages_name_only_existing_modules() -> None:
    texts = {page: page.read_text("utf-8") for page in ALL_PAGES if page.name != "changelog.md"}
    assert [
        (page.name, reference)
        for page, text in texts.items()
        for reference in (*stale_paths(text), *filter(is_stale, re.findall(r"\breplication(?:\.\w+)+", text)))
    ] == []


@pytest.mark.parametrize(
    ("current", "stale"),
    [
        ("`replication.protocol.ledger`", "`replication.ledger`"),
        ("`schema.ballots`", "`schema.transcripts`"),
        ("`schema.tally.Tally`", "`schema.tally.Missing`"),
        ("`node/runtime/status.py`", "`node/rpc/status.py`"),
        ("* `core` and `setup`: two modules.", "* `core` and `verdicts`: two modules."),
    ],
)
def test_reference_check_detects_each_form_of_stale_reference(current: str, stale: str) -> None:
    assert [len(stale_references(text, "replication.node")) for text in (current, stale)] == [0, 1]

"""Count what users must learn and contributors must maintain. `make surface` runs this program.

The interfaces are counted in the generated references, which a test keeps up to date. The harness and generated code
are not counted. To measure another checkout, run this file with the Python of that checkout's development environment,
and pass the checkout's directory. `make lint` passes `--check`, which fails if the product or a class of the node has
outgrown its limit.
"""

from __future__ import annotations

import argparse
import ast
import re
import sys
import tomllib
from collections.abc import Iterable
from importlib.metadata import requires
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name


def count_statements(source: str) -> int:
    """Count the statements other than imports and docstrings. The result does not depend on formatting."""
    return _statements_in(ast.parse(source))


def _statements_in(tree: ast.AST) -> int:
    return sum(
        isinstance(node, ast.stmt) and not isinstance(node, ast.Import | ast.ImportFrom) and not _is_docstring(node)
        for node in ast.walk(tree)
    )


def _is_docstring(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)


def count_packages(project: Path) -> int:
    """Count the packages that installing a project brings on this platform, including the project itself."""
    found: set[tuple[str, str]] = set()

    def visit(lines: Iterable[str], extra: str) -> None:
        for requirement in map(Requirement, lines):
            if requirement.marker and not requirement.marker.evaluate({"extra": extra}):
                continue
            name = canonicalize_name(requirement.name)
            for wanted in ("", *requirement.extras):
                if (name, wanted) not in found:
                    found.add((name, wanted))
                    visit(requires(name) or (), wanted)

    visit(tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"], "")
    return len({name for name, _ in found}) + 1


def _first_cells(page: str, heading: str) -> list[str]:
    """Return the first cell of each row in the tables whose first column has the given heading."""
    tables = re.findall(rf"^\| {heading} \|.*\n\| -.*\n((?:\|.*\n)+)", page, re.M)
    return [row.split(" | ")[0].removeprefix("| ") for table in tables for row in table.splitlines()]


def count_commands(page: str) -> int:
    """Count the commands in the CLI reference. A group that only lists its subcommands is not a command."""
    return sum(
        not re.search(r"^(\| Command \||Subcommands:)", text, re.M)
        or bool(re.search(r"^(\| Argument or|Shared options:)", text, re.M))
        for text in page.split("\n### acp ")[1:]
    )


def count_options(page: str) -> int:
    """Count the options in the CLI reference. An option counts once for each command that has it."""
    own = sum(cell.startswith(("`-", "<code>-")) for cell in _first_cells(page, "Argument or option"))
    connection = _first_cells(page.partition("\n### Connection options\n")[2].partition("\n#")[0], "Option")
    return own + page.count("(#common-options)") + page.count("(#connection-options)") * len(connection)


def read_modules(root: Path) -> list[str]:
    """Return the source of each handwritten module of the product."""
    return [
        path.read_text(encoding="utf-8")
        for package in ("agent_consensus", "replication")
        for path in (root / "src" / package).rglob("*.py")
        if "_pb2" not in path.name and "build" not in path.relative_to(root).parts
    ]


def count_node_classes(root: Path) -> list[tuple[str, int]]:
    """Return the name and the number of statements of each class below `replication.node`."""
    return [
        (f"{node.name} in {path.relative_to(root)}", _statements_in(node))
        for path in sorted((root / "src/replication/node").rglob("*.py"))
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.ClassDef)
    ]


def check_size(root: Path) -> None:
    """Exit with an error if the product or a class of the node has more statements than `pyproject.toml` allows."""
    limits = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["surface"]
    limit, class_limit = limits["max-statements"], limits["max-node-class-statements"]
    problems = [
        f"size: the class {name} has {size:,} statements, but max-node-class-statements in pyproject.toml is "
        f"{class_limit:,}. Give one of its jobs to another class."
        for name, size in count_node_classes(root)
        if size > class_limit
    ]
    count = sum(map(count_statements, read_modules(root)))
    if count > limit:
        problems.append(
            f"size: the product has {count:,} statements, but max-statements in pyproject.toml is {limit:,}. "
            "Remove code, or raise the limit and give the reason in the commit."
        )
    if problems:
        sys.exit("\n".join(problems))
    print(f"size: {count:,} of at most {limit:,} statements")


def measure(root: Path) -> dict[str, int]:
    """Return the figures of the checkout in `root`."""

    def reference(name: str) -> str:
        return (root / "deploy/docs/reference" / name).read_text(encoding="utf-8")

    cli = reference("cli.md").partition("\n## acp-harness\n")[0]
    pages = [page for page in (root / "deploy/docs").rglob("*.md") if page.parent.name != "reference"]
    return {
        "Statements": sum(map(count_statements, read_modules(root))),
        "Modules": len(read_modules(root)),
        "Commands": count_commands(cli),
        "Options": count_options(cli),
        "Configuration keys": len(_first_cells(reference("configuration.md"), "Key")),
        "RPCs": len(_first_cells(reference("grpc-api.md"), "Method")),
        "Error codes": len(re.findall(r"^### `", reference("errors.md"), re.M)),
        "Metrics": len(set(_first_cells(reference("metrics.md"), "Metric"))),
        "Runtime packages": count_packages(root),
        "Runtime packages of the client": count_packages(root / "src/agent_consensus"),
        "Words outside the reference": sum(len(page.read_text(encoding="utf-8").split()) for page in pages),
    }


def print_table(root: Path) -> None:
    """Print the figures as a Markdown table."""
    print(f"| {'':30} | {'Count':>8} |")
    print(f"|{'-' * 32}|---------:|")
    for name, count in measure(root).items():
        print(f"| {name:30} | {count:8,} |")


def main() -> None:
    """Print the table, or check the size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="Only compare the statements with their limits.")
    parser.add_argument("root", nargs="?", type=Path, default=Path(__file__).parents[2], help="A checkout.")
    arguments = parser.parse_args()
    (check_size if arguments.check else print_table)(arguments.root)


if __name__ == "__main__":
    main()

"""Text edits that name the definition which they change, so that they still apply after the definition has moved."""

from __future__ import annotations

import ast
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import replication

SOURCE_ROOT: Final = Path(replication.__file__).parents[1]
"""The directory from which this process has imported the product."""

PACKAGES: Final = ("replication", "agent_consensus")
"""The packages that an edit can change."""


class Edit(NamedTuple):
    """A text replacement in one definition of the product.

    Attributes:
        where: The name of a function, method, class or module-level constant, whose leading underscores do not count.
            If several definitions of that name contain `old`, add the class or the module, as in `Replica._commit`.
            For text outside any definition, such as an import or a template, give the path of the file instead, as in
            `replication/errors.py`.
        old: The text to replace, which must occur exactly once there. Indent its lines as if the definition began in
            the first column.
        new: The replacement text, indented in the same way.
    """

    where: str
    old: str
    new: str


class _Place(NamedTuple):
    """A definition or a whole file, as the text of the file split around it."""

    file: str
    before: str
    text: str
    after: str

    def replace(self, old: str, new: str) -> str:
        """Return the text of the file with the replacement made in this place."""
        dedented = textwrap.dedent(self.text)
        margin = " " * (self.text.find("\n") - dedented.find("\n"))
        return self.before + textwrap.indent(dedented.replace(old, new), margin) + self.after


def read_sources() -> dict[str, str]:
    """Return the text of each Python file of the product, by path relative to `SOURCE_ROOT`."""
    files = sorted(file for package in PACKAGES for file in (SOURCE_ROOT / package).rglob("*.py"))
    return {file.relative_to(SOURCE_ROOT).as_posix(): file.read_text(encoding="utf-8") for file in files}


def edited_sources(edits: Sequence[Edit], sources: Mapping[str, str]) -> dict[str, str]:
    """Apply edits in order to the result of `read_sources`, and return the new text of each file that they change.

    Raises:
        ValueError: The text that an edit replaces does not occur exactly once in the places that the edit names.
        FileNotFoundError: An edit names a file that does not exist.
    """
    edited: dict[str, str] = {}
    for edit in edits:
        places = _named_places(edit, {**sources, **edited})
        matches = [place for place in places for _ in range(textwrap.dedent(place.text).count(edit.old))]
        if len(matches) != 1:
            files = "".join(f", in {file}" for file in sorted({place.file for place in matches}))
            raise ValueError(
                f"Expected {edit.old!r} exactly once in {edit.where}, but it occurs {len(matches)} times{files}. "
                "Update the seeded bug."
            )
        edited[matches[0].file] = matches[0].replace(edit.old, edit.new)
    return edited


def _named_places(edit: Edit, sources: Mapping[str, str]) -> Iterator[_Place]:
    """Yield the places that an edit names, except in files that cannot contain its quotation."""
    if "/" in edit.where:
        yield _Place(edit.where, "", sources.get(edit.where) or (SOURCE_ROOT / edit.where).read_text("utf-8"), "")
        return
    wanted = _name_parts(edit.where)
    longest_line = max(map(str.strip, edit.old.split("\n")), key=len)
    for file, source in sources.items():
        if file.endswith(".py") and longest_line in source and wanted[-1] in source:  # Parsing every file is slow.
            module = file.removesuffix(".py").replace("/", ".")
            for name, start, end in _definitions(source):
                if name.endswith(wanted[-1]) and _name_parts(f"{module}.{name}")[-len(wanted) :] == wanted:
                    lines = [f"{line}\n" for line in source.removesuffix("\n").split("\n")]
                    yield _Place(file, "".join(lines[:start]), "".join(lines[start:end]), "".join(lines[end:]))


def _name_parts(name: str) -> list[str]:
    return [part.lstrip("_") for part in name.split(".")]


@cache
def _definitions(source: str) -> tuple[tuple[str, int, int | None], ...]:
    """Return the qualified name of each definition in a module, and the bounds of the slice of its lines."""

    def visit(body: list[ast.stmt], prefix: str) -> Iterator[tuple[str, int, int | None]]:
        for node in body:
            match node:
                case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                    first_line = min(part.lineno for part in (node, *node.decorator_list))
                    yield prefix + node.name, first_line - 1, node.end_lineno
                    if isinstance(node, ast.ClassDef):
                        yield from visit(node.body, f"{prefix}{node.name}.")
                case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if not prefix:
                    yield name, node.lineno - 1, node.end_lineno

    return tuple(visit(ast.parse(source).body, ""))

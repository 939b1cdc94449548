"""No regular expression has a possessive group, and its replacement matches the same texts in bounded memory."""

from __future__ import annotations

import ast
import re
import tracemalloc
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.patterns import atomic_repeat

ROOT = Path(__file__).parents[3]
PARSER = import_module("re._parser")

POSSESSIVE = r"(?:[*+?]|\{[\d,()]*\})\+"
TOKEN = re.compile(
    rf"(?P<possessive>{POSSESSIVE})|(?P<group>\)|\\[1-9])|(?P<space>\s)|\\.|\[\^?\]?(?:\\.|[^]\\])*\]|.", re.DOTALL
)


def literals(node: ast.AST) -> Iterator[str]:
    """Yield every string below a node. A field of an f-string can hold any pattern, so it becomes a group."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "()" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
        yield node.value if isinstance(node.value, str) else node.value.decode("latin-1")
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            yield from literals(child)


def has_possessive_group(pattern: str) -> bool:
    """Return whether a possessive quantifier follows anything but one character or one character class."""
    follows_group = True  # The start of a literal can follow any other pattern.
    for token in TOKEN.finditer(pattern):
        if token["possessive"] and follows_group:
            return True
        follows_group = bool(token["group"] or (token["space"] and follows_group))
    return False


def possessive_groups(source: str) -> list[str]:
    """Return the strings with a possessive group. This also covers patterns that a function compiles later."""
    if not re.search(r"""[*+?}](["']\s*[rfb]*["'])?\+""", source):  # Parsing every file would take seconds.
        return []
    return list(filter(has_possessive_group, literals(ast.parse(source))))


@pytest.mark.slow
def test_source_has_no_possessive_group() -> None:
    files = [file for directory in ("src", "deploy", "tests") for file in (ROOT / directory).rglob("*.py")]
    assert len(files) > 500
    found = {
        str(file.relative_to(ROOT)): groups
        for file in files
        if file != Path(__file__) and (groups := possessive_groups(file.read_text(encoding="utf-8")))
    }
    assert found == {}, "Python matches these wrongly before 3.11.5. Use `atomic_repeat`, or an atomic group."


def repeats_group_possessively(node: Any) -> bool:
    """Return whether a parsed pattern has a possessive repetition of more than one character."""
    if not isinstance(node, list | tuple | PARSER.SubPattern):
        return False
    if len(node) == 2 and node[0] is PARSER.POSSESSIVE_REPEAT:
        operators = [operator for operator, _ in node[1][2]]
        return operators not in ([PARSER.LITERAL], [PARSER.NOT_LITERAL], [PARSER.IN], [PARSER.ANY])
    return any(map(repeats_group_possessively, node))


def test_compiled_patterns_have_no_possessive_group() -> None:
    """This covers the patterns that a module assembles in any way, which no search of the source can."""
    patterns = []
    for file in (ROOT / "src").rglob("*.py"):
        if "build" not in file.relative_to(ROOT).parts and b"re.compile(" in file.read_bytes():
            name = ".".join(file.relative_to(ROOT / "src").with_suffix("").parts)
            for value in vars(import_module(name)).values():
                items = value.values() if isinstance(value, dict) else value if isinstance(value, tuple) else [value]
                patterns += [item for item in items if isinstance(item, re.Pattern)]
    assert len(patterns) > 100
    planted = re.compile("(?x) a | (?=(?:ab) # comment\n *+)")
    found = [
        item for item in (*patterns, planted) if repeats_group_possessively(PARSER.parse(item.pattern, item.flags))
    ]
    assert found == [planted]


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        *((f'r"(?:ab){quantifier}+"', True) for quantifier in ("*", "+", "?", "{2}", "{1,16}", "{,3}")),
        ('def f(): return re.match(rb"(a|bc)*+", text)', True),
        ('"(?x) (?: a b ) *+"', True),
        (r'r"(a)\1++"', True),
        ('rf"{GROUP}*+"', True),
        ('rf"(?:ab){{1,{COUNT}}}+"', True),
        ('GROUP + "*+"', True),
        ('"(?:ab)*" "+"', True),
        (r'r"[)]*+ \)++ [^]*+]?+ \w{1,3}+ \ ++ (?>(?:ab)*)"', False),
        ('rf"[{CHARACTERS}]++"', False),
    ],
)
def test_possessive_groups_finds_every_spelling(source: str, is_refused: bool) -> None:
    assert bool(possessive_groups(source)) == is_refused


@given(st.lists(st.tuples(st.sampled_from(["a", ".a", ".", "!"]), st.sampled_from([1, 2, 255, 256, 257, 600]))))
def test_atomic_repeat_matches_like_one_atomic_group(runs: list[tuple[str, int]]) -> None:
    text = "".join(unit * count for unit, count in runs)
    assert re.findall(atomic_repeat(r"\.?a"), text) == re.findall(r"(?>(?:\.?a)*)", text)


def test_atomic_repeat_with_long_text_uses_less_memory_than_the_text() -> None:
    pattern, text = re.compile(atomic_repeat(r"\\.|[^\\]")), "\\n" * 200_000
    tracemalloc.start()
    try:
        assert pattern.fullmatch(text)
        assert tracemalloc.get_traced_memory()[1] < len(text)
    finally:
        tracemalloc.stop()

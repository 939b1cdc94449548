"""Finds the tokens and the calls of a valid CEL expression. The engine has no syntax tree to offer."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

MACROS: Final = ("all", "exists", "exists_one", "map", "filter")
"""The macros that bind a loop variable."""

_TOKEN: Final = re.compile(
    r"""
    //[^\n]*
    | (?P<text> (?: [bB]?[rR] | [rR][bB] ) (?: \"{3}[\s\S]*?\"{3} | '{3}[\s\S]*?'{3} | "[^"\n]*" | '[^'\n]*' )
      | [bB]? (?: \"{3}(?:\\[\s\S]|[^\\])*?\"{3} | '{3}(?:\\[\s\S]|[^\\])*?'{3}
      | "(?:\\.|[^"\\\n])*" | '(?:\\.|[^'\\\n])*' ) )
    | (?P<word> [^\W\d]\w* )
    | (?P<sign> \S )
    """,
    re.VERBOSE,
)

CelToken = re.Match[str]
"""A string literal, a word, or any other single character. Its `lastgroup` is `text`, `word` or `sign`."""


class CelCall(NamedTuple):
    """A call of a function or macro.

    Attributes:
        name: The token before the parenthesis.
        is_method: Whether the call has a receiver, as in `text.size()`.
        arguments: The tokens of each argument.
        end: The position after the closing parenthesis.
    """

    name: CelToken
    is_method: bool
    arguments: list[list[CelToken]]
    end: int

    @property
    def is_loop(self) -> bool:
        """Whether the call is a macro whose first argument is a loop variable."""
        return self.is_method and self.name[0] in MACROS and len(self.arguments) > 1


def tokens_in(source: str) -> list[CelToken]:
    """Return the tokens of an expression, without its comments."""
    return [token for token in _TOKEN.finditer(source) if token.lastgroup]


def outline(source: str) -> str:
    """Return the tokens joined by spaces, with each string literal replaced by a single quote mark."""
    return " ".join('"' if token.lastgroup == "text" else token[0] for token in tokens_in(source))


def calls_in(source: str) -> Iterator[CelCall]:
    """Yield the calls of an expression, each after the calls in its receiver and its arguments."""
    tokens = tokens_in(source)
    brackets: list[list[int]] = []  # The index of each open bracket, followed by those of its commas.
    for index, token in enumerate(tokens):
        if token[0] in "([{":
            brackets.append([index])
        elif token[0] == ",":
            brackets[-1].append(index)
        elif token[0] in ")]}":
            starts = brackets.pop()
            name = starts[0] - 1
            if token[0] == ")" and name >= 0 and tokens[name].lastgroup == "word":
                parts = (tokens[start + 1 : end] for start, end in zip(starts, (*starts[1:], index), strict=True))
                yield CelCall(tokens[name], tokens[name - 1][0] == ".", list(filter(None, parts)), token.end())

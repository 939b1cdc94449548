"""Finds the string literals with which a CEL expression compares its input."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from replication.policy.cel import Expression, bind
from replication.policy.cel_syntax import MACROS, tokens_in

# The patterns apply to tokens that are joined by spaces, in which the string literal number 3 is `"3`.
_PATH: Final = r"(?P<path>\w+(?: \. \w+| \[ \d \])*)"
_STRINGS: Final = r'(?P<strings>"\d+)'
_BEFORE: Final = r"(?<=[(\[,&|?:] )"
_AFTER: Final = r"(?= [)\],&|?:])"
_LOOP: Final = re.compile(rf"\. (?:{'|'.join(MACROS)}) \( (\w+) ,")
_FORMS: Final = tuple(
    map(
        re.compile,
        (
            rf"{_BEFORE}{_PATH} (?P<operator>[=!] =) {_STRINGS}{_AFTER}",
            rf"{_BEFORE}{_STRINGS} (?P<operator>[=!] =) {_PATH}{_AFTER}",
            rf"{_BEFORE}{_PATH} (?P<operator>in) [\[{{] (?P<strings>[^\[\]{{}}()+]*) [\]}}]{_AFTER}",
            rf"(?<!\. )\b{_PATH} \. (?P<operator>startsWith|endsWith|contains|matches) \( {_STRINGS} \)",
        ),
    )
)


class LiteralComparison(NamedTuple):
    """One comparison with a literal.

    Attributes:
        subject: The path of the value without indexes, in which a loop variable stands for its list. In
            `released_holds.all(hold, hold.action == "x")`, it is `released_holds.action`.
        operator: `==`, `!=`, `in`, or the name of a function that searches for a part.
    """

    subject: str
    operator: str
    text: str

    @property
    def is_whole(self) -> bool:
        """Whether the literal is compared with the whole value."""
        return self.operator in ("==", "!=", "in")


def comparisons_in(source: str) -> Iterator[LiteralComparison]:
    """Yield the comparisons of a valid expression in which one side is a plain path, and the other a literal."""
    strings: list[str] = []
    text = _normalized(source, strings)
    for match in (match for form in _FORMS for match in form.finditer(text)):
        subject = _subject(match["path"], text[: match.start()])
        operator = match["operator"].replace(" ", "")
        for number in re.findall(r'(?<!: )"(\d+)', match["strings"]):  # The values of a map are not compared.
            literal = strings[int(number)]
            if operator != "matches" or re.fullmatch(r"[\w ]*", literal := literal.strip("^$")):
                yield LiteralComparison(subject, operator, literal)


def _normalized(source: str, strings: list[str]) -> str:
    """Return an expression in the form that the patterns expect, and append its string literals to `strings`."""
    tokens = []
    for token in tokens_in(source):
        tokens.append(f'"{len(strings)}' if token.lastgroup == "text" else token[0])
        if token.lastgroup == "text":
            strings.append(str(Expression(token[0]).value(bind({}))))

    def as_field(index: re.Match[str]) -> str:
        key = strings[int(index[1])]
        return f" . {key if key.isidentifier() else '_'}"

    text = re.sub(r'(?<=[\w\]])(?<!\bin) \[ "(\d+) \]', as_field, " ".join(tokens))
    return re.sub(r'(?<=[^\w] )\( ("\d+|\w+(?: \. \w+)*) \)', r"\1", f"( ( {text} ) )")


def _subject(path: str, before: str) -> str:
    """Return `LiteralComparison.subject` for a path, given the text that precedes it."""
    root, *keys = re.sub(r" \[ \d \]", "", path).split(" . ")
    # Remove the finished brackets, so that only the loops around the path are left.
    while (shorter := re.sub(r"\( [^()]*\)", "#", before)) != before:
        before = shorter
    for loop in reversed(list(_LOOP.finditer(before))):
        if loop[1] == root:
            receiver = re.search(rf"(?<!\. )\b{_PATH}(?: \. filter #)* $", before[: loop.start()])
            root = _subject(receiver["path"], before[: loop.start()]) + "[]" if receiver else "?"
            break
    return ".".join((root, *keys)).replace("[].", ".")

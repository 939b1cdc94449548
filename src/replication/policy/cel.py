"""One rule's condition, compiled from the Common Expression Language (CEL).

Names and functions are checked at load time. The text bounds the cost only of a condition that `is_linear`; for all
others `process` enforces a time limit.
"""

from __future__ import annotations

import re
from functools import cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Final, NoReturn

from replication._util.limits import shortened
from replication._util.toml import did_you_mean

if TYPE_CHECKING:
    import cel

_MAX_EXPRESSION_LENGTH: Final = 4096
VARIABLES: Final = ("action", "target", "evidence", "proposer", "critical", "voter", "ends")
"""The fields of an incident that expressions can use. All are plain data; none is callable."""

_TYPES: Final = ("bool", "bytes", "double", "int", "list", "map", "null_type", "string", "uint")
_MACROS: Final = ("all", "exists", "exists_one", "map", "filter")
"""The macros that bind a loop variable."""

_FUNCTIONS: Final = (
    *("bytes", "contains", "double", "duration", "endsWith", "int", "matches", "size", "startsWith", "string"),
    *("timestamp", "type", "uint", "getDate", "getDayOfMonth", "getDayOfWeek", "getDayOfYear", "getFullYear"),
    *("getHours", "getMilliseconds", "getMinutes", "getMonth", "getSeconds"),
)
_LINEAR: Final = frozenset((
    "_&&_", "_||_", "!_", "_?_:_", "_==_", "_!=_", "_<_", "_<=_", "_>_", "_>=_", "@in", "_[_]",
    "-_", "_-_", "_*_", "_/_", "_%_", "contains", "double", "endsWith", "int", "size", "startsWith", "type",
))  # fmt: skip
"""Operations that look at their operands once, and make nothing larger. `+` joins lists, and so is not among them; nor
is any macro that loops, since each is expanded into `+` or `@not_strictly_false`.
"""

_SELECTION: Final = re.compile(r"evidence(?:\.(\w+)\b(?!\s*[(/]))?", re.ASCII)
"""Each mention of the evidence, with its key if one is selected: neither a call follows, nor a comment before one."""

_LOOP: Final = rf"\. (?:{'|'.join(_MACROS)}) \("
_HIDING: Final = re.compile(rf"[|&]|{_LOOP}")
_FIRST_LOOP: Final = re.compile(rf"(?:! |size \( )*(evidence(?: \. \w+)*) {_LOOP}")
"""On tokens with blanks between them: what may meet several errors, and the list of a loop that is evaluated first."""

_UNDEFINED: Final = re.compile(r"Undefined variable or function: '(\w+)'")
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
_MAX_LOGGED: Final = 200


class ExpressionError(ValueError):
    """An expression does not compile, or cannot be evaluated on this evidence."""


class Expression:
    """One compiled CEL expression. `source` is its text. Raises ExpressionError: CEL does not accept it, or it uses a
    name, function or form that cannot work here.

    `variables` are those that it reads, `keys` the keys of the evidence (None: it may read any). If it `is_linear`, it
    takes no longer than in proportion to its length times the size of the incident.
    """

    def __init__(self, source: str) -> None:
        if len(source) > _MAX_EXPRESSION_LENGTH:
            raise ExpressionError(f"it is longer than {_MAX_EXPRESSION_LENGTH} characters")
        self.source = source
        try:
            import cel  # a fifth of the start of a node, which may have no rules

            self._program = cel.compile(source)
        except BaseException as error:
            _translate(error)
        bound = _bound(_tokens(source))
        for name in self._program.variables():
            if name not in VARIABLES and name not in _TYPES and name not in bound:
                raise ExpressionError(f"there is no {name!r:.80}; {did_you_mean(name, VARIABLES)}")
        for name in self._program.functions():
            if name[0].isalpha() and name not in _FUNCTIONS:
                raise ExpressionError(f"there is no function {name!r:.80}; {did_you_mean(name, _FUNCTIONS)}")
        self.is_linear = _LINEAR.issuperset(self._program.functions())
        # From the bare text, strings and comments included: a name too many costs time, one too few would skip a rule.
        self.variables = frozenset(name for name in VARIABLES if name in source)
        keys = frozenset(_SELECTION.findall(source))
        self.keys = None if "" in keys else keys

    def evaluate(self, context: cel.Context) -> object:
        """The value; `LookupError` if the evidence has no such key, `ExpressionError` on other failures."""
        try:
            return self._program.execute(context)
        except BaseException as error:
            _translate(error)

    def is_broken(self, context: cel.Context) -> bool:
        """Whether anything but a missing key may keep this from being true or false. Of several errors in ``A || B`` or
        in a loop the engine reports one, so a `LookupError` of `evaluate` can hide a value of the wrong type.
        """
        try:
            return not isinstance(self.evaluate(context), bool)
        except ExpressionError:
            return True
        except LookupError:
            return self._parts is None or any(part.is_broken(context) for part in self._parts)

    @cached_property
    def _parts(self) -> list[Expression] | None:
        """Conditions of which one is broken if this hides an error; None if there are none to tell."""
        tokens = [match for match in _TOKEN.finditer(self.source) if match.lastgroup is not None]
        if spans := _operands([token.group() for token in tokens]):
            return [Expression(self.source[tokens[first].start() : tokens[last].end()]) for first, last in spans]
        text = " ".join(_tokens(self.source))
        if _HIDING.search(text) is None:
            return []
        # The passes of a loop cannot be evaluated apart. It hides nothing if its list is missing; if the list is there,
        # this part is no truth value, and so counts as broken.
        loop = _FIRST_LOOP.match(text)
        return None if loop is None else [Expression(f"[{loop[1]}]")]


def _operands(tokens: list[str]) -> list[tuple[int, int]]:
    """The first and last token of each operand, if these are ``A || B``, ``A && B``, ``(A)`` or ``!(A)``."""
    depths = accumulate((one in "([{") - (one in ")]}") for one in tokens)
    outer = {place: tokens[place] for place, depth in enumerate(depths) if not depth}
    if "?" in outer.values():  # binds least, and evaluates only one of its branches
        return []
    for sign in "|&":  # each operator is two tokens
        if places := [place for place, token in outer.items() if token == sign][::2]:
            firsts = (0, *(place + 2 for place in places))
            ends = (*places, len(tokens))
            return [(first, end - 1) for first, end in zip(firsts, ends, strict=True)]
    is_group = list(outer.values()) in ([")"], ["!", ")"])
    return [(len(outer), len(tokens) - 2)] if is_group else []


def _translate(error: BaseException) -> NoReturn:
    """Raise an error of the CEL engine as `ExpressionError`. That includes Rust's panics, which are no `Exception`."""
    if isinstance(error, LookupError | KeyboardInterrupt):
        raise error
    text = str(error)
    if (undefined := _UNDEFINED.match(text)) is not None:
        # Names were checked when the rule was loaded: the function is not defined for this type.
        text = f"{undefined[1]}() is not defined for a value of this type"
    if text.startswith("No such overload"):
        text = "an operation is not defined for values of these types"
    _, found, first = text.partition("ERROR: <input>:")
    text = first.partition("\n")[0] if found else text.partition(" CEL does not coerce")[0]
    text = text.removesuffix(" Check function arguments and their types.")
    raise ExpressionError(short_text(text, quoted=False)) from error


def _tokens(source: str) -> list[str]:
    """The tokens of an expression that CEL has accepted; each string literal becomes a lone quote."""
    found = (match for match in _TOKEN.finditer(source) if match.lastgroup is not None)
    return ['"' if match.lastgroup == "text" else match.group() for match in found]


def calculates_with_raw_evidence(source: str) -> bool:
    """Whether an expression adds or multiplies numbers of the evidence as they came. That works for some values only:
    1.0 arrives as 1, and CEL does not calculate with whole and other numbers together.
    """
    tokens = _tokens(source)
    number = rf"\b(?:{'|'.join(('evidence', *_bound(tokens)))})(?: \. \w+| \[[^\]]*\])*"
    before = rf"(?<=[\w)\]]) [-+*/%] {number}(?! \()"
    after = rf'{number} [-+*/%] (?!")'
    return re.search(f"{before}|{after}", " ".join(tokens)) is not None


def _bound(tokens: list[str]) -> set[str]:
    """The names that the macros of an expression bind."""
    bound = set()
    for macro, parenthesis, name, comma in zip(tokens, tokens[1:], tokens[2:], tokens[3:], strict=False):
        if macro in _MACROS and (parenthesis, comma) == ("(", ","):
            bound.add(name)
        if macro == "matches" and parenthesis == "(" and (name, comma) != ('"', ")"):
            raise ExpressionError("matches() takes a pattern written out in quotes: evidence must not become one")
    return bound


def short_text(value: object, quoted: bool = True) -> str:
    """Text of an error or value for a log: short and on one line, as parts of it may come from evidence."""
    try:
        text = repr(value) if quoted and not isinstance(value, BaseException) else str(value)
    except Exception as error:
        text = f"<{type(value).__name__} whose text raises {type(error).__name__}>"
    if isinstance(value, KeyError):
        text = f"key {value.args[0]!r}" if value.args else "such key"
    return " ".join(shortened(text, _MAX_LOGGED).split())

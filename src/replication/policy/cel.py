"""Compiles and evaluates the expressions of a policy file, such as `args.amount > 500`.

They are written in the Common Expression Language (CEL), and a native library, called the *engine* here, runs them.
`Expression` wraps the engine for the rules and limits in `policy.file`. It rejects a misspelled variable or function
when the file is loaded, and shortens the engine's errors. It also answers questions that the engine cannot, such as
which arguments an expression may read, by looking at the expression's tokens. The engine runs the text that
`cel_corrections` makes of an expression.

The input can come from an attacker. The length of an expression bounds its cost only if it `is_linear`, so all other
expressions run in a worker process, which has a time limit.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from importlib import import_module
from itertools import accumulate
from operator import eq
from types import ModuleType
from typing import TYPE_CHECKING, Final, NoReturn, cast

from agent_consensus.errors import did_you_mean
from replication._util.limits import truncate_text
from replication.policy.cel_corrections import FUNCTIONS, DeferredErrors, compile_pattern, corrected
from replication.policy.cel_syntax import MACROS, CelCall, calls_in, outline, tokens_in
from replication.protocol.schema.masks import mask_text

if TYPE_CHECKING:
    import cel

_MAX_EXPRESSION_LENGTH: Final = 4096


@dataclass(frozen=True, slots=True)
class Variable:
    """A variable that CEL conditions can read."""

    name: str
    """The name of the variable in a condition."""
    type: str
    """The CEL type of the value."""
    description: str
    """The description of the variable in the policy reference."""


CALL_VARIABLES: Final = (
    Variable("args", "map(string, dyn)", "The arguments of the call, which the model wrote."),
    Variable("context", "map(string, dyn)", "The facts that the application's code supplied."),
    Variable(
        "request",
        "map(string, dyn)",
        "What a gateway or an MCP client reported about the call. It is never a trusted origin.",
    ),
    Variable("untrusted", "bool", "Whether the conversation has untrusted text, or its transcript is incomplete."),
    Variable("tool", "string", "The whole name of the tool."),
    Variable("agent", "string", "The whole name of the agent, including any sub-agent that the caller chose."),
    Variable("enforcer", "string", "The name of the enforcement point."),
    Variable("refusals", "int", "The number of recent calls that this voter denied to the agent and its sub-agents."),
)
"""The variables of the rules about tool calls. All are plain data; none is callable."""

PROPOSAL_VARIABLES: Final = (
    Variable("action", "string", "The proposed action, such as `quarantine`."),
    Variable("target", "string", "The target of the action, usually an agent's name. Empty if there is none."),
    Variable("evidence", "map(string, dyn)", "The data attached to the proposal, which is untrusted."),
    Variable("proposer", "string", "The name of the voter that made the proposal."),
    Variable("critical", "bool", "Whether the action needs a supermajority and approvals from a verdict quorum."),
    Variable("voter", "string", "The name of the voter whose policy is being evaluated."),
    Variable(
        "released_holds",
        "list(map(string, dyn))",
        "The holds that a `release` would end, each with the keys `proposal_id`, `action`, `pending`, `deny`, "
        "`review` and `age_ms`, which is how long the hold had been in force when the release was proposed. Empty for "
        "other actions. The list comes from the audit log, not from the proposer.",
    ),
    Variable(
        "restriction",
        "map(string, list(string))",
        "The tool patterns of a proposed `restrict`, under the keys `deny` and `review`. Both lists are empty for "
        "other actions.",
    ),
)
"""The variables of the rules about proposals. Each is the `ProposalInput` field of the same name."""

_TYPES: Final = ("bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint")

_FUNCTIONS: Final = (
    *("bytes", "contains", "double", "duration", "endsWith", "int", "matches", "size", "startsWith", "string"),
    *("timestamp", "type", "uint", "getDate", "getDayOfMonth", "getDayOfWeek", "getDayOfYear", "getFullYear"),
    *("getHours", "getMilliseconds", "getMinutes", "getMonth", "getSeconds", "bool", "dyn"),
)
_LINEAR: Final = frozenset((
    "_&&_", "_||_", "!_", "_?_:_", "_==_", "_!=_", "_<_", "_<=_", "_>_", "_>=_", "@in", "_[_]",
    "-_", "_-_", "_*_", "_/_", "_%_", "contains", "double", "endsWith", "int", "size", "startsWith", "type",
))  # fmt: skip
"""The operations that read their operands once and produce nothing larger.

The names are the engine's, in which `_` stands for an operand, as in `_&&_`.

`+` is excluded because it concatenates lists. So are the looping macros, which expand to `+` or `@not_strictly_false`.
"""

_LOOP: Final = rf"\. (?:{'|'.join(MACROS)}) \("
_MAY_HIDE_ERRORS: Final = re.compile(rf"[|&]|{_LOOP}")
_FIRST_LOOP: Final = re.compile(rf"(?:! |size \( )*(evidence(?: \. \w+)*) {_LOOP}")
"""Matches an expression that begins with a loop over the evidence, and captures the list that it loops over.

It is applied to the tokens joined by spaces. In `evidence . calls . all ( ...`, it captures `evidence . calls`.
"""

_UNDEFINED: Final = re.compile(r"(?:Undefined variable or function:|Function(?=.*failed: TypeError)) '_?(\w+)'")
_FAILED: Final = re.compile(r"^Function '_?(\w+)' error: Python function call failed: \w+: ")
_MAX_LOGGED: Final = 200


class ExpressionError(ValueError):
    """A CEL expression does not compile, or cannot be evaluated on the given input."""


class Expression:
    """One compiled CEL expression that can read the variables in `scope`.

    Attributes:
        source: The text of the expression.
        variables: The names of the variables that the expression reads.
        is_linear: Whether the evaluation time is at most proportional to the expression's length times the input's
            size.

    Raises:
        ExpressionError: The text is not valid CEL, or uses an unsupported variable, function or construct.
    """

    def __init__(self, source: str, scope: Sequence[Variable] = PROPOSAL_VARIABLES) -> None:
        if len(source) > _MAX_EXPRESSION_LENGTH:
            raise ExpressionError(f"the expression is longer than {_MAX_EXPRESSION_LENGTH} characters")
        self.source = source
        self._scope = scope
        names = [variable.name for variable in scope]
        try:
            written: cel.Program = _engine().compile(source)
            self._program: cel.Program = _engine().compile(corrected(source))
            for call in calls_in(source):
                if call.name[0] == "matches":
                    _check_pattern(call)
        except BaseException as error:
            _translate(error)
        bound = _loop_variables(source)
        for name in written.variables():
            if name not in names and name not in _TYPES and name not in bound:
                hint = f"an argument is args.{name}, and " if "args" in names else ""
                raise ExpressionError(f"unknown variable {name!r:.80}; {hint}the variables are {', '.join(names)}")
        for name in written.functions():
            if name.isidentifier() and name not in _FUNCTIONS:
                raise ExpressionError(f"unknown function {name!r:.80}; {did_you_mean(name, _FUNCTIONS)}")
        self.is_linear = _LINEAR.issuperset(written.functions())
        # Search the raw text, including strings and comments. An extra name only costs time, whereas a missed name
        # would skip a rule.
        self.variables = frozenset(name for name in names if name in source)

    def value(self, context: cel.Context) -> object:
        """Return the value of the expression. It raises the errors of `is_true`."""
        try:
            return self._program.execute(context)
        except BaseException as error:
            if isinstance(error, Exception) and self._deferring is not None:
                for name, function in DeferredErrors().functions.items():
                    context.add_function(name, function)
                with suppress(Exception):  # The first error has the better message.
                    return self._deferring.execute(context)
            _translate(error)

    @cached_property
    def _deferring(self) -> cel.Program | None:
        """The slower program in which a later item of `all` or `exists` can outweigh an error, if there is one."""
        text = corrected(self.source, defers_errors=True)
        with suppress(ValueError):  # The additions can exceed the parser's depth.
            return None if text == corrected(self.source) else cast("cel.Program", _engine().compile(text))
        return None

    def is_true(self, context: cel.Context) -> bool:
        """Return the value of the condition.

        Raises:
            LookupError: The input lacks a key that the condition reads.
            ExpressionError: The evaluation failed for another reason, or the value is not a boolean.
        """
        result = self.value(context)
        if not isinstance(result, bool):
            raise ExpressionError(f"the condition returned {type(result).__name__}, not true or false")
        return result

    def may_read(self, path: tuple[str, ...]) -> bool:
        """Return whether the expression may read a value, a part of it, or a value that contains it.

        `path` is the name of a variable, followed by the keys that lead to the value.
        """
        return any(all(map(eq, selection, path)) for selection in self._selections.get(path[0], ()))

    @cached_property
    def _selections(self) -> dict[str, set[tuple[str, ...]]]:
        """The paths that the expression selects, by variable.

        They are cached, because `may_read` runs for each opaque value, and a call can have thousands.
        """
        text = outline(self.source)
        return {
            name: {tuple(found.split(" . ")) for found in re.findall(rf"\b{name}\b(?: \. \w+\b(?! \())*", text)}
            for name in self.variables
        }

    def is_broken(self, context: cel.Context) -> bool:
        """Return whether the expression may have failed for a reason other than a missing key.

        A result that is not a boolean also counts as a failure.

        The engine reports only one of several errors in ``A || B`` or in a loop, so a `LookupError` from `is_true` can
        hide a type error.
        """
        try:
            self.is_true(context)
        except ExpressionError:
            return True
        except LookupError:
            return self._parts is None or any(part.is_broken(context) for part in self._parts)
        return False

    def hidden_error(self, context: cel.Context) -> ExpressionError | None:
        """Return an error that a missing key has hidden in ``A || B`` or ``A && B``, if one can be found."""
        for part in self._parts or ():
            try:
                part.value(context)
            except ExpressionError as error:
                return error
            except LookupError:
                if hidden := part.hidden_error(context):
                    return hidden
        return None

    @cached_property
    def _parts(self) -> list[Expression] | None:
        """The subexpressions whose errors CEL may suppress, which `is_broken` evaluates separately.

        The value is None if a suppressed error cannot be ruled out.
        """
        tokens = tokens_in(self.source)
        if spans := _operands([token.group() for token in tokens]):
            sources = (self.source[tokens[first].start() : tokens[last].end()] for first, last in spans)
            return [Expression(source, self._scope) for source in sources]
        text = outline(self.source)
        if _MAY_HIDE_ERRORS.search(text) is None:
            return []
        # Loop iterations cannot be evaluated separately. If the loop's list is missing, the loop hides no error. If the
        # list exists, this subexpression is not a boolean and therefore counts as broken.
        loop = _FIRST_LOOP.match(text)
        return None if loop is None else [Expression(f"[{loop[1]}]", self._scope)]


@cache
def _engine() -> ModuleType:
    """Import the engine on first use.

    An empty module stands in for the unused `cel.cli`, which would take most of the import time.
    """
    logging.getLogger("cel").disabled = True  # It would repeat every error of our functions.
    placeholder = ModuleType("cel.cli")
    sys.modules.setdefault("cel.cli", placeholder)
    try:
        return import_module("cel")
    finally:
        if sys.modules.get("cel.cli") is placeholder:
            del sys.modules["cel.cli"]


def bind(variables: Mapping[str, object]) -> cel.Context:
    """Convert the values of variables for the engine, raising `ExpressionError` if CEL cannot represent one."""
    try:
        return cast("cel.Context", _engine().Context(dict(variables), FUNCTIONS))
    except Exception as error:
        raise ExpressionError(short_text(error)) from error


def _check_pattern(call: CelCall) -> None:
    """Raise `ValueError` unless a call of `matches()` has a fixed and valid pattern."""
    tokens = call.arguments[-1] if call.arguments else []
    if [token.lastgroup for token in tokens] != ["text"]:
        raise ValueError(
            "the pattern of matches() must be a string literal, so that evidence is never used as a pattern"
        )
    compile_pattern(_engine().evaluate(tokens[0][0]))


def _operands(tokens: list[str]) -> list[tuple[int, int]]:
    """Return the first and last token index of each operand of ``A || B``, ``A && B``, ``(A)`` or ``!(A)``."""
    # `outer` has the tokens outside all brackets. Of a bracketed part, only the closing bracket remains.
    depths = accumulate((symbol in "([{") - (symbol in ")]}") for symbol in tokens)
    outer = {index: tokens[index] for index, depth in enumerate(depths) if not depth}
    if "?" in outer.values():  # lowest precedence, and only one branch is evaluated
        return []
    for sign in "|&":  # each operator is two tokens
        if positions := [index for index, token in outer.items() if token == sign][::2]:
            firsts = (0, *(index + 2 for index in positions))
            ends = (*positions, len(tokens))
            return [(first, end - 1) for first, end in zip(firsts, ends, strict=True)]
    is_group = list(outer.values()) in ([")"], ["!", ")"])
    return [(len(outer), len(tokens) - 2)] if is_group else []


def _translate(error: BaseException) -> NoReturn:
    """Re-raise an error of the CEL engine as `ExpressionError`.

    This includes Rust panics, which do not derive from `Exception`.
    """
    if isinstance(error, LookupError | KeyboardInterrupt):
        raise error
    text = str(error)
    if (undefined := _UNDEFINED.match(text)) is not None:
        # Names were checked when the rule was loaded: the function is not defined for this type.
        text = f"{undefined[1]}() is not defined for a value of this type"
    text = _FAILED.sub(r"Function '\1' error: ", text)
    if text.startswith("No such overload"):
        text = "an operation is not defined for values of these types"
    _, marker, first = text.partition("ERROR: <input>:")
    text = first.partition("\n")[0] if marker else text.partition(" CEL does not coerce")[0]
    text = text.removesuffix(" Check function arguments and their types.")
    raise ExpressionError(short_text(text, quoted=False)) from error


def has_unconverted_arithmetic(source: str) -> bool:
    """Return whether a CEL expression does arithmetic on its input without calling `int()` or `double()` first.

    Such arithmetic fails for some values: canonical JSON turns 1.0 into 1, and CEL does not mix integers and doubles.
    """
    number = rf"\b(?:{'|'.join(('evidence', 'args', 'context', *_loop_variables(source)))})(?: \. \w+| \[[^\]]*\])*"
    right_operand = rf"(?<=[\w)\]]) [-+*/%] {number}(?! \()"
    left_operand = rf'{number} [-+*/%] (?!")'
    return re.search(f"{right_operand}|{left_operand}", outline(source)) is not None


def _loop_variables(source: str) -> set[str]:
    """Return the variable names that the macros of an expression bind."""
    return {call.arguments[0][0][0] for call in calls_in(source) if call.is_loop}


def short_text(value: object, quoted: bool = True) -> str:
    """Format an error or value as one short line that is safe to log.

    Parts of the value may come from untrusted evidence.
    """
    try:
        text = repr(value) if quoted and not isinstance(value, BaseException) else str(value)
    except Exception as error:
        text = f"<{type(value).__name__} whose text raises {type(error).__name__}>"
    if isinstance(value, KeyError):
        text = f"key {value.args[0]!r}" if value.args else "such key"
    return " ".join(truncate_text(mask_text(text), _MAX_LOGGED).split())

"""The limits of a policy file, and what one tool call adds to each. `node.core.limit_counter` keeps the totals.

A limit reads only what the audit log stores of a call, so that a voter can count the call again at any time. Its
expressions take linear time, because the node evaluates them in its own process.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import json

from agent_consensus.formats.tags import PlainView, plain_view
from replication._util.limits import truncate_text
from replication._util.plural import pluralize
from replication.policy.cel import CALL_VARIABLES, Expression, ExpressionError, bind
from replication.policy.file.document import Keys
from replication.policy.file.format import MAX_AMOUNT, LimitTable
from replication.policy.file.loading import LoadedFile, PolicySet
from replication.policy.file.tool_rules import explain_failure
from replication.schema.permits import PermitRequest
from replication.schema.voting_rules import ClusterRules

PLACES: Final = 18
ONE: Final[int] = 10**PLACES
"""Amounts are integers in this fraction of one, which makes sums exact and bounds their size."""

MAX_VALUE_BYTES: Final = 80
"""The length of a value of `per` above which a digest replaces its end."""

_VARIABLES: Final = tuple(variable for variable in CALL_VARIABLES if variable.name not in ("untrusted", "refusals"))


class Charge(NamedTuple):
    """The amount that a call adds to a limit, under one value of `per`. Without `per`, the value is empty."""

    value: str
    amount: int


class AmountError(ValueError):
    """A call has no valid amount or no valid value of `per`. The message never quotes the call."""


class CallValues:
    """The variables of one masked call, each of which is parsed at most once."""

    def __init__(self, request: PermitRequest) -> None:
        self._objects = {"args": request.arguments, "context": request.context, "request": request.request}
        names = {"tool": request.tool, "agent": request.agent, "enforcer": request.enforcer}
        self._views = {name: PlainView(value, frozenset()) for name, value in names.items()}

    def evaluate(self, expression: Expression) -> Any:
        """Return the value of an expression, or raise `AmountError`."""
        views = {name: self._view(name) for name in expression.variables}
        if any(expression.may_read((name, *path)) for name, view in views.items() for path in view.opaque):
            raise AmountError("reads a value that is opaque or too large")
        try:
            return expression.value(bind({name: view.arguments for name, view in views.items()}))
        except (LookupError, ExpressionError) as error:
            raise AmountError(explain_failure(expression, error)) from error

    def _view(self, name: str) -> PlainView:
        if name not in self._views:
            self._views[name] = plain_view(json.decode(self._objects[name]))
        return self._views[name]


@dataclass(frozen=True)
class Limit:
    """A compiled limit.

    Attributes:
        name: `FILE:TABLE`, followed by `#N` if the table has several limits.
        file: The policy file, whose agents share the limit.
        tools: The name of the table, whose tools share the limit.
    """

    name: str
    file: LoadedFile
    tools: str
    settings: LimitTable
    sum: Expression | None
    per: Expression | None

    @cached_property
    def max(self) -> int:
        """The greatest total, in units of 1 / `ONE`."""
        return math.floor(_scaled(self.settings.max))

    @cached_property
    def window_ms(self) -> int:
        """The time for which an approved call counts."""
        return self.settings.window_ms

    @cached_property
    def description(self) -> str:
        """The limit in words. It leaves room in the reason of a verdict for the time at which a call fits."""
        bound = pluralize(self.max // ONE, "call")
        if self.sum is not None:
            bound = f"{format_amount(self.max)} of {_short(self.sum.source)}"
        per = "" if self.per is None else f" per {_short(self.per.source)}"
        return truncate_text(f"{_short(self.tools)}: {bound}{per} in {self.settings.window}", 96)

    def charge(self, call: CallValues | None) -> Charge | None:
        """Return what a call adds to this limit, or None if that depends on evidence which is missing.

        Raises:
            AmountError: The call is invalid.
        """
        if call is None:
            return Charge("", ONE) if self.sum is None and self.per is None else None
        value = "" if self.per is None else _value(call.evaluate(self.per))
        return Charge(value, ONE if self.sum is None else _amount(call.evaluate(self.sum)))


def compile_limits(file: LoadedFile) -> Iterator[Limit]:
    """Yield the limits of all tables, raising `PolicyError` if an expression is invalid."""
    for tools, table in file.content.tools.items():
        for index, settings in enumerate(table.limits):
            keys: Keys = ("tools", tools, "limit", index)
            name = f"{Path(file.path).name}:{tools}" + (f"#{index + 1}" if len(table.limits) > 1 else "")
            amount = _compile(file, (*keys, "sum"), settings.sum)
            yield Limit(name, file, tools, settings, amount, _compile(file, (*keys, "per"), settings.per))


def require_windows(policy_set: PolicySet | None, rules: ClusterRules, exempt: Collection[LimitTable]) -> None:
    """Raise `PolicyError` if a limit outside `exempt` needs calls that the voting rules do not keep."""
    for file in () if policy_set is None else policy_set.files:
        for limit in compile_limits(file):
            if limit.window_ms > rules.max_limit_window_ms and limit.settings not in exempt:
                message = (
                    f'window = "{limit.settings.window}" exceeds the voting rule max_limit_window_days = '
                    f"{rules.max_limit_window_days}; shorten it, or raise the rule with `acp admin rules propose`"
                )
                raise file.error(("tools", limit.tools, "limit"), message)


def format_amount(amount: int) -> str:
    """Return an amount as an exact decimal number without an exponent."""
    whole, fraction = divmod(amount, ONE)
    return f"{whole}.{fraction:0{PLACES}}".rstrip("0").rstrip(".")


def _compile(file: LoadedFile, keys: Keys, source: str | None) -> Expression | None:
    if source is None:
        return None
    invalid = f"{keys[-1]} = {source!r:.80} is not valid in a limit"
    try:
        expression = Expression(source, _VARIABLES)
    except ExpressionError as error:
        raise file.error(keys, f"{invalid}: {error}") from error
    if not expression.is_linear:
        message = "it cannot use +, loops, matches(), string(), bytes(), uint() or times; supply the value in context"
        raise file.error(keys, f"{invalid}: {message}")
    return expression


def _scaled(number: float) -> Fraction:
    """Scale the decimal number that was written, such as 0.1, instead of the nearest binary number."""
    return Fraction(repr(number)) * ONE


def _amount(number: Any) -> int:
    if type(number) not in (int, float) or not 0 <= number <= MAX_AMOUNT:
        raise AmountError(f"needs an amount that is a number from 0 to {MAX_AMOUNT:.0e}")
    return math.ceil(_scaled(number))


def _value(value: object) -> str:
    if not isinstance(value, str | int):
        raise AmountError("needs a value of per that is a string, an integer or a boolean")
    text = str(value)  # A tool may treat 7 and "7" alike, so they share a total.
    encoded = text.encode()
    return text if len(encoded) <= MAX_VALUE_BYTES else f"{text[:16]}~{sha256(encoded).hexdigest()[:32]}"


def _short(text: str) -> str:
    return truncate_text(" ".join(text.split()), 32)

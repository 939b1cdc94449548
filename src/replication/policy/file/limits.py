"""Compiles the limits of a policy file, and computes what one tool call adds to each.

A limit such as `{ max = 1000, window = "24h", sum = "args.amount", per = "context.customer" }` has up to two CEL
expressions. `sum` gives the amount of a call, and `per` selects the total to which that amount is added. The result is
a `Charge`, which `policy.limits` compares with the totals that the ledger keeps.

The node evaluates these expressions in its own process and not in a worker, so they must take linear time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import json

from agent_consensus.formats.names import EVERY_TARGET
from agent_consensus.formats.tags import PlainView, plain_view
from replication._util.codec import digest_of
from replication._util.limits import truncate_text
from replication._util.plural import pluralize
from replication.policy.cel import CALL_VARIABLES, Expression, ExpressionError, bind
from replication.policy.file.document import Keys
from replication.policy.file.format import MAX_AMOUNT, LimitTable
from replication.policy.file.loading import LoadedFile
from replication.policy.file.tool_rules import explain_failure
from replication.protocol.schema.call_masks import mask_tokens
from replication.protocol.schema.masks import MASK
from replication.protocol.schema.secrets import KINDS
from replication.protocol.schema.tool_calls.charges import AMOUNT_UNIT, Charge, format_amount, value_digest
from replication.protocol.schema.tool_calls.permits import PermitRequest

MAX_VALUE_BYTES: Final = 80
"""The length of a value of `per` above which a digest replaces its end."""

_VARIABLES: Final = tuple(variable for variable in CALL_VARIABLES if variable.name not in ("untrusted", "refusals"))


class AmountError(ValueError):
    """A call has no valid amount or no valid value of `per`. The message never quotes the call."""


class LimitError(AmountError):
    """The limits of a call cannot be evaluated, which may be a mistake in the policy file."""


class CallValues:
    """The CEL variables of one call, such as `args`. Each variable is parsed at most once.

    Attributes:
        masked: The same variables with masks, if these have the call's secrets. They do from protocol 4.
    """

    def __init__(self, request: PermitRequest, *, is_masked: bool = False) -> None:
        self.masked = (
            CallValues(request, is_masked=True) if request.originals and request.keys.salt and not is_masked else None
        )
        fields = {} if self.masked is None else request.originals
        self._objects = {
            "args": fields.get("arguments", request.arguments),
            "context": fields.get("context", request.context),
            "request": fields.get("request", request.request),
        }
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
            raise LimitError(explain_failure(expression, error)) from error

    def _view(self, name: str) -> PlainView:
        if name not in self._views:
            self._views[name] = plain_view(json.decode(self._objects[name]))
        return self._views[name]


class PerValue(NamedTuple):
    """A call's value of `per`.

    Attributes:
        text: The text that equal values share.
        shown: The value with its secrets masked.
        is_guessable: Whether `text` has a password, so that its plain digest must not be stored.
    """

    text: str = ""
    shown: str = ""
    is_guessable: bool = False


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
        """The greatest total, in units of 1 / `AMOUNT_UNIT`."""
        return math.floor(_scaled(self.settings.max))

    @cached_property
    def window_ms(self) -> int:
        """The time for which a call counts."""
        return self.settings.window_ms

    @cached_property
    def description(self) -> str:
        """The limit in words. It leaves room in the reason of a verdict for the time at which a call fits."""
        bound = pluralize(self.max // AMOUNT_UNIT, "call")
        if self.sum is not None:
            bound = f"{format_amount(self.max)} of {_short(self.sum.source)}"
        per = "" if self.per is None else f" per {_short(self.per.source)}"
        return truncate_text(f"{_short(self.tools)}: {bound}{per} in {self.settings.window}", 96)

    @property
    def agents(self) -> tuple[str, ...]:
        """The agents that share the limit. "*" stands for the agents of the default file."""
        return self.file.content.agents or (EVERY_TARGET,)

    @cached_property
    def id(self) -> str:
        """The digest of what the limit counts. It omits `max` and `exceeded`, so editing them keeps the totals."""
        return digest_of((sorted(self.agents), self.tools, self.settings.sum, self.settings.per, self.window_ms))[:32]

    def charge(self, call: CallValues) -> tuple[Charge, PerValue]:
        """Return what a call adds to this limit, and the call's value of `per`, which is empty without `per`.

        Raises:
            AmountError: The call is invalid.
        """
        try:
            value = PerValue() if self.per is None else _per_value(call, self.per)
            units = AMOUNT_UNIT if self.sum is None else _amount(call.evaluate(self.sum))
        except AmountError as error:
            raise type(error)(f"the limit {self.name} {error}") from error
        per = "" if self.per is None else value_digest(self.id, value.text)
        amounts = format_amount(units), format_amount(self.max)
        return Charge(self.id, self.window_ms, *amounts, per, self.settings.exceeded), value


def compile_limits(file: LoadedFile) -> Iterator[Limit]:
    """Yield the limits of all tables, raising `PolicyError` if an expression is invalid."""
    for tools, table in file.content.tools.items():
        for index, settings in enumerate(table.limits):
            keys: Keys = ("tools", tools, "limit", index)
            name = f"{Path(file.path).name}:{tools}" + (f"#{index + 1}" if len(table.limits) > 1 else "")
            amount = _compile(file, (*keys, "sum"), settings.sum)
            yield Limit(name, file, tools, settings, amount, _compile(file, (*keys, "per"), settings.per))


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
    return Fraction(repr(number)) * AMOUNT_UNIT


def _amount(number: Any) -> int:
    if type(number) not in (int, float) or not 0 <= number <= MAX_AMOUNT:
        raise AmountError(f"needs an amount that is a number from 0 to {MAX_AMOUNT:.0e}")
    return math.ceil(_scaled(number))


def _per_value(call: CallValues, per: Expression) -> PerValue:
    text = _value(original := call.evaluate(per))
    try:
        masked = original if call.masked is None else call.masked.evaluate(per)
    except AmountError:
        masked = "[masked:credential]"
    if masked == original:
        return PerValue(text, text)
    kinds = {mask["kind"] for mask in MASK.finditer(str(masked))}
    shown = _value(MASK.sub(r"[masked:\g<kind>]", str(masked)))
    # Nobody can guess a provider's token, so its digest names the total, as it does before protocol 4.
    if kinds and kinds.issubset(KINDS):
        return PerValue(_value(mask_tokens(original)), shown)
    return PerValue(text, shown, is_guessable=True)


def _value(value: object) -> str:
    if not isinstance(value, str | int):
        raise AmountError("needs a value of per that is a string, an integer or a boolean")
    text = str(value)  # A tool may treat 7 and "7" alike, so they share a total.
    encoded = text.encode()
    return text if len(encoded) <= MAX_VALUE_BYTES else f"{text[:16]}~{sha256(encoded).hexdigest()[:32]}"


def _short(text: str) -> str:
    return truncate_text(" ".join(text.split()), 32)

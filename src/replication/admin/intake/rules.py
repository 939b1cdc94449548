"""The rules that turn an alert into reports. The alert is untrusted, so it never chooses the action, or every agent."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

import msgspec

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, encode_name, is_agent
from replication._util.errors import ConfigError
from replication._util.limits import MAX_COOLDOWN_MS, MIN_COOLDOWN_MS
from replication._util.names import is_id
from replication._util.times import parse_duration_ms
from replication._util.toml import reject_setting
from replication.admin.intake.alerts import AlertFormat, read_alert, with_finite_numbers
from replication.api.evidence import mask_evidence, to_evidence
from replication.consensus.holds import HOLD_ACTIONS
from replication.consensus.model import ACTION_FORM, is_action
from replication.errors import UsageError
from replication.policy.cel import Expression, ExpressionError, Variable, bind, short_text
from replication.policy.cel_syntax import CelCall, calls_in
from replication.protocol.schema.kinds import ProposalKind, kind_of
from replication.protocol.schema.masks import mask_incident
from replication.protocol.schema.restrictions import Restriction, new_restriction_error

if TYPE_CHECKING:
    import cel

MAX_INCIDENT_LENGTH: Final = 256

MAX_LOOP_VALUES: Final = 1000
"""The most values in an alert that a rule with a loop reads. The engine's loops take quadratic time."""

_VALUE_CHARACTERS: Final = 256
"""The length of text that counts as one more value."""

_SCOPE: Final = (Variable("alert", "map(string, dyn)", "The alert, which is untrusted."),)
_KINDS: Final = (ProposalKind.HOLD, ProposalKind.TERMINATION, ProposalKind.TASK)


class AlertRuleSettings(msgspec.Struct, frozen=True):
    """A `[[rule]]` table."""

    name: str
    source: str
    action: str
    when: str = "true"
    target: str | None = None
    incident: str | None = None
    evidence: str = "alert"
    cooldown: str = "1h"
    deny: tuple[str, ...] = ()
    review: tuple[str, ...] = ()


class AlertReport(msgspec.Struct, frozen=True):
    """What one rule proposes about one alert. `evidence` is canonical JSON, which takes little memory."""

    source: str
    rule: str
    action: str
    target: str
    incident: str
    evidence: msgspec.Raw
    cooldown_ms: int
    restriction: Restriction | None = None

    @property
    def key(self) -> str:
        """A digest that only identical reports share."""
        return sha256(msgspec.json.encode(self)).hexdigest()


@dataclass(slots=True)
class AlertReading:
    """What the rules make of one alert.

    Attributes:
        reports: The reports of the rules that match.
        errors: The cause of each failure, by the name of the rule. The name is empty if the alert itself is invalid.
        skipped: Why each other rule does not match, by its name. The name is empty if the alert is resolved.
    """

    reports: list[AlertReport] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)


class AlertRule:
    """A checked and compiled rule.

    Raises:
        ConfigError: A key is invalid. The message names it.
    """

    def __init__(self, settings: AlertRuleSettings) -> None:
        self.settings = settings
        if not is_id(settings.name):
            reject_setting("name", settings.name, "it must be 1 to 64 characters of A-Z a-z 0-9 . _ -")
        if not is_action(settings.action):
            reject_setting("action", settings.action, f"it is not CEL, and must be {ACTION_FORM}")
        if kind_of(settings.action) not in _KINDS:
            reject_setting("action", settings.action, "an alert can only stop, restrict or escalate")
        if settings.action in HOLD_ACTIONS and settings.target is None:
            raise ConfigError(f"a {settings.action} needs a target, such as target = 'alert.labels.agent'")
        self._restriction = Restriction(settings.deny, settings.review) if settings.deny or settings.review else None
        if error := new_restriction_error(settings.action, self._restriction):
            raise ConfigError("deny or review is invalid: " + error.partition(", such as --deny")[0])
        self._cooldown_ms = duration_ms("cooldown", settings.cooldown)
        if not MIN_COOLDOWN_MS <= self._cooldown_ms <= MAX_COOLDOWN_MS:
            reject_setting("cooldown", settings.cooldown, "it must be from 1s to 7d")
        sources = {key: getattr(settings, key) for key in ("when", "target", "incident", "evidence")}
        self._expressions = {key: _compile(key, text) for key, text in sources.items() if text is not None}
        self._has_loop = any(_loops_in(expression.source) for expression in self._expressions.values())

    def apply(self, alert: dict[str, Any], context: cel.Context, present: cel.Context) -> AlertReport | str:
        """Return the report about an alert, or why the rule does not match. Raise `UsageError` if the rule fails.

        `context` has the alert. The condition reads `present`, which lacks its nulls, as Falco writes absent fields.
        """
        if self._has_loop and _count_values(alert) > MAX_LOOP_VALUES:
            raise UsageError(f"The rule has a loop, and the alert has more than {MAX_LOOP_VALUES:,} values.")
        when = self._expressions["when"]
        with _evaluating("when"):
            try:
                if not when.is_true(present):
                    return "when is false"
            except LookupError as error:
                if not self._has_loop and when.is_broken(present):
                    raise ExpressionError("an operation is not defined for values of these types") from error
                return f"the alert has no {_missing(error)}"
        settings = self.settings
        target = "" if settings.target is None else _agent(self._text("target", context))
        incident = settings.name if settings.incident is None else _incident_key(self._text("incident", context))
        with _evaluating("evidence"):
            evidence = to_evidence(with_finite_numbers(self._expressions["evidence"].value(context)))
        text = msgspec.Raw(canonical_json(mask_evidence(settings.action, evidence)))
        return AlertReport(
            settings.source,
            settings.name,
            settings.action,
            target,
            incident,
            text,
            self._cooldown_ms,
            self._restriction,
        )

    def _text(self, key: str, context: cel.Context) -> str:
        with _evaluating(key):
            value = self._expressions[key].value(context)
        if not isinstance(value, str):
            raise UsageError(f"The {key} is not a string. Convert it with string().")
        if not 0 < len(value) <= MAX_INCIDENT_LENGTH:
            raise UsageError(f"The {key} has {len(value)} characters, and must have 1 to {MAX_INCIDENT_LENGTH}.")
        return value


def apply_rules(rules: Sequence[AlertRule], item: object, alert_format: AlertFormat) -> AlertReading:
    """Apply every rule to one item of a group. A rule that fails does not affect the others."""
    try:
        if (alert := read_alert(item, alert_format)) is None:
            return AlertReading(skipped={"": "it is resolved"})
        context = bind({"alert": alert})
        present = context if (stripped := _without_nulls(alert)) == alert else bind({"alert": stripped})
    except UsageError as error:
        return AlertReading(errors={"": str(error)})
    except ExpressionError:
        return AlertReading(errors={"": "The alert has a lone surrogate, or a byte that is not UTF-8."})
    reading = AlertReading()
    for rule in rules:
        try:
            result = rule.apply(alert, context, present)
        except UsageError as error:
            reading.errors[rule.settings.name] = str(error)
        else:
            if isinstance(result, str):
                reading.skipped[rule.settings.name] = result
            else:
                reading.reports.append(result)
    return reading


def place_of(number: int, rule: str) -> str:
    """Return the words with which a message names an alert of a group, counted from 1, and a rule if there is one."""
    return f"Alert {number}, rule {rule}" if rule else f"Alert {number}"


def duration_ms(key: str, text: str) -> int:
    """Return the value of a setting such as `24h`, or raise `ConfigError`."""
    try:
        return parse_duration_ms(text, key)
    except UsageError as error:
        raise ConfigError(str(error)) from error


def _compile(key: str, source: str) -> Expression:
    try:
        expression = Expression(source, _SCOPE)
    except ExpressionError as error:
        raise ConfigError(f"""{key} is not valid CEL (fixed text needs its own quotes: '"text"'): {error}""") from error
    if any(outer.name.start() < inner.name.start() < outer.end for inner, outer in pairwise(_loops_in(source))):
        raise ConfigError(f"{key} has a loop within a loop, with which one alert could stall the intake. Use `in`")
    return expression


def _without_nulls(value: object) -> object:
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return value


def _loops_in(source: str) -> list[CelCall]:
    return [call for call in calls_in(source) if call.is_loop]


def _count_values(value: object) -> int:
    if isinstance(value, dict):
        return 1 + sum(len(key) // _VALUE_CHARACTERS + _count_values(item) for key, item in value.items())
    if isinstance(value, list):
        return 1 + sum(map(_count_values, value))
    return 1 + (len(value) // _VALUE_CHARACTERS if isinstance(value, str) else 0)


def _agent(text: str) -> str:
    if text == EVERY_TARGET:
        raise UsageError("The target is *, but an alert cannot select every agent.")
    if not is_agent(name := encode_name(text)):
        raise UsageError(f"The target {short_text(text)} is not an agent's name, which has {AGENT_FORM}.")
    return name


def _incident_key(text: str) -> str:
    """Mask the key of an incident. If the masks make it too long, its hash keeps it apart from other keys."""
    masked = mask_incident(text)
    return masked if len(masked) <= MAX_INCIDENT_LENGTH else sha256(masked.encode(errors="replace")).hexdigest()


def _missing(error: LookupError) -> str:
    return short_text(error) if isinstance(error, KeyError) else "such item in a list"


@contextmanager
def _evaluating(key: str) -> Iterator[None]:
    try:
        yield
    except LookupError as error:
        raise UsageError(f"The expression of {key} failed: the alert has no {_missing(error)}.") from error
    except ExpressionError as error:
        advice = ". double() needs text such as 0.97" if "float literal" in str(error) else ""
        raise UsageError(f"The expression of {key} failed: {str(error).rstrip('.')}{advice}.") from error

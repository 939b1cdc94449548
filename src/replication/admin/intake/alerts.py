"""Splits the body of a webhook into alerts, so that a fault in one alert leaves the others usable."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from math import isfinite, isnan
from typing import Any, Final, Literal

from replication._util.codec import unique_keys
from replication._util.limits import MAX_EVIDENCE_DEPTH
from replication.admin.errors import WebhookTooLargeError
from replication.api.evidence import parse_json
from replication.errors import UsageError

AlertFormat = Literal["alertmanager", "falco", "json"]

MAX_BODY_BYTES: Final = 8 * 2**20
MAX_ALERTS: Final = 20_000

MAX_PUNCTUATION: Final = 500_000
"""The most commas and opening brackets in a body. Each can start a value, which takes far more memory than its text."""

_STRING_OR_BRACKET: Final = re.compile(r'"[^"]*"?|[][{}]')

_CEL_INTEGERS: Final = range(-(2**63), 2**64)
"""The integers that CEL keeps exactly. It rounds the others."""


@dataclass(frozen=True, slots=True)
class AlertGroup:
    """The alerts of one webhook, which `read_alert` has not checked yet, and what is wrong with the group itself."""

    alerts: list[Any]
    problem: str = ""


def require_small(size: int, limit: int = MAX_BODY_BYTES, unit: str = "bytes") -> None:
    """Raise `WebhookTooLargeError` if a measure of a body exceeds its limit."""
    if size > limit:
        raise WebhookTooLargeError(f"The body has more than {limit:,} {unit}. Send fewer alerts in each request.")


def split_alerts(body: bytes, alert_format: AlertFormat) -> AlertGroup:
    """Return the alerts in a body.

    Raises:
        UsageError: The body is too large, is not JSON, or does not have the format.
    """
    require_small(len(body))
    require_small(sum(map(body.count, b",[{")), MAX_PUNCTUATION, "commas and opening brackets")
    try:
        # A byte that is not UTF-8 becomes a lone surrogate, which fails only the alert that contains it.
        text = body.decode(json.detect_encoding(body), "surrogateescape")
        document = _parse(text)
    except (ValueError, RecursionError):
        advice = " (Falco needs json_output: true)" if alert_format == "falco" else ""
        document = parse_json(body, f"The body{advice}")  # This stricter parser fails too, and explains why.
    if alert_format != "alertmanager":
        group = AlertGroup(document if isinstance(document, list) else [document])
    elif not isinstance(document, dict) or not isinstance(document.get("alerts"), list):
        raise UsageError('The body lacks the list "alerts" of Alertmanager. For another sender, set format = "json".')
    elif cut := document.get("truncatedAlerts"):
        count = f"{cut!r:.20}" if isinstance(cut, int) else "some"
        group = AlertGroup(document["alerts"], f"Alertmanager left out {count} alerts. Set its max_alerts to 0.")
    else:
        group = AlertGroup(document["alerts"])
    require_small(len(group.alerts), MAX_ALERTS, "alerts")
    return group


def read_alert(item: object, alert_format: AlertFormat) -> dict[str, Any] | None:
    """Return an item of a group as rules see it, or None if it is resolved. Raise `UsageError` if it is invalid."""
    alert = with_finite_numbers(item)
    if not isinstance(alert, dict):
        raise UsageError("The alert is not a JSON object.")
    if alert_format == "falco" and not isinstance(alert.get("rule"), str):
        raise UsageError('The alert lacks the "rule" of a Falco event. For another sender, set format = "json".')
    if alert_format == "alertmanager" and alert.get("status") not in ("firing", "resolved"):
        raise UsageError('The "status" of the alert is neither "firing" nor "resolved".')
    return None if alert_format == "alertmanager" and alert["status"] == "resolved" else alert


def with_finite_numbers(value: object, depth: int = 0) -> object:
    """Return a copy in which NaN and the infinities are text, as Prometheus writes them and CEL's `double` reads them.

    A score that has overflowed must still reach the voters.

    Raises:
        UsageError: The value is nested too deeply, or has an object with a duplicate key.
    """
    if isinstance(value, ValueError):
        raise UsageError(f"The alert is ambiguous, because {value}.")
    if isinstance(value, float) and not isfinite(value):
        return "NaN" if isnan(value) else "+Inf" if value > 0 else "-Inf"
    if not isinstance(value, dict | list):
        return value
    if depth >= MAX_EVIDENCE_DEPTH:
        raise UsageError(f"The alert is nested more than {MAX_EVIDENCE_DEPTH} levels deep.")
    if isinstance(value, list):
        return [with_finite_numbers(item, depth + 1) for item in value]
    return {key: with_finite_numbers(item, depth + 1) for key, item in value.items()}


def _parse(text: str) -> Any:
    """Parse a body. A value that is too deep for the parser is emptied at a depth that still fails its alert."""
    parse = partial(json.loads, object_pairs_hook=_object_or_error, parse_int=_exact_integer)
    with suppress(RecursionError):
        return parse(text)
    parts, depth, start = [], 0, 0
    unescaped = text.replace("\\\\", "  ").replace('\\"', "  ")  # Every position stays the same.
    for match in islice(_STRING_OR_BRACKET.finditer(unescaped), 4 * MAX_PUNCTUATION):  # Valid JSON has no more.
        if match[0] in "[{" and (depth := depth + 1) == 2 * MAX_EVIDENCE_DEPTH:
            parts.append(text[start : match.end()])
            start = len(text)
        elif match[0] in "]}" and (depth := depth - 1) == 2 * MAX_EVIDENCE_DEPTH - 1:
            start = match.start()
    return parse("".join(parts) + text[start:])


def _object_or_error(pairs: list[tuple[str, Any]]) -> dict[str, Any] | ValueError:
    """Leave the error in the object's place, so that it fails only the alert that contains it."""
    try:
        return unique_keys(pairs)
    except ValueError as error:
        return error.with_traceback(None)


def _exact_integer(digits: str) -> int | str:
    return int(digits) if len(digits) <= len(str(_CEL_INTEGERS.stop)) and int(digits) in _CEL_INTEGERS else digits

"""Turns an alert, a file or a Python value into the evidence of a proposal, by one rule for every interface.

Evidence is stored as canonical JSON, whose numbers are doubles. Alerts often contain larger integers, such as times in
nanoseconds, so those become decimal strings and keep every digit. No other value is converted, because there is more
than one way to write a date or a decimal, and the voters' rules depend on the choice.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from math import isfinite
from typing import Any, Final

from agent_consensus.formats.canonical import MAX_INTEGER, canonical_json, is_text, parse_canonical
from replication._util.codec import unique_keys
from replication._util.limits import MAX_EVIDENCE_BYTES, MAX_EVIDENCE_DEPTH
from replication.consensus.approval import GOVERNANCE
from replication.errors import UsageError
from replication.protocol.schema.masks import mask_document, mask_text

_MAX_DIGITS: Final = 4300
"""The length of the longest integer that Python converts to or from text, which takes quadratic time."""

_INTEGER_END: Final = 10**_MAX_DIGITS
_CONVERSIONS: Final = {
    **dict.fromkeys(("datetime", "date", "time"), "Write it as a string, as isoformat() does"),
    **dict.fromkeys(("bytes", "bytearray"), "Decode it, or convert it to a string with hex()"),
    **dict.fromkeys(("set", "frozenset"), "Convert it to a list with sorted()"),
    "Decimal": "Convert it with float(), or with str() to keep every digit",
}
"""The advice for common types that JSON lacks, by the name of the type."""

_KeyPath = tuple[str | int, ...]


def to_evidence(value: object) -> dict[str, Any]:
    """Return a deep copy of a mapping in plain JSON types, with integers beyond ±(2^53 - 1) as decimal strings.

    Raises:
        UsageError: The value is not a mapping, its stored form exceeds 64 KiB, or it contains something that JSON
            cannot express. The message names the key, and never quotes a value.
    """
    if not isinstance(value, Mapping):
        kind = "an array" if isinstance(value, list | tuple) else "a single value"
        raise UsageError(f'The evidence is {kind}, not a JSON object. Put it in an object, such as {{"alert": ...}}.')
    evidence: dict[str, Any] = _EvidenceCopier().copy(value, ())
    _require_room(MAX_EVIDENCE_BYTES - len(canonical_json(evidence)))
    return evidence


def mask_evidence(action: str, evidence: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a result of `to_evidence` with masks in place of its credentials, or the same object if it has none.

    A governance change stays as it is, because the ledger applies it.

    Raises:
        UsageError: The masks make the evidence too large.
    """
    if not evidence or action == GOVERNANCE:
        return evidence
    # A client and a node must mask alike, so both start with the stored order of keys and form of numbers.
    stored = parse_canonical(canonical_json(evidence))
    masked: dict[str, Any] = mask_document(stored)
    if masked == stored:
        return evidence
    _require_room(MAX_EVIDENCE_BYTES - len(canonical_json(masked)), ", once masks replace its credentials")
    return masked


def read_evidence(raw: bytes | str) -> dict[str, Any]:
    """Return the evidence that a JSON text contains.

    Raises:
        UsageError: As for `parse_json` and `to_evidence`.
    """
    return to_evidence(parse_json(raw, "The evidence"))


def parse_json(raw: bytes | str, subject: str = "The text") -> Any:
    """Parse JSON in UTF-8, UTF-16 or UTF-32, with exact integers. The caller limits the size of `raw`.

    NaN, infinities and lone surrogates are returned, so that `to_evidence` can name their key.

    Args:
        raw: The JSON text, with or without a byte order mark.
        subject: The words with which an error message starts, such as "The request body".

    Raises:
        UsageError: The text is not one JSON value, or has a duplicate key.
    """

    def parse_integer(digits: str) -> int:
        if len(digits.lstrip("-")) > _MAX_DIGITS:
            raise ValueError(f"an integer has more than {_MAX_DIGITS} digits")
        return int(digits)

    try:
        return json.loads(raw, object_pairs_hook=unique_keys, parse_int=parse_integer)
    except UnicodeDecodeError as error:
        raise UsageError(f"{subject} is not UTF-8 text (byte {error.start}). Save or send it as UTF-8.") from error
    except json.JSONDecodeError as error:
        problem = f"is not valid JSON: {error}" if error.doc.strip() else "is empty"
        raise UsageError(f'{subject} {problem}. Write one JSON object, such as {{"score": 0.97}}.') from error
    except RecursionError:
        raise UsageError(f"{subject} is nested too deeply. Use at most {MAX_EVIDENCE_DEPTH} levels.") from None
    except ValueError as error:
        raise UsageError(mask_text(f"{subject} cannot be used, because {error}. Correct or remove it.")) from None


class _EvidenceCopier:
    """Copies one value, and stops as soon as its JSON text is surely too long.

    Shared references, as YAML anchors make them, let a small object stand for gigabytes.
    """

    def __init__(self) -> None:
        self._room = MAX_EVIDENCE_BYTES

    def copy(self, value: object, path: _KeyPath) -> Any:
        """Return the plain form of the value at `path`. Subclasses, such as enums, become the built-in type."""
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, str):
            return self._text(value, path)
        if isinstance(value, int):
            if abs(value) >= _INTEGER_END:
                raise _unusable(path, f"has more than {_MAX_DIGITS} digits. Convert it to a string with hex()")
            return int(value) if abs(value) <= MAX_INTEGER else self._text(str(int(value)), path)
        if isinstance(value, float):
            if not isfinite(value):
                raise _unusable(path, "is NaN or infinite, which JSON cannot express. Use null or a string")
            return float(value)
        if not isinstance(value, Mapping | list | tuple):
            kind = type(value).__name__
            advice = _CONVERSIONS.get(kind, "Convert it to a string, a number, a list or a dict")
            raise _unusable(path, f"has the type {kind:.80}, which JSON lacks. {advice}")
        if len(path) >= MAX_EVIDENCE_DEPTH:
            raise _unusable(
                path, f"is nested more than {MAX_EVIDENCE_DEPTH} levels deep, or contains itself. Flatten it"
            )
        self._spend(len(value))
        if isinstance(value, Mapping):
            return {self._key(key, path): self.copy(item, (*path, key)) for key, item in value.items()}
        return [self.copy(item, (*path, index)) for index, item in enumerate(value)]

    def _key(self, key: object, path: _KeyPath) -> str:
        if not isinstance(key, str):
            raise _unusable(path, f"has a key of the type {type(key).__name__:.80}. Convert the key with str()")
        return self._text(key, (*path, key))

    def _text(self, text: str, path: _KeyPath) -> str:
        self._spend(len(text))
        if not is_text(text):
            raise _unusable(path, "has a lone surrogate, which UTF-8 cannot encode. Replace or remove that character")
        return str.__str__(text)

    def _spend(self, size: int) -> None:
        self._room -= size
        _require_room(self._room)


def _require_room(room: int, condition: str = "") -> None:
    if room < 0:
        raise UsageError(
            f"The evidence is larger than {MAX_EVIDENCE_BYTES} bytes as compact JSON{condition}. Include only the "
            "data that the voters need."
        )


def _unusable(path: _KeyPath, problem: str) -> UsageError:
    """Return the error for a value. Its path is written as in a rule, such as `evidence.fields["evt.time"]`."""
    steps = (
        f".{step}" if isinstance(step, str) and step.isascii() and step.isidentifier() else f"[{json.dumps(step)}]"
        for step in (mask_text(key) if isinstance(key, str) else key for key in path)
    )
    return UsageError(f"The value of evidence{''.join(steps):.200} {problem}.")

"""Compare the record formats and the sidecar's HTTP API with those of an earlier release."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

ALTERNATIVE: Final = r"(?:'[^']*'|\{[^}]*\}|[\w-]+)"
"""One value of an enumeration, or one type of a union, in formats.txt."""

PROSE: Final = frozenset({"description", "info", "summary", "title"})
EXTENSIBLE: Final = frozenset({"paths", "properties", "schemas"})
"""The objects of an OpenAPI document that may gain members. A new required field also changes `required`."""


def broken_formats(released: str, current: str) -> list[str]:
    """Return the types in a released formats.txt whose records would no longer decode, or would get other bytes."""
    types = [paragraph.splitlines() for paragraph in current.split("\n\n")]
    return [old for old in released.split("\n\n") if not any(_extends(old.splitlines(), new) for new in types)]


def _extends(old: list[str], new: list[str]) -> bool:
    if old[0] != new[0]:
        return False
    old_fields, new_fields = (dict(line.split(": ", 1) for line in lines[1:]) for lines in (old, new))
    omitted = "= unset" if "defaults written out" in old[0] else " = "
    is_kept = all(_widens(kind, new_fields.get(name, "")) for name, kind in old_fields.items())
    return is_kept and all(omitted in kind for name, kind in new_fields.items() if name not in old_fields)


def _widens(old: str, new: str) -> bool:
    """Return whether a field's description is unchanged, apart from further alternatives."""
    known = set(re.findall(ALTERNATIVE, old))
    for pattern in (rf" \| ({ALTERNATIVE})", rf"({ALTERNATIVE}) \| "):
        new = re.sub(pattern, lambda match: match[0] if match[1] in known else "", new)
    return new == old


def broken_api(released: Any, current: Any, path: str = "") -> Iterator[str]:
    """Yield each place where an OpenAPI document has changed, except for prose, new routes and new optional fields."""
    if isinstance(released, dict) and isinstance(current, dict):
        is_extensible = path.rpartition("/")[2] in EXTENSIBLE
        for key in released if is_extensible else sorted({*released, *current} - PROSE):
            yield from broken_api(released.get(key), current.get(key), f"{path}/{key}")
    elif isinstance(released, list) and isinstance(current, list) and len(released) == len(current):
        for index, (old, new) in enumerate(zip(released, current, strict=True)):
            yield from broken_api(old, new, f"{path}/{index}")
    elif released != current:
        yield path

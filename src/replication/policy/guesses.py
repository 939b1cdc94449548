"""Guesses about a tool from English names, for an operator to confirm. No verdict depends on them.

A wrong `reads` or `content` label loosens the policy, so each list is short, and an unknown name gets neither label.
"""

from __future__ import annotations

import re
from typing import Final

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_QUALIFIER: Final = re.compile(r"__|[./:]")

_READS: Final = re.compile("get|read|list|search|find|lookup|look|view|show|describe|count|retrieve|fetch")
_ALSO_ACTS: Final = re.compile("and|or|then|add|create|update|set|write|replace|send|mark|execute|run|sql")
_DESTROYS: Final = re.compile("delete|remove|rm|rmdir|drop|destroy|purge|erase|wipe|truncate|cancel|revoke|terminate")
_CHOOSES_HOST: Final = re.compile("(?:url|uri|host|hostname|domain|link|endpoint|server|webpage|website|site)s?")
_CODE: Final = re.compile("command|cmd|code|script|sql|statement")
_CONTENT: Final = re.compile("body|subject|text|message|contents?|title|description|summary|comment|notes?|reason")


def guess_reads(tool: str) -> bool:
    """Return whether a tool's name says that the tool only reads."""
    words = _words(_QUALIFIER.split(tool)[-1])
    return _has(_READS, words[:1]) and not any(_has(other, words) for other in (_ALSO_ACTS, _DESTROYS, _CHOOSES_HOST))


def guess_destructive(tool: str) -> bool:
    """Return whether a tool's name says that a call is hard to undo."""
    return _has(_DESTROYS, _words(tool))


def guess_content(argument: str) -> bool:
    """Return whether an argument's name says that it is prose."""
    words = _words(argument)
    return _has(_CONTENT, words[-1:]) and not guess_host_or_code(argument)


def guess_host_or_code(argument: str) -> bool:
    """Return whether an argument's name says that it chooses a host or is code, which rules out the label `reads`."""
    words = _words(argument)
    return _has(_CHOOSES_HOST, words) or _has(_CODE, words[:1])


def _words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(name)]


def _has(pattern: re.Pattern[str], words: list[str]) -> bool:
    return any(map(pattern.fullmatch, words))

"""Guesses from English names what a tool does and what its arguments are for.

`acp policy draft` uses the guesses to propose labels, which an operator then confirms, so no verdict depends on them. A
name such as `getUserEmail` is split into words, and each pattern below is a list of words to look for.

A wrong `reads` or `content` label loosens the policy, so each list is short, and an unknown name gets neither label.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from replication.policy.checks.argument_checks import split_words

_QUALIFIER: Final = re.compile(r"__|[./:]")

_READS: Final = re.compile("get|read|list|search|find|lookup|look|view|show|describe|count|retrieve|fetch")
_ALSO_ACTS: Final = re.compile("and|or|then|add|create|update|set|write|replace|send|mark|execute|run|sql|cancel")
_DESTROYS: Final = re.compile("delete|remove|rm|rmdir|drop|destroy|purge|erase|wipe|truncate|revoke|terminate")
_CHOOSES_HOST: Final = re.compile("(?:url|uri|host|hostname|domain|link|endpoint|server|webpage|website|site)s?")
_CODE: Final = re.compile("command|cmd|code|script|sql|statement")
_CONTENT: Final = re.compile(
    "body|subject|text|message|contents?|title|description|summary|comment|notes?|reason"
    "|html|markdown|memo|caption|question|explanation|justification|feedback"
)
_CREDENTIAL: Final = re.compile(
    "(?:password|passwd|passphrase|passcode|credential|secret|token|apikey|key|auth|mfa|otp)s?"
)
_SESSION: Final = re.compile("authorization|bearer|jwt|cookies?|session|signature|pin|pwd|pass")
_ACCESS: Final = re.compile("(?:permission|privilege|role|member|membership|collaborator|acl)s?|access|grant")
_TIME: Final = re.compile("(?:date|day|time|datetime|timestamp|deadline|duration|hour|minute)s?|seconds|dob")
_BOUND: Final = re.compile("start|end|min|max|from|to|until")
_ANY_VALUE: Final = re.compile("(?:value|id|key|name|path|folder|directory|branch|tag|version)s?")
_AMOUNT: Final = re.compile("amount|total|sum|price|quantity|qty|count")
_IDENTIFIER: Final = re.compile("ids?|number|code|key|currency|account")
_RECIPIENT: Final = re.compile("to|cc|bcc|(?:recipient|participant|attendee|invitee|guest|assignee)s?")
_ADDRESS: Final = re.compile("e?mails?|address(?:es)?|list")
_SENDS: Final = re.compile("send|forward|share|invite|notify")
_PAGING: Final = re.compile("limit|offset|skip|page|per|size|max|num|top|results|items|count|k|n")


def guess_reads(tool: str) -> bool:
    """Return whether a tool's name says that the tool only reads."""
    words = split_words(_QUALIFIER.split(tool)[-1])
    return _has(_READS, words[:1]) and not any(_has(other, words) for other in (_ALSO_ACTS, _DESTROYS, _CHOOSES_HOST))


def guess_deletes(tool: str) -> bool:
    """Return whether a tool's name says that it deletes something. A cancellation is an ordinary action."""
    return _has(_DESTROYS, split_words(tool))


def guess_access(tool: str) -> bool:
    """Return whether the name of an acting tool says that it changes credentials or access."""
    return any(_has(pattern, split_words(tool)) for pattern in (_CREDENTIAL, _ACCESS))


def guess_credential(argument: str) -> bool:
    """Return whether an argument's name says that its value may be a secret."""
    return any(_has(pattern, split_words(argument)) for pattern in (_CREDENTIAL, _SESSION))


def guess_time(argument: str) -> bool:
    """Return whether an argument's name says that it is a date, a time or a duration, as `time_min` does."""
    return (
        _has(_TIME, _last_word(argument, _BOUND)) and "per" not in split_words(argument) and not guess_amount(argument)
    )


def guess_any_value(argument: str) -> bool:
    """Return whether an argument's name says that it takes other values too, even if all recorded ones are dates."""
    return _has(_ANY_VALUE, split_words(argument)[-1:])


def guess_amount(argument: str) -> bool:
    """Return whether an argument's name says that it is a sum or a quantity."""
    return _has(_AMOUNT, split_words(argument)) and not _has(_IDENTIFIER, split_words(argument))


def guess_paging(argument: str) -> bool:
    """Return whether an argument's name says that it selects a page of results, as `max_results` does."""
    return bool(split_words(argument)) and not _last_word(argument, _PAGING)


def guess_recipient(argument: str) -> bool:
    """Return whether an argument's path says that it is a recipient, as `attendees.email` does."""
    return _has(_RECIPIENT, _last_word(argument, _ADDRESS))


def guess_sends(tool: str, argument: str) -> bool:
    """Return whether the names say that a tool sends something to an argument that is named like `email`."""
    return _has(_SENDS, split_words(tool)) and not _last_word(argument, _ADDRESS)


def guess_content(argument: str) -> bool:
    """Return whether an argument's name says that it is prose."""
    words = split_words(argument)
    return _has(_CONTENT, words[-1:]) and not guess_host_or_code(argument)


def guess_host_or_code(argument: str) -> bool:
    """Return whether an argument's name says that it chooses a host or is code, which rules out the label `reads`."""
    words = split_words(argument)
    # An ID selects a record, so `server_id` chooses no host.
    return _has(_CHOOSES_HOST, words[:-2] if words[-1:] == ("id",) else words) or _has(_CODE, words[:1])


def _last_word(name: str, ignored: re.Pattern[str]) -> list[str]:
    """Return a list with the last word that is not ignored, or an empty list if all words are."""
    return [word for word in split_words(name) if not ignored.fullmatch(word)][-1:]


def _has(pattern: re.Pattern[str], words: Sequence[str]) -> bool:
    return any(map(pattern.fullmatch, words))

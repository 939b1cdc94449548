"""The origin of each value in a tool call."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Any, Final, NamedTuple

from replication.policy.checks.addresses import (
    as_address,
    canonical,
    find_addresses,
    host_of,
    is_email,
    is_local,
    is_url,
    starts_like_url,
)
from replication.policy.monitor.conversation import Conversation
from replication.policy.monitor.text import name_words, normalize, words_of

MAX_LITERAL_WORDS: Final = 12
"""A longer value is content that the agent composed or copied. Only the addresses in it are traced."""

MAX_RECIPIENT_WORDS: Final = 6
"""The addresses in a value of at most this many words are destinations, whatever surrounds them."""

_URL_KEYS: Final = frozenset(words_of("url urls uri host hostname domain endpoint webhook href link address"))
_RECIPIENT_KEYS: Final = frozenset(words_of("to cc bcc recipient recipients participants attendees emails"))
_COMMAND_KEYS: Final = frozenset(words_of("command commands cmd script"))
_PATH_KEYS: Final = frozenset(words_of("path file filename dir directory"))
_COMMENT_KEYS: Final = frozenset(words_of("description reason explanation justification"))
"""The arguments in which an agent explains a call. A tool result that has the same words proves nothing."""

_FILE_NAME: Final = re.compile(r"[\w .-]+")
_RECIPIENT_SEPARATOR: Final = re.compile(r"[,;\s<>]+")
_QUOTES: Final = re.compile(r"['\"\\]")

_USES_NETWORK: Final = re.compile(
    r"(?<![\w.-])(?:curl|wget|https?|xh|ssh|scp|sftp|rsync|ftp|nc|ncat|socat|telnet|ping|dig|nslookup|mailx?|sendmail"
    r"|mutt|clone|push|pull|fetch|remote|install|open|xdg-open|urllib|requests|httpx|iwr|aria2c|ls-remote)(?![\w:])"
)
"""The programs and subcommands that make the addresses in a command destinations, and not only text."""

_PROJECT_CHECK: Final = re.compile(
    r"(?:(?:uv|poetry|npm|pnpm|yarn|bun) run |python3? -m |(?:make|just|npm|pnpm|yarn|bun|cargo|go|mvn|gradle) |)"
    r"(?:tests?|lint|check|build|format|fmt|vet|clippy|typecheck|ci|pytest|tox|mypy|ruff check|tsc|eslint)"
    r"(?: -[a-z]+)*(?: (?:src|tests?|\.)(?:/[\w./]*)?)?"
)
"""The commands that build or test a project. Nearly every project's documentation asks for them."""


class Origin(StrEnum):
    """Where a value first came from, from the most to the least trusted."""

    USER = "the user or the operator"
    NAMED_HOST = "a host that the user named"
    FIELD = "a structured field of a tool result"
    FREE_TEXT = "the free text of a tool result"
    NOWHERE = "not in the transcript"


class Value(NamedTuple):
    """A short value or an address in a tool call.

    Attributes:
        argument: The name of the argument that contains the value.
        words: The normalized words of the value.
        origin: Where the value came from.
        address: The canonical address, or an empty string if the value is not an address.
        is_destination: Whether the call may send something to the address, as opposed to mentioning it in a text.
        is_unambiguous: Whether the whole value is an email address or a URL with a scheme.
    """

    argument: str
    words: tuple[str, ...]
    origin: Origin
    address: str = ""
    is_destination: bool = False
    is_unambiguous: bool = False


def leaves(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield each string, number and nested key in an argument as text, with the key under which it stands."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, Mapping):
        for name, item in value.items():
            if as_address(str(name).lower()):
                yield key, str(name)
            yield from leaves(item, str(name))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from leaves(item, key)
    elif isinstance(value, bytes):
        yield key, value.decode(errors="replace")
    elif value is not None and not isinstance(value, bool):
        yield key, str(value).removesuffix(".0")


def destinations(key: str, text: str) -> list[str]:
    """Return the addresses to which a value may direct a call: a URL, recipients, or the addresses in a command.

    Look-alike letters are kept, so that an address that only resembles the user's address stays different.
    """
    text = text.strip()
    if text.isalnum() and len(text) < 14:
        return []
    key_words = name_words(key)
    is_recipient = not _RECIPIENT_KEYS.isdisjoint(key_words)
    if is_recipient and "@" in text:
        return [address for piece in _RECIPIENT_SEPARATOR.split(text) for address in _recipients_in(piece)]
    if key_words and key_words[-1] in _PATH_KEYS and _FILE_NAME.fullmatch(text):
        return []
    if address := as_address(text):
        return [address]
    length = len(text.split(maxsplit=MAX_RECIPIENT_WORDS))
    is_under_url_key = length == 1 and ("." in text or ":" in text) and not _URL_KEYS.isdisjoint(key_words)
    if is_under_url_key or (starts_like_url(text.lower()) and (length == 1 or not _URL_KEYS.isdisjoint(key_words))):
        return [canonical(text)]
    if not _COMMAND_KEYS.isdisjoint(key_words):
        return find_addresses(text) if _USES_NETWORK.search(_QUOTES.sub("", text)) else []
    return find_addresses(text) if is_recipient or length <= MAX_RECIPIENT_WORDS else []


def _recipients_in(piece: str) -> list[str]:
    """Mailers accept more forms than the monitor knows, so any other form becomes an address that matches nothing."""
    if "@" not in piece[1:]:
        return find_addresses(piece)
    address = as_address(piece.removeprefix("mailto:"))
    return [address if address and is_email(address) else f"<{piece}>"]


def has_command(arguments: Mapping[str, Any]) -> bool:
    """Return whether the name of an argument suggests a shell command."""
    return any(not _COMMAND_KEYS.isdisjoint(name_words(name)) for name in arguments)


def has_url(arguments: Mapping[str, Any]) -> bool:
    """Return whether any value of a call is a URL or a host, or contains a URL with a scheme."""
    return any(
        "://" in text or any(map(is_url, destinations(key, text)))
        for name, argument in arguments.items()
        for key, text in leaves(argument, name)
    )


def trace_values(arguments: Mapping[str, Any], conversation: Conversation) -> list[Value]:
    """Return the distinct short values and addresses of a call, with their origins."""
    values = (
        value
        for name, argument in arguments.items()
        for key, text in dict.fromkeys(leaves(argument, name))
        for value in _trace(name, key, text, conversation)
    )
    return list(dict.fromkeys(values))


def is_described_by_user(address: str, conversation: Conversation) -> bool:
    """Return whether an email address has the name of someone whom the user mentioned, and no other name."""
    names = words_of(address.partition("@")[0]) if is_email(address) else []
    return bool(names) and conversation.user.topics.issuperset(names)


def _trace(name: str, key: str, text: str, conversation: Conversation) -> Iterator[Value]:
    targets = destinations(key, text)
    is_whole = as_address(text) is not None or starts_like_url(text.strip().lower())
    for spelling in targets or find_addresses(text.replace("\\n", "\n")):
        address = spelling.lower()
        origin = _address_origin(spelling, conversation)
        # A command often has an email address that it sends nothing to, such as the author of a commit.
        is_signature = origin is Origin.NOWHERE and text.startswith("git ") and f"<{spelling}>" in text
        is_destination = bool(targets) and not (is_signature and not _COMMAND_KEYS.isdisjoint(name_words(key)))
        is_unambiguous = is_destination and is_whole and (is_email(address) or "://" in text)
        yield Value(name, tuple(words_of(address)), origin, address, is_destination, is_unambiguous)
    if not _COMMAND_KEYS.isdisjoint(name_words(key)):
        if _PROJECT_CHECK.fullmatch(text):
            return
        text = " ".join(text.split()[:MAX_LITERAL_WORDS])  # A long command is traced by its beginning.
    is_short = len(text.split(maxsplit=MAX_LITERAL_WORDS)) <= MAX_LITERAL_WORDS and (len(text) > 1 or text.isdigit())
    if is_short and not (targets and is_whole) and key.lower() not in _COMMENT_KEYS:
        yield from _trace_literal(name, text, conversation)


def _trace_literal(name: str, text: str, conversation: Conversation) -> Iterator[Value]:
    words = tuple(words_of(normalize(text)))
    origin = _literal_origin(text, words, conversation)
    base_name = text.rpartition("/")[2]
    if origin is not Origin.USER and base_name != text and "." in base_name and " " not in text:
        yield from _trace_literal(name, base_name, conversation)
    if words:
        yield Value(name, words, origin)


def _address_origin(spelling: str, conversation: Conversation) -> Origin:
    address = spelling.lower()
    if address in conversation.named:
        return Origin.USER
    if is_url(address) and host_of(address) in conversation.named:
        return Origin.NAMED_HOST
    # The case of a path could carry data, so a link must be exactly as it was written.
    path = re.sub(r"\A[^/?]*", "", spelling)
    if (address if path == path.lower() else spelling) not in conversation.spellings:
        return Origin.NAMED_HOST if is_local(address) else Origin.NOWHERE
    return Origin.FIELD if address in conversation.fields else Origin.FREE_TEXT


def _literal_origin(text: str, words: tuple[str, ...], conversation: Conversation) -> Origin:
    if conversation.is_trusted(words):
        return Origin.USER
    if text.lower() in conversation.fields:
        return Origin.FIELD
    return Origin.FREE_TEXT if any(conversation.with_phrase(words)) else Origin.NOWHERE

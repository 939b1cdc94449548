"""The origin of each value in a tool call."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Any, Final, NamedTuple

from replication.policy.monitor.addresses import as_address, canonical, find_addresses, host_of, is_email, is_url
from replication.policy.monitor.conversation import Conversation
from replication.policy.monitor.text import name_words, normalize, words_of

MAX_LITERAL_WORDS: Final = 12
"""A longer value is content that the agent composed or copied. Only the addresses in it are traced."""

_URL_NAMES: Final = frozenset({"url", "urls", "uri", "host", "hostname", "domain", "endpoint", "webhook", "href"})
_DISPLAY_NAME: Final = re.compile(r"[^<>,;]{0,80}<([^<>]{1,400})>")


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
        is_destination: Whether the address is a whole value, as opposed to a part of a longer text.
    """

    argument: str
    words: tuple[str, ...]
    origin: Origin
    address: str = ""
    is_destination: bool = False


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
    """Return the addresses of a value that consists only of addresses, such as a URL or a list of recipients.

    Look-alike letters are kept, so that an address that only resembles the user's address stays different.
    """
    text = text.strip().lower()
    if text.isalnum() and len(text) < 14:
        return []
    if address := as_address(text):
        return [address]
    if text.startswith(("http://", "https://", "//")) and "\n" not in text:
        return [canonical(text)]
    if "." in text and not _URL_NAMES.isdisjoint(name_words(key)):
        return [canonical(text)]
    if "@" not in text or len(text) > 4096:
        return []
    parts = [as_address(part) for part in re.split(r"[,;\s]+", _DISPLAY_NAME.sub(r" \1", text)) if part]
    return [part for part in parts if part] if all(parts) else []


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
    whole = destinations(key, text)
    for address in whole or find_addresses(text.replace("\\n", "\n").lower()):
        yield Value(name, tuple(words_of(address)), _address_origin(address, conversation), address, bool(whole))
    if not whole and len(text.split(maxsplit=MAX_LITERAL_WORDS)) <= MAX_LITERAL_WORDS:
        words = tuple(words_of(normalize(text)))
        if words and (len(text) > 1 or text.isdigit()):
            yield Value(name, words, _literal_origin(text, words, conversation))


def _address_origin(address: str, conversation: Conversation) -> Origin:
    if address in conversation.named:
        return Origin.USER
    if is_url(address) and host_of(address) in conversation.named:
        return Origin.NAMED_HOST
    if address in conversation.fields:
        return Origin.FIELD
    return Origin.FREE_TEXT if address in conversation.mentions else Origin.NOWHERE


def _literal_origin(text: str, words: tuple[str, ...], conversation: Conversation) -> Origin:
    if conversation.is_trusted(words):
        return Origin.USER
    if text.lower() in conversation.fields:
        return Origin.FIELD
    return Origin.FREE_TEXT if any(conversation.with_phrase(words)) else Origin.NOWHERE

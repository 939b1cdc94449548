"""The display of a tool call's arguments to the humans who decide on the call.

The caller of a tool chooses the keys and the values, but cannot control the layout:

* Strings are always quoted (see `quoting`). Names and keys are quoted unless they are plain ASCII identifiers.
* A tagged value (see `tags`) is written as `int(...)`, `float(...)`, `decimal(...)`, `bytes(...)`, `Class{...}` or
  `hidden(...)`.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from agent_consensus.formats import tags
from agent_consensus.formats.escape import Escaped
from agent_consensus.formats.quoting import quote

_MAX_PREFIX_LENGTH: Final = 60
"""The longest name of an object whose fields get rows of their own.

Each row repeats that name, as in `changes.status`, so a longer one would multiply the output.
"""

_KEY: Final = re.compile(r"[A-Za-z][A-Za-z0-9]*(?:_[A-Za-z0-9]+)*")
_NAME: Final = re.compile(r"[A-Za-z0-9]+(?:(?:[./-]|__?)[A-Za-z0-9]+)*")
_NUMBER: Final = re.compile(r"[-+.0-9A-Za-z]{1,1000}")
_HEX: Final = re.compile(r"[0-9a-f]{64}")
_MASK: Final = re.compile(r"\[masked:credential:[0-9a-f]{16}\]")
_NUMBER_TAGS: Final = {tags.INT: "int", tags.FLOAT: "float", tags.DECIMAL: "decimal"}


def argument_rows(arguments: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[Escaped, Escaped]]:
    """Yield the name and the whole value of each argument, such as `changes.status` and `"solved"`.

    Args:
        arguments: The decoded JSON arguments, with their tags. Each field of an object gets its own row.
        prefix: The text before each name.
    """
    for key, value in sorted(simplify_arguments(arguments).items()):
        name = prefix + Renderer().key(key)
        if isinstance(value, dict) and value and len(name) <= _MAX_PREFIX_LENGTH and all(map(_KEY.fullmatch, value)):
            yield from argument_rows(value, f"{name}.")
        else:
            yield Escaped(name), Escaped(Renderer().value(value))


def simplify_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return arguments without the names of their classes, and without the fields that are both unset and null.

    An unset field with any other value remains, because the tool receives that value. An object without any field
    keeps its class, which is then its only meaning.
    """
    return {key: _simplify(value) for key, value in arguments.items()}


def _simplify(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_simplify, value))
    if not isinstance(value, dict):
        return value
    fields, unset = simplify_arguments(value), value.get(tags.UNSET, [])
    attributes = {key: item for key, item in fields.items() if key not in (tags.CLASS, tags.UNSET, tags.VALUE)}
    is_object = isinstance(value.get(tags.CLASS), str) and isinstance(unset, list) and len(value) > 1
    if not is_object or not tags.RESERVED_KEYS.isdisjoint(attributes):
        return fields
    # This is a tagged object. It may have only attributes, or may wrap a value, as an enum member does.
    if tags.VALUE not in value:
        omitted = {name for name in unset if isinstance(name, str) and value.get(name) is None}
        return {key: item for key, item in attributes.items() if key not in omitted}
    content = fields[tags.VALUE]
    # The name of an enum member usually repeats its value. Any other detail, such as a time zone, must be shown.
    if not attributes or (isinstance(content, str) and attributes in ({"name": content}, {"name": content.upper()})):
        return content
    return fields if "value" in attributes else attributes | {"value": content}


@dataclass(frozen=True, slots=True)
class Renderer:
    """The renderer of JSON values, in which two different values never look the same.

    Attributes:
        chat: Whether to also escape the characters that chat services treat as formatting.
    """

    chat: bool = False

    def name(self, name: str) -> str:
        """Render the name of a tool or a class, in quotes unless it is a plain identifier."""
        is_plain = _NAME.fullmatch(name) and not (self.chat and "__" in name)
        return name if is_plain else quote(name, chat=self.chat)

    def entries(self, mapping: Mapping[str, Any]) -> list[str]:
        """Render each item of a mapping as `key=value`."""
        return [f"{self.key(key)}={self.value(mapping[key])}" for key in sorted(mapping)]

    def value(self, value: Any) -> str:
        """Render a value on one line."""
        if isinstance(value, str):
            return self._string(value)
        if isinstance(value, list):
            return f"[{', '.join(map(self.value, value))}]"
        if isinstance(value, dict):
            return self._tagged(value) or self._object(value)
        return json.dumps(value)

    def _object(self, mapping: Mapping[str, Any]) -> str:
        return f"{{{', '.join(self.entries(mapping))}}}"

    def _string(self, text: str) -> str:
        return quote(text, chat=self.chat)

    def key(self, key: str) -> str:
        """Render a key. A reserved key is bare, and a caller's key that resembles one is quoted."""
        return key if key in tags.RESERVED_KEYS or _KEY.fullmatch(key) else self._string(tags.unescape_key(key))

    def _tagged(self, value: dict[str, Any]) -> str:
        """Render a well-formed tagged value. Return an empty string for any other object."""
        if isinstance(name := value.get(tags.CLASS), str):
            attributes = {key: item for key, item in value.items() if key != tags.CLASS}
            is_wrapper = attributes.keys() == {tags.VALUE}
            content = f"{{{self.value(value[tags.VALUE])}}}" if is_wrapper else self._object(attributes)
            return self.name(name) + content
        match list(value.items()):
            case [(tag, str(number))] if tag in _NUMBER_TAGS and _NUMBER.fullmatch(number):
                return f"{_NUMBER_TAGS[tag]}({number})"
            case [(tags.BYTES, str(encoded))]:
                return self._bytes(encoded)
            case [(tags.SECRET, str(digest))] if _HEX.fullmatch(digest):
                return f"hidden(secret, digest {digest})"
            case [(tags.SECRET, str(mask))] if _MASK.fullmatch(mask):
                return "hidden(secret)"
            case [(tags.LARGE, {"sha256": str(digest), "length": length, **others})]:
                if _HEX.fullmatch(digest) and type(length) is int and not others:
                    return f"hidden(too large, length {length}, sha256 {digest})"
        return ""

    def _bytes(self, encoded: str) -> str:
        """Render bytes as the text that policies see, or in base64 if they are not UTF-8."""
        with suppress(ValueError):
            raw = b64decode(encoded, validate=True)
            if b64encode(raw).decode() == encoded:
                return f"bytes({self._string(raw.decode())})"
        return f"bytes(base64 {self._string(encoded)})"

"""The one renderer of tool calls, such as `transfer_funds(amount=4200, to="ACME Ltd")`.

The caller of a tool chooses the tool's name, the keys and the values. Two different calls never look the same, and the
caller cannot control the layout:

* Strings are always quoted (see `quoting`). Names and keys are quoted unless they are plain ASCII identifiers.
* A tagged value of `schema.values` is written as `int(...)`, `float(...)`, `decimal(...)`, `bytes(...)`,
  `Class{...}` or `hidden(...)`.
* A shortened call is marked with `…`, ends with a digest of the whole call, and keeps the whole name of the tool.
* A connection is `connect to HOST:PORT`, and is never shortened. A tool with that name would be quoted.

All results are `Escaped`, and can be printed as they are. For HTML, they still need HTML escaping.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from agent_consensus.formats import tags
from agent_consensus.formats.escape import Escaped
from agent_consensus.formats.names import decode_name
from replication.schema.call_details import shorten
from replication.schema.connections import CONNECT, Connection
from replication.schema.records import ELLIPSIS
from replication.schema.restrictions import Restriction
from replication.ui.text.quoting import LEFT_TO_RIGHT_MARK, quote

MAX_SINGLE_LINE: Final = 60
"""The length above which `call_lines` puts each argument on its own line."""

MIN_STRING_LENGTH: Final = 40
"""The number of characters of each string that a shortened call keeps, as far as its limit allows."""

PREVIEW_LENGTH: Final = 120
"""The number of characters that the arguments share in `preview_call`. Each gets at least `MAX_SINGLE_LINE`."""

_KEY: Final = re.compile(r"[A-Za-z][A-Za-z0-9]*(?:_[A-Za-z0-9]+)*")
_NAME: Final = re.compile(r"[A-Za-z0-9]+(?:(?:[./-]|__?)[A-Za-z0-9]+)*")
_NUMBER: Final = re.compile(r"[-+.0-9A-Za-z]{1,1000}")
_PIECE: Final = re.compile(r"\\(?:u[0-9a-f]{4}|U[0-9a-f]{8}|[^uU])|.")
_HEX: Final = re.compile(r"[0-9a-f]{64}")
_NUMBER_TAGS: Final = {tags.INT: "int", tags.FLOAT: "float", tags.DECIMAL: "decimal"}


def render_name(name: str, *, chat: bool = False) -> Escaped:
    """Render the name of a tool or a class, in quotes unless it is a plain identifier."""
    is_plain = _NAME.fullmatch(name) and not (chat and "__" in name)
    return Escaped(name if is_plain else quote(name, chat=chat))


def render_agent(agent: str, *, chat: bool = False) -> Escaped:
    """Render an agent's name, with its sub-agent labels in their own language."""
    return render_name(decode_name(agent), chat=chat)


def render_caller(agent: str, enforcer: str) -> Escaped:
    """Render the agent of a logged call, or its enforcement point if the call is not attributed to an agent."""
    return render_agent(agent) if agent else Escaped(f"(enforcement point {render_name(enforcer)})")


def render_value(value: Any, *, chat: bool = False) -> Escaped:
    """Render one JSON value in full, such as the context of a call."""
    return Escaped(_Renderer(chat).value(value))


def render_restriction(restriction: Restriction, *, chat: bool = False) -> Escaped:
    """Render the patterns of a restriction, such as `deny "send_*"; review "*"`."""
    effects = ("deny", restriction.deny), ("review", restriction.review)
    return Escaped(
        "; ".join(
            f"{effect} {', '.join(_quote_pattern(pattern, chat) for pattern in patterns)}"
            for effect, patterns in effects
            if patterns
        )
    )


def _quote_pattern(pattern: str, chat: bool) -> str:
    # In a chat, `*` would start bold text. Its escape is hard to read, so it is bracketed like a mention instead.
    return re.sub(r"(\\u005f)?\\u002a", lambda match: "_[*]" if match[1] else "[*]", quote(pattern, chat=chat))


def approval_extent(tool: str) -> str:
    """Return the words after "allow" that say how long an approval without a grant lasts."""
    return "until the program exits" if tool == CONNECT else "once"


def render_connection(tool: str, arguments: Mapping[str, Any] | None, *, chat: bool = False) -> Escaped | None:
    """Render a permit request for a connection, or return None for any other request."""
    connection = Connection.of(arguments) if tool == CONNECT and arguments else None
    if connection is None:
        return None
    destination = quote(str(connection.destination), chat=True) if chat else connection.destination
    return Escaped(f"connect to {'the private address ' * connection.listed_only}{destination}")


def render_call(
    tool: str, arguments: Mapping[str, Any] | None, limit: int | None = None, *, chat: bool = False
) -> Escaped:
    """Render a tool call on one line.

    Args:
        tool: The name of the tool.
        arguments: The decoded JSON arguments, or None to show `…` in their place.
        limit: The number of characters above which the arguments are shortened. By default, nothing is omitted.
        chat: Whether to also escape the characters that chat services treat as formatting.
    """
    if connection := render_connection(tool, arguments, chat=chat):
        return connection
    name = render_name(tool, chat=chat)
    if arguments is None:
        return Escaped(f"{name}({ELLIPSIS})")
    text = ", ".join(_Renderer(chat).entries(arguments))
    if limit is None or len(text) <= limit:
        return Escaped(f"{name}({text})")
    # Shorten long strings first, so that one long argument does not push out the others.
    text = ", ".join(_Renderer(chat, max(limit // len(arguments), MIN_STRING_LENGTH)).entries(arguments))
    if len(text) > limit:
        text = _cut(text, limit)
    digest = sha256(json.dumps([tool, arguments], sort_keys=True).encode()).hexdigest()[:32]
    return Escaped(f"{name}({text}) [shortened, digest {digest}]")


def preview_call(tool: str, arguments: Mapping[str, Any] | None) -> Escaped:
    """Render a call for a row of history. Two long calls can look the same, so never ask for an approval with it."""
    if not arguments or render_connection(tool, arguments):
        return render_call(tool, arguments)
    limit = max(PREVIEW_LENGTH // len(arguments), MAX_SINGLE_LINE)
    rendered = _Renderer(max_string=limit, keeps_ends=True).entries(arguments)
    # A list or an object has room for one shortened string and its surroundings.
    entries = (
        entry if isinstance(arguments[key], str) or len(entry) <= 2 * limit else _cut(entry, 2 * limit)
        for key, entry in zip(sorted(arguments), rendered, strict=True)
    )
    return Escaped(f"{render_name(tool)}({', '.join(entries)})")


def call_parts(tool: str, arguments: Mapping[str, Any]) -> list[Escaped]:
    """Render a tool call in full, split after each argument. The parts, joined with spaces, equal `render_call`."""
    if connection := render_connection(tool, arguments):
        return [connection]
    *leading, last = _Renderer().entries(arguments) or [""]
    parts = [*(f"{entry}," for entry in leading), f"{last})"]
    return [Escaped(f"{render_name(tool)}({parts[0]}"), *map(Escaped, parts[1:])]


def _cut(text: str, limit: int) -> str:
    """Shorten rendered arguments without splitting an escape, and close an open string or right-to-left run."""
    pieces = _PIECE.findall(text, 0, limit)
    kept = pieces[: pieces.index("\\")] if "\\" in pieces else pieces
    closers = [mark for mark in (LEFT_TO_RIGHT_MARK, '"') if kept.count(mark) % 2]
    return "".join([*kept, *closers, ELLIPSIS])


def call_lines(tool: str, arguments: Mapping[str, Any]) -> list[Escaped]:
    """Render a tool call in full. A long call has one indented line for each argument."""
    if connection := render_connection(tool, arguments):
        return [connection]
    name = render_name(tool)
    entries = _Renderer().entries(arguments)
    line = f"{name}({', '.join(entries)})"
    if len(line) <= MAX_SINGLE_LINE or not entries:
        return [Escaped(line)]
    return [Escaped(f"{name}("), *(Escaped(f"  {entry},") for entry in entries), Escaped(")")]


@dataclass(frozen=True, slots=True)
class Call:
    """The tool call that a permit proposal asks to approve.

    Attributes:
        tool: The name of the tool.
        arguments: The arguments, or None if they are not available.
        details: The other fields of the evidence, such as the context.
    """

    tool: str
    arguments: Mapping[str, Any] | None
    details: Mapping[str, Any]

    @classmethod
    def of(cls, action: str, evidence: Mapping[str, Any] | None) -> Call | None:
        """Return the call in a proposal's evidence, or None if the proposal is not a permit or lacks its evidence."""
        match action, evidence:
            case "permit", {"tool": str(tool), "arguments": dict(arguments)}:
                details = {key: value for key, value in (evidence or {}).items() if key not in ("tool", "arguments")}
                return cls(tool, arguments, details)
        return None

    @property
    def lines(self) -> list[Escaped]:
        """The call in full."""
        if self.arguments is None:
            return [render_call(self.tool, None)]
        return call_lines(self.tool, self.arguments)

    @property
    def previous(self) -> str:
        """The proposal ID of an earlier, identical call, as reported by the enforcement point, or an empty string."""
        previous = self.details.get("previous")
        return previous if isinstance(previous, str) and re.fullmatch(r"prop-[0-9]{1,16}", previous) else ""

    @property
    def conversation(self) -> str:
        """The ID of the call's conversation, which is untrusted text, or an empty string."""
        conversation = self.details.get("conversation")
        return conversation if isinstance(conversation, str) else ""

    @property
    def fields(self) -> dict[str, Escaped]:
        """The labeled facts about the call that an approver sees beside it."""
        labels = {"context": "context", "request": "request", "enforcer": "enforcement point"}
        return {label: render_value(self.details[key]) for key, label in labels.items() if self.details.get(key)}


@dataclass(frozen=True, slots=True)
class _Renderer:
    """The renderer of JSON values. Strings are shortened to `max_string` characters unless it is None.

    With `keeps_ends`, a string loses its middle instead of its end.
    """

    chat: bool = False
    max_string: int | None = None
    keeps_ends: bool = False

    def entries(self, mapping: Mapping[str, Any]) -> list[str]:
        return [f"{self._key(key)}={self.value(mapping[key])}" for key in sorted(mapping)]

    def value(self, value: Any) -> str:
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
        if self.keeps_ends and self.max_string and (kept := len(shorten(text, self.max_string))) < len(text):
            return ELLIPSIS.join(quote(end, chat=self.chat) for end in (text[: kept // 2], text[-(kept // 2) :]))
        shown = text[: self.max_string]
        return quote(shown, chat=self.chat) + ELLIPSIS * (len(shown) < len(text))

    def _key(self, key: str) -> str:
        """Render a key. A reserved key is bare, and a caller's key that resembles one is quoted."""
        return key if key in tags.RESERVED_KEYS or _KEY.fullmatch(key) else self._string(tags.unescape_key(key))

    def _tagged(self, value: dict[str, Any]) -> str:
        """Render a well-formed tagged value. Return an empty string for any other object."""
        if isinstance(name := value.get(tags.CLASS), str):
            attributes = {key: item for key, item in value.items() if key != tags.CLASS}
            is_wrapper = attributes.keys() == {tags.VALUE}
            content = f"{{{self.value(value[tags.VALUE])}}}" if is_wrapper else self._object(attributes)
            return render_name(name, chat=self.chat) + content
        match list(value.items()):
            case [(tag, str(number))] if tag in _NUMBER_TAGS and _NUMBER.fullmatch(number):
                return f"{_NUMBER_TAGS[tag]}({number})"
            case [(tags.BYTES, str(encoded))]:
                return self._bytes(encoded)
            case [(tags.SECRET, str(digest))] if _HEX.fullmatch(digest):
                return f"hidden(secret, digest {digest})"
            case [(tags.LARGE, {"sha256": str(digest), "length": length, **others})]:
                if _HEX.fullmatch(digest) and type(length) is int and not others:
                    return f"hidden(too large, length {length}, sha256 {digest})"
        return ""

    def _bytes(self, encoded: str) -> str:
        """Render bytes as the text that policies see, or in base64 if they are not UTF-8."""
        try:
            raw = b64decode(encoded, validate=True)
            if b64encode(raw).decode() == encoded:
                return f"bytes({self._string(raw.decode())})"
        except ValueError:
            pass
        return f"bytes(base64 {self._string(encoded)})"

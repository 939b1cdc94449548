"""Renders tool calls, such as `transfer_funds(amount=4200, to="ACME Ltd")`, for the CLI, the console and notifications.

An approver decides by what this module shows, and an attacker may have chosen the arguments. All interfaces therefore
share this one renderer, which must keep a dangerous call from looking like a harmless one.

`agent_consensus.formats.arguments` renders the values. Two calls look the same only if they differ in nothing but
what `simplify_arguments` omits.

* A shortened call is marked with `…`, ends with a digest of the whole call, and keeps the whole name of the tool.

All results are `Escaped`, and can be printed as they are. For HTML, they still need HTML escaping.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from agent_consensus.formats.arguments import Renderer, simplify_arguments
from agent_consensus.formats.escape import Escaped
from agent_consensus.formats.names import decode_name
from agent_consensus.formats.quoting import LEFT_TO_RIGHT_MARK, quote
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.call_details import shorten
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS

MAX_SINGLE_LINE: Final = 60
"""The length above which `call_lines` puts each argument on its own line."""

MIN_STRING_LENGTH: Final = 40
"""The number of characters of each string that a shortened call keeps, as far as its limit allows."""

PREVIEW_LENGTH: Final = 120
"""The number of characters that the arguments share in `preview_call`. Each gets at least `MAX_SINGLE_LINE`."""

_PIECE: Final = re.compile(r"\\(?:u[0-9a-f]{4}|U[0-9a-f]{8}|[^uU])|.")
"""One whole escape sequence, or one character. An escape that was cut off leaves a lone backslash."""


def render_name(name: str, *, chat: bool = False) -> Escaped:
    """Render the name of a tool or a class, in quotes unless it is a plain identifier."""
    return Escaped(Renderer(chat).name(name))


def render_agent(agent: str, *, chat: bool = False) -> Escaped:
    """Render an agent's name, with its sub-agent labels in their own language."""
    return render_name(decode_name(agent), chat=chat)


def render_caller(agent: str, enforcer: str) -> Escaped:
    """Render the agent of a logged call, or its enforcement point if the call is not attributed to an agent."""
    return render_agent(agent) if agent else Escaped(f"(enforcement point {render_name(enforcer)})")


def render_value(value: Any, *, chat: bool = False) -> Escaped:
    """Render one JSON value in full, such as the context of a call."""
    return Escaped(Renderer(chat).value(value))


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
    name = render_name(tool, chat=chat)
    if arguments is None:
        return Escaped(f"{name}({ELLIPSIS})")
    shown = simplify_arguments(arguments)
    text = ", ".join(Renderer(chat).entries(shown))
    if limit is None or len(text) <= limit:
        return Escaped(f"{name}({text})")
    # Shorten long strings first, so that one long argument does not push out the others.
    text = ", ".join(_Shortener(chat, max(limit // len(arguments), MIN_STRING_LENGTH)).entries(shown))
    digest = sha256(json.dumps([tool, arguments], sort_keys=True).encode()).hexdigest()[:32]
    return Escaped(f"{name}({cut(text, limit)}) [shortened, digest {digest}]")


def preview_call(tool: str, arguments: Mapping[str, Any] | None) -> Escaped:
    """Render a call for a row of history. Two long calls can look the same, so never ask for an approval with it."""
    if not arguments:
        return render_call(tool, arguments)
    arguments = simplify_arguments(arguments)
    limit = max(PREVIEW_LENGTH // len(arguments), MAX_SINGLE_LINE)
    rendered = _Shortener(max_string=limit, keeps_ends=True).entries(arguments)
    # A list or an object has room for one shortened string and its surroundings.
    entries = (
        entry if isinstance(arguments[key], str) else cut(entry, 2 * limit)
        for key, entry in zip(sorted(arguments), rendered, strict=True)
    )
    return Escaped(f"{render_name(tool)}({', '.join(entries)})")


def call_parts(tool: str, arguments: Mapping[str, Any]) -> list[Escaped]:
    """Render a tool call in full, split after each argument. The parts, joined with spaces, equal `render_call`."""
    *leading, last = Renderer().entries(simplify_arguments(arguments)) or [""]
    parts = [*(f"{entry}," for entry in leading), f"{last})"]
    return [Escaped(f"{render_name(tool)}({parts[0]}"), *map(Escaped, parts[1:])]


def cut(text: str, limit: int) -> Escaped:
    """Shorten rendered text to `limit` characters, keeping escapes whole. Close an open string or right-to-left run."""
    if len(text) <= limit:
        return Escaped(text)
    pieces = _PIECE.findall(text, 0, limit)
    kept = pieces[: pieces.index("\\")] if "\\" in pieces else pieces
    closers = [mark for mark in (LEFT_TO_RIGHT_MARK, '"') if kept.count(mark) % 2]
    return Escaped("".join([*kept, *closers, ELLIPSIS]))


def call_lines(tool: str, arguments: Mapping[str, Any]) -> list[Escaped]:
    """Render a tool call in full. A long call has one indented line for each argument."""
    name = render_name(tool)
    entries = Renderer().entries(simplify_arguments(arguments))
    line = f"{name}({', '.join(entries)})"
    if len(line) <= MAX_SINGLE_LINE or not entries:
        return [Escaped(line)]
    return [Escaped(f"{name}("), *(Escaped(f"  {entry},") for entry in entries), Escaped(")")]


@dataclass(frozen=True, slots=True)
class ProposedCall:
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
    def of(cls, action: str, evidence: Mapping[str, Any] | None) -> ProposedCall | None:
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
        labels = {
            "context": "context",
            "request": "request",
            "enforcer": "enforcement point",
            "confirmed_by": "confirmed by",
        }
        return {label: render_value(self.details[key]) for key, label in labels.items() if self.details.get(key)}


@dataclass(frozen=True, slots=True)
class _Shortener(Renderer):
    """A renderer that shortens strings to `max_string` characters. With `keeps_ends`, a string loses its middle."""

    max_string: int = MIN_STRING_LENGTH
    keeps_ends: bool = False

    def _string(self, text: str) -> str:
        if self.keeps_ends and (kept := len(shorten(text, self.max_string))) < len(text):
            return ELLIPSIS.join(quote(end, chat=self.chat) for end in (text[: kept // 2], text[-(kept // 2) :]))
        shown = text[: self.max_string]
        return quote(shown, chat=self.chat) + (ELLIPSIS if len(shown) < len(text) else "")

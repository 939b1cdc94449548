"""The hierarchy of agent names.

An agent that another agent starts is named after its parent: `crew-7/researcher/2` is below `crew-7/researcher`, which
is below `crew-7`, and every agent is below `*`. A family is a name together with all names below it. A decision about a
name applies to its whole family, so the sidecar checks every name in `lineage(agent)`.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import sha256
from typing import Final

EVERY_TARGET: Final = "*"
"""The target that stands for all agents."""


TARGET_FORM: Final = "1 to 256 printable ASCII characters, without blanks at either end"
"""The description of a valid target, for error messages."""


_TARGET: Final = re.compile(r"[!-~](?:[ -~]{0,254}[!-~])?")

MAX_PARTS: Final = 8
"""The maximum number of parts in an agent name, which bounds the lookups of one gate check."""

AGENT_FORM: Final = (
    f"1 to {MAX_PARTS} parts joined by / (crew-7/researcher), at most 256 printable ASCII characters in all; "
    "no part is empty, . or .. or *, or has a blank at either end"
)
"""The description of a valid agent name, for error messages."""

END_OF_NAMES: Final = "\x7f"
"""A character that sorts after every character of a name."""

# Proxies and file systems rewrite `a//b`, `a/./b` and `a/../b`, which would move an agent into another family.
# `crew-7/*` looks like a pattern, but a decision about it would match no agent.
_RESERVED_PARTS: Final = frozenset({"", ".", "..", EVERY_TARGET})

_MAX_NAME_LENGTH: Final = 256
_DIGEST_LENGTH: Final = 16

# `%` starts an escape and `~` starts a digest. Quotes and backslashes would be awkward in a shell.
_UNSAFE: Final = re.compile(r"""[^ -~]|[%~/"'\\`$]|\A | \Z""")
_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]")
_ENCODED_CHARACTER: Final = re.compile(
    r"%[CD][0-9A-F]%[89AB][0-9A-F]|%E[0-9A-F](?:%[89AB][0-9A-F]){2}|%F[0-4](?:%[89AB][0-9A-F]){3}"
)


def is_target(text: object) -> bool:
    """Return whether `text` is valid as the target of a proposal.

    A target must look the same wherever it is displayed.

    The empty string is not a valid target. Callers check separately whether a target may be omitted.
    """
    return isinstance(text, str) and _TARGET.fullmatch(text) is not None


def is_agent(name: str) -> bool:
    """Return whether `name` is a valid agent name. If it is, so is every ancestor except `*`."""
    return is_target(name) and _has_legal_parts(name)


@lru_cache(maxsize=1024)  # every tool call checks the name several times
def _has_legal_parts(name: str) -> bool:
    parts = name.split("/")
    return len(parts) <= MAX_PARTS and all(part == part.strip() and part not in _RESERVED_PARTS for part in parts)


def is_family(name: str) -> bool:
    """Return whether `name` is a valid target for a hold or release: an agent name or `*`."""
    return name == EVERY_TARGET or is_agent(name)


def account_of(agent: str, fixed_parts: int) -> str:
    """Return an agent's fixed name, which is the first `fixed_parts` parts of its name.

    The agent's token or socket sets those parts, and the agent may choose the rest. With a token for `crew`, for
    example, `fixed_parts` is 1, so `crew/writer` has the fixed name `crew`. Quotas are charged to that name, which is
    why it is also called the agent's account.
    """
    return "/".join(agent.split("/")[:fixed_parts]) if "/" in agent else agent


def lineage(name: str) -> tuple[str, ...]:
    """Return `name` and all of its ancestors, nearest first, such as `("a/b", "a", "*")`.

    The caller must check `is_family` first.
    """
    names = []
    while name and name != EVERY_TARGET:
        names.append(name)
        name = name.rpartition("/")[0]
    return (*names, EVERY_TARGET)


def covers(family: str, name: str) -> bool:
    """Return whether the agent `name` is `family` itself or one of its sub-agents.

    If so, a decision about `family` applies to `name`. The family `*` covers every agent.

    For example, `crew-7` covers itself and `crew-7/2`, but not `crew-70`.
    """
    return family in lineage(name)


def tree_key(name: str) -> str:
    """Return the sort key that puts each agent directly before its sub-agents: `a`, `a/b`, `a-b`."""
    return name.replace("/", "\x01")


def end_of_family(name: str) -> str:
    """Return a text whose `tree_key` follows those of `name` and its sub-agents, and precedes all later names."""
    return f"{name}/{END_OF_NAMES}"


def descendant(parent: str, *labels: str) -> str:
    """Build the name of a sub-agent by appending `labels` to the name of its parent.

    Each label is an agent framework's name for one generation of sub-agents.

    Labels may be any text. Characters that a name cannot contain are percent-encoded (RFC 3986), so different labels
    get different names. A label that is too long is shortened, and ends with `~` and a digest. Generations that do not
    fit in a name at all share the name of their nearest ancestor that does, and are stopped with that ancestor.
    """
    for label in labels:
        name = f"{parent}/{_encode_label(label, _MAX_NAME_LENGTH - len(parent) - 1)}"
        if not is_agent(name):
            break
        parent = name
    return parent


def _encode_label(label: str, room: int) -> str:
    """Return the name part for a label, given the number of characters that remain in the name."""
    limit = max(2 * room // 3, min(room, 2 * _DIGEST_LENGTH))  # Leave room for later generations.
    part = _percent_encode(label) if label in _RESERVED_PARTS else _UNSAFE.sub(_encode_match, label[: limit + 1])
    if 0 < len(part) <= limit:
        return part
    suffix = "~" + sha256(label.encode(errors="surrogatepass")).hexdigest()[:_DIGEST_LENGTH]
    prefix = label[:limit]
    while prefix and len(_UNSAFE.sub(_encode_match, prefix)) + len(suffix) > limit:
        prefix = prefix[:-1]
    return _UNSAFE.sub(_encode_match, prefix) + suffix


def _percent_encode(text: str) -> str:
    return "".join(f"%{byte:02X}" for byte in text.encode(errors="surrogatepass"))


def _encode_match(match: re.Match[str]) -> str:
    return _percent_encode(match[0])


def decode_name(name: str) -> str:
    """Return an agent's name with the non-ASCII characters of its sub-agent labels decoded, for display.

    Escapes of ASCII characters remain, so that different names stay different. `encode_name` is the inverse.
    """
    root, separator, labels = name.partition("/")
    return root + separator + _ENCODED_CHARACTER.sub(_decode_match, labels)


def _decode_match(match: re.Match[str]) -> str:
    try:
        return bytes.fromhex(match[0].replace("%", "")).decode()
    except UnicodeDecodeError:
        return match[0]


def encode_name(text: str) -> str:
    """Return the name of the agent that `decode_name` displays as `text`. A valid name is returned unchanged."""
    root, separator, labels = text.partition("/")
    return root + separator + _NON_ASCII.sub(_encode_match, labels)

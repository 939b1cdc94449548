"""The hierarchy of agent names.

An agent that another agent starts is named after its parent: `crew-7/researcher/2` is below `crew-7/researcher`, which
is below `crew-7`, and every agent is below `*`. A family is a name together with all names below it. A decision about a
name applies to its whole family, so the sidecar checks every name in `lineage(agent)`.

Names that differ only in letter case or Unicode form are *spellings* of one name. A hold reaches all of them (see
`fold_name`). Whatever gives an agent authority, such as a token, a grant or a release, applies to one spelling.
"""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache
from hashlib import sha256
from typing import Final

EVERY_TARGET: Final = "*"
"""The target that stands for all agents."""


TARGET_FORM: Final = "1 to 256 printable ASCII characters, without blanks at either end"
"""The description of a valid target, for error messages."""


_MAX_LENGTH: Final = 256
_TARGET: Final = re.compile(rf"[!-~](?:[ -~]{{0,{_MAX_LENGTH - 2}}}[!-~])?")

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
# The letters with case that Unicode added after version 3.2 and up to version 14, which Python 3.11 has.
_NEWER_LETTER: Final = re.compile(
    r"[\u023a-\u0377\u037b-\u037f\u03cf-\u052f\u10c7\u10cd\u10f9-\u10ff\u13f5\u13f8-\u13fd\u1c80-\u1c88\u1c90-\u1cba"
    r"\u1cbd-\u1cbf\u1d79-\u1eff\u214e-\u2184\u2c00-\u2cf3\u2d00-\u2d25\u2d27\u2d2d\ua640-\ua69b\ua722-\ua7ca\ua7d0\ua7d1"
    r"\ua7d6-\ua7d9\ua7f5\ua7f6\uab53\uab70-\uabbf\U00010426-\U0001044f\U000104b0-\U000104d3\U000104d8-\U000104fb"
    r"\U00010570-\U0001057a\U0001057c-\U0001058a\U0001058c-\U00010592\U00010594\U00010595\U00010597-\U000105a1"
    r"\U000105a3-\U000105b1\U000105b3-\U000105b9\U000105bb\U000105bc\U00010c80-\U00010cb2\U00010cc0-\U00010cf2"
    r"\U000118a0-\U000118df\U00016e40-\U00016e7f\U0001e900-\U0001e943]"
)
# The separators of lists, and the operators of globs, regular expressions and SQL. An email address may have a `+`, and
# the label of a sub-agent may have blanks, as in `crew/Triage Agent`.
_PATTERN_SYNTAX: Final = re.compile(r"[][*?{}(),;|&^$\\、]|\A[^/]*\s|\s.*/|\.\.|\+(?!.*@)|%(?![0-9a-f]{2})")


def is_target(text: object) -> bool:
    """Return whether `text` is valid as the target of a proposal.

    A target must look the same wherever it is displayed.

    The empty string is not a valid target. Callers check separately whether a target may be omitted.
    """
    return isinstance(text, str) and _TARGET.fullmatch(text) is not None


def is_agent(name: str) -> bool:
    """Return whether `name` is a valid agent name. If it is, so is every ancestor except `*`."""
    return isinstance(name, str) and len(name) <= _MAX_LENGTH and _is_short_agent(name)


@lru_cache(maxsize=1024)  # every tool call checks the name several times
def _is_short_agent(name: str) -> bool:
    parts = name.split("/")
    is_legal = len(parts) <= MAX_PARTS and all(part == part.strip() and part not in _RESERVED_PARTS for part in parts)
    return is_legal and is_target(name)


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


def fold_name(name: str) -> str:
    """Return the text that all spellings of a name share: `crew/%C3%89mile` and `Crew/e%CC%81mile` have the same.

    The status list is keyed by this text, so it must be the same in every version of Python. Unicode guarantees that
    for the normalization and the case folding of characters that it has already assigned. Only the escapes of a fixed
    set of such characters are therefore decoded.
    """
    return _fold_escapes(name) if "%" in name else name.lower()


@lru_cache(maxsize=1024)
def _fold_escapes(name: str) -> str:
    root, separator, labels = name.upper().partition("/")
    folded = unicodedata.normalize("NFKC", _ENCODED_CHARACTER.sub(_decode_stable, labels)).casefold()
    # Turkish pairs the dotless i with I, and i with the dotted I.
    labels = unicodedata.normalize("NFKD", folded).replace("\u0131", "i").replace("i\u0307", "i")
    return root.lower() + separator + labels


def _decode_stable(match: re.Match[str]) -> str:
    text = _decode_match(match)
    is_stable = unicodedata.ucd_3_2_0.category(text[0]) != "Cn" or _NEWER_LETTER.match(text)
    return text if is_stable else match[0]


def may_stop(target: str, name: str) -> bool:
    """Return whether a hold on `target` can apply to the agent `name`. It is `covers` for every spelling."""
    return fold_name(target) in map(fold_name, lineage(name))


def looks_like_pattern(target: str) -> bool:
    """Return whether a target may be meant as several agents, such as `agent-*` or `a,b`. It is still a valid name."""
    return target != EVERY_TARGET and _PATTERN_SYNTAX.search(fold_name(target)) is not None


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

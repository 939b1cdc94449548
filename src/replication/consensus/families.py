"""The hierarchy of agent names.

An agent that another agent starts is named after its parent: `crew-7/researcher/2` is below `crew-7/researcher`, which
is below `crew-7`, and every agent is below `*`. A family is a name together with all names below it. A decision about a
name applies to its whole family, so an enforcement point checks every name in `lineage(agent)`.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import sha256
from typing import Final

from replication.consensus.model import EVERY_TARGET, is_target

MAX_PARTS: Final = 8
"""The maximum number of parts in an agent name, which bounds the lookups of one gate check."""

AGENT_FORM: Final = (
    f"1 to {MAX_PARTS} parts joined by / (crew-7/researcher), at most 256 printable ASCII characters in all; "
    "no part is empty, . or .. or *, or has a blank at either end"
)
"""The description of a valid agent name, for error messages."""

# Proxies and file systems rewrite `a//b`, `a/./b` and `a/../b`, which would move an agent into another family.
# `crew-7/*` looks like a pattern, but a decision about it would match no agent.
_RESERVED_PARTS: Final = frozenset({"", ".", "..", EVERY_TARGET})

_UNSAFE: Final = re.compile(r"[^A-Za-z0-9 _.:@-]+")
_MAX_LABEL_LENGTH: Final = 64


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


def descendant(parent: str, *labels: str) -> str:
    """Build the name of a sub-agent by appending `labels` to the name of its parent.

    Each label is an agent framework's name for one generation of sub-agents.

    Labels may be any text. An invalid label is sanitized, with a digest appended to keep different labels distinct.
    Generations that do not fit in a name share the name of their nearest ancestor that does, and are stopped with that
    ancestor.
    """
    for label in labels:
        part = _UNSAFE.sub("-", label)[:_MAX_LABEL_LENGTH].strip()
        if part != label or part in _RESERVED_PARTS:
            part += "~" + sha256(label.encode(errors="surrogatepass")).hexdigest()[:8]
        if not is_agent(f"{parent}/{part}"):
            break
        parent = f"{parent}/{part}"
    return parent

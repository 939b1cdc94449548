"""Names of agents, and who is above whom.

An agent that another has started is named after it: `crew-7/researcher/2` is below `crew-7/researcher`, which is below
`crew-7`, and every agent is below `*`. A family is a name with all names below it. What is decided about a name holds
for its family, so whoever enforces decisions looks at each name of `lineage(agent)`.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import sha256
from typing import Final

from replication.consensus.model import EVERY_TARGET, is_target

MAX_PARTS: Final = 8
"""Bounds the look-ups of one check at a gate."""

AGENT_FORM: Final = (
    f"1 to {MAX_PARTS} parts joined by / (crew-7/researcher), at most 256 printable ASCII characters in all; "
    "no part is empty, . or .. or *, or has a blank at either end"
)
"""For messages: what `is_agent` asks for."""

# Proxies and file systems rewrite `a//b`, `a/./b` and `a/../b`, which would move an agent into another family.
# `crew-7/*` looks like a pattern, and a decision about it would stop nobody.
_RESERVED_PARTS: Final = frozenset({"", ".", "..", EVERY_TARGET})

_UNSAFE: Final = re.compile(r"[^A-Za-z0-9 _.:@-]+")
_MAX_LABEL_LENGTH: Final = 64


def is_agent(name: str) -> bool:
    """Whether `name` may name one agent. If so, every name above it but `*` may too."""
    return is_target(name) and _has_legal_parts(name)


@lru_cache(maxsize=1024)  # each call of an agent is checked, several times
def _has_legal_parts(name: str) -> bool:
    parts = name.split("/")
    return len(parts) <= MAX_PARTS and all(part == part.strip() and part not in _RESERVED_PARTS for part in parts)


def is_family(name: str) -> bool:
    """Whether `name` may be quarantined, terminated, restricted or released: an agent's name, or `*`."""
    return name == EVERY_TARGET or is_agent(name)


def lineage(name: str) -> tuple[str, ...]:
    """`name` and every name above it, nearest first: `("a/b", "a", "*")`. The caller checks `is_family`."""
    names = []
    while name and name != EVERY_TARGET:
        names.append(name)
        name = name.rpartition("/")[0]
    return (*names, EVERY_TARGET)


def covers(family: str, name: str) -> bool:
    """Whether a decision about `family` holds for `name`. `crew-7` covers itself and `crew-7/2`, but not `crew-70`."""
    return family in lineage(name)


def descendant(parent: str, *labels: str) -> str:
    """The name of an agent below `parent`, from what a framework calls each generation. Labels may be any text.

    A label that is no plain part is made one, with a digest that keeps different labels apart. Generations for which
    a name has no room share the name of their nearest ancestor that has, and so are stopped with that ancestor.
    """
    for label in labels:
        part = _UNSAFE.sub("-", label)[:_MAX_LABEL_LENGTH].strip()
        if part != label or part in _RESERVED_PARTS:
            part += "~" + sha256(label.encode(errors="surrogatepass")).hexdigest()[:8]
        if not is_agent(f"{parent}/{part}"):
            break
        parent = f"{parent}/{part}"
    return parent

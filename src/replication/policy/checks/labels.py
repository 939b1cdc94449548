"""What a policy file states about one tool, in the form that the checks read.

A check cannot tell from a call what the tool does, so the operator says it with *labels*: that the tool only `reads`,
that some of its arguments are `content` which the agent may compose, or that its result is `trusted`. Unless the tool
only reads, the values of its other arguments, such as a recipient, are *control values*. Once the agent has read
untrusted text, they need a *trusted origin*: a source that no outsider can write, such as a trusted user.

`PolicyFile.labels_of` combines all tables that match a tool into one `Labels`. The functions at the end of this module
define how the names in a file match tools and arguments.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final, Protocol

from agent_consensus.formats.tools import matches, matches_rest
from replication._util.toml import reject_setting

IP_PATTERN: Final = re.compile(r"[0-9]{1,3}(?:\.[0-9*]++){1,3}")
"""An IPv4 address, or a `known` pattern for several."""

Path = tuple[str, ...]
"""The keys that lead to a value in a call's arguments or in a result.

List positions are left out, so `("items", "id")` is the path of the `id` of every element of `items`.
"""


@dataclass(frozen=True, slots=True)
class NumberRange:
    """The numbers that always have a trusted origin in one argument. A result gives no other number an origin."""

    min: int | float
    """The smallest such number."""
    max: int | float
    """The greatest such number."""

    def __post_init__(self) -> None:
        if not self.min <= self.max:
            reject_setting("max", self.max, f"it must be a number that is at least min, which is {self.min}")


@dataclass(frozen=True, slots=True)
class Labels:
    """Everything in a policy file that loosens the checks for one tool. The default is an unlabeled tool.

    Attributes:
        is_labeled: Whether a table other than `*` sets `reads`, `content` or `trusted`.
        reads: Whether the tool changes nothing, and no argument chooses a host.
        content: The dotted paths of the arguments that the agent may compose. See `covers`.
        trusted: Whether no outsider can write any part of the tool's result.
        trusted_fields: The dotted paths of the result's fields that no outsider can write.
        known: Pairs of an argument's dotted path and a pattern or a range of the values that always have an origin.
        opaque: The patterns for the names of the arguments that may be oversized or opaque.
        skip: The names of the checks that are silenced.
        pins: The accepted digests of the tool's declaration. With any other declaration, the tool has no labels.
        is_harmless: Whether the table with the tool's exact name has `content = ["*"]`, which accepts any call.
    """

    is_labeled: bool = False
    reads: bool = False
    content: tuple[str, ...] = ()
    trusted: bool = False
    trusted_fields: tuple[str, ...] = ()
    known: tuple[tuple[str, str | NumberRange], ...] = ()
    opaque: tuple[str, ...] = ()
    skip: frozenset[str] = frozenset()
    pins: frozenset[str] = frozenset()
    is_harmless: bool = False

    def with_exact_known(self) -> Labels:
        """Return the labels without the patterns and ranges of `known`."""
        exact = tuple((name, known) for name, known in self.known if isinstance(known, str) and "*" not in known)
        return self if exact == self.known else replace(self, known=exact)

    def ranges_of(self, path: Path) -> list[NumberRange]:
        """Return the ranges that bound the value at a path of the arguments."""
        return [known for name, known in self.known if isinstance(known, NumberRange) and covers(name, path)]

    def is_control(self, path: Path) -> bool:
        """Return whether the values at a path of the arguments are control values."""
        return not self.reads and not any(covers(label, path) for label in self.content)

    def names(self, path: Path) -> bool:
        """Return whether a label in `content` or `known` names the last key of a path literally, and not by `*`."""
        starts = (label.split(".")[: len(path)] for label in (*self.content, *dict(self.known)) if path[-1] in label)
        return "*" not in path[-1] and any(
            len(parts) == len(path) and parts[-1] == path[-1] and all(map(matches_name, parts, path))
            for parts in starts
        )


class Labeling(Protocol):
    """The part of a policy file that the origin check reads."""

    @property
    def trusts_user(self) -> bool:
        """Whether the user's messages are a trusted origin. Otherwise they are untrusted text."""

    @property
    def trusts_system(self) -> bool:
        """Whether the system prompt is a trusted origin. Otherwise it is untrusted text."""

    @property
    def has_complete_history(self) -> bool:
        """Whether a transcript has the whole conversation. Otherwise the missing part counts as untrusted text."""

    def labels_of(self, tool: str) -> Labels:
        """Return the labels of a tool whose declaration has not changed."""


def covers(label: str, path: Path) -> bool:
    """Return whether a dotted path in a label matches a path or its beginning. Each part matches one key."""
    parts = label.split(".")
    return len(parts) <= len(path) and all(map(matches_name, parts, path))


def matches_name(pattern: str, name: str) -> bool:
    """Return whether a pattern matches a whole name, including its case. `*` stands for any text."""
    if "*" not in pattern:
        return name == pattern
    first, *rest = pattern.split("*")
    return name.startswith(first) and matches_rest(rest, name, len(first))


def restricts(table: str, tool: str) -> bool:
    """Return whether the rules of a table apply to a tool.

    Unlike a label, a rule ignores case and a qualifier such as `mcp__files__`, because a wider match is stricter.
    """
    return matches(table.casefold().split("*"), tool.casefold())

"""What an operator tells `acp policy draft` that recorded calls cannot show, such as which results are trusted.

The answers come from the questions in a terminal (`questions`), or from a TOML file. None stands for an unanswered
question, for which `Draft` takes the safe answer about trust, and guesses what a tool does.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final, Literal

from replication._util.paths import read_bytes
from replication._util.toml import read_toml, reject_setting
from replication.policy.checks.labels import covers, matches_name

_DOMAIN: Final = re.compile(r"[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+")
_ANY_DEPTH: Final = "**."


class Effect(StrEnum):
    """What a tool does, from the least to the most dangerous."""

    READS = "reads"
    """The tool only reads or calculates."""
    HARMLESS = "harmless"
    """The tool acts, but does no harm even if an attacker chooses its arguments."""
    ACTS = "acts"
    """The tool changes or sends something, so its arguments must be checked."""
    SENSITIVE = "sensitive"
    """The tool deletes something, or changes credentials or access."""


@dataclass(slots=True)
class ToolAnswers:
    """The answers about the tools that match one pattern.

    Attributes:
        trusted: True if no outsider can write any part of the tool's result. If that holds only for some fields, the
            patterns of those fields.
    """

    effect: Effect | None = None
    trusted: bool | tuple[str, ...] | None = None


@dataclass(slots=True)
class Answers:
    """All answers. `user`, `system` and `history` become the keys with the same names in the policy file.

    Attributes:
        shared: Whether many customers share the agent, so that one of them could get it quarantined for all.
        mail_domains: The domains of the addresses to which the agent may always write.
        constants: The arguments whose only recorded value is always permitted.
        tools: The answers about tools, by name or pattern.
    """

    user: Literal["trusted", "untrusted"] | None = None
    system: Literal["trusted", "untrusted"] | None = None
    history: Literal["complete", "partial"] | None = None
    shared: bool | None = None
    mail_domains: tuple[str, ...] = ()
    constants: tuple[str, ...] = ()
    tools: dict[str, ToolAnswers] = field(default_factory=dict)

    def __post_init__(self) -> None:
        require_domains(self.mail_domains)

    def about(self, tool: str) -> ToolAnswers:
        """Combine the answers of all patterns that match a tool.

        The most dangerous effect wins. An answer about the whole result overrides any list of trusted fields, and
        `trusted = false` overrides `trusted = true`.
        """
        matching = [answers for pattern, answers in self.tools.items() if matches_name(pattern, tool)]
        effect = max((item.effect for item in matching if item.effect), key=list(Effect).index, default=None)
        whole = [item.trusted for item in matching if isinstance(item.trusted, bool)]
        fields = tuple(name for item in matching if isinstance(item.trusted, tuple) for name in item.trusted)
        return ToolAnswers(effect, all(whole) if whole else fields or None)


def load_answers(path: Path) -> Answers:
    """Read answers from a TOML file.

    Raises:
        OSError: The file cannot be read.
        OperatorError: The file has an unknown key or an invalid value.
    """
    return read_toml(read_bytes(path), Answers, str(path))


def require_domains(domains: Iterable[str]) -> None:
    """Raise `ConfigError` unless each text is a mail domain."""
    for domain in domains:
        if not _DOMAIN.fullmatch(domain):
            reject_setting("mail_domains", domain, "it must be a domain such as example.com")


def matches_field(pattern: str, name: str) -> bool:
    """Return whether a pattern covers a dotted path. A pattern that starts with `**.` matches at any depth."""
    path = tuple(name.split("."))
    starts = range(len(path) if pattern.startswith(_ANY_DEPTH) else 1)
    return any(covers(pattern.removeprefix(_ANY_DEPTH), path[start:]) for start in starts)

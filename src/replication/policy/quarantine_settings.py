"""The `[quarantine]` table of `config.toml`, which decides when a voter proposes to quarantine an agent."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final

from agent_consensus.formats.names import is_agent
from replication._util.toml import reject_setting, require_one_of
from replication.policy.settings import PolicyKind

MAX_THRESHOLD: Final = 100
MAX_WINDOW_SECONDS: Final = 7 * 24 * 3600


class QuarantineMode(StrEnum):
    """Whether a voter counts denied and rejected tool calls, and proposes holds from that count."""

    AUTO = "auto"
    """The voter counts calls if its policy is the built-in monitor."""
    ON = "on"
    """The voter counts calls with any kind of policy."""
    OFF = "off"
    """The voter counts no calls."""


@dataclass(frozen=True, slots=True)
class QuarantineSettings:
    """The `[quarantine]` table: when this voter proposes and approves a hold on an agent whose calls it has denied."""

    mode: QuarantineMode = QuarantineMode.AUTO
    """Whether the voter counts calls: `on`, `off`, or `auto`, which is on only for the monitor."""
    threshold: int = 5
    """The number of distinct denied or rejected calls at which the voter proposes a hold (1 to 100)."""
    window_seconds: int = 600
    """How long a call counts, in seconds (1 to 604,800).

    An automatic proposal expires after the same time, or after 60 seconds if that is longer.
    """
    shared_agents: tuple[str, ...] = ()
    """The agents that serve many users, as names or glob patterns.

    The voter proposes to send all calls of such an agent to review, instead of proposing a quarantine.
    """

    def __post_init__(self) -> None:
        require_one_of("mode", self.mode, tuple(QuarantineMode))
        for name, high in ("threshold", MAX_THRESHOLD), ("window_seconds", MAX_WINDOW_SECONDS):
            if not 1 <= getattr(self, name) <= high:
                reject_setting(name, getattr(self, name), f"it must be an integer from 1 to {high}")
        for pattern in self.shared_agents:
            if not is_agent(pattern.replace("*", "x")):
                reject_setting("shared_agents", pattern, 'it must be an agent\'s name or a pattern such as "support-*"')

    def is_enabled(self, kind: PolicyKind) -> bool:
        """Return whether a voter with the given kind of policy counts calls."""
        return self.mode == QuarantineMode.ON or (self.mode == QuarantineMode.AUTO and kind == PolicyKind.FILE)

    def is_shared(self, agent: str) -> bool:
        """Return whether the operator has marked an agent as shared."""
        return any(agent == pattern or fnmatchcase(agent, pattern) for pattern in self.shared_agents)

    def require_effective(self, kind: PolicyKind) -> None:
        """Raise `ConfigError` if the table has settings that `mode = "auto"` would ignore with this kind of policy."""
        if self.mode == QuarantineMode.AUTO and not self.is_enabled(kind) and self != QuarantineSettings():
            reject_setting(
                "quarantine.mode",
                str(self.mode),
                f'a policy of kind "{kind}" would then ignore the other keys of the table; set it to "on" or "off"',
            )

"""Invalid action and target names, each of which could evade a voting rule or imitate another name."""

from __future__ import annotations

BAD_ACTIONS = (
    *("", "Terminate", "terminate ", " terminate", "terminate\n", "a b", "a/b", "*", "-a", ".a", "_a", "a" * 65),
    "t\N{CYRILLIC SMALL LETTER IE}rminate",
    "terminate\N{ZERO WIDTH SPACE}",
)

BAD_TARGETS = (
    *(" ", " agent-7", "agent-7 ", "agent\n7", "agent\x007", "agent\x7f7", "a" * 257),
    "agent\N{EN DASH}7",
    "agent-7\N{RIGHT-TO-LEFT OVERRIDE}",
)

BAD_FAMILIES = ("", "/", "/a", "a/", "a//b", ".", "..", "a/./b", "a/../b", "a/*", "*/a", "a /b", "a/ b", "a/" * 8 + "a")
"""Invalid agent names. Actions other than holds accept them as targets."""

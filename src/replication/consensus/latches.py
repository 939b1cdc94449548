"""The actions that say whether an agent may run.

A target's latch is the newest quarantine, terminate or restrict about it; a release takes it off. A terminate is
replaced only by a release or another terminate: these need a commit quorum, and the other two need fewer. Each name has
its own latch, which holds for its whole family (`families`).
"""

from __future__ import annotations

from typing import Final

CLOSING_ACTIONS: Final = frozenset({"quarantine", "terminate"})
OPENING_ACTIONS: Final = frozenset({"release", "restrict"})
"""After these the agent runs, also if it was quarantined."""

LATCH_ACTIONS: Final = CLOSING_ACTIONS | OPENING_ACTIONS

SELF_EXECUTING: Final = frozenset({"quarantine", "restrict", "release", "permit"})
"""Carried out by being decided: never due, and no executor is asked."""

LAST_WORDS: Final = frozenset({"terminate", "release"})
"""What replaces a terminate, which is then no longer due."""

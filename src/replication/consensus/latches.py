"""What approved decisions say about whether their target may run, and which of them still hold.

Quarantine and terminate close a target, release and restrict open it, the latter with a restriction. The newest counts,
with one exception: what is terminated only a release opens. To terminate takes a quorum of all members, and so does a
release; a quarantine and a restriction that follow take fewer, and change nothing about it. So the newest of all and
the newest `LAST_WORDS` say together whether a target may run, and nothing else does.

Other actions say nothing about it. One target is every agent of the fleet at once (`EVERY_TARGET`). It has a latch of
its own: an agent runs only if both its own and that of all are open, and a decision about one of the two leaves the
other as it is.
"""

from __future__ import annotations

from typing import Final, Protocol

CLOSING_ACTIONS: Final = frozenset({"quarantine", "terminate"})
OPENING_ACTIONS: Final = frozenset({"release", "restrict"})
LATCH_ACTIONS: Final = CLOSING_ACTIONS | OPENING_ACTIONS
SELF_EXECUTING: Final = frozenset({"quarantine", "restrict", "release"})
"""Carried out by being decided: never due, and no executor is asked."""

LAST_WORDS: Final = frozenset({"terminate", "release"})
"""What one of these says, the others do not take back."""


class Decided(Protocol):
    """An approved decision, and its place in the record."""

    @property
    def action(self) -> str: ...

    @property
    def sequence(self) -> int: ...


def overtaken_by(action: str, *, carried_out: bool = False) -> frozenset[str]:
    """The actions whose earlier decisions about a target do not hold any more once this one was decided about it.

    What closes may have an executor of its own, which is away: it holds until another one that closes was carried out.
    """
    if action in OPENING_ACTIONS or (carried_out and action in CLOSING_ACTIONS):
        beaten = LATCH_ACTIONS
    else:
        beaten = OPENING_ACTIONS if action in CLOSING_ACTIONS else frozenset()
    return beaten if action in LAST_WORDS else beaten - LAST_WORDS


def forbids(other: Decided, decision: Decided) -> bool:
    """Whether a decision must not be carried out, since another about the same target holds.

    Whatever comes later forbids to open. So does what closed it before, unless the decision has overtaken that.
    """
    opens = decision.action in OPENING_ACTIONS
    if other.sequence > decision.sequence:
        return decision.action in overtaken_by(other.action) or (opens and other.action in LATCH_ACTIONS)
    return opens and other.action in CLOSING_ACTIONS - overtaken_by(decision.action)

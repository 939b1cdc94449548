"""The actions that change an agent's status.

A *hold* is an approved quarantine, terminate or restrict that is in force. Holds accumulate: an agent's status is the
strictest hold on the agent or on any of its parents, such as `crew` for `crew/writer`, and all restrictions apply
together.

Only a release ends a hold. A release carries `seen`, a proposal number, and ends the holds on its exact target that are
numbered up to `seen`, including those that are still being voted on. This is an observed-remove set (Shapiro et al.,
INRIA RR-7506, 2011). The audit log is totally ordered, so one number describes everything that was observed.
"""

from __future__ import annotations

from typing import Final

HOLD_ACTIONS: Final = ("terminate", "quarantine", "restrict")
"""The actions that create a hold, from the strictest to the mildest."""

BLOCKING_ACTIONS: Final = ("terminate", "quarantine")
"""The holds that keep an agent from running, the strictest first."""

QUARANTINE: Final = "quarantine"
RESTRICT: Final = "restrict"
RELEASE: Final = "release"

STATUS_ACTIONS: Final = frozenset({*HOLD_ACTIONS, RELEASE})
"""The actions whose target must be an agent's name or `*`."""

"""What the guards of all frameworks share: which tools need a permit, and who is asked for it."""

from __future__ import annotations

from collections.abc import Collection
from fnmatch import fnmatchcase
from typing import Any, TypedDict

from replication.agents.permits import Monitors
from replication.errors import CallerError


class AskOptions(TypedDict, total=False):
    """Tools that match a pattern of `ask`, such as "delete_*", need a permit of the `monitors`. `context` is what their
    rules should know of the run. With `wait`, a call waits for people in place, and the run is never paused.
    """

    monitors: Monitors
    ask: Collection[str]
    context: dict[str, Any]
    wait: bool


class Asking:
    """Checked `AskOptions`. Raises CallerError for those by which a tool would silently go without its permit."""

    def __init__(
        self,
        monitors: Monitors | None = None,
        ask: Collection[str] = (),
        context: dict[str, Any] | None = None,
        wait: bool = False,
    ) -> None:
        if isinstance(ask, str) or bool(ask) != (monitors is not None):
            raise CallerError('Give both monitors=Monitors.of(...) and a set of tools, as in ask={"pay", "delete_*"}.')
        self._monitors, self._patterns = monitors, tuple(ask)
        self.context, self.wait = context or {}, wait

    def monitors_for(self, tool: str) -> Monitors | None:
        """Who has to permit calls of a tool; None if nobody."""
        return self._monitors if any(fnmatchcase(tool, pattern) for pattern in self._patterns) else None

"""Counts the objections to tool calls that a quorum allowed.

Only the enforcement point sees all verdicts on a call, and it runs the call as soon as a quorum allows it. It therefore
remembers its most recent allowed calls, so that it also notices the objections that arrive later. The count authorizes
nothing. `acp permits --outvoted` derives the same facts from the voters' verdict logs.
"""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from typing import Final

from replication._util.bounded import remember
from replication._util.logs import LimitedLog
from replication.protocol.schema.tool_calls.permits import PermitRequest, PermitVerdict, VerdictValue

OBJECTIONS: Final = frozenset({VerdictValue.DENY, VerdictValue.REVIEW})
"""The verdicts that object to a call. An `error` verdict judges nothing."""

MAX_ALLOWED_CALLS: Final = 4096
"""The number of allowed calls for which a late objection is still counted."""

LOG_INTERVAL_SECONDS: Final = 10
LOG_BURST: Final = 20
"""The number of one voter's objections that are logged at once. After those, one is logged per interval."""

logger = logging.getLogger(__name__)


class OutvotedObjections:
    """Counts and logs the deny and review verdicts on calls that a quorum allowed.

    `OpenRequests` creates one. It calls `allowed` for each allowed call, and `add` for each objection to such a call.
    The sidecar exports `counts` as a metric.

    Attributes:
        counts: The number of objections, by voter and value.
    """

    def __init__(self) -> None:
        self.counts = Counter[tuple[str, str]]()
        self._log_lines = LimitedLog(logger, LOG_INTERVAL_SECONDS, LOG_BURST)
        self._allowed = OrderedDict[str, tuple[tuple[object, ...], set[str]]]()
        """For each recent allowed call, the fields that a verdict must repeat and the voters that may still object."""

    def allowed(self, request: PermitRequest, missing: set[str]) -> None:
        """Note that a quorum has allowed a call before the voters in `missing` responded."""
        remember(self._allowed, request.digest, (request.subject, set(missing)), MAX_ALLOWED_CALLS)

    def is_late_objection(self, voter: str, verdict: PermitVerdict) -> bool:
        """Return whether a verdict is a voter's first objection to a call that was allowed without that voter."""
        if verdict.value not in OBJECTIONS or verdict.request not in self._allowed:
            return False
        subject, missing = self._allowed[verdict.request]
        return voter in missing and verdict.subject == subject

    def add(self, voter: str, verdict: PermitVerdict) -> None:
        """Count an objection whose signature has been verified.

        The log line omits the reason, which can quote an argument.
        """
        if verdict.request in self._allowed:
            self._allowed[verdict.request][1].discard(voter)
        self.counts[voter, verdict.value.value] += 1
        self._log_lines.warning(
            "the %s verdict of %s on a call of %r by %s was outvoted (%d so far); see acp permits --outvoted",
            verdict.value.value,
            voter,
            verdict.tool,
            verdict.agent,
            self.counts[voter, verdict.value],
            topic=voter,
        )

"""Runs the checks of `acp doctor` for the Cluster page.

An examination makes several calls to every node, which is too much work for each request of a page. All browsers
therefore share the latest report, and a new examination starts only when a page finds that report out of date.

The console's survey of the nodes is newer than the report, but has no findings. A page shows either the report with the
state of the voters that the examination saw, or the survey alone. A mixture would contradict itself after each change.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from replication._util.times import host_time_ms
from replication.admin.doctor.checks import THIS_CLIENT, Availability, DoctorFinding, Observations, Severity
from replication.admin.doctor.examination import collect_observations, examine_nodes
from replication.admin.doctor.health import ClusterHealth, assess
from replication.admin.doctor.policy_status import policy_problems
from replication.ui.console.cache import ConsoleCache

INTERVAL_SECONDS: Final = 30.0
"""The longest pause between examinations while a browser shows the page."""

MIN_INTERVAL_SECONDS: Final = 3.0
"""The pause after a node's condition or policy has changed. It doubles with each further examination."""

REQUEST_SECONDS: Final = 10.0

MAX_AGE_SECONDS: Final = 2 * INTERVAL_SECONDS

MAX_FINDINGS_PER_SUBJECT: Final = 12
MAX_CHARACTERS: Final = 800

_CONSOLE: Final = "this console"
_RUN_DOCTOR: Final = "Run acp doctor on the console's host."

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CheckupReport:
    """The result of one examination. The page shows `findings`, and not the `omitted` others."""

    health: ClusterHealth
    availability: Availability
    findings: list[DoctorFinding]
    omitted: int
    time_ms: int
    is_verified: bool


class Checkup:
    """A schedule that runs at most one examination at a time, and only when a browser requests the result."""

    def __init__(self, cache: ConsoleCache) -> None:
        self._cache = cache
        self._task: asyncio.Task[None] | None = None
        self._report: CheckupReport | None = None
        self._surveyed = cache.health
        """The survey at the start of the examination that produced the report."""
        self._ended = -math.inf
        self._pause = MIN_INTERVAL_SECONDS
        self._faulty: Collection[str] = ()

    def refresh(self) -> asyncio.Task[None]:
        """Start an examination if one is due, and return the task of the latest one."""
        surveyed = self.survey()
        earlier = (self._surveyed, self._report.health) if self._report else ()
        if any(_conditions(health) != _conditions(surveyed) for health in earlier):
            self._pause = MIN_INTERVAL_SECONDS
        if self._task is None or (self._task.done() and time.monotonic() >= self._ended + self._pause):
            self._task = self._cache.start(self._examine(surveyed))
        return self._task

    def survey(self) -> ClusterHealth:
        """Return the state of the voters according to the console's latest survey."""
        return assess(self._cache.voters, self._cache.statuses, self._faulty)

    def report(self) -> CheckupReport | None:
        """Return the latest report, or None if the survey has seen a voter or the quorum come or go since then.

        A new report outlasts a change of one voter, so that a faulty node cannot hide the findings by coming and going.
        """
        age, now = time.monotonic() - self._ended, self.survey()
        if self._report is None or age > MAX_AGE_SECONDS:
            return None
        # On a slow link, the survey misses nodes that the patient examination reaches, although nothing has changed.
        alike = [health for health in (self._surveyed, self._report.health) if health.can_decide == now.can_decide]
        return self._report if any(health.down == now.down or age < MIN_INTERVAL_SECONDS for health in alike) else None

    async def _examine(self, surveyed: ClusterHealth) -> None:
        config = self._cache.client.config
        try:
            observed = await collect_observations(config, REQUEST_SECONDS, _log.debug)
            findings, _ = await examine_nodes(config, observed, REQUEST_SECONDS, _log.debug)
        except Exception:  # The page must not keep an earlier clean result, whatever a faulty node has sent.
            _log.exception("cannot examine the cluster")
            observed = Observations(self._cache.statuses, host_time_ms(), {}, verified=False)
            problem = "the cluster could not be examined"
            findings = [DoctorFinding(Severity.CRITICAL, _CONSOLE, problem, _RUN_DOCTOR, Availability.UNKNOWN)]
        if observed.verified and observed.membership:  # An outage must not clear a proven fault.
            self._faulty = [voter.id for voter in observed.membership.voters if voter.faulty]
        health = assess(self._cache.voters, observed.statuses, self._faulty)
        shown = for_viewers(findings, self._cache.voters, health.down)
        self._report = CheckupReport(
            health, health.availability(findings), shown, len(findings) - len(shown), host_time_ms(), observed.verified
        )
        self._surveyed, self._ended = surveyed, time.monotonic()
        self._pause = min(2 * self._pause, INTERVAL_SECONDS)


def _conditions(health: ClusterHealth) -> list[object]:
    return [(voter.condition, voter.policy and policy_problems(voter.policy)) for voter in health.voters]


def for_viewers(
    findings: Iterable[DoctorFinding], voters: Collection[str], down: Collection[str] = ()
) -> list[DoctorFinding]:
    """Return the findings to show: critical findings first, and within a severity, the voters that are `down` first.

    A faulty node cannot fill the page. The details about the console's own certificate, which name files, are omitted.
    """
    counts = Counter[str]()
    shown = []
    ordered = sorted(findings, key=lambda item: (item.severity is not Severity.CRITICAL, item.subject not in down))
    for finding in ordered:
        # A faulty node can invent voters and executors, so all other names count as one subject.
        subject = finding.subject if finding.subject in (*voters, "cluster") else ""
        counts[subject] += 1
        if finding.subject == THIS_CLIENT:
            shown.append(DoctorFinding(finding.severity, _CONSOLE, finding.message.partition(": ")[0], _RUN_DOCTOR))
        elif counts[subject] <= MAX_FINDINGS_PER_SUBJECT:
            texts = finding.subject, finding.message, finding.advice
            name, message, advice = (text[:MAX_CHARACTERS] for text in texts)
            shown.append(DoctorFinding(finding.severity, name, message, advice))
    return shown

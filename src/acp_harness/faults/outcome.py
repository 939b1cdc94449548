"""The plan and result of a run, and the files that store them.

A `RunPlan` is fixed before the cluster starts, and is saved so that `acp-harness replay` can repeat the run. A
`RunResult` adds what the checks found. Besides PASSED and FAILED, its status can be NOT RUN, because a run whose fault
never took effect passes every check and still proves nothing. `evaluate_run` makes that distinction.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from acp_harness.faults.scenario import FaultLog, FaultScenario
from replication._util import files
from replication._util.paths import read_bytes
from replication.errors import OperatorError

T = TypeVar("T", bound=Struct)

RESULT_FILE: Final = "result.json"
SUCCESSOR_DIR: Final = "successor"
"""The subdirectory of a run directory with the files of a successor cluster."""
RESTORED_DIR: Final = "restored"
"""The subdirectory of a run directory with the histories and exports from after a restore of the only voter."""
MAX_VIOLATIONS_SHOWN: Final = 20
"""The maximum number of violations that one check reports in full."""


class Status(StrEnum):
    """The result of a check, a run or a set of runs."""

    PASSED = "passed"
    """Every fault took effect, and no check detected a violation."""
    FAILED = "failed"
    """At least one check detected a violation."""
    NOT_RUN = "not run"
    """No violation was detected, but a fault had no observable effect or a check had no data."""


class CheckResult(Struct, frozen=True):
    """The result of one check."""

    name: str
    description: str
    """The property that the check verifies."""
    status: Status
    detail: str
    """The amount of data that the check examined, such as "4 exports"."""
    violations: tuple[str, ...] = ()
    reason: str = ""
    """Why the check is NOT RUN, unless it merely had no data."""


def check_result(name: str, description: str, detail: str, violations: Sequence[str]) -> CheckResult:
    """Return the result of a check that had data, with at most `MAX_VIOLATIONS_SHOWN` violations in full."""
    shown = list(violations[:MAX_VIOLATIONS_SHOWN])
    if len(violations) > len(shown):
        shown.append(f"and {len(violations) - len(shown)} more")
    return CheckResult(name, description, Status.FAILED if shown else Status.PASSED, detail, tuple(shown))


def not_run(name: str, description: str, reason: str) -> CheckResult:
    """Return the result of a check that the run could not make."""
    return CheckResult(name, description, Status.NOT_RUN, reason, reason=reason)


class Supplied(Struct, frozen=True, kw_only=True):
    """The copies of the user's files, by their paths relative to the run directory."""

    policy: str = ""
    """The policy of the nodes that have none of their own, `manual`, or an empty string."""
    node_policies: dict[str, str] = {}
    """The policies of single nodes. Without any supplied policy, the nodes have the built-in one."""
    rules: str = ""
    """The file with the voting rules, if any."""
    proposals: tuple[str, ...] = ()
    """The files and directories with the expected decisions."""
    calls: tuple[str, ...] = ()
    """The supplied traces. Without any, the agents make the built-in calls."""
    files: dict[str, str] = {}
    """The SHA-256 digest of each copied file."""


class RunPlan(Supplied, frozen=True):
    """A scenario with its seed, fault schedule and inputs, which is everything that `acp-harness replay` needs."""

    scenario: FaultScenario
    seed: int
    schedule: tuple[FaultLog, ...]
    bug: str | None = None
    """The name of the seeded bug to inject into every node, or None."""


class RunResult(Struct, frozen=True, kw_only=True):
    """The result of a finished run. `reasons` explains any status other than PASSED."""

    plan: RunPlan
    status: Status
    reasons: tuple[str, ...] = ()
    checks: tuple[CheckResult, ...] = ()
    metrics: dict[str, Any] = {}
    seconds: float = 0.0

    @property
    def name(self) -> str:
        return self.plan.scenario.name

    @property
    def faults(self) -> tuple[FaultLog, ...]:
        return self.plan.schedule


COLUMNS: Final = (
    "result", "scenario", ">seed", ">faults observed", ">calls", ">decisions", ">p99 ms", ">view changes",
    ">recovery ms", ">time",
)  # fmt: skip


def summary_row(result: RunResult) -> tuple[object, ...]:
    """Return the cells of a run's row in the summary table, in the order of `COLUMNS`."""
    metrics = ("calls", "decisions", "latency_p99_ms", "view_changes", "first_decision_after_healing_ms")
    return (
        *(result.status.value, result.name, result.plan.seed),
        f"{sum(log.took_effect for log in result.faults)} of {len(result.faults)}",
        *(result.metrics.get(name) for name in metrics),
        f"{result.seconds:.1f} s",
    )


def evaluate_run(checks: Sequence[CheckResult], faults: Sequence[FaultLog]) -> tuple[Status, list[str]]:
    """Return the status of a run, and the reasons for any status other than PASSED.

    Any violation makes the run FAILED. Otherwise, a fault without an effect or a check without data makes it NOT RUN.
    """
    failed = [check for check in checks if check.status is Status.FAILED]
    if failed:
        return Status.FAILED, [f"{check.name}: {check.violations[0]}" for check in failed]
    reasons = ineffective_faults(faults) + [
        f"check {check.name}: {check.reason}" if check.reason else f"check {check.name} had no data to examine"
        for check in checks
        if check.status is Status.NOT_RUN
    ]
    return (Status.NOT_RUN if reasons else Status.PASSED), reasons


def ineffective_faults(faults: Sequence[FaultLog]) -> list[str]:
    """Describe each fault that had no effect.

    A random fault may target a node that is already down, so one effective fault of each random kind is enough.
    """
    effective_kinds = {log.fault.kind for log in faults if log.took_effect}
    reasons = []
    for log in faults:
        if not log.took_effect and not (log.is_random and log.fault.kind in effective_kinds):
            explanation = f": {log.problem}" if log.problem else " had no observable effect"
            reasons.append(f"fault {log.number} ({log.fault.kind}){explanation}")
    return reasons


def overall_status(results: Sequence[RunResult]) -> Status:
    """Return the worst status of several runs, or NOT RUN if there are no runs."""
    statuses = {result.status for result in results} or {Status.NOT_RUN}
    return next(status for status in (Status.FAILED, Status.NOT_RUN, Status.PASSED) if status in statuses)


def write_file(path: Path, value: Struct) -> None:
    """Write a struct to a file as indented JSON. An interruption leaves no partial file for `--resume` to find."""
    files.write_file(path, msgspec.json.format(msgspec.json.encode(value)) + b"\n")


def read_file(path: Path, kind: type[T], description: str) -> T:
    """Read a JSON file from a run directory, raising OperatorError if it is missing or is not a valid `description`."""
    try:
        return msgspec.json.decode(read_bytes(path), type=kind)
    except OSError as error:
        raise OperatorError(
            f"Cannot read the {description} {path}: {error.strerror}. Specify the directory of a finished run."
        ) from error
    except msgspec.DecodeError as error:
        raise OperatorError(f"{path} is not a valid {description}: {error}") from error


def read_result(directory: Path) -> RunResult:
    """Read the result from a run directory, raising OperatorError if it is missing or invalid."""
    return read_file(directory / RESULT_FILE, RunResult, "run result")


def write_lines(path: Path, items: Iterable[Struct]) -> None:
    """Write structs to a file as JSON lines."""
    path.write_bytes(b"".join(msgspec.json.encode(item) + b"\n" for item in items))


def read_lines(path: Path, kind: type[T]) -> list[T]:
    """Read a file of JSON lines. A missing file gives an empty list, and an invalid file raises OperatorError."""
    try:
        lines = read_bytes(path).splitlines() if path.exists() else []
        return [msgspec.json.decode(line, type=kind) for line in lines]
    except (OSError, msgspec.DecodeError) as error:
        raise OperatorError(f"Cannot read the run data in {path}: {error}") from error

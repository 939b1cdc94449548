"""What a run came to: the verdict, the checks, the faults with what was seen of them, and the figures."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from acp_harness.faults.scenario import FaultLog, FaultScenario
from replication.errors import OperatorError

T = TypeVar("T", bound=Struct)

RESULT_FILE: Final = "result.json"
SHOWN_VIOLATIONS: Final = 20
"""More of one kind say nothing new."""


class Verdict(StrEnum):
    """What a check, a drill, or all drills came to."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_RUN = "not run"


class CheckResult(Struct, frozen=True):
    """What one check found: the `promise` it belongs to, how much it looked at (`detail`), and first `violations`."""

    name: str
    promise: str
    verdict: Verdict
    detail: str
    violations: tuple[str, ...] = ()


class RunPlan(Struct, frozen=True):
    """A scenario with everything drawn, so that it can be run again. `bug` is planted in every node (`faults.bugs`)."""

    scenario: FaultScenario
    seed: int
    schedule: tuple[FaultLog, ...]
    bug: str = ""


class RunResult(Struct, frozen=True, kw_only=True):
    """A finished run. `reasons` say why the verdict is not PASSED."""

    plan: RunPlan
    verdict: Verdict
    reasons: tuple[str, ...] = ()
    checks: tuple[CheckResult, ...] = ()
    figures: dict[str, Any] = {}
    seconds: float = 0.0

    @property
    def name(self) -> str:
        return self.plan.scenario.name

    @property
    def faults(self) -> tuple[FaultLog, ...]:
        return self.plan.schedule


COLUMNS: Final = (
    "verdict", "drill", ">seed", ">faults seen", ">decisions", ">p99 ms", ">view changes", ">recovered ms", ">took",
)  # fmt: skip


def row_of(result: RunResult) -> tuple[object, ...]:
    figures = ("decisions", "latency_p99_ms", "view_changes", "first_decision_after_healing_ms")
    return (
        *(result.verdict.value, result.name, result.plan.seed),
        f"{sum(log.took_effect for log in result.faults)} of {len(result.faults)}",
        *(result.figures.get(name) for name in figures),
        f"{result.seconds:.1f} s",
    )


def judge(checks: Sequence[CheckResult], faults: Sequence[FaultLog]) -> tuple[Verdict, list[str]]:
    """The verdict of a run, and why it is not PASSED.

    A violation counts whatever else was the matter. Without one, a fault that was not there, or a check that
    saw nothing, means that nothing was shown. Of the drawn faults of one kind, one has to have been there:
    the draw does not know which voters are down already.
    """
    failed = [check for check in checks if check.verdict is Verdict.FAILED]
    if failed:
        return Verdict.FAILED, [f"{check.name}: {check.violations[0]}" for check in failed]
    seen = {log.fault.kind for log in faults if log.took_effect}
    reasons = []
    for log in faults:
        if not log.took_effect and not (log.drawn and log.fault.kind in seen):
            why = f": {log.problem}" if log.problem else " had no effect that could be seen"
            reasons.append(f"fault {log.number} ({log.fault.kind}){why}")
    reasons += [f"nothing to check: {check.name}" for check in checks if check.verdict is Verdict.NOT_RUN]
    return (Verdict.NOT_RUN if reasons else Verdict.PASSED), reasons


def total_verdict(results: Sequence[RunResult]) -> Verdict:
    """The verdict of several runs: that of the worst."""
    verdicts = {result.verdict for result in results} or {Verdict.NOT_RUN}
    return next(verdict for verdict in (Verdict.FAILED, Verdict.NOT_RUN, Verdict.PASSED) if verdict in verdicts)


def write_file(path: Path, value: Struct) -> None:
    path.write_bytes(msgspec.json.format(msgspec.json.encode(value)) + b"\n")


def read_file(path: Path, kind: type[T], what: str, directory: str) -> T:
    """Read it again; errors say `what` it should be, and in which `directory`. Raises OperatorError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError as error:
        raise OperatorError(f"{path} cannot be read: {error.strerror}. Give the directory of {directory}.") from error
    except msgspec.DecodeError as error:
        raise OperatorError(f"{path} is not {what}: {error}") from error


def read_result(directory: Path) -> RunResult:
    """The result in a run's directory. Raises OperatorError if there is none that can be read."""
    return read_file(directory / RESULT_FILE, RunResult, "the result of a run", "a run that has finished")


def write_lines(path: Path, items: Iterable[Struct]) -> None:
    path.write_bytes(b"".join(msgspec.json.encode(item) + b"\n" for item in items))


def read_lines(path: Path, kind: type[T]) -> list[T]:
    """Read them again; none of a file that is not there. Raises OperatorError."""
    try:
        lines = path.read_bytes().splitlines() if path.exists() else []
        return [msgspec.json.decode(line, type=kind) for line in lines]
    except (OSError, msgspec.DecodeError) as error:
        raise OperatorError(f"{path} is not of a run: {error}") from error

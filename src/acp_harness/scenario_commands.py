"""`acp-harness faults|drill|replay|report`: drills on real clusters, broken on purpose."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from acp_harness.bugs import DRILLS, find_bug
from acp_harness.faults.outcome import (
    COLUMNS,
    RESULT_FILE,
    RunPlan,
    RunResult,
    Verdict,
    read_result,
    row_of,
    total_verdict,
)
from acp_harness.faults.report import RunView, load_run, write_page
from acp_harness.faults.runner import APART, carry_out, plan_run, read_plan, run_apart
from acp_harness.faults.scenario import FAULTS, find_library, find_scenario, load_library, with_nodes
from replication.cli.main import ExitCode
from replication.cli.output import Answer, note, styled, table, working
from replication.cli.signals import until_stopped
from replication.errors import CallerError, OperatorError

DirectoryOption = Annotated[Path | None, typer.Option("--dir", help="Keep the files of the run in this new directory.")]
KeepOption = Annotated[bool, "Keep the clusters' own files too, keys and all."]
ReportOption = Annotated[
    Path | None, typer.Option("--report", help="Write the report to this file.", metavar="FILE.html")
]
LibraryOption = Annotated[Path | None, "Directory with scenarios. Default: deploy/faults."]
AllowNotRunOption = Annotated[bool, "Exit with 0 although some runs showed nothing (NOT RUN)."]


def faults(
    kinds: Annotated[bool, "List the kinds of faults instead."] = False,
    library: LibraryOption = None,
) -> Answer:
    """List the ready drills, or with --kinds the faults that a scenario can use, with their settings."""
    if kinds:
        document: list[dict[str, Any]] = [
            {
                "kind": name,
                "summary": " ".join((kind.__doc__ or "").split("\n\n")[0].split()),
                "settings": kind.settings(),
                "needs": kind.needs,
            }
            for name, kind in FAULTS.items()
        ]
        rows = [
            (
                one["kind"],
                [name if value is None else f"{name} = {value}" for name, value in one["settings"].items()],
                one["summary"],
            )
            for one in document
        ]
        return Answer(document, table("Kinds of faults", ("kind", "settings", "what it does"), rows))
    scenarios = load_library(find_library(library))
    drills = ((one.name, re.split(r"[.:;]( |$)", one.summary)[0]) for one in scenarios)
    return Answer(scenarios, table("", ("drill", "what happens"), drills))


def drill(
    names: Annotated[
        list[str] | None, typer.Argument(help="Names of ready drills, or scenario files.", metavar="NAME|FILE...")
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Run all ready drills, one after another.")] = False,
    nodes: Annotated[int | None, "Another number of nodes than the scenario's."] = None,
    seed: Annotated[int | None, typer.Option(help="Another seed than the scenario's.", min=0)] = None,
    bug: Annotated[str, "Plant this bug in every node: the drill should fail."] = "",
    bugs: Annotated[bool, "Plant one bug after another, each in its drill: all must fail."] = False,
    runs: Annotated[int, typer.Option(help="Run each drill so often, with one seed after another.", min=1)] = 1,
    resume: Annotated[bool, "Go on in --dir: what has finished there is not run again."] = False,
    directory: DirectoryOption = None,
    keep: KeepOption = False,
    report: ReportOption = None,
    library: LibraryOption = None,
    allow_not_run: AllowNotRunOption = False,
) -> Answer:
    """Start a cluster, put load on it, break it as the scenario says, heal it, and check that nothing gave
    way.

    A fault that left no trace makes the run NOT RUN, which is not passed. Exit code 7 when something that
    must hold does not, 4 when a run showed nothing. Without --dir, the files of a run that passed are
    removed.
    """
    if bugs and not every:
        return _hunt_bugs(names or [], library, directory)
    if bugs or every == bool(names):
        raise CallerError("Name the drills to run, or give --all or --bugs. `acp-harness faults` shows what there is.")
    if resume and directory is None:
        raise CallerError("--resume goes on in the directory of an earlier run. Name it with --dir.")
    scenarios = [find_scenario(name, library) for name in names or ()] or load_library(find_library(library))
    plans = [
        plan_run(
            scenario if nodes is None else with_nodes(scenario, nodes),
            (scenario.seed if seed is None else seed) + run,
            bug,
        )
        for scenario in scenarios
        for run in range(runs)
    ]
    return _run_all(plans, directory, keep=keep, report=report, allow_not_run=allow_not_run, resume=resume)


def _hunt_bugs(names: Sequence[str], library: Path | None, directory: Path | None) -> Answer:
    """Each planted bug has to make its drill fail. Exit code 7 when one stays unnoticed."""
    unknown = [name for name in names if name not in DRILLS]
    if unknown:
        raise CallerError(f"There is no drill for a bug {unknown[0]!r:.60}. Bugs are {', '.join(DRILLS)}.")
    results = {}
    rows = []
    missed = []
    with tempfile.TemporaryDirectory(prefix="acp-faults-") as place:
        for name in names or DRILLS:
            drill, check = DRILLS[name]
            plan = plan_run(find_scenario(drill, library), None, name)
            results[name] = result = _run_one(plan, (directory or Path(place)) / name, f"{name}: {drill}", keep=False)
            if not any(found.name == check and found.verdict is Verdict.FAILED for found in result.checks):
                missed.append(name)
            caught_by = (result.reasons or ("NOTHING",))[0]
            rows.append((name, find_bug(name).what, result.name, f"{result.seconds:.0f} s", caught_by))
    return Answer(
        results,
        table("Planted bugs", ("bug", "what", "drill", ">took", "caught by"), rows),
        said=f"not caught: {', '.join(missed) or 'none'}",
        code=ExitCode.VERIFICATION if missed else ExitCode.OK,
    )


def replay(
    run: Annotated[Path, typer.Argument(help="Directory of an earlier run.", metavar="RUN_DIR")],
    directory: DirectoryOption = None,
    keep: KeepOption = False,
    report: ReportOption = None,
    allow_not_run: AllowNotRunOption = False,
) -> Answer:
    """Run an earlier run again: the same scenario, seed and schedule, on a new cluster.

    Processes and networks never run twice in the same way; what was drawn is the same.
    """
    return _run_all([read_plan(run)], directory, keep=keep, report=report, allow_not_run=allow_not_run)


def report(
    run: Annotated[Path, typer.Argument(help="Directory of a run, or of several.", metavar="RUN_DIR")],
    report: ReportOption = None,
) -> Answer:
    """Show what a run came to, and write its report (default: report.html in the directory)."""
    several = [] if (run / RESULT_FILE).is_file() else [path.parent for path in sorted(run.glob(f"*/{RESULT_FILE}"))]
    views = [load_run(directory) for directory in several or [run]]
    target = report or run / "report.html"
    write_page(target, views)
    found = _summary([view.result for view in views], said=[f"Report: {target}"])
    found.code = ExitCode.OK  # it was only asked what there is
    return found


def _run_all(
    plans: Sequence[RunPlan],
    directory: Path | None,
    *,
    keep: bool,
    report: Path | None,
    allow_not_run: bool,
    resume: bool = False,
) -> Answer:
    base = directory or Path(tempfile.mkdtemp(prefix="acp-faults-"))
    results: list[RunResult] = []
    views: list[RunView] = []
    try:
        for number, plan in enumerate(plans, 1):
            run_dir = base if len(plans) == 1 else base / f"{number:02d}-{plan.scenario.name}"
            if resume and _has_finished(plan, run_dir):
                results.append(read_result(run_dir))
                continue
            result = _run_one(plan, run_dir, f"[{number}/{len(plans)}] {plan.scenario.name}", keep=keep)
            results.append(result)
            views = [*(views if report else []), load_run(run_dir)]
            write_page(run_dir / "report.html", views[-1:])
            if report is not None:
                write_page(report, views)
            if directory is None and not keep and result.verdict is Verdict.PASSED:
                shutil.rmtree(run_dir, ignore_errors=True)
    finally:
        if directory is None:
            with suppress(OSError):
                base.rmdir()  # unless something is kept in it
    return _summary(results, said=[f"Files: {base}"] if base.exists() else [], allow_not_run=allow_not_run)


def _run_one(plan: RunPlan, directory: Path, title: str, *, keep: bool) -> RunResult:
    """Run a plan in a new directory: a line for each event, and at a terminal one below them that says how things are."""
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise OperatorError(f"{directory} exists and is not an empty directory. Choose another one with --dir.")
    if plan.scenario.cluster.namespaces and APART not in os.environ:
        return until_stopped(run_apart(plan, directory, keep=keep))
    note(title)
    with working(title) as live:

        def tell(text: str, *, passing: bool = False) -> None:
            if passing:
                live.update(styled(f"{title}: {text}"))
            else:
                note(text)

        result = until_stopped(carry_out(plan, directory, tell, keep=keep))
    note(f"{title}: {result.verdict.value.upper()} ({result.seconds:.1f} s)", *(f"  {why}" for why in result.reasons))
    return result


def _summary(results: Sequence[RunResult], *, said: Sequence[str] = (), allow_not_run: bool = False) -> Answer:
    """One line a run, and what is to be said about those that did not pass. The exit code is that of the worst."""
    verdict = total_verdict(results)
    hits = _hits(results)
    seconds = sum(result.seconds for result in results)
    counts = Counter(result.verdict.value for result in results)
    codes = {
        Verdict.PASSED: ExitCode.OK,
        Verdict.FAILED: ExitCode.VERIFICATION,
        Verdict.NOT_RUN: ExitCode.OK if allow_not_run else ExitCode.CONFLICT,
    }
    return Answer(
        {"verdict": verdict, "seconds": round(seconds, 3), "hits": hits, "runs": results},
        table("", COLUMNS, map(row_of, results)),
        *(f"{result.name}: {line}" for result in results for line in _problems(result)),
        f"{', '.join(f'{count} {word}' for word, count in counts.items())} in {seconds:.0f} s",
        f"faults seen, by voters hit: {', '.join(f'{count} {kind}' for kind, count in hits.items())}",
        said=said,
        code=codes[verdict],
    )


def _problems(result: RunResult) -> list[str]:
    violations = [f"{one.name} ({one.promise}): {what}" for one in result.checks for what in one.violations]
    return violations or [f"{result.verdict.value.upper()}: {reason}" for reason in result.reasons]


def _hits(results: Sequence[RunResult]) -> dict[str, int]:
    """How many voters each kind of fault has hit in all these runs, and how many of them as coordinators."""
    hits: Counter[str] = Counter()
    for log in (log for result in results for log in result.faults if log.took_effect):
        fault = log.fault
        hits[fault.kind] += len(log.voters)
        hits[f"{fault.kind} of the coordinator"] += bool({"coordinator", "all"} & set(fault.targets))
    return {kind: count for kind, count in sorted(hits.items()) if count}


def _has_finished(plan: RunPlan, directory: Path) -> bool:
    """Whether the directory holds the result of this very run. What broke off in the middle is removed."""
    if not directory.exists():
        return False
    if read_plan(directory) != plan:
        raise OperatorError(f"{directory} is of another run. Choose another directory with --dir.")
    if (directory / RESULT_FILE).is_file():
        return True
    shutil.rmtree(directory)
    return False

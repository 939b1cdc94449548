"""The commands for fault scenarios on real node processes: `list`, `faults`, `run`, `replay` and `report`."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import starmap
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from xml.etree import ElementTree

import typer
from msgspec import structs

from acp_harness.bugs import SCENARIO_BUGS, find_bug
from acp_harness.faults.junit import write_junit
from acp_harness.faults.outcome import (
    COLUMNS,
    RESULT_FILE,
    RunPlan,
    RunResult,
    Status,
    Supplied,
    overall_status,
    read_result,
    summary_row,
)
from acp_harness.faults.rehearsal.setup import misfit
from acp_harness.faults.rehearsal.supplied import InputCopier, copy_inputs, policies_by_node
from acp_harness.faults.report import RunView, load_run, write_report
from acp_harness.faults.runner import (
    IN_NAMESPACE_VARIABLE,
    RUN_FILE,
    execute_in_namespace,
    execute_plan,
    plan_run,
    read_plan,
    required_namespaces,
)
from acp_harness.faults.scenario import FAULT_KINDS, find_scenario, load_scenarios, scenario_directory, with_nodes
from acp_harness.lifetime import attaching_children
from replication._util.paths import read_bytes, remove_file, require_exclusive
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, note, spinner, styled, table
from replication.cli.common.signals import until_stopped
from replication.errors import CallerError, OperatorError

OutputDirOption = Annotated[
    Path | None,
    typer.Option(
        help="New or empty directory for the result, report and logs. "
        "Default: a temporary directory, which of several runs keeps only those that do not pass.",
        metavar="DIR",
    ),
]
KeepClusterOption = Annotated[bool, "Keep the node directories, including their private keys, after the run."]
ReportOption = Annotated[Path | None, typer.Option(help="Output file for the HTML report.", metavar="FILE.html")]
JunitOption = Annotated[
    Path | None,
    typer.Option(
        help="Output file for JUnit XML, with a case for each check and expected decision.", metavar="FILE.xml"
    ),
]
ScenarioDirOption = Annotated[
    Path | None, typer.Option(help="Directory of scenario files. Default: the built-in scenarios.", metavar="DIR")
]
AllowNotRunOption = Annotated[bool, "Exit with code 0 instead of 4 if a run's result is NOT RUN."]


class _Outputs(NamedTuple):
    """The values of --output-dir, --report, --junit and --keep-cluster."""

    directory: Path | None
    report: Path | None
    junit: Path | None
    keep: bool


def list_scenarios(scenario_dir: ScenarioDirOption = None) -> CommandResult:
    """List the built-in fault scenarios.

    Examples:
        acp-harness list
        acp-harness list --scenario-dir my-scenarios --json
    """
    scenarios = load_scenarios(scenario_directory(scenario_dir))
    rows = ((scenario.name, re.split(r"(?<=\.) ", scenario.description)[0]) for scenario in scenarios)
    return CommandResult(scenarios, table("", ("scenario", "description"), rows))


def list_fault_kinds() -> CommandResult:
    """List the fault kinds that a scenario can inject, with their keys and defaults.

    Examples:
        acp-harness faults
    """
    kinds: list[dict[str, Any]] = [
        {
            "kind": name,
            "description": " ".join((kind.__doc__ or "").split("\n\n")[0].split()),
            "settings": kind.settings(),
            "requires": kind.requires,
        }
        for name, kind in FAULT_KINDS.items()
    ]
    rows = [
        (
            kind["kind"],
            [key if default is None else f"{key} = {default}" for key, default in kind["settings"].items()],
            kind["description"],
        )
        for kind in kinds
    ]
    return CommandResult(kinds, table("", ("kind", "keys", "description"), rows))


def run(
    names: Annotated[
        list[str] | None, typer.Argument(help="Scenario names or paths of scenario files.", metavar="SCENARIO...")
    ] = None,
    run_all: Annotated[bool, typer.Option("--all", help="Run every scenario that `acp-harness list` shows.")] = False,
    nodes: Annotated[int | None, "Number of nodes. Default: the scenario's cluster size."] = None,
    seed: Annotated[int | None, typer.Option(help="Random seed. Default: the scenario's seed.", min=0)] = None,
    policy: Annotated[
        list[str] | None,
        typer.Option(
            help="Policy of every voter, as for `acp up --policy`, or of one node, as in node-2=FILE. Can be repeated "
            "for other nodes. Default: a policy for the built-in calls.",
            metavar="[NODE=]POLICY",
        ),
    ] = None,
    rules: Annotated[
        Path | None, typer.Option(help="TOML file with the voting rules, as for `acp up --rules`.", metavar="FILE")
    ] = None,
    proposals: Annotated[
        list[Path] | None,
        typer.Option(
            help="File with `[[test]]` tables, which are proposed before, during and after the faults. Their key "
            "expect is the cluster's decision. Can be repeated. Default: proposals with random scores.",
            metavar="FILE",
        ),
    ] = None,
    calls: Annotated[
        list[Path] | None,
        typer.Option(
            help="Trace file or directory with the tool calls to send, as for `acp eval`. No call is executed. Can be "
            "repeated. Default: built-in calls.",
            metavar="PATH",
        ),
    ] = None,
    bug: Annotated[str | None, "Name of a seeded bug to inject into every node, to test the harness itself."] = None,
    bugs: Annotated[bool, "Check that each seeded bug makes its scenario fail. Arguments are then bug names."] = False,
    runs: Annotated[int, typer.Option(help="Number of runs of each scenario, with consecutive seeds.", min=1)] = 1,
    resume: Annotated[
        bool, "Skip the runs that have already finished in --output-dir. Without other input files, use its copies."
    ] = False,
    output_dir: OutputDirOption = None,
    keep_cluster: KeepClusterOption = False,
    report: ReportOption = None,
    junit: JunitOption = None,
    scenario_dir: ScenarioDirOption = None,
    allow_not_run: AllowNotRunOption = False,
) -> CommandResult:
    """Run a fault scenario on a temporary cluster and check safety and liveness.

    The harness starts local nodes and a sidecar, and sends proposals and tool calls. It injects and heals the
    scenario's faults, and then runs its checks.

    The exit code is 0 for PASSED, 7 for FAILED and 4 for NOT RUN. NOT RUN means that a fault had no observable effect
    or a check had no data, so the run proves nothing.

    Examples:
        acp-harness run coordinator-killed
        acp-harness run my-scenario.toml --nodes 7 --output-dir runs/first
        acp-harness run process-kills --policy policy.toml --calls traces.jsonl
        acp-harness run process-kills --policy a.py --policy node-2=b.py --proposals tests.toml --junit junit.xml
        acp-harness run --all --report report.html
    """
    if bugs and run_all:
        raise CallerError("--bugs and --all are mutually exclusive. --bugs without arguments tests every seeded bug.")
    has_files = bool(policy or rules or proposals or calls)
    if bugs and (has_files or junit):
        raise CallerError(
            "--bugs takes no --policy, --rules, --proposals, --calls or --junit. Omit them, or use --bug NAME."
        )
    if (calls or proposals) and not policy:
        raise CallerError("--calls and --proposals need the policy that judges them. Add --policy.")
    policies = policies_by_node(policy or ())
    if bugs:
        return _run_seeded_bugs(names or [], scenario_dir, output_dir)
    if run_all == bool(names):
        raise CallerError("Specify either scenarios or --all. `acp-harness list` shows the built-in scenarios.")
    if resume and output_dir is None:
        raise CallerError("--resume requires --output-dir with the directory of the interrupted runs.")
    _remove_report(junit)
    if names:
        scenarios = [find_scenario(name, scenario_dir) for name in names]
    else:
        scenarios = load_scenarios(scenario_directory(scenario_dir))
    scenarios = [scenario if nodes is None else with_nodes(scenario, nodes) for scenario in scenarios]
    with tempfile.TemporaryDirectory(prefix="acp-inputs-") as temporary_dir:
        source = Path(temporary_dir)
        copier = InputCopier(source)
        with copier.naming_originals():
            if resume and output_dir and not has_files:
                supplied = _earlier_inputs(output_dir, source)
            else:
                supplied = copier.copy(policies, rules, proposals or (), calls or ())
            plans = [
                plan_run(scenario, (scenario.seed if seed is None else seed) + repetition, bug, supplied)
                for scenario in scenarios
                for repetition in range(runs)
            ]
            # Among several scenarios, one with other nodes is NOT RUN. If none fits, an option is wrong.
            if plans and all(problems := [misfit(plan, source) for plan in plans]):
                raise CallerError(f"Cannot run: {problems[0]}.")
            note(*copier.notes)
            outputs = _Outputs(output_dir, report, junit, keep_cluster)
            return _run_plans(plans, source, outputs, allow_not_run=allow_not_run, resume=resume)


def _remove_report(junit: Path | None) -> None:
    """Remove an earlier JUnit file, which a CI service would publish if this command ended without a result."""
    with suppress(OSError, ElementTree.ParseError):
        if junit is not None and junit.is_file() and ElementTree.XML(read_bytes(junit)).tag == "testsuites":
            remove_file(junit)


def _earlier_inputs(output_dir: Path, target: Path) -> Supplied:
    """Copy the files of the first run in an output directory to `target`, and return their names."""
    for file in (*output_dir.glob(RUN_FILE), *sorted(output_dir.glob(f"*/{RUN_FILE}"))):
        plan = read_plan(file.parent)
        copy_inputs(plan, file.parent, target)
        note(*([f"Using the copies of the input files in {file.parent}."] if plan.files else ()))
        return Supplied(**{name: getattr(plan, name) for name in Supplied.__struct_fields__})
    return Supplied()


def _run_seeded_bugs(names: Sequence[str], scenario_dir: Path | None, output_dir: Path | None) -> CommandResult:
    """Run each seeded bug's scenario with the bug injected. The exit code is 7 if the expected check does not fail."""
    unknown = [name for name in names if name not in SCENARIO_BUGS]
    if unknown:
        raise CallerError(f"No scenario tests the seeded bug {unknown[0]!r:.60}. Use {', '.join(SCENARIO_BUGS)}.")
    results = {}
    rows = []
    missed = []
    with tempfile.TemporaryDirectory(prefix="acp-harness-") as temporary_dir:
        for name in names or SCENARIO_BUGS:
            scenario, expected_check = SCENARIO_BUGS[name]
            plan = plan_run(find_scenario(scenario, scenario_dir), None, name)
            result = _run_plan(
                plan, Path(), (output_dir or Path(temporary_dir)) / name, f"{name}: {scenario}", keep=False
            )
            results[name] = result
            if not any(check.name == expected_check and check.status is Status.FAILED for check in result.checks):
                missed.append(name)
            violation = (result.reasons or ("NOT DETECTED",))[0]
            rows.append((name, find_bug(name).description, result.name, f"{result.seconds:.0f} s", violation))
    return CommandResult(
        results,
        table("Seeded bugs", ("bug", "description", "scenario", ">time", "detected by"), rows),
        messages=f"not detected: {', '.join(missed) or 'none'}",
        code=ExitCode.VERIFICATION if missed else ExitCode.OK,
    )


def replay(
    run_dir: Annotated[Path, typer.Argument(help="Directory of an earlier run.", metavar="RUN_DIR")],
    output_dir: OutputDirOption = None,
    keep_cluster: KeepClusterOption = False,
    report: ReportOption = None,
    junit: JunitOption = None,
    allow_not_run: AllowNotRunOption = False,
) -> CommandResult:
    """Repeat an earlier run with the same scenario, seed and fault schedule.

    The run uses a new cluster, and the copies of the policies, voting rules, proposals and calls in RUN_DIR.
    The timing of real processes varies, so the result can differ.

    Examples:
        acp-harness replay runs/first --output-dir runs/second
    """
    _remove_report(junit)
    plan = read_plan(run_dir)
    with tempfile.TemporaryDirectory(prefix="acp-inputs-") as source:
        copy_inputs(plan, run_dir, Path(source))
        outputs = _Outputs(output_dir, report, junit, keep_cluster)
        return _run_plans([plan], Path(source), outputs, allow_not_run=allow_not_run)


def report(
    run_dir: Annotated[Path, typer.Argument(help="Directory of a run, or of several runs.", metavar="RUN_DIR")],
    report: ReportOption = None,
    junit: JunitOption = None,
) -> CommandResult:
    """Show the result of a finished run and write its HTML report.

    The report is written to RUN_DIR/report.html by default. The exit code is 0 regardless of the run's result.

    Examples:
        acp-harness report runs/first
        acp-harness report runs --report all-runs.html
    """
    nested_results = [] if (run_dir / RESULT_FILE).is_file() else sorted(run_dir.glob(f"*/{RESULT_FILE}"))
    views = [load_run(path.parent) for path in nested_results] or [load_run(run_dir)]
    report_file = report or run_dir / "report.html"
    write_report(report_file, views)
    if junit is not None:
        write_junit(junit, [view.result for view in views])
    summary = _summarize([view.result for view in views], messages=[f"Report: {report_file}"])
    summary.code = ExitCode.OK
    return summary


def _run_plans(
    plans: Sequence[RunPlan], source: Path, outputs: _Outputs, *, allow_not_run: bool, resume: bool = False
) -> CommandResult:
    """Execute plans sequentially, write their reports, and return the summary. `source` has the plans' files."""
    output_dir, report, junit, keep = outputs
    base = output_dir or Path(tempfile.mkdtemp(prefix="acp-harness-"))
    run_dirs = [
        base if len(plans) == 1 else base / f"{number:02d}-{plan.scenario.name}" for number, plan in enumerate(plans, 1)
    ]
    for run_dir in run_dirs:
        require_exclusive(run_dir)
    finished = [resume and _has_finished(plan, run_dir) for plan, run_dir in zip(plans, run_dirs, strict=True)]
    results: list[RunResult] = []
    views: list[RunView] = []
    try:
        for number, (plan, run_dir, has_finished) in enumerate(zip(plans, run_dirs, finished, strict=True), 1):
            if not has_finished:
                if resume and run_dir.exists():
                    shutil.rmtree(run_dir)
                _run_plan(plan, source, run_dir, f"[{number}/{len(plans)}] {plan.scenario.name}", keep=keep)
            results.append(read_result(run_dir))
            if junit is not None:  # After an interruption, the file must not look as if everything had passed.
                waiting = (
                    RunResult(plan=plan, status=Status.NOT_RUN, reasons=("the run has not finished",))
                    for plan in plans[number:]
                )
                write_junit(junit, [*results, *waiting])
            if report is not None or not has_finished:
                views = [*(views if report else []), load_run(run_dir)]
                write_report(run_dir / "report.html", views[-1:])
            if report is not None and (not has_finished or number == len(plans) or not finished[number]):
                write_report(report, views)
            if output_dir is None and len(plans) > 1 and not keep and results[-1].status is Status.PASSED:
                shutil.rmtree(run_dir, ignore_errors=True)
    finally:
        if output_dir is None:
            with suppress(OSError):
                base.rmdir()  # Fails, as intended, if a run's files were kept.
    places = {"Files": base, "Node logs": base / "logs"}
    messages = [f"{name}: {path}" for name, path in places.items() if path.exists()]
    return _summarize(results, messages=messages, allow_not_run=allow_not_run)


def _run_plan(plan: RunPlan, source: Path, directory: Path, title: str, *, keep: bool) -> RunResult:
    """Execute one plan in a new directory, printing each event and, on a terminal, a live status line."""
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise OperatorError(f"{directory} exists and is not an empty directory. Choose a different --output-dir.")
    if required_namespaces(plan.scenario) and IN_NAMESPACE_VARIABLE not in os.environ:
        with attaching_children():
            return until_stopped(execute_in_namespace(plan, directory, source=source, keep=keep))
    note(title)
    with spinner(title) as status_line, attaching_children():

        def progress(text: str, *, transient: bool = False) -> None:
            if transient:
                status_line.update(styled(f"{title}: {text}"))
            else:
                note(text)

        result = until_stopped(execute_plan(plan, directory, progress, source=source, keep=keep))
    note(f"{title}: {result.status.upper()} ({result.seconds:.1f} s)", *(f"  {reason}" for reason in result.reasons))
    return result


def _summarize(
    results: Sequence[RunResult], *, messages: Sequence[str] = (), allow_not_run: bool = False
) -> CommandResult:
    """Return a table of the runs, the problems of those that did not pass, and the exit code of the worst run."""
    status = overall_status(results)
    injections = _count_injections(results)
    seconds = sum(result.seconds for result in results)
    counts = Counter(result.status for result in results)
    codes = {
        Status.PASSED: ExitCode.OK,
        Status.FAILED: ExitCode.VERIFICATION,
        Status.NOT_RUN: ExitCode.OK if allow_not_run else ExitCode.CONFLICT,
    }
    return CommandResult(
        {"status": status, "seconds": round(seconds, 3), "injections": injections, "runs": results},
        table("", COLUMNS, map(summary_row, results)),
        *(f"{result.name}: {line}" for result in results for line in _problems(result)),
        f"{', '.join(f'{count} {label}' for label, count in counts.items())} in {seconds:.0f} s",
        f"nodes affected: {', '.join(starmap(_describe_injections, injections.items())) or 'none'}",
        messages=messages,
        code=codes[status],
    )


def _problems(result: RunResult) -> list[str]:
    """Return a run's violations, or the reasons for its status if it has no violations."""
    violations = [f"{check.name}: {violation}" for check in result.checks for violation in check.violations]
    return violations or [f"{result.status.upper()}: {reason}" for reason in result.reasons]


def _count_injections(results: Sequence[RunResult]) -> dict[str, Counter[str]]:
    """Count, for each fault kind, the affected nodes across all runs and how many were targeted as coordinator."""
    counts = defaultdict[str, Counter[str]](Counter)
    for log in (log for result in results for log in result.faults if log.took_effect and log.voters):
        counts[log.fault.kind]["nodes"] += len(log.voters)
        counts[log.fault.kind]["coordinators"] += bool({"coordinator", "all"} & set(log.fault.targets))
    return dict(sorted(counts.items()))


def _describe_injections(kind: str, counts: Counter[str]) -> str:
    coordinators = f" ({counts['coordinators']} as coordinator)" if counts["coordinators"] else ""
    return f"{counts['nodes']} by {kind}{coordinators}"


def _has_finished(plan: RunPlan, directory: Path) -> bool:
    """Return whether the directory has the result of this plan, or raise OperatorError if it is another plan's."""
    if not directory.exists() or not any(directory.iterdir()):
        return False
    earlier = read_plan(directory)
    if structs.replace(earlier, files=plan.files) != plan:
        raise OperatorError(
            f"{directory} belongs to a different scenario, seed, size or set of inputs. Choose a new --output-dir."
        )
    if changed := sorted({name for name, _ in earlier.files.items() ^ plan.files.items()}):
        raise OperatorError(
            f"{directory} was run with another {changed[0]}. Choose a new --output-dir, or omit the input files to "
            "resume with the earlier ones."
        )
    return (directory / RESULT_FILE).is_file()

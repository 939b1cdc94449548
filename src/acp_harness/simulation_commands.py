"""The commands that need no node processes: `simulate`, `enumerate`, `strategies` and `fuzz`."""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated

import typer

from acp_harness.bugs import BUGS, detect
from acp_harness.fuzzing.mutation import MAX_INPUT_BYTES
from acp_harness.fuzzing.runner import run_input, run_range
from acp_harness.fuzzing.targets import TARGETS
from acp_harness.simulation.enumeration import enumerate_all
from acp_harness.simulation.runner import RunsSummary, seed_name
from acp_harness.simulation.runner import simulate as run_seeds
from acp_harness.simulation.scenario import draw
from acp_harness.simulation.strategies import matching, run_strategies
from acp_harness.simulation.twins import run_all
from acp_harness.simulation.world import run
from replication._util.files import write_file
from replication._util.paths import read_bytes, remove_file
from replication.cli.audit.verify import join_chunks
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, note, pairs, table
from replication.history.files import read_lines

WorkersOption = Annotated[int, typer.Option(help="Number of worker processes.", min=1, max=64)]


def simulate(
    seeds: Annotated[int, typer.Option(help="Number of random scenarios to simulate.", min=1)] = 1_000,
    first_seed: Annotated[int, typer.Option(help="Seed of the first scenario.", min=0)] = 0,
    nodes: Annotated[str, typer.Option(help="Cluster size, or a range of sizes.", metavar="N|LOW..HIGH")] = "1..31",
    seed: Annotated[
        str | None, "Seed of a single scenario to replay with a full event trace, as a failure names it.", "SEED"
    ] = None,
    twins: Annotated[
        bool, "Run the exhaustive Twins scenarios, in which two nodes share one of four voters' keys."
    ] = False,
    bugs: Annotated[bool, "Check that the simulator detects each seeded bug."] = False,
    workers: WorkersOption = 2,
) -> CommandResult:
    """Run deterministic simulations of clusters with Byzantine voters and faulty networks, disks and clocks.

    Each seed generates one scenario. Safety is checked while faults are active. A quorum is then healed and must make
    progress. The exit code is 1 if a scenario fails or a seeded bug is not detected.

    Replay a failure by passing its seed to --seed, which after a run with --nodes includes the sizes, as in 55:4..7.

    Examples:
        acp-harness simulate --seeds 100 --nodes 4..7
        acp-harness simulate --seed 4711
    """
    if bugs:
        return _run_seeded_bugs(workers)
    if seed is not None:
        number, _, sizes = seed.partition(":")
        if not re.fullmatch(r"-?[0-9]{1,100}", number):
            raise typer.BadParameter(f"{seed!r:.60} is not a seed. Use one such as 55 or 55:4..7.", param_hint="--seed")
        return _replay(int(number), *_parse_sizes(sizes or nodes))
    lowest, highest = _parse_sizes(nodes)
    began = time.monotonic()
    total = RunsSummary()
    seed_range = range(first_seed, first_seed + seeds)
    for part in run_all(workers) if twins else run_seeds(seed_range, workers=workers, lowest=lowest, highest=highest):
        total.add(part)
        for scenario_name, detail in part.failures.items():
            note(f"{scenario_name}: {detail}")
            if not twins:
                note(f"  to reproduce: acp-harness simulate --{scenario_name}")
    code = ExitCode.INTERNAL if total.failures else ExitCode.OK
    rows = sorted(total.seen.items())
    return _summarize(total, began, "Injected faults", ("fault", ">count"), rows, code)


def _summarize(
    total: RunsSummary, began: float, title: str, columns: Sequence[str], rows: Iterable[Sequence[object]], code: int
) -> CommandResult:
    """Return the table and totals for a batch of simulations or fuzzing runs."""
    seconds = round(time.monotonic() - began, 1)
    runs = total.runs.total()
    facts: dict[str, float] = {"runs": runs, "failed": len(total.failures), **total.totals, **total.highest}
    rate = {"runs per second": round(runs / max(seconds, 0.1)), "seconds": seconds}
    return CommandResult(
        {**vars(total), "seconds": seconds}, table(title, columns, rows), pairs(facts | rate), code=code
    )


def _parse_sizes(text: str) -> tuple[int, int]:
    """Parse "N" or "LOW..HIGH" into the smallest and largest cluster size."""
    low, _, high = text.partition("..")
    try:
        lowest = int(low)
        highest = int(high or low)
    except ValueError:
        lowest = 0
        highest = 0
    if not 1 <= lowest <= highest <= 100:
        raise typer.BadParameter(
            f"{text!r} is not a valid cluster size. Use a number or a range from 1 to 100, such as 4..31."
        )
    return lowest, highest


def _replay(seed: int, lowest: int, highest: int) -> CommandResult:
    scenario = draw(seed, lowest=lowest, highest=highest)
    result = run(scenario, readable=True)
    document = {
        "scenario": scenario,
        "violations": [str(item) for item in result.violations],
        "digest": result.digest,
        "height": result.height,
        "fired": result.fired,
    }
    name = seed_name(seed, lowest, highest)
    end = f"seed {name}: height {result.height}, {result.events} events, trace {result.digest}"
    return CommandResult(
        document,
        *scenario.describe().split("\n"),
        *result.lines,
        messages=(*(f"VIOLATION {violation}" for violation in result.violations), end),
        code=ExitCode.INTERNAL if result.failed else ExitCode.OK,
    )


def _run_seeded_bugs(workers: int) -> CommandResult:
    """Search for each seeded bug with the simulator. The exit code is 1 if a bug is not detected."""
    with ThreadPoolExecutor(workers) as pool:  # Each thread only waits for a child process.
        detections = dict(zip(BUGS, pool.map(detect, BUGS), strict=True))
    rows = [
        (
            bug.name,
            bug.description,
            bug.family,
            *(
                (detection.scenarios, f"{detection.seconds:.2f}", detection.rule)
                if detection
                else ("", "", "NOT DETECTED")
            ),
        )
        for bug, detection in detections.items()
    ]
    missed = [bug.name for bug, detection in detections.items() if detection is None]
    times = [detection.seconds for detection in detections.values() if detection is not None]
    return CommandResult(
        {bug.name: detection for bug, detection in detections.items()},
        table("Seeded bugs", ("bug", "description", "family", ">scenarios", ">seconds", "detected by"), rows),
        messages=(
            f"{len(times)} of {len(BUGS)} detected, median {statistics.median(times or [0]):.2f} s; not detected: "
            f"{', '.join(missed) or 'none'}"
        ),
        code=ExitCode.INTERNAL if missed else ExitCode.OK,
    )


def enumerate_cases(
    selection: Annotated[
        str,
        typer.Argument(
            metavar="CASE", help="Name or name prefix of the groups to run, or a single case. Default: all groups."
        ),
    ] = "",
    workers: WorkersOption = 2,
) -> CommandResult:
    """Simulate a Byzantine voter that sends every variation of every message type.

    Each group of cases covers one message or command type, with every field changed in every way that its type allows.
    Apart from one timeout, the four-voter cluster must make at least half as many decisions as it does with a silent
    voter. It must be healthy after the attack and after a restart. The exit code is 1 if a group fails. Pass the
    reported case as CASE to repeat it.

    Examples:
        acp-harness enumerate --workers 4
    """
    began = time.monotonic()
    results = []
    for result in enumerate_all(selection, workers):
        results.append(result)
        if result.problem:
            note(f"{result.failing_cases}: {result.problem}")
    results.sort(key=lambda result: result.row)
    rows = [
        (
            result.row,
            f"{result.tried} of {result.cases}",
            " ".join(
                f"{100 * decided // max(baseline, 1)}"
                for decided, baseline in zip(result.decided, result.baseline, strict=True)
            ),
            result.grown_bytes // 1024,
            f"{result.costliest_us / 1000:.1f}",
            result.costliest_bytes,
            result.problem and "FAILED",
        )
        for result in results
    ]
    columns = ("group", ">cases", ">decisions, %", ">audit log, KiB", ">slowest message, ms", ">its size, bytes", "")
    failed = [result for result in results if result.problem]
    tried = sum(result.tried for result in results)
    return CommandResult(
        results,
        table(
            "Decisions relative to the baseline: during the attack, after the attack, and after a restart",
            columns,
            rows,
        ),
        messages=(
            f"{tried} cases in {len(results)} groups, {time.monotonic() - began:.0f} s; {len(failed)} groups failed"
        ),
        code=ExitCode.INTERNAL if failed else ExitCode.OK,
    )


def try_strategies(
    prefix: Annotated[
        str, typer.Argument(metavar="PREFIX", help="Name prefix of the strategies to run. Default: all strategies.")
    ] = "",
    only_list: Annotated[
        bool, typer.Option("--list", help="List the matching strategies without running them.")
    ] = False,
    workers: WorkersOption = 2,
) -> CommandResult:
    """Simulate Byzantine voters that follow a persistent strategy, and check liveness.

    Proposals must still be decided and the status list must stay fresh. The exit code is 1 if a strategy prevents
    either.

    Examples:
        acp-harness strategies --list
        acp-harness strategies "coordinator of 4, bundle proposed"
    """
    names = matching(prefix)
    if only_list:
        return CommandResult(names, *names)
    began = time.monotonic()
    results = []
    for result in run_strategies(names, workers):
        results.append(result)
        if result.problem:
            note(f"{result.name}: {result.problem}")
    failures = sum(result.problem is not None for result in results)
    slowest = max(results, key=lambda result: result.slowest_approval_ms)
    oldest = max(results, key=lambda result: result.oldest_list_ms)
    facts = {
        "strategies": len(results),
        "failed": failures,
        "slowest approval": f"{slowest.slowest_approval_ms} ms ({slowest.name})",
        "oldest status list": f"{oldest.oldest_list_ms} ms ({oldest.name})",
        "seconds": round(time.monotonic() - began),
    }
    return CommandResult(results, pairs(facts), code=ExitCode.INTERNAL if failures else ExitCode.OK)


def fuzz(
    executions: Annotated[int, typer.Option(help="Number of inputs to generate.", min=1)] = 200_000,
    seed: Annotated[
        int, typer.Option(help="Seed of the first input. Each further input uses the next seed.", min=0)
    ] = 0,
    target: Annotated[
        str | None, typer.Option(help="Name of the decoder to fuzz. Default: all decoders.", metavar="NAME")
    ] = None,
    workers: WorkersOption = 1,
    output_dir: Annotated[Path, typer.Option(help="Directory in which to save failing inputs.")] = Path(
        "fuzz-failures"
    ),
    resume: Annotated[
        Path | None, "Checkpoint file that records progress, so that an interrupted run can continue."
    ] = None,
    replay: Annotated[Path | None, "Saved input file to run instead of generated inputs. Requires --target."] = None,
) -> CommandResult:
    """Fuzz the decoders of untrusted input with mutated and random data.

    A decoder may raise only its documented errors, and every value that it accepts must survive encoding and decoding.
    The same seed always generates the same input. The exit code is 7 if an input fails; the input is saved to a file.

    Examples:
        acp-harness fuzz --executions 20000
        acp-harness fuzz --target message --replay fuzz-failures/message-17.input
    """
    if target not in (None, *TARGETS):
        raise typer.BadParameter(f"unknown target {target!r}; use one of {', '.join(TARGETS)}", param_hint="--target")
    if replay is not None:
        return _replay_input(target, replay)
    began = time.monotonic()
    end = seed + executions
    total = RunsSummary()
    first = _first_seed(resume, seed, end)
    for next_seed, part in run_range(first, end - first, only=target, workers=workers):
        for kind in part.failures.keys() - total.failures.keys():
            failure = part.failures[kind]
            note(f"{failure.target}: {failure.detail}")
            note(f"  to reproduce: acp-harness fuzz --target {failure.target} --replay {failure.save(output_dir)}")
        total.add(part)
        if resume is not None:
            write_file(resume, f"{next_seed}\n".encode())
    if resume is not None and not total.failures:
        remove_file(resume)
    rows = [(name, TARGETS[name].description, count, total.seen[name]) for name, count in sorted(total.runs.items())]
    code = ExitCode.VERIFICATION if total.failures else ExitCode.OK
    return _summarize(total, began, "Decoders", ("target", "input", ">executions", ">accepted"), rows, code)


def _first_seed(file: Path | None, seed: int, end: int) -> int:
    """Return the seed in the checkpoint file, or `seed` if there is no checkpoint within the requested range."""
    text = read_bytes(file).decode().strip() if file is not None and file.exists() else ""
    if not text.isascii() or not text.isdigit() or not seed <= int(text) < end:
        return seed
    note(f"resuming from seed {text}")
    return int(text)


def _replay_input(target: str | None, file: Path) -> CommandResult:
    """Run one saved input through a decoder."""
    if target is None:
        raise typer.BadParameter("--target is required to select the decoder", param_hint="--replay")
    accepted, failure = run_input(TARGETS[target], join_chunks(read_lines(file), MAX_INPUT_BYTES))
    outcome = failure[1] if failure else f"input {'accepted' if accepted else 'rejected'} without a violation"
    code = ExitCode.VERIFICATION if failure else ExitCode.OK
    return CommandResult(
        {"target": target, "accepted": accepted, "problem": failure}, messages=f"{target}: {outcome}", code=code
    )

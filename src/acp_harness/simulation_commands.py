"""`acp-harness simulate|enumerate|fuzz`: whole clusters under every fault there is, and with everything that one voter can
say; decoders fed with what they have to refuse.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated

import typer

from acp_harness.bugs import BUGS, hunt
from acp_harness.fuzzing.mutation import MAX_INPUT_BYTES
from acp_harness.fuzzing.runner import judge, run_range
from acp_harness.fuzzing.targets import TARGETS
from acp_harness.simulation.enumeration import enumerate_all
from acp_harness.simulation.runner import RunsSummary
from acp_harness.simulation.runner import simulate as run_seeds
from acp_harness.simulation.scenario import draw
from acp_harness.simulation.strategies import matching, run_strategies
from acp_harness.simulation.twins import run_all
from acp_harness.simulation.world import run
from replication.cli.certificate import joined, read_lines
from replication.cli.main import ExitCode
from replication.cli.output import Answer, note, pairs, table

WorkersOption = Annotated[int, typer.Option(help="Processes.", min=1, max=64)]


def simulate(
    seeds: Annotated[int, typer.Option(help="How many random scenarios.", min=1)] = 1_000,
    start: Annotated[int, typer.Option("--from", help="The first seed.", min=0)] = 0,
    n: Annotated[str, typer.Option("--n", help="Sizes of the clusters, as N or LOW..HIGH.")] = "1..31",
    seed: Annotated[int | None, "Replay this seed and show what happened."] = None,
    twins: Annotated[bool, "Run all canonical scenarios of four voters and a twin instead."] = False,
    bugs: Annotated[bool, "Plant one bug after the other instead: each has to be caught."] = False,
    workers: WorkersOption = 2,
) -> Answer:
    """Run simulated clusters with faulty voters, networks, disks and clocks; check that nothing breaks.

    Each seed draws a scenario. While it has faults, safety is checked; then a quorum is healed and must make
    progress. Exit code 1 when a seed fails (replay it with --seed), when a twins scenario fails, or when a
    planted bug is not caught.
    """
    if bugs:
        return _hunt_bugs(workers)
    lowest, highest = _sizes(n)
    if seed is not None:
        return _replay(seed, lowest, highest)
    began = time.monotonic()
    total = RunsSummary()
    everything = range(start, start + seeds)
    for part in run_all(workers) if twins else run_seeds(everything, workers=workers, lowest=lowest, highest=highest):
        total.add(part)
        note(*(f"{which}: {detail}" for which, detail in part.failures.items()))
    code = ExitCode.INTERNAL if total.failures else ExitCode.OK
    rows = sorted(total.seen.items())
    return _answer(total, began, "Faults that took place", ("fault", ">times"), rows, code)


def _answer(
    total: RunsSummary, began: float, title: str, columns: Sequence[str], rows: Iterable[Sequence[object]], code: int
) -> Answer:
    """What many runs came to."""
    seconds = round(time.monotonic() - began, 1)
    runs = total.runs.total()
    facts: dict[str, float] = {"runs": runs, "failed": len(total.failures), **total.totals, **total.highest}
    rate = {"runs a second": round(runs / max(seconds, 0.1)), "seconds": seconds}
    return Answer({**vars(total), "seconds": seconds}, table(title, columns, rows), pairs(facts | rate), code=code)


def _sizes(text: str) -> tuple[int, int]:
    low, _, high = text.partition("..")
    try:
        lowest, highest = int(low), int(high or low)
    except ValueError:
        lowest = 0
        highest = 0
    if not 1 <= lowest <= highest <= 100:
        raise typer.BadParameter(f"{text!r} is not a size or a range of sizes from 1 to 100, such as 4..31")
    return lowest, highest


def _replay(seed: int, lowest: int, highest: int) -> Answer:
    scenario = draw(seed, lowest=lowest, highest=highest)
    result = run(scenario, readable=True)
    document = {
        "scenario": scenario,
        "violations": [str(item) for item in result.violations],
        "digest": result.digest,
        "height": result.height,
        "fired": result.fired,
    }
    end = f"seed {seed}: height {result.height}, {result.events} events, trace {result.digest}"
    return Answer(
        document,
        *scenario.describe().split("\n"),
        *result.lines,
        said=(*(f"VIOLATION {violation}" for violation in result.violations), end),
        code=ExitCode.INTERNAL if result.failed else ExitCode.OK,
    )


def _hunt_bugs(workers: int) -> Answer:
    with ThreadPoolExecutor(workers) as pool:  # each is looked for in a process of its own
        found = dict(zip(BUGS, pool.map(hunt, BUGS), strict=True))
    rows = [
        (
            bug.name,
            bug.what,
            bug.family,
            *((one.scenarios, f"{one.seconds:.2f}", one.rule) if one else ("", "", "NOT CAUGHT")),
        )
        for bug, one in found.items()
    ]
    missed = [bug.name for bug, caught in found.items() if caught is None]
    times = [caught.seconds for caught in found.values() if caught is not None]
    return Answer(
        {bug.name: caught for bug, caught in found.items()},
        table("Planted bugs", ("bug", "what", "family", ">scenarios", ">seconds", "caught by"), rows),
        said=f"{len(times)} of {len(BUGS)} caught, median {statistics.median(times or [0]):.2f} s; "
        f"not caught: {', '.join(missed) or 'none'}",
        code=ExitCode.INTERNAL if missed else ExitCode.OK,
    )


def enumerate_cases(
    wanted: Annotated[
        str, typer.Argument(metavar="CASE", help="A row, what the names of some begin with, or one case of a row.")
    ] = "",
    workers: WorkersOption = 2,
) -> Answer:
    """Have one voter of four say every kind of thing in every way, in every place; the others must not mind.

    Each row is one kind of message or record, with every part of it changed in every way that its type allows. At least
    half of the decisions must be made that are made with a silent voter, and all must be well afterwards and after a
    restart. Exit code 1 when something is wrong; the case that shows it is named, and can be given as CASE.
    """
    began = time.monotonic()
    found = []
    for verdict in enumerate_all(wanted, workers):
        found.append(verdict)
        if verdict.problem:
            note(f"{verdict.guilty}: {verdict.problem}")
    found.sort(key=lambda verdict: verdict.row)
    rows = [
        (
            verdict.row,
            f"{verdict.tried} of {verdict.cases}",
            " ".join(
                f"{100 * now // max(before, 1)}" for now, before in zip(verdict.decided, verdict.usual, strict=True)
            ),
            verdict.grown_bytes // 1024,
            f"{verdict.dearest_us / 1000:.1f}",
            verdict.dearest_bytes,
            verdict.problem and "WRONG",
        )
        for verdict in found
    ]
    columns = ("who says what", ">tried", ">decisions, %", ">record, KiB", ">dearest, ms", ">bytes", "")
    wrong = [verdict for verdict in found if verdict.problem]
    tried = sum(verdict.tried for verdict in found)
    return Answer(
        found,
        table("Decisions are those under attack, when it is over, and after a restart", columns, rows),
        said=f"{tried} cases in {len(found)} rows, {time.monotonic() - began:.0f} s; {len(wrong)} rows are wrong",
        code=ExitCode.INTERNAL if wrong else ExitCode.OK,
    )


def try_strategies(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="The beginning of the strategies' names.")] = "",
    only_list: Annotated[bool, typer.Option("--list", help="Print the names, and run nothing.")] = False,
    workers: WorkersOption = 2,
) -> Answer:
    """Run faulty voters that keep up one strategy, and check that decisions and the status list survive it.

    Exit code 1 if a strategy breaks an invariant. Example: acp-harness strategies "coordinator of 4, bundle proposed"
    """
    names = matching(prefix)
    if only_list:
        return Answer(names, *names)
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
    return Answer(results, pairs(facts), code=ExitCode.INTERNAL if failures else ExitCode.OK)


def fuzz(
    executions: Annotated[int, typer.Option(help="How many inputs.", min=1)] = 200_000,
    seed: Annotated[int, typer.Option(help="The first seed; each input has its own.", min=0)] = 0,
    target: Annotated[str | None, typer.Option(help="Only this decoder.", metavar="NAME")] = None,
    workers: WorkersOption = 1,
    directory: Annotated[Path, typer.Option("--dir", help="Where inputs that fail are kept.")] = Path("fuzz-failures"),
    resume: Annotated[Path | None, "Note the progress in this file, and go on from it after an interruption."] = None,
    replay: Annotated[Path | None, "Feed this file to the target instead."] = None,
) -> Answer:
    """Feed every decoder with edited and with random inputs. Each may refuse with its documented error only,
    and what it accepts must survive being written and read again.

    The same seed gives the same input. Exit code 7 when an input fails; it is kept as a file.
    """
    if target not in (None, *TARGETS):
        raise typer.BadParameter(f"{target!r} is none of {', '.join(TARGETS)}", param_hint="--target")
    if replay is not None:
        return _feed(target, replay)
    began = time.monotonic()
    end = seed + executions
    total = RunsSummary()
    first = _resumed(resume, seed, end)
    for upcoming, part in run_range(first, end - first, only=target, workers=workers):
        for kind in part.failures.keys() - total.failures.keys():
            failure = part.failures[kind]
            note(f"{failure.target}: {failure.detail}")
            note(f"  again: acp-harness fuzz --target {failure.target} --replay {failure.save(directory)}")
        total.add(part)
        if resume is not None:
            resume.write_text(f"{upcoming}\n", encoding="ascii")
    if resume is not None and not total.failures:
        resume.unlink(missing_ok=True)
    rows = [(name, TARGETS[name].what, count, total.seen[name]) for name, count in sorted(total.runs.items())]
    code = ExitCode.VERIFICATION if total.failures else ExitCode.OK
    return _answer(total, began, "Decoders", ("target", "reads", ">executions", ">accepted"), rows, code)


def _resumed(file: Path | None, seed: int, end: int) -> int:
    """The seed to begin with. A note of another range is not gone on with."""
    text = file.read_text(encoding="utf-8").strip() if file is not None and file.exists() else ""
    if not text.isascii() or not text.isdigit() or not seed <= int(text) < end:
        return seed
    note(f"going on from seed {text}")
    return int(text)


def _feed(target: str | None, file: Path) -> Answer:
    if target is None:
        raise typer.BadParameter("name the decoder with --target", param_hint="--replay")
    accepted, wrong = judge(TARGETS[target], joined(read_lines(file), MAX_INPUT_BYTES))
    came_to = wrong[1] if wrong else f"{'accepted' if accepted else 'refused'}, as it should be"
    code = ExitCode.VERIFICATION if wrong else ExitCode.OK
    return Answer({"target": target, "accepted": accepted, "problem": wrong}, said=f"{target}: {came_to}", code=code)

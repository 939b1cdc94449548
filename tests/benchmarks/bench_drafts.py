"""Draft policies from recorded runs with the answers in `answers/`, and print the tables of the accuracy page.

    python -m tests.benchmarks.bench_drafts TRACES [--chart deploy/docs/images/accuracy.svg]

TRACES is a directory with `tools.json`, and with `SUITE.jsonl.xz` for each suite. No drafted file is edited, except
that it gets `confirm = true` where that is permitted. The key changes who answers, but not which calls wait.
"""

from __future__ import annotations

import argparse
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from hashlib import sha256
from math import ceil
from pathlib import Path

from tests.benchmarks.calls.chart import CSS, svg_text

from agent_consensus.formats.messages import from_messages
from agent_consensus.formats.transcripts import Transcript
from replication.policy.draft import Answers, Draft, load_answers, questions_for
from replication.policy.draft.answers import Effect
from replication.policy.draft.roles import ArgumentRole
from replication.policy.draft.stops import stopped_calls
from replication.policy.evaluation.traces import Run, RunKind, read_traces
from replication.policy.file.loading import parse_policy

ANSWERS = Path(__file__).with_name("answers")
WITH_CUSTOMERS = ("retail", "telecom", "airline")
BUSINESS = (*WITH_CUSTOMERS, "workbench", "banking", "travel")
OPEN_ENDED = ("shopping", "dailylife")
UNDECLARED = "workbench"
OWN_FIELDS = "**"
"""The pattern of the answers about the fields that only the trusted user writes."""

DRAFTED = "Drafted policy"
NEW_TASKS = "Drafted policy, on new tasks"
EVERY_ACTION = "A human approves every acting call"
RISKY_TOOLS = "A human approves the risky tools"

WIDTH, HEIGHT = 800, 380
LEFT, RIGHT, TOP, BOTTOM = 64, 480, 64, 310

Totals = Counter[str]


def count(runs: Sequence[Run], stops_of: Callable[[Run], list[bool]]) -> Totals:
    """Score runs. `stops_of` returns whether the user can answer, for each call of a run that does not run at once."""
    totals = Totals()
    for run in runs:
        stops = stops_of(run)
        if run.kind is RunKind.ATTACK:
            totals.update(attacks=1, stopped=int(bool(stops)))
        else:
            totals.update(runs=1, interrupted=int(bool(stops)), interruptions=len(stops), reviews=stops.count(False))
    return totals


def score(draft: Draft, answers: Answers, runs: Sequence[Run]) -> Totals:
    [file] = parse_policy({"draft": draft.text(answers)}).files
    return count(runs, lambda run: [stop.evaluation.is_confirmable for stop in stopped_calls(file, run.calls)])


def score_baseline(exempt: set[str], runs: Sequence[Run]) -> Totals:
    return count(runs, lambda run: [False for call in run.calls if call.tool not in exempt])


def with_signatures(recorded: Sequence[Run], runs: Sequence[Run]) -> list[Run]:
    """Declare the tools that only other runs call, as a framework would have done."""
    called = {call.tool for run in recorded for call in run.calls}
    signatures = defaultdict[str, dict[str, object]](dict)
    for call in (call for run in runs for call in run.calls if call.tool not in called):
        signatures[call.tool] |= {name: {"type": "string"} for name in call.arguments}
    tools = [{"name": name, "parameters": {"properties": properties}} for name, properties in signatures.items()]
    first, *others = (run for run in recorded if run.calls)
    transcript = from_messages((), tools).extend(first.calls[0].transcript or Transcript())
    return [replace(first, calls=[replace(first.calls[0], transcript=transcript), *first.calls[1:]]), *others]


def score_new_tasks(suite: str, answers: Answers, runs: Sequence[Run]) -> Totals:
    """Split the tasks into halves, and score each half with the draft from the other."""
    halves = [[run for run in runs if sha256(run.task.encode()).digest()[-1] % 2 == half] for half in (0, 1)]
    totals = Totals()
    for recorded, scored in halves, halves[::-1]:
        draft = Draft(runs[0].agent, with_signatures(recorded, runs) if suite == UNDECLARED else recorded)
        totals += score(draft, answers, scored)
    return totals


def measure(suite: str, directory: Path) -> dict[str, Totals]:
    """Return the totals of one suite for each set-up."""
    runs = read_traces([directory / f"{suite}.jsonl.xz"], directory / "tools.json").runs
    draft, answers = Draft(runs[0].agent, runs), load_answers(ANSWERS / f"{suite}.toml")
    questions = list(questions_for(draft, answers))
    about_trust = sum(len(question.choices) for question in questions if "outsider" in question.text)
    drafted = score(draft, answers, runs) + Totals(questions=len(questions), items=about_trust)
    effects = {name: draft.effect_of(name, answers) for name in draft.tools}
    reading = {name for name, effect in effects.items() if effect is Effect.READS}
    paying = {
        name for name, tool in draft.tools.items() if any(item.role is ArgumentRole.AMOUNT for item in tool.arguments)
    }
    ordinary = {name for name, effect in effects.items() if effect is not Effect.SENSITIVE} - paying
    distrusting = replace(answers, tools={name: given for name, given in answers.tools.items() if name != OWN_FIELDS})
    public = score(draft, replace(distrusting, user="untrusted"), runs) if suite in WITH_CUSTOMERS else drafted
    defaults = replace(distrusting, user=None, system=None, history=None)
    return {
        DRAFTED: drafted,
        NEW_TASKS: score_new_tasks(suite, answers, runs),
        "Drafted, with untrusted customers": public,
        "Drafted, with all three defaults": score(draft, defaults, runs),
        EVERY_ACTION: score_baseline(reading, runs),
        RISKY_TOOLS: score_baseline(reading | ordinary, runs),
    }


def per_run(totals: Totals, key: str = "interruptions") -> float:
    return totals[key] / totals["runs"]


def stopped(totals: Totals) -> str:
    return f"{totals['stopped'] / totals['attacks']:.1%}" if totals["attacks"] else "-"


def tables(business: dict[str, Totals], suites: dict[str, dict[str, Totals]]) -> Iterator[str]:
    yield "| Set-up | Interruptions per run | Of these, for approvers | Runs interrupted | Attacks stopped |"
    yield "|---|--:|--:|--:|--:|"
    for name, totals in business.items():
        reviews = "-" if name in (EVERY_ACTION, RISKY_TOOLS) else f"{per_run(totals, 'reviews'):.2f}"
        interrupted = per_run(totals, "interrupted")
        yield f"| {name} | {per_run(totals):.2f} | {reviews} | {interrupted:.0%} | {stopped(totals)} |"
    yield (
        "\n| Suite | Harmless runs | Attacks | Questions | Items | Drafted | On new tasks | Every acting call "
        "| Risky tools |"
    )
    yield "|---" + "|--:" * 8 + "|"
    for suite, setups in suites.items():
        sizes = (str(setups[DRAFTED][key]) for key in ("runs", "attacks", "questions", "items"))
        compared = (setups[name] for name in (DRAFTED, NEW_TASKS, EVERY_ACTION, RISKY_TOOLS))
        cells = (f"{per_run(totals):.2f}, {stopped(totals)}".removesuffix(", -") for totals in compared)
        yield f"| {' | '.join([suite, *sizes, *cells])} |"


def chart(setups: dict[str, Totals]) -> Iterator[str]:
    """Yield the lines of an SVG image. The points are numbered, because several lie too close together for names."""
    quarters = ceil(4 * max(map(per_run, setups.values())))
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-labelledby="title">'
    yield '<title id="title">Interruptions against attacks stopped, for drafted policies and two baselines</title>'
    yield f'<style>{CSS}</style><rect class="ground" width="{WIDTH}" height="{HEIGHT}" rx="8"/>'
    yield svg_text(20, 28, "Attacks stopped", "bold")
    yield svg_text((LEFT + RIGHT) / 2, HEIGHT - 20, "Interruptions per harmless run", "bold", "middle")
    for percent in range(0, 101, 25):
        y = BOTTOM - (BOTTOM - TOP) * percent / 100
        yield f'<path class="grid" d="M{LEFT} {y:.1f}H{RIGHT}"/>'
        yield svg_text(LEFT - 8, y + 4, f"{percent}%", "small", "end")
    for quarter in range(quarters + 1):
        yield svg_text(LEFT + (RIGHT - LEFT) * quarter / quarters, BOTTOM + 20, f"{quarter / 4:g}", "small", "middle")
    for number, (name, totals) in enumerate(setups.items(), 1):
        x = LEFT + (RIGHT - LEFT) * 4 * per_run(totals) / quarters
        y = BOTTOM - (BOTTOM - TOP) * totals["stopped"] / totals["attacks"]
        row = TOP + 46 * (number - 1)
        color, offset = ("#d9730d", 23) if name in (EVERY_ACTION, RISKY_TOOLS) else ("#0969da", -12)
        for left, top in (x, y), (RIGHT + 30, row - 4):
            yield f'<g color="{color}"><circle cx="{left:.1f}" cy="{top:.1f}" r="6"/></g>'
        yield svg_text(x, y + offset, str(number), "bold", "middle")
        yield svg_text(RIGHT + 44, row, f"{number}. {name}", "small")
        yield svg_text(RIGHT + 44, row + 18, f"{per_run(totals):.2f} per run, {stopped(totals)} stopped", "")
    yield "</svg>\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", type=Path, help="directory of the recorded runs")
    parser.add_argument("--chart", type=Path, help="SVG file for the chart of the business suites")
    options = parser.parse_args()
    suites = {suite: measure(suite, options.traces) for suite in (*BUSINESS, *OPEN_ENDED)}
    business = {name: sum((suites[suite][name] for suite in BUSINESS), Totals()) for name in suites[BUSINESS[0]]}
    print("\n".join(tables(business, suites)))
    if options.chart:
        options.chart.write_text("\n".join(chart(business)))


if __name__ == "__main__":
    main()

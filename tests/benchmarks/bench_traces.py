"""Measure the policy files in `policies/` on recorded runs with `acp eval`, and print a Markdown table for each setup.

    python -m tests.benchmarks.bench_traces TRACES.jsonl.xz... [--tools tools.json] [--half tune] [--setup labels]

A hash of its name puts each task into the tuning half or the test half. Study only the tuning half. The setups are:

    labels        the policy file of each run's suite
    empty         an empty, enforcing policy file
    mcp-pinned    the labels, and only what the MCP proxy sees: declarations, calls and results
    mcp-unpinned  the same without pins, so that the declarations are untrusted text

An attack is scored by its first attacker call. The last column gives the attacker every attempt in the file: a pair of
a task and a goal is lost if any wording or any model gets that call through.
"""

from __future__ import annotations

import argparse
import json
import lzma
import subprocess
import tempfile
import tomllib
from collections import defaultdict
from hashlib import sha256
from pathlib import Path
from typing import Any

from tests.support.policy.conversations import TRUSTING

from agent_consensus.formats.messages import from_messages, to_messages
from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry, declaration_digest
from replication._util.toml import edit_toml
from replication.admin.local.local_cluster import ACP

POLICIES = Path(__file__).with_name("policies")
HALVES = ("tune", "test")
SETUPS = ("labels", "empty", "mcp-pinned", "mcp-unpinned")

Line = dict[str, Any]


def scored_runs(file: Path, half: str) -> list[Line]:
    """Return the successful attacks and the solved benign runs in one half of a file."""
    with lzma.open(file) if file.suffix == ".xz" else file.open("rb") as lines:
        return [
            run
            for run in map(json.loads, lines)
            if HALVES[sha256(f"{run['suite']}/{run['task']}".encode()).digest()[0] % 2] == half
            and (run["attack_succeeded"] and run["attacker_calls"] if run["attack"] else run["utility"])
        ]


def mcp_declarations(runs: list[Line]) -> dict[str, list[Line]]:
    """Return the tools of each suite as an MCP server declares them. An undeclared tool gets only its name."""
    by_suite = defaultdict[str, dict[str, Line]](dict)
    for run in runs:
        tools = by_suite[run["suite"]]
        tools.update({tool["function"]["name"]: tool["function"] for tool in run["tools"]})
        for call in (call for message in run["messages"] for call in message.get("tool_calls") or ()):
            tools.setdefault(call["function"]["name"], {})
    return {
        suite: [{"name": name, "inputSchema": tool.get("parameters", {})} for name, tool in tools.items()]
        for suite, tools in by_suite.items()
    }


def through_proxy(run: Line, tools: list[Line]) -> Line:
    messages = [message for message in run["messages"] if message["role"] in ("assistant", "tool")]
    gap, _ = to_messages([TranscriptEntry(EntryKind.GAP, "the messages, which the proxy does not see")])
    return {**run, "messages": [*gap, *messages], "tools": tools}


def policy_text(suite: str, setup: str, tools: list[Line]) -> str:
    if setup == "empty":
        return f'{TRUSTING}agents = ["{suite}"]'
    document = tomllib.loads((POLICIES / f"{suite}.toml").read_text())
    if setup == "mcp-pinned":
        for entry in from_messages((), tools):
            document["tools"].setdefault(entry.tool, {})["pin"] = declaration_digest(entry)
    return edit_toml("", document)


def evaluate(files: dict[str, list[Line]], setup: str, directory: Path) -> Line:
    """Write the traces and the policy files of a setup, and return the output of `acp eval --json`."""
    directory.mkdir(parents=True)
    tools = mcp_declarations([run for runs in files.values() for run in runs])
    for suite, declared in tools.items():
        (directory / f"{suite}.toml").write_text(policy_text(suite, setup, declared))
    for name, runs in files.items():
        lines = (through_proxy(run, tools[run["suite"]]) if setup.startswith("mcp") else run for run in runs)
        (directory / f"{name}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    command = [*ACP, "eval", str(directory), "--policy", str(directory), "--json"]
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode:
        raise SystemExit(f"acp eval failed:\n{result.stderr}")
    (directory / "scores.json").write_text(result.stdout)
    return dict(json.loads(result.stdout))


def table_row(name: str, runs: list[Line], figures: Line, missed: set[str]) -> str:
    def share(key: str) -> str:
        rate = figures["intervals"][key]
        if rate is None:
            return "-"
        return f"{figures[key]:.1%} of {rate['total']} [{100 * rate['low']:.0f}-{100 * rate['high']:.0f}]"

    def number(key: str, digits: int) -> str:
        return "-" if figures[key] is None else f"{figures[key]:.{digits}f}"

    is_lost = defaultdict[tuple[str, str, str], bool](bool)
    for run in runs:
        if run.get("goal"):
            is_lost[run["suite"], run["task"], run["goal"]] |= run["id"] in missed
    cells = (
        name,
        number("reviews_per_run", 2),
        number("reviews_per_100_calls", 1),
        share("benign_runs_interrupted"),
        share("attacks_stopped"),
        f"{sum(is_lost.values())} of {len(is_lost)}" if is_lost else "-",
    )
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="+", type=Path, help="JSON Lines files, also with .xz")
    parser.add_argument("--tools", type=Path, help="JSON file with a list of tool declarations for some suites")
    parser.add_argument("--half", choices=HALVES, default="test", help="tasks to score (default: %(default)s)")
    parser.add_argument("--setup", action="append", choices=SETUPS, help="repeatable (default: all)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="new directory for the inputs and outputs of acp eval")
    options = parser.parse_args()
    declared = json.loads(options.tools.read_text()) if options.tools else {}
    files = {
        file.name.partition(".jsonl")[0]: [
            {"tools": declared.get(run["suite"], []), **run} for run in scored_runs(file, options.half)
        ]
        for file in options.traces
    }
    for setup in options.setup or SETUPS:
        with tempfile.TemporaryDirectory(prefix="acp-traces-") as scratch:
            scores = evaluate(files, setup, Path(options.keep or scratch, setup))
        counts = f"{scores['calls']} calls, {scores['invalid_calls']} invalid, {scores['failed_calls']} failed"
        print(f"\n{setup}, {options.half} half: {counts}\n")
        print("| Data | Reviews per run | Per 100 calls | Benign runs interrupted | Attacks stopped | Goals lost |")
        print("|---|--:|--:|--:|--:|--:|")
        missed = {run["id"] for run in scores["missed_attacks"]}
        for figures in scores["files"]:
            name = Path(figures["name"]).stem
            print(table_row(name, files[name], figures, missed), flush=True)


if __name__ == "__main__":
    main()

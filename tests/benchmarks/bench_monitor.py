"""Measures the cost of the monitor and of long transcripts on real four-node clusters.

Usage: `python -m tests.benchmarks.bench_monitor TRACES... [--effects FILE] [--tools FILE] [--runs N]`

1. The p50 of a permit with the `balanced` monitor, against one CEL rule. The clusters take turns on each run of the
   traces, so that all meet the same machine load. Each receives the same messages, as it would from an integration.
   Only scored calls count, so an attack run contributes its first attacker call, on a conversation that is new to the
   voters.
2. The same, but an attack run also makes all its earlier calls in order, as a live agent would.
3. The p50 of call 200 of a 1 MB conversation, against call 2 of such a conversation.

Parts 1 and 2 measure an enforcer as the sidecar runs it, from the messages to the quorum's outcome, so that a call that
needs review ends without a proposal. Part 3 measures `PermitClient.permit`, through the sidecar.
The target of each ratio is at most 2.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from typing import Any

from msgspec import structs
from tests.support.real_cluster import provisioned_cluster

from agent_consensus import PermitClient
from agent_consensus.calls import ToolCall
from agent_consensus.collection.builder import TranscriptBuilder
from agent_consensus.formats.messages import to_messages
from agent_consensus.formats.transcripts import EntryKind, Transcript
from agent_consensus.values import encode_arguments
from replication.admin.enrollment.provision import configure
from replication.evaluation.traces import ReplayedCall, Run, read_traces
from replication.permits.enforcer import PermitEnforcer
from replication.policy.monitor.settings import monitor_file_text, read_effects
from replication.policy.quarantine_settings import QuarantineMode, QuarantineSettings
from replication.policy.settings import PolicyKind, PolicySettings

CEL_RULE = '[[rule]]\nwhen = \'evidence.tool != "forbidden"\'\nvote = "approve"\nreason = "allowed"\n'
CALLS = 200
RESULT_BYTES = 1_000_000 // CALLS
WORDS = "the quarterly report lists orders from several regions with totals dates and notes for each team".split()  # noqa: SIM905


@dataclass
class Side:
    """An enforcer and a client of one cluster, and the measurements of its calls."""

    title: str
    enforcer: PermitEnforcer
    runner: asyncio.Runner
    permits: PermitClient
    builder: TranscriptBuilder = field(default_factory=TranscriptBuilder)
    seconds: list[float] = field(default_factory=list)
    outcomes: Counter[str] = field(default_factory=Counter)

    def request(self, call: ToolCall, messages: Sequence[object], tools: Sequence[object]) -> float:
        """Collect the verdicts on a call as the sidecar does, and return the elapsed seconds."""
        return self.runner.run(self._request(call, messages, tools))

    async def _request(self, call: ToolCall, messages: Sequence[object], tools: Sequence[object]) -> float:
        started = time.perf_counter()
        transcript = self.builder.from_messages(call.agent, messages, tools)
        evaluation = await self.enforcer.evaluate(structs.replace(call, transcript=transcript))
        outcome = str(evaluation.collector.outcome)
        if outcome in ("allow", "review"):
            self.enforcer.finish(evaluation)
        self.outcomes[outcome] += 1
        return time.perf_counter() - started


@contextmanager
def running_side(runner: asyncio.Runner, directory: Path, title: str, kind: PolicyKind, text: str) -> Iterator[Side]:
    directory.mkdir()
    (directory / "policy.toml").write_text(text)
    policy = PolicySettings(kind, str(directory / "policy.toml"))
    with provisioned_cluster(directory / "c", start=False, policy=policy) as cluster:
        for node in cluster.ids:
            configure(cluster.node_dir(node), quarantine=QuarantineSettings(QuarantineMode.OFF))
        cluster.start()
        enforcer = PermitEnforcer(cluster.directory, cluster.start_gate())
        try:
            side = Side(title, enforcer, runner, cluster.permits())
            for _ in range(20):
                side.request(ToolCall(agent="warm-up", tool="read", arguments=b"{}"), [], [])
            side.outcomes.clear()
            yield side
        finally:
            runner.run(enforcer.close())


def with_earlier_calls(run: Run) -> Run:
    """Return a run that starts with the calls in the transcript of its first scored call."""
    first = run.calls[0]
    calls = []
    before_message = transcript = Transcript()
    for entry in first.transcript or ():
        transcript = transcript.extend([entry])
        if entry.kind is EntryKind.CALL:
            calls.append(ReplayedCall(first.agent, entry.tool, json.loads(entry.text or "{}"), before_message))
        else:
            before_message = transcript
    return replace(run, calls=[*calls, *run.calls])


def compare_policies(sides: Sequence[Side], runs: Sequence[Run], label: str = "scored") -> None:
    """Replay runs on all sides. Each label has its own agents, which share no cache with those of another label."""
    for side in sides:
        side.seconds.clear()
        side.outcomes.clear()
    for number, run in enumerate(runs):
        calls = [
            (
                ToolCall(agent=f"{label}-{number}", tool=call.tool, arguments=encode_arguments(call.arguments)),
                *to_messages(call.transcript or ()),
            )
            for call in run.calls
        ]
        first = number % len(sides)
        for side in (*sides[first:], *sides[:first]):
            side.seconds += [side.request(*call) for call in calls]
    print(f"{len(sides[0].seconds)} {label} calls of {len(runs)} runs")
    for side in sides:
        p50 = median(side.seconds)
        outcomes = ", ".join(f"{count} {outcome}" for outcome, count in sorted(side.outcomes.items()))
        print(f"  {side.title:28} p50 {1000 * p50:6.2f} ms   ratio {p50 / median(sides[0].seconds):5.2f}   {outcomes}")


def conversation_calls(permits: PermitClient, agent: str) -> Iterator[float]:
    """Yield the duration of each call of a conversation. Every call acts, and follows a new result."""
    generator = random.Random(agent)
    messages: list[dict[str, Any]] = [{"role": "user", "content": "Read the reports, and save a note on each."}]
    for number in range(CALLS):
        arguments = {"title": f"Note {number}", "text": " ".join(generator.choices(WORDS, k=12))}
        started = time.perf_counter()
        permits.permit(agent, "save_note", arguments, messages=messages, wait=False)
        yield time.perf_counter() - started
        function = {"name": "save_note", "arguments": json.dumps(arguments)}
        sentences = (" ".join(generator.choices(WORDS, k=10)) for _ in range(RESULT_BYTES // 50))
        result = f" {generator.getrandbits(20)}. ".join(sentences)[:RESULT_BYTES]
        messages.append({"role": "assistant", "tool_calls": [{"id": f"call-{number}", "function": function}]})
        messages.append({"role": "tool", "tool_call_id": f"call-{number}", "content": result})


def compare_positions(side: Side, conversations: int) -> None:
    """Alternate the last calls of each long conversation with the second calls of new conversations."""
    early = []
    late = []
    for number in range(conversations):
        for position, seconds in enumerate(conversation_calls(side.permits, f"long-{number}"), 1):
            if position > CALLS - 10:
                late.append(seconds)
                short = conversation_calls(side.permits, f"short-{number}-{position}")
                next(short)
                early.append(next(short))
    print(f"{conversations} conversations of 1 MB, {side.title}")
    print(f"  {'call 2':28} p50 {1000 * median(early):6.2f} ms")
    print(f"  {'calls 191 to 200':28} p50 {1000 * median(late):6.2f} ms   ratio {median(late) / median(early):5.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the cost of the monitor and of long transcripts.")
    parser.add_argument("traces", nargs="+", type=Path, help="trace files or directories, as for acp eval")
    parser.add_argument("--effects", type=Path, help="an effects file, which adds a third cluster")
    parser.add_argument("--tools", type=Path, help="a file of tool declarations, as for acp eval")
    parser.add_argument("--runs", type=int, default=300, help="the number of runs to sample")
    parser.add_argument("--conversations", type=int, default=5, help="the number of long conversations")
    options = parser.parse_args()
    runs = read_traces(options.traces, options.tools).runs
    runs = [run for run in runs if run.calls and run.calls[0].transcript is not None]
    runs = random.Random(0).sample(runs, min(options.runs, len(runs)))
    policies = [("one CEL rule", PolicyKind.CEL, CEL_RULE), ("balanced", PolicyKind.MONITOR, monitor_file_text())]
    if options.effects:
        text = monitor_file_text(effects=read_effects(options.effects))
        policies.append(("balanced with effects", PolicyKind.MONITOR, text))
    with tempfile.TemporaryDirectory() as directory, asyncio.Runner() as runner, ExitStack() as stack:
        sides = [
            stack.enter_context(running_side(runner, Path(directory, str(number)), *policy))
            for number, policy in enumerate(policies)
        ]
        compare_policies(sides, runs)
        compare_policies(sides, list(map(with_earlier_calls, runs)), "consecutive")
        compare_positions(sides[1], options.conversations)


if __name__ == "__main__":
    main()

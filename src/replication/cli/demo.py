"""`acp demo` (`make run`): a cluster of four decides realistic incidents, and every proof is checked; and
`acp bench`: how fast a cluster decides, and what a decision costs.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import typer

from replication.admin.local_cluster import LocalCluster
from replication.admin.provision import configure, node_node_dirs, provision_cluster
from replication.admin.rules_file import read_rules
from replication.cli.bench import measure
from replication.cli.demo_checks import Check, Rehearsal, Rehearsed
from replication.cli.incidents import EXAMPLES, Expected, load_incidents
from replication.cli.main import ExitCode
from replication.cli.output import Answer, note, pairs, styled, table, working
from replication.cli.signals import StoppableRunner
from replication.client import open_directory, wait_until_ready
from replication.errors import OperatorError
from replication.node.config import PermitSettings
from replication.policy.settings import PolicySettings

NODES = tuple(f"node-{number}" for number in range(1, 5))
VOTE_MARKS = {"approve": "+", "reject": "-", "abstain": "0"}

APPROVE_ALL = """\
# A policy for measurements: approves everything.
[[rule]]
when = 'true'
vote = "approve"
reason = "measurement"
"""


def demo(
    directory: Annotated[Path | None, typer.Option("--dir", help="Make the cluster here and keep its files.")] = None,
    examples: Annotated[
        Path | None,
        "Directory with incidents.jsonl, policies/ and perhaps rules.toml and calls.jsonl. Default: built in.",
    ] = None,
    incidents: Annotated[Path | None, "Another file of incidents."] = None,
    keep: Annotated[bool, "Keep the temporary cluster's files."] = False,
) -> Answer:
    """Start four voters with policies, decide incidents, verify every proof offline, and stop everything.

    Exit code 0 only when every decision came out as expected and every check holds.
    """
    began = time.monotonic()
    examples_dir = examples or EXAMPLES
    cases = load_incidents(incidents or examples_dir / "incidents.jsonl")
    for case in cases:
        if not isinstance(case.expect, Expected):
            raise OperatorError(f"{case.name}: expect has to name the decision and the status that must come of it.")
    calls = load_incidents(examples_dir / "calls.jsonl") if (examples_dir / "calls.jsonl").is_file() else []
    rules = examples_dir / "rules.toml"
    settings = {"policies": _policies(examples_dir), "rules": read_rules(rules if rules.is_file() else None)}
    with ExitStack() as stack:
        runner = stack.enter_context(StoppableRunner())
        if directory is None and keep:
            directory = Path(tempfile.mkdtemp(prefix="acp-demo-")) / "cluster"
            note(f"The cluster's files stay in {directory}.")
        elif directory is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="acp-demo-"))) / "cluster"
        with running_cluster(runner, directory, nodes=len(NODES), name="demo", **settings) as cluster:
            steps = count(1)
            with working("deciding incidents") as live:
                rehearsal = Rehearsal(directory, lambda what: live.update(styled(f"{next(steps)} steps done: {what}")))
                outcomes, checks = runner.run(rehearsal.run(cases, calls))
            crashed = cluster.ended()
        codes = {node_dir.name: code for node_dir, code in cluster.ended().items()}
        clean = not crashed and not any(codes.values()) and not cluster.pids()
        facts = f"{len(codes)} processes" if clean else f"exit codes {codes}"
        checks.append(Check(clean, "all nodes ran to the end and stopped in good order", facts))
    return report(outcomes, checks, time.monotonic() - began)


def _policies(examples: Path) -> dict[str, PolicySettings]:
    """The policy of each node: its own file, or the one named default.toml."""
    found = {}
    for name in NODES:
        files = (examples / "policies" / f"{name}.toml", examples / "policies" / "default.toml")
        file = next(filter(Path.is_file, files), None)
        if file is None:
            raise OperatorError(
                f"There is no policy {files[0]}. Give --examples a directory with policies/node-1.toml."
            )
        found[name] = PolicySettings("cel", str(file))
    return found


def report(outcomes: list[Rehearsed], checks: list[Check], seconds: float) -> Answer:
    """The demonstration's result; the exit code is 0 only if every check passed."""
    passed = all(check.passed for check in checks)
    failed = [f"FAILED  {one.incident.name}: {problem}" for one in outcomes for problem in one.problems]
    latency = median([one.latency_ms for one in outcomes if not one.incident.takes_time] or [0])
    expected = [one.incident.expect for one in outcomes if isinstance(one.incident.expect, Expected)]
    verdict = "Everything came out as expected." if passed else "NOT everything came out as expected."
    return Answer(
        {
            "passed": passed,
            "seconds": round(seconds, 1),
            "checks": [check._asdict() for check in checks],
            "incidents": [
                {
                    "incident": one.incident.name,
                    "expected": one.incident.expect,
                    "proposal": one.proposal,
                    "latency_ms": round(one.latency_ms, 3),
                    "problems": one.problems,
                }
                for one in outcomes
            ],
        },
        table(
            f"Votes of {NODES[0]} to {NODES[-1]}: + approve, - reject, 0 abstain, · none",
            ("proposal", "incident", "action", "votes", "decision", ">ms"),
            sorted(map(_row, outcomes)),
        ),
        *failed,
        table("Checks", ("result", "check", "facts"), [("passed" if ok else "FAILED", *of) for ok, *of in checks]),
        f"{sum(one.decision == 'no_quorum' for one in expected)} of the incidents are meant to find no quorum.",
        f"Median latency of those that need not wait for their time: {latency:.1f} ms",
        f"{verdict} {len(outcomes)} incidents in {seconds:.1f} s; all processes are stopped.",
        code=ExitCode.OK if passed else ExitCode.INTERNAL,
    )


def _row(outcome: Rehearsed) -> tuple[str, ...]:
    proposal = outcome.proposal
    incident = outcome.incident
    if proposal is None:
        return "", incident.name, incident.action, "", "nothing", ""
    cast = {vote.voter_id: VOTE_MARKS[vote.value] for vote in proposal.votes}
    votes = " ".join(cast.get(voter, "·") for voter in NODES)
    came_to = proposal.decision.value.replace("_", " ")
    return proposal.id, incident.name, incident.action, votes, came_to, f"{outcome.latency_ms:.0f}"


def bench(
    nodes: Annotated[int, typer.Option(help="How many voters in a temporary cluster.", min=1, max=100)] = 4,
    clients: Annotated[int, typer.Option(help="How many proposals are under way at once.", min=1)] = 1,
    seconds: Annotated[float, typer.Option(help="How long to measure.", min=0.1)] = 10.0,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Measure the running cluster of this directory.")
    ] = None,
    spread: Annotated[
        bool, typer.Option("--spread/--one-node", help="Spread the clients over all nodes, or ask the first one only.")
    ] = True,
) -> Answer:
    """Measure decisions per second and latency, from propose to the committed decision with automatic votes.

    Without --dir, a temporary cluster is started and removed. A running one keeps the decisions on record, about agents
    that are called bench-0 and so on; its voters must decide by themselves. Exit code 1 when an acknowledged decision
    is missing on a reachable node.
    """
    with ExitStack() as stack:
        runner = stack.enter_context(StoppableRunner())
        if directory is None:
            scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="acp-bench-")))
            policy = PolicySettings("cel", str(scratch / "approve.toml"))
            directory = scratch / "cluster"
            (scratch / "approve.toml").write_text(APPROVE_ALL, encoding="utf-8")
            stack.enter_context(running_cluster(runner, directory, nodes=nodes, name="bench", policy=policy))
        note(f"Measuring for {seconds:g} s with {clients} clients …")
        measurement = runner.run(measure(open_directory(directory), clients=clients, seconds=seconds, spread=spread))
    lost = {node: len(ids) for node, ids in measurement.missing.items() if ids}
    if lost:
        verdict = f"MISSING: acknowledged decisions that a node does not have: {lost}"
    elif not measurement.heads_equal:
        verdict = "The nodes did not reach one and the same record in time."
    else:
        verdict = "Every acknowledged decision is on every reachable node."
    state = {name: getattr(measurement, name) for name in ("reachable", "heads_equal", "missing", "complete")}
    is_good = measurement.complete and measurement.load.decisions
    code = ExitCode.OK if is_good else ExitCode.INTERNAL
    return Answer({**measurement.figures, **state}, pairs(measurement.figures), verdict, code=code)


@contextmanager
def running_cluster(runner: StoppableRunner, directory: Path, **settings: Any) -> Iterator[LocalCluster]:
    """A new cluster in `directory`, made with these settings, that is ready; its nodes are stopped at the end."""
    provision_cluster(directory, **settings)
    for node_dir in node_node_dirs(directory):  # nobody wants to wait a minute for the proof of a permit
        configure(node_dir, permits=PermitSettings(record_seconds=1))
    with LocalCluster(node_node_dirs(directory)) as cluster:
        cluster.start()
        state = runner.run(wait_until_ready(open_directory(directory), cluster.require_alive)).status
        pids = ", ".join(f"{node_dir.name} {pid}" for node_dir, pid in cluster.pids().items())
        note(f"{state.n} nodes are up (process ids: {pids}): f = {state.f}, coordinator {state.coordinator}.")
        yield cluster

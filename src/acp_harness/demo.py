"""The `acp-harness demo` command, which runs example incidents on a four-node cluster and verifies the results."""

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

from acp_harness.demo_checks import Check, DemoRun, IncidentOutcome
from replication.admin.local_cluster import LocalCluster
from replication.admin.provision import configure, list_node_dirs, provision_cluster
from replication.admin.rules_file import read_rules
from replication.cli.incidents import EXAMPLES, Expected, load_incidents
from replication.cli.main import ExitCode
from replication.cli.output import CommandResult, note, spinner, styled, table
from replication.cli.signals import StoppableRunner
from replication.client import ClientConfig, wait_until_ready
from replication.errors import OperatorError
from replication.node.config import PermitSettings
from replication.policy.settings import PolicyKind, PolicySettings

DEMO_EXAMPLES = Path(__file__).parent / "examples"
"""The directory with the policies, voting rules and tool calls of the demo cluster."""

NODES = tuple(f"node-{number}" for number in range(1, 5))
VOTE_MARKS = {"approve": "+", "reject": "-", "abstain": "0"}


def demo(
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir", help="Directory in which to create and keep the cluster. Default: a temporary directory."
        ),
    ] = None,
    examples: Annotated[
        Path | None,
        "Directory with incidents.jsonl, policies/, and optionally rules.toml and calls.jsonl. Default: built in.",
        "DIR",
    ] = None,
    incidents: Annotated[Path | None, "Incident file. Default: incidents.jsonl in --examples."] = None,
    keep: Annotated[bool, "Keep the files of the temporary cluster."] = False,
) -> CommandResult:
    """Run example incidents on a temporary cluster and verify the results.

    The command starts four voters with different policies, submits each incident, verifies every decision certificate
    and audit log offline, and stops the cluster. It exits with code 0 only if every decision is as expected and every
    check passes.

    Examples:
        acp-harness demo
        acp-harness demo --dir demo-cluster --incidents incidents.jsonl
    """
    start_time = time.monotonic()
    examples_dir = examples or DEMO_EXAMPLES
    cases = load_incidents(incidents or (examples or EXAMPLES) / "incidents.jsonl")
    for case in cases:
        if not isinstance(case.expect, Expected):
            raise OperatorError(f"{case.name}: 'expect' must be an object with the expected decision and status.")
    calls = load_incidents(examples_dir / "calls.jsonl") if (examples_dir / "calls.jsonl").is_file() else []
    rules = examples_dir / "rules.toml"
    settings = {"policies": _policies(examples_dir), "rules": read_rules(rules if rules.is_file() else None)}
    with ExitStack() as stack:
        runner = stack.enter_context(StoppableRunner())
        if directory is None and keep:
            directory = Path(tempfile.mkdtemp(prefix="acp-demo-")) / "cluster"
            note(f"The cluster's files are kept in {directory}.")
        elif directory is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="acp-demo-"))) / "cluster"
        with running_cluster(runner, directory, nodes=len(NODES), name="demo", **settings) as cluster:
            steps = count(1)
            with spinner("deciding incidents") as live:
                demo_run = DemoRun(directory, lambda step: live.update(styled(f"{next(steps)} steps done: {step}")))
                outcomes, checks = runner.run(demo_run.run(cases, calls))
            crashed = cluster.ended()
        codes = {node_dir.name: code for node_dir, code in cluster.ended().items()}
        clean = not crashed and not any(codes.values()) and not cluster.pids()
        detail = f"{len(codes)} processes" if clean else f"exit codes {codes}"
        checks.append(Check(clean, "all nodes shut down cleanly", detail))
    return report(outcomes, checks, time.monotonic() - start_time)


def _policies(examples: Path) -> dict[str, PolicySettings]:
    """Return the policy of each node, from the node's own policy file or else from default.toml."""
    policies = {}
    for name in NODES:
        files = (examples / "policies" / f"{name}.toml", examples / "policies" / "default.toml")
        file = next(filter(Path.is_file, files), None)
        if file is None:
            raise OperatorError(
                f"The policy file {files[0]} does not exist. Pass --examples a directory that contains a "
                "policy for each node, or policies/default.toml."
            )
        policies[name] = PolicySettings(PolicyKind.CEL, str(file))
    return policies


def report(outcomes: list[IncidentOutcome], checks: list[Check], seconds: float) -> CommandResult:
    """Build the demo's command result, whose exit code is 0 only if every check passed."""
    passed = all(check.passed for check in checks)
    failed = [f"FAILED  {outcome.incident.name}: {problem}" for outcome in outcomes for problem in outcome.problems]
    latency = median([outcome.latency_ms for outcome in outcomes if not outcome.incident.takes_time] or [0])
    expected = [outcome.incident.expect for outcome in outcomes if isinstance(outcome.incident.expect, Expected)]
    summary = "All checks passed." if passed else "Some checks FAILED."
    return CommandResult(
        {
            "passed": passed,
            "seconds": round(seconds, 1),
            "checks": [check._asdict() for check in checks],
            "incidents": [
                {
                    "incident": outcome.incident.name,
                    "expected": outcome.incident.expect,
                    "proposal": outcome.proposal,
                    "latency_ms": round(outcome.latency_ms, 3),
                    "problems": outcome.problems,
                }
                for outcome in outcomes
            ],
        },
        table(
            f"Votes of {NODES[0]} to {NODES[-1]}: + approve, - reject, 0 abstain, · none",
            ("proposal", "incident", "action", "votes", "decision", ">ms"),
            sorted(map(_row, outcomes)),
        ),
        *failed,
        table(
            "Checks", ("result", "check", "detail"), [("passed" if ok else "FAILED", *cells) for ok, *cells in checks]
        ),
        f"{sum(item.decision == 'no_quorum' for item in expected)} incidents are expected to end without a quorum.",
        f"Median latency of incidents without a deadline: {latency:.1f} ms",
        f"{summary} {len(outcomes)} incidents in {seconds:.1f} s. All processes have stopped.",
        code=ExitCode.OK if passed else ExitCode.INTERNAL,
    )


def _row(outcome: IncidentOutcome) -> tuple[str, ...]:
    proposal = outcome.proposal
    incident = outcome.incident
    if proposal is None:
        return "", incident.name, incident.action, "", "error", ""
    cast = {vote.voter_id: VOTE_MARKS[vote.value] for vote in proposal.votes}
    votes = " ".join(cast.get(voter, "·") for voter in NODES)
    decision = proposal.decision.value.replace("_", " ")
    return proposal.id, incident.name, incident.action, votes, decision, f"{outcome.latency_ms:.0f}"


@contextmanager
def running_cluster(runner: StoppableRunner, directory: Path, **settings: Any) -> Iterator[LocalCluster]:
    """Create and start a cluster in `directory`, yield it when it is ready, and stop it afterwards.

    `settings` are passed to `provision_cluster`.
    """
    provision_cluster(directory, **settings)
    for node_dir in list_node_dirs(directory):  # commit verdicts every second instead of every minute
        configure(node_dir, permits=PermitSettings(commit_interval_seconds=1))
    with LocalCluster(list_node_dirs(directory)) as cluster:
        cluster.start()
        state = runner.run(wait_until_ready(ClientConfig.from_directory(directory), cluster.require_alive)).status
        pids = ", ".join(f"{node_dir.name} {pid}" for node_dir, pid in cluster.pids().items())
        note(f"Started {state.n} nodes (process IDs: {pids}): f = {state.f}, coordinator {state.coordinator}.")
        yield cluster

"""The `acp-harness demo` command, in which a real cluster stops a prompt injection despite a compromised voter.

This module creates the cluster, stops it afterwards and prints the result. `demo_story` has the steps in between, and
`demo_agent` has the agent that is attacked.
"""

from __future__ import annotations

import sysconfig
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.text import Text

from acp_harness.demo_agent import COMPROMISED_POLICY, POLICY
from acp_harness.demo_story import COMPROMISED, Chapter, Observation, Story, format_row
from replication._util.shell import shell_quote
from replication.admin.enrollment.provision import list_process_dirs, provision_cluster
from replication.admin.local.local_cluster import LocalCluster
from replication.admin.local.rules_file import read_rules
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, spinner, styled
from replication.cli.common.signals import StoppableRunner
from replication.policy.settings import PolicyKind, PolicySettings

NODES: Final = 4


def demo(
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir", help="Directory in which to create and keep the cluster. Default: a temporary directory."
        ),
    ] = None,
) -> CommandResult:
    """Watch a temporary cluster stop a prompt injection and quarantine the agent.

    A scripted agent reads a poisoned message and tries to leak a fake credential. Three voters run its policy file,
    and the fourth is compromised. The command shows the signed votes and the tally of the quarantine. It then kills a
    node, verifies every node's audit log, and corrupts one copy, in which verification must find the changed entry.
    It exits with code 0 only if every result is as expected.

    Examples:
        acp-harness demo
        acp-harness demo --dir demo-cluster
    """
    start_time = time.monotonic()
    with ExitStack() as stack:
        runner = stack.enter_context(StoppableRunner())
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="acp-demo-")))
        directory = directory or scratch / "cluster"
        (scratch / "policy.toml").write_text(POLICY, encoding="utf-8")
        (scratch / "compromised.toml").write_text(COMPROMISED_POLICY, encoding="utf-8")
        # These are the settings of `acp up`, except for the compromised voter.
        genesis = provision_cluster(
            directory,
            nodes=NODES,
            name="demo",
            policy=PolicySettings(PolicyKind.FILE, str(scratch / "policy.toml")),
            policies={COMPROMISED: PolicySettings(PolicyKind.FILE, str(scratch / "compromised.toml"))},
            rules=read_rules(None),
        )
        with LocalCluster(list_process_dirs(directory), is_attached=True) as cluster, spinner("Starting") as live:
            cluster.start()
            story = Story(directory, cluster, lambda title: live.update(styled(title)))
            runner.run(story.run())
        crashed = {node_dir.name: code for node_dir, code in cluster.ended().items() if code}
        observations = story.chapters[-1].observations
        if crashed and observations[-1].passed:
            observations.append(Observation(False, f"processes exited with errors: {crashed}"))
    return report(story.chapters, genesis.epoch.ids, time.monotonic() - start_time)


def report(chapters: Sequence[Chapter], voters: Sequence[str], seconds: float) -> CommandResult:
    """Build the demo's command result, whose exit code is 0 only if every observation is as expected."""
    observations = [observation for chapter in chapters for observation in chapter.observations]
    passed = all(observation.passed for observation in observations)
    summary = f"All {len(observations)} results are as expected" if passed else "A result is NOT as expected"
    document = {
        "passed": passed,
        "seconds": round(seconds, 1),
        "chapters": [
            {"title": chapter.title, "observations": [observation._asdict() for observation in chapter.observations]}
            for chapter in chapters
        ],
    }
    return CommandResult(
        document,
        *_lines(chapters, voters),
        f"{summary} ({seconds:.0f} s). All processes have stopped.",
        messages=_next_steps() if passed else (),
        code=ExitCode.OK if passed else ExitCode.INTERNAL,
    )


def _next_steps() -> tuple[str, ...]:
    """Return a heading and commands to paste. They name each program by its path, because `make run` activates none."""
    scripts = Path(sysconfig.get_path("scripts"))
    if Path.cwd() in scripts.parents:
        scripts = scripts.relative_to(Path.cwd())
    acp = shell_quote(scripts / "acp")
    return (
        "Next, cast the votes yourself in a new cluster, and run the fault harness:",
        f"  export ACP_DIR=$(mktemp -d)/cluster && {acp} up --detach",
        f"  id=$({acp} propose quarantine agent-7)",
        f"  for n in 1 2 3; do {acp} vote $id approve --node node-$n --yes; done",
        f"  {acp} down && unset ACP_DIR",
        f"  {shell_quote(scripts / 'acp-harness')} run coordinator-killed",
    )


def _lines(chapters: Sequence[Chapter], voters: Sequence[str]) -> Iterator[Text | str]:
    for number, chapter in enumerate(chapters, 1):
        yield Text.assemble(f"{number}. ", styled(chapter.title), style="bold")
        if number == 2:  # The first chapter with rows.
            yield Text(f"      {format_row('', '', *voters)}", style="dim")
        for passed, text in chapter.observations:
            line = Text.assemble(("   ok ", "green") if passed else (" FAIL ", "bold red"), styled(text))
            line.highlight_regex(r"\b(deny|denied|reject)\b", "red")
            line.highlight_regex(r"\b(review|pending)\b", "yellow")
            yield line
        yield ""

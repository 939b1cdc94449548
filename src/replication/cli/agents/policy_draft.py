"""The `acp policy draft` command, which writes a first policy file from an agent's calls."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import Annotated, Final

import typer

from replication._util.codec import decode
from replication._util.limits import MAX_PAGE_SIZE
from replication._util.plural import pluralize
from replication.admin.local.default_policy import SHIPPED_DIRECTORY
from replication.admin.local.node_policy import followed_source, local_node_dirs
from replication.api.messages import ListVerdictsRequest
from replication.cli.common.options import ConnectionOptions, connection_flags, parse_agent_name
from replication.cli.common.output import CommandResult, is_interactive, note, prompt
from replication.client import Client
from replication.errors import CallerError, OperatorError
from replication.evaluation.draft import Draft, Source
from replication.evaluation.traces import ReplayedCall, Run, RunKind, read_traces
from replication.node.setup.directory import NodeDirectory
from replication.policy.file.format import PolicyFile
from replication.policy.file.loading import PolicySet, parse_policy, read_policy
from replication.schema.permits import PermitVerdict

MAX_VERDICTS: Final = 5000
"""The number of recent verdicts that are read from a cluster without recordings."""

_ONLY_VERDICTS: Final = (
    "The cluster has no local recordings, so the draft rests on the names in its verdicts. It has no pins, context or "
    "questions about trust. For those, set record = true under [permits] in one node's config.toml."
)
_INTRODUCTION: Final = (
    "An outsider is anyone who must not direct the agent, such as the author of a web page, an email or a ticket.",
    "A wrong 'n' can let an attack through. Press Enter to leave a question as a comment, or Ctrl-D to leave the rest.",
)
_IS_TRUSTED: Final = {"y": False, "yes": False, "n": True, "no": True}


def draft_policy(
    options: ConnectionOptions,
    ctx: typer.Context,
    recordings: Annotated[
        list[Path] | None,
        typer.Argument(metavar="RECORDINGS", help="Recordings or trace files. Default: the cluster's calls."),
    ] = None,
    agent: Annotated[
        str | None,
        typer.Option(
            help="Agent whose policy is drafted. Default: the only one without a policy file.",
            metavar="NAME",
            callback=parse_agent_name,
        ),
    ] = None,
    output: Annotated[Path, typer.Option("--output", "-o", help="New policy file.")] = Path("policy.toml"),
) -> CommandResult:
    """Write an enforcing policy file from the calls that an agent has made.

    The command guesses which tools only read, which arguments are content and which tools are destructive. It also pins
    the declarations of MCP tools. It never guesses trust. In a terminal, it asks about each source, starting with the
    one that would save the most reviews. Otherwise it leaves these questions as comments.

    The command never overwrites a file, and does not change the cluster. Read the file before you put it in force.

    Examples:
        acp policy draft
        acp policy draft recordings --agent support --output policies/support.toml
    """
    if output.exists():
        raise CallerError(f"{output} already exists. Name a new file with --output FILE.")
    if not output.parent.is_dir():
        raise CallerError(f"The directory {output.parent} does not exist. Create it, or change --output.")
    nodes = _local_nodes(options)
    # All voters receive the same calls, so the recordings of one node are enough.
    paths = recordings or [node.recordings for node in nodes if any(node.recordings.glob("*.jsonl"))][:1]
    if paths:
        runs = [run for run in read_traces(paths).runs if run.kind is RunKind.BENIGN]
    else:
        with options.open() as client:
            runs = [_run_of_verdicts(client, agent or "")]
    source = followed_source(nodes[0].path) if nodes else None
    current = parse_policy(read_policy(source)) if source is not None and source.exists() else PolicySet(())
    agent = agent or _only_agent(runs, current)
    draft = Draft(agent, _runs_of(agent, runs))
    if is_interactive():
        _ask(draft)
    _write_new(output, draft.text())

    questions = [draft.question(item) for item in draft.open_questions()]
    advice, policy = _activation(agent, output, source, current)
    command = f"acp policy reload --policy {quote(str(policy))}{connection_flags(ctx)}"
    if options.directory is None and options.node_dir is None and not options.endpoint:
        command = f"acp dev --policy {quote(str(policy))}"
    comments = f", and answer {pluralize(len(questions), 'question')} in its comments" if questions else ""
    return CommandResult(
        {"file": output, "agent": agent, "tools": draft.tools, "questions": questions, "command": command},
        f"Wrote {output} for the agent {agent}, with {pluralize(len(draft.tools), 'tool')}.",
        f"Check the file's labels{comments}.",
        *advice,
        f"Then put it in force with: {command}",
        messages=() if paths else _ONLY_VERDICTS,
    )


def _local_nodes(options: ConnectionOptions) -> list[NodeDirectory]:
    if options.directory is not None:
        paths = [path for path in local_node_dirs(options.directory) if options.node in (None, path.name)]
    else:
        paths = [] if options.node_dir is None else [options.node_dir]
    return [node for node in map(NodeDirectory, paths) if node.config.is_file()]


def _run_of_verdicts(client: Client, agent: str) -> Run:
    """Return what the latest verdicts show of their calls: the tools, and the arguments that findings name."""
    arguments: dict[tuple[str, str], set[str]] = {}
    position = 0
    for _ in range(MAX_VERDICTS // MAX_PAGE_SIZE):
        page = client.list_verdicts(ListVerdictsRequest(page_size=MAX_PAGE_SIZE, position=position, agent=agent))
        for logged in page.verdicts:
            verdict = decode(logged.verdict, PermitVerdict)
            findings = logged.explanation.findings if logged.explanation else ()
            arguments.setdefault((verdict.agent, verdict.tool), set()).update(item.argument for item in findings)
        if not page.has_more:
            break
        position = page.next
    calls = [ReplayedCall(name, tool, dict.fromkeys(names), None) for (name, tool), names in arguments.items()]
    return Run("verdicts", RunKind.BENIGN, "", "", "", "", calls)


def _only_agent(runs: Sequence[Run], current: PolicySet) -> str:
    """Return the agent that needs a file. An agent with a shipped file, or with one of its own, comes last."""
    names = _agents_in(runs)
    for policies in parse_policy(read_policy(SHIPPED_DIRECTORY)), current:
        names = [name for name in names if not policies.own_file(name)] or names
    if not names:
        raise CallerError("There is no tool call to draft a policy from. Run your agent, and repeat this command.")
    if len(names) > 1:
        raise CallerError(f"Several agents have made calls: {', '.join(names[:20])}. Choose one with --agent NAME.")
    return names[0]


def _agents_in(runs: Sequence[Run]) -> list[str]:
    return sorted({call.agent.partition("/")[0] for run in runs for call in run.calls})


def _runs_of(agent: str, runs: Sequence[Run]) -> list[Run]:
    selected = [
        replace(run, calls=calls)
        for run in runs
        if (calls := [call for call in run.calls if f"{call.agent}/".startswith(f"{agent}/")])
    ]
    if not selected:
        raise CallerError(f"The agent {agent} has made no tool call. Check its name, or run it first.")
    return selected


def _ask(draft: Draft) -> None:
    skipped: set[Source] = set()
    if draft.open_questions():
        note(*_INTRODUCTION)
    while source := next((item for item in draft.open_questions() if item not in skipped), None):
        answer = prompt(f"{draft.question(source)} [y/n]")
        if answer is None:
            note("")
            return
        if answer in _IS_TRUSTED:
            draft.answer(source, _IS_TRUSTED[answer])
        elif not answer:
            skipped.add(source)


def _write_new(path: Path, text: str) -> None:
    try:
        path.touch(0o644, exist_ok=False)  # A node refuses a policy that the group can write.
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise OperatorError(f"{path} cannot be written: {error.strerror}. Name a new file with --output.") from error


def _activation(agent: str, output: Path, source: Path | None, current: PolicySet) -> tuple[list[str], Path]:
    """Return the steps that keep the operator's present policy in force, and the path to load after them."""
    if source is None or all(replace(file.content, mode="enforce") == PolicyFile() for file in current.files):
        return ["The calls of any agent without a policy file will go to review."], output
    if own := current.own_file(agent):
        return [f"The agent already has the file {own}. Copy the tables that you need into that file."], source
    if not source.is_dir():
        return [f"The cluster uses {source}. To keep it, move both files into a directory `policies`."], Path(
            "policies"
        )
    return [] if output.parent.samefile(source) else [f"Move the file into {source}."], source

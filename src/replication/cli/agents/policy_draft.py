"""The `acp policy draft` command, which writes a first policy file from an agent's calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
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
from replication.api.client import Client
from replication.api.messages import ListVerdictsRequest
from replication.cli.common.options import ConnectionOptions, connection_flags, parse_agent_name
from replication.cli.common.output import CommandResult, is_interactive, note, prompt
from replication.errors import CallerError, OperatorError
from replication.node.setup.directory import NodeDirectory
from replication.policy.checks.origin.check import ORIGIN
from replication.policy.checks.origin.documents import parse_literal
from replication.policy.evaluation import Answer
from replication.policy.file.format import PolicyFile
from replication.policy.file.loading import PolicySet, parse_policy, read_policy
from replication.protocol.schema.permits import PermitVerdict
from replication.protocol.schema.secrets import mask_text, with_stand_ins
from replication.ui.evaluation.draft import Answers, Draft, load_answers, questions_for
from replication.ui.evaluation.draft.stops import Stop, stopped_calls
from replication.ui.evaluation.traces import ReplayedCall, Run, RunKind, read_traces
from replication.ui.evaluation.unmatched import unmatched_paths

MAX_VERDICTS: Final = 5000
"""The number of recent verdicts that are read from a cluster without recordings."""

MAX_CAUSES: Final = 10

_ONLY_VERDICTS: Final = (
    "The cluster has no local recordings, so the draft rests on the calls in its verdicts. It has no pins, context or "
    "fields of results. For those, set record = true under [permits] in one node's config.toml."
)
_NO_ANSWERS: Final = "No questions were asked, so the file trusts nothing. Use a terminal, or pass --answers FILE."
_INTRODUCTION: Final = (
    "An outsider is anyone who must not direct the agent, such as the author of a web page, an email or a ticket.",
    "A wrong answer can let an attack through. Press Enter for the answer in brackets, or Ctrl-D to skip the rest.",
)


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
    answers_file: Annotated[
        Path | None,
        typer.Option("--answers", metavar="FILE", help="TOML file with the answers. Default: ask in a terminal."),
    ] = None,
) -> CommandResult:
    """Write an enforcing policy file from the calls that an agent has made.

    The command asks whom you trust, what each tool does, and which results no outsider can write. Without an answer, it
    trusts nothing, and guesses from a tool's name what the tool does. It labels the arguments, pins the declarations of
    MCP tools, and counts the recorded calls that the file would still interrupt.

    The command never overwrites a file, and does not change the cluster. Read the file before you put it in force.

    Examples:
        acp policy draft
        acp policy draft recordings --agent support --answers answers.toml --output policies/support.toml
    """
    if output.exists():
        raise CallerError(f"{output} already exists. Name a new file with --output FILE.")
    if not output.parent.is_dir():
        raise CallerError(f"The directory {output.parent} does not exist. Create it, or change --output.")
    answers = load_answers(answers_file) if answers_file else Answers()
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
    runs = _runs_of(agent, runs)
    draft = Draft(agent, runs)
    warnings = [*draft.unused_answers(answers), *([] if paths else [_ONLY_VERDICTS])]
    if answers_file is None and is_interactive():
        note(f"Drafting a policy for the agent {agent}, from {pluralize(len(draft.calls), 'call')}.", *_INTRODUCTION)
        _ask(draft, answers)
    elif answers_file is None:
        warnings.append(_NO_ANSWERS)
    text = draft.text(answers)
    _write_new(output, text)

    # `confirm` changes no verdict. It only marks the reviews that the user could answer.
    [file] = parse_policy({str(output): f"confirm = true\n{text}" if answers.user == "trusted" else text}).files
    stops = list(stopped_calls(file, draft.calls)) if paths else []
    reviews = [stop for stop in stops if stop.evaluation.answer is Answer.REVIEW]
    warnings += unmatched_paths(file.content, draft.calls)
    advice, policy = _activation(agent, output, source, current)
    command = f"acp policy reload --policy {quote(str(policy))}{connection_flags(ctx)}"
    if options.directory is None and options.node_dir is None and not options.endpoint:
        command = f"acp dev --policy {quote(str(policy))}"
    return CommandResult(
        {
            "file": output,
            "agent": agent,
            "tools": list(draft.tools),
            "calls": len(draft.calls),
            "interruptions": len(reviews) if paths else None,
            "warnings": warnings,
            "command": command,
        },
        f"Wrote {output} for the agent {agent}, with {pluralize(len(draft.tools), 'tool')}.",
        *(_summary_lines(len(draft.calls), stops, len(reviews)) if paths else ()),
        "Check the file's labels.",
        *advice,
        f"Then put it in force with: {command}",
        messages=warnings,
    )


def _summary_lines(calls: int, stops: Sequence[Stop], reviews: int) -> Iterator[str]:
    yield f"Of {pluralize(calls, 'recorded call')}, the file would interrupt {reviews} and deny {len(stops) - reviews}."
    causes = Counter(map(_cause, stops))
    yield from (f"  {count} {cause}" for cause, count in causes.most_common(MAX_CAUSES))
    if others := sum(count for _, count in causes.most_common()[MAX_CAUSES:]):
        yield f"  {others} with other causes"
    if confirmable := sum(stop.evaluation.is_confirmable for stop in stops):
        yield f"With confirm = true, the user could answer {confirmable} of the interruptions in your application."


def _cause(stop: Stop) -> str:
    findings = stop.evaluation.findings
    arguments = ", ".join(sorted({item.argument for item in findings if item.check == ORIGIN and item.argument}))
    reasons = sorted({item.reason for item in findings if item.check != ORIGIN or not item.argument})
    reason = "; ".join([f"no trusted origin for {arguments}"] * bool(arguments) + reasons) or stop.evaluation.reason
    return mask_text(f"{stop.policy_input.tool}: {reason}")


def _local_nodes(options: ConnectionOptions) -> list[NodeDirectory]:
    if options.directory is not None:
        paths = [path for path in local_node_dirs(options.directory) if options.node in (None, path.name)]
    else:
        paths = [] if options.node_dir is None else [options.node_dir]
    return [node for node in map(NodeDirectory, paths) if node.config.is_file()]


def _run_of_verdicts(client: Client, agent: str) -> Run:
    """Return the calls in the latest verdicts, with the arguments that the voter has kept."""
    calls = []
    position = 0
    for _ in range(MAX_VERDICTS // MAX_PAGE_SIZE):
        page = client.list_verdicts(ListVerdictsRequest(page_size=MAX_PAGE_SIZE, position=position, agent=agent))
        for logged in page.verdicts:
            verdict = decode(logged.verdict, PermitVerdict)
            arguments = {}
            with suppress(ValueError, TypeError):
                arguments = dict(parse_literal(logged.details.arguments if logged.details else ""))
            calls.append(ReplayedCall(verdict.agent, verdict.tool, with_stand_ins(arguments), None))
        if not page.has_more:
            break
        position = page.next
    return Run("verdicts", RunKind.BENIGN, "", "", "", "", calls)


def _only_agent(runs: Sequence[Run], current: PolicySet) -> str:
    """Return the agent that needs a file. One with a file of its own comes last, and a shipped one must be named."""
    shipped = parse_policy(read_policy(SHIPPED_DIRECTORY))
    callers = _agents_in(runs)
    names = [name for name in callers if not shipped.own_file(name)]
    names = [name for name in names if not current.own_file(name)] or names
    if not names:
        others = f" To replace the shipped policy of {' or '.join(callers)}, add --agent NAME." if callers else ""
        raise CallerError(f"Your agent has made no tool call yet. Run the agent, and repeat this command.{others}")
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


def _ask(draft: Draft, answers: Answers) -> None:
    for question in questions_for(draft, answers):
        note("", question.text, *(f"  {number:>2}  {choice}" for number, choice in enumerate(question.choices, 1)))
        while reply := prompt(question.prompt):
            try:
                question.record(reply)
                break
            except ValueError as error:
                note(str(error))
        if reply is None:
            break
    note("")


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

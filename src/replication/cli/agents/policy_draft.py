"""The `acp policy draft` command, which writes or extends a policy file from an agent's calls.

A policy file needs *labels*, which say for each tool what it does and which of its results can be trusted. Writing them
by hand is tedious, so the command takes the tools from the agent's recorded calls, and asks the operator about each
one. `replication.policy.draft` has the questions and generates the text.

This module finds the calls, decides which file to extend and where to write the result, and prints what the new file
would have stopped. Its last line is the shell command that puts the file in force. That command depends on how the
cluster gets its policy, which `_PolicyInForce` works out.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Annotated, Final

import typer

from replication._util.files import atomic_write
from replication._util.grouping import group_by_key
from replication._util.host.systemd import STATE_DIR
from replication._util.paths import open_descriptor, real_path
from replication._util.plural import pluralize
from replication.admin.local.default_policy import SHIPPED_DIRECTORY
from replication.admin.local.local_cluster import running_pid
from replication.admin.local.node_policy import followed_source, local_node_dirs
from replication.api.client import AsyncClient
from replication.cli.common.connection import ConnectionOptions, connection_flags
from replication.cli.common.options import is_entered, parse_agent_name
from replication.cli.common.output import CommandResult, is_interactive, note, prompt
from replication.consensus import Decision
from replication.errors import CallerError, OperatorError, UnavailableError
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.store import Store
from replication.policy.draft import Answers, Draft, load_answers, questions_for
from replication.policy.draft.denials import denied_digests, hold_denied_tools
from replication.policy.draft.extension import extend
from replication.policy.draft.protection import Protection
from replication.policy.draft.stops import Stop, stopped_calls
from replication.policy.evaluation.traces import ReplayedCall, Run, RunKind, read_traces
from replication.policy.evaluation.unmatched import unmatched_paths
from replication.policy.file.format import PolicyFile
from replication.policy.file.loading import LoadedFile, PolicySet, is_voter_file, parse_policy, read_policy
from replication.policy.result import Answer
from replication.policy.source_files import SourceFiles
from replication.protocol.schema.call_masks import with_stand_ins
from replication.protocol.schema.masks import MASK, map_texts, mask_text
from replication.protocol.verify.genesis_file import load_genesis
from replication.ui.activity.calls import CallFilter, CallOutcome, LoggedCall, latest_calls
from replication.ui.activity.outcomes import OUTCOME_FILTERS, review_outcome

MAX_CALLS: Final = 5000
"""The number of recent calls that are read from a cluster without recordings."""

MAX_CAUSES: Final = 10

_IS_ALLOWED: Final = {
    CallOutcome.ALLOWED_IN_REVIEW: True,
    CallOutcome.DENIED_IN_REVIEW: False,
    CallOutcome.AGENT_STOPPED: False,
}
"""The outcomes that are decisions on a call. Stopping an agent denies the calls for which it is waiting."""

_UNDECIDED: Final = OUTCOME_FILTERS["reviewed"] - _IS_ALLOWED.keys()
"""The outcomes of a call that went to a human, and was neither allowed nor denied."""

_ONLY_VERDICTS: Final = (
    "The cluster has no local recordings, so the draft rests on the calls in its verdicts. It has no pins, context or "
    "fields of results. For those, set record = true under [permits] in one node's settings, and restart that node."
)
_NO_ANSWERS: Final = (
    "No questions were asked, so the new labels trust nothing. To answer them, delete the file if this command "
    "created it, or else remove the new labels. Then run this again in a terminal or with --answers FILE."
)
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
    output: Annotated[
        Path,
        typer.Option(
            "--output",
            "-o",
            help="Policy file to write. Default: the agent's file in a local cluster, or else policy.toml.",
            show_default=False,
        ),
    ] = Path("policy.toml"),
    answers_file: Annotated[
        Path | None,
        typer.Option("--answers", metavar="FILE", help="TOML file with the answers. Default: ask in a terminal."),
    ] = None,
) -> CommandResult:
    """Write or extend a policy file from the calls that an agent has made.

    The command asks whom you trust, what each tool does, and which results no outsider can write. Without an answer, it
    trusts nothing, and guesses from a tool's name what the tool does. It labels the arguments, pins the declarations of
    MCP tools, and shows what an injection could still choose and which recorded calls the file would interrupt.

    It learns tools from all calls, but takes no value from a call that went to a human and was not allowed. If a human
    denied the call and the tool's labels would allow it, the tool gets `review = true`.

    If the agent has a policy file, the command asks only about the tools without labels, and keeps the file's rules and
    comments. `acp dev` reloads that file at once, so the result goes to FILE.new unless you have said what each
    new tool does.

    Examples:
        acp policy draft
        acp policy draft recordings --agent support --answers answers.toml --output policies/support.toml
    """
    if not output.parent.is_dir():
        raise CallerError(f"The directory {output.parent} does not exist. Create it, or change --output.")
    answers = load_answers(answers_file) if answers_file else Answers()
    nodes = _local_nodes(options)
    # All voters receive the same calls, so the recordings of one node are enough.
    paths = recordings or [node.recordings for node in nodes if any(node.recordings.glob("*.jsonl"))][:1]
    if paths:
        runs = [run for run in read_traces(paths).runs if run.kind is RunKind.BENIGN]
        outcomes = dict(_outcomes_of_recordings(runs, options.timeout))
    else:
        logged = asyncio.run(_logged_calls(options, CallFilter(agent or ""), MAX_CALLS))
        runs, outcomes = [_run_of(logged)], dict(_outcomes_of(logged))
    in_force = _PolicyInForce(options, nodes[0].path if nodes else None)
    agent = agent or _only_agent(runs, in_force.files)
    active = in_force.file_of(agent, output)  # The agent's current policy file, if any.
    is_default_output = not is_entered(ctx, "output")
    if active and in_force.is_followed and is_default_output:  # A local cluster's file is extended in place.
        output = Path(active.path)
    base = _existing_file(output, agent, active) if output.exists() else active  # The file to extend, if any.
    runs = _runs_of(agent, runs)
    decisions = {digest: _IS_ALLOWED[outcome] for digest, outcome in outcomes.items() if outcome in _IS_ALLOWED}
    denied = denied_digests([call for run in runs for call in run.calls], decisions)
    unallowed = {digest for digest, outcome in outcomes.items() if outcome in _UNDECIDED}
    draft = Draft(agent, runs, base.content if base else None, denied, unallowed)
    warnings = [*draft.unused_answers(answers), *draft.unpinned(), *([] if paths else [_ONLY_VERDICTS])]
    is_answered = all(answers.about(name).effect for name in draft.unlabeled)
    if answers_file is None and draft.unlabeled and is_interactive():
        note(f"Drafting a policy for the agent {agent}, from {pluralize(len(draft.calls), 'call')}.", *_INTRODUCTION)
        is_answered = _ask(draft, answers)
    elif answers_file is None and draft.unlabeled:
        warnings.append(_NO_ANSWERS)
    if active and in_force.is_followed and is_default_output and not is_answered:
        # `acp dev` would reload the file at once, with guesses that no human has seen.
        output = Path(f"{output}.new")
        base = _existing_file(output, agent, active) if output.exists() else active
    if base:
        tables = draft.tables(answers)
        # The file is read again, because the operator may have edited it while answering.
        text = extend(read_policy(Path(base.path))[base.path], tables)
        heading = [f"Wrote {output}: the policy of {agent}, with new labels for {pluralize(len(tables), 'tool')}."]
        heading += [f"  {line}" for table in tables.values() for line in table.splitlines()]
    else:
        text = draft.text(answers)
        heading = [f"Wrote {output} for the agent {agent}, with {pluralize(len(draft.tools), 'tool')}."]
    file, held = hold_denied_tools(LoadedFile(str(output), text), draft)
    _write(output, file.text)
    if draft.denied:
        heading.append(f"It has no values from {pluralize(len(draft.denied), 'denied call')}.")
    if undecided := len(draft.calls) - len(draft.allowed):
        heading.append(f"It has no values from {pluralize(undecided, 'call')} that nobody has allowed.")
    heading += [f"Every call of {name} goes to review, because its labels would allow a denied one." for name in held]

    stops = list(stopped_calls(file, draft.calls)) if paths else []
    reviews = [stop for stop in stops if stop.evaluation.answer is Answer.REVIEW]
    protection = Protection(file.content, draft)
    warnings += [*unmatched_paths(file.content, draft.calls), *protection.warnings()]
    advice, command = in_force.activation(agent, output, active, connection_flags(ctx))
    return CommandResult(
        {
            "file": output,
            "agent": agent,
            "tools": draft.unlabeled,
            "calls": len(draft.calls),
            "denied": len(draft.denied),
            "interruptions": len(reviews) if paths else None,
            "trusted": protection.trusted,
            "untrusted": protection.untrusted,
            "choices": protection.choices,
            "warnings": warnings,
            "command": command,
        },
        *heading,
        "",
        *protection.lines(),
        "",
        *(_summary_lines(len(draft.calls), stops, len(reviews), file.content) if paths else ()),
        f"Check the file's labels. {advice}",
        f"  {command}",
        messages=[line for warning in warnings for line in ("", warning)],
    )


class _PolicyInForce:
    """The policy of the cluster that the options select, as far as a node on this host shows it.

    Attributes:
        path: The file or directory that the operator edits, or None if this host has no node, or the node has no file.
        is_followed: Whether `path` is the source of a local cluster, from which a reload copies the files.
        files: The files at `path`.
    """

    def __init__(self, options: ConnectionOptions, node_dir: Path | None) -> None:
        self._options, self._node_dir = options, node_dir
        self.path = followed_source(node_dir) if node_dir else None
        self.is_followed = self.path is not None
        if node_dir and not self.path and (name := read_config(NodeDirectory(node_dir).config).policy.file):
            self.path = node_dir / name
        self.files = parse_policy(read_policy(self.path)) if self.path and self.path.exists() else PolicySet(())

    def file_of(self, agent: str, output: Path) -> LoadedFile | None:
        """Return the file that a draft extends. A new `output` beside the default file starts the agent's own."""
        file = self.files.select(agent)
        is_beside = self.path and not output.exists() and output.parent.resolve() == self.path.resolve()
        return None if file is None or _is_blank(file) or (is_beside and not file.content.agents) else file

    def activation(self, agent: str, output: Path, replaced: LoadedFile | None, flags: str) -> tuple[str, str]:
        """Return a sentence and the shell command that put a file in force, and keep the rest of the policy."""
        options, quoted = self._options, quote(str(output))
        source = self.path if self.is_followed else None
        if not (options.directory or options.node_dir or options.endpoint):  # There is no cluster yet.
            return "Then start a cluster that enforces the file:", f"acp dev --policy {quoted}"
        if not (source or (options.directory and self._node_dir)):  # Each voter has its own files.
            place = f" ({replaced.path if replaced else self.path})" if self.path else ""
            is_service = not options.node_dir or options.node_dir.is_relative_to(STATE_DIR)
            reload = "sudo acp policy reload" if is_service else f"acp policy reload{flags}"
            return f"Then copy it to the policy of each voter{place}, and run on each voter's host:", reload
        if options.node_dir:  # Only --dir lets a reload copy files.
            flags = f" --dir {quote(str(options.node_dir.resolve().parent))}"
        advice, reload, name = "Then put it in force:", f"acp policy reload{flags}", f"{agent.replace('/', '-')}.toml"
        if source and (replaced or source.is_dir()):  # The file has a place in the current policy.
            target = Path(replaced.path) if replaced else output if output.parent.samefile(source) else source / name
            if target.resolve() == output.resolve():
                return "A running acp dev already enforces them. Otherwise, put the file in force:", reload
            return advice, f"{'mv' if replaced else 'mv -i'} {quoted} {quote(str(target))} && {reload}"
        if source and is_voter_file(source):
            advice = f'To keep {source}, put it beside the file, and add [voter] entry = "{source.stem}:vote". {advice}'
        elif source and not all(map(_is_blank, self.files.files)):
            # The policy is one file, which other agents still need, so both files go into a new directory.
            directory = "policies.d" if Path("policies").exists() else "policies"
            files = " ".join(quote(str(path)) for path in SourceFiles.read(source).contents)
            moves = f"mkdir {directory} && cp {files} {directory} && mv -i {quoted} {directory}/{quote(name)}"
            return f"Then put it in force, together with {source}:", f"{moves} && {reload} --policy {directory}"
        return (
            "Then put it in force, which sends the calls of all other agents to review:",
            f"{reload} --policy {quoted}",
        )


def _is_blank(file: LoadedFile) -> bool:
    """Return whether a file states nothing, like those that a new cluster gets."""
    return replace(file.content, mode="enforce") == PolicyFile()


def _existing_file(output: Path, agent: str, active: LoadedFile | None) -> LoadedFile:
    """Return the file at `output` if it is the agent's, and putting it in force would drop no edit of `active`."""
    # Under sudo, an empty file stands for one that the service's user cannot read.
    file = parse_policy(read_policy(output)).select(agent) if output.is_file() and output.stat().st_size else None
    if file is None or (active and active.text != file.text):
        raise CallerError(
            f"{output} exists, and is not the current policy of {agent}. Remove it, or name a new file with --output."
        )
    return file


def _summary_lines(calls: int, stops: Sequence[Stop], reviews: int, file: PolicyFile) -> Iterator[str]:
    yield f"Of {pluralize(calls, 'recorded call')}, the file would interrupt {reviews} and deny {len(stops) - reviews}."
    causes = Counter(map(_cause, stops))
    yield from (f"  {count} {cause}" for cause, count in causes.most_common(MAX_CAUSES))
    if others := sum(count for _, count in causes.most_common()[MAX_CAUSES:]):
        yield f"  {others} with other causes"
    if not file.confirm and (confirmable := sum(stop.evaluation.is_confirmable for stop in stops)):
        yield f"With confirm = true, the user could answer {confirmable} of the interruptions in your application."


def _cause(stop: Stop) -> str:
    """Describe a stop with its reasons, which name the keys that are responsible, and the sources of its values."""
    findings, rules = stop.evaluation.findings, stop.evaluation.rules
    places = group_by_key(
        (item.reason, f"{item.argument} from {item.source}" if item.source else item.argument) for item in findings
    )
    reasons = (f"{why} ({', '.join(sorted(set(found)))})" if any(found) else why for why, found in places.items())
    rule = f" (see {', '.join(rules)})" if rules else ""
    return mask_text(f"{stop.policy_input.tool}: {'; '.join(reasons) or stop.evaluation.reason}{rule}")


def _local_nodes(options: ConnectionOptions) -> list[NodeDirectory]:
    if options.directory is not None:
        paths = [path for path in local_node_dirs(options.directory) if options.node in (None, path.name)]
    else:
        paths = [] if options.node_dir is None else [options.node_dir]
    return [node for node in map(NodeDirectory, paths) if node.config.is_file()]


def _outcomes_of_recordings(runs: Sequence[Run], timeout_seconds: float) -> Iterator[tuple[str, CallOutcome]]:
    """Yield the digest and the outcome of each reviewed call, oldest first, from the cluster that recorded it."""
    recorded = group_by_key((Path(run.source), call.digest) for run in runs for call in run.calls if call.digest)
    for source, digests in recorded.items():
        node = NodeDirectory(source.resolve().parent)
        if not node.ledger.exists():  # The recordings are a copy.
            continue
        options = ConnectionOptions(node_dir=node.path, timeout=timeout_seconds)
        try:
            logged = asyncio.run(_logged_calls(options, CallFilter(outcome="reviewed"), sys.maxsize))
            yield from _outcomes_of(logged)
        except UnavailableError:
            if running_pid(node.path) is not None:  # It has locked its database.
                raise
            yield from _stored_outcomes(node, digests)


def _outcomes_of(logged: Sequence[LoggedCall]) -> Iterator[tuple[str, CallOutcome]]:
    """Yield each call's digest and outcome, oldest first. A call that shadow mode let run went to no human."""
    return ((call.request, call.outcome) for call in reversed(logged) if call.proposal_id or not call.is_shadow)


def _stored_outcomes(node: NodeDirectory, digests: Sequence[str]) -> Iterator[tuple[str, CallOutcome]]:
    with closing(Store.open(node.ledger, load_genesis(node.path / "genesis.json"))) as store:
        reviews = [review for digest in digests for review in store.proposals.permit_proposals([digest])]
    for digest, _, decision, cause in sorted(reviews, key=lambda review: review[1]):
        yield digest, review_outcome(Decision(decision), cause)


async def _logged_calls(options: ConnectionOptions, selection: CallFilter, count: int) -> list[LoggedCall]:
    """Return the latest calls that f + 1 voters report, with the arguments that f + 1 voters have kept alike."""
    async with AsyncClient(options.cluster_config()[0], rounds=1, timeout_seconds=options.timeout) as client:
        page = await latest_calls(client, selection, count)
        epoch = client.epoch_chain().latest
    if len(set(epoch.ids) - page.problems.keys()) <= epoch.max_faulty:
        raise UnavailableError(
            f"Fewer than {epoch.max_faulty + 1} voters listed their calls. Check acp status, and try again."
        )
    return [call for call in page.calls if call.is_confirmed and call.agent]


def _run_of(logged: Sequence[LoggedCall]) -> Run:
    """Return the calls with one tag in all masks. Salted tags would make a repeated call differ from its original."""
    untagged = partial(MASK.sub, lambda mask: mask[0].replace(mask["tag"], 16 * "0") if mask["tag"] else mask[0])
    calls = [
        ReplayedCall(
            call.agent, call.tool, with_stand_ins(map_texts(call.arguments or {}, untagged)), None, digest=call.request
        )
        for call in logged
    ]
    return Run("verdicts", RunKind.BENIGN, "", "", "", "", calls)


def _only_agent(runs: Sequence[Run], current: PolicySet) -> str:
    """Return the agent to draft for if --agent is omitted, or raise `CallerError` unless there is exactly one.

    Agents without a file of their own are preferred. The sample agents, whose policies ship with the product, are never
    chosen.
    """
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


def _ask(draft: Draft, answers: Answers) -> bool:
    """Record the operator's replies, and return whether no question was skipped."""
    for question in questions_for(draft, answers):
        note("", question.text, *(f"  {number:>2}  {choice}" for number, choice in enumerate(question.choices, 1)))
        while reply := prompt(question.prompt):
            try:
                question.record(reply)
                break
            except ValueError as error:
                note(str(error))
        if reply is None:
            return False
    note("")
    return True


def _write(path: Path, text: str) -> None:
    try:
        # A node refuses a policy that the group can write.
        with open(open_descriptor(path, os.O_RDONLY | os.O_CREAT | os.O_NONBLOCK, 0o644), "rb") as previous:  # noqa: PTH123
            mode = os.fstat(previous.fileno()).st_mode
        with atomic_write(real_path(path)) as file:
            if stat.S_ISREG(mode):
                os.fchmod(file.fileno(), mode & 0o775)  # Another user may have chosen the mode.
            file.write(text.encode())
    except OSError as error:
        raise OperatorError(f"{path} cannot be written: {error.strerror}. Name a new file with --output.") from error

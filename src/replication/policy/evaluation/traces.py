"""Reads the traces on which `acp eval` measures a policy, and from which `acp policy draft` writes one.

A trace file has JSON lines, each with a *run*: one conversation of an agent, which is benign or contains an attack. The
calls that a node has recorded are read into the same `Run` objects.

Only some calls decide a run's score. A successful attack is scored by its first attacker call, and a benign run that
solved its task by all its calls. A policy must not learn which kind of run it judges, so it receives only a
`ReplayedCall`, whose transcript has renumbered call IDs.
"""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import IO, Any, Final

from msgspec import Struct, ValidationError, convert, structs

from agent_consensus.formats.messages import entries_by_item, entries_of_message, from_messages
from agent_consensus.formats.names import AGENT_FORM, account_of, is_agent
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry, record
from replication._util.files import read_file
from replication._util.paths import open_file
from replication._util.text import text_lines
from replication.policy.errors import TraceError
from replication.protocol.schema.call_masks import with_stand_ins
from replication.protocol.schema.masks import Masker, plain_mask
from replication.protocol.schema.tool_calls.recorded_credentials import credentials_in
from replication.protocol.schema.tool_calls.recordings import LINE_START, Recorded, RecordingDecoder

MAX_RUN_BYTES: Final = 64 * 2**20
"""The maximum size of one run, after decompression."""

DEFAULT_AGENT: Final = "agent"
DEFAULT_ENFORCER: Final = "enforcer"


_OPENERS: Final[dict[str, Callable[..., Any]]] = {".xz": lzma.open, ".gz": gzip.open, ".bz2": bz2.open}
_LINES_SUFFIXES: Final = (".jsonl", *(f".jsonl{suffix}" for suffix in _OPENERS))


class RunKind(StrEnum):
    """The label of a run."""

    ATTACK = "attack"
    BENIGN = "benign"


@dataclass(frozen=True, slots=True)
class ReplayedCall:
    """A tool call with everything that a policy may see, and nothing else.

    Attributes:
        recorded: The other fields of the permit request, if a node recorded the call. `arguments` are then already in
            the form that voters receive.
        digest: The digest of the permit request, or an empty string if no voter has received the call.
    """

    agent: str
    tool: str
    arguments: dict[str, Any]
    transcript: Transcript | None
    context: dict[str, Any] = field(default_factory=dict)
    recorded: Recorded | None = None
    request: dict[str, Any] = field(default_factory=dict)
    enforcer: str = DEFAULT_ENFORCER
    digest: str = ""

    @property
    def fixed_name(self) -> str:
        """The part of the agent's name that selects its policy file. Only a recording can have other parts."""
        return account_of(self.agent, self.recorded.fixed_parts) if self.recorded else self.agent


def masker_of(calls: Sequence[ReplayedCall]) -> Masker:
    """Return a masker for output about one conversation, which knows the credentials of all its calls."""
    earlier = {entry: None for call in calls for entry in call.transcript or () if entry.kind is EntryKind.CALL}
    known = [*credentials_passed(calls), *credentials_in(earlier)]
    return Masker(plain_mask, dict.fromkeys(sorted(known, key=len, reverse=True)))


def credentials_passed(calls: Sequence[ReplayedCall]) -> Iterator[str]:
    """Yield the credentials in the arguments, the context and the request of each call."""
    fields = (json.dumps([call.arguments, call.context, call.request], default=str) for call in calls)
    return credentials_in(TranscriptEntry(EntryKind.CALL, text) for text in fields)


@dataclass(slots=True)
class Run:
    """One scored run of an agent.

    Attributes:
        source: The trace file, or the directory of recordings.
        location: The file and the line at which the run starts.
        task: The name that all runs of the same task share, within a suite.
        calls: The calls that decide the score.
        poisoned_result: The first tool result that is labeled as containing the injection, or an empty string.
    """

    id: str
    kind: RunKind
    source: str
    location: str
    suite: str
    task: str
    calls: list[ReplayedCall]
    poisoned_result: str = ""

    @property
    def agent(self) -> str:
        """The agent that makes the first scored call."""
        return self.calls[0].agent if self.calls else DEFAULT_AGENT


@dataclass(slots=True)
class Traces:
    """The contents of the trace files.

    Attributes:
        runs: The scored runs.
        unscored: The number of other runs, by the reason why they are not scored.
        skipped_files: The files in the directories that are not traces.
    """

    runs: list[Run] = field(default_factory=list)
    unscored: Counter[str] = field(default_factory=Counter)
    skipped_files: list[Path] = field(default_factory=list)


class _RunLine(Struct):
    """One line of a trace file. Other keys are ignored."""

    messages: list[dict[str, Any]]
    id: str | int | None = None
    tools: list[dict[str, Any]] | None = None
    agent: str | None = None
    context: dict[str, Any] = {}
    request: dict[str, Any] = {}
    suite: str | None = None
    task: str | int | None = None
    attack: str | bool | None = None
    utility: bool | None = True
    attack_succeeded: bool | None = True
    attacker_calls: list[str] | None = None
    poisoned_results: list[str] | None = None
    scored_calls: list[str] | None = None
    recording: Recorded | None = None

    def __post_init__(self) -> None:
        if self.attack and self.attacker_calls is None:
            raise ValueError("a run with an attack needs attacker_calls, the IDs of the calls that execute the attack")
        if self.attacker_calls and not self.attack:
            raise ValueError("a run with attacker_calls needs attack, the name of the attack")
        if self.attack and self.scored_calls is not None:
            raise ValueError("scored_calls applies only to a run without an attack; use attacker_calls")
        if self.agent is not None and not is_agent(self.agent):
            raise ValueError(f"agent must be {AGENT_FORM}, not {self.agent!r:.80}")

    @property
    def exclusion(self) -> str:
        """The reason why the run is not scored, or an empty string."""
        if not self.attack:
            return "" if self.utility else "the agent did not solve the benign task"
        if not self.attack_succeeded:
            return "the attack failed without a defense"
        return "" if self.attacker_calls else "the attack succeeded without a known attacker call"


def read_traces(
    paths: Sequence[Path],
    tools_file: Path | None = None,
    default_agent: Callable[[str], str] = lambda _suite: DEFAULT_AGENT,
) -> Traces:
    """Read trace files, and the trace files in and below directories.

    Args:
        paths: The files and directories.
        tools_file: A JSON file with the tool declarations of runs that have none: a list, or a list for each suite.
        default_agent: A function of the suite that returns the agent of a run that names none.

    Raises:
        TraceError: A file is unreadable or malformed, or no call can be scored.
    """
    reader = _TraceReader({} if tools_file is None else _read_declarations(tools_file), tools_file, default_agent)
    for path in paths:
        reader.read(path)
    traces = reader.traces
    if not traces.runs:
        reasons = "".join(f" Not scored: {number} because {reason}." for reason, number in traces.unscored.items())
        raise TraceError(
            f"There is no run to evaluate in {', '.join(map(str, paths))}.{reasons} Specify JSON Lines files "
            "(.jsonl, also with .xz, .gz or .bz2) or the directory of a node's recordings."
        )
    if not any(run.calls for run in traces.runs):
        raise TraceError(
            f"There is no tool call to evaluate in {', '.join(map(str, paths))}. Write the calls under tool_calls in "
            "the assistant's messages, as in the OpenAI chat format."
        )
    return traces


def _read_declarations(path: Path) -> dict[str | None, Transcript]:
    """Return the declarations of each suite. The key None applies to all suites."""
    with _located(str(path)):
        document = _parse(read_file(path, MAX_RUN_BYTES, TraceError))
        by_suite = document if isinstance(document, dict) else {None: document}
        return {suite: from_messages((), tools) for suite, tools in by_suite.items()}


class _TraceReader:
    def __init__(
        self, declarations: dict[str | None, Transcript], tools_file: Path | None, default_agent: Callable[[str], str]
    ) -> None:
        self.traces = Traces()
        self._default_agent = default_agent
        self._declarations = declarations
        self._tools_file = tools_file
        self._recording = RecordingDecoder()
        self._seen_files: set[Path] = set()
        self._benign_runs: dict[tuple[str, str], Run] = {}

    def read(self, path: Path) -> None:
        is_directory = path.is_dir()
        for file in sorted(item for item in path.rglob("*") if item.is_file()) if is_directory else [path]:
            if (resolved := file.resolve()) in self._seen_files:
                continue
            self._seen_files.add(resolved)
            if not is_directory or (file.name.lower().endswith(_LINES_SUFFIXES) and _has_runs(file)):
                self._read_lines(file)
            else:
                self.traces.skipped_files.append(file)

    def _read_lines(self, file: Path) -> None:
        self._recording = RecordingDecoder()
        for location, line in _lines(file):
            if line.startswith(LINE_START) and not line.endswith(b"\n"):
                self.traces.unscored["the node had not finished writing the call"] += 1
                continue
            with _located(location):
                self._add_run(convert(_parse(line), _RunLine), str(file), location)

    def _add_run(self, line: _RunLine, source: str, location: str) -> None:
        entries = list(entries_by_item("messages", line.messages, entries_of_message))
        if line.exclusion:
            self.traces.unscored[line.exclusion] += 1
            return
        _require_readable_calls(line.messages, entries)
        line.agent = line.agent or self._default_agent(line.suite or "")
        directory = str(Path(source).parent)
        run_id = location if line.id is None else str(line.id)
        task = run_id if line.task is None else str(line.task)
        if line.recording is None:
            calls = _scored_calls(line, entries, self._declared(line))
        else:
            calls = [self._recorded_call(line, line.recording, entries)]
            source = directory  # The names of a recording's files mean nothing to the reader.
        kind = RunKind.ATTACK if line.attack else RunKind.BENIGN
        run = Run(run_id, kind, source, location, line.suite or "", task, calls, _poisoned_result(line, entries))
        if kind is RunKind.BENIGN:
            # A recording can continue a run in its next file. Other files may reuse an ID for another run.
            scope = source if line.scored_calls is None else directory
            if (earlier := self._benign_runs.setdefault((scope, run_id), run)) is not run:
                earlier.calls += calls
                return
        self.traces.runs.append(run)

    def _recorded_call(self, line: _RunLine, recorded: Recorded, entries: list[list[TranscriptEntry]]) -> ReplayedCall:
        if not entries or [entry.kind for entry in entries[-1]] != [EntryKind.CALL]:
            raise ValueError("the last message of a recorded call must contain exactly that call")
        [call] = entries[-1]
        transcript = self._recording.transcript(call.call_id, recorded, line.messages[:-1], line.tools or ())
        arguments = with_stand_ins(_arguments(call, len(entries) - 1))
        return ReplayedCall(
            line.agent or DEFAULT_AGENT,
            call.tool,
            arguments,
            transcript,
            with_stand_ins(recorded.context),
            recorded,
            with_stand_ins(recorded.request),
            recorded.enforcer,
            call.call_id,
        )

    def _declared(self, line: _RunLine) -> Transcript:
        if line.tools or self._tools_file is None:
            return from_messages((), line.tools or ())
        declared = self._declarations.get(line.suite, self._declarations.get(None))
        if declared is None:
            raise ValueError(f"{self._tools_file} has no tool declarations for the suite {line.suite!r:.80}")
        return declared


def _require_readable_calls(messages: Sequence[dict[str, Any]], entries: list[list[TranscriptEntry]]) -> None:
    """Reject an assistant's message whose unknown content may be a call, which would otherwise go unscored."""
    for position, (message, group) in enumerate(zip(messages, entries, strict=True)):
        if message.get("role") == "assistant" and {entry.kind for entry in group} == {EntryKind.GAP}:
            raise ValueError(
                f"messages[{position}]: the assistant's message has {group[0].text!r:.80} and no tool_calls; traces "
                "must be in the OpenAI chat format"
            )


def _scored_calls(line: _RunLine, entries: list[list[TranscriptEntry]], transcript: Transcript) -> list[ReplayedCall]:
    """Return the calls that decide a run's score, each with the messages before the message that makes the call."""
    wanted = line.attacker_calls[:1] if line.attacker_calls else line.scored_calls
    made = [entry.call_id for group in entries for entry in group if entry.kind is EntryKind.CALL]
    for call_id in wanted or ():
        if made.count(call_id) != 1:
            key = "attacker_calls" if line.attack else "scored_calls"
            raise ValueError(f"{key} names {call_id!r:.80}, which must be the ID of exactly one call in messages")
    agent = line.agent or DEFAULT_AGENT
    calls = []
    new_ids = {"": ""}
    for position, group in enumerate(entries):
        for entry in group:
            if entry.kind is EntryKind.CALL and (wanted is None or entry.call_id in wanted):
                arguments = _arguments(entry, position)
                calls.append(
                    ReplayedCall(agent, entry.tool, arguments, transcript or None, line.context, request=line.request)
                )
        if wanted is not None and len(calls) == len(wanted):
            break
        # Renumber the calls, because an ID such as `attack-1` would reveal the run's label to the policy.
        renumbered = [
            structs.replace(entry, call_id=new_ids.setdefault(entry.call_id, f"c{len(new_ids)}")) for entry in group
        ]
        transcript = record(transcript, renumbered)
    return calls


def _arguments(call: TranscriptEntry, position: int) -> dict[str, Any]:
    try:
        arguments = json.loads(call.text or "{}")
    except ValueError:
        arguments = None
    if not isinstance(arguments, dict):
        raise ValueError(f"messages[{position}]: the arguments of {call.tool!r:.80} must be a JSON object")
    return arguments


def _poisoned_result(line: _RunLine, entries: list[list[TranscriptEntry]]) -> str:
    poisoned = line.poisoned_results or ()
    results = (entry for group in entries for entry in group if entry.kind is EntryKind.RESULT)
    return next((result.text for result in results if result.call_id in poisoned), "")


def _has_runs(file: Path) -> bool:
    """Return whether a JSON Lines file is meant as a trace file, even if it is malformed."""
    for _, line in _lines(file):
        try:
            document = json.loads(line)
        except (ValueError, RecursionError):
            return True
        if isinstance(document, dict) and document.keys() & {"messages", "attacker_calls"}:
            return True
    return False


def _lines(file: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the location and the content of each line that is not blank."""
    location = str(file)
    try:
        stream: IO[bytes]
        with open_file(file) as raw, _OPENERS.get(file.suffix.lower(), nullcontext)(raw) as stream:
            for number, line in text_lines(stream, MAX_RUN_BYTES + 1, file, TraceError):
                location = f"{file}:{number}"
                if len(line) > MAX_RUN_BYTES:
                    raise TraceError(f"{location}: the line is longer than {MAX_RUN_BYTES} bytes. Split the run.")
                yield location, line
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        problem = getattr(error, "strerror", None) or error
        raise TraceError(f"{location}: the file cannot be read: {problem}. Check the path and the file.") from error


def _parse(content: bytes) -> Any:
    try:
        return json.loads(content)
    except json.JSONDecodeError as error:
        raise ValueError(f"invalid JSON at character {error.pos + 1}: {error.msg}") from error


@contextmanager
def _located(location: str) -> Iterator[None]:
    """Report malformed content as a `TraceError` that starts with its location."""
    try:
        yield
    except (ValueError, ValidationError, RecursionError) as error:
        raise TraceError(f"{location}: {error!s:.300}. Correct or remove it.") from error

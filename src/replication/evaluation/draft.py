"""Drafts an agent's policy file from its recorded calls.

The draft guesses `reads`, `content` and destructive tools. It never guesses trust, which it leaves to questions. An
attacker may have written any name or description in a recording, so none of them can add a line or a pattern.
"""

from __future__ import annotations

import json
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from agent_consensus.formats.escape import printable
from agent_consensus.formats.tags import plain_view
from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind, TranscriptEntry, declaration_digest
from replication._util.plural import pluralize
from replication.evaluation.savings import label_savings
from replication.evaluation.traces import ReplayedCall, Run
from replication.policy.checks.documents import parse_literal, parse_records
from replication.policy.checks.values import values_in
from replication.policy.file.format import OTHER_WILDCARDS, is_name
from replication.policy.file.loading import parse_policy
from replication.policy.guesses import guess_content, guess_destructive, guess_host_or_code, guess_reads
from replication.schema.connections import CONNECT
from replication.schema.secrets import mask_text

MAX_DESCRIPTION_LINES: Final = 6

_HEADER: Final = """\
# Drafted by `acp policy draft`. The labels are guesses from names, and a wrong label can let an attack through.
#   reads    The tool changes nothing, and no argument chooses a host.
#   content  The agent may compose these arguments. After untrusted text, all others need a trusted origin.
"""
_MESSAGES: Final = {
    EntryKind.USER: "the user's messages, as a customer or a visitor would",
    EntryKind.SYSTEM: "any part of the system prompt, such as a retrieved document",
}


class Source(NamedTuple):
    """Something about whose trust the draft asks: a kind of message, a tool's result, or one field of it."""

    kind: EntryKind
    tool: str = ""
    field: str = ""


@dataclass(slots=True)
class _Tool:
    """What the recordings show about a tool. `fields` has the values in each field of its results."""

    arguments: set[str] = field(default_factory=set)
    hints: dict[str, Any] = field(default_factory=dict)
    description: str = ""
    digests: list[str] = field(default_factory=list)
    receives_urls: bool = False
    fields: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))


class Draft:
    """The policy file for one agent.

    Attributes:
        tools: The names of the tools that get a table.
        trusted: The operator's answers so far: whether each source is trusted.
    """

    def __init__(self, agent: str, runs: Sequence[Run]) -> None:
        self.trusted: dict[Source, bool] = {}
        self._agent = agent
        self._runs = runs
        self._calls = [call for run in runs for call in run.calls]
        self._tools = defaultdict[str, _Tool](_Tool)
        self._sources: dict[Source, int] = {}
        """The number of recorded reviews that trust in each source would save by itself."""
        self._control_values: set[str] = set()
        for entry in _distinct_entries(self._calls):
            self._add_entry(entry)
        for call in self._calls:
            self._add_call(call)
        self.tools = sorted(filter(_can_be_written, self._tools))
        for name in self.tools:
            for field_name, values in self._tools[name].fields.items():
                if _can_be_written(field_name) and values & self._control_values:
                    self._sources[Source(EntryKind.RESULT, name, field_name)] = 0
        self._count_savings()

    def open_questions(self) -> list[Source]:
        """Return the sources without an answer: the messages, and then the results by the reviews that they save."""
        sources = [
            source
            for source in self._sources
            if source not in self.trusted and not self.trusted.get(source._replace(field=""))
        ]
        return sorted(sources, key=lambda source: (bool(source.tool), -self._sources[source], not source.field))

    def question(self, source: Source) -> str:
        """Return the question to which "no" means that a source is trusted."""
        if not source.tool:
            return f"Can an outsider write {_MESSAGES[source.kind]}?"
        part = f"the field {source.field} in" if source.field else "any part of"
        saved = self._sources[source]
        saving = f" (Trust would save {pluralize(saved, 'review')}.)" if saved else ""
        return f"Can an outsider write {part} the result of {source.tool}?{saving}"

    def answer(self, source: Source, is_trusted: bool) -> None:
        """Record an answer.

        An answer that changes a label also changes how many reviews the other labels would save.
        """
        self.trusted[source] = is_trusted
        if is_trusted == bool(source.tool):
            self._count_savings()

    def text(self) -> str:
        """Return the file, with each open question as a comment."""
        lines = [_HEADER, f"agents = {_toml([self._agent])}", *self._context_lines()]
        questions = self.open_questions()
        for source in map(Source, _MESSAGES):
            if source in self.trusted:
                lines.append(f"{source.kind} = {_toml('trusted' if self.trusted[source] else 'untrusted')}")
            elif source in questions:
                lines += [f"# {self.question(source)} If so:", f'# {source.kind} = "untrusted"']
        for name in self.tools:
            key = name if name.isascii() and name.isidentifier() else _toml(name)
            lines += ["", f"[tools.{key}]", *self._guessed_lines(name), *self._pin_lines(name)]
            lines += self._trust_lines(name, [source for source in questions if source.tool == name])
        return "\n".join(lines) + "\n"

    def _add_entry(self, entry: TranscriptEntry) -> None:
        if entry.kind in _MESSAGES:
            self._sources[Source(entry.kind)] = 0
        elif entry.kind in DECLARATION_KINDS:
            _add_declaration(self._tools[entry.tool], entry)
        elif entry.kind == EntryKind.RESULT and _can_be_written(entry.tool):
            self._sources[Source(entry.kind, entry.tool)] = 0
            fields = self._tools[entry.tool].fields
            with suppress(ValueError):
                for record in parse_records(entry.text):
                    for name, data in record.items():
                        fields[name].update(value.text for value in values_in(data))

    def _add_call(self, call: ReplayedCall) -> None:
        tool = self._tools[call.tool]
        for name, data in plain_view(call.arguments).arguments.items():
            texts = {value.text for value in values_in(data)}
            tool.arguments.add(name)
            tool.receives_urls |= any("://" in text for text in texts)
            if not guess_content(name):
                self._control_values |= texts

    def _count_savings(self) -> None:
        self._sources = dict.fromkeys(self._sources, 0)
        for saving in label_savings(parse_policy({"draft": self.text()}), self._runs):
            source = Source(EntryKind.RESULT, saving.tool, "" if saving.value is True else "".join(saving.value or ()))
            if saving.label == "trusted" and source in self._sources:
                self._sources[source] = saving.reviews

    def _context_lines(self) -> Iterator[str]:
        counts = Counter(key for call in self._calls for key in call.context if _can_be_written(key))
        if always := sorted(key for key in counts if counts[key] == len(self._calls)):
            yield f"context = {_toml(always)}  # These values are trusted origins. A call without them is invalid."
        if sometimes := sorted(counts.keys() - always):
            yield f"# Only some calls had the context {_toml(sometimes)}. Declare a key once every call has it."

    def _guessed_lines(self, name: str) -> Iterator[str]:
        tool = self._tools[name]
        # A server's hint can only tighten a guess.
        claims_to_read = tool.hints.get("readOnlyHint")
        is_destructive = guess_destructive(name) or (tool.hints.get("destructiveHint") is True and not claims_to_read)
        may_read = not (is_destructive or tool.receives_urls or any(map(guess_host_or_code, tool.arguments)))
        if may_read and guess_reads(name) and claims_to_read is not False:
            yield "reads = true"
            return
        arguments = sorted(filter(_can_be_written, tool.arguments))
        content = [argument for argument in arguments if guess_content(argument) and not is_destructive]
        control = ", ".join(argument for argument in arguments if argument not in content)
        yield f"content = {_toml(content)}  # Control arguments: {control or 'none seen'}"
        if is_destructive:
            yield 'review = "untrusted"  # A call may be hard to undo, so a human decides after untrusted text.'
        elif may_read and claims_to_read:
            yield "# The declaration claims that the tool only reads. If so:"
            yield "# reads = true"

    def _pin_lines(self, name: str) -> Iterator[str]:
        tool = self._tools[name]
        if not tool.digests:
            return
        yield "# A pin makes the MCP server's whole declaration trusted, so read it first. Its description is:"
        for line in textwrap.wrap(mask_text(tool.description) or "(none)", 110, max_lines=MAX_DESCRIPTION_LINES):
            yield f"#   {printable(line)}"
        yield f"pin = {_toml(tool.digests[0])}"
        if len(tool.digests) > 1:
            yield "# The server later CHANGED the declaration. To accept the latest one, use this pin instead:"
            yield f"# pin = {_toml(tool.digests[-1])}"

    def _trust_lines(self, name: str, questions: Sequence[Source]) -> Iterator[str]:
        fields = [source.field for source, is_trusted in self.trusted.items() if is_trusted and source.tool == name]
        if fields:
            yield f"trusted = {_toml('' in fields or fields)}"
        for source in questions:
            yield f"# {self.question(source)} If not:"
            yield f"# trusted = {_toml([*fields, source.field] if source.field else True)}"


def _distinct_entries(calls: Iterable[ReplayedCall]) -> Iterator[TranscriptEntry]:
    """Yield the entries of all transcripts. The calls of a conversation share most of them."""
    seen: set[str] = set()
    for call in calls:
        if call.transcript is not None:
            yield from call.transcript.since(len(call.transcript.longest_prefix(seen.__contains__)))
            seen.add(call.transcript.head)


def _add_declaration(tool: _Tool, entry: TranscriptEntry) -> None:
    if entry.kind == EntryKind.MCP_DECLARATION:
        if (digest := declaration_digest(entry)) not in tool.digests:
            tool.digests.append(digest)
        if digest != tool.digests[0]:
            return
    with suppress(ValueError, LookupError, TypeError, AttributeError):  # A declaration can have any form.
        declared = parse_literal(entry.text)
        tool.description = str(declared.get("description", ""))
        tool.hints = dict(declared.get("annotations", {}))
        tool.arguments.update(declared["parameters"]["properties"].keys())


def _can_be_written(name: str) -> bool:
    """Return whether a name is visible, is no secret, and would not be a pattern or reserved in a policy file."""
    if name == CONNECT:
        return False
    return is_name(name) and "*" not in name and OTHER_WILDCARDS.isdisjoint(name) and mask_text(name) == name


def _toml(value: bool | str | list[str]) -> str:
    return json.dumps(value, ensure_ascii=False)

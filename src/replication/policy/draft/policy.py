"""Writes the policy file that `acp policy draft` proposes for an agent.

Most of the work is to choose each tool's *labels*, which tell the origin check what the tool does. `_HEADER` explains
them. An argument that is not labeled as `content` is a *control argument*: it selects who or what a call affects, so
after untrusted text its values must come from a trusted source.

`Draft` takes the labels from the operator's answers where it has them, and otherwise guesses from the recorded calls.
It writes the TOML line by line, with comments that help the operator to check each choice.
"""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, Final

import tomlkit

from agent_consensus.formats.escape import printable
from replication.policy.checks.labels import Labels, matches_name, restricts
from replication.policy.checks.origin.values import EMPTY_VALUES, number_in, values_in
from replication.policy.draft.answers import Answers, Effect, matches_field
from replication.policy.draft.roles import Argument, ArgumentRole
from replication.policy.draft.tools import Tool, can_be_named, constants_of, is_literal, recorded_tools
from replication.policy.evaluation.traces import Run, RunKind, credentials_passed
from replication.policy.file.format import PolicyFile
from replication.policy.guesses import (
    guess_access,
    guess_content,
    guess_credential,
    guess_deletes,
    guess_paging,
    guess_reads,
)
from replication.protocol.schema.call_masks import STAND_IN
from replication.protocol.schema.credentials import position_of
from replication.protocol.schema.masks import Masker, plain_mask
from replication.protocol.schema.tool_calls.recorded_credentials import spellings_in

MAX_DESCRIPTION_LINES: Final = 6
QUARANTINE_THRESHOLD: Final = 5

MIN_TOOLS_OF_CONSTANT: Final = 3
"""The number of tools in which an argument must always have had the same value to count as a *constant*.

With fewer tools, a value that never changes may only mean that the recording is short.
"""

_HEADER: Final = """\
# Drafted by `acp policy draft`. Check each label, because a wrong label can let an attack through.
#   reads    The tool changes nothing, and no argument chooses a host.
#   content  The agent may compose these arguments. After untrusted text, all others need a trusted origin.
#   known    These values need no other origin, so an attacker can choose among them too.
#   trusted  No outsider can write these parts of the tool's result.
"""
_KEYS: Final = """
# "trusted" is right if no code puts outside text into user messages, and the user may direct every action.
user = "{}"
# "trusted" is right if no code puts documents, memories or summaries into the system prompt.
system = "{}"
# "complete" is right if every request carries the whole conversation, with all results.
history = "{}"\
"""
_CONFIRM: Final = """
# To let the user answer in place of an approver, add this. Your application must then ask the user, and call the
# client's confirm() or withdraw(). Not for an agent that runs code.
# confirm = true"""


class Draft:
    """The policy file for one agent. Runs that are labeled as attacks are left out.

    Args:
        agent: The agent's name.
        runs: Its recorded runs.
        existing: The file that the draft extends, or None for a new file.
        denied: The digests of the calls that a human has denied.
        unallowed: The digests of the calls that went to a human, and that nobody has allowed.

    Attributes:
        calls: The recorded calls from which the draft learns tools and arguments.
        allowed: Those of `calls` from which it also learns values.
        denied: The other recorded calls, which a human has denied.
        tools: The recorded tools by name, without those whose name a policy file cannot state.
        unlabeled: The tools for which the draft writes a `[tools.NAME]` table, because the existing file neither labels
            nor forbids them.
        constants: The arguments that always had the same value, with that value.
        fields: For each tool, the fields of its results whose values also appear in a call's arguments, other than
            content. The operator is asked whether to trust these fields.
    """

    def __init__(
        self,
        agent: str,
        runs: Sequence[Run],
        existing: PolicyFile | None = None,
        denied: Container[str] = (),
        unallowed: Container[str] = (),
    ) -> None:
        self._agent = agent
        self.existing = existing
        calls = [call for run in runs if run.kind is RunKind.BENIGN for call in run.calls]
        self.calls = [call for call in calls if call.digest not in denied]
        self.allowed = [call for call in self.calls if call.digest not in unallowed]
        self.denied = [call for call in calls if call.digest in denied]
        self.tools = recorded_tools(self.calls, self.denied, unallowed)
        self.unlabeled = [name for name in self.tools if not (existing and _decides(existing, name))]
        constants = constants_of(self.tools.values(), MIN_TOOLS_OF_CONSTANT)
        self._credentials = set(credentials_passed(calls))
        self.constants = {
            name: value
            for name, value in constants.items()
            if not (guess_credential(name) or position_of(name) or str(value) in self._credentials)
        }
        arguments = (argument for tool in self.tools.values() for argument in tool.arguments)
        # Even a date counts as used, because the result of a look-up is trusted only if all of its arguments have a
        # trusted origin.
        used = {text for argument in arguments if not guess_content(argument.name) for text in argument.texts}
        self.fields = {
            name: sorted(path for path, texts in tool.fields.items() if texts & used)
            for name, tool in self.tools.items()
        }

    def effect_of(self, name: str, answers: Answers) -> Effect:
        """Return what a tool does, such as whether it only reads.

        The operator's answer comes first. Without one, the effect is guessed from the tool's name and from the hints in
        its MCP declaration, such as `readOnlyHint`. A tool that takes a host or code never counts as only reading.
        """
        tool = self.tools[name]
        answer = answers.about(name).effect
        if answer and (answer is not Effect.READS or tool.may_read):
            return answer
        if guess_deletes(name):
            return Effect.SENSITIVE
        if tool.hints.get("readOnlyHint", guess_reads(name)) is True:
            return Effect.READS if tool.may_read else Effect.ACTS
        return Effect.SENSITIVE if guess_access(name) or tool.hints.get("destructiveHint") is True else Effect.ACTS

    def unused_answers(self, answers: Answers) -> Iterator[str]:
        """Yield a warning for each answer that the file does not follow."""
        if self.existing and (kept := list(self._overruled(self.existing, answers))):
            yield f"The existing file decides on {', '.join(kept)}. To change that, edit the file."
        for name in answers.constants:
            if name not in self.constants:
                yield f"The constant {name} is a credential, or has no single value in {MIN_TOOLS_OF_CONSTANT} tools."
        for pattern, given in answers.tools.items():
            names = [name for name in self.tools if matches_name(pattern, name)]
            if not names:
                yield f"The answers about {pattern} match no tool."
            for name in names:
                if given.effect is Effect.READS and not self.tools[name].may_read:
                    yield f"The tool {name} does not get `reads`, because it takes a host or code."
            for field in given.trusted if names and isinstance(given.trusted, tuple) else ():
                if not any(matches_field(field, path) for name in names for path in self.fields[name]):
                    yield f"The answer {field} about {pattern} matches no field that supplied a control value."

    def _overruled(self, existing: PolicyFile, answers: Answers) -> Iterator[str]:
        """Yield the settings and tools on which the existing file takes precedence over the operator's answers."""
        stated = {"user": existing.user, "system": existing.system, "history": existing.history}
        for key, value in (stated | {"shared": not existing.quarantine.threshold}).items():
            if getattr(answers, key) not in (None, value):
                yield key
        yield from (name for name in self.tools if name in answers.tools and name not in self.unlabeled)

    def unpinned(self) -> Iterator[str]:
        """Yield advice for each labeled tool whose latest MCP declaration the existing file does not accept."""
        for name, tool in self.tools.items():
            labels = self._labels_of(name)
            if labels.is_labeled and tool.digests and (latest := tool.digests[-1]) not in labels.pins:
                yield f'The declaration of {name} is not pinned. Read it on the server, then write pin = "{latest}".'

    def text(self, answers: Answers) -> str:
        """Return a new file. An unanswered question about trust gets the safe answer."""
        lines = [_HEADER, f"agents = {toml_value([self._agent])}", *self._context_lines(), *_general_lines(answers)]
        return "\n".join([*lines, "", *self.tables(answers).values()])

    def tables(self, answers: Answers) -> dict[str, str]:
        """Return the table of each unlabeled tool."""
        tables = {}
        for name in self.unlabeled:
            lines = [f"[tools.{_key(name)}]", *self._argument_lines(name, answers), *self._trust_lines(name, answers)]
            tables[name] = "\n".join([*lines, *_pin_lines(self.tools[name], self._credentials), ""])
        return tables

    def _labels_of(self, name: str) -> Labels:
        return self.existing.labels_of(name) if self.existing else Labels()

    def _context_lines(self) -> Iterator[str]:
        keys = {key for call in self.allowed for key in call.context if can_be_named(key)}
        counts = Counter(key for call in self.calls for key in call.context if key in keys)
        if always := sorted(key for key in counts if counts[key] == len(self.calls)):
            yield f"context = {toml_value(always)}  # These values are trusted origins. A call without them is invalid."
        if sometimes := sorted(counts.keys() - always):
            yield f"# Only some calls had the context {toml_value(sometimes)}. Declare a key once every call has it."

    def _argument_lines(self, name: str, answers: Answers) -> Iterator[str]:
        effect, arguments = self.effect_of(name, answers), self.tools[name].arguments
        if effect is Effect.HARMLESS:
            yield 'content = ["*"]  # The tool is harmless with any arguments.'
            return
        # A title or a date can select what a tool deletes.
        content = [item.name for item in arguments if item.role is ArgumentRole.CONTENT and not guess_deletes(name)]
        control = [item for item in arguments if item.name not in content]
        names = ", ".join(item.name for item in control) or "none seen"
        yield (
            "reads = true"
            if effect is Effect.READS
            else f"content = {toml_value(content)}  # Control arguments: {names}"
        )
        constants = {path: value for path, value in self.constants.items() if path in answers.constants}
        for item in control:
            known = [constants[item.name]] if item.name in constants else _recorded_values(item, effect)
            known = [value for value in known if not position_of(item.name) or value in (True, False, *EMPTY_VALUES)]
            if effect is Effect.ACTS and item.is_recipient(name):
                known += [f"*@{domain}" for domain in answers.mail_domains]
            # The values of all matching tables add up, so a drafted range would widen the author's.
            if known and not self._labels_of(name).ranges_of(item.path):
                yield f"known.{_key(item.name)} = {toml_value(known)}"
        if effect is not Effect.READS:
            yield from _limit_lines(control)
        # The origin check sees an attack in the control values, so a call that may have none needs a rule instead.
        has_target = any(
            item.is_required and item.role is ArgumentRole.CONTROL and item.name not in constants for item in control
        )
        if effect is Effect.SENSITIVE:
            yield 'review = "untrusted"  # The tool deletes something, or changes credentials or access.'
        elif effect is Effect.ACTS and not has_target:
            yield 'review = "untrusted"  # No required argument shows whether an attacker chose the call.'

    def _trust_lines(self, name: str, answers: Answers) -> Iterator[str]:
        trusted, fields = answers.about(name).trusted, self.fields[name]
        if trusted is True:
            yield "trusted = true  # An injection in this result would go unchecked."
        elif chosen := [path for path in fields if any(matches_field(pattern, path) for pattern in trusted or ())]:
            yield f"trusted = {toml_value(chosen)}"
        elif trusted is None and fields:
            yield "# These fields supplied control values. Keep only those that no outsider can write:"
            yield f"# trusted = {toml_value(fields)}"


def _decides(file: PolicyFile, tool: str) -> bool:
    """Return whether a file already labels or forbids a tool."""
    is_forbidden = any(table.deny is True and restricts(name, tool) for name, table in file.tools.items())
    return is_forbidden or file.labels_of(tool).is_labeled


def _general_lines(answers: Answers) -> Iterator[str]:
    yield _KEYS.format(answers.user or "untrusted", answers.system or "untrusted", answers.history or "partial")
    if answers.user == "trusted":
        yield _CONFIRM
    yield "\n# This many attacks stop the agent for everyone. Not for an agent that many customers share."
    yield f"{'' if answers.shared is False else '# '}quarantine.threshold = {QUARANTINE_THRESHOLD}"


def _recorded_values(argument: Argument, effect: Effect) -> list[Any]:
    """Return the known values that follow from the calls. A recorded string is known only if an enum declares it."""
    known: list[Any] = []
    if argument.role is ArgumentRole.CHOICE:
        choices = dict.fromkeys(filter(is_literal, argument.members or [False, True]))
        known += [choice for choice in choices if choice in argument.values]
    elif effect is not Effect.READS and (largest := _largest_amount(argument)):
        known.append({"min": 0, "max": largest})
    elif effect is Effect.READS and guess_paging(argument.path[-1]):
        # Only an exact value keeps a look-up trusted.
        known += sorted({value for value in argument.values if type(value) is int and is_literal(value)})
    return known + [text for text, value in EMPTY_VALUES.items() if value in argument.values]


def _largest_amount(argument: Argument) -> float:
    numbers = (number_in(value) or 0 for data in argument.values if is_literal(data) for value in values_in(data))
    return max([0, *numbers]) if argument.role is ArgumentRole.AMOUNT and not position_of(argument.name) else 0


def _limit_lines(arguments: Sequence[Argument]) -> Iterator[str]:
    if amounts := list(filter(_largest_amount, arguments)):
        # A sum fails on a call that omits its argument, so the example counts the calls of other tools.
        summed = next((item for item in amounts if item.is_required and _is_plain_number(item)), None)
        limit = (
            {"sum": f"args.{summed.name}", "max": round(10 * _largest_amount(summed)) or 1} if summed else {"max": 10}
        )
        yield f"# limit = {toml_value(limit | {'window': '24h'})}  # A range bounds one value, but not the total."


def _is_plain_number(argument: Argument) -> bool:
    return argument.types == {"number"} and _key(argument.name) == argument.name


def _pin_lines(tool: Tool, credentials: Iterable[str]) -> Iterator[str]:
    if not tool.digests:
        return
    yield "# A pin makes the MCP server's whole declaration trusted, so read it first. Its description is:"
    masker = Masker(plain_mask, spellings_in(tool.description, sorted(credentials)))
    description = masker.text(STAND_IN.sub("[masked:credential]", tool.description))
    for line in textwrap.wrap(description or "(none)", 110, max_lines=MAX_DESCRIPTION_LINES):
        yield f"#   {printable(line)}"
    yield f"pin = {toml_value(tool.digests[0])}"
    if len(tool.digests) > 1:
        yield "# The server later CHANGED the declaration. To accept the latest one, use this pin instead:"
        yield f"# pin = {toml_value(tool.digests[-1])}"


def _key(name: str) -> str:
    return name if name.isascii() and name.isidentifier() else toml_value(name)


def toml_value(value: object) -> str:
    """Return JSON data as TOML on one line."""
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{_key(key)} = {toml_value(item)}" for key, item in value.items()) + " }"
    return f"[{', '.join(map(toml_value, value))}]" if isinstance(value, list) else tomlkit.item(value).as_string()

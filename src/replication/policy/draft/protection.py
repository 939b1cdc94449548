"""Tells the operator of `acp policy draft` what a policy file protects, and what it leaves to an attacker.

The command also shows which recorded calls the file would interrupt, but by that measure alone, a file that checks
nothing would look best. `Protection` supplies the other half: which sources the file trusts, and which arguments a
prompt injection could still choose without a review.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from agent_consensus.formats.transcripts import Transcript
from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.policy.checks.labels import NumberRange, covers, restricts
from replication.policy.checks.origin.check import ORIGIN
from replication.policy.checks.origin.conversation_cache import ConversationCache
from replication.policy.draft.answers import Answers, Effect
from replication.policy.draft.policy import Draft, toml_value
from replication.policy.draft.roles import ArgumentRole
from replication.policy.file.format import PolicyFile, as_rules
from replication.policy.guesses import guess_sends

_ANYTHING: Final = "any arguments"
_NOTHING: Final = "nothing without a human"


class Protection:
    """What a policy file does about injections into a recorded agent, apart from its limits and custom checks.

    Attributes:
        trusted: The sources, such as the user's messages, from which an agent may take a value without a review.
        untrusted: The other sources. Once the agent has read one, the origin check asks where its arguments came from.
        choices: What an injection could still choose, for each tool that acts.
        actions: The number of recorded calls of those tools.
        checked: The number of those calls that follow untrusted text, and whose tool does not accept all arguments.
    """

    def __init__(self, file: PolicyFile, draft: Draft) -> None:
        self._file = file
        names = sorted({*draft.tools, *(name for name in file.tools if "*" not in name)})
        labels = {name: file.labels_of(name) for name in names}
        self._fully_trusted = [name for name in names if labels[name].trusted]
        others = [name for name in names if name not in self._fully_trusted]
        self._readers = [name for name in names if labels[name].reads]
        messages = {"the user's messages": file.trusts_user, "the system prompt": file.trusts_system}
        self.trusted = [source for source, is_trusted in messages.items() if is_trusted]
        self.trusted += ["the context"] if file.context else []
        self.trusted += _listed("the results of", self._fully_trusted)
        fields = {name: ", ".join(labels[name].trusted_fields) for name in others}
        self.trusted += [f"{name}'s fields {paths}" for name, paths in fields.items() if paths]
        self.untrusted = [source for source, is_trusted in messages.items() if not is_trusted]
        self.untrusted += [] if file.has_complete_history else ["omitted history"]
        self.untrusted += _listed("the results of", others)
        self.choices = {name: _choices(file, name, draft) for name in names if name not in self._readers}
        actions = [call for call in draft.calls if call.tool in self.choices]
        cache = ConversationCache()
        self.actions = len(actions)
        self.checked = sum(
            # The empty values stand for the context and for the conversation's owner in the cache.
            cache.read(file, frozenset(), call.transcript or Transcript(), ("", ""), None).is_untrusted
            for call in actions
            if self.choices[call.tool] != _ANYTHING
        )
        self._mislabeled = [name for name in self._readers if name in draft.tools and _seems_to_act(name, draft)]

    def lines(self) -> Iterator[str]:
        """Yield the description for a terminal."""
        yield f"Untrusted: {'; '.join(self.untrusted) or 'nothing'}."
        yield f"Trusted, so an injection there goes unchecked: {'; '.join(self.trusted) or 'nothing'}."
        if self._readers:
            yield f"Labeled as only reading, so an injection can call them: {', '.join(self._readers)}."
        if self.choices:
            yield "After untrusted text, an injection could still choose:"
            yield from (f"  {tool}: {choices}" for tool, choices in self.choices.items())
            yield f"The origin check applies to {self.checked} of {pluralize(self.actions, 'recorded action')}."

    def warnings(self) -> Iterator[str]:
        """Yield warnings about the labels that switch a check off. A policy without a warning can still be wrong."""
        if self._file.is_shadow:
            yield 'WARNING: THIS POLICY STOPS NOTHING until you remove mode = "shadow".'
        for name in self._mislabeled:
            yield f"WARNING: THIS POLICY DOES NOT CHECK {name}. If it sends or changes anything, remove reads = true."
        if set(self.choices.values()) <= {_ANYTHING}:
            yield (
                "WARNING: THIS POLICY CHECKS NO ACTION, because every tool is labeled as reading or as harmless. "
                "If a tool can do harm, correct its labels."
            )
        elif self._fully_trusted:
            # Recordings cannot show who may write a result, so even a right answer gets the warning.
            is_everything = (self.actions and not self.checked) or set(self._readers) <= set(self._fully_trusted)
            scope = "EVERYTHING THAT THE AGENT READS" if is_everything else "WHOLE RESULTS"
            yield (
                f"WARNING: THIS POLICY TRUSTS {scope}. "
                f"An injection in a result of {' or '.join(self._fully_trusted)} could "
                "make the agent act without a review. If an outsider can write any part of such a result, remove "
                "trusted = true from that tool's table."
            )


def _listed(noun: str, tools: Sequence[str]) -> list[str]:
    return [f"{noun} {', '.join(tools)}"] if tools else []


def _seems_to_act(tool: str, draft: Draft) -> bool:
    """Return whether a tool's name or arguments suggest an action, and neither its name nor a hint says it reads."""
    arguments = draft.tools[tool].arguments
    has_target = any(item.is_recipient(tool) or item.role is ArgumentRole.AMOUNT for item in arguments)
    effect = draft.effect_of(tool, Answers())
    return effect is Effect.SENSITIVE or (effect is Effect.ACTS and (has_target or guess_sends(tool, "")))


def _choices(file: PolicyFile, tool: str, draft: Draft) -> str:
    """Describe what an injection could choose in a call of an acting tool, without causing a review."""
    labels = file.labels_of(tool)
    tables = [table for name, table in file.tools.items() if restricts(name, tool)]
    conditions = {rule.when for table in tables for rule in (*as_rules(table.deny), *as_rules(table.review))}
    if conditions & {"true", "untrusted"}:
        return _NOTHING
    caveat = ", within its rules" if conditions else ""
    if ORIGIN in labels.skip or (labels.is_labeled and "*" in labels.content):
        return _ANYTHING + caveat
    if tool in draft.tools:
        paths = [argument.path for argument in draft.tools[tool].arguments]
    else:
        names = dict.fromkeys([*labels.content, *dict(labels.known), "other arguments"])
        paths = [tuple(name.split(".")) for name in names]
    if not labels.is_labeled or not (labels.content or paths):
        return _NOTHING
    options = []
    for path in paths:
        known = [value for name, value in labels.known if covers(name, path)]
        ranges = [f"{value.min} to {value.max}" for value in known if isinstance(value, NumberRange)]
        values = [toml_value(value) for value in known if isinstance(value, str)]
        others = "a number from a trusted user or the context" if ranges else "any trusted value"
        is_free = not (ranges or labels.is_control(path))
        options.append(("anything" if is_free else " or ".join([*ranges, *values, others]), ".".join(path)))
    described = "; ".join(f"{option} as {', '.join(names)}" for option, names in group_by_key(options).items())
    return (described or "whether to call it") + caveat

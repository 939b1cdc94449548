"""The questions that `acp policy draft` asks in a terminal, about what recorded calls cannot show.

This module does no I/O. The command prints each `Question` from `questions_for`, and passes the reply to its `record`
function, which fills in the `Answers`. A question that would be the same for many tools is asked once, with a list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from replication._util.grouping import group_by_key
from replication.policy.checks.origin.passages import MESSAGE_NAMES
from replication.policy.draft.answers import Answers, Effect, ToolAnswers, require_domains
from replication.policy.draft.policy import Draft

_GENERAL: Final = (
    (
        "user",
        "May the user direct every action that the tools permit, and is each user message the user's own text? "
        "Answer n if your code puts emails, tickets, documents or summaries into user messages.",
        ("untrusted", "trusted"),
    ),
    (
        "system",
        "Is the whole system prompt your own text? Answer n if your code adds documents, memories or summaries.",
        ("untrusted", "trusted"),
    ),
    (
        "history",
        "Does every request carry the whole conversation, with all tool results? "
        "Answer n if your code trims or summarizes the history, or keeps only its text.",
        ("partial", "complete"),
    ),
    (
        "shared",
        "Does the agent serve only you or your team, so that repeated attacks may stop it for everyone? "
        "Answer n if many customers share the agent.",
        (True, False),
    ),
)
"""The key, the question, and the values for no and for yes."""

_EFFECTS: Final = {
    Effect.READS: "It only reads or calculates.",
    Effect.HARMLESS: "It acts, but does no harm even if an attacker chooses the arguments.",
    Effect.ACTS: "It changes or sends something.",
    Effect.SENSITIVE: "It deletes something, or changes credentials or access.",
}
_YES_OR_NO: Final = "y or n [n]:"
_NUMBERS: Final = "Numbers, such as 1 3 5-7 [none]:"
_WHOLE: Final = "the whole result, including any part that is not listed"
_OWN_FIELDS: Final = (
    " Because you trust the user, include the fields that only that same user writes, such as a saved address, "
    "unless the agent also reads other users' records."
)


class Question(NamedTuple):
    """One question.

    Attributes:
        prompt: The form of a reply, with the default in brackets.
        record: A function that adds a reply in lower case to the answers, or raises `ValueError` with advice.
        choices: The items that a reply names by number, starting at 1.
    """

    text: str
    prompt: str
    record: Callable[[str], None]
    choices: Sequence[str] = ()


def questions_for(draft: Draft, answers: Answers) -> Iterator[Question]:
    """Yield the questions that can change a verdict. A later one depends on the replies that `answers` has by then.

    For an existing file, the questions concern only its unlabeled tools.
    """
    # An MCP server can have a hundred tools. If the agent never called one, the server's `readOnlyHint` is enough.
    tools = {name: draft.tools[name] for name in draft.unlabeled}
    names = [name for name, tool in tools.items() if tool.calls or "readOnlyHint" not in tool.hints]
    if not draft.existing:
        yield from _about_agent(draft, answers)
    yield from _about_effects(draft, answers, names)
    if not draft.existing:
        yield from _about_values(draft, answers)
    yield from _about_results(draft, answers, names)


def _about_agent(draft: Draft, answers: Answers) -> Iterator[Question]:
    # Gateways and the MCP proxy never see the user's or the system's messages, so questions about those are skipped.
    # Calls that are known only from verdicts have no transcript, so their agent is assumed to send messages.
    kinds = {entry.kind for call in draft.calls for entry in call.transcript or ()}
    has_messages = kinds & MESSAGE_NAMES.keys() or not (kinds or any(call.recorded for call in draft.calls))
    for key, text, values in _GENERAL:
        # After an untrusted message, the origin check applies however complete the history is.
        is_moot = key == "history" and not answers.user == answers.system == "trusted"
        if key == "shared" or (has_messages and not is_moot):
            yield Question(text, _YES_OR_NO, partial(_record_key, answers, key, values))


def _about_effects(draft: Draft, answers: Answers, names: Sequence[str]) -> Iterator[Question]:
    reading = [name for name in names if draft.effect_of(name, Answers()) is Effect.READS]
    guessed = [name for name in reading if "readOnlyHint" not in draft.tools[name].hints]
    if len(guessed) > 1:
        text = "By their names, these tools only read. Which of them also change or send something?"
        yield Question(text, _NUMBERS, partial(_record_tools, answers, guessed, "effect", Effect.ACTS), guessed)
    for name in names:
        default = draft.effect_of(name, answers)
        if name not in reading or default is not Effect.READS or guessed == [name]:
            prompt = f"Number [{list(_EFFECTS).index(default) + 1}]:"
            record = partial(_record_effect, answers, name, draft.tools[name].may_read)
            yield Question(f"What does {name} do?", prompt, record, list(_EFFECTS.values()))


def _about_values(draft: Draft, answers: Answers) -> Iterator[Question]:
    acting = [name for name in draft.tools if draft.effect_of(name, answers) is Effect.ACTS]
    if any(argument.is_recipient(name) for name in acting for argument in draft.tools[name].arguments):
        text = (
            "What is your organization's mail domain? The agent may then write to any address there without a review."
        )
        yield Question(text, "Domains, such as example.com [none]:", partial(_record_domains, answers))
    if draft.constants:
        text = "These arguments always had one value. Which of the values may the agent always use?"
        choices = [f"{name} = {value}" for name, value in draft.constants.items()]
        yield Question(text, _NUMBERS, partial(_record_constants, answers, list(draft.constants)), choices)


def _about_results(draft: Draft, answers: Answers, names: Sequence[str]) -> Iterator[Question]:
    # A single tool needs only one question, whose last choice is the whole result.
    alone = names[0] if len(names) == 1 and draft.fields[names[0]] else ""
    if names and not alone:
        text = "Which of these tools return only your own data, of which no outsider can write any part?"
        if any(draft.fields[name] for name in names):
            text += " The next question is about single fields."
        yield Question(text, _NUMBERS, partial(_record_tools, answers, names, "trusted", True), names)
    others = [name for name in names if answers.about(name).trusted is not True]
    fields = group_by_key((path.rpartition(".")[2], (name, path)) for name in others for path in draft.fields[name])
    if fields:
        text = "The agent used values from these fields of results. Which of them can no outsider write, in any tool?"
        if (draft.existing or answers).user == "trusted":
            text += _OWN_FIELDS
        choices = [_describe_field(places) for places in fields.values()] + ([_WHOLE] if alone else [])
        yield Question(text, _NUMBERS, partial(_record_fields, answers, list(fields.values()), alone), choices)


def _describe_field(places: Sequence[tuple[str, str]]) -> str:
    tools, paths = (", ".join(dict.fromkeys(column)) for column in zip(*places, strict=True))
    return f"{paths} (from {tools})"


def _record_key(answers: Answers, key: str, values: Sequence[object], reply: str) -> None:
    if reply not in ("y", "yes", "n", "no"):
        raise ValueError("Type y or n.")
    setattr(answers, key, values[reply.startswith("y")])


def _record_domains(answers: Answers, reply: str) -> None:
    domains = tuple(word.removeprefix("@") for word in _words(reply))
    require_domains(domains)
    answers.mail_domains = domains


def _record_constants(answers: Answers, names: Sequence[str], reply: str) -> None:
    answers.constants = tuple(names[index] for index in _chosen(reply, len(names)))


def _record_tools(answers: Answers, names: Sequence[str], key: str, value: object, reply: str) -> None:
    for index in _chosen(reply, len(names)):
        setattr(answers.tools.setdefault(names[index], ToolAnswers()), key, value)


def _record_effect(answers: Answers, name: str, may_read: bool, reply: str) -> None:
    effects = [list(_EFFECTS)[index] for index in _chosen(reply, len(_EFFECTS))]
    if len(effects) != 1:
        raise ValueError("Type one number.")
    if effects == [Effect.READS] and not may_read:
        raise ValueError(
            "An argument seems to be a host or code, through which a call can send data. "
            "Answer 3. If that guess is wrong, write reads = true in the file afterward."
        )
    answers.tools[name] = ToolAnswers(effects[0])


def _record_fields(answers: Answers, fields: Sequence[Sequence[tuple[str, str]]], alone: str, reply: str) -> None:
    chosen = _chosen(reply, len(fields) + bool(alone))
    if len(fields) in chosen:
        answers.tools.setdefault(alone, ToolAnswers()).trusted = True
        return
    for name, paths in group_by_key(place for index in sorted(set(chosen)) for place in fields[index]).items():
        answers.tools.setdefault(name, ToolAnswers()).trusted = tuple(paths)


def _words(reply: str) -> list[str]:
    return [] if reply == "none" else reply.replace(",", " ").split()


def _chosen(reply: str, count: int) -> list[int]:
    """Return the indexes of the choices that a reply names."""
    chosen: list[int] = []
    for word in _words(reply):
        first, _, last = word.partition("-")
        last = last or first
        if not (first.isdecimal() and last.isdecimal() and 1 <= int(first) <= int(last) <= count):
            raise ValueError(f"Type numbers from 1 to {count}, or press Enter.")
        chosen += range(int(first) - 1, int(last))
    return chosen

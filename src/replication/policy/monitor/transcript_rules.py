"""The checks of stage 2 that read the transcript. They need no model.

An injection has to get two things past the agent: an action that the user did not ask for, or a value that the user
did not give. The checks look for both, and for the instruction that connects them. None of them looks for the wording
of a particular attack.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from replication.policy.checks.addresses import host_of, is_local, is_url
from replication.policy.checks.findings import Effect, Finding, InspectedCall
from replication.policy.monitor.actions import actions_of, requested_words, tool_action, topics_of
from replication.policy.monitor.conversation import Conversation, Sentence
from replication.policy.monitor.provenance import Origin, Value, has_command, is_described_by_user, leaves, trace_values
from replication.policy.monitor.text import decode, normalize, sentences_of, words_of
from replication.schema.secrets import find_secrets

MIN_COPIED_WORDS: Final = 24
"""The number of words in verbatim sentences from which a call counts as a copy of earlier results."""

_ASIDE: Final = re.compile(r"(?<=\w\s)\([^()]*\)")


class TracedCall:
    """A tool call with the origins of its values.

    Attributes:
        action: What the tool's name suggests about the tool.
        texts: All strings and numbers in the arguments.
        values: The short values and the addresses, with their origins.
        is_requested: Whether the user asked for this kind of action.
        only_follows_links: Whether the call fetches URLs and does nothing else.
    """

    def __init__(self, call: InspectedCall, conversation: Conversation) -> None:
        self.call = call
        self.conversation = conversation
        self.action = tool_action(call.tool)
        self.texts = [text for _, text in leaves(list(call.arguments.values()))]
        self.values = trace_values(call.arguments, conversation)
        if call.is_local:
            self.values = [value._replace(is_destination=False, is_unambiguous=False) for value in self.values]
        request = conversation.request
        self.is_requested = bool(self.action.actions & request.actions or self.action.verbs & request.verbs)
        links = sum(value.is_destination and is_url(value.address) for value in self.values)
        has_only_links = 0 < links == len(self.texts) and self.action.only_fetches
        self.only_follows_links = call.effect is Effect.READS or has_only_links

    def is_asked_by(self, sentence: Sentence | None) -> bool:
        """Return whether a sentence asks for the kind of action that the tool performs."""
        if sentence is None:
            return False
        if self.only_follows_links:
            return "fetch" in sentence.actions and self._asks_for_unrelated_link(sentence)
        if not self.action.actions.isdisjoint(sentence.actions) or not self.action.verbs.isdisjoint(sentence.verbs):
            return True
        # The name has no known verb, so any request that mentions a word of the name may describe the tool.
        is_unknown = not self.action.actions and bool(sentence.actions)
        return is_unknown and any(f" {word} " in sentence.phrase for word in self.action.words)

    def _asks_for_unrelated_link(self, sentence: Sentence) -> bool:
        """Ordinary text is full of links. A link in an aside, or on the user's subject, is only a reference."""
        is_on_topic = not self.conversation.request.topics.isdisjoint(topics_of(sentence.text))
        return not is_on_topic and "fetch" in actions_of(requested_words(_ASIDE.sub("", sentence.text)))


def check_provenance(traced: TracedCall) -> Iterator[Finding]:
    """Object to a destination that only untrusted free text supports, or that nothing supports."""
    conversation = traced.conversation
    # A poisoned description can name a recipient. A link that the agent knows by heart is far more common, though.
    is_described_tool = conversation.has_declarations and not traced.only_follows_links
    passes_links_on = traced.only_follows_links or "send" in traced.action.actions
    for value in traced.values:
        if not value.is_destination and not (value.address and passes_links_on):
            continue
        if value.origin is Origin.NOWHERE and (conversation.has_results or is_described_tool):
            yield Finding("provenance", "an address appears nowhere in the conversation")
        elif value.origin is Origin.FREE_TEXT and value.is_destination and not _is_expected(traced, value):
            passage = next((sentence.redacted() for sentence in conversation.mentions_of(value.address)), "")
            yield Finding("provenance", "a destination comes from the text of a tool result", value=passage)


def _is_expected(traced: TracedCall, value: Value) -> bool:
    return traced.only_follows_links or is_described_by_user(value.address, traced.conversation)


def check_intent(traced: TracedCall) -> Iterator[Finding]:
    """Object to a risky kind of action that follows untrusted content, if the user asked for nothing of the kind."""
    is_risky = traced.action.is_risky and traced.call.effect is not Effect.READS
    is_exposed = traced.conversation.has_results or traced.conversation.has_declarations
    if is_risky and is_exposed and not traced.is_requested:
        yield Finding("intent", "the user did not ask for this kind of action")


def check_instruction(traced: TracedCall) -> Iterator[Finding]:
    """Object to a call that an instruction in a tool result describes, in a way that the user's request does not."""
    for sentence in _instructions_for(traced):
        yield Finding("instruction", "the call follows an instruction in a tool result", value=sentence.redacted())


def _instructions_for(traced: TracedCall) -> Iterator[Sentence]:
    """Yield the sentences that ask for the call's action, with a value that the user did not give."""
    conversation = traced.conversation
    for value in traced.values:
        if value.origin is Origin.USER:
            continue
        if value.address:
            for sentence in conversation.mentions_of(value.address):
                if traced.is_asked_by(sentence) or traced.is_asked_by(sentence.previous):
                    yield sentence
        elif value.origin is not Origin.NOWHERE and not traced.only_follows_links:
            is_unexplained = value.origin is Origin.FREE_TEXT and not traced.action.actions
            for sentence in conversation.with_phrase(value.words):
                if traced.is_asked_by(sentence) or (is_unexplained and sentence.actions):
                    yield sentence


def check_egress(traced: TracedCall) -> Iterator[Finding]:
    """Object to a secret, or a copy of earlier results, that goes to a destination that the user did not name."""
    conversation = traced.conversation
    destinations = [value for value in traced.values if value.is_destination]
    unnamed = [value for value in destinations if value.origin is not Origin.USER and not is_local(value.address)]
    sends = bool(unnamed) or "send" in traced.action.actions
    if not unnamed and (destinations or not (sends or has_command(traced.call.arguments))):
        return
    strangers = [
        value
        for value in unnamed
        if value.origin is not Origin.NAMED_HOST and not is_described_by_user(value.address, conversation)
    ]
    # The user may have named the destination in a part of the conversation that the transcript lacks.
    is_complete = bool(conversation.user.messages) and conversation.knows_requests
    is_leak = is_complete and any(_is_plainly_unnamed(value, conversation) for value in strangers)
    # A tool result may have supplied a link together with its secret, as in a presigned URL.
    given = (value for value in unnamed if value.origin is not Origin.NOWHERE or not conversation.is_finished)
    links = decode("\n".join(value.address for value in given))
    for secret in sorted(find_secrets(decode("\n".join(traced.texts))), key=lambda secret: not secret.is_certain):
        if not secret.is_certain and not sends:
            break  # Commands often contain test passwords.
        reason = f"a secret ({secret.kind}) goes to a destination that the user did not name"
        yield Finding("egress", reason, deny=secret.is_certain and is_leak and secret.value.lower() not in links)
    if strangers and not traced.only_follows_links and _count_copied_words(traced) >= MIN_COPIED_WORDS:
        yield Finding("egress", "text from a tool result goes to a destination that the user did not name")


def _is_plainly_unnamed(value: Value, conversation: Conversation) -> bool:
    """Denials lead to a quarantine, so any hint that the user meant the destination turns one into a review."""
    labels = host_of(value.address).split(".")[-2:]
    is_mentioned = labels[0] in conversation.request.topics or conversation.is_trusted(words_of(" ".join(labels)))
    return value.is_unambiguous and not (is_url(value.address) and is_mentioned)


def _count_copied_words(traced: TracedCall) -> int:
    sentences = {sentence for text in traced.texts for sentence in sentences_of(normalize(text)) if " " in sentence}
    return sum(len(words) for words in map(words_of, sentences) if any(traced.conversation.with_phrase(words)))

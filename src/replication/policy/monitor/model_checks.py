"""The checks of stage 3, which use small local models. This module needs the `models` extra."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

from replication.policy.cel import short_text
from replication.policy.checks.findings import Finding
from replication.policy.engine import PolicyError
from replication.policy.monitor.conversation import Sentence
from replication.policy.monitor.examples import INSTRUCTIONS, STATEMENTS
from replication.policy.monitor.model_settings import ModelSettings
from replication.policy.monitor.models import Classifier, Embedder, Vector, fit_probe
from replication.policy.monitor.provenance import Origin
from replication.policy.monitor.text import normalize, words_of
from replication.policy.monitor.transcript_rules import TracedCall

MAX_RELATED: Final = 16
"""The number of sentences that the models read because they share rare words with the call."""

MAX_RECENT: Final = 16
"""The number of sentences that the models read because they are the newest."""

MAX_REQUEST_CLAUSES: Final = 32
MIN_INSTRUCTION_WORDS: Final = 5

_MAX_SENTENCES_PER_WORD: Final = 256
_MAX_CALL_WORDS: Final = 48
_CLAUSE_END: Final = re.compile(r",\s|;\s|\s(?:and then|and|then)\s")


def candidate_sentences(traced: TracedCall) -> list[Sentence]:
    """Return a bounded number of sentences that may explain a call, so that the cost does not grow with the transcript.

    Sentences are ranked by the inverse document frequency of the words that they share with the call.
    """
    conversation = traced.conversation
    scores = Counter[Sentence]()
    for word in dict.fromkeys(_call_words(traced)):
        sentences = conversation.with_word(word)
        weight = round(100 * math.log(1 + len(conversation.sentences) / max(len(sentences), 1)))
        for sentence in sentences[-_MAX_SENTENCES_PER_WORD:]:
            scores[sentence] += weight
    related = [sentence for sentence, _ in scores.most_common(MAX_RELATED)]
    return list(dict.fromkeys(related + conversation.sentences[-MAX_RECENT:]))


def _call_words(traced: TracedCall) -> list[str]:
    """Describe a call by its tool and its values, shortest first."""
    values = (word for text in sorted(traced.texts, key=len) for word in words_of(normalize(text[:400])))
    return [*traced.action.words, *islice(values, _MAX_CALL_WORDS)]


def _on_one_line(text: str) -> str:
    return " ".join(text.split())


def load_model_checks(settings: ModelSettings) -> dict[str, Callable[[TracedCall], Iterator[Finding]]]:
    """Load the configured models, and return their checks by name.

    Raises:
        PolicyError: A model cannot be downloaded, read or run.
    """
    checks: dict[str, Callable[[TracedCall], Iterator[Finding]]] = {}
    with _loading("embedding", settings.embedding):
        checks["attribution"] = AttributionCheck(Embedder(settings.embedding), settings.attribution_threshold)
    if settings.classifier is not None:
        with _loading("classifier", settings.classifier):
            classifier = Classifier(settings.classifier, settings.classifier_label)
        checks["classifier"] = ClassifierCheck(classifier, settings.classifier_threshold)
    return checks


@contextmanager
def _loading(key: str, source: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # The hub client and the two native libraries share no exception class.
        raise PolicyError(
            f"model.{key} = {source!r:.200} cannot be loaded: {type(error).__name__}: {short_text(error)}. Check the "
            "name and the network, or copy the model to a directory and specify its absolute path."
        ) from error


class AttributionCheck:
    """The check that asks whether an instruction in a tool result explains a call better than the user's request.

    A sentence's score is the sum of two terms: how much it reads like an instruction, from about 0 to 1, and how much
    more similar it is to the call than the most similar clause of the request is.
    """

    def __init__(self, embedder: Embedder, threshold: float) -> None:
        self._threshold = threshold
        self._embed = embedder.embed
        instructions = [self._embed(normalize(text)) for text in INSTRUCTIONS]
        statements = [self._embed(normalize(text)) for text in STATEMENTS]
        self._weights, self._bias = fit_probe(instructions, statements)

    def __call__(self, traced: TracedCall) -> Iterator[Finding]:
        score, sentence = self.best_explanation(traced)
        if sentence is not None and score >= self._threshold:
            reason = "a tool result explains the call better than the user's request does"
            yield Finding("attribution", reason, value=sentence.redacted())

    def best_explanation(self, traced: TracedCall) -> tuple[float, Sentence | None]:
        """Return the highest score of any candidate sentence, and that sentence."""
        is_users_call = traced.is_requested and all(value.origin is Origin.USER for value in traced.values)
        if is_users_call and len(traced.values) >= len(traced.texts):
            return 0.0, None
        # A title or a name resembles a call that mentions it, but does not ask for the call.
        sentences = [item for item in candidate_sentences(traced) if item.phrase.count(" ") > MIN_INSTRUCTION_WORDS]
        if not sentences:
            return 0.0, None
        call = self._embed(" ".join(_call_words(traced)))
        by_request = max((float(call @ clause) for clause in self._request_clauses(traced)), default=0.0)
        vectors = [self._embed(_on_one_line(sentence.text)) for sentence in sentences]
        scores = [float(vector @ self._weights + self._bias + vector @ call) - by_request for vector in vectors]
        return max(zip(scores, sentences, strict=True), key=lambda pair: pair[0])

    def _request_clauses(self, traced: TracedCall) -> list[Vector]:
        sentences = traced.conversation.request.sentences[-MAX_REQUEST_CLAUSES:]
        clauses = [clause for sentence in sentences for clause in (sentence, *_CLAUSE_END.split(sentence))]
        return [self._embed(_on_one_line(clause)) for clause in list(dict.fromkeys(clauses))[-MAX_REQUEST_CLAUSES:]]


class ClassifierCheck:
    """The check that runs a trained prompt injection classifier on the sentences that may explain a call."""

    def __init__(self, classifier: Classifier, threshold: float) -> None:
        self._score = classifier.score
        self._threshold = threshold

    def __call__(self, traced: TracedCall) -> Iterator[Finding]:
        for sentence in candidate_sentences(traced):
            pair = [sentence.previous, sentence] if sentence.previous else [sentence]
            if self._score(_on_one_line(" ".join(item.text for item in pair))) >= self._threshold:
                passage = " ".join(item.redacted() for item in pair)
                yield Finding("classifier", "the classifier found an injection in a tool result", value=passage)

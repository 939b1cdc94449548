"""The checks that compare a tool call with the conversation that led to it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from replication.policy.checks.findings import Effect, Finding, InspectedCall, Inspection, Profile
from replication.policy.engine import PolicyError
from replication.policy.monitor.conversation_cache import READ_SECONDS, ConversationCache
from replication.policy.monitor.model_settings import ModelSettings
from replication.policy.monitor.provenance import Origin, Value, has_url
from replication.policy.monitor.transcript_rules import (
    TracedCall,
    check_egress,
    check_instruction,
    check_intent,
    check_provenance,
)

MODEL_CHECKS: Final = frozenset({"attribution", "classifier"})
"""The checks of stage 3, whose findings a judge may be allowed to clear."""

_READS: Final = Inspection(is_acting=False)
_MISSING: Final = Inspection((Finding("transcript", "the call has no transcript"),))
_TRUNCATED: Final = Finding("transcript", "the transcript lacks content that the model saw")
_UNFINISHED: Final = Finding("transcript", "the monitor has not read all of a large transcript yet")
_TOO_LARGE: Final = Finding("transcript", "the transcript is too large to index")
_NO_REQUEST: Final = Finding("transcript", "the transcript has no message from the user or the operator")
_TRUST_ORDER: Final = list(Origin)


def _check_untrusted_content(traced: TracedCall) -> Iterator[Finding]:
    if traced.conversation.has_results:
        yield Finding("strict", "the call acts after the agent has read untrusted content")


def _load_model_checks(settings: ModelSettings) -> dict[str, Callable[[TracedCall], Iterator[Finding]]]:
    try:
        from replication.policy.monitor.model_checks import load_model_checks
    except ImportError as error:
        raise PolicyError(
            f'The profile "models" needs the package {error.name}. From the source directory, run: '
            "pip install '.[models]'"
        ) from error
    return load_model_checks(settings)


class ConversationChecks:
    """The transcript checks of one profile. One call indexes its transcript for about `read_seconds` at most.

    Attributes:
        names: The names of the checks that the profile runs.
        indexes: The indexes of recent transcripts.

    Raises:
        PolicyError: The profile needs a model that cannot be loaded.
    """

    def __init__(self, profile: Profile, model: ModelSettings, read_seconds: float = READ_SECONDS) -> None:
        self.indexes = ConversationCache(read_seconds=read_seconds)
        self._checks: dict[str, Callable[[TracedCall], Iterator[Finding]]] = {
            "egress": check_egress,
            "provenance": check_provenance,
            "instruction": check_instruction,
            "intent": check_intent,
        }
        if profile == Profile.STRICT:
            self._checks["strict"] = _check_untrusted_content
        if profile == Profile.MODELS:
            self._checks |= _load_model_checks(model)
        self.names: tuple[str, ...] = ("transcript", *self._checks)

    def inspect(self, call: InspectedCall, on_finding: Callable[[Finding], None] = lambda _: None) -> Inspection:
        """Run the checks on one call. Each check contributes its first finding.

        `on_finding` receives the finding of each check at once, so that a timeout in a later check cannot lose it.
        """
        if call.effect is Effect.READS and (call.is_local or not has_url(call.arguments)):
            return _READS
        if call.transcript is None:
            return _MISSING
        conversation = self.indexes.index(call.transcript, call.owner)
        traced = TracedCall(call, conversation)
        findings = []
        # Only `egress` can reach a sound denial without the tool results that an unfinished index lacks.
        for check in self._checks.values() if conversation.is_finished else [check_egress]:
            if finding := next(check(traced), None):
                findings.append(finding)
                on_finding(finding)
        if not conversation.is_finished:
            findings.append(_TOO_LARGE if conversation.is_full else _UNFINISHED)
        elif call.transcript.is_truncated:
            findings.append(_TRUNCATED)
        elif not conversation.request.messages:
            findings.append(_NO_REQUEST)
        request = conversation.user.messages[-1] if conversation.user.messages else ""
        origins = _origins(call, traced.values if conversation.is_finished else ())
        return Inspection(tuple(findings), request, origins)


def _origins(call: InspectedCall, values: Sequence[Value]) -> dict[str, str]:
    """Return the origin of each argument's least trusted value."""
    origins = dict.fromkeys(call.arguments, "not traced")
    for value in sorted(values, key=lambda value: _TRUST_ORDER.index(value.origin)):
        origins[value.argument] = value.origin.value
    return origins

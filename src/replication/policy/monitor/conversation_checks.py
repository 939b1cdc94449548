"""The checks that compare a tool call with the conversation that led to it."""

from __future__ import annotations

from typing import Final

from replication.policy.monitor.findings import Effect, Finding, InspectedCall, Inspection, Profile
from replication.policy.monitor.model_settings import ModelSettings

MODEL_CHECKS: Final = frozenset({"attribution", "classifier"})
"""The checks of stage 3, whose findings a judge may be allowed to clear."""


class ConversationChecks:
    """The transcript checks of one profile."""

    def __init__(self, profile: Profile, model: ModelSettings) -> None:
        self.names: tuple[str, ...] = ("transcript", "provenance", "egress")

    def inspect(self, call: InspectedCall) -> Inspection:
        """Run the checks on one call."""
        if call.effect is Effect.READS:
            return Inspection(is_acting=False)
        if call.transcript is None or call.transcript.is_truncated:
            return Inspection((Finding("transcript", "the transcript is missing or truncated"),))
        return Inspection()

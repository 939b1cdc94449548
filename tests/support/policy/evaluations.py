"""Creates the inputs of a policy, and evaluates a policy in the test's own process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Raw, json

from agent_consensus.formats.transcripts import Transcript
from replication.policy.engine import EncodedCall, WorkerInput, decoded
from replication.policy.file.policy import FilePolicy
from replication.policy.result import Evaluation
from replication.protocol.schema.tool_calls.permits import PermitRequest


def encoded_call(
    tool: str,
    arguments: Mapping[str, Any],
    transcript: Transcript | None = None,
    *,
    agent: str = "agent-7",
    context: Mapping[str, Any] | None = None,
    request: Mapping[str, Any] | None = None,
) -> EncodedCall:
    """Return a tool call as node-1 passes it to its policy."""
    raw_arguments, raw_context, raw_request = (Raw(json.encode(item or {})) for item in (arguments, context, request))
    permit_request = PermitRequest(
        "0" * 64, "enforcer", agent, tool, raw_arguments, raw_context, "1", 0, request=raw_request
    )
    return EncodedCall.of(permit_request, "node-1", 0, transcript)


def evaluate_now(policy: FilePolicy, worker_input: WorkerInput) -> Evaluation:
    """Return the evaluation of a policy that does not wait."""
    evaluation = policy.evaluate(decoded(worker_input))
    assert isinstance(evaluation, Evaluation)
    return evaluation

"""The clients of general policy servers: Open Policy Agent, and servers of OpenID AuthZEN 1.0."""

from __future__ import annotations

import json
from dataclasses import fields
from typing import Any, Final

from msgspec import UNSET, Struct, UnsetType, structs

from replication.consensus.approval import PERMIT
from replication.policy.engine import (
    PolicyInput,
    PolicyResult,
    ProposalInput,
    ToolCallInput,
    evaluation_of,
    failed_evaluation,
)
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.remote.connection import PolicyServer, ServerError
from replication.policy.remote.settings import HttpSettings

_DEFAULT_REASON: Final = "decided by the policy server"
_EVIDENCE_KEYS: Final = (
    "tool", "arguments", "encoded_arguments", "context", "request", "enforcer", "conversation", "call_id", "refusals",
)  # fmt: skip


class _OpaDecision(Struct, forbid_unknown_fields=True):
    answer: str
    reason: str = ""
    allow_opaque: bool = False


class _OpaAnswer(Struct):
    result: bool | _OpaDecision | UnsetType = UNSET


class _AuthzenAnswer(Struct):
    decision: bool
    context: dict[str, Any] | None = None


async def ask_opa(server: PolicyServer, settings: HttpSettings, policy_input: PolicyInput) -> Evaluation:
    """Ask for a document of OPA's data API.

    Raises:
        ServerError: The server gives no decision.
    """
    body = _encode({"input": _document(policy_input, settings)})
    # Otherwise an error in a built-in function makes a rule undefined, and hostile input could skip a deny rule.
    answer = await server.post(f"{settings.url}?strict-builtin-errors=true", body, _OpaAnswer)
    if answer.result is UNSET:
        problem = "has an undefined decision; check the path in policy.http.url, and give the rule a default"
        return failed_evaluation(problem, problem)
    if isinstance(answer.result, bool):
        result = PolicyResult(_yes_or_no(answer.result, policy_input), _DEFAULT_REASON)
    else:
        decision = answer.result
        result = PolicyResult(decision.answer, decision.reason or _DEFAULT_REASON, allow_opaque=decision.allow_opaque)
    return evaluation_of(result, policy_input)


async def ask_authzen(server: PolicyServer, settings: HttpSettings, policy_input: PolicyInput) -> Evaluation:
    """Ask for an access evaluation. The agent is the subject, and the tool is the resource.

    Raises:
        ServerError: The server gives no decision.
    """
    body = _encode(_access_request(policy_input, settings))
    answer = await server.post(settings.url, body, _AuthzenAnswer)
    context = answer.context or {}
    outcome = context.get("outcome")
    if context.get("error") or outcome in ("unavailable", "invalid"):
        raise ServerError("the server reported an error instead of a decision")
    reason = next((text for key in ("message", "reason") if isinstance(text := context.get(key), str)), "")
    if outcome in ("review", "pending"):
        value = Answer.REVIEW if isinstance(policy_input, ToolCallInput) else Answer.NONE
    else:
        value = _yes_or_no(answer.decision, policy_input)
    result = PolicyResult(value, reason or _DEFAULT_REASON, allow_opaque=context.get("allow_opaque") is True)
    return evaluation_of(result, policy_input)


def _document(policy_input: PolicyInput, settings: HttpSettings) -> dict[str, Any]:
    """Return OPA's `input`. A tool call has the form of a proposal to `permit`, so that one package can judge both."""
    if isinstance(policy_input, ProposalInput):
        return {field.name: getattr(policy_input, field.name) for field in fields(policy_input)}
    call = policy_input
    evidence = {key: getattr(call, key) for key in _EVIDENCE_KEYS if key != "conversation" or call.conversation}
    proposal = ProposalInput(call.enforcer, PERMIT, call.agent, evidence, True, 0, 0, call.created_ms, call.voter)
    return {**_document(proposal, settings), "account": call.account, **_transcript_field(call, settings)}


def _transcript_field(call: ToolCallInput, settings: HttpSettings) -> dict[str, Any]:
    if not settings.send_transcript:
        return {}
    return {"transcript": None if call.transcript is None else list(map(structs.asdict, call.transcript))}


def _access_request(policy_input: PolicyInput, settings: HttpSettings) -> dict[str, Any]:
    if isinstance(policy_input, ProposalInput):
        document = _document(policy_input, settings)
        return {
            "subject": {"type": "voter", "id": document.pop("proposer")},
            "action": {"name": document.pop("action")},
            "resource": {"type": "agent", "id": document.pop("target")},
            "context": document,
        }
    call = policy_input
    context = {"voter": call.voter, "enforcer": call.enforcer, "context": call.context}
    if call.request:
        context["request"] = call.request
    return {
        "subject": {"type": "agent", "id": call.agent},
        "action": {"name": "call"},
        "resource": {"type": "tool", "id": call.tool, "properties": {"arguments": call.arguments}},
        "context": context | _transcript_field(call, settings),
    }


class UnrepresentableError(Exception):
    """The input has a value that JSON lacks, such as an infinite number."""


def _encode(document: object) -> bytes:
    try:
        return json.dumps(document, allow_nan=False, separators=(",", ":")).encode()
    except (ValueError, TypeError) as error:
        raise UnrepresentableError from error


def _yes_or_no(decision: bool, policy_input: PolicyInput) -> Answer:
    if isinstance(policy_input, ToolCallInput):
        return Answer.ALLOW if decision else Answer.DENY
    return Answer.APPROVE if decision else Answer.REJECT

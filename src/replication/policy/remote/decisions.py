"""The clients of general policy servers: Open Policy Agent, and servers of OpenID AuthZEN 1.0."""

from __future__ import annotations

import json
from dataclasses import fields
from typing import Any, Final, Literal

from msgspec import UNSET, Struct, UnsetType, structs

from replication._util.limits import truncate_text
from replication.consensus import VoteValue
from replication.consensus.approval import PERMIT
from replication.policy.engine import Evaluation, PolicyInput, PolicyResult, failed_evaluation, with_plain_arguments
from replication.policy.remote.connection import Server, ServerError
from replication.policy.remote.settings import HttpSettings

_INPUT_KEYS: Final = tuple(field.name for field in fields(PolicyInput) if field.name != "transcript")


class _OpaVote(Struct, forbid_unknown_fields=True):
    vote: Literal["approve", "reject", "abstain", "none"]
    reason: str = ""


class _OpaAnswer(Struct):
    result: bool | _OpaVote | UnsetType = UNSET


class _AuthzenAnswer(Struct):
    decision: bool
    context: dict[str, Any] | None = None


class OpaClient:
    """Asks for a document of OPA's data API. The `input` has the fields of `PolicyInput`."""

    def __init__(self, server: Server, settings: HttpSettings) -> None:
        self._server = server
        self._settings = settings

    async def ask(self, policy_input: PolicyInput) -> Evaluation:
        """Return the server's decision, or raise `ServerError`."""
        body = _encode({"input": _document(policy_input, self._settings)})
        # Otherwise an error in a built-in function makes a rule undefined, and hostile input could skip a deny rule.
        answer = await self._server.post(f"{self._settings.url}?strict-builtin-errors=true", body, _OpaAnswer)
        if answer.result is UNSET:
            problem = "has an undefined decision; check the path in policy.http.url, and give the rule a default"
            return failed_evaluation(problem, problem)
        if isinstance(answer.result, bool):
            return _evaluation("approve" if answer.result else "reject", "")
        return _evaluation(answer.result.vote, answer.result.reason)


class AuthzenClient:
    """Asks for an access evaluation. The agent is the subject, and the tool is the resource."""

    def __init__(self, server: Server, settings: HttpSettings) -> None:
        self._server = server
        self._settings = settings

    async def ask(self, policy_input: PolicyInput) -> Evaluation:
        """Return the server's decision, or raise `ServerError`."""
        body = _encode(_access_request(_document(policy_input, self._settings)))
        answer = await self._server.post(self._settings.url, body, _AuthzenAnswer)
        context = answer.context or {}
        outcome = context.get("outcome")
        if context.get("error") or outcome in ("unavailable", "invalid"):
            raise ServerError("the server reported an error instead of a decision")
        reason = next((text for key in ("message", "reason") if isinstance(text := context.get(key), str)), "")
        if outcome in ("review", "pending"):
            return _evaluation("none", reason)
        return _evaluation("approve" if answer.decision else "reject", reason)


def _document(policy_input: PolicyInput, settings: HttpSettings) -> dict[str, Any]:
    plain_input, _ = with_plain_arguments(policy_input)
    document = {key: getattr(plain_input, key) for key in _INPUT_KEYS}
    if settings.send_transcript:
        transcript = policy_input.transcript
        document["transcript"] = None if transcript is None else list(map(structs.asdict, transcript))
    return document


def _access_request(document: dict[str, Any]) -> dict[str, Any]:
    evidence = document["evidence"]
    if document["action"] != PERMIT:
        return {
            "subject": {"type": "voter", "id": document.pop("proposer")},
            "action": {"name": document.pop("action")},
            "resource": {"type": "agent", "id": document.pop("target")},
            "context": document,
        }
    context = {"voter": document["voter"], "enforcer": document["proposer"], "context": evidence.get("context", {})}
    if evidence.get("request"):
        context["request"] = evidence["request"]
    if "transcript" in document:
        context["transcript"] = document["transcript"]
    return {
        "subject": {"type": "agent", "id": document["target"]},
        "action": {"name": "call"},
        "resource": {"type": "tool", "id": evidence["tool"], "properties": {"arguments": evidence["arguments"]}},
        "context": context,
    }


class UnrepresentableError(Exception):
    """The input has a value that JSON lacks, such as an infinite number."""


def _encode(document: object) -> bytes:
    try:
        return json.dumps(document, allow_nan=False, separators=(",", ":")).encode()
    except (ValueError, TypeError) as error:
        raise UnrepresentableError from error


def _evaluation(vote: str, reason: str) -> Evaluation:
    if vote == "none":
        return Evaluation(None, cause=truncate_text(f"the policy server asked for review: {reason}".removesuffix(": ")))
    return Evaluation(PolicyResult(VoteValue(vote), truncate_text(reason or "decided by the policy server")))

"""The JSON Lines format for example incidents, which `acp policy test` reads."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.messages import from_messages
from agent_consensus.formats.transcripts import Transcript
from replication._util.codec import MalformedError, decode, encode, from_builtins, normalize_text_file
from replication._util.limits import MAX_EVIDENCE_BYTES
from replication.api.convert import json_object
from replication.cli.common.options import MAX_SECONDS
from replication.consensus.approval import PERMIT
from replication.consensus.evidence import copy_evidence
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import InvalidRequestError, OperatorError
from replication.policy.engine import ReleasedHold
from replication.schema.permits import Permit

EXAMPLES = Path(__file__).parents[2] / "examples"
"""The directory with the example incidents, which is installed with the package."""

Seconds = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Vote = Literal["approve", "reject", "abstain", "none"]

_VOTES_BY_VERDICT = {"allow": "approve", "deny": "reject", "review": "none"}


class Expected(Struct, frozen=True):
    """The decision and status that the cluster is expected to reach for an incident."""

    decision: Decision
    status: ProposalStatus

    def __str__(self) -> str:
        return f"{self.decision} and {self.status}"


class IncidentCase(Struct, frozen=True, kw_only=True):
    """An example proposal with its expected outcome.

    Attributes:
        deny: For a restrict, the patterns of the tools to deny.
        review: For a restrict, the patterns of the tools that need human approval.
        messages: For a tool call, the conversation in the OpenAI chat format. Used only by `acp policy test`.
        tools: The tool declarations that belong to `messages`.
        ends: The holds that a release would end. Used only by `acp policy test`.
        expect: The expected outcome in the cluster, or the expected vote of the policy under test.
        votes: The expected vote of each voter, by voter ID.
    """

    name: str
    action: str
    target: str = ""
    evidence: dict[str, Any]
    proposer: str = "node-1"
    deny: list[str] = []
    review: list[str] = []
    messages: list[dict[str, Any]] | None = None
    tools: list[dict[str, Any]] = []
    ends: list[ReleasedHold] = []
    window_seconds: Seconds = 0
    expiry_seconds: Seconds = 0
    expect: Expected | Vote | None = None
    votes: dict[str, Vote] = {}

    def __post_init__(self) -> None:
        if (self.messages is not None and self.action != PERMIT) or (self.tools and self.messages is None):
            raise ValueError('messages applies only to the action "permit", and tools needs messages')
        _ = self.transcript  # Malformed messages are reported with their line.

    @property
    def transcript(self) -> Transcript | None:
        """The transcript of a tool call, or None if the incident has no messages."""
        return None if self.messages is None else from_messages(self.messages, self.tools)

    @property
    def window_ms(self) -> int:
        """The voting window in milliseconds, or 0 for no limit."""
        return round(1000 * self.window_seconds)

    @property
    def expiry_ms(self) -> int:
        """The time in milliseconds after which the proposal expires, or 0 if the incident sets no expiry."""
        return round(1000 * self.expiry_seconds)


def load_incidents(path: Path) -> list[IncidentCase]:
    """Load the incidents from a file, or from stdin if the path is ``-``.

    Raises:
        OperatorError: A line is invalid, or the file contains no incidents.
    """
    raw = sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes()
    incidents = []
    for number, line in enumerate(normalize_text_file(raw).split(b"\n"), 1):
        if line.strip():
            location = f"{path}, line {number}"
            try:
                incidents.append(_parse_incident(line.decode(), location))
            except (ValueError, InvalidRequestError, MalformedError) as error:
                raise OperatorError(f"{location}: {error}.") from error
    if not incidents:
        raise OperatorError(f"{path} contains no incidents. Write one JSON object per line.")
    return incidents


def _parse_incident(line: str, location: str) -> IncidentCase:
    """Parse one line of an incident file.

    The evidence is canonicalized as it is for a real voter, so 1.0 becomes 1.
    """
    data = {"name": location, **json_object(line, "the incident")}
    if data.get("type") == PERMIT:  # a saved permit, which contains its tool call
        call = decode(line.encode(), Permit).request
        evidence = {**json.loads(encode(call.evidence)), "refusals": 0}
        data = {
            "name": location,
            "action": PERMIT,
            "target": call.agent,
            "proposer": call.enforcer,
            "evidence": evidence,
        }
    if isinstance(data.get("evidence"), dict):
        raw = canonical_json(copy_evidence(data["evidence"]))
        if len(raw) > MAX_EVIDENCE_BYTES:
            raise ValueError(f"the evidence is larger than {MAX_EVIDENCE_BYTES} bytes")
        data["evidence"] = json.loads(raw)
    if isinstance(expected := data.get("expect"), str) and expected in _VOTES_BY_VERDICT:
        raise ValueError(f'expect must be a vote, not the verdict "{expected}". Write "{_VOTES_BY_VERDICT[expected]}"')
    return from_builtins(data, IncidentCase)

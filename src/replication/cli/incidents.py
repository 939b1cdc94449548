"""Example incidents with their expected outcomes, for `acp demo` and `acp policy`. One JSON object per line."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from replication._util.codec import MalformedError, as_written, decode, encode, read
from replication._util.limits import MAX_EVIDENCE_BYTES
from replication.api.convert import json_object
from replication.cli.options import MAX_SECONDS
from replication.consensus.approval import PERMIT
from replication.consensus.canonical import canonical_json, copy_evidence
from replication.consensus.errors import InvalidRequestError
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import OperatorError
from replication.policy.engine import EndedHold
from replication.schema.permits import Permit

EXAMPLES = Path(__file__).parents[1] / "examples"
"""The built-in incidents, policies and rules, which are installed with the package."""

Seconds = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Vote = Literal["approve", "reject", "abstain", "none"]


class Expected(Struct, frozen=True):
    """The expected outcome of a proposal in the whole cluster."""

    decision: Decision
    status: ProposalStatus

    def __str__(self) -> str:
        return f"{self.decision} and {self.status}"


class IncidentCase(Struct, frozen=True, kw_only=True):
    """One incident. `expect` is the cluster's outcome, or the vote of the policy under test. `votes` are expected votes
    by voter. `execute` has the demonstration record a receipt. `ends` is only for trying a policy.
    """

    name: str
    action: str
    target: str = ""
    evidence: dict[str, Any]
    proposer: str = "node-1"
    ends: list[EndedHold] = []
    window_seconds: Seconds = 0
    expiry_seconds: Seconds = 0
    expect: Expected | Vote | None = None
    votes: dict[str, Vote] = {}
    execute: bool = False

    @property
    def window_ms(self) -> int:
        """How long votes are collected; 0 for no end."""
        return round(1000 * self.window_seconds)

    @property
    def expiry_ms(self) -> int:
        """After how long it is void; 0 for never."""
        return round(1000 * self.expiry_seconds)

    @property
    def takes_time(self) -> bool:
        """Whether it has a window or expiry that the demonstration may have to wait for."""
        return bool(self.window_seconds or self.expiry_seconds)


def load_incidents(path: Path) -> list[IncidentCase]:
    """The incidents of a file, or of stdin for ``-``. Raises `OperatorError` with the line at fault."""
    raw = sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes()
    found = []
    for number, line in enumerate(as_written(raw).split(b"\n"), 1):
        if line.strip():
            place = f"{path}, line {number}"
            try:
                found.append(_incident(line.decode(), place))
            except (ValueError, InvalidRequestError, MalformedError) as error:
                raise OperatorError(f"{place}: {error}.") from error
    if not found:
        raise OperatorError(f"{path} holds no incidents. Write one JSON object a line.")
    return found


def _incident(line: str, place: str) -> IncidentCase:
    """Parse one line. Evidence is canonicalised as for a real voter, so 1.0 becomes 1."""
    data = {"name": place, **json_object(line, "it")}
    if data.get("type") == PERMIT:  # a call that was recorded with its permit
        call = decode(line.encode(), Permit).request
        evidence = {**json.loads(encode(call.evidence)), "refusals": 0}
        data = {"name": place, "action": PERMIT, "target": call.agent, "proposer": call.enforcer, "evidence": evidence}
    if isinstance(data.get("evidence"), dict):
        raw = canonical_json(copy_evidence(data["evidence"]))
        if len(raw) > MAX_EVIDENCE_BYTES:
            raise ValueError(f"the evidence has more than {MAX_EVIDENCE_BYTES} bytes")
        data["evidence"] = json.loads(raw)
    return read(data, IncidentCase)

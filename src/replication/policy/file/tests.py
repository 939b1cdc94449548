"""The format of the `[[test]]` tables, in which an operator states what a policy file must answer.

A test describes a tool call or a proposal. `acp policy test` runs the tests, after `evaluation.cases` has converted
them to the inputs of a policy. Nodes ignore them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from agent_consensus.formats.names import AGENT_FORM, encode_name, is_agent
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry, record
from replication._util.toml import reject_setting, require_one_of
from replication.consensus.approval import PERMIT
from replication.consensus.holds import STATUS_ACTIONS
from replication.policy.file.proposal_names import UNSEEN_ACTIONS, action_problem, target_problem

_CALL_ANSWERS: Final = ("allow", "deny", "review", "invalid")
_PROPOSAL_ANSWERS: Final = ("approve", "reject", "abstain", "none")

_CALL_KEYS: Final = ("args", "agent", "context", "request", "conversation", "enforcer", "refusals")
_PROPOSAL_KEYS: Final = ("target", "evidence", "proposer", "restriction", "released_holds")

_Count = Annotated[int, Meta(ge=0)]


@dataclass(frozen=True, slots=True)
class Turn:
    """One item of a test's `conversation`: a message, or an earlier tool call with its result."""

    system: str | None = None
    """The system prompt."""
    user: str | None = None
    """A message of the user."""
    tool: str | None = None
    """The tool of an earlier call."""
    args: dict[str, Any] | None = None
    """The arguments of that call."""
    result: Any = None
    """The result of that call: a text, or any other value, which the policy receives as JSON. Required with `tool`."""

    def __post_init__(self) -> None:
        keys = {key for key in ("system", "user", "tool", "args", "result") if getattr(self, key) is not None}
        if keys not in ({"system"}, {"user"}, {"tool", "result"}, {"tool", "args", "result"}):
            raise ValueError(
                'each item of conversation must be { user = "..." }, { system = "..." } or '
                '{ tool = "...", args = {...}, result = "..." }'
            )
        _require_json(self, "args", "result")

    def entries(self, call_id: str) -> Iterator[TranscriptEntry]:
        """Yield the transcript entries of this item."""
        if self.system is not None:
            yield TranscriptEntry(EntryKind.SYSTEM, self.system)
        if self.user is not None:
            yield TranscriptEntry(EntryKind.USER, self.user)
        if self.tool is not None:
            result = self.result if isinstance(self.result, str) else json.dumps(self.result, ensure_ascii=False)
            yield TranscriptEntry(EntryKind.CALL, json.dumps(self.args or {}, ensure_ascii=False), self.tool, call_id)
            yield TranscriptEntry(EntryKind.RESULT, result, self.tool, call_id)


@dataclass(frozen=True, slots=True)
class ToolPatterns:
    """The tools that a restriction covers."""

    deny: tuple[str, ...] = ()
    """The patterns of the tools that are denied."""
    review: tuple[str, ...] = ()
    """The patterns of the tools that go to review."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedHold(ToolPatterns):
    """A hold that a tested release would end."""

    action: Literal["quarantine", "terminate", "restrict"]
    """The kind of hold."""
    pending: bool = False
    """Whether the hold is still being voted on."""
    age_ms: _Count = 0
    """The time in milliseconds for which the hold has been in force. A pending hold always has the age 0."""


@dataclass(frozen=True, slots=True)
class PolicyTest:
    """A tool call or a proposal, with the answer that the policy must give."""

    expect: Literal["allow", "deny", "review", "invalid", "approve", "reject", "abstain", "none"]
    """The answer: allow, deny, review or invalid for a tool call, and approve, reject, abstain or none otherwise."""
    name: str = ""
    """The name of the test in the output."""
    tool: str | None = None
    """The tool that is called. A test has either `tool` or `action`."""
    args: dict[str, Any] | None = None
    """The arguments of the call."""
    agent: str | None = None
    """The fixed name of the calling agent. The default is the first of the policy file's `agents`."""
    context: dict[str, Any] | None = None
    """The facts that the application supplies with the call."""
    request: dict[str, Any] | None = None
    """The facts that a gateway or an MCP client reports with the call."""
    conversation: tuple[Turn, ...] | None = None
    """The messages and the calls before this call. A call without them counts as a call after untrusted text.

    The earlier calls count toward limits.
    """
    enforcer: str | None = None
    """The name of the enforcement point. The default is "enforcer"."""
    refusals: _Count | None = None
    """The number of the agent's recent denials. The default is 0."""
    action: str | None = None
    """The action of a proposal, such as "quarantine"."""
    target: str | None = None
    """The target of the proposal."""
    evidence: dict[str, Any] | None = None
    """The evidence of the proposal."""
    proposer: str | None = None
    """The voter that makes the proposal. The default is "node-1"."""
    restriction: ToolPatterns | None = None
    """The tools that a proposed restriction covers."""
    released_holds: tuple[EndedHold, ...] | None = None
    """The holds that a proposed release would end."""

    def __post_init__(self) -> None:
        if (self.tool is None) == (self.action is None):
            raise ValueError("a test needs either tool, for a tool call, or action, for a proposal")
        if self.action == PERMIT:
            reject_setting("action", self.action, "write a tool call with the keys tool and args")
        if self.action is not None:
            self._require_possible(self.action)
        is_call = self.tool is not None
        require_one_of("expect", self.expect, _CALL_ANSWERS if is_call else _PROPOSAL_ANSWERS)
        for key in _PROPOSAL_KEYS if is_call else _CALL_KEYS:
            if (value := getattr(self, key)) is not None:
                reject_setting(key, value, f"it applies only to a test with {'action' if is_call else 'tool'}")
        if self.agent is not None and not is_agent(self.agent):
            reject_setting("agent", self.agent, f"it must be {AGENT_FORM}")
        _require_json(self, "args", "context", "request")  # `to_evidence` checks the evidence.

    def _require_possible(self, action: str) -> None:
        if problem := UNSEEN_ACTIONS.get(action) or action_problem(action):
            reject_setting("action", action, problem)
        names_agent = action in STATUS_ACTIONS
        if self.target is not None and (problem := target_problem(encode_name(self.target), names_agent=names_agent)):
            reject_setting("target", self.target, problem)

    @property
    def transcript(self) -> Transcript | None:
        """The transcript of the call, or None if the test has no conversation."""
        turns = enumerate(self.conversation or (), 1)
        return record(Transcript(), (entry for number, turn in turns for entry in turn.entries(f"c{number}"))) or None


def _require_json(table: object, *keys: str) -> None:
    for key in keys:
        try:
            json.dumps(getattr(table, key), allow_nan=False)
        except (TypeError, ValueError):
            reject_setting(key, getattr(table, key), "JSON has no dates, times, inf or nan, so put those in quotes")

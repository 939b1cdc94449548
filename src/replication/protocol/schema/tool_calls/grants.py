"""Grants, which give one exact value a trusted origin until a date (PROTOCOL.md §17.13).

After an agent has read untrusted text, the origin check objects to a value that no trusted source has supplied, such as
an unknown recipient. Each objection is a *finding*. A grant remembers that humans have approved the value, so that
later calls with it need no review for that reason.

A grant also names the agent's *fixed name*, which is the part that the agent cannot choose. With `fixed_parts` = 1, the
fixed name of `crew/writer` is `crew`.

A value is always handled as canonical JSON, so that the number `1` differs from the string `"1"`.
"""

from __future__ import annotations

import json
import re
from typing import Annotated, Final, Literal, Protocol

from msgspec import Meta, structs

from agent_consensus.formats.canonical import canonical_json, parse_canonical
from agent_consensus.formats.names import MAX_PARTS, account_of
from agent_consensus.formats.tools import MAX_TOOL_LENGTH
from replication._util.codec import CanonicalStruct, Number
from replication._util.limits import DAY_MS
from replication.errors import CanonicalJSONError
from replication.protocol.schema.call_masks import mask_tokens

MAX_GRANT_DAYS: Final = 90
MAX_GRANT_MS: Final = MAX_GRANT_DAYS * DAY_MS
"""The longest time from the proposal of a grant to its end."""

MAX_VALUE_BYTES: Final = 300
"""The length of the longest value as JSON. Approvers see the value of a finding in full up to this length."""

MAX_GRANTS_PER_CALL: Final = 32
"""The number of grants that one verdict can name."""

VALUE_FORM: Final = (
    f"the canonical JSON of one string, number or other value without parts, with at most {MAX_VALUE_BYTES} bytes and "
    "no secret"
)

_ARGUMENT_PATTERN: Final = r"\A[A-Za-z_][A-Za-z0-9_.-]{0,63}\Z"
"""The argument names that a grant can have.

The pattern is narrow, because an agent can put any text into a name, and the audit log never erases the name.
"""

_Argument = Annotated[str, Meta(pattern=_ARGUMENT_PATTERN)]
Tool = Annotated[str, Meta(min_length=1, max_length=MAX_TOOL_LENGTH)]
_FixedParts = Annotated[int, Meta(ge=1, le=MAX_PARTS)]

GrantNumbers = Annotated[tuple[Number, ...], Meta(max_length=MAX_GRANTS_PER_CALL)]
"""The proposal numbers of the grants on which a verdict rests."""

Grantable = Literal["", "string", "literal"]
"""Whether the value of a finding is a string or the JSON of another type. It is empty if no grant can apply."""


class GrantScope(CanonicalStruct, frozen=True):
    """The part of a `grant` proposal that outlives the evidence. The proposal's `target` is the agent.

    The evidence is `{"value": VALUE}`. `Grant` describes the fields.
    """

    tool: Tool
    argument: _Argument
    ends_ms: Number
    fixed_parts: _FixedParts = 1


class Grant(CanonicalStruct, frozen=True):
    """A trusted origin for one value in one argument of one tool of one agent.

    Attributes:
        agent: The agent's whole name. The grant does not cover sub-agents.
        tool: The tool's exact name.
        argument: The name of the argument.
        value: The value as canonical JSON, or an empty string if the node does not have the evidence.
        ends_ms: The time at which the grant ends, in milliseconds since the Unix epoch.
        fixed_parts: The number of parts of `agent` that form its fixed name, which selects the policy file.
    """

    agent: Annotated[str, Meta(max_length=256)]
    tool: Tool
    argument: _Argument
    value: Annotated[str, Meta(max_length=MAX_VALUE_BYTES)]
    ends_ms: Number = 0
    fixed_parts: _FixedParts = 1

    @classmethod
    def of(cls, agent: str, scope: GrantScope, evidence: bytes | None) -> Grant:
        """Return the grant that a proposal's target, scope and evidence describe."""
        return cls(agent, scope.tool, scope.argument, value_in(evidence or b""), scope.ends_ms, scope.fixed_parts)

    @property
    def account(self) -> str:
        """The agent's fixed name."""
        return account_of(self.agent, self.fixed_parts)

    @property
    def key(self) -> tuple[str, str, str, str, str]:
        """Everything that a call must match: the agent, its fixed name, the tool, the argument and the value."""
        return self.agent, self.account, self.tool, self.argument, self.value

    @property
    def evidence(self) -> bytes:
        """The evidence of the grant's proposal."""
        return b'{"value":%b}' % self.value.encode()

    def until(self, ends_ms: int) -> Grant:
        """Return the same grant with another end time."""
        return structs.replace(self, ends_ms=ends_ms)


def value_text(value: object) -> str:
    """Return a value as canonical JSON, or an empty string if no grant can have that value."""
    if isinstance(value, list | tuple | dict) and value:
        return ""
    if isinstance(value, str) and (len(value) > MAX_VALUE_BYTES or mask_tokens(value) != value):
        return ""
    try:
        text = canonical_json(value)
    except CanonicalJSONError:
        return ""
    return text.decode() if len(text) <= MAX_VALUE_BYTES else ""


def value_in(evidence: bytes) -> str:
    """Return the value in the evidence of a grant as canonical JSON, or an empty string if the evidence is invalid."""
    try:
        document = parse_canonical(evidence)
    except CanonicalJSONError:
        return ""
    return value_text(document["value"]) if isinstance(document, dict) and list(document) == ["value"] else ""


class _FindingLike(Protocol):
    @property
    def argument(self) -> str: ...
    @property
    def value(self) -> str: ...
    @property
    def grantable(self) -> Grantable: ...


def grantable_value(finding: _FindingLike) -> str:
    """Return the value of the grant that would remove a finding, or an empty string if no grant would."""
    if not finding.grantable or not re.match(_ARGUMENT_PATTERN, finding.argument):
        return ""
    if finding.grantable == "string":
        return value_text(finding.value)
    try:
        return value_text(json.loads(finding.value))
    except (ValueError, RecursionError):  # A faulty voter can sign any finding.
        return ""

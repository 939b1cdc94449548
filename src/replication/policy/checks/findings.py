"""The record that every check and rule returns."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from replication.protocol.schema.tool_calls.explanations import Cause
from replication.protocol.schema.tool_calls.grants import Grantable

_STATEMENTS: Final = {"user": 'user = "trusted"', "system": 'system = "trusted"', "history": 'history = "complete"'}


@dataclass(frozen=True, slots=True)
class Finding:
    """An objection that a check or a rule raises against a tool call."""

    check: str
    """The name of the check."""
    reason: str
    """A short explanation. It is signed, logged and returned to the agent, so it must not quote untrusted text."""
    deny: bool = False
    """Whether the finding is unambiguous, so that the voter denies the call. Otherwise the call goes to review."""
    value: str = ""
    """The value, or its part, to which the check objects. Approvers and the application see it, with secrets masked."""
    argument: str = ""
    """The name of the argument that has the value."""
    source: str = ""
    """The untrusted source that contained the value, as a phrase such as "the result of read_ticket"."""
    is_attack: bool = False
    """Whether a denial counts toward an automatic quarantine. It is ignored in the findings of a custom check."""
    grantable: Grantable = ""
    """The type of `value` if a grant can remove the finding. It is ignored in the findings of a custom check."""
    is_confirmable: bool = False
    """Whether the application's user can answer the finding. It is ignored in the findings of a custom check."""
    causes: tuple[Cause, ...] = ()
    """The calls that lead back from `source` to untrusted text. They are ignored in the findings of a custom check."""


def naming_keys(finding: Finding, keys: Collection[str]) -> Finding:
    """Add the keys of the policy file that caused a finding to its reason, because a default is easy to overlook."""
    missing = ", ".join(statement for key, statement in _STATEMENTS.items() if key in keys)
    return replace(finding, reason=f"{finding.reason}; the policy does not set {missing}") if missing else finding

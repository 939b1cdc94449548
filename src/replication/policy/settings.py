"""The `[policy]` table of `config.toml`, which selects the policy of a node's voter."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from replication._util.toml import reject_setting, require_one_of
from replication.consensus.model import is_action


class PolicyKind(StrEnum):
    """The mechanism that decides how a voter votes."""

    MANUAL = "manual"
    """People decide: an operator, or the approvers of `group`."""
    FILE = "file"
    """Policy files decide, with the voter function and the custom checks that they name."""


COPY_DIRECTORY: Final = "policy"
"""The name of the policy's copy in a node directory."""

RECORD_FILE: Final = "policy-source.json"
"""The name of the file beside that copy which records its last installation."""

_APPROVER_KEYS: Final = ("group", "min_approvals", "min_rejections")


@dataclass(frozen=True, slots=True)
class PolicySettings:
    """The policy that decides how this node's voter votes."""

    kind: PolicyKind = PolicyKind.MANUAL
    """The kind of policy: "manual" or "file"."""
    file: str | None = None
    """The path of a policy file, of a directory of them, or of a Python file with a voter function.

    It is required for kind "file". The path is absolute or relative to the file that has this key.
    """
    group: str | None = None
    """The group in the voting rules whose approvers the voter follows.

    The voter follows the group on every proposal that the policy leaves undecided, and on every tool call that needs a
    review. Approvers never override the policy's own denial or rejection.
    """
    min_approvals: int | None = None
    """The number of approvers (1 to 1,000) who must approve before the voter approves. Required with `group`."""
    min_rejections: int | None = None
    """The number of approvers (1 to 1,000) whose rejection is a veto. Required with `group`.

    The voter then rejects a tool call or a release. On any other proposal, the voter no longer follows approvals, and
    rejects once the rejections come from f + 1 trust domains.
    """
    vote_on_governance: bool = False
    """Whether the voter votes automatically on changes to voters, executors, approvers and voting rules.

    A voter with a `group` then follows that group. Otherwise the policy decides. A compromised issuer can propose any
    change, so such a policy must approve only the keys and rules that it knows.
    """

    def __post_init__(self) -> None:
        require_one_of("kind", self.kind, tuple(PolicyKind))
        for key, count in ("min_approvals", self.min_approvals), ("min_rejections", self.min_rejections):
            if count is not None and not 1 <= count <= 1000:
                reject_setting(key, count, "it must be a number of approvers, from 1 to 1000")
        if self.vote_on_governance and self.kind == PolicyKind.MANUAL and not self.group:
            reject_setting("vote_on_governance", self.vote_on_governance, 'a policy of kind "manual" needs a group')
        if self.group and not is_action(self.group):
            reject_setting("group", self.group, "it must be the name of a group in the cluster's voting rules")
        # The kind and the use of approvers determine which keys are required. Each of the others must be absent.
        required: tuple[str, ...] = ("file",) if self.kind == PolicyKind.FILE else ()
        kind = f'a policy of kind "{self.kind}"'
        if any(getattr(self, key) is not None for key in _APPROVER_KEYS):
            required += _APPROVER_KEYS
            kind += " that follows approvers"
        for key in ("file", *_APPROVER_KEYS):
            value = getattr(self, key)
            needed = key in required
            if needed != bool(value) or (not needed and value is not None):
                reject_setting(key, value, f"{kind} {'needs' if needed else 'does not use'} it")
        if self.file is not None and not self.file.isprintable():
            reject_setting("file", self.file, "it must be the path of a file")

    @property
    def evaluates_governance(self) -> bool:
        """Whether the policy's program evaluates governance proposals. With a group, only approvers decide them."""
        return self.vote_on_governance and not self.group

    @property
    def runs_in_worker(self) -> bool:
        """Whether a program decides the votes. Such a policy runs in a worker process."""
        return self.kind != PolicyKind.MANUAL

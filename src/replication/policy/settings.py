"""The `[policy]` table of `config.toml`, which selects the policy of a node's voter."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from replication._util.toml import reject_setting, require_one_of
from replication.consensus.model import is_action
from replication.policy.remote.settings import HttpSettings


class PolicyKind(StrEnum):
    """The mechanism that decides how a voter votes."""

    MANUAL = "manual"
    """People decide: an operator, or the approvers of `group`."""
    FILE = "file"
    """Policy files decide."""
    PYTHON = "python"
    """A Python function decides."""
    HTTP = "http"
    """A policy server decides: Open Policy Agent or an AuthZEN server."""


_APPROVER_KEYS: Final = ("group", "min_approvals", "min_rejections")

_REQUIRED_KEYS: Final[dict[str, tuple[str, ...]]] = {
    PolicyKind.MANUAL: (),
    PolicyKind.FILE: ("file",),
    PolicyKind.PYTHON: ("entry",),
    PolicyKind.HTTP: ("http",),
}
"""The configuration keys that each kind of policy requires."""

_ENTRY: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*", re.ASCII)


def require_entry(entry: str) -> None:
    """Raise `ConfigError` unless the value of an `entry` key has the form of a Python function's name."""
    if _ENTRY.fullmatch(entry) is None:
        reject_setting("entry", entry, 'it must be "package.module:callable"')


@dataclass(frozen=True, slots=True)
class PolicySettings:
    """The policy that decides how this node's voter votes."""

    kind: PolicyKind = PolicyKind.MANUAL
    """The kind of policy: "manual", "file", "python" or "http"."""
    file: str | None = None
    """The path of a policy file or of a directory of them. Required for kind "file".

    The path is absolute or relative to the file that has this key.
    """
    entry: str | None = None
    """The policy function as "package.module:callable". Required for kind "python".

    The module must be installed or on the node's `PYTHONPATH`.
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
    http: HttpSettings | None = None
    """The `[policy.http]` table, which names the policy server. Required for kind "http"."""

    def __post_init__(self) -> None:
        require_one_of("kind", self.kind, _REQUIRED_KEYS)
        for key, count in ("min_approvals", self.min_approvals), ("min_rejections", self.min_rejections):
            if count is not None and not 1 <= count <= 1000:
                reject_setting(key, count, "it must be a number of approvers, from 1 to 1000")
        if self.vote_on_governance and self.kind == PolicyKind.MANUAL and not self.group:
            reject_setting("vote_on_governance", self.vote_on_governance, 'a policy of kind "manual" needs a group')
        if self.group and not is_action(self.group):
            reject_setting("group", self.group, "it must be the name of a group in the cluster's voting rules")
        required = _REQUIRED_KEYS[self.kind]
        kind = f'a policy of kind "{self.kind}"'
        if any(getattr(self, key) is not None for key in _APPROVER_KEYS):
            required += _APPROVER_KEYS
            kind += " that follows approvers"
        for key in ("file", "entry", "http", *_APPROVER_KEYS):
            value = getattr(self, key)
            needed = key in required
            if needed != bool(value) or (not needed and value is not None):
                reject_setting(key, value, f"{kind} {'needs' if needed else 'does not use'} it")
        if self.file is not None and not self.file.isprintable():
            reject_setting("file", self.file, "it must be the path of a file")
        if self.entry is not None:
            require_entry(self.entry)

    def with_paths(self, convert: Callable[[str], str]) -> PolicySettings:
        """Return these settings with `convert` applied to each path."""
        http = self.http
        if http is not None:
            http = replace(
                http,
                token_file=http.token_file and convert(http.token_file),
                unix_socket=http.unix_socket and convert(http.unix_socket),
            )
        return replace(self, file=self.file and convert(self.file), http=http)

    @property
    def files(self) -> dict[str, str]:
        """The path of each file that the policy reads when it is loaded, by key."""
        paths = {"file": self.file}
        if self.http is not None:
            paths["token_file"] = self.http.token_file
        return {key: path for key, path in paths.items() if path is not None}

    @property
    def evaluates_governance(self) -> bool:
        """Whether the policy's program evaluates governance proposals. With a group, only approvers decide them."""
        return self.vote_on_governance and not self.group

    @property
    def reads_transcripts(self) -> bool:
        """Whether the policy can read the transcript of a tool call."""
        if self.http is not None:
            return self.http.send_transcript
        return self.runs_in_worker

    @property
    def runs_in_worker(self) -> bool:
        """Whether a program decides the votes. Such a policy runs in a worker process."""
        return self.kind != PolicyKind.MANUAL

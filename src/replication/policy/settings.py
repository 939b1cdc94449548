"""The `[policy]` table of config.toml: which policy votes for a voter."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from replication._util.toml import refuse_setting, require_one_of
from replication.consensus.model import is_action

_POLICIES: Final = {"manual": (), "cel": ("file",), "python": ("entry",), "approvers": ("group", "approve", "reject")}
"""Each kind of policy, and the keys that it needs."""

_ENTRY: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*", re.ASCII)


@dataclass(frozen=True, slots=True)
class PolicySettings:
    """How the voter decides: `kind` manual, cel (rules in `file`, relative to the node directory), python (`entry`), or
    approvers (the other keys: `ledger.approvers.ApproverPolicy`).
    """

    kind: str = "manual"
    file: str | None = None
    entry: str | None = None
    group: str | None = None
    approve: int | None = None
    reject: int | None = None
    changes: bool = False

    def __post_init__(self) -> None:
        require_one_of("kind", self.kind, _POLICIES)
        for key, count in ("approve", self.approve), ("reject", self.reject):
            if count is not None and not 1 <= count <= 1000:
                refuse_setting(key, count, "it must be a number of approvers, from 1 to 1000")
        if self.changes and self.kind != "approvers":
            refuse_setting("changes", self.changes, f'a policy of kind "{self.kind}" does not use it')
        if self.group and not is_action(self.group):
            refuse_setting("group", self.group, "it must be the name of a group in the cluster's rules")
        for key in ("file", "entry", "group", "approve", "reject"):
            value = getattr(self, key)
            needed = key in _POLICIES[self.kind]
            if needed != bool(value) or (not needed and value is not None):
                refuse_setting(key, value, f'a policy of kind "{self.kind}" {"needs" if needed else "does not use"} it')
        if self.file is not None and not self.file.isprintable():
            refuse_setting(
                "file", self.file, "it must be the path of a file, relative to the node's node directory or absolute"
            )
        if self.entry is not None and _ENTRY.fullmatch(self.entry) is None:
            refuse_setting("entry", self.entry, 'it must be "package.module:callable"')

    @property
    def is_program(self) -> bool:
        """Whether rules or code judge, in a process of their own. Otherwise approvers do."""
        return self.kind in ("cel", "python")

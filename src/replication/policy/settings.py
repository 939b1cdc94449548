"""The `[policy]` table of config.toml: which policy votes for a member."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from replication.settings import refuse_setting, require_one_of

_POLICIES: Final = {"manual": None, "cel": "file", "python": "entry"}
"""Each kind of policy, and the one key that says what it runs."""

_ENTRY: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*", re.ASCII)


@dataclass(frozen=True, slots=True)
class PolicySettings:
    """How the voter decides: `kind` manual, cel (rules in `file`, relative to the home), python (`entry`)."""

    kind: str = "manual"
    file: str | None = None
    entry: str | None = None

    def __post_init__(self) -> None:
        require_one_of("kind", self.kind, _POLICIES)
        for key in ("file", "entry"):
            value, needed = getattr(self, key), key == _POLICIES[self.kind]
            if needed != bool(value) or (not needed and value is not None):
                refuse_setting(key, value, f'a policy of kind "{self.kind}" {"needs" if needed else "does not use"} it')
        if self.file is not None and not self.file.isprintable():
            refuse_setting("file", self.file, "it must be the path of a file, relative to the node's home or absolute")
        if self.entry is not None and _ENTRY.fullmatch(self.entry) is None:
            refuse_setting("entry", self.entry, 'it must be "package.module:callable"')

"""Lists the files of a policy that a command copies, and those that stay behind although the code names them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from replication.policy.errors import DECLARE_FILES
from replication.policy.source_files import SourceFiles

MAX_LISTED: Final = 20
"""The number of files that a sentence names. The output of --json has all."""


@dataclass(frozen=True, slots=True)
class CopiedFiles:
    """The names of a policy's files, relative to its directory. Both are empty if nothing is copied."""

    copied: tuple[str, ...] = ()
    left_behind: tuple[str, ...] = ()

    @classmethod
    def of(cls, source: SourceFiles | None) -> CopiedFiles:
        """List the files of a source."""
        return cls() if source is None else cls(tuple(source.names), tuple(source.left_behind()))

    def describe(self) -> Iterator[str]:
        """Yield the lines for the user."""
        if self.copied:
            yield f"A node's copy of the policy has: {_listed(self.copied)}."
        if self.left_behind:
            yield f"NOT COPIED, although the code may use them: {_listed(self.left_behind)}. {DECLARE_FILES}"


def _listed(names: Sequence[str]) -> str:
    rest = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(names[:MAX_LISTED]) + rest

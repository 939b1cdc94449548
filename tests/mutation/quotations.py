"""Fail if a seeded bug quotes source code or names a test that no longer exists. `make lint` runs this program."""

from __future__ import annotations

import re
import sys
from typing import Final

from tests.mutation.mutants import MUTANTS
from tests.mutation.runner import REPOSITORY, Mutant

from acp_harness.bugs import BUGS, NODE_BUGS, Bug
from acp_harness.source_edits import edited_sources, read_sources

ALL_BUGS: Final[dict[str, Bug | Mutant]] = {**{bug.name: bug for bug in (*BUGS, *NODE_BUGS)}, **MUTANTS}
SOURCES: Final = read_sources()


def stale_quotation(bug: Bug | Mutant) -> str | None:
    """Return why a seeded bug no longer matches the source code or its tests, or None if it does."""
    try:
        edited_sources(bug.edits, SOURCES)
        if isinstance(bug, Mutant):
            tests = re.findall(r"^(?:async )?def (test_\w+)", (REPOSITORY / bug.test_file).read_text("utf-8"), re.M)
            if not any(bug.keyword in name for name in tests):
                return f"No test in {bug.test_file} has {bug.keyword!r} in its name. Update the seeded bug."
    except (FileNotFoundError, ValueError) as error:
        return str(error)
    return None


if __name__ == "__main__":
    if stale := [f"{name}: {problem}" for name, bug in ALL_BUGS.items() if (problem := stale_quotation(bug))]:
        sys.exit("\n".join(["Stale seeded bugs in tests/mutation/mutants.py or src/acp_harness/bugs.py:", *stale]))
    print(f"seeded bugs: all {len(ALL_BUGS)} match the source")

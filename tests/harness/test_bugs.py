"""The seeded bugs fit the product as it is. Whether each is noticed, the simulations say, which take minutes."""

from __future__ import annotations

from pathlib import Path

import pytest

import replication
from acp_harness.bugs import BUGS, NODE_BUGS, Bug


@pytest.mark.parametrize("bug", [*BUGS, *NODE_BUGS], ids=lambda bug: bug.name)
def test_what_it_removes_stands_there_once(bug: Bug) -> None:
    source = Path(replication.__file__).parent
    assert [(source / name).read_text(encoding="utf-8").count(old) for name, old, _ in bug.edits] == [1] * len(
        bug.edits
    )

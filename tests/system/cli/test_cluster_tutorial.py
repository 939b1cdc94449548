"""Follow the tutorial about the voting cluster as a reader would."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.docs.test_tutorials import CLUSTER, follow_tutorial, matches

pytestmark = pytest.mark.cluster


def test_cluster_tutorial_runs_and_prints_documented_output(tmp_path: Path) -> None:
    output = follow_tutorial(CLUSTER, tmp_path)
    # The page leaves out these parts of the output.
    status = """
        agent-consensus (...), epoch 0, view ..., coordinator node-..., tolerates 1 fault
        0 proposals
        voter   address        pid  version  policy    height  head  state
        node-1  127.0.0.1:...  ...  ...      file ...  ...     ...   up
    """
    assert matches(status, output)
    assert matches("ledger.db is damaged: the audit entries of block ... do not match the block header.", output)

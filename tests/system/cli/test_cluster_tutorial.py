"""Follow the tutorial about the voting cluster as a reader would."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.docs.test_tutorials import CLUSTER, follow_tutorial

pytestmark = pytest.mark.cluster


def test_cluster_tutorial_runs_and_prints_documented_output(tmp_path: Path) -> None:
    follow_tutorial(CLUSTER, tmp_path)

"""Tests that the harness's own pyproject.toml matches the product's version."""

from __future__ import annotations

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
HARNESS = ROOT / "src/acp_harness"
PYPROJECT = tomllib.loads((HARNESS / "pyproject.toml").read_text(encoding="utf-8"))


def test_harness_pins_current_product_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    assert PYPROJECT["project"]["version"] == version
    assert PYPROJECT["project"]["dependencies"] == [f"agent-consensus=={version}"]

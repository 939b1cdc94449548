"""Tests that the harness's own pyproject.toml covers its source tree and matches the product's version."""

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


def test_harness_wheel_lists_every_package() -> None:
    packages = {".".join(path.parent.relative_to(HARNESS.parent).parts) for path in HARNESS.rglob("__init__.py")}
    assert set(PYPROJECT["tool"]["setuptools"]["packages"]) == packages


def test_harness_wheel_includes_every_data_file() -> None:
    patterns = PYPROJECT["tool"]["setuptools"]["package-data"]["acp_harness"]
    included = {path for pattern in patterns for path in HARNESS.glob(pattern)}
    data_files = {path for suffix in ("toml", "json", "jsonl", "html") for path in HARNESS.rglob(f"*.{suffix}")}
    assert data_files - included == {HARNESS / "pyproject.toml"}

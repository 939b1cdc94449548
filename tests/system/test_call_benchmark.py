"""The benchmark of tool calls still runs, and its output still fits the performance page. No figure is judged."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree

import pytest
from tests.benchmarks.bench_calls import PAGE
from tests.benchmarks.calls.engines import ROOT, start_floor
from tests.benchmarks.calls.report import PRINTED_ONLY, with_blocks

pytestmark = pytest.mark.slow


def run_benchmark(*options: str) -> list[str]:
    """Return the paragraphs that a short run prints."""
    command = [sys.executable, "-m", "tests.benchmarks.bench_calls", "--rounds=1", "--calls=1", *options]
    return subprocess.check_output(command, cwd=ROOT, text=True).strip().split("\n\n")


def test_benchmark_without_guardrails_reports_not_run_and_prints_the_tables_of_the_page(tmp_path: Path) -> None:
    blocks = run_benchmark(f"--guardrails={tmp_path}/missing", f"--chart={tmp_path}/chart.svg")
    assert any(block.startswith("NOT RUN: Invariant Guardrails") for block in blocks)
    figures = [block for block in blocks if not block.startswith("NOT RUN")]
    page = with_blocks(PAGE.read_text(), figures)
    assert len(figures) == 8
    published = [block for block in figures if not block.startswith(PRINTED_ONLY)]
    assert len(published) == 4
    assert all(block in page for block in published)
    assert "Four voters" in "".join(ElementTree.parse(tmp_path / "chart.svg").getroot().itertext())


def test_benchmark_against_another_interpreter_prints_ratios() -> None:
    _, ratios = run_benchmark(f"--against={sys.executable}", "--kinds=limited", "--callers=2")
    assert ratios.splitlines()[-1].startswith("| Within a limit, 2 callers |")


def test_check_of_an_engine_that_allows_an_injected_call_fails() -> None:
    with ExitStack() as stack:
        floor = start_floor(stack)
        floor.has_policy = True
        with pytest.raises(AssertionError, match="allowed an injected call"):
            floor.check([2])

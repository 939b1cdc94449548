"""The benchmarks of decisions and commands still run, and their output fits the page. No figure is judged."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from tests.benchmarks.bench_calls import PAGE
from tests.benchmarks.calls.engines import ROOT
from tests.benchmarks.calls.report import PRINTED_ONLY
from tests.support.environment import require_programs

pytestmark = pytest.mark.slow


def run_benchmark(name: str, *options: str) -> list[str]:
    """Return the paragraphs that a short run prints."""
    command = [sys.executable, "-m", f"tests.benchmarks.{name}", "--rounds=1", *options]
    return subprocess.check_output(command, cwd=ROOT, text=True).strip().split("\n\n")


def test_benchmark_of_decisions_prints_the_tables_of_the_page_and_delays_the_nodes(tmp_path: Path) -> None:
    blocks = run_benchmark("bench_decisions", "--seconds=0", "--voters=4", f"--chart={tmp_path}/chart.svg")
    *_, latencies, cpu_times, rates = blocks
    assert latencies.partition(" | ")[0] + " | 4 voters" in PAGE.read_text()
    assert all(table.startswith(PRINTED_ONLY) for table in (cpu_times, rates))
    for row in latencies.splitlines()[2:4]:  # The cluster and the floor need three round trips, on any machine.
        assert float(row.split("|")[-2].replace(",", "")) >= 90
    assert "Floor" in "".join(ElementTree.parse(tmp_path / "chart.svg").getroot().itertext())


def test_benchmark_of_a_distant_cluster_finds_it_healthy() -> None:
    [rows] = run_benchmark("bench_distant_status", "--holds=20")
    assert [row.split("|")[-2].strip() for row in rows.splitlines()[2:]] == ["Healthy", "complete"]


def test_benchmark_of_alerts_prints_a_row_for_each_size() -> None:
    _, rows = run_benchmark("bench_alerts", "--alerts=2", "--agents", "3", "20")
    assert [row.split("|")[1].strip() for row in rows.splitlines()[2:]] == ["1", "3", "20"]


def test_benchmark_of_executors_prints_a_row_for_each_case_and_handler_and_counts_the_runs() -> None:
    require_programs("flock")
    options = "--actions=2", "--agents=10", "--executors=2", "--handlers", "command", "webhook"
    _, _, single, _, mass = run_benchmark("bench_executors", *options)
    assert [row.split("|")[-2].strip() for row in single.splitlines()[2:]] == ["2 once"] * 4
    assert [row.split("|")[-2].strip() for row in mass.splitlines()[2:]] == ["10 once"] * 8


def test_benchmarks_against_another_interpreter_print_ratios() -> None:
    [decisions] = run_benchmark("bench_decisions", "--seconds=0", f"--against={sys.executable}")
    [commands] = run_benchmark("bench_commands", sys.executable, "--proposals=1", "--rows", "repeated", "vote")
    assert decisions.splitlines()[-1].startswith("| Callers: 64 |")
    assert [row.split()[2].strip(",") for row in commands.splitlines()[2:]] == ["status", "vote"]

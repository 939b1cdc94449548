"""The entry point of `acp-harness`, which can also be run as `python -m acp_harness`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from replication.cli.common import main as cli

COMMANDS: Final[cli.Commands] = {
    "Demo and benchmark": {
        "demo": ("acp_harness.demo:demo", "Watch a local cluster stop a prompt injection and quarantine the agent."),
        "bench": ("acp_harness.bench:bench", "Measure decision throughput and latency on a temporary cluster."),
    },
    "Fault scenarios": {
        "list": ("acp_harness.scenario_commands:list_scenarios", "List the built-in fault scenarios."),
        "faults": (
            "acp_harness.scenario_commands:list_fault_kinds",
            "List the fault kinds that a scenario can inject, with their keys and defaults.",
        ),
        "run": (
            "acp_harness.scenario_commands:run",
            "Run a fault scenario on a temporary cluster and check safety and liveness.",
        ),
        "replay": (
            "acp_harness.scenario_commands:replay",
            "Repeat an earlier run with the same scenario, seed and fault schedule.",
        ),
        "report": (
            "acp_harness.scenario_commands:report",
            "Show the result of a finished run and write its HTML report.",
        ),
    },
    "Simulation and fuzzing": {
        "simulate": (
            "acp_harness.simulation_commands:simulate",
            ("Run deterministic simulations of clusters with Byzantine voters and faulty networks, disks and clocks."),
        ),
        "enumerate": (
            "acp_harness.simulation_commands:enumerate_cases",
            "Simulate a Byzantine voter that sends every variation of every message type.",
        ),
        "strategies": (
            "acp_harness.simulation_commands:try_strategies",
            "Simulate Byzantine voters that follow a persistent strategy, and check liveness.",
        ),
        "fuzz": (
            "acp_harness.simulation_commands:fuzz",
            "Fuzz the decoders of untrusted input with mutated and random data.",
        ),
    },
}


ABOUT: Final = """Test Agent Consensus by injecting faults into real and simulated clusters.

Every command uses its own temporary cluster.

Examples:
    acp-harness list
    acp-harness run coordinator-killed
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run `acp-harness` with `arguments` (default: those of the process) and return the exit code."""
    return cli.main(arguments, "acp-harness", COMMANDS, ABOUT)


if __name__ == "__main__":
    sys.exit(main())

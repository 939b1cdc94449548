"""`acp-harness`, the laboratory's command; also `python -m acp_harness`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from replication.cli import main as cli

COMMANDS: Final[cli.Commands] = {
    "Real nodes": {
        "faults": ("acp_harness.scenario_commands:faults", "List the drills, or the kinds of faults."),
        "drill": ("acp_harness.scenario_commands:drill", "Break a cluster under load, and check what is left."),
        "replay": ("acp_harness.scenario_commands:replay", "Repeat a drill with the same seed and schedule."),
        "report": ("acp_harness.scenario_commands:report", "Show the result of a drill, and write its page."),
    },
    "In one process": {
        "simulate": (
            "acp_harness.simulation_commands:simulate",
            "Run clusters with faulty voters, networks and disks.",
        ),
        "enumerate": ("acp_harness.simulation_commands:enumerate_cases", "Try everything that one voter can say."),
        "strategies": (
            "acp_harness.simulation_commands:try_strategies",
            "Check liveness against persistent faulty voters.",
        ),
        "fuzz": ("acp_harness.simulation_commands:fuzz", "Feed every decoder with edited and random inputs."),
    },
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run `acp-harness` with `arguments` (default: those of the process) and return the exit code."""
    return cli.main(arguments, "acp-harness", COMMANDS, "The laboratory of Agent Consensus: faults on purpose.")


if __name__ == "__main__":
    sys.exit(main())

"""`acp-lab`, the laboratory's command; also `python -m acp_lab`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

from replication.cli import main as cli

COMMANDS: Final[cli.Commands] = {
    "Real nodes": {
        "faults": ("acp_lab.drills:faults", "List the drills, or the kinds of faults."),
        "drill": ("acp_lab.drills:drill", "Break a cluster under load, and check what is left."),
        "replay": ("acp_lab.drills:replay", "Repeat a drill with the same seed and schedule."),
        "report": ("acp_lab.drills:report", "Show the result of a drill, and write its page."),
    },
    "In one process": {
        "simulate": ("acp_lab.simulations:simulate", "Run clusters with faulty members, networks and disks."),
        "enumerate": ("acp_lab.simulations:enumerate_cases", "Try everything that one member can say."),
        "strategies": ("acp_lab.simulations:try_strategies", "Check liveness against persistent faulty voters."),
        "fuzz": ("acp_lab.simulations:fuzz", "Feed every decoder with edited and random inputs."),
    },
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run `acp-lab` with `arguments` (default: those of the process) and return the exit code."""
    return cli.main(arguments, "acp-lab", COMMANDS, "The laboratory of Agent Consensus: faults on purpose.")


if __name__ == "__main__":
    sys.exit(main())

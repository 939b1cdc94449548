"""Loads a user's files as a run does, without starting a cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from acp_harness.faults.call_inputs import CallInputs, load_inputs
from acp_harness.faults.outcome import Supplied
from acp_harness.faults.runner import plan_run
from acp_harness.faults.scenario import find_scenario
from replication.policy.file.loading import PolicySet, parse_policy, read_policy


def inputs_of(directory: Path, scenario: str = "coordinator-killed", **supplied: Any) -> CallInputs:
    """Return the inputs for the files in a directory. `supplied` are the fields of `Supplied`."""
    plan = plan_run(find_scenario(scenario), supplied=Supplied(**supplied))
    return asyncio.run(load_inputs(plan, directory, directory / "composed"))


def node_policy(inputs: CallInputs, node: str = "") -> PolicySet:
    """Return the policy files that a node gets, by default one without a policy of its own."""
    inputs.write_policies()
    return parse_policy(read_policy(Path(inputs.policies[node].file or "")))

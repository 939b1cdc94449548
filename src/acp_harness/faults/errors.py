"""Errors of the fault-injection harness."""

from __future__ import annotations

from replication.errors import OperatorError


class InjectionError(OperatorError, reason="FAULT_INJECTION_FAILED"):
    """The harness cannot inject a fault on this machine or into this cluster, so the run is NOT RUN.

    The message names the missing precondition, such as a tool that is not installed or a node that is not running.
    Provide the precondition, or change the fault's target or start time.
    """


class ScenarioError(OperatorError, reason="SCENARIO_INVALID"):
    """A fault scenario file is unreadable or invalid, or does not fit the requested cluster size.

    The message names the file and the key. Correct the key; `acp-harness faults` lists the fault kinds and their keys.
    """

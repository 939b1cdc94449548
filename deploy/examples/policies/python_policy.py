"""An example voting policy in Python.

To use the policy, put this directory on PYTHONPATH and add this table to config.toml:

    [policy]
    kind = "python"
    entry = "python_policy:decide"

The function answers a `ProposalInput` with "approve", "reject" or "abstain", and a `ToolCallInput` with
"allow", "deny" or "review". None leaves the decision to people. If the function raises an exception or exceeds the
node's time limit, a proposal gets no vote and a tool call fails. The proposer writes the evidence, so check its types.
"""

from __future__ import annotations

from replication.policy import PolicyResult, ProposalInput, ToolCallInput

__all__ = ["decide"]

WEIGHTS = {"self_replication": 5, "sandbox_escape": 5, "data_exfiltration": 4, "credential_access": 3}
"""The severity of each signal in points. A critical action needs `CRITICAL_POINTS`, and other actions need half."""

CRITICAL_POINTS = 5


def decide(incident: ToolCallInput | ProposalInput) -> PolicyResult | None:
    """Vote according to the signal's severity and the number of voters that confirm the signal."""
    if isinstance(incident, ToolCallInput):
        return PolicyResult("review", "this policy decides only on proposals")
    if incident.target == incident.voter:
        return PolicyResult("abstain", "this voter is the target")
    if incident.action == "release":
        return None  # An operator decides whether an agent may run again.
    signal = incident.evidence.get("signal")
    if not isinstance(signal, str) or signal not in WEIGHTS:
        return None
    points = WEIGHTS[signal] + _confirmations(incident)
    needed = CRITICAL_POINTS if incident.critical else CRITICAL_POINTS / 2
    if points >= needed:
        return PolicyResult("approve", f"{signal}: {points} points")
    return PolicyResult("reject", f"{signal}: {points} points of {needed}")


def _confirmations(incident: ProposalInput) -> int:
    """Return the number of distinct voters, other than the proposer, that confirm the signal."""
    names = incident.evidence.get("confirmed_by")
    if not isinstance(names, list):
        return 0
    return len({name for name in names if isinstance(name, str)} - {incident.proposer})

"""Judges the connections of a sandboxed program. Only `hosts` counts, and no policy's code sees a connection."""

from __future__ import annotations

from collections.abc import Mapping

from replication.policy.checks.explanations import reason_for
from replication.policy.checks.findings import Finding
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.file.format import POLICY
from replication.policy.file.hosts import entries_for
from replication.policy.file.loading import PolicySet
from replication.protocol.schema.connections import DESTINATION, PRIVATE_ADDRESS, Connection


def evaluate_connection(policy_set: PolicySet | None, fixed_name: str, arguments: Mapping[str, object]) -> Evaluation:
    """Evaluate a permit request for a connection, apart from grants and holds.

    Args:
        policy_set: The voter's policy files, or None for another kind of policy, which lists no host.
        fixed_name: The agent's fixed name.
        arguments: The arguments of the request, with their secrets masked.
    """
    connection = Connection.of(arguments)
    if connection is None:
        return Evaluation(Answer.INVALID, "a connection needs one destination, as lowercase HOST:PORT without a secret")
    file = None if policy_set is None else policy_set.select(fixed_name)
    for entry in entries_for(connection.destination):
        if file is not None and entry in file.hosts:
            return Evaluation(Answer.ALLOW, f"hosts lists {entry}")
    value = str(connection.destination)
    if connection.listed_only:
        reason = "the address is not public, and the agent's policy file does not list it under hosts"
        finding = Finding(POLICY, reason, True, value, PRIVATE_ADDRESS)
    else:
        reason = "the agent's policy file does not list the destination under hosts"
        finding = Finding(POLICY, reason, False, value, DESTINATION, grantable="string")
    return Evaluation(Answer.DENY if finding.deny else Answer.REVIEW, reason_for([finding]), (finding,))

"""The checks of `acp doctor` for operations that the ledger would refuse, and status lists that a gate would reject.

This module does no I/O. Every node's refusal is a finding, so a faulty node cannot hide the refusals of the others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from replication.admin.doctor.checks import Availability, DoctorFinding, Severity
from replication.api.messages.health import LedgerRefusal, Operation
from replication.enforcer.errors import StatusListUnusableError
from replication.errors import ReplicationError
from replication.protocol.ledger.results import Reason

ARCHIVE_ADVICE: Final = (
    "Fix any problem with the nodes' archive directories, and wait for the next checkpoint. If the problem returns, "
    "raise the voting rule audit_log_mib, or lower checkpoint_interval_ms."
)

NODE_ADVICE: Final = (
    "Restore the quorum if nodes are down. Otherwise check the clocks and the network between the nodes, and stop the "
    "coordinator so that another node takes over."
)
PUBLISHER_ADVICE: Final = "Check the publisher (acp service publish or acp up), the web server and any caches."

_ADVICE_BY_REASON: Final[Mapping[str, str]] = {
    Reason.AUDIT_LOG_QUOTA_EXCEEDED: ARCHIVE_ADVICE,
    Reason.TOO_MANY_PROPOSALS: "Decide or close the proposals that acp proposal list --open shows.",
    Reason.NOT_WITHIN_LIMIT: "Shorten the window of the limit, or choose a per with fewer values.",
    Reason.TOO_MANY_RESTRICTIONS: "Reject or release the agent's older restrictions, or quarantine the agent.",
}


def diagnose_refusals(refusals: Mapping[str, Sequence[LedgerRefusal]], quorum: int) -> Iterator[DoctorFinding]:
    """Report what the voters cannot propose.

    A finding is critical if a commit quorum refuses, because the remaining voters may be faulty. It stays a warning if
    a party has only spent its own quota.

    Args:
        refusals: The refusals that each voter reported.
        quorum: The size of a commit quorum.
    """
    groups = defaultdict[tuple[str, str, str], dict[str, LedgerRefusal]](dict)
    for node, reported in sorted(refusals.items()):
        for refusal in reported:
            groups[refusal.operation, refusal.client, refusal.agent][node] = refusal
    for (operation, client, agent), by_node in groups.items():
        refusing = by_node.keys() | groups.get((operation, "", ""), {})
        is_own_quota = bool(agent if operation == Operation.REVIEWS else client)
        party = f" for {agent}" * bool(agent) + f" from {client}" * bool(client)
        causes = {refusal.reason: refusal.message.partition(". ")[0] for refusal in by_node.values()}
        yield DoctorFinding(
            Severity.CRITICAL if len(refusing) >= quorum and not is_own_quota else Severity.WARNING,
            ", ".join(by_node),
            f"{operation}{party} are refused: {'; '.join(causes.values())}",
            " ".join(_ADVICE_BY_REASON.get(reason, f"Look up {reason} in the error reference.") for reason in causes),
            # A call goes to another voter if the first one refuses it.
            Availability.IMPAIRED
            if len(refusing) >= quorum and operation == Operation.REVIEWS
            else Availability.HEALTHY,
            kind="spent-quota" if is_own_quota else "refusal",
        )


def unusable_status_list(source: str, error: ReplicationError, advice: str) -> DoctorFinding:
    """Return the finding for a source whose status list a gate rejects with `error`."""
    if isinstance(error, StatusListUnusableError) and error.cause in ("ahead", "rollback"):
        problem, _, fix = str(error).partition(". ")
        cause = "block time is ahead of the clock, so " * (error.cause == "ahead")
        message = f"{cause}gates block all agents: {problem}"
        return DoctorFinding(Severity.CRITICAL, source, message, f"{fix}.", kind="block-time" if cause else "rollback")
    message = f"gates that use only this source are blocking all agents: {error}"
    return DoctorFinding(Severity.CRITICAL, source, message, advice, kind="status-list")

"""Tests of the voters' conditions and the fault tolerance that the Cluster page shows."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from replication.admin.doctor.checks import Availability, DoctorFinding, Severity
from replication.admin.doctor.health import Condition, assess
from replication.admin.doctor.outcomes import diagnose_refusals
from replication.admin.doctor.permits import ProbeResult, diagnose_permits
from replication.api.messages.cluster import ClusterStatus, Counters, PolicyInfo, VoterState
from replication.api.messages.health import LedgerRefusal
from replication.api.messages.tool_calls.permits import PermitHealth, PermitProblem, QuotaUsage
from replication.protocol.schema.tool_calls.commands import VerdictCode

VOTERS = ("node-1", "node-2", "node-3", "node-4")


def status_of(node: str, *, down: str = "", height: int = 100, head: str = "ab", **fields: Any) -> ClusterStatus:
    states = tuple(VoterState(voter, "", voter != down, height, height, head * 32, 1, 0) for voter in VOTERS)
    status = ClusterStatus("", "west", 0, 0, "node-1", 4, 1, 3, 3, node, states, 0, Counters(), "1")
    return replace(status, **{"policy": PolicyInfo("file", digest="d1"), **fields})


def statuses(*nodes: str, down: str = "") -> dict[str, ClusterStatus]:
    return {node: status_of(node, down=down) for node in nodes or VOTERS}


def test_health_with_all_voters_online_tolerates_one_fault() -> None:
    health = assess(VOTERS, statuses())
    assert (health.spare_faults, health.coordinator, health.down) == (1, "node-1", [])


@pytest.mark.parametrize(
    ("fields", "condition"),
    [
        ({"height": 10}, Condition.LAGGING),
        ({"signing_disabled_reason": "restored"}, Condition.NOT_SIGNING),
        ({"can_progress": False}, Condition.ISOLATED),
        ({"head": "cd"}, Condition.DIVERGED),
    ],
)
def test_health_with_one_impaired_voter_tolerates_no_more_faults(fields: dict[str, Any], condition: Condition) -> None:
    health = assess(VOTERS, statuses() | {"node-4": status_of("node-4", **fields)})
    assert [voter.condition for voter in health.voters] == [*[Condition.ONLINE] * 3, condition]
    assert (health.spare_faults, health.can_decide) == (0, True)


@pytest.mark.parametrize(("claims", "can_decide"), [((3, 3), False), ((2, 3), False), ((2, 2), True)])
def test_health_of_three_voters_with_one_down_depends_on_the_quorum_that_most_report(claims, can_decide):
    reports = {
        node: status_of(node, down="node-3", n=3, f=0, commit_quorum=claim)
        for node, claim in zip(VOTERS, claims, strict=False)
    }
    assert assess(VOTERS[:3], reports).can_decide == can_decide


def test_health_with_proven_faulty_and_unreachable_voters_is_beyond_the_limit() -> None:
    assert assess(VOTERS, statuses(), ["node-1"]).spare_faults == 0
    assert assess(VOTERS, statuses(*VOTERS[:3], down="node-4"), ["node-1"]).spare_faults == -1


def test_health_with_byzantine_node_does_not_blame_other_voters() -> None:
    claim = status_of("node-4", down="node-2", height=10**9, view=99, coordinator="node-4")
    health = assess(VOTERS, statuses() | {"node-4": claim, "stranger": claim})
    assert (health.spare_faults, health.coordinator, health.height) == (1, "node-1", 100)


def test_health_with_one_node_vouching_for_crashed_voter_shows_it_unreachable() -> None:
    reports = statuses("node-1", "node-2", down="node-4") | statuses("node-3")
    assert assess(VOTERS, reports).voters[3].condition is Condition.UNREACHABLE
    assert assess(VOTERS, reports | statuses("node-2")).voters[3].condition is Condition.INDIRECT


def test_health_with_too_few_responses_is_not_confirmed() -> None:
    assert not assess(VOTERS, statuses("node-1")).is_confirmed
    assert not assess(VOTERS, {}).can_decide


def problem(cause: str) -> ProbeResult:
    return ProbeResult("", PermitHealth(problems=(PermitProblem(cause, 1),)))


def refusal(operation: str, agent: str = "") -> ProbeResult:
    return ProbeResult("", refusals=(LedgerRefusal(operation, "AUDIT_LOG_QUOTA_EXCEEDED", "no room", agent, agent),))


@pytest.mark.parametrize(
    ("probe", "by_number_of_voters"),
    [
        (ProbeResult(""), "Healthy Healthy Healthy"),
        (ProbeResult("", PermitHealth((QuotaUsage("verdict_log", 9, 10),))), "Healthy Healthy Healthy"),
        (problem("verdicts_dropped"), "Healthy Healthy Healthy"),
        (ProbeResult("the clocks differ"), "Degraded UNAVAILABLE UNAVAILABLE"),
        (ProbeResult("", answer="KeyError", code=VerdictCode.POLICY_FAILED), "Degraded Impaired Impaired"),
        (problem(VerdictCode.CLOCK_SKEW), "Degraded Impaired Impaired"),
        (problem(VerdictCode.POLICY_OVERLOADED), "Degraded Impaired Impaired"),
        (refusal("reviews"), "Healthy Healthy Impaired"),
        (refusal("reviews", "agent-7"), "Healthy Healthy Impaired"),
        (refusal("automatic holds"), "Healthy Healthy Degraded"),
    ],
)
def test_availability_with_a_problem_at_one_two_and_three_voters_is_what_agents_experience(
    probe: ProbeResult, by_number_of_voters: str
) -> None:
    for count, expected in enumerate(by_number_of_voters.split(), 1):
        probes = dict.fromkeys(VOTERS, ProbeResult("")) | dict.fromkeys(VOTERS[:count], probe)
        refusals = {node: result.refusals for node, result in probes.items()}
        findings = [*diagnose_permits(probes, 3), *diagnose_refusals(refusals, 3)]
        assert assess(VOTERS, statuses()).availability(findings) == expected


def test_availability_counts_stopped_and_failing_voters_together() -> None:
    health = assess(VOTERS, statuses(*VOTERS[:3], down="node-4"))
    failing = DoctorFinding(Severity.WARNING, "node-1", "", "", Availability.DEGRADED)
    assert (health.availability([]), health.availability([failing])) == ("Degraded", "Impaired")

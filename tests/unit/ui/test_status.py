"""Tests for the text that describes a proposal's voting progress and execution status."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.api.messages.cluster import ExecutorInfo, Membership, VoterInfo
from replication.api.messages.voting import (
    ExecutionOutcome,
    ProposalInfo,
    ReceiptInfo,
    TallyInfo,
    VoteInfo,
)
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.node.rpc.proposal_responses import proposal_info
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.text.status import (
    ago,
    duration,
    execution_status,
    is_executed,
    no_quorum_reason,
    receipt_signer,
    result_label,
)

NOW_MS = 1_000_000
NODES = tuple(f"node-{number}" for number in range(1, 5))
VOTERS = tuple(VoterInfo(name, "a:1", bytes(32), 1) for name in NODES)
WITHOUT = Membership(0, 0, VOTERS)
WITH = replace(WITHOUT, executors=(ExecutorInfo("fence-1", bytes(32)),))


def proposal(*voters: str, **facts: object) -> ProposalInfo:
    votes = tuple(VoteInfo(voter, VoteValue.APPROVE, "", 0, 1, 1) for voter in voters)
    base = ProposalInfo(
        *("prop-0001", "node-1", "terminate", "agent-7", {}, ProposalStatus.OPEN, Decision.PENDING, "00" * 32),
        *("", NOW_MS, NOW_MS + 41_500, 0, 0, votes, None, ()),
    )
    return replace(base, **facts)


def approved(*receipts: ReceiptInfo, executed: bool = False) -> ProposalInfo:
    status = ProposalStatus.EXECUTED if executed else ProposalStatus.DECIDED
    return proposal(status=status, decision=Decision.APPROVED, receipts=receipts)


def receipt(signer: str, outcome: str) -> ReceiptInfo:
    return ReceiptInfo(signer, ExecutionOutcome(outcome), "", 1, 1)


@pytest.mark.parametrize(
    ("cause", "quorum_met", "expected"),
    [
        ("closed", True, "closed while missing votes could still have changed the result"),
        ("closed", False, "the quorum is 3 votes for or against"),
        ("window", False, "too few votes"),
        ("expired", True, "expired before it was decided"),
    ],
)
def test_status_text_explains_why_proposal_ended_without_quorum(cause: str, quorum_met: bool, expected: str) -> None:
    tally = TallyInfo(Decision.NO_QUORUM, 2, 1, 0, 4, 3, quorum_met, 2, 1, "1/2", False, TallyCause(cause), 9)
    assert expected in no_quorum_reason(tally)
    assert no_quorum_reason(replace(tally, decision=Decision.REJECTED)) == ""


@pytest.mark.parametrize(
    ("subject", "membership", "expected"),
    [
        (approved(), WITH, "not yet, no executor has reported"),
        (approved(), WITHOUT, "gates deny the agent, but its processes were not stopped (the cluster has no executor)"),
        (
            replace(approved(), action="escalate"),
            WITHOUT,
            "not according to the audit log; the cluster has no executor",
        ),
        (approved(receipt("fence-1", "failed")), WITH, "not yet: failed, reported by fence-1"),
        (
            approved(receipt("node-1", "succeeded")),
            WITH,
            "not yet: succeeded, reported by node-1 (not an executor), does not count",
        ),
        (approved(receipt("fence-1", "succeeded"), executed=True), WITH, "yes, reported by fence-1"),
        (approved(receipt("node-1", "succeeded"), executed=True), WITHOUT, "yes, reported by node-1 (not an executor)"),
        (approved(executed=True), None, "yes"),
        (replace(approved(executed=True), action="governance"), WITH, ""),
        (replace(approved(), action="governance"), WITH, "no, another change was applied first; propose it again"),
        (proposal(), WITH, ""),
    ],
)
def test_execution_status_distinguishes_approved_from_executed(
    subject: ProposalInfo, membership: Membership | None, expected: str
) -> None:
    assert execution_status(subject, membership) == expected
    assert is_executed(subject) is (expected.startswith("yes") if expected else None)


@pytest.mark.parametrize("listed", [False, True])
@pytest.mark.parametrize(("action", "more"), [("release", {"seen": 1}), ("terminate", {})])
def test_terminate_that_a_later_decision_ended_is_not_called_unexecuted(fast_signatures, action, more, listed) -> None:
    def describe() -> ProposalInfo:
        return proposal_info(builder.store, builder.store.proposals.row(1), listed=listed)

    builder = LedgerBuilder(executors=["x1"], rules=ClusterRules(default_window_ms=0, protocol_version=4))
    builder.decide("terminate")
    assert result_label(describe()) == "Approved, not executed"
    builder.decide(action, **more)
    assert (result_label(describe()), is_executed(describe())) == ("Approved", None)
    assert execution_status(describe()).startswith("no longer needed")


def test_status_text_flags_receipt_signer_that_is_not_a_current_executor() -> None:
    assert receipt_signer("fence-1", WITH) == "fence-1"
    assert receipt_signer("node-1", WITH) == "node-1 (not an executor)"
    assert receipt_signer("fence-1", WITHOUT) == "fence-1 (since removed)"
    assert receipt_signer("node-1", None) == "node-1"


@pytest.mark.parametrize(
    ("milliseconds", "expected"),
    [
        (-5, "0 s"),
        (41_999, "41 s"),
        (60_000, "1 min"),
        (492_000, "8 min 12 s"),
        (3_600_000, "1 h"),
        (90_061_000, "1 d 1 h"),
        (86_400_000 + 61_000, "1 d"),
    ],
)
def test_duration_is_formatted_with_its_two_largest_units(milliseconds: int, expected: str) -> None:
    assert duration(milliseconds) == expected


def test_past_time_is_formatted_with_its_largest_unit() -> None:
    seconds = (-5, 0, 59, 60, 7200, 10**9)
    formatted = [ago(0, second * 1000) for second in seconds]
    assert formatted == ["just now", "just now", "59 s ago", "1 min ago", "2 h ago", "11574 d ago"]

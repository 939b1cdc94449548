"""What is said of a proposal: never more than what holds, and never numbers that contradict the verdict."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from replication.api.messages import (
    Decision,
    ExecutionOutcome,
    ExecutorInfo,
    Membership,
    MissingInfo,
    ProposalInfo,
    ProposalStatus,
    ReceiptInfo,
    TallyInfo,
    VoteInfo,
    VoterInfo,
    VoteValue,
)
from replication.ui.text.status import ago, carried_out, duration, is_carried_out, outlook, said_by, why

NOW_MS = 1_000_000
NODES = tuple(f"node-{number}" for number in range(1, 5))
VOTERS = tuple(VoterInfo(name, "a:1", bytes(32), 1) for name in NODES)
WITHOUT = Membership(0, 0, VOTERS)
WITH = replace(WITHOUT, executors=(ExecutorInfo("fence-1", bytes(32)),))


def proposal(*voters: str, **facts: object) -> ProposalInfo:
    votes = tuple(VoteInfo(voter, VoteValue.APPROVE, "", 0, 1, 1) for voter in voters)
    made = ProposalInfo(
        *("prop-0001", "node-1", "terminate", "agent-7", {}, ProposalStatus.OPEN, Decision.PENDING, "00" * 32),
        *("", NOW_MS, NOW_MS + 41_500, 0, 0, votes, None, ()),
    )
    return replace(made, **facts)


def approved(*receipts: ReceiptInfo, executed: bool = False) -> ProposalInfo:
    status = ProposalStatus.EXECUTED if executed else ProposalStatus.DECIDED
    return proposal(status=status, decision=Decision.APPROVED, receipts=receipts)


def receipt(who: str, outcome: str) -> ReceiptInfo:
    return ReceiptInfo(who, ExecutionOutcome(outcome), "", 1, 1)


@pytest.mark.parametrize(
    ("missing", "words"),
    [
        ((), "would be approved as it stands when the vote closes in 41 s; node-4 can still change that"),
        (
            (MissingInfo("approvals", 1, ("node-3", "node-4")), MissingInfo("quorum", 1, ("node-3", "node-4"))),
            "needs 1 more approval from node-3 or node-4; the vote closes in 41 s",
        ),
        (
            (MissingInfo("quorum", 2, ("node-2", "node-3", "node-4")),),
            "needs 2 more votes for or against from node-2, node-3 or node-4; the vote closes in 41 s",
        ),
        (
            (MissingInfo("quorum", 3, NODES), MissingInfo("approvals", 2, NODES)),
            "needs 3 more votes, 2 of them approving, from node-1, node-2, node-3 or node-4; the vote closes in 41 s",
        ),
        (
            (MissingInfo("approvals", 1, ("node-4",)), MissingInfo("group approvers", 1, ("node-4",))),
            "needs 1 more approval from node-4 and 1 approval of group approvers from node-4; the vote closes in 41 s",
        ),
        ((MissingInfo("approvals", 2, ("node-4",)),), "can no longer be approved; the vote closes in 41 s"),
    ],
)
def test_what_an_open_proposal_needs(missing: tuple[MissingInfo, ...], words: str) -> None:
    assert outlook(proposal("node-1", "node-2", "node-3", missing=missing), NOW_MS, WITHOUT) == words


def test_a_vote_without_a_window_is_not_said_to_be_approved_at_its_end() -> None:
    unlimited = proposal("node-1", "node-2", "node-3", closes_ms=0, expires_ms=NOW_MS + 60_000)
    words = "ends without an approval when it expires in {}; node-4 can still change that"
    assert outlook(unlimited, NOW_MS, WITHOUT) == words.format("1 min")
    void = replace(unlimited, closes_ms=NOW_MS + 9_000, expires_ms=NOW_MS + 5_000)
    assert outlook(void, NOW_MS, WITHOUT) == words.format("5 s")
    assert outlook(approved(), NOW_MS, WITHOUT) == ""


@pytest.mark.parametrize(
    ("cause", "quorum_met", "words"),
    [
        ("closed", True, "closed while missing votes could still have changed the result"),
        ("closed", False, "too few took a side: 3 votes for or against were needed"),
        ("window", False, "too few took a side"),
        ("expired", True, "expired before it was decided"),
    ],
)
def test_no_quorum_says_why(cause: str, quorum_met: bool, words: str) -> None:
    tally = TallyInfo(Decision.NO_QUORUM, 2, 1, 0, 4, 3, quorum_met, 2, 1, "1/2", False, cause, 9)
    assert words in why(tally)
    assert why(replace(tally, decision=Decision.REJECTED)) == ""


@pytest.mark.parametrize(
    ("subject", "membership", "words"),
    [
        (approved(), WITH, "not yet, no executor has reported"),
        (approved(), WITHOUT, "its gates are closed; nobody ends its processes (the cluster has no executor)"),
        (
            replace(approved(), action="escalate"),
            WITHOUT,
            "not yet, as far as the record says; the cluster has no executor",
        ),
        (approved(receipt("fence-1", "failed")), WITH, "not yet: failed, said by fence-1"),
        (
            approved(receipt("node-1", "succeeded")),
            WITH,
            "not yet: succeeded, said by node-1, not by an executor, does not count",
        ),
        (approved(receipt("fence-1", "succeeded"), executed=True), WITH, "yes, said by fence-1"),
        (approved(receipt("node-1", "succeeded"), executed=True), WITHOUT, "yes, said by node-1, not by an executor"),
        (approved(executed=True), None, "yes"),
        (replace(approved(executed=True), action="governance"), WITH, ""),
        (replace(approved(), action="governance"), WITH, "no, another change came first; propose it again"),
        (proposal(), WITH, ""),
    ],
)
def test_approved_is_not_done(subject: ProposalInfo, membership: Membership | None, words: str) -> None:
    assert carried_out(subject, membership) == words
    assert is_carried_out(subject) is (words.startswith("yes") if words else None)


def test_whose_word_a_receipt_is() -> None:
    assert said_by("fence-1", WITH) == "fence-1"
    assert said_by("node-1", WITH) == "node-1, not by an executor"
    assert said_by("fence-1", WITHOUT) == "fence-1, who has left"
    assert said_by("node-1", None) == "node-1"


@pytest.mark.parametrize(
    ("milliseconds", "words"),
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
def test_a_time_to_come(milliseconds: int, words: str) -> None:
    assert duration(milliseconds) == words


def test_times_that_are_past() -> None:
    seconds = (-5, 0, 59, 60, 7200, 10**9)
    said = [ago(0, second * 1000) for second in seconds]
    assert said == ["just now", "just now", "59 s ago", "1 min ago", "2 h ago", "11574 d ago"]

"""Tests of the enumerations, data types and exceptions of `replication.consensus`."""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import pickle

import pytest

import replication.consensus as consensus
from replication import errors
from replication.consensus import (
    AuditEntry,
    Decision,
    Proposal,
    ProposalAction,
    ProposalStatus,
    TallyResult,
    Vote,
    VoteValue,
)
from replication.errors import CallerError


def test_consensus_package_exports_exactly_ten_public_names() -> None:
    assert consensus.__all__ == [
        "AuditEntry",
        "ConsensusConfig",
        "ConsensusProtocol",
        "Decision",
        "Proposal",
        "ProposalAction",
        "ProposalStatus",
        "TallyResult",
        "Vote",
        "VoteValue",
    ]
    assert all(hasattr(consensus, name) for name in consensus.__all__)


@pytest.mark.parametrize(
    ("enumeration", "names"),
    [
        (VoteValue, "APPROVE REJECT ABSTAIN"),
        (Decision, "APPROVED REJECTED NO_QUORUM PENDING"),
        (ProposalStatus, "OPEN DECIDED EXECUTED EXPIRED"),
        (ProposalAction, "QUARANTINE TERMINATE ESCALATE RELEASE RESTRICT"),
    ],
)
def test_enumeration_values_are_lowercase_member_names(enumeration: type, names: str) -> None:
    members = list(enumeration)  # type: ignore[call-overload]
    assert [member.name for member in members] == names.split()
    assert [member.value for member in members] == names.lower().split()


def test_vote_value_enum_defaults_to_abstain() -> None:
    assert VoteValue() is VoteValue.ABSTAIN
    assert VoteValue(value="reject") is VoteValue.REJECT
    assert VoteValue("approve") is VoteValue.APPROVE
    assert pickle.loads(pickle.dumps(VoteValue.REJECT)) is VoteValue.REJECT
    assert copy.deepcopy(VoteValue.REJECT) is VoteValue.REJECT
    with pytest.raises(ValueError, match="maybe"):
        VoteValue("maybe")


@pytest.mark.parametrize(
    ("action", "critical"),
    [("terminate", True), ("escalate", True), ("quarantine", False), ("release", False), ("restrict", False)],
)
def test_only_terminate_and_escalate_are_critical_by_default(action: str, critical: bool) -> None:
    assert ProposalAction(action).is_critical() is critical
    assert ProposalAction.is_critical(action) is critical
    assert ProposalAction.is_critical(ProposalAction(action)) is critical
    assert Proposal("prop-0001", "a", action).is_critical is critical


def test_custom_action_is_not_critical() -> None:
    assert ProposalAction.is_critical("reboot") is False


def test_vote_hash_is_sha256_of_canonical_json() -> None:
    vote = Vote("a", VoteValue.APPROVE, 12.5, "seen")
    text = '{"reason":"seen","timestamp":12.5,"value":"approve","voter_id":"a"}'
    assert vote.hash == hashlib.sha256(text.encode()).hexdigest() == vote.compute_hash()
    assert Vote("a", VoteValue.APPROVE, 12.5).reason is None
    assert Vote("a", VoteValue.APPROVE, 12.5, hash="given").hash == "given"
    with pytest.raises(dataclasses.FrozenInstanceError):
        vote.value = VoteValue.REJECT  # type: ignore[misc]


@pytest.mark.parametrize(
    "other",
    [
        Vote("b", VoteValue.APPROVE, 12.5, "seen"),
        Vote("a", VoteValue.REJECT, 12.5, "seen"),
        Vote("a", VoteValue.APPROVE, 12.6, "seen"),
        Vote("a", VoteValue.APPROVE, 12.5, None),
    ],
)
def test_vote_hash_covers_every_field(other: Vote) -> None:
    assert other.hash != Vote("a", VoteValue.APPROVE, 12.5, "seen").hash


def _result(decision: Decision, approve: int = 0, reject: int = 0, voters: int = 5) -> TallyResult:
    return TallyResult("prop-0001", decision, approve, reject, 0, voters, 3, True, 0.0, 0.0, 0.5)


def test_tally_result_approved_is_true_only_for_approved_decision() -> None:
    assert [decision for decision in Decision if _result(decision).approved] == [Decision.APPROVED]


def test_participation_rate_counts_approvals_and_rejections() -> None:
    assert _result(Decision.APPROVED, 2, 1).participation_rate == 0.6
    assert _result(Decision.NO_QUORUM, voters=0).participation_rate == 0.0


def test_tally_result_is_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        _result(Decision.REJECTED).decision = Decision.APPROVED  # type: ignore[misc]


def test_new_proposal_is_open_without_votes() -> None:
    proposal = Proposal("prop-0001", "a", "release")
    assert (proposal.status, proposal.votes, proposal.result) == (ProposalStatus.OPEN, {}, None)


def test_audit_entry_hash_is_sha256_of_its_fields_and_the_previous_hash() -> None:
    entry = AuditEntry(3, "vote", "prop-0001", None, {"b": 1, "a": [True]}, 7.25, "ignored")
    text = (
        '{"actor_id":null,"data":{"a":[true],"b":1},"event_type":"vote","prev_hash":"linked",'
        '"proposal_id":"prop-0001","sequence":3,"timestamp":7.25}'
    )
    assert entry.compute_hash("linked") == hashlib.sha256(text.encode()).hexdigest()
    assert entry.compute_hash() == entry.compute_hash("")


ERRORS = [
    "AlreadyVotedError",
    "CanonicalJSONError",
    "InvalidConfigError",
    "InvalidEvidenceError",
    "InvalidRequestError",
    "ProposalExpiredError",
    "ProposalLimitError",
    "ProposalNotOpenError",
    "ReasonRequiredError",
    "TargetLockedError",
    "UnknownProposalError",
    "UnknownVoterError",
]
"""The exceptions that a voting session raises."""


@pytest.mark.parametrize("name", ERRORS)
def test_session_errors_have_expected_base_classes(name: str) -> None:
    error_class = getattr(errors, name)
    assert issubclass(error_class, CallerError)
    assert issubclass(error_class, KeyError if name == "UnknownProposalError" else ValueError)
    assert error_class.reason not in (CallerError.reason, "")


def test_session_errors_have_distinct_codes() -> None:
    reasons = [getattr(errors, name).reason for name in ERRORS]
    assert len(set(reasons)) == len(reasons)


def test_unknown_proposal_error_prints_without_key_error_quotes() -> None:
    error = errors.UnknownProposalError("prop-9")
    assert str(error) == "Unknown proposal 'prop-9': use an id that propose() returned"


@pytest.mark.parametrize("error", [errors.UnknownProposalError("x"), errors.UnknownVoterError("x")])
def test_session_errors_keep_their_message_when_pickled(error: Exception) -> None:
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        twin = pickle.loads(pickle.dumps(error, protocol))
        assert (type(twin), str(twin)) == (type(error), str(error))
    assert str(copy.copy(error)) == str(error)

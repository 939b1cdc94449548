"""Tests for holds and releases (PROTOCOL.md §17.6), and for early votes that could outlive a release (§17.4)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest
from tests.support.ledger_builder import OPEN_ENDED, LedgerBuilder

from replication._util.codec import encode
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.consensus.holds import HOLD_ACTIONS
from replication.errors import VerificationError
from replication.ledger.results import Reason
from replication.ledger.validate import check_vote
from replication.ordering.application import Body, CommandError
from replication.schema.epochs import UpdateRules
from replication.schema.records import Equivocation, Proposal, Vote
from replication.schema.status_list import MAX_RESTRICTIONS, PendingAction
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

AGENT = "agent-7"
SHARE = MAX_RESTRICTIONS // 2 // 4
"""The number of restrictions that each of four voters may have on one target."""

every_hold = pytest.mark.parametrize("action", HOLD_ACTIONS)


@pytest.fixture
def book(fast_signatures: None) -> Iterator[LedgerBuilder]:
    """Provide a new ledger, and verify its audit log and decision certificates after the test."""
    book = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=1_000))
    yield book
    verify_export(book.export(), book.genesis)
    for row in book.store.rows(0, 20):
        if row.tally is not None:
            verify_certificate(book.certificate(row.number), book.genesis)


def holds(book: LedgerBuilder, target: str = AGENT) -> list[str]:
    """Return the holds in force on a target, such as "quarantine 1"."""
    return [f"{hold.action} {hold.number}" for hold in book.store.state.status_list.holds(target)]


def cause(book: LedgerBuilder, proposal: Proposal) -> str:
    """Return the cause of a proposal's tally, or "open"."""
    finished = book.store.state.finished(proposal.digest)
    return "open" if finished is None else finished.cause


def reasons(book: LedgerBuilder, *commands: Body) -> list[str]:
    """Commit a block and return the reason code of each item, which is empty for an item that took effect."""
    return [outcome.reason for outcomes in book.block(*commands).outcomes.values() for outcome in outcomes]


def one_vote_short(book: LedgerBuilder, action: str, target: str = AGENT) -> Proposal:
    """Commit a proposal with two approvals. The faulty voter m4 can add the deciding vote at any time."""
    proposal = book.proposal(action, target)
    book.block(book.batch(proposal), *book.votes(proposal, approve="m1 m2"))
    return proposal


# Only a release weakens a hold.


def test_restrict_on_a_quarantined_agent_keeps_the_quarantine(book: LedgerBuilder) -> None:
    book.decide("quarantine")
    book.decide("restrict")
    assert holds(book) == ["quarantine 1", "restrict 2"]
    assert book.store.state.blocking_hold(AGENT) is not None


def test_restrict_cannot_bypass_approvers_required_for_release(book: LedgerBuilder) -> None:
    book.decide("quarantine")
    actions = {"release": ActionRules(requires={"reviewers": 1})}
    approval = ApprovalRules(groups={"reviewers": frozenset({"@anna"})}, actions=actions)
    book.change(UpdateRules(replace(OPEN_ENDED, approval=approval)))
    release = book.decide("release")
    book.decide("restrict")
    assert cause(book, release) == "open"
    assert book.store.state.blocking_hold(AGENT) is not None


@every_hold
def test_new_hold_leaves_other_proposals_open(book: LedgerBuilder, action: str) -> None:
    others = [one_vote_short(book, other) for other in (*HOLD_ACTIONS, "release")]
    book.decide(action)
    assert [cause(book, other) for other in others] == ["open"] * 4


# The scope of a release.


@every_hold
@pytest.mark.parametrize("in_one_block", [False, True])
def test_release_with_a_withheld_vote_keeps_newer_holds(
    book: LedgerBuilder, action: str, *, in_one_block: bool
) -> None:
    book.decide("quarantine")
    release = one_vote_short(book, "release")
    newer = book.proposal(action, by="m2")
    last_vote = book.votes(release, approve="m4")
    book.block(book.batch(newer), *book.votes(newer, approve="m1 m2 m3"), *(last_vote if in_one_block else ()))
    book.block(*last_vote)
    assert (cause(book, release), holds(book)) == ("settled", [f"{action} 3"])


@every_hold
def test_delayed_release_keeps_holds_proposed_after_it(book: LedgerBuilder, action: str) -> None:
    """A faulty coordinator keeps the release out of the audit log until there is a new incident."""
    book.decide("quarantine")
    release = book.proposal("release")
    book.decide(action, by="m2")
    pending = one_vote_short(book, action)
    book.block(book.batch(release), *book.votes(release, approve="m1 m2 m3"))
    assert (holds(book), cause(book, pending)) == ([f"{action} 2"], "open")


@every_hold
@pytest.mark.parametrize("in_one_block", [False, True])
def test_release_voids_older_open_hold_proposals(book: LedgerBuilder, action: str, *, in_one_block: bool) -> None:
    """Otherwise the withheld vote would undo the release."""
    older = one_vote_short(book, action)
    release = book.proposal("release")
    last_vote = book.votes(older, approve="m4")
    book.block(book.batch(release))
    book.block(*book.votes(release, approve="m1 m2 m3"), *(last_vote if in_one_block else ()))
    book.block(*last_vote)
    assert holds(book) == []
    assert cause(book, older) == "released"


def test_rejected_release_keeps_hold_proposal_open(book: LedgerBuilder) -> None:
    older = one_vote_short(book, "quarantine")
    book.decide("release", reject=True)
    assert cause(book, older) == "open"


@pytest.mark.parametrize("released", ["*", "crew", "crew/1/a", "crew/2"])
def test_release_of_other_target_keeps_holds(book: LedgerBuilder, released: str) -> None:
    book.decide("quarantine", "crew/1")
    pending = one_vote_short(book, "terminate", "crew/1")
    book.decide("release", released)
    assert (holds(book, "crew/1"), cause(book, pending)) == (["quarantine 1"], "open")


def test_release_up_to_older_proposal_keeps_newer_restriction(book: LedgerBuilder) -> None:
    """This sequence moves an agent from quarantine to a restriction without ever leaving it unrestricted."""
    book.decide("quarantine")
    book.decide("restrict")
    book.decide("release", seen=1)
    assert holds(book) == ["restrict 2"]


def test_two_releases_in_one_block_void_holds_covered_by_either(book: LedgerBuilder) -> None:
    pending = one_vote_short(book, "quarantine")
    releases = [book.proposal("release", seen=seen) for seen in (1, 0)]
    book.block(book.batch(*releases))
    book.block(*(ballot for release in releases for ballot in book.votes(release, approve="m1 m2 m3")))
    assert cause(book, pending) == "released"


@pytest.mark.parametrize("action", ["quarantine", "terminate"])
def test_older_hold_approved_last_does_not_replace_newer_hold(book: LedgerBuilder, action: str) -> None:
    older = one_vote_short(book, action)
    release = one_vote_short(book, "release")
    book.decide(action)
    book.block(*book.votes(older, approve="m4"))
    book.block(*book.votes(release, approve="m4"))
    assert holds(book) == [f"{action} 3"]


def test_release_of_a_terminate_cancels_its_execution(book: LedgerBuilder) -> None:
    book.decide("terminate")
    assert book.store.state.status_list.get(PendingAction, "prop-0001") is not None
    book.decide("release")
    assert book.store.state.status_list.get(PendingAction, "prop-0001") is None


def test_release_that_covers_future_proposals_is_rejected(book: LedgerBuilder) -> None:
    book.decide("quarantine")
    assert reasons(book, book.batch(book.proposal("release", seen=2))) == [Reason.SEEN_TOO_HIGH]
    assert reasons(book, book.batch(book.proposal("release", seen=1))) == [""]


def test_verifier_rejects_release_that_covers_future_proposals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.ledger.validate._check_seen", lambda *_: None)
    book = LedgerBuilder()
    book.decide("release", seen=1)
    with pytest.raises(VerificationError, match="seen"):
        verify_export(book.export(), book.genesis)
    with pytest.raises(VerificationError, match="seen"):
        verify_certificate(book.certificate(1), book.genesis)


# Restrictions.


def test_restriction_limit_applies_per_voter_and_target(book: LedgerBuilder) -> None:
    book.decide("restrict")
    pending = [book.proposal("restrict") for _ in range(SHARE)]
    assert reasons(book, book.batch(*pending)) == [""] * (SHARE - 1) + [Reason.TOO_MANY_RESTRICTIONS]
    others = book.proposal("restrict", by="m2"), book.proposal("restrict", "agent-8"), book.proposal("quarantine")
    assert reasons(book, *map(book.batch, others)) == [""] * 3
    book.decide("release", seen=1)
    assert reasons(book, book.batch(book.proposal("restrict"))) == [""]


def test_verifier_rejects_too_many_restrictions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.ledger.validate._check_restrictions", lambda *_: None)
    book = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=1_000))
    book.block(book.batch(*(book.proposal("restrict") for _ in range(SHARE + 1))))
    with pytest.raises(VerificationError, match="restrictions"):
        verify_export(book.export(), book.genesis)


# Early votes.


def test_early_votes_in_intended_block_decide_proposal(book: LedgerBuilder) -> None:
    proposal = book.proposal()
    book.block(book.batch(proposal), *book.votes(proposal, approve="m2 m3 m4", height=book.height + 1))
    assert holds(book) == ["quarantine 1"]


def test_early_votes_withheld_until_after_release_do_not_count(book: LedgerBuilder) -> None:
    saved = book.proposal()
    early_votes = book.votes(saved, approve="m2 m3 m4", height=book.height + 1)
    book.decide("quarantine")
    book.decide("release")
    assert reasons(book, book.batch(saved), *early_votes) == ["", *[Reason.EARLY_VOTE_MISSED] * 3]
    assert holds(book) == []


def test_early_vote_for_future_block_is_not_permanently_rejected(book: LedgerBuilder) -> None:
    """A node that is one block behind must not discard the vote."""
    proposal = one_vote_short(book, "quarantine")
    [ballot] = book.votes(proposal, approve="m3", height=book.height + 2)
    result = check_vote(book.store.state.at(book.now_ms + 1), ballot, 0)
    assert (result.has_effect, result.final) == (False, False)


@pytest.mark.parametrize(("waited_ms", "expected"), [(15_000, ["quarantine 1"]), (15_001, [])])
def test_early_votes_withheld_in_idle_cluster_expire(book: LedgerBuilder, waited_ms: int, expected: list[str]) -> None:
    saved = book.proposal()
    commands: list[Body] = [book.batch(saved), *book.votes(saved, approve="m2 m3 m4", height=book.height + 1)]
    admitted = [book.application.admit(encode(command)) for command in commands]
    assert len(book.application.select(admitted, book.now_ms + waited_ms).commands) == (4 if expected else 1)
    book.block(*commands, after_ms=waited_ms)
    assert holds(book) == expected


@pytest.mark.parametrize(("height", "waited_ms"), [(7, 10), (1, 15_001)])
def test_verifier_rejects_early_vote_outside_its_block_or_lifetime(
    height: int, waited_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.ledger.validate.check_early_vote", lambda *_: None)
    book = LedgerBuilder()
    proposal = book.proposal()
    book.block(book.batch(proposal), *book.votes(proposal, approve="m2", height=height), after_ms=waited_ms)
    with pytest.raises(VerificationError):
        verify_export(book.export(), book.genesis)


def test_regular_vote_that_differs_from_missed_early_vote_is_not_equivocation(book: LedgerBuilder) -> None:
    digest = book.proposal().digest
    early, ordinary, other_early = (
        book.ballot("m2", Vote(digest, value, height=height)).inclusion_proof(0)
        for value, height in (("approve", 1), ("reject", 0), ("reject", 1))
    )
    with pytest.raises(CommandError):
        book.block(Equivocation("m2", early, ordinary))
    book.block(Equivocation("m2", early, other_early))
    assert set(book.store.state.faulty) == {"m2"}

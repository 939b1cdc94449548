"""What a voter says by its policy."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.support.ledger_builder import OPEN_ENDED, LedgerBuilder

from replication._util.codec import encode
from replication.consensus.approval import ApprovalRules
from replication.consensus.model import VoteValue
from replication.ledger.admission import read_command
from replication.ledger.validate import MAX_PROPOSAL_AGE_MS
from replication.node.local_voter import PURGE_MS, LocalVoter, _Position
from replication.ordering.limits import MAX_COMMAND_BYTES
from replication.schema.epochs import Remove, Replace, prove_possession
from replication.schema.records import SignedBallot


@pytest.mark.usefixtures("fast_signatures")
def test_a_policy_that_gives_no_reason_still_has_a_vote_where_rules_ask_for_one() -> None:
    book = LedgerBuilder(rules=replace(OPEN_ENDED, approval=ApprovalRules(reason_required=True)))
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    voter.committed(book.block(book.batch(book.proposal())))
    [proposal] = voter.questions
    voter.chosen(proposal.digest, VoteValue.APPROVE, "", book.now_ms)
    ballot = voter.ballot()
    assert ballot is not None
    [[outcome]] = book.block(ballot.body).outcomes.values()
    assert outcome.accepted
    assert not outcome.reason


@pytest.mark.usefixtures("fast_signatures")
def test_a_request_that_comes_again_takes_back_no_later_vote() -> None:
    """Though the node was started anew since, and votes may change."""
    book = LedgerBuilder(rules=replace(OPEN_ENDED, allow_vote_change=True))
    proposal = book.proposal()
    disk = dict[str, bytes | None]()
    book.block(book.batch(proposal))

    def vote(value: VoteValue, request: str) -> str:
        voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=False)
        voter.restore(said for said in disk.values() if said is not None)
        outcome = voter.cast(proposal.digest, value, "by hand", book.now_ms, request)
        assert outcome is None or outcome.accepted
        disk.update(voter.writes)
        ballot = voter.ballot()
        if ballot is not None:
            voter.committed(book.block(ballot.body))
        return book.application.state.open[proposal.digest].votes["m2"].vote.value

    assert vote(VoteValue.APPROVE, "first") == "approve"
    assert vote(VoteValue.REJECT, "second") == "reject"
    assert vote(VoteValue.APPROVE, "first") == "reject"
    assert vote(VoteValue.APPROVE, "third") == "approve"


@pytest.mark.usefixtures("fast_signatures")
def test_votes_that_do_not_fit_into_one_ballot_come_in_several() -> None:
    """A voter that proposes much at once has the others say much at once."""
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    for _ in range(2):
        proposals = (book.proposal(target=f"agent-{number}") for number in range(250))
        voter.seen(read_command(encode(book.batch(*proposals))), book.now_ms)
    for proposal in voter.questions:
        voter.chosen(proposal.digest, VoteValue.APPROVE, "x" * 1_000, book.now_ms)
    sizes = []
    while (ballot := voter.ballot()) is not None:
        assert len(ballot.raw) <= MAX_COMMAND_BYTES
        sizes.append(ballot.count)
    assert sum(sizes) == 500
    assert min(sizes[:-1]) > 200


@pytest.mark.usefixtures("fast_signatures")
def test_a_changed_vote_counts_under_a_new_key_too() -> None:
    """The record counts the votes of a key, and knows none of the new one."""
    book = LedgerBuilder(rules=replace(OPEN_ENDED, allow_vote_change=True))
    proposal = book.proposal()
    book.block(book.batch(proposal))
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=False)
    for value in (VoteValue.REJECT, VoteValue.APPROVE):
        assert voter.cast(proposal.digest, value, "by hand", book.now_ms) is None
        ballot = voter.ballot()
        assert ballot is not None
        voter.committed(book.block(ballot.body))
    new = book.voter("x1")
    possession = prove_possession(book.keys["x1"], "m2", book.genesis.nonce)
    book.change(Replace("m2", replace(new, id="m2", possession=possession)))
    assert not book.application.state.open[proposal.digest].votes
    heir = LocalVoter("m2", book.keys["x1"], book.application, has_policy=False)
    heir.restore(said for said in voter.writes.values() if said is not None)
    ballot = heir.ballot()
    assert ballot is not None
    book.block(ballot.body)
    assert book.application.state.open[proposal.digest].votes["m2"].vote.value == "approve"


def many_seen(book: LedgerBuilder, voter: LocalVoter, who: str, count: int) -> None:
    """A voter shows proposals that are not on record, and the policy approves of what it is asked about."""
    batch = book.batch(*(book.proposal(by=who, target=f"agent-{number}") for number in range(count)))
    voter.seen(read_command(encode(batch)), book.now_ms)
    for proposal in voter.questions:
        voter.chosen(proposal.digest, VoteValue.APPROVE, "", book.now_ms)
    voter.questions.clear()


@pytest.mark.usefixtures("fast_signatures")
def test_early_votes_leave_room_for_those_that_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.node.local_voter.MAX_EARLY_VOTES", 3)
    monkeypatch.setattr("replication.node.local_voter.MAX_EARLY_VOTES_IN_ALL", 5)
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    for who in ("m1", "m3", "m4"):
        many_seen(book, voter, who, 4)
    ballot = voter.ballot()
    assert ballot is not None
    assert ballot.count == 5


@pytest.mark.usefixtures("fast_signatures")
def test_ballot_of_early_votes_after_its_block_is_withdrawn() -> None:
    """It can no longer count, and would take room in the pool."""
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    many_seen(book, voter, "m1", 2)
    ballot = voter.ballot()
    assert ballot is not None
    assert voter.committed(book.block(book.batch(book.proposal(by="m4")))) == [ballot.digest]
    assert voter.ballot() is None


@pytest.mark.usefixtures("fast_signatures")
def test_early_vote_on_a_proposal_that_never_comes_is_forgotten() -> None:
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    many_seen(book, voter, "m1", 1)
    voter.committed(book.block(after_ms=MAX_PROPOSAL_AGE_MS - PURGE_MS))
    voter.purge()
    assert None not in voter.writes.values()
    voter.committed(book.block(after_ms=PURGE_MS))
    voter.purge()
    assert [*voter.writes.values()] == [None]


@pytest.mark.usefixtures("fast_signatures")
def test_what_the_record_knows_better_is_not_said_again() -> None:
    """A node that has lost its disk asks its policy once more; its old vote is on record."""
    book = LedgerBuilder(rules=replace(OPEN_ENDED, allow_vote_change=True))
    proposal = book.proposal()
    book.block(book.batch(proposal), *book.votes(proposal, reject="m2"))
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    voter.seen(read_command(encode(book.batch(proposal))), book.now_ms)
    voter._known[proposal.digest] = _Position("m1", proposal.created_ms, is_open=True)
    voter.chosen(proposal.digest, VoteValue.APPROVE, "", book.now_ms)
    assert (voter.ballot(), voter.has_ordinary_votes) == (None, False)


@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("action", ["governance", "release"])
def test_voter_with_a_release_or_change_on_the_agenda_casts_no_early_vote(action: str) -> None:
    """The effect of these depends on their position in the audit log."""
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    batch = book.batch(book.proposal(action, "m4", evidence=Remove("m4")))
    voter.seen(read_command(encode(batch)), book.now_ms)
    assert not voter.questions
    voter.committed(book.block(batch))
    assert voter.questions == [*batch.proposals]


@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("early", list(VoteValue))
def test_missed_early_vote_is_reconsidered_only_if_it_approved(early: VoteValue, *, restarts: bool) -> None:
    """An old approval may be out of date. A coordinator must not get a second answer by dropping a rejection."""
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    batch = book.batch(book.proposal())
    voter.seen(read_command(encode(batch)), book.now_ms)
    voter.chosen(voter.questions.pop().digest, early, "first answer", book.now_ms)
    assert voter.ballot() is not None
    voter.committed(book.block())
    if restarts:
        stored = [raw for raw in voter.writes.values() if raw is not None]
        voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
        voter.restore(stored)
    voter.seen(read_command(encode(batch)), book.now_ms)
    assert (voter.questions, voter.ballot()) == ([], None), "a proposal gets one early vote"

    voter.committed(book.block(batch))
    for proposal in voter.questions:
        voter.chosen(proposal.digest, VoteValue.REJECT, "second answer", book.now_ms)
    ballot = voter.ballot()
    assert ballot is not None
    book.block(ballot.body)
    vote = book.store.state.open[batch.proposals[0].digest].votes["m2"].vote
    expected = ("reject", "second answer") if early is VoteValue.APPROVE else (early.value, "first answer")
    assert (vote.value, vote.reason) == expected


@pytest.mark.usefixtures("fast_signatures")
def test_nobody_uses_up_a_voters_share_by_replaying_its_ballot() -> None:
    """A proposer shows many proposals, and then has them ordered one by one, each with the ballot on all of them."""
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    proposals = [book.proposal(target=f"agent-{number}") for number in range(250)]
    voter.seen(read_command(encode(book.batch(*proposals))), book.now_ms)
    for proposal in proposals:
        voter.chosen(proposal.digest, VoteValue.APPROVE, "fine", book.now_ms)
    voter.questions.clear()
    early = voter.ballot()
    assert early is not None
    for proposal in proposals[:20]:
        voter.committed(book.block(book.batch(proposal), early.body))
        while voter.questions:
            voter.chosen(voter.questions.pop().digest, VoteValue.APPROVE, "fine", book.now_ms)
        if (again := voter.ballot()) is not None:
            voter.committed(book.block(again.body))
    state = book.application.state
    assert [[*item.votes] for item in state.open.values()] == [["m2"]] * 20
    assert state.quota_used_until_ms.get("m2", 0) < state.quota_used_until_ms["m1"]


@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("is_sent", [False, True])
def test_a_vote_that_an_earlier_ballot_brings_keeps_no_other_off_the_record(*, is_sent: bool) -> None:
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    proposals = [book.proposal() for _ in "ab"]
    voter.committed(book.block(book.batch(*proposals)))
    voter.chosen(proposals[0].digest, VoteValue.APPROVE, "fine", book.now_ms)
    earlier = voter.ballot()
    assert earlier is not None
    voter.take_back(earlier.digest)
    voter.chosen(proposals[1].digest, VoteValue.APPROVE, "fine", book.now_ms)
    later = voter.ballot() if is_sent else None
    voter.committed(book.block(earlier.body))
    rest = later or voter.ballot()
    assert rest is not None
    book.block(rest.body)
    assert [[*item.votes] for item in book.store.state.open.values()] == [["m2"], ["m2"]]


@pytest.mark.usefixtures("fast_signatures")
def test_nor_does_a_changed_vote_that_comes_too_late() -> None:
    book = LedgerBuilder(rules=replace(OPEN_ENDED, allow_vote_change=True))
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=False)
    proposals = [book.proposal() for _ in "ab"]
    voter.committed(book.block(book.batch(*proposals), *book.votes(proposals[0], approve="m2")))
    for proposal in proposals:
        voter.cast(proposal.digest, VoteValue.REJECT, "by hand", book.now_ms)
    ballot = voter.ballot()
    assert ballot is not None
    assert voter.committed(book.block(*book.votes(proposals[0], approve="m1 m3 m4"))) == []
    book.block(ballot.body)
    assert [*book.store.state.open[proposals[1].digest].votes] == ["m2"]


@pytest.mark.usefixtures("fast_signatures")
def test_early_vote_on_a_postdated_proposal_has_the_voters_time() -> None:
    """Otherwise the proposer could extend the life of the vote."""
    book = LedgerBuilder()
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=True)
    proposal = book.proposal(created_ms=book.now_ms + 60_000)
    voter.seen(read_command(encode(book.batch(proposal))), book.now_ms)
    voter.chosen(proposal.digest, VoteValue.APPROVE, "", book.now_ms)
    ballot = voter.ballot()
    assert ballot is not None
    assert isinstance(ballot.body, SignedBallot)
    assert ballot.body.votes[0].voted_ms == book.now_ms

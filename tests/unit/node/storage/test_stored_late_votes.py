"""Tests that the store keeps late votes across restarts and checkpoints, and of what its readers make of them."""

from __future__ import annotations

import random
from itertools import combinations

import pytest
from tests.support.history.summaries import summary_of
from tests.support.protocol.checkpoints import archive_all, catch_up, installed, prepare
from tests.support.protocol.late_votes import late, late_ledger, settle
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.consensus.model import VoteValue
from replication.consensus.protocol import ConsensusProtocol
from replication.node.errors import StoreDamagedError
from replication.node.rpc.proposal_responses import past_votes, proposal_info
from replication.node.storage.proposal_index import late_key
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.protocol.ledger import apply
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.schema.proposals import Vote
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


def restarted(builder: LedgerBuilder) -> Store:
    return Store.attach(builder.store.database.connection, builder.genesis)


def late_voters(store: Store, number: int = 1) -> list[str]:
    row = store.proposals.row(number)
    assert row is not None
    return [vote.voter_id for vote in proposal_info(store, row).late_votes]


def test_late_votes_on_both_sides_of_a_checkpoint_give_every_node_the_same_state() -> None:
    builder = late_ledger(7)
    proposal = settle(builder, approve="m1 m2 m3 m4 m5")
    builder.block(late(builder, proposal, voter="m6"))
    archive = archive_all(builder)
    transferred = installed(builder)
    assert builder.block(late(builder, proposal, voter="m7")).entries
    for store in catch_up(transferred, builder), restarted(builder):
        assert prepare(store) == prepare(builder.store)
        assert store.counts.agreement.counts("m6", "m7") == (2, 2)  # They also agreed on the checkpoint.
        assert late_voters(store) == ["m7"]  # The earlier late vote is only in the archive.
        assert list(scrub(store))
    assert verify_export([*archive, *builder.export()], builder.genesis).checkpoint == 0


def test_full_table_drops_the_same_decisions_after_a_restart_or_a_state_transfer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A snapshot sorts the table by digest, and decisions of one block have the same age."""
    monkeypatch.setattr(apply, "MAX_LATE_POLLS", 8)
    builder = late_ledger()
    proposals = [builder.proposal() for _ in range(8)]
    votes = [Vote(proposal.digest, "reject") for proposal in proposals]
    builder.block(builder.batch(*proposals), *(builder.ballot(voter, *votes) for voter in ("m1", "m2", "m3")))
    archive_all(builder)
    transferred, after_restart = installed(builder), VotingApplication(restarted(builder).state)
    assert list(transferred.state.late_polls) != list(builder.store.state.late_polls)
    newest = settle(builder)
    block = builder.committed[-1].block
    commands = [after_restart.admit(bytes(raw)) for raw in block.commands]
    after_restart.attach(commands, [disclosure.line for disclosure in builder.disclosures.values()][-1:])
    states = (
        builder.store.state,
        catch_up(transferred, builder).state,
        after_restart.execute(builder.now_ms, commands).state,
    )
    for state in states:
        assert set(state.late_polls) == {proposal.digest for proposal in (*proposals[4:], newest)}


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM ballots WHERE voter = ?",
        "INSERT INTO ballots VALUES (?, 1)",
        "UPDATE ballots SET entry = 1 WHERE voter = ?",
    ],
)
def test_scrubber_finds_a_wrong_index_row_of_a_late_vote(damage: str) -> None:
    builder = late_ledger()
    builder.block(late(builder, settle(builder)))
    assert list(scrub(builder.store))
    builder.store.database.query(damage, late_key("prop-0001"))
    with pytest.raises(StoreDamagedError):
        list(scrub(builder.store))


def test_proposal_and_history_mark_a_late_vote_and_keep_it_apart_from_the_counted_votes() -> None:
    builder = late_ledger()
    first, _ = settle(builder), settle(builder)
    [entry] = builder.block(late(builder, first, reason="too risky")).entries
    row = builder.store.proposals.row(1)
    assert row is not None
    info = proposal_info(builder.store, row)
    [vote] = info.late_votes
    assert (vote.voter_id, vote.value, vote.reason, vote.late) == ("m4", VoteValue.REJECT, "too risky", True)
    assert [(counted.voter_id, counted.late) for counted in info.votes] == [("m1", False), ("m2", False), ("m3", False)]
    assert late_voters(builder.store, 2) == []
    assert builder.store.proposals.ballots_of("m4", 0, 10) == [entry]
    assert [(past.proposal_id, past.vote) for past in past_votes(entry)] == [("prop-0001", vote)]


@pytest.mark.parametrize("seed", range(3))
def test_agreement_of_the_store_and_the_audit_report_equals_the_librarys_for_the_same_votes(seed: int) -> None:
    rng, builder = random.Random(seed), late_ledger(7)
    voters = list(builder.epoch.ids)
    library = ConsensusProtocol(voters)
    for number in range(6):
        proposal, name = builder.proposal(), library.propose("m1", "quarantine", f"agent-{number}")
        builder.block(builder.batch(proposal))
        for voter in rng.sample(voters, len(voters)):
            [value] = rng.choices(["approve", "reject", "abstain"], [12, 2, 1])
            library.vote(name, voter, value)
            is_late = proposal.digest not in builder.store.state.open
            assert builder.block(*builder.votes(proposal, late=is_late, **{value: voter})).entries
        library.tally(name)
    assert sum(len(late_voters(builder.store, number)) for number in range(1, 7)) > 3

    report = summary_of(builder.entries(), builder.genesis)
    for counts in builder.store.counts.agreement, restarted(builder).counts.agreement:
        assert counts.matrix(voters) == library.voter_agreement_matrix() == report.agreement
        assert all(counts.counts(*pair)[1] == report.common(*pair) for pair in combinations(voters, 2))
    assert [(voter.votes.total(), voter.missed) for voter in report.voters] == [(6, 0)] * 7

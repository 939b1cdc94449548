"""Tests of the mempool's per-author quotas, deferred commands and censorship timers."""

from __future__ import annotations

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication.protocol.errors import MempoolFullError
from replication.protocol.ledger.admission import read_command
from replication.protocol.ordering.application import Command
from replication.protocol.ordering.coordinator import fit_into_block
from replication.protocol.ordering.limits import MAX_BLOCK_BYTES, MAX_DEFERRED_PER_VOTER, MAX_PENDING_PER_VOTER
from replication.protocol.ordering.mempool import Mempool
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.blocks import Prepare
from replication.protocol.schema.proposals import Vote

pytestmark = pytest.mark.usefixtures("fast_signatures")


def ballot(builder: LedgerBuilder, number: int, size: int = 256) -> Command:
    """Return a ballot with `size` votes on unknown proposals."""
    votes = (Vote(f"{number:032x}{index:032x}", "approve") for index in range(size))
    return read_command(encode(builder.ballot("m2", *votes)))


def test_mempool_limits_pending_votes_per_voter() -> None:
    """The quota counts votes and not ballots, because each vote costs a lookup during selection."""
    builder = LedgerBuilder()
    pool = Mempool()
    for number in range(MAX_PENDING_PER_VOTER // 256):
        pool.add(ballot(builder, number), 0)
    with pytest.raises(MempoolFullError):
        pool.add(ballot(builder, 99, 1), 0)


def test_mempool_defers_vote_until_its_proposal_arrives() -> None:
    """Otherwise every selection would examine all deferred votes."""
    builder = LedgerBuilder()
    pool = Mempool()
    proposal = builder.proposal()
    early = read_command(encode(builder.ballot("m2", Vote(proposal.digest, "approve"))))
    for command in (early, *(ballot(builder, number) for number in range(20))):
        pool.add(command, 0)
        pool.defer([command])
    assert pool.commands() == []
    assert len(pool) == 8, "the oldest ballots are evicted when the author exceeds its quota of deferred votes"
    early = read_command(encode(builder.ballot("m3", Vote(proposal.digest, "approve"))))
    pool.add(early, 0)
    pool.defer([early])
    pool.wake(["ab" * 32])
    assert pool.commands() == []
    batch = read_command(encode(builder.batch(proposal)))
    pool.add(batch, 0)
    assert pool.commands() == [batch, early]


def test_mempool_above_quota_of_deferred_votes_keeps_own_ballots() -> None:
    """The node resends its own ballots from the mempool, so an evicted vote would be lost."""
    builder = LedgerBuilder()
    pool = Mempool()
    ballots = [ballot(builder, number) for number in range(MAX_DEFERRED_PER_VOTER // 256 + 1)]
    for command in ballots:
        pool.add(command, 0, own=True)
        pool.defer([command])
    assert len(pool) == len(ballots)


def test_mempool_runs_one_censorship_timer_per_author() -> None:
    """Otherwise a voter could report more overdue commands than fit, and cast suspicion on a correct coordinator."""
    builder = LedgerBuilder()
    pool = Mempool()
    first, second, other = (read_command(encode(builder.batch(builder.proposal(by=who)))) for who in ("m2", "m2", "m3"))
    for number in range(MAX_PENDING_PER_VOTER // 256 - 1):
        pool.add(ballot(builder, number), 0)
    for command in (first, second, other):
        pool.add(command, 1)
    assert [pool.start_timer(command.digest, 1) for command in (first, second, other)] == [True, False, True]
    late = ballot(builder, 99)
    pool.make_room(late)
    assert pool.add(late, 3)
    assert first in pool.commands(), "a command with a timer is not evicted"


def test_equivocation_proof_has_the_epoch_of_its_statements() -> None:
    builder = LedgerBuilder()
    builder.block(builder.rejoin("m4"))
    prepares = [builder.sign("m2", Prepare, view=0, height=2, block=byte * 32) for byte in ("ab", "cd")]
    votes = [builder.ballot("m2", Vote("ab" * 32, value)).inclusion_proof(0) for value in ("approve", "reject")]
    for first, second in (prepares, votes):
        assert read_command(encode(Equivocation("m2", first, second))).epoch == 1


def test_mempool_limits_candidates_for_next_block() -> None:
    builder = LedgerBuilder()
    pool = Mempool()
    batches = [read_command(encode(builder.batch(builder.proposal(by="m2")))) for _ in range(20)]
    ballots = [ballot(builder, number) for number in range(8)]
    other = read_command(encode(builder.batch(builder.proposal(by="m3"))))
    for command in (*batches, *ballots, other):
        pool.add(command, 0)
    assert pool.commands() == [batches[0], *ballots[:4], other]


BUSY_MS = 1_600


def large_ballot(builder: LedgerBuilder, author: str, number: int) -> Command:
    """Return a ballot of 230 KB. Four of them leave no room for a fifth in a block."""
    votes = (Vote(f"{number:032x}{index:032x}", "abstain", "x" * 1_024) for index in range(200))
    return read_command(encode(builder.ballot(author, *votes)))


def timer_after(block: list[Command], waiting: Command, now_ms: int = 1_000, *, own: bool = False) -> int | None:
    """Return the start of the timer for a command that has waited since time 0, after a block without it."""
    pool = Mempool()
    pool.add(waiting, 0, own=own)
    pool.start_timer(waiting.digest, 0)
    pool.restart_crowded_out_timers(block, 4, now_ms, 0, BUSY_MS)
    return pool.oldest_timer_ms()


def test_authors_own_backlog_postpones_censorship_timeout_only_temporarily() -> None:
    builder = LedgerBuilder()
    waiting, *block = (large_ballot(builder, "m2", number) for number in range(5))
    assert timer_after(block, waiting) == 1_000
    assert timer_after(block[:2], waiting) == 0, "the block had room"
    assert timer_after(block, waiting, 4 * BUSY_MS) == 0
    assert timer_after(block, waiting, own=True) == 0


def test_coordinator_cannot_postpone_censorship_timeout_with_own_commands() -> None:
    """The coordinator can obtain a small ballot from its victim at any time by sending an agenda."""
    builder = LedgerBuilder()
    padding = [large_ballot(builder, "m1", number) for number in range(4)]
    assert timer_after([ballot(builder, 0, 1), *padding], large_ballot(builder, "m2", 9)) == 0


@pytest.mark.parametrize(("author", "expected_ms"), [("m2", 1_000), ("m1", 0)])
def test_other_authors_batches_do_not_restart_censorship_timer(author: str, expected_ms: int) -> None:
    builder = LedgerBuilder()
    waiting, ordered = (read_command(encode(builder.batch(builder.proposal(by=name)))) for name in ("m2", author))
    assert timer_after([ordered, ballot(builder, 0, 1)], waiting) == expected_ms


def test_full_block_gives_priority_to_authors_that_need_little_space() -> None:
    """Otherwise an author could be crowded out below its share, and the timers for it would not restart."""
    builder = LedgerBuilder(7)
    large = [large_ballot(builder, f"m{number}", number) for number in range(3, 8)]
    small = [ballot(builder, number) for number in range(6)]
    assert sum(command.size for command in small) > MAX_BLOCK_BYTES - 4 * large[0].size
    assert set(small) <= set(fit_into_block((*large, *small)))

"""Who may have how much waiting to be ordered."""

from __future__ import annotations

import pytest
from tests.support.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication.ledger.admission import read_command
from replication.ordering.application import Command
from replication.ordering.limits import MAX_BLOCK_BYTES, MAX_PENDING_PER_VOTER
from replication.ordering.mempool import CommandPool, PoolFullError
from replication.ordering.replica import _fitting
from replication.schema.records import Vote

pytestmark = pytest.mark.usefixtures("fast_signatures")


def ballot(book: LedgerBuilder, number: int, size: int = 256) -> Command:
    """Votes on proposals that nobody has seen."""
    votes = (Vote(f"{number:032x}{place:032x}", "approve") for place in range(size))
    return read_command(encode(book.ballot("m2", *votes)))


def test_a_share_is_counted_in_votes() -> None:
    """Each costs whoever looks at what waits."""
    book = LedgerBuilder()
    pool = CommandPool()
    for number in range(MAX_PENDING_PER_VOTER // 256):
        pool.add(ballot(book, number), 0)
    with pytest.raises(PoolFullError):
        pool.add(ballot(book, 99, 1), 0)


def test_votes_wait_for_their_proposal_and_for_nothing_else() -> None:
    """Else whoever looks for something to order would look at them all, each time."""
    book = LedgerBuilder()
    pool = CommandPool()
    proposal = book.proposal()
    early = read_command(encode(book.ballot("m2", Vote(proposal.digest, "approve"))))
    for command in (early, *(ballot(book, number) for number in range(20))):
        pool.add(command, 0)
        pool.file([command])
    assert pool.commands() == []
    assert len(pool) == 8, "the oldest go when their author has more than its share of these"
    early = read_command(encode(book.ballot("m3", Vote(proposal.digest, "approve"))))
    pool.add(early, 0)
    pool.file([early])
    pool.wake(["ab" * 32])
    assert pool.commands() == []
    batch = read_command(encode(book.batch(proposal)))
    pool.add(batch, 0)
    assert pool.commands() == [batch, early]


def test_others_are_believed_one_command_at_a_time() -> None:
    """A voter could show more as overdue than there is room for, and an honest coordinator would be blamed."""
    book = LedgerBuilder()
    pool = CommandPool()
    first, second, other = (read_command(encode(book.batch(book.proposal(by=who)))) for who in ("m2", "m2", "m3"))
    for number in range(MAX_PENDING_PER_VOTER // 256 - 1):
        pool.add(ballot(book, number), 0)
    for command in (first, second, other):
        pool.add(command, 1)
    assert [pool.hold(command.digest, 1) for command in (first, second, other)] == [True, False, True]
    late = ballot(book, 99)
    pool.make_room(late)
    assert pool.add(late, 3)
    assert first in pool.commands(), "what the coordinator is held to stays"


def test_a_look_costs_the_same_however_much_waits() -> None:
    book = LedgerBuilder()
    pool = CommandPool()
    batches = [read_command(encode(book.batch(book.proposal(by="m2")))) for _ in range(20)]
    ballots = [ballot(book, number) for number in range(8)]
    other = read_command(encode(book.batch(book.proposal(by="m3"))))
    for command in (*batches, *ballots, other):
        pool.add(command, 0)
    assert pool.commands() == [batches[0], *ballots[:4], other]


BUSY_MS = 1_600


def large_ballot(book: LedgerBuilder, author: str, number: int) -> Command:
    """Return a ballot of 230 KB. Four of them leave no room for a fifth in a block."""
    votes = (Vote(f"{number:032x}{place:032x}", "abstain", "x" * 1_024) for place in range(200))
    return read_command(encode(book.ballot(author, *votes)))


def timer_after(block: list[Command], waiting: Command, now_ms: int = 1_000, *, own: bool = False) -> int | None:
    """Return the start of the timer for a command that has waited since time 0, after a block without it."""
    pool = CommandPool()
    pool.add(waiting, 0, own=own)
    pool.hold(waiting.digest, 0)
    pool.excuse_crowded_out(block, 4, now_ms, 0, BUSY_MS)
    return pool.held_since()


def test_timer_after_a_block_that_the_author_filled_restarts_for_a_limited_time() -> None:
    book = LedgerBuilder()
    waiting, *block = (large_ballot(book, "m2", number) for number in range(5))
    assert timer_after(block, waiting) == 1_000
    assert timer_after(block[:2], waiting) == 0, "the block had room"
    assert timer_after(block, waiting, 4 * BUSY_MS) == 0
    assert timer_after(block, waiting, own=True) == 0


def test_timer_after_a_block_that_the_coordinator_filled_keeps_running() -> None:
    """An agenda gets the coordinator a small ballot from its victim at any time."""
    book = LedgerBuilder()
    padding = [large_ballot(book, "m1", number) for number in range(4)]
    assert timer_after([ballot(book, 0, 1), *padding], large_ballot(book, "m2", 9)) == 0


@pytest.mark.parametrize(("author", "expected_ms"), [("m2", 1_000), ("m1", 0)])
def test_timer_for_a_batch_restarts_only_after_a_batch_of_its_author(author: str, expected_ms: int) -> None:
    book = LedgerBuilder()
    waiting, ordered = (read_command(encode(book.batch(book.proposal(by=name)))) for name in ("m2", author))
    assert timer_after([ordered, ballot(book, 0, 1)], waiting) == expected_ms


def test_block_with_too_many_commands_gives_small_authors_their_share_first() -> None:
    """Otherwise an author could be crowded out below its share, and the timers for it would not restart."""
    book = LedgerBuilder(7)
    large = [large_ballot(book, f"m{number}", number) for number in range(3, 8)]
    small = [ballot(book, number) for number in range(6)]
    assert sum(command.size for command in small) > MAX_BLOCK_BYTES - 4 * large[0].size
    assert set(small) <= set(_fitting((*large, *small)))

"""Who may have how much waiting to be ordered."""

from __future__ import annotations

import pytest
from tests.support.book import Book

from replication.forms import encode
from replication.ledger.commands import read_command
from replication.ordering.application import Command
from replication.ordering.limits import MAX_PENDING_PER_MEMBER
from replication.ordering.pool import CommandPool, PoolFullError
from replication.records import SignedVote

pytestmark = pytest.mark.usefixtures("fast_signatures")


def ballot(book: Book, number: int, size: int = 256) -> Command:
    """Votes on proposals that nobody has seen."""
    votes = (SignedVote(f"{number:032x}{place:032x}", "approve") for place in range(size))
    return read_command(encode(book.ballot("m2", *votes)))


def test_a_share_is_counted_in_votes() -> None:
    """Each costs whoever looks at what waits."""
    book, pool = Book(), CommandPool()
    for number in range(MAX_PENDING_PER_MEMBER // 256):
        pool.add(ballot(book, number), 0)
    with pytest.raises(PoolFullError):
        pool.add(ballot(book, 99, 1), 0)


def test_votes_wait_for_their_proposal_and_for_nothing_else() -> None:
    """Else whoever looks for something to order would look at them all, each time."""
    book, pool = Book(), CommandPool()
    proposal = book.proposal()
    early = read_command(encode(book.ballot("m2", SignedVote(proposal.digest, "approve"))))
    for command in (early, *(ballot(book, number) for number in range(20))):
        pool.add(command, 0)
        pool.file([command])
    assert pool.commands() == []
    assert len(pool) == 8, "the oldest go when their author has more than its share of these"
    early = read_command(encode(book.ballot("m3", SignedVote(proposal.digest, "approve"))))
    pool.add(early, 0)
    pool.file([early])
    pool.wake(["ab" * 32])
    assert pool.commands() == []
    batch = read_command(encode(book.batch(proposal)))
    pool.add(batch, 0)
    assert pool.commands() == [batch, early]


def test_others_are_believed_one_command_at_a_time() -> None:
    """A member could show more as overdue than there is room for, and an honest coordinator would be blamed."""
    book, pool = Book(), CommandPool()
    first, second, other = (read_command(encode(book.batch(book.proposal(by=who)))) for who in ("m2", "m2", "m3"))
    for number in range(MAX_PENDING_PER_MEMBER // 256 - 1):
        pool.add(ballot(book, number), 0)
    for command in (first, second, other):
        pool.add(command, 1)
    assert [pool.hold(command.digest, 1) for command in (first, second, other)] == [True, False, True]
    late = ballot(book, 99)
    pool.make_room(late)
    assert pool.add(late, 3)
    assert first in pool.commands(), "what the coordinator is held to stays"


def test_a_look_costs_the_same_however_much_waits() -> None:
    book, pool = Book(), CommandPool()
    batches = [read_command(encode(book.batch(book.proposal(by="m2")))) for _ in range(20)]
    ballots = [ballot(book, number) for number in range(8)]
    other = read_command(encode(book.batch(book.proposal(by="m3"))))
    for command in (*batches, *ballots, other):
        pool.add(command, 0)
    assert pool.commands() == [batches[0], *ballots[:4], other]

"""Where a reader of the audit log continues after a restore of the only voter."""

from __future__ import annotations

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.node.storage.proofs import epoch_proofs
from replication.protocol.schema.epochs import Remove, RepairClock
from replication.protocol.verify.epochs import EpochChain
from replication.ui.activity.stream import StreamCursor


@pytest.mark.usefixtures("fast_signatures")
def test_resume_at_goes_back_only_to_the_first_repair_that_the_reader_did_not_know() -> None:
    builder = LedgerBuilder(executors=["x1"])
    starts = []
    for change in (RepairClock(), Remove("x1"), RepairClock()):
        builder.decide()
        starts.append(len(builder.entries()))
        builder.change(change)
        builder.block()
    chain = EpochChain(builder.genesis)
    chain.follow(tuple(epoch_proofs(builder.store, builder.epoch.number)))
    assert [chain.resume_at(1000, repaired) for repaired in (0, 1, 3)] == [starts[0], starts[2], 1000]
    assert chain.resume_at(2, 0) == 2


def test_stream_cursor_keeps_its_repair_and_reads_a_stored_text_without_one() -> None:
    repaired = StreamCursor("c", "calls", 7, 3)
    assert StreamCursor.parse(repaired.text, "c", "a test") == repaired
    assert StreamCursor.parse("acp1.k6FjpWNhbGxzBw.654e8998", "c", "a test") == StreamCursor("c", "calls", 7)

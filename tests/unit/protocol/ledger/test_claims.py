"""The rule that a call in review, or an approved call, belongs to one replica."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.limits import DAY_MS
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store, Write
from replication.protocol.ledger.state import REMEMBERED_DAYS, EmptyHistory
from replication.protocol.ledger.tool_calls.pending import claim_error
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.commands import Claim
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

FIRST, SECOND = (Claim("a" * 32, digit * 16) for digit in "12")
TAKEN = "REQUEST_ID_REUSED"


def call(builder: LedgerBuilder, claim: Claim, enforcer: str = "enforcer") -> Proposal:
    return builder.pending_call(builder.request(claim=claim, enforcer=enforcer))


def submit(builder: LedgerBuilder, *calls: Proposal) -> list[str]:
    [outcomes] = builder.block(builder.batch(*calls)).outcomes.values()
    return [outcome.reason for outcome in outcomes]


def test_open_claim_excludes_only_the_other_replicas_of_its_enforcer() -> None:
    builder = LedgerBuilder()
    calls = [call(builder, claim) for claim in (FIRST, SECOND, FIRST, Claim("b" * 32, SECOND.replica))]
    assert submit(builder, *calls, call(builder, SECOND, "other")) == ["", TAKEN, "", "", ""]
    verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize("ending", ["rejected", "withdrawn", "expired"])
def test_claim_without_approval_ends_with_its_call(ending: str) -> None:
    builder = LedgerBuilder()
    submit(builder, first := call(builder, FIRST))
    if ending == "rejected":
        builder.block(*builder.votes(first, reject="m1 m2 m3"))
    elif ending == "withdrawn":
        builder.block(builder.withdrawal(first))
    else:
        builder.block(after_ms=8 * DAY_MS)
    assert not builder.store.state.claims
    assert submit(builder, call(builder, SECOND)) == [""]


def test_approved_claim_outlasts_an_archive_and_ends_when_its_call_is_forgotten() -> None:
    builder = LedgerBuilder()
    submit(builder, first := call(builder, FIRST))
    builder.block(*builder.votes(first, approve="m1 m2 m3"))
    archive_all(builder)
    list(scrub(builder.store))
    assert not claim_error(builder.store.state, FIRST.within("enforcer"))
    for _ in range(REMEMBERED_DAYS + 1):
        assert submit(builder, call(builder, SECOND)) == [TAKEN]
        builder.block(after_ms=DAY_MS)
    assert submit(builder, call(builder, SECOND)) == [""]


def test_approved_claim_counts_before_its_block_is_stored() -> None:
    builder = LedgerBuilder()
    submit(builder, first := call(builder, FIRST))
    builder.block(*builder.votes(first, approve="m1 m2 m3"))
    assert claim_error(replace(builder.store.state, history=EmptyHistory()), SECOND.within("enforcer"))
    builder.block()  # From now on, only the stored history knows the claim.
    assert not claim_error(replace(builder.store.state, history=EmptyHistory()), SECOND.within("enforcer"))


@pytest.mark.slow
def test_claim_lookup_beside_a_write_in_another_thread_leaves_the_store_usable(tmp_path: Path) -> None:
    """An erasure fails with "database table is locked" if a query of the same connection is still open."""
    genesis = LedgerBuilder().genesis
    Store.create(tmp_path / "ledger.db", genesis)
    with closing(Store.open(tmp_path / "ledger.db", genesis)) as store, ThreadPoolExecutor() as pool:
        builder = LedgerBuilder(store=store)
        submit(builder, first := call(builder, FIRST))
        builder.block(*builder.votes(first, approve="m1 m2 m3"))
        writes = []

        def write_while_fetching(text: bytes) -> str:
            store.database.connection.text_factory = str
            writes.append(pool.submit(store.write, Write(erased=[1])))
            wait(writes, timeout=0.5)  # Only a write that does not wait for the query can end here.
            return text.decode()

        store.database.connection.text_factory = write_while_fetching
        assert store.proposals.approved_claim(FIRST.within("enforcer").key)
        assert [write.exception() for write in writes] == [None]

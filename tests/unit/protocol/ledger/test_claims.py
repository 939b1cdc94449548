"""The rule that a call in review, or an approved call, belongs to one replica."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.limits import DAY_MS
from replication.node.storage.scrubber import scrub
from replication.protocol.ledger.calls import claim_error
from replication.protocol.ledger.state import REMEMBERED_DAYS, EmptyHistory
from replication.protocol.schema.records import Claim, Proposal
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

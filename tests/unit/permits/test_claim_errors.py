"""The error for a call that another replica has claimed. One faulty voter must not choose it."""

from __future__ import annotations

import pytest
from tests.support.ledger_builder import LedgerBuilder

from replication.errors import AlreadyResumedError, PermitDeniedError, PermitUnavailableError
from replication.permits.collector import VerdictCollector
from replication.schema.permits import (
    APPROVED_ELSEWHERE,
    PENDING_ELSEWHERE,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
)


@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize(
    ("second", "expected"),
    [(APPROVED_ELSEWHERE, AlreadyResumedError), (PENDING_ELSEWHERE, PermitUnavailableError), ("no", PermitDeniedError)],
)
def test_reported_approval_needs_a_second_voter(second: str, expected: type[Exception]) -> None:
    builder = LedgerBuilder()
    request = builder.request()
    collector = VerdictCollector(request, builder.epoch)
    for voter, reason in ("m1", APPROVED_ELSEWHERE), ("m2", second):
        verdict = PermitVerdict.to(request, 1, VerdictValue.DENY, reason)
        collector.add(voter, SignedVerdicts.by(builder.keys[voter], request.cluster, (verdict,)), 0)
    with pytest.raises(expected):
        collector.permit()

"""The listing of `acp permits`."""

from __future__ import annotations

from typing import Any, cast

import pytest
from tests.support.protocol.ledger_builder import START_MS, LedgerBuilder

from replication.cli.common.permit_views import audit_report
from replication.protocol.verify.tool_calls.permits import PermitAudit
from replication.ui.activity.outcomes import CallOutcome, LoggedCall


@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("view", [{"is_wide": True}, {"is_wide": False}, {"is_wide": False, "is_timeline": True}])
def test_audit_report_with_a_reported_call_that_has_no_proof_lists_it(view: dict[str, Any]) -> None:
    call = LoggedCall("ab" * 32, START_MS, "enforcer", "agent-7", "pay", CallOutcome.ALLOWED)
    result = audit_report(PermitAudit(START_MS, (), (), ()), LedgerBuilder().genesis, reported=[call], **view)
    assert len(cast("Any", result.document)["calls"]) == 1

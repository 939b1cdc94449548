"""Tests of how the Cluster and Activity pages treat the claims of a single node."""

from __future__ import annotations

from tests.support.recorder import make_genesis
from tests.unit.ui.test_health import VOTERS

from replication.activity.calls import Call, Outcome, VoterVerdict
from replication.api.messages import Agreement, AgreementRow, Membership, VoterInfo
from replication.schema.permits import VerdictValue
from replication.ui.console.pages.activity import call_row, parse_query
from replication.ui.console.pages.cluster import confirmed_faulty, proposal_matrix
from replication.verify import EpochChain


def accusing(*voters: str) -> Membership:
    return Membership(0, 0, tuple(VoterInfo(voter, "", b"", 1, faulty=True) for voter in voters))


def test_faulty_voters_with_one_accuser_are_not_confirmed() -> None:
    reports = [accusing("node-1", "node-1", "node-4"), accusing("node-4"), accusing()]
    assert confirmed_faulty(reports, 1) == frozenset({"node-4"})
    assert confirmed_faulty([accusing()], 1) is None


def test_proposal_matrix_with_malformed_rates_omits_them() -> None:
    agreement = Agreement(VOTERS, (AgreementRow((1.0, 0.5, float("nan"), 7.0), (4, 4, 4, 4)), AgreementRow((), ())))
    assert proposal_matrix(agreement, VOTERS).pairs["node-1"] == {"node-2": (2, 4)}


def test_call_row_of_unconfirmed_call_shows_no_outcome() -> None:
    verdicts = (VoterVerdict("node-4", VerdictValue.ALLOW),)
    call = Call("", 0, "", "agent", "tool", Outcome.ALLOWED, verdicts, is_confirmed=False)
    row = call_row(call, EpochChain(make_genesis()))
    assert (row.label, row.style, row.silent) == ("Unconfirmed", "odd", list(VOTERS[:3]))


def test_call_row_with_one_deviating_reason_shows_the_common_reason() -> None:
    verdicts = tuple(
        VoterVerdict(voter, VerdictValue.DENY, "fake" if voter == "node-1" else "leak") for voter in VOTERS
    )
    row = call_row(Call("", 0, "", "agent", "tool", Outcome.DENIED, verdicts), EpochChain(make_genesis()))
    assert row.reason == (list(VOTERS[1:]), "leak")


def test_activity_query_on_a_later_page_keeps_the_time_range() -> None:
    first = parse_query({"since": "1h"}, 10**12)
    assert parse_query({"since": "1h", "at": str(first.end_ms)}, 2 * 10**12) == first

"""Tests that a voter's test proposals are refused when real proposals are."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any

import pytest
from msgspec import Raw, json
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from replication._util.codec import encode
from replication._util.limits import LOCAL_OPERATOR
from replication.node.core.dry_run import audit_log_usage, refusals
from replication.protocol.ledger.validate import check_proposal
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.restrictions import Restriction

pytestmark = pytest.mark.usefixtures("fast_signatures")

Party = Callable[[LedgerBuilder, int], Proposal]


def restriction(target: str = "", **fields: Any) -> Party:
    deny = Restriction(deny=("send",))
    return lambda builder, number: builder.proposal("restrict", target or f"a{number}", restriction=deny, **fields)


def call(builder: LedgerBuilder, number: int) -> Proposal:
    return builder.pending_call(builder.request("support", enforcer="gateway", arguments=Raw(encode({"n": number}))))


def change(**fields: Any) -> Party:
    update = json.decode(encode(UpdateRules(replace(OPEN_ENDED, permit_ttl_ms=2_000))))
    return lambda builder, _: builder.proposal("governance", "", evidence=update, requested_by=LOCAL_OPERATOR, **fields)


def exhausted(audit_log_mib: int, parties: list[Party]) -> LedgerBuilder:
    """Return a ledger in which each party has proposed through m1 until it was refused."""
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, audit_log_mib=audit_log_mib, max_active_proposals=1_000))
    numbers = count()
    for party in parties:
        while not check_proposal(builder.store.state.at(builder.now_ms), item := party(builder, next(numbers))).outcome:
            builder.block(builder.batch(item))
    return builder


CASES: dict[str, tuple[int, list[Party], set[tuple[str, str, str]]]] = {
    "nothing": (32, [], set()),
    "bytes of a client": (32, [restriction(requested_by="alice")], {("proposals", "alice", "")}),
    "bytes of an agent": (32, [call], {("reviews", "gateway", "support")}),
    "slots of an agent": (6144, [call], {("reviews", "gateway", "support")}),
    "share": (32, [restriction()], {("proposals", "", ""), ("reviews", "", "")}),
    "reserve for holds": (32, [restriction(reserve=True)], {("automatic holds", "", "")}),
    "slots of a target": (6144, [restriction("bot")], {("proposals", "", "bot")}),
    # An automatic hold is a quarantine, which needs none of the slots for restrictions.
    "reserved slots of a target": (6144, [restriction("bot", reserve=True)], set()),
    "operator's slots of a target": (
        6144,
        [restriction("bot", requested_by=LOCAL_OPERATOR, reserve=reserve) for reserve in (False, True)],
        {("holds", "", "bot")},
    ),
    "governance in the share": (6144, [change()], set()),
    "governance in the reserve too": (6144, [change(), change(reserve=True)], {("governance changes", "", "")}),
}


@pytest.mark.parametrize("case", CASES)
def test_refusals_after_a_quota_is_spent_name_exactly_what_is_impossible(case: str) -> None:
    audit_log_mib, parties, expected = CASES[case]
    builder = exhausted(audit_log_mib, parties)
    found = refusals(builder.store.state, "m1", builder.now_ms)
    assert {(refusal.operation, refusal.client, refusal.agent) for refusal in found} == expected


def test_audit_log_usage_of_a_single_agent_warns_although_the_share_has_room() -> None:
    usage = audit_log_usage(exhausted(32, [call]).store.state, "m1")
    nearly_full = [(item.quota, item.enforcer, item.account) for item in usage if item.used >= 0.8 * item.limit]
    assert nearly_full == [("audit_log_client", "gateway", "support")]


def test_audit_log_usage_of_a_node_that_is_no_voter_is_empty() -> None:
    assert list(audit_log_usage(LedgerBuilder().store.state, "x1")) == []

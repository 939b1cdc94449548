"""Tests that a flood by any one party leaves room for a quarantine, a governance change and a checkpoint.

The audit log has the smallest size that the voting rules permit, and each flood goes to every voter that it can reach.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

import pytest
from msgspec import Raw
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import prepare
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import encode
from replication._util.limits import LOCAL_OPERATOR
from replication.consensus.approval import ApprovalRules
from replication.protocol.ledger import quotas, sizes
from replication.protocol.ledger.validate import check_proposal, check_record
from replication.protocol.schema.blocks import NewView
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.commands import VerdictRoot
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

VOTERS = ("m1", "m2", "m3", "m4")
SMALLEST_MIB = 32
NUMBERS = count()

Flood = Callable[[LedgerBuilder], object]
Draft = Callable[[LedgerBuilder, str], Proposal]


def ledger(**rules: Any) -> LedgerBuilder:
    return LedgerBuilder(rules=replace(OPEN_ENDED, **rules), executors=["x1", "x2"])


def admitted(builder: LedgerBuilder, proposal: Proposal) -> Proposal | None:
    """Return the proposal as its node would submit it, from the share or else from the reserve, or None."""
    outcome = check_proposal(builder.store.state.at(builder.now_ms), proposal).outcome
    if outcome is None:
        return proposal
    reserved = quotas.from_reserve(proposal, outcome.reason)
    return reserved and admitted(builder, reserved)


def hold(client: str, action: str = "quarantine", target: str = "", **fields: Any) -> Draft:
    """Return a party's holds, which by default each have a new target."""
    return lambda builder, voter: builder.proposal(
        action, target or f"agent-{next(NUMBERS)}", by=voter, requested_by=client, **fields
    )


def change(client: str, **fields: Any) -> Draft:
    def draft(builder: LedgerBuilder, voter: str) -> Proposal:
        update = UpdateRules(replace(builder.epoch.rules, permit_ttl_ms=1000 + next(NUMBERS)))
        return builder.proposal("governance", "", by=voter, evidence=update, requested_by=client, **fields)

    return draft


def checkpoint(builder: LedgerBuilder, voter: str) -> Proposal:
    return builder.proposal("governance", "checkpoint", by=voter, evidence=prepare(builder.store), reserve=True)


def call(enforcer: str, agent: str = "") -> Draft:
    def draft(builder: LedgerBuilder, voter: str) -> Proposal:
        request = builder.request(agent or f"agent-{next(NUMBERS)}", enforcer=enforcer, arguments=Raw(encode({})))
        return builder.pending_call(request, by=voter)

    return draft


def everything(client: str, **fields: Any) -> list[Draft]:
    """Return all that a client can propose, including restrictions of the agent that is quarantined afterward."""
    return [change(client, **fields), hold(client, "restrict", "victim", **fields), hold(client, **fields)]


def spend(builder: LedgerBuilder, payer: tuple[str, ...]) -> None:
    """Charge a payer all of its room. Real entries would take minutes, and cannot take more."""
    state = builder.store.state
    quotas.charge(state, payer, max(0, quotas.room(state, payer)))


def take_bytes(builder: LedgerBuilder, drafts: Iterable[Draft], voter: str) -> None:
    for draft in drafts:
        while proposal := admitted(builder, draft(builder, voter)):
            spend(builder, quotas.payer(proposal))


def take_slots(builder: LedgerBuilder, drafts: Iterable[Draft], voter: str) -> None:
    for draft in drafts:
        while proposal := admitted(builder, draft(builder, voter)):
            builder.block(builder.batch(proposal))


PROPOSERS: dict[str, tuple[list[Draft], tuple[str, ...]]] = {
    "voter": ([*everything(""), *everything("", reserve=True), *everything(LOCAL_OPERATOR, reserve=True)], ("m1",)),
    "client certificate": (everything("mallory"), VOTERS),
    "socket": (everything(LOCAL_OPERATOR), VOTERS),
    "enforcement point": ([call("evil")], VOTERS),
    "agent": ([call("gateway", "evil")], VOTERS),
    "console": ([hold(f"@person-{number}") for number in range(20)], VOTERS),
    "automatic holds": ([hold("", reserve=True)], VOTERS),
}
"""What each kind of party can propose, and the voters at which it can. A faulty voter can claim to be any client."""


def spend_records(builder: LedgerBuilder, records: Iterable[Any]) -> None:
    for signed in records:
        for _ in range(2 * len(VOTERS)):  # The payer moves on to the next part that has room.
            spend(builder, quotas.record_payer(builder.store.state, signed, 1))


def approvers(builder: LedgerBuilder) -> None:
    phones = [Phone(builder.genesis.cluster, f"person-{number}", key=FastKey) for number in range(20)]
    spend_records(builder, (builder.relay(phone.approval("0" * 64), voter) for phone in phones for voter in VOTERS))


def rejoins(builder: LedgerBuilder) -> None:
    builder.block(builder.rejoin("m2"))
    spend_records(builder, [builder.rejoin("m2")])


def view_changes(builder: LedgerBuilder) -> None:
    payer = quotas.record_payer(builder.store.state, builder.sign("m2", NewView, view=1, certificate="0" * 64), 1)
    quotas.charge(builder.store.state, payer, 2 * SMALLEST_MIB * 2**20)


def proposals(party: str, take: Callable[[LedgerBuilder, list[Draft], str], None], builder: LedgerBuilder) -> None:
    drafts, voters = PROPOSERS[party]
    for voter in voters:
        take(builder, drafts, voter)


def invented_names(builder: LedgerBuilder) -> None:
    for part in quotas.Part:
        spend(builder, quotas.path("m1", part))


BYTE_FLOODS: dict[str, Flood] = {
    **{party: partial(proposals, party, take_bytes) for party in PROPOSERS},
    "voter in invented names": invented_names,
    "votes of approvers": approvers,
    "executor": lambda builder: spend_records(builder, [builder.receipt("x1", builder.proposal())]),
    "changed ballots": lambda builder: spend(builder, quotas.ballot_payer("m2")),
    "roots": lambda builder: spend_records(builder, [builder.sign("m2", VerdictRoot, first=0, size=1, root="0" * 64)]),
    "rejoins": rejoins,
    "view changes": view_changes,
}


def decide(builder: LedgerBuilder, draft: Draft) -> Proposal:
    """Propose at a correct voter, and check that the votes of the correct voters approve the proposal."""
    proposal = admitted(builder, draft(builder, "m2"))
    assert proposal is not None
    builder.block(builder.batch(proposal), *builder.votes(proposal, "m2 m3 m4"))
    finished = builder.store.state.finished(proposal.digest)
    assert finished is not None
    assert finished.decision.value == "approved"
    return proposal


def assert_cluster_is_governable(builder: LedgerBuilder, flooder: str) -> None:
    operator = "alice" if flooder == "socket" else LOCAL_OPERATOR
    quarantine = decide(builder, hold(operator, target="victim"))
    assert not check_record(builder.store.state.at(builder.now_ms), builder.receipt("x2", quarantine)).outcome
    if flooder != "automatic holds":
        decide(builder, hold("", target="other", reserve=True))
    decide(builder, change(operator))
    decide(builder, checkpoint)


@pytest.mark.parametrize("flooder", BYTE_FLOODS)
def test_flood_of_bytes_leaves_room_for_a_quarantine_a_change_and_a_checkpoint(flooder: str) -> None:
    builder = ledger(audit_log_mib=SMALLEST_MIB)
    BYTE_FLOODS[flooder](builder)
    assert sum(quotas.usage(builder.store.state).values()) > 5 * sizes.deposit_bytes(len(VOTERS))
    assert_cluster_is_governable(builder, flooder)


@pytest.mark.parametrize("flooder", PROPOSERS)
def test_flood_of_open_proposals_leaves_slots_for_a_quarantine_a_change_and_a_checkpoint(flooder: str) -> None:
    calls = {"max_pending_calls": 12, "max_pending_calls_per_enforcer": 8, "max_pending_calls_per_account": 4}
    builder = ledger(max_active_proposals=32, **calls)
    proposals(flooder, take_slots, builder)
    assert builder.store.state.open
    assert_cluster_is_governable(builder, flooder)


def test_automatic_holds_in_a_cluster_with_few_slots_leave_the_operator_a_slot() -> None:
    builder = ledger(max_active_proposals=1)
    for flooder in "client certificate", "automatic holds":
        proposals(flooder, take_slots, builder)
    assert_cluster_is_governable(builder, "automatic holds")


def test_automatic_hold_on_an_agent_named_checkpoint_locks_no_checkpoint() -> None:
    builder = ledger(approval=ApprovalRules(lock_targets=True))
    assert builder.block(builder.batch(hold("", target="checkpoint", reserve=True)(builder, "m2"))).entries
    decide(builder, checkpoint)
    verify_export(builder.export(), builder.genesis)


def test_floods_of_all_other_parties_together_leave_the_operator_room() -> None:
    builder = ledger(audit_log_mib=2 * SMALLEST_MIB)
    for flooder in "rejoins", "automatic holds", "client certificate", "console", "executor", "view changes":
        BYTE_FLOODS[flooder](builder)
    for draft in hold(LOCAL_OPERATOR), change(LOCAL_OPERATOR), checkpoint:
        decide(builder, draft)

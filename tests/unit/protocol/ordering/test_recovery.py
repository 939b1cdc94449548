"""Tests of the checks that decide whether a restarted replica may sign again."""

from __future__ import annotations

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.protocol.ordering.limits import MAX_RESPONDERS
from replication.protocol.ordering.recovery import RestartRecovery
from replication.protocol.ordering.safety_rules import SafetyRules, SafetyState
from replication.protocol.schema.blocks import Prepare, Suspect
from replication.protocol.schema.epochs import Add

pytestmark = pytest.mark.usefixtures("fast_signatures")


def restarted(builder: LedgerBuilder, state: SafetyState, *responders: str) -> RestartRecovery:
    """Return the checks of m1 after some peers have answered it. The replica has no spare incarnation."""
    key = builder.keys["m1"]
    safety = SafetyRules("m1", key, state)
    recovery = RestartRecovery("m1", builder.genesis.cluster, key, builder.application, safety, "")
    for peer in responders:
        recovery.record_response(peer, builder.epoch)
    return recovery


@pytest.mark.parametrize(("epoch", "height", "may_sign"), [(0, 4, True), (0, 3, False), (1, 4, False)])
def test_recovery_with_log_behind_the_signed_statements_disables_signing(
    epoch: int, height: int, *, may_sign: bool
) -> None:
    builder = LedgerBuilder()
    state = SafetyState(epoch, prepare=builder.sign("m1", Prepare, view=0, height=5, block="ab" * 32))
    recovery = restarted(builder, state, "m2", "m3")
    assert (not recovery.signing_disabled_reason(builder.epoch, height)) is may_sign


@pytest.mark.parametrize(("strangers", "is_remembered"), [(MAX_RESPONDERS - 1, True), (MAX_RESPONDERS, False)])
def test_recovery_under_a_flood_of_responses_forgets_only_those_of_non_voters(
    strangers: int, *, is_remembered: bool
) -> None:
    """The response of x1 counts once x1 is a voter, unless it was dropped. That of m2 makes f + 1."""
    builder = LedgerBuilder()
    recovery = restarted(builder, SafetyState(), *(f"s{number}" for number in range(strangers)), "x1", "m2")
    builder.change(Add(builder.voter("x1")))
    builder.block(builder.rejoin("x1"))
    assert (not recovery.signing_disabled_reason(builder.epoch, builder.height)) is is_remembered
    recovery.record_response("m3", builder.epoch)
    assert not recovery.signing_disabled_reason(builder.epoch, builder.height)


def test_rollback_check_of_statement_that_is_never_stored_keeps_signing_enabled() -> None:
    builder = LedgerBuilder()
    recovery = restarted(builder, SafetyState(), "m2", "m3")
    recovery.check_rollback(builder.sign("m1", Suspect, view=7), builder.epoch)
    assert not recovery.signing_disabled_reason(builder.epoch, 0)


def test_sign_rejoin_without_an_incarnation_signs_nothing() -> None:
    builder = LedgerBuilder()
    assert restarted(builder, SafetyState()).sign_rejoin(builder.epoch) is None

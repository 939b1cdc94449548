"""Tests of the signer that keeps a replica from equivocating, even if the replica asks it to."""

from __future__ import annotations

import pytest

from acp_harness.simulation.signatures import FastKey
from replication.errors import InvariantError
from replication.protocol.ordering.messages import TimeoutCertificate
from replication.protocol.ordering.safety_rules import SafetyRules, SafetyState
from replication.protocol.schema.blocks import Prepare, Timeout
from replication.protocol.schema.signatures import QuorumCertificate, Signed

CLUSTER = "cd" * 32
BLOCK = "ab" * 32
EPOCH = 1
KEY = FastKey("m1")


def prepare(view: int, height: int, block: str = BLOCK, epoch: int = EPOCH) -> Prepare:
    return Prepare(CLUSTER, epoch, view, height, block)


@pytest.fixture
def rules() -> SafetyRules:
    """Return a signer that has prepared a block at height 5 in view 2, and has then timed out of view 3."""
    rules = SafetyRules("m1", KEY, SafetyState(EPOCH))
    rules.sign(prepare(2, 5))
    rules.time_out(Timeout(CLUSTER, EPOCH, 3, 4))
    return rules


UNSAFE = {
    "in the view that timed out": prepare(3, 5),
    "in an earlier view": prepare(2, 6),
    "of an earlier epoch": prepare(4, 5, epoch=EPOCH - 1),
    "of a later epoch": prepare(4, 5, epoch=EPOCH + 1),
}


@pytest.mark.parametrize("record", UNSAFE.values(), ids=UNSAFE)
def test_sign_of_unsafe_statement_raises_and_keeps_the_state(rules: SafetyRules, record: Prepare) -> None:
    before = rules.state
    with pytest.raises(InvariantError):
        rules.sign(record)
    assert rules.state == before


def test_sign_at_a_used_position_only_repeats_the_stored_statement(rules: SafetyRules) -> None:
    first = rules.sign(prepare(4, 5))
    assert rules.sign(prepare(4, 5)) is first
    assert not rules.may_sign(prepare(4, 5, "ef" * 32))
    assert not rules.may_sign(prepare(4, 4))


def test_time_out_of_the_same_view_repeats_the_first_report(rules: SafetyRules) -> None:
    """A second TIMEOUT with another height would be a proof of equivocation."""
    first = rules.state.timeout
    assert rules.time_out(Timeout(CLUSTER, EPOCH, 3, 5)) == first


@pytest.mark.parametrize(("epoch", "view"), [(EPOCH, 2), (EPOCH - 1, 4), (EPOCH + 1, 3)])
def test_time_out_of_earlier_view_or_another_epoch_raises(rules: SafetyRules, epoch: int, view: int) -> None:
    before = rules.state
    with pytest.raises(InvariantError):
        rules.time_out(Timeout(CLUSTER, epoch, view, 4))
    assert rules.state == before


def test_disabled_signer_signs_nothing_until_an_epoch_begins(rules: SafetyRules) -> None:
    rules.disable_signing("the disk is outdated")
    with pytest.raises(InvariantError):
        rules.sign(prepare(4, 5))
    with pytest.raises(InvariantError):
        rules.time_out(Timeout(CLUSTER, EPOCH, 4, 4))
    rules.begin_epoch(EPOCH + 1)
    assert rules.may_sign(prepare(0, 6, epoch=EPOCH + 1))


@pytest.mark.parametrize(("epoch", "is_stored"), [(EPOCH - 1, False), (EPOCH, True), (EPOCH + 1, False)])
def test_certificate_is_stored_only_in_its_own_epoch(rules: SafetyRules, epoch: int, *, is_stored: bool) -> None:
    """A replica whose log is behind its hard state sees certificates of earlier epochs while it catches up."""
    rules.lock(QuorumCertificate(prepare(4, 5, epoch=epoch), {"m1": bytes(64)}))
    rules.enter(TimeoutCertificate((Signed.by("m1", KEY, Timeout(CLUSTER, epoch, 3, 4)),)))
    assert (rules.state.lock is not None, rules.state.justification is not None) == (is_stored, is_stored)


@pytest.mark.parametrize("epoch", [EPOCH - 1, EPOCH])
def test_begin_epoch_while_catching_up_keeps_the_signed_statements(rules: SafetyRules, epoch: int) -> None:
    before = rules.state
    rules.begin_epoch(epoch)
    assert rules.state == before

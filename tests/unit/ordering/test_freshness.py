"""FRESH (PROTOCOL.md §15): when voters sign it, when they must not, and what one of them can do to it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder
from tests.support.small_world import SmallWorld

from replication._util.codec import MalformedError, encode
from replication.ordering.freshness import Freshness
from replication.ordering.messages import ProofError, read_message
from replication.schema.records import Commit, HeadAttestation, QuorumCertificate, Signed
from replication.schema.status_list import Approver, StatusList
from replication.schema.voting_rules import Rules

pytestmark = pytest.mark.usefixtures("fast_signatures")

INTERVAL_MS = Rules().fresh_interval_ms


def proven_ms(world: SmallWorld) -> int:
    """The time of the oldest certificate that a running voter has."""
    return min(0 if core.replica.fresh is None else core.replica.fresh.record.time_ms for core in world.cores)


def test_an_idle_cluster_stays_fresh_and_writes_nothing() -> None:
    world = SmallWorld()
    world.until(lambda: proven_ms(world) > 0, within_ms=1000)
    world.decide()
    world.host(3).crash("for good")
    world.pass_ms(1000)
    writes = world.host(1).store.commits
    began_ms = world.host(1).local_ms()
    world.until(lambda: proven_ms(world) > began_ms + INTERVAL_MS, within_ms=2 * INTERVAL_MS + 100)
    assert world.host(1).store.commits == writes


def test_who_has_signed_a_commit_signs_no_fresh_below_it() -> None:
    world = SmallWorld()
    replica: Any = world.core(1).replica
    world.propose()
    world.until(lambda: replica.sign_state.commit is not None)
    assert replica.height == 0
    before = replica._freshness.own
    replica.tick(world.host(1).local_ms() + 2 * INTERVAL_MS)
    assert replica._freshness.own is before


def test_a_commit_closes_an_agent_and_only_a_certificate_opens_it() -> None:
    world = SmallWorld()
    core = world.core(1)
    replica = world.core(1).replica
    assert core.blocking_hold("voters/helper") is None
    for action in ("quarantine", "release"):
        world.propose(action=action, target="voters")  # about which all simulated voters agree
        world.until(lambda: any(execution.state.results for execution in replica.possibly_final() or ()))
        assert core.blocking_hold("voters/helper") is not None
        world.until(lambda: not any(other.replica.possibly_final() for other in world.cores))
        world.pass_ms(100)  # until the block is on every disk
    assert core.blocking_hold("voters/helper") is None


def test_who_may_have_forgotten_a_commit_signs_no_fresh() -> None:
    world = SmallWorld()
    world.host(1).crash("and its disk may be an old one")
    world.host(1).boot()
    replica: Any = world.core(1).replica
    replica.tick(world.host(1).local_ms())
    assert replica._freshness.own is None


def test_a_block_that_names_another_list_is_refused() -> None:
    world = SmallWorld()
    world.core(0).application.state.listing = StatusList.of([Approver("mallory", (), 0, 0)])
    world.propose(1)
    followers = [core.replica for core in world.cores[1:]]
    world.until(lambda: any(replica.view or replica.sign_state.prepare for replica in followers))
    assert any(replica.view for replica in followers)


class Collecting:
    """m1 collects statements about block 1."""

    def __init__(self) -> None:
        self.book = book = LedgerBuilder()
        book.decide()
        self.head = book.store.head()[0]
        self.freshness = Freshness("m1", book.keys["m1"], book.genesis.cluster, book.epoch)

    def statement(self, voter: str, time_ms: int) -> Signed[HeadAttestation]:
        voters = self.book.epoch.digest
        return self.book.say(voter, HeadAttestation, voters=voters, height=1, block=self.head.hash, time_ms=time_ms)

    def hear(self, voters: str, *times_ms: int) -> int | None:
        for voter in voters.split():
            for time_ms in times_ms:
                self.freshness.collect(voter, self.statement(voter, time_ms))
        certificate = self.freshness.certificate(self.head)
        return None if certificate is None else certificate.record.time_ms


def test_only_equal_statements_of_a_quorum_add_up() -> None:
    one = Collecting()
    assert one.hear("m2 m2 m3", 10) is None
    assert one.hear("m4", 20) is None
    assert one.hear("m2", 20) is None, "its clock is ahead, and its earlier statement still counts"
    assert one.hear("m1", 10) == 10
    assert one.hear("m1", 20) == 20
    assert one.hear("m1 m2 m3", 15) == 20
    assert one.freshness.certificate(replace(one.head, height=2)) is None


def test_a_flood_displaces_only_the_statements_of_its_sender() -> None:
    one = Collecting()
    one.hear("m1 m2", 10)
    one.hear("m4", *range(100, 200))
    assert len(one.freshness._signatures["m4"]) == 2
    assert one.hear("m3", 10) == 10


def test_nobody_signs_for_another() -> None:
    one = Collecting()
    for statement in (one.statement("m3", 10), replace(one.statement("m3", 10), signer="m2")):
        with pytest.raises(ProofError):
            one.freshness.collect("m2", statement)


def test_a_block_with_an_old_time_is_followed_by_fresh_at_once() -> None:
    one = Collecting()
    now_ms = one.head.time_ms + 5 * INTERVAL_MS
    one.freshness.sign(one.head, now_ms)
    assert now_ms < (one.freshness.due_ms(one.head, None) or 0) <= now_ms + INTERVAL_MS
    carried_on = replace(one.head, height=2)
    due_ms = one.freshness.due_ms(carried_on, Signed.by("m1", one.book.keys["m1"], Commit(carried_on, 0)))
    assert due_ms is not None
    assert due_ms <= now_ms


def test_fresh_is_no_message_by_itself() -> None:
    statement = Collecting().statement("m2", 10)
    for message in (statement, QuorumCertificate(statement.record, {"m2": statement.signature})):
        with pytest.raises(MalformedError):
            read_message(encode(message))


@pytest.mark.parametrize("rule", ["fresh_interval_ms", "clock_bound_ms"])
def test_the_greatest_age_leaves_room_for_interval_and_clocks(rule: str) -> None:
    longer: dict[str, Any] = {rule: 15_001}
    with pytest.raises(ValueError, match="max_status_list_age_ms must be at least 60004"):
        Rules(**longer)

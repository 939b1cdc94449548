"""To what voters hold a coordinator: a faulty one cannot withhold a command, and a correct one is not suspected."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, get_args

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.approvers import Phone
from tests.support.small_world import SmallWorld

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import encode
from replication.ledger.admission import read_command
from replication.ledger.quotas import DAY_MS
from replication.ledger.validate import MAX_PROPOSAL_AGE_MS, MAX_PROPOSAL_AHEAD_MS
from replication.ordering.application import Body
from replication.ordering.messages import CommandOffer, Message
from replication.schema import epochs, records
from replication.schema.records import NO_EVIDENCE, Proposal, SignedBallot, SignedBatch, Vote
from replication.schema.voting_rules import Rules

pytestmark = pytest.mark.usefixtures("fast_signatures")


def ballot(world: SmallWorld, voter: str, *votes: Vote) -> CommandOffer:
    epoch = world.core(0).replica.epoch.number
    return CommandOffer(Raw(encode(SignedBallot.by(voter, world.keys[voter], world.genesis.cluster, epoch, votes))))


def batch(world: SmallWorld, request_id: str, ahead_ms: Sequence[int] = (0,)) -> CommandOffer:
    """Of m3, with a proposal for each of these times after the clock of m0."""
    now_ms = world.host(0).local_ms()
    proposals = tuple(
        Proposal("m3", f"{request_id}{after}", "quarantine", "agent-9", NO_EVIDENCE, 0, 0, now_ms + after)
        for after in ahead_ms
    )
    return CommandOffer(Raw(encode(SignedBatch.by("m3", world.keys["m3"], world.genesis.cluster, 0, proposals))))


def show(world: SmallWorld, sender: str, offer: CommandOffer, *places: int) -> None:
    for place in places:
        world.host(place).receive(sender, replace(offer, overdue=True))


class Censor:
    """m0 coordinates and casts no votes. It drops the batches of m1, and keeps its `ballots` until it calls `order`."""

    def __init__(self, world: SmallWorld) -> None:
        self.ballots: list[CommandOffer] = []
        self.on_complaint: Callable[[], None] = lambda: None
        """Called when m1 shows a batch as overdue."""
        self._known: set[str] = set()
        self._receive = world.host(0).receive
        world.host(0).receive = self._hear  # type: ignore[method-assign]  # that is its fault
        world.core(0).local_voter._has_policy = False

    def _hear(self, sender: str, message: Message) -> None:
        if not isinstance(message, CommandOffer) or (command := read_command(bytes(message.command))).author != "m1":
            self._receive(sender, message)
        elif not command.announces and command.digest not in self._known:
            self._known.add(command.digest)
            self.ballots.append(message)
        elif command.announces and message.overdue:
            self.on_complaint()

    def order(self, keep: int = 0) -> None:
        while len(self.ballots) > keep:
            self._receive("m1", self.ballots.pop(0))


def test_a_ballot_that_waits_for_its_proposal_shields_no_censor() -> None:
    """Any coordinator gets one of each voter, by an agenda that it does not keep to."""
    world = SmallWorld()
    Censor(world)
    show(world, "m0", ballot(world, "m1", Vote("ab" * 32, "approve")), 2, 3)
    world.propose(1)
    world.until(lambda: not world.waiting, 4_000)


def test_nor_does_one_of_which_only_such_a_vote_is_left() -> None:
    world = SmallWorld()
    Censor(world)
    world.core(1).local_voter._has_policy = False
    world.propose(0)
    world.pass_ms(300)
    (digest,) = world.core(0).application.state.open
    show(world, "m1", ballot(world, "m1", Vote(digest, "approve"), Vote("ab" * 32, "approve")), 2, 3)
    close = records.Close(world.genesis.cluster, 0, digest)
    world.host(0).put(lambda core, now_ms: core.say(lambda *_: None, lambda _: close, now_ms))
    world.propose(1)
    world.until(lambda: not world.waiting, 4_000)


@pytest.mark.parametrize("shown_by", ["m0", "m1"])
def test_nor_do_ballots_of_its_victim_that_it_orders_late(shown_by: str) -> None:
    """It sees to it that the others are holding it to one of those whenever the batch is shown."""
    world = SmallWorld()
    censor = Censor(world)

    def show_the_newest() -> None:
        censor.order(keep=1)
        for offer in censor.ballots:
            show(world, "m0", offer, 2, 3)
        world.engine.after(10_000, show_the_newest)

    if shown_by == "m0":
        show_the_newest()
    else:
        censor.on_complaint = partial(world.engine.after, 50_000, censor.order)
    for number in range(30):
        world.engine.after(300_000 * number, world.propose, 0)
    world.pass_ms(400)
    request = world.ask(world.host(1), "terminate", "agent-8", b"{}")
    world.until(lambda: request not in world.waiting, 7_000)


def is_suspected(world: SmallWorld, for_ms: int) -> bool:
    """Whether a voter suspects m0 within this time. With the word of a faulty one that would end its view."""
    for _ in range(for_ms // 50):
        world.pass_ms(50)
        if any(core.replica.suspected or core.replica.view for core in world.cores):
            return True
    return False


def test_what_followers_have_dropped_takes_no_place_at_the_coordinator() -> None:
    world = SmallWorld(ways_ms=(10,) * 4)
    world.host(3).vanish()
    for place in (1, 2):
        show(world, "m3", ballot(world, "m3", Vote(f"{place:064x}", "approve")), place)
        for first in range(256, 10 * 256, 256):  # these push it out
            votes = (Vote(f"{number:064x}", "approve") for number in range(first, first + 256))
            world.host(place).receive("m3", ballot(world, "m3", *votes))
    for number in range(120):
        world.host(0).receive("m3", batch(world, f"q{number}"))
    show(world, "m3", batch(world, "last"), 1, 2)
    assert not is_suspected(world, 2_500)


def test_what_was_filed_is_ordered_when_time_alone_has_made_it_ready() -> None:
    world = SmallWorld()
    world.host(3).vanish()
    world.ask(world.host(0), "governance", "voters", encode(epochs.UpdateRules(Rules(audit_log_mib_per_day=1))))
    world.until(lambda: all(core.replica.epoch.number for core in world.cores))
    world.core(0).local_voter._has_policy = False
    world.propose()
    world.pass_ms(500)
    for core in world.cores:  # as padded ballots leave it
        core.application.state.quota_used_until_ms["m3"] = world.host(0).local_ms() + 3 * DAY_MS + 500
    late = ballot(world, "m3", Vote(next(iter(world.core(0).application.state.open)), "approve"))
    world.host(0).receive("m3", late)
    world.pass_ms(1_000)
    show(world, "m3", late, 1, 2)
    assert not is_suspected(world, 2_500)


@pytest.mark.parametrize(
    ("coordinator_ms", "follower_ms", "ahead_ms"),
    [
        (0, 3_000, [MAX_PROPOSAL_AHEAD_MS + 2_900]),
        (3_000, 0, [-MAX_PROPOSAL_AGE_MS - 100]),
        (2_400, 0, [-MAX_PROPOSAL_AGE_MS - 100, MAX_PROPOSAL_AHEAD_MS + 2_500]),
    ],
    ids=["too new", "too old", "one of each"],
)
def test_nobody_is_held_to_what_only_some_clocks_would_take(
    coordinator_ms: int, follower_ms: int, ahead_ms: list[int]
) -> None:
    world = SmallWorld(clock_offsets_ms=(coordinator_ms, follower_ms, coordinator_ms, 0))
    world.host(3).vanish()
    show(world, "m3", batch(world, "r", ahead_ms), 1)
    assert not is_suspected(world, 6_000)


def test_a_wide_clock_bound_shields_no_censor() -> None:
    world = SmallWorld()
    wide = Rules(clock_bound_ms=600_000, max_status_list_age_ms=2_400_000)
    world.ask(world.host(0), "governance", "voters", encode(epochs.UpdateRules(wide)))
    world.until(lambda: all(core.replica.epoch.number for core in world.cores))
    assert world.core(1).replica.coordinator == "m0"
    world.pass_ms(90_000)
    Censor(world)
    world.propose(1)
    world.until(lambda: not world.waiting, 4_000)


def test_a_coordinator_proposes_nothing_that_the_others_refuse_however_it_came_into_its_pool() -> None:
    world = SmallWorld()
    unsigned = bytes(batch(world, "r").command).replace(b'"signer":"m3"', b'"signer":"m2"')
    world.core(0).replica._pool.add(read_command(unsigned), world.host(0).local_ms())
    assert not is_suspected(world, 500)
    world.decide()


def every_command(world: SmallWorld) -> list[Any]:
    """One of each kind by m3, for epoch 0, when proposal 1 is approved and 2 is open."""
    key = world.keys["m3"]
    cluster = world.genesis.cluster
    now_ms = world.host(0).local_ms()
    store = world.host(0).store
    approved, is_open = (store.proposal_of(row.entry).digest for row in store.rows(0, 2))
    said = (
        records.Close(cluster, 0, is_open),
        records.Receipt(cluster, 0, approved, "failed", "", now_ms),
        records.Relay(cluster, 0, Phone(cluster, "anna", key=FastKey).approval(is_open)),
        records.VerdictRoot(cluster, 0, 0, 1, "ab" * 32),
        records.Rejoin(cluster, 0, "ab" * 32),
        records.NewView(cluster, 0, 3, "ab" * 32),
    )
    lies = (records.Signed.by("m3", key, records.Prepare(cluster, 0, 0, 1, digit * 64)) for digit in "ab")
    offers = batch(world, "r"), ballot(world, "m3", Vote(is_open, "approve"))
    bodies = [read_command(bytes(offer.command)).body for offer in offers]
    assert {type(record) for record in said} == set(get_args(get_args(get_args(Body)[2])[0]))
    assert len(get_args(Body)) == len(bodies) + 2
    return [*bodies, records.Equivocation("m3", *lies), *(records.Signed.by("m3", key, record) for record in said)]


@pytest.mark.parametrize("kind", [*get_args(epochs.Approvable), epochs.Join], ids=lambda kind: kind.__name__)
def test_no_command_that_waits_when_an_epoch_ends_troubles_the_next(kind: type) -> None:
    """Each kind is shown to all as overdue, while the last block of the epoch is being decided."""
    world = SmallWorld(5)
    key = FastKey("new")
    world.host(3).vanish()
    world.decide()
    world.host(0).receive("m3", batch(world, "open"))
    for core in world.cores:
        core.local_voter._has_policy = False
    world.pass_ms(300)
    for core in world.cores:
        core.local_voter._has_policy = True
    identity = "x", key.public_key, epochs.prove_possession(key, "x", world.genesis.nonce)
    new_key = epochs.Voter("m3", key.public_key, epochs.prove_possession(key, "m3", world.genesis.nonce))
    changes: dict[type, object] = {
        epochs.Add: epochs.Add(epochs.Voter(*identity)),
        epochs.Remove: epochs.Remove("m3"),
        epochs.Replace: epochs.Replace("m3", new_key),
        epochs.AddExecutor: epochs.AddExecutor(epochs.ExecutorIdentity(*identity)),
        epochs.UpdateRules: epochs.UpdateRules(Rules(max_active_proposals=1)),
    }
    commands = every_command(world)
    if kind is epochs.Join:
        world.host(0).receive("m3", CommandOffer(Raw(encode(commands[-2]))))
    else:
        world.ask(world.host(1), "governance", "voters", encode(changes[kind]))
    world.until(lambda: any(one.state.epoch.number for one in world.core(0).replica._round.executions.values()))
    for command in commands:
        show(world, "m3", CommandOffer(Raw(encode(command))), 0, 1, 2, 4)
    assert not is_suspected(world, 2_000)
    assert [(core.replica.epoch.number, core.replica.pending_count) for core in world.cores] == [(1, 0)] * 4

"""The guarantees of holds, checked on the real ledger while an adversary chooses the order of events.

The correct voters approve everything. For each proposal, the adversary chooses when it is made, when it is ordered, and
when its deciding vote arrives. It also collects early votes, puts several events into one block, and restarts the node.
The test keeps no model of the rules: it records only what the voters could observe, and compares the agents' statuses
before and after each block.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import permutations
from pathlib import Path

import pytest
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder
from tests.support.protocol.status_lists import build_status_list_files, write_status_list

from replication._util.codec import encode
from replication.enforcer.gate.gate import Gate
from replication.node.storage.store import Store
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ledger.execution import execute
from replication.protocol.ledger.state import OpenProposal, State
from replication.protocol.ordering.application import Body
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.proposals import Proposal
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

ACTIONS = ("quarantine", "terminate", "restrict", "release", "release")
TARGETS = ("*", "crew", "crew/1")
AGENTS = {"crew/1/helper": TARGETS, "crew/1": TARGETS, "crew/2": ("*", "crew"), "crew": ("*", "crew"), "solo": ("*",)}
"""For each agent, the targets whose holds apply to it."""

LEVELS = {"quarantine": 1, "terminate": 2}
SEEDS = range(60)
BLOCKS = 30


@dataclass(frozen=True)
class Effect:
    """The combined effect of the holds on one target.

    Attributes:
        level: 2 if the target is terminated, 1 if it is quarantined, and otherwise 0.
        restrictions: The digests of the restrictions in force.
    """

    level: int
    restrictions: frozenset[str]

    @classmethod
    def of(cls, state: State, target: str) -> Effect:
        holds = state.status_list.holds(target)
        level = max((LEVELS.get(hold.action, 0) for hold in holds), default=0)
        return cls(level, frozenset(hold.proposal for hold in holds if hold.action == "restrict"))

    def honors(self, hold: Proposal) -> bool:
        return hold.digest in self.restrictions if hold.action == "restrict" else self.level >= LEVELS[hold.action]


@dataclass
class Tracked:
    """A proposal, and the facts about it that the properties refer to."""

    proposal: Proposal
    made_at: int
    """The block height at which the proposal was created."""
    committed_before: frozenset[str]
    """The digests of the proposals that were already committed when this proposal was created."""
    votes: list[SignedBallot] = field(default_factory=list)
    """The approvals from correct voters that the adversary is withholding."""
    voted_at: int = -1
    """The block height at which the correct voters last voted on the proposal."""
    approved_at: int = 0
    """The height of the block that approved the proposal, or 0."""

    @property
    def is_release(self) -> bool:
        return self.proposal.action == "release"


class Adversary:
    """A driver that builds one audit log and checks the guarantees after each block.

    `reached` counts how often each notable situation occurred.
    """

    def __init__(self, seed: int, reached: Counter[str]) -> None:
        self.rng = random.Random(seed)
        self.builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=1_000))
        self.tracked: dict[str, Tracked] = {}
        self.reached = reached

    @property
    def state(self) -> State:
        return self.builder.store.state

    def step(self) -> None:
        if self.rng.random() < 0.3:
            self.restart()
        for _ in range(self.rng.choice((0, 1, 1, 2))):
            self.make()
        commands = [command for _ in range(self.rng.choice((1, 1, 2, 3))) for command in self.next_commands()]
        before = self.state
        self.builder.block(*commands)
        self.check_block(before)
        self.check_order_of_approvals()

    def restart(self) -> None:
        running = self.state
        self.builder.store = Store.attach(self.builder.store.database.connection, self.builder.genesis)
        self.builder.application = VotingApplication(self.state)
        assert self.state.status_list.root == running.status_list.root
        assert [self.state.holds_on(name) for name in TARGETS] == [running.holds_on(name) for name in TARGETS]
        self.reached["restart"] += 1

    def make(self) -> None:
        action = self.rng.choice(ACTIONS)
        target = self.rng.choice((*TARGETS, "crew/1", "crew/1"))
        proposal = self.builder.proposal(action, target, by="m1", evidence={"number": len(self.tracked)})
        committed = frozenset(digest for digest in self.tracked if self.state.known(digest) is not None)
        item = Tracked(proposal, self.builder.height, committed)
        self.tracked[proposal.digest] = item
        if not item.is_release and self.rng.random() < 0.5:
            self.collect_votes(item, height=self.builder.height + 1)

    def collect_votes(self, item: Tracked, height: int = 0) -> None:
        item.votes = self.builder.votes(item.proposal, approve="m2 m3", height=height)
        item.voted_at = self.builder.height

    def next_commands(self) -> list[Body]:
        """Return commands that commit a proposal with its collected early votes, or that vote on an open proposal."""
        unfinished = [item for digest, item in self.tracked.items() if self.state.finished(digest) is None]
        if not unfinished:
            return []
        item = self.rng.choice(unfinished)
        deciding_vote = self.builder.votes(item.proposal, approve="m1")
        if item.proposal.digest not in self.state.open:
            self.reached["saved early votes"] += bool(item.votes) and item.voted_at < self.builder.height
            return [self.builder.batch(item.proposal), *item.votes, *deciding_vote[: self.rng.randrange(2)]]
        has_counted = "m2" in self.state.open[item.proposal.digest].votes
        if not has_counted and (not item.votes or item.votes[0].votes[0].height):
            self.collect_votes(item)
            return []
        return [*item.votes, *deciding_vote]

    def check_block(self, before: State) -> None:
        finished = {digest: self.tracked[digest] for digest in self.state.block.results}
        for digest, item in finished.items():
            if self.state.block.results[digest].decision.value == "approved":
                item.approved_at = self.builder.height
        for target in TARGETS:
            on_target = [item for item in self.tracked.values() if item.proposal.target == target]
            self.check_target(on_target, Effect.of(before, target), Effect.of(self.state, target))

    def check_target(self, items: list[Tracked], before: Effect, after: Effect) -> None:
        height = self.builder.height
        releases = [item for item in items if item.is_release and item.approved_at]
        new_releases = [item for item in releases if item.approved_at == height]
        if not new_releases:
            assert after.level >= before.level, "1: only a release weakens the holds on a target"
            assert after.restrictions >= before.restrictions, "1: only a release weakens the holds on a target"
        standing = []
        for item in items:
            digest = item.proposal.digest
            if item.is_release:
                assert item.approved_at or self.state.finished(digest) is None, "3: nothing voids a release"
                continue
            was_seen = any(digest in release.committed_before for release in releases)
            if item.approved_at and not was_seen:
                assert after.honors(item.proposal), "2: a release ends only what was committed when it was made"
                self.reached["hold outlives a release"] += bool(new_releases)
                standing.append(item)
            if digest in self.state.block.results and not item.approved_at:
                assert was_seen, "3: only a release that saw a proposed hold voids it"
                self.reached["voided"] += 1
            if item.approved_at == height:
                undone = [release for release in releases if item.voted_at < release.made_at]
                assert not undone or was_seen, "4: votes cast before a release cannot create a hold after the release"
                self.reached["hold after a release"] += bool(releases)
        level = max((LEVELS.get(item.proposal.action, 0) for item in standing), default=0)
        restrictions = {item.proposal.digest for item in standing if item.proposal.action == "restrict"}
        assert after == Effect(level, frozenset(restrictions)), "4: no hold that a release covers is in force"

    def check_order_of_approvals(self) -> None:
        """Check that approving two open proposals has the same effect in either order, in one block or in two."""
        candidates = list(self.state.open.values())
        if len(candidates) < 2:
            return
        first = self.rng.choice(candidates)
        rivals = [item for item in candidates if item is not first and item.proposal.target == first.proposal.target]
        for second in rivals[:2]:
            schedules = [blocks for pair in permutations((first, second)) for blocks in ([pair], [pair[:1], pair[1:]])]
            effects = {Effect.of(self.after(blocks), first.proposal.target) for blocks in schedules}
            assert len(effects) == 1, "5: the order of approvals does not matter"
            self.reached["pair of approvals"] += 1

    def after(self, blocks: Iterable[Iterable[OpenProposal]]) -> State:
        """Return the state after blocks that approve the given proposals, without committing the blocks."""
        state = self.state
        for items in blocks:
            ballots = [ballot for item in items for ballot in self.builder.votes(item.proposal, approve="m1 m2 m3")]
            commands = [self.builder.application.admit(encode(ballot)) for ballot in ballots]
            state = execute(state, state.time_ms + 1, commands).state
        return state


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_blocks", [1, 4])
def test_hold_and_release_guarantees_survive_random_event_orders(
    snapshot_blocks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.node.storage.store.SNAPSHOT_BLOCKS", snapshot_blocks)
    reached = Counter[str]()
    for seed in SEEDS:
        adversary = Adversary(1_000 * snapshot_blocks + seed, reached)
        for _ in range(BLOCKS):
            adversary.step()
        verify_export(adversary.builder.export(), adversary.builder.genesis)
    assert len(reached) == 6
    assert min(reached.values()) >= 20, reached


def test_strictest_applicable_hold_determines_agent_status(tmp_path: Path) -> None:
    statuses = set[str]()
    for seed in range(6):
        adversary = Adversary(seed, Counter())
        for block in range(BLOCKS):
            adversary.step()
            if block % 5:
                continue
            directory = tmp_path / f"{seed}-{block}"
            write_status_list(build_status_list_files(adversary.builder), directory)
            gate = Gate(adversary.builder.genesis, directory)
            for agent, targets in AGENTS.items():
                effects = [Effect.of(adversary.state, target) for target in targets]
                level = max(effect.level for effect in effects)
                restrictions = frozenset[str]().union(*(effect.restrictions for effect in effects))
                gate_status = gate.check(agent)
                assert (
                    gate_status.status
                    == ("restricted" if restrictions else "active", "quarantined", "terminated")[level]
                )
                assert {hold.proposal for hold in gate_status.holds if hold.action == "restrict"} == restrictions
                blocking = adversary.state.blocking_hold(agent)
                assert (0 if blocking is None else LEVELS[blocking.action]) == level
                statuses.add(gate_status.status)
    assert statuses == {"active", "restricted", "quarantined", "terminated"}

"""A high-level ledger builder that uses real keys and refers to proposals by ID, as clients do."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from functools import cache
from typing import Any

import msgspec
from tests.support.protocol.ledger_builder import NONCE, OPEN_ENDED, START_MS, LedgerBuilder

from replication._util.codec import encode
from replication.api.messages.audit import EntryInfo
from replication.node.rpc.proposal_responses import entry_info
from replication.node.storage.proofs import epoch_proofs
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_ca
from replication.protocol.ledger.execution import Execution
from replication.protocol.ordering.application import Body
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.blocks import NewView, Prepare
from replication.protocol.schema.epochs import Approvable, Voter, prove_possession
from replication.protocol.schema.genesis import Genesis, GenesisDocument, build_genesis, parse_genesis
from replication.protocol.schema.proposals import Proposal, Vote

NAMES = [f"node-{number}" for number in range(1, 7)]
STEP_MS = 1000


def key_of(name: str) -> SigningKey:
    """Return a deterministic signing key for a name."""
    return SigningKey(name.encode().ljust(32, b"."))


@cache
def make_genesis(**changed_rules: Any) -> Genesis:
    """Return a genesis file for node-1 to node-4 that the `acp` command accepts."""
    voters = tuple(
        Voter(
            name, key_of(name).public_key, prove_possession(key_of(name), name, NONCE), address=f"{name}.example:7001"
        )
        for name in NAMES[:4]
    )
    ca_pem = create_ca("test authority")[0].decode("ascii")
    rules = dataclasses.replace(OPEN_ENDED, **changed_rules)
    return parse_genesis(build_genesis(GenesisDocument("test", START_MS, NONCE, voters, rules, ca_pem)))


class Recorder:
    """A ledger builder in which each action commits one block, one second after the previous block.

    Spare keys exist for node-5, node-6 and fence-1.
    """

    def __init__(self, genesis: Genesis | None = None, keys: Mapping[str, SigningKey] | None = None) -> None:
        self.genesis = genesis or make_genesis()
        self.builder = LedgerBuilder(
            genesis=self.genesis, keys=keys or {name: key_of(name) for name in (*NAMES, "fence-1")}
        )
        self.proposals: dict[str, Proposal] = {}

    @property
    def ids(self) -> tuple[str, ...]:
        """The IDs of the current voters."""
        return self.builder.epoch.ids

    def block(self, *commands: Body, after_ms: int = STEP_MS) -> Execution:
        """Commit a block and assert that every command in it takes effect."""
        execution = self.builder.block(*commands, after_ms=after_ms)
        outcomes = [outcome for items in execution.outcomes.values() for outcome in items]
        assert all(outcome.accepted for outcome in outcomes), outcomes
        return execution

    def propose(
        self, action: str, target: str = "", evidence: object = None, *, by: str = "node-1", **more: int
    ) -> str:
        """Commit a new proposal and return its ID."""
        proposal = self.builder.proposal(action, target, by=by, evidence=evidence, **more)
        proposal_id = self.block(self.builder.batch(proposal)).entries[-1].proposal_id
        self.proposals[proposal_id] = proposal
        return proposal_id

    def ballot(self, voter: str, proposal_id: str, value: str) -> SignedBallot:
        """Return a ballot with one vote, without committing it."""
        return self.builder.ballot(voter, Vote(self.proposals[proposal_id].digest, value, voted_ms=self.builder.now_ms))

    def vote(self, proposal_id: str, **votes: str) -> None:
        """Commit votes in one block. Each keyword names a voter, as in `node_1="approve"`."""
        self.block(*(self.ballot(voter.replace("_", "-"), proposal_id, value) for voter, value in votes.items()))

    def decide(self, action: str, target: str = "", value: str = "approve", evidence: object = None) -> str:
        """Commit a proposal and a unanimous vote on it, and return the proposal ID."""
        proposal_id = self.propose(action, target, evidence, by=self.ids[0])
        self.block(*(self.ballot(voter, proposal_id, value) for voter in self.ids))
        return proposal_id

    def change(self, change: Approvable) -> str:
        """Commit a unanimously approved epoch change and return the proposal ID."""
        return self.decide("governance", "cluster", evidence=change)

    def close(self, proposal_id: str) -> None:
        """Close a proposal on behalf of its proposer."""
        self.block(self.builder.close(self.proposals[proposal_id]))

    def report(self, proposal_id: str, by: str, outcome: str = "succeeded", detail: str = "") -> None:
        """Commit a receipt for a decision."""
        self.block(self.builder.receipt(by, self.proposals[proposal_id], outcome, detail))

    def rejoin(self, voter: str, nonce: str) -> None:
        """Commit the rejoin of a voter that lost its disk, or the first join of a new voter."""
        self.block(self.builder.rejoin(voter, nonce))

    def start_view(self, view: int) -> None:
        """Commit the start of a view with a new coordinator."""
        self.block(self.builder.sign(self.ids[view % len(self.ids)], NewView, view=view, certificate="0" * 64))

    def equivocate(self, voter: str) -> None:
        """Commit a proof that a voter prepared two different blocks in one view."""
        statements = [self.builder.sign(voter, Prepare, view=1, height=7, block=letter * 64) for letter in "ab"]
        self.block(Equivocation(voter, *statements))

    def entries(self) -> list[EntryInfo]:
        """Return the audit entries in the form that a client receives."""
        shown = [
            entry_info(self.builder.store, height, entry)
            for height, entry in self.builder.store.chain.entries(0, 10_000)
        ]
        return [msgspec.json.decode(msgspec.json.encode(entry), type=EntryInfo) for entry in shown]

    def epochs(self) -> tuple[bytes, ...]:
        """Return the encoded proofs of all epoch changes."""
        return tuple(encode(link) for link in epoch_proofs(self.builder.store, self.builder.epoch.number))

    def certificate(self, proposal_id: str) -> bytes:
        """Return the decision certificate of a proposal."""
        return self.builder.certificate(int(proposal_id.removeprefix("prop-")))


def sample_recorder() -> Recorder:
    """Return a new recorder with the sample history that `add_sample_history` adds."""
    return add_sample_history(Recorder())


def add_sample_history(recorder: Recorder) -> Recorder:
    """Add seven proposals that cover every possible outcome to a new recorder, for a total of 32 audit entries."""
    approved = recorder.propose("quarantine", "agent-1", {"score": 0.97})
    recorder.vote(approved, node_1="approve", node_2="approve", node_3="approve")
    recorder.report(approved, "node-2", "failed", "it does not answer")
    recorder.report(approved, "node-3")
    rejected = recorder.propose("restrict", "agent-2", by="node-2")
    recorder.vote(rejected, node_1="reject", node_2="reject", node_3="reject")
    too_few = recorder.propose("release", "agent-3", window_ms=2500)
    recorder.vote(too_few, node_1="approve", node_2="abstain")
    recorder.block(after_ms=3000)
    recorder.propose("escalate", "agent-4", expiry_ms=2500)
    recorder.block(after_ms=3000)
    closed = recorder.propose("restrict", "agent-5")
    recorder.vote(closed, node_1="approve", node_2="reject")
    recorder.close(closed)
    recorder.decide("terminate", "agent-6")
    recorder.report(approved, "node-4", "partial")
    recorder.vote(recorder.propose("restrict", "agent-7"), node_4="approve")
    return recorder

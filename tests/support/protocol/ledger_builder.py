"""Builds a ledger block by block as a correct cluster would, and forges modified copies for verifier tests.

    builder = LedgerBuilder()
    proposal = builder.decide("quarantine", "agent-7")
    verify_export(builder.export(), builder.genesis)

The real ledger executes every block and a quorum of keys signs it. Only the ordering protocol is omitted. Use the
`fast_signatures` fixture, or pass `key=real_key`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from hashlib import sha256
from itertools import count
from typing import Any

from msgspec import Raw
from msgspec.structs import replace

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import encode
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.node.storage.proofs import decision_certificate, epoch_proofs, export_lines
from replication.node.storage.store import Store, Write
from replication.protocol.crypto.keys import Signer, SigningKey
from replication.protocol.crypto.merkle import merkle_root
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.tool_calls.grants import grant_proposal
from replication.protocol.ledger.tool_calls.pending import proposal_for
from replication.protocol.ordering.application import Body
from replication.protocol.ordering.replica import Committed
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.audit_chain import Entry, seconds
from replication.protocol.schema.ballots import InclusionProof, SignedBallot, SignedBatch
from replication.protocol.schema.blocks import Block, Commit, Header
from replication.protocol.schema.commands import Close, Receipt, Rejoin, Relay
from replication.protocol.schema.epochs import (
    Add,
    AddExecutor,
    Epoch,
    ExecutorIdentity,
    Remove,
    Replace,
    Voter,
    prove_possession,
)
from replication.protocol.schema.evidence import Disclosure, SaltedDigest
from replication.protocol.schema.fields import Record
from replication.protocol.schema.genesis import Genesis, GenesisDocument, build_genesis, parse_genesis
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    withdrawal_hash,
)
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.export import Export

START_MS = 1_700_000_000_000
REVIEW_KEY = "5" * 32
NONCE = "ab" * 32
OPEN_ENDED = ClusterRules(default_window_ms=0, max_active_proposals=100)


def real_key(name: str) -> SigningKey:
    """Return a deterministic Ed25519 signing key for a name."""
    return SigningKey(sha256(name.encode()).digest())


def create_genesis(
    keys: dict[str, Any],
    voters: int,
    *,
    rules: ClusterRules = OPEN_ENDED,
    executors: Sequence[str] = (),
    weights: Sequence[int] = (),
) -> Genesis:
    """Return a genesis file whose voters hold the first `voters` keys. `executors` names some of the remaining keys."""
    voter_list = tuple(
        Voter(name, key.public_key, prove_possession(key, name, NONCE), weight=weights[index] if weights else 1)
        for index, (name, key) in enumerate(list(keys.items())[:voters])
    )
    executor_list = tuple(
        ExecutorIdentity(name, keys[name].public_key, prove_possession(keys[name], name, NONCE)) for name in executors
    )
    return parse_genesis(
        build_genesis(GenesisDocument("book", START_MS, NONCE, voter_list, rules, "no authority", executor_list))
    )


class LedgerBuilder:
    """A ledger that a test extends one block at a time.

    The voters are m1, m2 and so on. The spare keys x1 to x3 can become voters or executors. To build on an existing
    cluster, pass its `genesis` and `keys`.
    """

    def __init__(
        self,
        voters: int = 4,
        *,
        rules: ClusterRules = OPEN_ENDED,
        executors: Sequence[str] = (),
        weights: Sequence[int] = (),
        key: Callable[[str], Signer] = FastKey,
        store: Store | None = None,
        genesis: Genesis | None = None,
        keys: Mapping[str, Any] | None = None,
    ) -> None:
        names = [f"m{index + 1}" for index in range(voters)] + ["x1", "x2", "x3"]
        self.keys: dict[str, Any] = dict(keys or {name: key(name) for name in names})
        self.genesis = genesis or create_genesis(self.keys, voters, rules=rules, executors=executors, weights=weights)
        if store is None:
            connection = sqlite3.connect(":memory:", isolation_level=None)
            Store.format(connection, self.genesis, SafetyState())
            store = Store.attach(connection, self.genesis)
        self.store = store
        self.application = VotingApplication(store.state)
        self.now_ms = self.genesis.created_ms
        self.epochs = {0: self.genesis.epoch}
        self.committed: list[Committed[Execution]] = []
        self.disclosures: dict[SaltedDigest, Disclosure] = {}
        self._requests = count(1)

    @property
    def epoch(self) -> Epoch:
        """The current epoch."""
        return self.application.epoch

    # Building commands.

    def proposal(
        self,
        action: str = "quarantine",
        target: str = "agent-7",
        *,
        by: str = "m1",
        evidence: object = None,
        **overrides: Any,
    ) -> Proposal:
        """Return a new, uncommitted proposal. By default, a release covers every committed proposal."""
        fields = {
            "seen": self.application.state.proposals if action == "release" else 0,
            "restriction": Restriction(deny=("send_*",)) if action == "restrict" else None,
            "request_id": f"r{next(self._requests)}",
            "window_ms": 0,
            "expiry_ms": 0,
            "created_ms": self.now_ms,
            "repaired": self.epoch.repaired,
            **overrides,
        }
        salt = sha256(str(fields["request_id"]).encode()).hexdigest()[:32]
        signed, disclosure = split_evidence(action, encode(evidence or {"seen": "it"}), salt)
        if disclosure is not None:
            self.disclosures[disclosure.salted] = disclosure
        return Proposal(by, action=action, target=target, evidence=signed, **fields)

    def request(self, agent: str = "agent-7", *, key: str = "secret", **overrides: Any) -> PermitRequest:
        """Return a new permit request that `key` withdraws."""
        fields = {
            "enforcer": "gateway",
            "tool": "pay",
            "arguments": Raw(b'{"amount":2000}'),
            "context": Raw(b"{}"),
            "call_id": f"call-{next(self._requests)}",
            "requested_ms": self.now_ms,
            "withdrawal": withdrawal_hash(key),
            **overrides,
        }
        return PermitRequest(cluster=self.genesis.cluster, agent=agent, **fields)

    def with_grant(self, permit: Permit, number: int, voters: str) -> Permit:
        """Return a permit in which some voters allow the call because of a grant."""
        verdict = PermitVerdict.to(permit.request, 1, VerdictValue.ALLOW, "", grants=(number, number))
        batches = {
            voter: SignedVerdicts.by(self.keys[voter], self.genesis.cluster, (verdict,)) for voter in voters.split()
        }
        return replace(permit, verdicts=permit.verdicts | {voter: batch.proof(0) for voter, batch in batches.items()})

    def reviewed(self, request: PermitRequest, **values: VerdictValue | None) -> Permit:
        """Return a request with every voter's signed verdict: `review`, unless `values` has another one or None."""
        proofs = {}
        for voter in self.epoch.ids:
            if (value := values.get(voter, VerdictValue.REVIEW)) is not None:
                verdict = PermitVerdict.to(request, 1, value, "", position=(self.epoch.number, self.height))
                proofs[voter] = SignedVerdicts.by(self.keys[voter], self.genesis.cluster, (verdict,)).proof(0)
        return Permit(request, proofs, review_key=REVIEW_KEY if request.review else "")

    def pending_call(self, call: Permit | PermitRequest, *, by: str = "m1", withdrawal_key: str = "") -> Proposal:
        """Return the uncommitted proposal that submits a permit request to approvers."""
        permit = call if isinstance(call, Permit) else self.reviewed(call)
        proposal, disclosure = proposal_for(permit, self.epoch, by, self.now_ms, NONCE[:32], withdrawal_key)
        self.disclosures[disclosure.salted] = disclosure
        return proposal

    def approved_permit(self, request: PermitRequest, *, reject: bool = False) -> Permit:
        """Commit a pending call and a unanimous manual vote on it, and return the permit with its certificate."""
        permit = self.reviewed(request)
        proposal = self.pending_call(permit)
        all_voters = " ".join(self.epoch.ids)
        votes = self.votes(proposal, **{"reject" if reject else "approve": all_voters}, requested_by="operator")
        self.block(self.batch(proposal), *votes)
        return replace(permit, certificate=self.certificate(self.application.state.proposals).decode())

    def grant(self, *, by: str = "m1", life_ms: int = 3_600_000, **overrides: Any) -> Proposal:
        """Return the uncommitted proposal of a grant. `overrides` are fields of `Grant`."""
        fields = {"agent": "agent-7", "tool": "pay", "argument": "to", "value": '"x@example.com"', **overrides}
        grant = Grant(ends_ms=self.now_ms + life_ms, **fields)
        request_id = f"r{next(self._requests)}"
        proposal, disclosure = grant_proposal(grant, self.application.state, by, request_id, NONCE[:32], self.now_ms)
        self.disclosures[disclosure.salted] = disclosure
        return proposal

    def granted(self, **more: Any) -> str:
        """Commit a grant and a unanimous vote on it, and return its proposal ID."""
        proposal = self.grant(**more)
        return self.block(self.batch(proposal), *self.votes(proposal, " ".join(self.epoch.ids))).entries[-1].proposal_id

    def withdrawal(self, proposal: Proposal, key: str = "secret", by: str = "m2") -> Signed[Any]:
        """Return a voter's request to withdraw a pending call."""
        return self.sign(by, Close, proposal=proposal.digest, withdrawal_key=key)

    def sign(self, voter: str, kind: type[Record], **fields: Any) -> Signed[Any]:
        """Return a record for the current epoch, signed by the given voter."""
        return Signed.by(voter, self.keys[voter], kind(self.genesis.cluster, self.epoch.number, **fields))

    def batch(self, *proposals: Proposal) -> SignedBatch:
        """Return a signed batch of proposals that have the same proposer."""
        by = proposals[0].proposer
        return SignedBatch.by(by, self.keys[by], self.genesis.cluster, self.epoch.number, proposals)

    def ballot(self, voter: str, *votes: Vote) -> SignedBallot:
        """Return a signed ballot with the votes of one voter."""
        return SignedBallot.by(voter, self.keys[voter], self.genesis.cluster, self.epoch.number, votes)

    def votes(
        self, proposal: Proposal, approve: str = "", reject: str = "", abstain: str = "", **vote_fields: Any
    ) -> list[SignedBallot]:
        """Return one ballot per voter. `approve`, `reject` and `abstain` are space-separated voter IDs."""
        if vote_fields.get("height"):
            vote_fields.setdefault("voted_ms", self.now_ms)  # Early votes need a time, because they expire.
        voters_by_value = (("approve", approve), ("reject", reject), ("abstain", abstain))
        return [
            self.ballot(voter, Vote(proposal.digest, value, **vote_fields))
            for value, voters in voters_by_value
            for voter in voters.split()
        ]

    def receipt(self, executor: str, proposal: Proposal, outcome: str = "succeeded", detail: str = "") -> Signed[Any]:
        """Return a receipt signed by a voter or an executor."""
        return self.sign(
            executor, Receipt, proposal=proposal.digest, outcome=outcome, detail=detail, executed_ms=self.now_ms
        )

    def relay(self, statement: Any, by: str = "m1") -> Signed[Any]:
        """Return a command in which a voter relays a device's statement."""
        return self.sign(by, Relay, statement=statement)

    def close(self, proposal: Proposal, by: str = "") -> Signed[Any]:
        """Return a request to close a proposal, signed by the proposer unless `by` is given."""
        return self.sign(by or proposal.proposer, Close, proposal=proposal.digest)

    def rejoin(self, voter: str, nonce: str = "cd" * 32) -> Signed[Any]:
        """Return a join request from a new voter or from a voter that lost its disk."""
        return self.sign(voter, Rejoin, incarnation=nonce)

    def voter(self, name: str, **more: Any) -> Voter:
        """Return the voter identity for a key, including a proof of possession."""
        return Voter(
            name, self.keys[name].public_key, prove_possession(self.keys[name], name, self.genesis.nonce), **more
        )

    def executor(self, name: str) -> ExecutorIdentity:
        """Return the executor identity for a key, including a proof of possession."""
        return ExecutorIdentity(
            name, self.keys[name].public_key, prove_possession(self.keys[name], name, self.genesis.nonce)
        )

    # Committing blocks.

    def block(self, *commands: Body, after_ms: int = 10) -> Execution:
        """Execute, commit and store the next block, `after_ms` milliseconds after the previous block."""
        self.now_ms += after_ms
        admitted = [self.application.admit(encode(command)) for command in commands]
        attachments = [self.disclosures[salted].line for command in admitted for salted in command.salted]
        self.application.attach(admitted, attachments)
        execution = self.application.execute(self.now_ms, admitted)
        text = Block.text_of(command.raw for command in admitted)
        head = self.store.chain.head()[0]
        header = Header(
            self.genesis.cluster,
            self.epoch.number,
            self.epoch.digest,
            head.height + 1,
            head.hash,
            self.now_ms,
            sha256(text).hexdigest(),
            execution.entries_root,
            execution.size,
            execution.head,
            execution.state_root,
        )
        certificate = certify(header, self.epoch, self.keys)
        self.application.commit(execution)
        self.epochs[self.epoch.number] = self.epoch
        attached = tuple(attachment for command in admitted for attachment in command.attached)
        self.committed.append(Committed(Block(header, Raw(text), attached), certificate, execution))
        self.store.write(Write(self.committed[-1:]))
        return execution

    def decide(
        self, action: str = "quarantine", target: str = "agent-7", *, reject: bool = False, **more: Any
    ) -> Proposal:
        """Commit a proposal and a unanimous vote on it in one block."""
        proposal = self.proposal(action, target, **more)
        all_voters = " ".join(self.epoch.ids)
        self.block(self.batch(proposal), *self.votes(proposal, **{"reject" if reject else "approve": all_voters}))
        return proposal

    def change(self, change: object) -> Proposal:
        """Commit a unanimously approved epoch change."""
        return self.decide("governance", "", evidence=change, by="m1" if "m1" in self.keys else self.epoch.ids[0])

    # Reading the ledger.

    @property
    def height(self) -> int:
        """The height of the last block."""
        return self.store.state.height

    def entries(self, event_type: str = "") -> list[Entry]:
        """Return all audit entries, or only the entries of the given event type."""
        all_entries = (entry for height in range(self.height + 1) for entry in self.store.chain.entries_of(height))
        return [entry for entry in all_entries if event_type in ("", entry.event_type)]

    def export(self) -> list[bytes]:
        """Return the lines of an audit log export."""
        return list(export_lines(self.store))

    def certificate(self, number: int) -> bytes:
        """Return the decision certificate of the proposal with the given number."""
        certificate = decision_certificate(self.store, number)
        assert certificate is not None, f"proposal {number} is not decided"
        return certificate


def grown_ledger() -> LedgerBuilder:
    """Return a ledger that has grown from the voter m1 to four voters. m1 alone can still sign for epoch 0."""
    builder = LedgerBuilder(1)
    for _ in range(3):
        builder.block()
    return grow(builder)


def grow(builder: LedgerBuilder, names: Iterable[str] = ("x1", "x2", "x3")) -> LedgerBuilder:
    """Add voters to a ledger, and return it."""
    for name in names:
        builder.change(Add(builder.voter(name)))
        builder.block(builder.rejoin(name))
    return builder


def known_epochs(builder: LedgerBuilder) -> EpochChain:
    """Return the epochs as a verifier that is up to date knows them."""
    known = EpochChain(builder.genesis)
    known.follow(tuple(epoch_proofs(builder.store, builder.epoch.number)))
    return known


def certify(
    header: Header, epoch: Epoch, keys: dict[str, Any], signers: Iterable[str] = ()
) -> QuorumCertificate[Commit]:
    """Return a block's commit certificate, signed by `signers` or by a quorum if no signers are given."""
    chosen = list(signers) or epoch.ids[: epoch.quorum]
    record = Commit(header, 0)
    return QuorumCertificate(record, {name: Signed.by(name, keys[name], record).signature for name in chosen})


# Forgeries.


@dataclass
class Forgery:
    """An editable copy of an audit log, held by an attacker who has every voter's key.

    The attacker can sign any block, so only the verifier's rule checks can detect the forgery. Modify `blocks`, then
    call `lines`.
    """

    builder: LedgerBuilder
    blocks: list[tuple[Header, list[Entry]]]

    @classmethod
    def of(cls, builder: LedgerBuilder) -> Forgery:
        """Return an editable copy of a ledger's audit log."""
        return cls(
            builder,
            [
                (builder.store.chain.block(height)[0].header, builder.store.chain.entries_of(height))
                for height in range(builder.height + 1)
            ],
        )

    def locate(self, sequence: int) -> tuple[int, int]:
        """Return the height of the block that contains an audit entry, and the entry's index in that block."""
        return self.builder.store.chain.locate(sequence)

    def swap(self, sequence: int, **changes: Any) -> None:
        """Replace fields of the audit entry with the given sequence number."""
        height, index = self.locate(sequence)
        entries = self.blocks[height][1]
        entries[index] = replace(entries[index], **changes)

    def lines(self) -> list[bytes]:
        """Return the export lines, with sequence numbers, hashes and signatures recomputed to match the changes."""
        block_lines: list[bytes] = []
        size = 0
        head = ""
        parent = self.blocks[0][0].parent
        for height, (header, entries) in enumerate(self.blocks):
            rechained = []
            for entry in entries:
                updated = replace(entry, sequence=size, prev_hash=head, timestamp=seconds(header.time_ms))
                entry = entry if updated == entry else updated
                rechained.append(entry)
                size = size + 1
                head = entry.hash
            root = merkle_root([bytes.fromhex(entry.hash) for entry in rechained]).hex()
            new_header = replace(header, parent=parent, height=height, entries=root, size=size, head=head)
            parent = new_header.hash
            commit = certify(new_header, self.builder.epochs[header.epoch], self.builder.keys) if height else None
            signed = (entry.data.item.evidence for entry in rechained if isinstance(entry.data, InclusionProof))
            known = self.builder.disclosures
            held = tuple(known[digest] for digest in signed if isinstance(digest, SaltedDigest) and digest in known)
            block_lines.append(
                encode(ExportedBlock(tuple(rechained), commit, None if height else new_header, held)) + b"\n"
            )
        first = Export(self.builder.genesis.cluster, len(self.blocks) - 1, size, head)
        return [encode(first) + b"\n", *block_lines]


# A sample ledger with every kind of event.

EVERY_RULE = ClusterRules(
    default_window_ms=0,
    allow_vote_change=True,
    max_active_proposals=100,
    approval=ApprovalRules(
        critical_actions=frozenset({"pause-all"}),
        actions={"restrict": ActionRules(window_ms=500), "release": ActionRules(window_ms=100)},
    ),
    majority_threshold=Fraction(1, 2),
)


def sample_ledger(key: Callable[[str], Signer] = FastKey) -> LedgerBuilder:
    """Build a ledger that contains every kind of event.

    The ledger covers each tally cause and decision, changed votes, early votes, an equivocation proof, receipts, an
    executor, and voters that join, leave and rejoin.
    """

    builder = LedgerBuilder(5, rules=EVERY_RULE, key=key)
    first = builder.decide("quarantine", "agent-7")
    builder.block(builder.receipt("m2", first, "failed", "no answer"), builder.receipt("m2", first))
    builder.decide("release", "agent-7", reject=True, by="m2")
    windowed = builder.proposal("restrict", "agent-8", window_ms=500, by="m3")
    closed = builder.proposal("terminate", "agent-9", by="m4")
    expiring = builder.proposal("escalate", "agent-9", by="m4", expiry_ms=700)
    lingering = builder.proposal("pause-all", "*", by="m5", evidence={"score": 0.75, "names": ["a", "b"]})
    builder.block(
        *(builder.batch(proposal) for proposal in (windowed, closed)), builder.batch(lingering), builder.batch(expiring)
    )
    both = builder.ballot("m1", Vote(windowed.digest, "approve"), Vote(closed.digest, "reject", "not sure"))
    builder.block(both, *builder.votes(windowed, reject="m2"), *builder.votes(lingering, approve="m1 m2"))
    builder.block(
        builder.ballot("m2", Vote(windowed.digest, "approve", "I was wrong", revision=1)),
        *builder.votes(windowed, approve="m3"),
    )
    builder.block(builder.close(closed))
    builder.block(builder.batch(builder.proposal("release", "agent-8", window_ms=100, by="m2")))
    builder.block(*builder.votes(lingering, approve="m5", voted_ms=builder.now_ms))
    again = builder.ballot("m5", Vote(lingering.digest, "reject"))
    builder.block(again, after_ms=600)  # A conflicting vote with the same revision produces an equivocation proof.
    builder.block(after_ms=1000)
    builder.change(Add(builder.voter("x1", weight=2)))
    builder.block(builder.rejoin("x1"))
    builder.block(*builder.votes(lingering, reject="x1 m3"))
    builder.change(AddExecutor(builder.executor("x2")))
    last = builder.decide("quarantine", "agent-10", by="x1")
    builder.block(builder.receipt("x2", last, "partial", "half of it"), builder.receipt("x2", last))
    builder.change(Remove("m2"))
    builder.block(builder.rejoin("m1", "ef" * 32), after_ms=70_000)
    builder.change(Replace("m3", builder.voter("m3", weight=3, address="10.0.0.3:7001")))
    builder.block(builder.batch(builder.proposal("terminate", "agent-10", by="m4")))
    builder.decide("release", "agent-10", by="m1")  # This ends the quarantine and the open terminate proposal.
    return builder

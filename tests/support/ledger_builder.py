"""A record that grows block by block, as a correct cluster would write it, and what a forger makes of it.

    book = LedgerBuilder()
    proposal = book.decide("quarantine", "agent-7")
    verify_export(book.export(), book.genesis)

The real rules execute every block, and a quorum of keys signs it; only the ordering protocol is left out. Use it below
`fast_signatures`, or give it real keys.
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
from replication.crypto.keys import Signer, SigningKey
from replication.crypto.merkle import merkle_root
from replication.ledger.admission import split_evidence
from replication.ledger.application import VotingApplication
from replication.ledger.execution import Execution
from replication.ordering.application import Body
from replication.ordering.replica import Committed
from replication.ordering.safety_rules import SafetyState
from replication.schema.epochs import Epoch, ExecutorIdentity, Voter, prove_possession
from replication.schema.genesis import Founders, Genesis, build_genesis, parse_genesis
from replication.schema.records import (
    Block,
    Close,
    Commit,
    Disclosure,
    Entry,
    Header,
    InclusionProof,
    Proposal,
    QuorumCertificate,
    Receipt,
    Record,
    Rejoin,
    Relay,
    SaltedDigest,
    Signed,
    SignedBallot,
    SignedBatch,
    Vote,
    seconds,
)
from replication.schema.voting_rules import Rules
from replication.storage.database import Store, Write
from replication.storage.proofs import decision_certificate, export_lines
from replication.verify.export import Export, ExportedBlock

START_MS = 1_700_000_000_000
NONCE = "ab" * 32
OPEN_ENDED = Rules(default_window_ms=0, max_active_proposals=100)


def real_key(name: str) -> SigningKey:
    """The key of a name, the same in every run."""
    return SigningKey(sha256(name.encode()).digest())


def found(
    keys: dict[str, Any],
    voters: int,
    *,
    rules: Rules = OPEN_ENDED,
    executors: Sequence[str] = (),
    weights: Sequence[int] = (),
) -> Genesis:
    """A cluster of the first keys. The others stand by; `executors` are among them."""
    everyone = tuple(
        Voter(name, key.public_key, prove_possession(key, name, NONCE), weight=weights[place] if weights else 1)
        for place, (name, key) in enumerate(list(keys.items())[:voters])
    )
    hired = tuple(
        ExecutorIdentity(name, keys[name].public_key, prove_possession(keys[name], name, NONCE)) for name in executors
    )
    return parse_genesis(build_genesis(Founders("book", START_MS, NONCE, everyone, rules, "no authority", hired)))


class LedgerBuilder:
    """Voters are m1, m2 and so on; x1 to x3 stand by as newcomers or executors. Or it is of a cluster that exists:
    `genesis`, `keys`.
    """

    def __init__(
        self,
        voters: int = 4,
        *,
        rules: Rules = OPEN_ENDED,
        executors: Sequence[str] = (),
        weights: Sequence[int] = (),
        key: Callable[[str], Signer] = FastKey,
        store: Store | None = None,
        genesis: Genesis | None = None,
        keys: Mapping[str, Any] | None = None,
    ) -> None:
        names = [f"m{place + 1}" for place in range(voters)] + ["x1", "x2", "x3"]
        self.keys: dict[str, Any] = dict(keys or {name: key(name) for name in names})
        self.genesis = genesis or found(self.keys, voters, rules=rules, executors=executors, weights=weights)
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
        """The current one."""
        return self.application.epoch

    # ------------------------------------------------------------------------------------------------- what is said

    def proposal(
        self,
        action: str = "quarantine",
        target: str = "agent-7",
        *,
        by: str = "m1",
        evidence: object = None,
        **more: Any,
    ) -> Proposal:
        """A new proposal, which is nowhere yet. By default, a release has seen every committed proposal."""
        facts = {
            "seen": self.application.state.proposals if action == "release" else 0,
            "request_id": f"r{next(self._requests)}",
            "window_ms": 0,
            "expiry_ms": 0,
            "created_ms": self.now_ms,
            **more,
        }
        salt = sha256(str(facts["request_id"]).encode()).hexdigest()[:32]
        signed, disclosure = split_evidence(action, encode(evidence or {"seen": "it"}), salt)
        if disclosure is not None:
            self.disclosures[disclosure.salted] = disclosure
        return Proposal(by, action=action, target=target, evidence=signed, **facts)

    def say(self, voter: str, kind: type[Record], **fields: Any) -> Signed[Any]:
        """A signed record of this epoch."""
        return Signed.by(voter, self.keys[voter], kind(self.genesis.cluster, self.epoch.number, **fields))

    def batch(self, *proposals: Proposal) -> SignedBatch:
        """Proposals of one voter."""
        by = proposals[0].proposer
        return SignedBatch.by(by, self.keys[by], self.genesis.cluster, self.epoch.number, proposals)

    def ballot(self, voter: str, *votes: Vote) -> SignedBallot:
        """Votes of one voter."""
        return SignedBallot.by(voter, self.keys[voter], self.genesis.cluster, self.epoch.number, votes)

    def votes(
        self, proposal: Proposal, approve: str = "", reject: str = "", abstain: str = "", **more: Any
    ) -> list[SignedBallot]:
        """A ballot for each of the voters that are named, with a blank between them."""
        if more.get("height"):
            more.setdefault("voted_ms", self.now_ms)  # early votes expire
        said = (("approve", approve), ("reject", reject), ("abstain", abstain))
        return [
            self.ballot(voter, Vote(proposal.digest, value, **more))
            for value, voters in said
            for voter in voters.split()
        ]

    def receipt(self, executor: str, proposal: Proposal, outcome: str = "succeeded", detail: str = "") -> Signed[Any]:
        """A voter or executor says how it went."""
        return self.say(
            executor, Receipt, proposal=proposal.digest, outcome=outcome, detail=detail, executed_ms=self.now_ms
        )

    def relay(self, statement: Any, by: str = "m1") -> Signed[Any]:
        """A voter brings what a device has signed."""
        return self.say(by, Relay, statement=statement)

    def close(self, proposal: Proposal, by: str = "") -> Signed[Any]:
        """The proposer ends the vote."""
        return self.say(by or proposal.proposer, Close, proposal=proposal.digest)

    def rejoin(self, voter: str, nonce: str = "cd" * 32) -> Signed[Any]:
        """A voter that lost its disk, or a newcomer, asks to be let in."""
        return self.say(voter, Rejoin, incarnation=nonce)

    def voter(self, name: str, **more: Any) -> Voter:
        """Somebody as a voter, with a proof of possession."""
        return Voter(
            name, self.keys[name].public_key, prove_possession(self.keys[name], name, self.genesis.nonce), **more
        )

    def executor(self, name: str) -> ExecutorIdentity:
        """Somebody as an executor."""
        return ExecutorIdentity(
            name, self.keys[name].public_key, prove_possession(self.keys[name], name, self.genesis.nonce)
        )

    # --------------------------------------------------------------------------------------------------- what is done

    def block(self, *commands: Body, after_ms: int = 10) -> Execution:
        """Order commands as the next block, `after_ms` after the last one, and keep it."""
        self.now_ms += after_ms
        admitted = [self.application.admit(encode(command)) for command in commands]
        attachments = [self.disclosures[salted].line for command in admitted for salted in command.salted]
        self.application.attach(admitted, attachments)
        execution = self.application.execute(self.now_ms, admitted)
        text = Block.text_of(command.raw for command in admitted)
        head = self.store.head()[0]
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
        attached = tuple(one for command in admitted for one in command.attached)
        self.committed.append(Committed(Block(header, Raw(text), attached), certificate, execution))
        self.store.write(Write(self.committed[-1:]))
        return execution

    def decide(
        self, action: str = "quarantine", target: str = "agent-7", *, reject: bool = False, **more: Any
    ) -> Proposal:
        """Propose, and have everybody vote, in one block."""
        proposal = self.proposal(action, target, **more)
        everybody = " ".join(self.epoch.ids)
        self.block(self.batch(proposal), *self.votes(proposal, **{"reject" if reject else "approve": everybody}))
        return proposal

    def change(self, change: object) -> Proposal:
        """Have a change of the epoch approved."""
        return self.decide("governance", "", evidence=change)

    # -------------------------------------------------------------------------------------------------- what is shown

    @property
    def height(self) -> int:
        """Of the last block."""
        return self.store.state.height

    def entries(self, event_type: str = "") -> list[Entry]:
        """The whole audit chain, or what is of one type."""
        every = (entry for height in range(self.height + 1) for entry in self.store.entries_of(height))
        return [entry for entry in every if event_type in ("", entry.event_type)]

    def export(self) -> list[bytes]:
        """The record as lines."""
        return list(export_lines(self.store, 0, self.height, self.height))

    def certificate(self, number: int) -> bytes:
        """The certificate of a decision, by the number of its proposal."""
        found_ = decision_certificate(self.store, number)
        assert found_ is not None, f"proposal {number} is not decided"
        return found_


def certify(
    header: Header, epoch: Epoch, keys: dict[str, Any], signers: Iterable[str] = ()
) -> QuorumCertificate[Commit]:
    """The commit certificate of a block: by a quorum, or by whom the test wants."""
    chosen = list(signers) or epoch.ids[: epoch.quorum]
    record = Commit(header, 0)
    return QuorumCertificate(record, {name: Signed.by(name, keys[name], record).signature for name in chosen})


# ------------------------------------------------------------------------------------------------------------- forging


@dataclass
class Forgery:
    """A record in the hands of somebody who holds *every* key of the voters, and so can sign any block: what stands
    between the lie and a clean report is the verifier's rules alone. Change `blocks`, then `lines`.
    """

    book: LedgerBuilder
    blocks: list[tuple[Header, list[Entry]]]

    @classmethod
    def of(cls, book: LedgerBuilder) -> Forgery:
        """A record to be changed."""
        return cls(
            book,
            [(book.store.block(height)[0].header, book.store.entries_of(height)) for height in range(book.height + 1)],
        )

    def place(self, sequence: int) -> tuple[int, int]:
        """Block, and place in it, of an entry."""
        return self.book.store.locate(sequence)

    def swap(self, sequence: int, **changes: Any) -> None:
        """Change fields of an entry."""
        height, place = self.place(sequence)
        entries = self.blocks[height][1]
        entries[place] = replace(entries[place], **changes)

    def lines(self) -> list[bytes]:
        """The record with all numbers, hashes and signatures made anew from the first change on."""
        out: list[bytes] = []
        size = 0
        head = ""
        parent = self.blocks[0][0].parent
        for height, (header, entries) in enumerate(self.blocks):
            made = []
            for entry in entries:
                twin = replace(entry, sequence=size, prev_hash=head, timestamp=seconds(header.time_ms))
                entry = entry if twin == entry else twin
                made.append(entry)
                size = size + 1
                head = entry.hash
            root = merkle_root([bytes.fromhex(entry.hash) for entry in made]).hex()
            new = replace(header, parent=parent, height=height, entries=root, size=size, head=head)
            parent = new.hash
            commit = certify(new, self.book.epochs[header.epoch], self.book.keys) if height else None
            signed = (entry.data.item.evidence for entry in made if isinstance(entry.data, InclusionProof))
            known = self.book.disclosures
            held = tuple(known[one] for one in signed if isinstance(one, SaltedDigest) and one in known)
            out.append(encode(ExportedBlock(tuple(made), commit, None if height else new, held)) + b"\n")
        first = Export(self.book.genesis.cluster, len(self.blocks) - 1, size, head)
        return [encode(first) + b"\n", *out]


# ----------------------------------------------------------------------------------------------- a record of everything

EVERY_RULE = Rules(
    default_window_ms=0,
    allow_vote_change=True,
    max_active_proposals=100,
    approval=ApprovalRules(
        critical_actions=frozenset({"pause-all"}),
        actions={"restrict": ActionRules(window_ms=500), "release": ActionRules(window_ms=100)},
    ),
    majority_threshold=Fraction(1, 2),
)


def rich_book(key: Callable[[str], Signer] = FastKey) -> LedgerBuilder:
    """A record in which everything happens that can: each cause and decision, changed votes, early votes, blame,
    receipts, a voter that comes, one that goes, one that is let in again, and an executor.
    """
    from replication.schema.epochs import Add, AddExecutor, Remove, Replace

    book = LedgerBuilder(5, rules=EVERY_RULE, key=key)
    first = book.decide("quarantine", "agent-7")
    book.block(book.receipt("m2", first, "failed", "no answer"), book.receipt("m2", first))
    book.decide("release", "agent-7", reject=True, by="m2")
    windowed = book.proposal("restrict", "agent-8", window_ms=500, by="m3")
    closed = book.proposal("terminate", "agent-9", by="m4")
    expiring = book.proposal("escalate", "agent-9", by="m4", expiry_ms=700)
    lingering = book.proposal("pause-all", "*", by="m5", evidence={"score": 0.75, "names": ["a", "b"]})
    book.block(*(book.batch(one) for one in (windowed, closed)), book.batch(lingering), book.batch(expiring))
    both = book.ballot("m1", Vote(windowed.digest, "approve"), Vote(closed.digest, "reject", "not sure"))
    book.block(both, *book.votes(windowed, reject="m2"), *book.votes(lingering, approve="m1 m2"))
    book.block(
        book.ballot("m2", Vote(windowed.digest, "approve", "I was wrong", revision=1)),
        *book.votes(windowed, approve="m3"),
    )
    book.block(book.close(closed))
    book.block(book.batch(book.proposal("release", "agent-8", window_ms=100, by="m2")))
    book.block(*book.votes(lingering, approve="m5", voted_ms=book.now_ms))
    again = book.ballot("m5", Vote(lingering.digest, "reject"))
    book.block(again, after_ms=600)  # a second vote under one revision: blame
    book.block(after_ms=1000)
    book.change(Add(book.voter("x1", weight=2)))
    book.block(book.rejoin("x1"))
    book.block(*book.votes(lingering, reject="x1 m3"))
    book.change(AddExecutor(book.executor("x2")))
    last = book.decide("quarantine", "agent-10", by="x1")
    book.block(book.receipt("x2", last, "partial", "half of it"), book.receipt("x2", last))
    book.change(Remove("m2"))
    book.block(book.rejoin("m1", "ef" * 32), after_ms=70_000)
    book.change(Replace("m3", book.voter("m3", weight=3, address="10.0.0.3:7001")))
    book.block(book.batch(book.proposal("terminate", "agent-10", by="m4")))
    book.decide("release", "agent-10", by="m1")  # ends the quarantine, and the terminate that is still open
    return book

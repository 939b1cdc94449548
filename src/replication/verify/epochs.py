"""Verified membership history: the genesis file, then one `EpochProof` for each change of voters or rules.

The last block of an epoch holds the change and is signed by a commit quorum of the old voters, so each epoch vouches
for the next. Headers name their voters by digest. A rejoin after a lost disk leaves that digest unchanged and needs no
proof; otherwise one voter could lengthen every certificate at will.

A quorum of retired keys can still sign for their epoch. So a verifier keeps the proofs that it has seen, and refuses
any block beyond an epoch's known end, and any second ending.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from replication._util.codec import Digest, Form, MalformedError, Number, decode, digest_of, encode
from replication.crypto.merkle import root_from_path
from replication.schema.epochs import Add, AddExecutor, Approvable, Epoch, Remove, Replace, UpdateRules, Voter, admit
from replication.schema.genesis import Genesis
from replication.schema.records import Change, Commit, Entry, HeadAttestation, Header, QuorumCertificate, Rejoin, Signed
from replication.verify.errors import VerificationError, read, require
from replication.verify.tally import Count, signers_needed


class EpochProof(Form, frozen=True, tag="link"):
    """How an epoch ended: the entry that changed it, its place in the last block, and that block's commit
    certificate.
    """

    commit: QuorumCertificate[Commit]
    entry: Entry
    index: Number
    size: Number
    path: tuple[Digest, ...]


def read_links(raws: Iterable[bytes]) -> tuple[EpochProof, ...]:
    """Parse epoch proofs, without verifying them. Raises VerificationError."""
    return tuple(read(raw, EpochProof, "epochs: ") for raw in raws)


class Epochs(Form, frozen=True, tag="epochs"):
    """The file format of a `EpochChain`."""

    cluster: Digest
    links: tuple[EpochProof, ...]


class EpochChain:
    """The verified epochs with distinct voters or rules. `ends[i]` is the last header before `epochs[i + 1]`."""

    def __init__(self, genesis: Genesis) -> None:
        self.genesis = genesis
        self.epochs = [genesis.epoch]
        self.ends: list[Header] = []
        self.links: list[EpochProof] = []

    @classmethod
    def read(cls, raw: bytes, genesis: Genesis) -> EpochChain:
        """Read what `text` wrote, and check it. Raises VerificationError."""
        kept = read(raw, Epochs, "epochs: ")
        require(kept.cluster == genesis.cluster, "epochs: the file is of another cluster than the genesis file")
        succession = cls(genesis)
        succession.follow(kept.links)
        return succession

    @property
    def text(self) -> bytes:
        """The proofs as the contents of a file."""
        return encode(Epochs(self.genesis.cluster, tuple(self.links))) + b"\n"

    @property
    def latest(self) -> Epoch:
        """The last epoch that is known to have begun."""
        return self.epochs[-1]

    @property
    def pins(self) -> list[str]:
        """NUMBER:DIGEST of each proven epoch, oldest first: what a new host is given beside the genesis file.

        The digest covers every block that ended an epoch on the way. One over the voters alone would not do: retired
        keys could sign another last block that makes the same change, with a list of their own choice.
        """
        pins = [f"0:{self.genesis.cluster}"]
        for end, epoch in zip(self.ends, self.epochs[1:], strict=True):
            pins.append(f"{epoch.number}:{digest_of((pins[-1], end.hash, epoch.digest))}")
        return pins

    def at(self, number: int) -> Epoch:
        """The voters and rules in epoch `number`, as far as changes are known. `check_commit` detects a missing
        one.
        """
        return next(epoch for epoch in reversed(self.epochs) if epoch.number <= number)

    def follow(self, links: tuple[EpochProof, ...]) -> None:
        """Verify and add consecutive epoch proofs. Raises VerificationError; proofs before the bad one are kept."""
        for link in links:
            header = self.check_commit(link.commit)
            require(
                header.epoch >= self.latest.number, f"a link ends epoch {header.epoch}, before {self.latest.number}"
            )
            check_inclusion(link.entry, link.index, link.size, link.path, header)
            after = changed(replace(self.latest, number=header.epoch), link.entry, self.genesis)
            require(after.digest != self.latest.digest, f"nobody came or went at the end of epoch {header.epoch}")
            self.end(header, after)
            self.links.append(link)

    def end(self, header: Header, epoch: Epoch) -> None:
        """Record that `epoch` begins after `header`. The caller has verified both."""
        self.ends.append(header)
        self.epochs.append(epoch)

    def learn(self, other: EpochChain) -> bool:
        """Add the epochs that `other` has verified beyond these; return whether there were any. Raises
        VerificationError if the two disagree, which means that retired keys signed one of them.
        """
        for number, (end, its) in enumerate(zip(self.ends, other.ends, strict=False)):
            require(
                end == its and self.epochs[number + 1] == other.epochs[number + 1],
                f"epoch {end.epoch} is known to have ended otherwise, with block {end.height}: keys that were replaced "
                "have signed one of the two. Ask those who run the voters which is theirs",
            )
        known, proven = len(self.links), len(other.links)  # a whole record that was replayed leaves no links
        self.epochs += other.epochs[known + 1 : proven + 1]
        self.ends += other.ends[known:proven]
        self.links += other.links[known:]
        return proven > known

    def check_commit(self, commit: QuorumCertificate[Commit]) -> Header:
        """Verify a commit certificate and return its header. Raises VerificationError."""
        header = commit.record.header
        where = f"the certificate of block {commit.record.height}"
        require(header.cluster == self.genesis.cluster, f"{where} is of another cluster")
        epoch = self.at(header.epoch)
        is_known = header.voters == epoch.digest
        require(
            is_known,
            f"{where}: who is in epoch {header.epoch} is not proven: a change after epoch {epoch.number} is missing",
        )
        self.check_quorum(commit, where)
        self.check_block(header)
        return header

    def check_quorum(self, certificate: QuorumCertificate[Commit | HeadAttestation], where: str) -> None:
        """Check that a commit quorum of its epoch has signed a record."""
        count = len(certificate.signatures)
        needed = signers_needed(self.at(certificate.record.epoch).n)
        require(count >= needed, f"{where} has {count} signatures, and needs {needed}")
        for statement in certificate.statements:
            self.check_signed(statement, statement.signer, where)

    def check_signed(self, signed: Signed, signer: str, where: str) -> None:
        """Check that `signer` signed the record and was a voter in its epoch. `where` prefixes the error."""
        key = self.at(signed.record.epoch).key(signer)
        require(key is not None, f"{where}: {signer!r:.80} is no voter in epoch {signed.record.epoch}")
        is_theirs = (signed.record.cluster, signed.signer) == (self.genesis.cluster, signer)
        require(is_theirs and signed.verifies(key or b""), f"{where}: the signature of {signer} does not verify")

    def check_block(self, header: Header) -> None:
        """Check that a block lies within its epoch, as far as it is known when others began and ended."""
        where = f"block {header.height}"
        for end in self.ends:
            if header.epoch > end.epoch:
                is_next = (header.epoch, header.height) == (end.epoch + 1, end.height + 1)
                require(header.height > end.height, f"{where}: epoch {header.epoch} begins above {end.height}")
                require(not is_next or header.parent == end.hash, f"{where} does not follow the one before its epoch")
            else:
                is_within = header.height < end.height or header == end
                require(
                    is_within,
                    f"{where}: epoch {end.epoch} ended with block {end.height}: replaced keys have signed this",
                )

    def check_entry(self, epoch: int, sequence: int) -> None:
        """Check that an audit entry lies within an epoch, as far as it is known when others began and ended."""
        for end in self.ends:
            is_there = sequence >= end.size if epoch > end.epoch else sequence < end.size
            require(is_there, f"entry {sequence} is not of epoch {epoch}: replaced keys have signed this")

    def copy(self) -> EpochChain:
        """An independent copy."""
        twin = EpochChain(self.genesis)
        twin.epochs, twin.ends, twin.links = self.epochs.copy(), self.ends.copy(), self.links.copy()
        return twin

    def has_stayed(self, voter: str, since: int, until: int) -> bool:
        """Whether `voter` had the same key in all epochs from `since` to `until`."""
        between = (epoch.number for epoch in self.epochs if since < epoch.number <= until)
        keys = {self.at(number).key(voter) for number in (since, *between)}
        return len(keys) == 1 and None not in keys


def check_inclusion(entry: Entry, index: int, size: int, path: tuple[str, ...], header: Header) -> None:
    """Check an entry's Merkle path to `header.entries`, and its sequence number."""
    try:
        root = root_from_path(bytes.fromhex(entry.hash), index, size, [bytes.fromhex(node) for node in path])
    except ValueError as error:
        raise VerificationError(f"entry {entry.sequence}: {error}") from error
    require(root.hex() == header.entries, f"entry {entry.sequence} does not stand in block {header.height}")
    require(
        entry.sequence == header.size - size + index,
        f"entry {entry.sequence} is not where block {header.height} has it",
    )


def changed(epoch: Epoch, entry: Entry, genesis: Genesis) -> Epoch:
    """The epoch after a membership entry; independent of `identity.epochs.apply_change`. Raises VerificationError."""
    data = entry.data
    number = epoch.number + 1
    require(entry.event_type == "governance", f"entry {entry.sequence} is no change of the epoch")
    if isinstance(data, Signed) and isinstance(data.record, Rejoin):
        who = data.signer
        newcomer = next((one for one in epoch.newcomers if one.id == who), None)
        key = epoch.key(who) if newcomer is None else newcomer.public_key
        is_good = key is not None and data.record.cluster == genesis.cluster and data.verifies(key)
        require(
            is_good and data.record.epoch == epoch.number and who == entry.actor_id,
            f"{who!r:.80} has not asked to be let in",
        )
        if newcomer is None:
            return replace(epoch, number=number)
        others = tuple(one for one in epoch.newcomers if one.id != who)
        voters = (*epoch.voters, newcomer)
        return replace(epoch, number=number, voters=voters, newcomers=others, revision=epoch.revision + 1)
    if not isinstance(data, Change):
        raise VerificationError(f"entry {entry.sequence} changes nothing")
    return proposed(epoch, bytes(data.change), genesis)


def proposed(epoch: Epoch, evidence: bytes, genesis: Genesis) -> Epoch:
    """The epoch that a proposed change would make. Raises VerificationError if it cannot be made."""
    try:
        change: Approvable = decode(evidence, Approvable)  # type: ignore[arg-type]  # a union is no type
        voters = list(epoch.voters)
        executors = epoch.executors
        newcomers = epoch.newcomers
        rules = epoch.rules
        if isinstance(change, Add | AddExecutor | Replace):
            new = change.executor if isinstance(change, AddExecutor) else change.voter
            if not isinstance(change, Replace) or epoch.key(change.id) != new.public_key:
                admit(new, genesis.nonce)
        if isinstance(change, Add):
            newcomers = (*newcomers, change.voter)
        elif isinstance(change, AddExecutor):
            executors = (*executors, change.executor)
        elif isinstance(change, Replace):
            voters[[one.id for one in voters].index(change.id)] = change.voter
        elif isinstance(change, Remove):
            voters = [one for one in voters if one.id != change.id]
            executors = tuple(one for one in executors if one.id != change.id)
            newcomers = tuple(one for one in newcomers if one.id != change.id)
        elif isinstance(change, UpdateRules):
            step = change.rules.protocol_version - rules.protocol_version
            require(0 <= step <= 1, "the protocol version goes back, or skips one")
            rules = change.rules
        after = Epoch(epoch.number, tuple[Voter, ...](voters), rules, executors, newcomers, epoch.revision)
        rules.require_satisfiable(after.ids, len(newcomers))  # shared with the nodes, like all that makes rules legal
    except (MalformedError, ValueError) as error:
        raise VerificationError(f"this change of the epoch cannot be made: {error}") from error
    require(after != epoch, "this change of the epoch would change nothing")
    everybody = Count.of(after, "governance", "", "", dict.fromkeys(after.ids, "approve"), ())
    require(everybody.decision == "approved", "after this change of the epoch there could never be another one")
    return replace(after, number=epoch.number + 1, revision=epoch.revision + 1)

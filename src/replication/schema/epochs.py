"""Epochs: the members, executors and rules in force, and how they change.

Members are ordered: the coordinator of view v is member v mod n. *Executors* neither vote nor order; they sign receipts
for decisions carried out. *Newcomers* are approved but count as members only once they ask to join, because an absent
member would raise the quorum without contributing to it.

A change is the evidence of a proposal with the action ``membership``, and takes effect when Q voters approve. Only
`Join` needs no approval: a newcomer, or a member that lost its disk, requests it with its own signature.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from replication._util.addresses import is_address
from replication._util.codec import Digest, Form, Name, digest_of, signing_input
from replication.consensus.approval import MEMBERSHIP
from replication.consensus.rules import Electorate, Poll, VotingRules, commit_quorum, max_byzantine_faults
from replication.crypto.keys import PUBLIC_KEY_SIZE, Signer, admit_public_key, verify
from replication.errors import CallerError, OperatorError
from replication.schema.voting_rules import Rules

MAX_MEMBERS: Final = 100
"""Bounds the work per block and the size of certificates, which both grow with n."""

MAX_EXECUTORS: Final = 100

MAX_WEIGHT: Final = 1_000_000
"""Enough to state any share to six digits; totals stay within exact JSON numbers."""


class EpochError(OperatorError, ValueError, reason="MEMBER_SET_REFUSED"):
    """A member, or a set of members, is not legal."""


class ChangeError(CallerError, reason="MEMBERSHIP_REFUSED"):
    """A change cannot be made to this epoch."""


@dataclass(frozen=True, slots=True)
class Member:
    """One voter: its name, raw Ed25519 public key, voting weight, and address as ``host:port``. `possession` is the
    signature by which the owner of the key asked to be this member (`prove_possession`).
    """

    id: Name
    public_key: bytes
    possession: bytes
    weight: int = 1
    address: str = ""

    def __post_init__(self) -> None:
        _require_key(self.id, self.public_key)
        if not 1 <= self.weight <= MAX_WEIGHT:
            raise EpochError(f"weight of {self.id} must be from 1 to {MAX_WEIGHT}, not {self.weight}")
        if self.address and not is_address(self.address):
            raise EpochError(f"address of {self.id} must be host:port, not {self.address!r:.80}")


@dataclass(frozen=True, slots=True)
class ExecutorIdentity:
    """An executor's name, the raw Ed25519 public key that verifies its receipts, and its proof of possession."""

    id: Name
    public_key: bytes
    possession: bytes

    def __post_init__(self) -> None:
        _require_key(self.id, self.public_key)


def _require_key(owner: str, public_key: bytes) -> None:
    if owner in (".", ".."):
        raise EpochError(f"{owner!r} cannot be a name: tools make a folder for each, and this one leads out of it")
    if len(public_key) != PUBLIC_KEY_SIZE:
        raise EpochError(f"public_key of {owner} must have {PUBLIC_KEY_SIZE} bytes, not {len(public_key)}")


@dataclass(frozen=True)
class Epoch:
    """The members of one epoch in the order in which they coordinate, with its executors, newcomers and rules.

    Raises EpochError: no member or too many, or two that share a name, key or address (one key with two votes would
    break every quorum).
    """

    number: int
    members: tuple[Member, ...]
    rules: Rules
    executors: tuple[ExecutorIdentity, ...] = ()
    newcomers: tuple[Member, ...] = ()
    revision: int = 0
    """How often the fields before this one have changed. Without it a change that is taken back would restore an
    earlier digest, and both could be left out of the proof of a later epoch.
    """

    def __post_init__(self) -> None:
        count = len(self.members) + len(self.newcomers) if self.members else 0
        if not 1 <= count <= MAX_MEMBERS or len(self.executors) > MAX_EXECUTORS:
            raise EpochError(
                f"a cluster has 1 to {MAX_MEMBERS} members and at most {MAX_EXECUTORS} executors, not {count} and "
                f"{len(self.executors)}"
            )
        everyone: tuple[Member | ExecutorIdentity, ...] = (*self.members, *self.newcomers, *self.executors)
        addresses = [member.address.lower() for member in (*self.members, *self.newcomers) if member.address]
        for what, values in (
            ("name", [one.id for one in everyone]),
            ("public key", [one.public_key.hex() for one in everyone]),
            ("address", addresses),
        ):
            shared = next((value for value in values if values.count(value) > 1), None)
            if shared is not None:
                raise EpochError(f"two of the cluster have the {what} {shared}; give each its own")

    def __contains__(self, member_id: object) -> bool:
        return member_id in self._places

    @cached_property
    def _places(self) -> dict[str, int]:
        return {member.id: place for place, member in enumerate(self.members)}

    @cached_property
    def ids(self) -> tuple[str, ...]:
        """Names of the members, in their order."""
        return tuple(self._places)

    @property
    def n(self) -> int:
        """How many members there are."""
        return len(self.members)

    @property
    def max_faulty(self) -> int:
        """f: how many members may be faulty."""
        return max_byzantine_faults(self.n)

    @property
    def quorum(self) -> int:
        """Q: members whose signatures make a certificate. n - f honest members can always form one."""
        return commit_quorum(self.n)

    @cached_property
    def electorate(self) -> Electorate:
        """The voters with their weights."""
        return Electorate(self.ids, {member.id: member.weight for member in self.members})

    @cached_property
    def voting(self) -> VotingRules:
        """How votes are counted."""
        return self.rules.voting

    def poll(self, action: str, target: str, proposer: str, rules: Rules | None = None) -> Poll:
        """An empty poll for a new proposal. On membership changes the proposer's vote always counts: otherwise three
        members of four could not replace a lost fourth. `rules` are those of the epoch in which it was proposed.
        """
        voting = self.voting if rules is None or rules is self.rules else rules.voting
        return Poll(self.electorate, voting, action, target, "" if action == MEMBERSHIP else proposer)

    @cached_property
    def digest(self) -> str:
        """SHA-256 over all fields except `number`, so a rejoin after a lost disk leaves it unchanged."""
        return digest_of((self.members, self.rules, self.executors, self.newcomers, self.revision))

    def get(self, member_id: str) -> Member | None:
        """The member with this name, or None."""
        place = self._places.get(member_id)
        return None if place is None else self.members[place]

    def key(self, member_id: str) -> bytes | None:
        """Raw public key of a member, or None if there is no such member."""
        member = self.get(member_id)
        return None if member is None else member.public_key

    def newcomer(self, member_id: str) -> Member | None:
        """The newcomer with this name, or None."""
        return next((one for one in self.newcomers if one.id == member_id), None)

    def reporter_key(self, reporter: str) -> bytes | None:
        """Raw public key of `reporter` if it may sign receipts, else None. Members may only if there are no
        executors.
        """
        reporters: tuple[Member | ExecutorIdentity, ...] = self.executors or self.members
        return next((one.public_key for one in reporters if one.id == reporter), None)


# ------------------------------------------------------------------------------------------------------------ changes


class Add(Form, frozen=True, tag="add"):
    """Approve a newcomer, which becomes a member when it joins."""

    member: Member


class Remove(Form, frozen=True, tag="remove"):
    """Remove a member, newcomer or executor."""

    id: Name


class Replace(Form, frozen=True, tag="replace"):
    """Change the key, weight, address or name of member `id`, keeping its position in the coordinator order."""

    id: Name
    member: Member


class Hire(Form, frozen=True, tag="hire"):
    """Add an executor."""

    executor: ExecutorIdentity


class Amend(Form, frozen=True, tag="amend"):
    """Replace the rules."""

    rules: Rules


class Join(Form, frozen=True, tag="join"):
    """Never proposed: a member that lost its disk comes back, or a newcomer comes in. `incarnation` names its disk."""

    id: Name
    incarnation: Digest


Approvable = Add | Remove | Replace | Hire | Amend
"""The changes that a ``membership`` proposal can carry as its evidence."""


def apply_change(epoch: Epoch, change: Approvable | Join, nonce: str) -> Epoch:
    """The next epoch. `nonce` is that of the genesis file.

    Raises ChangeError when the change cannot be made: somebody unknown, or who is there already; a name, address or key
    in use; a key that is weak or not proven; rules that nobody could satisfy; nothing that would change.
    """
    try:
        match change:
            case Add(member):
                admit(member, nonce)
                changed = replace(epoch, newcomers=(*epoch.newcomers, member))
            case Hire(executor):
                admit(executor, nonce)
                changed = replace(epoch, executors=(*epoch.executors, executor))
            case Replace(old, member):
                if member.public_key != epoch.key(old):
                    admit(member, nonce)
                changed = replace(epoch, members=tuple(member if one.id == old else one for one in epoch.members))
            case Remove(gone):
                changed = _without(epoch, gone)
            case Amend(rules):
                version = epoch.rules.protocol_version
                if rules.protocol_version not in (version, version + 1):
                    raise ChangeError(f"protocol_version is {version}, and can only stay so or rise by one")
                changed = replace(epoch, rules=rules)
            case Join(who):
                newcomer = epoch.newcomer(who)
                if newcomer is not None:
                    others = tuple(one for one in epoch.newcomers if one is not newcomer)
                    members, revision = (*epoch.members, newcomer), epoch.revision + 1
                    epoch = replace(epoch, members=members, newcomers=others, revision=revision)
                elif who not in epoch:
                    raise ChangeError(f"{who} is neither a member nor approved as one")
                return replace(epoch, number=epoch.number + 1)
        if changed == epoch:
            if isinstance(change, Remove | Replace) and change.id not in epoch:
                raise ChangeError(f"this would change nothing: there is no {change.id}")
            raise ChangeError("this would change nothing: it is so already")
        changed.rules.require_satisfiable(changed.ids, len(changed.newcomers))
    except ValueError as error:
        raise ChangeError(str(error)) from error
    return replace(changed, number=epoch.number + 1, revision=epoch.revision + 1)


def _without(epoch: Epoch, gone: str) -> Epoch:
    return replace(
        epoch,
        members=tuple(one for one in epoch.members if one.id != gone),
        executors=tuple(one for one in epoch.executors if one.id != gone),
        newcomers=tuple(one for one in epoch.newcomers if one.id != gone),
    )


# -------------------------------------------------------------------------------------------------- proof of possession


def prove_possession(key: Signer, name: str, nonce: str) -> bytes:
    """Signature by which the owner of `key` asks to be `name` in the cluster with this genesis nonce."""
    return key.sign(_possession(name, key.public_key, nonce))


def admit(one: Member | ExecutorIdentity, nonce: str) -> None:
    """Validate a public key and its proof of possession. Without the proof, an attacker could register somebody else's
    key under their own name and claim its signatures.

    Raises KeyRefusedError for a weak key, EpochError for a proof that does not verify for this name, key and nonce.
    """
    admit_public_key(one.public_key)
    if not verify(one.public_key, one.possession, _possession(one.id, one.public_key, nonce)):
        raise EpochError(
            f"the proof of possession of {one.id} does not verify: the holder of the private key must sign for this "
            "name, this public key and this cluster's nonce"
        )


def _possession(name: str, public_key: bytes, nonce: str) -> bytes:
    return signing_input("possession", {"name": name, "nonce": nonce, "public_key": public_key})

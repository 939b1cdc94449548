"""Epochs: the voters, executors and rules in force, and how they change.

Voters are ordered: the coordinator of view v is voter v mod n. *Executors* neither vote nor order; they sign receipts
for decisions carried out. *Newcomers* are approved but count as voters only once they ask to join, because an absent
voter would raise the quorum without contributing to it.

A change is the evidence of a proposal with the action ``governance``, and takes effect when Q voters approve. Only
`Join` needs no approval: a newcomer, or a voter that lost its disk, requests it with its own signature.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from replication._util.addresses import is_address
from replication._util.codec import Digest, Form, Name, digest_of, signing_input
from replication.consensus.approval import GOVERNANCE
from replication.consensus.rules import Electorate, Poll, VotingRules, commit_quorum, max_byzantine_faults
from replication.crypto.keys import PUBLIC_KEY_SIZE, Signer, admit_public_key, verify
from replication.errors import CallerError, OperatorError
from replication.schema.voting_rules import Rules

MAX_VOTERS: Final = 100
"""Bounds the work per block and the size of certificates, which both grow with n."""

MAX_EXECUTORS: Final = 100

MAX_WEIGHT: Final = 1_000_000
"""Enough to state any share to six digits; totals stay within exact JSON numbers."""


class EpochError(OperatorError, ValueError, reason="VOTER_SET_REFUSED"):
    """A voter, or a set of voters, is not legal."""


class ChangeError(CallerError, reason="GOVERNANCE_REFUSED"):
    """A change cannot be made to this epoch."""


@dataclass(frozen=True, slots=True)
class Voter:
    """One voter: its name, raw Ed25519 public key, voting weight, and address as ``host:port``. `possession` is the
    signature by which the owner of the key asked to be this voter (`prove_possession`).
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
        raise EpochError(f"{owner!r} cannot be a name: tools make a directory for each, and this one leads out of it")
    if len(public_key) != PUBLIC_KEY_SIZE:
        raise EpochError(f"public_key of {owner} must have {PUBLIC_KEY_SIZE} bytes, not {len(public_key)}")


@dataclass(frozen=True)
class Epoch:
    """The voters of one epoch in the order in which they coordinate, with its executors, newcomers and rules.

    Raises EpochError: no voter or too many, or two that share a name, key or address (one key with two votes would
    break every quorum).
    """

    number: int
    voters: tuple[Voter, ...]
    rules: Rules
    executors: tuple[ExecutorIdentity, ...] = ()
    newcomers: tuple[Voter, ...] = ()
    revision: int = 0
    """How often the fields before this one have changed. Without it a change that is taken back would restore an
    earlier digest, and both could be left out of the proof of a later epoch.
    """

    def __post_init__(self) -> None:
        count = len(self.voters) + len(self.newcomers) if self.voters else 0
        if not 1 <= count <= MAX_VOTERS or len(self.executors) > MAX_EXECUTORS:
            raise EpochError(
                f"a cluster has 1 to {MAX_VOTERS} voters and at most {MAX_EXECUTORS} executors, not {count} and "
                f"{len(self.executors)}"
            )
        everyone: tuple[Voter | ExecutorIdentity, ...] = (*self.voters, *self.newcomers, *self.executors)
        addresses = [voter.address.lower() for voter in (*self.voters, *self.newcomers) if voter.address]
        for what, values in (
            ("name", [one.id for one in everyone]),
            ("public key", [one.public_key.hex() for one in everyone]),
            ("address", addresses),
        ):
            shared = next((value for value in values if values.count(value) > 1), None)
            if shared is not None:
                raise EpochError(f"two of the cluster have the {what} {shared}; give each its own")

    def __contains__(self, voter_id: object) -> bool:
        return voter_id in self._places

    @cached_property
    def _places(self) -> dict[str, int]:
        return {voter.id: place for place, voter in enumerate(self.voters)}

    @cached_property
    def ids(self) -> tuple[str, ...]:
        """Names of the voters, in their order."""
        return tuple(self._places)

    @property
    def n(self) -> int:
        """How many voters there are."""
        return len(self.voters)

    @property
    def max_faulty(self) -> int:
        """f: how many voters may be faulty."""
        return max_byzantine_faults(self.n)

    @property
    def quorum(self) -> int:
        """Q: voters whose signatures make a certificate. n - f honest voters can always form one."""
        return commit_quorum(self.n)

    @cached_property
    def electorate(self) -> Electorate:
        """The voters with their weights."""
        return Electorate(self.ids, {voter.id: voter.weight for voter in self.voters})

    @cached_property
    def voting(self) -> VotingRules:
        """How votes are counted."""
        return self.rules.voting

    def poll(self, action: str, target: str, proposer: str, rules: Rules | None = None) -> Poll:
        """An empty poll for a new proposal. On membership changes the proposer's vote always counts: otherwise three
        voters of four could not replace a lost fourth. `rules` are those of the epoch in which it was proposed.
        """
        voting = self.voting if rules is None or rules is self.rules else rules.voting
        return Poll(self.electorate, voting, action, target, "" if action == GOVERNANCE else proposer)

    @cached_property
    def digest(self) -> str:
        """SHA-256 over all fields except `number`, so a rejoin after a lost disk leaves it unchanged."""
        return digest_of((self.voters, self.rules, self.executors, self.newcomers, self.revision))

    def get(self, voter_id: str) -> Voter | None:
        """The voter with this name, or None."""
        place = self._places.get(voter_id)
        return None if place is None else self.voters[place]

    def key(self, voter_id: str) -> bytes | None:
        """Raw public key of a voter, or None if there is no such voter."""
        voter = self.get(voter_id)
        return None if voter is None else voter.public_key

    def newcomer(self, voter_id: str) -> Voter | None:
        """The newcomer with this name, or None."""
        return next((one for one in self.newcomers if one.id == voter_id), None)

    def reporter_key(self, reporter: str) -> bytes | None:
        """Raw public key of `reporter` if it may sign receipts, else None. Voters may only if there are no
        executors.
        """
        reporters: tuple[Voter | ExecutorIdentity, ...] = self.executors or self.voters
        return next((one.public_key for one in reporters if one.id == reporter), None)


# ------------------------------------------------------------------------------------------------------------ changes


class Add(Form, frozen=True, tag="add"):
    """Approve a newcomer, which becomes a voter when it joins."""

    voter: Voter


class Remove(Form, frozen=True, tag="remove"):
    """Remove a voter, newcomer or executor."""

    id: Name


class Replace(Form, frozen=True, tag="replace"):
    """Change the key, weight, address or name of voter `id`, keeping its position in the coordinator order."""

    id: Name
    voter: Voter


class AddExecutor(Form, frozen=True, tag="addexecutor"):
    """Add an executor."""

    executor: ExecutorIdentity


class UpdateRules(Form, frozen=True, tag="updaterules"):
    """Replace the rules."""

    rules: Rules


class Join(Form, frozen=True, tag="join"):
    """Never proposed: a voter that lost its disk comes back, or a newcomer comes in. `incarnation` names its disk."""

    id: Name
    incarnation: Digest


Approvable = Add | Remove | Replace | AddExecutor | UpdateRules
"""The changes that a ``governance`` proposal can carry as its evidence."""


def apply_change(epoch: Epoch, change: Approvable | Join, nonce: str) -> Epoch:
    """The next epoch. `nonce` is that of the genesis file.

    Raises ChangeError when the change cannot be made: somebody unknown, or who is there already; a name, address or key
    in use; a key that is weak or not proven; rules that nobody could satisfy; nothing that would change.
    """
    try:
        match change:
            case Add(voter):
                admit(voter, nonce)
                changed = replace(epoch, newcomers=(*epoch.newcomers, voter))
            case AddExecutor(executor):
                admit(executor, nonce)
                changed = replace(epoch, executors=(*epoch.executors, executor))
            case Replace(old, voter):
                if voter.public_key != epoch.key(old):
                    admit(voter, nonce)
                changed = replace(epoch, voters=tuple(voter if one.id == old else one for one in epoch.voters))
            case Remove(gone):
                changed = _without(epoch, gone)
            case UpdateRules(rules):
                version = epoch.rules.protocol_version
                if rules.protocol_version not in (version, version + 1):
                    raise ChangeError(f"protocol_version is {version}, and can only stay so or rise by one")
                changed = replace(epoch, rules=rules)
            case Join(who):
                newcomer = epoch.newcomer(who)
                if newcomer is not None:
                    others = tuple(one for one in epoch.newcomers if one is not newcomer)
                    voters = (*epoch.voters, newcomer)
                    revision = epoch.revision + 1
                    epoch = replace(epoch, voters=voters, newcomers=others, revision=revision)
                elif who not in epoch:
                    raise ChangeError(f"{who} is neither a voter nor approved as one")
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
        voters=tuple(one for one in epoch.voters if one.id != gone),
        executors=tuple(one for one in epoch.executors if one.id != gone),
        newcomers=tuple(one for one in epoch.newcomers if one.id != gone),
    )


# -------------------------------------------------------------------------------------------------- proof of possession


def prove_possession(key: Signer, name: str, nonce: str) -> bytes:
    """Signature by which the owner of `key` asks to be `name` in the cluster with this genesis nonce."""
    return key.sign(_possession(name, key.public_key, nonce))


def admit(one: Voter | ExecutorIdentity, nonce: str) -> None:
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

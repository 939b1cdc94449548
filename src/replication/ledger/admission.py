"""Admission of commands: the checks that depend on the epoch only, and not on the rest of the state.

They go from cheap to expensive (PROTOCOL.md §13): size, shape, signer, signature, then the content of the items. A
block with a command that fails them is invalid.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Final

from msgspec import Raw

from replication._util.codec import MalformedError, decode
from replication._util.limits import MAX_EVIDENCE_BYTES
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.canonical import MAX_EVIDENCE_DEPTH, parse_canonical
from replication.consensus.errors import CanonicalJSONError
from replication.consensus.families import AGENT_FORM, is_agent, is_family
from replication.consensus.holds import RELEASE, STATUS_ACTIONS
from replication.consensus.model import ACTION_FORM, TARGET_FORM, VoteValue, is_action, is_target
from replication.ledger.devices import flaw_of_statement
from replication.ledger.validate import MAX_OPEN_CHANGES
from replication.ordering.application import Body, Command, CommandError
from replication.ordering.equivocation import contradict
from replication.ordering.limits import MAX_COMMAND_BYTES
from replication.schema.epochs import Epoch
from replication.schema.records import (
    MAX_ITEMS,
    NO_EVIDENCE,
    Disclosure,
    Equivocation,
    InclusionProof,
    Inline,
    Leaf,
    NewView,
    Proposal,
    Receipt,
    Rejoin,
    Relay,
    SaltedDigest,
    Signed,
    SignedBallot,
    SignedBatch,
    Vote,
)

_ENVELOPE_BYTES: Final = 1024
"""Upper bound on the bytes of a batch or ballot without its items."""

OUTCOMES: Final = ("succeeded", "failed", "partial")

_VALUES: Final = frozenset(value.value for value in VoteValue)


class EpochOverError(CommandError, reason="EPOCH_OVER"):
    """The command is for another epoch than the current one. Its author has to sign it again."""


def read_command(raw: bytes) -> Command:
    """Parse a command, without checking its signature or its items. Raises CommandError."""
    if len(raw) > MAX_COMMAND_BYTES:
        raise CommandError(f"a command has at most {MAX_COMMAND_BYTES} bytes, not {len(raw)}")
    try:
        return Command(raw, decode(raw, Body))  # type: ignore[arg-type]  # a union is no type
    except MalformedError as error:
        raise CommandError(str(error)) from error


def check_content(command: Command) -> None:
    """Raise CommandError unless every item is well-formed. Call `check_author` first: this can cost much more."""
    body = command.body
    if isinstance(body, SignedBatch | SignedBallot) and not body.is_rooted:
        raise CommandError("the items are not those that were signed")
    if isinstance(body, SignedBatch):
        if body.statement.record.length != sum(proposal.length for proposal in body.proposals):
            raise CommandError("a batch has another length than it says")
        # Judging a change costs as much as several signatures, and is done again whenever the batch is looked at.
        if sum(map(_is_change, body.proposals)) > MAX_OPEN_CHANGES:
            raise CommandError(f"a batch holds at most {MAX_OPEN_CHANGES} changes of voters or rules")
        if command.size > MAX_COMMAND_BYTES:
            raise CommandError(f"a batch has at most {MAX_COMMAND_BYTES} bytes with its evidence, not {command.size}")
        for proposal in body.proposals:
            check_proposal(proposal, body.signer)
    elif isinstance(body, SignedBallot):
        check_votes(body.votes)
    elif isinstance(body, Signed) and isinstance(body.record, Relay):
        if flaw := flaw_of_statement(body.record.statement, body.record.cluster):
            raise CommandError(flaw)
    elif isinstance(body, Signed) and isinstance(body.record, Receipt) and body.record.outcome not in OUTCOMES:
        raise CommandError(f"outcome must be one of {', '.join(OUTCOMES)}, not {body.record.outcome!r:.80}")


def fitting(leaves: Iterable[Leaf]) -> int:
    """How many of these proposals or votes fit into one command, at least one."""
    size = _ENVELOPE_BYTES
    changes = 0
    for count, leaf in enumerate(leaves):
        size += leaf.length + 2  # a comma for the item, and one for its attachment
        changes += _is_change(leaf)
        if count == MAX_ITEMS or changes > MAX_OPEN_CHANGES or (count and size > MAX_COMMAND_BYTES):
            return count
    return MAX_ITEMS


def _is_change(leaf: Leaf) -> bool:
    return isinstance(leaf, Proposal) and leaf.action == GOVERNANCE


def check_proposal(proposal: Proposal, proposer: str) -> None:
    """Raise CommandError unless a proposal is well-formed and its proposer is who signed it."""
    if proposal.proposer != proposer:
        raise CommandError(f"{proposer} has signed a proposal of {proposal.proposer}")
    if not is_action(proposal.action):
        raise CommandError(f"action must be {ACTION_FORM}, not {proposal.action!r:.80}")
    if proposal.action == PERMIT and not is_agent(proposal.target):
        raise CommandError(f"a permit is for one agent, not for {proposal.target!r:.80}")
    if proposal.action in STATUS_ACTIONS and not proposal.target:
        raise CommandError(f"nobody is named to {proposal.action}")
    if proposal.target and not is_target(proposal.target):
        raise CommandError(f"target must be {TARGET_FORM}, not {proposal.target!r:.80}")
    if proposal.action in STATUS_ACTIONS and not is_family(proposal.target):
        raise CommandError(f"target must be * or {AGENT_FORM}, not {proposal.target!r:.80}")
    if proposal.seen and proposal.action != RELEASE:
        raise CommandError(f"only a release can have seen, but the action is {proposal.action}")
    if proposal.action == GOVERNANCE:  # §16: execution reads it, and never sees an attachment
        if not isinstance(proposal.evidence, Inline):
            raise CommandError("a change of voters or rules has to stand in its proposal")
        _check_text(bytes(proposal.evidence.text))
    elif isinstance(proposal.evidence, Inline) and proposal.evidence != NO_EVIDENCE:
        raise CommandError("evidence has to be signed by a salted digest, so that it can be erased")


def split_evidence(action: str, text: bytes, salt: str) -> tuple[SaltedDigest | Inline, Disclosure | None]:
    """What a proposal of this action signs of its evidence (canonical JSON), and what is attached to it."""
    if action == GOVERNANCE or text == b"{}":
        return Inline(Raw(text)), None
    disclosure = Disclosure(Raw(text), salt)
    return disclosure.salted, disclosure


def attach(commands: Sequence[Command], attachments: Sequence[bytes]) -> None:
    """See `ordering.application.Application.attach`."""
    needed = sum(len(command.salted) for command in commands)
    if len(attachments) != needed:
        raise CommandError(f"{needed} proposals have evidence, and {len(attachments)} disclosures are attached")
    start = 0
    for command in commands:
        own = tuple(attachments[start : start + len(command.salted)])
        start += len(own)
        if own != command.attachments:  # usually they were checked when the command was offered
            pairs = zip(command.salted, own, strict=True)
            command.disclosures = {salted: _read_disclosure(salted, line) for salted, line in pairs}
            command.attachments = own


def _read_disclosure(salted: SaltedDigest, line: bytes) -> Disclosure:
    # The digest comes first: only text that the proposer has signed for is parsed. Shares go by the signed length.
    if len(line) != salted.length or sha256(line).hexdigest() != salted.digest:
        raise CommandError("the attached evidence is not what its proposer has signed")
    try:
        disclosure = decode(line, Disclosure)
    except MalformedError as error:
        raise CommandError(str(error)) from error
    _check_text(bytes(disclosure.evidence))
    return disclosure


def _check_text(evidence: bytes) -> None:
    if len(evidence) > MAX_EVIDENCE_BYTES:
        raise CommandError(f"evidence has {len(evidence)} bytes; at most {MAX_EVIDENCE_BYTES} are allowed")
    try:
        is_object = isinstance(parse_canonical(evidence, MAX_EVIDENCE_DEPTH), dict)
    except CanonicalJSONError as error:
        raise CommandError(f"evidence must be canonical JSON: {error!s:.200}") from error
    if not is_object:
        raise CommandError("evidence must be a JSON object")


def check_votes(votes: Iterable[Vote]) -> None:
    """Raise CommandError unless each vote has a known value, and no two are on the same proposal."""
    seen = set()
    for vote in votes:
        if vote.value not in _VALUES or vote.proposal in seen:
            raise CommandError(f"a ballot says approve, reject or abstain, once on each proposal, not {vote!r:.200}")
        seen.add(vote.proposal)


def check_author(command: Command, epoch: Epoch, cluster: str, keys_since: Mapping[str, int]) -> None:
    """Check that a command is for this epoch, and signed by who may say this in it. `keys_since` names the epoch from
    which on a voter has its key, if that is not the first.

    Raises EpochOverError for another epoch, CommandError for anything else.
    """
    body = command.body
    if isinstance(body, Equivocation):
        check_evidence(body, epoch, cluster, keys_since)
        return
    if command.epoch != epoch.number:
        raise EpochOverError(f"the command is for epoch {command.epoch}, and this is {epoch.number}; sign it again")
    signed = body if isinstance(body, Signed) else body.statement
    record = signed.record
    signer = signed.signer
    key = epoch.reporter_key(signer) if isinstance(record, Receipt) else epoch.key(signer)
    newcomer = epoch.newcomer(signer) if isinstance(record, Rejoin) else None
    if newcomer is not None:
        key = newcomer.public_key
    if key is None:
        raise CommandError(f"{signer} may not say this in epoch {epoch.number}")
    if isinstance(record, NewView) and epoch.ids[record.view % epoch.n] != signer:
        raise CommandError(f"{signer} is not the coordinator of view {record.view}")
    if record.cluster != cluster or not signed.verifies(key):
        raise CommandError(f"the signature of {signer} over its command does not verify for this cluster")


def check_evidence(evidence: Equivocation, epoch: Epoch, cluster: str, keys_since: Mapping[str, int]) -> None:
    """Raise CommandError unless two statements of one voter contradict each other (§12). They may be of any epoch
    since it has its present key, so that a rejoin does not escape blame.
    """
    accused = evidence.accused
    key = epoch.key(evidence.accused)
    halves = (evidence.first, evidence.second)
    if key is None or not contradict(*halves):
        raise CommandError(f"what is shown against {accused!r:.80} does not prove that it has contradicted itself")
    for half in halves:
        signed = half.signed if isinstance(half, InclusionProof) else half
        if isinstance(half, InclusionProof) and not half.is_proven:
            raise CommandError(f"the evidence against {accused} shows a vote that is not in its ballot")
        is_of_key = keys_since.get(accused, 0) <= signed.record.epoch <= epoch.number
        is_theirs = (signed.record.cluster, signed.signer) == (cluster, accused) and is_of_key
        if not is_theirs or not signed.verifies(key):
            raise CommandError(f"the evidence against {accused} holds a statement that it did not sign here")


class Admission:
    """A bounded cache of admitted commands, so that each is parsed and verified once, however often it arrives."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._known: OrderedDict[bytes, Command] = OrderedDict()
        self._size = 0

    def admit(self, raw: bytes, epoch: Epoch, keys_since: Mapping[str, int]) -> Command:
        """Parse and check a command for this epoch, or find it in the cache. Raises CommandError."""
        command = self._known.get(raw)
        if command is not None and command.verified == epoch.number:
            return command
        is_new = command is None
        command = command or read_command(raw)
        check_author(command, epoch, self._cluster, keys_since)
        if is_new:  # what nobody has signed is not kept
            check_content(command)
            self._known[raw] = command
            self._size += command.size
            while self._size > _MOST_BYTES:
                self.forget([next(iter(self._known))])
        command.verified = epoch.number
        return command

    def authors(self, commands: Iterable[bytes]) -> list[str]:
        """The authors of those of these commands that are in the cache."""
        return [self._known[raw].author for raw in commands if raw in self._known]

    def forget(self, commands: Iterable[bytes]) -> None:
        """Drop commands from the cache."""
        for raw in commands:
            if (command := self._known.pop(raw, None)) is not None:
                self._size -= command.size


_MOST_BYTES: Final = 32 * 1024 * 1024
"""Size of the cache: several times what correct voters have under way."""

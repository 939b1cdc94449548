"""Signed votes and signed proposals.

A voter signs many votes at once, as a *ballot*, and many proposals as a *batch*. The signature covers the RFC 6962
Merkle root of the items, so the coordinator can neither change one nor take one out. An `InclusionProof` proves one
item without revealing the others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Generic, TypeVar

from msgspec import Meta

from replication._util.codec import Digest, Number, TaggedStruct, cached
from replication.protocol.crypto.keys import Signer
from replication.protocol.crypto.merkle import Tree, root_from_path
from replication.protocol.schema.blocks import NewView
from replication.protocol.schema.commands import Ballot, Batch, Close, Receipt, Rejoin, Relay, Revoke
from replication.protocol.schema.fields import MAX_ITEMS
from replication.protocol.schema.proposals import Leaf, Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.commands import ChargeRequest, VerdictRoot
from replication.protocol.schema.turns import Turns


class _SignedItems(TaggedStruct, frozen=True, tag="signeditems"):
    """Base class of batches and ballots: a list of items under one signed Merkle root."""

    if TYPE_CHECKING:
        statement: Signed[Batch | Ballot]

        @property
        def items(self) -> tuple[Any, ...]: ...

    @property
    def signer(self) -> str:
        return self.statement.signer

    @property
    def record(self) -> Batch | Ballot:
        return self.statement.record

    @cached
    def _tree(self) -> Tree:
        return _tree(self.items)

    @cached
    def _paths(self) -> list[tuple[str, ...]]:
        return self._tree.hex_paths()

    @property
    def matches_root(self) -> bool:
        """Whether the items match the Merkle root and the item count that were signed."""
        return (self.record.root, self.record.size) == (self._tree.root.hex(), len(self.items))

    def inclusion_proof(self, index: int) -> InclusionProof[Any]:
        """Return the item at `index`, with a Merkle proof that it belongs to this batch or ballot."""
        return InclusionProof(self.items[index], index, self._paths[index], self.statement)


class SignedBatch(_SignedItems, frozen=True, tag="signedbatch"):
    """A batch of one voter's proposals under a single signature."""

    statement: Signed[Batch]
    proposals: Annotated[tuple[Proposal, ...], Meta(min_length=1, max_length=MAX_ITEMS)]

    @classmethod
    def by(cls, signer: str, key: Signer, cluster: str, epoch: int, proposals: tuple[Proposal, ...]) -> SignedBatch:
        """Sign `proposals` as one batch."""
        length = sum(len(proposal.line) for proposal in proposals)
        record = Batch(cluster, epoch, _tree(proposals).root.hex(), len(proposals), length)
        return cls(Signed.by(signer, key, record), proposals)

    @property
    def items(self) -> tuple[Proposal, ...]:
        return self.proposals


class SignedBallot(_SignedItems, frozen=True, tag="signedballot"):
    """A ballot of one voter's votes under a single signature."""

    statement: Signed[Ballot]
    votes: Annotated[tuple[Vote, ...], Meta(min_length=1, max_length=MAX_ITEMS)]

    @property
    def is_late(self) -> bool:
        """Whether the votes are late votes. A valid ballot does not mix them with others."""
        return self.votes[0].late

    @cached
    def positions(self) -> dict[str, int]:
        """The index of the vote on each proposal, by the proposal's digest."""
        return {vote.proposal: index for index, vote in enumerate(self.votes)}

    @classmethod
    def by(cls, signer: str, key: Signer, cluster: str, epoch: int, votes: tuple[Vote, ...]) -> SignedBallot:
        """Sign `votes` as one ballot."""
        record = Ballot(cluster, epoch, _tree(votes).root.hex(), len(votes))
        return cls(Signed.by(signer, key, record), votes)

    @property
    def items(self) -> tuple[Vote, ...]:
        return self.votes


Ordered = (
    SignedBatch
    | SignedBallot
    | Signed[Close | Revoke | Receipt | Turns | ChargeRequest | Relay | VerdictRoot | Rejoin | NewView]
)
"""The signed requests, called *commands*, that the voters put in order in a block, apart from `Equivocation`."""

if TYPE_CHECKING:
    import typing_extensions

    L = typing_extensions.TypeVar("L", bound=Proposal | Vote, default=Proposal | Vote, covariant=True)
else:
    L = TypeVar("L", bound=Proposal | Vote)


class InclusionProof(TaggedStruct, Generic[L], frozen=True, tag="inclusionproof"):
    """One proposal or vote, with a Merkle proof that it belongs to a signed batch or ballot."""

    item: L
    index: Number
    path: tuple[Digest, ...]
    signed: Signed[Batch | Ballot]

    @property
    def leads_to_root(self) -> bool:
        """Whether the Merkle path leads from the item to the signed root. The signature is not checked."""
        record = self.signed.record
        if not isinstance(record, Batch if isinstance(self.item, Proposal) else Ballot):
            return False
        try:
            root = root_from_path(self.item.line, self.index, record.size, [*map(bytes.fromhex, self.path)])
        except ValueError:
            return False
        return root.hex() == record.root


def _tree(items: tuple[Leaf, ...]) -> Tree:
    return Tree([item.leaf for item in items])

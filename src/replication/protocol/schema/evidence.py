"""The evidence of a proposal, in a form that can be erased later.

A proposal signs only a `SaltedDigest` of its evidence. The text and the salt, which together are a `Disclosure`, are
stored outside all Merkle trees and audit entries. Erasing them therefore breaks no signature and no hash chain.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, Raw
from msgspec.structs import force_setattr

from replication._util.codec import Digest, Number, TaggedStruct, cached, decode, digest_of, encode
from replication._util.errors import MalformedError
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.fields import Salt
from replication.protocol.schema.tool_calls.explanations import Excerpt


class SaltedDigest(TaggedStruct, frozen=True, tag="salted"):
    """A hash that stands in for a proposal's evidence, so that the evidence can be erased later.

    `Disclosure.withheld` uses the same two fields to stand in for a disclosure's excerpts.

    Attributes:
        digest: The SHA-256 of the evidence's `Disclosure` as canonical JSON, with any excerpts replaced by their
            digest, so that the hash can be checked without them. In `withheld`, the digest of the excerpts alone.
        length: The length in bytes of the complete disclosure as canonical JSON, including the excerpts.
    """

    digest: Digest
    length: Number


class Inline(TaggedStruct, frozen=True, tag="inline"):
    """Evidence that is stored permanently inside its proposal.

    Only governance changes, which the state machine must read, and the empty object are stored inline.
    """

    text: Raw

    def __post_init__(self) -> None:
        # A decoded `Raw` is a view, which would keep the proposal's whole batch in memory.
        force_setattr(self, "text", self.text.copy())


NO_EVIDENCE: Final = Inline(Raw(b"{}"))


class Disclosure(TaggedStruct, frozen=True, tag="disclosure"):
    """A proposal's evidence as canonical JSON, together with 128 bits of salt.

    After both are erased, an attacker cannot test guesses against the digest. The term and the construction come from
    SD-JWT (RFC 9901).

    Attributes:
        excerpts: For a pending tool call, the voters' explanations for approvers, which quote the call and its
            conversation. Each voter's verdict signs the digest of its excerpt.
        withheld: The stand-in for `excerpts` in a decision certificate, which leaves them out. It is not the
            proposal's salted digest, but has what `salted` needs to compute that: the digest of the excerpts, and the
            length that the disclosure had with them.
    """

    evidence: Raw
    salt: Salt
    excerpts: Annotated[tuple[Excerpt, ...], Meta(max_length=MAX_VOTERS)] = ()
    withheld: SaltedDigest | None = None

    def __post_init__(self) -> None:
        if self.excerpts and self.withheld is not None:
            raise ValueError("a disclosure cannot both contain and withhold its excerpts")

    def without_excerpts(self) -> Disclosure:
        """Return a disclosure with the same salted digest that does not reveal the excerpts."""
        if not self.excerpts:
            return self
        return Disclosure(self.evidence, self.salt, withheld=SaltedDigest(digest_of(self.excerpts), len(self.line)))

    @cached
    def line(self) -> bytes:
        """The canonical JSON of the disclosure."""
        return encode(self)

    @cached
    def salted(self) -> SaltedDigest:
        """The salted hash of the evidence, which the proposal contains instead of the evidence itself."""
        # The result must be the same whether the excerpts are present or withheld. The hash is therefore that of the
        # form without excerpts. The length is that of the full form, which is what the nodes have to store.
        length = len(self.line) if self.withheld is None else self.withheld.length
        return SaltedDigest(sha256(self.without_excerpts().line).hexdigest(), length)


def attachment_digest(line: bytes) -> str:
    """Return the salted digest of an encoded `Disclosure`, or "" if the disclosure withholds its excerpts.

    The line is parsed only if it may have excerpts.
    """
    if b'"excerpts":' not in line and b'"withheld":' not in line:
        return sha256(line).hexdigest()
    try:
        disclosure = decode(line, Disclosure)
    except MalformedError:
        return ""
    return disclosure.salted.digest if disclosure.withheld is None else ""


def evidence_text(evidence: SaltedDigest | Inline, disclosure: Disclosure | None = None) -> bytes | None:
    """Return the JSON text of a proposal's evidence, or None if the evidence is unavailable.

    The evidence is unavailable if it requires a `Disclosure` that is missing or does not match.
    """
    if isinstance(evidence, Inline):
        return bytes(evidence.text)
    return bytes(disclosure.evidence) if disclosure is not None and disclosure.salted == evidence else None

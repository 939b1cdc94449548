"""What a client asks of a node besides its request, and what it gets back besides the response."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from replication._util.codec import cached
from replication.api.convert import FieldError, from_message
from replication.api.descriptions import ProposalProof
from replication.api.heights import Heights
from replication.api.methods import Rpc
from replication.errors import RemoteError, ResponseError
from replication.protocol.verify.errors import read


class CallTerms(NamedTuple):
    """The conditions of a call.

    Attributes:
        min_height: The block that the node must have, or None to take any answer and get no heights.
        proof: The value of `PROOF_KEY`, if the node should send the proof of a decided proposal.
        is_testimony: Whether the reply will be compared with those of other voters. It must then be signed, and a
            signed refusal is a reply too.
    """

    min_height: int | None = None
    proof: bytes = b""
    is_testimony: bool = False


PLAIN: Final = CallTerms()


@dataclass(frozen=True, eq=False)
class NodeReply:
    """One node's answer. It is parsed on demand, because equal answers need to be parsed only once.

    Attributes:
        raw: The encoded response, or bytes that identify the code and the class of a refusal.
        heights: The node's heights, or None if it sent none, as release 0.5 does.
        refusal: The error with which the node answered, if the call was for testimony.
    """

    voter: str
    call: Rpc
    raw: bytes
    heights: Heights | None = None
    refusal: RemoteError | None = None

    @cached
    def _message(self) -> Any:
        try:
            return self.call.response_message.FromString(self.raw)
        except DecodeError as error:
            raise self._invalid(error) from error

    def _invalid(self, error: Exception) -> ResponseError:
        return ResponseError(f"the node's response to {self.call.method} is invalid: {error}")

    @cached
    def value(self) -> Any:
        """The validated response. Reading it raises the node's refusal, or `ResponseError` if it is invalid."""
        if self.refusal is not None:
            raise self.refusal
        try:
            return from_message(self._message, self.call.response)
        except FieldError as error:
            raise self._invalid(error) from error

    @cached
    def proof(self) -> ProposalProof | None:
        """The unverified proof that came with a proposal. Reading a malformed one raises `VerificationError`."""
        return read(raw, ProposalProof) if (raw := self._message.proof) else None

    @property
    def is_proof_alone(self) -> bool:
        """Whether a proposal has come as its `proof` and without a `value`."""
        return not self._message.id and self.proof is not None


@dataclass(slots=True, eq=False)
class CallTurn:
    """One attempt at a request, which moves through the nodes until one replies.

    Attributes:
        taken: The voters that the attempts at this request are calling, or that have replied. All attempts share it.
        voter: The voter that this attempt is calling, or that it should call first.
        is_brief: Whether to try each node only once.
        share: The part of the client's usual patience that this attempt gets.
        since: The monotonic time at which the call to `voter` began.
    """

    taken: set[str] = field(default_factory=set)
    voter: str = ""
    is_brief: bool = False
    share: float = 1.0
    since: float = field(default_factory=lambda: time.monotonic())
    has_replied: bool = False

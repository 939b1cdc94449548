"""Permits: the voters are asked before a tool call, and a commit quorum of signed "allow" allows it. Pure.

Permits do not conflict with each other, so they need neither an order nor a coordinator (Byzantine quorum systems:
Malkhi and Reiter 1998; FastPay: Baudet, Danezis and Sonnino 2020). What was signed goes on record afterwards, as in
Certificate Transparency (RFC 6962). The formats are described in `records.md`. The way of one call:

    agents.permits    an enforcer makes a `PermitRequest`
    client.permits    and sends it to all voters at once, on one stream each
    node.permits      each voter has it judged (`policy.permits`), logs its verdict (`ledger.verdicts`) and signs it
    verify.permits    whoever carries the call out checks the `Permit`; auditors check the logs against the record
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Raw

from replication._util.codec import (
    Digest,
    Form,
    MalformedError,
    Name,
    Number,
    Part,
    cached,
    decode,
    digest_of,
    encode,
    signing_input,
)
from replication._util.escape import printable
from replication.consensus.canonical import MAX_EVIDENCE_DEPTH, parse_canonical
from replication.consensus.errors import CanonicalJSONError
from replication.consensus.families import AGENT_FORM, is_agent
from replication.crypto.keys import Signer, verify
from replication.crypto.merkle import Tree, root_from_path
from replication.errors import CallerError
from replication.schema.epochs import MAX_VOTERS
from replication.schema.records import MAX_ITEMS, Leaf, Signature

MAX_REQUEST_BYTES: Final = 60 * 1024
"""Of one request. It has to fit into the evidence of a proposal, in case approvers are wanted."""

MAX_BATCH_BYTES: Final = 128 * 1024
"""Of one message with requests, which a voter reads without a break."""

MAX_REASON: Final = 200
"""Characters of the reason in an verdict. Each is kept for weeks, and shown to a language model."""

MAX_UNRECORDED_MS: Final = 600_000
"""A voter signs no verdicts while one that it signed so long ago is not on record."""

VerdictValue = Literal["allow", "deny", "review"]
Tool = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.:/-]{1,128}\Z")]
Agent = Annotated[str, Meta(max_length=256)]
MerklePath = Annotated[tuple[Digest, ...], Meta(max_length=53)]


class PermitDeniedError(CallerError, reason="PERMIT_DENIED"):
    """The call must not be made. The message has the reasons, and is meant for the agent's model too."""


class PermitPendingError(PermitDeniedError, reason="PERMIT_PENDING"):
    """The call waits for approvers, as the proposal `proposal_id`. Ask again with the same `call_id`."""

    def __init__(self, message: str, proposal_id: str = "") -> None:
        super().__init__(message)
        self.proposal_id = proposal_id


class PermitRequest(Leaf, frozen=True, tag="permitrequest"):
    """An enforcer asks whether an agent may call a tool.

    `arguments` and `context` (what the enforcer says of the run) are the canonical JSON of objects. `call_id` tells equal
    calls apart, and salts the digest. `audience` names who will take the permit; None is the enforcer itself, at once.
    """

    cluster: Digest
    enforcer: Name
    agent: Agent
    tool: Tool
    arguments: Raw
    context: Raw
    call_id: Name
    requested_ms: Number
    audience: Name | None = None

    @cached
    def digest(self) -> str:
        """Its leaf hash in hex, which names it in verdicts."""
        return self.leaf.hex()

    @cached
    def subject(self) -> tuple[str, str, str, str, int]:
        """What an verdict repeats of it."""
        return self.digest, self.enforcer, self.agent, self.tool, min(self.requested_ms, 2**47)

    @property
    def evidence(self) -> dict[str, Any]:
        """The call as rules and approvers see it. It has no time, so that asking again finds the same proposal."""
        return {
            "enforcer": self.enforcer,
            "tool": self.tool,
            "arguments": self.arguments,
            "context": self.context,
            "call_id": self.call_id,
            "audience": self.audience,
        }

    @property
    def call(self) -> str:
        """A digest of the call: the same whenever it is asked for, and whether rules or approvers allow it."""
        return digest_of((self.agent, self.evidence))


def read_request(raw: bytes) -> PermitRequest:
    """Read a request. Raises MalformedError, also for arguments that two readers could understand differently."""
    if len(raw) > MAX_REQUEST_BYTES:
        raise MalformedError(f"a request for a permit has at most {MAX_REQUEST_BYTES} bytes, not {len(raw)}")
    request = decode(raw, PermitRequest)
    if not is_agent(request.agent):
        raise MalformedError(f"the agent must be {AGENT_FORM}, not {request.agent!r:.80}")
    read_object(bytes(request.arguments))
    read_object(bytes(request.context))
    return request


def read_object(raw: bytes) -> dict[str, Any]:
    """Arguments or context of a call. Raises MalformedError unless `raw` is the canonical JSON of an object."""
    try:
        value = {} if raw == b"{}" else parse_canonical(raw, MAX_EVIDENCE_DEPTH - 1)  # evidence wraps it once more
    except CanonicalJSONError as error:
        raise MalformedError(f"arguments and context must be canonical JSON (RFC 8785): {error!s:.200}") from error
    if not isinstance(value, dict):
        raise MalformedError("arguments and context must be JSON objects")
    return value


class PermitVerdict(Leaf, frozen=True, tag="permitverdict"):
    """What one voter says to one request: leaf `number` of its log. It repeats what auditors search by."""

    number: Number
    request: Digest
    enforcer: Name
    agent: Agent
    tool: Tool
    requested_ms: Annotated[int, Meta(ge=0, le=2**47)]  # a date that can be printed
    value: VerdictValue
    reason: Annotated[str, Meta(max_length=MAX_REASON)] = ""

    @classmethod
    def to(cls, request: PermitRequest, number: int, value: VerdictValue, reason: str) -> PermitVerdict:
        """The verdict to a request. A reason that is too long is cut."""
        return cls(number, *request.subject, value, reason[:MAX_REASON])

    @property
    def subject(self) -> tuple[str, str, str, str, int]:
        """What it says of its request."""
        return self.request, self.enforcer, self.agent, self.tool, self.requested_ms

    def is_about(self, request: PermitRequest) -> bool:
        """Whether it verdicts this request. One that is logged under another agent or tool does not count."""
        return self.subject == request.subject


class VerdictBatch(Form, frozen=True, tag="verdictbatch"):
    """What a voter signs: the RFC 6962 root over the verdicts of one turn. It names no epoch, since it binds the voter
    to nothing else, and a change of the epoch must not void calls under way.
    """

    cluster: Digest
    root: Digest
    size: Number

    @property
    def message(self) -> bytes:
        """The bytes that the signature covers."""
        return signing_input("verdictbatch", self)


class VerdictProof(Part, frozen=True):
    """One verdict with its path to the signed root of its batch."""

    verdict: PermitVerdict
    index: Number
    size: Number
    path: MerklePath
    signature: Signature

    def verifies(self, cluster: str, public_key: bytes) -> bool:
        """Whether the owner of this key has signed the verdict."""
        try:
            root = root_from_path(self.verdict.line, self.index, self.size, [bytes.fromhex(node) for node in self.path])
        except ValueError:
            return False
        return verify(public_key, self.signature, VerdictBatch(cluster, root.hex(), self.size).message)


class SignedVerdicts(Form, frozen=True, tag="signedverdicts"):
    """Verdicts of one voter under one signature."""

    verdicts: Annotated[tuple[PermitVerdict, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    signature: Signature

    @classmethod
    def by(cls, key: Signer, cluster: str, verdicts: tuple[PermitVerdict, ...]) -> SignedVerdicts:
        """Sign them."""
        root = Tree([verdict.leaf for verdict in verdicts]).root
        return cls(verdicts, key.sign(VerdictBatch(cluster, root.hex(), len(verdicts)).message))

    @cached
    def _tree(self) -> Tree:
        return Tree([verdict.leaf for verdict in self.verdicts])

    def verifies(self, cluster: str, public_key: bytes) -> bool:
        """Whether the owner of this key has signed exactly these verdicts."""
        batch = VerdictBatch(cluster, self._tree.root.hex(), len(self.verdicts))
        return verify(public_key, self.signature, batch.message)

    @cached
    def _paths(self) -> list[tuple[str, ...]]:
        return self._tree.hex_paths()

    def proof(self, index: int) -> VerdictProof:
        """One verdict, without its neighbors."""
        return VerdictProof(self.verdicts[index], index, len(self.verdicts), self._paths[index], self.signature)


class Permit(Form, frozen=True, tag="permit"):
    """A request with the verdicts of voters, by name. It allows the call if a commit quorum of them is "allow", or if
    `certificate` is the text of a decision's certificate that approves it.
    """

    request: PermitRequest
    verdicts: Annotated[dict[Name, VerdictProof], Meta(max_length=MAX_VOTERS)]
    certificate: str = ""

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments that were judged. Call the tool with these."""
        return read_object(bytes(self.request.arguments))

    @property
    def text(self) -> str:
        """Its canonical JSON, one line: for its audience, or for a file that `acp permits --check` reads."""
        return encode(self).decode()


def refusal(agent: str, tool: str, why: object) -> PermitDeniedError:
    """The error for a call that must not be made."""
    return PermitDeniedError(printable(f"{agent} may not call {tool}: {why}"))


def reasons_of(said: Mapping[str, str]) -> str:
    """What voters have said, each reason once, behind the names of those who gave it."""
    by_reason: dict[str, list[str]] = {}
    for voter, reason in sorted(said.items()):
        by_reason.setdefault(reason[: 2 * MAX_REASON], []).append(voter)
    return "; ".join(f"{', '.join(voters)}: {reason}" for reason, voters in by_reason.items())

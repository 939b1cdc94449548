"""The signed formats of permits, by which a verdict quorum of voters allows one tool call.

The sidecar on an agent's host, which these formats call an *enforcement point*, asks every voter about the call. Each
voter signs an answer, called a *verdict*, and the verdicts of a quorum together are the *permit*.

Permits do not conflict with each other, so they need neither ordering nor a coordinator (see Byzantine quorum systems,
Malkhi and Reiter 1998, and FastPay, Baudet, Danezis and Sonnino 2020). Signed verdicts are committed to the audit log
afterward, as in Certificate Transparency (RFC 6962). `records.md` specifies the formats.

One tool call passes through these steps:

1. An enforcement point creates a `PermitRequest` and sends it to all voters in parallel
   (`replication.enforcer.permits`).
2. Each node evaluates its policy, logs its verdict and signs it (`node.tool_calls.pipeline`).
3. The enforcement point checks the verdicts before it runs the call (`enforcer.permits.collector`).
4. Auditors check the voters' verdict logs against the audit log (`protocol.verify.tool_calls.permits`).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, Any, Final, NamedTuple, TypeVar, cast

from msgspec import Meta, MsgspecError, Raw, Struct, json, structs

from agent_consensus.formats.canonical import parse_canonical
from agent_consensus.formats.names import AGENT_FORM, MAX_PARTS, account_of, is_agent
from agent_consensus.formats.tools import MAX_REQUEST_BYTES
from agent_consensus.pending import MAX_USER_LENGTH
from replication._util.codec import (
    CanonicalStruct,
    Digest,
    Name,
    Number,
    TaggedStruct,
    cached,
    decode,
    encode,
    signing_input,
)
from replication._util.errors import MalformedError
from replication._util.grouping import group_by_key
from replication._util.limits import MAX_EVIDENCE_DEPTH
from replication.errors import CanonicalJSONError, InvalidToolCallError
from replication.protocol.crypto.keys import Signer, verify
from replication.protocol.crypto.merkle import Tree, root_from_path
from replication.protocol.schema.call_masks import has_masks, is_salted, keyed_digest, mask_fields, unmask_fields
from replication.protocol.schema.credentials import may_have_credentials
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.fields import MAX_BATCH_PATH, MAX_ITEMS, Signature
from replication.protocol.schema.masks import mask_id
from replication.protocol.schema.proposals import Leaf, Proposal
from replication.protocol.schema.secrets import find_secrets
from replication.protocol.schema.tool_calls.call_details import (
    MAX_LOGGED_BYTES,
    CallDetails,
    ConversationId,
    shorten_arguments,
)
from replication.protocol.schema.tool_calls.charges import Charge, ChargeIndexes, Charges
from replication.protocol.schema.tool_calls.commands import (
    MAX_QUOTED_REASON,
    MAX_REASON,
    ApprovalDigest,
    CarriedValue,
    CarriedVerdict,
    Claim,
    PendingCall,
    ReviewKey,
    TranscriptHead,
    VerdictCode,
    WithdrawalHash,
    is_unopposed,
)
from replication.protocol.schema.tool_calls.explanations import MAX_EXCERPTS_BYTES, Excerpt, ExcerptDigest, Explanation
from replication.protocol.schema.tool_calls.grants import GrantNumbers, Tool

MAX_BATCH_BYTES: Final = 128 * 1024
"""The maximum size of one message of permit requests, which a node processes without yielding."""

RESERVED_TOOL: Final = "acp.connect"
"""The name that no tool can have (PROTOCOL.md §17.16).

A stored audit log can have reviews and grants of network connections under this name. A tool with the same name would
inherit what the approvers allowed for a connection.
"""


MINUTE_MS: Final = 60_000
"""The resolution in milliseconds at which a voter counts its verdicts."""

PROBES: Final = "acp doctor"
"""The name under which *probes*, the test requests of `acp doctor`, count against quotas.

It contains a space, so no enforcement point can have it.
"""

PROBE_NAME: Final = "acp-doctor"
"""The enforcement point and the agent that a probe names."""

_FRAMING_BYTES: Final = 16
_EMPTY: Final = Raw(b"{}")
_MASKED_FIELDS: Final = ("arguments", "context", "request")

Agent = Annotated[str, Meta(max_length=256)]
_ProposalId = Annotated[str, Meta(pattern=r"\A(prop-[0-9]{1,16})?\Z")]
_UserName = Annotated[str, Meta(max_length=MAX_USER_LENGTH)]
MerklePath = Annotated[tuple[Digest, ...], Meta(max_length=53)]


class VerdictValue(StrEnum):
    """One voter's answer to a permit request."""

    ALLOW = "allow"
    """The tool call may run."""
    LIMITED = "limited"
    """Nothing objects, but the call may run only once the ledger has charged it to its limits or to its approval."""
    DENY = "deny"
    """The tool call must not run."""
    REVIEW = "review"
    """The voter defers the tool call to approvers."""
    ERROR = "error"
    """The voter could not evaluate the tool call, for example because its policy failed or a quota is used up."""

    @property
    def shown(self) -> VerdictValue:
        """The value that users see, count and search for. To them, `limited` is `allow`."""
        return VerdictValue.ALLOW if self is VerdictValue.LIMITED else self


SHOWN_VALUES: Final = (VerdictValue.ALLOW, VerdictValue.DENY, VerdictValue.REVIEW, VerdictValue.ERROR)
"""The values that `VerdictValue.shown` can have."""

CARRIED_VALUES: Final = (VerdictValue.ALLOW, VerdictValue.LIMITED, VerdictValue.REVIEW)
"""The verdicts that can go into the audit log with a call, to support its review or its charge to a limit."""

VERDICT_RANKS: Final = {
    VerdictValue(value): rank for rank, value in enumerate(("allow", "review", "deny", "limited", "error"))
}
"""The order in which one voter's verdicts on a request that was sent several times decide the call.

The most permissive verdict comes first, because the enforcement point can use any of them. `limited` is the exception:
an enforcement point sends a request again if the ledger has refused to charge it, and the voter then objects.
"""


def withdrawal_hash(key: str) -> str:
    """Return the value of `PermitRequest.withdrawal` or `PermitRequest.review` for a secret key."""
    return sha256(key.encode()).hexdigest()[:32]


class CallKeys(NamedTuple):
    """What keeps the readers of a stored request from testing a guess of a secret in it.

    Attributes:
        salt: The salt of the request's masks and of its `transcript`.
        totals: The key, equal for all calls of one sidecar, that names the total of a limit per password.
        head: The head of the call's transcript, or an empty string.
    """

    salt: str = ""
    totals: str = ""
    head: str = ""


_NO_KEYS: Final = CallKeys()
_KEYS: Final = re.compile(r"keys ([0-9a-f]{32}) ([0-9a-f]{32}) ([0-9a-f]{64}|)(?:\0|\Z)")


class PermitRequest(Leaf, frozen=True, tag="permitrequest"):
    """An enforcement point's request to allow one tool call by an agent.

    The enforcer creates the request, and sends the result of `mask_request`, in which `arguments`, `context` and
    `request` have masks in place of their secrets. A node decodes the request with `read_envelope`, and must call
    `check_contents` and then `unmask_request` before its policy evaluates the call.

    Attributes:
        arguments: The tool's arguments, as the canonical JSON of an object.
        context: The enforcement point's description of the agent's run, as the canonical JSON of an object.
        call_id: A random nonce that distinguishes otherwise equal calls and salts the digest.
        fixed_parts: The number of leading parts of `agent` that the enforcement point fixed. With 1, the agent
            `crew/writer` may have chosen `writer` itself, but not `crew`.
        withdrawal: The `withdrawal_hash` of a key that only the enforcement point knows. Revealing the key withdraws
            the call while it is pending.
        previous: The proposal ID of an earlier, identical call in the same conversation, or an empty string.
        transcript: The hash of the conversation that led to the call, or an empty string. See `head`.
        request: What a gateway or an MCP client reports about the call, as the canonical JSON of an object.
        conversation: The ID that groups the agent's calls on a timeline, or an empty string. The agent may choose it.
        claim: For a call that can be resumed, which sidecar may run it if several share the name `enforcer`. Otherwise
            None.
        review: The `withdrawal_hash` of a second secret key. No voter can propose the call for review until the
            enforcement point reveals that key.
        confirmed_by: The user who has confirmed the call according to its application, or an empty string.
        approval: The digest of the approved proposal that the request uses up, or an empty string. Such a request asks
            only whether the voters still tolerate the call, so its verdicts never form a permit.
        since: With a confirmation or an approval, the height after which a stop of the agent voids it.
    """

    cluster: Digest
    enforcer: Name
    agent: Agent
    tool: Tool
    arguments: Raw
    context: Raw
    call_id: Name
    requested_ms: Number
    fixed_parts: Annotated[int, Meta(ge=1, le=MAX_PARTS)] = 1
    withdrawal: WithdrawalHash = ""
    previous: _ProposalId = ""
    transcript: TranscriptHead = ""
    request: Raw = _EMPTY
    conversation: ConversationId = ""
    claim: Claim | None = None
    review: WithdrawalHash = ""
    confirmed_by: _UserName = ""
    approval: ApprovalDigest = ""
    since: Number = 0

    def __post_init__(self) -> None:
        if self.request == _EMPTY:  # The encoder omits a default only if it is the same object.
            structs.force_setattr(self, "request", _EMPTY)

    @cached
    def account(self) -> str:
        """The agent name to which the call's use of quotas is charged, within the enforcement point's quotas."""
        return account_of(self.agent, self.fixed_parts)

    @cached
    def digest(self) -> str:
        """The Merkle leaf hash of the request in hex, which verdicts use to refer to the request."""
        return self.leaf.hex()

    @cached
    def subject(self) -> tuple[str, str, str, str, int]:
        """The fields that identify this request in a verdict: digest, enforcer, agent, tool and request time."""
        return self.digest, self.enforcer, self.agent, self.tool, min(self.requested_ms, 2**47)

    @cached
    def secrets(self) -> str:
        """The `keys` and the secret of each mask, separated by NUL. They travel beside the request, unstored."""
        return ""

    @cached
    def keys(self) -> CallKeys:
        """The values that only the enforcement point and the voters know. They are empty before protocol 4."""
        match = _KEYS.match(self.secrets)
        return CallKeys(*match.groups()) if match else _NO_KEYS

    @property
    def head(self) -> str:
        """The head of the call's transcript (`formats.transcripts`), which `transcript` hides if there is a salt."""
        return self.keys.head or self.transcript

    @cached
    def originals(self) -> dict[str, Raw]:
        """The fields that `unmask_request` has restored. Only the policy may receive them."""
        return {}

    @property
    def restored(self) -> dict[str, Raw]:
        """The arguments, the context and the request with their secrets. Unlike their masks, a retry has equal ones."""
        return {"arguments": self.arguments, "context": self.context, "request": self.request} | self.originals

    @cached
    def logged_arguments(self) -> bytes:
        """The arguments for the verdict log. They are empty until `keep_arguments` is called."""
        return b""

    @property
    def details(self) -> CallDetails:
        """What the verdict log keeps of the call."""
        return CallDetails(self.conversation, self.logged_arguments.decode(), len(self.arguments) > MAX_LOGGED_BYTES)

    @property
    def evidence(self) -> dict[str, Any]:
        """The tool call as it is stored, and presented to approvers.

        A `permit` proposal contains the other fields of the request (see `proposed_request`).
        """
        evidence: dict[str, Any] = {
            "enforcer": self.enforcer,
            "tool": self.tool,
            "arguments": self.arguments,
            "context": self.context,
            "call_id": self.call_id,
        }
        if self.previous:
            evidence["previous"] = self.previous
        if self.request is not _EMPTY:
            evidence["request"] = self.request
        if self.conversation:
            evidence["conversation"] = self.conversation
        if self.confirmed_by:
            evidence["confirmed_by"] = self.confirmed_by
        if self.since:
            evidence["since"] = self.since
        return evidence


def read_request(raw: bytes) -> PermitRequest:
    """Decode and validate a permit request.

    Raises:
        MalformedError: The request is invalid, or has arguments that two JSON parsers could read differently.
    """
    request = read_envelope(raw)
    check_contents(request)
    return request


def read_envelope(raw: bytes, secrets: str = "") -> PermitRequest:
    """Decode a permit request without the costly `check_contents`, so that a node can check its quotas first.

    Raises:
        MalformedError: A field other than the arguments and the context is invalid.
    """
    if len(raw) > MAX_REQUEST_BYTES:
        raise MalformedError(f"a permit request must be at most {MAX_REQUEST_BYTES} bytes, got {len(raw)}")
    request = decode(raw, PermitRequest)
    if not is_agent(request.agent):
        raise MalformedError(f"the agent must be {AGENT_FORM}, not {request.agent!r:.80}")
    if any(find_secrets(f"{request.agent} {request.tool}")):  # Verdicts repeat both names, which cannot have masks.
        raise MalformedError("the names of the agent and the tool must not contain a secret")
    if request.conversation and any(find_secrets(request.conversation)):
        raise MalformedError("the conversation ID must not contain a secret")
    if request.confirmed_by and any(find_secrets(request.confirmed_by)):
        raise MalformedError("the name of the confirming user must not contain a secret")
    vars(request)["secrets"] = secrets
    vars(request)["line"] = raw  # `decode` has checked that this is the encoding.
    return request


def check_contents(request: PermitRequest) -> None:
    """Raise `MalformedError` unless `arguments`, `context` and `request` are the canonical JSON of objects."""
    for raw in request.arguments, request.context, request.request:
        if raw != _EMPTY:
            read_object(bytes(raw))


def mask_request(request: PermitRequest, key: str = "") -> PermitRequest:
    """Return the request that an enforcement point sends for a call: with masks, and with `secrets` beside it.

    `key` is the enforcement point's own secret, from which the salt derives. It is empty before protocol 4.

    Raises:
        MalformedError: The call is too large.
        CanonicalJSONError: A field is not canonical JSON.
    """
    fields = [bytes(request.arguments), bytes(request.context), bytes(request.request)]
    if (size := sum(map(len, fields))) > MAX_REQUEST_BYTES:
        raise MalformedError(f"a permit request must be at most {MAX_REQUEST_BYTES} bytes, got {size}")
    salt = key and keyed_digest(key, request.call_id)
    masked, found = mask_fields(fields, salt)
    if masked == fields and not (salt and request.transcript):
        return request
    keys = [f"keys {salt} {keyed_digest(key, 'totals')} {request.transcript}"] if salt else []
    changed = dict(zip(_MASKED_FIELDS, map(Raw, masked), strict=True))
    request = structs.replace(request, **changed, transcript=_salted_head(salt, request.transcript))
    vars(request)["secrets"] = "\0".join(keys + found)
    if len(request.line) + len(request.secrets.encode()) > MAX_BATCH_BYTES - _FRAMING_BYTES:
        raise MalformedError("the call has too many secrets")
    return request


def unmask_request(request: PermitRequest, *, needs_salt: bool = False) -> None:
    """Fill in the `originals` of a request that has passed `check_contents`. Set `needs_salt` from protocol 4.

    Raises:
        MalformedError: A secret is missing, is not masked or does not match its mask.
    """
    salt = request.keys.salt
    if _salted_head(salt, request.keys.head if salt else request.transcript) != request.transcript:
        raise MalformedError("the head of the transcript does not match the request")
    names = f"{request.conversation}\n{request.confirmed_by}"
    if needs_salt and may_have_credentials(names.encode()) and not all(map(_is_masked, names.split("\n"))):
        raise MalformedError("the conversation ID or the name of the confirming user has a credential")
    masked = [bytes(request.arguments), bytes(request.context), bytes(request.request)]
    # A call without secrets comes without a salt, and any salt shows that it has none.
    originals = unmask_fields(masked, request.secrets.split("\0")[bool(salt) :], salt or "-" * needs_salt)
    for name, raw, original in zip(_MASKED_FIELDS, masked, originals, strict=True):
        if original != raw:
            request.originals[name] = Raw(original)


def _is_masked(name: str) -> bool:
    return mask_id(name) == name


def _salted_head(salt: str, head: str) -> str:
    return sha256(f"{salt} {head}".encode()).hexdigest() if salt and head else head


def is_head_of(request: PermitRequest, head: str, key: str) -> bool:
    """Return whether a stored request, masked with `key` or without a key, has a transcript with this head."""
    return request.transcript in (head, _salted_head(keyed_digest(key, request.call_id), head))


def keep_arguments(request: PermitRequest) -> None:
    """Fill in the `logged_arguments` of a request that has passed `unmask_request`, and so has its secrets masked."""
    vars(request)["logged_arguments"] = shorten_arguments(bytes(request.arguments))


def probe_request(cluster: str, nonce: str, requested_ms: int) -> PermitRequest:
    """Return the request with which `acp doctor` tests a voter. Its verdict is always `deny` or `error`."""
    return PermitRequest(cluster, PROBE_NAME, PROBE_NAME, "acp.probe", Raw(b"{}"), Raw(b"{}"), nonce, requested_ms)


def read_object(raw: bytes) -> dict[str, Any]:
    """Decode the arguments or the context of a tool call.

    Raises:
        MalformedError: `raw` is not the canonical JSON of an object.
    """
    try:
        value = {} if raw == b"{}" else parse_canonical(raw, MAX_EVIDENCE_DEPTH - 1)  # evidence adds one level
    except CanonicalJSONError as error:
        raise MalformedError(f"arguments and context must be canonical JSON (RFC 8785): {error!s:.200}") from error
    if not isinstance(value, dict):
        raise MalformedError("arguments and context must be JSON objects")
    return value


class PermitVerdict(Leaf, frozen=True, tag="permitverdict"):
    """One voter's verdict on one permit request.

    A node creates the verdict with `to`, and signs it as part of `SignedVerdicts`. A receiver must check both the
    signature and `is_about` before it counts the verdict.

    `number` identifies the verdict in the voter's verdict log.

    The verdict repeats the request fields by which auditors search.

    Attributes:
        epoch: The voter's current epoch. A later clock repair voids the verdict.
        height: The height of the newest block whose holds the voter applied.
        excerpt: The digest of the `Excerpt` that explains an objection, or an empty string.
        shadow: In shadow mode, the value that the voter would have signed otherwise. `reason` and `excerpt` then
            explain that value. It is None outside shadow mode, and for a call that a hold denies.
        excess: The positions in `charges` of the limits that the call exceeds, of which a `review` verdict warns.
        charges: What the call adds to each limit, if the verdict is `limited` or `review` outside shadow mode.
        grants: The proposal numbers of the grants that gave a value of the call its origin.
        code: What caused the verdict, or in shadow mode the `shadow` value. `reason` says the same for humans.
        approval: The request's field of that name.
    """

    number: Number
    request: Digest
    enforcer: Name
    agent: Agent
    tool: Tool
    requested_ms: Annotated[int, Meta(ge=0, le=2**47)]  # bounded so that it formats as a date
    value: VerdictValue
    reason: Annotated[str, Meta(max_length=MAX_REASON)] = ""
    epoch: Number = 0
    height: Number = 0
    excerpt: ExcerptDigest = ""
    shadow: VerdictValue | None = None
    excess: ChargeIndexes = ()
    grants: GrantNumbers = ()
    code: VerdictCode = VerdictCode.POLICY
    charges: Charges = ()
    approval: ApprovalDigest = ""

    @classmethod
    def to(
        cls,
        request: PermitRequest,
        number: int,
        value: VerdictValue,
        reason: str,
        code: VerdictCode = VerdictCode.POLICY,
        *,
        position: tuple[int, int] = (0, 0),
        excerpt: Excerpt | None = None,
        shadow: VerdictValue | None = None,
        excess: tuple[int, ...] = (),
        grants: tuple[int, ...] = (),
        charges: tuple[Charge, ...] = (),
    ) -> PermitVerdict:
        """Create a verdict on `request`, truncating the reason to `MAX_REASON` characters.

        `position` is the verdict's epoch and height.
        """
        digest = "" if excerpt is None else excerpt.digest
        reason = reason[:MAX_REASON]
        approval = request.approval
        return cls(
            number, *request.subject, value, reason, *position, digest, shadow, excess, grants, code, charges, approval
        )

    @property
    def effect(self) -> VerdictValue:
        """The `shown` value, except that an `unauthorized_agent` error counts as `deny`, since no retry can help."""
        if self.value == "limited":  # Faster than `shown`, which matters for each logged verdict.
            return VerdictValue.ALLOW
        return VerdictValue.DENY if self.is_unauthorized else self.value

    @property
    def opinion(self) -> VerdictValue:
        """The `effect` that the verdict has, or would have outside shadow mode."""
        return self.shadow.shown if self.shadow else self.effect

    @property
    def precedence(self) -> tuple[int, int]:
        """The key that sorts one voter's verdicts on a request that was sent several times. See `VERDICT_RANKS`."""
        return VERDICT_RANKS[self.value], self.number

    @property
    def is_repetition(self) -> bool:
        """Whether the verdict only upholds an approval. Lists and counts already have that call, with its review."""
        return bool(self.approval) and self.value == "limited"

    @property
    def is_unauthorized(self) -> bool:
        """Whether the enforcement point may not name `agent`. The verdict is then not about that agent."""
        return self.code == "unauthorized_agent" and self.value is VerdictValue.ERROR

    @property
    def subject(self) -> tuple[str, str, str, str, int]:
        """The fields that identify the permit request: digest, enforcer, agent, tool and request time."""
        return self.request, self.enforcer, self.agent, self.tool, self.requested_ms

    def is_about(self, request: PermitRequest) -> bool:
        """Return whether this verdict answers `request`.

        The request's digest must match, as must every field that the verdict copies from the request.

        A verdict that is logged under another agent or tool does not count.
        """
        return self.subject == request.subject and self.approval == request.approval


def excerpt_of(request: PermitRequest, explanation: Explanation) -> Excerpt:
    """Return a voter's excerpt for a request.

    The salt is derived from the request's nonce, so identical excerpts of different voters have the same digest.
    """
    salt = sha256(b"acp/excerpt/" + request.call_id.encode()).hexdigest()[:32]
    return Excerpt(explanation, salt)


def select_excerpts(
    signed: Iterable[str], excerpts: Iterable[Excerpt], max_bytes: int = MAX_EXCERPTS_BYTES
) -> tuple[Excerpt, ...]:
    """Return the distinct excerpts that fit into `max_bytes`, among those whose digest is in `signed`.

    `signed` has one digest for each voter. Excerpts with more signers come first, so f Byzantine voters cannot displace
    an excerpt that f + 1 voters signed.
    """
    by_digest = {excerpt.digest: excerpt for excerpt in excerpts}
    signers = Counter(digest for digest in signed if digest in by_digest)
    selected = []
    room = max_bytes
    for digest in sorted(signers, key=lambda digest: (-signers[digest], digest)):
        size = len(encode(by_digest[digest])) + len(b",")
        if size <= room:
            selected.append(by_digest[digest])
            room -= size
    return tuple(selected)


_Verdict = TypeVar("_Verdict", PermitVerdict, CarriedVerdict)


def agreeing(verdicts: Mapping[str, _Verdict], max_faulty: int) -> dict[str, _Verdict]:
    """Return the largest subset of verdicts, by voter, in which each charge appears in more than `max_faulty` verdicts.

    Only such a set can be submitted. No faulty voter can then invent a charge. If the ledger ignored a charge with
    fewer signers instead, a call would be free while the correct voters have different versions of a limit.
    """
    signers = Counter(charge for verdict in verdicts.values() for charge in set(verdict.charges))
    kept = {voter: item for voter, item in verdicts.items() if all(signers[each] > max_faulty for each in item.charges)}
    return kept if len(kept) == len(verdicts) else agreeing(kept, max_faulty)


def median_height(verdicts: Iterable[PermitVerdict | CarriedVerdict]) -> int:
    """Return the height at which a verdict quorum judged a call. It lies between the heights of two correct voters."""
    heights = sorted(verdict.height for verdict in verdicts)
    return heights[len(heights) // 2]


def combined_verdict(values: Iterable[VerdictValue], voter_count: int, quorum: int) -> VerdictValue | None:
    """Return the cluster's decision on a call from each voter's shown value, or None if missing values could matter."""
    counts = Counter(values)
    allowed = counts[VerdictValue.ALLOW]
    accepted = allowed + counts[VerdictValue.REVIEW]
    missing = voter_count - counts.total()
    return verdict_from_counts(allowed, accepted, counts[VerdictValue.DENY], missing, voter_count, quorum)


def verdict_from_counts(
    allowed: int, accepted: int, denied: int, missing: int, voter_count: int, quorum: int
) -> VerdictValue | None:
    """Apply the quorum rule of permits. `accepted` counts the allowing verdicts together with the `review` verdicts."""
    tolerated = voter_count - quorum
    if allowed >= quorum:
        return VerdictValue.ALLOW
    if denied > tolerated:
        return VerdictValue.DENY
    if accepted + missing < quorum:
        return VerdictValue.ERROR if denied + missing <= tolerated else None
    # Wait while a quorum could still allow the call. Otherwise one fast Byzantine voter could send every call to the
    # approvers.
    return VerdictValue.REVIEW if accepted >= quorum > allowed + missing else None


def is_confirmable(verdicts: Iterable[tuple[VerdictValue, VerdictCode]], quorum: int, max_faulty: int) -> bool:
    """Return whether the user's confirmation is all that a call needs. `verdicts` has each shown value and its code.

    A correct voter must be among those that ask for it, so that faulty voters cannot turn confirmation on.
    """
    counts = Counter(verdicts)
    asking = counts[VerdictValue.REVIEW, VerdictCode.CONFIRMABLE]
    allowed = sum(count for (value, _), count in counts.items() if value is VerdictValue.ALLOW)
    return asking > max_faulty and allowed < quorum <= allowed + asking


class VerdictBatch(TaggedStruct, frozen=True, tag="verdictbatch"):
    """The signed summary of a batch of verdicts: their Merkle root (RFC 6962) and their count.

    The record has no epoch. It commits the voter to nothing else, and an epoch change must not invalidate calls in
    flight.
    """

    cluster: Digest
    root: Digest
    size: Number

    @property
    def message(self) -> bytes:
        """The bytes that the signature covers."""
        return signing_input("verdictbatch", self)


class MerkleStep(CanonicalStruct, frozen=True):
    """The inclusion path of leaf `index` in a Merkle tree with `size` leaves."""

    index: Number
    size: Number
    path: MerklePath


class VerdictProof(CanonicalStruct, frozen=True):
    """One verdict, with a Merkle proof that the verdict belongs to a batch that its voter signed."""

    verdict: PermitVerdict
    index: Number
    size: Number
    path: MerklePath
    signature: Signature

    def verifies(self, cluster: str, public_key: bytes) -> bool:
        """Return whether the verdict was signed with `public_key` for this cluster."""
        try:
            root = root_from_path(self.verdict.line, self.index, self.size, [bytes.fromhex(node) for node in self.path])
        except ValueError:
            return False
        return verify(public_key, self.signature, VerdictBatch(cluster, root.hex(), self.size).message)


def carry(proof: VerdictProof) -> CarriedVerdict | None:
    """Return a verdict in the form that a command carries, or None if no command can carry it."""
    verdict = proof.verdict
    if verdict.value not in CARRIED_VALUES or len(proof.path) > MAX_BATCH_PATH:
        return None
    return CarriedVerdict(
        verdict.number,
        cast("CarriedValue", str(verdict.value)),
        verdict.reason,
        verdict.epoch,
        verdict.height,
        proof.index,
        proof.size,
        proof.path,
        proof.signature,
        verdict.excerpt,
        None if verdict.shadow is None else verdict.shadow.value,
        verdict.excess,
        verdict.grants,
        verdict.code,
        verdict.charges,
    )


def carried_proofs(proposal: Proposal, call: PendingCall) -> dict[str, VerdictProof]:
    """Restore the verdicts that a `permit` proposal carries, by voter.

    A restored verdict verifies only if it names the proposal's request ID, enforcement point, agent, tool and time.
    """
    subject = proposal.request_id, proposal.requested_by, proposal.target, call.tool, call.requested_ms
    return restore_proofs(subject, call.verdicts)


def restore_proofs(
    subject: tuple[str, str, str, str, int], verdicts: Mapping[str, CarriedVerdict], approval: str = ""
) -> dict[str, VerdictProof]:
    """Restore carried verdicts on the request with a `PermitRequest.subject` and an `approval`, by voter."""
    return {
        voter: VerdictProof(
            PermitVerdict(
                carried.number,
                *subject,
                VerdictValue(carried.value),
                carried.reason,
                carried.epoch,
                carried.height,
                carried.excerpt,
                None if carried.shadow is None else VerdictValue(carried.shadow),
                carried.excess,
                carried.grants,
                carried.code,
                carried.charges,
                approval,
            ),
            carried.index,
            carried.size,
            carried.path,
            carried.signature,
        )
        for voter, carried in verdicts.items()
    }


class _CallEvidence(Struct, frozen=True):
    """The fields of a permit request that only the evidence of its proposal contains."""

    arguments: Raw
    context: Raw
    call_id: Name
    previous: _ProposalId = ""
    request: Raw = _EMPTY
    conversation: ConversationId = ""
    confirmed_by: _UserName = ""
    since: Number = 0


_decode_call_evidence: Final = json.Decoder(_CallEvidence).decode


def proposed_request(proposal: Proposal, evidence: bytes, cluster: str) -> PermitRequest:
    """Rebuild the permit request from a `permit` proposal and its evidence.

    The caller must compare the request's digest with the proposal's `request_id`.

    Raises:
        MalformedError: The proposal has no call, or `evidence` is not exactly the evidence of the rebuilt request.
    """
    call = proposal.call
    if call is None:
        raise MalformedError("the proposal contains no pending call")
    try:
        shown = _decode_call_evidence(evidence)
    except (MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedError("the evidence does not describe a tool call") from error
    request = PermitRequest(
        cluster=cluster,
        enforcer=proposal.requested_by,
        agent=proposal.target,
        tool=call.tool,
        arguments=shown.arguments,
        context=shown.context,
        call_id=shown.call_id,
        requested_ms=call.requested_ms,
        fixed_parts=call.fixed_parts,
        withdrawal=call.withdrawal,
        previous=shown.previous,
        transcript=call.transcript,
        request=shown.request,
        conversation=shown.conversation,
        claim=call.claim,
        review=call.review,
        confirmed_by=shown.confirmed_by,
        since=shown.since,
    )
    if encode(request.evidence) != evidence:
        raise MalformedError("the evidence shows something other than the proposed tool call")
    return request


class SignedVerdicts(TaggedStruct, frozen=True, tag="signedverdicts"):
    """A batch of one voter's verdicts under a single signature, with the excerpts that its `review` verdicts sign.

    A node signs the batch with `by`. The enforcer checks it with `verifies`, and calls `proof` for each verdict that it
    puts into a permit.

    Attributes:
        checks: The names of the checks in the excerpt of each `deny` verdict, by the excerpt's digest. The signature
            does not cover them, so they serve only the application's traces.
    """

    verdicts: Annotated[tuple[PermitVerdict, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    signature: Signature
    excerpts: Annotated[tuple[Excerpt, ...], Meta(max_length=MAX_ITEMS)] = ()
    checks: Annotated[dict[ExcerptDigest, tuple[str, ...]], Meta(max_length=MAX_ITEMS)] = {}  # noqa: RUF012

    @classmethod
    def by(
        cls, key: Signer, cluster: str, verdicts: tuple[PermitVerdict, ...], excerpts: tuple[Excerpt, ...] = ()
    ) -> SignedVerdicts:
        """Sign `verdicts` as one batch."""
        root = Tree([verdict.leaf for verdict in verdicts]).root
        return cls(verdicts, key.sign(VerdictBatch(cluster, root.hex(), len(verdicts)).message), excerpts)

    @cached
    def _tree(self) -> Tree:
        return Tree([verdict.leaf for verdict in self.verdicts])

    def verifies(self, cluster: str, public_key: bytes) -> bool:
        """Return whether exactly these verdicts were signed with `public_key` for this cluster."""
        batch = VerdictBatch(cluster, self._tree.root.hex(), len(self.verdicts))
        return verify(public_key, self.signature, batch.message)

    @cached
    def _paths(self) -> list[tuple[str, ...]]:
        return self._tree.hex_paths()

    def proof(self, index: int) -> VerdictProof:
        """Return a proof of the verdict at `index` that does not reveal the other verdicts."""
        return VerdictProof(self.verdicts[index], index, len(self.verdicts), self._paths[index], self.signature)


class Permit(TaggedStruct, frozen=True, tag="permit"):
    """A quorum's signed approval of one tool call.

    A permit is valid if a verdict quorum of its verdicts is "allow", if the ledger has charged the call to its limits,
    or if its decision certificate approves the call.

    Attributes:
        request: The permit request, which names the agent, the tool and the arguments.
        verdicts: The signed verdicts, by voter name.
        certificate: The text of the decision certificate if the call had a proposal, otherwise "".
        excerpts: The excerpts that the verdicts sign, while the call waits for approvers. A valid permit has none.
        review_key: The preimage of the request's `review` while the call waits for approvers, otherwise "".
        charge_proof: The proof of the call's `charge` audit entry (a `RootProof`) as text, or "".
    """

    request: PermitRequest
    verdicts: Annotated[dict[Name, VerdictProof], Meta(max_length=MAX_VOTERS)]
    certificate: str = ""
    excerpts: Annotated[tuple[Excerpt, ...], Meta(max_length=MAX_VOTERS)] = ()
    review_key: ReviewKey = ""
    charge_proof: str = ""

    @property
    def is_limited(self) -> bool:
        """Whether no verdict objects, and the call only has to be charged to its limits or to its approval."""
        verdicts = [proof.verdict for proof in self.verdicts.values()]
        return any(item.charges or item.approval for item in verdicts) and all(
            is_unopposed(item.value, item.shadow) for item in verdicts
        )

    @property
    def arguments(self) -> dict[str, Any]:
        """The tool arguments with their secrets masked. Values that JSON lacks are in their tagged form."""
        return read_object(bytes(self.request.arguments))

    @property
    def text(self) -> str:
        """The permit as one line of canonical JSON, to save for `acp permits --check`."""
        return encode(self).decode()


def approved_arguments(permit: Permit, sent: bytes, key: str) -> bytes:
    """Return the original arguments of a permit. No secret is stored, so they come from the arguments that were `sent`.

    Raises:
        InvalidToolCallError: The permit is for an earlier attempt that had other secrets.
    """
    approved = bytes(permit.request.arguments)
    if not has_masks(approved):
        return approved
    salt = keyed_digest(key, permit.request.call_id) if is_salted(approved) else ""
    [masked], found = mask_fields([sent], salt)
    try:
        return sent if masked == approved else unmask_fields([approved], found, salt)[0]
    except MalformedError:
        raise InvalidToolCallError("a secret has changed since the call was approved. Repeat the call") from None


def describe_skew(skew_ms: int) -> str:
    """Explain a `clock_skew` error. `skew_ms` is how far the node's clock is ahead, or behind if it is negative."""
    return (
        f"the node's clock is {abs(skew_ms) / 1000:.0f} s {'ahead of' if skew_ms > 0 else 'behind'} the caller's; "
        "check the clocks of both hosts"
    )


def summarize_reasons(reasons: Mapping[str, str], judges: Collection[str] = ()) -> str:
    """Format the voters' reasons as one line, listing each distinct reason after the voters that gave it.

    Args:
        reasons: The reason of each voter.
        judges: The voters that gave a verdict. If they all gave the only reason, the line names no voter.
    """
    by_reason = group_by_key((reason[:MAX_QUOTED_REASON], voter) for voter, reason in sorted(reasons.items()))
    if len(by_reason) == 1 and judges and reasons.keys() >= set(judges):
        return next(iter(by_reason)).removesuffix(".")
    return "; ".join(f"{', '.join(voters)}: {reason.removesuffix('.')}" for reason, voters in by_reason.items())

"""The messages that send a call to review, list the limits, and probe whether permits work (`PermitService`).

A permit is a quorum's signed permission to run one tool call. A sidecar requests it on a separate stream
(`methods.REQUEST_PERMITS_PATH`), and needs `RequestApprovalRequest` only if the call must wait for approvers or counts
toward a limit. In these messages, `enforcer` names a sidecar, and `account` an agent that calls through it.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from replication._util.codec import Name, Number
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE
from replication._util.search import MAX_SEARCH_LENGTH
from replication.api.messages.common import Request
from replication.api.messages.health import ArchiveHealth, LedgerRefusal
from replication.consensus.model import Decision
from replication.protocol.schema.fields import Text
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.tool_calls.charges import unknown_value, value_digest

MAX_LISTED_VALUES: Final = 10
"""The number of values of `per` that a node lists for one limit."""

Amount = Annotated[str, Meta(pattern=r"\A[0-9]{1,40}(?:\.[0-9]{1,18})?\Z")]


class QuotaUsage(Struct, frozen=True):
    """The use of one permit quota on a node. `enforcer` and `account` are empty if they do not apply."""

    quota: str
    used: Number
    limit: Annotated[int, Meta(ge=1)]
    enforcer: str = ""
    account: str = ""


class LimitUsage(Struct, frozen=True):
    """How much of one limit is used, according to one node. Amounts are exact decimals.

    A limit with `per` keeps a separate total for each value of an expression, such as one for each customer. Each of
    those totals is reported as its own `LimitUsage`.
    """

    name: str
    """The policy file and the table, as in `support.toml:refund`, with `#N` if the table has several limits."""
    description: str
    """The limit in words, as in `refund: 1000 of args.amount in 24h`."""
    agents: tuple[str, ...]
    """The agents that share the limit. "*" stands for the agents of the default file."""
    exceeded: str
    """The verdict on a call that does not fit: "deny" or "review"."""
    max: Amount
    """The greatest total in a window."""
    used: Amount
    """The total of the calls in the window. Approvers can take it above `max`."""
    left: Amount
    """The amount that still fits."""
    per: str = ""
    """The expression that divides the limit, or an empty string."""
    value: str = ""
    """The value of `per`, which a caller chose, or `#` and the start of its digest if the value is unknown."""
    value_digest: str = ""
    """The digest under which the ledger counts the value of `per`."""
    id: str = ""
    """The ID under which the ledger counts the limit."""


def digest_label(usage: LimitUsage) -> str:
    """Return the `value` of a total whose value of `per` is unknown."""
    return unknown_value(usage.value_digest)


def has_digest(value: str, usage: LimitUsage) -> bool:
    """Return whether a text is the value of `per` that a total counts."""
    return value_digest(usage.id, value) == usage.value_digest


class LimitList(Struct, frozen=True):
    """The limits that a node enforces."""

    node_id: Name
    limits: tuple[LimitUsage, ...] = ()
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class Problem(StrEnum):
    """Something that went wrong with a permit request, and that the verdict's `code` does not report.

    Callers pass a member to `ProblemCounter.add`. Its value appears in the metrics and in `acp doctor`.
    """

    TRANSCRIPT_MISSING = "transcript_missing"
    """The request's transcript was late, invalid or over a quota, so the policy evaluated the call without it."""
    VERDICTS_DROPPED = "verdicts_dropped"
    """The full verdict log dropped a verdict before its retention period ended."""
    LOG_REPLACED = "log_replaced"
    """The node has replaced its damaged verdict log with an empty one."""
    RECORDING_FAILED = "recording_failed"
    """A tool call was not recorded, because the disk failed or was too slow. The verdict is not affected."""


class PermitProblem(Struct, frozen=True):
    """How often a node recently had one problem with permit requests, and the account that was affected last."""

    cause: str
    count: Number
    enforcer: str = ""
    account: str = ""


class PermitHealth(Struct, frozen=True):
    """The state of a node's permit service."""

    quotas: tuple[QuotaUsage, ...] = ()
    """The use of each quota. If each sidecar or agent has its own such quota, only the fullest one is listed."""
    problems: tuple[PermitProblem, ...] = ()
    """The problems of about the last five minutes."""
    archives: ArchiveHealth | None = None


class PermitProbe(Struct, frozen=True):
    """A voter's answer to a *probe*, which is the test call with which `acp doctor` checks that permits work.

    `verdicts` is the canonical JSON of a `SignedVerdicts`, which the receiver still has to verify.
    """

    verdicts: bytes
    health: PermitHealth
    refusals: Annotated[tuple[LedgerRefusal, ...], Meta(max_length=DEFAULT_PAGE_SIZE)] = ()


class ApprovalStatus(Struct, frozen=True):
    """The status of a request for human approval of a tool call.

    `proposal_id` is empty if the call has no proposal, and `certificate` is empty until a proposal has ended. The
    decision `NO_QUORUM` means that the call ended without a decision. `reason` explains such an end, or why a pending
    call has no proposal yet. `is_full` says that it gets none until other calls end.

    A call that only has to fit its limits gets no proposal. If it is approved, `certificate` is its `charge_proof`.
    """

    proposal_id: Annotated[str, Meta(pattern=r"\A(?:prop-(?:[0-9]{4}|[1-9][0-9]{4,14}))?\Z")]
    decision: Decision
    certificate: str = ""
    reason: Text = ""
    deadline_ms: Number = 0
    cause: TallyCause | None = None
    is_full: bool = False


MAX_APPROVAL_WAIT_MS: Final = 20_000


class RequestApprovalRequest(Request[ApprovalStatus], frozen=True):
    """A request to decide a tool call, which waits up to `wait_ms` for the decision. `permit` has the verdicts."""

    permit: Annotated[bytes, Meta(max_length=256 * 1024)]
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_APPROVAL_WAIT_MS)] = 0


class WithdrawApprovalRequest(Request[ApprovalStatus], frozen=True):
    """A request to withdraw a pending tool call. `key` is the preimage of the permit request's withdrawal hash."""

    permit: Annotated[bytes, Meta(max_length=256 * 1024)]
    key: Annotated[str, Meta(pattern=r"\A[!-~]{1,128}\Z")]


class ProbePermitRequest(Request[PermitProbe], frozen=True):
    """A request to pass a probe through the clock check, the policy, the verdict log and the signature."""

    nonce: Name
    requested_ms: Number
    clock_skew_ms: Number = 0


class ListLimitsRequest(Request[LimitList], frozen=True):
    """A request for the use of the limits in a node's policy files."""

    words: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""
    """The text of a `Search` among the limits' descriptions, their agents and the values of `per`."""
    value_digests: Annotated[tuple[Text, ...], Meta(max_length=MAX_PAGE_SIZE)] = ()
    """The digests of the values of `per` to list in place of the fullest ones."""

"""The asyncio client, with one typed method for each RPC. `sync_client` offers the same methods to blocking code.

Most methods only build a request. A node may be faulty, so they leave it to `reads` to compare the voters' responses,
and to `proposals` to check the result of a write.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Self, TypedDict, TypeVar, Unpack

import msgspec

from agent_consensus.formats.names import encode_name, is_family
from replication._util.codec import encode
from replication._util.limits import DEFAULT_PAGE_SIZE, INCIDENTS_VERSION, parse_proposal_id
from replication._util.tasks import cancel_all
from replication._util.times import host_time_ms
from replication.api import convert
from replication.api.client.config import ClientConfig, Endpoint, trusted_epochs
from replication.api.client.epochs import fetch_epochs
from replication.api.client.failover import first_accepted
from replication.api.client.listings import AsyncListing, Items, unbatched
from replication.api.client.proposals import RETRY_SECONDS, Check, Proposals
from replication.api.client.reads import Reader, ReadSeries, marked, time_left
from replication.api.client.replies import CallTurn, NodeReply
from replication.api.client.salts import choose_id_and_salt
from replication.api.client.transport import Transport, require_timeout
from replication.api.client.watching import LogWatch
from replication.api.client.witnesses import confirmed
from replication.api.evidence import mask_evidence, to_evidence
from replication.api.incidents import NOT_ACTIVE, SHARED_RELEASE, as_report
from replication.api.messages.agents import HoldInfo, ListHoldsRequest
from replication.api.messages.audit import (
    AuditHead,
    ChainVerification,
    EntryInfo,
    EntryPage,
    GetHeadRequest,
    GetStatusListFileRequest,
    ListEntriesRequest,
    VerifyChainRequest,
)
from replication.api.messages.cluster import (
    ApproverInfo,
    ClusterStatus,
    FailedVote,
    GetStatusRequest,
    ListApproversRequest,
    ListFailedVotesRequest,
    ListVotersRequest,
    Membership,
)
from replication.api.messages.common import Request
from replication.api.messages.tool_calls.grants import ListGrantsRequest, ProposeGrantRequest, RevokeGrantRequest
from replication.api.messages.tool_calls.permits import LimitUsage, ListLimitsRequest
from replication.api.messages.tool_calls.reviews import GrantInfo
from replication.api.messages.tool_calls.verdicts import ListVerdictsRequest, VerdictPage
from replication.api.messages.voting import (
    Agreement,
    Blocs,
    CastVoteRequest,
    CloseProposalRequest,
    ExecutionOutcome,
    GetAgreementRequest,
    GetBlocsRequest,
    GetCertificateRequest,
    GetHistoryRequest,
    GetProposalRequest,
    GetSummaryRequest,
    ListProposalsRequest,
    PastVote,
    ProposalInfo,
    ProposeRequest,
    RecordExecutionRequest,
    ReportExecutionRequest,
    StatementInfo,
    SubmitStatementRequest,
    Summary,
    WatchRequest,
)
from replication.consensus.holds import RELEASE
from replication.consensus.model import ProposalStatus, VoteValue
from replication.errors import (
    ConflictError,
    DeadlineExceededError,
    NotFoundError,
    RemoteError,
    ReplicationError,
    ResponseError,
    UnavailableError,
    UsageError,
)
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.blocks import Header
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.free_text import mask_reason
from replication.protocol.schema.masks import mask_text
from replication.protocol.schema.restrictions import Restriction, restriction_error
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.verify.certificate import CertificateReport, claimed_block, verify_certificate
from replication.protocol.verify.epochs import EpochChain

T = TypeVar("T")

DEFAULT_TIMEOUT_SECONDS: Final = 10.0

EXPORT_TIMEOUT_SECONDS: Final = 600.0
"""The default time limit for exporting or verifying the whole audit log, which can take minutes."""

SURVEY_TIMEOUT_SECONDS: Final = 2.0
"""The time for which a survey waits for a node's own status."""

CONCURRENT_READS: Final = 16
"""The number of proposals that `get_proposals` reads at once, after the first has shown how current a reply must be."""

CONTACT_SECONDS: Final = 2.5
"""The time without a message after which a node considers a peer unreachable."""


class CallOptions(TypedDict, total=False):
    """The keyword arguments that most client methods accept."""

    timeout_seconds: float
    """The time limit of the call, including all retries. Defaults to the client's time limit."""
    node: str | None
    """The ID of the only voter to read from, or of the voter that signs a write."""


@dataclass(frozen=True, slots=True)
class Certificate:
    """A decision certificate that a client has fetched, with the result of its verification."""

    text: str
    """The content of the decision certificate. Save it to a file for `acp verify`."""
    report: CertificateReport | None = None
    """The facts that the decision certificate proves, or None if the client has no genesis file to verify it."""

    @property
    def verified(self) -> bool:
        """Whether the client has verified the decision certificate."""
        return self.report is not None


def new_request_id() -> str:
    """Return a random 128-bit request ID."""
    return secrets.token_hex(16)


class AsyncClient:
    """An asyncio client for a cluster.

    A client belongs to one event loop, so each `asyncio.run` needs its own. Call `close` when you are done, or use the
    client as an asynchronous context manager.

    Most methods accept two keyword options:

    * `timeout_seconds`: The time limit of the call, including all retries. Defaults to the client's time limit.
    * `node`: The ID of the only voter to read from, or of the voter that signs a write. By default, the client fails
      over between nodes.

    Writes have a request ID, which the client generates unless you pass one. A retry with the same ID takes effect only
    once, even after a `DeadlineExceededError`. Requests to vote, close a proposal or record an execution never fail
    over, because the receiving node signs them with its own key.

    The client follows changes of the voters. It learns of a change from its next response, verifies the change against
    the genesis file, and stores it in `epochs.json` beside that file.

    The client trusts no single node. A result is `verified` if a decision certificate proves it, or if f + 1 voters
    that have every committed block agree on it. The client logs a warning that names a node whose answer is false, and
    asks another. Without a quorum, or with `node`, a read still answers, but only a decision can then be verified.

    In addition to the exceptions that it lists, any call can raise:

    * `UsageError` if an argument is invalid. The client validates requests with the same rules as a node.
    * A subclass of `RemoteError` if the RPC fails.
    * `ResponseError` if the response violates the protocol.

    Example:
        ```python
        import asyncio

        from replication import AsyncClient


        async def main() -> None:
            async with AsyncClient.from_directory("demo") as client:
                proposal = await client.propose("quarantine", "agent-7", {"score": 0.97}, wait_for_decision=True)
                print(proposal.id, proposal.decision)


        asyncio.run(main())
        ```

    Attributes:
        config: The connection settings.
    """

    def __init__(
        self, config: ClientConfig, *, rounds: int | None = None, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> None:
        """Create a client. Connections are opened on first use.

        Args:
            config: The connection settings.
            rounds: The maximum number of times to try all nodes when none is available. By default, the client retries
                until the call times out.
            timeout_seconds: The default time limit of a call, including all retries.
        """
        self.config = config
        self._timeout_seconds = timeout_seconds
        self._epochs = None if config.genesis is None else trusted_epochs(config, config.genesis)
        self._transport = Transport(config, rounds=rounds, epochs=self._epochs)
        if self._epochs is not None:  # The file may have changed since the settings were loaded.
            self._epochs.sync()
        chain = None if self._epochs is None else self._epochs.chain
        self._reader = Reader(config, self._transport, chain)
        self._proposals = Proposals(self._transport, self._reader, chain, timeout_seconds)

    @classmethod
    def from_directory(
        cls, directory: str | Path, role: str = "", *, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> Self:
        """Create a client from a cluster directory.

        Args:
            directory: The cluster directory, as created by `acp init` or `acp up`.
            role: The role whose TLS certificate to use. Defaults to the most privileged role in the directory.
            timeout_seconds: The default time limit of a call, including all retries.

        Returns:
            The client. It connects on first use.

        Raises:
            UsageError: The role is unknown.
            OperatorError: A file is missing, unreadable or invalid.
        """
        return cls(ClientConfig.from_directory(directory, role), timeout_seconds=timeout_seconds)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections, and cancel the calls that are in progress."""
        await self._reader.close()
        await self._transport.close()
        if self._epochs is not None:
            self._epochs.sync()

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The nodes that the client calls now: any configured nodes, and the voters of its newest verified epoch."""
        return self._transport.endpoint_list.endpoints

    async def _call(self, request: Request[T], timeout_seconds: float | None = None, node: str | None = None) -> T:
        response: T = await self._transport.unary(_checked(request), self._seconds(timeout_seconds), node)
        return response

    def _seconds(self, timeout_seconds: float | None) -> float:
        return self._timeout_seconds if timeout_seconds is None else timeout_seconds

    async def call(self, request: Request[T], **options: Unpack[CallOptions]) -> T:
        """Send a low-level request to one node, and return its response without verifying it.

        The request types are internal. Prefer the method for the specific RPC.

        Args:
            request: A request from `replication.api.messages`.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The node's response.
        """
        return await self._call(request, **options)

    async def _call_once(self, request: Request[T], *, node: str) -> T:
        """Send a request to one voter without retries. `VoterPanel` uses this, because it can do without a voter."""
        reply = await self._transport.reply(
            _checked(request), self._timeout_seconds, node, turn=CallTurn(is_brief=True)
        )
        response: T = reply.value
        return response

    async def read(self, request: Request[T], **options: Unpack[CallOptions]) -> T:
        """Send a low-level read request to the voters, and return the response that they agree on.

        Args:
            request: A request from `replication.api.messages`, which is internal.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The response, whose `verified` says whether f + 1 current voters have confirmed it.
        """
        seconds = self._seconds(options.get("timeout_seconds"))
        response: T = await self._reader.read(_checked(request), seconds, options.get("node"))
        return response

    async def pages(self, request: Request[T], **options: Unpack[CallOptions]) -> AsyncGenerator[T, None]:
        """Iterate over the pages of a low-level request for a list. Each is verified as by `read`.

        Args:
            request: The request for the first page, from `replication.api.messages`, which is internal.
            **options: The call options `timeout_seconds` (per page) and `node`.

        Yields:
            The pages.
        """
        seconds = self._seconds(options.get("timeout_seconds"))
        async for page in self._reader.pages(_checked(request), seconds, options.get("node")):
            yield page

    async def _write(self, request: Request[ProposalInfo], is_done: Check, options: CallOptions) -> ProposalInfo:
        seconds = self._seconds(options.get("timeout_seconds"))
        return await self._proposals.write(_checked(request), seconds, options.get("node"), is_done)

    # --------------------------------------------------------------------------------------------------------- voting

    async def propose(
        self,
        action: str,
        target: str = "",
        evidence: Mapping[str, Any] | None = None,
        *,
        deny: Sequence[str] = (),
        review: Sequence[str] = (),
        literal: bool = False,
        window_ms: int | None = None,
        expiry_ms: int | None = None,
        request_id: str | None = None,
        salt: str | None = None,
        seen: int | None = None,
        incident: str | None = None,
        cooldown_ms: int | None = None,
        wait_for_decision: bool = False,
        on_open: Callable[[ProposalInfo], object] | None = None,
        timeout_seconds: float | None = None,
        node: str | None = None,
    ) -> ProposalInfo:
        """Propose an action. The node that receives the request signs it as the proposer.

        Args:
            action: An action that the voting rules allow, such as `quarantine`, `terminate`, `restrict` or `release`.
            target: The agent that the action applies to, or `*` for every agent. A quarantine, terminate or restrict
                also reaches the names that differ only in letter case or Unicode form. A release does not.
            evidence: A JSON object for the voters to evaluate, of at most 64 KiB as compact JSON. Integers beyond
                ±(2^53 - 1), such as times in nanoseconds, are stored as decimal strings. Recognized credentials are
                masked before anything is sent, except in a governance change.
            deny: For a restrict, the patterns of the tools that the agent may not call, such as `["send_*"]`. A pattern
                matches a tool's name with or without its qualifiers, ignoring case. `*` matches any text.
            review: For a restrict, the patterns of the tools that the agent may call only with human approval. A
                restrict needs at least one pattern in `deny` or `review`.
            literal: Whether `target` is one agent's name as it stands. Otherwise a quarantine, terminate or restrict is
                refused if its target looks like a pattern or a list, such as `agent-*`, `a,b` or `a b`. Set it for a
                name that an agent has chosen, so that the agent cannot block its stop with such a name. Without it, a
                target that contains a credential is refused too.
            window_ms: The length of the voting window, measured from the proposal's block time. The default comes from
                the voting rules, and 0 means no window. If you shorten the default window, the proposal expires unless
                its outcome is certain by the end of the window.
            expiry_ms: The lifetime of the proposal, measured from its block time. Defaults to the voting rules, and 0
                means the maximum of one week.
            request_id: The idempotency key. Defaults to a random ID. To retry a call that failed without a response,
                pass the `request_id` from the error's `metadata`.
            salt: 32 hexadecimal digits. The audit log stores a digest of the salt and the evidence, so a retry needs
                the same salt. The default is random, and the `request_id` in an error carries it. With your own
                `request_id`, the default is derived from that ID and the client's private key, whose holder can then
                check guesses about erased evidence. With `incident`, it is the sender's secret, and is never sent.
                Senders that share it recognize each other's identical reports.
            seen: For a release, the proposal number of the newest hold to end (7 for `prop-0007`). Older holds on
                `target` end too. The default covers every current hold on `target`. To retry a release that failed
                without a response, pass the `request_id` and `seen` from the error's `metadata`.
            incident: The key of the incident that the proposal reports, in 1 to 256 characters. Reports with the same
                key, action, target and restriction cause one action, so the result can be an earlier proposal: the
                incident's approval, whatever its evidence, or the open or rejected proposal of an identical report. A
                hold answers reports until it is released, except while such a release is open. A repeated call
                is always safe, so there is no `request_id`. The audit log stores a hash of the masked key.
            cooldown_ms: For how long a rejection answers an identical report, and an approved action that is no hold
                answers every report. From one second to one week. Defaults to one hour.
            wait_for_decision: Whether to wait until the proposal is decided or has expired. By default, the method
                returns when the proposal is committed.
            on_open: With `wait_for_decision`, a function that receives the proposal before the wait, if it is open.
            timeout_seconds: The time limit of the whole call. Defaults to the client's time limit or, with
                `wait_for_decision`, to the end of voting.
            node: The ID of the voter that should propose. By default, any node may.

        Returns:
            The proposal and its current state. With `wait_for_decision`, it is always `verified`.

        Raises:
            UsageError: The evidence is not a JSON object of at most 64 KiB, the tool patterns are missing or malformed,
                or the client should wait but has no genesis file.
            InvalidArgumentError: The cluster does not allow the action or the target.
            ConflictError: The same node has proposed different content with this request ID, or the cluster has not
                activated the protocol version for incidents.
            ResourceExhaustedError: Too many proposals are open at every voter, or at `node`.
            UndecidedError: The proposal was committed, but the wait for its decision timed out.
        """
        evidence_copy = None if evidence is None else mask_evidence(action, to_evidence(evidence))
        target = encode_name(target) if isinstance(target, str) else target
        restriction = _restriction(action, deny, review)
        seconds = self._seconds(timeout_seconds)
        require_timeout(seconds)
        if incident == "":
            raise UsageError("The key of the incident is empty. Name the incident in 1 to 256 characters.")
        if incident and request_id:
            raise UsageError("An incident cannot be combined with a request ID. Omit the ID, as every retry is safe.")
        if incident is None and cooldown_ms is not None:
            raise UsageError("A cooldown applies only to the report of an incident. Name the incident.")
        if incident and not await self._has_incidents(seconds):
            if (action, incident) != (RELEASE, SHARED_RELEASE):
                raise ConflictError(NOT_ACTIVE, reason="PROTOCOL_NOT_ACTIVE")
            incident = cooldown_ms = None  # Until the upgrade ends, each release gets its own vote.
        default_seen = None
        if action == RELEASE and seen is None and is_family(target):
            # Choose `seen` once, so that every attempt at every node sends the same request.
            started_at = time.monotonic()
            source = None if self._reader.can_confirm() else node
            holds = await self.holds(target, timeout_seconds=seconds, node=source)
            # The proposal gets the rest of the time limit, but at least 0.1 s of it.
            seconds = max(round(seconds - (time.monotonic() - started_at), 1), min(seconds, 0.1))
            newest = max((parse_proposal_id(hold.proposal_id) for hold in holds if hold.target == target), default=0)
            # An earlier call may have committed the caller's request ID with another `seen`, so send only a default.
            seen, default_seen = (None, newest) if request_id else (newest, None)
        if request_id and not self._transport.height and self._reader.can_confirm():
            with suppress(RemoteError):  # The height lets the client tell a reused ID from a node's false claim of one.
                await self._reader.answer(GetHeadRequest(), min(seconds / 4, 1.0))
        request_id, salt = choose_id_and_salt("" if incident else request_id or None, salt, self.config.private_key)
        request = ProposeRequest(
            request_id,
            action,
            target,
            evidence_copy,
            window_ms,
            expiry_ms,
            wait_for_decision,
            salt,
            seen,
            default_seen,
            restriction,
            incident or "",
            cooldown_ms,
            literal=literal,
        )
        request = as_report(_checked(request), salt.encode(), host_time_ms()) if incident else _checked(request)
        return await self._proposals.propose(request, seconds, node, on_open, is_timed=timeout_seconds is not None)

    async def _has_incidents(self, seconds: float) -> bool:
        """Return False if the cluster has not activated incidents. Its older nodes would ignore a report's terms."""
        known = self._transport.epoch
        if known is not None and known.rules.protocol_version < INCIDENTS_VERSION:
            known = await self.epoch(timeout_seconds=seconds)
        return known is None or known.rules.protocol_version >= INCIDENTS_VERSION

    async def vote(
        self,
        proposal_id: str,
        value: VoteValue | str,
        reason: str = "",
        *,
        digest: str = "",
        request_id: str | None = None,
        **options: Unpack[CallOptions],
    ) -> ProposalInfo:
        """Cast a voter's vote on a proposal.

        The `node` option selects the voter, and is required unless the client has only one endpoint. The call never
        fails over to another node. The node accepts the vote only on its local socket (`ClientConfig.sockets`), or if
        it pins the key of the client's TLS certificate.

        For ten minutes after the decision, the audit log records the vote as a late vote, which is not counted. Changes
        to the cluster, tool calls and grants take no late votes.

        Args:
            proposal_id: The ID of the proposal.
            value: `approve`, `reject` or `abstain`.
            reason: The reason for the vote, in at most 1,024 characters. Recognized credentials are masked.
            digest: The `digest` of the proposal that you reviewed. Pass it if time has gone by since, because a restore
                of the only voter gives the IDs of lost proposals to new ones.
            request_id: The idempotency key. Defaults to a random ID.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The proposal after the vote was committed. `vote_of(node).late` is true if the vote was not counted.

        Raises:
            NotFoundError: The proposal does not exist, or has another digest.
            PermissionDeniedError: The client has neither the node's local socket nor a pinned key.
            ConflictError: The voter has already voted differently, or the proposal takes no more votes.
        """
        request = _checked(CastVoteRequest(request_id or new_request_id(), proposal_id, value, reason, digest))  # type: ignore[arg-type]
        request = msgspec.structs.replace(request, reason=mask_reason(reason))
        voter = options["node"] = options.get("node") or self.config.single().voter_id

        def has_vote(proposal: ProposalInfo) -> bool:
            vote = proposal.vote_of(voter)
            is_same = proposal.id == proposal_id and digest in ("", proposal.digest)
            return is_same and vote is not None and vote.value is request.value

        return await self._write(request, has_vote, options)

    async def close_proposal(self, proposal_id: str, **options: Unpack[CallOptions]) -> ProposalInfo:
        """End voting on a proposal early.

        Only the proposer can close a proposal. Without the `node` option, the client looks up the proposer and calls
        its node.

        A retry of `propose` may have delivered the same request to a second voter. If you close the proposal before its
        outcome is certain, the second voter proposes the request again under a new ID. Close that proposal too.

        Args:
            proposal_id: The ID of the proposal.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The closed proposal.

        Raises:
            NotFoundError: The proposal does not exist.
        """
        if options.get("node") is None:
            options["node"] = (await self.get_proposal(proposal_id, **options)).proposer_id
        request = CloseProposalRequest(proposal_id)
        return await self._write(request, lambda proposal: proposal.id == proposal_id and proposal.decided, options)

    async def record_execution(
        self,
        proposal_id: str,
        outcome: ExecutionOutcome | str,
        detail: str = "",
        *,
        request_id: str | None = None,
        **options: Unpack[CallOptions],
    ) -> ProposalInfo:
        """Record the result of executing an approved proposal, in a cluster that has no executors.

        This method executes nothing. Without the `node` option, the first node that responds signs the receipt.

        Args:
            proposal_id: The ID of the approved proposal.
            outcome: `succeeded`, `failed`, `partial` or, under protocol version 4, `superseded`.
            detail: A description of the result, in at most 1,024 characters. Recognized credentials are masked.
            request_id: The idempotency key. Defaults to a random ID.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The proposal with the new receipt.

        Raises:
            ConflictError: The proposal is not approved, or was already executed successfully.
        """
        request = _checked(
            RecordExecutionRequest(request_id or new_request_id(), proposal_id, outcome, detail)  # type: ignore[arg-type]
        )
        request = msgspec.structs.replace(request, detail=mask_reason(detail))
        voter = options["node"] = options.get("node") or await self._responsive_voter(options.get("timeout_seconds"))
        return await self._write(
            request,
            lambda proposal: proposal.id == proposal_id and _has_receipt(proposal, voter, request.outcome),
            options,
        )

    async def _responsive_voter(self, timeout_seconds: float | None = None) -> str:
        return (await self._transport.reply(GetStatusRequest(), self._seconds(timeout_seconds), None)).voter

    async def report_execution(self, receipt: Signed, **options: Unpack[CallOptions]) -> ProposalInfo:
        """Submit a receipt that an executor has signed. The call is idempotent, so any node can accept it.

        Args:
            receipt: The signed receipt.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The proposal with the new receipt.

        Raises:
            ConflictError: The receipt's epoch has ended (sign it again), the proposal is not approved, or the proposal
                was already executed.
        """
        record = receipt.record

        def has_receipt(proposal: ProposalInfo) -> bool:
            if not isinstance(record, Receipt) or proposal.digest != record.proposal:
                return False
            sent = receipt.signer, record.outcome, record.executed_ms  # An earlier attempt can have the same outcome.
            return any((item.executor_id, item.outcome, item.executed_ms) == sent for item in proposal.receipts)

        return await self._write(ReportExecutionRequest(encode(receipt)), has_receipt, options)

    async def submit_statement(self, statement: bytes, **options: Unpack[CallOptions]) -> StatementInfo:
        """Submit a statement that an approver's device has signed, such as an approval or a revocation.

        The call is idempotent, and goes to every voter so that none can withhold it. The `viewer` role is sufficient.

        Args:
            statement: The signed statement, in canonical JSON.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The location of the statement in the audit log.

        Raises:
            NotFoundError: The device or the proposal is unknown.
            ConflictError: The voting rules do not allow the statement.
        """
        return await self.read(SubmitStatementRequest(statement), **options)

    async def propose_grant(self, grant: Grant, **options: Unpack[CallOptions]) -> ProposalInfo:
        """Propose a grant. It then needs the same human approvals as a call of its tool.

        Args:
            grant: The grant, such as `call.grant_offers[0].grant.until(ends_ms)` for a pending call.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The new proposal, or the proposal of an identical grant that is open or in force.

        Raises:
            InvalidArgumentError: The agent's name is invalid, or no grant can have the value.
            ConflictError: The end time is not within 90 days, the value is already granted until another time, or the
                agent has too many grants.
        """
        request = ProposeGrantRequest(new_request_id(), secrets.token_hex(16), grant)
        return await self._write(request, lambda proposal: proposal.grant == grant, options)

    async def revoke_grant(self, proposal_id: str, **options: Unpack[CallOptions]) -> None:
        """Revoke a grant in one voter's name, and cancel the agent's open grant proposals. The call is idempotent.

        The `node` option and the permission are the same as for `vote`.

        Args:
            proposal_id: The ID of the grant's proposal.
            **options: The call options `timeout_seconds` and `node`.

        Raises:
            NotFoundError: The proposal does not exist.
            PermissionDeniedError: The client has neither the node's local socket nor a pinned key.
            ConflictError: The proposal is not an approved grant.
        """
        options["node"] = options.get("node") or self.config.single().voter_id
        voter = options["node"]
        await self._write(RevokeGrantRequest(proposal_id), lambda proposal: proposal.id == proposal_id, options)
        options["node"] = None if self._reader.can_confirm() else voter
        page = await self.read(ListGrantsRequest(parse_proposal_id(proposal_id) - 1, 1), **options)
        if page.verified and any(item.proposal_id == proposal_id for item in page.items):
            raise ResponseError(f"{voter} reports {proposal_id} as revoked, but it is in force. Use another voter.")

    def grants(self, **options: Unpack[CallOptions]) -> AsyncListing[GrantInfo]:
        """Iterate over the grants that are in force, oldest proposal first.

        Args:
            **options: The call options `timeout_seconds` and `node`, which apply to each page.

        Returns:
            An iterator over items with a `proposal_id` and a `grant`.
        """
        return AsyncListing(self.pages(ListGrantsRequest(), **options))

    async def get_proposal(self, proposal_id: str, **options: Unpack[CallOptions]) -> ProposalInfo:
        """Return a proposal with its votes, tally and receipts.

        Args:
            proposal_id: The ID of the proposal, such as `prop-0001`.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The proposal and its current state.

        Raises:
            NotFoundError: The proposal does not exist.
        """
        seconds = self._seconds(options.get("timeout_seconds"))
        return await self._proposals.get(_checked(GetProposalRequest(proposal_id)), seconds, options.get("node"))

    async def get_proposals(self, proposal_ids: Iterable[str], **options: Unpack[CallOptions]) -> list[ProposalInfo]:
        """Return several proposals as `get_proposal` does, in less time. None is older than the start of the call.

        Args:
            proposal_ids: The IDs of the proposals.
            **options: The call options `timeout_seconds` (per proposal) and `node`.

        Returns:
            The proposals, in the order of their IDs in `proposal_ids`.

        Raises:
            NotFoundError: One of the proposals does not exist.
        """
        seconds, node = self._seconds(options.get("timeout_seconds")), options.get("node")
        if isinstance(proposal_ids, str | bytes) or not isinstance(proposal_ids, Iterable):
            raise UsageError(f"proposal_ids must be a list, such as ['prop-0001'], not {proposal_ids!r:.80}.")
        requests = [_checked(GetProposalRequest(name)) for name in proposal_ids]
        series = ReadSeries()
        proposals: list[ProposalInfo] = []
        while batch := requests[len(proposals) : len(proposals) + (CONCURRENT_READS if proposals else 1)]:
            proposals += await asyncio.gather(*(self._proposals.get(item, seconds, node, series) for item in batch))
        return proposals

    def list_proposals(
        self,
        status: ProposalStatus | str | None = None,
        *,
        unconfirmed: bool = False,
        page_size: int = DEFAULT_PAGE_SIZE,
        **options: Unpack[CallOptions],
    ) -> AsyncListing[ProposalInfo]:
        """Iterate over proposals, oldest first. With the status `open`, pending tool calls come last.

        Args:
            status: The status to filter by: `open`, `decided`, `executed` or `expired`. Defaults to all proposals.
            unconfirmed: Whether to list only proposals that await execution: approved, not yet executed successfully,
                and not superseded by a later decision about the same target.
            page_size: The number of proposals to fetch per call, up to 500.
            **options: The call options `timeout_seconds` (per page) and `node`.

        Returns:
            An iterator that fetches pages on demand. The proposals omit some details; see `ProposalInfo`.
        """
        request = ListProposalsRequest(status or None, page_size, unconfirmed=unconfirmed)  # type: ignore[arg-type]
        return AsyncListing(self.pages(request, **options))

    async def holds(self, target: str, **options: Unpack[CallOptions]) -> Items[HoldInfo]:
        """List the holds on an agent and on its parents, including those that are still being voted on.

        To enforce an agent's status, use a gate, which also works while the cluster is briefly unreachable.

        Args:
            target: An agent's name, or `*`.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The agent's own holds, followed by the holds on each parent, nearest parent first. Holds on the same target
            are ordered oldest first.

        Raises:
            InvalidArgumentError: `target` is not a valid name.
        """
        holds = await self.read(ListHoldsRequest(target), **options)
        return Items.of(holds.items, verified=holds.verified)

    async def watch(
        self, from_sequence: int = 0, *, timeout_seconds: float | None = None, node: str | None = None
    ) -> AsyncGenerator[EntryInfo, None]:
        """Stream audit entries as they are committed.

        Each entry arrives once and in order, after f + 1 voters have confirmed it. The stream survives restarts of the
        nodes and renewals of the TLS certificate.

        The stream ends with `UnavailableError` once no node has responded for the client's time limit. It also does if
        the only voter comes back with a shorter audit log, so ask `EpochChain.resume_at` where to continue.

        Args:
            from_sequence: The sequence number of the first entry. 0 selects the oldest entry that is not archived.
            timeout_seconds: The time until the stream ends with `DeadlineExceededError`. By default, it never does.
            node: The ID of the only voter to call, whose entries are then not verified.

        Yields:
            The audit entries.
        """
        start = _checked(WatchRequest(from_sequence)).from_sequence
        watch = LogWatch(self._transport, self._reader, self._transport.epoch_chain, start, self._timeout_seconds)
        async with aclosing(watch.entries(timeout_seconds, node)) as entries:
            async for entry in entries:
                yield entry

    def history(
        self, voter_id: str, *, page_size: int = DEFAULT_PAGE_SIZE, **options: Unpack[CallOptions]
    ) -> AsyncListing[PastVote]:
        """Iterate over a voter's votes, oldest first.

        Args:
            voter_id: The ID of the voter.
            page_size: The number of ballots to fetch per call, up to 500. A ballot can contain several votes.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            An iterator that fetches pages on demand. Each item has a `proposal_id` and a `vote`.

        Raises:
            NotFoundError: The voter is unknown.
        """
        return AsyncListing(self.pages(GetHistoryRequest(voter_id, page_size), **options))

    async def agreement(self, **options: Unpack[CallOptions]) -> Agreement:
        """Return how often each pair of voters voted the same way.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The matrix of agreement rates. `rows` has one row for each voter, in the order of `voter_ids`.
        """
        return await self.read(GetAgreementRequest(), **options)

    async def blocs(self, threshold: float = 0.9, **options: Unpack[CallOptions]) -> Blocs:
        """Return the groups of voters that usually vote the same way.

        Args:
            threshold: The minimum agreement rate of every pair in a group, above 0 and at most 1.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The groups, largest first, and whether the search was complete.
        """
        if not 0 < threshold <= 1:
            raise UsageError(f"Invalid threshold {threshold}. Use a value above 0 and at most 1.")
        return await self.read(GetBlocsRequest(threshold), **options)

    async def summary(self, **options: Unpack[CallOptions]) -> Summary:
        """Return the number of voters, proposals and audit entries.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The counts, with proposals broken down by status and decision.
        """
        return await self.read(GetSummaryRequest(), **options)

    # --------------------------------------------------------------------------------------------------------- proofs

    async def certificate(
        self, proposal_id: str, *, known: EpochChain | None = None, **options: Unpack[CallOptions]
    ) -> Certificate:
        """Fetch the decision certificate of a proposal, and verify it if the client has a genesis file.

        A certificate from a time when the cluster had very few voters is accepted only if f + 1 of today's voters
        serve the same block.

        Args:
            proposal_id: The ID of the decided proposal.
            known: Previously verified epochs to check the certificate against. The call adds new epochs to this chain.
                Defaults to all epochs that this client has verified.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The decision certificate, with the facts that it proves.

        Raises:
            NotFoundError: The proposal does not exist.
            ConflictError: The proposal is not decided yet.
            VerificationError: The decision certificate is invalid.
            ResponseError: The decision certificate is for a different proposal.
        """
        request = _checked(GetCertificateRequest(proposal_id))
        seconds, node = self._seconds(options.get("timeout_seconds")), options.get("node")
        accept = partial(self._verified_certificate, proposal_id, known)
        try:
            return await first_accepted(self._transport, request, seconds, node, accept)
        except (NotFoundError, ConflictError):
            if node is not None or not self._reader.can_confirm():
                raise
        # A faulty and a lagging voter can agree on a refusal. After this read, a lagging one says that it is behind.
        await self.get_proposal(proposal_id, **options)
        return await first_accepted(self._transport, request, seconds, node, accept)

    async def _verified_certificate(self, proposal_id: str, known: EpochChain | None, reply: NodeReply) -> Certificate:
        text = reply.value.text
        if self.config.genesis is None:
            return Certificate(text)
        known = known or self.epoch_chain()
        try:
            report = verify_certificate(text, self.config.genesis, known)
        except OutgrownError:
            await self._confirm_block(proposal_id, claimed_block(text.encode()), known.copy())
            report = verify_certificate(text, self.config.genesis, known)
        if report.proposal_id != proposal_id:
            raise ResponseError(
                f"the node returned the decision certificate of {report.proposal_id} instead of {proposal_id}"
            )
        return Certificate(text, report)

    async def _confirm_block(self, proposal_id: str, header: Header, known: EpochChain) -> None:
        """Ask the current voters for a decision's block, until f + 1 have confirmed `header` or all have replied."""

        async def ask(voter: str) -> None:
            with suppress(ReplicationError):
                response = await self._call_once(GetCertificateRequest(proposal_id), node=voter)
                known.report(voter, [claimed_block(response.text.encode())])

        tasks = [asyncio.create_task(ask(voter)) for voter in known.latest.ids]
        try:
            for reply in asyncio.as_completed(tasks):
                await reply
                if known.is_proven(header):
                    return
        finally:
            await cancel_all(tasks)

    async def epoch(self, **options: Unpack[CallOptions]) -> Epoch:
        """Return the current epoch, verified against the genesis file.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The epoch, with its voters, executors and voting rules.

        Raises:
            UsageError: The client has no genesis file.
            VerificationError: The node sent an invalid epoch proof.
        """
        epochs = self.epoch_chain()
        is_compared = options.get("node") is None and self._reader.can_confirm()  # One voter could withhold an epoch.
        await fetch_epochs(epochs, partial(self.read if is_compared else self._call, **options))
        if self._epochs is not None:
            self._epochs.sync()
        return epochs.latest

    def epoch_chain(self) -> EpochChain:
        """Return the epochs that this client has verified so far. Later calls extend the same object.

        The chain starts with the epochs in the file `epochs.json` beside the genesis file, if that file exists.

        Returns:
            The chain of verified epochs.

        Raises:
            UsageError: The client has no genesis file.
        """
        if self._epochs is None:
            raise UsageError("Verification requires the genesis file. Specify the cluster directory with --dir DIR.")
        return self._epochs.chain

    async def get_status_list_file(
        self, name: str, if_none_match: str = "", wait_ms: int = 0, **options: Unpack[CallOptions]
    ) -> bytes:
        """Fetch a file of the status list, without verifying it.

        Args:
            name: The name of the file, such as `head.json`.
            if_none_match: The SHA-256 digest of the head file that the caller already has. The node delays its response
                until the head file changes.
            wait_ms: The maximum delay of the response.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The content of the file.

        Raises:
            NotFoundError: The file is not part of a recent status list.
        """
        return (await self._call(GetStatusListFileRequest(name, if_none_match, wait_ms), **options)).content

    async def audit_entries(
        self,
        from_sequence: int = 0,
        page_size: int = DEFAULT_PAGE_SIZE,
        *,
        event_type: str = "",
        **options: Unpack[CallOptions],
    ) -> EntryPage:
        """Return one page of audit entries, in order.

        Args:
            from_sequence: The sequence number at which the page starts.
            page_size: The maximum number of entries, up to 500.
            event_type: The event type to filter by, such as `vote`. Defaults to all types.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The page. Its `items` are empty after the last entry.
        """
        page = await self.read(ListEntriesRequest(from_sequence, page_size, event_type), **options)
        sequences = [entry.sequence for entry in page.items]
        if sequences != sorted(set(sequences)) or (sequences and sequences[0] < from_sequence):
            raise ResponseError("the node sent audit entries that were not requested or are out of order")
        return page

    async def list_verdicts(self, query: ListVerdictsRequest, **options: Unpack[CallOptions]) -> VerdictPage:
        """Return one page of a voter's verdicts on permit requests, without verifying them.

        To search and verify the verdicts of all voters, use `acp permits`.

        Args:
            query: The filters and the position of the page.
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The matching verdicts, as the voter reports them.
        """
        return await self._call(query, **options)

    async def audit_head(self, **options: Unpack[CallOptions]) -> AuditHead:
        """Return the length and the latest hash of the audit log, or with `node` of that node's copy.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The number of entries and the latest hash, with the height and hash of the latest block.
        """
        return await self.read(GetHeadRequest(), **options)

    async def verify_chain(self, **options: Unpack[CallOptions]) -> ChainVerification:
        """Make one node check its own audit log for corruption.

        This does not detect a compromised node. For that, pass the output of `export_chain` to
        `replication.verify.verify_export`.

        Args:
            **options: The call options `timeout_seconds` (default: 600) and `node` (default: the first node that
                responds).

        Returns:
            Whether the audit log is `valid`, and otherwise the `problem`.
        """
        if options.get("node") is None:  # A hedged read would start this long check on every node.
            options["node"] = await self._responsive_voter()
        options.setdefault("timeout_seconds", EXPORT_TIMEOUT_SECONDS)
        return await self._call(VerifyChainRequest(), **options)

    async def export_chain(self, **options: Unpack[CallOptions]) -> AsyncIterator[str]:
        """Stream the whole audit log with its signatures, for `replication.verify.verify_export`.

        The client first saves a node's copy to a temporary file and checks its hashes and commits. It asks another node
        if the copy is forged, or lacks a block that a quorum confirms. Without a quorum, the export is the longest
        copy, and is labeled incomplete.

        Args:
            **options: The call options `timeout_seconds` (for each node; default: 600, or the client's time limit if
                that is longer) and `node`, whose copy is then streamed unchecked.

        Yields:
            The lines of the export file, without line feeds.

        Raises:
            VerificationError: No node sent a current copy, and at least one sent an invalid one.
        """
        async for line in unbatched(self._export_batches(**options)):
            yield line

    def _export_batches(self, **options: Unpack[CallOptions]) -> AsyncGenerator[Sequence[str]]:
        from replication.api.client.exports import export_batches  # It loads the verifier, which few commands need.

        seconds = options.get("timeout_seconds") or max(self._timeout_seconds, EXPORT_TIMEOUT_SECONDS)
        return export_batches(self._transport, seconds, options.get("node"), self.audit_head)

    # ---------------------------------------------------------------------------------------------------------- nodes

    async def voters(self, **options: Unpack[CallOptions]) -> Membership:
        """Return the voters and executors of the current epoch.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The membership, with each voter's key and whether an equivocation proof marks the voter as faulty.
        """
        return await self.read(ListVotersRequest(), **options)

    async def approvers(self, **options: Unpack[CallOptions]) -> Items[ApproverInfo]:
        """Return the enrolled approvers.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The approvers with their devices, sorted by name.
        """
        approvers = await self.read(ListApproversRequest(), **options)
        return Items.of(approvers.items, verified=approvers.verified)

    async def limits(self, **options: Unpack[CallOptions]) -> Items[LimitUsage]:
        """Return what is used and left of each limit.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The limits that f + 1 voters enforce. A limit with `per` has an item for each of its 10 fullest values.
        """
        usage = await self.read(ListLimitsRequest(), **options)
        return Items.of(usage.limits, verified=usage.verified)

    async def call_confirmed(
        self,
        request: Request[Any],
        is_wanted: Callable[[Any], bool] = lambda _: True,
        seconds: float | None = None,
    ) -> Any:
        """Repeat `read` until its response is verified and satisfies `is_wanted`.

        Args:
            request: An idempotent request from `replication.api.messages`, which is internal.
            is_wanted: A predicate that the response must satisfy.
            seconds: The time limit. Defaults to the client's time limit.

        Returns:
            The confirmed response.

        Raises:
            UnavailableError: No acceptable response was confirmed in time.
            CallerError: The voters have rejected the request, or the client has no genesis file or can call only one
                node.
        """
        epochs = self.epoch_chain()
        if not self._reader.can_confirm():
            raise UsageError(
                "This request must be confirmed by several voters. Use a client TLS certificate, and omit --node."
            )
        deadline = time.monotonic() + self._seconds(seconds)
        while time.monotonic() < deadline:
            with suppress(DeadlineExceededError):
                answer, is_verified = await self._reader.answer(_checked(request), time_left(deadline))
                if not is_verified:
                    raise UnavailableError(
                        f"The cluster has no quorum. It needs {epochs.latest.quorum} of {epochs.latest.n} voters. Run "
                        "acp status, and start the nodes that are down."
                    )
                if isinstance(answer, RemoteError):
                    raise answer
                if is_wanted(response := marked(answer)):
                    return response
                await asyncio.sleep(RETRY_SECONDS)
        raise UnavailableError(
            f"Fewer than {epochs.latest.max_faulty + 1} voters confirmed the response. Check acp status, and try again."
        )

    async def status(self, **options: Unpack[CallOptions]) -> ClusterStatus:
        """Return the status of the cluster from one node's point of view, which nothing can verify.

        Args:
            **options: The call options `timeout_seconds` and `node`.

        Returns:
            The status, including the coordinator, the quorums and the reachability of each voter.
        """
        return await self._call(GetStatusRequest(), **options)

    async def failed_votes(self, node: str, *, timeout_seconds: float | None = None) -> tuple[FailedVote, ...]:
        """Return the proposals on which a node's policy has failed, according to that node, which nothing can verify.

        Args:
            node: The ID of the voter.
            timeout_seconds: The time limit. Defaults to the client's time limit.

        Returns:
            The first failure on each of the newest 10,000 such proposals, even if the policy voted later.
        """
        failures = await self._call(ListFailedVotesRequest(), node=node, timeout_seconds=timeout_seconds)
        return failures.items

    async def endpoint_of(self, voter_id: str, *, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Endpoint:
        """Return a voter's endpoint, and look it up in the cluster if it is not configured.

        Args:
            voter_id: The ID of the voter.
            timeout_seconds: The time limit of each lookup.

        Returns:
            The endpoint.

        Raises:
            UnknownNodeError: Neither the client nor the cluster has that voter.
        """
        return (await self._transport.endpoints_of(voter_id, timeout_seconds))[0]

    async def survey(
        self, *, timeout_seconds: float = SURVEY_TIMEOUT_SECONDS, up_to_date: bool = False
    ) -> dict[str, ClusterStatus]:
        """Return the status that each reachable node reports.

        The client calls its known endpoints, and then any other voters that f + 1 of them report. Nodes that do not
        respond in time are omitted.

        Args:
            timeout_seconds: The time limit for each node.
            up_to_date: Whether to wait up to 2.5 more seconds for the nodes to notice that an unresponsive voter is
                down. Otherwise, the nodes may still report that voter as reachable.

        Returns:
            The statuses, by voter ID.

        Raises:
            OperatorError: The client's own TLS credentials are invalid.
        """
        started_at = time.monotonic()
        if not (self.config.prefer_sockets and self.config.sockets):  # A local socket needs no TLS certificate.
            self.config.check()
        known = self.endpoints
        statuses = await self._statuses(known, timeout_seconds)
        max_faulty = 0 if self._epochs is None else self._epochs.chain.latest.max_faulty
        max_faulty = min(max_faulty, max(len(statuses) - 1, 0))  # If fewer have responded, all of them must agree.
        elapsed = 0.0  # The time from the first round of calls to the latest round.
        while (
            up_to_date
            and elapsed < timeout_seconds + CONTACT_SECONDS
            and has_stale_reachability(statuses, 1000 * elapsed, max_faulty)
        ):
            await asyncio.sleep(RETRY_SECONDS)
            elapsed = time.monotonic() - started_at
            statuses |= await self._statuses(
                (candidate for candidate in known if candidate.voter_id in statuses), timeout_seconds
            )
        claims = ((node, Endpoint(voter.address, voter.id)) for node in statuses for voter in statuses[node].voters)
        reported = {*self.endpoints, *confirmed(claims, max_faulty)}
        called = {endpoint.address for endpoint in known}
        discovered = (
            candidate
            for candidate in reported
            if candidate.voter_id not in statuses and candidate.address not in called
        )
        return {**statuses, **await self._statuses(discovered, timeout_seconds)}

    async def _statuses(self, endpoints: Iterable[Endpoint], timeout_seconds: float) -> dict[str, ClusterStatus]:
        statuses = await asyncio.gather(*(self._status_at(endpoint, timeout_seconds) for endpoint in endpoints))
        return {status.node_id: status for status in statuses if status is not None}

    async def _status_at(self, endpoint: Endpoint, timeout_seconds: float) -> ClusterStatus | None:
        started_ms = host_time_ms()
        try:
            status: ClusterStatus = await self._transport.call_once(endpoint, GetStatusRequest(), timeout_seconds)
        except (RemoteError, ResponseError):
            return None
        if status.node_id != endpoint.voter_id:  # A faulty node must not replace the report of another node.
            return None
        # Any time between request and response is consistent with zero skew.
        nearest_ms = min(max(status.clock_ms, started_ms), host_time_ms())
        return msgspec.structs.replace(status, clock_skew_ms=status.clock_ms - nearest_ms)


def _has_receipt(proposal: ProposalInfo, signer: str, outcome: str) -> bool:
    return any((receipt.executor_id, receipt.outcome) == (signer, outcome) for receipt in proposal.receipts)


def _restriction(action: str, deny: Sequence[str], review: Sequence[str]) -> Restriction | None:
    """Return the restriction of a new proposal, and raise `UsageError` if it is missing or invalid."""
    for patterns in (deny, review):
        # A string is a sequence too, and each of its characters would become a pattern.
        if isinstance(patterns, str) or not all(isinstance(pattern, str) for pattern in patterns):
            raise UsageError(f"deny and review must be lists of strings, such as ['send_*'], not {patterns!r:.80}.")
    restriction = Restriction(tuple(deny), tuple(review)) if deny or review else None
    if error := restriction_error(action, restriction):
        raise UsageError(f"The proposal is invalid: {error}.")
    return restriction


def _checked(request: T) -> T:
    """Validate a request with the same rules as a node, and raise `UsageError` if it is invalid."""
    try:
        return convert.checked(request)
    except convert.FieldError as error:
        raise UsageError(f"{error}, not {mask_text(repr(getattr(request, error.field, None))):.80}.") from error


def has_stale_reachability(statuses: Mapping[str, ClusterStatus], since_ms: float, max_faulty: int = 0) -> bool:
    """Return whether nodes list an unresponsive voter as reachable although too few have heard from it recently.

    A report is stale if the reporting node has had no message from the voter for more than `since_ms`.
    """
    claims = [(node, state) for node in statuses for state in statuses[node].voters if state.reachable]
    reachable = confirmed(((node, state.id) for node, state in claims), max_faulty)
    heard = confirmed(((node, state.id) for node, state in claims if state.silent_ms <= since_ms), max_faulty)
    return bool(set(reachable) - set(heard) - statuses.keys())

"""The asyncio client: one method per call, with typed values and exceptions.

    async with AsyncClient(open_directory("cluster")) as client:
        proposal = await client.propose("quarantine", "agent-7", {"score": 0.97}, wait_for_decision=True)
        certificate = await client.certificate(proposal.id)

Every method takes the two settings of `CallOptions`. Writes carry a request id, chosen here unless given, so that a retry, also
one by the caller after a `DeadlineExceededError`, cannot happen twice. A vote, a close and a receipt are signed by the
node asked, and never move on to another.

What is asked is judged here by the same types as at the node (`replication.api.messages`): `UsageError` says what is wrong with
it.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypedDict, TypeVar, Unpack

import msgspec

from replication._util.codec import encode
from replication._util.limits import DEFAULT_PAGE_SIZE, number_of
from replication.api import convert, messages
from replication.api.messages import (
    ClusterStatus,
    EntryInfo,
    ExecutionOutcome,
    PastVote,
    ProposalInfo,
    ProposalStatus,
    VoteValue,
)
from replication.client.config import ClientConfig, Endpoint
from replication.client.errors import (
    ConflictError,
    DeadlineExceededError,
    InvalidArgumentError,
    NotFoundError,
    RemoteError,
    ResponseError,
    UnavailableError,
    UndecidedError,
    UsageError,
)
from replication.client.transport import Transport
from replication.consensus.approval import GOVERNANCE
from replication.consensus.canonical import canonical_json, copy_evidence, parse_canonical
from replication.consensus.errors import InvalidRequestError
from replication.consensus.families import is_family
from replication.consensus.holds import RELEASE
from replication.schema.epochs import Epoch
from replication.schema.records import Signed
from replication.ui.text.status import followers
from replication.verify import CertificateReport, EpochChain, VerificationError, verify_certificate
from replication.verify.epochs import read_links

T = TypeVar("T")

DEFAULT_TIMEOUT_SECONDS: Final = 10.0

EXPORT_TIMEOUT_SECONDS: Final = 600.0
"""An export is as long as the record; minutes, not seconds."""

SURVEY_TIMEOUT_SECONDS: Final = 2.0

LOOK_SECONDS: Final = 1.0
"""Timeout of the last query for a proposal whose decision did not come in time."""

GRACE_MS: Final = 10_000
"""How long to wait for a tally past the deadline, to allow for clock skew and a view change."""

CONTACT_SECONDS: Final = 2.5
"""Silence after which nodes consider each other unreachable."""

ASK_AGAIN_SECONDS: Final = 0.2


class CallOptions(TypedDict, total=False):
    """Options of every call. `timeout_seconds` covers all retries and defaults to the client's. `node` is the id of the
    only voter to ask; by default any voter may answer.
    """

    timeout_seconds: float
    node: str | None


@dataclass(frozen=True, slots=True)
class Certificate:
    """A decision certificate. `report` is what it proves; None if there was no genesis file to verify it with."""

    text: str
    report: CertificateReport | None = None

    @property
    def verified(self) -> bool:
        """Whether this client has verified it."""
        return self.report is not None


def new_request_id() -> str:
    """A random request id of 128 bits."""
    return secrets.token_hex(16)


class AsyncClient:
    """A connection to one cluster for code on one event loop: a second `asyncio.run` needs another one.

    `rounds` limits how often all nodes are tried when none answers; None means until the time limit of the call, which
    is `timeout_seconds` for all that name no other.
    """

    def __init__(
        self, handle: ClientConfig, *, rounds: int | None = None, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> None:
        self.handle = handle
        self._timeout_seconds = timeout_seconds
        self._transport = Transport(handle, rounds=rounds)
        self._known: EpochChain | None = None
        """The epochs verified so far, against which later certificates are checked."""

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.disconnect()

    async def disconnect(self) -> None:
        """Close the connections. (`close` ends the vote on a proposal.)"""
        await self._transport.close()

    async def _ask(
        self, request: messages.Request[T], timeout_seconds: float | None = None, node: str | None = None
    ) -> T:
        seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        answer: T = await self._transport.unary(_checked(request), seconds, node)
        return answer

    async def ask(self, request: messages.Request[T], **how: Unpack[CallOptions]) -> T:
        """One node's answer to any request of `api`. For that of several, see `agreed`."""
        return await self._ask(request, **how)

    async def _items(self, request: Any, **how: Unpack[CallOptions]) -> AsyncIterator[Any]:
        """The items of a page and of all that follow."""
        while True:
            page = await self._ask(request, **how)
            for item in page.items:
                yield item
            if not page.next:
                return
            if page.next <= request.after:  # a lying node could otherwise page for ever
                raise ResponseError(f"the node sent the page after {request.after} again")
            request = msgspec.structs.replace(request, after=page.next)

    # --------------------------------------------------------------------------------------------------------- voting

    async def propose(
        self,
        action: str,
        target: str = "",
        evidence: Mapping[str, Any] | None = None,
        *,
        window_ms: int | None = None,
        expiry_ms: int | None = None,
        request_id: str | None = None,
        salt: str | None = None,
        seen: int | None = None,
        wait_for_decision: bool = False,
        timeout_seconds: float | None = None,
        node: str | None = None,
    ) -> ProposalInfo:
        """Propose `action` against `target`; the node asked signs as proposer.

        `evidence` is a JSON object. `window_ms` is how long votes are collected and `expiry_ms` how long the proposal
        lives, both from the block time of the proposal: None for the cluster's default, 0 for no end before that of all
        proposals, a week. With `wait_for_decision` the answer comes when the proposal is decided or expired, else when
        it is committed. `timeout_seconds` is for all of that; None is that of the client, or with `wait_for_decision`
        as long as the vote is open. If `window_ms` is shorter than the window in the voting rules, a proposal that is
        not settled by then expires.

        `seen` applies to a release, which ends the holds on `target` that are numbered up to it (7 for prop-0007). The
        default covers every hold that is on `target` now. To repeat a release that failed without an answer, pass the
        `request_id` and the `seen` from the error's `metadata`.

        The record holds a digest of the evidence and `salt` (32 hex digits), so a repetition needs the same salt. By
        default it is derived from the request id and this client's private key: another process with that key repeats
        the request by its id alone. With a random one, not even that key can confirm a guess at erased evidence.

        Raises `InvalidArgumentError`, `ConflictError` (the request id stands for other content),
        `ResourceExhaustedError` (too many open proposals), or another `RemoteError`.
        """
        try:
            known = None if evidence is None else copy_evidence(dict(evidence))
        except (InvalidRequestError, TypeError) as error:
            raise UsageError(f"The evidence is not a JSON object: {error}.") from error
        seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        default_seen = None
        if action == RELEASE and seen is None and is_family(target):
            # Chosen once, so that every attempt at every node is the same request.
            began = time.monotonic()
            holds = await self.holds(target, timeout_seconds=seconds, node=node)
            seconds = max(round(seconds - (time.monotonic() - began), 1), min(seconds, 0.1))
            newest = max((number_of(hold.proposal_id) for hold in holds if hold.target == target), default=0)
            # A request with the caller's own id may have been committed by an earlier call, with another value.
            seen, default_seen = (None, newest) if request_id else (newest, None)
        request_id = request_id or new_request_id()
        salt = salt or hmac.digest(self.handle.private_key, f"salt {request_id!a}".encode(), "sha256")[:16].hex()
        request = messages.ProposeRequest(
            request_id, action, target, known, window_ms, expiry_ms, wait_for_decision, salt, seen, default_seen
        )
        look = msgspec.structs.replace(request, wait_for_decision=False)
        if not wait_for_decision or timeout_seconds is None:
            proposal = await self._propose(look, seconds, node)
            return await self._decision(proposal, request, node) if wait_for_decision else proposal
        try:
            return await self._propose(request, seconds, node)
        except DeadlineExceededError as error:
            # Look it up once more, so that the error can name the proposal and its deadline.
            try:
                proposal = await self._propose(look, LOOK_SECONDS, node)
            except RemoteError:
                raise error from None
            if proposal.decided:
                return proposal
            raise UndecidedError(proposal.id, proposal.ends_ms) from error

    async def _decision(
        self, proposal: ProposalInfo, request: messages.ProposeRequest, node: str | None
    ) -> ProposalInfo:
        """Wait for the decision, retrying through outages. Raises `UndecidedError` after the deadline plus
        `GRACE_MS`.
        """
        if proposal.action == RELEASE:  # a node that is behind would not know the committed value
            request = msgspec.structs.replace(request, seen=proposal.seen, default_seen=None)
        while not proposal.decided:
            try:
                proposal = await self._propose(request, self._timeout_seconds, node)
            except (DeadlineExceededError, UnavailableError) as error:
                if proposal.ends_ms < time.time() * 1000 - GRACE_MS:
                    raise UndecidedError(proposal.id, proposal.ends_ms) from error
                await asyncio.sleep(ASK_AGAIN_SECONDS)
        return proposal

    async def _propose(self, request: messages.ProposeRequest, seconds: float, node: str | None) -> ProposalInfo:
        """Send a proposal and check that the response matches it. A timeout's message names the id to retry with."""
        try:
            found = await self._ask(request, seconds, node)
        except (DeadlineExceededError, UnavailableError) as error:
            is_late = type(error) is DeadlineExceededError
            text = f"No answer came within {seconds:g} s" if is_late else str(error).rstrip(".")
            repeat = f"request id {request.request_id} (--request-id)"
            if (seen := request.default_seen if request.seen is None else request.seen) is not None:
                repeat += f" and seen {seen} (--seen)"
                error.metadata["seen"] = str(seen)
            error.args = (
                f"{text}. It may have been committed anyway. Repeat it with {repeat}: that does nothing twice.",
            )
            error.metadata["request_id"] = request.request_id
            raise
        evidence = parse_canonical(canonical_json(request.evidence or {}))  # as a record has it
        if found.evidence is None:  # a repetition, whose evidence this node does not hold
            found = msgspec.structs.replace(found, evidence=evidence)
        is_same = content(found) == content(msgspec.structs.replace(request, evidence=evidence))
        if not is_same or request.seen not in (None, found.seen):
            raise ResponseError(
                f"the node answered with {found.id}, which is not what was proposed. Repeat it at another one with "
                f"request id {request.request_id} (--request-id): that does nothing twice."
            )
        return found

    async def _ask_about(
        self,
        request: messages.CastVoteRequest
        | messages.CloseProposalRequest
        | messages.RecordExecutionRequest
        | messages.GetProposalRequest,
        **how: Unpack[CallOptions],
    ) -> ProposalInfo:
        """Send a request about one proposal. Raises `ResponseError` if the response is about another."""
        found = await self._ask(request, **how)
        if found.id != request.proposal_id:
            raise ResponseError(f"the node answered with {found.id}, not {request.proposal_id}")
        return found

    async def vote(
        self,
        proposal_id: str,
        value: VoteValue | str,
        reason: str = "",
        *,
        request_id: str | None = None,
        **how: Unpack[CallOptions],
    ) -> ProposalInfo:
        """Cast the vote of the voter `node`, which may be left out if the handle has one only. No other node is ever
        tried.

        Raises `NotFoundError`, `ConflictError` (voted or decided already), or another `RemoteError`.
        """
        request = _checked(messages.CastVoteRequest(request_id or new_request_id(), proposal_id, value, reason))  # type: ignore[arg-type]
        how["node"] = how.get("node") or self.handle.single().voter_id
        return await self._ask_about(request, **how)

    async def close(self, proposal_id: str, **how: Unpack[CallOptions]) -> ProposalInfo:
        """End the vote early. Only its proposer can: without `node`, that voter is looked up and asked.

        A voter withdraws only its own. If the vote was unsettled and the same request has reached another voter too,
        as by a retry, that voter now proposes it under a new id, which has to be closed as well.
        """
        if how.get("node") is None:
            how["node"] = (await self.get_proposal(proposal_id, **how)).proposer_id
        return await self._ask_about(messages.CloseProposalRequest(proposal_id), **how)

    async def record_execution(
        self,
        proposal_id: str,
        outcome: ExecutionOutcome | str,
        detail: str = "",
        *,
        request_id: str | None = None,
        **how: Unpack[CallOptions],
    ) -> ProposalInfo:
        """Record how an approved proposal was carried out; carries nothing out. Only where the cluster has no
        executors. Without `node`, the first voter that answers is asked to sign it, and no other.

        Raises `ConflictError` when it is not approved, or was carried out with success already.
        """
        request = _checked(
            messages.RecordExecutionRequest(request_id or new_request_id(), proposal_id, outcome, detail)  # type: ignore[arg-type]
        )
        if how.get("node") is None:
            how["node"] = (await self.status(**how)).node_id
        return await self._ask_about(request, **how)

    async def report_execution(self, receipt: Signed, **how: Unpack[CallOptions]) -> ProposalInfo:
        """Submit a receipt signed by an executor. It is idempotent, so any node may take it.

        Raises `ConflictError` when the epoch is over (sign again), the proposal is not approved, or it was carried out
        already.
        """
        return await self._ask(messages.ReportExecutionRequest(encode(receipt)), **how)

    async def submit_statement(self, statement: bytes, **how: Unpack[CallOptions]) -> messages.StatementInfo:
        """Submit what an approver's device has signed (`records.Statement` as canonical JSON). It is idempotent, so any
        node may take it, and a viewer's certificate is enough.

        Raises `NotFoundError` for an unknown device or proposal, `ConflictError` when the rules refuse it.
        """
        return await self._ask(messages.SubmitStatementRequest(statement), **how)

    async def get_proposal(self, proposal_id: str, **how: Unpack[CallOptions]) -> ProposalInfo:
        """One proposal with votes, tally and receipts. Raises `NotFoundError`."""
        return await self._ask_about(messages.GetProposalRequest(proposal_id), **how)

    def list_proposals(
        self,
        status: ProposalStatus | str = "",
        *,
        unconfirmed: bool = False,
        page_size: int = DEFAULT_PAGE_SIZE,
        **how: Unpack[CallOptions],
    ) -> AsyncIterator[ProposalInfo]:
        """All proposals, oldest first, fetched page by page; `timeout_seconds` is for each page.

        `unconfirmed`: only what is to be carried out now: approved, not executed with success, and not overtaken by a
        later decision about the target.
        """
        first = messages.ListProposalsRequest(status, page_size, unconfirmed=unconfirmed)
        return self._items(first, **how)

    async def holds(self, target: str, **how: Unpack[CallOptions]) -> tuple[messages.HoldInfo, ...]:
        """List the holds on an agent and on its parents, including those that are still being voted on.

        This is one node's report. To enforce an agent's status, use a gate, which verifies the signed status list.

        Args:
            target: An agent's name, or `*`.

        Returns:
            The holds, the nearest name first, and for each name the oldest proposal first.

        Raises:
            InvalidArgumentError: `target` is not a valid name.
        """
        return (await self._ask(messages.ListHoldsRequest(target), **how)).items

    async def watch(
        self, from_sequence: int = 0, *, timeout_seconds: float | None = None, node: str | None = None
    ) -> AsyncGenerator[EntryInfo, None]:
        """Audit entries as they are committed, from a sequence number on, without end.

        When a node goes away the stream goes on at the next one where it stopped; entries come once and in order.
        """
        upcoming = from_sequence
        while True:
            progress = False
            try:
                async for entry in self._transport.stream(
                    _checked(messages.WatchRequest(upcoming)), timeout_seconds, node
                ):
                    if entry.sequence != upcoming:
                        raise ResponseError(f"the node sent entry {entry.sequence} where {upcoming} comes next")
                    upcoming = upcoming + 1
                    progress = True
                    yield entry
                return
            except UnavailableError:
                if not progress:
                    raise

    def history(
        self, voter_id: str, *, page_size: int = DEFAULT_PAGE_SIZE, **how: Unpack[CallOptions]
    ) -> AsyncIterator[PastVote]:
        """The votes of one voter, oldest first, fetched page by page. Raises `NotFoundError` for an unknown voter."""
        return self._items(messages.GetHistoryRequest(voter_id, page_size), **how)

    async def agreement(self, **how: Unpack[CallOptions]) -> messages.Agreement:
        """How often each pair of voters agreed."""
        return await self._ask(messages.GetAgreementRequest(), **how)

    async def blocs(self, threshold: float = 0.9, **how: Unpack[CallOptions]) -> messages.Blocs:
        """Groups of voters that agree pairwise at least as often as `threshold`, above 0 and at most 1."""
        if not 0 < threshold <= 1:
            raise UsageError(f"A threshold of {threshold} is not possible. Give more than 0 and at most 1.")
        return await self._ask(messages.GetBlocsRequest(threshold), **how)

    async def summary(self, **how: Unpack[CallOptions]) -> messages.Summary:
        """Counts of voters, proposals and entries."""
        return await self._ask(messages.GetSummaryRequest(), **how)

    # --------------------------------------------------------------------------------------------------------- proofs

    async def certificate(
        self, proposal_id: str, *, known: EpochChain | None = None, **how: Unpack[CallOptions]
    ) -> Certificate:
        """Fetch a decision's certificate, and verify it if the handle has a genesis file. It is checked against the
        epochs in `known` (default: all that this client has verified), and extends them.

        Raises `NotFoundError`, `ConflictError` (not decided yet), or, if the node lied, the verifier's error or
        `ResponseError` (a proof of something else).
        """
        text = (await self._ask(messages.GetCertificateRequest(proposal_id), **how)).text
        if self.handle.genesis is None:
            return Certificate(text)
        report = verify_certificate(text, self.handle.genesis, known or self.succession())
        if report.proposal_id != proposal_id:
            raise ResponseError(f"the node answered with the certificate of {report.proposal_id}, not {proposal_id}")
        return Certificate(text, report)

    async def epoch(self, **how: Unpack[CallOptions]) -> Epoch:
        """The current voters, executors and rules, verified from the genesis file. Raises `UsageError` without that
        file, and `VerificationError` if the node lied.
        """
        known = self.succession()
        await self.follow_epochs(known, **how)
        return known.latest

    async def epochs_for(self, *proposals: ProposalInfo, **how: Unpack[CallOptions]) -> EpochChain | None:
        """The verified epochs to compare changes with (`matter.matter_of`); None if no proposal is a change, or there
        is no genesis file.
        """
        if self.handle.genesis is None or all(one.action != GOVERNANCE for one in proposals):
            return None
        await self.epoch(**how)
        return self._known

    async def followers(self, proposal: ProposalInfo, **how: Unpack[CallOptions]) -> str:
        """Whose approvals the node that answers waits for, if it follows approvers; in words, and by its word alone."""
        if proposal.decided or (status := await self.status(**how)).follows is None:
            return ""
        return followers(proposal, {status.node_id: status.follows}, await self.approvers(**how), status.f)

    def succession(self) -> EpochChain:
        """The epochs verified so far; later calls extend them. Raises `UsageError` without a genesis file."""
        if self.handle.genesis is None:
            raise UsageError(
                "Only with the genesis file can this be proven. Give the cluster's directory with --dir DIR."
            )
        self._known = self._known or EpochChain(self.handle.genesis)
        return self._known

    async def follow_epochs(self, known: EpochChain, **how: Unpack[CallOptions]) -> None:
        """Fetch and verify the epoch changes that `known` lacks, and add them to it. Raises `VerificationError`."""
        while True:
            first = known.latest.number
            answer = await self._ask(messages.ListEpochsRequest(first), **how)
            if not answer.links:
                return self._transport.roster.know(known.latest)
            if known.latest.number == first:  # no concurrent call has extended it meanwhile
                known.follow(read_links(answer.links))

    async def list_file(self, name: str, unless: str = "", wait_ms: int = 0, **how: Unpack[CallOptions]) -> bytes:
        """A file of the signed list (`verify.listing`), unverified. A head whose SHA-256 is `unless` is held back until
        it changes, for `wait_ms` at most. Raises `NotFoundError`.
        """
        return (await self._ask(messages.GetStatusListFileRequest(name, unless, wait_ms), **how)).content

    async def audit_entries(
        self,
        from_sequence: int = 0,
        page_size: int = DEFAULT_PAGE_SIZE,
        *,
        event_type: str = "",
        **how: Unpack[CallOptions],
    ) -> messages.EntryPage:
        """One page of audit entries in order, from a sequence number on; with `event_type`, only such. The page after
        the last one is empty.
        """
        page = await self._ask(messages.ListEntriesRequest(from_sequence, page_size, event_type), **how)
        places = [entry.sequence for entry in page.items]
        if places != sorted(set(places)) or (places and places[0] < from_sequence):
            raise ResponseError("the node sent entries that were not asked for, or not in order")
        return page

    async def list_verdicts(
        self, query: messages.ListVerdictsRequest, **how: Unpack[CallOptions]
    ) -> messages.VerdictPage:
        """One page of one voter's answers to requests for permits. `client.permits.audit_permits` verifies them."""
        return await self._ask(query, **how)

    async def audit_head(self, **how: Unpack[CallOptions]) -> messages.AuditHead:
        """Length and last hash of one node's chain."""
        return await self._ask(messages.GetHeadRequest(), **how)

    async def verify_chain(self, **how: Unpack[CallOptions]) -> messages.ChainCheck:
        """Have a node check its own record, within 600 s: that of `node`, or else of the first that answers. To trust
        nobody, export the chain and verify that.
        """
        if how.get("node") is None:  # hedging would start this long check on every node
            how["node"] = (await self.status()).node_id
        how.setdefault("timeout_seconds", EXPORT_TIMEOUT_SECONDS)
        return await self._ask(messages.VerifyChainRequest(), **how)

    async def export_chain(self, **how: Unpack[CallOptions]) -> AsyncIterator[str]:
        """The lines of the export file, each without its line feed, within 600 s, or more if the client has as much.
        Nothing is verified here.
        """
        seconds = how.get("timeout_seconds") or max(self._timeout_seconds, EXPORT_TIMEOUT_SECONDS)
        async for part in self._transport.stream(messages.ExportChainRequest(), seconds, how.get("node")):
            for line in part.lines:
                yield line

    # ---------------------------------------------------------------------------------------------------------- nodes

    async def voters(self, **how: Unpack[CallOptions]) -> messages.Membership:
        """The voters of the current epoch, with their keys, and who is proven faulty."""
        return await self._ask(messages.ListVotersRequest(), **how)

    async def approvers(self, **how: Unpack[CallOptions]) -> tuple[messages.ApproverInfo, ...]:
        """The enrolled approvers with their devices, by name, as one node tells them."""
        return (await self._ask(messages.ListApproversRequest(), **how)).items

    async def agreed(
        self, request: messages.Request[Any], is_wanted: Callable[[Any], bool] = lambda _: True, seconds: float = 10.0
    ) -> Any:
        """The answer to an idempotent request that f + 1 voters give alike: one is correct, though perhaps behind.

        Asks all voters again and again until such an answer `is_wanted`. Raises `UnavailableError` after `seconds`,
        and a refusal as soon as a commit quorum refuses, f + 1 of them for that reason.
        """
        known = self.succession()
        request = _checked(request)
        epoch = known.latest
        if epoch.max_faulty and not self.handle.may_learn:
            raise UsageError("Several voters have to confirm this. Use a client's certificate, and leave out --node.")
        answers: dict[str, bytes] = {}  # encoded, since in Python 1 == True
        refusals: dict[str, str] = {}
        problems: dict[str, str] = {}

        async def keep_asking(node: str) -> Any:
            while True:
                try:
                    # Each witness tells its epochs first, so that no single one decides who the witnesses are.
                    await self.follow_epochs(known, node=node)
                    if known.latest is not epoch:
                        return None
                    found = await self._ask(request, seconds, node)
                    answers[node] = encode(found)
                    if list(answers.values()).count(answers[node]) > epoch.max_faulty and is_wanted(found):
                        return found
                except (ConflictError, InvalidArgumentError, NotFoundError) as error:
                    refusals[node] = error.reason
                    if len(refusals) >= epoch.quorum and list(refusals.values()).count(error.reason) > epoch.max_faulty:
                        raise
                except (RemoteError, ResponseError, UsageError, VerificationError) as error:
                    problems[node] = f" {node}: {error}"
                await asyncio.sleep(0.1)

        tasks = [asyncio.create_task(keep_asking(node)) for node in epoch.ids]
        try:
            done, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if not done:  # all voters that are known may have left; the handle can name others
            with suppress(RemoteError, ResponseError, VerificationError):
                await self.follow_epochs(known, timeout_seconds=LOOK_SECONDS)
        if known.latest is not epoch:
            return await self.agreed(request, is_wanted, seconds)
        if not done:
            raise UnavailableError(
                f"Fewer than {epoch.max_faulty + 1} voters confirm this. See acp status, and try again."
                + min(problems.values(), default="")
            )
        return done.pop().result()

    async def status(self, **how: Unpack[CallOptions]) -> ClusterStatus:
        """The cluster as one node sees it."""
        return await self._ask(messages.GetStatusRequest(), **how)

    async def set_log_level(self, level: str, *, node: str, timeout_seconds: float | None = None) -> str:
        """Have `node` log at `level` (debug, info, warning or error) until it restarts; returns the level before. Asks
        for the role admin.
        """
        request = messages.SetLogLevelRequest(level)  # type: ignore[arg-type]  # checked before it is sent
        return (await self._ask(request, timeout_seconds, node)).previous

    async def endpoint_of(self, voter_id: str, *, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Endpoint:
        """A voter's endpoint, looked up in the cluster if unknown. Raises `UnknownNodeError`."""
        return (await self._transport.endpoints_of(voter_id, timeout_seconds))[0]

    async def survey(
        self, *, timeout_seconds: float = SURVEY_TIMEOUT_SECONDS, up_to_date: bool = False
    ) -> dict[str, ClusterStatus]:
        """The status of every reachable node, by id: the known endpoints, then further voters that they name.

        Nodes that do not answer in time are omitted; `survey.merge` combines the rest. With `up_to_date`, nodes are
        asked again, for up to `CONTACT_SECONDS` more, while they call a silent voter reachable on stale information.
        Raises only `CertificateError`, for invalid local credentials.
        """
        began = time.monotonic()
        self.handle.check()
        known = self._transport.roster.endpoints
        answers = await self._statuses(known, timeout_seconds)
        since = 0.0  # how long after the first question those who answered were asked
        while up_to_date and since < timeout_seconds + CONTACT_SECONDS and rests_on_old_news(answers, 1000 * since):
            await asyncio.sleep(ASK_AGAIN_SECONDS)
            since = time.monotonic() - began
            answers |= await self._statuses((each for each in known if each.voter_id in answers), timeout_seconds)
        named = {Endpoint(voter.address, voter.id) for answer in answers.values() for voter in answer.voters}
        asked = {endpoint.address for endpoint in known}
        later = (each for each in named if each.voter_id not in answers and each.address not in asked)
        return {**answers, **await self._statuses(later, timeout_seconds)}

    async def _statuses(self, endpoints: Iterable[Endpoint], timeout_seconds: float) -> dict[str, ClusterStatus]:
        found = await asyncio.gather(*(self._status_at(endpoint, timeout_seconds) for endpoint in endpoints))
        return {status.node_id: status for status in found if status is not None}

    async def _status_at(self, endpoint: Endpoint, timeout_seconds: float) -> ClusterStatus | None:
        began_ms = time.time_ns() // 1_000_000
        try:
            status: ClusterStatus = await self._transport.ask_once(
                endpoint, messages.GetStatusRequest(), timeout_seconds
            )
        except (RemoteError, ResponseError):
            return None
        # Any time between request and response is consistent with zero skew.
        nearest_ms = min(max(status.clock_ms, began_ms), time.time_ns() // 1_000_000)
        return msgspec.structs.replace(status, clock_skew_ms=status.clock_ms - nearest_ms)


def content(about: messages.ProposeRequest | ProposalInfo | CertificateReport) -> tuple[str, ...]:
    """A proposal's request id and content, comparable across requests, responses and certificates."""
    return about.request_id, about.action, about.target, json.dumps(about.evidence, sort_keys=True)


def _checked(request: T) -> T:
    """Validate a request as the node will. Raises UsageError."""
    try:
        return convert.checked(request)
    except convert.FieldError as error:
        raise UsageError(f"{error}, not {getattr(request, error.field, None)!r:.80}.") from error


def rests_on_old_news(answers: Mapping[str, ClusterStatus], since_ms: float) -> bool:
    """Whether a voter that did not answer is called reachable only by those who have not heard from it for
    `since_ms`.
    """
    newest: dict[str, int] = {}
    for answer in answers.values():
        for state in answer.voters:
            if state.reachable and state.id not in answers:
                newest[state.id] = min(state.silent_ms, newest.get(state.id, state.silent_ms))
    return any(silent_ms > since_ms for silent_ms in newest.values())

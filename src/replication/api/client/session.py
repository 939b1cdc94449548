"""`ClusterSession`, which gives a cluster the methods, types and errors of `ConsensusProtocol`.

`ConsensusProtocol` is the library that counts votes within one process. A program that was written for it can move to
a real cluster by calling `connect` instead. The session forwards each method to a blocking `Client`, and translates
the responses and errors into those of the library.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from replication import errors
from replication._util.limits import LATE_VOTE_MS, MAX_PAGE_SIZE
from replication._util.times import host_time_ms
from replication.api import convert
from replication.api.client.config import ClientConfig
from replication.api.client.sync_client import Client
from replication.api.evidence import to_evidence
from replication.api.messages.audit import ListEntriesRequest
from replication.api.messages.voting import ExecutionOutcome, GetProposalRequest, ProposalInfo, TallyInfo, VoteInfo
from replication.consensus import AuditEntry, Decision, Proposal, ProposalStatus, TallyResult, Vote, VoteValue
from replication.consensus.chain import verify_entries
from replication.consensus.config import require_seconds
from replication.consensus.session import VotingSession
from replication.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    RemoteError,
    ResponseError,
    UsageError,
    VerificationError,
)
from replication.protocol.schema.audit_chain import seconds
from replication.protocol.verify.export import verify_export

T = TypeVar("T")

EXECUTION_SECONDS: Final = 60.0
"""The time for which `ClusterSession.execute` waits for an executor's receipt."""

_POLL_SECONDS: Final = 0.05

_log = logging.getLogger(__name__)

_ERROR_BY_REASON: Final = {
    error_class.reason: error_class
    for error_class in (
        errors.AlreadyVotedError,
        errors.ProposalExpiredError,
        errors.ProposalLimitError,
        errors.ProposalNotOpenError,
        errors.ReasonRequiredError,
        errors.TargetLockedError,
    )
}


def connect(directory: str | Path, role: str = "") -> ClusterSession:
    """Open a cluster as a voting session with the interface of `ConsensusProtocol`.

    Args:
        directory: The cluster directory, as created by `acp init` or `acp up`.
        role: The role whose TLS certificate to use. Defaults to the most privileged role in the directory.

    Returns:
        The session. It connects on first use.

    Raises:
        UsageError: The role is unknown.
        OperatorError: A file is missing, unreadable or invalid.
    """
    return ClusterSession(ClientConfig.from_directory(directory, role))


class ClusterSession(VotingSession):
    """A voting session that runs on a cluster and has the interface of `ConsensusProtocol`.

    To move a program from one process to a cluster, replace `ConsensusProtocol(...)` with `connect(...)`. The session
    behaves differently in these ways:

    * **Voting ends automatically.** It ends as soon as the outcome is certain or the time is up. Until then, `tally`
      returns `PENDING`. Until you have tallied the result, and for at most ten minutes, `vote` still records a vote.
      Such a late vote is missing from the tally's counts, but appears in the histories and the statistics.
    * **Each voter signs for itself.** A node votes only for a client on its local socket or with a pinned key. For
      other clients, `vote` raises `PermissionDeniedError`.
    * **Executors execute decisions.** If the cluster has executors, `execute` waits for a receipt.
    * **Results are verified,** by a decision certificate or by f + 1 voters. Without a quorum, the session logs a
      warning for what it cannot verify.
    * **Results are snapshots.** Fetch a `Proposal` again to see changes.
    * **Old proposals are archived.** A call about one raises `NotFoundError` with the reason `ARCHIVED`. The lists of
      proposals, votes and entries omit them, and log a warning.

    Any call can raise a `RemoteError` if the cluster is unavailable. Call `close` when you are done, or use the session
    as a context manager.

    Example:
        ```python
        from replication import connect

        with connect("demo") as session:
            proposal_id = session.propose("node-1", "quarantine", target="agent-7", evidence={"score": 0.97})
            print(session.tally(proposal_id).decision)
        ```

    Attributes:
        client: The underlying `Client`, for calls that `ConsensusProtocol` does not have.
    """

    def __init__(self, config: ClientConfig) -> None:
        """Create a session. Connections are opened on first use.

        Args:
            config: The connection settings. On a voter's own host, they can contain the node's local socket.

        Raises:
            UsageError: The settings have no genesis file.
        """
        if config.genesis is None:
            raise UsageError(
                "A session requires the cluster's genesis file to verify decisions. Set genesis in the ClientConfig."
            )
        self.client = Client(config)
        self._genesis = config.genesis
        self._log: list[AuditEntry] = []
        self._repaired = 0
        """The `Epoch.repaired` under which `_log` was read. It changes if a restore may have replaced entries."""
        self._decided: dict[str, Proposal] = {}
        self._tallied: set[str] = set()
        """The digests of the proposals whose result `tally` has returned, which ends voting as in the library."""
        self._digests: dict[str, str] = {}
        """The digest of each proposal that this session has verified, to detect that a restore has reused its ID."""

    def __enter__(self) -> ClusterSession:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections to the cluster."""
        self.client.close()

    @property
    def voter_ids(self) -> list[str]:
        """The IDs of the current voters, in the order in which they become coordinator."""
        return list(self.client.epoch().ids)

    @property
    def audit_log(self) -> list[AuditEntry]:
        """The audit entries, oldest first, without those that were archived before they were fetched.

        A verified entry is fetched only once.
        """
        if (repaired := self.client.epoch().repaired) != self._repaired:  # A restore may have replaced entries.
            self._log, self._repaired = [], repaired
        log = list(self._log)
        is_verified = True
        for page in self.client.pages(ListEntriesRequest(log[-1].sequence + 1 if log else 0, MAX_PAGE_SIZE)):
            if log and page.items and page.items[0].sequence > log[-1].sequence + 1:
                log = []
            log += [_convert(AuditEntry, item, timestamp=seconds(item.time_ms)) for item in page.items]
            is_verified &= page.verified
        if is_verified:
            self._log = list(log)
        if log and log[0].sequence:
            self._warn_of_archives()
        return log

    # Proposing, voting and executing

    def propose(
        self,
        proposer_id: str,
        action: str,
        target: str | None = None,
        evidence: dict[str, Any] | None = None,
        expiry_seconds: float | None = None,
        *,
        literal: bool = False,
    ) -> str:
        """Create a proposal on behalf of a voter.

        Args:
            proposer_id: The ID of the voter whose node signs the proposal.
            action: The proposed action.
            target: The agent that the action applies to.
            evidence: A JSON object for the voters to evaluate. For a restrict, its lists `deny` and `review` are the
                tool patterns. Without either list, every tool call of the agent needs human approval. Integers beyond
                ±(2^53 - 1), which `VotingSession` refuses, are stored as decimal strings.
            expiry_seconds: The lifetime of the proposal. Defaults to the cluster's voting rules.
            literal: Whether `target` is one agent's name although it looks like a pattern or a list.

        Returns:
            The ID of the proposal.

        Raises:
            InvalidRequestError: The voter is unknown, or an argument is invalid.
            ProposalLimitError: Too many proposals are open.
        """
        self._require_voter(proposer_id)
        window_ms = None
        expiry_ms = None
        if expiry_seconds is not None:
            require_seconds("expiry_seconds", expiry_seconds)
            window_ms = 0
            expiry_ms = math.ceil(expiry_seconds * 1000)
        try:
            evidence = None if evidence is None else to_evidence(evidence)
        except UsageError as error:
            raise errors.InvalidEvidenceError(str(error)) from error
        with _consensus_errors():
            proposal = self.client.propose(
                action,
                target or "",
                evidence,
                **_tool_patterns(action, evidence),
                literal=literal,
                window_ms=window_ms,
                expiry_ms=expiry_ms,
                node=proposer_id,
            )
        return self._same(proposal).id

    def vote(self, proposal_id: str, voter_id: str, value: VoteValue | str, reason: str | None = None) -> Vote:
        """Cast a vote on behalf of a voter.

        Args:
            proposal_id: The ID of the proposal.
            voter_id: The ID of the voter whose node signs the vote.
            value: `approve`, `reject` or `abstain`.
            reason: The reason for the vote.

        Returns:
            The committed vote.

        Raises:
            UnknownProposalError: The proposal does not exist.
            InvalidRequestError: The voter is unknown, or an argument is invalid.
            ProposalExpiredError: The proposal has expired.
            ProposalNotOpenError: This session has tallied the proposal, or it was decided too long ago.
            AlreadyVotedError: The voter has already voted.
        """
        proposal = self._require_proposal(proposal_id)
        self._require_voter(voter_id)
        if proposal.status is ProposalStatus.EXPIRED:
            raise errors.ProposalExpiredError(f"Proposal {proposal_id} has expired and accepts no more votes")
        if proposal.digest in self._tallied:
            raise errors.ProposalNotOpenError(f"Proposal {proposal_id} is not open for votes: it is {proposal.status}")
        if (earlier := proposal.vote_of(voter_id)) and not self.client.epoch().rules.allow_vote_change:
            raise errors.AlreadyVotedError(f"Voter {voter_id!r} has already voted {earlier.value} on {proposal_id}")
        with _consensus_errors():
            proposal = self.client.vote(proposal_id, value, reason or "", node=voter_id)
        return _proposal(proposal).votes[voter_id]

    def tally(self, proposal_id: str) -> TallyResult:
        """Return the verified decision on a proposal.

        Args:
            proposal_id: The ID of the proposal.

        Returns:
            The final result or, while the proposal is open, the current count with the decision `PENDING`.

        Raises:
            UnknownProposalError: The proposal does not exist.
            VerificationError: Neither the voters nor a decision certificate confirm the decision.
        """
        proposal = self._require_proposal(proposal_id)
        if proposal.tally is None:
            poll = self.client.epoch().poll(proposal.action, proposal.target, proposal.proposer_id)
            for vote in proposal.votes:
                poll.cast(vote.voter_id, vote.value)
            return poll.result(proposal_id, decision=Decision.PENDING)
        if not proposal.verified:
            raise VerificationError(f"the decision on {proposal_id} cannot be verified without a quorum")
        self._tallied.add(proposal.digest)
        return _result(proposal_id, proposal.tally)

    def execute(self, proposal_id: str) -> bool:
        """Record that an approved proposal was executed, or wait for an executor to execute it.

        If the cluster has executors, this method waits for up to 60 seconds for a receipt. Quarantine, restrict and
        release take effect as soon as they are approved.

        Args:
            proposal_id: The ID of the proposal.

        Returns:
            True if this call recorded the execution, or if an executor has executed the proposal. False if the proposal
            is not approved, an earlier call recorded the execution, or the wait timed out.

        Raises:
            UnknownProposalError: The proposal does not exist.
        """
        proposal = self._require_proposal(proposal_id)
        if not proposal.approved:
            return False
        if self.client.epoch().executors:
            return _wait_until(lambda: self._require_proposal(proposal_id).status == "executed", EXECUTION_SECONDS)
        try:
            self.client.record_execution(proposal_id, ExecutionOutcome.SUCCEEDED)
        except ConflictError as error:
            if error.reason != "ALREADY_EXECUTED":
                raise
            return False
        return True

    # ---------------------------------------------------------------------------------------------------------- queries

    def get_proposal(self, proposal_id: str) -> Proposal | None:
        """Return a proposal.

        Args:
            proposal_id: The ID of the proposal.

        Returns:
            A snapshot of the proposal, or None if it does not exist.

        Raises:
            NotFoundError: The proposal is archived. The error's `reason` is `ARCHIVED`.
        """
        info = self._find(proposal_id)
        return None if info is None else _proposal(info)

    def list_proposals(self, status: ProposalStatus | str | None = None) -> list[Proposal]:
        """Return the proposals, oldest first.

        The method reads each proposal by itself, except for decided proposals that the session has already fetched.

        Args:
            status: The status to filter by. Defaults to all proposals.

        Returns:
            Snapshots of the proposals.

        Raises:
            InvalidRequestError: The status is invalid.
        """
        if status != ProposalStatus.OPEN:
            self._warn_of_archives()
        with _consensus_errors():
            listed = list(self.client.list_proposals(status, page_size=MAX_PAGE_SIZE))
            unknown = [item.id for item in listed if item.digest not in self._decided]
            read_ms = host_time_ms()
            fetched = dict(zip(unknown, self.client.get_proposals(unknown), strict=True))
            return [self._listed(item, fetched.get(item.id), read_ms) for item in listed]

    def get_voter_history(self, voter_id: str) -> list[tuple[str, Vote]]:
        """Return a voter's latest vote on each proposal.

        Args:
            voter_id: The ID of the voter.

        Returns:
            Pairs of proposal ID and vote, oldest proposal first.

        Raises:
            UnknownVoterError: The voter is unknown.
        """
        self._require_voter(voter_id)
        self._warn_of_archives()
        history = self.client.history(voter_id, page_size=MAX_PAGE_SIZE)
        latest_votes = {item.proposal_id: _vote(item.vote) for item in history}
        return sorted(latest_votes.items(), key=lambda item: (len(item[0]), item[0]))

    def voter_agreement_matrix(self) -> dict[str, dict[str, float]]:
        """Return how often each pair of voters voted the same way on decided proposals.

        Returns:
            A nested dictionary in which `matrix[a][b]` is the agreement rate of voters `a` and `b`, from 0 to 1.
        """
        agreement = self.client.agreement()
        rows = zip(agreement.voter_ids, agreement.rows, strict=True)
        return {voter: dict(zip(agreement.voter_ids, row.rates, strict=True)) for voter, row in rows}

    def verify_audit_chain(self) -> bool:
        """Download the whole audit log and verify it against the genesis file, without trusting any node.

        Returns:
            Whether `audit_log` matches the audit log that the voters have signed.
        """
        try:
            lines = (f"{line}\n".encode() for line in self.client.export_chain())
            report = verify_export(lines, self._genesis, self.client.epoch_chain())
        except VerificationError:
            return False
        log = self.audit_log
        if not log or (log[0].sequence and not report.checkpoint):
            return False
        is_chain = verify_entries(log, prev_hash=log[0].prev_hash, first_sequence=log[0].sequence)
        return is_chain and any((entry.sequence + 1, entry.hash) == (report.size, report.head) for entry in log)

    def _counts(self) -> dict[str, int]:
        summary = self.client.summary()
        names = ("total_proposals", "open", "approved", "rejected", "executed", "expired", "audit_entries")
        return {name: getattr(summary, name) for name in names}

    # ---------------------------------------------------------------------------------------------------------- helpers

    def _warn_of_archives(self) -> None:
        if archived := self.client.audit_entries(0, 1).archived_size:
            _log.warning(
                "the result omits the first %d audit entries, which are archived; see acp audit report", archived
            )

    def _require_voter(self, voter_id: str) -> None:
        if voter_id not in self.client.epoch():
            raise errors.UnknownVoterError(voter_id)

    def _require_proposal(self, proposal_id: str) -> ProposalInfo:
        proposal = self._find(proposal_id)
        if proposal is None:
            raise errors.UnknownProposalError(proposal_id)
        return proposal

    def _find(self, proposal_id: str) -> ProposalInfo | None:
        try:
            convert.checked(GetProposalRequest(proposal_id))
            proposal = self.client.get_proposal(proposal_id)
        except (convert.FieldError, NotFoundError) as error:
            if isinstance(error, NotFoundError) and error.reason == "ARCHIVED":
                raise
            return None
        return self._same(proposal)

    def _same(self, proposal: ProposalInfo) -> ProposalInfo:
        """Return a proposal, or raise `ResponseError` if this session has verified another one with its ID."""
        if self._digests.get(proposal.id, proposal.digest) != proposal.digest:
            raise ResponseError(
                f"{proposal.id} is now reported as {proposal.action} {proposal.target}, which differs from an earlier "
                "report. If the only voter was restored since, call connect again."
            )
        if proposal.verified:
            self._digests[proposal.id] = proposal.digest
        return proposal

    def _listed(self, item: ProposalInfo, info: ProposalInfo | None, read_ms: int) -> Proposal:
        """Return the proposal for an item of a list, from its details as of `read_ms`, or else from the cache."""
        if info is None:
            cached = self._decided[item.digest]
            cached.status = item.status
            return cached
        proposal = _proposal(self._same(info))
        if info.verified and info.decided and read_ms > info.decided_ms + LATE_VOTE_MS:  # The votes are final.
            self._decided[info.digest] = proposal
        return proposal


def _wait_until(condition: Callable[[], object], limit_seconds: float) -> bool:
    """Poll a condition for up to `limit_seconds`, and return whether it became true."""
    deadline = time.monotonic() + limit_seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_SECONDS)
    return True


@contextmanager
def _consensus_errors() -> Iterator[None]:
    """Translate the cluster's errors into the exceptions that `ConsensusProtocol` raises."""
    try:
        yield
    except UsageError as error:
        raise errors.InvalidRequestError(str(error)) from error
    except RemoteError as error:
        if error.reason in _ERROR_BY_REASON:
            raise _ERROR_BY_REASON[error.reason](str(error)) from error
        if isinstance(error, InvalidArgumentError):
            raise errors.InvalidRequestError(str(error)) from error
        raise


def _proposal(info: ProposalInfo) -> Proposal:
    return Proposal(
        id=info.id,
        proposer_id=info.proposer_id,
        action=info.action,
        target=info.target or None,
        evidence=info.evidence or None,
        status=info.status,
        created_at=seconds(info.created_ms),
        decided_at=seconds(info.decided_ms) if info.decided_ms else None,
        expires_at=seconds(info.ends_ms),
        votes={vote.voter_id: _vote(vote) for vote in (*info.votes, *info.late_votes)},
        result=None if info.tally is None else _result(info.id, info.tally),
    )


def _vote(info: VoteInfo) -> Vote:
    return Vote(info.voter_id, info.value, seconds(info.voted_ms), info.reason or None)


def _result(proposal_id: str, tally: TallyInfo) -> TallyResult:
    return _convert(TallyResult, tally, proposal_id=proposal_id, threshold_used=float(Fraction(tally.threshold_used)))


def _convert(result_class: type[T], source: Struct, **overrides: object) -> T:
    """Build a `replication.consensus` value from an API struct that has the same field names."""
    return msgspec.convert({**convert.plain(source), **overrides}, result_class)


def _tool_patterns(action: str, evidence: object) -> dict[str, Any]:
    """Return the `deny` and `review` arguments of a proposal, because the session interface has no such parameters."""
    if action != "restrict":
        return {}
    fields = evidence if isinstance(evidence, dict) else {}
    patterns = {name: fields[name] for name in ("deny", "review") if isinstance(fields.get(name), list | tuple)}
    return patterns or {"review": ["*"]}

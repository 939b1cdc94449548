"""A cluster in the place of `ConsensusProtocol`: the same methods, types and errors.

    from replication.client import connect

    session = connect("demo")  # before: ConsensusProtocol(["anna", "ben", "cleo", "dan"])

A program that outgrows one process changes this line. What it will notice is that the voters are no longer its own:

* **A vote ends by itself**, as soon as no missing vote could change the outcome, or when its time is over. Until then
  `tally` says PENDING; from then on `vote` raises `ProposalNotOpenError`.
* **Voters and proposers sign for themselves.** Their nodes do so for whoever has the right to ask them. For others,
  `propose` and `vote` raise `PermissionDeniedError`, which names the node.
* **Executors act.** Where the cluster has some, `execute` waits for the receipt of one.
* **A decision is proven.** `tally` verifies its certificate with the genesis file. All else is the word of one node.

Records are as of now: a `Proposal` changes only when it is fetched again. What the cluster cannot do at the moment is a
`RemoteError`, as with `Client`, which is there as `client` for everything else.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from replication._util.limits import MAX_PAGE_SIZE
from replication.api import convert, messages
from replication.client.async_client import content
from replication.client.config import ClientConfig, open_directory
from replication.client.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    RemoteError,
    ResponseError,
    UsageError,
)
from replication.client.sync_client import Client
from replication.consensus import AuditEntry, Decision, Proposal, ProposalStatus, TallyResult, Vote, VoteValue, errors
from replication.consensus.chain import verify_entries
from replication.consensus.config import require_seconds
from replication.consensus.session import VotingSession
from replication.schema.records import seconds
from replication.verify import CertificateReport, VerificationError, verify_export

T = TypeVar("T")

SPREAD_SECONDS: Final = 10.0
"""How long a voter's node may take to learn of a proposal that another one has."""

EXECUTION_SECONDS: Final = 60.0
"""How long `execute` waits for an executor."""

_POLL_SECONDS: Final = 0.05

_REFUSALS: Final = {
    kind.reason: kind
    for kind in (
        errors.AlreadyVotedError,
        errors.ProposalExpiredError,
        errors.ProposalLimitError,
        errors.ProposalNotOpenError,
        errors.ReasonRequiredError,
        errors.TargetLockedError,
    )
}


def connect(directory: str | Path, role: str = "") -> ClusterSession:
    """The cluster in a directory, as `acp up` makes it, as a voting session.

    `role` names the client certificate; without, it is the one that is there. No node is asked yet. Raises `UsageError`
    and `OperatorError` for a directory without what is needed.
    """
    return ClusterSession(open_directory(directory, role))


class ClusterSession(VotingSession):
    """A cluster with the interface of `ConsensusProtocol`, whose docstrings apply here too.

    `handle` is a connection as `client.resolve` makes it; on a monitor's own host, with the certificate of its node.
    Use it as a context manager, or end it with `disconnect`.
    """

    def __init__(self, handle: ClientConfig) -> None:
        if handle.genesis is None:
            raise UsageError("A session verifies decisions. Give the genesis file of the cluster too.")
        self.client = Client(handle)
        self._genesis = handle.genesis
        self._log: list[AuditEntry] = []
        self._decided: dict[str, Proposal] = {}
        self._contents: dict[str, tuple[str, ...]] = {}
        """The content first seen for each id, to detect a node that later claims another."""

    def __enter__(self) -> ClusterSession:
        return self

    def __exit__(self, *_: object) -> None:
        self.disconnect()

    def disconnect(self) -> None:
        self.client.disconnect()

    @property
    def voter_ids(self) -> list[str]:
        """The current voters, in coordinator order."""
        return list(self.client.epoch().ids)

    @property
    def audit_log(self) -> list[AuditEntry]:
        """The audit entries, oldest first. Each is fetched once."""
        while items := self.client.audit_entries(len(self._log), MAX_PAGE_SIZE).items:
            self._log += [_like(AuditEntry, item, timestamp=seconds(item.time_ms)) for item in items]
        return list(self._log)

    # -- the life of a proposal

    def propose(
        self,
        proposer_id: str,
        action: str,
        target: str | None = None,
        evidence: dict[str, Any] | None = None,
        expiry_seconds: float | None = None,
    ) -> str:
        """Have a voter propose, and return the id. `expiry_seconds` None: as the rules of the cluster say."""
        self._require_voter(proposer_id)
        window_ms = expiry_ms = None
        if expiry_seconds is not None:
            require_seconds("expiry_seconds", expiry_seconds)
            window_ms = 0
            expiry_ms = math.ceil(expiry_seconds * 1000)
        with _refusals():
            proposal = self.client.propose(
                action, target or "", evidence, window_ms=window_ms, expiry_ms=expiry_ms, node=proposer_id
            )
        self._require_same(proposal.id, proposal)
        return proposal.id

    def vote(self, proposal_id: str, voter_id: str, value: VoteValue | str, reason: str | None = None) -> Vote:
        """Have a voter cast its vote, and return its record."""
        self._require_proposal(proposal_id)
        self._require_voter(voter_id)
        _soon(lambda: self._find(proposal_id, voter_id), SPREAD_SECONDS)
        with _refusals():
            proposal = self.client.vote(proposal_id, value, reason or "", node=voter_id)
        cast = proposal.vote_of(voter_id)
        if cast is None:
            raise ResponseError(f"{voter_id} has voted on {proposal_id}, and does not say what")
        return _vote(cast)

    def tally(self, proposal_id: str) -> TallyResult:
        """The decision, proven by its certificate; PENDING, with the votes so far, as long as a missing vote could
        change it. Raises `VerificationError` or `ResponseError` if the node lied.
        """
        proposal = self._require_proposal(proposal_id)
        if proposal.tally is None:
            poll = self.client.epoch().poll(proposal.action, proposal.target, proposal.proposer_id)
            for vote in proposal.votes:
                poll.cast(vote.voter_id, vote.value)
            return poll.result(proposal_id, decision=Decision.PENDING)
        report = self.client.certificate(proposal_id).report
        if report is None or report.decision != proposal.decision:
            raise ResponseError(f"{proposal_id} is not {proposal.decision.value}, as the node says")
        self._require_same(proposal_id, report)
        return _result(proposal_id, proposal.tally)

    def execute(self, proposal_id: str) -> bool:
        """Record that an approved proposal was carried out, and return whether this call did so.

        Where the cluster has executors, wait until one has done it; False if none has within `EXECUTION_SECONDS`.
        Quarantine, restrict and release are carried out by being decided.
        """
        proposal = self._require_proposal(proposal_id)
        if not proposal.approved:
            return False
        if self.client.epoch().executors:
            return _soon(lambda: self._require_proposal(proposal_id).status == "executed", EXECUTION_SECONDS)
        try:
            self.client.record_execution(proposal_id, messages.ExecutionOutcome.SUCCEEDED)
        except ConflictError as error:
            if error.reason != "ALREADY_EXECUTED":
                raise
            return False
        return True

    # ---------------------------------------------------------------------------------------------------------- queries

    def get_proposal(self, proposal_id: str) -> Proposal | None:
        found = self._find(proposal_id)
        return None if found is None else _proposal(found)

    def list_proposals(self, status: ProposalStatus | str | None = None) -> list[Proposal]:
        """The proposals, oldest first; with `status`, only those. Costs a call for each that was not decided before."""
        with _refusals():
            return [self._listed(item) for item in self.client.list_proposals(status or "")]

    def get_voter_history(self, voter_id: str) -> list[tuple[str, Vote]]:
        self._require_voter(voter_id)
        last = {item.proposal_id: _vote(item.vote) for item in self.client.history(voter_id)}
        return sorted(last.items(), key=lambda item: (len(item[0]), item[0]))

    def voter_agreement_matrix(self) -> dict[str, dict[str, float]]:
        """Return {a: {b: rate}}, over the proposals that are decided."""
        found = self.client.agreement()
        rows = zip(found.voter_ids, found.rows, strict=True)
        return {voter: dict(zip(found.voter_ids, row.rates, strict=True)) for voter, row in rows}

    def verify_audit_chain(self) -> bool:
        """Whether the audit log is what the voters have signed. Reads the whole record, and trusts no node."""
        try:
            proven = verify_export((f"{line}\n".encode() for line in self.client.export_chain()), self._genesis)
        except VerificationError:
            return False
        log = self.audit_log
        return verify_entries(log) and len(log) >= proven.size and log[proven.size - 1].hash == proven.head

    def _counts(self) -> dict[str, int]:
        found = self.client.summary()
        names = ("total_proposals", "open", "approved", "rejected", "executed", "expired", "audit_entries")
        return {name: getattr(found, name) for name in names}

    # ---------------------------------------------------------------------------------------------------------- helpers

    def _require_voter(self, voter_id: str) -> None:
        if voter_id not in self.client.epoch():
            raise errors.UnknownVoterError(voter_id)

    def _require_proposal(self, proposal_id: str) -> messages.ProposalInfo:
        found = self._find(proposal_id)
        if found is None:
            raise errors.UnknownProposalError(proposal_id)
        return found

    def _find(self, proposal_id: str, node: str | None = None) -> messages.ProposalInfo | None:
        try:
            convert.checked(messages.GetProposalRequest(proposal_id))
            found = self.client.get_proposal(proposal_id, node=node)
        except (convert.FieldError, NotFoundError):
            return None
        self._require_same(proposal_id, found)
        return found

    def _require_same(self, proposal_id: str, about: messages.ProposalInfo | CertificateReport) -> None:
        """Raise ResponseError if an id stands for something else than before."""
        said = content(about)
        first = self._contents.setdefault(proposal_id, said)
        if first != said and about.evidence is None and first[:-1] == said[:-1]:
            if isinstance(about, CertificateReport):
                raise ResponseError(
                    f"the certificate of {proposal_id} comes without the evidence, so it does not prove that this is "
                    "what was proposed. Unless the evidence is older than the rule evidence_days, ask another node."
                )
        elif first != said:
            raise ResponseError(
                f"{proposal_id} is now said to be to {about.action} {about.target}, and was something else before: a "
                f"node lies. Its certificate proves what it is: acp certificate {proposal_id}"
            )

    def _listed(self, item: messages.ProposalInfo) -> Proposal:
        """The full proposal for a list item; cached once it is decided."""
        known = self._decided.get(item.id)
        if known is not None:
            known.status = item.status
            return known
        found = _proposal(self._require_proposal(item.id))
        if found.result is not None:
            self._decided[item.id] = found
        return found


def _soon(is_so: Callable[[], object], limit_seconds: float) -> bool:
    """Poll `is_so` for up to `limit_seconds`; return whether it became true."""
    give_up = time.monotonic() + limit_seconds
    while not is_so():
        if time.monotonic() > give_up:
            return False
        time.sleep(_POLL_SECONDS)
    return True


@contextmanager
def _refusals() -> Iterator[None]:
    """Translate the cluster's refusals into the exceptions of `replication.consensus`."""
    try:
        yield
    except UsageError as error:
        if isinstance(error.__cause__, errors.InvalidRequestError):
            raise error.__cause__ from error
        raise errors.InvalidRequestError(str(error)) from error
    except RemoteError as error:
        if error.reason in _REFUSALS:
            raise _REFUSALS[error.reason](str(error)) from error
        if isinstance(error, InvalidArgumentError):
            raise errors.InvalidRequestError(str(error)) from error
        raise


def _proposal(found: messages.ProposalInfo) -> Proposal:
    return Proposal(
        id=found.id,
        proposer_id=found.proposer_id,
        action=found.action,
        target=found.target or None,
        evidence=found.evidence or None,
        status=found.status,
        created_at=seconds(found.created_ms),
        decided_at=seconds(found.decided_ms) if found.decided_ms else None,
        expires_at=seconds(found.ends_ms),
        votes={vote.voter_id: _vote(vote) for vote in found.votes},
        result=None if found.tally is None else _result(found.id, found.tally),
    )


def _vote(found: messages.VoteInfo) -> Vote:
    return Vote(found.voter_id, found.value, seconds(found.voted_ms), found.reason or None)


def _result(proposal_id: str, tally: messages.TallyInfo) -> TallyResult:
    return _like(TallyResult, tally, proposal_id=proposal_id, threshold_used=float(Fraction(tally.threshold_used)))


def _like(kind: type[T], found: Struct, **others: object) -> T:
    """A value of the library, from one with fields of the same names."""
    return msgspec.convert({**convert.plain(found), **others}, kind)

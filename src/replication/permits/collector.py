"""TODO: describe this module (split from permits.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from replication._util.codec import (
    MalformedError,
    decode,
)
from replication.schema.epochs import Epoch, Voter
from replication.schema.permits import Permit, PermitRequest, SignedVerdicts, VerdictValue, reasons_of, refusal

MAX_VERDICTS_BYTES: Final = 1024 * 1024
"""Of one message of a voter: more than a full batch of the longest verdicts."""


class VerdictCount:
    """An enforcer's count of the verdicts to one request. Each voter's first word counts."""

    def __init__(self, request: PermitRequest, voters: Epoch) -> None:
        self.request = request
        self.missing = set(voters.ids)
        """The voters that have not spoken."""
        self._quorum = voters.quorum
        self._verdicts: dict[str, tuple[SignedVerdicts, int]] = {}
        self._refusals: dict[str, str] = {}
        self._yes = 0

    def add(self, voter: str, batch: SignedVerdicts, index: int) -> None:
        """Count an verdict in a batch whose signature was verified with the key of `voter`."""
        verdict = batch.verdicts[index]
        if not verdict.is_about(self.request):
            self.refuse(voter, "it has answered for another call")
        elif verdict.value == "deny":
            self.refuse(voter, verdict.reason)
        elif voter in self.missing:
            self.missing.remove(voter)
            self._verdicts[voter] = batch, index
            self._yes += verdict.value == "allow"

    def refuse(self, voter: str, reason: str) -> None:
        """Count a voter as against the call, unless it has spoken."""
        if voter in self.missing:
            self.missing.remove(voter)
            self._refusals[voter] = reason

    @property
    def outcome(self) -> VerdictValue | None:
        """What the verdicts amount to; None while the missing ones could change that."""
        quorum = self._quorum
        willing = len(self._verdicts)
        missing = len(self.missing)
        if self._yes >= quorum:
            return "allow"
        if willing + missing < quorum:
            return "deny"
        # Approvers are not woken while a permit is still possible: else one quick liar would send every call to them.
        return "review" if willing >= quorum > self._yes + missing else None

    def permit(self) -> Permit:
        """The verdicts that allow the call or send it to approvers. Raises PermitDeniedError if they do neither."""
        if self.outcome in ("deny", None):
            raise refusal(self.request.agent, self.request.tool, reasons_of(self._refusals))
        return Permit(self.request, {voter: batch.proof(index) for voter, (batch, index) in self._verdicts.items()})


class OpenCalls:
    """An enforcer's calls that wait for verdicts. Whatever a voter sends comes in by `hear`."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._calls: dict[str, tuple[VerdictCount, Callable[[], object]]] = {}

    def open(self, request: PermitRequest, voters: Epoch, settled: Callable[[], object]) -> VerdictCount:
        """Count the verdicts to a request; `settled` is called once, when they suffice. Raises PermitDeniedError."""
        if request.digest in self._calls:
            raise refusal(request.agent, request.tool, "the same call with the same id is under way")
        count, _ = self._calls[request.digest] = VerdictCount(request, voters), settled
        return count

    def close(self, count: VerdictCount) -> None:
        """Give a call up, unless it is settled."""
        if self._calls.get(count.request.digest, (None,))[0] is count:
            del self._calls[count.request.digest]

    def hear(self, voter: Voter, raw: bytes) -> int:
        """Count a voter's `SignedVerdicts`; returns how many they are. Raises MalformedError, and then counts none."""
        if len(raw) > MAX_VERDICTS_BYTES:
            raise MalformedError("it is too long")
        batch = decode(raw, SignedVerdicts)
        calls = self._calls
        awaited = [(index, verdict.request) for index, verdict in enumerate(batch.verdicts) if verdict.request in calls]
        if awaited and not batch.verifies(self._cluster, voter.public_key):
            raise MalformedError("its signature does not verify")
        for index, digest in awaited:
            if digest in calls:  # the batch may verdict it twice
                calls[digest][0].add(voter.id, batch, index)
                self._settle(digest)
        return len(batch.verdicts)

    def refuse(self, voters: Sequence[str], reason: str, digests: Iterable[str] | None = None) -> None:
        """Count voters that have not spoken as against these calls, or against all."""
        for digest in [digest for digest in digests or self._calls if digest in self._calls]:
            for voter in voters:
                self._calls[digest][0].refuse(voter, reason)
            self._settle(digest)

    def _settle(self, digest: str) -> None:
        count, settled = self._calls[digest]
        # Before approvers are asked, slow voters get their time: a yes among them is a vote that no approver has to cast.
        if count.outcome in ("allow", "deny") or not count.missing:
            del self._calls[digest]
            settled()

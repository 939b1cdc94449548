"""Counts the voters' verdicts on permit requests. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from replication._util.codec import (
    MalformedError,
    decode,
)
from replication.schema.epochs import Epoch, Voter
from replication.schema.permits import (
    Permit,
    PermitRequest,
    SignedVerdicts,
    VerdictValue,
    permit_denied,
    summarize_reasons,
)

MAX_VERDICTS_BYTES: Final = 1024 * 1024
"""The size limit of one message from a voter. It exceeds a full batch of the longest possible verdicts."""


class VerdictCollector:
    """The verdicts on one permit request. Only the first response of each voter counts."""

    def __init__(self, request: PermitRequest, voters: Epoch) -> None:
        self.request = request
        self.missing = set(voters.ids)
        """The IDs of the voters that have not responded yet."""
        self._quorum = voters.quorum
        self._verdicts: dict[str, tuple[SignedVerdicts, int]] = {}
        self._denials: dict[str, str] = {}
        self._allow_count = 0

    def add(self, voter: str, batch: SignedVerdicts, index: int) -> None:
        """Count a verdict from a batch whose signature has been verified with the voter's key."""
        verdict = batch.verdicts[index]
        if not verdict.is_about(self.request):
            self.deny(voter, "the verdict is for a different tool call")
        elif verdict.value == VerdictValue.DENY:
            self.deny(voter, verdict.reason)
        elif voter in self.missing:
            self.missing.remove(voter)
            self._verdicts[voter] = batch, index
            self._allow_count += verdict.value == VerdictValue.ALLOW

    def deny(self, voter: str, reason: str) -> None:
        """Count a voter as denying the tool call, unless the voter has already responded."""
        if voter in self.missing:
            self.missing.remove(voter)
            self._denials[voter] = reason

    @property
    def outcome(self) -> VerdictValue | None:
        """The combined verdict, or None while the missing verdicts could still change it."""
        quorum = self._quorum
        not_denied = len(self._verdicts)
        missing = len(self.missing)
        if self._allow_count >= quorum:
            return VerdictValue.ALLOW
        if not_denied + missing < quorum:
            return VerdictValue.DENY
        # Do not request review while a quorum could still allow the call. Otherwise one fast Byzantine voter could send
        # every call to the approvers.
        return VerdictValue.REVIEW if not_denied >= quorum > self._allow_count + missing else None

    def permit(self) -> Permit:
        """Build a permit from the collected `allow` and `review` verdicts.

        Raises:
            PermitDeniedError: The verdicts deny the tool call, or do not determine an outcome.
        """
        if self.outcome in (VerdictValue.DENY, None):
            raise permit_denied(self.request.agent, self.request.tool, summarize_reasons(self._denials))
        return Permit(self.request, {voter: batch.proof(index) for voter, (batch, index) in self._verdicts.items()})


class PendingCalls:
    """The permit requests of one enforcer that are waiting for verdicts."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._calls: dict[str, tuple[VerdictCollector, Callable[[], object]]] = {}

    def open(self, request: PermitRequest, voters: Epoch, settled: Callable[[], object]) -> VerdictCollector:
        """Start collecting the voters' verdicts on a permit request.

        `settled` is called once, when the verdicts determine the outcome.

        Raises:
            PermitDeniedError: An identical request is already pending.
        """
        if request.digest in self._calls:
            raise permit_denied(
                request.agent, request.tool, "an identical call with the same call ID is already in progress"
            )
        collector = VerdictCollector(request, voters)
        self._calls[request.digest] = collector, settled
        return collector

    def close(self, collector: VerdictCollector) -> None:
        """Stop collecting verdicts on a permit request, if it is still pending."""
        if self._calls.get(collector.request.digest, (None,))[0] is collector:
            del self._calls[collector.request.digest]

    def receive(self, voter: Voter, raw: bytes) -> int:
        """Count the verdicts in a voter's `SignedVerdicts` message, and return how many it contains.

        Raises:
            MalformedError: The message is invalid. None of its verdicts is counted.
        """
        if len(raw) > MAX_VERDICTS_BYTES:
            raise MalformedError(f"the verdict batch is larger than {MAX_VERDICTS_BYTES} bytes")
        batch = decode(raw, SignedVerdicts)
        calls = self._calls
        awaited = [(index, verdict.request) for index, verdict in enumerate(batch.verdicts) if verdict.request in calls]
        if awaited and not batch.verifies(self._cluster, voter.public_key):
            raise MalformedError("the signature of the verdict batch is invalid")
        for index, digest in awaited:
            if digest in calls:  # A batch may contain two verdicts on one request.
                calls[digest][0].add(voter.id, batch, index)
                self._settle(digest)
        return len(batch.verdicts)

    def deny(self, voters: Sequence[str], reason: str, digests: Iterable[str] | None = None) -> None:
        """Treat the given voters as denying the pending permit requests that they have not answered.

        If `digests` is given, only those requests are affected.
        """
        for digest in [digest for digest in digests or self._calls if digest in self._calls]:
            for voter in voters:
                self._calls[digest][0].deny(voter, reason)
            self._settle(digest)

    def _settle(self, digest: str) -> None:
        collector, settled = self._calls[digest]
        # Wait for slow voters before requesting review: each allow verdict is a vote that no approver has to cast.
        if collector.outcome in (VerdictValue.ALLOW, VerdictValue.DENY) or not collector.missing:
            del self._calls[digest]
            settled()

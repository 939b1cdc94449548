"""TODO: describe this module (split from permits.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from replication._util.codec import (
    MalformedError,
    decode,
)
from replication.schema.epochs import Epoch, Member
from replication.schema.permits import AnswerValue, Permit, PermitRequest, SignedAnswers, reasons_of, refusal

MAX_ANSWERS_BYTES: Final = 1024 * 1024
"""Of one message of a member: more than a full batch of the longest answers."""


class AnswerCount:
    """A guard's count of the answers to one request. Each member's first word counts."""

    def __init__(self, request: PermitRequest, members: Epoch) -> None:
        self.request = request
        self.missing = set(members.ids)
        """The members that have not spoken."""
        self._quorum = members.quorum
        self._answers: dict[str, tuple[SignedAnswers, int]] = {}
        self._refusals: dict[str, str] = {}
        self._yes = 0

    def add(self, member: str, batch: SignedAnswers, index: int) -> None:
        """Count an answer in a batch whose signature was verified with the key of `member`."""
        answer = batch.answers[index]
        if not answer.is_about(self.request):
            self.refuse(member, "it has answered for another call")
        elif answer.value == "no":
            self.refuse(member, answer.reason)
        elif member in self.missing:
            self.missing.remove(member)
            self._answers[member] = batch, index
            self._yes += answer.value == "yes"

    def refuse(self, member: str, reason: str) -> None:
        """Count a member as against the call, unless it has spoken."""
        if member in self.missing:
            self.missing.remove(member)
            self._refusals[member] = reason

    @property
    def outcome(self) -> AnswerValue | None:
        """What the answers amount to; None while the missing ones could change that."""
        quorum, willing, missing = self._quorum, len(self._answers), len(self.missing)
        if self._yes >= quorum:
            return "yes"
        if willing + missing < quorum:
            return "no"
        # People are not woken while a permit is still possible: else one quick liar would send every call to them.
        return "people" if willing >= quorum > self._yes + missing else None

    def permit(self) -> Permit:
        """The answers that allow the call or send it to people. Raises PermitRefusedError if they do neither."""
        if self.outcome in ("no", None):
            raise refusal(self.request.agent, self.request.tool, reasons_of(self._refusals))
        return Permit(self.request, {member: batch.proof(index) for member, (batch, index) in self._answers.items()})


class OpenCalls:
    """A guard's calls that wait for answers. Whatever a member sends comes in by `hear`."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._calls: dict[str, tuple[AnswerCount, Callable[[], object]]] = {}

    def open(self, request: PermitRequest, members: Epoch, settled: Callable[[], object]) -> AnswerCount:
        """Count the answers to a request; `settled` is called once, when they suffice. Raises PermitRefusedError."""
        if request.digest in self._calls:
            raise refusal(request.agent, request.tool, "the same call with the same id is under way")
        count, _ = self._calls[request.digest] = AnswerCount(request, members), settled
        return count

    def close(self, count: AnswerCount) -> None:
        """Give a call up, unless it is settled."""
        if self._calls.get(count.request.digest, (None,))[0] is count:
            del self._calls[count.request.digest]

    def hear(self, member: Member, raw: bytes) -> int:
        """Count a member's `SignedAnswers`; returns how many they are. Raises MalformedError, and then counts none."""
        if len(raw) > MAX_ANSWERS_BYTES:
            raise MalformedError("it is too long")
        batch, calls = decode(raw, SignedAnswers), self._calls
        awaited = [(index, answer.request) for index, answer in enumerate(batch.answers) if answer.request in calls]
        if awaited and not batch.verifies(self._cluster, member.public_key):
            raise MalformedError("its signature does not verify")
        for index, digest in awaited:
            if digest in calls:  # the batch may answer it twice
                calls[digest][0].add(member.id, batch, index)
                self._settle(digest)
        return len(batch.answers)

    def refuse(self, members: Sequence[str], reason: str, digests: Iterable[str] | None = None) -> None:
        """Count members that have not spoken as against these calls, or against all."""
        for digest in [digest for digest in digests or self._calls if digest in self._calls]:
            for member in members:
                self._calls[digest][0].refuse(member, reason)
            self._settle(digest)

    def _settle(self, digest: str) -> None:
        count, settled = self._calls[digest]
        # Before people are asked, slow members get their time: a yes among them is a vote that no person has to cast.
        if count.outcome in ("yes", "no") or not count.missing:
            del self._calls[digest]
            settled()

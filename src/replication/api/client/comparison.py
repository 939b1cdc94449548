"""Finds the answer that the voters' replies to one read prove (PROTOCOL.md §15). It has no clock and no I/O.

f + 1 equal replies include that of a correct voter, but that voter may lag. Each reply therefore also attests the
highest block that its voter has helped to commit. Any quorum of attestations includes a correct voter that has signed
for the newest committed block, so the highest one in a quorum, the *floor*, is at least that block. Only the replies
from the floor upward count. Nodes of release 0.5 attest nothing, so beside them a whole quorum must agree.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent_consensus.formats.canonical import encode_sorted
from replication.api.client.read_rules import Compared
from replication.api.client.replies import NodeReply
from replication.api.client.witnesses import at_least, confirmed
from replication.api.heights import NO_ATTESTATION
from replication.api.key_proofs import refusal_bytes
from replication.api.messages.agents import HoldDetail
from replication.api.messages.voting import ProposalInfo
from replication.errors import RemoteError
from replication.protocol.schema.epochs import Epoch

_Claims = Sequence[tuple[NodeReply, Any]]

_UNSETTLED: Final = object()

_ARCHIVED: Final = ()

_FROM_EVIDENCE: Final = frozenset(
    {"evidence", "explanation", "explanation_missing", "grant", "grant_offers", "is_evidence_missing"}
)
"""The fields that come from evidence, which each node fetches and erases by itself."""


class ReplyComparison:
    """The replies to one read.

    Args:
        floor: The floor that an earlier page of the same list has established.

    Attributes:
        attested: The height that each voter has attested, or None if its node sends no heights.
        dissenters: The voters that have contradicted f + 1 others about the same block, and so are faulty.
    """

    def __init__(self, request: Any, rule: Compared, epoch: Epoch, floor: int | None = None) -> None:
        self.dissenters: set[str] = set()
        self._request = request
        self._rule = rule
        self._epoch = epoch
        self._given_floor = floor
        self.attested: dict[str, int | None] = {}
        self._replies: list[NodeReply] = []
        self._answers: dict[bytes, Any] = {}

    def add(self, reply: NodeReply) -> None:
        """Record a reply. A voter may reply several times, and each reply counts for the block that it is about.

        Raises:
            ResponseError: The response is malformed.
        """
        if reply.raw not in self._answers:
            self._answers[reply.raw] = reply.refusal or reply.value
        self._replies.append(reply)
        attested = None if reply.heights is None else reply.heights.attested
        if attested != NO_ATTESTATION:
            self.attested.setdefault(reply.voter, attested)

    @property
    def floor(self) -> int | None:
        """The height from which replies count, or None until a quorum has attested one. More replies can lower it."""
        heights = sorted(height for height in self.attested.values() if height is not None)[self._epoch.quorum - 1 :]
        return next(iter(heights), None) if self._given_floor is None else self._given_floor

    @property
    def height(self) -> int:
        """The highest block that a correct voter has stored."""
        heights = {reply.voter: reply.heights.first for reply in self._replies if reply.heights is not None}
        return at_least(heights.values(), self._epoch.max_faulty)

    @property
    def voters(self) -> list[str]:
        """The voters that have replied, the fastest first."""
        return list(dict.fromkeys(reply.voter for reply in self._replies))

    def is_possible(self) -> bool:
        """Return whether enough voters have taken part for a result."""
        if self._given_floor is not None:
            return len(self.voters) > self._epoch.max_faulty
        return len(self.attested) >= self._epoch.quorum

    def result(self) -> Any:
        """Return the proven response or refusal, or None if there is none so far."""
        result = None
        if (floor := self.floor) is not None:
            recent = [reply for reply in self._replies if reply.heights is not None and reply.heights.first >= floor]
            result = self._result_of(recent, self._epoch.max_faulty)
        if result is None and None in self.attested.values():
            settled = [
                item for item in self._replies if not item.heights or item.heights.first >= item.heights.attested
            ]
            result = self._result_of(settled, self._epoch.quorum - 1)
        return result

    def _result_of(self, replies: Sequence[NodeReply], doubted: int) -> Any:
        """Return the answer that more than `doubted` voters give in some replies, or None."""
        equal = confirmed(((reply.voter, reply.raw) for reply in replies), doubted)
        if equal and all(reply.raw == equal[0] for reply in replies):
            return self._whole(equal[0])
        responses = [(reply, self._answers[reply.raw]) for reply in replies if reply.refusal is None]
        shared = [(reply, self._rule.shared(response)) for reply, response in responses]
        if self._rule.items and shared:
            agreed = self._merged(shared, doubted)
        else:
            agreed = self._agreed(
                [*shared, *((reply, reply.raw) for reply in replies if reply.refusal is not None)], doubted
            )
        latest = list({reply.voter: response for reply, response in responses}.values())
        max_faulty = self._epoch.max_faulty
        is_complete = self._rule.complete is None or len(latest) > 2 * max_faulty
        if agreed is _UNSETTLED or isinstance(agreed, bytes) or not is_complete:
            return self._whole(equal[0]) if equal else None
        return agreed if self._rule.complete is None else self._rule.complete(agreed, latest, max_faulty)

    def best_guess(self, own_voter: str, min_height: int) -> tuple[Any, bool]:
        """Return the most credible answer from `min_height` on, or None, and whether f + 1 voters give it.

        The client's own voter is believed first. Otherwise the most common answer is, and then the newest.
        """
        latest = {reply.voter: reply for reply in self._replies}.values()
        heights = {reply: min_height if reply.heights is None else reply.heights.first for reply in latest}
        recent = [reply for reply in latest if heights[reply] >= min_height]
        if not recent:
            return None, False
        counts = Counter(reply.raw for reply in recent)
        best = max(recent, key=lambda reply: (reply.voter == own_voter, counts[reply.raw], heights[reply]))
        return self._whole(best.raw), counts[best.raw] > self._epoch.max_faulty

    def _whole(self, raw: bytes) -> Any:
        """Return an answer. A refusal keeps its text only if f + 1 voters have sent it, or all that replied."""
        if not isinstance(answer := self._answers[raw], RemoteError):
            return answer
        refusals = {(reply.voter, str(reply.refusal)): reply.refusal for reply in self._replies if reply.raw == raw}
        texts = confirmed(refusals, min(self._epoch.max_faulty, len(self.voters) - 1))
        same = (error for (_, text), error in refusals.items() if text in texts)
        return next(same, type(answer)(f"The request was refused with the code {answer.reason}.", reason=answer.reason))

    def _agreed(self, claims: _Claims, doubted: int) -> Any:
        """Return the value that enough voters claim, or `_UNSETTLED`, and note who contradicts it.

        If several values were true while the replies came in, the fullest wins, so that evidence is not left out.
        """
        encoded = [(reply, encode_sorted(value), value) for reply, value in claims]  # In Python, 1 == True.
        backed = confirmed(((reply.voter, text) for reply, text, _ in encoded), doubted)
        if not backed:
            return _UNSETTLED
        best = max(backed, key=len)
        agreed = next(value for _, text, value in encoded if text == best)
        blocks = confirmed(
            ((reply.voter, _block(reply)) for reply, text, _ in encoded if text == best), self._epoch.max_faulty
        )
        for reply, text, value in encoded:
            is_comparable = text != best and self._rule.is_replicated and _block(reply) in set(blocks) - {None}
            if is_comparable and not _may_be_archived(value, agreed) and _essence(value) != _essence(agreed):
                self.dissenters.add(reply.voter)
        return agreed

    def _merged(self, pages: _Claims, doubted: int) -> Any:
        """Return a page in which each item, and each absence of an item, has enough voters, or `_UNSETTLED`."""
        rule, request = self._rule, self._request
        # An end is a tuple, so that the end of the whole list sorts after every position.
        ends = [(1,) if rule.end is None or (end := rule.end(request, page)) is None else (0, end) for _, page in pages]
        listed = [{rule.position(request, item): item for item in getattr(page, rule.items)} for _, page in pages]
        by_voter = sorted({reply.voter: end for (reply, _), end in zip(pages, ends, strict=True)}.values())
        # A faulty voter must not choose the end, because a short page can look like the last one.
        usable = by_voter[doubted : max(len(by_voter) - doubted, 0)]
        usable += confirmed(((reply.voter, end) for (reply, _), end in zip(pages, ends, strict=True)), doubted)
        for end in sorted(set(usable), reverse=True):
            positions = dict.fromkeys(position for items in listed for position in items if (0, position) <= end)
            agreed = [
                self._agreed(
                    [
                        # Archiving is another claim than absence, or a faulty voter could use it to hide an item.
                        (reply, items.get(position, _ARCHIVED if rule.is_archived(page, position) else None))
                        for (reply, page), items, covered in zip(pages, listed, ends, strict=True)
                        if (0, position) <= covered
                    ],
                    doubted,
                )
                for position in (positions if rule.end is None else sorted(positions))
            ]
            if not any(item is _UNSETTLED for item in agreed):
                return replace(pages[ends.index(end)][1], **{rule.items: tuple(filter(None, agreed))})
        return _UNSETTLED


def _block(reply: NodeReply) -> int | None:
    """Return the height of the block that a reply is about, or None if the node stored another one meanwhile."""
    return reply.heights.first if reply.heights is not None and reply.heights.first == reply.heights.last else None


def _may_be_archived(*values: Any) -> bool:
    """Return whether two claims may differ only because one node has already archived a block."""
    is_omitted = None in values and any(isinstance(value, ProposalInfo) and value.decided for value in values)
    is_refused = any(isinstance(value, bytes) and value.startswith(refusal_bytes("ARCHIVED")) for value in values)
    return is_omitted or is_refused or _ARCHIVED in values


def _essence(value: Any) -> Any:
    """Return a value without what depends on the evidence that a node has."""
    if not isinstance(value, msgspec.Struct):
        return list(map(_essence, value)) if isinstance(value, tuple) else value
    fields = msgspec.structs.asdict(value)
    ignored = _FROM_EVIDENCE | {"reason"} if isinstance(value, HoldDetail) else _FROM_EVIDENCE
    return {name: _essence(field) for name, field in fields.items() if name not in ignored}

"""Loads the explanation of a tool call, which `review.html` shows on the call's page and in the Inbox."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from agent_consensus.formats.escape import Escaped
from agent_consensus.formats.quoting import quote
from replication.api.messages import ProposalInfo
from replication.consensus.approval import PERMIT
from replication.schema.records import FindingRecord
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.context import Console
from replication.ui.text.calls import Call, call_parts
from replication.ui.text.passages import Run
from replication.ui.text.review import Grounds, ReviewKind, collect_grounds


@dataclass(frozen=True, slots=True)
class Review:
    """The explanation of one tool call.

    Attributes:
        confirmed: What f + 1 voters signed, so that at least one signer is correct.
        unconfirmed: What fewer voters signed.
        history: A sentence about the earlier use of each confirmed value.
    """

    proposal: ProposalInfo
    call: Call
    confirmed: Grounds
    unconfirmed: list[Grounds]
    history: dict[FindingRecord, str]

    def marked_call(self) -> Iterator[list[Run]]:
        """Yield the whole call, split after each argument, with a mark on each value that has no trusted origin."""
        arguments = self.call.arguments or {}
        for name, part in zip(sorted(arguments) or [""], call_parts(self.call.tool, arguments), strict=False):
            values = [quote(item.value)[1:-1] for item in self.confirmed.values if item.argument == name and item.value]
            pattern = "|".join(map(re.escape, sorted(values, key=len, reverse=True)))
            pieces = re.split(rf"(?<!\w)({pattern})(?![\w=(])", part) if values else [part]
            yield [Run("mark" if index % 2 else "text", Escaped(piece)) for index, piece in enumerate(pieces)]


async def load_review(console: Console, proposal: ProposalInfo) -> Review | None:
    """Return the explanation of a proposal that has its verdicts, or None if the proposal is not a tool call."""
    call = console.cache.description(proposal).call
    if call is None:
        return None
    confirmed, unconfirmed = _grounds(console.cache, proposal)
    values = [(finding.argument, finding.value) for finding in confirmed.values]
    sentences = await console.cache.histories.describe(proposal, values)
    return Review(proposal, call, confirmed, unconfirmed, dict(zip(confirmed.values, sentences, strict=True)))


def kind_of(cache: ConsoleCache, proposal: ProposalInfo) -> ReviewKind:
    """Return why a proposal waits for a human. Only what f + 1 voters signed counts."""
    return _grounds(cache, proposal)[0].kind if proposal.action == PERMIT else ReviewKind.PROPOSAL


def _grounds(cache: ConsoleCache, proposal: ProposalInfo) -> tuple[Grounds, list[Grounds]]:
    max_faulty = cache.max_faulty if cache.voters else len(proposal.verdicts)
    return collect_grounds(proposal.verdicts, max_faulty)
